//! Mounts anew where a program has died, on all directories of its filesystem.
//!
//! Holds: only a mount that answers "not connected" is detached, and only after the cluster has answered.
//! Each directory gets the subdirectory and the flags that it had.
//! Not here: noticing the death (the supervisor, in `cli`).

use std::ffi::OsString;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::super::fs::Backlog;
use super::super::fuse::mountinfo::{self, MountEntry};
use super::super::fuse::{self, Connection, Errno, MountError};
use super::super::sharing::Others;
use super::super::table;
use super::{Behind, MountOptions, Service, StartError};
use crate::client::Client;
use crate::runtime;

/// Maximum number of names in [`AtStake`].
const NAMED_MAX: usize = 100;

/// Identifies a filesystem, also after the death of its program.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Served {
    connection: Connection,
    /// The directory of the cluster that is its root.
    root: OsString,
}

impl Served {
    /// Its entries in the table of mounts.
    pub fn mounts(&self) -> Vec<MountEntry> {
        let mounts = table::all_of(&format!("0:{}", self.connection.minor));
        if self.connection.has_its_number() { mounts } else { Vec::new() }
    }

    /// The options with which `entry` was mounted.
    fn options_of(&self, entry: &MountEntry, mut options: MountOptions) -> Result<MountOptions, MountError> {
        let flags = mountinfo::flags_of(entry.id).ok_or_else(|| MountError::NotMounted(entry.dir.clone()))?;
        let has = |flag: &str| flags.iter().any(|own| own == flag);
        options.subdir =
            Path::new("/").join(&self.root).components().chain(entry.root.components().skip(1)).collect();
        options.fuse = fuse::Options {
            source: entry.source.clone(),
            read_only: has("ro"),
            suid: !has("nosuid"),
            dev: !has("nodev"),
            exec: !has("noexec"),
            follow_symlinks: !has("nosymfollow"),
            ..options.fuse
        };
        Ok(options)
    }
}

/// What a crash would cost now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AtStake {
    pub open_files: usize,
    pub backlog: Backlog,
    /// The first files of the backlog.
    pub names: Vec<String>,
    progress: u64,
}

/// Takes a dead mount off `dir`.
pub(super) async fn detach(dir: &Path) -> Result<(), MountError> {
    let dir = dir.to_owned();
    runtime::blocking("unmount", move || match rustix::fs::statfs(&dir) {
        Err(Errno::NOTCONN | Errno::CONNABORTED) => fuse::detach(&dir),
        _ => Err(MountError::Protocol(format!("{} has no dead mount", dir.display()))),
    })
    .await
}

impl Service {
    /// The filesystem, if this program serves it.
    #[doc(hidden)]
    pub fn served(&self) -> Option<Served> {
        let Behind::Own(server) = &self.behind else { return None };
        Some(Served { connection: server.mount.connection(), root: server.root_dir().into() })
    }

    /// What a crash of this program would cost now.
    #[doc(hidden)]
    pub fn at_stake(&self, before: &AtStake) -> AtStake {
        let Behind::Own(server) = &self.behind else { return AtStake::default() };
        let (fs, log) = (&server.fs, server.fs.client().unstored());
        // Paths are costly to find, and those of a log that moves are outdated at once.
        let is_stuck = log.changes > 0 && log.progress == before.progress;
        let mut names = if is_stuck { fs.backlog_names() } else { fs.unpublished_names() };
        names.truncate(NAMED_MAX);
        AtStake { open_files: fs.open_counts().0, backlog: fs.backlog(), names, progress: log.progress }
    }

    pub(super) async fn revive(
        client: &Client,
        options: &MountOptions,
        snapshot: Option<&str>,
        dead: &Served,
    ) -> Result<Self, StartError> {
        let mut places = Vec::new();
        for entry in dead.mounts() {
            places.push((dead.options_of(&entry, options.clone())?, entry.dir));
        }
        // With a confined key, other mounts can join only below the first one.
        places.sort_by_key(|(options, _)| (options.subdir.components().count(), options.fuse.read_only));
        let mut places = places.into_iter();
        let (first, dir) =
            places.next().ok_or_else(|| MountError::Protocol("the dead mount is gone".into()))?;
        let service = Self::mount(client, &dir, &first, snapshot, true).await?;
        for (options, dir) in places {
            if let Err(error) = service.revive_also(client, &dir, options).await {
                logs::error!(dir = %dir.display(), %error, "this directory is not mounted anew");
            }
        }
        Ok(service)
    }

    async fn revive_also(
        &self,
        client: &Client,
        dir: &Path,
        options: MountOptions,
    ) -> Result<(), MountError> {
        let Behind::Own(server) = &self.behind else {
            let others = Others::find(client, &options).await;
            detach(dir).await?;
            let (joined, warnings) = others.join(dir, &options).await;
            return joined.map(drop).ok_or_else(|| MountError::Protocol(warnings.join("; ")));
        };
        let below =
            options.subdir.strip_prefix(server.root_dir()).map_err(|_| MountError::Subdir(Errno::XDEV))?;
        let fuse = fuse::Options { subdir: below.to_owned(), ..options.fuse };
        let device =
            server.mount.device().try_clone().map_err(|e| MountError::system("share the device", e))?;
        detach(dir).await?;
        let dir = dir.to_owned();
        runtime::blocking("join a mount", move || fuse::join(&dir, device, &fuse).map(drop)).await
    }
}
