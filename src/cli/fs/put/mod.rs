//! `put`: copies local files and trees to the cluster.
//!
//! This file finds the target of each source on the command line. Not here: the walk over a tree (`copy`).

mod copier;
mod sources;

use std::cell::LazyCell;
use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::Metadata;
use std::io::{self, IsTerminal};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use indicatif::ProgressBar;

use self::copier::Putter;
use super::super::Failure;
use super::super::interrupt::unless_interrupted;
use super::super::progress::{self, ProgressIo};
use super::super::text;
use super::attributes::AttributeKeeper;
use super::copy::cluster_tree::ClusterTree;
use super::copy::flags::Flags;
use super::copy::job::{Copier, CopyJob};
use super::copy::leftovers;
use super::copy::local_tree::LocalTree;
use super::copy::report::Report;
use super::name_conflicts::{is_descriptor, refusal};
use super::{copy, into_dir, join, require_dir};
use crate::client::{Client, ClientError, PutOptions, SYMLINKS_MAX};
use crate::runtime;
use crate::types::copies::for_any_group;
use crate::types::{Cookie, FileKind, FsError, Name};

/// How long an interrupted command tries to remove its temporary names. The cluster may be away.
const CLEAN_UP_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Args)]
#[command(override_usage = "pohmelfs fs put [OPTIONS] <SOURCE>... <TARGET>")]
#[command(after_help = "\
Examples:
  pohmelfs fs put one.jpg two.jpg /photos
  pohmelfs fs put -r photos /
  pohmelfs fs put -rpT --update --delete /srv/home /home
  tar c . | pohmelfs fs put - /all.tar")]
pub(super) struct PutArgs {
    #[command(flatten)]
    flags: Flags,
    /// Local files (`-`: standard input), then the target in the cluster
    #[arg(required = true, num_args = 2.., value_names = ["SOURCE", "TARGET"])]
    paths: Vec<PathBuf>,
}

/// A source that the command line names, and the path of its copy.
struct Named {
    local: PathBuf,
    metadata: Metadata,
    target: PathBuf,
}

pub(super) async fn run(client: &Client, args: &PutArgs) -> Result<ExitCode, Failure> {
    let [paths @ .., target] = args.paths.as_slice() else {
        return Err(Failure::usage("put SOURCE... TARGET"));
    };
    let flags = &args.flags;
    flags.rate.apply(client);
    if paths == [Path::new("-")] {
        flags.check_for_stream()?;
        put_stream(client, text::stdin()?, io::stdin().is_terminal(), target, 0o666).await?;
        return Ok(ExitCode::SUCCESS);
    }
    let report = Report::new(flags);
    let named = Box::pin(plan(client, paths, target, flags, &report)).await?;
    let (streams, list): (Vec<_>, Vec<_>) = named.into_iter().partition(|source| {
        is_followed(&source.local, flags.recursive) && !source.metadata.is_file() && !source.metadata.is_dir()
    });
    for Named { local, metadata, target } in streams {
        flags.check_for_stream()?;
        report.note(match tokio::fs::File::open(&local).await {
            Ok(input) => {
                put_stream(client, input, false, &target, for_any_group(metadata.mode() & 0o666)).await
            }
            Err(error) => Err(ClientError::Io(error).at(&local)),
        });
    }
    let mut targets = Vec::from_iter(list.iter().map(|source| source.target.clone()));
    let file = list.iter().find(|source| !source.metadata.is_dir());
    if let Some(dir) = file.and_then(|file| file.target.parent()) {
        targets.extend(leftovers::beside(
            Putter::TEMPORARY,
            &targets,
            first_paths(client, dir).await?.into_iter(),
        ));
    }
    let cred = client.key().map_or_else(|| client.cred().clone(), |key| key.info().users.map(client.cred()));
    let keeper = &AttributeKeeper::in_cluster(flags.preserve, cred);
    let roots = list.iter().map(|source| source.local.clone()).collect();
    let copier = &Putter {
        client,
        keeper,
        flags,
        source: LocalTree { roots, follows: !flags.recursive, finds_bare: flags.update },
        target: ClusterTree::new(client, targets, false, flags),
        is_single: paths.len() == 1 && file.is_some(),
        temporary: parking_lot::Mutex::default(),
        schedules: tokio::sync::OnceCell::new(),
    };
    let job = CopyJob { copier, keeper, flags, report: &report };
    let stats = list.iter().map(|source| (&source.metadata).into()).collect();
    let ended = unless_interrupted(copy::run(&job, stats)).await;
    if !matches!(runtime::timeout(CLEAN_UP_MAX, copier.clean_up()).await, Ok(Ok(()))) {
        text::complain("files called .pohmelfs-put-* may be left in the target: the next copy removes them");
    }
    report.note(ended.inspect_err(|_| keeper.tell())?);
    report.end(keeper)
}

/// The entries of `dir` that are searched for leftovers.
async fn first_paths(client: &Client, dir: &Path) -> Result<Vec<PathBuf>, ClientError> {
    let inode = client.stat(dir).await?.inode;
    match client.readdir_page(inode, Cookie(0), leftovers::BESIDE_MAX.into(), false).await {
        // A directory that cannot be listed may still take files.
        Err(error) if !error.is_outage() => Ok(Vec::new()),
        page => Ok(page?.0.iter().map(|entry| join(dir, entry.name.as_bytes())).collect()),
    }
}

/// True if a source on the command line stands for the bytes behind it, even if it is a symlink, a pipe or a
/// device.
fn is_followed(path: &Path, is_recursive: bool) -> bool {
    !is_recursive || is_descriptor(path)
}

async fn put_stream(
    client: &Client,
    input: tokio::fs::File,
    is_typed: bool,
    target: &Path,
    mode: u32,
) -> Result<(), ClientError> {
    let options = PutOptions { mode: mode & !runtime::umask(), ..PutOptions::default() };
    let len = Some(input.metadata().await?).filter(Metadata::is_file).map(|file| file.len());
    let bar = if is_typed { ProgressBar::hidden() } else { progress::bytes(len) };
    client.put(ProgressIo(input, bar), target, options).await.map(drop)
}

/// Examines the sources that the command line names. All their copies lie in one directory.
async fn plan(
    client: &Client,
    paths: &[PathBuf],
    target: &Path,
    flags: &Flags,
    report: &Report<'_>,
) -> Result<Vec<Named>, Failure> {
    if paths.len() > 1 {
        if flags.no_target_directory {
            return Err(Failure::usage("-T takes one source"));
        }
        require_dir(client, target).await?;
    }
    let mut list = Vec::new();
    let mut seen = HashSet::new();
    let mut targets = HashSet::new();
    let trees = LazyCell::new(|| {
        let dirs = paths.iter().filter(|path| path.symlink_metadata().is_ok_and(|found| found.is_dir()));
        dirs.filter_map(|dir| dir.canonicalize().ok()).collect::<HashSet<_>>()
    });
    let hides_tree = |link: &Path| match link.canonicalize() {
        Ok(behind) => behind.is_dir() && !behind.ancestors().any(|dir| trees.contains(dir)),
        // The tree's disk may not be mounted.
        Err(_) => paths.len() == 1,
    };
    for local in paths.iter().filter(|path| seen.insert(*path)) {
        let found =
            if is_followed(local, flags.recursive) { local.metadata() } else { local.symlink_metadata() };
        let Ok(metadata) = found else {
            report.note(found.map(drop).map_err(|error| ClientError::Io(error).at(local)));
            continue;
        };
        if metadata.is_dir() && !flags.recursive {
            return Err(Failure::usage(format!("{} is a directory: use -r", local.display())));
        }
        if metadata.is_symlink()
            && hides_tree(local)
            && let Err(error) = flags.check_link_to_tree(local)
        {
            report.fail(error);
            continue;
        }
        // `.` and `..` get the name of the directory that they lead to.
        let name = local
            .file_name()
            .map(OsStr::to_owned)
            .or_else(|| local.canonicalize().ok()?.file_name().map(OsStr::to_owned));
        let target = if let Some(name) = name.as_ref()
            && paths.len() > 1
        {
            Name::new(name.as_bytes()).map_err(|error| ClientError::from(error).at(local))?;
            target.join(name)
        } else {
            only_target(client, &metadata, name.as_deref(), target, flags).await?
        };
        if targets.insert(target.clone()) {
            list.push(Named { local: local.clone(), metadata, target });
        } else {
            report.fail(refusal("an earlier source has the same name: copy this one by itself").at(local));
        }
    }
    Ok(list)
}

/// The path for the copy of the only source, which is called `name`.
async fn only_target(
    client: &Client,
    source: &Metadata,
    name: Option<&OsStr>,
    target: &Path,
    flags: &Flags,
) -> Result<PathBuf, Failure> {
    let is_exact = flags.no_target_directory;
    let mut path = if is_exact { target.to_owned() } else { into_dir(client, target, name).await? };
    if source.is_file() || (source.is_dir() && is_exact) {
        path = behind_symlinks(client, path).await?;
    }
    if is_exact && client.lstat(&path).await.is_ok_and(|old| old.kind == FileKind::Dir) {
        return Ok(path);
    }
    let spot = client.spot(&path).await?;
    if spot.must_be_dir && !source.is_dir() {
        return Err(ClientError::from(FsError::NotDir).at(path).into());
    }
    if let Some(advice) = flags.advice_for_new_target()
        && source.is_dir()
        && path == target
    {
        text::complain(advice);
    }
    Ok(join(path.parent().unwrap_or(Path::new("/")), spot.name.as_bytes()))
}

/// The path of the file to which `path` leads. A symlink that leads nowhere is not followed.
async fn behind_symlinks(client: &Client, path: PathBuf) -> Result<PathBuf, ClientError> {
    let mut at = path.clone();
    for _ in 0..=SYMLINKS_MAX {
        match client.lstat(&at).await {
            Ok(attr) if attr.kind == FileKind::Symlink => {
                at.pop();
                at = join(&at, &client.readlink_at(attr.inode).await?);
            }
            Err(error) if error.is_not_found() => return Ok(path),
            found => return found.map(|_| at),
        }
    }
    Err(ClientError::from(FsError::Loop).at(path))
}
