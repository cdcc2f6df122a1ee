//! No decision depends on the wording of a message.
//!
//! The rule knows a message by the name of its variable, or by a space among its words. Only the files of
//! [`PARSERS`] may read such texts.

use std::collections::BTreeSet;

use super::source::{Source, sources};

/// The files that read texts which others have written, and whose these are.
const PARSERS: &[(&str, &str)] = &[
    ("src/base/types/class.rs", "a user's storage class"),
    ("src/base/types/compat.rs", "the stored labels of sessions"),
    ("src/base/wire/error.rs", "the protocol tells of a restore only by a text"),
    ("src/cli/backup/nightly/openssh.rs", "the output of `ssh -G`"),
    ("src/cli/backup/nightly/ssh.rs", "a command line for ssh"),
    ("src/cli/local_paths.rs", "a user's command line"),
    ("src/macros/lib.rs", "the words of Rust"),
    ("src/meta/state/database.rs", "sled has no kind of error for its lock"),
    ("src/mount/fs/open_files/size_limit.rs", "/proc"),
    ("src/mount/fuse/mountpoint.rs", "the output of fusermount"),
    ("src/transport/runtime/dns.rs", "the standard library passes on only the resolver's text"),
];

/// What stands between a text and the pattern that it is compared with.
const COMPARISONS: &[&str] = &[
    ".contains(",
    ".starts_with(",
    ".ends_with(",
    ".strip_prefix(",
    ".strip_suffix(",
    ".split_once(",
    ".rsplit_once(",
    ".find(",
    " == ",
    " != ",
];

/// The endings of expressions that are messages.
const MESSAGES: &[&str] = &["reason", "label", "message", "error", "why", "what", "hint", ".to_string()"];

/// True if `text` begins with a string literal that has a word next to a space.
fn is_prose(text: &str) -> bool {
    let Some(rest) = text.strip_prefix('"') else { return false };
    let literal = rest.split('"').next().unwrap_or_default();
    literal.as_bytes().windows(2).any(|pair| matches!(pair, [b' ', b'a'..=b'z'] | [b'a'..=b'z', b' ']))
}

/// The constants whose values are prose, each with its folder: another folder may use the name otherwise.
type Constants<'a> = BTreeSet<(Option<&'a str>, &'a str)>;

fn prose_constants(sources: &[Source]) -> Constants<'_> {
    let mut constants = Constants::new();
    for source in sources.iter().filter(|source| !source.test) {
        for (at, middle) in source.text.match_indices(": &str =") {
            if is_prose(source.text[at + middle.len()..].trim_start()) {
                let name = source.text[..at].rsplit(' ').next().unwrap_or_default();
                constants.insert((source.folder(), name));
            }
        }
    }
    constants
}

fn compares_wording(subject: &str, comparison: &str, pattern: &str, constants: &[&str]) -> bool {
    let pattern = pattern.trim_start_matches('&').trim_start_matches("Some(").trim_start_matches("format!(");
    let path = pattern.split(|c: char| !c.is_alphanumeric() && !"_:".contains(c)).next().unwrap_or_default();
    if is_prose(pattern) || path.rsplit(':').next().is_some_and(|name| constants.contains(&name)) {
        return true;
    }
    // Enums have such names too, so `==` counts only with a text on its other side.
    let is_text = comparison.starts_with('.') || pattern.starts_with('"') || pattern.contains(".to_string()");
    is_text && MESSAGES.iter().any(|name| subject.ends_with(*name))
}

fn breaches(source: &Source, constants: &Constants<'_>) -> Vec<String> {
    if source.test || source.path.contains("fuzz") {
        return Vec::new();
    }
    let of_folder = constants.iter().filter(|(folder, _)| *folder == source.folder());
    let names = Vec::from_iter(of_folder.map(|(_, name)| *name));
    let mut found = Vec::new();
    for (number, (code, text)) in source.code.lines().zip(source.text.lines()).enumerate() {
        let mut comparisons = COMPARISONS.iter().flat_map(|comparison| code.match_indices(*comparison));
        if comparisons.any(|(at, how)| compares_wording(&text[..at], how, &text[at + how.len()..], &names)) {
            found.push(source.breach(number, "decide by a type, not by a text"));
        }
    }
    found
}

#[test]
fn the_rule_knows_a_decision_by_wording() {
    let breaks = |path: &str, text: &str| {
        let sources = [Source::new(path, text)];
        !breaches(&sources[0], &prose_constants(&sources)).is_empty()
    };
    for bad in [
        r#"line.ends_with("open sessions")"#,
        r#"e.to_string().contains("lock")"#,
        "session.label.contains(prefix)",
        "*reason == FsError::Busy.to_string()",
        "const GONE: &str =\n \"is gone\";\nfn f() { state == disk::GONE }",
    ] {
        assert!(breaks("src/client/x.rs", bad), "{bad}");
    }
    for good in [r#"name.starts_with("x-amz-")"#, "reason == Reason::Dead", r#"// why.contains("a b")"#] {
        assert!(!breaks("src/client/x.rs", good), "{good}");
    }
}

#[test]
fn no_decision_depends_on_the_wording_of_a_message() {
    let sources = sources();
    let constants = prose_constants(&sources);
    let mut found = Vec::new();
    for source in &sources {
        let of_file = breaches(source, &constants);
        if !PARSERS.iter().any(|(path, _)| *path == source.path) {
            found.extend(of_file);
        } else if of_file.is_empty() {
            found.push(source.breach(0, "it reads no such text: take it from the list of parsers"));
        }
    }
    assert!(found.is_empty(), "\n{}\n", found.join("\n"));
}
