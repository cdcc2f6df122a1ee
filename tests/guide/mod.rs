//! The guide's commands work on real servers, and print what its pages show. `run.sh` has the other parts.

use std::collections::BTreeSet;
use std::process::Command;

use pohmelfs_base::wire::health::HealthCode;

#[test]
fn each_health_code_has_a_section_and_each_section_a_code() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/guide/troubleshooting/health.md");
    let page = std::fs::read_to_string(path).unwrap();
    let headings = page.lines().filter_map(|line| line.strip_prefix("### `")?.strip_suffix('`'));
    let sections = BTreeSet::from_iter(headings);
    let codes = BTreeSet::from_iter(HealthCode::ALL.iter().map(|code| code.word()));
    let unmatched = Vec::from_iter(codes.symmetric_difference(&sections));
    assert!(unmatched.is_empty(), "{path} and the program differ in {unmatched:?}");
}

#[test]
fn the_everyday_tasks_print_what_the_guide_shows() {
    const SKIPPED: i32 = 77;
    let mut script = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/guide/run.sh"));
    script.arg("tasks").env("POHMELFS_BIN", pohmelfs_kit::node::program_path());
    let status = script.status().unwrap();
    if status.code() == Some(SKIPPED) {
        return pohmelfs_kit::skip("the machines of the guide cannot be made here");
    }
    assert!(status.success(), "{status}");
}
