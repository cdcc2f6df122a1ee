//! `scripts/bench results`: runs some suites at fixed sizes, and makes `docs/reference/results.md`, its
//! chart, and the README's headline figures.
//!
//! Holds: nothing else writes figures into the docs. A part is kept for a later run only if it has ended, and
//! was measured under the conditions of [`refusals`].

mod headline;
mod page;
mod refusals;

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Parser;
use xxhash_rust::xxh3::xxh3_64;

use crate::isolation;
use crate::machine::{self, ROOT, output, sh, shell};
use crate::plan::Plan;
use crate::suites::{nfs, scale};
use crate::table::{Table, median};

/// Each part, with its suite, and with the sizes that `results.md.in` states.
const PARTS: [(&str, &str, &str); 18] = [
    ("scale", "scale", "--millis 7000"),
    ("near", "everyday --only near", ""),
    ("cpu", "cpu", ""),
    ("far", "everyday --only far", ""),
    ("shared", "everyday --only shared", ""),
    ("nfs", "nfs", ""),
    ("neighbours", "neighbours", ""),
    ("databases", "databases --only near", ""),
    ("databases-far", "databases --only far", ""),
    ("sites", "sites", ""),
    ("mirror", "mirror", ""),
    ("meta", "meta --callers 1,64", "--millis 2000"),
    ("pauses", "pauses", ""),
    ("power", "power", ""),
    ("s3", "s3 --only objects --unix", ""),
    ("memory", "memory --single", "--runs 3 --inodes 1000000"),
    ("size", "size --only lookups,start,wipe,creates", "--runs 3 --inodes 3000000 --millis 2000"),
    ("backup", "backup --only nightly", "--runs 3 --inodes 10000 --mebibytes 256"),
];
const TOOLS: [&str; 15] = [
    "mfsmaster",
    "mfschunkserver",
    "mfsmount",
    "glusterd",
    "gluster",
    "glusterfs",
    "initdb",
    "pgbench",
    "python3",
    "etcd",
    "weed",
    "minio",
    "curl",
    "tc",
    "pgrep",
];
/// Each peer and database, with the command that prints its version.
const PEERS: [(&str, &str); 8] = [
    ("NFS of Linux", "linux.uml --version"),
    ("MooseFS", "mfsmaster -v"),
    ("GlusterFS", "glusterfs --version"),
    ("etcd", "etcd --version"),
    ("SeaweedFS", "weed version"),
    ("MinIO", "minio --version"),
    ("PostgreSQL", "initdb --version"),
    ("SQLite", "python3 -c 'import sqlite3; print(sqlite3.sqlite_version)'"),
];

pub fn run(plan: &Plan) -> Result<(), String> {
    check_options(plan)?;
    if !rustix::process::geteuid().is_root() {
        return Err("results needs root, to mount and to drop the caches".into());
    }
    if plan.write {
        check_setup(plan)?;
    }
    let setup = setup(plan);
    let scratch = tempfile::tempdir().unwrap();
    let dir = if plan.write { kept_dir(plan, &setup)? } else { scratch.path().into() };
    let parts = measure(plan, &dir)?;
    let date = parts.values().map(|(date, ..)| date.as_str()).max().unwrap_or_default();
    let path = |name: &str| Path::new(ROOT).join(name);
    let template = at(&path("benches/compare/results.md.in"), fs::read_to_string)?;
    let text = page::fill(&template.replace("{date}", date).replace("{setup}", &setup), &parts, plan.write)?;
    let chart = scale::chart(&["POHMELFS".into(), "MooseFS".into()], |row, column| {
        median(&page::figures(&parts, "scale", row, column))
    });
    let template = at(&path("benches/compare/headline.md.in"), fs::read_to_string)?;
    let section = headline::fill(&template.replace("{cores}", &machine::cores().to_string()), &parts);
    if plan.write {
        let readme = headline::place(&at(&path("README.md"), fs::read_to_string)?, &section)?;
        at(&path("README.md"), |path| fs::write(path, readme))?;
        at(&path("docs/images/scale.svg"), |path| fs::write(path, chart))?;
        at(&path("docs/reference/results.md"), |path| fs::write(path, &text))?;
    } else {
        println!("A draft: build, sizes, runs and idleness may differ from what it says.\n");
    }
    print!("{text}\n# For the README\n\n{section}");
    Ok(())
}

fn at<'p, T>(path: &'p Path, work: impl FnOnce(&'p Path) -> std::io::Result<T>) -> Result<T, String> {
    work(path).map_err(|e| format!("{}: {e}", path.display()))
}

/// Compares with a plan that has only the allowed options, so that a new option is refused too.
fn check_options(plan: &Plan) -> Result<(), String> {
    let mut plain = Plan::parse_from(["bench", "results", "--program", "/"]);
    plain.program = plan.program.clone();
    plain.dir = plan.dir.clone();
    plain.write = plan.write;
    if !plan.write {
        plain.quick = plan.quick;
        plain.only = plan.only.clone();
    }
    if *plan != plain {
        return Err("the method of results is fixed: it runs alone, and takes only --program, --dir, and \
                    either --write, or --quick and --only"
            .into());
    }
    let names = PARTS.map(|(name, ..)| name);
    let unknown = plan.only.iter().find(|part| !names.contains(&part.as_str()));
    unknown.map_or(Ok(()), |part| Err(format!("results has no part {part}; its parts are {names:?}")))
}

/// Refuses any program but the one that `scripts/package` ships.
pub fn check_program(program: &Path) -> Result<(), String> {
    let mark = r#"LC_ALL=C grep -aoE 'pohmelfs built as [^;]*' "$1" || echo unmarked"#;
    refusals::shipped(output(shell(mark).arg(program)).trim_start_matches("pohmelfs built as "))
}

fn check_setup(plan: &Plan) -> Result<(), String> {
    let tools = TOOLS.into_iter().chain(nfs::TOOLS);
    let checks = [
        refusals::release("the load", env!("BUILT_AS")),
        refusals::peers(&Vec::from_iter(tools.filter(|tool| !machine::is_installed(tool)))),
        refusals::variables(std::env::vars_os().map(|(name, _)| name.to_string_lossy().into())),
        refusals::disk(&filesystem(plan)),
    ];
    let reasons = Vec::from_iter(checks.into_iter().filter_map(Result::err));
    if reasons.is_empty() { Ok(()) } else { Err(format!("nothing is written: {}", reasons.join("; "))) }
}

fn filesystem(plan: &Plan) -> String {
    output(shell(r#"df --output=fstype "$1" | tail -n1"#).arg(&plan.dir))
}

fn setup(plan: &Plan) -> String {
    let version = |(name, command)| {
        format!("{name} {}", sh(&format!("{command} 2>&1 | grep -oE '[0-9]+([.-][0-9]+)+' | head -n1")))
    };
    format!(
        "- Machine: {}, {} GiB of memory, one disk with {}.\n- Programs: {}, {}.",
        machine::describe(),
        sh("awk '/^MemTotal/ { printf \"%.0f\", $2 / 1048576 }' /proc/meminfo"),
        filesystem(plan),
        output(plan.builds()[0].command().arg("--version")),
        PEERS.map(version).join(", "),
    )
}

/// The directory for the parts of this program, on this machine and disk, beside these peers.
fn kept_dir(plan: &Plan, setup: &str) -> Result<PathBuf, String> {
    let place = output(shell(r#"uname -n && stat -fc %i "$1""#).arg(&plan.dir)) + setup;
    let [program, place] = [at(&plan.program, fs::read)?, place.into_bytes()].map(|bytes| xxh3_64(&bytes));
    let dir = Path::new(ROOT).join(format!("results/bench-{program:016x}-{place:016x}"));
    at(&dir, fs::create_dir_all)?;
    at(&dir, fs::canonicalize)
}

/// Measures the parts that are not in `dir` yet. Goes on after a part has panicked.
fn measure(plan: &Plan, dir: &Path) -> Result<page::Parts, String> {
    let mut parts = page::Parts::new();
    let mut failed = Vec::new();
    for (name, suite, sizes) in PARTS.into_iter().filter(|(name, ..)| plan.has(name)) {
        let words = format!("{suite} {}", plan.size(sizes, "--quick"));
        let file = dir.join(format!("{name}-{:016x}.json", xxh3_64(words.as_bytes())));
        if file.exists() {
            eprintln!("bench: {name} is kept in {}", file.display());
        } else {
            let mut args = Vec::from_iter(words.split_whitespace().map(OsString::from));
            args.extend(["--inside".into(), args[0].clone(), "--keep".into(), file.clone().into()]);
            args.extend(["--program".into(), plan.program.clone().into()]);
            args.extend(plan.write.then(|| "--when-idle".into()));
            if !isolation::run(name, args, &plan.dir)? {
                failed.push(name);
                continue;
            }
        }
        parts.insert(name, at(&file, |file| Ok(serde_json::from_slice(&fs::read(file)?)?))?);
    }
    if failed.is_empty() { Ok(parts) } else { Err(format!("these parts failed: {}", failed.join(", "))) }
}

/// Waits up to two minutes for two idle seconds.
pub fn wait_until_idle() -> Result<(), String> {
    rustix::fs::sync();
    refusals::idle((0..=60).map(|sample| {
        if sample == 2 {
            eprintln!("bench: waiting for the machine to be idle");
        }
        std::thread::sleep(Duration::from_secs(if sample == 0 { 0 } else { 2 }));
        fs::read_to_string("/proc/stat").unwrap()
    }))
}

/// Stores a finished part, whole or not at all.
pub fn keep(file: &Path, table: &Table) -> Result<(), String> {
    let kept: page::Kept = (sh("date -u +%F"), table.method().into(), table.cells());
    let new = file.with_extension("new");
    at(&new, |new| fs::write(new, serde_json::to_vec(&kept)?).and_then(|()| fs::rename(new, file)))
}

#[test]
fn no_option_alters_the_method_of_the_page() {
    let plan = |words: &str| Plan::parse_from(format!("bench --program / {words}").split_whitespace());
    assert!(check_options(&plan("results --write --dir /")).is_ok());
    assert!(check_options(&plan("results --quick --only s3")).is_ok());
    for option in ["meta", "--quick", "--only s3", "--runs 2", "--no-keys", "--unix", "--without M"] {
        assert!(check_options(&plan(&format!("results {option} --write"))).is_err(), "{option}");
    }
    for (_, suite, sizes) in PARTS {
        crate::suites::named(&plan(&format!("{suite} {sizes}")).suites[0]).unwrap();
    }
}
