//! The configuration file whose `directories` the command changes.
//!
//! Holds: the file is replaced as a whole and durably, by one that loads, with the same owner and mode. Two
//! commands change it one after the other.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::cli::machine::disks;
use crate::cli::machine::files::{self, cannot};
use crate::cli::{Failure, text};
use crate::config::{DataConfig, MACHINE_FILE, MetaConfig, Server, text_of, with_directory};
use crate::types::Tier;

pub(super) struct ConfigFile {
    pub path: PathBuf,
    set: Vec<(String, String)>,
    part: &'static str,
    /// The configuration when the command began.
    pub config: DataConfig,
    pub meta: Option<MetaConfig>,
    /// All servers of the file.
    pub servers: Vec<Server>,
}

impl ConfigFile {
    /// Loads the data server that has one of `directories`. If none has, `is_fast` chooses.
    pub(super) fn load(
        path: &Path,
        set: &[(String, String)],
        directories: [&Path; 2],
        is_fast: bool,
    ) -> Result<Self, Failure> {
        let mut servers = Self::servers(path, set)?;
        let has_it = |server: &Self, directory| {
            server.directory(directory).is_ok_and(|directory| server.has(&directory))
        };
        servers.sort_by_key(|server| directories.map(|directory| !has_it(server, directory)));
        servers.into_iter().find(|server| !is_fast || server.config.tier == Tier::Fast).ok_or_else(|| {
            let lack = if is_fast {
                "fast disks: `pohmelfs init --join HOST --start --fast-dirs DISK` adds the first one"
            } else {
                "data server: run this on the machine with the disk"
            };
            Failure::usage(format!("{} has no {lack}", path.display()))
        })
    }

    fn servers(path: &Path, set: &[(String, String)]) -> Result<Vec<Self>, Failure> {
        let machine = files::load(path, set)?;
        let servers = Vec::from_iter(machine.servers());
        let meta = machine.meta;
        let parts = [("data", machine.data), ("fast", machine.fast)].into_iter();
        Ok(parts
            .filter_map(|(part, config)| {
                Some(Self {
                    path: path.to_owned(),
                    set: set.to_vec(),
                    part,
                    config: config?,
                    meta: meta.clone(),
                    servers: servers.clone(),
                })
            })
            .collect())
    }

    pub(super) fn has(&self, directory: &str) -> bool {
        self.config.directories.iter().any(|configured| configured == Path::new(directory))
    }

    /// The user and group of the packaged service, if this is its file.
    pub(super) fn service_owner(&self) -> Option<(u32, u32)> {
        let user = uzers::get_user_by_name("pohmelfs")?;
        if self.path != Path::new(MACHINE_FILE) {
            return None;
        }
        Some((user.uid(), user.primary_group_id()))
    }

    /// The data directory that an operator means by `path`, as the file spells it. The path may be that of
    /// its disk.
    pub(super) fn directory(&self, path: &Path) -> Result<String, Failure> {
        let path = absolute(path)?;
        let named = path.join(&self.config.name);
        let all = self.config.directories.iter();
        // Compare the names first, because a look at a dead disk may hang.
        let found = all.clone().find(|dir| **dir == path || **dir == named).cloned().unwrap_or_else(|| {
            let has_metadata = self.meta.iter().any(|meta| meta.directory.parent() == Some(path.as_path()));
            let existing = disks::existing(&path, &self.config);
            let path = existing.unwrap_or_else(|| if has_metadata || named.is_dir() { named } else { path });
            let is_same = |dir: &&PathBuf| resolved(dir) == resolved(&path);
            all.clone().find(is_same).cloned().unwrap_or_else(|| resolved(&path))
        });
        let text = found.to_str().map(str::to_owned);
        text.ok_or_else(|| Failure::usage(format!("the path {} must be in UTF-8", found.display())))
    }

    /// Prepares a file with or without `directory`. `None` if the configuration needs no change.
    pub(super) fn stage(&self, directory: &str, is_listed: bool) -> Result<Option<Edit>, Failure> {
        if self.has(directory) == is_listed {
            return Ok(None);
        }
        let name = self.path.display();
        let path = fs::canonicalize(&self.path).map_err(cannot("find", &self.path))?;
        let folder = File::open(path.with_file_name("")).map_err(cannot("open the directory of", &path))?;
        folder.lock().map_err(cannot("lock", &path))?;
        let before = text_of(&path).map_err(Failure::new)?;
        let elsewhere = || {
            Failure::new(format!(
                "`directories` is not set by a list in {name}: change it where it is set, and restart the server"
            ))
        };
        let after = with_directory(&before, self.part, directory, is_listed).ok_or_else(elsewhere)?;
        let staged = path.with_extension("pohmelfs-disk.tmp");
        let edit = Edit { is_of_service: self.service_owner().is_some(), path, staged, folder, before };
        edit.write(&after).map_err(|e| {
            Failure::new(format!("cannot change {name}: {e}; run this as root, with a writable file"))
        })?;
        let loaded = Self::servers(&edit.staged, &self.set).map_err(|why| {
            let changed = format!("{} {directory}, {name}", if is_listed { "with" } else { "without" });
            Failure::new(why.to_string().replace(&*edit.staged.to_string_lossy(), &changed))
        })?;
        if loaded.iter().any(|server| server.has(directory)) == is_listed {
            Ok(Some(edit))
        } else {
            Err(elsewhere())
        }
    }
}

/// `path` from the root, without a slash at its end.
pub(super) fn absolute(path: &Path) -> Result<PathBuf, Failure> {
    Ok(std::path::absolute(path).map_err(cannot("find", path))?.components().collect())
}

/// `path` without symlinks, as far as it exists.
pub(super) fn resolved(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| match path.parent().zip(path.file_name()) {
        Some((parent, name)) => resolved(parent).join(name),
        None => path.to_owned(),
    })
}

/// A changed file that waits beside the real one.
pub(super) struct Edit {
    path: PathBuf,
    staged: PathBuf,
    /// The directory of both files, locked.
    folder: File,
    before: String,
    is_of_service: bool,
}

impl Edit {
    fn write(&self, text: &str) -> io::Result<()> {
        self.discard()?;
        let old = fs::metadata(&self.path)?;
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(&self.staged)?;
        fchown(&file, Some(old.uid()), Some(old.gid()))?;
        file.set_permissions(old.permissions())?;
        file.write_all(text.as_bytes())?;
        file.sync_all()
    }

    fn discard(&self) -> io::Result<()> {
        fs::remove_file(&self.staged)
            .or_else(|e| if e.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(e) })
    }

    pub(super) fn commit(&self) -> Result<(), Failure> {
        fs::rename(&self.staged, &self.path).and_then(|()| self.folder.sync_all()).map_err(|error| {
            let name = self.path.display();
            Failure::new(format!(
                "cannot replace {name}: {error}; edit its `directories`, and repeat the command"
            ))
        })?;
        // The service waits for the disks that the file named when systemd last read it.
        if self.is_of_service
            && Path::new("/run/systemd/system").exists()
            && !Command::new("systemctl").arg("daemon-reload").status().is_ok_and(|status| status.success())
        {
            text::note("run `systemctl daemon-reload`, so that the service waits for the right disks\n");
        }
        Ok(())
    }

    /// Puts the old contents back after a commit.
    pub(super) fn undo(&self) -> Result<(), Failure> {
        self.write(&self.before).map_err(cannot("restore", &self.path))?;
        self.commit()
    }
}

impl Drop for Edit {
    fn drop(&mut self) {
        // The next command removes a file that stays.
        let _ = self.discard();
    }
}
