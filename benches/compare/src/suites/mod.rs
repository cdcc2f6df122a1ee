//! The suites. Each starts what it needs, and returns its tables.

mod backup;
mod clients;
mod compaction;
mod copy;
mod cpu;
mod data;
mod databases;
mod everyday;
mod files;
mod meta;
mod mounts;
mod namespace;
pub mod nfs;
mod pauses;
mod power;
mod quotas;
mod s3;
pub mod scale;
mod scripts;
mod servers;
mod size;
mod snapshots;
mod turns;
mod writers;

use crate::plan::Plan;
use crate::table::Table;

pub struct Suite {
    pub name: &'static str,
    pub measure: fn(&Plan) -> Vec<Table>,
    /// What `--only` can choose.
    pub parts: &'static [&'static str],
    pub needs_root: bool,
}

pub const ALL: &[Suite] = &[
    Suite::new("meta", meta::measure, &[]),
    Suite::new("pauses", pauses::measure, &[]),
    Suite::new("power", power::measure, &[]).with_root(),
    Suite::new("cpu", cpu::measure, &[]).with_root(),
    Suite::new("data", data::measure, &[]).with_root(),
    Suite::new("scale", scale::measure, &["writers", "reader"]).with_root(),
    Suite::new("keys", mounts::keys, &["calls", "mount", "bulk"]).with_root(),
    Suite::new("s3", s3::measure, &["objects", "pages"]).with_root(),
    Suite::new("memory", size::memory, &[]),
    Suite::new("servers", servers::measure, &["share", "time", "recalls"]).with_root(),
    Suite::new(
        "size",
        size::measure,
        &["lookups", "start", "wipe", "creates", "snapshot", "steady", "blocks"],
    ),
    Suite::new("namespace", namespace::measure, &["growth", "stalls", "directory"]).with_root(),
    Suite::new("clients", clients::measure, &["costs", "failover"]),
    Suite::new("quotas", quotas::measure, &["writers", "limits"]).with_root(),
    Suite::new("snapshots", snapshots::measure, &["writers", "large", "coded"]).with_root(),
    Suite::new("compaction", compaction::measure, &[]),
    Suite::new("backup", backup::measure, &["nightly", "streams"]).with_root(),
    Suite::new("copy", copy::measure, &[]).with_root(),
    Suite::new("everyday", everyday::measure, &everyday::PARTS).with_root(),
    Suite::new("databases", databases::measure, &databases::PARTS).with_root(),
    Suite::new("nfs", nfs::measure, &[]).with_root(),
    Suite::new("neighbours", scripts::neighbours, &[]).with_root(),
    Suite::new("sites", scripts::sites, &[]).with_root(),
    Suite::new("mirror", scripts::mirror, &[]).with_root(),
    Suite::new("mount", mounts::mount, &files::PARTS).with_root(),
    Suite::new("turns", turns::measure, &[]).with_root(),
    Suite::new("link", mounts::link, &files::PARTS).with_root(),
];

impl Suite {
    const fn new(
        name: &'static str,
        measure: fn(&Plan) -> Vec<Table>,
        parts: &'static [&'static str],
    ) -> Self {
        Self { name, measure, parts, needs_root: false }
    }

    const fn with_root(self) -> Self {
        Self { needs_root: true, ..self }
    }
}

pub fn named(name: &str) -> Result<&'static Suite, String> {
    ALL.iter().find(|suite| suite.name == name).ok_or_else(|| format!("no suite {name}: --help lists them"))
}

#[test]
fn every_suite_is_in_the_help() {
    let command = <Plan as clap::CommandFactory>::command();
    let help = command.get_positionals().next().unwrap().get_help().unwrap().to_string();
    assert_eq!(help, ALL.iter().fold("results".to_owned(), |all, suite| all + ", " + suite.name));
}
