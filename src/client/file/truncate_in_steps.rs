//! Truncates a file in steps if it has very many extents. Examples are a log of millions of lines, and a disk
//! image that was written at random offsets.
//!
//! One command that frees all extents would occupy every metadata server and block all other updates. The
//! functions that truncate a file call this module first. Holds: a truncate that fails half way has removed
//! only bytes beyond the requested size.
//! Not here: the last step, which the caller sends as for any other file; the steps for an open file, which
//! are sent in order with its other updates (`file`).

use crate::types::{InodeId, Query, QueryReply, SetAttr, SetAttrs, Update};

use crate::{Client, ClientError};

/// If the extents of a file cover fewer bytes than this, the file has too few extents to need steps. A caller
/// may then skip [`Client::shorten`] and save its query.
pub const SHORTEN_MIN: u64 = 4 << 20;

impl Client {
    /// Truncates a file towards `size` in steps, until one command can do the rest. Most files need no step;
    /// finding that out costs one query.
    ///
    /// # Errors
    /// Those of `truncate(2)`.
    #[macros::boxed]
    #[macros::internal]
    pub async fn shorten(&self, inode: InodeId, size: u64, by_handle: bool) -> Result<(), ClientError> {
        for size in self.steps_to(inode, size).await? {
            if self.is_longer(inode, size).await? {
                let set = SetAttr { size: Some(size), ..SetAttr::default() };
                self.core.update(&self.cred, Update::SetAttrs(SetAttrs { inode, set, by_handle })).await?;
            }
        }
        Ok(())
    }

    /// True if the file is longer than `size`. Each step checks this before it sets the size. Another client
    /// may have truncated and rewritten the file meanwhile. If the file is now shorter than `size`, the step
    /// would make it longer.
    pub(super) async fn is_longer(&self, inode: InodeId, size: u64) -> Result<bool, ClientError> {
        Ok(self.getattr(inode).await?.size > size)
    }

    /// The sizes of the steps on the way to `size`, the largest first; none for most files.
    pub(super) async fn steps_to(&self, inode: InodeId, size: u64) -> Result<Vec<u64>, ClientError> {
        let mut steps = Vec::new();
        let mut from = size;
        loop {
            match self.core.query(&self.cred, Query::Cuts { inode, size: from }).await {
                Ok(QueryReply::Cuts { sizes, end }) => {
                    steps.extend_from_slice(&sizes);
                    match sizes.last() {
                        Some(last) if !end => from = *last,
                        _ => break,
                    }
                }
                Ok(other) => return Err(ClientError::Protocol(format!("{other:?} to Cuts"))),
                Err(error) => {
                    // Go on without steps. The truncate itself reports the cause, if that lasts.
                    logs::debug!(%error, inode = inode.0, "cannot plan steps: the file is truncated in one step");
                    return Ok(Vec::new());
                }
            }
        }
        steps.reverse();
        Ok(steps)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use bytes::Bytes;

    use super::*;
    use crate::PutOptions;
    use crate::testing::Fake;
    use crate::types::{Extent, ExtentSource, Lock, LockKind, LockOwner, LockRange, Publish};

    /// A file of `count` extents.
    async fn log(client: &Client, count: u64) -> InodeId {
        let inode = client.put(&b""[..], "/log", PutOptions::default()).await.unwrap().inode;
        let extent = |at: u64| Extent {
            // A hole between any two extents keeps them separate.
            offset: 2 * at,
            len: 1,
            source: ExtentSource::Inline(Bytes::from_static(b"x")),
        };
        for from in (0..count).step_by(4096) {
            let extents = (from..count.min(from + 4096)).map(extent).collect();
            let publish = Publish { inode, extents, grow_to: None, append: false, mtime: None };
            client.core.update(client.cred(), Update::Publish(publish)).await.unwrap();
        }
        inode
    }

    /// A file with many extents is truncated in steps, so that other calls are answered in between.
    #[tokio::test]
    async fn a_file_of_many_extents_is_cut_in_steps() {
        let fake = Fake::start(1, 0).await;
        let client = fake.client().await;
        let steps = 20;
        let inode = log(&client, steps * Query::CUT_EXTENTS as u64 + 7).await;
        let updates = || fake.world.update_count.load(Ordering::Relaxed);
        let before = updates();
        let set = |size| SetAttr { size: Some(size), ..SetAttr::default() };
        let attr = client.setattr_at(inode, set(9), true).await.unwrap();
        assert_eq!((attr.size, attr.used), (9, 5));
        assert_eq!(updates() - before, steps + 1, "the steps, and the truncate itself");
        let before = updates();
        client.setattr_at(inode, set(0), true).await.unwrap();
        assert_eq!(updates() - before, 1);
        client.close().await;
        assert_eq!(fake.violations(), Vec::<String>::new());
    }

    /// No step is sent after the caller's lock was lost: it could cut off what the next holder of the lock
    /// has written.
    #[tokio::test]
    async fn no_step_is_sent_after_the_lock_was_lost() {
        let fake = Fake::start(1, 0).await;
        let client = fake.client().await;
        let inode = log(&client, Query::CUT_EXTENTS as u64 + 7).await;
        let before = client.getattr(inode).await.unwrap();
        assert_eq!(client.steps_to(inode, 0).await.unwrap().len(), 1);
        let file = client.share(inode).await.unwrap();
        let owner = LockOwner { kind: LockKind::Flock, id: 1 };
        let lock = Lock { inode, owner, pid: 1, range: LockRange::WHOLE, write: true, wait: false };
        client.lock(lock).await.unwrap();
        let holder = file.on_lock(Some(file.locks_lost()));
        fake.expire_sessions();
        for _ in 0..2 {
            std::assert_matches!(holder.truncate(0).await, Err(ClientError::SessionExpired { .. }));
        }
        assert_eq!(client.getattr(inode).await.unwrap(), before);
    }
}
