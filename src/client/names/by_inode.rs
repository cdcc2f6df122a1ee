//! The namespace by inode: one method for each query and update. The mount and `by_path` call these methods.
//!
//! Holds: each call sends one request; `readdir_page` sends one for each page. Only truncating a file with
//! very many extents takes more requests. The type [`Name`] guarantees valid names; the cluster checks
//! permissions, with the rights of [`Client::with_cred`].
//! Not here: paths (`by_path`), file data (`file`).

use std::time::Duration;

use bytes::Bytes;

use crate::types::{
    Access, Attr, Cookie, DirEntry, Extent, FileKind, Found, FsTotals, InodeId, Link, Listed, LogIndex,
    MakeNode, Name, NamedInode, Query, QueryReply, RangeChange, RemoveXattr, Rename, SetAttr, SetAttrs,
    SetLabel, SetXattr, Unlink, Update, UpdateReply, XattrMode,
};

use crate::connection::unexpected;
use crate::wire::message::{MetaReply, MetaRequest};
use crate::{Client, ClientError};

/// A page of the extents of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExtentPage {
    /// The attributes of the file at the moment when the extents were read.
    pub attr: Attr,
    /// The extents that touch the range, in order. The first and the last extent may reach beyond the range.
    pub extents: Vec<Extent>,
    /// True if this is the last page of the range.
    pub end: bool,
}

/// The query for the attributes of one inode.
const fn here(inode: InodeId) -> Query {
    Query::Here { start: inode, names: Vec::new() }
}

/// The attributes in the answer to [`here`].
fn one(reply: QueryReply) -> Result<Attr, ClientError> {
    match reply {
        QueryReply::Steps(mut steps) if steps.len() == 1 => Ok(steps.remove(0).attr),
        other => Err(unexpected(&other)),
    }
}

impl Client {
    async fn ask(&self, query: Query) -> Result<QueryReply, ClientError> {
        let Some(number) = self.shown_snapshot() else { return self.core.query(&self.cred, query).await };
        self.query_at(number, query).await
    }

    async fn change(&self, update: Update) -> Result<UpdateReply, ClientError> {
        self.core.update(&self.cred, update).await
    }

    async fn change_attr(&self, update: Update) -> Result<Attr, ClientError> {
        match self.change(update).await? {
            UpdateReply::Attr(attr) => Ok(attr),
            other => Err(unexpected(&other)),
        }
    }

    async fn found(&self, query: Query) -> Result<Found, ClientError> {
        match self.ask(query).await? {
            QueryReply::Found(found) => Ok(found),
            other => Err(unexpected(&other)),
        }
    }

    /// Gives the cluster a name for people to read. An empty `label` removes the name.
    ///
    /// # Errors
    /// EPERM if the caller is not root. EINVAL if `label` has control characters, or more than
    /// [`SetLabel::LEN_MAX`] bytes.
    #[macros::boxed]
    pub async fn set_label(&self, label: &str) -> Result<(), ClientError> {
        match self.change(Update::SetLabel(SetLabel { label: label.to_owned() })).await? {
            UpdateReply::Done => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// Looks up `name` in `parent`. Returns the attributes of the inode, and the data servers to use for
    /// reading or writing the file.
    ///
    /// # Errors
    /// [`ClientError::Fs`] with the errors of `stat(2)`.
    pub async fn lookup(&self, parent: InodeId, name: &Name) -> Result<Found, ClientError> {
        self.found(Query::Lookup { parent, name: name.clone() }).await
    }

    /// Like [`Client::lookup`], but a missing name is no error.
    #[macros::internal]
    pub async fn child(&self, parent: InodeId, name: &Name) -> Result<Option<Attr>, ClientError> {
        match self.lookup(parent, name).await {
            Err(error) if error.is_not_found() => Ok(None),
            found => Ok(Some(found?.attr)),
        }
    }

    /// Attributes of an inode.
    ///
    /// # Errors
    /// [`ClientError::Fs`]: ESTALE if the inode is gone.
    pub async fn getattr(&self, inode: InodeId) -> Result<Attr, ClientError> {
        Ok(self.found(Query::GetAttr { inode }).await?.attr)
    }

    /// Checks that the caller is permitted this `access` to the inode, and returns the inode's attributes.
    ///
    /// # Errors
    /// [`ClientError::Fs`]: EACCES if the access is not permitted.
    pub async fn access(&self, inode: InodeId, access: Access) -> Result<Attr, ClientError> {
        Ok(self.found(Query::Access { inode, access }).await?.attr)
    }

    /// The parent of a directory.
    ///
    /// # Errors
    /// [`ClientError::Fs`]: ENOTDIR, ESTALE.
    #[macros::boxed]
    pub async fn parent_of(&self, inode: InodeId) -> Result<Found, ClientError> {
        self.found(Query::Parent { inode }).await
    }

    /// Changes attributes. `by_handle` says that the caller has a handle open for writing.
    ///
    /// # Errors
    /// [`ClientError::Fs`] with the errors of `chmod(2)`, `chown(2)`, `truncate(2)` and `utimensat(2)`.
    #[macros::boxed]
    pub async fn setattr_at(
        &self,
        inode: InodeId,
        set: SetAttr,
        by_handle: bool,
    ) -> Result<Attr, ClientError> {
        if let Some(size) = set.size {
            self.shorten(inode, size, by_handle).await?;
        }
        self.change_attr(Update::SetAttrs(SetAttrs { inode, set, by_handle })).await
    }

    /// Sets the access times of at most [`Update::ACCESSED_MAX`] inodes. The library's own reads set no
    /// access times. If this client holds some of the inodes, it releases them first. Inodes that other
    /// clients own are skipped.
    ///
    /// # Errors
    /// If no server answers.
    #[macros::boxed]
    #[macros::internal]
    pub async fn report_reads(&self, reads: Vec<crate::types::Accessed>) -> Result<(), ClientError> {
        self.core.delegations.release(reads.iter().map(|read| read.inode));
        self.core.update(&self.cred, Update::Accessed(reads)).await.map(drop)
    }

    /// Creates a file, directory, symlink or special file. Returns its attributes, and a flag that is true if
    /// the inode is new. If the file exists and `exclusive` is false, returns the attributes of that file.
    ///
    /// # Errors
    /// [`ClientError::Fs`] with the errors of `open(2)`, `mkdir(2)`, `mknod(2)` and `symlink(2)`.
    #[macros::boxed]
    pub async fn make(&self, make: MakeNode) -> Result<(Attr, bool), ClientError> {
        match self.change(Update::Make(make)).await? {
            UpdateReply::Made { attr, created } => Ok((attr, created)),
            other => Err(unexpected(&other)),
        }
    }

    /// Creates a directory.
    ///
    /// # Errors
    /// Those of [`Client::make`].
    #[macros::boxed]
    pub async fn mkdir_at(&self, parent: InodeId, name: Name, mode: u32) -> Result<Attr, ClientError> {
        let make = MakeNode {
            parent,
            name,
            kind: FileKind::Dir,
            mode,
            umask: self.umask,
            rdev: 0,
            content: Bytes::new(),
            exclusive: true,
        };
        Ok(self.make(make).await?.0)
    }

    /// Creates an empty regular file. The returned flag is true if the file is new. If the file exists
    /// already, the call returns that file, or fails if `exclusive` is true.
    ///
    /// # Errors
    /// Those of [`Client::make`].
    #[macros::boxed]
    pub async fn create_at(
        &self,
        parent: InodeId,
        name: Name,
        mode: u32,
        exclusive: bool,
    ) -> Result<(Attr, bool), ClientError> {
        let content = Bytes::new();
        self.make(MakeNode {
            parent,
            name,
            kind: FileKind::File,
            mode,
            umask: self.umask,
            rdev: 0,
            content,
            exclusive,
        })
        .await
    }

    /// Creates a special file. `kind` is a pipe, a socket or a device.
    ///
    /// # Errors
    /// Those of [`Client::make`].
    #[macros::boxed]
    pub async fn mknod_at(
        &self,
        parent: InodeId,
        name: Name,
        kind: FileKind,
        mode: u32,
        rdev: u64,
    ) -> Result<Attr, ClientError> {
        let content = Bytes::new();
        Ok(self
            .make(MakeNode { parent, name, kind, mode, umask: self.umask, rdev, content, exclusive: true })
            .await?
            .0)
    }

    /// Creates a symlink. `target` may be any bytes.
    ///
    /// # Errors
    /// Those of [`Client::make`].
    pub async fn symlink_at(
        &self,
        parent: InodeId,
        name: Name,
        target: impl Into<Bytes>,
    ) -> Result<Attr, ClientError> {
        let make = MakeNode {
            parent,
            name,
            kind: FileKind::Symlink,
            mode: 0o777,
            umask: 0,
            rdev: 0,
            content: target.into(),
            exclusive: true,
        };
        Ok(self.make(make).await?.0)
    }

    /// The target of a symlink.
    ///
    /// # Errors
    /// [`ClientError::Fs`]: EINVAL when the inode is not a symlink.
    #[macros::boxed]
    pub async fn readlink_at(&self, inode: InodeId) -> Result<Bytes, ClientError> {
        match self.ask(Query::ReadLink { inode }).await? {
            QueryReply::Target(target) => Ok(target),
            other => Err(unexpected(&other)),
        }
    }

    /// Gives an inode another name.
    ///
    /// # Errors
    /// [`ClientError::Fs`] with the errors of `link(2)`.
    #[macros::boxed]
    pub async fn link_at(&self, inode: InodeId, parent: InodeId, name: Name) -> Result<Attr, ClientError> {
        self.change_attr(Update::Link(Link { inode, parent, name })).await
    }

    async fn removed(&self, update: Update) -> Result<Option<Attr>, ClientError> {
        match self.change(update).await? {
            UpdateReply::Removed(attr) => Ok(attr),
            UpdateReply::Done => Ok(None),
            other => Err(unexpected(&other)),
        }
    }

    /// Removes a name, which must not belong to a directory. Returns the attributes of the inode that had the
    /// name.
    ///
    /// # Errors
    /// [`ClientError::Fs`] with the errors of `unlink(2)`.
    #[macros::boxed]
    pub async fn unlink_at(&self, parent: InodeId, name: Name) -> Result<Option<Attr>, ClientError> {
        let removed = self.removed(Update::Unlink(Unlink { parent, name: name.clone(), dir: false })).await?;
        if let Some(attr) = &removed {
            self.core.inline_writes.note_unlinked(parent, name, attr);
        }
        Ok(removed)
    }

    /// Removes an empty directory.
    ///
    /// # Errors
    /// [`ClientError::Fs`] with the errors of `rmdir(2)`.
    #[macros::boxed]
    pub async fn rmdir_at(&self, parent: InodeId, name: Name) -> Result<(), ClientError> {
        self.removed(Update::Unlink(Unlink { parent, name, dir: true })).await.map(drop)
    }

    /// Moves a dentry. Returns the attributes of the inode that it replaced, if there was one.
    ///
    /// # Errors
    /// [`ClientError::Fs`] with the errors of `renameat2(2)`.
    #[macros::boxed]
    pub async fn rename_at(&self, rename: Rename) -> Result<Option<Attr>, ClientError> {
        let dir = rename.from_parent;
        let replaced = self.removed(Update::Rename(rename)).await?;
        if let Some(attr) = &replaced {
            self.core.inline_writes.note_replaced(dir, attr);
        }
        Ok(replaced)
    }

    /// Moves a dentry and leaves a whiteout under its old name, as overlay filesystems need it.
    ///
    /// # Errors
    /// [`ClientError::Fs`] with the errors of `renameat2(2)` with `RENAME_WHITEOUT`.
    #[macros::boxed]
    pub async fn rename_with_whiteout_at(&self, rename: Rename) -> Result<Option<Attr>, ClientError> {
        self.removed(Update::RenameWithWhiteout(rename)).await
    }

    /// Changes a range of a file (`fallocate(2)`).
    ///
    /// # Errors
    /// [`ClientError::Fs`] with the errors of `fallocate(2)`.
    #[macros::boxed]
    pub async fn change_range(&self, change: RangeChange) -> Result<Attr, ClientError> {
        self.change_attr(Update::Range(change)).await
    }

    /// A page of a directory, starting after the cookie `after`, and a flag that is true for the last page.
    /// `limit` is clamped to [`Query::READDIR_MAX`].
    ///
    /// # Errors
    /// [`ClientError::Fs`] with the errors of `getdents(2)`.
    #[macros::boxed]
    pub async fn readdir_page(
        &self,
        inode: InodeId,
        after: Cookie,
        limit: u32,
        with_attrs: bool,
    ) -> Result<(Vec<DirEntry>, bool), ClientError> {
        let limit = limit.clamp(1, Query::READDIR_MAX);
        match self.ask(Query::ReadDir { inode, after, limit, with_attrs }).await? {
            QueryReply::Page { entries, end } => Ok((entries, end)),
            other => Err(unexpected(&other)),
        }
    }

    /// Like [`Client::readdir_page`] with attributes, but also tells which entries have extended attributes.
    #[macros::boxed]
    #[macros::internal]
    pub async fn seen_page(
        &self,
        inode: InodeId,
        after: Cookie,
        limit: u32,
    ) -> Result<(Vec<Listed>, bool), ClientError> {
        match self.ask(Query::List { inode, after, limit }).await? {
            QueryReply::Listed { entries, end } => Ok((entries, end)),
            other => Err(unexpected(&other)),
        }
    }

    /// A page of the extents that touch `len` bytes from `offset` on. A `len` of `u64::MAX` means to the end
    /// of the file.
    ///
    /// # Errors
    /// [`ClientError::Fs`].
    #[macros::boxed]
    pub async fn extents_page(
        &self,
        inode: InodeId,
        offset: u64,
        len: u64,
    ) -> Result<ExtentPage, ClientError> {
        /// The number of extents in a page: more than a reader usually needs at a time. 1,000 extents are
        /// some tens of KiB.
        const PAGE: u32 = 1000;
        match self.ask(Query::Extents { inode, offset, len, limit: PAGE }).await? {
            QueryReply::Extents { attr, extents, end } => Ok(ExtentPage { attr, extents, end }),
            other => Err(unexpected(&other)),
        }
    }

    /// The value of an extended attribute.
    ///
    /// # Errors
    /// [`ClientError::Fs`] with the errors of `getxattr(2)`.
    pub async fn getxattr_at(&self, inode: InodeId, name: impl Into<Bytes>) -> Result<Bytes, ClientError> {
        match self.ask(Query::GetXattr { inode, name: name.into() }).await? {
            QueryReply::Xattr(value) => Ok(value),
            other => Err(unexpected(&other)),
        }
    }

    /// The names of all extended attributes that the caller may see.
    ///
    /// # Errors
    /// [`ClientError::Fs`] with the errors of `listxattr(2)`.
    #[macros::boxed]
    pub async fn listxattr_at(&self, inode: InodeId) -> Result<Vec<Bytes>, ClientError> {
        match self.ask(Query::ListXattr { inode }).await? {
            QueryReply::Xattrs(names) => Ok(names),
            other => Err(unexpected(&other)),
        }
    }

    /// Sets an extended attribute.
    ///
    /// # Errors
    /// [`ClientError::Fs`] with the errors of `setxattr(2)`.
    pub async fn setxattr_at(
        &self,
        inode: InodeId,
        name: impl Into<Bytes>,
        value: impl Into<Bytes>,
        mode: XattrMode,
    ) -> Result<(), ClientError> {
        let set = SetXattr { inode, name: name.into(), value: value.into(), mode };
        self.change(Update::SetXattr(set)).await.map(drop)
    }

    /// Removes an extended attribute.
    ///
    /// # Errors
    /// [`ClientError::Fs`] with the errors of `removexattr(2)`.
    pub async fn removexattr_at(&self, inode: InodeId, name: impl Into<Bytes>) -> Result<(), ClientError> {
        self.change(Update::RemoveXattr(RemoveXattr { inode, name: name.into() })).await.map(drop)
    }

    /// The totals of the filesystem.
    ///
    /// # Errors
    /// If no server answers.
    #[macros::boxed]
    pub async fn statfs(&self) -> Result<FsTotals, ClientError> {
        match self.ask(Query::StatFs).await? {
            QueryReply::Totals(totals) => Ok(totals),
            other => Err(unexpected(&other)),
        }
    }

    /// About how many more files the metadata servers have room for; `None` if they do not say.
    ///
    /// # Errors
    /// If no server answers.
    #[macros::boxed]
    pub async fn files_free(&self) -> Result<Option<u64>, ClientError> {
        match self.core.connection.request(&MetaRequest::FilesFree, self.core.deadline()).await? {
            MetaReply::FilesFree(count) => Ok(count),
            other => Err(unexpected(&other)),
        }
    }

    /// The inodes of `names`. The first name is looked up in the directory `start`, and each further name in
    /// the inode that was found before it. The answer ends before the first name that does not exist; a
    /// missing name is an error only if it is the first of `names`. Also returns the log index up to which
    /// the answer shows every update, if that index is known.
    ///
    /// If `since` is given, the answer only needs to show the updates up to the log index `since`, which
    /// costs less. A caller that continues from an earlier answer passes the index of that answer.
    ///
    /// # Errors
    /// Those of [`Client::lookup`], if the first name cannot be looked up.
    pub async fn steps_at(
        &self,
        start: InodeId,
        names: Vec<Name>,
        since: Option<LogIndex>,
    ) -> Result<(Vec<NamedInode>, Option<LogIndex>), ClientError> {
        let query = Query::Steps { start, names };
        match self.core.query_since(&self.cred, query, since, self.core.deadline()).await? {
            (QueryReply::Steps(steps), as_of) => Ok((steps, as_of)),
            (other, _) => Err(unexpected(&other)),
        }
    }

    /// Returns the inode `start`, then the inodes along the path `names`, as [`Client::steps_at`] finds them.
    /// A name that does not exist is no error: the answer ends before that name. Also returns the log index
    /// up to which the answer shows every update, if that index is known.
    ///
    /// # Errors
    /// Those of [`Client::getattr`].
    #[macros::internal]
    pub async fn here_at(
        &self,
        start: InodeId,
        names: Vec<Name>,
    ) -> Result<(Vec<NamedInode>, Option<LogIndex>), ClientError> {
        let query = Query::Here { start, names };
        match self.core.query_since(&self.cred, query, None, self.core.deadline()).await? {
            (QueryReply::Steps(steps), as_of) if !steps.is_empty() => Ok((steps, as_of)),
            (other, _) => Err(unexpected(&other)),
        }
    }

    /// True if the client's leases on records hold now, and cover `inode` if one is given.
    #[must_use]
    #[macros::internal]
    pub fn has_lease(&self, inode: Option<InodeId>) -> bool {
        let records = &self.core.records;
        records.are_leased_for(Duration::ZERO)
            && inode.is_none_or(|inode| records.read_unleased(|part| part.placed(None, inode).is_some()))
    }

    /// True if the client's leases hold for the next `span`.
    #[must_use]
    #[macros::internal]
    pub fn has_leases_for(&self, span: Duration) -> bool {
        self.core.records.are_leased_for(span)
    }

    /// Renews the leases if they have ended. True if the client has heard all recalls from before this call.
    #[macros::boxed]
    #[macros::internal]
    pub async fn renew_leases(&self, patience: Duration) -> bool {
        self.has_lease(None) || self.core.records.renew(&self.core.connection, patience).await
    }

    /// The parent of a directory, if its record is cached. That record may be outdated.
    #[must_use]
    #[macros::internal]
    pub fn cached_parent(&self, dir: InodeId) -> Option<InodeId> {
        self.core.records.read_unleased(|part| part.placed(None, dir))?.1
    }

    /// True if the cached records say that `parent` has no such name.
    #[must_use]
    #[macros::internal]
    pub fn is_known_missing(&self, parent: InodeId, name: Name) -> bool {
        let query = Query::Steps { start: parent, names: vec![name] };
        matches!(self.core.answer_from_here(&self.cred, &query), Some(Err(crate::types::FsError::NotFound)))
    }

    /// The attributes of the inode with this name, and how long a kernel may cache them. No other client
    /// changes the answer during that time.
    ///
    /// # Errors
    /// Those of [`Client::lookup`].
    #[macros::internal]
    pub async fn child_with_ttl(&self, parent: InodeId, name: Name) -> Result<(Attr, Duration), ClientError> {
        let query = Query::Steps { start: parent, names: vec![name.clone()] };
        let deadline = self.core.deadline();
        let mut shown = self.core.answer_kernel_locally(&self.cred, &query);
        if shown.is_none() {
            if self.core.records.is_shared(Some(parent))
                && let Some(attr) = Box::pin(self.shared_child(parent, &name)).await
            {
                return Ok((attr, Duration::ZERO));
            }
            Box::pin(self.core.prefetch_for_lookup(parent, &query)).await;
            shown = self.core.answer_kernel_by_records(&self.cred, &query).await;
        }
        let Some((reply, ttl)) = shown else {
            return Ok((Box::pin(self.stat_or_peek(&query, deadline)).await?, Duration::ZERO));
        };
        let attr = one(reply?)?;
        self.core.prefetchers.names.used([attr.inode], crate::runtime::now());
        Ok((attr, ttl))
    }

    /// The attributes of an inode, and how long a kernel may keep them.
    ///
    /// # Errors
    /// Those of [`Client::getattr`].
    #[macros::internal]
    pub async fn attr_with_ttl(&self, inode: InodeId) -> Result<(Attr, Duration), ClientError> {
        let deadline = self.core.deadline();
        match self.core.answer_kernel_by_records(&self.cred, &here(inode)).await {
            Some((reply, ttl)) => Ok((one(reply?)?, ttl)),
            None => {
                Ok((Box::pin(self.stat_or_peek(&Query::GetAttr { inode }, deadline)).await?, Duration::ZERO))
            }
        }
    }

    /// As [`Client::child_with_ttl`], from cached records only. `None` if the cluster would have to be asked.
    #[must_use]
    #[macros::internal]
    pub fn cached_child_with_ttl(&self, parent: InodeId, name: &Name) -> Option<(Attr, Duration)> {
        let query = Query::Steps { start: parent, names: vec![name.clone()] };
        let (reply, ttl) = self.core.answer_kernel_locally(&self.cred, &query)?;
        Some((one(reply.ok()?).ok()?, ttl))
    }

    /// Returns a page of a directory, and a flag that is true for the last page. Afterwards
    /// [`Client::cached_child_with_ttl`] has the attributes of most entries. If another client holds the
    /// directory, the call recalls the directory. The call does not recall the inodes of the entries. So
    /// their attributes may lack unpublished writes, and changes that holders have not sent yet.
    ///
    /// # Errors
    /// Those of [`Client::readdir_page`].
    #[macros::boxed]
    #[macros::internal]
    pub async fn page_with_attrs(
        &self,
        inode: InodeId,
        after: Cookie,
        limit: u32,
    ) -> Result<(Vec<Listed>, bool), ClientError> {
        let query = Query::List { inode, after, limit };
        let deadline = self.core.deadline();
        Box::pin(self.core.prefetch_for_listing(inode, after)).await;
        let asked = self.core.query_past_delegations(&self.cred, &query, None, true, deadline);
        match Box::pin(asked).await?.result? {
            QueryReply::Listed { entries, end } => {
                let inodes = entries.iter().map(|entry| entry.seen.attr.inode);
                self.core.prefetchers.names.used(inodes, crate::runtime::now());
                Ok((entries, end))
            }
            other => Err(unexpected(&other)),
        }
    }

    /// True if a kernel may still cache attributes of this inode from an earlier answer.
    #[must_use]
    #[macros::internal]
    pub fn is_in_kernel(&self, inode: InodeId) -> bool {
        self.core.records.is_in_kernel(inode) || self.core.delegations.is_in_kernel(inode)
    }

    pub(super) async fn walk_query(&self, start: InodeId, names: Vec<Name>) -> Result<Walked, ClientError> {
        match self.ask(Query::Walk { start, names }).await? {
            QueryReply::Walked { found, rest, parent } => Ok(Walked { found, rest, parent }),
            other => Err(unexpected(&other)),
        }
    }
}

/// The answer to [`Query::Walk`].
#[derive(Debug)]
pub(super) struct Walked {
    pub(super) found: Found,
    pub(super) rest: u32,
    pub(super) parent: InodeId,
}
