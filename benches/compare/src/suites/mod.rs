//! The suites. Each starts what it needs, and returns its tables.

mod backup;
mod compaction;
mod data;
mod files;
mod meta;
mod mounts;
mod quotas;
mod s3;
mod scale;
mod servers;
mod size;
mod snapshots;
mod turns;
mod writers;

use crate::plan::Plan;
use crate::table::Table;

pub struct Suite {
    pub name: &'static str,
    /// The page in `docs` that has the suite's marks.
    page: &'static str,
    pub measure: fn(&Plan) -> Vec<Table>,
    /// What `--only` can choose.
    pub parts: &'static [&'static str],
    pub needs_root: bool,
}

pub const ALL: &[Suite] = &[
    Suite::new("meta", "performance", meta::measure, &[]),
    Suite::new("data", "performance", data::measure, &[]).with_root(),
    Suite::new("scale", "performance", scale::measure, &["writers", "reader"]).with_root(),
    Suite::new("keys", "performance", mounts::keys, &["calls", "mount", "bulk"]).with_root(),
    Suite::new("s3", "performance", s3::measure, &["objects", "pages"]).with_root(),
    Suite::new("memory", "performance", size::memory, &[]),
    Suite::new("servers", "performance", servers::measure, &["share", "time", "recalls"]).with_root(),
    Suite::new(
        "size",
        "results",
        size::measure,
        &["lookups", "start", "wipe", "creates", "snapshot", "steady", "blocks"],
    ),
    Suite::new("quotas", "quotas", quotas::measure, &["writers", "limits"]).with_root(),
    Suite::new("snapshots", "snapshots", snapshots::measure, &["writers", "large", "coded"]).with_root(),
    Suite::new("compaction", "results", compaction::measure, &[]),
    Suite::new("backup", "results", backup::measure, &[]).with_root(),
    Suite::new("mount", "results-mount", mounts::mount, &files::PARTS).with_root(),
    Suite::new("turns", "results-mount", turns::measure, &[]).with_root(),
    Suite::new("link", "results-mount", mounts::link, &files::PARTS).with_root(),
];

impl Suite {
    const fn new(
        name: &'static str,
        page: &'static str,
        measure: fn(&Plan) -> Vec<Table>,
        parts: &'static [&'static str],
    ) -> Self {
        Self { name, page, measure, parts, needs_root: false }
    }

    const fn with_root(self) -> Self {
        Self { needs_root: true, ..self }
    }

    pub fn page_path(&self) -> String {
        format!("{}/../../docs/{}.md", env!("CARGO_MANIFEST_DIR"), self.page)
    }
}

pub fn named(name: &str) -> Result<&'static Suite, String> {
    ALL.iter().find(|suite| suite.name == name).ok_or_else(|| format!("no suite {name}: --help lists them"))
}

#[test]
fn every_suite_is_in_the_help_and_has_its_marks() {
    let command = <Plan as clap::CommandFactory>::command();
    let help = command.get_positionals().next().unwrap().get_help().unwrap().to_string();
    assert_eq!(help, ALL.iter().map(|suite| suite.name).collect::<Vec<_>>().join(", "));
    for suite in ALL {
        crate::table::rewrite(&std::fs::read_to_string(suite.page_path()).unwrap(), suite.name, "").unwrap();
    }
}
