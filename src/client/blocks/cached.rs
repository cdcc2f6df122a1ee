//! Reads parts of blocks for all readers of a client: from running fetches, the memory, the local disk, and
//! last the data servers.
//!
//! This is a read-through cache with request coalescing: a reader that wants bytes which are already on their
//! way waits for that fetch instead of starting another.
//!
//! Holds: no byte is requested that is cached or on its way. Neighbours in a block come in one request. So a
//! part may fail because of bytes beside it: the caller then reads it alone, with `read_block`.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use tokio::sync::Semaphore;

use super::data_servers::Urgency;
use super::fetches::{Driver, Fetch, Fetches, Unread};
use super::sector_cache::Keep;
use super::transfers::Transfers;
use crate::connection::tokens::Tokens;
use crate::consumer::Consumer;
use crate::runtime;
use crate::types::{BlockRef, PAGE_LEN, SECTOR_LEN};

/// Parts of a block come in one request only if at most this many bytes lie between them.
const GAP_MAX: u32 = 2 * SECTOR_LEN;
/// A caller that lacks this many bytes at once is scanning: requests cost it more than dead bytes do.
const SCAN_LEN_MIN: u64 = 256 << 10;
/// Read-ahead that wants this many parts of a block in one request has met a fragmented file.
const FRAGMENTS_MIN: usize = 8;
/// Such a request becomes this many times as long.
const STRETCH: u32 = 4;
/// It goes on to the end of its block if at most this much is left, because the cache then needs no copy.
const REST_MAX: u32 = 1 << 20;
/// Requests for small files that run at a time: a quarter of what one connection takes.
const AT_A_TIME: usize = 16;
/// Longest wait of a reader for the contents of other files.
const PATIENCE: Duration = Duration::from_secs(1);

/// A range of a block.
pub(crate) type BlockPart = (BlockRef, Range<u32>);

/// How missing bytes are fetched.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Manner {
    /// Bytes that a cache will keep are fetched in whole units of this length, a power of two.
    pub(crate) unit: u32,
    pub(crate) keep: Keep,
    pub(crate) urgency: Urgency,
}

impl Manner {
    /// For a caller that knows what it needs, and needs it once.
    pub(crate) const fn once(urgency: Urgency) -> Self {
        Self { unit: PAGE_LEN, keep: Keep::Never, urgency }
    }
}

enum Slice {
    Cached(Bytes),
    Coming(Arc<Fetch>, Range<u32>),
    Missing(Range<u32>),
}

/// The bytes of one part, which may still be on their way.
pub(crate) struct Gathered(Vec<Slice>);

impl Gathered {
    /// The bytes, if they are here in one piece.
    pub(crate) fn ready(&self) -> Option<Bytes> {
        match self.0.as_slice() {
            [Slice::Cached(bytes)] => Some(bytes.clone()),
            [Slice::Coming(fetch, range)] => {
                let skip = (range.start - fetch.range.start) as usize;
                Some(fetch.bytes.peek()?.as_ref().ok()?.slice(skip..skip + range.len()))
            }
            _ => None,
        }
    }

    /// Waits for the bytes, and returns them in order.
    pub(crate) async fn bytes(self) -> Result<Vec<Bytes>, Unread> {
        let slices = self.0.into_iter().map(|slice| async move {
            match slice {
                Slice::Cached(bytes) => Ok(bytes),
                Slice::Coming(fetch, range) => {
                    let skip = (range.start - fetch.range.start) as usize;
                    Ok(fetch.bytes.clone().await?.slice(skip..skip + range.len()))
                }
                // The bytes have entered the cache and left it again while the fetches were chosen.
                Slice::Missing(_) => Err(Unread::default()),
            }
        });
        futures::future::try_join_all(slices).await
    }

    fn missing(&self) -> impl Iterator<Item = Range<u32>> {
        self.0
            .iter()
            .filter_map(|slice| if let Slice::Missing(gap) = slice { Some(gap.clone()) } else { None })
    }
}

impl Transfers {
    /// The bytes of a part within one page, if [`Transfers::gather`] would take them from the cache.
    pub(crate) fn cached(&self, (block, range): BlockPart, manner: Manner) -> Option<Bytes> {
        if range.start / PAGE_LEN != range.end.saturating_sub(1) / PAGE_LEN {
            return None;
        }
        let next = self.fetches.read().next(&block, range.start);
        if next.is_some_and(|fetch| fetch.range.start < range.end) {
            return None;
        }
        self.sectors.first(&block, range, Some(manner.unit)).0
    }

    /// Finds the bytes of each part. What is missing is requested when the caller waits for it, in the
    /// caller's thread (decision 0014).
    pub(crate) fn gather(self: &Arc<Self>, parts: &[BlockPart], manner: Manner) -> Vec<Gathered> {
        self.cover(parts, manner, true, |(block, range)| {
            let bytes = self.clone().fetch(block, range.clone(), manner).boxed().shared();
            Some(Fetch { range, bytes, driver: Driver::Readers(runtime::current_runtime()) })
        })
    }

    /// Starts to fetch as many of `parts` as the read-ahead budget allows, and returns the fetches of each.
    /// A request runs while it has one of the `turns`.
    pub(crate) fn fetch_ahead(
        self: &Arc<Self>,
        parts: &[BlockPart],
        manner: Manner,
        turns: &Arc<Semaphore>,
    ) -> Vec<Vec<Arc<Fetch>>> {
        let found = self.cover(parts, manner, false, |(block, range)| {
            let driver = Driver::Task { _room: self.ahead.try_take(range.len())? };
            let fetching = Consumer::current().over(self.clone().fetch(block, range.clone(), manner));
            let turns = turns.clone();
            // Fetch in the client's runtime: blocks would slow down a thread that answers other calls.
            let _home = self.connection.home.enter();
            let task = runtime::spawn("client-read-ahead", async move {
                let _turn = turns.acquire().await;
                fetching.await.map(detached)
            });
            let bytes = task.map(|ended| ended.unwrap_or_else(|| Err(Unread::default()))).boxed().shared();
            Some(Fetch { range, bytes, driver })
        });
        let with_task = |slice| match slice {
            Slice::Coming(fetch, _) if matches!(fetch.driver, Driver::Task { .. }) => Some(fetch),
            _ => None,
        };
        let covered = found.into_iter().take_while(|part| part.missing().next().is_none());
        covered.map(|part| part.0.into_iter().filter_map(with_task).collect()).collect()
    }

    /// Finds the bytes of `parts`, and calls `start` for the missing ranges until it declines. `is_use` says
    /// whether the cache counts its bytes as used.
    fn cover(
        &self,
        parts: &[BlockPart],
        manner: Manner,
        is_use: bool,
        start: impl Fn(BlockPart) -> Option<Fetch>,
    ) -> Vec<Gathered> {
        let mut fetches = self.fetches.write();
        let used_unit = is_use.then_some(manner.unit);
        let mut found = Vec::from_iter(parts.iter().map(|part| self.find(&fetches, part.clone(), used_unit)));
        let mut missing = Vec::new();
        for ((block, _), part) in parts.iter().zip(&found) {
            missing.extend(part.missing().map(|gap| (*block, self.widened(block, gap, manner))));
        }
        if missing.is_empty() {
            return found;
        }
        let mut started = Vec::new();
        'spans: for (block, span) in self.requests(missing, manner) {
            for gap in self.find(&fetches, (block, span), None).missing() {
                let Some(fetch) = start((block, gap)) else { break 'spans };
                started.push(fetches.add(&block, fetch));
            }
        }
        for ((block, _), part) in parts.iter().zip(&mut found) {
            for slice in std::mem::take(&mut part.0) {
                match slice {
                    Slice::Missing(gap) => part.0.extend(self.find(&fetches, (*block, gap), None).0),
                    there => part.0.push(there),
                }
            }
        }
        found
    }

    /// The ranges to request for the `missing` parts. Reading through dead bytes is known as data sieving.
    fn requests(&self, missing: Vec<BlockPart>, manner: Manner) -> Vec<BlockPart> {
        let tokens = &self.connection.tokens;
        let len: u64 = missing.iter().map(|(_, range)| range.len() as u64).sum();
        let is_scan = len >= SCAN_LEN_MIN;
        // A block that is half dead comes in one request, even where its dead bytes happen to be dense.
        let waste_max: fn(u32) -> u32 =
            if is_scan { |wanted| wanted + wanted / 2 + SECTOR_LEN / 2 } else { |wanted| wanted / 4 };
        let has_room = manner.keep == Keep::Always && 2 * u64::from(STRETCH) * len <= self.sectors.capacity();
        let may_stretch = is_scan && has_room && manner.urgency == Urgency::Ahead;
        let mut room = (2 * u64::from(STRETCH) * len).min(self.sectors.capacity() / 4);
        // A block has its fragments in the order of the file, so the scan will want the next ones too.
        let request = |((block, span), part_count): (BlockPart, usize)| {
            let start = if span.start < SECTOR_LEN { 0 } else { span.start };
            let end = span.start + STRETCH * (span.end - span.start);
            let long = start..end.next_multiple_of(SECTOR_LEN).min(block.len);
            let stretches =
                may_stretch && part_count >= FRAGMENTS_MIN && tokens.readable(&block, &long).is_some();
            let rest = block.len - long.end;
            let tail = start..block.len;
            if stretches
                && u64::from(rest) <= room.min(REST_MAX.into())
                && tokens.readable(&block, &tail).is_some()
            {
                room -= u64::from(rest);
                return (block, tail);
            }
            (block, if stretches { long } else { span })
        };
        joined(tokens, missing, waste_max).into_iter().map(request).collect()
    }

    /// Fetches go before the cache, so that the first use of read-ahead does not count as a second one.
    fn find(&self, fetches: &Fetches, (block, range): BlockPart, used_unit: Option<u32>) -> Gathered {
        let mut slices = Vec::new();
        let mut at = range.start;
        while at < range.end {
            let fetch = fetches.next(&block, at).filter(|fetch| fetch.range.start < range.end);
            let until = fetch.as_ref().map_or(range.end, |fetch| fetch.range.start);
            while at < until {
                let (cached, end) = self.sectors.first(&block, at..until, used_unit);
                slices.push(cached.map_or(Slice::Missing(at..end), Slice::Cached));
                at = end;
            }
            if let Some(fetch) = fetch {
                let end = fetch.range.end.min(range.end);
                slices.push(Slice::Coming(fetch, at..end));
                at = end;
            }
        }
        Gathered(slices)
    }

    /// `range` in the units that the caches keep, as far as the key may read them.
    fn widened(&self, block: &BlockRef, range: Range<u32>, manner: Manner) -> Range<u32> {
        let unit = match manner.keep {
            Keep::Never => return range,
            _ if self.local.get().is_some() => manner.unit.max(SECTOR_LEN),
            _ if self.sectors.capacity() == 0 => return range,
            _ => manner.unit,
        };
        let Some(readable) = self.connection.tokens.readable(block, &range) else { return range };
        let end = range.end.next_multiple_of(unit).min(block.len).min(readable.end);
        (range.start - range.start % unit).max(readable.start)..end.max(range.end)
    }

    async fn fetch(
        self: Arc<Self>,
        block: BlockRef,
        range: Range<u32>,
        manner: Manner,
    ) -> Result<Bytes, Unread> {
        let Range { start, end } = range;
        let is_in_sectors = start % SECTOR_LEN == 0 && (end % SECTOR_LEN == 0 || end == block.len);
        let local = if is_in_sectors && manner.keep != Keep::Never { self.local.get() } else { None };
        let bytes = if let Some(local) = local
            && let Some(bytes) = local.get(block, start, end).await
        {
            bytes
        } else {
            let deadline = self.connection.deadline();
            let bytes = self.download(&block, start, end - start, manner.urgency, deadline).await?;
            if let Some(local) = local {
                local.put(block, start, bytes.clone()).await;
            }
            bytes
        };
        self.sectors.put(&block, start, &bytes, manner.keep);
        Ok(bytes)
    }

    /// Brings parts of blocks (offset and length) into the caches, as far as the read-ahead budget allows.
    pub(crate) async fn fetch_together(self: &Arc<Self>, parts: Vec<(BlockRef, u32, u32)>) {
        let parts = parts.into_iter().map(|(block, from, len)| (block, from..from + len)).collect();
        let manner = Manner { unit: SECTOR_LEN, keep: Keep::Always, urgency: Urgency::Now };
        // The bytes between small files are other files of their directory.
        let spans = joined(&self.connection.tokens, parts, |_| u32::MAX);
        let fetches = self.fetch_ahead(
            &Vec::from_iter(spans.into_iter().map(|(span, _)| span)),
            manner,
            &Semaphore::new(AT_A_TIME).into(),
        );
        let mut task = {
            let _home = self.connection.home.enter();
            runtime::spawn("client-read-ahead", async move {
                for fetch in fetches.concat() {
                    // The reader of a file that has failed asks again, and gets the reason.
                    drop(fetch.bytes.clone().await);
                }
            })
        };
        if runtime::timeout(PATIENCE, &mut task).await.is_err() {
            // The task ends by itself, because each fetch has a deadline.
            task.detach();
        }
    }
}

/// `bytes` in memory of about their length, which is what the read-ahead budget counts. A short reply is a
/// slice of its connection's read buffer, and would keep all of that alive.
fn detached(bytes: Bytes) -> Bytes {
    if bytes.len() < SECTOR_LEN as usize { Bytes::copy_from_slice(&bytes) } else { bytes }
}

/// Joins the parts that lie near each other in a block, in the order of their first use. `waste_max` says
/// how many other bytes may come with a number of wanted ones. Each span comes with the count of its parts.
fn joined(tokens: &Tokens, parts: Vec<BlockPart>, waste_max: fn(u32) -> u32) -> Vec<(BlockPart, usize)> {
    let mut spans =
        Vec::from_iter(parts.into_iter().enumerate().map(|(place, part)| (part, place, 0, 1_usize)));
    spans.sort_unstable_by_key(|((block, range), ..)| (block.id, range.start));
    spans.dedup_by(|((block, range), place, ..), ((earlier, span), first, waste, count)| {
        let gap = range.start.saturating_sub(span.end);
        let end = range.end.max(span.end);
        let is_near =
            block == earlier && gap <= GAP_MAX && *waste + gap <= waste_max(end - span.start - *waste - gap);
        let is_near = is_near && tokens.readable(block, &(span.start..end)).is_some();
        if is_near {
            span.end = end;
            *first = *place.min(first);
            *waste += gap;
            *count += 1;
        }
        is_near
    });
    spans.sort_unstable_by_key(|(_, place, ..)| *place);
    spans.into_iter().map(|(part, _, _, count)| (part, count)).collect()
}
