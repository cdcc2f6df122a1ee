//! Names and inodes that the kernel keeps while another machine moves, removes or makes them.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use pohmelfs_base::types::{FsError, InodeId};
use pohmelfs_kit::mounts::{Mount, blocking, possible};
use pohmelfs_kit::{Cluster, until};
use rustix::fs::{CWD, FileType, Mode, RenameFlags, mknodat, renameat_with};
use rustix::process::Uid;

use super::write_back::WRITE_BACK;

/// Two mounts of a small cluster; `flags` are for the first one.
pub async fn two_machines(flags: &[&str]) -> (Cluster, Mount, Mount) {
    let cluster = Cluster::writing_through(1, 3).await;
    cluster.at_newest_level().await;
    let a = Mount::start(&cluster, "a", flags).await;
    let b = Mount::start(&cluster, "b", &[]).await;
    (cluster, a, b)
}

fn link_of(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

fn number(path: &Path) -> u64 {
    fs::symlink_metadata(path).unwrap().ino()
}

async fn freed(cluster: &Cluster, numbers: &[u64]) {
    let client = cluster.client().await;
    // Freeing an orphan recalls no lease.
    client.pause_caching(std::time::Duration::MAX);
    for number in numbers {
        until("an orphan to be freed", async || match client.getattr(InodeId(*number)).await {
            Err(error) if error.fs() == Some(FsError::Stale) => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
    }
}

/// Whatever a program holds outlives its name. A name that only the kernel remembers holds nothing.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_removed_stays_exactly_as_long_as_a_program_holds_it() {
    if !possible() {
        return;
    }
    let (cluster, a, b) = two_machines(WRITE_BACK).await;
    let mut held = Vec::new();
    let mut unused = Vec::new();
    for (top, remover) in [("here", &a), ("elsewhere", &b)] {
        let path = |name| a.path(top).join(name);
        fs::create_dir_all(path("dir")).unwrap();
        mknodat(CWD, path("fifo"), FileType::Fifo, Mode::RWXU, 0).unwrap();
        std::os::unix::fs::symlink("target", path("link")).unwrap();
        fs::write(path("file"), "text").unwrap();
        let flags = libc::O_PATH | libc::O_NOFOLLOW;
        let hold = |name| OpenOptions::new().read(true).custom_flags(flags).open(path(name)).unwrap();
        held.push(["dir", "fifo", "link", "file"].map(hold));
        fs::remove_dir_all(remover.path(top)).unwrap();

        fs::write(a.path("new"), "").unwrap();
        unused.push(number(&a.path("new")));
        fs::hard_link(a.path("new"), a.path("second")).unwrap();
        fs::rename(a.path("new"), a.path("first")).unwrap();
        ["first", "second"].iter().for_each(|name| fs::remove_file(remover.path(name)).unwrap());
    }
    freed(&cluster, &unused).await;
    for files @ [dir, _, link, file] in &held {
        assert_eq!(files.each_ref().map(|file| file.metadata().unwrap().nlink()), [0; 4]);
        assert_eq!(fs::read_dir(link_of(dir)).unwrap().count(), 0);
        assert_eq!(fs::write(link_of(dir).join("new"), "").unwrap_err().kind(), ErrorKind::NotFound);
        assert_eq!(rustix::fs::readlinkat(link, "", []).unwrap().as_bytes(), b"target");
        assert_eq!(fs::read(link_of(file)).unwrap(), b"text");
    }
    let closed: Vec<u64> = held.into_iter().flatten().map(|file| file.metadata().unwrap().ino()).collect();
    freed(&cluster, &closed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn directories_that_another_machine_has_moved_can_be_renamed() {
    if !possible() {
        return;
    }
    let (_cluster, a, b) = two_machines(WRITE_BACK).await;
    ["x/d/sub", "x/e", "x/f", "y", "z"].iter().for_each(|dir| fs::create_dir_all(a.path(dir)).unwrap());
    let rename = |mount: &Mount, from, to| fs::rename(mount.path(from), mount.path(to)).unwrap();
    let open = File::open(a.path("x/d")).unwrap();
    let d = number(&a.path("x/d"));
    let e = number(&a.path("x/e"));
    rename(&b, "x/d", "y/d");
    rename(&a, "y/d", "z/d");
    assert_eq!((number(&a.path("z/d")), open.metadata().unwrap().ino()), (d, d));
    // Both ways to the directory show a change through the other one.
    assert!(link_of(&open).join("sub").exists());
    rename(&a, "z/d/sub", "y/sub");
    assert!(!link_of(&open).join("sub").exists());

    rename(&b, "z/d", "y/d");
    rename(&b, "x/e", "z/e");
    renameat_with(CWD, a.path("y/d"), CWD, a.path("z/e"), RenameFlags::EXCHANGE).unwrap();
    assert_eq!((number(&a.path("y/d")), number(&a.path("z/e"))), (e, d));

    // Outside a rename, a lookup gives an open directory its new path.
    let open = File::open(a.path("x/f")).unwrap();
    rename(&b, "x/f", "y/f");
    assert_eq!(number(&a.path("y/f")), number(&a.path("y/f")));
    assert_eq!(fs::read_link(link_of(&open)).unwrap(), a.path("y/f"));
}

/// Four users make and remove one name. Each open succeeds if the mode of the file permits it, and only then.
#[tokio::test(flavor = "multi_thread")]
async fn a_race_for_a_name_is_decided_by_the_mode_of_the_file() {
    if !possible() {
        return;
    }
    let (_cluster, a, b) = two_machines(&[]).await;
    fs::set_permissions(&a.dir, Permissions::from_mode(0o777)).unwrap();
    let race = |uid: u32, dir: File, mode: u32| {
        use rustix::fs::{AtFlags, OFlags, fstat, openat, unlinkat};
        rustix::thread::set_thread_uid(Uid::from_raw(uid)).unwrap();
        for _ in 0..150 {
            match openat(&dir, "marker", OFlags::CREATE, Mode::from_raw_mode(mode)) {
                Ok(file) => assert!(mode == 0o444 || fstat(file).unwrap().st_uid == uid),
                Err(error) => assert_eq!((error, mode), (rustix::io::Errno::ACCESS, 0o400)),
            }
            let removed = unlinkat(&dir, "marker", AtFlags::empty());
            std::assert_matches!(removed, Ok(()) | Err(rustix::io::Errno::NOENT));
        }
    };
    for mode in [0o444, 0o400] {
        std::thread::scope(|scope| {
            for (uid, mount) in (4001..).zip([&a, &b, &a, &b]) {
                let dir = File::open(&mount.dir).unwrap();
                scope.spawn(move || race(uid, dir, mode));
            }
        });
    }
}

/// A shell gets SIGCHLD while it waits for the session of a dead holder to end.
#[tokio::test(flavor = "multi_thread")]
async fn a_signal_that_does_not_kill_fails_no_call() {
    if !possible() {
        return;
    }
    let cluster = Cluster::writing_through(1, 0).await;
    cluster.at_newest_level().await;
    let b = Mount::start(&cluster, "b", &[]).await;
    let mut a = Mount::start(&cluster, "a", WRITE_BACK).await;
    fs::create_dir(a.path("d")).unwrap();
    (0..20).for_each(|n| fs::write(a.path(format!("d/{n}")), "").unwrap());
    File::open(a.path("d")).unwrap().sync_all().unwrap();
    a.kill();
    let mut shell = Command::new("sh");
    shell.args(["-c", r#"trap : CHLD; sleep 0.5 & [ -f "$0" ]"#]).arg(b.path("d/0"));
    assert!(blocking(move || shell.status().unwrap()).await.success());
}
