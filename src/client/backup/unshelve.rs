//! Turns the shelves of a copy into the histories of buckets again (`types/shelves`).
//!
//! Holds: a shelf goes last, so the call can be repeated after any failure, and goes on where it has stopped.
//! Not here: the rules for each version (`namespace/versions/import`).

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use futures::future::try_join_all;
use serde::de::DeserializeOwned;

use super::shelves::digest_of;
use crate::error::At;
use crate::types::object_versions::{BucketState, Import, Versioning, VersionsUpdate};
use crate::types::objects::UPLOADS;
use crate::types::shelves::{SHELF, ShelfLabel, VersionLabel};
use crate::types::snapshots::Snapshot;
use crate::types::{Cookie, DirEntry, FileKind, FsError, InodeId, Name, Unlink, codec};
use crate::{Client, ClientError, runtime};

/// Updates that are sent together share a commit.
const UPDATES_IN_FLIGHT: u32 = 256;

/// A directory that has the history of a bucket as files.
#[derive(Clone, Debug)]
pub struct ShelvedBucket {
    /// Its path.
    pub path: PathBuf,
    dir: InodeId,
    /// There are several if the bucket was copied in the middle of its restore.
    shelves: Vec<(Name, InodeId)>,
    versioning: Versioning,
}

/// Which entries of a directory a pass sends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    Markers,
    All,
}

#[macros::internal]
impl Client {
    /// The directories with shelves at and below `top`. With `only`, just those that were buckets in the
    /// source of that received snapshot: the source may have held copies of other buckets too.
    #[macros::boxed]
    pub async fn shelved_buckets(
        &self,
        top: &Path,
        only: Option<&Snapshot>,
    ) -> Result<Vec<ShelvedBucket>, ClientError> {
        let is_wanted = |label: &ShelfLabel| only.is_none_or(|copy| digest_of(&copy.name) == label.copy);
        let mut found = Vec::new();
        let mut left = vec![(self.stat(top).await?.inode, top.to_owned())];
        while let Some((dir, path)) = left.pop() {
            let mut shelves = Vec::new();
            let mut versioning = None;
            let mut below = Vec::new();
            let mut entries = self.readdir_at(dir, false);
            while let Some(DirEntry { name, inode, kind, .. }) = entries.next().await.at(&path)? {
                if kind != FileKind::Dir {
                    continue;
                }
                match self.shelf_label(dir, &name, inode).await.at(&path)? {
                    Some(label) => {
                        shelves.push((name, inode));
                        versioning = Some(label).filter(is_wanted).map(|one| one.versioning).or(versioning);
                    }
                    None => below.push((inode, path.join(OsStr::from_bytes(name.as_bytes())))),
                }
            }
            match versioning {
                // No bucket with versions lies in another one.
                Some(versioning) => found.push(ShelvedBucket { path, dir, shelves, versioning }),
                None => left.append(&mut below),
            }
        }
        found.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(found)
    }

    /// Makes a bucket with versions and locks of a directory with shelves. Needs an admin's key.
    #[macros::boxed]
    pub async fn unshelve(&self, bucket: &ShelvedBucket) -> Result<(), ClientError> {
        let ShelvedBucket { dir, shelves, versioning, .. } = bucket;
        match versioning.state {
            BucketState::Enabled => self.seal_bucket(*dir, false).await?.map_err(refusal)?,
            BucketState::Suspended => self.suspend_versioning(*dir).await?.map_err(refusal)?,
        }
        if versioning.has_lock {
            let configure = VersionsUpdate::ConfigureLock(*dir, versioning.default_retention);
            self.change_versions(configure).await?.map_err(refusal)?;
        }
        let mut left = vec![*dir];
        while let Some(parent) = left.pop() {
            left.extend(Box::pin(self.import_entries(bucket, parent, Pass::All)).await?);
        }
        for pass in [Pass::Markers, Pass::All] {
            for (_, shelf) in shelves {
                Box::pin(self.import_entries(bucket, *shelf, pass)).await?;
            }
        }
        let mut misfits = Vec::new();
        for (name, _) in shelves {
            self.import(*dir, *dir, name).await?;
            misfits.extend(self.child(*dir, name).await?.map(|_| name));
        }
        match misfits.first() {
            Some(name) => Err(refusal(format!("the files that are left in {name} fit no history, and stay"))),
            None => Ok(()),
        }
    }

    /// Sends the entries of one directory, but no shelf. Returns the directories among them.
    async fn import_entries(
        &self,
        bucket: &ShelvedBucket,
        parent: InodeId,
        pass: Pass,
    ) -> Result<Vec<InodeId>, ClientError> {
        let is_no_key = |entry: &DirEntry| {
            entry.name.as_bytes() == UPLOADS.as_bytes()
                || bucket.shelves.iter().any(|one| one.1 == entry.inode)
        };
        let mut dirs = Vec::new();
        let mut next = Some(Cookie(0));
        while let Some(after) = next {
            let (mut page, is_last) = self.readdir_page(parent, after, UPDATES_IN_FLIGHT, false).await?;
            next = if is_last { None } else { page.last().map(|last| last.cookie) };
            page.retain(|entry| !is_no_key(entry));
            dirs.extend(page.iter().filter(|entry| entry.kind == FileKind::Dir).map(|entry| entry.inode));
            let mut sends = Vec::new();
            for entry in &page {
                sends.push(self.import_entry(bucket.dir, parent, entry, pass));
            }
            try_join_all(sends).await?;
        }
        Ok(dirs)
    }

    async fn import_entry(
        &self,
        bucket: InodeId,
        parent: InodeId,
        entry: &DirEntry,
        pass: Pass,
    ) -> Result<(), ClientError> {
        match self.label::<VersionLabel>(entry.inode, VersionLabel::NAME).await? {
            Some(label) if label.is_marker || pass == Pass::All => {
                self.import(bucket, parent, &entry.name).await
            }
            _ => Ok(()),
        }
    }

    async fn import(&self, bucket: InodeId, parent: InodeId, name: &Name) -> Result<(), ClientError> {
        let name = Unlink { parent, name: name.clone(), dir: false };
        let import = VersionsUpdate::Import(Import { bucket, name, now: runtime::wall_clock() });
        match self.change_versions(import).await {
            // A client of S3 has deleted the object meanwhile.
            Err(error) if error.fs() == Some(FsError::NotFound) => Ok(()),
            ruling => ruling?.map(drop).map_err(refusal),
        }
    }

    /// Any user may have made a directory with the name and the label of a shelf, but not with its owner.
    async fn shelf_label(
        &self,
        parent: InodeId,
        name: &Name,
        dir: InodeId,
    ) -> Result<Option<ShelfLabel>, ClientError> {
        if !name.as_bytes().starts_with(SHELF.as_bytes())
            || ![0, self.getattr(parent).await?.uid].contains(&self.getattr(dir).await?.uid)
        {
            return Ok(None);
        }
        self.label(dir, ShelfLabel::NAME).await
    }

    async fn label<T: DeserializeOwned>(
        &self,
        inode: InodeId,
        name: &'static str,
    ) -> Result<Option<T>, ClientError> {
        match self.getxattr_at(inode, name).await {
            Err(error)
                if matches!(error.fs(), Some(FsError::NoXattr | FsError::NotFound | FsError::Stale)) =>
            {
                Ok(None)
            }
            value => Ok(codec::decode(&value?).ok()),
        }
    }
}

fn refusal(why: impl ToString) -> ClientError {
    io::Error::new(io::ErrorKind::InvalidInput, why.to_string()).into()
}
