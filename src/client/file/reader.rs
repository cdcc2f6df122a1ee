//! Reads an open file for one reader, from unpublished writes, read-ahead data, the sector cache, or data
//! servers.
//!
//! The mount makes a [`Reader`] for each open. Each read looks up which extents the file has now, so
//! it sees everything that was published before it began. Blocks never change, so bytes that were fetched
//! earlier are right as long as an extent refers to them.
//!
//! ```text
//!   read ──> plan (one query, reaching ahead for a sequential reader)
//!              ├─ inline, holes             answer from the plan
//!              ├─ read ahead already        wait for it, no copy
//!              └─ else                      whole sectors or pages, through the caches
//! ```
//!
//! Holds: the memory for read-ahead is bounded for all readers together; a random reader fetches only the
//! sectors or pages it needs.
//! Not here: the choice among replicas (`blocks/download`).

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::future::Shared;
use futures::{FutureExt, StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;

use crate::runtime::{self, Instant, Task};
use crate::types::{Attr, BlockId, BlockRef, Cred, PAGE_LEN, SECTOR_LEN};

use super::super::blocks::budget;
use super::super::blocks::sector_cache::Keep;
use super::super::{ClientError, File};
use super::extents::{Piece, Planned, Source};
use super::{LAYER_ROUNDS_MAX, SIZE_MAX};

/// The first read-ahead window of a sequential reader. Each further window is four times as long, up to
/// [`WINDOW_MAX`].
const WINDOW_MIN: u64 = 512 << 10;
/// The longest read-ahead window: four blocks, so that several data servers send at the same time.
const WINDOW_MAX: u64 = 16 << 20;
/// Simultaneous reads of a sequential reader may arrive out of order. A read within this distance of the
/// expected offset still counts as sequential.
const DISORDER: u64 = 4 << 20;
/// In a file up to this length, random reads fetch whole sectors: a thousand reads bring all of it.
const BY_SECTORS_MAX: u64 = 64 << 20;
/// Random reads of up to this many bytes may fetch pages instead of sectors.
const BY_PAGES_MAX: u64 = 16 << 10;
/// Maximum number of extents that one query asks for when a read is planned.
const AHEAD_EXTENTS: u32 = 64;
/// After this time without a read, a reader's read-ahead data is dropped. All readers share a limited amount
/// of memory for such data.
const IDLE_MIN: Duration = Duration::from_secs(5);

/// A part of a block that is fetched ahead of the reader.
struct Chunk {
    /// The file offset at which this part ends.
    end: u64,
    block: BlockRef,
    from: u32,
    len: u32,
    bytes: Shared<Task<Option<Bytes>>>,
    _room: OwnedSemaphorePermit,
}

/// The progress of a reader, and the data that is fetched ahead of it.
#[derive(Default)]
struct Ahead {
    /// The offset after the last byte read so far.
    next: u64,
    /// How many sequential reads there were in a row.
    in_order: u32,
    /// The offset of the first of them.
    began: u64,
    /// Length of the read-ahead window; 0: nothing is read ahead.
    window: u64,
    /// The end of the range that was planned so far.
    planned: u64,
    chunks: VecDeque<Chunk>,
    /// Reads in progress, and when the last one ended.
    reading: usize,
    read_at: Option<Instant>,
}

impl Ahead {
    /// Records a read and returns the offset up to which to plan: the end of the read, or further for a
    /// sequential reader. Read-ahead ends at a multiple of `block_len`. If it ended within a block, a later
    /// request would fetch the rest of that block, perhaps from another data server, which would read the
    /// whole block again.
    fn note(&mut self, offset: u64, end: u64, block_len: u64) -> u64 {
        let near = offset >= self.next.saturating_sub(DISORDER) && offset <= self.next + DISORDER;
        let in_order = offset == self.next || (self.in_order > 1 && near);
        if !in_order {
            *self = Self { next: end, began: offset, reading: self.reading, ..Self::default() };
            return end;
        }
        self.in_order = self.in_order.saturating_add(1);
        self.next = self.next.max(end);
        let kept_from = offset.saturating_sub(DISORDER);
        while self.chunks.front().is_some_and(|c| c.end <= kept_from) {
            self.chunks.pop_front();
        }
        // Drop the parts that the reader has passed, except those that an out-of-order read may still need.
        self.chunks.retain(|c| c.end > offset.min(kept_from + DISORDER / 4));
        if self.in_order < 2 {
            return end;
        }
        if self.planned >= self.next + self.window && self.window > 0 {
            return end;
        }
        self.window = (self.window * 4).clamp(WINDOW_MIN, WINDOW_MAX);
        (self.next + self.window).next_multiple_of(block_len.max(1)).min(SIZE_MAX)
    }

    /// Drops the read-ahead data of an idle reader. If the reader continues later, its window starts small
    /// again.
    fn rest(&mut self, now: Instant) {
        let is_idle = self.read_at.is_none_or(|at| now.saturating_duration_since(at) >= IDLE_MIN);
        if self.reading == 0 && is_idle && !self.chunks.is_empty() {
            self.chunks.clear();
            (self.window, self.planned) = (0, 0);
        }
    }

    /// Finds the part that is being fetched ahead and contains `len` bytes of `block` at the offset `from`.
    /// Returns the task that fetches the part, and the offset of the wanted bytes within the part.
    fn find(&self, block: &BlockRef, from: u32, len: u32) -> Option<(Shared<Task<Option<Bytes>>>, usize)> {
        let found = self.chunks.iter().find(|c| {
            c.block.id == block.id
                && c.from <= from
                && u64::from(from) + u64::from(len) <= u64::from(c.from) + u64::from(c.len)
        })?;
        Some((found.bytes.clone(), (from - found.from) as usize))
    }
}

/// A guard that counts a read as in progress until the guard is dropped. So the count stays right even if the
/// caller is dropped in the middle of the read.
struct Reading<'a>(&'a Mutex<Ahead>);

impl<'a> Reading<'a> {
    fn begin(ahead: &'a Mutex<Ahead>) -> Self {
        ahead.lock().reading += 1;
        Self(ahead)
    }
}

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        let mut ahead = self.0.lock();
        ahead.reading -= 1;
        ahead.read_at = Some(runtime::now());
    }
}

/// One reader of an open file.
pub struct Reader {
    file: File,
    ahead: Mutex<Ahead>,
    found: Mutex<Option<Attr>>,
}

impl std::fmt::Debug for Reader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reader").field("file", &self.file).finish()
    }
}

impl Reader {
    /// After this many bytes in order, a reader is a scan: the memory keeps only what was scanned before.
    #[doc(hidden)]
    pub const SCAN_AFTER: u64 = 256 << 20;

    /// Makes a reader that has read nothing yet.
    #[must_use]
    pub fn new(file: File) -> Self {
        Self { file, ahead: Mutex::default(), found: Mutex::default() }
    }

    /// The published attributes of the file, as the last read found them.
    #[must_use]
    pub fn found(&self) -> Option<Attr> {
        self.found.lock().clone()
    }

    /// Drops read-ahead data if the reader is idle. Call this from time to time.
    pub fn rest(&self) {
        self.ahead.lock().rest(runtime::now());
    }

    /// Reads `len` bytes from `offset` on, fewer at the end of the file, none after it. Returns them as
    /// consecutive pieces.
    ///
    /// # Errors
    /// [`ClientError::BlockLost`]; those of a query.
    pub async fn read(&self, offset: u64, len: u64) -> Result<Vec<Bytes>, ClientError> {
        let end = offset.saturating_add(len).min(SIZE_MAX);
        if offset >= end {
            return Ok(Vec::new());
        }
        let _reading = Reading::begin(&self.ahead);
        let is_first = self.found.lock().is_none();
        if is_first && self.file.core().begins_to_read(self.file.inode()) {
            Box::pin(self.file.core().read_ahead(self.file.inode())).await;
        }
        let mut rounds = 0;
        let (own_end, layers, size, published) = loop {
            // Read the unpublished writes before the published bytes. If a flush publishes the writes in
            // between, they are applied twice, which does no harm; in the other order they would be missed.
            let (sent, own_end, layers) = self.file.layers(offset, end).await;
            let (size, published) = self.published(offset, end).await?;
            if layers.is_empty() && own_end <= size {
                return Ok(published);
            }
            rounds += 1;
            if self.file.sent_count() == sent || rounds == LAYER_ROUNDS_MAX {
                break (own_end, layers, size, published);
            }
        };
        let end = size.max(own_end).min(end).max(offset);
        let mut out = BytesMut::with_capacity(index(end - offset));
        published.iter().for_each(|bytes| out.extend_from_slice(bytes));
        out.resize(index(end - offset), 0);
        for piece in layers {
            let at = index(piece.offset - offset);
            let bytes = match piece.source {
                Source::Here(bytes) => bytes,
                // The block is durable but not published. No file refers to it yet, so no overwrite or
                // truncate can have freed the block. A failed read therefore means that the block is lost.
                Source::Block(block, block_offset) => {
                    let core = self.file.core();
                    let read = core
                        .transfers
                        .read_block(&block, block_offset, part(piece.len), core.deadline())
                        .await;
                    read.map_err(|u| ClientError::BlockLost { block: block.id, tried: u.tried })?
                }
                Source::Zeros => continue,
            };
            let room = out.len().saturating_sub(at).min(bytes.len());
            out[at..at + room].copy_from_slice(&bytes[..room]);
        }
        Ok(vec![out.freeze()])
    }

    /// The published bytes of `offset..end`, and the size of the file. The extents of the range are fetched
    /// page by page. All bytes from one page of extents show the file at the same moment.
    async fn published(&self, offset: u64, end: u64) -> Result<(u64, Vec<Bytes>), ClientError> {
        let plan_to = self.ahead.lock().note(offset, end, self.file.block_len());
        let deadline = self.file.core().deadline();
        loop {
            let (size, pieces) = self.planned(offset, end, plan_to).await?;
            match self.fetch_all(pieces, self.unit(size, end - offset)).await? {
                Ok(fetched) => {
                    if end >= size {
                        // The read has reached the end of the file, so drop the read-ahead data: other
                        // readers need the memory.
                        self.ahead.lock().chunks.clear();
                    }
                    return Ok((size, fetched));
                }
                // The range was overwritten meanwhile: read all of it again.
                Err(_) if runtime::now() < deadline => {}
                Err(block) => return Err(ClientError::BlockLost { block, tried: Vec::new() }),
            }
        }
    }

    /// Chooses whether a read fetches whole sectors or only pages, and returns the length of that unit.
    /// `size` is the size of the file, and `len` is the length of the read. Whole sectors pay off if the
    /// reader is sequential, or if the cache will soon have the whole file.
    fn unit(&self, size: u64, len: u64) -> u32 {
        let fits = size <= BY_SECTORS_MAX && size <= self.file.core().transfers.sectors.capacity();
        if fits || len > BY_PAGES_MAX || self.ahead.lock().in_order > 0 { SECTOR_LEN } else { PAGE_LEN }
    }

    /// Returns the size of the file and the pieces of `offset..end`. Also starts to read ahead, from `end` up
    /// to `plan_to`.
    async fn planned(&self, offset: u64, end: u64, plan_to: u64) -> Result<(u64, Vec<Piece>), ClientError> {
        let core = self.file.core();
        let cred = Cred::root();
        let inode = self.file.inode();
        let mut pieces = Vec::new();
        let mut size = 0;
        let mut next = Some(offset);
        while let Some(from) = next.filter(|from| *from < end) {
            let reach = if from == offset { plan_to } else { end };
            let page = core.plan_some(&cred, inode, from..reach, AHEAD_EXTENTS).await?;
            size = page.attr.size;
            *self.found.lock() = Some(page.attr);
            let covered = page.next.unwrap_or(reach);
            for mut piece in page.pieces {
                if piece.offset >= end {
                    self.start(piece);
                } else if piece.offset + piece.len > end {
                    let len = end - piece.offset;
                    let behind = cut(&mut piece, len);
                    pieces.push(piece);
                    self.start(behind);
                } else {
                    pieces.push(piece);
                }
            }
            if reach > end {
                let mut ahead = self.ahead.lock();
                ahead.planned = ahead.planned.max(covered);
            }
            next = page.next;
        }
        Ok((size, pieces))
    }

    /// Fetches the bytes of all pieces. `Ok(Err(block))` means that the file has changed meanwhile, and
    /// `block` is no longer part of it.
    async fn fetch_all(
        &self,
        pieces: Vec<Piece>,
        unit: u32,
    ) -> Result<Result<Vec<Bytes>, BlockId>, ClientError> {
        if let [only] = pieces.as_slice() {
            return self.fetch(only.clone(), unit).await;
        }
        let mut fetched = Vec::with_capacity(pieces.len());
        let mut reads = stream::iter(pieces)
            .map(|piece| self.fetch(piece, unit))
            .buffered(self.file.core().connection.options.blocks_in_flight.max(1));
        while let Some(read) = reads.next().await {
            match read? {
                Ok(bytes) => fetched.extend(bytes),
                Err(block) => return Ok(Err(block)),
            }
        }
        Ok(Ok(fetched))
    }

    /// Starts to fetch a piece ahead of the reader, if the read-ahead budget has room.
    fn start(&self, piece: Piece) {
        let Source::Block(block, from) = piece.source else { return };
        let len = part(piece.len);
        let mut ahead = self.ahead.lock();
        if ahead.find(&block, from, len).is_some()
            || self.file.core().transfers.sectors.has(&block, from, len)
        {
            return;
        }
        let core = self.file.core().clone();
        let Some(room) = budget::try_take(&core.transfers.ahead, len as usize) else { return };
        let is_scan = piece.offset.saturating_sub(ahead.began) >= Self::SCAN_AFTER;
        let keep = if is_scan { Keep::IfRepeated } else { Keep::Always };
        // Fetch in the client's runtime: transferring blocks would slow down a thread that answers other
        // calls.
        let _home = self.file.core().connection.home.enter();
        let bytes = runtime::spawn("client-read-ahead", async move {
            core.transfers.fetch(&block, from, len, SECTOR_LEN, keep).await
        });
        let end = piece.offset + piece.len;
        ahead.chunks.push_back(Chunk { end, block, from, len, bytes: bytes.shared(), _room: room });
    }

    async fn fetch(&self, piece: Piece, unit: u32) -> Result<Result<Vec<Bytes>, BlockId>, ClientError> {
        let (block, from) = match piece.source {
            Source::Zeros => return Ok(Ok(zeros(piece.len))),
            Source::Here(ref bytes) if bytes.len() as u64 == piece.len => return Ok(Ok(vec![bytes.clone()])),
            Source::Here(_) => return self.read_planned(piece).await,
            Source::Block(block, from) => (block, from),
        };
        let len = part(piece.len);
        let coming = self.ahead.lock().find(&block, from, len);
        if let Some((coming, skip)) = coming
            && let Some(Some(bytes)) = coming.await
            && skip + len as usize <= bytes.len()
        {
            return Ok(Ok(vec![bytes.slice(skip..skip + len as usize)]));
        }
        if let Some(bytes) = self.file.core().transfers.read_cached(&block, from, len, unit).await {
            return Ok(Ok(bytes));
        }
        self.read_planned(piece).await
    }

    async fn read_planned(&self, piece: Piece) -> Result<Result<Vec<Bytes>, BlockId>, ClientError> {
        let core = self.file.core();
        // Take a new deadline. The read-ahead or the cache may already have tried to fetch this piece and
        // failed. Over a slow link, that attempt can use up the time of a whole call.
        let deadline = core.deadline();
        Ok(match Box::pin(core.read_planned(&Cred::root(), self.file.inode(), piece, deadline)).await? {
            Planned::Bytes(bytes) => Ok(vec![bytes]),
            Planned::Changed(_, block) => Err(block),
        })
    }
}

/// Cuts a piece after `len` bytes and returns the rest.
fn cut(piece: &mut Piece, len: u64) -> Piece {
    let source = match &mut piece.source {
        Source::Zeros => Source::Zeros,
        Source::Here(bytes) => Source::Here(bytes.split_off(index(len).min(bytes.len()))),
        Source::Block(block, from) => Source::Block(*block, *from + part(len)),
    };
    let behind = Piece { offset: piece.offset + len, len: piece.len - len, source };
    piece.len = len;
    behind
}

/// Converts the length of a part of a block to `u32`. The length is at most [`crate::types::BLOCK_LEN_MAX`].
fn part(len: u64) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}

fn index(n: u64) -> usize {
    usize::try_from(n).unwrap_or(usize::MAX)
}

fn zeros(len: u64) -> Vec<Bytes> {
    const ZEROS: &[u8] = &[0; 64 << 10];
    let mut left = index(len);
    let mut out = Vec::with_capacity(left.div_ceil(ZEROS.len()));
    while left > 0 {
        let part = left.min(ZEROS.len());
        out.push(Bytes::from_static(&ZEROS[..part]));
        left -= part;
    }
    out
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::Semaphore;

    use super::*;
    use crate::testing::Fake;
    use crate::types::{Checksum, GroupId, SessionId};
    use crate::{ClientOptions, OpenOptions};

    const MIB: u64 = 1 << 20;

    #[test]
    fn only_a_sequential_reader_gets_read_ahead_and_in_whole_blocks() {
        let mut ahead = Ahead::default();
        let mut reach = Vec::new();
        for index in 0..24 {
            let end = (index + 1) * MIB;
            let to = ahead.note(index * MIB, end, 4 * MIB);
            ahead.planned = ahead.planned.max(to);
            if to > end {
                assert_eq!(to % (4 * MIB), 0, "read {index}");
                reach.push(to - end);
            }
        }
        assert!(
            reach.iter().any(|r| *r >= WINDOW_MAX) && reach.iter().all(|r| *r < WINDOW_MAX + 4 * MIB),
            "{reach:?}"
        );
        assert!(reach.len() < 12, "not with every read: {reach:?}");
        assert_eq!(ahead.note(500 * MIB, 501 * MIB, 4 * MIB), 501 * MIB);
    }

    #[tokio::test]
    async fn random_reads_fetch_only_their_pages_unless_the_file_fits_the_cache() {
        let fake = Fake::start(1, 3).await;
        let data: Vec<u8> = (0..=250).cycle().take(200_000).collect();
        let client = fake.connect(ClientOptions { cache_max: 16 << 20, ..ClientOptions::default() }).await;
        for (path, size, fetched) in [("/fits", MIB, 65_536), ("/large", 17 * MIB, 3 * 4096)] {
            client.write(path, &data).await.unwrap();
            let file = client.open(path, OpenOptions::writing()).await.unwrap();
            file.truncate(size).await.unwrap();
            let (reader, before) = (Reader::new(file.clone()), file.core().transfers.sectors.usage().0);
            for at in [73_728, 100_000, 73_728] {
                assert_eq!(reader.read(at as u64, 4096).await.unwrap().concat(), data[at..at + 4096]);
            }
            assert_eq!(file.core().transfers.sectors.usage().0 - before, fetched, "{path}");
        }
    }

    #[tokio::test]
    async fn a_client_that_writes_back_reads_its_short_blocks_without_data_servers() {
        let fake = Fake::start(1, 3).await;
        let data: Vec<u8> = (0..=250).cycle().take(60_000).collect();
        let client = fake.connect(ClientOptions { cache_max: 16 << 20, ..ClientOptions::default() }).await;
        assert!(client.start_write_back());
        let file = client.open("/f", OpenOptions::writing()).await.unwrap();
        file.write_at(0, data.clone().into()).await.unwrap();
        file.flush().await.unwrap();
        assert!(fake.data.values().any(|server| !server.blocks.lock().is_empty()));
        fake.data.values().for_each(|server| server.blocks.lock().clear());
        let reader = Reader::new(file);
        for (part, at) in data.chunks(25_000).zip((0..).step_by(25_000)) {
            assert!(reader.read(at, 25_000).await.unwrap().concat() == part, "from {at}");
        }
    }

    /// The read-ahead data of an idle reader is dropped, so that other readers can use the memory.
    #[tokio::test(start_paused = true)]
    async fn an_idle_reader_keeps_no_read_ahead_data() {
        let room = Arc::new(Semaphore::new(budget::units(4 << 20)));
        let block = BlockRef {
            id: BlockId { session: SessionId(1), index: 1 },
            group: GroupId(1),
            len: 1 << 20,
            checksum: Checksum(0),
        };
        let ahead = Mutex::new(Ahead::default());
        let reading = Reading::begin(&ahead);
        ahead.lock().note(0, 10, 1 << 20);
        let bytes = runtime::spawn("never", async { None }).shared();
        let chunk = Chunk {
            end: 1 << 20,
            block,
            from: 0,
            len: 1 << 20,
            bytes,
            _room: budget::try_take(&room, 4 << 20).unwrap(),
        };
        ahead.lock().chunks.push_back(chunk);
        runtime::sleep(10 * IDLE_MIN).await;
        ahead.lock().rest(runtime::now());
        assert!(budget::try_take(&room, 1 << 20).is_none(), "a read is waiting for these bytes");
        drop(reading);
        ahead.lock().rest(runtime::now());
        assert!(budget::try_take(&room, 1 << 20).is_none(), "the reader may still continue");
        runtime::sleep(IDLE_MIN).await;
        ahead.lock().rest(runtime::now());
        assert!(budget::try_take(&room, 4 << 20).is_some());
        assert_eq!(ahead.lock().next, 10, "the next read continues in order");
    }
}
