//! Snapshots are read without requests, and show each change of their list and of the rights to them.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::UNIX_EPOCH;

use pohmelfs_kit::mounts::{Mount, possible};
use pohmelfs_kit::{Share, until};
use pohmelfs_mount::status::MountStatus;

const OPEN_COUNT: u64 = 20;

fn stats(share: &Share, mount: &Mount) -> MountStatus {
    serde_json::from_slice(&share.command(&["stats", "--json", mount.dir.to_str().unwrap()]).stdout).unwrap()
}

/// Writes a file that counts as at rest.
fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    let file = File::options().create(true).truncate(false).write(true).open(path).unwrap();
    file.write_all_at(text.as_bytes(), 0).unwrap();
    file.set_modified(UNIX_EPOCH).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshots_are_cached_and_hide_no_change() {
    if !possible() {
        return;
    }
    let share = Share::writing_through().await;
    fs::set_permissions(share.root(), Permissions::from_mode(0o755)).unwrap();
    let reader = share.mount("reader", &[]).await;
    let other = share.mount("other", &[]).await;
    let name = format!("{}/past@s", share.path());
    let snapshot = |verb: &str| {
        let done = share.command(&["snapshot", verb, &name]);
        assert!(done.status.success(), "{done:?}");
    };
    let old = reader.path("past/.snapshot/s/file");
    let is_open_to_others = || Command::new("cat").arg(&old).uid(7).gid(7).output().unwrap().status.success();
    let warm = async |text: &str| {
        until("opens without requests", async || {
            let before = stats(&share, &reader);
            assert!((0..OPEN_COUNT).all(|_| fs::read_to_string(&old).unwrap() == text));
            let after = stats(&share, &reader);
            let hits = after.record_hits - before.record_hits;
            let misses = after.record_misses - before.record_misses;
            if misses <= OPEN_COUNT / 2 { Ok(()) } else { Err(format!("{hits} hits, {misses} misses")) }
        })
        .await;
    };
    write(&other.path("past/file"), "one");
    snapshot("create");
    warm("one").await;
    assert!(is_open_to_others());
    fs::set_permissions(other.path("past"), Permissions::from_mode(0o700)).unwrap();
    assert!(!is_open_to_others());

    write(&other.path("past/file"), "two");
    snapshot("rm");
    snapshot("create");
    warm("two").await;
    snapshot("rm");
    assert_eq!(fs::read(&old).unwrap_err().kind(), std::io::ErrorKind::NotFound);
}
