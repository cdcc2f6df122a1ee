//! Reads parts of blocks through the caches: first the memory, then the local disk, then the data servers.
//!
//! Holds: a failed read is only `None`. The caller then reads past the caches, and gets the reason.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};

use super::budget;
use super::sector_cache::Keep;
use super::transfers::Transfers;
use crate::runtime;
use crate::types::{BlockRef, SECTOR_LEN};

/// Parts of a block come in one request if at most this many bytes lie between them.
const GAP_MAX: u32 = 2 * SECTOR_LEN;
/// Requests for small files that run at a time: a quarter of what one connection takes.
const AT_A_TIME: usize = 16;
/// Longest wait of a reader for the contents of other files.
const PATIENCE: Duration = Duration::from_secs(1);

impl Transfers {
    /// Reads `len` bytes of a block. What the memory lacks is fetched in whole units, and kept.
    pub(crate) async fn read_cached(
        &self,
        block: &BlockRef,
        from: u32,
        len: u32,
        unit: u32,
    ) -> Option<Vec<Bytes>> {
        let (mut found, rest) = self.sectors.get(block, from, from + len, unit);
        if rest < from + len {
            found.push(Box::pin(self.fetch(block, rest, from + len - rest, unit, Keep::Always)).await?);
        }
        Some(found)
    }

    /// As [`Transfers::read_cached`], for bytes that the memory lacks.
    pub(crate) async fn fetch(
        &self,
        block: &BlockRef,
        from: u32,
        len: u32,
        unit: u32,
        keep: Keep,
    ) -> Option<Bytes> {
        let local = self.local.get();
        let unit = if local.is_some() { SECTOR_LEN } else { unit };
        let (start, end) = (from - from % unit, (from + len).next_multiple_of(unit).min(block.len));
        let bytes = if let Some(local) = local
            && let Some(bytes) = local.get(*block, start, end).await
        {
            bytes
        } else {
            let bytes = self
                .read_block(block, start, end.checked_sub(start)?, self.connection.deadline())
                .await
                .ok()?;
            if let Some(local) = local {
                local.put(*block, start, bytes.clone()).await;
            }
            bytes
        };
        self.sectors.put(block, start, unit, &bytes, keep);
        (from + len <= end).then(|| bytes.slice((from - start) as usize..(from + len - start) as usize))
    }

    /// Brings parts of blocks (offset and length) into the caches, as far as the read-ahead budget allows.
    pub(crate) async fn fetch_together(self: &Arc<Self>, parts: Vec<(BlockRef, u32, u32)>) {
        let with_room =
            |part: (BlockRef, u32, u32)| Some((part, budget::try_take(&self.ahead, part.2 as usize)?));
        let (parts, transfers) =
            (Vec::from_iter(joined(parts).into_iter().filter_map(with_room)), self.clone());
        let fetching =
            stream::iter(parts).for_each_concurrent(AT_A_TIME, move |((block, from, len), room)| {
                let transfers = transfers.clone();
                async move {
                    transfers.fetch(&block, from, len, SECTOR_LEN, Keep::Always).await;
                    drop(room);
                }
            });
        let mut task = {
            let _home = self.connection.home.enter();
            runtime::spawn("client-read-ahead", fetching)
        };
        if runtime::timeout(PATIENCE, &mut task).await.is_err() {
            // The task ends by itself, because each fetch has a deadline.
            task.detach();
        }
    }
}

/// Joins the parts that lie near each other in a block.
fn joined(mut parts: Vec<(BlockRef, u32, u32)>) -> Vec<(BlockRef, u32, u32)> {
    parts.sort_unstable_by_key(|(block, from, _)| (block.id, *from));
    parts.dedup_by(|(block, from, len), (earlier, start, joined_len)| {
        let is_near = block == earlier && *from <= *start + *joined_len + GAP_MAX;
        if is_near {
            *joined_len = (*joined_len).max(*from + *len - *start);
        }
        is_near
    });
    parts
}
