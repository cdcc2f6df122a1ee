//! The library exports a list of names, and hides nothing from its documentation.

use super::source::Source;
use super::{breaks, hold};

fn rule_nothing_hidden(source: &Source) -> Vec<String> {
    let hides = |line: &str| line.contains("doc(hidden") || line.contains("doc(alias");
    let found = source.code.lines().enumerate().filter(|(_, line)| hides(line));
    found.map(|(l, _)| source.breach(l, "do not export this item, or give it its true name")).collect()
}

/// A glob or a whole module would export whatever is added to it later, such as a message of the wire.
fn rule_exports_by_name(source: &Source) -> Vec<String> {
    if source.path != "src/lib.rs" {
        return Vec::new();
    }
    let is_item = |name: &str| name.starts_with(char::is_uppercase) || name == "verify";
    let exports_more = |statement: &str| {
        let paths = statement.split([',', '{', '}']).map(str::trim);
        let mut names = paths.filter_map(|path| path.rsplit("::").next()).filter(|name| !name.is_empty());
        !names.all(is_item)
    };
    let exports = source.code.match_indices("pub use ").filter_map(|(at, start)| {
        let statement = source.code[at + start.len()..].split(';').next()?;
        Some((source.code[..at].matches('\n').count(), statement))
    });
    let found = exports.filter(|(_, statement)| exports_more(statement));
    found.map(|(l, _)| source.breach(l, "name each type that the library exports")).collect()
}

#[test]
fn no_item_is_hidden_from_the_documentation() {
    assert!(breaks(rule_nothing_hidden, "src/client/x.rs", "#[doc(hidden)]\npub fn f() {}"));
    hold(rule_nothing_hidden);
}

#[test]
fn the_library_exports_no_whole_module() {
    assert!(breaks(rule_exports_by_name, "src/lib.rs", "pub use pohmelfs_base::{types::Attr, wire};"));
    assert!(breaks(rule_exports_by_name, "src/lib.rs", "pub use pohmelfs_client::*;"));
    assert!(!breaks(rule_exports_by_name, "src/lib.rs", "pub use pohmelfs_client::{Client, File};"));
    hold(rule_exports_by_name);
}
