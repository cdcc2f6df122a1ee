//! `get`: copies files and trees from the cluster to local files.
//!
//! Holds: files and their names are durable when the command ends. Not here: the walk over a tree (`copy`).

mod aliases;
mod copier;
mod filesystems;
mod target;

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use indicatif::ProgressBar;
use rustix::fs::Access;
use rustix::io::Errno;

use self::copier::Getter;
use self::target::{TEMPORARY, dir_of};
use super::super::interrupt::unless_interrupted;
use super::super::progress::{self, ProgressIo};
use super::super::{Failure, text};
use super::attributes::{AttributeKeeper, FileAttributes};
use super::copy::cluster_tree::ClusterTree;
use super::copy::flags::Flags;
use super::copy::job::CopyJob;
use super::copy::leftovers;
use super::copy::local_tree::{LocalTree, existing};
use super::copy::report::Report;
use super::local::{Output, sync};
use super::name_conflicts::{check_named, is_descriptor, noun, overrides_protection, refusal};
use super::{tree, unwrap_io};
use crate::client::{Client, ClientError, ClientOptions};
use crate::types::{Attr, FileKind, FsError};

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs fs get /photos/one.jpg .
  pohmelfs fs get -r /photos copy
  pohmelfs fs get -r /photos/2026@monday old    from a snapshot
  pohmelfs fs get -rpT --update --delete /photos mirror
  pohmelfs fs get /all.tar - | tar x")]
pub(super) struct GetArgs {
    #[command(flatten)]
    flags: Flags,
    /// The file or directory to copy
    source: PathBuf,
    /// The local target (`-`: standard output)
    target: PathBuf,
}

pub(super) async fn run(client: &Client, args: &GetArgs) -> Result<ExitCode, Failure> {
    args.flags.rate.apply(client);
    let client = &tree::reader(client, &args.source).await?;
    if args.target.as_os_str() == "-" {
        args.flags.check_for_stream()?;
        to_output(client, &args.source, !io::stdout().is_terminal()).await?;
        return Ok(ExitCode::SUCCESS);
    }
    // A signal drops the future of `copy`. That drop removes the files that still have a temporary name.
    unless_interrupted(Box::pin(copy(client, args))).await?
}

/// Writes a file to standard output.
pub(super) async fn to_output(client: &Client, path: &Path, with_bar: bool) -> Result<(), Failure> {
    let attr = client.stat(path).await?;
    let bar = if with_bar { progress::bytes(Some(attr.size)) } else { ProgressBar::hidden() };
    let written = client.get_shown(attr.inode, ProgressIo(Output::new()?, bar)).await;
    written.map(drop).map_err(|e| unwrap_io(e.at(path)))
}

async fn copy(client: &Client, args: &GetArgs) -> Result<ExitCode, Failure> {
    let flags = &args.flags;
    let attr = client.resolve(&args.source, !flags.recursive).await?.found.attr;
    if attr.kind != FileKind::File && !flags.recursive {
        return Err(Failure::usage(format!("{} is a {}: use -r", args.source.display(), noun(attr.kind))));
    }
    if attr.kind == FileKind::Symlink
        && !client.stat(&args.source).await.is_ok_and(|behind| behind.kind != FileKind::Dir)
    {
        flags.check_link_to_tree(&args.source)?;
    }
    let named = named_target(args)?;
    let is_stream =
        is_descriptor(&named) || named.metadata().is_ok_and(|old| !old.is_file() && !old.is_dir());
    if is_stream && attr.kind == FileKind::File {
        flags.check_for_stream()?;
        to_stream(client, &attr, &named).await.map_err(|error| error.at(&named))?;
        return Ok(ExitCode::SUCCESS);
    }
    let keeper = AttributeKeeper::local(flags.preserve, ClientOptions::of_process().cred);
    let target = checked_target(&keeper, &attr, &named, flags.recursive).map_err(|error| error.at(&named))?;
    let dir = dir_of(&target);
    let mut roots = vec![target.clone()];
    if attr.kind != FileKind::Dir {
        // A directory that cannot be listed may still take the file.
        let entries = dir.read_dir().into_iter().flatten().take(leftovers::BESIDE_MAX.into()).flatten();
        roots.extend(leftovers::beside(TEMPORARY, &roots, entries.map(|entry| entry.path())));
    } else if let Some(advice) = flags.advice_for_new_target()
        && !args.target.exists()
    {
        text::complain(advice);
    }
    let fat_device = filesystems::fat_device(if target.is_dir() { &target } else { dir });
    if fat_device.is_some() {
        text::complain("FAT and exFAT store no permissions: the mount options decide who may use the copies");
    }
    let copier = &Getter {
        client,
        keeper: &keeper,
        source: ClusterTree::new(client, vec![args.source.clone()], !flags.recursive, flags),
        target: LocalTree { roots, follows: false, finds_bare: flags.update },
        cluster_devices: filesystems::cluster_devices(),
        fat_device,
        new_names: aliases::NewNames::default(),
    };
    let report = Report::new(flags);
    let job = CopyJob { copier, keeper: &keeper, flags, report: &report };
    report.note(super::copy::run(&job, vec![(&attr).into()]).await);
    if !flags.dry_run {
        match std::fs::File::open(dir).and_then(|dir| sync(&dir)) {
            // A directory that the caller may write but not read cannot be opened for an fsync.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => rustix::fs::sync(),
            synced => report.note(synced.map_err(|error| ClientError::Io(error).at(dir))),
        }
    }
    report.end(&keeper)
}

/// The target itself, or the source's name inside it.
fn named_target(GetArgs { flags, source, target }: &GetArgs) -> Result<PathBuf, Failure> {
    let goes_inside = target.is_dir() && !flags.no_target_directory;
    match source.file_name() {
        Some(name) if goes_inside => Ok(target.join(name)),
        None if goes_inside && flags.delete => Err(Failure::usage(format!(
            "{} has no name, so --delete would remove everything else in {}: add -T if you mean that",
            source.display(),
            target.display()
        ))),
        _ => Ok(target.clone()),
    }
}

/// Writes a file into a pipe or a device.
async fn to_stream(client: &Client, attr: &Attr, path: &Path) -> Result<(), ClientError> {
    let output = Output::open(path).await?;
    client.get_shown(attr.inode, ProgressIo(output.clone(), progress::bytes(Some(attr.size)))).await?;
    Ok(output.sync().await?)
}

/// The path that gets the copy of `source`, if the command line names `named`.
fn checked_target(
    keeper: &AttributeKeeper,
    source: &Attr,
    named: &Path,
    is_recursive: bool,
) -> Result<PathBuf, ClientError> {
    let follows = matches!(source.kind, FileKind::File | FileKind::Dir) && named.exists();
    let path = if follows && named.is_symlink() { named.canonicalize()? } else { named.to_owned() };
    dir_of(&path).metadata()?;
    let Some(old) = existing(&path)?.as_ref().map(FileAttributes::from) else { return Ok(path) };
    if is_descriptor(&path)
        || matches!(old.kind, FileKind::CharDev | FileKind::BlockDev) && old.kind != source.kind
    {
        return Err(refusal("only the bytes of a file can be written there: leave out -r"));
    }
    check_named(source.kind, old.kind)?;
    let is_protected =
        old.kind == FileKind::File && rustix::fs::access(&path, Access::WRITE_OK) == Err(Errno::ACCESS);
    if is_protected && !(keeper.owns(old.uid) && overrides_protection(is_recursive, source.mode)) {
        return Err(FsError::Denied.into());
    }
    Ok(path)
}
