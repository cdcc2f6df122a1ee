//! A mapping never goes back to older bytes unnoticed, and an outage kills no program that has one. The
//! stories are in `mapped_limits.py`.

use pohmelfs_kit::mounts::possible;
use pohmelfs_kit::node::program_path;

fn play(stories: &[&str]) {
    if !possible() {
        return;
    }
    let mut script = crate::python();
    script.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/mount/mapped_limits.py"));
    assert!(script.arg(program_path()).args(stories).status().unwrap().success());
}

#[test]
fn mappings_keep_their_bytes_at_a_full_quota() {
    play(&[
        "refused_pages_keep_out_only_other_mounts",
        "pages_beyond_the_memory_are_never_read_as_older_ones",
    ]);
}

#[test]
fn a_mapping_notices_that_its_kept_pages_are_discarded() {
    play(&["discarded_pages_are_never_read_as_older_ones"]);
}

#[test]
fn mappings_outlast_an_outage() {
    play(&["faults_wait_for_metadata_servers", "pages_outlast_an_outage_under_a_quota"]);
}

#[test]
fn a_program_that_died_in_an_outage_keeps_no_successor_from_its_lock() {
    play(&["the_dead_of_an_outage_hold_no_lock"]);
}

#[test]
#[ignore = "variant of mappings_outlast_an_outage"]
fn mappings_wait_for_data_servers_until_a_forced_unmount() {
    play(&["faults_wait_for_data_servers", "a_forced_unmount_ends_a_fault"]);
}
