//! The frozen bytes of `tests/golden/bytes` as valid inputs. They have each variant of each message.

use serde::de::DeserializeOwned;

use crate::types::codec;

/// The samples in a file, with their names.
pub(super) fn named(file: &str) -> Vec<(String, Vec<u8>)> {
    let path = format!("{}/tests/golden/bytes/{file}.txt", env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path}: {error}"));
    let mut all = Vec::<(String, Vec<u8>)>::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        match (line.strip_prefix("    "), all.last_mut()) {
            (Some(digits), Some((_, bytes))) => {
                let byte = |at: usize| u8::from_str_radix(&digits[at..at + 2], 16).expect("two digits");
                bytes.extend((0..digits.len()).step_by(2).map(byte));
            }
            _ => all.push((line.to_owned(), Vec::new())),
        }
    }
    all
}

/// All samples in these files.
pub(super) fn bytes(files: &[&str]) -> Vec<Vec<u8>> {
    files.iter().copied().flat_map(named).map(|(_, bytes)| bytes).collect()
}

/// The samples of the enum `name` in a file.
pub(super) fn values<T: DeserializeOwned>(file: &str, name: &str) -> Vec<T> {
    let samples = named(file).into_iter().filter(|(of, _)| of.split("::").next() == Some(name));
    let all: Vec<T> = samples.map(|(_, bytes)| codec::decode(&bytes).expect("a valid sample")).collect();
    assert!(!all.is_empty(), "{file} has no sample of {name}");
    all
}
