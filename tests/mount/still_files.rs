//! Snapshots and the directories of `-o pagecache=DIR` are read without requests. All else stays coherent.

use std::fs::{self, File, Permissions};
use std::os::fd::AsRawFd;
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
async fn snapshots_and_named_directories_are_cached_and_hide_no_change() {
    if !possible() {
        return;
    }
    let share = Share::writing_through().await;
    fs::set_permissions(share.root(), Permissions::from_mode(0o755)).unwrap();
    let reader = share.mount("reader", &["-o", "pagecache=sw,pagecache=/sets/now"]).await;
    let other = share.mount("other", &[]).await;
    snapshots(&share, &reader, &other).await;
    named_directories(&share, &reader, &other).await;
}

async fn snapshots(share: &Share, reader: &Mount, other: &Mount) {
    let name = format!("{}/past@s", share.path());
    let snapshot = |verb: &str| {
        let done = share.command(&["snapshot", verb, &name]);
        assert!(done.status.success(), "{done:?}");
    };
    let old = reader.path("past/.snapshot/s/file");
    let is_open_to_others = || Command::new("cat").arg(&old).uid(7).gid(7).output().unwrap().status.success();
    let warm = async |text: &str| {
        until("opens without requests", async || {
            let before = stats(share, reader);
            assert!((0..OPEN_COUNT).all(|_| fs::read_to_string(&old).unwrap() == text));
            let after = stats(share, reader);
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

async fn named_directories(share: &Share, reader: &Mount, other: &Mount) {
    let settings = stats(share, reader).settings;
    assert_eq!(settings["pagecache"], "yes");
    assert_eq!(settings["pagecache_dirs"], format!("{0}/sets/now\n{0}/sw", share.path()));
    let read_count = || {
        let ops = stats(share, reader).ops;
        ops.iter().find(|op| op.name == "read").map_or(0, |op| op.count)
    };
    // On all kernels, only an open that keeps the pages spares the mount a read.
    let is_cached = |path: &Path| {
        let before = read_count();
        assert!((0..OPEN_COUNT).all(|_| fs::read_to_string(path).unwrap() == "text"));
        read_count() - before < OPEN_COUNT
    };
    let becomes_cached = async |path: &str| {
        let path = reader.path(path);
        until("cached reads", async || if is_cached(&path) { Ok(()) } else { Err("direct".to_owned()) })
            .await;
    };
    for path in ["sw/lib/file", "sw/linked", "sw/moved", "swap/file", "sets/next/file"] {
        write(&other.path(path), "text");
    }
    for path in ["sw/lib/file", "sw/linked", "sw/moved"] {
        becomes_cached(path).await;
    }
    assert!(!is_cached(&reader.path("swap/file")) && !is_cached(&reader.path("sets/next/file")));
    fs::rename(other.path("sets/next"), other.path("sets/now")).unwrap();
    becomes_cached("sets/now/file").await;

    fs::hard_link(other.path("sw/linked"), other.path("swap/linked")).unwrap();
    fs::rename(other.path("sw/moved"), other.path("swap/moved")).unwrap();
    for path in ["swap/linked", "sw/linked", "swap/linked", "swap/moved"] {
        assert!(!is_cached(&reader.path(path)), "{path}");
    }
    // A way through an open directory shows the kernel nothing of the move.
    let lib = File::open(reader.path("sw/lib")).unwrap();
    fs::rename(other.path("sw/lib"), other.path("swap/lib")).unwrap();
    assert!(!is_cached(Path::new(&format!("/proc/self/fd/{}/file", lib.as_raw_fd()))));
}
