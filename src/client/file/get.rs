//! `get`: a whole file as a stream, with bounded memory and several blocks in flight.
//!
//! Holds: a get that succeeds has no bytes from both sides of a put. Bytes that are appended meanwhile are
//! left out.
//! Not here: directory trees, and attributes of local files (`cli`).

use std::collections::VecDeque;
use std::io;
use std::path::Path;

use bytes::Bytes;

use crate::runtime::{self, Task};
use crate::types::{Access, Attr, FileKind, FsError, InodeId};

use super::super::blocks::budget;
use super::super::blocks::stream::BlockWriter;
use super::super::error::At;
use super::super::{Client, ClientError};
use super::extents::{Piece, Planned, Source};

/// A file as it was when a get began.
struct Begun {
    attr: Attr,
    /// The first piece that is no hole. A put replaces this piece; an append or a chmod does not.
    first: Option<Piece>,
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
    /// `StaleNetworkFileHandle` if the file is replaced meanwhile, and its old bytes are out of reach.
    pub async fn get(&self, path: impl AsRef<Path>, writer: impl BlockWriter) -> Result<Attr, ClientError> {
        let path = path.as_ref();
        let attr = self.stat(path).await?;
        self.get_inode(attr.inode, writer).await.at(path)
    }

    /// Like [`Client::get`], by inode.
    ///
    /// # Errors
    /// Those of [`Client::get`].
    pub async fn get_inode(&self, inode: InodeId, mut writer: impl BlockWriter) -> Result<Attr, ClientError> {
        let attr = self.access(inode, Access::READ).await?;
        match attr.kind {
            FileKind::File => {}
            FileKind::Dir => return Err(FsError::IsDir.into()),
            _ => return Err(FsError::Invalid.into()),
        }
        // While the handle is held, the file can be read to its end even if it is unlinked.
        let session = self.core.connection.session(self.core.deadline()).await?;
        let _handle = session.hold(inode);
        let mut page = self.core.plan_page(&self.cred, inode, 0, u64::MAX).await?;
        let first = page.pieces.iter().find(|piece| piece.source != Source::Zeros).cloned();
        let begun = Begun { attr: page.attr, first };
        loop {
            self.copy_out(&begun, page.pieces.into(), &mut writer).await?;
            let Some(at) = page.next else { break };
            page = self.core.plan_page(&self.cred, inode, at, begun.attr.size).await?;
            if page.attr.version != begun.attr.version {
                self.require_unreplaced(&begun).await?;
            }
        }
        writer.end().await?;
        Ok(begun.attr)
    }

    async fn copy_out(
        &self,
        begun: &Begun,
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
                let (client, inode) = (self.clone(), begun.attr.inode);
                let read = async move { client.read_ahead(inode, piece, permit).await };
                coming.push_back(runtime::spawn("client-download", read));
            }
            let Some(read) = coming.pop_front() else { return Ok(()) };
            match read.await.unwrap_or(Err(ClientError::Closed))? {
                Read::Bytes { bytes, is_newer, permit: _permit } => {
                    if is_newer {
                        self.require_unreplaced(begun).await?;
                    }
                    writer.take(bytes).await?;
                }
                Read::Zeros(len) => writer.take_hole(len).await?,
            }
        }
    }

    async fn read_ahead(
        &self,
        inode: InodeId,
        piece: Piece,
        permit: budget::Permit,
    ) -> Result<Read, ClientError> {
        if piece.source == Source::Zeros {
            return Ok(Read::Zeros(piece.len));
        }
        let (core, len) = (&self.core, piece.len);
        if let Planned::Bytes(bytes) =
            core.read_planned(&self.cred, inode, piece.clone(), core.deadline()).await?
        {
            return Ok(Read::Bytes { bytes, is_newer: false, permit });
        }
        let bytes = core.read_piece(&self.cred, inode, piece, core.deadline()).await?;
        if bytes.len() as u64 == len {
            Ok(Read::Bytes { bytes, is_newer: true, permit })
        } else {
            Err(replaced())
        }
    }

    /// Fails if the file was replaced or cut. A rewrite replaces blocks too, but leaves the version alone.
    async fn require_unreplaced(&self, begun: &Begun) -> Result<(), ClientError> {
        let (from, to) =
            begun.first.as_ref().map_or((0, 0), |first| (first.offset, first.offset + first.len));
        let now = self.core.plan_page(&self.cred, begun.attr.inode, from, to).await?;
        let has_only_grown = now.attr.size >= begun.attr.size && now.pieces == begun.first.as_slice();
        if now.attr.version == begun.attr.version || has_only_grown { Ok(()) } else { Err(replaced()) }
    }
}

/// A piece that was read: its bytes with their permit, or the number of zeros.
enum Read {
    Bytes {
        bytes: Bytes,
        /// The planned block is gone, and these are the bytes that the file has now.
        is_newer: bool,
        permit: budget::Permit,
    },
    Zeros(u64),
}

fn replaced() -> ClientError {
    let text = "the file was replaced while it was read: read it again";
    io::Error::new(io::ErrorKind::StaleNetworkFileHandle, text).into()
}
