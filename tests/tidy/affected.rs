//! The table of `scripts/helpers/affected` reaches every folder of tests, and names only tests that exist.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use super::source::sources;
use super::variants::process_folders;

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn affected(paths: &str) -> String {
    let mut command = Command::new(root().join("scripts/helpers/affected"));
    let mut script = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    script.stdin.take().unwrap().write_all(paths.as_bytes()).unwrap();
    let output = script.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn a_change_of_a_test_runs_its_folder_once() {
    for folder in process_folders() {
        let paths = format!("tests/{folder}/mod.rs\ntests/{folder}/new.rs\n");
        assert_eq!(affected(&paths), format!("binary tidy\nfolder {folder}\n"));
    }
}

#[test]
fn an_unknown_path_runs_everything_and_no_path_runs_nothing() {
    assert_eq!(affected("src/mount/lib.rs\nsrc/unknown/lib.rs"), "all\n");
    assert_eq!(affected("\n"), "");
}

#[test]
fn sources_lead_to_tests_that_exist() {
    let mut files = sources();
    files.dedup_by_key(|file| Path::new(&file.path).parent().map(Path::to_owned));
    for file in files {
        for (kind, name) in affected(&file.path).lines().filter_map(|line| line.split_once(' ')) {
            let path = match kind {
                "unit" => root().join(name.replace("pohmelfs", "src").replace('-', "/")),
                _ => root().join("tests").join(name.replace("::", "/")),
            };
            assert!(path.exists() || path.with_extension("rs").exists(), "{}: {kind} {name}", file.path);
        }
    }
}
