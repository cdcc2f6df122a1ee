//! Reads names, attributes and bytes of a snapshot, by inode. Only the views of mounts use the cache.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;

use super::ranges::part;
use crate::blocks::cached::Manner;
use crate::blocks::data_servers::Urgency;
use crate::blocks::stream::AnyWriter;
use crate::coherence::leases::AnswerSource;
use crate::connection::unexpected;
use crate::consumer::Consumer;
use crate::types::{
    Access, Attr, Cookie, DirEntry, Extent, ExtentSource, FileKind, FsError, InodeId, Listed, Name,
    NamedInode, Query, QueryReply,
};
use crate::{BlockWriter, Client, ClientError, SeekFor, Top, runtime};

/// One read asks for this many pieces of blocks at a time.
const PIECES_IN_FLIGHT: usize = 32;
/// Pause before another attempt to read a block whose servers did not answer.
const AGAIN_PAUSE: Duration = Duration::from_millis(200);

/// A snapshot, with the rights of a client. Every call fails with ESTALE once the snapshot is removed.
#[derive(Clone, Debug)]
pub struct SnapshotView {
    pub(super) client: Client,
    pub(super) number: u32,
    source: AnswerSource,
}

#[macros::internal]
impl Client {
    /// The snapshot with this number.
    #[must_use]
    pub fn view_of(&self, number: u32) -> SnapshotView {
        SnapshotView { client: self.clone(), number, source: AnswerSource::Servers }
    }

    /// As [`Client::view_of`], for a reader that repeats its questions. The client keeps the answers.
    #[must_use]
    pub fn cached_view_of(&self, number: u32) -> SnapshotView {
        SnapshotView { client: self.clone(), number, source: AnswerSource::Cache }
    }

    /// A client only for reading, for which `path` is this inode of the snapshot `number`. It answers for
    /// names and attributes as usual; [`Client::get_shown`] gives the contents.
    #[must_use]
    pub fn showing(&self, path: &Path, number: u32, inode: InodeId) -> Self {
        Self {
            top: Some(Arc::new(Top { path: path.to_owned(), inode, snapshot: Some(number) })),
            ..self.clone()
        }
    }

    /// As [`Client::get_inode`], also for a client that shows a snapshot.
    pub async fn get_shown(&self, inode: InodeId, writer: impl BlockWriter) -> Result<Attr, ClientError> {
        self.get_shown_into(inode, Box::new(writer)).await
    }

    #[macros::boxed]
    async fn get_shown_into(&self, inode: InodeId, mut writer: AnyWriter<'_>) -> Result<Attr, ClientError> {
        let Some(number) = self.shown_snapshot() else { return self.get_live(inode, writer).await };
        let view = self.view_of(number);
        let attr = self.access(inode, Access::READ).await?;
        let mut at = 0;
        let is_hole = |extent: &Extent| extent.source == ExtentSource::Zero;
        while at < u64::MAX {
            let (_, extents, next) = view.page(inode, at..u64::MAX).await?;
            let extents = with_holes(&extents, at..next.min(attr.size));
            for run in extents.chunk_by(|a, b| is_hole(a) == is_hole(b)) {
                if is_hole(&run[0]) {
                    writer.take_hole(run.iter().map(|hole| hole.len).sum()).await?;
                    continue;
                }
                for extents in run.chunks(self.core.connection.options.blocks_in_flight.max(1)) {
                    // The share of one block for each batch bounds how many files are read at a time.
                    let len = usize::try_from(extents[0].len).unwrap_or(usize::MAX);
                    let _room = self.core.transfers.ahead.take(Consumer::current(), len).await;
                    for bytes in Box::pin(view.read_extents(inode, extents)).await? {
                        writer.take(bytes).await?;
                    }
                }
            }
            at = if next < attr.size { next } else { u64::MAX };
        }
        writer.end().await?;
        Ok(attr)
    }
}

impl SnapshotView {
    pub(super) async fn ask(&self, query: Query) -> Result<QueryReply, ClientError> {
        self.client.query_at_from(self.source, self.number, query).await
    }

    pub(super) fn uncached(&self) -> Self {
        self.client.view_of(self.number)
    }

    async fn one(&self, query: Query) -> Result<NamedInode, ClientError> {
        match self.ask(query).await? {
            QueryReply::Steps(mut steps) if steps.len() == 1 => Ok(steps.remove(0)),
            other => Err(unexpected(&other)),
        }
    }

    /// The attributes of `inode`, as the snapshot has them.
    #[macros::boxed]
    pub async fn seen(&self, inode: InodeId) -> Result<NamedInode, ClientError> {
        self.one(Query::Here { start: inode, names: Vec::new() }).await
    }

    /// EACCES if the caller has lost the permission to read `inode`, or to reach it, since the snapshot. This
    /// always asks a server, and makes no check of the old permissions.
    #[macros::boxed]
    pub async fn require_still_readable(&self, inode: InodeId, is_dir: bool) -> Result<(), ClientError> {
        let core = &self.client.core;
        if core.delegations.logs_permissions() {
            core.delegations.flush_log(Some(core.deadline())).await?;
        }
        let query = match is_dir {
            true => Query::ReadDir { inode, after: Cookie(0), limit: 1, with_attrs: false },
            false => Query::Extents { inode, offset: 0, len: 0, limit: 1 },
        };
        self.uncached().ask(query).await.map(drop)
    }

    /// The inode with this name in `dir`, if there is one.
    #[macros::boxed]
    pub async fn child(&self, dir: InodeId, name: &Name) -> Result<Option<NamedInode>, ClientError> {
        match self.one(Query::Steps { start: dir, names: vec![name.clone()] }).await {
            Err(error) if error.is_not_found() => Ok(None),
            found => found.map(Some),
        }
    }

    /// `start`, and the inode of each name of `path`. Empty if the path leads nowhere.
    pub(super) async fn trail(&self, start: InodeId, path: &[Name]) -> Result<Vec<NamedInode>, ClientError> {
        let names = path[..path.len().min(Query::WALK_MAX)].to_vec();
        let reply = self.ask(Query::Here { start, names }).await?;
        let QueryReply::Steps(mut trail) = reply else { return Err(unexpected(&reply)) };
        // That answer does not say why it ends early.
        while let Some(dir) = trail.last()
            && let Some(name) = path.get(trail.len() - 1)
        {
            let is_dir = dir.attr.kind == FileKind::Dir;
            let next = if is_dir { self.child(dir.attr.inode, name).await? } else { None };
            let Some(next) = next else { return Ok(Vec::new()) };
            trail.push(next);
        }
        Ok(trail)
    }

    /// The directory that holds `inode`.
    #[macros::boxed]
    pub async fn parent(&self, inode: InodeId) -> Result<InodeId, ClientError> {
        let reply = self.ask(Query::Parent { inode }).await?;
        if let QueryReply::Found(found) = reply { Ok(found.attr.inode) } else { Err(unexpected(&reply)) }
    }

    /// A page of a directory, and whether it is the last one.
    #[macros::boxed]
    pub async fn list(
        &self,
        inode: InodeId,
        after: Cookie,
        limit: u32,
    ) -> Result<(Vec<Listed>, bool), ClientError> {
        match self.ask(Query::List { inode, after, limit }).await? {
            QueryReply::Listed { entries, end } if end || !entries.is_empty() => Ok((entries, end)),
            other => Err(unexpected(&other)),
        }
    }

    /// As [`SnapshotView::list`], but without attributes if the key's users may not search the directory.
    #[macros::boxed]
    pub async fn entries(
        &self,
        inode: InodeId,
        after: Cookie,
        limit: u32,
    ) -> Result<(Vec<DirEntry>, bool), ClientError> {
        let page = |with_attrs| self.ask(Query::ReadDir { inode, after, limit, with_attrs });
        let reply = match page(true).await {
            Err(error) if error.fs() == Some(FsError::Denied) => page(false).await,
            other => other,
        };
        match reply? {
            QueryReply::Page { entries, end } if end || !entries.is_empty() => Ok((entries, end)),
            other => Err(unexpected(&other)),
        }
    }

    /// The target of a symlink.
    #[macros::boxed]
    pub async fn read_link(&self, inode: InodeId) -> Result<Bytes, ClientError> {
        let reply = self.ask(Query::ReadLink { inode }).await?;
        if let QueryReply::Target(target) = reply { Ok(target) } else { Err(unexpected(&reply)) }
    }

    /// The value of an extended attribute.
    #[macros::boxed]
    pub async fn xattr(&self, inode: InodeId, name: Bytes) -> Result<Bytes, ClientError> {
        let reply = self.ask(Query::GetXattr { inode, name }).await?;
        if let QueryReply::Xattr(value) = reply { Ok(value) } else { Err(unexpected(&reply)) }
    }

    /// The names of the extended attributes of `inode`.
    #[macros::boxed]
    pub async fn xattr_names(&self, inode: InodeId) -> Result<Vec<Bytes>, ClientError> {
        let reply = self.ask(Query::ListXattr { inode }).await?;
        if let QueryReply::Xattrs(names) = reply { Ok(names) } else { Err(unexpected(&reply)) }
    }

    /// The file's attributes, the first extents within `range`, and where the next page begins.
    pub(super) async fn page(
        &self,
        inode: InodeId,
        range: Range<u64>,
    ) -> Result<(Attr, Vec<Extent>, u64), ClientError> {
        match self
            .ask(Query::Extents { inode, offset: range.start, len: range.end - range.start, limit: 1000 })
            .await?
        {
            QueryReply::Extents { attr, extents, end } if end || !extents.is_empty() => {
                let last = if end { None } else { extents.last() };
                let next = last.map_or(range.end, Extent::end);
                let range = range.start..range.end.min(attr.size);
                Ok((attr, extents.iter().filter_map(|extent| part(extent, &range)).collect(), next))
            }
            other => Err(unexpected(&other)),
        }
    }

    /// All extents within `range`, and the first later byte before `horizon` that an extent covers.
    pub(super) async fn extents(
        &self,
        inode: InodeId,
        range: Range<u64>,
        horizon: u64,
    ) -> Result<(Vec<Extent>, Option<u64>), ClientError> {
        let mut within = Vec::new();
        let mut at = range.start;
        while at < horizon {
            let (_, page, next) = self.page(inode, at..horizon).await?;
            within.extend(page.iter().filter_map(|extent| part(extent, &range)));
            if let Some(later) = page.iter().find(|extent| extent.end() > range.end) {
                return Ok((within, Some(later.offset.max(range.end))));
            }
            at = next;
        }
        Ok((within, None))
    }

    /// Consecutive pieces of `len` bytes in all, or of fewer at the end of the file.
    #[macros::boxed]
    pub async fn read(&self, inode: InodeId, offset: u64, len: u32) -> Result<Vec<Bytes>, ClientError> {
        let mut pieces = Vec::new();
        let mut at = offset;
        let mut end = offset.saturating_add(len.into());
        while at < end {
            let (attr, extents, next) = self.page(inode, at..end).await?;
            end = end.min(attr.size);
            pieces.extend(self.read_extents(inode, &with_holes(&extents, at..next.min(end))).await?);
            at = next;
        }
        Ok(pieces)
    }

    pub(super) async fn read_extents(
        &self,
        inode: InodeId,
        extents: &[Extent],
    ) -> Result<Vec<Bytes>, ClientError> {
        let in_block = |extent: &Extent| match extent.source {
            ExtentSource::Block { block, block_offset: from } => {
                Some((block, from..from.checked_add(extent.len.try_into().ok()?)?))
            }
            _ => None,
        };
        let mut pieces = Vec::new();
        let parts = Vec::from_iter(extents.iter().filter_map(in_block));
        let mut gathered = self.client.core.transfers.gather(&parts, Manner::once(Urgency::Now)).into_iter();
        for extents in extents.chunks(PIECES_IN_FLIGHT) {
            let reads = extents.iter().map(|extent| {
                let coming = in_block(extent).and_then(|_| gathered.next());
                async move {
                    if let Some(coming) = coming
                        && let Ok(bytes) = coming.bytes().await
                    {
                        return Ok(bytes);
                    }
                    self.read_extent(inode, extent.clone()).await
                }
            });
            let read = try_join_all(reads).await?;
            pieces.extend(read.into_iter().flatten());
        }
        Ok(pieces)
    }

    async fn read_extent(&self, inode: InodeId, extent: Extent) -> Result<Vec<Bytes>, ClientError> {
        let core = &self.client.core;
        let mut pieces = Vec::new();
        let mut left = vec![extent];
        let mut patience = None;
        while let Some(extent) = left.pop() {
            let len = u32::try_from(extent.len).map_err(|_| unexpected(&extent))?;
            match &extent.source {
                ExtentSource::Zero => pieces.push(vec![0; len as usize].into()),
                ExtentSource::Inline(bytes) if bytes.len() == len as usize => {
                    core.connection.inbound.pass(bytes.len()).await;
                    pieces.push(bytes.clone());
                }
                ExtentSource::Inline(_) => return Err(unexpected(&extent)),
                ExtentSource::Block { block, block_offset } => {
                    match Box::pin(core.transfers.read_block(block, *block_offset, len, core.deadline()))
                        .await
                    {
                        Ok(bytes) => pieces.push(bytes),
                        Err(unread) => {
                            // A rewrite may have moved the bytes. The answer also brings new tokens.
                            core.records.forget_snapshot_extents();
                            let view = self.uncached();
                            let (now, _) =
                                view.extents(inode, extent.offset..extent.end(), extent.end()).await?;
                            let has_moved = now != [extent.clone()];
                            let is_hopeless = !unread.transient && !has_moved;
                            if patience.is_some_and(|until| is_hopeless || runtime::now() > until) {
                                if !is_hopeless {
                                    crate::outages::note();
                                }
                                return Err(ClientError::BlockLost { block: block.id, tried: unread.tried });
                            }
                            if now.iter().map(|extent| extent.len).sum::<u64>() != extent.len {
                                return Err(unexpected(&now));
                            }
                            patience = patience.or(Some(core.deadline()));
                            left.extend(now.into_iter().rev());
                            if !has_moved {
                                runtime::sleep(AGAIN_PAUSE).await;
                            }
                        }
                    }
                }
            }
        }
        Ok(pieces)
    }

    /// As [`Client::seek_at`].
    #[macros::boxed]
    pub async fn seek(&self, inode: InodeId, offset: u64, what: SeekFor) -> Result<u64, ClientError> {
        let mut at = offset;
        let mut data_end = offset;
        loop {
            let (attr, extents, next) = self.page(inode, at..u64::MAX).await?;
            for extent in extents.iter().filter(|extent| extent.source != ExtentSource::Zero) {
                match what {
                    SeekFor::Data => return Ok(extent.offset),
                    SeekFor::Hole if extent.offset > data_end => return Ok(data_end),
                    SeekFor::Hole => data_end = extent.end(),
                }
            }
            if next >= attr.size {
                let is_found = what == SeekFor::Hole && offset < attr.size;
                return if is_found { Ok(data_end) } else { Err(FsError::NoSuchRange.into()) };
            }
            at = next;
        }
    }
}

/// The parts of `extents` within `range`, and zeros for all the rest of it.
pub(super) fn with_holes(extents: &[Extent], range: Range<u64>) -> Vec<Extent> {
    let hole = |offset: u64, to: u64| {
        (offset < to).then(|| Extent { offset, len: to - offset, source: ExtentSource::Zero })
    };
    let mut all = Vec::new();
    let mut at = range.start;
    for extent in extents.iter().filter_map(|extent| part(extent, &range)) {
        all.extend(hole(at, extent.offset));
        at = extent.end();
        all.push(extent);
    }
    all.extend(hole(at, range.end));
    all
}
