//! The tests list directories with attributes, as `ls -l` does. The kernel caches such a listing, but never
//! shows anything outdated to a caller, and never lets a caller in without permission.
//!
//! Changes by another mount are visible at once, although the kernel was told to keep the entries.

use std::fs::{self, File, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use pohmelfs_kit::Share;
use pohmelfs_kit::mounts::{blocking, possible};

/// So many files that their listing does not fit into one memory page of the kernel.
const FILES: usize = 300;

fn name(index: usize) -> String {
    format!("file-{index}")
}

fn fill(dir: &Path, mode: u32) {
    fs::create_dir(dir).unwrap();
    fs::set_permissions(dir, Permissions::from_mode(mode)).unwrap();
    (0..FILES).for_each(|index| drop(File::create_new(dir.join(name(index))).unwrap()));
}

/// Reads a whole directory as `ls -l` does, and returns it still open.
fn list(dir: &Path) -> fs::ReadDir {
    let mut entries = fs::read_dir(dir).unwrap();
    let seen: Vec<_> = entries.by_ref().map(|entry| entry.unwrap().metadata().unwrap()).collect();
    assert_eq!(seen.len(), FILES);
    assert!(seen.iter().all(|meta| meta.is_file() && meta.len() == 0));
    entries
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o777
}

/// True if a user other than root can read the file.
fn reads(path: &Path) -> bool {
    let mut cat = Command::new("cat");
    cat.arg(path).uid(4711).gid(4711).stdout(Stdio::null()).stderr(Stdio::null()).status().unwrap().success()
}

/// Each change by the other mount is visible at once. The directory is listed before each change, so that the
/// kernel has just been told to keep the entries.
fn changes_of_others_show_at_once(here: &Path, there: &Path) {
    // The directory stays open, because after a close the kernel would ask the mount for the entries again.
    let list = || {
        let mut entries = fs::read_dir(here).unwrap();
        entries.by_ref().for_each(|entry| drop(entry.unwrap().metadata()));
        entries
    };
    for round in 100..120 {
        let [a, b, c] = [name(round), name(round + 50), name(round + 100)];
        let _open = list();
        fs::set_permissions(there.join(&a), Permissions::from_mode(0o600)).unwrap();
        assert_eq!(mode(&here.join(&a)), 0o600, "{a} was changed");
        let _open = list();
        fs::write(there.join(&a), "data").unwrap();
        assert_eq!(fs::metadata(here.join(&a)).unwrap().len(), 4, "{a} was written");
        let _open = list();
        fs::remove_file(there.join(&b)).unwrap();
        assert_eq!(fs::metadata(here.join(&b)).unwrap_err().kind(), ErrorKind::NotFound, "{b} was removed");
        let _open = list();
        fs::rename(there.join(&c), there.join(&a)).unwrap();
        assert_eq!(fs::metadata(here.join(&c)).unwrap_err().kind(), ErrorKind::NotFound, "{c} was renamed");
        assert_eq!(fs::metadata(here.join(&a)).unwrap().len(), 0, "{a} was replaced");
    }
    // A change of the directory's own mode is visible at once as well.
    let _open = list();
    fs::set_permissions(there, Permissions::from_mode(0o700)).unwrap();
    assert!(!reads(&here.join(name(7))), "the directory was closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_the_kernel_keeps_of_a_listing_is_never_outdated() {
    if !possible() {
        return;
    }
    let share = Share::writing_through().await;
    let a = share.mount("a", &[]).await;
    let b = share.mount("b", &[]).await;
    let here = a.path("dir");
    let there = b.path("dir");
    let listing = {
        let here = here.clone();
        let there = there.clone();
        blocking(move || {
            fill(&here, 0o755);
            let listing = list(&here);
            // A file that was made after the listing is found.
            fs::write(there.join("new"), "new").unwrap();
            assert_eq!(fs::read(here.join("new")).unwrap(), b"new");
            // Changes through this mount are visible at once.
            fs::set_permissions(here.join(name(2)), Permissions::from_mode(0o640)).unwrap();
            assert_eq!(mode(&here.join(name(2))), 0o640);
            fs::remove_file(here.join(name(3))).unwrap();
            assert_eq!(fs::metadata(here.join(name(3))).unwrap_err().kind(), ErrorKind::NotFound);
            fs::rename(here.join(name(4)), here.join("renamed")).unwrap();
            assert_eq!(fs::metadata(here.join(name(4))).unwrap_err().kind(), ErrorKind::NotFound);
            fs::write(here.join(name(5)), "five").unwrap();
            assert_eq!(fs::metadata(here.join(name(5))).unwrap().len(), 4);
            listing
        })
        .await
    };
    blocking(move || changes_of_others_show_at_once(&here, &there)).await;
    drop(listing);
    assert_eq!(share.check().await, Vec::<String>::new());
}

/// The kernel keeps the names that root has listed, but still checks whether other users may search the
/// directory.
#[tokio::test(flavor = "multi_thread")]
async fn a_listing_by_root_gives_other_users_no_access() {
    if !possible() {
        return;
    }
    let share = Share::writing_through().await;
    let mount = share.mount("a", &[]).await;
    let root = mount.dir.clone();
    blocking(move || {
        for (dir, mode, may) in [("sealed", 0o700, false), ("group", 0o750, false), ("open", 0o755, true)] {
            let dir = root.join(dir);
            fill(&dir, mode);
            let listing = list(&dir);
            assert_eq!(reads(&dir.join(name(7))), may, "{}", dir.display());
            drop(listing);
        }
        // The kernel also checks the permissions of a directory further up the path.
        let outer = root.join("outer");
        let inner = root.join("outer/inner");
        fs::create_dir(&outer).unwrap();
        fs::set_permissions(&outer, Permissions::from_mode(0o700)).unwrap();
        fill(&inner, 0o755);
        let listing = list(&inner);
        assert!(!reads(&inner.join(name(7))));
        drop(listing);
    })
    .await;
}
