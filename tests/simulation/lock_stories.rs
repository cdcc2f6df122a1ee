//! Stories about file locks. The judge of `lockers` checks each of them too.

mod claims;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pohmelfs_base::types::{FsError, Lock, LockKind, LockOwner, LockRange, ROOT_INODE};
use pohmelfs_client::{ClientError, OpenOptions};
use pohmelfs_kit::judges::Clock;
use pohmelfs_transport::runtime;
use tokio::task::JoinHandle;

use super::cluster::META;
use super::host::Host;
use super::lockers::{ALL, History, Hold, Locker};
use super::sharing_stories::data_server;
use super::stage::{SHORT, Stage};

const MOMENT: Duration = Duration::from_millis(200);

/// Ann and Bob, each on a machine of their own.
struct Story {
    stage: Stage,
    history: History,
    ann: Locker,
    bob: Locker,
}

impl Story {
    fn new(seed: u64) -> Self {
        let mut stage = Stage::new(seed, [SHORT; META]);
        let history = History::default();
        stage.set_round_trip(2);
        (1..=3).for_each(|number| stage.hosts.push(data_server(&stage, number)));
        stage.pass(3000);
        // The judge needs only the order of events.
        let count = Arc::new(AtomicU64::new(0));
        let clock = Clock::new(move || count.fetch_add(1, Ordering::Relaxed));
        let locker = |stage: &mut Stage| {
            let client = stage.client(0);
            let history = history.clone();
            let clock = clock.clone();
            stage.run(async move {
                history.create(&client, ROOT_INODE).await;
                Locker::open(client, history, clock).await
            })
        };
        let ann = locker(&mut stage);
        let mut host = Host::new(&stage.network, "bob", Box::new(|_disk| Box::pin(std::future::pending())));
        host.start();
        stage.hosts.push(host);
        swap_machines(&mut stage);
        let bob = locker(&mut stage);
        swap_machines(&mut stage);
        Self { stage, history, ann, bob }
    }

    fn ann<F: Future<Output: Send> + Send + 'static>(&mut self, call: impl FnOnce(Locker) -> F) -> F::Output {
        self.stage.run(call(self.ann.clone()))
    }

    fn bob_updates(&mut self) {
        self.bob_acts(async |bob| update(&bob, exclusive(&bob).await).await);
    }

    /// Ann's machine sleeps meanwhile.
    fn bob_acts<F: Future<Output = ()> + Send + 'static>(&mut self, call: impl FnOnce(Locker) -> F) {
        self.stage.hosts[META].set_asleep(true);
        swap_machines(&mut self.stage);
        self.stage.run(call(self.bob.clone()));
        swap_machines(&mut self.stage);
        self.stage.hosts[META].set_asleep(false);
    }

    /// Cuts the machines of Ann and Bob off from all servers, or connects them again.
    fn cut(&self, are_cut: [bool; 2]) {
        let last = self.stage.hosts.len() - 1;
        for (machine, is_cut) in [META, last].into_iter().zip(are_cut) {
            for server in (0..last).filter(|host| *host != META) {
                self.stage.network.cut(machine, server, is_cut);
                self.stage.network.cut(server, machine, is_cut);
            }
        }
    }

    /// Starts a call of Bob that goes on beside the story.
    fn bob_begins<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        call: impl FnOnce(Locker) -> F,
    ) -> JoinHandle<()> {
        swap_machines(&mut self.stage);
        let machine = self.stage.run(async { tokio::runtime::Handle::current() });
        swap_machines(&mut self.stage);
        machine.spawn(Box::pin(call(self.bob.clone())))
    }

    fn judge(mut self) {
        assert_eq!(self.stage.run(self.history.judge()), Vec::<String>::new());
    }
}

/// Chooses the other machine for [`Stage::run`].
fn swap_machines(stage: &mut Stage) {
    let last = stage.hosts.len() - 1;
    stage.hosts.swap(META, last);
}

/// Waits for an exclusive lock on the whole file, and reads the file.
async fn exclusive(locker: &Locker) -> Hold {
    let mut hold = locker.lock(LockKind::Posix, ALL, true, None).await.unwrap();
    locker.read(&mut hold).await;
    hold
}

async fn update(locker: &Locker, mut hold: Hold) {
    assert!(locker.write(&hold).await && locker.sync(&mut hold).await);
    locker.unlock(hold).await;
}

fn refusal(answer: Result<Hold, ClientError>) -> Option<FsError> {
    answer.unwrap_err().fs()
}

#[test]
fn a_shared_lock_keeps_out_only_writers_of_its_range() {
    let mut story = Story::new(1);
    story.ann(async |ann| {
        let try_lock = |records, write| ann.lock(LockKind::Posix, records, write, Some(Duration::ZERO));
        let holds = [try_lock(0..=1, false).await, try_lock(1..=1, false).await, try_lock(2..=2, true).await];
        assert_eq!(refusal(try_lock(0..=0, true).await), Some(FsError::WouldBlock));
        assert_eq!(refusal(try_lock(2..=2, false).await), Some(FsError::WouldBlock));
        for hold in holds {
            ann.unlock(hold.unwrap()).await;
        }
    });
    story.judge();
}

/// Ann's leases are from a leader that died while she slept, so no recall tells her of Bob's update.
#[test]
fn a_lock_after_a_sleep_shows_what_the_last_holder_has_written() {
    let mut story = Story::new(6);
    story.ann(async |ann| {
        update(&ann, exclusive(&ann).await).await;
        runtime::sleep(Duration::from_secs(3)).await;
        ann.unlock(exclusive(&ann).await).await;
    });
    story.stage.hosts[0].kill();
    story.bob_updates();
    story.ann(async |ann| update(&ann, exclusive(&ann).await).await);
    story.judge();
}

#[test]
fn waiters_are_served_one_after_the_other() {
    let mut story = Story::new(2);
    story.ann(async |ann| {
        let turn = async |held_for| {
            let hold = exclusive(&ann).await;
            runtime::sleep(held_for).await;
            update(&ann, hold).await;
        };
        // A server answers a waiter after ten seconds at the latest, and the waiter must then ask again.
        tokio::join!(turn(Duration::from_secs(12)), turn(MOMENT), turn(MOMENT));
    });
    story.judge();
}

#[test]
fn an_interrupted_wait_leaves_no_lock_behind() {
    let mut story = Story::new(3);
    story.ann(async |ann| {
        let hold = exclusive(&ann).await;
        assert_eq!(
            refusal(ann.lock(LockKind::Ofd, ALL, true, Some(MOMENT)).await),
            Some(FsError::Interrupted)
        );
        update(&ann, hold).await;
        ann.unlock(ann.lock(LockKind::Posix, ALL, true, Some(Duration::ZERO)).await.unwrap()).await;
    });
    story.judge();
}

#[test]
fn a_holder_that_sleeps_before_its_write_cannot_write() {
    let mut story = Story::new(4);
    let mut hold = story.ann(async |ann| exclusive(&ann).await);
    story.bob_updates();
    story.ann(async |ann| {
        // She hears of the end of her session first.
        runtime::sleep(Duration::from_secs(5)).await;
        assert!(!ann.write(&hold).await);
        // The counter comes first, and its fence would hide the guard of the locked file.
        let counter = hold.read.pop_last();
        for attempt in 0..2 {
            assert!(!ann.write(&hold).await, "attempt {attempt} at the locked file");
        }
        hold.read.extend(counter);
        ann.unlock(hold).await;
    });
    story.judge();
}

#[test]
fn a_holder_that_sleeps_after_its_write_cannot_publish() {
    let mut story = Story::new(5);
    let mut hold = story.ann(async |ann| {
        let hold = exclusive(&ann).await;
        assert!(ann.write(&hold).await);
        hold
    });
    story.bob_updates();
    story.ann(async |ann| {
        assert!(!ann.sync(&mut hold).await);
        ann.unlock(hold).await;
    });
    story.judge();
}

/// Ann sleeps for longer than her session lives. Bob only reads her files meanwhile.
#[test]
fn an_outage_without_a_conflict_takes_nothing_away() {
    let mut story = Story::new(7);
    let mut hold = story.ann(async |ann| {
        let hold = exclusive(&ann).await;
        assert!(ann.write(&hold).await);
        hold
    });
    story.bob_acts(async |bob| {
        runtime::sleep(Duration::from_secs(15)).await;
        bob.client.read("/locked").await.unwrap();
    });
    let hold = story.ann(async |ann| {
        assert!(ann.sync(&mut hold).await, "her lock and her unsent bytes are back");
        hold
    });
    story.bob_acts(async |bob| {
        assert_eq!(
            refusal(bob.lock(LockKind::Posix, ALL, false, Some(Duration::ZERO)).await),
            Some(FsError::WouldBlock)
        );
    });
    story.ann(async |ann| ann.unlock(hold).await);
    story.judge();
}

/// Whatever has shown Bob that the lock is free, Ann must not get it back.
#[test]
fn a_lapsed_lock_gives_way_to_a_lock_a_test_and_a_write() {
    for act in ["lock", "test", "write"] {
        let mut story = Story::new(8);
        let hold = story.ann(async |ann| exclusive(&ann).await);
        story.bob_acts(async move |bob| {
            runtime::sleep(Duration::from_secs(15)).await;
            let inode = bob.client.stat("/locked").await.unwrap().inode;
            let owner = LockOwner { kind: LockKind::Posix, id: 0 };
            let lock = Lock { inode, owner, pid: 1, range: LockRange::WHOLE, write: false, wait: false };
            match act {
                "lock" => bob.unlock(bob.lock(LockKind::Posix, ALL, false, None).await.unwrap()).await,
                "test" => assert_eq!(bob.client.test_lock(lock).await.unwrap(), None),
                _ => bob.client.write("/locked", "").await.map(drop).unwrap(),
            }
        });
        story.ann(async move |ann| {
            ann.client.confirm_locks().await.unwrap();
            assert!(hold.locks.are_lost(), "{act}");
        });
    }
}

/// Bob takes the lock and only reads, so no file shows a conflict.
#[test]
fn a_lost_holder_changes_no_other_file() {
    for writes_first in [true, false] {
        let mut story = Story::new(9);
        let mut hold = story.ann(async move |ann| {
            let hold = exclusive(&ann).await;
            assert!(!writes_first || ann.write(&hold).await);
            hold
        });
        story.bob_acts(async |bob| bob.unlock(exclusive(&bob).await).await);
        story.ann(async move |ann| {
            ann.client.confirm_locks().await.unwrap();
            assert!(writes_first || !ann.write(&hold).await);
            assert!(!ann.sync(&mut hold).await);
            assert_eq!(ann.client.stat("/counter").await.unwrap().size, 0, "{writes_first}");
        });
    }
}

/// Returns when Bob has got past Ann's lock in the way that `act` names.
async fn compete(bob: Locker, act: &str) {
    let inode = bob.client.stat("/locked").await.unwrap().inode;
    let owner = LockOwner { kind: LockKind::Posix, id: 0 };
    let lock = Lock { inode, owner, pid: 1, range: LockRange::WHOLE, write: true, wait: act == "wait" };
    if act == "write" {
        // A live lock keeps no writer out, so this one comes after the lapse.
        runtime::sleep(Duration::from_secs(14)).await;
    }
    while !match act {
        "test" => matches!(bob.client.test_lock(lock).await, Ok(None)),
        "write" => bob.client.write("/locked", "").await.is_ok(),
        _ => bob.client.lock(lock).await.is_ok(),
    } {
        runtime::sleep(MOMENT).await;
    }
}

/// Both are cut off, and Bob returns first: after his session has lapsed too, or just before.
#[test]
fn a_rival_that_was_cut_off_too_gives_the_holder_time_to_return() {
    for (act, away_ms) in
        [("wait", 14_000), ("wait", 6_000), ("try", 14_000), ("test", 14_000), ("write", 14_000)]
    {
        let mut story = Story::new(10);
        let hold = story.ann(async |ann| exclusive(&ann).await);
        let rival = story.bob_begins(|bob| compete(bob, act));
        for (are_cut, millis) in
            [([false; 2], 500), ([true; 2], away_ms), ([true, false], 6000), ([false; 2], 5000)]
        {
            story.cut(are_cut);
            story.stage.pass(millis);
        }
        story.ann(async move |ann| {
            ann.client.confirm_locks().await.unwrap();
            assert!(!hold.locks.are_lost(), "{act} after {away_ms} ms");
            ann.unlock(hold).await;
        });
        story.stage.until(|_| rival.is_finished().then_some(()));
    }
}

#[test]
fn a_holder_that_stays_away_loses_its_lock_one_session_time_after_its_rival_is_there() {
    for (act, away_ms) in [("wait", 0), ("wait", 14_000), ("try", 14_000), ("write", 14_000)] {
        let mut story = Story::new(11);
        story.ann(async |ann| exclusive(&ann).await);
        let rival = story.bob_begins(|bob| compete(bob, act));
        for (are_cut, millis) in [([false; 2], 500), ([true; 2], away_ms), ([true, false], 14_000)] {
            story.cut(are_cut);
            story.stage.pass(millis);
        }
        assert!(rival.is_finished(), "{act} after {away_ms} ms");
    }
}

/// Bob appends under a delegation. His writes arrive in batches after a short outage, and else in a resend.
#[test]
fn logged_writes_give_the_holder_of_a_lapsed_lock_time_to_return() {
    for away_ms in [6_000, 14_000] {
        let mut story = Story::new(12);
        let hold = story.ann(async |ann| exclusive(&ann).await);
        let mut writer = story.bob_begins(async |bob| {
            bob.client.start_write_back();
            let inode = bob.client.open("/locked", OpenOptions::reading()).await.unwrap().inode();
            // Only a shared file outlives its session, as on a mount.
            let file = bob.client.share(inode).await.unwrap();
            for count in 0..80 {
                file.append("line".into()).await.unwrap();
                assert!(count != 8 || bob.client.is_delegated(file.inode()));
                runtime::sleep(MOMENT).await;
            }
            bob.client.store_changes().await;
            assert_eq!(bob.client.write_back_use().lost, 0);
        });
        for (are_cut, millis) in
            [([false; 2], 2500), ([true; 2], away_ms), ([true, false], 6000), ([false; 2], 5000)]
        {
            story.cut(are_cut);
            story.stage.pass(millis);
        }
        story.ann(async move |ann| {
            ann.client.confirm_locks().await.unwrap();
            assert!(!hold.locks.are_lost(), "after {away_ms} ms");
        });
        story.stage.until(|_| futures::FutureExt::now_or_never(&mut writer)).unwrap();
    }
}
