//! A mirror that lsyncd keeps from the events of a mount ends equal to its source.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use pohmelfs_base::types::{KeyInfo, KeyRole, KeyUsers};
use pohmelfs_kit::keyed::{Keyed, key, key_for};
use pohmelfs_kit::mounts::{Mount, possible};
use pohmelfs_kit::node::program_path;
use tokio::task::block_in_place;

/// Runs a story of `mirror.py`, and causes the faults that it asks for. The watcher's mount has the key.
async fn run(story: &str, meta_count: usize, key: KeyInfo) {
    if !possible() {
        return;
    }
    if Command::new("lsyncd").arg("-version").output().is_err() {
        return pohmelfs_kit::skip("lsyncd is not installed");
    }
    let (mut keyed, admin) = Keyed::start(meta_count, 1).await;
    admin.mkdir_all("/site", 0o777).await.unwrap();
    let _there = Mount::start(&keyed.cluster, "there", &["-o", "subdir=/site"]).await;
    let _here =
        Mount::start_at(&keyed.place(&key), &keyed.cluster, "here", &["-o", "subdir=/site,notify"]).await;
    let cluster = &mut keyed.cluster;
    let mut command = crate::python();
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/mount/notify/mirror.py"));
    command
        .args([story, &pohmelfs_kit::seed().to_string()])
        .env("P", program_path())
        .current_dir(cluster.root());
    let mut script = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut faults = BufReader::new(script.stdout.take().unwrap()).lines();
    while let Some(fault) = block_in_place(|| faults.next()) {
        let leader = cluster.leader().await;
        match fault.unwrap().as_str() {
            "kill the leader" => cluster.nodes[leader].kill(),
            "restart all" => {
                cluster.stop_all().await;
                cluster.data_indexes().for_each(|index| cluster.nodes[index].start());
            }
            other => panic!("no such fault: {other}"),
        }
        if meta_count > 1 {
            cluster.leader().await;
        }
        cluster.nodes[leader].start();
        cluster.ready().await;
        writeln!(script.stdin.as_mut().unwrap()).unwrap();
    }
    assert!(script.wait().unwrap().success());
}

/// `POHMELFS_MIRROR_SECS` sets the length.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of changes_of_another_mount_raise_their_events_and_own_changes_only_one"]
async fn follows_random_changes_beside_readers_while_leaders_are_killed() {
    run("failovers", 3, key(KeyRole::Client)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn catches_up_after_a_gap() {
    run("gap", 1, key(KeyRole::Client)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of changes_of_another_mount_raise_their_events_and_own_changes_only_one"]
async fn follows_private_and_opened_directories_with_a_key_that_squashes_root() {
    run("private", 1, KeyInfo { users: KeyUsers::SquashRoot, ..key_for("/site") }).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of changes_of_another_mount_raise_their_events_and_own_changes_only_one"]
async fn follows_private_and_opened_directories_with_a_read_only_key_of_one_user() {
    let users = KeyUsers::Only { uid: 2000, gid: 2000 };
    run("private", 1, KeyInfo { users, read_only: true, ..key_for("/site") }).await;
}
