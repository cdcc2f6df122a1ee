//! Sequential read-ahead for one reader, of a live file or of a file in a snapshot.
//!
//! When reads move forward through the file, the next bytes are fetched in the background, so that the reader
//! does not wait for a round trip at each read.
//!
//! Holds: all readers together stay within the read-ahead budget, and each has ahead about what it gets in
//! two horizons at most. What is fetched never decides what a read returns: each read makes its own plan, and
//! finds the fetches by their blocks.
//! Not here: how far to read ahead (`sequential_runs`).

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use futures::future::OptionFuture;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::extents::{PlanPage, ReadPiece};
use super::sequential_runs::{ReadAheadRange, Runs, WindowBounds};
use crate::ClientError;
use crate::blocks::cached::Manner;
use crate::blocks::data_servers::Urgency;
use crate::blocks::drain::Drain;
use crate::blocks::sector_cache::Keep;
use crate::core::Core;
use crate::runtime::{self, Instant};
use crate::types::{BLOCK_LEN_MAX, PAGE_LEN};

/// After this many bytes, a run is a scan: see [`Keep::IfRepeated`].
pub(super) const SCAN_AFTER: u64 = 64 << 20;
/// Requests that one reader has ahead at a time, unless it needs more to reach all servers: half of what one
/// connection takes.
const REQUESTS_AHEAD: usize = 32;
/// After this time without a read, a reader's read-ahead data is dropped. All readers share a limited amount
/// of memory for such data.
pub(super) const IDLE_MIN: Duration = Duration::from_secs(5);
/// The time bounds no window below this length, so that a slow link does not rest between two requests.
const TIMELY_MIN: u64 = 1 << 20;

/// The read-ahead of one reader.
pub(crate) struct ReadAhead {
    progress: Mutex<Progress>,
    /// See [`REQUESTS_AHEAD`].
    turns: OnceLock<Arc<Semaphore>>,
    keep: Keep,
}

#[derive(Default)]
struct Progress {
    runs: Runs,
    /// The reads in progress, and how fast the reader gets its bytes.
    reads: Drain,
    /// See `Transfers::horizon`. It is unknown until the reader has had to wait for long.
    horizon: Option<Duration>,
    /// True if the reader has a cache of its own.
    has_cache: bool,
}

impl Progress {
    /// Notes a read of `len` bytes, and returns the longest window that arrives in time.
    fn timely_len(&mut self, core: &Core, len: u64) -> u64 {
        self.reads.moved(len);
        if !self.reads.is_proven() {
            return u64::MAX;
        }
        let horizon = *self.horizon.get_or_insert_with(|| core.transfers.horizon());
        self.reads.len_in(2 * horizon).max(TIMELY_MIN)
    }
}

/// Counts a read as in progress until it is dropped, also if its caller gives up.
pub(crate) struct Reading<'a>(&'a Mutex<Progress>);

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        self.0.lock().reads.remove(1, runtime::now());
    }
}

impl ReadAhead {
    pub(crate) fn new(keep: Keep) -> Self {
        Self { progress: Mutex::default(), turns: OnceLock::new(), keep }
    }

    pub(crate) fn begin(&self) -> Reading<'_> {
        self.progress.lock().reads.add(1, runtime::now());
        Reading(&self.progress)
    }

    /// Notes that the reader keeps what it reads, so that the client's cache need not.
    pub(super) fn keep_only_repeated(&self) {
        self.progress.lock().has_cache = true;
    }

    /// Drops what was fetched, if the reader is idle.
    pub(crate) fn rest(&self, now: Instant) {
        let mut progress = self.progress.lock();
        if progress.reads.is_idle_for(IDLE_MIN, now) {
            progress.runs.rest();
        }
    }

    /// Awaits the `reading` of `range`, in a file of `size` bytes, and meanwhile starts to fetch what is
    /// likely to follow. `plan` gives the first pieces of a range.
    pub(crate) async fn beside<T, P: Future<Output = Result<PlanPage, ClientError>>>(
        &self,
        core: &Core,
        mut reading: impl Future<Output = T> + Unpin,
        range: Range<u64>,
        size: u64,
        plan: impl FnOnce(Range<u64>) -> P,
    ) -> T {
        // The wanted bytes are requested before those ahead, and found before the run lets go of them.
        let at_once = (&mut reading).now_or_never();
        let request = self.note(core, range.start..range.end.min(size), size, at_once.is_none());
        let ahead = OptionFuture::from(request.map(|request| {
            Box::pin(async move {
                let further = if request.is_in_blocks { BLOCK_LEN_MAX.into() } else { 0 };
                // If an error lasts, the read of that range reports it.
                if let Ok(page) = plan(request.range.start..size.min(request.range.end + further)).await {
                    self.fetch(core, &request, page);
                }
            })
        }));
        match at_once {
            Some(read) => (read, ahead.await).0,
            None => futures::future::join(reading, ahead).await.0,
        }
    }

    /// Notes a read. Returns what to fetch ahead, if the budget has room.
    fn note(&self, core: &Core, read: Range<u64>, size: u64, waits: bool) -> Option<ReadAheadRange> {
        if read.is_empty() || read == (0..size) {
            return None;
        }
        let block_len = u64::from(BLOCK_LEN_MAX);
        let window_max = block_len.saturating_mul(core.transfers.depth_max() as u64);
        let mut progress = self.progress.lock();
        let bounds = WindowBounds {
            window_max,
            timely_len: progress.timely_len(core, read.end - read.start),
            budget: block_len.max(core.connection.options.read_ahead_max as u64),
            sharers: &core.transfers.sharers,
        };
        let request = progress.runs.note(read, size, waits, &bounds)?;
        drop(progress);
        let len = usize::try_from(request.range.end - request.range.start).ok()?;
        core.transfers.ahead.try_take(len).map(|_| request)
    }

    /// Starts the fetches for `request`.
    fn fetch(&self, core: &Core, request: &ReadAheadRange, page: PlanPage) {
        let Range { start, end } = request.range;
        let range = start..end_of_blocks(&page.pieces, end).min(page.next.unwrap_or(u64::MAX));
        let pieces = page.pieces.into_iter().filter_map(|piece| piece.within(&range));
        let (parts, pieces): (Vec<_>, Vec<_>) =
            pieces.filter_map(|piece| Some((piece.part()?, piece))).unzip();

        let is_scan = pieces.first().is_some_and(|piece| piece.offset - request.began >= SCAN_AFTER);
        let is_read_once = is_scan || self.progress.lock().has_cache;
        let keep = if is_read_once && self.keep == Keep::Always { Keep::IfRepeated } else { self.keep };
        let manner = Manner { unit: PAGE_LEN, keep, urgency: Urgency::Ahead };
        let turn_count = || core.transfers.depth_max().clamp(REQUESTS_AHEAD, Semaphore::MAX_PERMITS);
        let turns = self.turns.get_or_init(|| Semaphore::new(turn_count()).into());
        let fetches = core.transfers.fetch_ahead(&parts, manner, turns);
        let planned = pieces.get(fetches.len()).map_or(range.end, |left_out| left_out.offset);
        let held =
            pieces.iter().zip(fetches).flat_map(|(piece, all)| all.into_iter().map(|f| (piece.end(), f)));
        self.progress.lock().runs.hold(request, planned, held.collect());
    }
}

/// `end`, or the later offset at which the blocks end that begin before it. A whole block costs its server
/// one request to the disk, and the client no copy.
fn end_of_blocks(pieces: &[ReadPiece], end: u64) -> u64 {
    let block = |piece: &ReadPiece| piece.part().map(|(block, _)| block.id);
    let begun = BTreeSet::from_iter(pieces.iter().filter(|piece| piece.offset < end).filter_map(block));
    let last = pieces.iter().rfind(|piece| block(piece).is_some_and(|id| begun.contains(&id)));
    last.map_or(end, |piece| piece.end().max(end))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::OpenOptions;
    use crate::testing::Fake;
    use crate::types::{Cred, SECTOR_LEN};

    #[tokio::test]
    async fn a_short_fetch_keeps_no_more_memory_than_the_budget_counts() {
        let fake = Fake::start(1, 3).await;
        let writer = fake.client().await;
        let written = writer.open("/f", OpenOptions::writing()).await.unwrap();
        written.write_at(0, Bytes::from(vec![7; 1 << 20])).await.unwrap();
        written.flush().await.unwrap();
        let client = fake.client().await;
        let file = client.open("/f", OpenOptions::reading()).await.unwrap();
        let page = file.core().plan_page(&Cred::root(), file.inode(), 0, 1 << 20).await.unwrap();
        let (block, _) = page.pieces[0].part().unwrap();

        let transfers = &file.core().transfers;
        let manner = Manner::once(Urgency::Ahead);
        for len in [1, 2 * PAGE_LEN, SECTOR_LEN - 1] {
            let parts = [(block, 0..len)];
            let held = transfers.fetch_ahead(&parts, manner, &Semaphore::new(1).into());
            assert_eq!(held.concat().len(), 1);
            let found = transfers.gather(&parts, manner).remove(0).bytes().await.unwrap().remove(0);
            drop(held);
            let memory = found.try_into_mut().expect("nothing else lies in its memory");
            assert_eq!((memory.capacity(), &*memory), (len as usize, &*vec![7; len as usize]));
        }
    }
}
