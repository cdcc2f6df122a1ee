//! Reads an open file for one reader, from unpublished writes, read-ahead data, the sector cache, or data
//! servers.
//!
//! The mount makes a [`Reader`] for each open. Each read looks up which extents the file has now, so
//! it sees everything that was published before it began. Blocks never change, so bytes that were fetched
//! earlier are right as long as an extent refers to them.
//!
//! Holds: the memory for read-ahead is bounded for all readers together; a random reader fetches only the
//! sectors or pages it needs.
//! Not here: reading ahead (`read_ahead`), what is there already (`blocks/cached`), and the choice among
//! replicas (`blocks/download`).

use std::ops::Range;
use std::pin::pin;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;

use crate::runtime;
use crate::types::{Attr, Cred, PAGE_LEN, Query, SECTOR_LEN};

use super::block_runs::BlockRun;
use super::extents::{PieceSource, ReadPiece};
use super::read_ahead::{ReadAhead, SCAN_AFTER};
use super::recent_extents::RecentExtents;
use super::{LAYER_ROUNDS_MAX, SIZE_MAX};
use crate::blocks::cached::Manner;
use crate::blocks::data_servers::Urgency;
use crate::blocks::sector_cache::Keep;
use crate::coherence::claims::without_recalls;
use crate::{ClientError, File};

/// In a file up to this length, random reads fetch whole sectors: a thousand reads bring all of it.
const BY_SECTORS_MAX: u64 = 64 << 20;
/// The cache has room for the fetches of at least this many runs through blocks.
const RUNS_MIN: u64 = 64;
/// Maximum number of extents that one query asks for when a read is planned: a MiB in pages.
const EXTENTS_MAX: u32 = 256;

/// One reader of an open file.
pub struct Reader {
    file: File,
    ahead: ReadAhead,
    recent: Mutex<RecentExtents>,
    block_run: Mutex<BlockRun>,
    found: Mutex<Option<Attr>>,
}

impl std::fmt::Debug for Reader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reader").field("file", &self.file).finish()
    }
}

impl Reader {
    /// After this many bytes in order, a reader is a scan: the memory keeps only what was scanned before.
    #[macros::internal]
    pub const SCAN_AFTER: u64 = SCAN_AFTER;

    /// Makes a reader that has read nothing yet.
    #[must_use]
    pub fn new(file: File) -> Self {
        Self {
            file,
            ahead: ReadAhead::new(Keep::Always),
            recent: Mutex::default(),
            block_run: Mutex::default(),
            found: Mutex::default(),
        }
    }

    /// The published attributes of the file, as the last read found them.
    #[must_use]
    pub fn found(&self) -> Option<Attr> {
        self.found.lock().clone()
    }

    /// Drops read-ahead data if the reader is idle. Call this from time to time.
    pub fn rest(&self) {
        self.ahead.rest(runtime::now());
    }

    /// Reads `len` bytes from `offset` on, fewer at the end of the file, none after it. Returns them as
    /// consecutive pieces.
    ///
    /// # Errors
    /// [`ClientError::BlockLost`]; those of a query.
    #[macros::boxed]
    pub async fn read(&self, offset: u64, len: u64) -> Result<Vec<Bytes>, ClientError> {
        let end = offset.saturating_add(len).min(SIZE_MAX);
        if offset >= end {
            return Ok(Vec::new());
        }
        let _reading = self.ahead.begin();
        let is_first = self.found.lock().is_none();
        if is_first && self.file.core().begins_to_read(self.file.inode()) {
            Box::pin(self.file.core().prefetch_contents(self.file.inode())).await;
        }
        let mut rounds = 0;
        let (own_end, layers, size, published) = loop {
            // Read the unpublished writes before the published bytes. If a flush publishes the writes in
            // between, they are applied twice, which does no harm; in the other order they would be missed.
            let (sent, own_end, layers) = self.file.layers(offset, end).await?;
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
                PieceSource::Here(bytes) => bytes,
                // The block is durable but not published. No file refers to it yet, so no overwrite or
                // truncate can have freed the block. A failed read therefore means that the block is lost.
                PieceSource::Block(block, block_offset) => {
                    let core = self.file.core();
                    let read = Box::pin(core.transfers.read_block(
                        &block,
                        block_offset,
                        part(piece.len),
                        core.deadline(),
                    ))
                    .await;
                    read.map_err(|u| ClientError::BlockLost { block: block.id, tried: u.tried })?
                }
                PieceSource::Zeros => continue,
            };
            let room = out.len().saturating_sub(at).min(bytes.len());
            out[at..at + room].copy_from_slice(&bytes[..room]);
        }
        Ok(vec![out.freeze()])
    }

    /// As [`Reader::read`], for pages that a kernel keeps. If they have a claim on ranges, the claims of
    /// other clients stay.
    ///
    /// # Errors
    /// Those of [`Reader::read`].
    #[macros::boxed]
    #[macros::internal]
    pub async fn read_pages(&self, offset: u64, len: u64) -> Result<Vec<Bytes>, ClientError> {
        self.ahead.keep_only_repeated();
        without_recalls(self.file.has_partial_page_claim(), self.read(offset, len)).await
    }

    /// The published bytes of `offset..end`, and the size of the file. The extents of the range are fetched
    /// page by page. All bytes from one page of extents show the file at the same moment.
    async fn published(&self, offset: u64, end: u64) -> Result<(u64, Vec<Bytes>), ClientError> {
        let core = self.file.core();
        let cred = Cred::root();
        let mut deadline = None;
        loop {
            let leased = self.recent.lock().plan(core, self.file.inode(), offset..end, EXTENTS_MAX);
            let (size, pieces) = match leased {
                Some((attr, pieces)) => (self.found.lock().insert(attr).size, pieces),
                None => Box::pin(self.planned(offset, end)).await?,
            };
            // Whole sectors pay off if the cache will soon have the whole file.
            let capacity = core.transfers.sectors.capacity();
            let unit = if size <= BY_SECTORS_MAX.min(capacity) { SECTOR_LEN } else { PAGE_LEN };
            let unit =
                self.block_run.lock().note(&pieces, capacity / RUNS_MIN).map_or(unit, |run| run.max(unit));
            let manner = Manner { unit, keep: Keep::Always, urgency: Urgency::Now };
            let reading = pin!(core.read_bytes(&cred, self.file.inode(), pieces, manner));
            let plan = |Range { start, end }| core.plan_page(&cred, self.file.inode(), start, end);
            match self.ahead.beside(core, reading, offset..end, size, plan).await? {
                Ok(bytes) => return Ok((size, bytes)),
                // The range was overwritten meanwhile: read all of it again.
                Err(_) if runtime::now() < *deadline.get_or_insert_with(|| core.deadline()) => {}
                Err(block) => return Err(ClientError::BlockLost { block, tried: Vec::new() }),
            }
        }
    }

    /// Returns the size of the file and the pieces of `offset..end`.
    async fn planned(&self, offset: u64, end: u64) -> Result<(u64, Vec<ReadPiece>), ClientError> {
        // A read behind the end, as SQLite makes in each new journal, need not fetch extents.
        let is_behind_end = |attr: &Attr| attr.size <= offset;
        let may_be_behind_end = self.found.lock().as_ref().is_none_or(is_behind_end);
        if may_be_behind_end && let Some(attr) = self.cached_attr().filter(is_behind_end) {
            return Ok((self.found.lock().insert(attr).size, Vec::new()));
        }
        let mut pieces = Vec::new();
        let mut size = 0;
        let mut next = Some(offset);
        while let Some(from) = next {
            let page =
                self.file.core().plan_some(&Cred::root(), self.file.inode(), from..end, EXTENTS_MAX).await?;
            size = page.attr.size;
            next = page.next;
            *self.found.lock() = Some(page.attr);
            pieces.extend(page.pieces);
        }
        Ok((size, pieces))
    }

    /// The published attributes, if no server must be asked for them.
    fn cached_attr(&self) -> Option<Attr> {
        let query = Query::GetAttr { inode: self.file.inode() };
        let reply = self.file.core().answer_from_here(&Cred::root(), &query)?.ok()?;
        reply.attrs().pop().cloned()
    }
}

/// Converts the length of a part of a block to `u32`. The length is at most [`crate::types::BLOCK_LEN_MAX`].
fn part(len: u64) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}

fn index(n: u64) -> usize {
    usize::try_from(n).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::file::read_ahead::IDLE_MIN;
    use crate::testing::Fake;
    use crate::{ClientOptions, OpenOptions};

    const MIB: u64 = 1 << 20;

    #[tokio::test]
    async fn random_reads_fetch_only_their_pages_unless_the_file_fits_the_cache() {
        let fake = Fake::start(1, 3).await;
        let data: Vec<u8> = (0..=250).cycle().take(200_000).collect();
        let client = fake.connect(ClientOptions { cache_max: 16 << 20, ..ClientOptions::default() }).await;
        for (path, size, fetched) in [("/fits", MIB, 65_536), ("/large", 17 * MIB, 3 * 4096)] {
            client.write(path, &data).await.unwrap();
            let file = client.open(path, OpenOptions::writing()).await.unwrap();
            file.truncate(size).await.unwrap();
            let reader = Reader::new(file.clone());
            let before = file.core().transfers.sectors.usage().0;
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
    #[tokio::test]
    async fn an_idle_reader_keeps_no_read_ahead_data() {
        let fake = Fake::start(1, 3).await;
        let client = fake.client().await;
        client.write("/f", vec![7; 500_000]).await.unwrap();
        let reader = Reader::new(client.open("/f", OpenOptions::reading()).await.unwrap());
        let used_after = |idle| {
            reader.ahead.rest(runtime::now() + idle);
            client.core.transfers.ahead.used()
        };
        for at in [0, 4096] {
            reader.read(at, 4096).await.unwrap();
        }
        let reading = reader.ahead.begin();
        assert!(used_after(IDLE_MIN) > 0, "a read is waiting for these bytes");
        drop(reading);
        assert!(used_after(Duration::ZERO) > 0, "the reader may still continue");
        assert_eq!(used_after(IDLE_MIN), 0);
    }
}
