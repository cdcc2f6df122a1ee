//! A filter of `--log` that was written for a release selects the same modules today.
//!
//! `targets.txt` has the targets under which releases 0.3 to 0.6 log.

use std::collections::BTreeSet;
use std::path::Path;

use super::source::sources;

/// The target of the lines that a file below `src` writes.
fn target(path: &str) -> Option<String> {
    let names = path.strip_prefix("src/")?.strip_suffix(".rs")?.split('/');
    let names = Vec::from_iter(names.filter(|name| !["mod", "lib"].contains(name)));
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR")).join("src").join(names.first()?).join("Cargo.toml");
    let module = format!("pohmelfs{}{}", if manifest.exists() { "_" } else { "::" }, names.join("::"));
    Some(logs::Target::<128>::of(&module).as_str().to_owned())
}

#[test]
fn each_released_log_target_still_selects_a_module() {
    let targets: BTreeSet<String> = sources().iter().filter_map(|source| target(&source.path)).collect();
    let is_used = |name: &str| targets.iter().any(|target| target.starts_with(name));
    let selects = |filter| logs::compat::with_moved_targets(filter).split(',').any(is_used);
    let released = include_str!("targets.txt").lines();
    let lost = Vec::from_iter(released.filter(|target| !selects(target)));
    assert!(lost.is_empty(), "a module that has moved needs a row in src/logs: {lost:#?}");
}
