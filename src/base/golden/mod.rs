//! Frozen bytes: samples of everything that is stored or sent, compared with the bytes of the first
//! release that knew them.
//!
//! Each module that defines a byte layout has a test that calls [`check`] with its samples; samples of public
//! types are in `golden/`. The frozen bytes are in `tests/golden/bytes/*.txt`: a name, and below it the bytes
//! in hexadecimal. Holds: the test fails for a variant or record without frozen bytes ([`covers`] reads the
//! variants from the source), and for frozen bytes without a sample.
//!
//! `POHMELFS_GOLDEN=add cargo test --workspace --lib golden` adds missing samples, and changes no others.
//! `POHMELFS_GOLDEN=write` writes all samples anew: use it only for layouts that were never released, or
//! together with a new format level or protocol version.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[cfg(test)]
mod background;
#[cfg(test)]
mod consumers;
#[cfg(test)]
mod delegations;
#[cfg(test)]
mod feed;
#[cfg(test)]
pub(crate) mod limits;
#[cfg(test)]
pub(crate) mod machines;
#[cfg(test)]
mod messages;
#[cfg(test)]
pub(crate) mod mirrors;
#[cfg(test)]
pub(crate) mod object_versions;
#[cfg(test)]
pub(crate) mod objects;
#[cfg(test)]
pub(crate) mod policies;
#[cfg(test)]
pub(crate) mod recovery;
#[cfg(test)]
pub(crate) mod rights;
#[cfg(test)]
mod samples;
#[cfg(test)]
pub(crate) mod sessions;
#[cfg(test)]
pub(crate) mod sites;
#[cfg(test)]
pub(crate) mod snapshots;
#[cfg(test)]
pub(crate) mod space;
#[cfg(test)]
pub(crate) mod tiers;

use std::collections::BTreeMap;
use std::fmt::{Debug, Write};
use std::path::PathBuf;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::types::codec;

/// The name of a sample, and its bytes.
pub type Sample = (String, Vec<u8>);

const HEAD: &str = "# Frozen bytes, see src/base/golden/mod.rs: released programs do not understand a line that was changed.\n";
/// Hexadecimal digits per line.
const WIDTH: usize = 96;

fn repository() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn file(name: &str) -> PathBuf {
    repository().join("tests/golden/bytes").join(format!("{name}.txt"))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

/// The names in a file with their hexadecimal digits, in order.
fn parse(text: &str) -> Vec<(String, String)> {
    let mut lines: Vec<(String, String)> = Vec::new();
    for line in text.lines().filter(|line| !line.starts_with('#') && !line.is_empty()) {
        match (line.strip_prefix("    "), lines.last_mut()) {
            (Some(digits), Some((_, all))) => all.push_str(digits.trim()),
            _ => lines.push((line.to_owned(), String::new())),
        }
    }
    lines
}

fn print(lines: &[(String, String)]) -> String {
    let mut out = HEAD.to_owned();
    for (name, digits) in lines {
        let _ = writeln!(out, "{name}"); // writing to a String cannot fail
        for at in (0..digits.len()).step_by(WIDTH) {
            let _ = writeln!(out, "    {}", &digits[at..digits.len().min(at + WIDTH)]);
        }
    }
    out
}

/// Compares samples with the frozen bytes in the file `name`.
pub fn check(name: &str, samples: Vec<Sample>) {
    let path = file(name);
    let frozen = parse(&std::fs::read_to_string(&path).unwrap_or_default());
    let now: Vec<(String, String)> = samples.into_iter().map(|(name, bytes)| (name, hex(&bytes))).collect();
    let names: BTreeMap<&str, &str> = now.iter().map(|(name, digits)| (&**name, &**digits)).collect();
    assert_eq!(names.len(), now.len(), "{name}: two samples have the same name");
    let mut wrong = Vec::new();
    for (name, digits) in &frozen {
        match names.get(&**name) {
            None => wrong.push(format!("{name} has frozen bytes, but no sample")),
            Some(now) if now != digits => wrong.push(format!("{name}\n  was {digits}\n  is  {now}")),
            Some(_) => {}
        }
    }
    let missing: Vec<&str> = now
        .iter()
        .filter(|(name, _)| !frozen.iter().any(|(f, _)| f == name))
        .map(|(name, _)| &**name)
        .collect();
    let how = std::env::var("POHMELFS_GOLDEN").unwrap_or_default();
    if how == "write" || (how == "add" && wrong.is_empty()) {
        std::fs::write(&path, print(&now)).unwrap();
        return;
    }
    assert!(
        wrong.is_empty(),
        "the bytes of {name} changed:\n{}\n\nReleased servers, clients and disks do not understand the new bytes. A changed record needs a new \
         record version and a new format level; a changed message needs a new protocol version (docs/internals/protocol.md, \"Versions\"). The \
         old bytes must stay readable. If they were never released: POHMELFS_GOLDEN=write.",
        wrong.join("\n")
    );
    assert!(
        missing.is_empty(),
        "{}: no frozen bytes for {}. If these samples are new: run POHMELFS_GOLDEN=add cargo test --workspace --lib, and check the difference.",
        path.display(),
        missing.join(", ")
    );
}

/// The name of a value's variant: the first word of its debug output.
fn variant(value: &impl Debug) -> String {
    format!("{value:?}").chars().take_while(|c| c.is_alphanumeric()).collect()
}

/// Encodes values of an enum. Each sample is named after its variant, with a number if there are several of
/// one variant, and is decoded again as a test.
pub fn of<T>(name: &str, values: impl IntoIterator<Item = T>) -> Vec<Sample>
where
    T: Serialize + DeserializeOwned + Debug + PartialEq,
{
    let mut seen: BTreeMap<String, u32> = BTreeMap::new();
    let sample = |value: T| {
        let bytes = codec::encode(&value).unwrap();
        assert_eq!(codec::decode::<T>(&bytes).unwrap(), value);
        let variant = variant(&value);
        let count = seen.entry(variant.clone()).or_default();
        *count += 1;
        let label = if variant == name { name.to_owned() } else { format!("{name}::{variant}") };
        (if *count == 1 { label } else { format!("{label} ({count})") }, bytes)
    };
    values.into_iter().map(sample).collect()
}

/// Fails unless `samples` has every variant of the enum `name`, which is defined in the file `source`.
pub fn covers(name: &str, source: &str, samples: &[Sample]) {
    let text = std::fs::read_to_string(repository().join(source)).unwrap();
    let from = text.find(&format!("enum {name} {{")).unwrap_or_else(|| panic!("no enum {name} in {source}"));
    let body = text[from..].lines().skip(1).take_while(|line| *line != "}");
    let variants =
        body.filter_map(|line| line.strip_prefix("    ").filter(|l| l.starts_with(char::is_uppercase)));
    // A variant that only holds its position has no value.
    let variants = variants.filter(|line| !line.ends_with("(Unused),"));
    let variants: Vec<String> =
        variants.map(|l| l.chars().take_while(|c| c.is_alphanumeric()).collect()).collect();
    assert!(!variants.is_empty(), "{source}: no variants of enum {name} found");
    for variant in variants {
        let wanted = format!("{name}::{variant}");
        assert!(
            samples.iter().any(|(name, _)| *name == wanted),
            "{wanted} has no frozen bytes: add a sample"
        );
    }
}

#[test]
fn golden_files_are_read_as_they_are_written() {
    let lines = vec![("a b".to_owned(), "00".repeat(100)), ("empty".to_owned(), String::new())];
    assert_eq!(parse(&print(&lines)), lines);
}
