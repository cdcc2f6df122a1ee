//! The most common tasks in one call each, named as in `std::fs`.

use std::io;
use std::path::Path;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};

use crate::runtime;
use crate::types::copies::{ACCESS_LIST, Original, for_any_group};
use crate::types::{
    Access, Attr, FsError, InodeId, Name, NewContents, NodeAddress, Replace, SetAttr, Update, UpdateReply,
};

use crate::error::At;
use crate::{Client, ClientError, ClientOptions, FileCursor, OpenOptions, PutOptions};

fn invalid_input(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> ClientError {
    io::Error::new(io::ErrorKind::InvalidInput, error).into()
}

impl Client {
    /// Connects to metadata servers such as `"host1:7001,host2:7001"`, with the rights and the umask of this
    /// process. [`Client::connect`] takes options.
    ///
    /// # Errors
    /// Those of [`Client::connect`]. Also fails if an address is invalid.
    pub async fn connect_to(servers: impl AsRef<str>) -> Result<Self, ClientError> {
        let servers = NodeAddress::parse_list(servers.as_ref()).map_err(invalid_input)?;
        Ok(Self::connect(&servers, ClientOptions::of_process()).await?.with_umask(runtime::umask()))
    }

    /// Like [`Client::connect_to`], with the servers in the environment variable `POHMELFS_CLUSTER`.
    ///
    /// # Errors
    /// Those of [`Client::connect_to`]. Also fails if the variable is not set.
    #[macros::boxed(Self)]
    pub async fn from_env() -> Result<Self, ClientError> {
        let servers = std::env::var("POHMELFS_CLUSTER").ok().filter(|servers| !servers.is_empty());
        let advice = "no metadata servers: set POHMELFS_CLUSTER to HOST:PORT,HOST:PORT,...";
        Self::connect_to(servers.ok_or_else(|| invalid_input(advice))?).await
    }

    /// The whole contents of a file.
    ///
    /// # Errors
    /// Those of [`Client::get`]. Also fails if the memory for the contents cannot be allocated.
    #[macros::boxed]
    pub async fn read(&self, path: impl AsRef<Path>) -> Result<Vec<u8>, ClientError> {
        let path = path.as_ref();
        for _ in 1..Self::GETS_MAX {
            match self.read_once(path).await {
                Err(error) if error.kind() == io::ErrorKind::StaleNetworkFileHandle => {}
                done => return done,
            }
        }
        self.read_once(path).await
    }

    async fn read_once(&self, path: &Path) -> Result<Vec<u8>, ClientError> {
        let attr = self.stat(path).await?;
        let mut contents = Vec::new();
        let reserved = contents.try_reserve_exact(usize::try_from(attr.size).unwrap_or(usize::MAX));
        reserved.map_err(|e| ClientError::Io(e.into())).at(path)?;
        self.get_inode(attr.inode, &mut contents).await.at(path)?;
        Ok(contents)
    }

    /// The whole contents of a text file.
    ///
    /// # Errors
    /// Those of [`Client::read`]. Also fails if the contents are not UTF-8.
    #[macros::boxed]
    pub async fn read_to_string(&self, path: impl AsRef<Path>) -> Result<String, ClientError> {
        let path = path.as_ref();
        let text = String::from_utf8(self.read(path).await?);
        text.map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e.utf8_error()).into()).at(path)
    }

    /// Creates a file or replaces its contents. When the call returns, the new contents are durable and
    /// visible.
    ///
    /// # Errors
    /// Those of [`Client::put`].
    pub async fn write(&self, path: impl AsRef<Path>, contents: impl AsRef<[u8]>) -> Result<(), ClientError> {
        self.put(contents.as_ref(), path, PutOptions::default()).await.map(drop)
    }

    /// Creates or empties a file, and opens it for writing. Flush or close the cursor before it is dropped.
    ///
    /// # Errors
    /// Those of [`Client::open`].
    #[macros::boxed]
    pub async fn create(&self, path: impl AsRef<Path>) -> Result<FileCursor, ClientError> {
        let options = OpenOptions { read: false, truncate: true, ..OpenOptions::writing() };
        Ok(self.open(path, options).await?.into_cursor())
    }

    /// Opens a file for reading from its start.
    ///
    /// # Errors
    /// Those of [`Client::open`].
    #[macros::boxed]
    pub async fn open_read(&self, path: impl AsRef<Path>) -> Result<FileCursor, ClientError> {
        Ok(self.open(path, OpenOptions::reading()).await?.into_cursor())
    }

    /// Copies a file within the cluster and returns its length. Both files share their blocks, so no bytes
    /// move. A new file gets the permission bits of `from`, less the umask and those that would open it to
    /// more users. The target changes in one step, as with [`Client::put`].
    ///
    /// # Errors
    /// Those of [`Client::open`]. Also fails if both paths lead to the same file.
    #[macros::boxed]
    pub async fn copy(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<u64, ClientError> {
        let from = from.as_ref();
        let to = to.as_ref();
        let source = self.open(from, OpenOptions::reading()).await?;
        let Attr { inode, kind, mode, uid, gid, .. } = source.attr().await.at(from)?;
        let mode = mode & 0o777;
        let list = self.access_list(inode).await.at(from)?;
        let original = Original { kind, mode, uid, gid, list: list.as_deref() };
        if !self.exists(to).await? {
            let spot = self.spot(to).await?;
            if spot.must_be_dir {
                return Err(ClientError::from(FsError::IsDir).at(to));
            }
            let options = OpenOptions { mode, ..OpenOptions::writing() };
            let new = self.tmpfile_open_at(spot.parent, options).await.at(to)?.file;
            Box::pin(self.narrow(new.attr().await.at(to)?, original)).await.at(to)?;
            let (_, len) = new.clone_range(0, &source, 0, 0).await.at(to)?;
            match self.link_at(new.inode(), spot.parent, spot.name).await {
                Err(error) if error.is_exists() => {}
                linked => return linked.map(|_| len).at(to),
            }
        }
        // If the open makes the file after all, its group is not known beforehand.
        let mode = for_any_group(original.mode_of_copy(uid, gid, gid));
        let target = self.open(to, OpenOptions { read: false, mode, ..OpenOptions::writing() }).await?;
        if source.inode() == target.inode() {
            return Err(invalid_input("source and target are the same file").at(to));
        }
        let contents = NewContents::Of(source.inode());
        let replace = Replace { inode: target.inode(), contents, mode: None, mtime: None };
        match self.core.update(&self.cred, Update::Replace(replace)).await.at(to)? {
            UpdateReply::Attr(attr) => Ok(attr.size),
            other => Err(ClientError::Protocol(format!("{other:?} to Replace"))),
        }
    }

    /// Gives a new copy the group of its original where that matters, or takes rights from it.
    async fn narrow(&self, copy: Attr, original: Original<'_>) -> Result<(), ClientError> {
        let caller = self.as_key_user().cred().clone();
        let may_keep_group = caller.is_root() || caller.in_group(original.gid);
        let gid = if may_keep_group && !original.suits_group(copy.gid, caller.gid) {
            original.gid
        } else {
            copy.gid
        };
        let plain = original.mode_of_copy(copy.uid, gid, caller.gid);
        let allowed = match self.access_list(copy.inode).await? {
            Some(list) if original.list == Some(&list[..]) => {
                original.mode_with_list(copy.uid, gid).unwrap_or(for_any_group(plain))
            }
            // The group bits are the mask of an inherited list, which may name anybody.
            Some(_) if original.list.is_some() || original.is_for_its_group() => for_any_group(plain),
            _ => plain,
        };
        if (copy.mode & allowed, gid) != (copy.mode, copy.gid) {
            let mode = Some(copy.mode & allowed);
            let gid = (gid != copy.gid).then_some(gid);
            self.setattr_at(copy.inode, SetAttr { mode, gid, ..SetAttr::default() }, false).await?;
        }
        Ok(())
    }

    pub(crate) async fn access_list(&self, inode: InodeId) -> Result<Option<Bytes>, ClientError> {
        match self.getxattr_at(inode, ACCESS_LIST).await {
            Err(error) if error.fs() == Some(FsError::NoXattr) => Ok(None),
            list => list.map(Some),
        }
    }

    /// True if `path` leads to a file or directory, following symlinks.
    ///
    /// # Errors
    /// Those of [`Client::stat`], except "no such file".
    #[macros::boxed]
    pub async fn exists(&self, path: impl AsRef<Path>) -> Result<bool, ClientError> {
        match self.stat(path).await {
            Err(e) if e.is_not_found() => Ok(false),
            found => found.map(|_| true),
        }
    }

    /// The names in a directory with their attributes, unsorted, as a `Stream`. The stream ends after an
    /// error.
    ///
    /// # Errors
    /// Those of `opendir(3)`.
    #[macros::boxed]
    pub async fn read_dir(
        &self,
        path: impl AsRef<Path>,
    ) -> Result<BoxStream<'static, Result<(Name, Attr), ClientError>>, ClientError> {
        let path = path.as_ref().to_owned();
        let dir = self.readdir(&path, true).await?;
        self.access(dir.inode, Access::READ).await.at(&path)?;
        let entries = stream::try_unfold(dir, |mut dir| async move {
            Ok(dir.next_with_attr().await?.map(|entry| (entry, dir)))
        });
        Ok(entries.map_err(move |e: ClientError| e.at(&path)).boxed())
    }
}
