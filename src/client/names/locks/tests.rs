//! Locks of several clients, over a cluster in memory.

use std::sync::atomic::Ordering;

use super::*;
use crate::PutOptions;
use crate::testing::{Fake, Fault};
use crate::types::{LockKind, Name, ROOT_INODE};

const BOB: LockOwner = LockOwner { kind: LockKind::Posix, id: 7 };

fn write(inode: InodeId, wait: bool) -> Lock {
    Lock { inode, owner: BOB, pid: 3, range: LockRange { first: 0, last: 9 }, write: true, wait }
}

async fn file(client: &Client) -> InodeId {
    client.create_at(ROOT_INODE, Name::new("a").unwrap(), 0o644, true).await.unwrap().0.inode
}

/// Polls until `client` sees the file as locked (if `held`) or as unlocked.
async fn sees(client: &Client, inode: InodeId, held: bool) {
    let stranger = Lock { owner: LockOwner { id: 99, ..BOB }, ..write(inode, false) };
    while client.test_lock(stranger).await.unwrap().is_some() != held {
        runtime::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn a_cursor_writes_nothing_after_its_lock_is_lost() {
    use tokio::io::AsyncWriteExt;

    let fake = Fake::start(1, 0).await;
    let client = fake.client().await;
    let inode = file(&client).await;
    let mut cursor = client.share(inode).await.unwrap().into_cursor();
    client.lock(write(inode, false)).await.unwrap();
    fake.expire_sessions();
    while client.mkdir_all("/in-a-new-session", 0o755).await.is_err() {}
    cursor.write_all(b"late").await.unwrap();
    cursor.flush().await.unwrap_err();
    cursor.close().await.unwrap_err();
    assert_eq!(client.getattr(inode).await.unwrap().size, 0);
}

/// If a session ends while it holds a lock, the client drops the unpublished bytes that were written
/// under that lock. The next holder of the lock may have written to the file since.
#[tokio::test]
async fn bytes_written_under_a_lock_are_lost_with_the_lock() {
    let fake = Fake::start(1, 3).await;
    let one = fake.client().await;
    let inode = one.put(&b"old"[..], "/f", PutOptions::default()).await.unwrap().inode;
    let file = one.share(inode).await.unwrap();
    let told = file.told();
    one.lock(write(inode, false)).await.unwrap();
    file.write_at(0, "one".into()).await.unwrap();
    fake.expire_sessions();
    let two = fake.client().await;
    two.lock(write(inode, false)).await.unwrap();
    let other = two.share(inode).await.unwrap();
    other.write_at(0, "two".into()).await.unwrap();
    other.flush().await.unwrap();

    std::assert_matches!(file.flush_and_report(&told).await, Err(ClientError::SessionExpired { .. }));
    assert_eq!(file.locks_lost(), 1);
    while file.flush_and_report(&told).await.is_err() {}
    assert_eq!(file.read_at(0, 9).await.unwrap(), "two");
    // If the lock is released before the session ends, no written bytes are lost.
    let free = Unlock { inode, owner: BOB, range: LockRange::WHOLE };
    two.unlock(free).await.unwrap();
    other.write_at(0, "TWO".into()).await.unwrap();
    fake.expire_sessions();
    other.flush().await.unwrap();
    assert_eq!((file.read_at(0, 9).await.unwrap(), other.locks_lost()), ("TWO".into(), 0));
}

/// An unlock is completed even if its caller stops waiting for it.
#[tokio::test]
async fn an_unlock_is_completed_without_its_caller() {
    let fake = Fake::start(1, 0).await;
    let one = fake.client().await;
    let two = fake.client().await;
    let inode = file(&one).await;
    one.lock(write(inode, false)).await.unwrap();
    fake.meta[0].set(Fault::Silent);
    let patience = Duration::from_millis(100);
    let making = one.mkdir_at(ROOT_INODE, Name::new("dir").unwrap(), 0o755);
    assert!(runtime::timeout(patience, making).await.is_err());
    assert!(runtime::timeout(patience, one.release_owner(inode, BOB)).await.is_err());
    fake.meta[0].set(Fault::None);
    sees(&two, inode, false).await;
}

#[tokio::test]
async fn a_waiting_client_gets_the_lock_when_it_is_released() {
    let fake = Fake::start(3, 0).await;
    let one = fake.client().await;
    let two = fake.client().await;
    let inode = file(&one).await;
    one.lock(write(inode, false)).await.unwrap();
    assert_eq!(two.lock(write(inode, false)).await.unwrap_err().errno(), 11);
    assert_eq!(two.test_lock(write(inode, false)).await.unwrap().map(|held| held.pid), Some(3));
    let waiting = tokio::spawn({
        let two = two.clone();
        async move { two.lock(write(inode, true)).await }
    });
    fake.meta[0].set(Fault::Silent);
    one.release_owner(inode, BOB).await.unwrap();
    waiting.await.unwrap().unwrap();
    // Let the server answer again. `close` waits only one second for an answer.
    fake.meta[0].set(Fault::None);
    let held = one.test_lock(write(inode, false)).await.unwrap().unwrap();
    assert_eq!(Some(held.session), two.session_id());
    let before = fake.world.update_count.load(Ordering::Relaxed);
    one.release_owner(inode, BOB).await.unwrap();
    assert_eq!(fake.world.update_count.load(Ordering::Relaxed), before, "there is nothing to release");
    two.close().await;
    sees(&one, inode, false).await;
    assert_eq!(fake.violations(), Vec::<String>::new());
    one.close().await;
}

/// While one shared lock is held, a second shared lock is granted even if a writer is waiting. Otherwise
/// `flock -s FILE sh -c "flock -s FILE ..."` would wait for itself.
#[tokio::test]
async fn a_shared_lock_is_granted_although_a_writer_waits() {
    let fake = Fake::start(1, 0).await;
    let one = fake.client().await;
    let two = fake.client().await;
    let inode = file(&one).await;
    let read = |id| Lock { owner: LockOwner { id, ..BOB }, write: false, ..write(inode, true) };
    one.lock(read(1)).await.unwrap();
    assert_eq!(two.lock(write(inode, false)).await.unwrap_err().errno(), 11);
    let before = fake.world.update_count.load(Ordering::Relaxed);
    let soon = runtime::sleep(Duration::from_millis(200));
    let writer = two.lock_unless(write(inode, true), soon);
    let reader = async {
        while fake.world.update_count.load(Ordering::Relaxed) == before {
            runtime::sleep(Duration::from_millis(5)).await;
        }
        one.lock(read(2)).await
    };
    let (written, joined) = tokio::join!(writer, reader);
    assert_eq!((written.unwrap_err().errno(), joined.unwrap()), (4, ()));
    one.close().await;
    two.close().await;
}

#[tokio::test]
async fn an_interrupted_or_dropped_wait_leaves_nothing_behind() {
    let fake = Fake::start(1, 0).await;
    let one = fake.client().await;
    let two = fake.client().await;
    let inode = file(&one).await;
    one.lock(write(inode, false)).await.unwrap();
    let soon = runtime::sleep(Duration::from_millis(50));
    assert_eq!(two.lock_unless(write(inode, true), soon).await.unwrap_err().errno(), 4);
    let dropped = runtime::timeout(Duration::from_millis(50), two.lock(write(inode, true))).await;
    assert!(dropped.is_err());
    one.release_owner(inode, BOB).await.unwrap();
    sees(&one, inode, false).await;
    assert_eq!(fake.violations(), Vec::<String>::new());
    // Here the interruption is ready at once. The call may still get the free lock, which it then keeps.
    // Otherwise the call must fail with `EINTR`.
    two.lock_unless(write(inode, true), async {}).await.map_or_else(|e| assert_eq!(e.errno(), 4), drop);
    one.close().await;
    two.close().await;
}

/// An owner gives up a request for a lock, and then requests the same lock again. The clean-up of the
/// first request must not release the lock that the second request got.
#[tokio::test]
async fn a_lock_that_was_requested_again_is_not_released() {
    let fake = Fake::start(1, 0).await;
    let one = fake.client().await;
    let two = fake.client().await;
    let inode = file(&one).await;
    let again = write(inode, true);
    let apart = LockRange { first: 20, last: 29 };
    fake.meta[0].set(Fault::Refuses);
    for range in [again.range, apart] {
        let dropped = runtime::timeout(Duration::from_millis(50), one.lock(Lock { range, ..again })).await;
        assert!(dropped.is_err());
    }
    let (locked, ()) = tokio::join!(one.lock(again), async { fake.meta[0].set(Fault::None) });
    locked.unwrap();
    while !one.core.connection.live_session().unwrap().lockers().have_ended(inode, BOB) {
        runtime::sleep(Duration::from_millis(5)).await;
    }
    let held = async |range| two.test_lock(Lock { range, ..again }).await.unwrap().is_some();
    assert_eq!((held(again.range).await, held(apart).await), (true, false));
    one.close().await;
    two.close().await;
}

/// An owner releases all its locks while one of its requests is still waiting. That request is granted
/// later. The client must still know of the new lock, so that closing the file releases it.
#[tokio::test]
async fn a_lock_granted_after_an_unlock_is_released_by_the_close() {
    let fake = Fake::start(1, 0).await;
    let one = fake.client().await;
    let two = fake.client().await;
    let inode = file(&one).await;
    two.lock(write(inode, false)).await.unwrap();
    let others = async {
        while !one.has_locked(inode, BOB) {
            runtime::sleep(Duration::from_millis(5)).await;
        }
        one.release_owner(inode, BOB).await.unwrap();
        two.release_owner(inode, BOB).await.unwrap();
    };
    let (locked, ()) = tokio::join!(one.lock(write(inode, true)), others);
    locked.unwrap();
    sees(&two, inode, true).await;
    one.release_owner(inode, BOB).await.unwrap();
    sees(&two, inode, false).await;
    one.close().await;
    two.close().await;
}

/// Unpublished bytes survive the end of the session if the client held no lock on the file at that time.
/// A lock that was refused, or released earlier, does not count as held.
#[tokio::test]
async fn without_a_lock_no_bytes_are_lost_with_the_session() {
    let fake = Fake::start(1, 3).await;
    let one = fake.client().await;
    let two = fake.client().await;
    let inode = one.put(&b"old"[..], "/f", PutOptions::default()).await.unwrap().inode;
    let mine = write(inode, false);
    one.lock(Lock { range: LockRange { first: 20, last: 29 }, ..mine }).await.unwrap();
    assert_eq!(two.lock(Lock { range: LockRange::WHOLE, ..mine }).await.unwrap_err().errno(), 11);
    assert!(!two.has_locked(inode, BOB));
    two.lock(mine).await.unwrap();
    two.unlock(Unlock { inode, owner: BOB, range: mine.range }).await.unwrap();
    assert!(!two.has_locked(inode, BOB));
    let file = two.share(inode).await.unwrap();
    file.saw(&two.getattr(inode).await.unwrap());
    file.write_at(0, "new".into()).await.unwrap();
    fake.expire_sessions();
    file.flush().await.unwrap();
    assert_eq!((file.read_at(0, 9).await.unwrap(), file.locks_lost()), ("new".into(), 0));
}

#[tokio::test]
async fn locks_end_with_the_session() {
    let fake = Fake::start(1, 0).await;
    let one = fake.client().await;
    let two = fake.client().await;
    let inode = file(&one).await;
    one.lock(write(inode, false)).await.unwrap();
    let session = one.session_id().unwrap();
    let waiting = tokio::spawn({
        let two = two.clone();
        async move { two.lock(write(inode, true)).await }
    });
    fake.world.apply(crate::namespace::Op::ExpireSessions(vec![session])).unwrap();
    waiting.await.unwrap().unwrap();
    two.close().await;
    one.close().await;
}

#[tokio::test]
async fn an_unlock_under_a_claim_makes_logged_changes_durable() {
    let fake = Fake::start(1, 0).await;
    let client = fake.client().await;
    assert!(client.start_write_back());
    client.claim_locks_after(1);
    let inode = file(&client).await;
    let parent = client.mkdir_at(ROOT_INODE, Name::new("dir").unwrap(), 0o755).await.unwrap().inode;
    for name in ["a", "b", "c"].map(|text| Name::new(text).unwrap()) {
        client.lock(write(inode, false)).await.unwrap();
        client.mkdir_at(parent, name.clone(), 0o755).await.unwrap();
        client.release_owner(inode, BOB).await.unwrap();
        let found =
            crate::namespace::query(&fake.world.view(), &Cred::root(), &Query::Lookup { parent, name });
        std::assert_matches!(found, Ok(Ok(_)));
    }
}

#[tokio::test]
async fn a_deferred_lock_times_out_unless_it_may_wait() {
    let fake = Fake::start(1, 0).await;
    let inode = file(&fake.client().await).await;
    let client = fake.client_within(Duration::from_secs(1)).await;
    fake.meta[0].set(Fault::Defers);
    let meanwhile = async {
        let of_another = Lock { owner: LockOwner { id: 8, ..BOB }, ..write(inode, false) };
        // Two timeouts in a row outlast that of the waiting request.
        for _ in 0..2 {
            assert_eq!(client.lock(of_another).await.unwrap_err().kind(), std::io::ErrorKind::TimedOut);
        }
        fake.meta[0].set(Fault::None);
    };
    tokio::join!(client.lock(write(inode, true)), meanwhile).0.unwrap();
}
