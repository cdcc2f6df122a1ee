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

use crate::runtime::{self, Task};
use crate::types::{Access, Attr, FileKind, FsError, InodeId, Version};

use super::super::blocks::budget;
use super::super::blocks::stream::BlockWriter;
use super::super::error::At;
use super::super::{Client, ClientError};
use super::extents::{Piece, PlanPage, Planned, Source};

/// Most attempts to plan a file of several pages from one version. Each costs a query for each page.
const SURVEYS_MAX: usize = 4;

/// A file as it was when a get began.
#[derive(Clone)]
pub(super) struct Begun {
    pub(super) attr: Attr,
    /// The end and the [`digest`] of each page of the plan. The pages themselves could fill the memory.
    pages: Vec<(u64, u64)>,
}

impl Client {
    /// How often a caller that can start over tries to get a file that is replaced again and again.
    #[doc(hidden)]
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
    pub(super) async fn get_begun(
        &self,
        Begun { attr, pages }: Begun,
        first: PlanPage,
        mut at: u64,
        wanted: Range<u64>,
        mut writer: impl BlockWriter,
    ) -> Result<Attr, ClientError> {
        let (mut first, inode) = (Some(first).filter(|first| first.attr.version == attr.version), attr.inode);
        for (end, surveyed) in pages {
            if end <= wanted.start {
                (at, first) = (end, None);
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
                self.copy_out(&attr, pieces, &mut writer).await?;
            }
        }
        writer.end().await?;
        Ok(attr)
    }

    /// Plans the file up to `end`, if possible from one version. A file that keeps growing has none for long
    /// enough. The get then shows the moment of the last page, if no look finds an earlier page changed.
    pub(super) async fn survey(&self, first: &PlanPage, end: u64) -> Result<Begun, ClientError> {
        let (mut version, mut begun) = (first.attr.version, self.survey_once(first, end).await?);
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
            (version, begun) = (first.attr.version, again);
        }
        Ok(begun)
    }

    async fn survey_once(&self, first: &PlanPage, end: u64) -> Result<Begun, ClientError> {
        let note = |page: &PlanPage| (page.next.unwrap_or(page.attr.size.min(end)), digest(&page.pieces));
        let (mut attr, mut pages, mut next) = (first.attr.clone(), vec![note(first)], first.next);
        while let Some(at) = next {
            let page = self.core.plan_page(&self.cred, attr.inode, at, end).await?;
            if page.attr.size <= attr.size && (page.attr.size, page.attr.mtime) != (attr.size, attr.mtime) {
                return Err(replaced());
            }
            pages.push(note(&page));
            (attr, next) = (page.attr, page.next);
        }
        Ok(Begun { attr, pages })
    }

    async fn copy_out(
        &self,
        begun: &Attr,
        mut pieces: VecDeque<Piece>,
        writer: &mut impl BlockWriter,
    ) -> Result<(), ClientError> {
        let mut coming: VecDeque<Task<Result<Read, ClientError>>> = VecDeque::new();
        loop {
            while coming.len() < self.core.connection.options.blocks_in_flight.max(1)
                && let Some(piece) = pieces.pop_front()
            {
                let len = match piece.source {
                    Source::Block(..) => usize::try_from(piece.len).unwrap_or(usize::MAX),
                    Source::Zeros | Source::Here(_) => 0,
                };
                // Do not wait for memory while downloads are in flight: the memory may become free only when
                // this loop has written their blocks.
                let permit = match budget::try_take(&self.core.transfers.budget, len) {
                    None if coming.is_empty() => budget::take(&self.core.transfers.budget, len).await,
                    None => {
                        pieces.push_front(piece);
                        break;
                    }
                    permit => permit,
                };
                let (client, inode, version) = (self.clone(), begun.inode, begun.version);
                let read = async move { client.read_ahead(inode, version, piece, permit).await };
                coming.push_back(runtime::spawn("client-download", read));
            }
            let Some(read) = coming.pop_front() else { return Ok(()) };
            match read.await.unwrap_or(Err(ClientError::Closed))? {
                Read::Bytes(bytes, _permit) => writer.take(bytes).await?,
                Read::Zeros(len) => writer.take_hole(len).await?,
            }
        }
    }

    async fn read_ahead(
        &self,
        inode: InodeId,
        version: Version,
        piece: Piece,
        permit: budget::Permit,
    ) -> Result<Read, ClientError> {
        if piece.source == Source::Zeros {
            return Ok(Read::Zeros(piece.len));
        }
        let core = &self.core;
        if let Planned::Bytes(bytes) =
            core.read_planned(&self.cred, inode, piece.clone(), core.deadline()).await?
        {
            return Ok(Read::Bytes(bytes, permit));
        }
        let bytes = core.read_piece(&self.cred, inode, piece, core.deadline()).await?;
        // The planned block is gone. Only a rewrite keeps the bytes, and it keeps the version too.
        if self.getattr(inode).await?.version == version {
            Ok(Read::Bytes(bytes, permit))
        } else {
            Err(replaced())
        }
    }
}

/// Tells whether two plans name the same bytes. It leaves out the groups of blocks, because blocks move.
fn digest(pieces: &[Piece]) -> u64 {
    let mut hasher = DefaultHasher::new();
    for Piece { offset, len, source } in pieces {
        match source {
            Source::Zeros => (0, offset, len).hash(&mut hasher),
            Source::Here(bytes) => (1, offset, len, bytes).hash(&mut hasher),
            Source::Block(block, from) => (2, offset, len, block.id, from).hash(&mut hasher),
        }
    }
    hasher.finish()
}

/// A piece that was read: its bytes with their permit, or the number of zeros.
enum Read {
    Bytes(Bytes, budget::Permit),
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
