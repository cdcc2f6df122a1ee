//! Sets the modification time of a file that has unpublished writes. One update publishes the writes and sets
//! the time.
//!
//! Programs that unpack archives write a file and then set its time. Holds: the writes and the time are
//! durable and visible on return, as after two separate updates.

use crate::types::{Attr, Cred, Extent, Publish, RangeClaim, Timestamp};

use super::File;
use super::unpublished::FileState;
use crate::ClientError;

impl File {
    /// A publish with the time that was set, or else with that of the last write. An append is published
    /// within its call, and gets the time of its command. So do uncharged writes: with a time of their own,
    /// they would be given reserved room.
    pub(super) fn stamped(&self, state: &FileState, extents: Vec<Extent>, append: bool) -> Publish {
        let publish = Publish { inode: self.inode(), extents, grow_to: None, append, mtime: state.mtime };
        match self.overlay().written_at() {
            Some(at) if state.mtime.is_none() && !append && !state.has_uncharged() => publish.written(at),
            _ => publish,
        }
    }

    /// Flushes with `mtime` as the modification time and returns the attributes. Returns `None` if there were
    /// no writes to publish, the writes were lost, other clients write too, or `cred` is neither the owner
    /// nor root; the caller must then set the time itself.
    ///
    /// # Errors
    /// Those of [`File::flush`]. The bytes are kept for the next flush. That flush also sets `mtime`, unless
    /// the file is written again before it.
    #[macros::boxed]
    #[macros::internal]
    pub async fn flush_stamped(&self, cred: &Cred, mtime: Timestamp) -> Result<Option<Attr>, ClientError> {
        // The cluster checks no owner for a publish. Another client's chown first recalls the writes.
        let uid = self.core().connection.tokens.mapped(cred).uid;
        if uid != 0 && (self.overlay().is_empty() || self.attr().await?.uid != uid) {
            return Ok(None);
        }
        let mut state = self.0.state.lock().await;
        // An update in flight cannot carry the new time, so wait for its answer first. That update may
        // publish all remaining writes.
        self.settle_earlier(&mut state).await?;
        if state.is_published() || !self.reserve(&state, &RangeClaim::WHOLE) {
            return Ok(None);
        }
        // Keep the time in the state: if the caller is dropped at an await, the next flush of these bytes
        // still sets it.
        state.mtime = Some(mtime);
        let last_loss = self.last_loss();
        self.flush_locked(&mut state).await?;
        state.mtime = None;
        drop(state);
        if self.last_loss() > last_loss {
            return Ok(None);
        }
        self.attr().await.map(Some)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use std::time::Duration;

    use super::*;
    use crate::OpenOptions;
    use crate::testing::{Fake, Fault};

    #[tokio::test]
    async fn written_bytes_are_published_with_the_time_that_was_set() {
        let fake = Fake::start(1, 0).await;
        let client = fake.client().await;
        let file = client.open("/a", OpenOptions::writing()).await.unwrap();
        let time = Timestamp::from_parts(12, 34);
        assert_eq!(file.flush_stamped(&Cred::root(), time).await.unwrap(), None, "nothing was written");
        let updates = || fake.world.update_count.load(Ordering::Relaxed);
        let before = updates();
        file.write_at(0, "text".into()).await.unwrap();
        let stranger = Cred { uid: 7, gid: 7, groups: Vec::new() };
        assert_eq!(file.flush_stamped(&stranger, time).await.unwrap(), None);
        let attr = file.flush_stamped(&Cred::root(), time).await.unwrap().unwrap();
        assert_eq!((attr.size, attr.mtime, updates() - before), (4, time, 1));
        file.write_at(4, "more".into()).await.unwrap();
        file.flush().await.unwrap();
        let attr = file.attr().await.unwrap();
        assert_eq!(attr.size, 8);
        assert_ne!(attr.mtime, time, "more was written since");
        file.close().await.unwrap();
        client.close().await;
    }

    /// An earlier flush has already sent the publish, without the new time. So `flush_stamped` must report
    /// that the time is not set yet.
    #[tokio::test]
    async fn an_earlier_publish_does_not_count_as_setting_the_time() {
        let fake = Fake::start(1, 0).await;
        let client = fake.client_within(Duration::from_secs(2)).await;
        let file = client.open("/a", OpenOptions::writing()).await.unwrap();
        file.write_at(0, "text".into()).await.unwrap();
        fake.meta[0].set(Fault::Silent);
        std::assert_matches!(file.flush().await, Err(ClientError::Unsettled { .. }));
        fake.meta[0].set(Fault::None);
        let time = Timestamp::from_parts(12, 34);
        let stamped = loop {
            if let Ok(stamped) = file.flush_stamped(&Cred::root(), time).await {
                break stamped;
            }
        };
        assert_eq!(stamped, None, "the time is still to be set");
        assert_eq!(file.attr().await.unwrap().size, 4);
    }
}
