//! Backpressure for writers: bounds the time that the unpublished blocks of a file need, and their memory. A
//! mount's files keep copies of these blocks, so that they can store them again if the session ends.
//!
//! Holds: a copy is freed only by the answer to its publish, or by a reported loss. So a writer publishes as
//! it goes, and while the memory is full it waits or fails.
//! Not here: storing the copies again (`after_outage`).

use std::time::Duration;

use futures::{StreamExt, stream};

use super::File;
use super::unpublished::FileState;
use crate::blocks::budget::SHORT_TRANSFER_LEN;
use crate::runtime;
use crate::types::Update;
use crate::{Client, ClientError};

/// Pause between two looks of a writer that waits for the memory of other files.
const LOOK_PERIOD: Duration = Duration::from_millis(2);
/// Maximum number of files that are flushed at a time to free memory.
const AT_A_TIME: usize = 64;
/// Stored bytes that a file keeps before it begins a publish, or half of `dirty_max` or the bytes of one
/// horizon if that is less. The publish frees their buffers for the next blocks, and costs far less than new
/// memory would.
const STORED_MAX: u64 = 16 << 20;
/// Files with few unpublished bytes may exceed the memory by one of so many parts of `dirty_max`.
const RESERVE_PARTS: usize = 4;

impl File {
    /// Begins to publish the stored blocks once they exceed [`STORED_MAX`]. Waits for no server, so that a
    /// long stream keeps its pace. The next flush repeats whatever fails here, and reports the error.
    pub(super) async fn publish_early(&self, state: &mut FileState) {
        if state.outstanding.iter().any(|sent| !sent.job.has_ended())
            || self.settle_earlier(state).await.is_err()
        {
            return;
        }
        for pending in state.pending.iter_mut().take_while(|pending| pending.has_ended()) {
            if let Err(error) = pending.finish(&self.core().transfers.failed).await {
                logs::debug!(inode = self.inode().0, %error, "cannot store a block yet");
            }
        }
        let enough = STORED_MAX.min(self.core().connection.options.dirty_max as u64 / 2);
        let enough = state.backlog.timely_len().map_or(enough, |len| len.min(enough));
        if state.stored_len() > enough && !self.session().is_gone() {
            let (extents, pending_count) = state.next_publish();
            let publish = self.stamped(state, extents, false);
            self.begin_update(state, Update::Publish(publish), pending_count);
        }
    }

    /// Waits until the file may take more bytes. If its session ends meanwhile, it goes on in the next one.
    pub(super) async fn make_room(&self, state: &mut FileState) -> Result<(), ClientError> {
        if !state.pending.is_empty() && state.backlog.is_long() {
            Box::pin(self.wait_for_link(state)).await?;
        }
        while let Err(error) = self.wait_for_oldest_blocks(state).await {
            if !self.0.shared || !self.session().is_gone() {
                return Err(error);
            }
            self.alive(state).await?;
        }
        if self.0.shared && self.lacks_memory(state) {
            Box::pin(self.wait_for_memory(state)).await?;
        }
        Ok(())
    }

    /// Returns when most bytes of the file have been sent. Meanwhile it publishes the blocks that become
    /// durable, so that a file which waits for its turn keeps little memory.
    async fn wait_for_link(&self, state: &mut FileState) -> Result<(), ClientError> {
        let backlog = state.backlog.clone();
        if !self.0.shared {
            backlog.until_short().await;
            return Ok(());
        }
        loop {
            let answer = state.outstanding.back().map(|sent| sent.job.end());
            let is_answer = answer.is_some();
            let Some(next) = answer.or_else(|| state.running_upload()) else { return Ok(()) };
            // Both branches only wait.
            tokio::select! {
                biased;
                () = backlog.until_short() => return Ok(()),
                () = next.reached() => {}
            }
            if is_answer {
                self.settle_earlier(state).await?;
            } else {
                self.publish_early(state).await;
            }
        }
    }

    /// True if the files of the client keep so much that this one must wait.
    fn lacks_memory(&self, state: &FileState) -> bool {
        let transfers = &self.core().transfers;
        let reserve_len = self.core().connection.options.dirty_max / RESERVE_PARTS;
        transfers.keeps_too_much(0)
            && (transfers.keeps_too_much(reserve_len) || state.written_len() >= SHORT_TRANSFER_LEN as u64)
    }

    /// Returns when the client may keep another block. Publishes this file's blocks, or else waits for those
    /// of other files as long as they advance.
    async fn wait_for_memory(&self, state: &mut FileState) -> Result<(), ClientError> {
        let transfers = &self.core().transfers;
        let began = runtime::now();
        self.settle_earlier(state).await?;
        if self.lacks_memory(state) && !state.pending.is_empty() {
            self.flush_locked(state).await?;
        }
        let mut kept = transfers.kept.len();
        let mut deadline = self.core().deadline();
        while self.lacks_memory(state) {
            if runtime::now() >= deadline {
                let last = "the memory is full of earlier writes that are not stored yet".into();
                return Err(ClientError::NotDurable { after: began.elapsed(), last });
            }
            transfers.memory_wanted.notify_one();
            runtime::sleep(LOOK_PERIOD).await;
            if std::mem::replace(&mut kept, transfers.kept.len()) > kept || transfers.data.is_moving() {
                deadline = self.core().deadline();
            }
        }
        // The session may have ended during the wait.
        self.writable(state).await
    }

    /// Flushes, unless the file keeps no block or is in use. A running write frees the memory itself.
    #[macros::boxed]
    async fn flush_if_idle(self) {
        let is_idle = self.0.state.try_lock().is_ok_and(|state| !state.pending.is_empty());
        if is_idle && let Err(error) = self.flush().await {
            logs::debug!(inode = self.inode().0, %error, "cannot free the memory of a file yet");
        }
    }
}

impl Client {
    /// Publishes the blocks of idle `files` whenever a writer waits for their memory. Never returns.
    #[macros::internal]
    pub async fn free_memory(&self, files: impl Fn() -> Vec<File>) {
        loop {
            self.core.transfers.memory_wanted.notified().await;
            stream::iter(files()).for_each_concurrent(AT_A_TIME, File::flush_if_idle).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::ClientOptions;
    use crate::testing::{Fake, Fault};

    const BLOCK_LEN: usize = 64 << 10;
    const KEPT_MAX: usize = 6 * BLOCK_LEN;

    async fn connect(fake: &Fake, call_timeout: Duration) -> Client {
        let memory_max = KEPT_MAX / 2;
        let dirty_max = KEPT_MAX / 2;
        fake.connect(ClientOptions { memory_max, dirty_max, call_timeout, ..ClientOptions::default() }).await
    }

    async fn create(client: &Client, path: &str) -> File {
        client.write(path, b"").await.unwrap();
        client.share(client.stat(path).await.unwrap().inode).await.unwrap()
    }

    #[tokio::test]
    async fn a_long_stream_is_published_as_it_goes_and_outlives_its_sessions() {
        let fake = Fake::start(1, 3).await;
        let client = connect(&fake, Duration::from_secs(20)).await;
        let file = create(&client, "/f").await;
        let data = Bytes::from_iter((1..=40).flat_map(|byte| [byte; BLOCK_LEN]));
        for (index, part) in data.chunks(BLOCK_LEN).enumerate() {
            if index % 13 == 5 {
                fake.expire_sessions();
            }
            file.write_at((index * BLOCK_LEN) as u64, data.slice_ref(part)).await.unwrap();
            assert!(client.core.transfers.kept.len() <= KEPT_MAX + BLOCK_LEN);
        }
        file.flush().await.unwrap();
        assert!(client.read("/f").await.unwrap() == data);
        assert_eq!((client.lost_count(), client.core.transfers.kept.len()), (0, 0));
    }

    #[tokio::test]
    async fn while_the_memory_is_full_a_writer_fails_or_waits_for_idle_files() {
        let fake = Fake::start(1, 3).await;
        let client = connect(&fake, Duration::from_secs(2)).await;
        let idle = create(&client, "/idle").await;
        let busy = create(&client, "/busy").await;
        fake.data.values().for_each(|server| server.set(Fault::Refuses));
        let data = Bytes::from(vec![7; KEPT_MAX + BLOCK_LEN]);
        idle.write_at(0, data.clone()).await.unwrap();
        std::assert_matches!(busy.write_at(0, "text".into()).await, Err(ClientError::NotDurable { .. }));
        assert!(busy.overlay().is_empty(), "the failed write has left nothing");

        fake.data.values().for_each(|server| server.set(Fault::None));
        tokio::select! {
            () = client.free_memory(|| vec![idle.clone(), busy.clone()]) => unreachable!(),
            written = busy.write_at(0, "text".into()) => written.unwrap(),
        }
        assert!(client.read("/idle").await.unwrap() == data);
    }
}
