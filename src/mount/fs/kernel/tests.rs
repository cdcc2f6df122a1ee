//! What the mount remembers about the inodes of the kernel, for orders of events that a test cannot make the
//! kernel produce.

use super::*;
use crate::fuse::{Attr, Caller};
use crate::types::Timestamp;

fn request(thread: u32, inode: u64, op: Op) -> Request {
    Request { unique: 1, inode, caller: Caller { pid: thread, ..Caller::default() }, op }
}

fn entry(inode: u64, kind: FileKind) -> Answer {
    let [atime, mtime, ctime, btime] = [Timestamp(1); 4];
    let mode = 0o755;
    let nlink = 1;
    let uid = 33;
    let gid = 34;
    let rdev = 0;
    let size = 0;
    let blocks = 0;
    let block_size = 4096;
    let attr = Attr {
        inode,
        kind,
        mode,
        nlink,
        uid,
        gid,
        rdev,
        size,
        blocks,
        block_size,
        atime,
        mtime,
        ctime,
        btime,
    };
    Answer::Entry(Entry { inode, generation: 0, attr, entry_ttl: TICK, attr_ttl: TICK })
}

/// What the kernel gets for a lookup in the root by thread 7, if the cluster's answer is `answer`.
fn look_up(cache: &KernelCache, name: &str, mut answer: Result<Answer, Errno>) -> Result<Answer, Errno> {
    let name = Bytes::from(name.to_owned());
    cache.begin(&request(7, Request::ROOT, Op::Lookup { name })).end(&mut answer);
    answer
}

/// An error would make the kernel detach the mounts on that name.
#[tokio::test(start_paused = true)]
async fn an_outage_fails_the_step_after_the_lookup_of_a_known_name() {
    let cache = KernelCache::new(InodeId(1), Notifier::default());
    look_up(&cache, "known", Ok(entry(5, FileKind::Dir))).unwrap();
    assert_eq!(look_up(&cache, "unknown", Err(Errno::TIMEDOUT)), Err(Errno::TIMEDOUT));
    let Ok(Answer::Entry(kept)) = look_up(&cache, "known", Err(Errno::TIMEDOUT)) else { panic!("dropped") };
    assert_eq!((kept.inode, kept.attr.kind), (5, FileKind::Dir));
    assert!(kept.entry_ttl.is_zero() && kept.attr_ttl.is_zero());
    let doom = |thread| cache.begin(&request(thread, 5, Op::Getattr { handle: None })).doom;
    assert_eq!([8, 7, 7].map(doom), [None, Some(Errno::TIMEDOUT), None]);
    assert_eq!(look_up(&cache, "known", Err(Errno::NOENT)), Err(Errno::NOENT));
    assert_eq!(look_up(&cache, "known", Err(Errno::TIMEDOUT)), Err(Errno::TIMEDOUT));
}

#[tokio::test(start_paused = true)]
async fn the_owner_of_an_open_directory_outlives_a_full_table_and_a_replacement() {
    let cache = KernelCache::new(InodeId(1), Notifier::default());
    for inode in [5, 6] {
        look_up(&cache, &inode.to_string(), Ok(entry(inode, FileKind::Dir))).unwrap();
    }
    cache.opened_dir(InodeId(5));
    let Answer::Entry(Entry { attr, .. }) = entry(0, FileKind::Dir) else { unreachable!() };
    (10..).take(nodes::NODES_MAX).for_each(|id| cache.state.write().nodes.count(id, &attr, runtime::now()));
    let next = KernelCache::new(InodeId(1), Notifier::default());
    next.inherit(cache.handed());
    assert_eq!(
        [5, 6].map(|inode| next.owner(InodeId(inode))),
        [Some(Owner::noted(InodeId(5), 33, 34)), None]
    );
}

#[tokio::test(start_paused = true)]
async fn reads_and_repeated_lookups_run_side_by_side_and_still_count() {
    let cache = Arc::new(KernelCache::new(InodeId(1), Notifier::default()));
    look_up(&cache, "file", Ok(entry(5, FileKind::File))).unwrap();
    let (done, has_finished) = std::sync::mpsc::channel();
    let other_request = cache.state.read();
    let shared = cache.clone();
    std::thread::spawn(move || {
        let read = Op::Read { handle: 1, offset: 0, len: 1, flags: 0, lock_owner: None };
        shared.begin(&request(7, 5, read)).end(&mut Ok(Answer::Data(Vec::new())));
        done.send(look_up(&shared, "file", Ok(entry(5, FileKind::File)))).unwrap();
    });
    let answer = has_finished.recv_timeout(Duration::from_secs(50)).unwrap();
    drop(other_request);
    assert_eq!(answer, Ok(entry(5, FileKind::File)));
    assert!(cache.is_untaken(5));
    cache.forget(5, 1);
    assert!(cache.has(InodeId(5)), "the kernel has two references");
    cache.forget(5, 1);
    assert!(!cache.has(InodeId(5)));
}

#[tokio::test(start_paused = true)]
async fn a_lookup_with_new_rights_is_no_repetition() {
    let cache = KernelCache::new(InodeId(1), Notifier::default());
    look_up(&cache, "file", Ok(entry(5, FileKind::File))).unwrap();
    let Answer::Entry(mut changed) = entry(5, FileKind::File) else { unreachable!() };
    changed.attr.uid = 35;
    let Ok(Answer::Entry(given)) = look_up(&cache, "file", Ok(Answer::Entry(changed))) else {
        panic!("lost")
    };
    assert!(given.entry_ttl.is_zero());
    assert_eq!(cache.owner(InodeId(5)), Some(Owner::noted(InodeId(5), 35, 34)));
}

/// The notification would wait for the lock of the directory, which the caller of a request may hold.
#[tokio::test(start_paused = true)]
async fn the_name_of_an_orphan_is_dropped_only_while_its_directory_is_quiet() {
    let cache = KernelCache::new(InodeId(1), Notifier::default());
    look_up(&cache, "removed", Ok(entry(5, FileKind::File))).unwrap();
    assert!(cache.holds(InodeId(5)));
    let is_kept = || {
        cache.drop_quiet_names();
        cache.named(&(Request::ROOT, Arc::from(&b"removed"[..]))).is_some()
    };
    let call = cache.begin(&request(8, Request::ROOT, Op::Getattr { handle: None }));
    runtime::sleep(QUIET).await;
    assert!(is_kept(), "a request is running");
    drop(call);
    assert!(is_kept(), "its caller may still have the lock");
    runtime::sleep(QUIET).await;
    assert!(!is_kept());
}
