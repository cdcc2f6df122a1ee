//! Stories about locks that Ann grants by herself. Bob claims no locks.

use pohmelfs_base::types::{InodeId, KeyInfo, KeyRole, KeyUsers};
use pohmelfs_base::wire::PageTopic;
use pohmelfs_base::wire::message::MetaRequest;
use pohmelfs_client::{Client, File};
use pohmelfs_kit::judges::keys;

use super::super::delegation_stories::name;
use super::super::tenant_stories::{request_count, with_dir};
use super::super::walk_stories::write;
use super::*;

const AT_ONCE: Option<Duration> = Some(Duration::ZERO);

/// Ann has claimed the locks of the file, and holds none.
fn claimed(seed: u64) -> Story {
    let mut story = Story::new(seed);
    story.ann(async |ann| {
        ann.client.claim_locks_after(2);
        for _ in 0..2 {
            ann.unlock(first_record(&ann).await).await;
        }
    });
    story
}

async fn first_record(locker: &Locker) -> Hold {
    locker.lock(LockKind::Posix, 0..=0, true, AT_ONCE).await.unwrap()
}

/// An exclusive lock on one byte, of which the judge does not hear.
async fn byte(locker: &Locker, first: u64, wait: bool) -> Lock {
    let inode = locker.client.stat("/locked").await.unwrap().inode;
    let owner = LockOwner { kind: LockKind::Posix, id: 0 };
    let range = LockRange { first, last: first };
    Lock { inode, owner, pid: 4711, range, write: true, wait }
}

/// Ann's machine is awake meanwhile.
fn beside_ann<F: Future<Output = ()> + Send + 'static>(story: &mut Story, call: impl FnOnce(Locker) -> F) {
    let task = story.bob_begins(call);
    story.stage.run(task).unwrap();
}

#[test]
fn claimed_locks_cost_no_commit_and_exclude_each_other() {
    let mut story = claimed(20);
    let commits = |story: &Story| story.stage.status(0).unwrap().meta.unwrap().last_log;
    let before = commits(&story);
    story.ann(async |ann| {
        for _ in 0..100 {
            let hold = first_record(&ann).await;
            assert_eq!(
                refusal(ann.lock(LockKind::Ofd, ALL, false, AT_ONCE).await),
                Some(FsError::WouldBlock)
            );
            ann.unlock(hold).await;
        }
    });
    assert!(commits(&story) <= before + 1, "only the leader may commit something of its own");
    story.judge();
}

#[test]
fn a_recalled_claim_shows_exactly_the_real_locks() {
    for tests_first in [true, false] {
        let mut story = claimed(21);
        let hold = story.ann(async |ann| first_record(&ann).await);
        beside_ann(&mut story, async move |bob| {
            if tests_first {
                assert_eq!(bob.client.test_lock(byte(&bob, 1 << 30, false).await).await.unwrap(), None);
            }
            bob.unlock(bob.lock(LockKind::Posix, 1..=1, true, AT_ONCE).await.unwrap()).await;
            assert_eq!(
                refusal(bob.lock(LockKind::Posix, ALL, false, AT_ONCE).await),
                Some(FsError::WouldBlock)
            );
        });
        story.ann(async |ann| ann.unlock(hold).await);
        story.judge();
    }
}

#[test]
fn a_report_and_a_handover_include_claimed_locks() {
    for is_frozen in [false, true] {
        let mut story = claimed(22);
        story.ann(async move |ann| {
            ann.client.lock(byte(&ann, 987_654, false).await).await.unwrap();
            assert!(!is_frozen || ann.client.freeze().await.unwrap().handed().is_some());
            let request = MetaRequest::Page(PageTopic::Locks { path: b"/".to_vec() });
            let report = format!("{:?}", ann.client.request(&request, Duration::from_secs(5)).await);
            assert!(report.contains("987654") && report.contains("4711"), "{report}");
        });
    }
}

#[test]
fn a_deadlock_over_a_claimed_lock_is_found() {
    let mut story = claimed(23);
    story.ann(async |ann| ann.client.lock(byte(&ann, 1, false).await).await.unwrap());
    let waiting = story.bob_begins(async |bob| {
        for first in [2, 1] {
            bob.client.lock(byte(&bob, first, true).await).await.unwrap();
        }
    });
    story.stage.pass(300);
    story.ann(async |ann| {
        let lock = byte(&ann, 2, true).await;
        assert_eq!(ann.client.lock(lock).await.unwrap_err().fs(), Some(FsError::Deadlock));
        ann.client.release_owner(lock.inode, lock.owner).await.unwrap();
    });
    story.stage.run(waiting).unwrap();
}

/// Ann keeps her lock through Bob's, which she would lose with a claim.
#[test]
fn an_idle_claim_ends_within_a_second() {
    let mut story = claimed(24);
    let hold = story.ann(async |ann| first_record(&ann).await);
    story.stage.pass(1000);
    story.bob_acts(async |bob| bob.unlock(bob.lock(LockKind::Posix, 1..=1, true, None).await.unwrap()).await);
    story.stage.pass(5000);
    assert!(!hold.locks.are_lost());
}

#[test]
fn a_lapsed_claim_grants_nothing_and_loses_only_held_locks() {
    for is_held in [false, true] {
        let mut story = claimed(25);
        let hold = story.ann(async move |ann| {
            let hold = first_record(&ann).await;
            if !is_held {
                ann.unlock(hold.clone()).await;
            }
            hold
        });
        story.bob_acts(async |bob| drop(exclusive(&bob).await));
        story.ann(async move |ann| {
            assert_eq!(
                refusal(ann.lock(LockKind::Posix, 1..=1, true, AT_ONCE).await),
                Some(FsError::WouldBlock)
            );
            assert_eq!(hold.locks.are_lost(), is_held);
        });
    }
}

#[test]
fn claimed_locks_outlast_a_lapse_and_the_leader() {
    let mut story = claimed(26);
    let hold = story.ann(async |ann| first_record(&ann).await);
    story.stage.hosts[0].kill();
    story.bob_acts(async |_| runtime::sleep(Duration::from_secs(15)).await);
    story.ann(async |ann| ann.client.confirm_locks().await.unwrap());
    beside_ann(&mut story, async |bob| {
        bob.lock(LockKind::Posix, 1..=1, true, AT_ONCE).await.unwrap();
        assert_eq!(
            refusal(bob.lock(LockKind::Posix, 0..=0, false, AT_ONCE).await),
            Some(FsError::WouldBlock)
        );
    });
    assert!(!hold.locks.are_lost());
}

#[test]
fn the_next_program_of_a_mount_holds_the_claimed_locks() {
    let mut story = claimed(27);
    let next = story.stage.client(0);
    let rival = story.stage.client(0);
    story.ann(async move |ann| {
        let lock = byte(&ann, 7, false).await;
        ann.client.lock(lock).await.unwrap();
        next.close_session().await.unwrap();
        let frozen = ann.client.freeze().await.unwrap();
        let inherited = next.inherit(frozen.handed().unwrap()).await.unwrap();
        frozen.leave().await;
        next.resume(&inherited).await;
        assert_eq!(rival.test_lock(lock).await.unwrap().unwrap().range, lock.range);
        next.release_owner(lock.inode, lock.owner).await.unwrap();
        rival.lock(lock).await.unwrap();
    });
}

#[test]
fn the_claim_on_an_unlinked_file_is_recalled() {
    let mut story = claimed(28);
    let lock = story.ann(async |ann| {
        let lock = byte(&ann, 7, false).await;
        ann.client.unlink_at(ROOT_INODE, name("locked")).await.unwrap();
        ann.client.lock(lock).await.unwrap();
        lock
    });
    beside_ann(&mut story, async move |bob| {
        assert_eq!(bob.client.test_lock(lock).await.unwrap().unwrap().range, lock.range);
    });
}

/// What a mount asks of its client for SQLite's queries on the file `db` in `dir`. Returns their lock.
async fn queries(client: &Client, dir: InodeId, file: &File) -> Lock {
    let inode = file.inode();
    let owner = LockOwner { kind: LockKind::Posix, id: 1 };
    let lock =
        Lock { inode, owner, pid: 1, range: LockRange { first: 2, last: 511 }, write: false, wait: false };
    for _ in 0..20 {
        client.lock(lock).await.unwrap();
        client.getattr(inode).await.unwrap();
        for missing in ["db-journal", "db-wal"] {
            let found = client.child_with_ttl(dir, name(missing)).await;
            assert_eq!(found.unwrap_err().fs(), Some(FsError::NotFound));
        }
        assert_eq!(file.read_at(24, 16).await.unwrap().len(), 16);
        file.attr_or_peek().await.unwrap();
        client.release_owner(inode, owner).await.unwrap();
    }
    lock
}

#[test]
fn a_query_costs_no_request_with_any_key() {
    let (mut stage, admin, dir) = with_dir("/home");
    let maker = admin.clone();
    stage.run(async move {
        write(&maker, dir, "db", &[7; 100]).await;
    });
    for (path, users, read_only) in [
        (None, KeyUsers::Any, false),
        (None, KeyUsers::Any, true),
        (Some("/home".to_owned()), KeyUsers::Only { uid: 1000, gid: 1000 }, false),
    ] {
        let key = keys::restricted(KeyRole::Client, |info| KeyInfo { path, users, read_only, ..info });
        let client = stage.client_with(0, key);
        let admin = admin.clone();
        client.claim_locks_after(8);
        stage.pass(3000);
        let (client, file) = stage.run(async move {
            let file = client.open("/home/db", OpenOptions::reading()).await.unwrap();
            Box::pin(queries(&client, dir, &file)).await;
            (client, file)
        });
        let before = request_count(&stage);
        let reader = client.clone();
        let open = file.clone();
        let lock = stage.run(async move { Box::pin(queries(&reader, dir, &open)).await });
        assert_eq!(request_count(&stage), before, "{users:?}, read-only: {read_only}");
        stage.run(async move {
            client.lock(lock).await.unwrap();
            let held = admin.test_lock(Lock { write: true, ..lock }).await.unwrap();
            assert_eq!(held.unwrap().range, lock.range);
            file.close().await.unwrap();
            client.close().await;
        });
    }
}
