//! A gate runs only a share of the tests that are marked as variants of another test. These rules make sure
//! that every gate tests each promise with real processes.

use super::source::{Source, sources};

/// `scripts/helpers/variants` finds a variant by this text, on the line above the function.
const MARK: &str = "#[ignore = \"variant of ";

struct Test<'a> {
    name: &'a str,
    is_in_gate: bool,
    variant_of: Option<&'a str>,
}

/// The folders whose tests run real processes.
pub fn process_folders() -> impl Iterator<Item = &'static str> {
    include_str!("../processes.rs").lines().filter_map(|line| line.strip_prefix("mod ")?.strip_suffix(';'))
}

fn tests_in(source: &Source) -> Vec<Test<'_>> {
    let mut tests = Vec::new();
    let mut attributes = Vec::new();
    for line in source.text.lines().map(str::trim) {
        if line.starts_with("#[") {
            attributes.push(line);
        } else if let Some(rest) = line.trim_start_matches("async ").strip_prefix("fn ") {
            let has = |start: &str| attributes.iter().any(|attribute| attribute.starts_with(start));
            if has("#[test]") || has("#[tokio::test") {
                tests.push(Test {
                    name: rest.split('(').next().unwrap(),
                    is_in_gate: !has("#[ignore"),
                    variant_of: attributes.last().and_then(|a| a.strip_prefix(MARK)?.strip_suffix("\"]")),
                });
            }
            attributes.clear();
        }
    }
    tests
}

/// The variants that name no test of the gate.
fn orphans(files: &[Source]) -> Vec<&str> {
    let tests: Vec<Test<'_>> = files.iter().flat_map(tests_in).collect();
    let is_missing = |name: &str| !tests.iter().any(|test| test.name == name && test.is_in_gate);
    tests.iter().filter(|test| test.variant_of.is_some_and(is_missing)).map(|test| test.name).collect()
}

/// True if `path` names the file, one of its folders, or a script that the file mentions.
fn leads_to(path: &str, file: &Source) -> bool {
    let name = path.rsplit('/').next().unwrap();
    match name.rsplit_once('.') {
        // One test runs all Python files of the gateway, and another one all scripts of the package.
        _ if path.starts_with("tests/s3/") => file.path.starts_with("tests/s3/"),
        _ if path.starts_with("tests/package/") => file.text.contains("package/run.sh"),
        Some((_, "sh" | "py")) => file.text.contains(name),
        _ => std::path::Path::new(&file.path).starts_with(path),
    }
}

/// True if a promise names tests in `files`, but none of them is in the gate.
fn has_left_the_gate(promise: &str, files: &[Source]) -> bool {
    let paths = promise.split('`').filter(|word| word.starts_with("tests/"));
    let named = files.iter().filter(|file| paths.clone().any(|path| leads_to(path, file)));
    let tests: Vec<Test<'_>> = named.flat_map(tests_in).collect();
    !tests.is_empty() && !tests.iter().any(|test| test.is_in_gate)
}

#[test]
fn every_variant_names_a_test_of_the_gate() {
    let files = sources();
    assert_eq!(orphans(&files), [""; 0]);
    for file in &files {
        for (at, _) in file.text.match_indices(MARK) {
            let is_above_function = file.text[at..].lines().nth(1).is_some_and(|line| line.contains("fn "));
            let is_found = is_above_function && file.path.starts_with("tests/");
            assert!(is_found, "{}: scripts/helpers/variants would not find a variant", file.path);
        }
    }
}

#[test]
fn the_shares_together_have_each_variant_once() {
    let names_in = |share: &str| {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/helpers/variants");
        let output = std::process::Command::new(script).arg(share).output().unwrap();
        let filter = String::from_utf8(output.stdout).unwrap();
        let names = filter.strip_prefix("test(/(^|::)(")?.strip_suffix(")$/)\n")?;
        Some(Vec::from_iter(names.split('|').map(str::to_owned)))
    };
    let files = sources();
    let variants = files.iter().flat_map(tests_in).filter(|test| test.variant_of.is_some());
    let mut marked = Vec::from_iter(variants.map(|test| test.name));
    marked.sort_unstable();
    let of_shares = (1..100).map_while(|share| names_in(&share.to_string())).flatten().collect();
    for mut names in [names_in("all").unwrap(), of_shares] {
        names.sort_unstable();
        assert_eq!(names, marked);
    }
}

#[test]
fn every_promise_keeps_a_test_with_real_processes_in_the_gate() {
    let mut files = sources();
    files.retain(|file| process_folders().any(|folder| file.path.starts_with(&format!("tests/{folder}/"))));
    let promises =
        include_str!("../../docs/internals/promises.md").lines().filter(|line| line.starts_with("- "));
    let left: Vec<&str> = promises.filter(|promise| has_left_the_gate(promise, &files)).collect();
    assert!(left.is_empty(), "the gate runs none of the tests with real processes of {left:#?}");
}

#[test]
fn orphans_and_promises_with_only_variants_are_noticed() {
    let variants = [("b", "a"), ("c", "b"), ("d", "none")]
        .map(|(name, of)| format!("#[tokio::test]\n{MARK}{of}\"]\nasync fn {name}() {{ run(\"b.sh\") }}\n"));
    let files =
        [Source::new("tests/x/a.rs", "#[test]\nfn a() {}"), Source::new("tests/x/b.rs", &variants.concat())];
    assert_eq!(orphans(&files), ["c", "d"]);
    assert!(has_left_the_gate("- `src/x.rs`, `tests/x/b.rs`", &files));
    assert!(has_left_the_gate("- `tests/x/b.sh`", &files));
    assert!(!has_left_the_gate("- `tests/x`", &files));
}
