//! `get`: copies files and trees from the cluster to local files.
//!
//! Holds: a local file appears complete or not at all (temporary name, fsync, rename); a file that fails does
//! not stop the others.

use std::collections::HashMap;
use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use futures::StreamExt;
use futures::stream;
use indicatif::ProgressBar;
use rustix::fs::{AtFlags, CWD, Mode, Timespec, Timestamps};

use super::super::Failure;
use super::super::interrupt::unless_interrupted;
use super::super::progress::{self, Counted};
use super::local::{LocalFile, Output};
use super::tree::{self, Entry};
use super::{CopyBars, FILES_IN_FLIGHT, Failures, mode_of_copy, unwrap_io};
use crate::client::{Client, ClientError};
use crate::runtime;
use crate::types::{Attr, FileKind, InodeId, Timestamp};

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs fs get /photos/one.jpg .
  pohmelfs fs get -r /photos copy
  pohmelfs fs get /all.tar - | tar x")]
pub(super) struct GetArgs {
    /// Copy directories and everything in them
    #[arg(short, visible_short_alias = 'R')]
    recursive: bool,
    /// The file or directory to copy
    source: PathBuf,
    /// The local target (`-`: standard output)
    target: PathBuf,
}

pub(super) async fn run(client: &Client, args: &GetArgs) -> Result<ExitCode, Failure> {
    if args.target.as_os_str() == "-" {
        to_output(client, &args.source, !io::stdout().is_terminal()).await?;
        return Ok(ExitCode::SUCCESS);
    }
    // A signal drops the future of `copy`. That drop removes the files that still have a temporary name.
    unless_interrupted(copy(client, args)).await?
}

/// Writes a file to standard output.
pub(super) async fn to_output(client: &Client, path: &Path, with_bar: bool) -> Result<(), Failure> {
    let attr = client.stat(path).await?;
    let bar = if with_bar { progress::bytes(Some(attr.size)) } else { ProgressBar::hidden() };
    let written = client.get_inode(attr.inode, Counted(Output::new()?, bar)).await;
    written.map(drop).map_err(|e| unwrap_io(e.at(path)))
}

async fn copy(client: &Client, args: &GetArgs) -> Result<ExitCode, Failure> {
    let attr = client.resolve(&args.source, !args.recursive).await?.found.attr;
    if attr.kind == FileKind::Dir && !args.recursive {
        return Err(Failure::usage(format!("{} is a directory: use -r", args.source.display())));
    }
    let target = match args.source.file_name() {
        Some(name) if args.target.is_dir() => args.target.join(name),
        _ => args.target.clone(),
    };
    let entries = tree::list_tree(client, &args.source, attr, Err).await?;
    let place = |entry: &Entry| {
        let below = entry.path.strip_prefix(&args.source).unwrap_or(Path::new(""));
        if below.as_os_str().is_empty() { target.clone() } else { target.join(below) }
    };
    let mut failures = Failures::default();

    let (dirs, rest): (Vec<_>, Vec<_>) =
        entries.into_iter().map(|e| (place(&e), e)).partition(|(_, e)| e.attr.kind == FileKind::Dir);
    for (local, _) in &dirs {
        // Create the directory with the default mode, so that files can be written into it. `finish` sets the
        // final mode.
        match std::fs::create_dir(local) {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists && local.is_dir() => {}
            other => failures.note(other.map_err(|e| format!("{}: {e}", local.display()))),
        }
    }
    let mut first_of: HashMap<InodeId, PathBuf> = HashMap::new();
    let (mut files, mut links) = (Vec::new(), Vec::new());
    for (local, entry) in rest {
        if entry.attr.nlink > 1
            && let Some(first) = first_of.get(&entry.attr.inode)
        {
            links.push((local, first.clone()));
            continue;
        }
        first_of.insert(entry.attr.inode, local.clone());
        files.push((local, entry));
    }
    let bars = &CopyBars::of(files.iter().map(|(_, entry)| entry.attr.size));
    let mut copying = stream::iter(files)
        .map(|(local, entry)| async move {
            get_listed(client, &entry, &local, &bars.bytes).await.map_err(|e| e.at(&local))
        })
        .buffer_unordered(FILES_IN_FLIGHT);
    while let Some(result) = copying.next().await {
        bars.files.inc(1);
        failures.note(result);
    }
    drop(copying);
    for (local, first) in links {
        let linked = replace(&local, |temp| std::fs::hard_link(&first, temp));
        failures.note(linked.map_err(|e| format!("{}: {e}", local.display())));
    }
    for (local, dir) in dirs.iter().rev() {
        failures.note(finish(local, &dir.attr).map_err(|e| format!("{}: {e}", local.display())));
    }
    failures.end()
}

/// Copies a file that was found in a listing. A confined key needs a token for each file. In a large tree the
/// client may have dropped the token that came with the listing; a lookup then fetches a new token.
async fn get_listed(
    client: &Client,
    entry: &Entry,
    local: &Path,
    bar: &ProgressBar,
) -> Result<(), ClientError> {
    match get_one(client, &entry.attr, local, bar).await {
        Err(error) if error.is_about_key() => {
            client.lstat(&entry.path).await?;
            get_one(client, &entry.attr, local, bar).await
        }
        done => done,
    }
}

async fn get_one(client: &Client, attr: &Attr, local: &Path, bar: &ProgressBar) -> Result<(), ClientError> {
    match attr.kind {
        FileKind::File => {}
        FileKind::Symlink => {
            let target = client.readlink_at(attr.inode).await?;
            let target = std::ffi::OsStr::from_bytes(&target);
            replace(local, |temp| std::os::unix::fs::symlink(target, temp))?;
            return Ok(set_times(local, attr)?);
        }
        kind => {
            let reason = format!("a {kind:?} is not copied: make it with mknod(1)");
            return Err(ClientError::Io(io::Error::new(io::ErrorKind::Unsupported, reason)));
        }
    }
    let temp = Temporary(temp_name(local));
    // `get_inode` ends with an fsync.
    client.get_inode(attr.inode, Counted(LocalFile::create(&temp.0).await?, bar.clone())).await?;
    finish(&temp.0, attr)?;
    tokio::fs::rename(&temp.0, local).await?;
    Ok(())
}

/// A temporary file that is removed on drop, unless it was renamed.
struct Temporary(PathBuf);

impl Drop for Temporary {
    fn drop(&mut self) {
        // A failed removal is only logged: the user can tell from the temporary name that the file is a
        // leftover.
        if let Err(e) = std::fs::remove_file(&self.0)
            && e.kind() != io::ErrorKind::NotFound
        {
            tracing::debug!(temp = %self.0.display(), error = %e, "cannot remove a temporary file");
        }
    }
}

/// Makes a link under a temporary name and renames it into place.
fn replace(local: &Path, make: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    let temp = temp_name(local);
    make(&temp)?;
    std::fs::rename(&temp, local)?;
    // If `temp` and `local` are hard links to the same file, the rename does nothing, and `temp` is left.
    if temp.symlink_metadata().is_ok() { std::fs::remove_file(&temp) } else { Ok(()) }
}

fn temp_name(local: &Path) -> PathBuf {
    let mut name = OsString::from(".pohmelfs-get-");
    name.push(format!("{:016x}", runtime::random_u64()));
    local.with_file_name(name)
}

/// Sets mode and times.
fn finish(local: &Path, attr: &Attr) -> io::Result<()> {
    let ours = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    let mode = mode_of_copy(attr.mode, attr.kind == FileKind::Dir, (attr.uid, attr.gid), ours);
    rustix::fs::chmod(local, Mode::from_raw_mode(mode))?;
    set_times(local, attr)
}

fn set_times(local: &Path, attr: &Attr) -> io::Result<()> {
    let spec = |at: Timestamp| Timespec { tv_sec: at.secs(), tv_nsec: at.nanos().into() };
    let times = Timestamps { last_access: spec(attr.atime), last_modification: spec(attr.mtime) };
    Ok(rustix::fs::utimensat(CWD, local, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}
