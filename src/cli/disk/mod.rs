//! `pohmelfs disk`: adds, replaces and removes the disks of the data server that runs on this machine.
//!
//! The command changes the running server (`server`) and its configuration file (`file`), which the service
//! may not write itself. `new_directory` prepares a disk. Holds: the file never names a directory that the
//! server has refused or given up, so the server can restart at any moment, and the command can be repeated.

mod file;
mod neighbours;
mod new_directory;
mod server;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};

use super::cluster::{refuse, tell};
use super::{Failure, key_value};
use crate::config::MACHINE_FILE;
use crate::data::store::{directory_owner, is_drained_directory};
use crate::wire::RpcError;
use crate::wire::disks::{DiskAnswer, DiskOrder};
use crate::wire::recovery::{DirectoryOrder, Ordered};
use file::ConfigFile;
use new_directory::NewDirectory;
use server::LocalServer;

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs disk add /mnt/disk5
  pohmelfs disk replace /mnt/disk2
  pohmelfs disk remove /mnt/disk3

Run these as root on the server's machine, while the server runs. They also change `directories` in its \
configuration file. An interrupted command can be repeated.")]
pub(super) struct DiskArgs {
    #[command(subcommand)]
    command: Command,
    /// Configuration file of the data server
    #[arg(long, global = true, env = "POHMELFS_CONFIG", value_name = "FILE", default_value = MACHINE_FILE)]
    config: PathBuf,
    /// A --set override that the server was started with
    #[arg(long, global = true, value_name = "KEY=VALUE", value_parser = key_value)]
    set: Vec<(String, String)>,
    /// The disk is one of this machine's fast disks
    #[arg(long, global = true)]
    fast: bool,
    /// Print the result as JSON
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Clone, Debug, Subcommand)]
enum Command {
    /// Add an empty disk, or one that this server had before
    #[command(after_help = "Examples:\n  pohmelfs disk add /mnt/disk5")]
    Add {
        /// Where the disk is mounted, or a directory on it
        path: PathBuf,
        #[command(flatten)]
        sharing: Sharing,
    },
    /// Replace a disk with a new one
    #[command(after_help = "\
Examples:
  pohmelfs disk replace /mnt/disk2               a new disk is mounted there
  pohmelfs disk replace /mnt/disk2 /mnt/disk5    moves the blocks over")]
    Replace {
        /// The directory of the old disk
        old: PathBuf,
        /// The new disk. Default: it is mounted at OLD, and the blocks come from other servers
        new: Option<PathBuf>,
        #[command(flatten)]
        sharing: Sharing,
        #[command(flatten)]
        loss: Loss,
    },
    /// Move the blocks of a disk to the other disks, and stop using it
    #[command(
        visible_alias = "retire",
        after_help = "\
Examples:
  pohmelfs disk remove /mnt/disk3
  pohmelfs disk remove /mnt/disk3 --lost"
    )]
    Remove {
        /// The directory of the disk
        path: PathBuf,
        #[command(flatten)]
        loss: Loss,
    },
}

#[derive(Clone, Copy, Debug, Args)]
struct Sharing {
    /// Accept a directory that has no filesystem of its own
    #[arg(long)]
    shared: bool,
}

#[derive(Clone, Copy, Debug, Args)]
struct Loss {
    /// Do not read the old disk: rebuild its blocks from other servers
    #[arg(long)]
    lost: bool,
}

impl Loss {
    const fn advice(self) -> &'static str {
        if self.lost {
            ". It may have last copies: keep it until `pohmelfs check` finds no problem"
        } else {
            ""
        }
    }
}

pub(super) async fn run(args: &DiskArgs) -> Result<ExitCode, Failure> {
    let (Command::Add { path, .. } | Command::Remove { path, .. } | Command::Replace { old: path, .. }) =
        &args.command;
    // After a finished replacement, only the new path tells which server is meant.
    let new = if let Command::Replace { new: Some(new), .. } = &args.command { new } else { path };
    let file = ConfigFile::load(&args.config, &args.set, [path, new], args.fast)?;
    let disks = Disks { server: LocalServer::of(&file.config)?, file };
    match Box::pin(disks.carry_out(&args.command)).await {
        Ok((true, effect)) => tell(&Ordered::Done, &effect, args.json),
        Ok((false, effect)) => tell(&Ordered::Already, &effect, args.json),
        Err(failure) => refuse(&failure.to_string(), args.json),
    }
}

struct Disks {
    file: ConfigFile,
    server: LocalServer,
}

impl Disks {
    /// Returns whether anything has changed, and the effect in words.
    async fn carry_out(&self, command: &Command) -> Result<(bool, String), Failure> {
        let name = &self.file.config.name;
        match command {
            Command::Add { path, sharing } => {
                let path = self.directory(path).await?;
                let found = self.look(&path, &path).await?;
                let has_changed = self.add(&path, DiskOrder::Add, &found, *sharing).await?;
                Ok((has_changed, format!("{name} stores blocks in {path}")))
            }
            Command::Remove { path, loss } => {
                let path = self.directory(path).await?;
                let found = self.look(&path, &path).await?;
                self.check_removal(&path, &found, *loss)?;
                if self.file.config.directories == [Path::new(&path)] {
                    return Err(Failure::new(format!(
                        "{path} is the only disk of {name}: use `pohmelfs disk replace`, or take the server out \
                         with `pohmelfs cluster remove {name}`"
                    )));
                }
                let has_changed = self.remove(&path, &found, DirectoryOrder::Drain, *loss).await?;
                Ok((has_changed, format!("{name} does not use {path}; {}", self.farewell(&path, *loss))))
            }
            Command::Replace { old, new, sharing, loss } => {
                let new = self.directory(new.as_ref().unwrap_or(old)).await?;
                let old = self.directory(old).await?;
                if new == old {
                    return Ok((self.renew(&old, *sharing).await?, format!("{name} stores blocks in {old}")));
                }
                let new = neighbours::successor(&self.file, &old, new);
                let found = self.look(&old, &new).await?;
                self.check_removal(&old, &found, *loss)?;
                let is_added = self.add(&new, DiskOrder::Add, &found, *sharing).await?;
                let removed = self.remove(&old, &found, DirectoryOrder::Replace(new.clone()), *loss).await;
                let is_removed =
                    removed.map_err(|why| Failure::new(format!("{new} is in use, but: {why}")))?;
                Ok((
                    is_added || is_removed,
                    format!("{name} stores blocks in {new}; {}", self.farewell(&old, *loss)),
                ))
            }
        }
    }

    /// The data directory that an operator means by `path`. A path that the server has or misses means
    /// itself, because the status prints such paths in its advice.
    async fn directory(&self, path: &Path) -> Result<String, Failure> {
        let meant = self.file.directory(path)?;
        let exact = file::absolute(path)?;
        let is_inner = Path::new(&meant).parent() == Some(exact.as_path());
        let Some(exact) = exact.to_str() else { return Ok(meant) };
        if !is_inner {
            return Ok(meant);
        }
        match self.server.order(exact, DiskOrder::Look).await {
            Ok(found) if found.is_known => Ok(exact.to_owned()),
            // `renew` can help a server that does not run.
            Ok(_) | Err(RpcError::Unreachable { .. }) => Ok(meant),
            Err(error) => Err(self.server.failure(error)),
        }
    }

    /// What the operator may do with the disk of the former directory `old`.
    fn farewell(&self, old: &str, loss: Loss) -> String {
        neighbours::verdict(&self.file, old, loss.lost) + loss.advice()
    }

    /// Gives up an empty directory that the file names within the data directory `path`. The `init` of
    /// release 0.5 writes such a file for a disk from `disk add`.
    async fn uncover(&self, path: &str, found: &DiskAnswer) -> Result<(), Failure> {
        let inner = format!("{path}/{}", self.file.config.name);
        if self.file.has(&inner)
            && directory_owner(path.as_ref()) == Some(self.file.config.node_id())
            && std::fs::read_dir(&inner).is_ok_and(|mut names| names.next().is_none())
        {
            self.remove(&inner, found, DirectoryOrder::Drain, Loss { lost: true }).await.map_err(|why| {
                let file = self.file.path.display();
                Failure::new(format!(
                    "write {path} in place of {inner} in {file}, and restart the server ({why})"
                ))
            })?;
        }
        Ok(())
    }

    /// Asks the server about `path`. Fails if the file lacks any of its directories but `path` and `other`.
    async fn look(&self, path: &str, other: &str) -> Result<DiskAnswer, Failure> {
        let found = self.server.order(path, DiskOrder::Look).await.map_err(|e| self.server.failure(e))?;
        match found
            .directories
            .iter()
            .find(|used| ![path, other].contains(&used.as_str()) && !self.file.has(used))
        {
            None => Ok(found),
            Some(used) => Err(Failure::new(format!(
                "the running server uses {used}, which {} does not name: add or remove that disk first, or \
                 give the server's file with --config",
                self.file.path.display()
            ))),
        }
    }

    async fn add(
        &self,
        path: &str,
        order: DiskOrder,
        found: &DiskAnswer,
        sharing: Sharing,
    ) -> Result<bool, Failure> {
        self.uncover(path, found).await?;
        let edit = self.file.stage(path, true)?;
        let new = NewDirectory::prepare(path.as_ref(), &self.file.config, found.owner, sharing.shared)?;
        let answer = self.server.order(path, order).await;
        if let Err(RpcError::Refused { .. }) = answer {
            new.undo();
        }
        let answer = answer.map_err(|error| self.server.failure(error))?;
        edit.as_ref().map_or(Ok(()), file::Edit::commit)?;
        Ok(answer.has_changed || edit.is_some())
    }

    /// Puts the new disk into use that is mounted in the place of an old one.
    async fn renew(&self, path: &str, sharing: Sharing) -> Result<bool, Failure> {
        match self.server.order(path, DiskOrder::Look).await {
            Ok(found) if found.is_known => {
                let has_changed = self.add(path, DiskOrder::Renew, &found, sharing).await?;
                neighbours::renew_metadata(&self.file, path.as_ref(), found.owner).map(|()| has_changed)
            }
            Ok(found) => Err(self.unknown(path, &found)),
            // A server does not start if its only disk is new, and closed to the user of the service.
            Err(error @ RpcError::Unreachable { .. }) if self.file.has(path) => {
                let Some(owner) = self.file.service_owner() else { return Err(self.server.failure(error)) };
                NewDirectory::prepare(path.as_ref(), &self.file.config, owner, sharing.shared)?;
                neighbours::renew_metadata(&self.file, path.as_ref(), owner)?;
                self.server.await_start(path).await?;
                let renewed = self.server.order(path, DiskOrder::Renew).await;
                renewed.map(|_| true).map_err(|error| self.server.failure(error))
            }
            Err(error) => Err(self.server.failure(error)),
        }
    }

    fn unknown(&self, path: &str, found: &DiskAnswer) -> Failure {
        let name = &self.file.config.name;
        let all = found.directories.join(", ");
        Failure::new(format!("{path} is not a directory of {name}, which has {all}"))
    }

    fn check_removal(&self, path: &str, found: &DiskAnswer, loss: Loss) -> Result<(), Failure> {
        if found.is_known && !found.is_readable && !loss.lost {
            return Err(Failure::new(format!(
                "{path} cannot be read, so its blocks cannot be moved: mount its disk; or, if that is lost \
                 for good, repeat the command with --lost"
            )));
        }
        // A path that is neither in use nor drained is most likely mistyped.
        let is_drained = || is_drained_directory(Path::new(path), self.file.config.node_id());
        if found.is_known || self.file.has(path) || is_drained() {
            Ok(())
        } else {
            Err(self.unknown(path, found))
        }
    }

    async fn remove(
        &self,
        path: &str,
        found: &DiskAnswer,
        drain: DirectoryOrder,
        loss: Loss,
    ) -> Result<bool, Failure> {
        if found.is_known && !loss.lost {
            // Find out now whether the file can be changed, but do not keep it locked for hours.
            self.file.stage(path, false)?;
            self.server.drain(path, drain).await?;
        }
        let edit = self.file.stage(path, false)?;
        edit.as_ref().map_or(Ok(()), file::Edit::commit)?;
        let answer =
            self.server.order(path, if loss.lost { DiskOrder::GiveUp } else { DiskOrder::Remove }).await;
        if let (Err(RpcError::Refused { .. }), Some(edit)) = (&answer, &edit) {
            edit.undo()?;
        }
        Ok(answer.map_err(|error| self.server.failure(error))?.has_changed || edit.is_some())
    }
}
