//! `scripts/helpers/setup` judges a machine rightly, and the README shows commands that its readers have.

use std::process::Command;

#[test]
fn setup_looks_again_after_a_repair_and_names_all_that_is_missing() {
    let output = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/tidy/setup.sh")).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
}

#[test]
fn the_readme_calls_the_compose_plugin_and_hides_no_errors() {
    let readme = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/README.md")).unwrap();
    assert!(readme.contains("$ docker compose up"));
    for words in ["docker-compose ", "/dev/null"] {
        assert!(!readme.contains(words), "{words}");
    }
}
