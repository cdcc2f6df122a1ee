//! Operations of a mount over a cluster in memory: cases that the kernel does not send, and orders of events
//! that a test cannot make the kernel produce.

mod authors;
mod full_disks;
mod grants;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::open_files::late_unlocks::TRY_AGAIN;
use super::{FsOptions, MountFs};
use crate::client::{Client, OpenOptions, PutOptions};
use crate::fuse::{
    Answer, Caller, Errno, Filesystem, Interrupts, Lock as KernelLock, LockCall, LockKind as KernelLockKind,
    Next, Notifier, Op, Request, SetAttr as KernelSet, XattrMode,
};
use crate::runtime;
use crate::types::{Attr, InodeId, Lock, LockKind, LockOwner, LockRange, ROOT_INODE, SetAttr};
use pohmelfs_meta::testing::{Fake, Fault};

const READ_ONLY: u32 = 0;
const WRITE_ONLY: u32 = 0o1;
const READ_WRITE: u32 = 0o2;
const EXCLUSIVE: u32 = 0o200;

fn root() -> Caller {
    Caller::default()
}

fn usual() -> FsOptions {
    FsOptions {
        root: ROOT_INODE,
        timeout: Duration::from_secs(10),
        direct_io: None,
        flush_age: Duration::from_secs(5),
        long_cookies: false,
        atime: super::Atime::All,
    }
}

pub(super) async fn mounted(fake: &Fake) -> MountFs {
    MountFs::new(fake.client().await, usual(), Notifier::default())
}

/// Inode and handle of a created file.
fn made(answer: Result<Answer, Errno>) -> (InodeId, u64) {
    match answer {
        Ok(Answer::Create(entry, opened)) => (InodeId(entry.inode), opened.handle),
        other => panic!("not made: {other:?}"),
    }
}

async fn create(fs: &MountFs, name: &'static str) -> (InodeId, u64) {
    made(fs.create(root(), ROOT_INODE, name.into(), 0o100_644, 0, READ_WRITE).await)
}

async fn open(fs: &MountFs, inode: InodeId, flags: u32) -> u64 {
    match fs.open(root(), inode, flags).await {
        Ok(Answer::Open(opened)) => opened.handle,
        other => panic!("not opened: {other:?}"),
    }
}

async fn overwrite(fs: &MountFs, handle: u64, data: impl Into<bytes::Bytes>) -> Result<Answer, Errno> {
    let data = data.into();
    let end = data.len() as u64;
    let written = fs.shared.writer.write(root(), handle, 0, data, READ_WRITE, false).await?;
    // No kernel takes a notification here, so its size must need none.
    let kernel = &fs.shared.files.get(handle).unwrap().kernel;
    kernel.attrs_forced(kernel.sizes.bound().max(end));
    Ok(written)
}

/// A call about record locks of the kernel's `owner` on the bytes from `start` to `end`.
fn record(handle: u64, owner: u64, kind: KernelLockKind, (start, end): (u64, u64)) -> LockCall {
    LockCall { handle, owner, lock: KernelLock { start, end, kind, pid: 1 }, flock: false }
}

async fn setlk(fs: &MountFs, call: LockCall) -> Result<Answer, Errno> {
    fs.shared.locks.setlk(call, 0).await
}

/// A lock of another client.
fn theirs(inode: InodeId, first: u64, last: u64) -> Lock {
    let owner = LockOwner { kind: LockKind::Posix, id: 8 };
    Lock { inode, owner, pid: 2, range: LockRange { first, last }, write: true, wait: false }
}

#[tokio::test]
async fn a_file_that_may_not_be_linked_gets_no_name() {
    let fake = Fake::start(1, 0).await;
    let fs = mounted(&fake).await;
    let (sealed, _) = made(fs.tmpfile(root(), ROOT_INODE, 0o100_666, 0o027, READ_WRITE | EXCLUSIVE).await);
    let linked = fs.link(root(), sealed, ROOT_INODE, "a".into()).await;
    assert_eq!(linked, Err(Errno::NOENT));
    let (free, handle) = made(fs.tmpfile(root(), ROOT_INODE, 0o100_666, 0o027, READ_WRITE).await);
    overwrite(&fs, handle, "text").await.unwrap();
    match fs.link(root(), free, ROOT_INODE, "a".into()).await {
        Ok(Answer::Entry(entry)) => {
            assert_eq!((entry.attr.mode, entry.attr.nlink, entry.attr.size), (0o640, 1, 4));
        }
        other => panic!("not linked: {other:?}"),
    }
    assert_eq!(fs.open_counts(), (2, 0));
    fs.client().clone().close().await;
}

#[tokio::test]
async fn a_copy_includes_dirty_bytes_and_stops_at_the_end_of_the_source() {
    let fake = Fake::start(1, 0).await;
    let fs = mounted(&fake).await;
    let create = async |name: &'static str| {
        made(fs.create(root(), ROOT_INODE, name.into(), 0o100_644, 0, READ_WRITE).await)
    };
    let (a, from) = create("a").await;
    let (b, to) = create("b").await;
    let write = async |handle, text: &'static str| {
        overwrite(&fs, handle, text).await.unwrap();
    };
    let copy = async |from, to, len| fs.copy_range(root(), from, to, len).await;
    let read = async |handle| match fs.read_parts(handle, 0, 100, READ_ONLY, false).await {
        Ok(parts) => String::from_utf8(parts.concat()).unwrap(),
        other => panic!("not read: {other:?}"),
    };
    // Neither file is flushed.
    write(from, "0123456789").await;
    write(to, "abcdefghij").await;
    assert_eq!(copy((from, 4), (to, 8), 100).await, Ok(Answer::Copied(6)));
    assert_eq!(read(to).await, "abcdefgh456789");
    assert_eq!(copy((from, 10), (to, 0), 5).await, Ok(Answer::Copied(0)), "at the end");
    assert_eq!(copy((from, 99), (to, 0), 5).await, Ok(Answer::Copied(0)), "after it");
    assert_eq!(copy((from, 0), (to, 0), 0).await, Ok(Answer::Copied(0)), "nothing is asked for");
    assert_eq!(copy((to, 0), (to, 12), 2).await, Ok(Answer::Copied(2)), "within one file");
    assert_eq!(read(to).await, "abcdefgh4567ab");
    assert_eq!(copy((to, 0), (to, 2), 3).await, Err(Errno::INVAL), "they overlap");

    let open = async |inode, flags| match fs.open(root(), inode, flags).await {
        Ok(Answer::Open(opened)) => opened.handle,
        other => panic!("not opened: {other:?}"),
    };
    let unreadable = open(a, WRITE_ONLY).await;
    let unwritable = open(b, READ_ONLY).await;
    assert_eq!(copy((unreadable, 0), (to, 0), 1).await, Err(Errno::BADF));
    assert_eq!(copy((from, 0), (unwritable, 0), 1).await, Err(Errno::BADF));
    assert_eq!(copy((from, 0), (999, 0), 1).await, Err(Errno::BADF));
    assert_eq!(fake.violations(), Vec::<String>::new());
    fs.client().clone().close().await;
}

/// A lock stays until the bytes written under it are stored. Otherwise late bytes could overwrite what the
/// next holder has written.
#[tokio::test]
async fn a_lock_stays_until_the_bytes_written_under_it_are_stored() {
    let fake = Fake::start(1, 3).await;
    let fs = MountFs::new(fake.client_within(Duration::from_secs(1)).await, usual(), Notifier::default());
    let other = fake.client().await;
    let (inode, handle) = made(fs.create(root(), ROOT_INODE, "a".into(), 0o100_644, 0, READ_WRITE).await);
    let call = |kind| LockCall {
        handle,
        owner: 7,
        lock: KernelLock { start: 0, end: KernelLock::END, kind, pid: 1 },
        flock: false,
    };
    let owner = LockOwner { kind: LockKind::Posix, id: 8 };
    let lock = |wait| Lock { inode, owner, pid: 2, range: LockRange::WHOLE, write: true, wait };
    let is_locked = async || other.lock(lock(false)).await.is_err_and(|e| e.errno() == 11);
    let write = async || overwrite(&fs, handle, vec![7; 100_000]).await;
    let fail = |fault: fn() -> Fault| fake.data.values().for_each(|server| server.set(fault()));

    // The first round gives the lock back by an unlock, the second by a close.
    for closes in [false, true] {
        setlk(&fs, call(KernelLockKind::Exclusive)).await.unwrap();
        write().await.unwrap();
        fail(|| Fault::Refuses);
        let unlock = call(KernelLockKind::Unlock);
        let given_back =
            if closes { fs.shared.closer.flush(handle, 7).await } else { setlk(&fs, unlock).await };
        assert!(given_back.is_err(), "{given_back:?}");
        assert!(is_locked().await);
        fail(|| Fault::None);
        other.lock(lock(true)).await.unwrap();
        assert_eq!(other.getattr(inode).await.unwrap().size, 100_000);
        other.release_owner(inode, owner).await.unwrap();
    }
    // An owner that locks again before the late unlock keeps the lock.
    setlk(&fs, call(KernelLockKind::Exclusive)).await.unwrap();
    write().await.unwrap();
    fail(|| Fault::Refuses);
    assert!(setlk(&fs, call(KernelLockKind::Unlock)).await.is_err());
    setlk(&fs, call(KernelLockKind::Exclusive)).await.unwrap();
    fail(|| Fault::None);
    while fs.fsync(handle).await.is_err() {}
    runtime::sleep(TRY_AGAIN * 2).await;
    assert!(is_locked().await);
    assert_eq!(fake.violations(), Vec::<String>::new());
}

/// An unlock gives the lock back even if the kernel gives its request up.
#[tokio::test]
async fn an_unlock_whose_request_is_given_up_still_happens() {
    let fake = Fake::start(1, 3).await;
    let fs = MountFs::new(fake.client_within(Duration::from_secs(1)).await, usual(), Notifier::default());
    let other = fake.client().await;
    let (inode, handle) = create(&fs, "a").await;
    setlk(&fs, record(handle, 7, KernelLockKind::Exclusive, (0, 9))).await.unwrap();
    overwrite(&fs, handle, vec![7; 100_000]).await.unwrap();
    fake.data.values().for_each(|server| server.set(Fault::Silent));
    let unlocked = setlk(&fs, record(handle, 7, KernelLockKind::Unlock, (0, 9)));
    assert!(runtime::timeout(Duration::from_millis(50), unlocked).await.is_err());
    fake.data.values().for_each(|server| server.set(Fault::None));
    other.lock(Lock { wait: true, ..theirs(inode, 0, 9) }).await.unwrap();
    assert_eq!(other.getattr(inode).await.unwrap().size, 100_000);
}

/// A change from an exclusive to a shared lock publishes what was written, as an unlock does.
#[tokio::test]
async fn a_shared_lock_publishes_what_was_written_under_the_exclusive_one() {
    let fake = Fake::start(1, 3).await;
    let fs = mounted(&fake).await;
    let other = fake.client().await;
    let (inode, handle) = create(&fs, "a").await;
    for (len, flock) in [(50_000, false), (100_000, true)] {
        let call = |kind| LockCall { flock, ..record(handle, 7, kind, (0, 9)) };
        setlk(&fs, call(KernelLockKind::Exclusive)).await.unwrap();
        overwrite(&fs, handle, vec![7; len]).await.unwrap();
        setlk(&fs, call(KernelLockKind::Shared)).await.unwrap();
        assert_eq!(other.getattr(inode).await.unwrap().size, len as u64);
    }
}

/// A wait for a lock survives the close of another descriptor of the same file. A close of the waiting
/// descriptor ends the wait with EBADF.
#[tokio::test]
async fn a_wait_for_a_lock_outlives_the_close_of_another_descriptor() {
    let fake = Fake::start(1, 0).await;
    let fs = mounted(&fake).await;
    let other = fake.client().await;
    let (inode, waits) = create(&fs, "a").await;
    let (_, elsewhere) = create(&fs, "b").await;
    let reads = open(&fs, inode, READ_ONLY).await;
    let theirs = theirs(inode, 0, 9);
    let interrupts = Arc::<Interrupts>::default();
    let outlives = (reads, Ok(Answer::Done));
    let ends = (waits, Err(Errno::BADF));
    for (round, (closed, told)) in [outlives.clone(), ends.clone(), outlives, ends].into_iter().enumerate() {
        if round == 2 {
            setlk(&fs, record(elsewhere, 7, KernelLockKind::Exclusive, (0, 9))).await.unwrap();
        }
        other.lock(theirs).await.unwrap();
        let others = async {
            let owners = fs.shared.locks.owners();
            while !owners.on(7, inode).is_some_and(|owner| fs.client().has_locked(inode, owner)) {
                runtime::sleep(Duration::from_millis(5)).await;
            }
            fs.shared.closer.flush(closed, 7).await.unwrap();
            other.release_owner(inode, theirs.owner).await.unwrap();
        };
        let call = record(waits, 7, KernelLockKind::Exclusive, (0, 9));
        let (locked, ()) = tokio::join!(fs.shared.locks.setlk_wait(call, 0, interrupts.of(1)), others);
        assert_eq!(locked, told);
        if told.is_ok() {
            // The mount gives locks back in a task, after its answer. Give such a task time to run.
            runtime::sleep(Duration::from_millis(50)).await;
            assert_eq!(other.lock(theirs).await.unwrap_err().errno(), 11);
            fs.shared.closer.flush(waits, 7).await.unwrap();
        }
        // The process has closed the file, so no lock may be left behind: the other client gets it.
        other.lock(Lock { wait: true, ..theirs }).await.unwrap();
        other.release_owner(inode, theirs.owner).await.unwrap();
    }
}

/// A killed program closes its last descriptor while the mount is still giving its lock back. The next
/// program that asks for the lock waits for that unlock, and gets the lock.
#[tokio::test]
async fn the_lock_of_a_killed_program_is_waited_for() {
    let fake = Fake::start(1, 0).await;
    let fs = mounted(&fake).await;
    let (inode, first) = create(&fs, "a").await;
    setlk(&fs, record(first, 7, KernelLockKind::Exclusive, (0, 9))).await.unwrap();
    fake.meta[0].set(Fault::Waits(400));
    assert!(runtime::timeout(Duration::from_millis(50), fs.shared.closer.flush(first, 7)).await.is_err());
    fs.shared.closer.release(first, None).await.unwrap();
    runtime::sleep(Duration::from_millis(50)).await;
    fake.meta[0].set(Fault::None);
    let next = open(&fs, inode, READ_WRITE).await;
    setlk(&fs, record(next, 8, KernelLockKind::Exclusive, (0, 9))).await.unwrap();
}

/// The kernel may give a new open file the owner number of an old one before it reports the end of the old
/// one. That late report must not release the locks of the new open file.
#[tokio::test]
async fn a_late_release_keeps_the_locks_of_the_next_open_file() {
    let fake = Fake::start(1, 0).await;
    let fs = mounted(&fake).await;
    let other = fake.client().await;
    let (inode, first) = create(&fs, "a").await;
    let next = open(&fs, inode, READ_WRITE).await;
    for (handle, bytes) in [(first, (0, 99)), (next, (50, 59))] {
        setlk(&fs, record(handle, 7, KernelLockKind::Exclusive, bytes)).await.unwrap();
    }
    fs.shared.closer.release(first, None).await.unwrap();
    for bytes in [theirs(inode, 0, 49), theirs(inode, 60, 99)] {
        other.lock(Lock { wait: true, ..bytes }).await.unwrap();
    }
    assert_eq!(other.lock(theirs(inode, 50, 59)).await.unwrap_err().errno(), 11);
    fs.shared.closer.release(next, None).await.unwrap();
    other.lock(Lock { wait: true, ..theirs(inode, 50, 59) }).await.unwrap();
}

/// Processes can share their descriptors, so the close of any process may be the last one.
#[tokio::test]
async fn a_refused_lock_waits_for_the_release_after_the_close_of_any_process() {
    let fake = Fake::start(1, 0).await;
    let fs = mounted(&fake).await;
    let (inode, first) = create(&fs, "a").await;
    let next = open(&fs, inode, READ_WRITE).await;
    setlk(&fs, record(first, 7, KernelLockKind::Exclusive, (0, 9))).await.unwrap();
    fs.shared.closer.flush(first, 99).await.unwrap();
    let release = async {
        runtime::sleep(Duration::from_millis(50)).await;
        fs.shared.closer.release(first, None).await
    };
    let (released, locked) =
        tokio::join!(biased; release, setlk(&fs, record(next, 8, KernelLockKind::Exclusive, (0, 9))));
    assert_eq!((released, locked), (Ok(Answer::Done), Ok(Answer::Done)));
}

/// The mount remembers the owner of an open file, even after a large listing has overwritten all slots of
/// `known`. The mount needs this owner when the root user of a user namespace gives the file to another user.
#[tokio::test]
async fn the_owner_of_an_open_file_is_not_forgotten() {
    let fake = Fake::start(1, 0).await;
    let fs = mounted(&fake).await;
    let other = fake.client().await;
    let (inode, _) = create(&fs, "a").await;
    let to = |uid| KernelSet { uid: Some(uid), ..KernelSet::default() };
    fs.setattr(root(), inode, to(100_000)).await.unwrap();
    let listed = other.getattr(inode).await.unwrap();
    for number in 1..5000 {
        fs.shared.entries.attr_out(&Attr { inode: InodeId(inode.0 + number), ..listed.clone() });
    }
    let caller = Caller { uid: 100_000, ..root() };
    fs.setattr(caller.clone(), inode, to(100_033)).await.unwrap();
    assert_eq!(other.getattr(inode).await.unwrap().uid, 100_033);
    // Another client changes the owner. The kernel does not learn of that, so it would still let the old
    // owner change the mode.
    let set = SetAttr { uid: Some(0), ..SetAttr::default() };
    other.setattr_at(inode, set, false).await.unwrap();
    let mode = KernelSet { mode: Some(0o4755), ..KernelSet::default() };
    assert_eq!(fs.setattr(caller, inode, mode).await, Err(Errno::PERM));
}

/// `F_GETLK` hides the process id of a holder on another machine. On this machine, the same id belongs to an
/// unrelated process, which a tool might kill.
#[tokio::test]
async fn the_process_id_of_a_lock_holder_on_another_machine_is_not_told() {
    let fake = Fake::start(1, 0).await;
    let fs = mounted(&fake).await;
    let other = fake.client().await;
    let (inode, handle) = create(&fs, "a").await;
    other.lock(theirs(inode, 0, 9)).await.unwrap();
    setlk(&fs, record(handle, 7, KernelLockKind::Exclusive, (10, 19))).await.unwrap();
    for (bytes, pid) in [((0, 9), 0), ((10, 19), 1)] {
        match fs.shared.locks.getlk(record(handle, 8, KernelLockKind::Exclusive, bytes)).await {
            Ok(Answer::Lock(held)) => assert_eq!((held.start, held.pid), (bytes.0, pid)),
            other => panic!("not asked: {other:?}"),
        }
    }
}

/// Two programs hold locks, and one of them unlocks. Then the session is lost, and with it the remaining
/// lock. The program that has unlocked can continue to write.
#[tokio::test]
async fn a_program_that_has_unlocked_writes_on_when_another_loses_its_lock() {
    let fake = Fake::start(1, 0).await;
    let fs = mounted(&fake).await;
    let (inode, first) = create(&fs, "a").await;
    let second = open(&fs, inode, READ_WRITE).await;
    let write = async |handle| overwrite(&fs, handle, "text").await;
    for kind in [KernelLockKind::Exclusive, KernelLockKind::Unlock] {
        setlk(&fs, record(first, 7, kind, (0, 9))).await.unwrap();
    }
    setlk(&fs, record(second, 8, KernelLockKind::Exclusive, (0, 9))).await.unwrap();
    write(second).await.unwrap();
    fake.expire_sessions();
    assert!(fs.fsync(second).await.is_err());
    assert_eq!(write(second).await, Err(Errno::IO));
    write(first).await.unwrap();
    // A further lock does not make up for the lost one, unless it repeats it.
    for kind in [KernelLockKind::Exclusive, KernelLockKind::Shared] {
        assert_eq!(setlk(&fs, record(second, 8, kind, (10, 19))).await, Err(Errno::IO));
    }
    assert_eq!(write(second).await, Err(Errno::IO));
    setlk(&fs, record(second, 8, KernelLockKind::Exclusive, (0, 9))).await.unwrap();
    write(second).await.unwrap();
}

#[tokio::test]
async fn a_lost_lock_cannot_grow_and_keeps_local_programs_out() {
    use KernelLockKind::{Exclusive, Shared, Unlock};
    let fake = Fake::start(1, 0).await;
    let fs = mounted(&fake).await;
    let (inode, first) = create(&fs, "a").await;
    let second = open(&fs, inode, READ_WRITE).await;
    let lock = async |handle, kind, bytes| setlk(&fs, record(handle, handle, kind, bytes)).await;
    lock(first, Shared, (0, 9)).await.unwrap();
    overwrite(&fs, first, "text").await.unwrap();
    fake.expire_sessions();
    assert!(fs.fsync(first).await.is_err());
    assert_eq!(lock(first, Exclusive, (0, 9)).await, Err(Errno::IO));
    assert_eq!(lock(first, Shared, (0, 19)).await, Err(Errno::IO));
    assert_eq!(lock(second, Exclusive, (5, 19)).await, Err(Errno::AGAIN));
    lock(first, Unlock, (5, 9)).await.unwrap();
    lock(second, Exclusive, (5, 19)).await.unwrap();
    assert_eq!(lock(second, Exclusive, (0, 4)).await, Err(Errno::AGAIN));
    fs.shared.closer.release(first, None).await.unwrap();
    lock(second, Exclusive, (0, 4)).await.unwrap();
}

/// A mount, a file and its handle, with bytes that no data server accepts.
async fn unstorable() -> (Fake, MountFs, InodeId, u64) {
    let fake = Fake::start(1, 3).await;
    let fs = MountFs::new(fake.client_within(Duration::from_secs(1)).await, usual(), Notifier::default());
    let (inode, handle) = create(&fs, "a").await;
    overwrite(&fs, handle, vec![7; 10_000]).await.unwrap();
    fake.data.values().for_each(|server| server.set(Fault::Refuses));
    (fake, fs, inode, handle)
}

/// Makes a file whose bytes full data servers refuse. An `fsync` or a `close` reports the error. Then closes
/// the file, waits until the mount has given its bytes up, and opens the file again.
async fn written_in_vain(is_synced: bool) -> (Fake, MountFs, u64) {
    let (fake, fs, inode, handle) = unstorable().await;
    fake.data.values().for_each(|server| server.set(Fault::Full));
    let told = if is_synced { fs.fsync(handle).await } else { fs.shared.closer.flush(handle, 1).await };
    told.unwrap_err();
    fs.shared.closer.release(handle, None).await.unwrap();
    while fs.shared.inodes.get(inode).is_some() {
        runtime::sleep(Duration::from_millis(10)).await;
    }
    fake.data.values().for_each(|server| server.set(Fault::None));
    let later = open(&fs, inode, READ_WRITE).await;
    (fake, fs, later)
}

/// If bytes of a closed file are lost, the next program that syncs the file is told.
#[tokio::test]
async fn the_next_program_that_syncs_a_file_is_told_of_lost_bytes() {
    let (_fake, fs, later) = written_in_vain(false).await;
    assert_eq!(fs.fsync(later).await, Err(Errno::IO));
    fs.fsync(later).await.unwrap();
}

/// A loss is reported once: after an `fsync` has reported it, the next opener is not told again.
#[tokio::test]
async fn a_loss_that_an_fsync_has_reported_is_not_reported_again() {
    let (_fake, fs, later) = written_in_vain(true).await;
    overwrite(&fs, later, vec![8; 10_000]).await.unwrap();
    fs.fsync(later).await.unwrap();
}

/// A flush after the last close fails. If a program opens the file again before the mount gives the bytes up,
/// the bytes stay.
#[tokio::test]
async fn bytes_of_a_closed_file_stay_when_it_is_opened_again_in_time() {
    let (fake, fs, inode, _) = unstorable().await;
    let file = fs.shared.inodes.close(inode).expect("something is to be flushed");
    file.flush().await.unwrap_err();
    let later = open(&fs, inode, READ_WRITE).await;
    fs.shared.inodes.finish_close(inode).await;
    fake.data.values().for_each(|server| server.set(Fault::None));
    fs.fsync(later).await.unwrap();
    assert_eq!(fake.client().await.stat("/a").await.unwrap().size, 10_000);
}

/// An operation that moves bytes of files has no fixed timeout while the bytes move.
#[tokio::test]
async fn an_operation_does_not_time_out_while_its_bytes_move() {
    let fake = Fake::start(1, 3).await;
    let data = vec![7_u8; 60_000];
    let inode = fake.client().await.put(&data[..], "/a", PutOptions::default()).await.unwrap().inode;
    // The read takes four seconds, but an operation that moves no bytes times out after three. These times
    // are long, so that a short stall of the machine does not fail the test.
    fake.slow_down(3, Duration::from_millis(70)).await;
    let fs = MountFs::new(
        fake.client().await,
        FsOptions { timeout: Duration::from_secs(2), ..usual() },
        Notifier::default(),
    );
    let handle = open(&fs, inode, READ_ONLY).await;
    let op = Op::Read { handle, offset: 0, len: 60_000, flags: READ_ONLY, lock_owner: None };
    let request = Request { unique: 1, inode: inode.0, caller: root(), op };
    match fs.call(request, Arc::<Interrupts>::default().of(1)).await {
        Ok(Answer::Data(parts)) => assert!(parts.concat() == data),
        other => panic!("not read: {other:?}"),
    }
}

/// While no bytes move, all callers that wait for the same file time out together, not one after the other.
#[tokio::test]
async fn calls_that_wait_for_bytes_time_out_together_when_none_move() {
    let fake = Fake::start(1, 3).await;
    let fs = MountFs::new(
        fake.client().await,
        FsOptions { timeout: Duration::ZERO, ..usual() },
        Notifier::default(),
    );
    let (inode, handle) = create(&fs, "a").await;
    overwrite(&fs, handle, vec![7; 10_000]).await.unwrap();
    fake.data.values().for_each(|server| server.set(Fault::Silent));
    let interrupts = Arc::<Interrupts>::default();
    let sync = |unique| {
        let op = Op::Fsync { handle, data_only: false };
        let request = Request { unique, inode: inode.0, caller: root(), op };
        Box::pin(fs.call(request, interrupts.of(unique)))
    };
    let synced = runtime::timeout(Duration::from_secs(5), async { tokio::join!(sync(1), sync(2)) }).await;
    assert_eq!(synced.unwrap(), (Err(Errno::TIMEDOUT), Err(Errno::TIMEDOUT)));
}

/// A page fault waits only for servers that may still have the bytes.
#[tokio::test]
async fn a_page_of_a_lost_block_is_not_waited_for() {
    let fake = Fake::start(1, 1).await;
    let inode = fake.client().await.put(&[7_u8; 9000][..], "/a", PutOptions::default()).await.unwrap().inode;
    fake.data.values().for_each(|server| server.blocks.lock().clear());
    let fs = mounted(&fake).await;
    let handle = open(&fs, inode, READ_ONLY).await;
    let op = Op::Read { handle, offset: 0, len: 4096, flags: READ_ONLY, lock_owner: None };
    let request = Request { unique: 1, inode: inode.0, caller: root(), op };
    assert_eq!(fs.call(request, Arc::<Interrupts>::default().of(1)).await, Err(Errno::IO));
}

/// An `fsync` continues after a signal that its program handles, also in another PID namespace.
#[tokio::test]
async fn a_signal_that_does_not_kill_does_not_end_an_fsync() {
    let fake = Fake::start(1, 3).await;
    let fs = mounted(&fake).await;
    let (inode, handle) = create(&fs, "a").await;
    let interrupts = Arc::<Interrupts>::default();
    fake.data.values().for_each(|server| server.set(Fault::Late(300)));
    for (unique, pid) in [(1, std::process::id()), (2, 0)] {
        overwrite(&fs, handle, vec![7; 10_000]).await.unwrap();
        interrupts.interrupt(unique);
        let caller = Caller { pid, ..root() };
        let op = Op::Fsync { handle, data_only: false };
        let synced = fs.call(Request { unique, inode: inode.0, caller, op }, interrupts.of(unique));
        assert_eq!(synced.await, Ok(Answer::Done), "process {pid}");
    }
}

/// A write to a program file removes the file's capabilities. The kernel sends that removal in the name of
/// the writer, so the mount must allow it even if the writer does not own the file.
#[tokio::test]
async fn a_writer_may_remove_the_capabilities_of_a_program() {
    let fake = Fake::start(1, 0).await;
    let fs = mounted(&fake).await;
    let (inode, _) = create(&fs, "a").await;
    let member = Caller { uid: 5, gid: 5, ..Caller::default() };
    let name = || Bytes::from_static(b"security.capability");
    fs.setxattr(root(), inode, name(), "x".into(), XattrMode::Any, None).await.unwrap();
    assert_eq!(fs.removexattr(member, inode, name()).await, Ok(Answer::Done));
}

/// Plays the kernel for [`Notifier::drop_pages`]. This kernel has one page of a file, and a program may have
/// written to that page.
struct Kernel {
    notifier: Notifier,
    dropped: Arc<AtomicUsize>,
    written: Arc<Mutex<Option<(u64, &'static str)>>>,
}

impl Kernel {
    /// Starts the stand-in for the kernel, and a mount that tells this stand-in which pages to drop.
    async fn start(fake: &Fake) -> (Self, MountFs) {
        let notifier = Notifier::default();
        let fs = MountFs::new(fake.client().await, usual(), notifier.clone());
        let kernel = Self { notifier: notifier.clone(), dropped: Arc::default(), written: Arc::default() };
        let dropped = kernel.dropped.clone();
        let written = kernel.written.clone();
        let mount = fs.clone();
        let handle = runtime::Handle::current();
        std::thread::spawn(move || {
            while let Some(next) = notifier.next() {
                let Next::DropPages(pages) = next else { continue };
                if pages.only_lengthens {
                    pages.done();
                    continue;
                }
                // The mount must serve this write while one of its handlers waits for the drop.
                if let Some((file, text)) = written.lock().take() {
                    handle
                        .block_on(mount.shared.writer.write(root(), file, 0, text.into(), READ_WRITE, true))
                        .unwrap();
                }
                dropped.fetch_add(1, Ordering::SeqCst);
                pages.done();
            }
        });
        (kernel, fs)
    }

    /// A program reads the page through a mapping, and may write to it.
    async fn touch(&self, fs: &MountFs, inode: InodeId, handle: u64, write: Option<&'static str>) {
        let op = Op::Read { handle, offset: 0, len: 4096, flags: READ_WRITE, lock_owner: None };
        let request = Request { unique: 1, inode: inode.0, caller: root(), op };
        fs.call(request, Arc::<Interrupts>::default().of(1)).await.unwrap();
        *self.written.lock() = write.map(|text| (handle, text));
    }

    /// Number of drops since the last call.
    fn dropped(&self) -> usize {
        self.dropped.swap(0, Ordering::SeqCst)
    }
}

impl Drop for Kernel {
    fn drop(&mut self) {
        self.notifier.close();
    }
}

async fn publish(client: &Client, text: &'static str) {
    let file = client.open("/a", OpenOptions::writing()).await.unwrap();
    file.write_at(0, text.into()).await.unwrap();
    file.close().await.unwrap();
}

/// After a lock is granted, the kernel drops its pages of the file if another mount has changed the file.
/// Otherwise mappings would show old bytes.
#[tokio::test]
async fn pages_are_dropped_after_a_lock_if_others_have_changed_the_file() {
    let fake = Fake::start(1, 0).await;
    let (kernel, fs) = Kernel::start(&fake).await;
    let other = fake.client().await;
    let (inode, handle) = create(&fs, "a").await;
    let lock = async |flock| {
        for kind in [KernelLockKind::Shared, KernelLockKind::Unlock] {
            let call = LockCall { flock, ..record(handle, 7, kind, (0, 9)) };
            if kind == KernelLockKind::Shared {
                fs.shared.locks.setlk_wait(call, 0, Arc::<Interrupts>::default().of(1)).await.unwrap();
            } else {
                setlk(&fs, call).await.unwrap();
            }
        }
        kernel.dropped()
    };
    publish(&other, "one").await;
    assert_eq!(lock(false).await, 0, "the kernel has no pages");
    kernel.touch(&fs, inode, handle, None).await;
    publish(&other, "two").await;
    assert_eq!((lock(false).await, lock(true).await), (1, 0));
    kernel.touch(&fs, inode, handle, None).await;
    publish(&other, "three").await;
    fs.fsync(handle).await.unwrap();
    assert_eq!((kernel.dropped(), lock(true).await), (1, 0));
    // The kernel itself drops the pages that a write(2) of this mount covers.
    for text in ["mine", "mine too"] {
        overwrite(&fs, handle, text).await.unwrap();
        fs.fsync(handle).await.unwrap();
    }
    assert_eq!((kernel.dropped(), lock(false).await), (0, 0));
}

/// Bytes written through a mapping are published before the lock is given back, so that the next lock holder
/// reads them.
#[tokio::test]
async fn what_was_written_through_a_mapping_is_published_before_its_lock_is_given_back() {
    let fake = Fake::start(1, 0).await;
    let (kernel, fs) = Kernel::start(&fake).await;
    let other = fake.client().await;
    let (inode, handle) = create(&fs, "a").await;
    overwrite(&fs, handle, "0").await.unwrap();
    let seen = async || {
        let mut bytes = Vec::new();
        other.get("/a", &mut bytes).await.unwrap();
        String::from_utf8(bytes).unwrap()
    };
    for (text, flock, ends) in [("1", false, KernelLockKind::Unlock), ("2", true, KernelLockKind::Shared)] {
        let call = |kind| LockCall { flock, ..record(handle, 7, kind, (0, 9)) };
        setlk(&fs, call(KernelLockKind::Exclusive)).await.unwrap();
        kernel.touch(&fs, inode, handle, Some(text)).await;
        setlk(&fs, call(ends)).await.unwrap();
        assert_eq!(seen().await, text);
        setlk(&fs, call(KernelLockKind::Unlock)).await.unwrap();
    }
    // The holder of a shared lock writes nothing, so the pages stay.
    kernel.dropped();
    kernel.touch(&fs, inode, handle, None).await;
    for kind in [KernelLockKind::Shared, KernelLockKind::Unlock] {
        setlk(&fs, record(handle, 8, kind, (0, 9))).await.unwrap();
    }
    assert_eq!(kernel.dropped(), 0);
}

/// A file that is being written shows `st_blocks` above 0 in every answer with attributes. Otherwise the
/// command `tar --sparse` archives the file as zeros.
#[tokio::test]
async fn a_file_that_is_being_written_shows_blocks_in_all_attributes() {
    let fake = Fake::start(1, 3).await;
    let fs = mounted(&fake).await;
    let (inode, handle) = create(&fs, "a").await;
    let write = async || overwrite(&fs, handle, vec![7; 100_000]).await.unwrap();
    let blocks = |answer: Result<Answer, Errno>| match answer.unwrap() {
        Answer::Attr { attr, .. } => (attr.size, attr.blocks),
        Answer::Entry(entry) | Answer::Create(entry, _) => (entry.attr.size, entry.attr.blocks),
        other => panic!("no attributes: {other:?}"),
    };
    let written = (100_000, 100_000_u64.div_ceil(512));
    write().await;
    assert_eq!(blocks(fs.stat(0, inode, None).await), written);
    assert_eq!(blocks(fs.lookup(ROOT_INODE, "a".into()).await), written);
    assert_eq!(blocks(fs.link(root(), inode, ROOT_INODE, "b".into()).await), written);
    assert_eq!(blocks(fs.create(root(), ROOT_INODE, "a".into(), 0o100_644, 0, READ_WRITE).await), written);
    let mode = KernelSet { mode: Some(0o600), ..KernelSet::default() };
    assert_eq!(blocks(fs.setattr(root(), inode, mode).await), written);
    write().await;
    assert_eq!(blocks(fs.stat(0, inode, None).await), written, "written over");
    fs.fsync(handle).await.unwrap();
    assert_eq!(blocks(fs.stat(0, inode, None).await), written);
    // A small file is stored inline, but its `st_blocks` is 1 all the same.
    let (small, handle) = create(&fs, "small").await;
    for is_synced in [false, true] {
        overwrite(&fs, handle, "x").await.unwrap();
        if is_synced {
            fs.fsync(handle).await.unwrap();
        }
        assert_eq!(blocks(fs.stat(0, small, None).await), (1, 1));
    }
}
