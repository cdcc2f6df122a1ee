//! Gives one local name the contents and the attributes of its source.
//!
//! Holds: a file appears complete or not at all (temporary name, fsync, rename).

use std::ffi::OsStr;
use std::fs::{DirBuilder, TryLockError};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::sync::Arc;

use indicatif::ProgressBar;
use rustix::fs::{self, CWD, FileType, Mode};

use super::super::attributes::{AttributeKeeper, FileAttributes, Kept, UNFINISHED};
use super::super::copy::cluster_tree::ClusterTree;
use super::super::copy::job::{Copier, Pair, Stored, Twin};
use super::super::copy::local_tree::{LocalPath, LocalTree};
use super::super::copy::reserved;
use super::super::copy::side::{CopyRoute, FileId, Side, Stat};
use super::super::local::{LocalFile, sync};
use super::aliases::{AliasGuard, NewNames, look_alike};
use super::target::{self, Temporary};
use crate::client::{Client, ClientError};
use crate::runtime;
use crate::types::{FileKind, FsError, Name};

pub(super) struct Getter<'a> {
    pub(super) client: &'a Client,
    pub(super) keeper: &'a AttributeKeeper,
    pub(super) source: ClusterTree<'a>,
    pub(super) target: LocalTree,
    pub(super) cluster_devices: Vec<u64>,
    pub(super) fat_device: Option<u64>,
    pub(super) new_names: NewNames,
}

impl Copier for Getter<'_> {
    const TEMPORARY: &'static str = target::TEMPORARY;

    fn source(&self) -> &impl Side {
        &self.source
    }

    fn target(&self) -> &impl Side {
        &self.target
    }

    fn is_reserved(&self, route: &CopyRoute, old: &Stat) -> bool {
        (old.is_dir() && matches!(&route.names[..], [name] if name.as_bytes() == b"lost+found"))
            || (self.cluster_devices.contains(&old.id.device) && reserved::covers(route))
    }

    fn is_on_fat(&self, old: &Stat) -> bool {
        self.fat_device == Some(old.id.device)
    }

    async fn alias(&self, route: &CopyRoute, listed: &Name) -> Option<Stat> {
        let listed = OsStr::from_bytes(listed.as_bytes()).to_owned();
        let compare = move |at: LocalPath| Ok(look_alike(&at.path, &at.path.with_file_name(listed)));
        // After an error the name counts as new, and its copy reports what is wrong.
        if self.target.at(route, compare).await.ok()? { self.target.stat(route).await.ok()? } else { None }
    }

    async fn has_same_bytes(&self, route: &CopyRoute, source: &Stat, _: &Stat) -> bool {
        self.source.has_bytes_of(route, source, &self.target).await
    }

    async fn make_dir(&self, route: &CopyRoute, _: &FileAttributes) -> Result<Stat, ClientError> {
        let guard = self.new_names.guard(route, true);
        let make = move |place: LocalPath| {
            guard.make(&place.path, || DirBuilder::new().mode(UNFINISHED).create(&place.path))?;
            Ok(Stat::from(&place.path.symlink_metadata()?))
        };
        self.target.at(route, make).await
    }

    async fn chmod_dir(&self, route: &CopyRoute, _: &Stat, mode: u32) -> Result<(), ClientError> {
        self.target
            .at(route, move |place| Ok(fs::chmod(&place.enter()?.path, Mode::from_raw_mode(mode))?))
            .await
    }

    /// Starts again if the source is replaced meanwhile, if a confined key has lost the token that came with
    /// the listing, or if another copy has taken the temporary name for a leftover.
    async fn copy(&self, pair: &Pair, twin: Option<&Twin>, bar: &ProgressBar) -> Result<Stored, ClientError> {
        let may_pass = |e: &ClientError| {
            e.is_about_key()
                || matches!(e.kind(), io::ErrorKind::StaleNetworkFileHandle | io::ErrorKind::NotFound)
        };
        let route = &pair.route;
        let mut source = pair.source.clone();
        let mut attempts = 1;
        loop {
            let is_as_listed = source.id == pair.source.id;
            let guard = self.new_names.guard(route, pair.old.is_none());
            let twin = if is_as_listed { twin } else { None };
            let copied = match twin {
                Some(twin) => self.link(route, guard, twin).await.map(|()| (twin.id, Ok(()))),
                None if source.is_file() => Box::pin(self.copy_file(route, guard, &source, bar)).await,
                None => Box::pin(self.copy_special(route, guard, &source)).await,
            };
            match copied {
                Err(error) if attempts < Client::GETS_MAX && may_pass(&error) => attempts += 1,
                done => return done.map(|(id, kept)| Stored { linkable: is_as_listed.then_some(id), kept }),
            }
            let gone = || ClientError::from(FsError::NotFound).at(self.source.path(route));
            source = self.source.stat(route).await?.ok_or_else(gone)?;
        }
    }

    async fn mend(
        &self,
        route: &CopyRoute,
        source: &FileAttributes,
        copy: &Stat,
    ) -> Result<Kept, ClientError> {
        let id = copy.id;
        let is_dir = copy.is_dir();
        let open = move |place: LocalPath| {
            let file = if is_dir { place.open_dir()? } else { place.open()?.0 };
            let metadata = file.metadata()?;
            if !is_dir && Stat::from(&metadata).id != id {
                return Err(io::Error::other("it was replaced meanwhile: copy it again"));
            }
            Ok((FileAttributes::of_open(&file, &metadata)?, file))
        };
        let (now, file) = self.target.at(route, open).await?;
        let kept = self.keeper.mend(source, &file, &now, copy.basic.mode).await;
        runtime::blocking("sync local file", move || sync(&file)).await?;
        kept
    }

    async fn remove(&self, route: &CopyRoute, old: &Stat) -> Result<(), ClientError> {
        match old.is_dir() {
            true => self.target.at(route, |place| std::fs::remove_dir(&place.path)).await,
            false => self.target.at(route, |place| std::fs::remove_file(&place.path)).await,
        }
    }

    async fn is_in_use(&self, route: &CopyRoute) -> bool {
        let lock = |place: LocalPath| Ok(place.open()?.0.try_lock_shared());
        matches!(self.target.at(route, lock).await, Ok(Err(TryLockError::WouldBlock)))
    }
}

impl Getter<'_> {
    /// `source`, for a copy that replaces whatever has the name now.
    async fn bounded(
        &self,
        route: &CopyRoute,
        source: FileAttributes,
    ) -> Result<FileAttributes, ClientError> {
        match self.target.stat(route).await? {
            Some(old) if self.keeper.is_bound(&source, &old.basic) && !self.is_on_fat(&old) => {
                Ok(self.keeper.replacing(&source, &self.target.old_attributes(route, &old).await?))
            }
            _ => Ok(source),
        }
    }

    async fn link(&self, route: &CopyRoute, guard: AliasGuard, twin: &Twin) -> Result<(), ClientError> {
        let twin = self.target.at(&twin.route, Ok).await?;
        self.target.at(route, move |place| Temporary::beside(place, guard).link(&twin)).await
    }

    async fn copy_file(
        &self,
        route: &CopyRoute,
        guard: AliasGuard,
        listed: &Stat,
        bar: &ProgressBar,
    ) -> Result<(FileId, Kept), ClientError> {
        let create = move |place: LocalPath| {
            let temporary = Temporary::beside(place, guard);
            Ok((Arc::new(temporary.create()?), temporary))
        };
        let (file, temporary) = self.target.at(route, create).await?;
        let writer = LocalFile::new(file.clone(), Vec::new(), bar.clone());
        let getting = Box::pin(self.client.get_shown(listed.id.inode, writer));
        // The listing may be hours old, so its word on extended attributes does not count.
        let unknown = Stat { is_bare: false, ..listed.clone() };
        let (found, read) =
            futures::future::try_join(self.source.attributes(route, &unknown), getting).await?;
        // The mode and the times are those of the contents that were read.
        let source = self.bounded(route, FileAttributes::from(&read).with_xattrs_of(found)).await?;
        let new = Stat::from(&file.metadata()?);
        let kept = self.keeper.apply(&source, &*file, &new.basic).await?;
        runtime::blocking("store local file", move || temporary.store(&file)).await?;
        Ok((new.id, kept))
    }

    async fn copy_special(
        &self,
        route: &CopyRoute,
        guard: AliasGuard,
        listed: &Stat,
    ) -> Result<(FileId, Kept), ClientError> {
        let source = self.bounded(route, self.source.attributes(route, listed).await?).await?;
        let temporary = Temporary::beside(self.target.at(route, Ok).await?, guard);
        if source.kind == FileKind::Symlink {
            let text = self.source.read_link(route, listed).await?;
            std::os::unix::fs::symlink(OsStr::from_bytes(&text), &temporary.path)?;
        } else {
            let kind = FileType::from_raw_mode(source.kind.mode_type());
            fs::mknodat(CWD, &temporary.path, kind, Mode::RUSR | Mode::WUSR, listed.rdev)
                .map_err(io::Error::from)?;
        }
        let new = Stat::from(&temporary.path.symlink_metadata()?);
        let kept = self.keeper.apply(&source, &temporary, &new.basic).await?;
        temporary.rename()?;
        Ok((new.id, kept))
    }
}
