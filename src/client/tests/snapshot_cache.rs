//! A mount's repeated questions about a snapshot cost no request, and their answers hide no change.

use super::*;
use crate::backup::{SnapshotReader, SnapshotView};
use crate::namespace::Op;
use crate::types::snapshots::{Period, SnapshotStep, Which};
use crate::types::{
    BlockId, BlockRef, Copied, Cred, Extent, ExtentSource, InodeId, Query, QueryReply, SwapPiece,
};

/// Rounds after which a test gives up waiting for a lease or a schedule.
const ROUNDS_MAX: u32 = 1000;
const ROUND_PAUSE: Duration = Duration::from_millis(20);

/// Reads `.snapshot/s/f` of `dir` with the questions of a mount. `None` if there is no such snapshot.
async fn read(client: &Client, dir: InodeId) -> Option<Vec<u8>> {
    let is_covered = client.is_in_a_snapshot(dir).await.unwrap();
    let snapshot = client.snapshots_showing(dir, Some("s")).await.unwrap().pop();
    assert_eq!(is_covered, snapshot.is_some());
    let view = client.cached_view_of(snapshot?.number);
    view.seen(dir).await.unwrap();
    assert!(view.child(dir, &name("missing")).await.unwrap().is_none());
    let file = view.child(dir, &name("f")).await.unwrap().unwrap().attr.inode;
    Some(SnapshotReader::new(view, file).read(0, 100).await.unwrap().concat())
}

fn request_count(fake: &Fake) -> u64 {
    fake.world.past_count.load(Ordering::Relaxed)
}

/// Reads until a read costs no request. Each read must find `wanted`.
async fn warm(fake: &Fake, client: &Client, dir: InodeId, wanted: Option<&str>) {
    for _ in 0..ROUNDS_MAX {
        let before = request_count(fake);
        assert_eq!(Box::pin(read(client, dir)).await.as_deref(), wanted.map(str::as_bytes));
        if request_count(fake) == before {
            return;
        }
        runtime::sleep(ROUND_PAUSE).await;
    }
    panic!("each read costs requests");
}

/// Makes `/d`, which only root may enter, with the file `f`.
async fn private_dir(client: &Client) -> InodeId {
    client.mkdir("/d", 0o700).await.unwrap();
    client.write("/d/f", "one").await.unwrap();
    client.stat("/d").await.unwrap().inode
}

#[tokio::test]
async fn a_warm_snapshot_costs_no_request_and_is_removed_or_replaced_at_once() {
    let fake = Fake::start(3, 0).await;
    let reader = fake.client().await;
    let other = fake.client().await;
    let dir = Box::pin(private_dir(&other)).await;
    warm(&fake, &reader, dir, None).await;
    let first = Box::pin(other.create_snapshot("/d", "s")).await.unwrap();
    warm(&fake, &reader, dir, Some("one")).await;

    let stranger = reader.with_cred(Cred { uid: 7, gid: 7, groups: Vec::new() });
    let refusal = stranger.cached_view_of(first.number).child(dir, &name("f")).await.unwrap_err();
    assert_eq!(refusal.fs(), Some(FsError::Denied));

    other.write("/d/f", "two").await.unwrap();
    other.remove_snapshot(&first).await.unwrap();
    let second = Box::pin(other.create_snapshot("/d", "s")).await.unwrap();
    warm(&fake, &reader, dir, Some("two")).await;
    let gone = reader.cached_view_of(first.number).seen(dir).await.unwrap_err();
    assert_eq!(gone.fs(), Some(FsError::Stale));

    // The reader's own update must end its lease too.
    reader.force_remove_snapshot(&second).await.unwrap();
    warm(&fake, &reader, dir, None).await;
}

/// A new leader knows no lease of the old one, so it recalls nothing.
#[tokio::test]
async fn a_change_of_leader_hides_no_new_or_removed_snapshot() {
    let fake = Fake::start(3, 0).await;
    let reader = fake.client().await;
    let other = fake.client().await;
    let dir = Box::pin(private_dir(&other)).await;
    fake.elect(NodeId(1)).await;
    warm(&fake, &reader, dir, None).await;

    fake.elect(NodeId(2)).await;
    let snapshot = Box::pin(other.create_snapshot("/d", "s")).await.unwrap();
    warm(&fake, &reader, dir, Some("one")).await;

    fake.elect(NodeId(3)).await;
    other.remove_snapshot(&snapshot).await.unwrap();
    warm(&fake, &reader, dir, None).await;
    let gone = reader.cached_view_of(snapshot.number).seen(dir).await.unwrap_err();
    assert_eq!(gone.fs(), Some(FsError::Stale));
}

/// Reads a whole file until that costs no request. Returns the requests of all these reads.
async fn warm_file(fake: &Fake, view: &SnapshotView, file: InodeId, wanted: &[u8]) -> u64 {
    let first = request_count(fake);
    for _ in 0..ROUNDS_MAX {
        let before = request_count(fake);
        assert_eq!(view.read(file, 0, 1 << 20).await.unwrap().concat(), wanted);
        if request_count(fake) == before {
            return before - first;
        }
        runtime::sleep(ROUND_PAUSE).await;
    }
    panic!("each read costs requests");
}

/// Moves an extent that only the snapshot `number` has into a new block, and deletes the old block.
fn rewrite(fake: &Fake, number: u32, inode: InodeId, extent: &Extent) {
    let ExtentSource::Block { block: old, block_offset } = extent.source else { return };
    let block = BlockRef { id: BlockId { index: old.id.index + 1000, ..old.id }, ..old };
    let was = Copied::Block(old.id, block_offset);
    let piece =
        SwapPiece { inode, clone_count: 0, offset: extent.offset, len: extent.len, was, block_offset };
    fake.world.apply(Op::Snapshots(SnapshotStep::Swap { block, pieces: vec![(number, piece)] })).unwrap();
    for server in fake.data.values() {
        let mut blocks = server.blocks.lock();
        let bytes = blocks.remove(&old.id).unwrap();
        blocks.insert(block.id, bytes);
    }
}

#[tokio::test]
async fn cached_extents_that_were_rewritten_are_fetched_again() {
    let fake = Fake::start(1, 1).await;
    let reader = fake.client().await;
    let other = fake.client().await;
    let bytes = pattern(200_000, 1);
    Box::pin(other.write("/f", &bytes)).await.unwrap();
    let number = Box::pin(other.create_snapshot("/", "s")).await.unwrap().number;
    let live = Box::pin(other.open("/f", OpenOptions::writing())).await.unwrap();
    Box::pin(live.truncate(0)).await.unwrap();
    let inode = live.inode();
    let view = reader.cached_view_of(number);
    warm_file(&fake, &view, inode, &bytes).await;

    let query = Query::Extents { inode, offset: 0, len: 1 << 20, limit: 100 };
    let QueryReply::Extents { extents, .. } = other.query_at(number, query).await.unwrap() else {
        panic!("the answer has no extents")
    };
    for extent in &extents {
        rewrite(&fake, number, inode, extent);
    }
    assert!(warm_file(&fake, &view, inode, &bytes).await > 0);
}

#[tokio::test]
async fn a_scheduled_snapshot_is_seen_at_once() {
    let fake = Fake::start(1, 0).await;
    let reader = fake.client().await;
    let other = fake.client().await;
    let dir = Box::pin(private_dir(&other)).await;
    let periods = [Period::new(Duration::from_secs(1), 100)];
    Box::pin(other.set_snapshot_schedule("/d", &periods)).await.unwrap();
    for _ in 0..ROUNDS_MAX {
        let taken = other.list_snapshots(Which::Of(dir), None).await.unwrap().len();
        assert!(reader.snapshots_showing(dir, None).await.unwrap().len() >= taken);
        if taken >= 3 {
            return;
        }
        runtime::sleep(ROUND_PAUSE).await;
    }
    panic!("the schedule takes no snapshots");
}
