//! The calls for snapshots and their schedules.
//!
//! Not here: the contents of their files, and all that copies or compares trees (`backup`).

use std::io;
use std::path::Path;

use crate::coherence::leases::{AnswerSource, SnapshotQuestion};
use crate::connection::unexpected;
use crate::error::At;
use crate::runtime;
use crate::types::past::{PastAnswer, PastQuery};
use crate::types::snapshots::{Flush, NewSnapshot, Period, Schedule, Snapshot, SnapshotUpdate, Touch, Which};
use crate::types::{Cred, FsError, InodeId, Name, Query, QueryReply, Timestamp, Update, UpdateReply};
use crate::wire::message::{MetaReply, MetaRequest};
use crate::{Client, ClientError};

impl Client {
    /// Takes a snapshot of a directory. It has every change that had returned on any mount, except on those
    /// in [`Snapshot::silent`]. Of a shared mapping, and of a [`File`](crate::File) of the library, it has
    /// what was flushed.
    ///
    /// # Errors
    /// [`FsError::Exists`] if the name is taken, [`FsError::NotOwner`] unless the caller is root or owns the
    /// directory, and [`FsError::TooManyLinks`] if the directory or the cluster has too many snapshots.
    pub async fn create_snapshot(&self, dir: impl AsRef<Path>, name: &str) -> Result<Snapshot, ClientError> {
        let inode = self.stat(&dir).await?.inode;
        self.create_snapshot_of(inode, name, None).await.at(dir)
    }

    /// As [`Client::create_snapshot`]. A snapshot that was `received` has the id and time of its source.
    #[macros::boxed]
    #[macros::internal]
    pub async fn create_snapshot_of(
        &self,
        dir: InodeId,
        name: &str,
        received: Option<(u128, Timestamp)>,
    ) -> Result<Snapshot, ClientError> {
        self.create_snapshot_by(SnapshotUpdate::Create, dir, name, received, true).await
    }

    pub(crate) async fn create_snapshot_by(
        &self,
        update: fn(NewSnapshot) -> SnapshotUpdate,
        dir: InodeId,
        name: &str,
        received: Option<(u128, Timestamp)>,
        flushes: bool,
    ) -> Result<Snapshot, ClientError> {
        refuse(Snapshot::flaw_of_name(name))?;
        let silent = if flushes { self.flush_mounts(Some(dir)).await? } else { Vec::new() };
        let (id, received) = received.unzip();
        let id = id.unwrap_or_else(runtime::random_u128);
        let new = NewSnapshot { dir, name: name.to_owned(), id, received, silent };
        match self.update_snapshots(update(new)).await? {
            UpdateReply::Snapshot(snapshot) => Ok(*snapshot),
            other => Err(unexpected(&other)),
        }
    }

    /// Makes all mounts learn the quotas and store their changes. Names those that have not confirmed it,
    /// except for silent ones that hold nothing below `dir`, or with `None` nothing at all.
    pub(crate) async fn flush_mounts(&self, dir: Option<InodeId>) -> Result<Vec<String>, ClientError> {
        self.flush_mounts_within(dir, u32::MAX).await
    }

    /// As [`Client::flush_mounts`], but the leader waits at most so many times.
    #[macros::boxed]
    pub(crate) async fn flush_mounts_within(
        &self,
        mut dir: Option<InodeId>,
        waits_max: u32,
    ) -> Result<Vec<String>, ClientError> {
        let mut flush = Flush { round: runtime::random_u64(), ..Flush::default() };
        while !flush.is_over() && flush.wait_count < waits_max {
            let request = match dir {
                Some(dir) => MetaRequest::FlushBelow(dir, flush.clone()),
                None => MetaRequest::Flush(flush.clone()),
            };
            match self.ask_uncached(request).await {
                Ok(MetaReply::Flush(next)) => flush = next,
                Ok(other) => return Err(unexpected(&other)),
                // If the key may not use the directory, the update that follows reports why.
                Err(e) if dir.is_some() && e.is_about_key() => dir = None,
                Err(e) => return Err(e),
            }
        }
        Ok(flush.silent())
    }

    /// The snapshots of a directory, the oldest first. They include those of removed or renamed directories
    /// that had this path, as far as [`Client::all_snapshots`] shows them.
    ///
    /// # Errors
    /// If the path leads nowhere, and never had a snapshot.
    #[macros::boxed]
    pub async fn snapshots(&self, dir: impl AsRef<Path>) -> Result<Vec<Snapshot>, ClientError> {
        self.snapshots_at(dir.as_ref(), None).await
    }

    /// One of [`Client::snapshots`]. That of the present directory wins, and else the newest.
    ///
    /// # Errors
    /// [`FsError::NotFound`] if there is none of this name.
    #[macros::boxed]
    pub async fn snapshot(&self, dir: impl AsRef<Path>, name: &str) -> Result<Snapshot, ClientError> {
        refuse(Snapshot::flaw_of_name(name))?;
        let found = self.snapshots_at(dir.as_ref(), Some(name)).await?.pop();
        let missing = || explained(FsError::NotFound, "`pohmelfs snapshot ls` lists the snapshots");
        found.ok_or_else(missing).at(format!("{}@{name}", dir.as_ref().display()))
    }

    async fn snapshots_at(&self, path: &Path, name: Option<&str>) -> Result<Vec<Snapshot>, ClientError> {
        let (mut found, missing) = match self.stat(path).await {
            Ok(dir) => (self.list_snapshots(Which::Of(dir.inode), name).await.at(path)?, None),
            Err(error) if error.is_not_found() => (Vec::new(), Some(error)),
            Err(error) => return Err(error),
        };
        if name.is_none() || found.is_empty() {
            let all = self.list_snapshots(Which::All, name).await?;
            let path = Path::new("/").join(path);
            found.extend(all.into_iter().filter(|snapshot| Path::new(&snapshot.path) == path));
            found.sort_by_key(|snapshot| snapshot.number);
            found.dedup_by_key(|snapshot| snapshot.number);
        }
        match missing {
            Some(error) if found.is_empty() && name.is_none() => Err(error),
            _ => Ok(found),
        }
    }

    /// The snapshots of all directories that the key may use, the oldest first. A user other than root gets
    /// those that the user has taken, or whose directory the user owned.
    ///
    /// # Errors
    /// If no server answers.
    pub async fn all_snapshots(&self) -> Result<Vec<Snapshot>, ClientError> {
        self.list_snapshots(Which::All, None).await
    }

    /// Some snapshots, the oldest first.
    #[macros::boxed]
    #[macros::internal]
    pub async fn list_snapshots(
        &self,
        which: Which,
        name: Option<&str>,
    ) -> Result<Vec<Snapshot>, ClientError> {
        self.list_snapshots_from(AnswerSource::Servers, which, name).await
    }

    /// The snapshots that contain a directory, the oldest first. The list is current, but it may come from
    /// the cache, so the figures of their space may be old.
    #[macros::boxed]
    #[macros::internal]
    pub async fn snapshots_showing(
        &self,
        dir: InodeId,
        name: Option<&str>,
    ) -> Result<Vec<Snapshot>, ClientError> {
        self.list_snapshots_from(AnswerSource::Cache, Which::Showing(dir), name).await
    }

    async fn list_snapshots_from(
        &self,
        source: AnswerSource,
        which: Which,
        name: Option<&str>,
    ) -> Result<Vec<Snapshot>, ClientError> {
        let mut all = Vec::new();
        let mut next = Some(u32::MAX);
        while let Some(upto) = next {
            let query = PastQuery::List { which, name: name.map(str::to_owned), upto };
            let answer = self.ask_past_from(source, query).await?;
            let PastAnswer::List(page, rest) = answer else { return Err(unexpected(&answer)) };
            all.extend(page);
            next = rest;
        }
        all.reverse();
        Ok(all)
    }

    /// True if any snapshot contains this directory.
    #[macros::boxed]
    #[macros::internal]
    pub async fn is_in_a_snapshot(&self, dir: InodeId) -> Result<bool, ClientError> {
        let mut next = Some(u32::MAX);
        while let Some(upto) = next {
            let query = PastQuery::List { which: Which::Showing(dir), name: None, upto };
            next = match self.ask_past_from(AnswerSource::Cache, query).await? {
                PastAnswer::List(page, rest) if page.is_empty() => rest,
                PastAnswer::List(..) => return Ok(true),
                other => return Err(unexpected(&other)),
            };
        }
        Ok(false)
    }

    /// Removes a snapshot. The cluster frees its space in the background.
    ///
    /// # Errors
    /// [`FsError::Busy`] if it is held. [`FsError::NotOwner`] if a schedule took it, or if another user did
    /// and the caller is not root.
    #[macros::boxed]
    pub async fn remove_snapshot(&self, snapshot: &Snapshot) -> Result<(), ClientError> {
        self.update_snapshots(SnapshotUpdate::Remove { dir: snapshot.dir, number: snapshot.number })
            .await
            .map(drop)
    }

    /// Removes a snapshot, whoever took it. Needs an admin's key.
    ///
    /// # Errors
    /// [`FsError::Busy`] if it is held.
    #[macros::boxed]
    pub async fn force_remove_snapshot(&self, snapshot: &Snapshot) -> Result<(), ClientError> {
        self.update_snapshots(SnapshotUpdate::ForceRemove(snapshot.number)).await.map(drop)
    }

    /// Protects a snapshot from removal, or releases it. Needs an admin's key.
    ///
    /// # Errors
    /// [`FsError::NotFound`] if it was removed.
    #[macros::boxed]
    pub async fn hold_snapshot(&self, snapshot: &Snapshot, is_held: bool) -> Result<(), ClientError> {
        self.update_snapshots(SnapshotUpdate::Hold(snapshot.number, is_held)).await.map(drop)
    }

    /// Adds to the ENOSPC of a removal at or below `path` the newest snapshot that may be its cause.
    #[macros::boxed]
    #[macros::internal]
    pub async fn blame_snapshot(&self, path: &Path, error: ClientError) -> ClientError {
        let path = if let ClientError::At { path, .. } = &error { path } else { path };
        if error.fs() == Some(FsError::NoSpace)
            && let Ok(dir) = self.stat(Path::new("/").join(path.parent().unwrap_or(path))).await
            && let Ok(showing) = self.list_snapshots(Which::Showing(dir.inode), None).await
            && let Some(Snapshot { path, name, .. }) = showing.last()
        {
            let left = format!("the snapshot {path}@{name} would keep it: remove snapshots first");
            return ClientError::Partial { left, source: Box::new(error) };
        }
        error
    }

    /// Notes that a stream of this snapshot was sent: see [`Snapshot::is_backup`]. A schedule spares the
    /// last snapshot of each chain of streams and its base `since`, and the metrics report the newest time.
    ///
    /// # Errors
    /// [`FsError::NotOwner`] unless the caller is root, took the snapshot, or owns its directory.
    #[macros::boxed]
    pub async fn mark_snapshot_sent(
        &self,
        snapshot: &Snapshot,
        since: Option<&Snapshot>,
    ) -> Result<(), ClientError> {
        let since = since.map(|base| base.number);
        self.update_snapshots(SnapshotUpdate::MarkSent { dir: snapshot.dir, number: snapshot.number, since })
            .await
            .map(drop)
    }

    /// Replaces the schedule of a directory; no periods end it. The snapshots of a period that ends stay.
    /// Needs an admin's key.
    ///
    /// # Errors
    /// See [`Period::flaw_of_schedule`].
    #[macros::boxed]
    pub async fn set_snapshot_schedule(
        &self,
        dir: impl AsRef<Path>,
        periods: &[Period],
    ) -> Result<(), ClientError> {
        refuse(Period::flaw_of_schedule(periods))?;
        let inode = self.stat(&dir).await?.inode;
        self.update_snapshots(SnapshotUpdate::Schedule(inode, periods.to_vec())).await.map(drop).at(dir)
    }

    /// The schedules of all directories that the key may use.
    ///
    /// # Errors
    /// If no server answers.
    #[macros::boxed]
    pub async fn snapshot_schedules(&self) -> Result<Vec<Schedule>, ClientError> {
        let mut all = Vec::new();
        let mut next = Some(InodeId(0));
        while let Some(after) = next {
            let answer = self.ask_past(PastQuery::Schedules { after }).await?;
            let PastAnswer::Schedules(page, rest) = answer else { return Err(unexpected(&answer)) };
            all.extend(page);
            next = rest;
        }
        Ok(all)
    }

    /// Answers a query as of a snapshot. ESTALE if the snapshot is gone, or does not contain the inode.
    #[macros::boxed]
    #[macros::internal]
    pub async fn query_at(&self, number: u32, query: Query) -> Result<QueryReply, ClientError> {
        self.query_at_from(AnswerSource::Servers, number, query).await
    }

    #[macros::boxed]
    pub(crate) async fn query_at_from(
        &self,
        source: AnswerSource,
        number: u32,
        query: Query,
    ) -> Result<QueryReply, ClientError> {
        let mut skipped = 0;
        loop {
            match self.ask_past_from(source, PastQuery::At { number, query: query.clone(), skipped }).await? {
                PastAnswer::At(reply) => return Ok(reply),
                PastAnswer::Skipped(further) if further > skipped => skipped = further,
                other => return Err(unexpected(&other)),
            }
        }
    }

    /// What may differ between two snapshots of one directory, among the inodes that both have, and among the
    /// names of such directories and of removed ones. Entries may repeat. With `top`, only below it.
    #[macros::boxed]
    #[macros::internal]
    pub async fn touched_between(
        &self,
        one: u32,
        other: u32,
        top: Option<InodeId>,
    ) -> Result<Vec<Touch>, ClientError> {
        let older = one.min(other);
        let newer = one.max(other);
        let mut all = Vec::new();
        let mut after = None;
        loop {
            let query = match top {
                Some(top) => PastQuery::TouchedBelow { top, older, newer, after },
                None => PastQuery::Touched { older, newer, after },
            };
            let answer = self.ask_past(query).await?;
            let PastAnswer::Touched((page, next)) = answer else { return Err(unexpected(&answer)) };
            all.extend(page);
            after = next;
            if after.is_none() {
                return Ok(all);
            }
        }
    }

    /// For each inode up to 1,024 of its paths below the directory of a snapshot.
    #[macros::boxed]
    #[macros::internal]
    pub async fn paths_at(
        &self,
        number: u32,
        inodes: &[InodeId],
    ) -> Result<Vec<Vec<Vec<Name>>>, ClientError> {
        self.paths_below(None, number, inodes).await
    }

    pub(crate) async fn paths_below(
        &self,
        top: Option<InodeId>,
        number: u32,
        inodes: &[InodeId],
    ) -> Result<Vec<Vec<Vec<Name>>>, ClientError> {
        let mut all = Vec::new();
        while all.len() < inodes.len() {
            let inodes = inodes[all.len()..].iter().take(PastQuery::PAGE).copied().collect();
            let query = match top {
                Some(top) => PastQuery::PathsBelow { top, number, inodes },
                None => PastQuery::Paths { number, inodes },
            };
            match self.ask_past(query).await? {
                PastAnswer::Paths(page) if !page.is_empty() => all.extend(page),
                other => return Err(unexpected(&other)),
            }
        }
        Ok(all)
    }

    async fn ask_past_from(&self, source: AnswerSource, query: PastQuery) -> Result<PastAnswer, ClientError> {
        let question = match source {
            AnswerSource::Servers => None,
            AnswerSource::Cache => SnapshotQuestion::new(&self.cred, &query),
        };
        let records = &self.core.records;
        let mut leased = None;
        if let Some(question) = &question {
            leased = records.lease_snapshots(&self.core.connection).await;
            if let Some(answer) = records.snapshot_answer(&self.core.connection, question) {
                return Ok(answer?);
            }
        }
        let answer = match Box::pin(self.ask_past(query)).await {
            Err(ClientError::Fs(error)) => Err(error),
            other => Ok(other?),
        };
        if let Some((leased, question)) = leased.zip(question) {
            records.keep_snapshot_answer(&leased, question, &answer);
        }
        Ok(answer?)
    }

    pub(crate) async fn ask_past(&self, query: PastQuery) -> Result<PastAnswer, ClientError> {
        match self.ask_uncached(MetaRequest::Past { cred: Cred::clone(&self.cred), query }).await? {
            MetaReply::Past { result, epoch } => {
                self.core.connection.saw_epoch(epoch);
                Ok(result?)
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn ask_uncached(&self, request: MetaRequest) -> Result<MetaReply, ClientError> {
        self.core.connection.request(&request, self.core.deadline()).await
    }

    pub(crate) async fn update_snapshots(&self, update: SnapshotUpdate) -> Result<UpdateReply, ClientError> {
        let creates = !matches!(
            update,
            SnapshotUpdate::Remove { .. } | SnapshotUpdate::ForceRemove(_) | SnapshotUpdate::MarkSent { .. }
        );
        let result = Box::pin(self.core.update(&self.cred, Update::Snapshot(Box::new(update)))).await;
        let Err(ClientError::Fs(error)) = result else { return result };
        let advice = match error {
            FsError::Exists => "the directory has a snapshot of this name",
            FsError::TooManyLinks => {
                "a directory has at most 1024 snapshots, and a cluster 32000: remove some"
            }
            FsError::Busy if creates => {
                "the cluster still reads the names of its files after an upgrade: try again later"
            }
            FsError::Busy => {
                "the snapshot is held: see `pohmelfs snapshot hold --release`; or a mirror needs it"
            }
            FsError::NotOwner if !creates => {
                "a schedule or another user took it: an admin may use `snapshot rm --force`"
            }
            _ => return result,
        };
        Err(explained(error, advice))
    }
}

fn explained(error: FsError, advice: &str) -> ClientError {
    ClientError::Partial { left: advice.to_owned(), source: Box::new(error.into()) }
}

fn refuse(flaw: Option<&str>) -> Result<(), ClientError> {
    flaw.map_or(Ok(()), |flaw| Err(io::Error::new(io::ErrorKind::InvalidInput, flaw).into()))
}
