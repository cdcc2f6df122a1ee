//! Metadata that lacks only the last second raises no alarm, and hands out the ids of that second again.
//! The blocks of that second survive, and are read when the newer state is back.

use bytes::Bytes;
use tempfile::TempDir;

use crate::testing::{Caller, Fake, block, config};
use crate::types::BlockRef;
use crate::{DataServer, catch_up, hand_over, reclaim};

/// The block of the last second.
fn newer() -> (BlockRef, Bytes) {
    block(1, 1000)
}

/// The block to which the older state gives the same id.
fn reused() -> (BlockRef, Bytes) {
    block(1, 500)
}

struct Story {
    fake: Fake,
    server: DataServer,
    place: TempDir,
}

impl Story {
    /// A server has the only replica of the newer block. The older state knows only a session with its id.
    async fn begin() -> Self {
        let story = Self::start().await;
        story.write().await;
        story
    }

    async fn start() -> Self {
        let place = tempfile::tempdir().unwrap();
        let fake = Fake::start(0xc1).await;
        let server = DataServer::start_plain(config(101, place.path(), &[&fake.address])).await.unwrap();
        server.caught_up().await;
        Self { fake, server, place }
    }

    async fn write(&self) {
        self.fake.namespace.lock().pending.insert(newer().0.id);
        Caller::new(&self.server).put(newer().0, &newer().1).await.unwrap();
    }

    /// Puts the id into the reclaim queue.
    fn free(&self) {
        let mut namespace = self.fake.namespace.lock();
        namespace.pending.clear();
        namespace.queue.insert(reused().0.id);
    }

    async fn newer_state_returns(self) {
        let (block, bytes) = newer();
        let core = self.server.core();
        assert!(!core.went_back());
        assert_ne!(core.store.stat(block.id).ok(), Some(block.into()), "the block is still in place");
        // A worker that still acts on the older state ends with the restart.
        let config = self.server.config();
        self.server.stop().await;
        self.fake.namespace.lock().queue.clear();
        self.fake.namespace.lock().is_elsewhere = false;
        self.fake.refer(block);
        let server = DataServer::start_plain(config).await.unwrap();
        server.caught_up().await;
        catch_up::pass(server.core()).await.unwrap();
        assert_eq!(Caller::new(&server).get(block, 0, block.len).await.unwrap(), bytes);
        server.stop().await;
        self.fake.tasks.stop().await;
    }
}

#[tokio::test]
async fn the_older_state_does_not_know_the_session() {
    let story = Story::begin().await;
    story.fake.namespace.lock().pending.clear();
    reclaim::sweep(story.server.core()).await.unwrap();
    story.newer_state_returns().await;
}

#[tokio::test]
async fn the_id_is_written_again_after_a_restart() {
    let mut story = Story::begin().await;
    let config = story.server.config();
    story.server.stop().await;
    story.server = DataServer::start_plain(config).await.unwrap();
    story.server.caught_up().await;
    Caller::new(&story.server).put(reused().0, &reused().1).await.unwrap();
    story.newer_state_returns().await;
}

#[tokio::test]
async fn a_refused_writer_abandons_the_id() {
    let story = Story::begin().await;
    Caller::new(&story.server).put(reused().0, &reused().1).await.unwrap_err();
    story.free();
    reclaim::queue(story.server.core()).await.unwrap();
    story.newer_state_returns().await;
}

#[tokio::test]
async fn the_id_is_used_and_freed_without_a_server_that_stays_up() {
    let mut story = Story::start().await;
    // No signature is made while the high-water mark is locked.
    let high_water = story.server.core().high_water.lock().await;
    story.write().await;
    story.fake.restart().await;
    drop(high_water);
    while !story.server.core().unsigned.lock().is_empty() {
        story.fake.heartbeat().await;
    }
    story.fake.heartbeat().await;
    story.free();
    reclaim::queue(story.server.core()).await.unwrap();
    story.newer_state_returns().await;
}

#[tokio::test]
async fn a_block_that_is_freed_without_an_interruption_is_deleted() {
    let story = Story::start().await;
    story.write().await;
    story.free();
    reclaim::queue(story.server.core()).await.unwrap();
    let store = &story.server.core().store;
    assert_eq!((store.block_count(), store.quarantined_count()), (0, 0));
}

#[tokio::test]
async fn the_id_is_published_in_another_group() {
    let mut story = Story::begin().await;
    let other =
        DataServer::start_plain(config(102, story.place.path(), &[&story.fake.address])).await.unwrap();
    while story.server.core().map().data.len() < 2 {
        story.fake.heartbeat().await;
    }
    Caller::new(&other).put(reused().0, &reused().1).await.unwrap();
    story.fake.namespace.lock().is_elsewhere = true;
    story.fake.refer(reused().0);
    hand_over::pass(story.server.core()).await.unwrap();
    other.stop().await;
    story.newer_state_returns().await;
}

#[tokio::test]
async fn the_id_is_freed_in_another_group() {
    let story = Story::begin().await;
    story.fake.namespace.lock().is_elsewhere = true;
    story.free();
    hand_over::pass(story.server.core()).await.unwrap();
    story.newer_state_returns().await;
}

#[tokio::test]
async fn the_id_is_used_and_freed_while_the_server_is_away() {
    let mut story = Story::begin().await;
    let (older, bytes) = block(0, 100);
    story.fake.refer(older);
    Caller::new(&story.server).put(older, &bytes).await.unwrap();
    let config = story.server.config();
    story.server.stop().await;
    story.fake.namespace.lock().pending.clear();
    story.fake.namespace.lock().queue.insert(reused().0.id);
    story.server = DataServer::start_plain(config).await.unwrap();
    story.server.caught_up().await;
    let core = story.server.core();
    reclaim::queue(core).await.unwrap();
    assert!(!core.disputed.lock().contains(&older.id), "the namespace has confirmed this block");
    story.newer_state_returns().await;
}
