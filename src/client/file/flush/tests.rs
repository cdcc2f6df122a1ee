//! What a sync costs, and what goes on beside it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;

use super::Overlay;
use crate::namespace::{self, Op};
use crate::runtime;
use crate::testing::{Fake, Fault};
use crate::types::{Cred, FsError, Job, Name, Orders, Query, RecoveryStep, Timestamp};
use crate::wire::claims::Written;
use crate::{Client, ExtentLocation, File, OpenOptions};

const PAGE: usize = 8192;

async fn put(file: &File, page: u8, byte: u8) {
    file.write_at(u64::from(page) * PAGE as u64, vec![byte; PAGE].into()).await.unwrap();
}

async fn put_synced(file: &File, page: u8, byte: u8) {
    put(file, page, byte).await;
    file.sync().await.unwrap();
}

/// A file of sixteen pages that has had one sync.
async fn table(fake: &Fake) -> (Client, File) {
    let client = fake.client().await;
    let file = client.open("/f", OpenOptions::writing()).await.unwrap();
    put_synced(&file, 15, 0).await;
    (client, file)
}

async fn is_inline(client: &Client, file: &File, page: u8) -> bool {
    let (_, ranges) = client.locate(file.inode()).await.unwrap();
    ranges.iter().rfind(|range| range.offset <= u64::from(page) * PAGE as u64).unwrap().place
        == ExtentLocation::Inline
}

fn updates(fake: &Fake) -> u64 {
    fake.world.update_count.load(Ordering::Relaxed)
}

#[tokio::test]
async fn only_repeated_syncs_carry_their_bytes_and_each_is_one_update() {
    let fake = Fake::start(1, 1).await;
    let (client, file) = table(&fake).await;
    let before = updates(&fake);
    put_synced(&file, 1, 1).await;
    assert_eq!(updates(&fake) - before, 1);
    put(&file, 2, 2).await;
    file.flush().await.unwrap();
    for _ in 16..22 {
        file.append(vec![3; PAGE].into()).await.unwrap();
        file.sync().await.unwrap();
    }
    for (page, expected) in [(15, false), (1, true), (2, false), (16, false), (21, true)] {
        assert_eq!(is_inline(&client, &file, page).await, expected, "page {page}");
    }
}

#[tokio::test]
async fn a_sync_stores_a_block_if_the_cluster_refuses_its_bytes_or_has_too_few_voters() {
    for (data_count, paused) in [(1, Some(Job::Rewrite)), (3, None)] {
        let fake = Fake::start(1, data_count).await;
        if let Some(job) = paused {
            let orders = Orders { paused: [job].into_iter().collect(), ..Orders::default() };
            fake.world.apply(Op::Recovery(RecoveryStep::Order(orders))).unwrap();
        }
        let (client, file) = table(&fake).await;
        join_all((1..4).map(|page| put_synced(&file, page, 7))).await;
        assert!(!is_inline(&client, &file, 1).await && !is_inline(&client, &file, 3).await);
        assert!(client.read("/f").await.unwrap()[PAGE..4 * PAGE] == [7; 3 * PAGE]);
    }
}

/// Near a quota, writes bypass the buffer.
#[tokio::test]
async fn a_page_that_is_written_through_gets_a_block_while_the_cluster_refuses_inline_ones() {
    let fake = Fake::start(1, 1).await;
    let (client, file) = table(&fake).await;
    for (page, is_refused) in [(1_u8, false), (2, true)] {
        let mut state = file.0.state.lock().await;
        if is_refused {
            drop(file.core().inline_writes.failed(&[], FsError::Busy.into()));
        }
        let offset = usize::from(page) * PAGE;
        file.write_through(&mut state, client.cred(), Some(offset as u64), vec![7; 4096].into())
            .await
            .unwrap();
        drop(state);
        assert_eq!(is_inline(&client, &file, page).await, !is_refused);
        assert!(client.read("/f").await.unwrap()[offset..][..4096] == [7; 4096]);
    }
}

#[tokio::test]
async fn a_journal_needs_no_block_from_its_second_life_on() {
    for writes_back in [false, true] {
        let fake = Fake::start(1, 1).await;
        let client = fake.client().await;
        let name = Name::new("journal").unwrap();
        assert!(!writes_back || client.start_write_back());
        let dir = client.mkdir("/d", 0o755).await.unwrap().inode;
        for life in 0..3 {
            let file = client.create_open_at(dir, name.clone(), OpenOptions::writing()).await.unwrap().file;
            put_synced(&file, 0, 7).await;
            assert_eq!(client.is_delegated(file.inode()), writes_back);
            assert_eq!(is_inline(&client, &file, 0).await, life > 0);
            client.unlink_at(dir, name.clone()).await.unwrap();
        }
    }
}

#[tokio::test]
async fn logged_journals_soon_get_blocks_while_the_rewrite_is_paused() {
    let fake = Fake::start(1, 1).await;
    let orders = Orders { paused: [Job::Rewrite].into_iter().collect(), ..Orders::default() };
    fake.world.apply(Op::Recovery(RecoveryStep::Order(orders))).unwrap();
    let client = fake.client().await;
    let name = Name::new("journal").unwrap();
    assert!(client.start_write_back());
    let dir = client.mkdir("/d", 0o755).await.unwrap().inode;
    let mut inline_count = 0;
    for _ in 0..50 {
        let file = client.create_open_at(dir, name.clone(), OpenOptions::writing()).await.unwrap().file;
        file.write_at(0, vec![7; 3 * PAGE].into()).await.unwrap();
        file.sync().await.unwrap();
        inline_count += usize::from(is_inline(&client, &file, 0).await);
        client.unlink_at(dir, name.clone()).await.unwrap();
    }
    assert!((1..=1 << 20).contains(&(inline_count * 3 * PAGE)), "{inline_count}");
}

/// No publish gets an answer until the end. Only a write that neither overlaps nor extends is sent beside it.
#[tokio::test]
async fn reads_and_writes_go_on_beside_a_publish_and_later_syncs_share_one() {
    for (second_page, in_flight) in [(2, 2), (1, 1), (16, 1)] {
        let fake = Fake::start(1, 1).await;
        let (client, file) = table(&fake).await;
        let before = updates(&fake);
        *fake.world.dice.lock() = Some(Box::new(|| Fault::Refuses));
        let writes = [(1, 1), (second_page, 2), (5, 3), (6, 4), (7, 5)];
        let syncs = join_all(writes.map(|(page, byte)| put_synced(&file, page, byte)));
        futures::join!(syncs, async {
            assert_eq!(file.read_at(7 * PAGE as u64, 1).await.unwrap()[0], 5);
            assert_eq!(file.0.state.lock().await.outstanding.len(), in_flight);
            *fake.world.dice.lock() = None;
        });
        assert_eq!(updates(&fake) - before, in_flight as u64 + 1);
        let found = client.read("/f").await.unwrap();
        assert!(writes[1..].iter().all(|(page, byte)| found[usize::from(*page) * PAGE] == *byte));
        assert!(file.overlay().is_empty());
    }
}

#[tokio::test]
async fn a_flush_leaves_later_writes_alone_and_forgets_the_earlier_ones() {
    let fake = Fake::start(1, 1).await;
    let (_client, file) = table(&fake).await;
    futures::join!(put_synced(&file, 9, 1), put(&file, 1, 2));
    let left = file.overlay().written().unwrap();
    assert_eq!((left.end, left.len), (2 * PAGE as u64, PAGE as u64));
}

/// A background flush often joins an fsync that waits for long, and may be the first to see the failure.
#[tokio::test]
async fn a_flush_reports_the_failure_that_a_later_one_has_taken() {
    let fake = Fake::start(1, 1).await;
    let client = fake.client_within(Duration::from_secs(1)).await;
    let file = client.open("/f", OpenOptions::writing()).await.unwrap();
    fake.data.values().for_each(|server| server.set(Fault::Full));
    put(&file, 0, 1).await;
    let mut first = Box::pin(file.flush());
    assert!(futures::poll!(&mut first).is_pending());
    file.flush().await.unwrap_err();
    fake.data.values().for_each(|server| server.set(Fault::None));
    assert_eq!(first.await.unwrap_err().fs(), Some(FsError::NoSpace));
}

/// Syncs until `holds`, and then drops the sync. Its publishes stay in flight.
async fn sync_until(file: &File, holds: impl AsyncFn() -> bool) {
    let syncing = async { while file.sync().await.is_err() {} };
    let waiting = async {
        while !holds().await {
            runtime::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        () = syncing => panic!("the sync has got an answer"),
        () = waiting => {}
    }
}

/// Writes the pages 1 and 2. The cluster applies the publish of the first, and answers neither. The writer's
/// clock shows `clock`, if that is given.
async fn leave_two_publishes_unanswered(fake: &Fake, file: &File, clock: Option<Timestamp>) {
    let write = async |page| {
        put(file, page, 7).await;
        if let Some(at) = clock {
            let written = file.overlay().written().unwrap();
            *file.0.overlay.lock() = Overlay::of(Written { at, ..written });
        }
    };
    let stored_version = || {
        let query = Query::GetAttr { inode: file.inode() };
        let reply = namespace::query(&fake.world.view(), &Cred::root(), &query).unwrap().unwrap();
        reply.attrs()[0].version
    };
    let before = stored_version();
    *fake.world.dice.lock() = Some(Box::new(|| Fault::Forgetful));
    write(1).await;
    sync_until(file, async || stored_version() != before).await;
    *fake.world.dice.lock() = Some(Box::new(|| Fault::Refuses));
    write(2).await;
    sync_until(file, async || file.0.state.lock().await.outstanding.len() == 2).await;
}

#[tokio::test]
async fn with_a_wrong_clock_two_publishes_in_doubt_are_kept_under_a_claim_and_never_lost_silently() {
    for is_claimed in [true, false] {
        let fake = Fake::start(1, 1).await;
        let (other, theirs) = table(&fake).await;
        let client = fake.client().await;
        let file = client.share(theirs.inode()).await.unwrap();
        let told = file.told();
        other.close().await;
        if is_claimed {
            file.write_coherently(client.cred(), 0, vec![0].into()).await.unwrap();
        }
        put_synced(&file, 0, 0).await;
        leave_two_publishes_unanswered(&fake, &file, None).await;
        // The cluster corrects the time of a wrong clock, so the writer does not recognize its own mtime.
        file.0.state.lock().await.sent_mtimes.fill(None);
        fake.expire_sessions();
        *fake.world.dice.lock() = None;
        while file.flush().await.is_err() {}
        let is_synced = file.flush_and_report(&told).await.is_ok();
        assert!(is_synced || !is_claimed);
        assert_eq!(client.read("/f").await.unwrap()[PAGE..3 * PAGE] == [7; 2 * PAGE], is_synced);
    }
}

#[tokio::test]
async fn an_outage_between_two_publishes_is_a_conflict_only_if_another_client_writes() {
    let behind = Some(Timestamp::from_parts(1, 0));
    for (has_rival, clock) in [(false, None), (true, None), (false, behind), (true, behind)] {
        let fake = Fake::start(1, 1).await;
        let (other, theirs) = table(&fake).await;
        let client = fake.client().await;
        let file = client.share(theirs.inode()).await.unwrap();
        other.close().await;
        put_synced(&file, 0, 0).await;
        leave_two_publishes_unanswered(&fake, &file, clock).await;
        fake.expire_sessions();
        *fake.world.dice.lock() = None;
        if has_rival {
            let rival = fake.client().await.open("/f", OpenOptions::writing()).await.unwrap();
            put(&rival, 1, 9).await;
            put_synced(&rival, 2, 9).await;
        }
        while file.flush().await.is_err() {}
        assert_eq!(client.lost_count() > 0, has_rival);
        let expected = vec![if has_rival { 9 } else { 7 }; 2 * PAGE];
        assert!(client.read("/f").await.unwrap()[PAGE..3 * PAGE] == expected[..]);
    }
}

#[tokio::test]
async fn a_stream_of_long_synced_writes_stores_blocks() {
    let fake = Fake::start(1, 1).await;
    let (client, file) = table(&fake).await;
    for (page, expected) in [(0_u8, true), (16, false), (32, false), (8, true)] {
        // Each write is shorter than a block of this cluster, so the sync chooses the route.
        for page in (page..page + 16).step_by(4) {
            file.write_at(u64::from(page) * PAGE as u64, vec![7; 4 * PAGE].into()).await.unwrap();
            file.sync().await.unwrap();
        }
        assert_eq!(is_inline(&client, &file, page + 15).await, expected, "from page {page}");
    }
}
