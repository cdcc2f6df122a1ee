//! `pohmelfs fs`: the usual file commands (ls, cp, mv, rm, ...) on the cluster, without a mount.
//!
//! Holds: names are bytes; symlinks are followed where coreutils follow them; the calling process needs the
//! same permissions as on a mount.

mod attributes;
mod copy;
pub(super) mod format;
mod get;
mod histories;
mod list;
mod local;
mod ls;
mod name_conflicts;
mod nfs4_acl;
mod put;
mod space;
#[cfg(test)]
mod tests;
mod tree;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use indicatif::ProgressBar;

use super::backup::trees;
use super::connect::connect;
use super::{Failure, Global, progress, text};
use crate::client::{Client, ClientError, ClientOptions};
use crate::runtime::umask;
use crate::types::{FileKind, FsError, RenameMode};

/// How many files of a tree are copied at the same time. Each small file waits for a commit. Files that are
/// copied at the same time can share one commit.
const FILES_IN_FLIGHT: usize = 32;

/// Arguments of `fs`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs fs put -r photos /           copies a tree into the cluster
  pohmelfs fs ls -l /photos             lists a directory
  pohmelfs fs get -r /photos copy       copies a tree back
  tar c . | pohmelfs fs put - /all.tar  stores a stream
  pohmelfs fs rm -r /photos

Exit codes: 0 success, 1 something failed (each failure is a line on standard error), 2 wrong arguments.")]
pub(super) struct FsArgs {
    #[command(subcommand)]
    command: FsCommand,
}

#[derive(Clone, Debug, Subcommand)]
enum FsCommand {
    /// List directories
    Ls(ls::LsArgs),
    /// Show all attributes
    Stat(list::StatArgs),
    /// Write files to standard output
    #[command(after_help = "\
Examples:
  pohmelfs fs cat /notes.txt
  pohmelfs fs cat /notes.txt@monday    as a snapshot has it")]
    Cat {
        /// Files
        #[arg(required = true)]
        paths: Vec<PathBuf>,
    },
    /// Copy local files to the cluster, with their modes, times, symlinks and hard links
    Put(put::PutArgs),
    /// Copy files from the cluster, with their modes, times, symlinks and hard links
    Get(get::GetArgs),
    /// Copy a tree or a snapshot within the cluster; the copy shares all blocks
    Clone(trees::CloneArgs),
    /// Make directories
    #[command(after_help = "\
Examples:
  pohmelfs fs mkdir -p /photos/2026/11")]
    Mkdir {
        /// Make missing parent directories too; accept directories that exist
        #[arg(short)]
        parents: bool,
        /// Directories
        #[arg(required = true)]
        paths: Vec<PathBuf>,
    },
    /// Remove files, or trees
    #[command(after_help = "\
Examples:
  pohmelfs fs rm /photos/one.jpg
  pohmelfs fs rm -rf /photos/old")]
    Rm {
        /// Remove directories recursively
        #[arg(short, visible_short_alias = 'R')]
        recursive: bool,
        /// Ignore files that do not exist
        #[arg(short)]
        force: bool,
        /// What to remove
        #[arg(required = true)]
        paths: Vec<PathBuf>,
    },
    /// Move or rename
    #[command(override_usage = "pohmelfs fs mv [OPTIONS] <SOURCE>... <TARGET>")]
    #[command(after_help = "\
Examples:
  pohmelfs fs mv /photos/one.jpg /photos/first.jpg
  pohmelfs fs mv -n /a /b /archive")]
    Mv {
        /// Do not overwrite existing files: report an error
        #[arg(short, long)]
        no_clobber: bool,
        /// The files to move, then the target
        #[arg(required = true, num_args = 2.., value_names = ["SOURCE", "TARGET"])]
        paths: Vec<PathBuf>,
    },
    /// Make a hard link, or a symlink
    #[command(after_help = "\
Examples:
  pohmelfs fs ln /photos/one.jpg /best.jpg
  pohmelfs fs ln -s photos/one.jpg /best.jpg")]
    Ln {
        /// Make a symlink; TARGET is stored exactly as given
        #[arg(short)]
        symbolic: bool,
        /// The file that the link leads to
        target: PathBuf,
        /// The new name
        path: PathBuf,
    },
    /// Show a directory tree
    Tree(list::TreeArgs),
    /// Show used space by directory or by owner, with or without replicas
    Du(space::DuArgs),
    /// Show used and free space
    Df(space::DfArgs),
}

pub(super) async fn run(global: &Global, args: &FsArgs) -> Result<ExitCode, Failure> {
    let client = connect(global, ClientOptions::default()).await?;
    let done = dispatch(&client, &args.command).await;
    client.close().await;
    done
}

async fn dispatch(client: &Client, command: &FsCommand) -> Result<ExitCode, Failure> {
    match command {
        FsCommand::Ls(args) => ls::run(client, args).await,
        FsCommand::Stat(args) => list::stat(client, args).await,
        FsCommand::Tree(args) => list::tree(client, args).await,
        FsCommand::Du(args) => space::du(client, args).await,
        FsCommand::Df(args) => space::df(client, args).await,
        FsCommand::Put(args) => Box::pin(put::run(client, args)).await,
        FsCommand::Get(args) => get::run(client, args).await,
        FsCommand::Clone(args) => trees::clone(client, args).await,
        FsCommand::Cat { paths } => {
            for path in paths {
                get::to_output(&tree::reader(client, path).await?, path, text::is_output_unseen()).await?;
            }
            Ok(ExitCode::SUCCESS)
        }
        FsCommand::Mkdir { parents, paths } => {
            let mode = 0o777 & !umask();
            let mut failures = Failures::default();
            for path in paths {
                let made = if *parents {
                    client.mkdir_all(path, mode).await
                } else {
                    client.mkdir(path, mode).await
                };
                failures.note(made);
            }
            failures.end()
        }
        FsCommand::Rm { recursive, force, paths } => {
            let mut failures = Failures::default();
            for path in paths {
                let removed = if *recursive {
                    remove_tree(client, path).await
                } else {
                    client.unlink(path).await.map(drop)
                };
                match removed {
                    Err(e) if *force && e.is_not_found() => {}
                    Err(e) if e.fs() == Some(FsError::IsDir) => {
                        failures.note::<()>(Err(format!("{e}: use -r")))
                    }
                    Err(e) if e.fs() == Some(FsError::Invalid) => {
                        failures.note::<()>(Err(format!("{e}: the root, `.` and `..` cannot be removed")));
                    }
                    Err(e) => failures.note::<()>(Err(client.blame_snapshot(path, e).await)),
                    other => failures.note(other),
                }
            }
            failures.end()
        }
        FsCommand::Mv { no_clobber, paths } => mv(client, *no_clobber, paths).await,
        FsCommand::Ln { symbolic, target, path } => {
            let path = into_dir(client, path, target.file_name()).await?;
            if *symbolic {
                client.symlink(target, &path).await?;
            } else if let Err(e) = client.link(target, &path).await {
                let of_dir = e.fs() == Some(FsError::NotOwner)
                    && client.stat(target).await.is_ok_and(|attr| attr.kind == FileKind::Dir);
                let reason = "is a directory, which has only one name (EPERM): use -s for a symlink";
                let told = || Failure::new(format!("{} {reason}", target.display()));
                return Err(if of_dir { told() } else { e.into() });
            }
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// Removes a tree. If a person watches, first counts the tree's names, so that the bar can show the time
/// left.
async fn remove_tree(client: &Client, path: &Path) -> Result<(), ClientError> {
    let mut count = 0;
    if progress::is_watched() {
        // An attempt to remove `/` should fail at once, not after all names in the cluster were counted.
        // `spot` is called only for this purpose: it fails for the root directory.
        client.spot(path).await?;
        // Skip a directory that cannot be listed: the removal reports it later.
        let failed = |e: ClientError| if e.fs().is_some() { Ok(()) } else { Err(e) };
        tree::visit(client, path, client.lstat(path).await?, |_| count += 1, failed).await?;
    }
    let bar = progress::things(Some(count), "names");
    client.remove_tree_with(path, || bar.inc(1)).await.map(drop)
}

async fn mv(client: &Client, no_clobber: bool, paths: &[PathBuf]) -> Result<ExitCode, Failure> {
    let [sources @ .., target] = paths else { return Err(Failure::usage("mv SOURCE... TARGET")) };
    if sources.len() > 1 {
        require_dir(client, target).await?;
    }
    let mode = if no_clobber { RenameMode::NoReplace } else { RenameMode::Replace };
    let mut failures = Failures::default();
    for source in sources {
        let target = into_dir(client, target, source.file_name()).await?;
        let moved = client.rename(source, &target, mode).await.map_err(|e| match e.fs() {
            Some(e @ FsError::Exists) => format!("{}: {e}", target.display()),
            Some(e @ FsError::Invalid) => {
                let reason = "the root cannot be moved, and no directory can be moved into itself";
                format!("{} to {}: {e}: {reason}", source.display(), target.display())
            }
            _ => e.to_string(),
        });
        failures.note(moved);
    }
    failures.end()
}

/// `path` itself, or `path/name` if `path` is a directory.
async fn into_dir(client: &Client, path: &Path, name: Option<&OsStr>) -> Result<PathBuf, Failure> {
    match client.stat(path).await {
        Ok(attr) if attr.kind == FileKind::Dir => match name {
            Some(name) => Ok(path.join(name)),
            None => Err(Failure::usage(format!("{} is a directory: name the target", path.display()))),
        },
        Ok(_) => Ok(path.to_owned()),
        Err(e) if e.is_not_found() => Ok(path.to_owned()),
        Err(e) => Err(e.into()),
    }
}

async fn require_dir(client: &Client, path: &Path) -> Result<(), Failure> {
    match client.stat(path).await?.kind {
        FileKind::Dir => Ok(()),
        _ => Err(Failure::usage(format!(
            "{} is not a directory: with several sources, the target must be one",
            path.display()
        ))),
    }
}

/// Converts an error into a failure. An I/O error that is wrapped with a path is unwrapped first. Otherwise
/// the conversion would not recognize special I/O errors, such as a broken pipe.
fn unwrap_io(e: ClientError) -> Failure {
    match e {
        ClientError::At { source, .. } if matches!(*source, ClientError::Io(_)) => (*source).into(),
        other => other.into(),
    }
}

/// Counts failures that do not stop a command, and prints each of them to standard error.
#[derive(Debug, Default)]
struct Failures(u64);

impl Failures {
    fn note<T>(&mut self, result: Result<T, impl std::fmt::Display>) {
        if let Err(e) = result {
            self.0 += 1;
            text::complain(&e.to_string().replace('\n', "\\n"));
        }
    }

    /// Notes an error that concerns one path. An error that concerns the whole cluster is returned instead,
    /// because that error would repeat for every path, each time after a timeout.
    fn refused(&mut self, error: ClientError) -> Result<(), ClientError> {
        if error.fs().is_none() {
            return Err(error);
        }
        self.note::<()>(Err(error));
        Ok(())
    }

    /// Returns the value in `result`. If `result` is an error that concerns only one path, notes the error
    /// and returns `None`. Any other error is returned; see [`Failures::refused`].
    fn unless_refused<T>(&mut self, result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
        result.map(Some).or_else(|error| self.refused(error).map(|()| None))
    }

    fn end(self) -> Result<ExitCode, Failure> {
        Ok(if self.0 == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

/// The progress of a copy. Only one bar is shown: it counts files if the files are small, and bytes
/// otherwise.
struct CopyBars {
    bytes: ProgressBar,
    files: ProgressBar,
}

impl CopyBars {
    /// Files count as small below this average length, because creating a file takes about as long as copying
    /// this many bytes.
    const SMALL_LEN: u64 = 64 << 10;

    fn of(count: u64, len: u64) -> Self {
        if len < count * Self::SMALL_LEN {
            Self { bytes: ProgressBar::hidden(), files: progress::things(Some(count), "files") }
        } else {
            Self { bytes: progress::bytes(Some(len)), files: ProgressBar::hidden() }
        }
    }
}

/// `dir/name`, for a name of any bytes.
fn join(dir: &Path, name: &[u8]) -> PathBuf {
    dir.join(OsStr::from_bytes(name))
}
