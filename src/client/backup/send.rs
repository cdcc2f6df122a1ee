//! Writes a snapshot, or its changes since another one, as a stream.
//!
//! Holds: only a stream that has every step gets its last frame.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use tokio::io::{AsyncWrite, AsyncWriteExt, BufWriter};

use super::equal_bytes::Comparer;
use super::frozen::FrozenTree;
use super::gaps::{closing_steps, plan_readable};
use super::in_use::InUse;
use super::plan::{BackupPlan, Planned, WrittenExtents};
use super::progress::Progress;
use super::snapshot_path::SnapshotPart;
use super::step::{Action, DEPTH_MAX, TreeStep, relative};
use super::stream::{DATA_LEN_MAX, Header, Position, Resumption, bad};
use crate::runtime::{self, Task};
use crate::types::snapshots::Snapshot;
use crate::types::{FsError, InodeId};
use crate::{Client, ClientError};

/// The bytes of up to this many later steps are read while a step is written: about 64 small files.
const AHEAD_MAX: usize = 192;

/// Where a stream is written.
pub type Output<'a> = &'a mut (dyn AsyncWrite + Send + Unpin);

type Reading = Task<Result<Vec<Bytes>, ClientError>>;

/// What a copy lacks of its snapshot.
#[derive(Clone, Debug, Default)]
pub struct Lacks {
    /// The files that could not be read.
    pub gaps: Vec<InodeId>,
    /// Some owners or attributes.
    pub attributes: bool,
    /// The histories of buckets, if the snapshot has any.
    pub shelves: bool,
}

/// A stream that is ready to be written.
pub struct Sending {
    header: Header,
    steps: Steps,
    /// See [`Progress::lacks_versions`].
    lacks_versions: bool,
    _in_use: Vec<InUse>,
}

/// The steps of a plan, and then those that close its gaps.
struct Steps {
    plan: BackupPlan,
    planned: BoxStream<'static, Planned>,
    gaps: BTreeSet<InodeId>,
    reasons: Vec<(PathBuf, String)>,
    is_closing: bool,
}

impl fmt::Debug for Sending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.header.fmt(f)
    }
}

impl Client {
    /// Prepares the stream of a snapshot: all of it, or its changes `since` another one. If `resume` is a
    /// place in this very stream, the steps before it are left out. Otherwise the stream begins at its start.
    ///
    /// # Errors
    /// If the snapshots cannot be read.
    pub async fn send_snapshot(
        &self,
        snapshot: &Snapshot,
        since: Option<&Snapshot>,
        resume: Position,
    ) -> Result<Sending, ClientError> {
        self.send_part(&snapshot.into(), since.map(Into::into).as_ref(), resume).await
    }

    /// The same for one directory or file of a snapshot. A file arrives as the only entry of the target.
    ///
    /// # Errors
    /// If the snapshots cannot be read.
    #[macros::boxed]
    #[macros::internal]
    pub async fn send_part(
        &self,
        part: &SnapshotPart,
        since: Option<&SnapshotPart>,
        resume: Position,
    ) -> Result<Sending, ClientError> {
        Box::pin(self.sending(part, since, None, &Resumption { position: resume, gaps: Vec::new() })).await
    }

    /// Like [`Client::send_snapshot`], but leaves out the files that cannot be read: see
    /// [`Progress::unreadable`]. The stream also brings what the receiver's copy of `since` `lacks`.
    #[macros::boxed]
    #[macros::internal]
    pub async fn send_readable(
        &self,
        snapshot: &Snapshot,
        since: Option<&Snapshot>,
        lacks: &Lacks,
        resume: &Resumption,
    ) -> Result<Sending, ClientError> {
        Box::pin(self.sending(&snapshot.into(), since.map(Into::into).as_ref(), Some(lacks), resume)).await
    }

    /// Like [`Client::send_readable`], but of moved bytes only those that differ are sent.
    #[macros::boxed]
    pub(super) async fn send_differences(
        &self,
        snapshot: &Snapshot,
        since: Option<&Snapshot>,
        gaps: &[InodeId],
        resume: &Resumption,
    ) -> Result<Sending, ClientError> {
        let old = match since {
            Some(since) => Some(FrozenTree::open(self, since).await?),
            None => None,
        };
        let plan = Box::pin(plan_readable(old, gaps, FrozenTree::open(self, snapshot).await?)).await?;
        Sending::new(BackupPlan { comparer: Some(Arc::new(Comparer::new())), ..plan }, resume, Vec::new())
            .await
    }

    async fn sending(
        &self,
        part: &SnapshotPart,
        since: Option<&SnapshotPart>,
        lacks: Option<&Lacks>,
        resume: &Resumption,
    ) -> Result<Sending, ClientError> {
        let in_use = self.use_scheduled([Some(part.snapshot()), since.map(SnapshotPart::snapshot)]).await;
        let mut old = None;
        let tree = FrozenTree::of(self, part).await?.with_shelves().await?;
        if let Some(since) = since {
            let base = FrozenTree::of(self, since).await?;
            old = Some(if lacks.is_some_and(|lacks| lacks.shelves) {
                base
            } else {
                base.with_shelves().await?
            });
        }
        let live = self.uncopied_histories(part.inode()).await?;
        let lacks_versions =
            live.is_inside || live.buckets.iter().any(|one| tree.shelf_in(one.dir).is_none());
        let plan = if let Some(Lacks { gaps, attributes, .. }) = lacks {
            BackupPlan { all_attributes: *attributes, ..Box::pin(plan_readable(old, gaps, tree)).await? }
        } else {
            let caller = tree.client.cred().uid;
            BackupPlan::new(
                old,
                Box::pin(tree.with_originals(part.snapshot(), |keeper| keeper == caller)).await?,
            )
        };
        Ok(Sending { lacks_versions, ..Sending::new(plan, resume, in_use).await? })
    }
}

impl Steps {
    fn new(plan: BackupPlan) -> Result<Self, ClientError> {
        let list = plan.old.as_ref().filter(|old| old.has_gaps()).map(|old| old.origin().list_name());
        let first =
            list.transpose()?.map(|list| Ok((TreeStep { path: vec![list], action: Action::Remove }, None)));
        let planned = stream::iter(first).chain(plan.steps()).fuse().boxed();
        let gaps = BTreeSet::from_iter(plan.new.closed());
        Ok(Self { plan, planned, gaps, reasons: Vec::new(), is_closing: false })
    }

    /// The closing steps come only when `all_are_read`, because each read may add a gap.
    async fn next(&mut self, all_are_read: bool) -> Result<Option<(TreeStep, WrittenExtents)>, ClientError> {
        loop {
            match self.planned.try_next().await? {
                Some((_, Some((file, _)))) if self.gaps.contains(&file) => {}
                None if all_are_read && !self.gaps.is_empty() && !self.is_closing => {
                    let closing = Box::pin(closing_steps(&self.plan.new, &self.gaps)).await?;
                    self.planned = stream::iter(closing).map(Ok).boxed();
                    self.is_closing = true;
                }
                next => return Ok(next),
            }
        }
    }

    /// Makes `step` the last one of its file.
    fn give_up(&mut self, step: &mut TreeStep, file: Option<InodeId>, reason: impl ToString) {
        step.action = Action::Write(Vec::new());
        self.gaps.extend(file);
        self.reasons.push((relative(&step.path), reason.to_string()));
    }
}

impl Sending {
    async fn new(plan: BackupPlan, resume: &Resumption, in_use: Vec<InUse>) -> Result<Self, ClientError> {
        let base = plan.old.as_ref().map(|old| old.origin().clone());
        let mut header = Header::new(plan.new.origin().clone(), base);
        let mut steps = Steps::new(BackupPlan { write_len_max: DATA_LEN_MAX, is_stream: true, ..plan })?;
        let mut at = header.start;
        if resume.position.stream == at.stream {
            while at.step_count < resume.position.step_count
                && let Some((mut step, written)) = steps.next(true).await?
            {
                if step.is_gap() || resume.gaps.binary_search(&at.step_count).is_ok() {
                    steps.give_up(
                        &mut step,
                        written.map(|(file, _)| file),
                        "an earlier attempt could not read it",
                    );
                }
                at.pass(&step)?;
            }
            if at == resume.position {
                header.start = at;
            } else {
                // A rewrite has changed which bytes the two snapshots share.
                steps = Steps::new(steps.plan)?;
            }
        }
        Ok(Self { header, steps, lacks_versions: false, _in_use: in_use })
    }

    /// What the stream contains.
    #[must_use]
    pub const fn header(&self) -> &Header {
        &self.header
    }

    /// Writes the stream, and flushes `output`.
    ///
    /// # Errors
    /// Those of `output`; if the caller may not read a file; [`ClientError::BlockLost`].
    #[macros::boxed]
    pub async fn write(self, output: Output<'_>, progress: &Progress) -> Result<(), ClientError> {
        output.write_all(&self.header.encode()?).await?;
        self.append(output, progress).await
    }

    /// Like [`Sending::write`], but without the header: for a file that has the first part of the stream.
    #[macros::boxed]
    #[macros::internal]
    pub async fn append(self, output: Output<'_>, progress: &Progress) -> Result<(), ClientError> {
        if self.lacks_versions {
            progress.note_lack_of_versions();
        }
        let mut at = self.header.start;
        let tree = self.steps.plan.new.clone();
        let mut steps = self.steps;
        let mut output = BufWriter::with_capacity(256 << 10, output);
        let core = &tree.client.core;
        let ahead_len_max = DATA_LEN_MAX
            .saturating_mul(core.transfers.depth_max() as u64)
            .min(core.connection.options.memory_max.max(1) as u64);
        let mut ahead = VecDeque::<(TreeStep, Option<InodeId>, Option<Reading>)>::new();
        let mut ahead_len = 0;
        loop {
            while ahead.len() < AHEAD_MAX
                && ahead_len < ahead_len_max
                && let Some((step, written)) = steps.next(ahead.is_empty()).await?
            {
                let file = written.as_ref().map(|(file, _)| *file);
                let reading = if step.data_len() > 0 {
                    written.map(|(file, extents)| {
                        let tree = tree.clone();
                        runtime::spawn("backup-read", async move { tree.read_extents(file, &extents).await })
                    })
                } else {
                    None
                };
                ahead_len += step.data_len();
                ahead.push_back((step, file, reading));
            }
            let Some((mut step, file, reading)) = ahead.pop_front() else { break };
            ahead_len -= step.data_len();
            if file.is_some_and(|file| steps.gaps.contains(&file)) {
                continue;
            }
            if !step.is_valid() {
                let error = bad(format!("a stream cannot carry a tree of more than {DEPTH_MAX} levels"));
                return Err(ClientError::from(error).at(relative(&step.path[..step.path.len().min(8)])));
            }
            let read = match reading {
                Some(reading) => reading.await.unwrap_or(Err(ClientError::Closed)),
                None if step.is_gap() => Err(FsError::Denied.into()),
                None => Ok(Vec::new()),
            };
            let pieces = match read {
                Err(why @ (ClientError::BlockLost { .. } | ClientError::Fs(FsError::Denied)))
                    if steps.plan.allows_gaps =>
                {
                    steps.give_up(&mut step, file, why);
                    Vec::new()
                }
                read => read.map_err(|error| error.at(relative(&step.path)))?,
            };
            let frame = at.encode(Some(&step), &pieces)?;
            core.connection.outbound.write(&mut output, &frame).await?;
            progress.count(&step);
        }
        progress.give_up(steps.reasons);
        output.write_all(&at.encode(None, &[])?).await?;
        Ok(output.flush().await?)
    }
}
