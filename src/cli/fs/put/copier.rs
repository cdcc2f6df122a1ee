//! Gives one name in the cluster the contents and the attributes of its source.
//!
//! Holds: the name leads to the old file or to the whole new one. A regular file is replaced in place, as by
//! cp(1), unless that would change another name or show the contents to more users. Everything else is made
//! under a temporary name, and renamed.

use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;

use bytes::Bytes;
use indicatif::ProgressBar;
use parking_lot::Mutex;

use super::super::attributes::{Attributes, DEFAULT_LIST, Keeper, Settable};
use super::super::name_conflicts::{check_named, overrides_protection};
use super::sources::{self, Opened, Source, identity};
use crate::client::{Client, ClientError, PutOptions, Replaced};
use crate::runtime;
use crate::types::copies::ACCESS_LIST;
use crate::types::{
    Access, Attr, FileKind, FsError, InodeId, Name, Rename, RenameMode, SetAttr, SetTime, XattrMode,
};

/// How often a copy starts, if other clients make or remove its name meanwhile.
const ATTEMPTS_MAX: usize = 4;

/// A directory of the cluster that gets copies.
#[derive(Clone, Copy, Debug)]
pub(super) struct Dir {
    inode: InodeId,
    /// This command has made the directory, so its names need no lookup.
    is_new: bool,
    /// The group that new files get.
    gid: u32,
    /// True if new files get an access list.
    gives_list: bool,
}

/// A directory that is being filled, and what it needs to get its attributes afterwards.
pub(super) struct Unfinished {
    pub(super) dir: Dir,
    source: Attributes,
    now: Attributes,
}

/// A finished copy of anything but a directory.
pub(super) struct Stored {
    /// The inode to which the other names of the source can be linked.
    pub(super) linkable: Option<InodeId>,
    /// What `--preserve` could not keep.
    pub(super) kept: Result<(), ClientError>,
}

pub(super) struct Copier<'c> {
    pub(super) client: &'c Client,
    pub(super) keeper: Keeper,
    pub(super) is_recursive: bool,
    /// The command copies one file only, so no other copy can be a second name of its target.
    pub(super) is_single: bool,
    /// The temporary names that may exist.
    pub(super) temporary: Mutex<Vec<(InodeId, Name)>>,
}

impl Copier<'_> {
    /// Describes an existing directory, and tells whether it has an access list.
    pub(super) async fn existing_dir(&self, attr: &Attr) -> Result<(Dir, bool), ClientError> {
        let names = match self.client.listxattr_at(attr.inode).await {
            // The directory lies above that of the key, and takes no new files.
            Err(error) if error.is_about_key() => Vec::new(),
            names => names?,
        };
        let has = |wanted: &[u8]| names.iter().any(|name| name == wanted);
        let gid = if attr.mode & 0o2000 == 0 { self.keeper.gid } else { attr.gid };
        Ok((Dir { inode: attr.inode, is_new: false, gid, gives_list: has(DEFAULT_LIST) }, has(ACCESS_LIST)))
    }

    /// Makes the copy of a directory, or prepares an existing one to be filled.
    pub(super) async fn begin_dir(&self, listed: &Source, parent: Dir) -> Result<Unfinished, ClientError> {
        let (client, name) = (self.client, &listed.name);
        let source = self.open(listed, &ProgressBar::hidden()).await?.attributes;
        let mut old = if parent.is_new { None } else { client.child(parent.inode, name).await? };
        if let Some(other) = old.take_if(|old| old.kind != FileKind::Dir) {
            if listed.parent.is_none() {
                check_named(FileKind::Dir, other.kind)?;
            }
            client.unlink_at(parent.inode, name.clone()).await?;
        }
        let mode = self.mode_at_birth(&source, parent).unwrap_or(0) | 0o700;
        let old = match old {
            Some(old) => old,
            None => match client.mkdir_at(parent.inode, name.clone(), mode).await {
                Ok(new) => {
                    let dir = Dir { inode: new.inode, is_new: true, ..parent };
                    return Ok(Unfinished { dir, source, now: (&new).into() });
                }
                Err(error) if error.is_exists() => client.lookup(parent.inode, name).await?.attr,
                Err(error) => return Err(error),
            },
        };
        check_named(FileKind::Dir, old.kind)?;
        let (mut dir, has_list) = self.existing_dir(&old).await?;
        let mode = self.keeper.mode_to_fill(&source, &(&old).into(), has_list)?;
        if mode != old.mode {
            // A chmod may clear setgid, which decides the group of new files.
            (dir, _) = self.existing_dir(&self.chmod(old.inode, mode).await?).await?;
        }
        Ok(Unfinished { dir, source, now: (&old).into() })
    }

    pub(super) async fn finish_dir(&self, made: &Unfinished) -> Result<(), ClientError> {
        self.keeper.apply(&made.source, &InCluster(self.client, made.dir.inode), &made.now).await?
    }

    /// Copies anything but a directory. `twin` is the copy of another name of the same file.
    pub(super) async fn copy(
        &self,
        listed: &Source,
        mut dir: Dir,
        twin: Option<InodeId>,
        bar: &ProgressBar,
    ) -> Result<Stored, ClientError> {
        let mut attempts = 1;
        loop {
            match Box::pin(self.copy_once(listed, dir, twin, bar)).await {
                Err(e)
                    if attempts < ATTEMPTS_MAX
                        && matches!(e.fs(), Some(FsError::Exists | FsError::Stale)) => {}
                done => return done,
            }
            (attempts, dir.is_new) = (attempts + 1, false);
        }
    }

    async fn copy_once(
        &self,
        listed: &Source,
        dir: Dir,
        twin: Option<InodeId>,
        bar: &ProgressBar,
    ) -> Result<Stored, ClientError> {
        let client = self.client;
        let Opened { metadata, attributes: source, mut bytes } = self.open(listed, bar).await?;
        // If an editor has replaced the file since the listing, the name has left its twins.
        let is_as_listed = identity(&metadata) == identity(&listed.metadata);
        let twin = twin.filter(|_| is_as_listed);
        let stored = |inode, kept| Stored { linkable: is_as_listed.then_some(inode), kept };
        let old = if dir.is_new { None } else { client.child(dir.inode, &listed.name).await? };
        let mut name = listed.name.clone();
        if let Some(old) = &old {
            if twin == Some(old.inode) {
                return Ok(stored(old.inode, Ok(())));
            }
            if listed.parent.is_none() {
                check_named(source.kind, old.kind)?;
            }
            if let Some(file) = self.in_place(&source, dir, old).await?
                && let Some(bytes) = bytes.take_if(|_| twin.is_none())
            {
                let new = client.put_over(bytes, &file).await?;
                self.keeper.count(&source, new.uid, new.gid, new.mode);
                self.keeper.compare(old.mode, new.mode);
                return Ok(stored(new.inode, Ok(())));
            }
            self.keeper.compare(old.mode, source.mode);
            name = Name::new(format!(".pohmelfs-put-{:016x}", runtime::random_u64()))?;
            self.temporary.lock().push((dir.inode, name.clone()));
        }
        let (inode, kept) = match twin {
            Some(twin) => (client.link_at(twin, dir.inode, name.clone()).await?.inode, Ok(())),
            None => {
                self.make(listed, Opened { metadata, attributes: source, bytes }, dir, name.clone()).await?
            }
        };
        if let Some(old) = old {
            if old.kind == FileKind::Dir {
                client.rmdir_at(dir.inode, listed.name.clone()).await?;
            }
            let (from_name, to_name, mode) = (name.clone(), listed.name.clone(), RenameMode::Replace);
            client
                .rename_at(Rename { from_parent: dir.inode, from_name, to_parent: dir.inode, to_name, mode })
                .await?;
            self.temporary.lock().retain(|(_, other)| *other != name);
        }
        Ok(stored(inode, kept))
    }

    async fn open(&self, listed: &Source, bar: &ProgressBar) -> Result<Opened, ClientError> {
        let (path, metadata, follows, bar) =
            (listed.local.clone(), listed.metadata.clone(), listed.parent.is_none(), bar.clone());
        let opened =
            runtime::blocking("open local file", move || sources::open(&path, metadata, follows, bar));
        opened.await.map_err(|error| ClientError::Io(error).at(&listed.local))
    }

    /// How `old` gets the new contents; `None` if a new inode must take its place. Fails if `old` must stay.
    async fn in_place(
        &self,
        source: &Attributes,
        dir: Dir,
        old: &Attr,
    ) -> Result<Option<Replaced>, ClientError> {
        let keeper = &self.keeper;
        if old.kind == FileKind::Dir && old.size > 0 {
            return Err(FsError::NotEmpty.into());
        }
        if (source.kind, old.kind) != (FileKind::File, FileKind::File) {
            return Ok(None);
        }
        if let Err(error) = self.client.access(old.inode, Access::WRITE).await {
            let overrides = keeper.owns(old.uid) && overrides_protection(self.is_recursive, source.mode);
            return if overrides && error.fs() == Some(FsError::Denied) { Ok(None) } else { Err(error) };
        }
        let mode = keeper.mode(source, old.uid, old.gid);
        // A file that its owner shares with the source's group is taken to belong to a member.
        let is_shared = mode & old.mode & 0o40 != 0 && old.gid == source.gid;
        let may_owner_read = [keeper.uid, source.uid, 0].contains(&old.uid) || mode & 4 != 0 || is_shared;
        let fits = !keeper.preserves
            && (old.nlink == 1 || self.is_single)
            && may_owner_read
            && keeper.suits_group(source, old.gid)
            && (keeper.owns(old.uid) || old.mode & !mode & 0o44 == 0)
            && !(source.is_for_its_group()
                && self.client.listxattr_at(old.inode).await?.iter().any(|name| name == ACCESS_LIST));
        let mode = keeper.owns(old.uid).then_some(mode);
        Ok(fits.then(|| Replaced { dir: dir.inode, old: old.clone(), mode, mtime: Some(source.mtime) }))
    }

    /// The final mode of a new copy in `dir`, if the copy may have it from the start.
    fn mode_at_birth(&self, source: &Attributes, dir: Dir) -> Option<u32> {
        let keeper = &self.keeper;
        let gets_readers = dir.gives_list && source.is_for_its_group();
        let is_safe = !keeper.preserves && !gets_readers && keeper.suits_group(source, dir.gid);
        is_safe.then(|| keeper.mode(source, keeper.uid, dir.gid))
    }

    /// Makes a new inode under a free name. Also returns what `--preserve` could not keep.
    async fn make(
        &self,
        listed: &Source,
        opened: Opened,
        dir: Dir,
        name: Name,
    ) -> Result<(InodeId, Result<(), ClientError>), ClientError> {
        let (client, source) = (self.client, &opened.attributes);
        let mode = self.mode_at_birth(source, dir).filter(|_| opened.bytes.is_some());
        let new = if let Some(bytes) = opened.bytes {
            let options = PutOptions {
                mode: mode.unwrap_or(0o600),
                exclusive: true,
                mtime: mode.map(|_| source.mtime),
            };
            client.put_new(bytes, dir.inode, name, options).await?
        } else if source.kind == FileKind::Symlink {
            let target =
                std::fs::read_link(&listed.local).map_err(|e| ClientError::Io(e).at(&listed.local))?;
            client.symlink_at(dir.inode, name, target.into_os_string().into_vec()).await?
        } else {
            client.mknod_at(dir.inode, name, source.kind, 0o600, opened.metadata.rdev()).await?
        };
        if mode == Some(new.mode) {
            self.keeper.count(source, new.uid, new.gid, new.mode);
            return Ok((new.inode, Ok(())));
        }
        Ok((new.inode, self.keeper.apply(source, &InCluster(client, new.inode), &(&new).into()).await?))
    }

    async fn chmod(&self, inode: InodeId, mode: u32) -> Result<Attr, ClientError> {
        self.client.setattr_at(inode, SetAttr { mode: Some(mode), ..SetAttr::default() }, false).await
    }

    /// Removes the temporary names of copies that have failed or were interrupted.
    pub(super) async fn clean_up(&self) -> Result<(), ClientError> {
        let names = std::mem::take(&mut *self.temporary.lock());
        for (dir, name) in names {
            match self.client.unlink_at(dir, name.clone()).await {
                Err(error) if !error.is_not_found() => return Err(error.at(name.to_string())),
                _ => {}
            }
        }
        Ok(())
    }
}

struct InCluster<'c>(&'c Client, InodeId);

impl Settable for InCluster<'_> {
    async fn chown(&self, uid: Option<u32>, gid: u32) -> Result<(), ClientError> {
        self.0
            .setattr_at(self.1, SetAttr { uid, gid: Some(gid), ..SetAttr::default() }, false)
            .await
            .map(drop)
    }

    async fn xattr_names(&self) -> Result<Vec<Bytes>, ClientError> {
        self.0.listxattr_at(self.1).await
    }

    async fn set_xattr(&self, name: &Bytes, value: Option<&Bytes>) -> Result<(), ClientError> {
        match value {
            Some(value) => self.0.setxattr_at(self.1, name.clone(), value.clone(), XattrMode::Any).await,
            None => self.0.removexattr_at(self.1, name.clone()).await,
        }
    }

    async fn set_mode_and_times(&self, mode: u32, source: &Attributes) -> Result<(), ClientError> {
        let mode = (source.kind != FileKind::Symlink).then_some(mode);
        let set = SetAttr { mode, mtime: Some(SetTime::At(source.mtime)), ..SetAttr::default() };
        self.0.setattr_at(self.1, set, false).await.map(drop)
    }
}
