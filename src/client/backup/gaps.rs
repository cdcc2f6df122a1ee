//! The files that a stream leaves out because the sender cannot read them (decision 0059).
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

use super::frozen::Frozen;
use super::plan::Written;
use super::ranges;
use super::step::{Action, Attributes, Names, Step, relative};
use super::stream::{DATA_LEN_MAX, Input, Reader, bad};
use crate::types::snapshots::Snapshot;
use crate::types::{Extent, ExtentSource, FileKind, FsError, InodeId};
use crate::{Client, ClientError};

/// The cluster names at most so many paths of a file.
const PATHS_MAX: usize = 1024;

/// The last steps of a stream that lacks these files of `tree`.
pub(super) async fn closing_steps(
    tree: &Frozen,
    files: &BTreeSet<InodeId>,
) -> Result<Vec<(Step, Written)>, ClientError> {
    let (files, mut steps, mut list) = (Vec::from_iter(files.iter().copied()), Vec::new(), String::new());
    let mut add = |path: &Names, action, written| steps.push((Step { path: path.clone(), action }, written));
    let all = tree.paths(&files).await?;
    for (file, paths) in files.iter().zip(&all) {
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
    let (path, at, cred) = (vec![tree.origin().list_name()?], tree.origin().at, tree.client.cred());
    add(&path, Action::Make { kind: FileKind::File, rdev: 0, content: Bytes::new() }, None);
    let list = Extent { offset: 0, len: list.len() as u64, source: ExtentSource::Inline(list.into()) };
    for (write, extents) in ranges::actions(&[], &[list], DATA_LEN_MAX) {
        add(&path, write, Some((tree.top(), extents)));
    }
    let (uid, gid) = (cred.uid, cred.gid);
    let private = Attributes { mode: 0o600, uid, gid, atime: at, mtime: at, xattrs: Vec::new() };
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
#[doc(hidden)]
pub async fn gaps_of_stream(input: Input<'_>) -> io::Result<Vec<InodeId>> {
    let (header, mut reader) = Reader::open(input).await?;
    let (path, mut list) = ([header.snapshot.list_name().map_err(io::Error::other)?], Vec::new());
    while let Some((step, data)) = reader.next().await? {
        if step.path == path {
            list.extend_from_slice(&data);
        }
    }
    parse(&list)
}

impl Client {
    /// The files that an incomplete snapshot lacks.
    #[doc(hidden)]
    pub async fn gaps_of(&self, copy: &Snapshot) -> Result<Vec<InodeId>, ClientError> {
        let tree = Frozen::open(self, copy).await?;
        let list = tree.child(tree.top(), &tree.origin().list_name()?).await?.ok_or(FsError::NotFound)?.attr;
        let len = u32::try_from(list.size).map_err(io::Error::other)?;
        Ok(parse(&Box::pin(tree.read(list.inode, 0, len)).await?.concat())?)
    }
}
