//! Opens files by inode or by (parent, name), as a mount does. Also creates files, holds inodes, and seeks in
//! files.
//!
//! Holds: a handle is taken before the query that checks the permissions, so that an inode which is unlinked
//! meanwhile continues to exist; opening an existing file is a query, not an update (unless it truncates the
//! file).
//! Not here: reading and writing (`file`), names without open files (`names/by_inode`).

use crate::types::{
    Access, Attr, ExtentSource, FileKind, FsError, InodeId, MakeNode, MakeUnnamed, Name, Query, QueryReply,
    SetAttr, Update, UpdateReply,
};
use crate::wire::Applied;

use crate::connection::metadata::session::Handle;
use crate::{Client, ClientError, File, OpenOptions};

/// Keeps an inode alive, even after its last name is removed. Used for an open directory or an `O_PATH`
/// handle.
#[derive(Debug)]
pub struct InodeHandle {
    attr: Attr,
    _handle: Handle,
}

impl InodeHandle {
    /// The inode that is held.
    #[must_use]
    pub const fn inode(&self) -> InodeId {
        self.attr.inode
    }

    /// The attributes that the inode had when it was opened.
    #[must_use]
    pub const fn attr(&self) -> &Attr {
        &self.attr
    }
}

/// A file that was opened by name.
#[derive(Clone, Debug)]
pub struct Opened {
    /// The open file.
    pub file: File,
    /// The attributes of the file.
    pub attr: Attr,
    /// True if the open created the file.
    pub created: bool,
}

/// What a seek looks for (`lseek(2)`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeekFor {
    /// Written bytes (`SEEK_DATA`).
    Data,
    /// Anything else: a hole, space that `fallocate(2)` reserved, or the end of the file (`SEEK_HOLE`).
    Hole,
}

impl OpenOptions {
    fn access(&self) -> Access {
        let mut access = Access(0);
        if self.execute {
            access = access.and(Access::EXEC);
        } else if self.read || !self.write {
            access = access.and(Access::READ);
        }
        if self.write { access.and(Access::WRITE) } else { access }
    }
}

impl Client {
    /// Takes a handle on `inode`, then sends `query`. Returns the handle and the attributes from the reply.
    async fn hold_and(&self, inode: InodeId, query: Query) -> Result<(Handle, Attr), ClientError> {
        let session = self.core.connection.session(self.core.deadline()).await?;
        let handle = session.hold(inode);
        let attr = match self.core.query(&self.cred, query).await? {
            QueryReply::Found(found) => found.attr,
            other => return Err(ClientError::Protocol(format!("{:?} to an open", other))),
        };
        let reopen = || Box::pin(crate::orphans::reopen(&self.core, &session, inode));
        if attr.nlink == 0 && (handle.is_late() || (handle.is_in_doubt && !reopen().await?)) {
            // The inode is an orphan, and the cluster may already have concluded that this session does not
            // hold it. So the cluster may free the inode at any moment.
            return Err(FsError::Stale.into());
        }
        Ok((handle, attr))
    }

    /// Holds an inode of any kind (`opendir(3)`, `O_PATH`), if `access` is permitted.
    ///
    /// # Errors
    /// [`ClientError::Fs`]: EACCES; ESTALE when the inode is gone, or when it is an orphan and the handle may
    /// have come too late to keep it alive.
    #[macros::boxed]
    pub async fn hold(&self, inode: InodeId, access: Access) -> Result<InodeHandle, ClientError> {
        let query = if access.0 == 0 { Query::GetAttr { inode } } else { Query::Access { inode, access } };
        let (handle, attr) = self.hold_and(inode, query).await?;
        Ok(InodeHandle { attr, _handle: handle })
    }

    /// Opens a regular file by inode, if the access that `options` need is permitted. Sends an update only if
    /// the file is to be truncated.
    ///
    /// # Errors
    /// Those of `open(2)`. `create` and `create_new` have no effect here.
    #[macros::boxed]
    pub async fn open_inode(&self, inode: InodeId, options: OpenOptions) -> Result<File, ClientError> {
        Ok(self.open_existing(inode, options).await?.0)
    }

    async fn open_existing(&self, inode: InodeId, options: OpenOptions) -> Result<(File, Attr), ClientError> {
        let access = options.access();
        let (mut handle, mut attr) = self.hold_and(inode, Query::Access { inode, access }).await?;
        match attr.kind {
            FileKind::File => {}
            FileKind::Dir => return Err(FsError::IsDir.into()),
            FileKind::Symlink => return Err(FsError::Loop.into()),
            _ => return Err(FsError::Invalid.into()),
        }
        if options.truncate && options.write {
            handle.writing = Some(self.core.connection.closes.writing(inode));
            // An empty file is truncated too, because `open(2)` changes its timestamps.
            let set = SetAttr { size: Some(0), ..SetAttr::default() };
            attr = self.setattr_at(inode, set, true).await?;
        }
        Ok((self.file(handle, options, attr.version), attr))
    }

    /// Opens a regular file by name, and creates it if it is missing and `options` say so.
    ///
    /// # Errors
    /// Those of `open(2)` with `O_NOFOLLOW`: ELOOP for a symlink, which the caller has to follow.
    #[macros::boxed]
    pub async fn open_at(
        &self,
        parent: InodeId,
        name: &Name,
        options: OpenOptions,
    ) -> Result<Opened, ClientError> {
        if options.create_new {
            return self.create_open_at(parent, name.clone(), options).await;
        }
        match self.lookup(parent, name).await {
            Ok(found) => {
                let (file, attr) = self.open_existing(found.attr.inode, options).await?;
                Ok(Opened { file, attr, created: false })
            }
            Err(e) if e.is_not_found() && options.create => {
                self.create_open_at(parent, name.clone(), options).await
            }
            Err(e) => Err(e),
        }
    }

    /// Creates a regular file and opens it in one update, even if the new file's mode would not permit the
    /// open. Use this when the name probably does not exist. If the file does exist and `options.create_new`
    /// is set, the call fails. Otherwise an existing file is opened as usual: the call checks its
    /// permissions, and truncates it if `options` say so.
    ///
    /// # Errors
    /// Those of `open(2)` with `O_CREAT`.
    #[macros::boxed]
    pub async fn create_open_at(
        &self,
        parent: InodeId,
        name: Name,
        options: OpenOptions,
    ) -> Result<Opened, ClientError> {
        let make = Update::Make(MakeNode {
            parent,
            name,
            kind: FileKind::File,
            mode: options.mode,
            umask: self.umask,
            rdev: 0,
            content: bytes::Bytes::new(),
            exclusive: options.create_new,
        });
        let (attr, created, handle) = self.make_held(make).await?;
        if created {
            return Ok(Opened { file: self.file(handle, options, attr.version), attr, created });
        }
        let (file, attr) = self.open_existing(attr.inode, options).await?;
        Ok(Opened { file, attr, created })
    }

    /// Creates an inode and takes a handle on it. The session treats the new inode as open from the start, so
    /// the cluster cannot free the inode before the handle exists. The returned flag is false if the inode
    /// existed already.
    pub(super) async fn make_held(&self, make: Update) -> Result<(Attr, bool, Handle), ClientError> {
        self.core.connection.bill_update(&make).await;
        let closes = &self.core.connection.closes;
        let _creating = closes.creating();
        let deadline = self.core.deadline();
        loop {
            let session = self.core.connection.session(deadline).await?;
            // While `making` lives, the session answers "yes" if the cluster asks whether this client has the
            // new inode open.
            let making = session.making();
            match self.core.update_in(&session, &self.cred, make.clone(), deadline).await {
                Ok(UpdateReply::Made { attr, created }) => {
                    let mut handle = session.hold(attr.inode);
                    handle.writing = created.then(|| closes.writing(attr.inode));
                    drop(making);
                    if created && let Update::Make(node) | Update::MakeClaimed { make: node, .. } = &make {
                        self.core.inline_writes.note_created(node.parent, &node.name, attr.inode);
                    }
                    return Ok((attr, created, handle));
                }
                Ok(other) => return Err(ClientError::Protocol(format!("{other:?} to a create"))),
                // The update had no effect, so it is sent again in the next session, like any other update.
                Err(ClientError::SessionExpired { applied: Applied::No, .. }) => {}
                Err(e) => return Err(e),
            }
        }
    }

    /// Creates a node in one update. For a new regular file also returns an open file, as [`Client::share`]
    /// does.
    ///
    /// # Errors
    /// Those of [`Client::make`].
    #[macros::boxed]
    #[macros::internal]
    pub async fn make_shared(&self, make: MakeNode) -> Result<(Attr, Option<File>), ClientError> {
        let (attr, created, handle) = self.make_held(Update::Make(make)).await?;
        let is_new = created && attr.kind == FileKind::File;
        let file = is_new.then(|| self.shared_file(handle, Some(&attr)));
        Ok((attr, file))
    }

    /// Creates a regular file without a name and opens it, even if its mode would not permit the open
    /// (`open(2)` with `O_TMPFILE`). The file is deleted when this client closes it, unless
    /// [`Client::link_at`] gives it a name first. With `options.create_new` (`O_EXCL`) the file cannot get a
    /// name.
    ///
    /// # Errors
    /// [`ClientError::Fs`]: EACCES, ENOTDIR, ENOENT.
    #[macros::boxed]
    pub async fn tmpfile_open_at(
        &self,
        parent: InodeId,
        options: OpenOptions,
    ) -> Result<Opened, ClientError> {
        let linkable = !options.create_new;
        let make = MakeUnnamed { parent, mode: options.mode, umask: self.umask, linkable };
        let (attr, _, handle) = self.make_held(Update::MakeUnnamed(make)).await?;
        Ok(Opened { file: self.file(handle, options, attr.version), attr, created: true })
    }

    /// Like [`Client::tmpfile_open_at`], but returns a file for several openers, as [`Client::share`] does.
    ///
    /// # Errors
    /// Those of [`Client::tmpfile_open_at`].
    #[macros::boxed]
    #[macros::internal]
    pub async fn make_unnamed_shared(&self, make: MakeUnnamed) -> Result<(Attr, File), ClientError> {
        let (attr, _, handle) = self.make_held(Update::MakeUnnamed(make)).await?;
        let file = self.shared_file(handle, Some(&attr));
        Ok((attr, file))
    }

    /// The offset of the next data or hole at or after `offset`. Writes that are not flushed are not seen;
    /// [`File::seek`] flushes first.
    ///
    /// # Errors
    /// [`ClientError::Fs`]: ENXIO if `offset` is at or beyond the end of the file, or if data is sought and
    /// only a hole follows.
    #[macros::boxed]
    pub async fn seek_at(&self, inode: InodeId, offset: u64, what: SeekFor) -> Result<u64, ClientError> {
        self.seek_in(inode, offset, what, 1).await
    }

    /// Like [`Client::seek_at`], in units of `unit_len` bytes. A unit that contains any data counts as data.
    pub(super) async fn seek_in(
        &self,
        inode: InodeId,
        offset: u64,
        what: SeekFor,
        unit_len: u64,
    ) -> Result<u64, ClientError> {
        // Start at the beginning of the unit that contains `offset`: data earlier in that unit makes the
        // whole unit count as data.
        let mut from = offset - offset % unit_len;
        // The range `offset..data_end` is known to be data.
        let mut data_end = offset;
        loop {
            let page = self.extents_page(inode, from, u64::MAX).await?;
            let size = page.attr.size;
            if offset >= size {
                return Err(FsError::NoSuchRange.into());
            }
            for extent in &page.extents {
                from = extent.end();
                if matches!(extent.source, ExtentSource::Zero) || extent.offset >= size {
                    continue;
                }
                let start = extent.offset - extent.offset % unit_len;
                match what {
                    SeekFor::Data => return Ok(start.max(offset)),
                    SeekFor::Hole if start > data_end => return Ok(data_end),
                    SeekFor::Hole => data_end = data_end.max(extent.end().next_multiple_of(unit_len)),
                }
            }
            if page.end {
                return match what {
                    SeekFor::Data => Err(FsError::NoSuchRange.into()),
                    SeekFor::Hole => Ok(data_end.min(size)),
                };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use super::*;
    use crate::testing::Fake;
    use crate::types::{Cred, FallocateMode, ROOT_INODE};

    fn name(text: &str) -> Name {
        Name::new(text).unwrap()
    }

    #[tokio::test]
    async fn opening_an_existing_file_takes_no_update_and_creating_takes_one() {
        let fake = Fake::start(3, 0).await;
        let client = fake.client().await.with_umask(0o027);
        let updates = || fake.world.update_count.load(Ordering::Relaxed);
        let before = updates();
        let first = client.open_at(ROOT_INODE, &name("a"), OpenOptions::writing()).await.unwrap();
        assert!(first.created);
        assert_eq!((first.attr.mode, updates() - before), (0o640, 1));
        let again = client.open_at(ROOT_INODE, &name("a"), OpenOptions::writing()).await.unwrap();
        assert!(!again.created);
        let other = client.create_open_at(ROOT_INODE, name("b"), OpenOptions::writing()).await.unwrap();
        assert!(other.created);
        assert_eq!(updates() - before, 2);
        let new = OpenOptions { create_new: true, ..OpenOptions::writing() };
        assert!(client.open_at(ROOT_INODE, &name("a"), new).await.unwrap_err().is_exists());
        again.file.write_at(0, "text".into()).await.unwrap();
        again.file.close().await.unwrap();
        let cut = OpenOptions { truncate: true, ..OpenOptions::writing() };
        let cut = client.create_open_at(ROOT_INODE, name("a"), cut).await.unwrap();
        assert_eq!((cut.created, cut.attr.size), (false, 0));
        client.close().await;
    }

    #[tokio::test]
    async fn permissions_are_checked_only_when_an_existing_file_is_opened() {
        let fake = Fake::start(1, 0).await;
        let root = fake.client().await;
        root.setattr_at(ROOT_INODE, SetAttr { mode: Some(0o777), ..SetAttr::default() }, false)
            .await
            .unwrap();
        let user = root.with_cred(Cred { uid: 7, gid: 7, groups: vec![] });
        let sealed = OpenOptions { mode: 0o111, ..OpenOptions::writing() };
        let made = user.create_open_at(ROOT_INODE, name("a"), sealed).await.unwrap();
        made.file.write_at(0, "x".into()).await.unwrap();
        made.file.flush().await.unwrap();
        let inode = made.attr.inode;
        let errno = |r: Result<File, ClientError>| r.map(drop).map_err(|e| e.errno());
        assert_eq!(errno(user.open_inode(inode, OpenOptions::reading()).await), Err(13));
        let run = OpenOptions { execute: true, ..OpenOptions::reading() };
        assert_eq!(errno(user.open_inode(inode, run).await), Ok(()));
        assert_eq!(user.hold(ROOT_INODE, Access::READ).await.unwrap().inode(), ROOT_INODE);
        root.close().await;
    }

    #[tokio::test]
    async fn an_orphan_can_be_opened_until_the_session_has_denied_holding_it() {
        let fake = Fake::start(1, 0).await;
        let one = fake.client().await;
        let two = fake.client().await;
        let held = one.open_at(ROOT_INODE, &name("a"), OpenOptions::writing()).await.unwrap();
        two.unlink_at(ROOT_INODE, name("a")).await.unwrap();
        assert!(one.open_inode(held.attr.inode, OpenOptions::reading()).await.is_ok());
        // The file was unlinked between lookup and open. The open still succeeds. Opens begin to fail only
        // when the session of `two` has answered "I do not hold this file". The call of `may_hold` below
        // makes the session give that answer.
        assert!(two.open_inode(held.attr.inode, OpenOptions::reading()).await.is_ok());
        assert!(!two.core.connection.live_session().unwrap().may_hold(held.attr.inode));
        let stale = two.open_inode(held.attr.inode, OpenOptions::reading()).await.unwrap_err();
        assert_eq!(stale.errno(), 116);
        assert_eq!(two.hold(held.attr.inode, Access(0)).await.unwrap_err().errno(), 116);
        one.close().await;
        two.close().await;
    }

    #[tokio::test]
    async fn a_file_without_a_name_is_written_and_linked() {
        let fake = Fake::start(1, 0).await;
        let client = fake.client().await.with_umask(0o027);
        let made = client.tmpfile_open_at(ROOT_INODE, OpenOptions::writing()).await.unwrap();
        assert_eq!((made.attr.nlink, made.attr.mode), (0, 0o640));
        made.file.write_at(0, "text".into()).await.unwrap();
        made.file.flush().await.unwrap();
        let inode = made.attr.inode;
        assert!(
            client.open_inode(inode, OpenOptions::reading()).await.is_ok(),
            "the client that created it may open it, as through /proc"
        );
        let linked = client.link_at(inode, ROOT_INODE, name("a")).await.unwrap();
        assert_eq!((linked.nlink, linked.size), (1, 4));
        let sealed = OpenOptions { create_new: true, ..OpenOptions::writing() };
        let sealed = client.tmpfile_open_at(ROOT_INODE, sealed).await.unwrap();
        let refused = client.link_at(sealed.attr.inode, ROOT_INODE, name("b")).await.unwrap_err();
        assert_eq!(refused.errno(), 2);
        client.close().await;
    }

    #[tokio::test]
    async fn seeks_find_written_bytes_as_data_and_all_else_as_holes() {
        let fake = Fake::start(1, 0).await;
        let client = fake.client().await;
        let file = client.open_at(ROOT_INODE, &name("a"), OpenOptions::writing()).await.unwrap().file;
        file.write_at(100, "0123456789".into()).await.unwrap();
        file.change_range(110, 20, FallocateMode::Allocate).await.unwrap();
        file.write_at(140, "x".into()).await.unwrap();
        let seek = async |offset, what| file.seek(offset, what).await.map_err(|e| e.errno());
        assert_eq!(seek(0, SeekFor::Data).await, Ok(100));
        assert_eq!(seek(105, SeekFor::Data).await, Ok(105));
        assert_eq!(seek(0, SeekFor::Hole).await, Ok(0));
        assert_eq!(seek(100, SeekFor::Hole).await, Ok(110));
        assert_eq!(seek(110, SeekFor::Data).await, Ok(140));
        assert_eq!(seek(140, SeekFor::Hole).await, Ok(141));
        assert_eq!(seek(141, SeekFor::Hole).await, Err(6));
        assert_eq!(seek(141, SeekFor::Data).await, Err(6));
        file.truncate(150).await.unwrap();
        assert_eq!(seek(141, SeekFor::Data).await, Err(6));
        assert_eq!(seek(145, SeekFor::Hole).await, Ok(145));
        // Data is at 100 to 109 and at 140.
        let seek = async |offset, what| file.seek_in(offset, what, 16).await.map_err(|e| e.errno());
        assert_eq!(seek(0, SeekFor::Data).await, Ok(96));
        assert_eq!(seek(111, SeekFor::Data).await, Ok(111), "in a unit with data");
        assert_eq!(seek(112, SeekFor::Data).await, Ok(128));
        assert_eq!(seek(0, SeekFor::Hole).await, Ok(0));
        assert_eq!(seek(96, SeekFor::Hole).await, Ok(112));
        assert_eq!(seek(115, SeekFor::Hole).await, Ok(115));
        assert_eq!(seek(130, SeekFor::Hole).await, Ok(144));
        assert_eq!(seek(144, SeekFor::Data).await, Err(6));
        file.truncate(143).await.unwrap();
        assert_eq!(seek(130, SeekFor::Hole).await, Ok(143), "the end of the file counts as a hole");
        assert_eq!(seek(143, SeekFor::Hole).await, Err(6));
        file.close().await.unwrap();
        client.close().await;
    }
}
