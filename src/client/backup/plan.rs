//! All steps that turn one snapshot into another. `send`, `clone` and `rollback` differ only in what they do
//! with the steps.
//!
//! Holds: a plan within one cluster reads no block. A plan ends with an error unless it is whole.

use std::sync::Arc;

use bytes::Bytes;
use futures::channel::mpsc::{Sender, channel};
use futures::future::{ready, try_join};
use futures::stream::BoxStream;
use futures::{FutureExt, SinkExt, StreamExt};

use super::arrange::{ArrangeJob, arrange, kept_in_place};
use super::equal_bytes::{Comparer, FileState};
use super::frozen::{FrozenTree, QUERIES_IN_FLIGHT};
use super::ranges;
use super::step::{Action, Names, TreeStep, relative};
use crate::error::At;
use crate::types::objects::Notes;
use crate::types::{Attr, Extent, ExtentSource, FileKind, FsError, INLINE_LEN_MAX, InodeId, NamedInode};
use crate::{ClientError, runtime};

/// Files are compared in windows of this length, which bounds the extents in memory.
const WINDOW_LEN: u64 = 1 << 30;
/// The plan runs this many steps ahead of their use.
pub(super) const STEPS_AHEAD: usize = 2048;

/// Where the bytes of a write are: a file of the new snapshot, and its extents in the written ranges.
pub(super) type WrittenExtents = Option<(InodeId, Vec<Extent>)>;
/// A step of a plan.
pub(super) type Planned = Result<(TreeStep, WrittenExtents), ClientError>;

/// Two trees to compare. Without `old`, the first one is an empty directory.
#[derive(Clone)]
pub(super) struct BackupPlan {
    pub(super) old: Option<FrozenTree>,
    pub(super) new: FrozenTree,
    /// Most bytes of one write.
    pub(super) write_len_max: u64,
    /// The steps carry their bytes. Otherwise they share the blocks of the snapshot.
    pub(super) is_stream: bool,
    /// The steps are only those for the inodes of both trees, at their old paths.
    pub(super) only_kept: bool,
    /// A file that the caller may not read is a gap, and no error.
    pub(super) allows_gaps: bool,
    /// Unchanged inodes get their attributes too.
    pub(super) all_attributes: bool,
    /// If set, writes leave out the bytes that have only moved to other blocks.
    pub(super) comparer: Option<Arc<Comparer>>,
}

/// An inode whose steps are not all planned.
struct Rest {
    path: Names,
    old: Option<NamedInode>,
    new: NamedInode,
    /// Where the next window begins.
    from: u64,
    /// The size after the steps so far.
    size: u64,
}

type Part = (Vec<(TreeStep, WrittenExtents)>, Option<Rest>);

impl BackupPlan {
    pub(super) const fn new(old: Option<FrozenTree>, new: FrozenTree) -> Self {
        Self {
            old,
            new,
            write_len_max: u64::MAX,
            is_stream: false,
            only_kept: false,
            allows_gaps: false,
            all_attributes: false,
            comparer: None,
        }
    }

    /// The steps. A task of their own plans them, so that no query times out behind a slow consumer.
    pub(super) fn steps(&self) -> BoxStream<'static, Planned> {
        let plan = self.clone();
        let (sender, steps) = channel(STEPS_AHEAD);
        let task = runtime::spawn("backup-plan", async move { Box::pin(plan.run(sender)).await });
        let failure =
            |ended: Option<Result<(), ClientError>>| ended.unwrap_or(Err(ClientError::Closed)).err();
        steps.chain(task.into_stream().filter_map(move |ended| ready(failure(ended).map(Err)))).boxed()
    }

    async fn run(&self, mut steps: Sender<Planned>) -> Result<(), ClientError> {
        let (sender, jobs) = channel(STEPS_AHEAD);
        let expand = async {
            // Whole batches: a query that nobody polls while the consumer is slow would miss its deadline.
            let mut batches = jobs.ready_chunks(QUERIES_IN_FLIGHT);
            while let Some(batch) = batches.next().await {
                let begun =
                    futures::future::try_join_all(batch.into_iter().map(|job| self.begin(job))).await?;
                for mut part in begun {
                    loop {
                        for step in part.0 {
                            steps.send(Ok(step)).await.map_err(|_| ClientError::Closed)?;
                        }
                        let Some(rest) = part.1 else { break };
                        part = self.go_on(rest).await?;
                    }
                }
            }
            Ok(())
        };
        let kept = if self.only_kept { self.old.as_ref() } else { None };
        let arranging = match kept {
            Some(old) => kept_in_place(old, &self.new, sender).boxed(),
            None => arrange(self.old.as_ref(), &self.new, self.all_attributes, sender).boxed(),
        };
        try_join(arranging, expand).await.map(drop)
    }

    async fn begin(&self, job: ArrangeJob) -> Result<Part, ClientError> {
        let (path, old, new) = match job {
            ArrangeJob::Step(step) => return Ok((vec![(step, None)], None)),
            ArrangeJob::Unchanged(path, seen) => {
                let action = Action::Set(self.new.attributes(&seen).await.at(relative(&path))?);
                return Ok((vec![(TreeStep { path, action }, None)], None));
            }
            ArrangeJob::New(path, new) => (path, None, new),
            ArrangeJob::CommonInode(kept) => (kept.path, Some(kept.old), kept.new),
        };
        let shown = relative(&path);
        let size = old.as_ref().map_or(0, |old| old.attr.size);
        let Attr { inode, kind, rdev, .. } = new.attr;
        match self.new.may_read(&new.attr).await {
            Err(ClientError::Fs(FsError::Denied)) if self.allows_gaps && kind == FileKind::File => {
                let make = old.is_none().then(|| Action::Make { kind, rdev, content: Bytes::new() });
                let step = |action| (TreeStep { path: path.clone(), action }, Some((inode, Vec::new())));
                return Ok((make.into_iter().chain([Action::Write(Vec::new())]).map(step).collect(), None));
            }
            allowed => allowed.at(&shown)?,
        }
        self.go_on(Rest { path, old, new, from: 0, size }).await.at(shown)
    }

    /// The steps for the next window of an inode.
    async fn go_on(&self, mut rest: Rest) -> Result<Part, ClientError> {
        let Attr { inode, kind, rdev, size, .. } = rest.new.attr;
        let old = rest.old.as_ref().map(|old| &old.attr);
        let (mut actions, next) = self.window(old, &rest.new.attr, rest.from).await?;
        for (_, extents) in &actions {
            rest.size = rest.size.max(extents.last().map_or(0, Extent::end));
        }
        if rest.from == 0 && rest.old.is_none() && kind != FileKind::Dir {
            let content = match kind {
                FileKind::Symlink => self.new.read_link(inode).await?,
                _ => self.take_content(inode, &mut actions).await?,
            };
            actions.insert(0, (Action::Make { kind, rdev, content }, Vec::new()));
        }
        if next.is_none() {
            if kind == FileKind::File && rest.size != size {
                actions.push((Action::Resize(size), Vec::new()));
            }
            actions.extend(
                self.notes(&rest)
                    .await?
                    .into_iter()
                    .map(|(note, bytes)| (Action::Note(note, bytes), Vec::new())),
            );
            actions.push((Action::Set(self.new.attributes(&rest.new).await?), Vec::new()));
        }
        let step = |(action, extents)| (TreeStep { path: rest.path.clone(), action }, Some((inode, extents)));
        Ok((actions.into_iter().map(step).collect(), next.map(|from| Rest { from, ..rest })))
    }

    /// Takes the only write of a small file, whose bytes can be part of the step that makes the file. A
    /// stream is thus the same before and after the file is packed, and can be resumed.
    async fn take_content(
        &self,
        file: InodeId,
        actions: &mut Vec<(Action, Vec<Extent>)>,
    ) -> Result<Bytes, ClientError> {
        let [(Action::Write(ranges), extents)] = &actions[..] else { return Ok(Bytes::new()) };
        let content = match (&ranges[..], &extents[..]) {
            (_, [Extent { offset: 0, source: ExtentSource::Inline(bytes), .. }]) => bytes.clone(),
            ([range], _) if self.is_stream && range.start == 0 && range.end <= INLINE_LEN_MAX as u64 => {
                match Box::pin(self.new.read_extents(file, extents)).await {
                    // The write fails likewise, and becomes a gap.
                    Err(ClientError::BlockLost { .. } | ClientError::Fs(FsError::Denied))
                        if self.allows_gaps =>
                    {
                        return Ok(Bytes::new());
                    }
                    read => read?.concat().into(),
                }
            }
            _ => return Ok(Bytes::new()),
        };
        actions.clear();
        Ok(content)
    }

    /// An empty note for each one that the inode has lost, and then all that it has.
    async fn notes(&self, rest: &Rest) -> Result<Notes, ClientError> {
        let new = self.new.notes(&rest.new).await?;
        let Some((tree, old)) = self.old.as_ref().zip(rest.old.as_ref()) else { return Ok(new) };
        let mut lost = tree.notes(old).await?;
        lost.retain(|(note, _)| new.iter().all(|(other, _)| other != note));
        Ok(lost.into_iter().map(|(note, _)| (note, Bytes::new())).chain(new).collect())
    }

    /// The changes of a file in the window at `from`, and the next window that has extents.
    pub(super) async fn window(
        &self,
        old: Option<&Attr>,
        new: &Attr,
        from: u64,
    ) -> Result<(Vec<(Action, Vec<Extent>)>, Option<u64>), ClientError> {
        let mut sides = [Vec::new(), Vec::new()];
        let mut next = u64::MAX;
        for (extents, side) in sides.iter_mut().zip([self.old.as_ref().zip(old), Some((&self.new, new))]) {
            if let Some((tree, attr)) = side
                && attr.used > 0
            {
                let size = attr.size.min(new.size);
                let (within, later) =
                    tree.extents(attr.inode, from..size.min(from + WINDOW_LEN), size).await?;
                *extents = within;
                next = next.min(later.unwrap_or(u64::MAX));
            }
        }
        let next = (next < u64::MAX).then_some(next - next % WINDOW_LEN);
        let actions = ranges::actions(&sides[0], &sides[1], self.write_len_max);
        let Some((comparer, (tree, old))) = self.comparer.as_ref().zip(self.old.as_ref().zip(old)) else {
            return Ok((actions, next));
        };
        let states = [FileState { tree, inode: old.inode }, FileState { tree: &self.new, inode: new.inode }];
        let mut narrowed = Vec::new();
        for (action, extents) in actions {
            match &action {
                Action::Write(runs) => {
                    narrowed.extend(Box::pin(comparer.narrow(&states, &sides[0], runs, &extents)).await?);
                }
                _ => narrowed.push((action, extents)),
            }
        }
        Ok((narrowed, next))
    }
}
