//! Reads a range of a block at the pace that the client allows: in parts, each when the throttle lets it pass
//! and its consumer has its turn on the link.
//!
//! `cached` calls [`Transfers::download`]. Holds: without a throttle and without rivals, a range is one
//! request. No wait in this file counts against the deadline.
//! Not here: the choice of the replica, and hedging (`download`).

use std::ops::Range;

use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};

use super::data_servers::Urgency;
use super::fetches::Unread;
use super::link_share::{LOOK_PERIOD, LinkBounds, SharedTransfer};
use super::transfers::Transfers;
use crate::net::Lane;
use crate::runtime::{self, Instant};
use crate::types::limits::Cost;
use crate::types::{BLOCK_LEN_MAX, BlockRef, Checksum};

/// The parts of a throttled read that may be on their way at a time. More than one hides the round trip.
const THROTTLED_PARTS_MAX: usize = 4;
/// Between rivals, a window holds at least this many parts for every three data servers, to keep them busy.
const PARTS_IN_WINDOW: u64 = 8;
/// A shorter part would be a short read, and cost a disk more than it saves.
const PART_LEN_MIN: u32 = 256 << 10;
/// The shortest window between users, for every three data servers.
const WINDOW_MIN: u64 = 4 * PART_LEN_MIN as u64;

/// What the parts of one read have in common.
#[derive(Clone, Copy)]
struct PacedRead<'a> {
    block: &'a BlockRef,
    urgency: Urgency,
    /// `None` for a short read.
    shared: Option<&'a SharedTransfer<'a>>,
    began: Instant,
    deadline: Instant,
}

impl Transfers {
    /// As [`Transfers::download`], for a caller that waits.
    pub(crate) async fn read_block(
        &self,
        block: &BlockRef,
        offset: u32,
        len: u32,
        deadline: Instant,
    ) -> Result<Bytes, Unread> {
        self.download(block, offset, len, Urgency::Now, deadline).await
    }

    /// Reads `len` bytes of a block from `offset` on.
    ///
    /// # Errors
    /// Those of [`Transfers::read_range`].
    pub(super) async fn download(
        &self,
        block: &BlockRef,
        offset: u32,
        len: u32,
        urgency: Urgency,
        deadline: Instant,
    ) -> Result<Bytes, Unread> {
        let lane = if urgency == Urgency::Ahead { Lane::Ahead } else { Lane::Now };
        let extended = self.connection.pay(Cost::of_read(len), lane, deadline).await;
        let read = self.read_in_turn(block, offset, len, urgency, extended).await;
        // The limit of the key may have used up the caller's time.
        read.map_err(|unread| Unread { is_slow: unread.is_slow || extended > deadline, ..unread })
    }

    async fn read_in_turn(
        &self,
        block: &BlockRef,
        offset: u32,
        len: u32,
        urgency: Urgency,
        deadline: Instant,
    ) -> Result<Bytes, Unread> {
        let bounds =
            || LinkBounds { horizon: self.horizon(), window_min: WINDOW_MIN * self.triples() as u64 };
        let shared = urgency.is_long(len).then(|| self.inbound.begin(bounds));
        let window = shared.as_ref().and_then(|shared| shared.window);
        let of_window = window.map(|window| self.part_len_for(window, len));
        if let Some(part_len) = of_window.into_iter().chain(self.connection.inbound.piece_len()).min() {
            let read = PacedRead { block, urgency, shared: shared.as_ref(), began: runtime::now(), deadline };
            return self.read_in_parts(read, offset..offset + len, part_len).await;
        }
        let bytes = self.read_range(block, offset, len, urgency, deadline).await?;
        if let Some(shared) = &shared {
            shared.moved(len);
        }
        Ok(bytes)
    }

    /// The length of the parts of a read of `len` bytes: a power of two, up to a block.
    fn part_len_for(&self, window: u64, len: u32) -> u32 {
        if len <= PART_LEN_MIN {
            return BLOCK_LEN_MAX;
        }
        let part_len = u32::try_from(window / PARTS_IN_WINDOW / self.triples() as u64).unwrap_or(u32::MAX);
        1 << part_len.clamp(PART_LEN_MIN, BLOCK_LEN_MAX).ilog2()
    }

    /// Reads a range in parts that end at multiples of `part_len`. All parts are announced at once, so blocks
    /// arrive one after another.
    #[macros::boxed]
    async fn read_in_parts(
        &self,
        read: PacedRead<'_>,
        range: Range<u32>,
        part_len: u32,
    ) -> Result<Bytes, Unread> {
        let throttle = &self.connection.inbound;
        if range.len() <= (part_len - range.start % part_len) as usize {
            return self.read_part(read, throttle.reserve(range.len()), range).await;
        }
        let mut reads = Vec::new();
        let mut offset = range.start;
        while offset < range.end {
            let len = (part_len - offset % part_len).min(range.end - offset);
            reads.push(self.read_part(read, throttle.reserve(len as usize), offset..offset + len));
            offset += len;
        }
        let at_a_time = if throttle.piece_len().is_some() { THROTTLED_PARTS_MAX } else { reads.len() };
        let parts = stream::iter(reads).buffered(at_a_time).try_collect::<Vec<_>>().boxed();
        let bytes = Bytes::from(parts.await?.concat());
        if range == (0..read.block.len) && Checksum::of(&bytes) != read.block.checksum {
            // Only a read of the whole block can tell which server has the wrong bytes.
            return self.read_part(read, throttle.reserve(bytes.len()), range).await;
        }
        Ok(bytes)
    }

    /// Reads one part, not before `moment`.
    #[macros::boxed]
    async fn read_part(
        &self,
        read: PacedRead<'_>,
        moment: Option<Instant>,
        range: Range<u32>,
    ) -> Result<Bytes, Unread> {
        let len = range.end - range.start;
        if let Some(moment) = moment {
            runtime::sleep_until(moment).await;
        }
        let _turn = match read.shared {
            Some(shared) => shared.turn(len, || self.data.is_moving()).await,
            None => None,
        };
        let waited = read.began.elapsed();
        let result =
            self.read_range(read.block, range.start, len, read.urgency, read.deadline + waited).await;
        // A wait behind moving bytes may have used up the caller's time.
        let is_late = waited > 2 * LOOK_PERIOD;
        let bytes = result.map_err(|unread| Unread { is_slow: unread.is_slow || is_late, ..unread })?;
        if let Some(shared) = read.shared {
            shared.moved(len);
        }
        Ok(bytes)
    }
}
