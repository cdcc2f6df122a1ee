//! `put`: copies local files and trees to the cluster.
//!
//! The local tree is listed first, to learn the total for the progress bar and to find hard links. Holds:
//! directories are made before their contents, and get their times last; a file that fails does not stop the
//! others.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::Metadata;
use std::io::{self, IsTerminal};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use futures::StreamExt;
use futures::stream;
use indicatif::ProgressBar;

use super::super::Failure;
use super::super::progress::{self, Counted};
use super::super::text;
use super::local::LocalFile;
use super::{CopyBars, FILES_IN_FLIGHT, Failures, into_dir, mode_of_copy, require_dir};
use crate::client::{Client, ClientError, PutOptions};
use crate::runtime;
use crate::types::{Attr, FileKind, InodeId, MODE_BITS, Name, SetAttr, SetTime, Timestamp};

#[derive(Clone, Debug, Args)]
#[command(override_usage = "pohmelfs fs put [OPTIONS] <SOURCE>... <TARGET>")]
#[command(after_help = "\
Examples:
  pohmelfs fs put one.jpg two.jpg /photos
  pohmelfs fs put -r photos /
  tar c . | pohmelfs fs put - /all.tar")]
pub(super) struct PutArgs {
    /// Copy directories and everything in them
    #[arg(short, visible_short_alias = 'R')]
    recursive: bool,
    /// Local files (`-`: standard input), then the target in the cluster
    #[arg(required = true, num_args = 2.., value_names = ["SOURCE", "TARGET"])]
    paths: Vec<PathBuf>,
}

/// A local file or directory, and its place in the cluster.
#[derive(Debug)]
struct Source {
    local: PathBuf,
    metadata: Metadata,
    /// The directory in the cluster that gets the copy: an existing inode, or the copy of an earlier source.
    parent: Parent,
    name: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
enum Parent {
    Inode(InodeId),
    Source(usize),
}

pub(super) async fn run(client: &Client, args: &PutArgs) -> Result<ExitCode, Failure> {
    let [sources @ .., target] = args.paths.as_slice() else {
        return Err(Failure::usage("put SOURCE... TARGET"));
    };
    if let [source] = sources
        && source.as_os_str() == "-"
    {
        let options = PutOptions { mode: 0o666 & !runtime::umask(), ..PutOptions::default() };
        let input = text::stdin()?;
        let len = Some(input.metadata().await?).filter(Metadata::is_file).map(|file| file.len());
        let bar = if io::stdin().is_terminal() { ProgressBar::hidden() } else { progress::bytes(len) };
        client.put(Counted(input, bar), target, options).await?;
        return Ok(ExitCode::SUCCESS);
    }
    if sources.len() > 1 {
        require_dir(client, target).await?;
    }
    let mut failures = Failures::default();
    let mut list: Vec<Source> = Vec::new();
    for source in sources {
        let name = source.file_name().map(OsStr::to_owned).or_else(|| {
            // `.` and `..` get the name of the directory that they lead to.
            source.canonicalize().ok()?.file_name().map(OsStr::to_owned)
        });
        let metadata = std::fs::symlink_metadata(source).map_err(|e| at(source, &e))?;
        if metadata.is_dir() && !args.recursive {
            return Err(Failure::usage(format!("{} is a directory: use -r", source.display())));
        }
        let spot = client.spot(into_dir(client, target, name.as_deref()).await?).await?;
        let first = list.len();
        let name = spot.name.as_bytes().to_vec();
        list.push(Source { local: source.clone(), metadata, parent: Parent::Inode(spot.parent), name });
        list_below(&mut list, first, &mut failures).await;
    }
    let made = copy(client, &list, &mut failures).await;
    finish_dirs(client, &list, &made, &mut failures).await;
    failures.end()
}

fn at(path: &Path, e: &io::Error) -> Failure {
    Failure::new(format!("{}: {e}", path.display()))
}

/// Adds everything below the directory at index `first`, parents before children. Runs on a thread for
/// blocking work, because it reads disks.
async fn list_below(list: &mut Vec<Source>, first: usize, failures: &mut Failures) {
    let mut all = std::mem::take(list);
    let (all, errors) = runtime::blocking("list local tree", move || {
        let mut errors = Vec::new();
        let bar = progress::things(None, "names found");
        let mut next = first;
        while next < all.len() {
            if all[next].metadata.is_dir() {
                let local = all[next].local.clone();
                if let Err(e) = list_dir(&local, next, &mut all) {
                    errors.push(format!("{}: {e}", local.display()));
                }
            }
            next += 1;
            bar.set_position(all.len() as u64);
        }
        (all, errors)
    })
    .await;
    *list = all;
    errors.into_iter().for_each(|e| failures.note(Err::<(), _>(e)));
}

fn list_dir(local: &Path, index: usize, all: &mut Vec<Source>) -> io::Result<()> {
    for entry in std::fs::read_dir(local)? {
        let entry = entry?;
        let name = entry.file_name().as_bytes().to_vec();
        let (local, metadata) = (entry.path(), entry.metadata()?);
        all.push(Source { local, metadata, parent: Parent::Source(index), name });
    }
    Ok(())
}

/// Copies everything; returns the inode of each source that succeeded.
async fn copy(client: &Client, list: &[Source], failures: &mut Failures) -> Vec<Option<InodeId>> {
    let mut made: Vec<Option<InodeId>> = vec![None; list.len()];
    // Directories are made level by level, so that each parent exists.
    let mut level: Vec<usize> =
        (0..list.len()).filter(|&i| matches!(list[i].parent, Parent::Inode(_))).collect();
    let mut children: HashMap<usize, Vec<usize>> = HashMap::new();
    let (mut files, mut links) = (Vec::new(), Vec::new());
    let mut first_of: HashMap<(u64, u64), usize> = HashMap::new();
    for (index, source) in list.iter().enumerate() {
        if source.metadata.is_dir() {
            if let Parent::Source(parent) = source.parent {
                children.entry(parent).or_default().push(index);
            }
        } else if source.metadata.nlink() > 1 {
            let id = (source.metadata.dev(), source.metadata.ino());
            match first_of.entry(id) {
                std::collections::hash_map::Entry::Occupied(first) => links.push((index, *first.get())),
                std::collections::hash_map::Entry::Vacant(none) => {
                    none.insert(index);
                    files.push(index);
                }
            }
        } else {
            files.push(index);
        }
    }
    level.retain(|&i| list[i].metadata.is_dir());
    let bar = dirs_bar(list);
    while !level.is_empty() {
        let making = stream::iter(level.clone())
            .map(|i| {
                let parent = parent_of(list, &made, i);
                async move { (i, mkdir(client, &list[i], parent).await) }
            })
            .buffer_unordered(FILES_IN_FLIGHT);
        let done: Vec<_> = making.inspect(|_| bar.inc(1)).collect().await;
        let mut below = Vec::new();
        for (i, result) in done {
            match result {
                Ok(inode) => {
                    made[i] = inode;
                    below.extend(children.remove(&i).unwrap_or_default());
                }
                Err(e) => failures.note(Err::<(), _>(e)),
            }
        }
        level = below;
    }
    drop(bar);
    let bars = &CopyBars::of(files.iter().map(|&i| list[i].metadata.len()));
    let parents = made.clone();
    let mut copying = stream::iter(files)
        .map(|i| {
            let parent = parent_of(list, &parents, i);
            async move { (i, put_one(client, &list[i], parent, &bars.bytes).await) }
        })
        .buffer_unordered(FILES_IN_FLIGHT);
    while let Some((i, result)) = copying.next().await {
        bars.files.inc(1);
        match result {
            Ok(inode) => made[i] = inode,
            Err(e) => failures.note(Err::<(), _>(e)),
        }
    }
    drop(copying);
    for (i, first) in links {
        if let (Some(inode), Some(parent)) = (made[first], parent_of(list, &made, i)) {
            failures.note(link(client, &list[i], inode, parent).await);
        }
    }
    made
}

fn dirs_bar(list: &[Source]) -> ProgressBar {
    progress::things(
        Some(list.iter().filter(|source| source.metadata.is_dir()).count() as u64),
        "directories",
    )
}

fn parent_of(list: &[Source], made: &[Option<InodeId>], index: usize) -> Option<InodeId> {
    match list[index].parent {
        Parent::Inode(inode) => Some(inode),
        Parent::Source(parent) => made[parent],
    }
}

fn name_of(source: &Source) -> Result<Name, ClientError> {
    Ok(Name::new(&source.name)?)
}

async fn mkdir(
    client: &Client,
    source: &Source,
    parent: Option<InodeId>,
) -> Result<Option<InodeId>, ClientError> {
    let Some(parent) = parent else { return Ok(None) };
    let name = name_of(source)?;
    // Let the directory's owner write to the directory while it is being filled. `finish_dirs` sets the final
    // mode.
    match client.mkdir_at(parent, name.clone(), source.metadata.mode() & MODE_BITS | 0o700).await {
        Ok(attr) => Ok(Some(attr.inode)),
        Err(e) if e.is_exists() => {
            let attr = client.lookup(parent, &name).await.map_err(|e| e.at(&source.local))?.attr;
            if attr.kind == FileKind::Dir { Ok(Some(attr.inode)) } else { Err(e.at(&source.local)) }
        }
        Err(e) => Err(e.at(&source.local)),
    }
}

async fn link(client: &Client, source: &Source, inode: InodeId, parent: InodeId) -> Result<(), ClientError> {
    let name = name_of(source)?;
    match client.link_at(inode, parent, name.clone()).await {
        // An earlier copy has the same name: replace it.
        Err(e) if e.is_exists() => {
            client.unlink_at(parent, name.clone()).await.map_err(|e| e.at(&source.local))?;
            client.link_at(inode, parent, name).await.map(drop).map_err(|e| e.at(&source.local))
        }
        other => other.map(drop).map_err(|e| e.at(&source.local)),
    }
}

async fn put_one(
    client: &Client,
    source: &Source,
    parent: Option<InodeId>,
    bar: &ProgressBar,
) -> Result<Option<InodeId>, ClientError> {
    // The parent directory could not be made; that failure was already reported.
    let Some(parent) = parent else { return Ok(None) };
    put_here(client, source, parent, bar).await.map(|attr| Some(attr.inode)).map_err(|e| e.at(&source.local))
}

async fn put_here(
    client: &Client,
    source: &Source,
    parent: InodeId,
    bar: &ProgressBar,
) -> Result<Attr, ClientError> {
    let (name, metadata) = (name_of(source)?, &source.metadata);
    let kind = metadata.file_type();
    let (theirs, ours) = ((metadata.uid(), metadata.gid()), (client.cred().uid, client.cred().gid));
    let mode = mode_of_copy(metadata.mode() & MODE_BITS, false, theirs, ours);
    let mtime = mtime(metadata);
    if kind.is_file() {
        let file = Counted(LocalFile::open(&source.local).await?, bar.clone());
        let options = PutOptions { mode, exclusive: false, mtime: Some(mtime) };
        let attr = client.put_at(file, parent, name, options).await?;
        if attr.mode == mode {
            return Ok(attr);
        }
        return client
            .setattr_at(attr.inode, SetAttr { mode: Some(mode), ..SetAttr::default() }, false)
            .await;
    }
    let special = if kind.is_fifo() {
        FileKind::Fifo
    } else if kind.is_socket() {
        FileKind::Socket
    } else if kind.is_char_device() {
        FileKind::CharDev
    } else if kind.is_block_device() {
        FileKind::BlockDev
    } else {
        let target = std::fs::read_link(&source.local)?.into_os_string();
        let target = bytes::Bytes::copy_from_slice(target.as_bytes());
        let made = match client.symlink_at(parent, name.clone(), target.clone()).await {
            Err(e) if e.is_exists() => {
                client.unlink_at(parent, name.clone()).await?;
                client.symlink_at(parent, name, target).await?
            }
            made => made?,
        };
        return client.setattr_at(made.inode, set_mtime(mtime), false).await;
    };
    let attr = client.mknod_at(parent, name, special, mode, metadata.rdev()).await?;
    client.setattr_at(attr.inode, set_mtime(mtime), false).await
}

fn mtime(metadata: &Metadata) -> Timestamp {
    Timestamp::from_parts(metadata.mtime(), u32::try_from(metadata.mtime_nsec()).unwrap_or(0))
}

fn set_mtime(at: Timestamp) -> SetAttr {
    SetAttr { mtime: Some(SetTime::At(at)), ..SetAttr::default() }
}

/// Sets modes and times of directories, after the last file in them was made.
async fn finish_dirs(client: &Client, list: &[Source], made: &[Option<InodeId>], failures: &mut Failures) {
    let dirs = list.iter().zip(made).filter(|(s, _)| s.metadata.is_dir());
    let mut setting = stream::iter(dirs.filter_map(|(s, inode)| Some((s, (*inode)?))))
        .map(|(source, inode)| async move {
            let mode = Some(source.metadata.mode() & MODE_BITS);
            let set = SetAttr { mode, ..set_mtime(mtime(&source.metadata)) };
            client.setattr_at(inode, set, false).await.map_err(|e| e.at(&source.local))
        })
        .buffer_unordered(FILES_IN_FLIGHT);
    let bar = dirs_bar(list);
    while let Some(result) = setting.next().await {
        bar.inc(1);
        failures.note(result);
    }
}
