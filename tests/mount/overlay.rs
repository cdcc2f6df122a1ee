//! An overlay filesystem with all its layers on a mount, as container engines make them. Removing, replacing
//! and renaming files there needs whiteouts, opaque directories and redirects in the upper layer.

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use pohmelfs_kit::Share;
use pohmelfs_kit::mounts::{blocking, possible};
use rustix::fs::{XattrFlags, getxattr, setxattr};

/// An attribute that only processes with `CAP_SYS_ADMIN` can see.
const ATTRIBUTE: &str = "trusted.attribute";

/// A mounted overlay; Drop unmounts it.
struct Overlay(PathBuf);

impl Overlay {
    /// `lower`: the lower layers, topmost first.
    fn mount(layers: &Path, lower: &[&str], dir: &Path) -> Self {
        let path = |name: &str| layers.join(name).display().to_string();
        let lower: Vec<String> = lower.iter().map(|name| path(name)).collect();
        let options = format!(
            "lowerdir={},upperdir={},workdir={},redirect_dir=on",
            lower.join(":"),
            path("upper"),
            path("work")
        );
        let mut mount = Command::new("mount");
        let output = mount.args(["-t", "overlay", "overlay", "-o", &options]).arg(dir).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Self(dir.to_owned())
    }
}

impl Drop for Overlay {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

fn names(dir: &Path) -> Vec<String> {
    let mut names: Vec<String> =
        fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

fn fill(layers: &Path) {
    for dir in ["old/dir", "old/replaced", "old/moved/deep", "new", "upper", "work"] {
        fs::create_dir_all(layers.join(dir)).unwrap();
    }
    for (file, text) in [
        ("old/removed", "removed"),
        ("old/renamed", "renamed"),
        ("old/appended", "one "),
        ("old/linked", "linked"),
        ("old/shadowed", "old"),
        ("old/dir/inner", "inner"),
        ("old/replaced/gone", "gone"),
        ("old/moved/deep/file", "deep"),
        ("new/shadowed", "new"),
    ] {
        fs::write(layers.join(file), text).unwrap();
    }
    let appended = layers.join("old/appended");
    fs::set_permissions(&appended, fs::Permissions::from_mode(0o666)).unwrap();
    setxattr(&appended, ATTRIBUTE, b"x", XattrFlags::empty()).unwrap();
}

fn change(dir: &Path) {
    assert_eq!(fs::read(dir.join("shadowed")).unwrap(), b"new");
    fs::remove_file(dir.join("removed")).unwrap();
    fs::rename(dir.join("renamed"), dir.join("dir/elsewhere")).unwrap();
    // The first write copies the file into the upper layer, with attributes that the user cannot see.
    let mut user = Command::new("sh");
    user.args(["-c", "printf tw >>\"$0\""]).arg(dir.join("appended")).uid(4711).gid(4711);
    assert!(user.status().unwrap().success());
    OpenOptions::new().append(true).open(dir.join("appended")).unwrap().write_all(b"o").unwrap();
    fs::hard_link(dir.join("linked"), dir.join("twin")).unwrap();
    fs::remove_dir_all(dir.join("replaced")).unwrap();
    fs::create_dir(dir.join("replaced")).unwrap();
    fs::write(dir.join("replaced/fresh"), "fresh").unwrap();
    // A directory of a lower layer is renamed with a redirect; without redirects this fails with EXDEV.
    fs::rename(dir.join("moved"), dir.join("arrived")).unwrap();
    fs::write(dir.join("made"), "made").unwrap();
    fs::remove_file(dir.join("made")).unwrap();
    fs::write(dir.join("removed"), "again").unwrap();
    fs::remove_file(dir.join("removed")).unwrap();
    File::open(dir).unwrap().sync_all().unwrap();
}

fn look(dir: &Path) {
    let all = ["appended", "arrived", "dir", "linked", "replaced", "shadowed", "twin"];
    assert_eq!(names(dir), all);
    assert_eq!(names(&dir.join("dir")), ["elsewhere", "inner"]);
    assert_eq!(names(&dir.join("replaced")), ["fresh"]);
    assert_eq!(fs::read_to_string(dir.join("dir/elsewhere")).unwrap(), "renamed");
    assert_eq!(fs::read_to_string(dir.join("arrived/deep/file")).unwrap(), "deep");
    assert_eq!(fs::read_to_string(dir.join("appended")).unwrap(), "one two");
    assert_eq!(getxattr(dir.join("appended"), ATTRIBUTE, &mut [0; 8]), Ok(1));
    let [linked, twin] = ["linked", "twin"].map(|name| fs::metadata(dir.join(name)).unwrap());
    assert_eq!((linked.ino(), linked.nlink()), (twin.ino(), 2));
    for gone in ["removed", "renamed", "moved", "replaced/gone"] {
        assert_eq!(fs::metadata(dir.join(gone)).unwrap_err().kind(), ErrorKind::NotFound, "{gone}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_overlay_keeps_its_upper_layer_on_a_mount() {
    if !possible() {
        return;
    }
    if !fs::read_to_string("/proc/filesystems").unwrap().contains("\toverlay\n") {
        eprintln!("skipped: this kernel has no overlay filesystem");
        return;
    }
    let share = Share::new().await;
    let a = share.mount("a", &[]).await;
    let b = share.mount("b", &[]).await;
    // Another user must be able to reach the overlay, because this test also writes as that user.
    fs::set_permissions(share.root(), fs::Permissions::from_mode(0o755)).unwrap();
    let merged = share.root().join("merged");
    fs::create_dir(&merged).unwrap();
    let here = a.dir.clone();
    let there = b.dir.clone();
    blocking(move || {
        fill(&here);
        let overlay = Overlay::mount(&here, &["new", "old"], &merged);
        change(&merged);
        look(&merged);
        drop(overlay);
        // The layers contain the whole state, so another machine can continue with them.
        let whiteout = fs::symlink_metadata(there.join("upper/removed")).unwrap();
        assert!(whiteout.file_type().is_char_device() && whiteout.rdev() == 0);
        assert_eq!(fs::read_to_string(there.join("old/appended")).unwrap(), "one ", "lower layers stay");
        let overlay = Overlay::mount(&there, &["new", "old"], &merged);
        look(&merged);
        drop(overlay);
        // The former upper layer can become a lower one.
        fs::rename(there.join("upper"), there.join("third")).unwrap();
        fs::create_dir(there.join("upper")).unwrap();
        let _overlay = Overlay::mount(&there, &["third", "new", "old"], &merged);
        look(&merged);
        fs::remove_dir_all(merged.join("arrived")).unwrap();
        assert!(!names(&merged).contains(&"arrived".into()));
    })
    .await;
    assert_eq!(share.check().await, Vec::<String>::new());
}
