//! Calls and mappings on three mounts see each change that has returned, also under faults. This is a short
//! run of the model in `page_model/`; `scripts/before-release pages` makes a long one.

use pohmelfs_kit::mounts::possible;
use pohmelfs_kit::node::program_path;

#[test]
fn random_calls_and_mappings_agree_with_the_history() {
    if !possible() {
        return;
    }
    let mut model = crate::python();
    model.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/mount"));
    model.args(["-B", "-u", "-m", "page_model"]).arg(program_path()).arg(pohmelfs_kit::seed().to_string());
    // These calls lag if a drop of pages takes too long (`kernel-limits.md`), as it may on a busy machine.
    model.args(["1000000", "--seconds=7", "--calm=1", "--without=load,sendfile,splice"]);
    assert!(model.status().unwrap().success());
}
