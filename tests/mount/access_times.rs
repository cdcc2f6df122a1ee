//! A read sets the access time by the rules of `relatime`. The mount that did the read shows the new time at
//! once, and the cluster has it soon. Other mounts keep what they have cached.

use std::fs::{self, File, FileTimes, OpenOptions};
use std::io::Read;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::SystemTime;

use pohmelfs_kit::mounts::possible;
use pohmelfs_kit::{Share, until};
use rustix::fs::OFlags;

fn accessed(path: impl AsRef<Path>) -> SystemTime {
    fs::symlink_metadata(path).unwrap().accessed().unwrap()
}

/// True if the last access is later than the last change.
fn was_read(path: impl AsRef<Path>) -> bool {
    let about = fs::symlink_metadata(path).unwrap();
    (about.atime(), about.atime_nsec()) > (about.ctime(), about.ctime_nsec())
}

/// Waits until a client without a cache sees the read.
async fn until_reported(share: &Share, name: &str) {
    let path = format!("{}/{name}", share.path());
    until("the access time", async || {
        let told = share.command(&["fs", "stat", "--json", &path]);
        let about: serde_json::Value =
            serde_json::from_slice(&told.stdout).map_err(|_| format!("{told:?}"))?;
        (about["atime"].as_str() > about["ctime"].as_str()).then_some(()).ok_or(about.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_read_after_a_change_sets_the_access_time() {
    if !possible() {
        return;
    }
    let share = Share::new().await;
    let a = share.mount("a", &[]).await;
    let b = share.mount("b", &[]).await;
    fs::create_dir(a.path("dir")).unwrap();
    std::os::unix::fs::symlink("file", a.path("link")).unwrap();
    for name in ["file", "copied", "restored", "unnoticed"] {
        fs::write(a.path(name), "text").unwrap();
    }
    let changed = fs::metadata(a.path("file")).unwrap().ctime_nsec();
    let before = accessed(a.path("restored"));
    fs::read(a.path("restored")).unwrap();
    File::open(a.path("restored")).unwrap().set_times(FileTimes::new().set_accessed(before)).unwrap();
    let quietly = OFlags::NOATIME.bits().cast_signed();
    let mut unnoticed =
        OpenOptions::new().read(true).custom_flags(quietly).open(a.path("unnoticed")).unwrap();
    unnoticed.read_exact(&mut [0]).unwrap();
    fs::read(a.path("link")).unwrap();
    fs::copy(a.path("copied"), a.path("copy")).unwrap();
    assert_eq!(fs::read_dir(a.path("dir")).unwrap().count(), 0);
    for name in ["file", "copied", "link", "dir"] {
        assert!(was_read(a.path(name)), "{name}");
    }
    for name in ["file", "copied", "link", "dir"] {
        until_reported(&share, name).await;
        assert_eq!(accessed(a.path(name)), accessed(b.path(name)), "{name}");
    }
    assert_eq!(accessed(b.path("restored")), before);
    assert!(!was_read(b.path("unnoticed")));
    assert_eq!(fs::metadata(b.path("file")).unwrap().ctime_nsec(), changed);

    let first = accessed(b.path("file"));
    fs::read(b.path("file")).unwrap();
    assert_eq!(accessed(b.path("file")), first);
    fs::write(b.path("file"), "new").unwrap();
    assert!(!was_read(a.path("file")));
    fs::read(a.path("file")).unwrap();
    until_reported(&share, "file").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mount_options_turn_access_times_off_and_a_write_back_mount_sets_access_times_too() {
    if !possible() {
        return;
    }
    let share = Share::new().await;
    let mut holder = share.mount("holder", &["-o", "writeback,nodiratime"]).await;
    fs::create_dir(holder.path("dir")).unwrap();
    fs::write(holder.path("dir/file"), "text").unwrap();
    fs::write(holder.path("unread"), "text").unwrap();
    fs::read(holder.path("dir/file")).unwrap();
    assert_eq!(fs::read_dir(holder.path("dir")).unwrap().count(), 1);
    holder.terminate().await;
    for option in ["noatime", "ro"] {
        let mount = share.mount(option, &["-o", option]).await;
        fs::read(mount.path("unread")).unwrap();
        assert_eq!(
            ["dir/file", "dir", "unread"].map(|name| was_read(mount.path(name))),
            [true, false, false]
        );
    }
}
