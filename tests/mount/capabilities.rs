//! A program file with capabilities (`setcap(8)`) loses them when it is written, truncated or given another
//! owner, as on a local disk.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{FileExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use pohmelfs_kit::Share;
use pohmelfs_kit::mounts::{blocking, possible};
use rustix::fs::{
    FallocateFlags, XattrFlags, copy_file_range, fallocate, fsetxattr, getxattr, listxattr, setxattr,
};
use rustix::io::Errno;

const NAME: &str = "security.capability";
/// `cap_net_raw=ep`.
const VALUE: [u8; 20] = [1, 0, 0, 2, 0, 0x20, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
const OWNER: u32 = 4711;

fn has_it(path: &Path) -> bool {
    let mut value = [0; 64];
    let is_there = match getxattr(path, NAME, &mut value) {
        Ok(len) => len == VALUE.len(),
        Err(Errno::NODATA) => false,
        Err(e) => panic!("{e}"),
    };
    let mut names = [0; 1000];
    let len = listxattr(path, &mut names).unwrap();
    let is_listed = names[..len].split(|b| *b == 0).any(|name| name == NAME.as_bytes());
    assert_eq!(is_there, is_listed);
    is_there
}

fn writing(path: &Path) -> File {
    OpenOptions::new().read(true).write(true).open(path).unwrap()
}

/// The name and the function of an operation that removes capabilities. If the function opens the file, it
/// returns the file, so that the file stays open during the check.
type Taker = (&'static str, fn(&Path) -> Option<File>);

const TAKERS: [Taker; 8] = [
    ("a write", |path| {
        let file = writing(path);
        file.write_all_at(b"x", 0).unwrap();
        Some(file)
    }),
    ("an append", |path| {
        let mut file = OpenOptions::new().append(true).open(path).unwrap();
        file.write_all(b"x").unwrap();
        Some(file)
    }),
    ("a truncate", |path| {
        let file = writing(path);
        file.set_len(3).unwrap();
        Some(file)
    }),
    ("an open with O_TRUNC", |path| Some(File::create(path).unwrap())),
    ("a fallocate", |path| {
        let file = writing(path);
        fallocate(&file, FallocateFlags::KEEP_SIZE, 0, 4096).unwrap();
        Some(file)
    }),
    ("a copy", |path| {
        let from = File::open(path.with_file_name("other")).unwrap();
        let to = writing(path);
        assert_eq!(copy_file_range(&from, None, &to, None, 5), Ok(5));
        Some(to)
    }),
    ("a chown", |path| {
        chown(path, Some(OWNER), Some(OWNER)).unwrap();
        None
    }),
    ("a write of its owner", |path| {
        let mut shell = Command::new("sh");
        let status =
            shell.args(["-c", "printf x >>\"$0\""]).arg(path).uid(OWNER).gid(OWNER).status().unwrap();
        assert!(status.success());
        None
    }),
];

#[tokio::test(flavor = "multi_thread")]
async fn a_program_that_is_written_loses_its_capabilities() {
    if !possible() {
        return;
    }
    let share = Share::new().await;
    fs::set_permissions(share.root(), fs::Permissions::from_mode(0o755)).unwrap();
    let a = share.mount("a", &[]).await;
    let b = share.mount("b", &[]).await;
    let here = a.path("program");
    let there = b.path("program");
    fs::write(a.path("other"), "other").unwrap();
    blocking(move || {
        fs::write(&here, "program").unwrap();
        fs::set_permissions(&here, fs::Permissions::from_mode(0o755)).unwrap();
        chown(&here, Some(OWNER), None).unwrap();
        for (what, take) in TAKERS {
            setxattr(&here, NAME, &VALUE, XattrFlags::empty()).unwrap();
            assert!(has_it(&here) && has_it(&there));
            let open = take(&here);
            assert!(!has_it(&here), "{what}, on the mount where it was done");
            drop(open);
            assert!(!has_it(&there), "{what}, on another mount");
        }
        // A program that unpacks an archive sets capabilities before it closes the file.
        let file = File::create(&here).unwrap();
        (&file).write_all(b"unpacked").unwrap();
        fsetxattr(&file, NAME, &VALUE, XattrFlags::empty()).unwrap();
        drop(file);
        assert!(has_it(&here) && has_it(&there));
        fs::set_permissions(&here, fs::Permissions::from_mode(0o700)).unwrap();
        assert!(has_it(&here), "a chmod leaves them");
    })
    .await;
    assert_eq!(share.check().await, Vec::<String>::new());
}
