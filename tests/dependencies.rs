//! The dependencies that cargo resolves follow the rules of `deny.toml` for licenses, bans and sources.
//!
//! cargo-deny reads the same file, and also checks the list of security advisories; `scripts/before-release`
//! runs it. This test does not use cargo-deny, because that tool takes longer to build than all dependencies
//! of this program.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeSet;
use std::iter::Peekable;
use std::process::Command;

use serde::Deserialize;

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Clone, Deserialize)]
struct Package {
    name: String,
    version: String,
    license: Option<String>,
    /// None for a package of this repository.
    source: Option<String>,
    dependencies: Vec<Requirement>,
}

#[derive(Clone, Deserialize)]
struct Requirement {
    name: String,
    req: String,
}

/// The part of `deny.toml` that is checked here.
struct Rules {
    targets: Vec<String>,
    licenses: Vec<String>,
    banned: Vec<String>,
}

#[derive(Deserialize)]
struct Ban {
    #[serde(rename = "crate")]
    name: String,
}

fn rules() -> Rules {
    let file: toml::Table = include_str!("../deny.toml").parse().unwrap();
    for (table, key) in [("bans", "wildcards"), ("sources", "unknown-registry"), ("sources", "unknown-git")] {
        assert_eq!(file[table][key].as_str(), Some("deny"), "{table}.{key}: this test knows no other value");
    }
    let banned: Vec<Ban> = file["bans"]["deny"].clone().try_into().unwrap();
    Rules {
        targets: file["graph"]["targets"].clone().try_into().unwrap(),
        licenses: file["licenses"]["allow"].clone().try_into().unwrap(),
        banned: banned.into_iter().map(|ban| ban.name).collect(),
    }
}

/// True if a license expression (SPDX, or the older `A/B`) can be met with allowed licenses.
fn is_met(expression: &str, allowed: &[String]) -> bool {
    let spaced = expression.replace('/', " OR ").replace('(', " ( ").replace(')', " ) ");
    let mut words = spaced.split_whitespace().peekable();
    any(&mut words, allowed) && words.next().is_none()
}

fn any<'a>(words: &mut Peekable<impl Iterator<Item = &'a str>>, allowed: &[String]) -> bool {
    let mut met = all(words, allowed);
    while words.next_if_eq(&"OR").is_some() {
        met |= all(words, allowed);
    }
    met
}

fn all<'a>(words: &mut Peekable<impl Iterator<Item = &'a str>>, allowed: &[String]) -> bool {
    let mut met = one(words, allowed);
    while words.next_if_eq(&"AND").is_some() {
        met &= one(words, allowed);
    }
    met
}

fn one<'a>(words: &mut Peekable<impl Iterator<Item = &'a str>>, allowed: &[String]) -> bool {
    let Some(first) = words.next() else { return false };
    if first == "(" {
        return any(words, allowed) & (words.next() == Some(")"));
    }
    let mut license = first.to_owned();
    if words.next_if_eq(&"WITH").is_some() {
        license = format!("{license} WITH {}", words.next().unwrap_or_default());
    }
    allowed.contains(&license)
}

/// The rules that a package breaks.
fn breaches(package: &Package, rules: &Rules) -> Vec<String> {
    let mut found = Vec::new();
    match &package.license {
        Some(license) if is_met(license, &rules.licenses) => {}
        license => found.push(format!("deny.toml allows no license of {license:?}")),
    }
    if rules.banned.contains(&package.name) {
        found.push("deny.toml bans it".to_owned());
    }
    match &package.source {
        Some(source) if source != "registry+https://github.com/rust-lang/crates.io-index" => {
            found.push(format!("it comes from {source}, not from crates.io"));
        }
        Some(_) => {}
        None => {
            let open = package.dependencies.iter().filter(|needed| needed.req == "*");
            found.extend(open.map(|needed| format!("it takes any version of {}", needed.name)));
        }
    }
    found.iter().map(|what| format!("{} {}: {what}", package.name, package.version)).collect()
}

/// The output of cargo with `args`, which spaces separate.
fn cargo(args: &str) -> String {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    let output = command.current_dir(env!("CARGO_MANIFEST_DIR")).args(args.split(' ')).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// `tests/tidy.rs` checks that the code for tests is behind these features.
#[test]
fn the_released_program_has_no_feature_for_tests() {
    let tree = cargo("tree --locked --package=pohmelfs --edges=normal --prefix=none --format={f}|{p}");
    let ours = tree.lines().filter_map(|line| line.split_once("|pohmelfs"));
    let features: BTreeSet<&str> = ours.flat_map(|(features, _)| features.split_terminator(',')).collect();
    assert_eq!(features, ["default", "internal", "server"].into());
}

/// If the Python module turned on a feature of another crate, its tests would compile the workspace again.
#[test]
fn the_python_module_shares_the_development_build() {
    let tree = "tree --locked --workspace --all-features --prefix=none --format={p}|{f}";
    let crates = |tree: &str| BTreeSet::from_iter(cargo(tree).lines().map(|line| line.replace(" (*)", "")));
    let without = crates(&format!("{tree} --exclude=pohmelfs-python"));
    assert_eq!(&without - &crates(tree), BTreeSet::new());
}

/// The wrapper of the compiler knows a test by cargo's folders. If they change, no lint would run.
#[test]
fn the_development_build_lints_the_tests() {
    let has_clippy =
        Command::new("clippy-driver").arg("--version").output().is_ok_and(|o| o.status.success());
    let is_unlinted = has_clippy && cfg!(debug_assertions) && !cfg!(clippy);
    assert!(!is_unlinted, "clippy has not compiled this test: see scripts/helpers/rustc-for-tests");
}

#[test]
fn all_dependencies_are_allowed() {
    let rules = rules();
    let platforms = rules.targets.iter().map(|target| format!("--filter-platform={target}"));
    let platforms = Vec::from_iter(platforms).join(" ");
    let metadata = cargo(&format!("metadata --locked --format-version=1 {platforms}"));
    let metadata: Metadata = serde_json::from_str(&metadata).unwrap();
    assert!(metadata.packages.len() > 100, "{} packages", metadata.packages.len());
    let found: Vec<String> = metadata.packages.iter().flat_map(|package| breaches(package, &rules)).collect();
    assert!(found.is_empty(), "\n{}\n", found.join("\n"));
}

/// The client needs only the dependencies listed here, and every program that uses the library must build
/// them. Any other dependency belongs in the feature `server`.
#[test]
fn the_client_alone_has_few_dependencies() {
    let mut folders = vec![".".to_owned()];
    let mut needed = BTreeSet::new();
    let workspace: toml::Table = include_str!("../Cargo.toml").parse().unwrap();
    while let Some(folder) = folders.pop() {
        let path = format!("{}/{folder}/Cargo.toml", env!("CARGO_MANIFEST_DIR"));
        let manifest: toml::Table = std::fs::read_to_string(path).unwrap().parse().unwrap();
        let all = manifest["dependencies"].as_table().unwrap();
        for (name, _) in all.iter().filter(|(_, how)| how.get("optional").is_none()) {
            match workspace["workspace"]["dependencies"][name].get("path") {
                Some(ours) => folders.push(ours.as_str().unwrap().to_owned()),
                None => drop(needed.insert(name.clone())),
            }
        }
    }
    assert_eq!(
        needed.into_iter().collect::<Vec<_>>().join(" "),
        "bincode bytes crc32c futures parking_lot quick_cache quote rand reed-solomon-simd ring rustix rustls \
         serde socket2 syn sync_wrapper thiserror tokio tokio-util tracing xxhash-rust"
    );
}

#[test]
fn each_rule_finds_a_package_that_breaks_it() {
    let rules = rules();
    let good = Package {
        name: "good".into(),
        version: "1.0.0".into(),
        license: Some("MIT".into()),
        source: Some("registry+https://github.com/rust-lang/crates.io-index".into()),
        dependencies: Vec::new(),
    };
    assert_eq!(breaches(&good, &rules), Vec::<String>::new());
    let open = vec![Requirement { name: "any".into(), req: "*".into() }];
    for bad in [
        Package { license: None, ..good.clone() },
        Package { license: Some("GPL-3.0-only".into()), ..good.clone() },
        Package { name: "openssl".into(), ..good.clone() },
        Package { source: Some("git+https://example.org/good#1".into()), ..good.clone() },
        Package { source: None, dependencies: open, ..good.clone() },
    ] {
        assert_eq!(breaches(&bad, &rules).len(), 1, "{:?}", breaches(&bad, &rules));
    }
}

#[test]
fn license_expressions_are_understood() {
    let allowed = ["MIT", "Zlib", "Apache-2.0 WITH LLVM-exception"].map(str::to_owned);
    for (expression, wanted) in [
        ("MIT", true),
        ("GPL-2.0", false),
        ("GPL-2.0/MIT", true),
        ("GPL-2.0 OR MIT", true),
        ("MIT AND GPL-2.0", false),
        ("MIT OR Zlib AND GPL-2.0", true),
        ("(MIT OR Zlib) AND GPL-2.0", false),
        ("(GPL-2.0 OR MIT) AND Zlib", true),
        ("Apache-2.0", false),
        ("Apache-2.0 WITH LLVM-exception", true),
        ("(MIT", false),
        ("MIT Zlib", false),
        ("", false),
    ] {
        assert_eq!(is_met(expression, &allowed), wanted, "{expression}");
    }
}
