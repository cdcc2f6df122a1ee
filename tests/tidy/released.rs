//! Fuzz targets, the disk in memory and `testing` modules are behind features.
//!
//! Not here: that the released program lacks these features (`tests/dependencies.rs`).

use super::source::Source;
use super::{breaks, hold};

fn rule_released(source: &Source) -> Vec<String> {
    if source.test || source.path.contains("fuzz") {
        return Vec::new();
    }
    let is_for_tests = |line: &str| {
        let mut words = line.split([' ', '(', ';']).skip_while(|word| !["mod", "fn"].contains(word));
        let name = words.nth(1).unwrap_or_default();
        name.contains("fuzz") || ["memory_disk", "memory_files", "testing"].contains(&name)
    };
    let lines: Vec<&str> = source.text.lines().collect();
    let is_gated = |l: usize| {
        let gates = ["(test)", r#"feature = "fuzz""#, r#"feature = "testing""#];
        l > 0 && gates.iter().any(|gate| lines[l - 1].contains(gate))
    };
    let found = source.code.lines().enumerate().filter(|(l, line)| is_for_tests(line) && !is_gated(*l));
    found.map(|(l, _)| source.breach(l, "put this behind the feature `fuzz` or `testing`")).collect()
}

#[test]
fn code_for_tests_is_behind_a_feature() {
    assert!(breaks(rule_released, "src/s3/lib.rs", "mod acl;\npub mod fuzz;"));
    assert!(breaks(rule_released, "src/meta/x.rs", "pub fn fuzz_seeds() {}"));
    assert!(breaks(rule_released, "src/transport/x.rs", "mod memory_disk;"));
    assert!(!breaks(rule_released, "src/s3/lib.rs", "#[cfg(feature = \"fuzz\")]\npub mod fuzz;"));
    hold(rule_released);
}
