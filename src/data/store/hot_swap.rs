//! Adds, renews and removes directories while the store runs.
//!
//! `data/directories` passes an operator's orders on. Each method returns false if nothing was left to do.
//! Holds: all checks come before the first change; an interrupted order can be repeated; no block's file is
//! deleted, so a directory that was given up can be added again with its blocks.
//! Not here: moving blocks (`disk_balancer`), and the configuration file (`cli/disk`).

use std::io;
use std::path::{Path, PathBuf};

use super::directory::Directory;
use super::disk_balancer::MARKER;
use super::identity::{self, IdentityRecord, Member};
use super::index::POSITION_COUNT;
use super::open::{self, FoundDirectory, refuse};
use super::{BlockStore, Disk, RealDisk, StoreError};
use crate::runtime;
use crate::types::NodeId;

/// The server to which `path` belongs, if that is a readable data directory.
#[must_use]
pub fn directory_owner(path: &Path) -> Option<NodeId> {
    identity::read(&RealDisk, path).ok()?.map(|record| record.node)
}

/// True if `path` is a data directory whose last name is the one with which it joined its server.
#[must_use]
pub fn has_first_name(path: &Path) -> bool {
    let Ok(Some(record)) = identity::read(&RealDisk, path) else { return false };
    let own = record.members.iter().find(|member| member.directory == record.directory);
    own.is_some_and(|own| Path::new(&own.path).file_name() == path.file_name())
}

/// True if `path` is a data directory that the server `node` has drained, or still drains.
#[must_use]
pub fn is_drained_directory(path: &Path, node: NodeId) -> bool {
    directory_owner(path) == Some(node) && RealDisk.open(&path.join(MARKER)).is_ok()
}

impl BlockStore {
    fn present(&self) -> impl Iterator<Item = (usize, &Directory)> {
        self.directories.iter().enumerate().filter(|(_, directory)| !directory.is_removed())
    }

    /// The paths of the directories, as the configuration has them.
    pub(crate) fn configured(&self) -> Vec<PathBuf> {
        self.present().map(|(_, directory)| directory.configured.clone()).collect()
    }

    /// True if the store has or misses a directory at `path`.
    pub(crate) fn knows(&self, path: &Path) -> bool {
        self.directory_at(path).is_ok() || self.missing.lock().iter().any(|m| Path::new(&m.path) == path)
    }

    /// True if the directory at `path` can be drained: its blocks are known, and its disk is there.
    pub(crate) fn is_readable(&self, path: &Path) -> bool {
        self.directory_at(path).is_ok_and(|index| {
            let own = self.id_at(index);
            let found = open::look_at(&self.directories[index]);
            self.is_listed(index)
                && matches!(found, Ok(FoundDirectory::Known(there)) if Some(there.directory) == own)
        })
    }

    pub(super) fn id_at(&self, index: usize) -> Option<u128> {
        self.records.lock()[index].as_ref().map(|record| record.directory)
    }

    /// Puts the directory at `path` into use: an empty one, or one of this server with its blocks. With
    /// `renews`, an empty one takes the place of a directory that was at this path.
    pub(crate) fn add_directory(&self, path: &Path, renews: bool) -> Result<bool, StoreError> {
        let _swapping = self.swapping.lock();
        let new =
            open::directory(&self.disk, &self.config, path, open::io_pool(&*self.disk, &self.config, path));
        let old = self.directory_at(path).or_else(|_| self.directory_at(&new.path)).ok();
        let is_known = self.knows(path) || self.knows(&new.path);
        if renews && !is_known {
            return Err(refuse(path, "is not a directory of this server"));
        }
        let exists = match open::look_at(&new)? {
            FoundDirectory::Failed(reason) => return Err(refuse(path, reason)),
            FoundDirectory::Known(record) => return self.add_known(new, old, &record, renews),
            FoundDirectory::New { exists } => exists,
        };
        let lost = self.lost_at(&new, old, None);
        if !renews && !lost.is_empty() {
            let problem = "had a disk of this server, and is empty now; mount that disk, or give its blocks \
                           up with `pohmelfs disk replace`";
            return Err(refuse(path, problem));
        }
        self.check_position(&new, old)?;
        open::may_make(&new, exists, true)?;
        let directory = runtime::random_u128();
        let members = vec![Member { directory, path: new.path.display().to_string() }];
        let cluster = self.cluster();
        let formerly = self.formerly();
        let record =
            IdentityRecord { cluster, node: self.node, directory, members, formerly, has_journal: false };
        // Keep the old directory from taking the new disk for its own.
        let attending = old.map(|old| self.directories[old].attending.lock());
        if let Some(old) = old.map(|old| &self.directories[old]) {
            old.condemn("identify", &io::Error::other("its path is empty now"));
            self.busy.await_running();
            old.let_go(self.config.watchdog.as_deref());
        }
        open::format(&new, exists, &record)?;
        // The new record comes before the old one goes, because it may be the only one to name the cluster.
        let index = self.append(new, Some(record));
        if let Some(old) = old {
            self.detach(old);
        }
        drop(attending);
        self.forget(&lost)?;
        self.put_into_use(index).map(|_| true)
    }

    /// As [`BlockStore::add_directory`], if `new` has the identity `record`.
    fn add_known(
        &self,
        new: Directory,
        old: Option<usize>,
        record: &IdentityRecord,
        renews: bool,
    ) -> Result<bool, StoreError> {
        self.check_record(old, &new.path, record)?;
        let lost = if renews { self.lost_at(&new, old, Some(record.directory)) } else { Vec::new() };
        let index = match old {
            Some(old) => old,
            None => {
                self.check_position(&new, None)?;
                open::lock(&new)?.map_err(|reason| refuse(&new.path, reason))?;
                self.append(new, None)
            }
        };
        let has_changed = self.put_into_use(index).inspect_err(|_| {
            if old.is_none() {
                let _attending = self.directories[index].attending.lock();
                self.detach(index);
            }
        })?;
        self.forget(&lost)?;
        Ok(has_changed || !lost.is_empty())
    }

    fn check_position(&self, new: &Directory, old: Option<usize>) -> Result<(), StoreError> {
        let mut others =
            self.present().filter(|(index, _)| Some(*index) != old).map(|(_, other)| &other.path);
        if let Some(other) = others.find(|other| other.starts_with(&new.path) || new.path.starts_with(other))
        {
            return Err(refuse(&new.path, format!("overlaps the data directory {}", other.display())));
        }
        if self.directories.len() == POSITION_COUNT {
            let problem =
                format!("this server has had {POSITION_COUNT} directories since its start; restart it first");
            return Err(refuse(&new.path, problem));
        }
        Ok(())
    }

    fn append(&self, new: Directory, record: Option<IdentityRecord>) -> usize {
        let _changing = self.changing.lock();
        self.records.lock().push(record);
        self.directories.push(new)
    }

    /// Makes a directory take blocks, and has the other directories list it.
    fn put_into_use(&self, index: usize) -> Result<bool, StoreError> {
        let directory = &self.directories[index];
        let _attending = directory.attending.lock();
        let was_in_use = directory.takes_writes() && !self.is_leaving(index);
        if !directory.takes_writes() {
            self.reattach(index).map_err(|reason| {
                directory.stay_away(&reason);
                refuse(&directory.path, reason)
            })?;
        }
        self.set_leaving(index, false)?;
        self.set_member(index, true).map(|()| !was_in_use)
    }

    /// The ids of the directories that were at the path of `at`, or at the position `index`. Leaves out
    /// `kept`, and those that are at another position now.
    fn lost_at(&self, at: &Directory, index: Option<usize>, kept: Option<u128>) -> Vec<u128> {
        let records = self.records.lock().clone();
        let members = records.iter().flatten().flat_map(|record| &record.members);
        let here =
            members.filter(|m| [&at.path, &at.configured].iter().any(|path| **path == Path::new(&m.path)));
        let absent =
            here.map(|m| m.directory).filter(|id| records.iter().flatten().all(|r| r.directory != *id));
        absent.chain(index.and_then(|index| self.id_at(index))).filter(|id| Some(*id) != kept).collect()
    }

    /// Stops using the directory at `path`. It must be retired, unless `gives_up`.
    pub(crate) fn remove_directory(&self, path: &Path, gives_up: bool) -> Result<bool, StoreError> {
        let _swapping = self.swapping.lock();
        let Ok(index) = self.directory_at(path) else {
            let missing = self.missing.lock().clone();
            let lost =
                Vec::from_iter(missing.iter().filter(|m| Path::new(&m.path) == path).map(|m| m.directory));
            if !lost.is_empty() && !gives_up {
                return Err(refuse(path, "is missing, and was not drained"));
            }
            return self.forget(&lost).map(|()| !lost.is_empty());
        };
        let directory = &self.directories[index];
        let _attending = directory.attending.lock();
        let _ordering = self.ordering.lock();
        if !gives_up && !self.is_retired(index) {
            return Err(refuse(path, "is not drained yet"));
        }
        let left_count = self.present().filter(|(other, _)| *other != index && self.stays(*other)).count();
        let copies = self.config.mode.copy_count();
        if left_count < copies.into() {
            let problem = format!(
                "{left_count} working directories would be left, and each block needs {copies}; add a disk first"
            );
            return Err(refuse(path, problem));
        }
        self.forget(&self.lost_at(directory, Some(index), None))?;
        self.detach(index);
        Ok(true)
    }

    /// Closes a directory for good, and takes its copies out of the index. The caller holds its `attending`.
    fn detach(&self, index: usize) {
        let directory = &self.directories[index];
        directory.remove();
        // A running put may still enter a copy in this directory.
        self.busy.await_running();
        for block in self.blocks_in(index) {
            let _guard = self.busy.enter(block.id);
            self.index.lock().remove_copy(block.id, index);
        }
        *self.leaving.lock() &= !(1 << index);
        self.successors.lock().retain(|from, to| *from != index && *to != index);
        let _changing = self.changing.lock();
        self.records.lock()[index] = None;
        logs::info!(dir = %directory.path.display(), "data directory is no longer a part of this server");
    }

    /// Takes the directories with the ids `lost` out of the identity files, so that no start misses them.
    fn forget(&self, lost: &[u128]) -> Result<(), StoreError> {
        self.change_records(|record, _| {
            let mut changed = record.clone();
            changed.members.retain(|member| !lost.contains(&member.directory));
            Ok((changed != *record && !lost.contains(&record.directory)).then_some(changed))
        })?;
        self.missing.lock().retain(|member| !lost.contains(&member.directory));
        self.forgotten.lock().extend(lost);
        Ok(())
    }
}
