//! Gives one name in the cluster the contents and the attributes of its source.
//!
//! Holds: the name leads to the old file or to the whole new one. A copy is made under a temporary name, and
//! renamed, so that whoever runs or maps the old file keeps its bytes. Two kinds of copies write in place, as
//! cp(1) does: a plain copy of a file that is no program, and one for which no new inode can stand in. A
//! repeated copy never writes into a program.

use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use indicatif::ProgressBar;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::super::attributes::{AttributeKeeper, FileAttributes, Kept, Settable, UNFINISHED};
use super::super::copy::cluster_tree::{ClusterTree, Dir};
use super::super::copy::flags::Flags;
use super::super::copy::job::{Copier, Pair, Stored, Twin};
use super::super::copy::leftovers;
use super::super::copy::local_tree::LocalTree;
use super::super::copy::reserved;
use super::super::copy::side::{CopyRoute, FileId, Side, Stat};
use super::super::local::LocalFile;
use super::super::name_conflicts::{check_named, overrides_protection};
use super::sources::{self, OpenedSource};
use crate::cli::text;
use crate::client::{Client, ClientError, PutOptions, Replaced};
use crate::runtime;
use crate::types::copies::ACCESS_LIST;
use crate::types::snapshots::Schedule;
use crate::types::space::{Account, Limit};
use crate::types::{
    Access, Attr, FileKind, FsError, InodeId, Name, Rename, RenameMode, SetAttr, SetTime, StoragePolicy,
    XattrMode,
};

/// How often a copy starts, if other clients make or remove its name meanwhile, or take its temporary name
/// for a leftover.
const ATTEMPTS_MAX: usize = 4;

pub(super) struct Putter<'a> {
    pub(super) client: &'a Client,
    pub(super) keeper: &'a AttributeKeeper,
    pub(super) flags: &'a Flags,
    pub(super) source: LocalTree,
    pub(super) target: ClusterTree<'a>,
    /// The command copies one file only, so no other copy can be a second name of its target.
    pub(super) is_single: bool,
    /// The temporary names that may exist.
    pub(super) temporary: Mutex<Vec<(InodeId, Name)>>,
    /// Fetched before the first directory is deleted.
    pub(super) schedules: OnceCell<Vec<Schedule>>,
}

impl Copier for Putter<'_> {
    const TEMPORARY: &'static str = ".pohmelfs-put-";

    fn source(&self) -> &impl Side {
        &self.source
    }

    fn target(&self) -> &impl Side {
        &self.target
    }

    fn is_reserved(&self, route: &CopyRoute, _: &Stat) -> bool {
        reserved::covers(route)
    }

    async fn settings(&self, route: &CopyRoute, dir: &Stat) -> Result<Vec<&'static str>, ClientError> {
        let client = self.client;
        let dir = dir.id.inode;
        let quota = self.target.with_tokens(route, || client.quota(Account::Dir(dir))).await;
        let policy = client.tiered_policy(dir).await;
        let schedules = self.schedules.get_or_try_init(|| client.snapshot_schedules()).await;
        let mut found = Vec::new();
        for (setting, is_set) in [
            ("quota", quota.map(|quota| quota.limit != Limit::default())),
            ("storage policy", policy.map(|policy| policy.own != StoragePolicy::default())),
            ("snapshot schedule", schedules.map(|all| all.iter().any(|one| one.dir == dir))),
        ] {
            match is_set {
                Ok(is_set) => found.extend(is_set.then_some(setting)),
                Err(error) if error.is_outage() => return Err(error),
                // The caller may not see this setting.
                Err(error) => logs::debug!(%error, "cannot read a setting"),
            }
        }
        Ok(found)
    }

    async fn has_same_bytes(&self, route: &CopyRoute, _: &Stat, old: &Stat) -> bool {
        self.target.has_bytes_of(route, old, &self.source).await
    }

    async fn make_dir(&self, route: &CopyRoute, source: &FileAttributes) -> Result<Stat, ClientError> {
        let make = || async {
            let (parent, name) = self.spot(route).await?;
            let mode = if parent.gives_list { None } else { self.mode_at_birth(source, parent) };
            let mode = mode.map_or(UNFINISHED, |mode| mode | 0o700);
            let new = self.client.mkdir_at(parent.inode, name, mode).await?;
            self.target.note_dir(route, Some(Dir { inode: new.inode, ..parent }));
            Ok(Stat { is_bare: !parent.gives_list, ..Stat::from(&new) })
        };
        self.target.with_tokens(route, make).await
    }

    async fn chmod_dir(&self, route: &CopyRoute, dir: &Stat, mode: u32) -> Result<(), ClientError> {
        let chmod = || {
            self.client.setattr_at(dir.id.inode, SetAttr { mode: Some(mode), ..SetAttr::default() }, false)
        };
        self.target.with_tokens(route, chmod).await?;
        // A chmod may clear setgid, which decides the group of new files.
        self.target.note_dir(route, None);
        Ok(())
    }

    async fn copy(&self, pair: &Pair, twin: Option<&Twin>, bar: &ProgressBar) -> Result<Stored, ClientError> {
        let twin = twin.map(|twin| twin.id.inode);
        let mut attempts = 1;
        let may_pass =
            |e: &ClientError| matches!(e.fs(), Some(FsError::Exists | FsError::Stale | FsError::NotFound));
        loop {
            let seems_free = pair.old.is_none() && attempts == 1;
            match self.target.with_tokens(&pair.route, || self.copy_once(pair, seems_free, twin, bar)).await {
                Err(error) if attempts < ATTEMPTS_MAX && may_pass(&error) => attempts += 1,
                done => return done,
            }
        }
    }

    async fn mend(
        &self,
        route: &CopyRoute,
        source: &FileAttributes,
        copy: &Stat,
    ) -> Result<Kept, ClientError> {
        let now = self.target.attributes(route, copy).await?;
        let old_mode = copy.basic.mode;
        let copy = InCluster(self.client, copy.id.inode);
        // A refusal for a lost token must not pass for an attribute that cannot be kept.
        if self.client.key().is_some_and(|key| key.info().is_confined()) {
            self.target.stat(route).await?;
        }
        self.keeper.mend(source, &copy, &now, old_mode).await
    }

    async fn remove(&self, route: &CopyRoute, old: &Stat) -> Result<(), ClientError> {
        let remove = || async {
            let (dir, name) = self.spot(route).await?;
            if !old.is_dir() {
                return self.client.unlink_at(dir.inode, name).await.map(drop);
            }
            match self.client.rmdir_at(dir.inode, name).await {
                Err(error) => Err(self.client.blame_snapshot(&self.target.path(route), error).await),
                removed => removed,
            }
        };
        self.target.with_tokens(route, remove).await
    }

    async fn clean_up(&self) -> Result<(), ClientError> {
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

impl Putter<'_> {
    /// The directory and the name of a copy.
    async fn spot(&self, route: &CopyRoute) -> Result<(Dir, Name), ClientError> {
        let name = Name::new(self.target.path(route).file_name().unwrap_or_default().as_bytes())?;
        Ok((self.target.dir_of(route).await?, name))
    }

    async fn copy_once(
        &self,
        listed: &Pair,
        seems_free: bool,
        twin: Option<InodeId>,
        bar: &ProgressBar,
    ) -> Result<Stored, ClientError> {
        let client = self.client;
        let (dir, final_name) = self.spot(&listed.route).await?;
        let OpenedSource { stat, attributes: mut source, mut bytes } = self.open(listed, bar).await?;
        // If an editor has replaced the file since the listing, the name has left its twins.
        let is_as_listed = stat.id == listed.source.id;
        let twin = if is_as_listed { twin } else { None };
        let stored =
            |inode, kept| Stored { linkable: is_as_listed.then_some(FileId { device: 0, inode }), kept };
        let old = if seems_free { None } else { client.child(dir.inode, &final_name).await? };
        let mut name = final_name.clone();
        let mut replaced = None;
        if let Some(old) = &old {
            if twin == Some(old.inode) {
                return Ok(stored(old.inode, Ok(())));
            }
            if listed.route.is_root() {
                check_named(source.kind, old.kind)?;
            }
            let old_stat = Stat::from(old);
            let in_place = self.keeper.changing(&source, &old_stat.basic);
            let overwritten = self.to_overwrite(&in_place, dir, old).await?;
            replaced = if twin.is_none() { overwritten } else { None };
            if replaced.is_some() {
                source = in_place;
            } else if self.keeper.is_bound(&source, &old_stat.basic) {
                source = self
                    .keeper
                    .replacing(&source, &self.target.old_attributes(&listed.route, &old_stat).await?);
            }
            name = Name::new(leftovers::name_for(Self::TEMPORARY, &self.target.path(&listed.route)))?;
        }
        if let Some(file) = replaced
            && let Some(bytes) = bytes.take()
        {
            let new = Box::pin(self.overwrite(&listed.route, &source, bytes, &file, name)).await?;
            self.keeper.count(&source, new.uid, new.gid, new.mode);
            return Ok(stored(new.inode, Ok(())));
        }
        if old.is_some() {
            self.temporary.lock().push((dir.inode, name.clone()));
        }
        let (inode, kept) = match twin {
            Some(twin) => (client.link_at(twin, dir.inode, name.clone()).await?.inode, Ok(())),
            None => {
                self.make(listed, OpenedSource { stat, attributes: source, bytes }, dir, name.clone()).await?
            }
        };
        if let Some(old) = old {
            if old.kind == FileKind::Dir {
                client.rmdir_at(dir.inode, final_name.clone()).await?;
            }
            self.rename(dir.inode, &name, final_name).await?;
        }
        Ok(stored(inode, kept))
    }

    async fn rename(&self, dir: InodeId, temporary: &Name, to_name: Name) -> Result<(), ClientError> {
        let from_name = temporary.clone();
        let mode = RenameMode::Replace;
        self.client.rename_at(Rename { from_parent: dir, from_name, to_parent: dir, to_name, mode }).await?;
        self.temporary.lock().retain(|(_, other)| other != temporary);
        Ok(())
    }

    /// Gives the name of `file` new contents, and leaves it its owner, group and extended attributes.
    async fn overwrite(
        &self,
        route: &CopyRoute,
        source: &FileAttributes,
        bytes: LocalFile,
        file: &Replaced,
        temporary: Name,
    ) -> Result<Attr, ClientError> {
        let (dir, name) = self.spot(route).await?;
        let is_program = is_program(&name, &file.old);
        let repeats = self.flags.recursive || self.flags.update;
        if !(is_program || repeats) {
            return self.client.put_over(bytes, file).await;
        }
        let must_rename = is_program && repeats;
        if !must_rename && let Some(what) = self.bound_to_inode(&file.old).await? {
            return self.fall_back(route, bytes, file, format!("would lack its {what}")).await;
        }
        self.temporary.lock().push((dir.inode, temporary.clone()));
        let renamed = async {
            let new = self.make_successor(source, bytes.clone(), file, dir, temporary.clone()).await?;
            self.rename(dir.inode, &temporary, name).await.map(|()| new)
        };
        let error = match Box::pin(renamed).await {
            Err(error)
                if matches!(error.fs(), Some(FsError::Denied | FsError::NotOwner | FsError::Quota)) =>
            {
                error
            }
            done => return done,
        };
        if self.client.child(dir.inode, &temporary).await?.is_some() {
            self.client.unlink_at(dir.inode, temporary.clone()).await?;
        }
        self.temporary.lock().retain(|(_, other)| *other != temporary);
        if must_rename {
            let left = "a program is replaced by a new file, because it may be running; if it is not, \
                        `put - TARGET <SOURCE` writes it in place";
            return Err(ClientError::Partial { left: left.into(), source: Box::new(error) });
        }
        self.fall_back(route, bytes, file, format!("was refused: {error}")).await
    }

    /// What `file` has that a new inode would not get.
    async fn bound_to_inode(&self, file: &Attr) -> Result<Option<&'static str>, ClientError> {
        if file.nlink > 1 {
            return Ok(Some("hard links"));
        }
        if !self.keeper.owns(file.uid) {
            return Ok(Some("owner"));
        }
        let policy = self.client.tiered_policy(file.inode).await?;
        Ok((policy.own != StoragePolicy::default()).then_some("storage policy"))
    }

    /// Writes in place, and warns. `why` is what speaks against a new file.
    async fn fall_back(
        &self,
        route: &CopyRoute,
        bytes: LocalFile,
        file: &Replaced,
        why: String,
    ) -> Result<Attr, ClientError> {
        let new = self.client.put_over(bytes, file).await?;
        let path = self.target.path(route);
        text::complain(&format!("{}: written in place, because a new file {why}", path.display()));
        Ok(new)
    }

    /// Makes a new file that is what `file` would be after a write in place, as far as the caller may.
    async fn make_successor(
        &self,
        source: &FileAttributes,
        bytes: LocalFile,
        file: &Replaced,
        dir: Dir,
        name: Name,
    ) -> Result<Attr, ClientError> {
        let client = self.client;
        let keeper = self.keeper;
        let mut old = FileAttributes::from(&file.old);
        for xattr in client.listxattr_at(file.old.inode).await? {
            // Capabilities and signatures belong to the old contents.
            if !matches!(&xattr[..], b"security.capability" | b"security.ima" | b"security.evm") {
                old.xattrs.push((xattr.clone(), client.getxattr_at(file.old.inode, xattr).await?));
            }
        }
        let is_born_alike = (old.uid, old.gid) == (keeper.uid, dir.gives_gid.unwrap_or(keeper.gid))
            && old.xattrs.is_empty()
            && !dir.gives_list;
        if let Some(mode) = file.mode.filter(|mode| is_born_alike && mode & 0o6000 == 0) {
            let options = PutOptions { mode, exclusive: true, mtime: file.mtime };
            return client.put_new(bytes, dir.inode, name, options).await;
        }
        // The file is empty for as long as it has the old mode.
        let empty = client.mknod_at(dir.inode, name, FileKind::File, 0o600, 0).await?;
        let kept = keeper.preserving().apply(&old, &InCluster(client, empty.inode), &(&empty).into()).await?;
        // A label that the caller may not set survives only a write in place.
        kept.map_err(|why| ClientError::Partial {
            left: why.to_string(),
            source: Box::new(FsError::Denied.into()),
        })?;
        let empty = client.access(empty.inode, Access::WRITE).await?;
        let takes_mode = file.mode.is_some() || empty.gid != old.gid;
        let mode = takes_mode.then(|| keeper.mode(source, empty.uid, empty.gid));
        client.put_over(bytes, &Replaced { dir: dir.inode, old: empty, mode, mtime: file.mtime }).await
    }

    async fn open(&self, listed: &Pair, bar: &ProgressBar) -> Result<OpenedSource, ClientError> {
        let opened = sources::open(&self.source, listed, bar.clone()).await?;
        match opened.stat.unsettled_for(runtime::wall_clock()) {
            // A write within the same tick of the clock would hide from the next `--update`.
            Some(time) if opened.bytes.is_some() && (self.flags.recursive || self.flags.update) => {
                runtime::sleep(time).await;
                sources::open(&self.source, listed, bar.clone()).await
            }
            _ => Ok(opened),
        }
    }

    /// How `old` gets the new contents; `None` if the copy may inherit nothing. Fails if `old` must stay.
    async fn to_overwrite(
        &self,
        source: &FileAttributes,
        dir: Dir,
        old: &Attr,
    ) -> Result<Option<Replaced>, ClientError> {
        let keeper = self.keeper;
        if old.kind == FileKind::Dir && old.size > 0 {
            return Err(FsError::NotEmpty.into());
        }
        if (source.kind, old.kind) != (FileKind::File, FileKind::File) {
            return Ok(None);
        }
        if let Err(error) = self.client.access(old.inode, Access::WRITE).await {
            let overrides = keeper.owns(old.uid) && overrides_protection(self.flags.recursive, source.mode);
            return if overrides && error.fs() == Some(FsError::Denied) { Ok(None) } else { Err(error) };
        }
        let mode = keeper.unbounded_mode(source, old.uid, old.gid);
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
        let mode = keeper.owns(old.uid).then(|| keeper.mode(source, old.uid, old.gid));
        Ok(fits.then(|| Replaced { dir: dir.inode, old: old.clone(), mode, mtime: Some(source.mtime) }))
    }

    /// The final mode of a new copy in `dir`, if the copy may have it from the start.
    fn mode_at_birth(&self, source: &FileAttributes, dir: Dir) -> Option<u32> {
        let keeper = self.keeper;
        let gid = dir.gives_gid.unwrap_or(keeper.gid);
        let gets_readers = dir.gives_list && source.is_for_its_group();
        let is_safe = !keeper.preserves && !gets_readers && keeper.suits_group(source, gid);
        is_safe.then(|| keeper.mode(source, keeper.uid, gid))
    }

    /// Makes a new inode under a free name.
    async fn make(
        &self,
        listed: &Pair,
        opened: OpenedSource,
        dir: Dir,
        name: Name,
    ) -> Result<(InodeId, Kept), ClientError> {
        let client = self.client;
        let source = &opened.attributes;
        let mode = if opened.bytes.is_some() { self.mode_at_birth(source, dir) } else { None };
        let new = if let Some(bytes) = opened.bytes {
            let options = PutOptions {
                mode: mode.unwrap_or(0o600),
                exclusive: true,
                mtime: mode.map(|_| source.mtime),
            };
            client.put_new(bytes, dir.inode, name, options).await?
        } else if source.kind == FileKind::Symlink {
            client
                .symlink_at(dir.inode, name, self.source.read_link(&listed.route, &listed.source).await?)
                .await?
        } else {
            client.mknod_at(dir.inode, name, source.kind, 0o600, opened.stat.rdev).await?
        };
        if mode == Some(new.mode) {
            self.keeper.count(source, new.uid, new.gid, new.mode);
            return Ok((new.inode, Ok(())));
        }
        Ok((new.inode, self.keeper.apply(source, &InCluster(client, new.inode), &(&new).into()).await?))
    }
}

/// True for an executable or a shared library, which needs no execute permission.
fn is_program(name: &Name, file: &Attr) -> bool {
    file.mode & 0o111 != 0 || name.as_bytes().split(|byte| *byte == b'.').skip(1).any(|part| part == b"so")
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

    async fn set_mode_and_times(&self, mode: u32, source: &FileAttributes) -> Result<(), ClientError> {
        let mode = (source.kind != FileKind::Symlink).then_some(mode);
        let set = SetAttr { mode, mtime: Some(SetTime::At(source.mtime)), ..SetAttr::default() };
        self.0.setattr_at(self.1, set, false).await.map(drop)
    }
}
