//! `put`: stores a stream as a whole file.
//!
//! Holds: a file changes only after every block of its new contents is durable; a new file gets its name
//! when it is whole; a new file of up to [`INLINE_LEN_MAX`] bytes is made with its contents in one command.
//! Not here: directory trees, and attributes of local files (`cli`).

use std::path::Path;

use bytes::Bytes;
use futures::future::try_join;

use crate::types::{
    Access, Attr, FileKind, FsError, INLINE_LEN_MAX, InodeId, MakeNode, Name, SetAttr, SetTime, Timestamp,
};

use super::contents::FileContents;
use super::replace::Replaced;
use crate::blocks::stream::{AnyReader, BlockReader};
use crate::error::At;
use crate::{Client, ClientError};

/// How [`Client::put`] makes the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PutOptions {
    /// Permission bits of a new file. An existing file keeps its own.
    pub mode: u32,
    /// Fail if the file exists.
    pub exclusive: bool,
    /// The modification time to set; `None`: the current time.
    pub mtime: Option<Timestamp>,
}

impl Default for PutOptions {
    fn default() -> Self {
        Self { mode: 0o644, exclusive: false, mtime: None }
    }
}

impl Client {
    /// Stores everything that `reader` returns as the file at `path`, following symlinks. It is durable and
    /// visible on return. A new file appears whole. An existing file keeps its inode and attributes, and gets
    /// its new contents in one step.
    ///
    /// # Errors
    /// Those of the reader and of `open(2)`; [`ClientError::NotDurable`]. The file then has its old contents,
    /// or the whole new ones.
    pub async fn put(
        &self,
        reader: impl BlockReader,
        path: impl AsRef<Path>,
        options: PutOptions,
    ) -> Result<Attr, ClientError> {
        let path = path.as_ref();
        // Check the target first. Otherwise a put could send gigabytes and only then fail.
        match self.resolve(path, true).await {
            Ok(old) => {
                let file = self.replaceable(old.parent, &old.found.attr, options).await.at(path)?;
                self.put_over(reader, &file).await.at(path)
            }
            Err(error) if error.is_not_found() => match self.spot(path).await? {
                spot if spot.must_be_dir => Err(ClientError::from(FsError::IsDir).at(path)),
                spot => self.put_new(reader, spot.parent, spot.name, options).await.at(path),
            },
            Err(error) => Err(error),
        }
    }

    /// Like [`Client::put`], but takes a parent directory and a name instead of a path. This is useful for
    /// copying directory trees. Storing a small new file needs only one command.
    ///
    /// # Errors
    /// Those of [`Client::put`].
    pub async fn put_at(
        &self,
        reader: impl BlockReader,
        parent: InodeId,
        name: Name,
        options: PutOptions,
    ) -> Result<Attr, ClientError> {
        self.store(Box::new(reader), (parent, name), true, options).await
    }

    /// Like [`Client::put_at`], for a name that was free a moment ago.
    #[macros::internal]
    pub async fn put_new(
        &self,
        reader: impl BlockReader,
        parent: InodeId,
        name: Name,
        options: PutOptions,
    ) -> Result<Attr, ClientError> {
        self.store(Box::new(reader), (parent, name), false, options).await
    }

    /// Replaces the contents of an existing file.
    #[macros::internal]
    pub async fn put_over(&self, mut reader: impl BlockReader, file: &Replaced) -> Result<Attr, ClientError> {
        let head = FileContents::head_of(&mut reader).await?;
        self.store_over(head, Box::new(reader), file).await
    }

    /// Checks an existing target as an open would, because the update that writes it checks no permission.
    #[macros::boxed]
    async fn replaceable(
        &self,
        dir: InodeId,
        old: &Attr,
        options: PutOptions,
    ) -> Result<Replaced, ClientError> {
        match old.kind {
            _ if options.exclusive => Err(FsError::Exists.into()),
            FileKind::File => {
                let old = self.access(old.inode, Access::WRITE).await?;
                Ok(Replaced { dir, old, mode: None, mtime: options.mtime })
            }
            FileKind::Dir => Err(FsError::IsDir.into()),
            _ => Err(FsError::Invalid.into()),
        }
    }

    #[macros::boxed]
    async fn store(
        &self,
        mut reader: AnyReader<'_>,
        (parent, name): (InodeId, Name),
        looks_first: bool,
        options: PutOptions,
    ) -> Result<Attr, ClientError> {
        let PutOptions { mode, exclusive, mtime } = options;
        let head = FileContents::head_of(&mut *reader).await?;
        let mut old = None;
        if head.len() <= INLINE_LEN_MAX && reader.skipped_holes().is_empty() {
            self.core.connection.outbound.pass(head.len()).await;
            let kind = FileKind::File;
            let umask = self.umask;
            let content = head.clone();
            let make =
                MakeNode { parent, name: name.clone(), kind, mode, umask, rdev: 0, content, exclusive };
            match self.make(make).await? {
                (attr, true) if mtime.is_none() => return Ok(attr),
                (attr, true) => {
                    let set = SetAttr { mtime: mtime.map(SetTime::At), ..SetAttr::default() };
                    return self.setattr_at(attr.inode, set, true).await;
                }
                (attr, false) => old = Some(attr),
            }
        } else if looks_first {
            old = self.child(parent, &name).await?;
        }
        if let Some(old) = old {
            let file = self.replaceable(parent, &old, options).await?;
            return self.store_over(head, reader, &file).await;
        }
        let contents = &mut FileContents::default();
        let stored = async {
            // The inode is made during the upload, so the caller does not wait for that commit.
            let (new, ()) =
                try_join(self.unnamed(parent, mode), self.upload(head, reader, parent, contents)).await?;
            self.publish_all(new.inode(), contents, mtime).await?;
            match self.link_at(new.inode(), parent, name.clone()).await {
                Err(error) if error.is_exists() && !exclusive => {
                    let old = self.lookup(parent, &name).await?.attr;
                    self.replace(&self.replaceable(parent, &old, options).await?, contents).await
                }
                linked => linked,
            }
        };
        self.discard_unless(stored.await, parent, contents).await
    }

    #[macros::boxed]
    async fn store_over(
        &self,
        head: Bytes,
        reader: AnyReader<'_>,
        file: &Replaced,
    ) -> Result<Attr, ClientError> {
        let mut contents = FileContents::default();
        let stored = match self.upload(head, reader, file.old.inode, &mut contents).await {
            Ok(()) => self.replace(file, &contents).await,
            Err(error) => Err(error),
        };
        self.discard_unless(stored, file.dir, &contents).await
    }

    async fn discard_unless(
        &self,
        stored: Result<Attr, ClientError>,
        dir: InodeId,
        contents: &FileContents,
    ) -> Result<Attr, ClientError> {
        if let Err(error) = &stored {
            Box::pin(self.discard(dir, contents, error)).await;
        }
        stored
    }
}
