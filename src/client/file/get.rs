//! `get`: a whole file as a stream, with bounded memory and several blocks in flight.
//!
//! Holds: a get that succeeds has the contents that the file had at one moment, before the first byte was
//! written out. Bytes that are appended later are left out.
//! Not here: directory trees, and attributes of local files (`cli`).

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use futures::{FutureExt, StreamExt};

use crate::net::{Bill, Lane};
use crate::runtime::{self, Task};
use crate::types::limits::Cost;
use crate::types::{Access, Attr, FileKind, FsError, InodeId, Version};

use super::extents::{Content, PieceSource, PlanPage, ReadPiece};
use crate::blocks::cached::Manner;
use crate::blocks::data_servers::Urgency;
use crate::blocks::drain::Drain;
use crate::blocks::fair_semaphore::FairPermit;
use crate::blocks::stream::{AnyWriter, BlockWriter, DynWriter};
use crate::connection::limits::prepaid;
use crate::consumer::Consumer;
use crate::error::At;
use crate::{Client, ClientError};

/// Most attempts to plan a file of several pages from one version. Each costs a query for each page.
const SURVEYS_MAX: usize = 4;

/// A file as it was when a get began.
#[derive(Clone)]
pub(super) struct BegunGet {
    pub(super) attr: Attr,
    /// The end and the [`digest`] of each page of the plan. The pages themselves could fill the memory.
    pages: Vec<(u64, u64)>,
}

impl Client {
    /// How often a caller that can start over tries to get a file that is replaced again and again.
    #[macros::internal]
    pub const GETS_MAX: usize = 4;

    /// Writes the contents of the file at `path`, following symlinks, to `writer`. Returns the attributes
    /// that the file had when it was opened.
    ///
    /// # Errors
    /// Those of the writer and of `open(2)`; [`ClientError::BlockLost`]. An error of the kind
    /// `StaleNetworkFileHandle` if the file is replaced or overwritten meanwhile, and its old bytes are out
    /// of reach.
    pub async fn get(&self, path: impl AsRef<Path>, writer: impl BlockWriter) -> Result<Attr, ClientError> {
        let path = path.as_ref();
        let attr = self.stat(path).await?;
        self.get_inode(attr.inode, writer).await.at(path)
    }

    /// Like [`Client::get`], by inode.
    ///
    /// # Errors
    /// Those of [`Client::get`].
    pub async fn get_inode(&self, inode: InodeId, writer: impl BlockWriter) -> Result<Attr, ClientError> {
        self.get_live(inode, Box::new(writer)).await
    }

    #[macros::boxed]
    pub(crate) async fn get_live(&self, inode: InodeId, writer: AnyWriter<'_>) -> Result<Attr, ClientError> {
        let attr = self.access(inode, Access::READ).await?;
        match attr.kind {
            FileKind::File => {}
            FileKind::Dir => return Err(FsError::IsDir.into()),
            _ => return Err(FsError::Invalid.into()),
        }
        // While the handle is held, the file can be read to its end even if it is unlinked.
        let session = self.core.connection.session(self.core.deadline()).await?;
        let _handle = session.hold(inode);
        let first = self.core.plan_page(&self.cred, inode, 0, u64::MAX).await?;
        let begun = self.survey(&first, u64::MAX).await?;
        self.get_begun(begun, first, 0, 0..u64::MAX, writer).await
    }

    /// Writes the `wanted` bytes of the surveyed pages. The first page begins at `at`.
    #[macros::boxed]
    pub(super) async fn get_begun(
        &self,
        BegunGet { attr, pages }: BegunGet,
        first: PlanPage,
        mut at: u64,
        wanted: Range<u64>,
        mut writer: AnyWriter<'_>,
    ) -> Result<Attr, ClientError> {
        let mut first = Some(first).filter(|first| first.attr.version == attr.version);
        let inode = attr.inode;
        for (end, surveyed) in pages {
            if end <= wanted.start {
                at = end;
                first = None;
            }
            while at < end.min(wanted.end) {
                let page = match first.take() {
                    Some(first) => first,
                    None => self.core.plan_page(&self.cred, inode, at, end).await?,
                };
                // A rewrite changes the pieces but not the version; an append or a chmod does the opposite.
                if page.attr.version != attr.version
                    && (page.attr.size < attr.size || digest(&page.pieces) != surveyed)
                {
                    return Err(replaced());
                }
                at = page.next.unwrap_or(end);
                let pieces = page.pieces.into_iter().filter_map(|piece| piece.within(&wanted)).collect();
                self.copy_out(&attr, pieces, &mut *writer).await?;
            }
        }
        writer.end().await?;
        Ok(attr)
    }

    /// Plans the file up to `end`, if possible from one version. A file that keeps growing has none for long
    /// enough. The get then shows the moment of the last page, if no look finds an earlier page changed.
    pub(super) async fn survey(&self, first: &PlanPage, end: u64) -> Result<BegunGet, ClientError> {
        let mut version = first.attr.version;
        let mut begun = self.survey_once(first, end).await?;
        let start = first.pieces.first().map_or(0, |piece| piece.offset);
        for _ in 1..SURVEYS_MAX {
            if begun.attr.version == version {
                break;
            }
            let first = self.core.plan_page(&self.cred, begun.attr.inode, start, end).await?;
            let again = self.survey_once(&first, end).await?;
            if !again.pages.starts_with(&begun.pages[..begun.pages.len() - 1]) {
                return Err(replaced());
            }
            version = first.attr.version;
            begun = again;
        }
        Ok(begun)
    }

    async fn survey_once(&self, first: &PlanPage, end: u64) -> Result<BegunGet, ClientError> {
        let note = |page: &PlanPage| (page.next.unwrap_or(page.attr.size.min(end)), digest(&page.pieces));
        let mut attr = first.attr.clone();
        let mut pages = vec![note(first)];
        let mut next = first.next;
        while let Some(at) = next {
            let page = self.core.plan_page(&self.cred, attr.inode, at, end).await?;
            if page.attr.size <= attr.size && (page.attr.size, page.attr.mtime) != (attr.size, attr.mtime) {
                return Err(replaced());
            }
            pages.push(note(&page));
            attr = page.attr;
            next = page.next;
        }
        Ok(BegunGet { attr, pages })
    }

    /// Has `blocks_in_flight` batches on their way. While it has to wait, it adds more from the read-ahead
    /// budget: `writer` may need the rest of the other budget, to store what it gets. On a slow link it has
    /// only as many as arrive in two horizons.
    async fn copy_out(
        &self,
        begun: &Attr,
        pieces: Vec<ReadPiece>,
        writer: &mut dyn DynWriter,
    ) -> Result<(), ClientError> {
        let transfers = &self.core.transfers;
        let usual = self.core.connection.options.blocks_in_flight.max(1);
        let mut batches = VecDeque::from(self.core.batches(pieces));
        let mut depth = usual;
        let mut coming = VecDeque::<Coming>::new();
        let consumer = Consumer::current();
        let horizon = transfers.horizon();
        let block_len = self.core.connection.map().layout.block_len as usize;
        let mut waits = Drain::default();
        // The bill of the first of `batches`.
        let mut next_bill = None::<Bill>;
        loop {
            if coming.front().is_some_and(|first| !first.task.is_finished()) {
                depth = depth.saturating_mul(2).min(transfers.depth_max());
            }
            while coming.len() < depth.min(waits.depth_for(2 * horizon, block_len))
                && let Some(batch) = batches.pop_front()
            {
                let is_extra = coming.iter().filter(|batch| !batch.is_extra).count() >= usual;
                let budget = if is_extra { &transfers.ahead } else { &transfers.budget };
                // Do not wait for the limit or for memory while downloads are in flight: their memory becomes
                // free only when this loop has written their blocks.
                let len = batch.len;
                let lane = if coming.is_empty() { Lane::Now } else { Lane::Ahead };
                let bill =
                    next_bill.get_or_insert_with(|| self.core.connection.bill(Cost::of_bytes(len), lane));
                if coming.is_empty() {
                    bill.await;
                } else if bill.now_or_never().is_none() {
                    batches.push_front(batch);
                    break;
                }
                let _room = match budget.try_take(len) {
                    Some(permit) => permit,
                    None if coming.is_empty() => budget.take(consumer, len).await,
                    None => {
                        batches.push_front(batch);
                        break;
                    }
                };
                next_bill = None;
                let urgency = if coming.is_empty() { Urgency::Now } else { Urgency::Ahead };
                let read = self.clone().read_batch(begun.inode, begun.version, batch.pieces, urgency);
                let task = runtime::spawn("client-download", consumer.over(prepaid(read)));
                coming.push_back(Coming { task, len, is_extra, _room });
            }
            let Some(Coming { task, len, _room, .. }) = coming.pop_front() else { return Ok(()) };
            waits.add(1, runtime::now());
            let reads = task.await.unwrap_or(Err(ClientError::Closed))?;
            waits.remove(1, runtime::now());
            waits.moved(len as u64);
            for read in reads {
                match read {
                    Read::Bytes(bytes) => writer.take(bytes).await?,
                    Read::Zeros(len) => writer.take_hole(len).await?,
                }
            }
        }
    }

    async fn read_batch(
        self,
        inode: InodeId,
        version: Version,
        pieces: Vec<ReadPiece>,
        urgency: Urgency,
    ) -> Result<Vec<Read>, ClientError> {
        let core = &self.core;
        let mut reads = Vec::new();
        let mut contents = std::pin::pin!(core.read_pieces(&self.cred, inode, pieces, Manner::once(urgency)));
        while let Some(content) = contents.next().await {
            match content? {
                Content::Bytes(bytes) => reads.extend(bytes.into_iter().map(Read::Bytes)),
                Content::Zeros(len) => reads.push(Read::Zeros(len)),
                Content::Changed(piece, _) => {
                    reads
                        .push(Read::Bytes(core.read_piece(&self.cred, inode, piece, core.deadline()).await?));
                    // Only a rewrite keeps the bytes, and it keeps the version too.
                    if self.getattr(inode).await?.version != version {
                        return Err(replaced());
                    }
                }
            }
        }
        Ok(reads)
    }
}

/// Tells whether two plans name the same bytes. It leaves out the groups of blocks, because blocks move.
fn digest(pieces: &[ReadPiece]) -> u64 {
    let mut hasher = DefaultHasher::new();
    for ReadPiece { offset, len, source } in pieces {
        match source {
            PieceSource::Zeros => (0, offset, len).hash(&mut hasher),
            PieceSource::Here(bytes) => (1, offset, len, bytes).hash(&mut hasher),
            PieceSource::Block(block, from) => (2, offset, len, block.id, from).hash(&mut hasher),
        }
    }
    hasher.finish()
}

/// A batch on its way.
struct Coming {
    task: Task<Result<Vec<Read>, ClientError>>,
    len: usize,
    /// True if its room is part of the read-ahead budget.
    is_extra: bool,
    _room: FairPermit,
}

/// Bytes that were read, or the length of a hole.
enum Read {
    Bytes(Bytes),
    Zeros(u64),
}

pub(super) fn replaced() -> ClientError {
    let text = "the file was replaced or overwritten while it was read: read it again";
    io::Error::new(io::ErrorKind::StaleNetworkFileHandle, text).into()
}

#[cfg(test)]
mod tests {
    use crate::tests::get::{replace_by_clone, start, write};

    /// If two more replacements brought each page back in time, the get would join both contents.
    #[tokio::test]
    async fn a_survey_spans_an_append_but_no_replacement() {
        let (_fake, client) = start().await;
        write(&client, "/f", "a", (0..2200).step_by(2)).await;
        let inode = client.stat("/f").await.unwrap().inode;
        let first = client.core.plan_page(&client.cred, inode, 0, u64::MAX).await.unwrap();
        let survey = async || client.survey(&first, u64::MAX).await.map(|begun| begun.attr.size);
        write(&client, "/f", "a", [2199]).await;
        assert_eq!(survey().await.unwrap(), 2200);
        Box::pin(replace_by_clone(&client, [1000, 2300])).await;
        assert_eq!(survey().await.unwrap_err().kind(), super::replaced().kind());
    }
}
