//! What the kernel does by itself around a call: it caches sizes and access lists, pins and writes back
//! pages, and takes failed writes back. The stories of a test share one cluster.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{Read, Result};
use std::os::fd::{AsRawFd, FromRawFd, IntoRawFd};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown, fchown};
use std::path::Path;
use std::process::Command;

use pohmelfs_base::types::space::{Account, Limit};
use pohmelfs_kit::mounts::{Mount, blocking, possible};
use pohmelfs_kit::until;
use rustix::fs::{FallocateFlags, SeekFrom, XattrFlags, fallocate, seek, setxattr};
use rustix::process::Uid;

use super::aio;
use super::kernel_names::two_machines;
use super::mappings::{Mapping, PAGE, ReadBy, open};
use super::record_lock::{Family, Want, is_free, set, set_waiting};

const MIB: usize = 1 << 20;
/// A user whose files may have 1 MiB.
const POOR: u32 = 2000;

/// The same new file on both mounts.
fn on_both(a: &Mount, b: &Mount, name: &str, bytes: &[u8]) -> (File, File) {
    fs::write(a.path(name), bytes).unwrap();
    (open(&a.path(name)), open(&b.path(name)))
}

fn errno<T>(result: Result<T>) -> Option<i32> {
    result.err().and_then(|error| error.raw_os_error())
}

fn as_user<T: Send>(uid: u32, call: impl FnOnce() -> T + Send) -> T {
    let call = move || {
        rustix::thread::set_thread_uid(Uid::from_raw(uid)).unwrap();
        call()
    };
    std::thread::scope(|scope| scope.spawn(call).join().unwrap())
}

#[allow(unsafe_code, reason = "a file that is dropped hides the result")]
fn close(file: File) -> Result<()> {
    // SAFETY: nothing else owns the descriptor.
    if unsafe { libc::close(file.into_raw_fd()) } == 0 {
        Ok(())
    } else {
        Err(std::io::Error::last_os_error())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_size_that_the_kernel_has_cached_decides_nothing() {
    if !possible() {
        return;
    }
    let (cluster, a, b) = two_machines(&[]).await;
    let limit = Limit::new(Some(MIB as u64), None);
    cluster.client().await.set_quota(Account::User(POOR), limit, false).await.unwrap();
    a_failed_write_cuts_nothing_off(&a, &b);
    an_append_keeps_the_order_of_its_pieces(&a, &b);
    the_flags_of_a_call_decide_whether_it_appends(&a, &b);
    a_lock_makes_a_mapping_as_long_as_its_file(&a, &b);
    a_refused_open_truncates_nothing(&a);
    a_log_that_is_emptied_elsewhere_stays_below_its_limit(&a, &b);
}

fn a_failed_write_cuts_nothing_off(a: &Mount, b: &Mount) {
    // The kernel sends whole pages of 1 MiB as one piece. The same length at another address is two pieces.
    let buffer = vec![8_u8; MIB + 2 * PAGE];
    let aligned = &buffer[PAGE - buffer.as_ptr().addr() % PAGE..];
    for (name, error) in
        [("bad address", libc::EFAULT), ("after a hole", libc::EFAULT), ("no room", libc::EDQUOT)]
    {
        let (plain, there) = on_both(a, b, name, b"");
        fchown(&plain, Some(POOR), None).unwrap();
        let here = OpenOptions::new().write(true).custom_flags(libc::O_DIRECT).open(a.path(name)).unwrap();
        if name == "after a hole" {
            // From then on, the kernel may not ask for capabilities before the program's own truncates
            // either.
            fallocate(&plain, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, 1).unwrap();
        }
        there.write_all_at(&[7; 5000], 0).unwrap();
        there.sync_all().unwrap();
        let failed = match error {
            libc::EFAULT => aio::write_from_nowhere(&here, 8192),
            _ => aio::write(&here, &aligned[..MIB], 8192),
        };
        assert_eq!((errno(failed), there.metadata().unwrap().len()), (Some(error), 5000));
        assert_eq!(errno(here.write_all_at(&vec![8; MIB], 8192)), Some(libc::EDQUOT));
        there.write_all_at(&[7], 5000).unwrap();
        if error == libc::EDQUOT {
            // The short second piece fits into the quota, and may stay.
            there.sync_all().unwrap();
            assert_eq!(errno(aio::write(&here, &aligned[16..MIB + 16], 8192)), Some(error));
            assert!(fs::read(b.path(name)).unwrap().starts_with(&[7; 5001]));
        }
        here.set_len(0).unwrap();
        assert_eq!(there.metadata().unwrap().len(), 0, "the program's own truncate counts");
    }
}

fn an_append_keeps_the_order_of_its_pieces(a: &Mount, b: &Mount) {
    let bytes: Vec<u8> = (1..=6).flat_map(|piece| vec![piece; MIB]).collect();
    for _ in 0..4 {
        fs::write(b.path("log"), "head").unwrap();
        let log = OpenOptions::new().append(true).custom_flags(libc::O_DIRECT).open(a.path("log")).unwrap();
        assert_eq!(aio::write(&log, &bytes, 0).unwrap(), bytes.len());
        assert!(fs::read(b.path("log")).unwrap()[4..] == bytes);
    }
}

fn the_flags_of_a_call_decide_whether_it_appends(a: &Mount, b: &Mount) {
    let write = |file: &File, bytes: &[u8], flag: libc::c_int| {
        let flags = rustix::io::ReadWriteFlags::from_bits_retain(flag.cast_unsigned());
        rustix::io::pwritev2(file, &[std::io::IoSlice::new(bytes)], 0, flags)
    };
    fs::write(a.path("records"), "").unwrap();
    let files = [a, b].map(|mount| OpenOptions::new().write(true).open(mount.path("records")).unwrap());
    for record in 0..6 {
        write(&files[usize::from(record % 2)], &[record], libc::RWF_APPEND).unwrap();
    }
    assert_eq!(fs::read(a.path("records")).unwrap(), [0, 1, 2, 3, 4, 5]);

    let appender = OpenOptions::new().append(true).open(a.path("records")).unwrap();
    // Linux knows the flag from 6.9 on.
    if write(&appender, &[9], libc::RWF_NOAPPEND) != Err(rustix::io::Errno::OPNOTSUPP) {
        write(&appender, &[6], 0).unwrap();
        assert_eq!(fs::read(b.path("records")).unwrap(), [9, 1, 2, 3, 4, 5, 6]);
    }
}

fn a_lock_makes_a_mapping_as_long_as_its_file(a: &Mount, b: &Mount) {
    for (name, is_used) in [("used", true), ("unused", false)] {
        let (here, there) = on_both(a, b, name, &[1; 8]);
        let mapping = Mapping::new(&here, MIB);
        assert!(!is_used || mapping.get(0) != 0);
        there.write_all_at(&[2; PAGE], 8).unwrap();
        here.lock().unwrap();
        mapping.store(100, b"changed");
        here.unlock().unwrap();
        assert_eq!(&fs::read(b.path(name)).unwrap()[99..108], b"\x02changed\x02");
        assert_eq!(mapping.bytes(&(PAGE..PAGE + 8)), [2; 8]);
    }
}

fn a_refused_open_truncates_nothing(a: &Mount) {
    let len = fs::copy("/bin/sleep", a.path("sleep")).unwrap();
    // Another test's child may still have the descriptor of the copy.
    let mut running = (0..1000).find_map(|_| Command::new(a.path("sleep")).arg("600").spawn().ok()).unwrap();
    let opened = OpenOptions::new().read(true).custom_flags(libc::O_TRUNC).open(a.path("sleep"));
    running.kill().unwrap();
    running.wait().unwrap();
    assert_eq!((errno(opened), fs::metadata(a.path("sleep")).unwrap().len()), (Some(libc::ETXTBSY), len));
}

fn a_log_that_is_emptied_elsewhere_stays_below_its_limit(a: &Mount, b: &Mount) {
    // The limit is 2,048 bytes. It has room for some appends, because these can overtake a correction.
    let script = r#"ulimit -f 4; exec >>"$0"; for _ in $(seq 60); do printf %90s || exit 1; : >"$1"; done"#;
    assert!(
        Command::new("sh")
            .args(["-c", script])
            .args([a.path("rotated"), b.path("rotated")])
            .status()
            .unwrap()
            .success()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn bytes_in_the_pages_of_the_kernel_are_not_lost() {
    if !possible() {
        return;
    }
    let (cluster, a, b) = two_machines(&[]).await;
    let limit = Limit::new(Some(MIB as u64), None);
    cluster.client().await.set_quota(Account::User(POOR), limit, false).await.unwrap();
    unmapped_pages_are_written_like_other_bytes(&a, &b);
    refused_pages_are_reported_by_every_close(&a, &b);
    ReadBy::SEEN.into_iter().for_each(|by| reads_into_mappings_arrive(&a, &b, by));
    a_read_into_a_mapping_fails_if_its_buffer_is_hidden(&a);
    a_change_of_attributes_hides_no_change_of_bytes(&a, &b);
    threads_unmap_files_and_open_a_directory(&a);
}

fn unmapped_pages_are_written_like_other_bytes(a: &Mount, b: &Mount) {
    let (here, there) = on_both(a, b, "unmapped", &[0; PAGE]);
    Mapping::new(&here, PAGE).store(0, b"first");
    // Before Linux 6.16, `munmap` does not wait for the mount. A read of the page does.
    let read = |file: &File| {
        let mut bytes = [0; 10];
        file.read_exact_at(&mut bytes, 0).map(|()| bytes).unwrap()
    };
    let direct = OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(a.path("unmapped")).unwrap();
    assert_eq!([&read(&direct)[..5], &read(&there)[..5]], [b"first"; 2]);
    there.write_all_at(b"later", 5).unwrap();
    there.sync_all().unwrap();
    here.sync_all().unwrap();
    assert_eq!(&read(&there), b"firstlater");
}

fn refused_pages_are_reported_by_every_close(a: &Mount, b: &Mount) {
    let (here, there) = on_both(a, b, "refused", b"");
    fchown(&here, Some(POOR), None).unwrap();
    here.set_len(3 * MIB as u64).unwrap();
    set(&here, Family::Process, Want::Write, &(0..1)).unwrap();
    Mapping::new(&here, 3 * MIB).store(0, &vec![7; 3 * MIB]);
    for _ in 0..2 {
        assert_eq!(errno(close(here.try_clone().unwrap())), Some(libc::EDQUOT));
        assert!(is_free(&here, Family::OpenFile, Want::Write, &(0..1)).unwrap(), "a close ends the lock");
        assert!(!is_free(&there, Family::OpenFile, Want::Write, &(0..1)).unwrap(), "the mount retains it");
    }
    assert_eq!(errno(here.sync_all()), Some(libc::EDQUOT));
    here.set_len(10).unwrap();
    close(here).unwrap();
    assert_eq!(fs::read(b.path("refused")).unwrap(), [7; 10]);
}

/// Each new mapping makes the kernel drop the pages that the other threads are reading into.
fn reads_into_mappings_arrive(a: &Mount, b: &Mount, by: ReadBy) {
    const PART: usize = 64 << 10;
    let bytes: Vec<u8> = (1..=16).flat_map(|part| vec![part; PART]).collect();
    fs::write(a.path("parts"), &bytes).unwrap();
    File::create(a.path("joined")).unwrap().set_len(bytes.len() as u64).unwrap();
    let source = &File::open(a.path("parts")).unwrap();
    let target = open(&a.path("joined"));
    let len = bytes.len();
    std::thread::scope(|scope| {
        for thread in 0..4 {
            let target = &target;
            scope.spawn(move || {
                for at in (thread * PART..len).step_by(4 * PART) {
                    Mapping::new(target, len).fill_from(source, at as u64, &(at..at + PART), by);
                }
            });
        }
    });
    close(target).unwrap();
    assert!(fs::read(b.path("joined")).unwrap() == bytes, "{by:?}");
}

fn a_read_into_a_mapping_fails_if_its_buffer_is_hidden(a: &Mount) {
    let source = OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(a.path("parts")).unwrap();
    fs::write(a.path("hidden"), [0; PAGE]).unwrap();
    let mapping = Mapping::new(&open(&a.path("hidden")), PAGE);
    assert_eq!(errno(mapping.read_from(&source, 0, &(0..PAGE), ReadBy::Worker)), Some(libc::EFAULT));
    if !super::mappings::rings_use_workers() {
        assert_eq!(
            aio::InRing::READ_BY_WORKER.call(&source, &mut [0; 8], 0).unwrap(),
            8,
            "into plain memory"
        );
    }
}

fn a_change_of_attributes_hides_no_change_of_bytes(a: &Mount, b: &Mount) {
    let (here, there) = on_both(a, b, "sent", &[0]);
    let mapping = Mapping::new(&here, PAGE);
    let (mut drain, pipe) = std::io::pipe().unwrap();
    for value in 1..=2 {
        assert_eq!(mapping.bytes(&(0..1)), [value - 1]);
        there.write_all_at(&[value], 0).unwrap();
        if value == 1 { here.set_permissions(Permissions::from_mode(0o600)) } else { here.set_len(1) }
            .unwrap();
        here.metadata().unwrap();
        let mut sent = [0];
        assert_eq!(rustix::fs::sendfile(&pipe, &here, Some(&mut 0), 1), Ok(1));
        drain.read_exact(&mut sent).unwrap();
        assert_eq!((sent[0], mapping.bytes(&(0..1))[0]), (value, value));
    }
}

/// A thread holds the lock of its process's mappings while the mount takes its pages.
fn threads_unmap_files_and_open_a_directory(a: &Mount) {
    std::thread::scope(|scope| {
        for thread in 0..8 {
            let path = a.path(format!("thread {thread}"));
            scope.spawn(move || {
                fs::write(&path, [0; 8]).unwrap();
                let file = open(&path);
                for count in 1..=30 {
                    Mapping::new(&file, PAGE).set(0, count);
                    File::open(path.parent().unwrap()).unwrap();
                }
                assert_eq!(fs::read(&path).unwrap(), 30_u64.to_ne_bytes());
            });
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn rights_locks_and_handles_are_those_of_a_local_disk() {
    if !possible() {
        return;
    }
    let (cluster, a, b) = two_machines(&[]).await;
    a_new_name_brings_the_new_access_list(&a, &b);
    set_ids_go_with_a_hole_or_a_chown(&a);
    open_files_that_wait_for_each_other_are_no_deadlock(&a).await;
    the_handle_of_a_removed_file_is_stale(&a, &b).await;

    fs::create_dir(a.path("d")).unwrap();
    (0..5).for_each(|name| fs::write(a.path(format!("d/{name}")), "").unwrap());
    let sparse = open(&a.path("d/0"));
    [10, 5000, 20_000].into_iter().for_each(|at| sparse.write_all_at(b"data", at).unwrap());
    sparse.sync_all().unwrap();
    cluster.client().await.create_snapshot("/d", "s").await.unwrap();
    assert_eq!(answers(&a.path("d/.snapshot/s")), answers(&a.path("d")));
}

/// An access list that lets the user `uid` read.
fn list_for(uid: u32) -> Vec<u8> {
    let entries =
        [(1_u16, 6_u16, u32::MAX), (2, 4, uid), (4, 0, u32::MAX), (16, 4, u32::MAX), (32, 0, u32::MAX)];
    let entry = |(tag, rights, id): (u16, u16, u32)| {
        [&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat()
    };
    2_u32.to_le_bytes().into_iter().chain(entries.into_iter().flat_map(entry)).collect()
}

fn a_new_name_brings_the_new_access_list(a: &Mount, b: &Mount) {
    let allow =
        |uid| setxattr(b.path("draft"), "system.posix_acl_access", &list_for(uid), XattrFlags::empty());
    let top = File::open(&a.dir).unwrap();
    let may_read = |name: &str| {
        as_user(4001, || {
            rustix::fs::openat(&top, name, rustix::fs::OFlags::RDONLY, rustix::fs::Mode::empty()).is_ok()
        })
    };
    fs::write(b.path("draft"), "secret").unwrap();
    allow(4001).unwrap();
    let _kept = OpenOptions::new().read(true).custom_flags(libc::O_PATH).open(a.path("draft")).unwrap();
    assert!(may_read("draft"));
    allow(4002).unwrap();
    fs::rename(b.path("draft"), b.path("final")).unwrap();
    assert!(!may_read("final"));
}

fn set_ids_go_with_a_hole_or_a_chown(a: &Mount) {
    fs::write(a.path("program"), [1; 100]).unwrap();
    let mode_after = |call: &dyn Fn()| {
        fs::set_permissions(a.path("program"), Permissions::from_mode(0o6755)).unwrap();
        call();
        fs::metadata(a.path("program")).unwrap().mode() & 0o7777
    };
    let file = open(&a.path("program"));
    let punch = || fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, 10).unwrap();
    assert_eq!([mode_after(&punch), mode_after(&|| as_user(4001, punch))], [0o6755, 0o755]);
    assert_eq!(mode_after(&|| chown(a.path("program"), None, None).unwrap()), 0o755);
    let reader = File::open(a.path("program")).unwrap();
    assert_eq!(mode_after(&|| drop(as_user(4001, || fchown(&reader, None, None)))), 0o6755, "a stranger");
    let write_and_list = || {
        as_user(4001, || file.write_all_at(b"x", 0)).unwrap();
        setxattr(a.path("program"), "system.posix_acl_access", &list_for(4002), XattrFlags::empty()).unwrap();
    };
    assert_eq!(mode_after(&write_and_list), 0o640, "an access list does not bring setgid back");
}

async fn open_files_that_wait_for_each_other_are_no_deadlock(a: &Mount) {
    fs::write(a.path("locked"), "").unwrap();
    let files = [0, 1].map(|_| open(&a.path("locked")));
    (0..).zip(&files).for_each(|(at, file)| set(file, Family::OpenFile, Want::Write, &(at..at + 1)).unwrap());
    let wait = |file: &File| {
        let file = file.try_clone().unwrap();
        std::thread::spawn(move || set_waiting(&file, Family::OpenFile, Want::Write, &(0..2)))
    };
    let [first, second] = files.each_ref().map(wait);
    super::locks::waiting(a, 2).await;
    set(&files[1], Family::OpenFile, Want::Unlock, &(0..2)).unwrap();
    blocking(move || first.join().unwrap()).await.unwrap();
    set(&files[0], Family::OpenFile, Want::Unlock, &(0..2)).unwrap();
    blocking(move || second.join().unwrap()).await.unwrap();
    let [asker, holder] = files;
    drop(holder);
    assert!(is_free(&asker, Family::OpenFile, Want::Write, &(0..2)).unwrap(), "right after the last close");
}

#[allow(unsafe_code, reason = "no safe call knows handles")]
async fn the_handle_of_a_removed_file_is_stale(a: &Mount, b: &Mount) {
    fs::write(a.path("handled"), "").unwrap();
    // The other machine keeps the inode alive.
    let top = File::open(&a.dir).unwrap();
    let _kept = File::open(b.path("handled")).unwrap();
    let mut handle = [0_u32; 34];
    let mut mount_id = 0_i32;
    handle[0] = 128;
    // SAFETY: `handle` has room for its header and for the 128 bytes that the header announces.
    let named = unsafe {
        let name = c"handled".as_ptr();
        libc::syscall(
            libc::SYS_name_to_handle_at,
            top.as_raw_fd(),
            name,
            &raw mut handle,
            &raw mut mount_id,
            0,
        )
    };
    assert_eq!(named, 0);
    // SAFETY: the kernel only reads `handle`, and the new descriptor has no other owner.
    let reopen = || unsafe {
        match libc::syscall(libc::SYS_open_by_handle_at, top.as_raw_fd(), &raw const handle, libc::O_PATH) {
            -1 => Err(std::io::Error::last_os_error()),
            fd => Ok(File::from_raw_fd(i32::try_from(fd).unwrap())),
        }
    };
    reopen().unwrap();
    fs::remove_file(a.path("handled")).unwrap();
    until("the kernel to drop the inode", async || match errno(reopen()) {
        Some(libc::ESTALE) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

/// The results of calls that change nothing, in a directory with the sparse file `0`.
fn answers(dir: &Path) -> Vec<String> {
    let [file, other] = [0, 1].map(|_| File::open(dir.join("0")).unwrap());
    let seeks = [0, 20, 4500, 9000, 17_000, 20_004].map(|at| [SeekFrom::Data(at), SeekFrom::Hole(at)]);
    let mut all: Vec<_> = seeks.as_flattened().iter().map(|to| format!("{:?}", seek(&file, *to))).collect();
    for entry in rustix::fs::Dir::read_from(File::open(dir).unwrap()).unwrap() {
        let entry = entry.unwrap();
        all.push(format!("{:?} {}", entry.file_name(), i32::try_from(entry.offset()).is_ok()));
    }
    file.lock().unwrap();
    set(&file, Family::OpenFile, Want::Read, &(0..10)).unwrap();
    let locks = || {
        let records =
            [5..20, 10..20].map(|range| is_free(&other, Family::Process, Want::Write, &range).unwrap());
        format!("{} {records:?}", other.try_lock_shared().is_ok())
    };
    all.push(locks());
    std::thread::scope(|scope| {
        scope.spawn(|| other.lock().unwrap());
        drop(file);
    });
    all.push(locks());
    all
}
