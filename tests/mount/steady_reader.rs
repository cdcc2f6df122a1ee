//! A reader whose kernel caches names and attributes for the longest time sees every change at once.

use std::fs::{self, OpenOptions, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use pohmelfs_kit::Cluster;
use pohmelfs_kit::mounts::{Mount, blocking, possible};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use super::write_back::WRITE_BACK;

/// A mount lets the kernel cache answers for the longest ttl only after a number of questions. This many
/// files are enough to get there.
const FILE_COUNT: usize = 300;
const NOBODY: u32 = 65_534;

/// Makes a directory with many files, and in it a file `last` with the given mode.
fn fill(dir: &Path, mode: u32) {
    fs::create_dir(dir).unwrap();
    (0..FILE_COUNT).for_each(|n| fs::write(dir.join(n.to_string()), "").unwrap());
    fs::write(dir.join("last"), "").unwrap();
    fs::set_permissions(dir.join("last"), Permissions::from_mode(mode)).unwrap();
}

/// Looks at all files, and returns the mode of `last`.
fn read_steadily(dir: &Path) -> u32 {
    (0..FILE_COUNT).for_each(|n| assert!(dir.join(n.to_string()).is_file()));
    mode_of(&dir.join("last"))
}

/// Asks only for the mode, as `execve` does. The kernel answers such a question from its cache, even after a
/// write to the file.
fn mode_of(path: &Path) -> u32 {
    u32::from(statx(CWD, path, AtFlags::empty(), StatxFlags::MODE).unwrap().stx_mode) & 0o7777
}

#[tokio::test(flavor = "multi_thread")]
async fn a_steady_reader_sees_the_change_of_another_mount_at_once() {
    if !possible() {
        return;
    }
    let cluster = Cluster::writing_through(3, 3).await;
    cluster.at_newest_level().await;
    let writer = Mount::start(&cluster, "writer", &[]).await;
    // The first reader has leases, the second one holds the files.
    for (name, options) in [("leases", &[][..]), ("holder", WRITE_BACK)] {
        let reader = Mount::start(&cluster, name, options).await;
        let here = reader.path(name);
        let there = writer.path(name);
        blocking(move || {
            fill(&here, 0o644);
            assert_eq!(read_steadily(&here), 0o644);
            fs::set_permissions(there.join("last"), Permissions::from_mode(0o600)).unwrap();
            assert_eq!(mode_of(&here.join("last")), 0o600, "{name}");
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of a_steady_reader_sees_the_change_of_another_mount_at_once"]
async fn a_steady_reader_sees_at_once_that_a_write_has_cleared_setuid() {
    if !possible() {
        return;
    }
    let cluster = Cluster::writing_through(3, 3).await;
    cluster.at_newest_level().await;
    let mount = Mount::start(&cluster, "a", &[]).await;
    let dir = mount.path("dir");
    blocking(move || {
        fill(&dir, 0o4777);
        assert_eq!(read_steadily(&dir), 0o4777);
        let file = OpenOptions::new().write(true).open(dir.join("last")).unwrap();
        assert!(Command::new("echo").uid(NOBODY).stdout(file).status().unwrap().success());
        assert_eq!(mode_of(&dir.join("last")), 0o777);
    })
    .await;
}
