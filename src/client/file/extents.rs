//! Reads ranges of files: plans which bytes come from which block, hole or inline extent, then reads them.
//!
//! `file` and `file/get` read through this module; [`Client::locate`] shows where a file's bytes are.
//! Holds: the pieces of a plan cover their range without gap or overlap. A block that cannot be read is an
//! error only if the file still refers to the block. Otherwise the range was overwritten after the plan was
//! made, and the block may have been reclaimed.

use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt, stream};
use std::pin::pin;
use std::time::Duration;

use crate::net::Lane;
use crate::runtime::{self, Backoff, Instant};
use crate::types::limits::Cost;
use crate::types::{
    Attr, BlockId, BlockRef, Cred, Extent, ExtentSource, InodeId, NodeAddress, NodeId, NodeState, Query,
    QueryReply,
};

use crate::blocks::cached::{BlockPart, Gathered, Manner};
use crate::blocks::data_servers::Urgency;
use crate::blocks::fetches::Unread;
use crate::connection::limits::prepaid;
use crate::consumer::Consumer;
use crate::core::Core;
use crate::{Client, ClientError};

/// The maximum number of extents per query. With full blocks, they cover 4 GB.
const PAGE: u32 = 1000;
/// Pause before another attempt to read a block whose servers did not answer.
const AGAIN_PAUSE: Duration = Duration::from_millis(200);
/// The pauses after a server was busy. It has room again as soon as one of its requests ends.
const BUSY_PAUSE: Backoff = Backoff::new(Duration::from_millis(2), AGAIN_PAUSE);
/// Pieces of one batch that are awaited at a time: a quarter of the requests that one connection takes.
const PIECES_AT_A_TIME: usize = 16;

/// Where the bytes of a piece are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PieceSource {
    /// Nowhere: the piece reads as zeros.
    Zeros,
    /// In memory: inline bytes that came with the extents, or unpublished writes of this client.
    Here(Bytes),
    /// In a block, starting at this byte of it.
    Block(BlockRef, u32),
}

/// A part of a read. A piece is at most one block long, unless its source is [`PieceSource::Zeros`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReadPiece {
    pub(crate) offset: u64,
    pub(crate) len: u64,
    pub(crate) source: PieceSource,
}

impl ReadPiece {
    pub(super) const fn end(&self) -> u64 {
        self.offset + self.len
    }

    /// The range of a block that has the bytes, if any.
    pub(super) fn part(&self) -> Option<BlockPart> {
        let PieceSource::Block(block, from) = self.source else { return None };
        Some((block, from..from.saturating_add(u32::try_from(self.len).unwrap_or(u32::MAX))))
    }

    /// The part of the piece that lies in `range`.
    pub(super) fn within(self, range: &std::ops::Range<u64>) -> Option<Self> {
        let from = self.offset.max(range.start);
        let to = self.offset.saturating_add(self.len).min(range.end);
        let len = to.checked_sub(from).filter(|len| *len > 0)?;
        let skip = from - self.offset;
        let source = match self.source {
            PieceSource::Zeros => PieceSource::Zeros,
            PieceSource::Here(bytes) => {
                // An inline extent may be longer than its bytes; the rest reads as zeros.
                let cut = |n: u64| usize::try_from(n).unwrap_or(usize::MAX).min(bytes.len());
                PieceSource::Here(bytes.slice(cut(skip)..cut(skip + len)))
            }
            PieceSource::Block(block, at) => {
                PieceSource::Block(block, at.saturating_add(u32::try_from(skip).unwrap_or(u32::MAX)))
            }
        };
        Some(Self { offset: from, len, source })
    }
}

/// Cuts `offset..end` into pieces. `extents` are those that touch this range, in order.
pub(crate) fn plan(extents: &[Extent], offset: u64, end: u64) -> Vec<ReadPiece> {
    let mut pieces = Vec::new();
    let mut at = offset;
    for extent in extents {
        let source = match &extent.source {
            ExtentSource::Zero => PieceSource::Zeros,
            ExtentSource::Inline(bytes) => PieceSource::Here(bytes.clone()),
            ExtentSource::Block { block, block_offset } => PieceSource::Block(*block, *block_offset),
        };
        let whole = ReadPiece { offset: extent.offset, len: extent.len, source };
        let Some(piece) = whole.within(&(at..end)) else { continue };
        if piece.offset > at {
            pieces.push(ReadPiece { offset: at, len: piece.offset - at, source: PieceSource::Zeros });
        }
        at = piece.offset + piece.len;
        pieces.push(piece);
    }
    if at < end {
        pieces.push(ReadPiece { offset: at, len: end - at, source: PieceSource::Zeros });
    }
    pieces
}

/// Consecutive pieces that are read together.
pub(super) struct Batch {
    pub(super) pieces: Vec<ReadPiece>,
    /// Their bytes in blocks: at most those of one block.
    pub(super) len: usize,
}

/// What a piece has turned out to be.
pub(super) enum Content {
    Bytes(Vec<Bytes>),
    Zeros(u64),
    /// The block of this piece is gone, and the file no longer has it there.
    Changed(ReadPiece, BlockId),
}

/// One page of the plan for a read.
#[derive(Clone, Debug)]
pub(crate) struct PlanPage {
    pub(crate) attr: Attr,
    pub(crate) pieces: Vec<ReadPiece>,
    /// First byte that is not planned yet; none when the range is complete.
    pub(crate) next: Option<u64>,
}

impl Core {
    /// Plans a read of `offset..end`, but not beyond the end of the file. Returns the first page of the plan.
    ///
    /// # Errors
    /// Those of the query.
    pub(crate) async fn plan_page(
        &self,
        cred: &Cred,
        inode: InodeId,
        offset: u64,
        end: u64,
    ) -> Result<PlanPage, ClientError> {
        self.plan_some(cred, inode, offset..end, PAGE).await
    }

    /// Like [`Core::plan_page`], with at most `limit` extents.
    ///
    /// # Errors
    /// Those of [`Core::plan_page`].
    pub(crate) async fn plan_some(
        &self,
        cred: &Cred,
        inode: InodeId,
        range: std::ops::Range<u64>,
        limit: u32,
    ) -> Result<PlanPage, ClientError> {
        let std::ops::Range { start: offset, end } = range;
        let query = Query::Extents { inode, offset, len: end.saturating_sub(offset), limit };
        match self.query(cred, query).await? {
            QueryReply::Extents { attr, extents, end: last } => {
                let end = end.min(attr.size);
                let covered = match extents.last() {
                    Some(extent) if !last => extent.end().min(end),
                    _ => end,
                };
                let pieces = if offset < covered { plan(&extents, offset, covered) } else { Vec::new() };
                Ok(PlanPage { attr, pieces, next: (covered < end).then_some(covered) })
            }
            other => Err(ClientError::Protocol(format!("{other:?} to Extents"))),
        }
    }

    pub(super) fn batches(&self, pieces: Vec<ReadPiece>) -> Vec<Batch> {
        let mut batches = Vec::<Batch>::new();
        let len_max = self.connection.map().layout.block_len as usize;
        for piece in pieces {
            let len = piece.part().map_or(0, |(_, range)| range.len());
            match batches.last_mut().filter(|batch| batch.len + len <= len_max) {
                Some(batch) => {
                    batch.pieces.push(piece);
                    batch.len += len;
                }
                None => batches.push(Batch { pieces: vec![piece], len }),
            }
        }
        batches
    }

    /// Reads pieces of a plan, and gives their contents in order. Every reader of files comes through here.
    /// The errors are those of [`Core::read_piece`].
    pub(super) fn read_pieces<'a>(
        &'a self,
        cred: &'a Cred,
        inode: InodeId,
        pieces: Vec<ReadPiece>,
        manner: Manner,
    ) -> impl Stream<Item = Result<Content, ClientError>> + Send + use<'a> {
        let parts = Vec::from_iter(pieces.iter().filter_map(ReadPiece::part));
        let mut gathered = self.transfers.gather(&parts, manner).into_iter();
        let read = move |piece: ReadPiece| {
            let coming = piece.part().and_then(|_| gathered.next());
            self.content(cred, inode, piece, coming)
        };
        let mut reads = pieces.into_iter().map(read);
        // Most reads have one piece, and need no queue.
        if reads.len() == 1
            && let Some(only) = reads.next()
        {
            return stream::once(only).left_stream();
        }
        stream::iter(reads).buffered(PIECES_AT_A_TIME).right_stream()
    }

    async fn content(
        &self,
        cred: &Cred,
        inode: InodeId,
        piece: ReadPiece,
        coming: Option<Gathered>,
    ) -> Result<Content, ClientError> {
        if let Some(bytes) = coming.as_ref().and_then(Gathered::ready) {
            return Ok(Content::Bytes(vec![bytes]));
        }
        let mut deadline = self.deadline();
        let failed = match coming {
            None if piece.source == PieceSource::Zeros => return Ok(Content::Zeros(piece.len)),
            None => None,
            Some(coming) => match coming.bytes().await {
                Ok(bytes) => return Ok(Content::Bytes(bytes)),
                Err(unread) if unread.transient => Some(unread),
                // The damage may lie beside the piece, so this attempt does not count.
                Err(_) => {
                    deadline = self.deadline();
                    None
                }
            },
        };
        Ok(match Box::pin(self.read_planned(cred, inode, piece.clone(), failed, deadline)).await? {
            Planned::Bytes(bytes) => Content::Bytes(vec![bytes]),
            Planned::Changed(_, block) => Content::Changed(piece, block),
        })
    }

    /// The bytes of all `pieces`, or a block that is no longer part of the file.
    pub(super) async fn read_bytes(
        &self,
        cred: &Cred,
        inode: InodeId,
        pieces: Vec<ReadPiece>,
        manner: Manner,
    ) -> Result<Result<Vec<Bytes>, BlockId>, ClientError> {
        // Most reads are one cached piece. They need no stream, no deadline, and only a small future.
        let cached = match pieces.as_slice() {
            [ReadPiece { len, source: PieceSource::Here(bytes), .. }] if bytes.len() as u64 == *len => {
                Some(bytes.clone())
            }
            [only] => only.part().and_then(|part| self.transfers.cached(part, manner)),
            _ => None,
        };
        match cached {
            Some(bytes) => Ok(Ok(vec![bytes])),
            None => Box::pin(self.collect_bytes(cred, inode, pieces, manner)).await,
        }
    }

    async fn collect_bytes(
        &self,
        cred: &Cred,
        inode: InodeId,
        pieces: Vec<ReadPiece>,
        manner: Manner,
    ) -> Result<Result<Vec<Bytes>, BlockId>, ClientError> {
        const ZEROS: &[u8] = &[0; 64 << 10];
        let mut all = Vec::new();
        let mut contents = pin!(self.read_pieces(cred, inode, pieces, manner));
        while let Some(content) = contents.next().await {
            match content? {
                Content::Bytes(bytes) => all.extend(bytes),
                Content::Zeros(len) => {
                    let len = usize::try_from(len).unwrap_or(usize::MAX);
                    let zeros = |at| Bytes::from_static(&ZEROS[..ZEROS.len().min(len - at)]);
                    all.extend((0..len).step_by(ZEROS.len()).map(zeros));
                }
                Content::Changed(_, block) => return Ok(Err(block)),
            }
        }
        Ok(Ok(all))
    }

    /// Reads a piece of a plan. If the piece's block is gone, asks again what the file holds in that range;
    /// the returned bytes are then newer than the rest of the plan. If fewer bytes than planned are returned,
    /// the file now ends after them.
    ///
    /// # Errors
    /// [`ClientError::BlockLost`] when the file still refers to a block that no server returned before
    /// `deadline`.
    pub(crate) async fn read_piece(
        &self,
        cred: &Cred,
        inode: InodeId,
        piece: ReadPiece,
        deadline: Instant,
    ) -> Result<Bytes, ClientError> {
        let end = piece.offset + piece.len;
        match self.read_planned(cred, inode, piece, None, deadline).await? {
            Planned::Bytes(bytes) => Ok(bytes),
            // Boxed, because the functions call each other.
            Planned::Changed(page, _) => Box::pin(self.read_changed(cred, inode, page, end, deadline)).await,
        }
    }

    /// Reads a piece of a plan. Returns [`Planned::Changed`] if the piece's block is gone and that range of
    /// the file has changed since the plan was made. `failed` is the result of a first attempt.
    ///
    /// # Errors
    /// Those of [`Core::read_piece`].
    async fn read_planned(
        &self,
        cred: &Cred,
        inode: InodeId,
        piece: ReadPiece,
        mut failed: Option<Unread>,
        mut deadline: Instant,
    ) -> Result<Planned, ClientError> {
        let len = usize::try_from(piece.len).map_err(|_| ClientError::Protocol("piece too long".into()))?;
        let (block, block_offset) = match &piece.source {
            PieceSource::Zeros => return Ok(Planned::Bytes(Bytes::from(vec![0; len]))),
            PieceSource::Here(bytes) => {
                self.connection.inbound.pass(bytes.len()).await;
                return Ok(Planned::Bytes(padded(bytes.clone(), len)));
            }
            PieceSource::Block(block, block_offset) => (block, *block_offset),
        };
        let end = piece.offset + piece.len;
        let mut is_renewed = false;
        let mut busy_pause = Duration::ZERO;
        loop {
            let want = u32::try_from(piece.len).unwrap_or(u32::MAX);
            let unread = match failed.take() {
                Some(unread) => unread,
                None => match self.transfers.read_block(block, block_offset, want, deadline).await {
                    Ok(bytes) => return Ok(Planned::Bytes(bytes)),
                    Err(unread) => unread,
                },
            };
            // A slow transfer has broken off and used up the time, so renew the deadline for another attempt.
            // Renew the deadline only once, so that the call fails if the link breaks during every attempt.
            if unread.is_slow && !is_renewed {
                is_renewed = true;
                deadline = deadline.max(self.deadline());
            }
            let late = runtime::now() + AGAIN_PAUSE >= deadline;
            self.records.doubt_overwritten(inode);
            let page = self.plan_page(cred, inode, piece.offset, end).await?;
            let changed = page.pieces.as_slice() != std::slice::from_ref(&piece);
            let is_hopeless = !(changed || unread.transient);
            if late || is_hopeless {
                if !is_hopeless {
                    crate::outages::note();
                }
                return Err(ClientError::BlockLost { block: block.id, tried: unread.tried });
            }
            if changed {
                return Ok(Planned::Changed(page, block.id));
            }
            busy_pause = BUSY_PAUSE.after(busy_pause);
            let pause = if unread.is_busy { Backoff::jitter(busy_pause) } else { AGAIN_PAUSE };
            runtime::sleep(pause).await;
        }
    }

    /// Reads the rest of a range, up to `end`, after it was planned anew. `page` is the first page of the new
    /// plan.
    async fn read_changed(
        &self,
        cred: &Cred,
        inode: InodeId,
        mut page: PlanPage,
        end: u64,
        deadline: Instant,
    ) -> Result<Bytes, ClientError> {
        let mut done = Parts::default();
        loop {
            for piece in page.pieces {
                let len = piece.len;
                let bytes = self.read_piece(cred, inode, piece, deadline).await?;
                let is_end = (bytes.len() as u64) < len;
                done.push(bytes);
                if is_end {
                    return Ok(done.join());
                }
            }
            match page.next {
                Some(next) => page = self.plan_page(cred, inode, next, end).await?,
                None => return Ok(done.join()),
            }
        }
    }

    /// Reads `len` bytes from `offset` on, fewer at the end of the file, and returns them with the file's
    /// attributes at the time of the read. The extents of the range are fetched page by page. All bytes from
    /// one page of extents show the file at the same moment: if a block of the page is gone after an
    /// overwrite, the whole page is read again.
    ///
    /// # Errors
    /// Those of the query and of [`Core::read_piece`].
    pub(crate) async fn read_range(
        &self,
        cred: &Cred,
        inode: InodeId,
        offset: u64,
        len: u64,
    ) -> Result<(Attr, Bytes), ClientError> {
        let deadline = self.deadline();
        let end = offset.saturating_add(len);
        let mut at = offset;
        let mut done = Parts::default();
        loop {
            let page = self.plan_page(cred, inode, at, end).await?;
            let mut reads = stream::iter(self.batches(page.pieces))
                .map(|Batch { pieces, len }| async move {
                    self.connection.bill(Cost::of_bytes(len), Lane::Now).await;
                    let budget = &self.transfers.budget;
                    let _permit =
                        if len > 0 { Some(budget.take(Consumer::current(), len).await) } else { None };
                    prepaid(self.read_bytes(cred, inode, pieces, Manner::once(Urgency::Now))).await
                })
                .buffered(self.transfers.depth_max());
            let mut of_page = Vec::new();
            let mut changed = None;
            while let Some(read) = reads.next().await {
                match read? {
                    Ok(bytes) => of_page.extend(bytes),
                    Err(block) => {
                        changed = Some(block);
                        break;
                    }
                }
            }
            drop(reads);
            if let Some(block) = changed {
                // Give up if the range was overwritten again and again until the deadline.
                if runtime::now() >= self.connection.prolong(deadline) {
                    return Err(ClientError::BlockLost { block, tried: Vec::new() });
                }
                continue;
            }
            done.0.extend(of_page);
            match page.next {
                Some(next) => at = next,
                None => return Ok((page.attr, done.join())),
            }
        }
    }
}

/// The result of reading a piece of a plan.
#[derive(Debug)]
enum Planned {
    /// The bytes of the piece.
    Bytes(Bytes),
    /// The block of the piece is gone. The fields are the first page of a new plan for the piece's range, and
    /// the id of the block that is gone.
    Changed(PlanPage, BlockId),
}

/// Fills up with zeros to `len` bytes: an inline extent may be longer than its bytes.
fn padded(bytes: Bytes, len: usize) -> Bytes {
    if bytes.len() == len {
        return bytes;
    }
    let mut all = BytesMut::with_capacity(len);
    all.extend_from_slice(&bytes[..bytes.len().min(len)]);
    all.resize(len, 0);
    all.freeze()
}

/// Bytes that arrive in parts. A single part is not copied.
#[derive(Default)]
struct Parts(Vec<Bytes>);

impl Parts {
    fn push(&mut self, bytes: Bytes) {
        self.0.push(bytes);
    }

    fn join(mut self) -> Bytes {
        if self.0.len() == 1
            && let Some(only) = self.0.pop()
        {
            return only;
        }
        let mut all = BytesMut::with_capacity(self.0.iter().map(Bytes::len).sum());
        self.0.iter().for_each(|part| all.extend_from_slice(part));
        all.freeze()
    }
}

/// A replica of a located block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replica {
    /// The data server.
    pub node: NodeId,
    /// The name of the data server.
    pub name: String,
    /// The address at which the data server serves blocks.
    pub address: NodeAddress,
    /// The state of the data server, as the cluster sees it.
    pub state: NodeState,
}

/// Where the bytes of a range are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExtentLocation {
    /// Nowhere: a hole, which reads as zeros and takes no space.
    Hole,
    /// Reserved space that was never written; reads as zeros.
    Zero,
    /// In the extent itself, on the metadata servers.
    Inline,
    /// In a block.
    Block {
        /// The block.
        block: BlockRef,
        /// Where in the block the range begins.
        block_offset: u32,
        /// The data servers that hold the block.
        replicas: Vec<Replica>,
    },
}

/// A range of a file and where it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Located {
    /// First byte of the range.
    pub offset: u64,
    /// The length of the range in bytes.
    pub len: u64,
    /// Where the bytes of the range are.
    pub place: ExtentLocation,
}

impl Client {
    /// Where every byte of a file is: its extents in order, with the addresses of their blocks, and the holes
    /// between them.
    ///
    /// # Errors
    /// [`ClientError::Fs`], with the errors of `stat(2)`.
    #[macros::boxed]
    pub async fn locate(&self, inode: InodeId) -> Result<(Attr, Vec<Located>), ClientError> {
        let mut located = Vec::new();
        let mut at = 0;
        loop {
            let page = self.extents_page(inode, at, u64::MAX - at).await?;
            let mut map = self.map();
            let named = |e: &Extent| match &e.source {
                ExtentSource::Block { block, .. } => Some(block.group),
                _ => None,
            };
            if page.extents.iter().filter_map(named).any(|g| !map.groups.contains_key(&g)) {
                map = self.refresh_map().await?;
            }
            for extent in &page.extents {
                if extent.offset > at {
                    located.push(Located {
                        offset: at,
                        len: extent.offset - at,
                        place: ExtentLocation::Hole,
                    });
                }
                let place = match &extent.source {
                    ExtentSource::Zero => ExtentLocation::Zero,
                    ExtentSource::Inline(_) => ExtentLocation::Inline,
                    ExtentSource::Block { block, block_offset } => {
                        let replica = |n: &crate::types::DataNode| Replica {
                            node: n.node,
                            name: n.name.clone(),
                            address: n.address.clone(),
                            state: n.state,
                        };
                        let replicas = map.members(block.group).map(replica).collect();
                        ExtentLocation::Block { block: *block, block_offset: *block_offset, replicas }
                    }
                };
                located.push(Located { offset: extent.offset, len: extent.len, place });
                at = extent.end();
            }
            if page.end || page.extents.is_empty() {
                if at < page.attr.size {
                    located.push(Located {
                        offset: at,
                        len: page.attr.size - at,
                        place: ExtentLocation::Hole,
                    });
                }
                return Ok((page.attr, located));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{BlockId, Checksum, GroupId, SessionId};
    use proptest::prelude::*;

    fn block(index: u64, len: u32) -> BlockRef {
        BlockRef {
            id: BlockId { session: SessionId(1), index },
            group: GroupId(1),
            len,
            checksum: Checksum(0),
        }
    }

    #[test]
    fn a_range_is_cut_out_of_extents_and_holes() {
        let extents = [
            Extent {
                offset: 0,
                len: 100,
                source: ExtentSource::Block { block: block(1, 500), block_offset: 50 },
            },
            Extent { offset: 150, len: 10, source: ExtentSource::Inline(Bytes::from_static(b"0123456789")) },
        ];
        let pieces = plan(&extents, 20, 155);
        let expected = [
            ReadPiece { offset: 20, len: 80, source: PieceSource::Block(block(1, 500), 70) },
            ReadPiece { offset: 100, len: 50, source: PieceSource::Zeros },
            ReadPiece { offset: 150, len: 5, source: PieceSource::Here(Bytes::from_static(b"01234")) },
        ];
        assert_eq!(pieces, expected);
        assert_eq!(plan(&[], 5, 9), [ReadPiece { offset: 5, len: 4, source: PieceSource::Zeros }]);
    }

    proptest! {
        /// The pieces of a plan cover the whole range in order, whatever the extents are.
        #[test]
        fn pieces_cover_the_range_exactly(
            gaps in prop::collection::vec((0u64..50, 1u64..50), 0..20),
            offset in 0u64..500,
            len in 1u64..500,
        ) {
            let mut extents = Vec::new();
            let mut at = 0;
            for (i, (gap, len)) in gaps.into_iter().enumerate() {
                at += gap;
                extents.push(Extent { offset: at, len, source: ExtentSource::Block { block: block(i as u64, 100), block_offset: 0 } });
                at += len;
            }
            let touching: Vec<_> =
                extents.into_iter().filter(|e| e.offset < offset + len && e.end() > offset).collect();
            let mut next = offset;
            for piece in plan(&touching, offset, offset + len) {
                prop_assert_eq!(piece.offset, next);
                prop_assert!(piece.len > 0);
                next += piece.len;
            }
            prop_assert_eq!(next, offset + len);
        }
    }
}
