//! What becomes of granted locks when their caller leaves, or the mount's program is replaced.

use super::*;
use crate::fs::fence::Changer;

/// The cluster has granted a lock, and the mount waits for the kernel to drop pages. If the request is given
/// up during this wait, the mount gives the lock back.
#[tokio::test]
async fn a_lock_whose_request_was_given_up_is_given_back() {
    let fake = Fake::start(1, 0).await;
    let notifier = Notifier::default();
    let fs = MountFs::new(fake.client().await, usual(), notifier.clone());
    let other = fake.client().await;
    let (inode, handle) = create(&fs, "a").await;
    fs.shared.files.get(handle).unwrap().kernel.page_read();
    publish(&other, "text").await;
    let locked = setlk(&fs, record(handle, 7, KernelLockKind::Exclusive, (0, 9)));
    assert!(runtime::timeout(Duration::from_millis(200), locked).await.is_err());
    other.lock(Lock { wait: true, ..theirs(inode, 0, 9) }).await.unwrap();
}

#[tokio::test]
async fn an_inherited_lock_keeps_its_holders() {
    let fake = Fake::start(1, 0).await;
    let own = std::process::id();
    let stranger = std::os::unix::process::parent_id();
    for (name, flock) in [("flock", true), ("fcntl", false)] {
        let fs = mounted(&fake).await;
        let (inode, _) = create(&fs, name).await;
        let opened = fs.open(Caller { uid: 7, ..root() }, inode, READ_WRITE).await;
        let Ok(Answer::Open(opened)) = opened else { panic!("{opened:?}") };
        let mut call = record(opened.handle, 7, KernelLockKind::Exclusive, (0, 9));
        call.flock = flock;
        call.lock.pid = own;
        setlk(&fs, call).await.unwrap();
        let state = serde_json::to_string(&fs.handed().unwrap()).unwrap();
        assert!(state.contains(r#""holder":{"processes":[]}"#), "a downgrade needs this field");
        let next = MountFs::new(fs.client().clone(), usual(), Notifier::default());
        next.inherit(serde_json::from_str(&state).unwrap()).await.unwrap();
        let relies = |(pid, uid)| !next.shared.fence.of_changer(Changer::Thread(pid, uid)).is_empty();
        assert_eq!([(own, 7), (stranger, 7), (stranger, 8)].map(relies), [true, false, false], "{name}");
    }
}

/// Each round has the lock calls of an SQLite query. Without a claim, it costs four commits.
#[tokio::test]
async fn queries_on_a_file_that_nobody_else_locks_cost_no_commits() {
    use KernelLockKind::{Shared, Unlock};
    let fake = Fake::start(1, 0).await;
    let fs = mounted(&fake).await;
    fs.client().claim_locks_after(1);
    let (_, handle) = create(&fs, "db").await;
    let before = fake.world.update_count.load(Ordering::Relaxed);
    for _ in 0..100 {
        for (kind, bytes) in [(Shared, (0, 0)), (Shared, (2, 511)), (Unlock, (0, 0))] {
            setlk(&fs, record(handle, 7, kind, bytes)).await.unwrap();
        }
        fs.read_parts(handle, 24, 16, READ_ONLY, false).await.unwrap();
        setlk(&fs, record(handle, 7, Unlock, (0, KernelLock::END))).await.unwrap();
    }
    // The first lock costs one. A few more follow if a stall of this test lets the claim become idle.
    let count = fake.world.update_count.load(Ordering::Relaxed) - before;
    assert!(count <= 10, "{count}");
}

/// Writers on other mounts need no lock, so a claim says nothing about the contents.
#[tokio::test]
async fn claimed_locks_keep_mappings_coherent() {
    use KernelLockKind::{Exclusive, Shared, Unlock};
    let fake = Fake::start(1, 0).await;
    let (kernel, fs) = Kernel::start(&fake).await;
    let other = fake.client().await;
    fs.client().claim_locks_after(1);
    let (inode, handle) = create(&fs, "a").await;
    overwrite(&fs, handle, "0").await.unwrap();
    let drops = async |kind, byte: u64| {
        setlk(&fs, record(handle, 7, kind, (byte, byte))).await.unwrap();
        kernel.dropped()
    };
    for text in ["1", "2"] {
        drops(Exclusive, 0).await;
        // The owner never gives this lock up, as SQLite does on the index of a WAL.
        drops(Shared, 9).await;
        kernel.touch(&fs, inode, handle, Some(text)).await;
        assert_eq!(drops(Unlock, 0).await, 1);
        assert_eq!(other.read("/a").await.unwrap(), text.as_bytes());
        publish(&other, "x").await;
        assert_eq!([drops(Shared, 5).await, drops(Unlock, 5).await, drops(Shared, 5).await], [1, 0, 0]);
    }
}

/// A database locks each of its tables, and takes one more lock for each transaction.
#[tokio::test]
async fn a_change_is_compared_only_with_the_locks_that_change() {
    let fake = Fake::start(1, 0).await;
    let fs = mounted(&fake).await;
    let own = std::process::id();
    let stranger = std::os::unix::process::parent_id();
    let lock = async |handle, kind, flock| {
        let mut call = LockCall { flock, ..record(handle, 7, kind, (0, 9)) };
        call.lock.pid = own;
        setlk(&fs, call).await.unwrap();
    };
    for (name, flock) in [("a", true), ("b", true), ("c", false), ("d", false)] {
        lock(create(&fs, name).await.1, KernelLockKind::Exclusive, flock).await;
    }
    let (_, turn) = create(&fs, "turn").await;
    let (inode, handle) = create(&fs, "log").await;
    let write_all = async || {
        for (pid, from_cache) in [(own, false), (stranger, false), (0, true)].repeat(5) {
            let data = Bytes::from_static(b"x");
            let op = Op::Write {
                handle,
                offset: 0,
                data,
                flags: READ_WRITE,
                from_cache,
                kill_suid_sgid: false,
                lock_owner: None,
            };
            let request = Request { unique: 1, inode: inode.0, caller: Caller { pid, ..root() }, op };
            fs.call(request, Arc::<Interrupts>::default().of(1)).await.unwrap();
        }
    };
    let count = || fs.shared.fence.evidence().lock().comparison_count;
    write_all().await;
    lock(turn, KernelLockKind::Exclusive, true).await;
    write_all().await;
    assert_eq!(count(), 0);
    lock(turn, KernelLockKind::Unlock, true).await;
    write_all().await;
    assert!((1..=3).contains(&count()), "{}: one for each author of unstored changes", count());
}

/// As on Linux, one of two `flock` upgraders wins, also if they ask at the same time. Record locks stay.
#[tokio::test]
async fn a_refused_upgrade_costs_a_shared_flock_but_no_record_lock() {
    use KernelLockKind::{Exclusive, Shared};
    let fake = Fake::start(1, 0).await;
    let fs = mounted(&fake).await;
    for (name, flock, is_at_once) in [("a", true, false), ("b", true, true), ("c", false, false)] {
        let (inode, first) = create(&fs, name).await;
        let second = open(&fs, inode, READ_WRITE).await;
        let lock =
            |handle, kind| Box::pin(setlk(&fs, LockCall { flock, ..record(handle, handle, kind, (0, 9)) }));
        lock(first, Shared).await.unwrap();
        lock(second, Shared).await.unwrap();
        let answers = if is_at_once {
            futures::future::join_all([lock(first, Exclusive), lock(second, Exclusive)]).await
        } else {
            vec![lock(first, Exclusive).await, lock(second, Exclusive).await]
        };
        let refusals = Vec::from_iter(answers.into_iter().filter_map(Result::err));
        assert_eq!(refusals, vec![Errno::AGAIN; if flock { 1 } else { 2 }], "{name}");
    }
}
