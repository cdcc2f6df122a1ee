//! The files and directories that a stream leaves out because the sender cannot read them (decision 0059).
//!
//! ```text
//! ... an empty write, in place of the first one that fails ... | remove those files | write their list
//! ```
//!
//! The list is a file at the top of the copy. Each line has the sender's inode number, and a path for people.
//! Holds: after the last step, no name leads to a file that lacks bytes.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use futures::StreamExt;
use futures::channel::mpsc::channel;
use futures::future::try_join;

use super::arrange::{ArrangeJob, arrange};
use super::frozen::FrozenTree;
use super::index::Index;
use super::plan::{BackupPlan, STEPS_AHEAD, WrittenExtents};
use super::ranges;
use super::step::{Action, CopiedAttributes, Names, TreeStep, relative};
use super::stream::{DATA_LEN_MAX, Input, Reader, bad};
use super::walk::{TreeVisit, Walk};
use crate::types::snapshots::Snapshot;
use crate::types::{Extent, ExtentSource, FileKind, FsError, InodeId};
use crate::{Client, ClientError};

/// The cluster names at most so many paths of a file.
const PATHS_MAX: usize = 1024;

/// The plan for all that the caller can read of `new`. The receiver's copy of `old` lacks `gaps`.
pub(super) async fn plan_readable(
    old: Option<FrozenTree>,
    gaps: &[InodeId],
    new: FrozenTree,
) -> Result<BackupPlan, ClientError> {
    match Box::pin(plan_if_open(old.clone(), gaps, new.clone())).await {
        Err(error) if error.fs() == Some(FsError::Denied) => {}
        plan => return plan,
    }
    let old = match old {
        Some(old) => Some(indexed(old).await?.without(gaps).await?),
        None => None,
    };
    Ok(BackupPlan { allows_gaps: true, ..BackupPlan::new(old, indexed(new).await?.without_closed().await?) })
}

/// Fails with [`FsError::Denied`] if the plan would meet a directory that the caller may not read.
async fn plan_if_open(
    mut old: Option<FrozenTree>,
    gaps: &[InodeId],
    new: FrozenTree,
) -> Result<BackupPlan, ClientError> {
    if let Some(whole) = old.take() {
        old = Some(whole.without(gaps).await?);
    }
    if !new.client.cred().is_root() {
        let (sender, mut jobs) = channel(STEPS_AHEAD);
        let check = async {
            while let Some(job) = jobs.next().await {
                if let ArrangeJob::CommonInode(kept) = job
                    && kept.new.attr.kind == FileKind::Dir
                {
                    new.may_read(&kept.new.attr).await?;
                }
            }
            Ok(())
        };
        try_join(Box::pin(arrange(old.as_ref(), &new, false, sender)), check).await?;
    }
    Ok(BackupPlan { allows_gaps: true, ..BackupPlan::new(old, new) })
}

async fn indexed(mut tree: FrozenTree) -> Result<FrozenTree, ClientError> {
    let mut index = Index::default();
    let mut dirs = Vec::new();
    let mut walk = Walk::new(&tree, Names::new(), tree.seen(tree.top()).await?);
    while let Some(visit) = walk.next().await? {
        let TreeVisit::Entry(path, seen) = visit else { continue };
        let inode = seen.attr.inode;
        dirs.truncate(path.len());
        index.names.extend(dirs.last().zip(path.last()).map(|(dir, name)| (*dir, name.clone(), inode)));
        if seen.attr.kind == FileKind::Dir {
            dirs.push(inode);
            match walk.enter(path.clone(), seen.clone()).await {
                Err(error) if error.fs() == Some(FsError::Denied) && !path.is_empty() => {
                    index.closed.insert(inode, path.clone());
                }
                entered => entered?,
            }
        }
        index.inodes.entry(inode).or_insert_with(|| (seen, Vec::new())).1.push(path);
    }
    tree.index = Some(index.into());
    Ok(tree)
}

/// The last steps of a stream that lacks these files of `tree`.
pub(super) async fn closing_steps(
    tree: &FrozenTree,
    files: &BTreeSet<InodeId>,
) -> Result<Vec<(TreeStep, WrittenExtents)>, ClientError> {
    let files = Vec::from_iter(files.iter().copied());
    let mut steps = Vec::new();
    let mut list = String::new();
    let mut add =
        |path: &Names, action, written| steps.push((TreeStep { path: path.clone(), action }, written));
    let mut all = tree.paths(&files).await?;
    for (file, paths) in files.iter().zip(&mut all) {
        // A directory is left out as if it were a file.
        if let Some(path) = tree.index.as_ref().and_then(|index| index.closed.get(file)) {
            add(path, Action::Make { kind: FileKind::File, rdev: 0, content: Bytes::new() }, None);
            add(path, Action::Write(Vec::new()), None);
            paths.push(path.clone());
        }
        let first = paths.first().ok_or(FsError::Stale)?;
        if paths.len() >= PATHS_MAX {
            let error = bad("this file is unreadable, and has too many names to be left out: replace it");
            return Err(ClientError::from(error).at(relative(first)));
        }
        // No trash should keep half a file.
        add(first, Action::Resize(0), None);
        for path in paths {
            add(path, Action::Remove, None);
            list += &format!("{} {:?}\n", file.0, relative(path));
        }
    }
    let path = vec![tree.origin().list_name()?];
    let at = tree.origin().at;
    let cred = tree.client.cred();
    add(&path, Action::Make { kind: FileKind::File, rdev: 0, content: Bytes::new() }, None);
    let list = Extent { offset: 0, len: list.len() as u64, source: ExtentSource::Inline(list.into()) };
    for (write, extents) in ranges::actions(&[], &[list], DATA_LEN_MAX) {
        add(&path, write, Some((tree.top(), extents)));
    }
    let uid = cred.uid;
    let gid = cred.gid;
    let private = CopiedAttributes { mode: 0o600, uid, gid, atime: at, mtime: at, xattrs: Vec::new() };
    add(&path, Action::Set(private), None);
    let changed = [all.concat(), vec![path]].concat();
    for (path, dir) in tree.dirs_of(&changed).await?.into_iter().rev() {
        add(&path, Action::Set(tree.attributes(&dir).await?), None);
    }
    Ok(steps)
}

pub(super) fn parse(list: &[u8]) -> io::Result<Vec<InodeId>> {
    let inode = |line: &str| line.split_once(' ')?.0.parse().ok().map(InodeId);
    let files =
        str::from_utf8(list).ok().and_then(|text| text.lines().map(inode).collect::<Option<Vec<_>>>());
    let mut files =
        files.filter(|all| !all.is_empty()).ok_or_else(|| bad("the list of missing files is invalid"))?;
    files.dedup();
    Ok(files)
}

/// The files that an incomplete stream lacks.
#[macros::boxed]
pub async fn gaps_of_stream(input: Input<'_>) -> io::Result<Vec<InodeId>> {
    let (header, mut reader) = Reader::open(input).await?;
    let path = [header.snapshot.list_name().map_err(io::Error::other)?];
    let mut list = Vec::new();
    while let Some((step, data)) = reader.next().await? {
        if step.path == path {
            list.extend_from_slice(&data);
        }
    }
    parse(&list)
}

impl Client {
    /// The files that an incomplete snapshot lacks.
    #[macros::boxed]
    #[macros::internal]
    pub async fn gaps_of(&self, copy: &Snapshot) -> Result<Vec<InodeId>, ClientError> {
        let tree = FrozenTree::open(self, copy).await?;
        let list = tree.child(tree.top(), &tree.origin().list_name()?).await?.ok_or(FsError::NotFound)?.attr;
        let len = u32::try_from(list.size).map_err(io::Error::other)?;
        Ok(parse(&Box::pin(tree.read(list.inode, 0, len)).await?.concat())?)
    }
}
