//! Less common calls of POSIX and Linux, made through one mount and checked through another.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Command;

use pohmelfs_kit::Share;
use pohmelfs_kit::mounts::{blocking, possible};
use rustix::fs::{
    AtFlags, CWD, FallocateFlags, RenameFlags, SeekFrom, Timespec, Timestamps, XattrFlags, fallocate,
    getxattr, renameat_with, seek, setxattr, statvfs, utimensat,
};
use rustix::io::Errno;

fn names(a: &Path, b: &Path) {
    fs::write(a.join("one"), "1").unwrap();
    fs::write(a.join("two"), "2").unwrap();
    let rename = |flags| renameat_with(CWD, a.join("one"), CWD, a.join("two"), flags);
    assert_eq!(rename(RenameFlags::NOREPLACE), Err(Errno::EXIST));
    assert_eq!(rename(RenameFlags::NOREPLACE | RenameFlags::WHITEOUT), Err(Errno::EXIST));
    rename(RenameFlags::EXCHANGE).unwrap();
    assert_eq!(
        (fs::read(b.join("one")).unwrap(), fs::read(b.join("two")).unwrap()),
        (b"2".into(), b"1".into())
    );
}

fn attributes(a: &Path, b: &Path) {
    let here = a.join("one");
    let there = b.join("one");
    std::os::unix::fs::chown(&here, Some(4711), Some(4712)).unwrap();
    let at = |nsec| Timespec { tv_sec: 1_700_000_000, tv_nsec: nsec };
    let times = Timestamps { last_access: at(123_456_789), last_modification: at(987_654_321) };
    utimensat(CWD, &here, &times, AtFlags::empty()).unwrap();
    let seen = fs::metadata(&there).unwrap();
    assert_eq!((seen.uid(), seen.gid()), (4711, 4712));
    assert_eq!(seen.blksize(), 16 << 10, "a reader's buffer");
    assert_eq!((seen.atime_nsec(), seen.mtime_nsec()), (123_456_789, 987_654_321));

    setxattr(&here, "user.colour", b"blue", XattrFlags::CREATE).unwrap();
    let mut value = [0; 16];
    assert_eq!((getxattr(&there, "user.colour", &mut value).unwrap(), &value[..4]), (4, &b"blue"[..]));
    assert_eq!(getxattr(&there, "user.colour", &mut value[..2]), Err(Errno::RANGE));
    assert_eq!(getxattr(&there, "user.taste", &mut value), Err(Errno::NODATA));
    assert_eq!(setxattr(&there, "user.colour", b"red", XattrFlags::CREATE), Err(Errno::EXIST));
    assert_eq!(setxattr(&there, "user.taste", b"red", XattrFlags::REPLACE), Err(Errno::NODATA));

    // As generic/486 of xfstests, replace a short value by the longest one.
    let long = Vec::from_iter((0..251).cycle().take(64 << 10));
    let mut read = vec![0_u8; 64 << 10];
    setxattr(&there, "user.colour", &long, XattrFlags::REPLACE).unwrap();
    assert_eq!(getxattr(&here, "user.colour", &mut read[..]), Ok(long.len()));
    assert!(read == long);
    fs::write(a.join("full"), "").unwrap();
    assert_eq!(fs::metadata(a.join("full")).unwrap().blksize(), 1 << 20, "a writer's buffer");
    let add = |at: u32| setxattr(a.join("full"), format!("user.{at}"), &long, XattrFlags::CREATE);
    (0..15).try_for_each(add).unwrap();
    assert_eq!(add(15), Err(Errno::NOSPC));
    assert_eq!(getxattr(b.join("full"), "user.14", &mut read[..]), Ok(long.len()));
}

fn ranges(a: &Path, b: &Path) {
    const KIB_64: usize = 64 << 10;
    let file = OpenOptions::new().read(true).write(true).create_new(true).open(a.join("sparse")).unwrap();
    file.write_all_at(&[7; 2 * KIB_64], 0).unwrap();
    let change = |mode, from: usize, len: usize| fallocate(&file, mode, from as u64, len as u64);
    change(FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, KIB_64 / 2, KIB_64).unwrap();
    let there = File::open(b.join("sparse")).unwrap();
    let expected: Vec<u8> = (0..2 * KIB_64)
        .map(|at| if (KIB_64 / 2..KIB_64 / 2 + KIB_64).contains(&at) { 0 } else { 7 })
        .collect();
    assert!(fs::read(b.join("sparse")).unwrap() == expected);
    assert_eq!(seek(&there, SeekFrom::Hole(0)), Ok(KIB_64 as u64 / 2));
    assert_eq!(seek(&there, SeekFrom::Data(KIB_64 as u64 / 2)), Ok(KIB_64 as u64 * 3 / 2));
    assert_eq!(seek(&there, SeekFrom::Data(KIB_64 as u64 * 2)), Err(Errno::NXIO));
    // The kernel takes this offset as -1.
    assert_eq!(seek(&there, SeekFrom::Hole(u64::MAX)), Err(Errno::NXIO));
    // The namespace has these modes, but Linux does not pass them on to FUSE filesystems.
    for mode in [FallocateFlags::COLLAPSE_RANGE, FallocateFlags::INSERT_RANGE, FallocateFlags::UNSHARE_RANGE]
    {
        assert_eq!(change(mode, 4096, 4096), Err(Errno::OPNOTSUPP));
    }
    let len = there.metadata().unwrap().len();
    change(FallocateFlags::KEEP_SIZE, 1 << 20, 4096).unwrap();
    assert_eq!(there.metadata().unwrap().len(), len);

    let room = statvfs(b).unwrap();
    let free = usize::try_from(room.f_bavail * room.f_frsize).unwrap();
    assert!(free > 0 && room.f_blocks >= room.f_bfree);
    assert_eq!(
        change(FallocateFlags::empty(), 0, 2 * free),
        Err(Errno::NOSPC),
        "the call itself fails, not a later write"
    );
    assert_eq!(there.metadata().unwrap().len(), len);
}

/// The bytes of an access control list, as in `system.posix_acl_access`: tag, permissions and id of each
/// entry.
fn acl(entries: &[(u16, u16, u32)]) -> Vec<u8> {
    let entry = |&(tag, permissions, id): &(u16, u16, u32)| {
        [&tag.to_le_bytes()[..], &permissions.to_le_bytes(), &id.to_le_bytes()].concat()
    };
    2_u32.to_le_bytes().into_iter().chain(entries.iter().flat_map(entry)).collect()
}

fn rights(a: &Path, b: &Path) {
    const NOBODY: u32 = u32::MAX;
    let reads = |path: &Path, user: &str, groups: &str| {
        let mut command = Command::new("setpriv");
        command.args(["--reuid", user, "--regid", user, groups, "cat"]).arg(path);
        let output = command.output().unwrap();
        let refused = String::from_utf8_lossy(&output.stderr).contains("Permission denied");
        assert!(output.status.success() != refused, "{output:?}");
        output.status.success()
    };
    for name in ["listed", "grouped"] {
        fs::write(a.join(name), "text").unwrap();
        fs::set_permissions(a.join(name), fs::Permissions::from_mode(0o640)).unwrap();
    }
    let list = acl(&[(1, 6, NOBODY), (2, 4, 5001), (4, 0, NOBODY), (0x10, 4, NOBODY), (0x20, 0, NOBODY)]);
    setxattr(a.join("listed"), "system.posix_acl_access", &list, XattrFlags::empty()).unwrap();
    assert!(reads(&b.join("listed"), "5001", "--clear-groups"), "the list names this user");
    assert!(!reads(&b.join("listed"), "5002", "--clear-groups"));
    std::os::unix::fs::chown(a.join("grouped"), None, Some(6001)).unwrap();
    assert!(reads(&b.join("grouped"), "5002", "--groups=6001"), "a supplementary group gives access");
    assert!(!reads(&b.join("grouped"), "5002", "--groups=6002"));
}

#[tokio::test(flavor = "multi_thread")]
async fn less_common_calls_work_as_on_linux() {
    if !possible() {
        return;
    }
    let share = Share::new().await;
    // Other users must be able to reach the mounts, because this test also reads as them.
    fs::set_permissions(share.root(), fs::Permissions::from_mode(0o755)).unwrap();
    let a = share.mount("a", &[]).await;
    let b = share.mount("b", &[]).await;
    let root_a = a.dir.clone();
    let root_b = b.dir.clone();
    blocking(move || {
        names(&root_a, &root_b);
        attributes(&root_a, &root_b);
        ranges(&root_a, &root_b);
        rights(&root_a, &root_b);
    })
    .await;
    assert_eq!(share.check().await, Vec::<String>::new());
}
