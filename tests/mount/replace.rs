//! A mount outlives its program. `POHMELFS_REPLACEMENTS` sets the number of replacements under load.

use super::unmounts::{script, small_cluster};

async fn run(story: &str) {
    let Some(cluster) = small_cluster().await else { return };
    script(&cluster, &format!(r#"python3 "$SOURCES/tests/mount/replace.py" {story}"#)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn programs_do_not_notice_replacements_over_the_device() {
    run("load transport=dev,writeback").await;
}

/// The transport is io_uring where the kernel has it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of programs_do_not_notice_replacements_over_the_device"]
async fn programs_do_not_notice_replacements_over_rings() {
    run("load transport=auto,nowriteback").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_successor_changes_nothing_and_a_foreground_process_stays() {
    run("failures").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crashed_mount_comes_back_on_all_its_directories_and_names_its_losses() {
    run("crash").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of programs_do_not_notice_replacements_over_the_device"]
async fn snapshots_and_reservations_pass_to_the_successor() {
    run("history").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of a_crashed_mount_comes_back_on_all_its_directories_and_names_its_losses"]
async fn a_mount_comes_back_as_it_was_and_not_as_it_began() {
    if !pohmelfs_kit::mounts::possible() {
        return;
    }
    let cluster = pohmelfs_kit::Cluster::keyless(3, 1).await;
    let others = format!("{},{}", cluster.meta()[1].address, cluster.meta()[2].address);
    script(&cluster, &format!(r#"OTHERS={others} python3 "$SOURCES/tests/mount/replace.py" crash_recovery"#))
        .await;
}
