//! With `-o notify`, inotify reports the changes of other mounts, and nothing else changes.

mod events;
mod mirror;

use super::unmounts::{script, small_cluster};

pub(super) const NOTIFY: &[&str] = &["-o", "writeback,notify"];

async fn run(story: &str) {
    let Some(cluster) = small_cluster().await else { return };
    script(&cluster, &format!(r#"python3 "$SOURCES/tests/mount/notify/stories.py" {story}"#)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of programs_do_not_notice_replacements_over_the_device"]
async fn a_replacement_in_a_storm_loses_and_repeats_no_event() {
    run("replacements").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of changes_of_another_mount_raise_their_events_and_own_changes_only_one"]
async fn unmounts_and_crashes_in_a_storm_leave_no_trace() {
    run("endings").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of changes_of_another_mount_raise_their_events_and_own_changes_only_one"]
async fn a_directory_that_moves_in_a_storm_keeps_its_mounts() {
    run("moves").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of changes_of_another_mount_raise_their_events_and_own_changes_only_one"]
async fn named_directories_read_only_mounts_and_containers_get_events() {
    run("options").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of programs_do_not_notice_replacements_over_the_device"]
async fn a_file_stays_unclosed_while_the_mount_of_its_writer_is_replaced() {
    run("replaced_writer").await;
}
