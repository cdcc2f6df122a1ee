//! Moves copies of blocks between the directories of a store: to empty a directory, or to fill all
//! directories evenly.
//!
//! ```text
//! in use --drain--> leaving (marker file, no new copies) --empty--> retired (no identity file lists it)
//! ```
//!
//! `data/disk_balancer` calls this module block by block. Holds: a copy is deleted only after its replacement
//! is durable and was read back; a crash leaves at worst a surplus copy.
//! Not here: how fast the copies move.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use indicatif::HumanBytes;

use super::directory::{BLOCK_PATIENCE, Directory};
use super::identity::Member;
use super::index::{DirectorySet, IndexedBlock};
use super::{BlockStore, CopyFault, StoreError, Way};
use crate::runtime::Failures;
use crate::types::{BLOCK_LEN_MAX, BlockId, Storage, fitting};

/// The file that marks a directory as leaving or retired. If the operator named a replacement (another
/// directory that gets the blocks), the file holds the path of the replacement. Otherwise the file is empty.
pub(super) const MARKER: &str = "pohmelfs-data.drain";
/// Maximum length of a marker file: the longest path that Linux takes.
const MARKER_LEN_MAX: usize = 4096;
/// Copies move from a fuller directory to an emptier one if their fullness differs by more than
/// `1 / GAP_PARTS` (4 percentage points). The rebalance between servers uses the same threshold.
const GAP_PARTS: u128 = 25;
/// Maximum number of bytes that one plan moves before the free space is measured again.
const STEP_MAX: u64 = 1 << 30;

static SUCCESSOR_FAILURES: Failures = Failures::new();

/// A plan to move copies of blocks out of one directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskMove {
    /// The directory that the copies leave.
    pub from: usize,
    /// The directory that gets the copies. None: any directory, because `from` is being drained.
    pub to: Option<usize>,
    /// Maximum number of bytes to move.
    pub len: u64,
}

impl BlockStore {
    /// The index of the directory at `path`. `path` may be written as in the configuration, or as the status
    /// shows it, with symlinks resolved.
    ///
    /// # Errors
    /// If the store has no such directory.
    pub fn directory_at(&self, path: &Path) -> Result<usize, StoreError> {
        let is_it = |d: &Directory| !d.is_removed() && (d.path == path || d.configured == path);
        self.directories.iter().position(is_it).ok_or_else(|| {
            let present = self.directories.iter().filter(|d| !d.is_removed());
            let all: Vec<_> = present.map(|d| d.path.display().to_string()).collect();
            StoreError::Directory { dir: path.into(), problem: format!("is not among {}", all.join(", ")) }
        })
    }

    /// True if the directory is being drained, or is retired.
    #[must_use]
    pub fn is_leaving(&self, index: usize) -> bool {
        *self.leaving.lock() & 1 << index != 0
    }

    /// The number of copies in a directory, and their bytes.
    #[must_use]
    pub fn held_in(&self, index: usize) -> (u64, u64) {
        self.index.lock().usage(index)
    }

    pub(super) fn note_listed(&self, index: usize) {
        *self.listed.lock() |= 1 << index;
    }

    pub(super) fn is_listed(&self, index: usize) -> bool {
        *self.listed.lock() & 1 << index != 0
    }

    fn is_drained(&self, index: usize) -> bool {
        self.is_leaving(index) && self.is_listed(index) && self.held_in(index).0 == 0
    }

    /// True if the directory is drained, and the identity files of the working directories no longer list it.
    /// The server can then start without this directory.
    #[must_use]
    pub fn is_retired(&self, index: usize) -> bool {
        let records = self.records.lock().clone();
        let Some(own) = &records[index] else { return false };
        let others =
            records.iter().zip(self.directories.iter()).filter(|(_, directory)| directory.takes_writes());
        let mut named = others.filter_map(|(record, _)| record.as_ref()).flat_map(|record| &record.members);
        self.is_drained(index) && named.all(|m| m.directory != own.directory)
    }

    /// Begins the drain of a directory, or calls it off. If the directory takes writes, the change is written
    /// to its marker file, and survives a restart.
    ///
    /// # Errors
    /// If directory `index` is missing, if the other directories cannot hold its blocks, or if a disk fails.
    pub fn set_leaving(&self, index: usize, leaves: bool) -> Result<(), StoreError> {
        let _ordering = self.ordering.lock();
        if leaves == self.is_leaving(index) { Ok(()) } else { self.order(index, leaves, None) }
    }

    /// Drains directory `index` into its replacement, directory `successor`. If the replacement already has a
    /// copy of some block, or cannot take that block, the block goes to a third directory.
    ///
    /// # Errors
    /// As for [`Self::set_leaving`], and also if the replacement takes no blocks.
    pub fn replace(&self, index: usize, successor: usize) -> Result<(), StoreError> {
        let _ordering = self.ordering.lock();
        if successor == index || !self.stays(successor) {
            return Err(StoreError::Directory {
                dir: self.directories[successor].path.clone(),
                problem:
                    "cannot take the blocks: name another directory, which works and is not being drained"
                        .into(),
            });
        }
        if self.successor(index) == Some(successor) {
            Ok(())
        } else {
            self.order(index, true, Some(successor))
        }
    }

    fn order(&self, index: usize, leaves: bool, successor: Option<usize>) -> Result<(), StoreError> {
        let directory = &self.directories[index];
        if leaves {
            let refuse = |why| StoreError::Directory {
                dir: directory.path.clone(),
                problem: format!("cannot be drained: {why}"),
            };
            self.may_leave(index).map_err(refuse)?;
        } else {
            self.set_member(index, true)?;
        }
        if directory.takes_writes() || !leaves {
            let failed = |source| StoreError::Io {
                what: "write the drain marker in",
                path: directory.path.clone(),
                source,
            };
            write_marker(directory, leaves.then(|| self.marker(successor))).map_err(failed)?;
        }
        match successor {
            Some(successor) => self.successors.lock().insert(index, successor),
            None => self.successors.lock().remove(&index),
        };
        if leaves != self.is_leaving(index) {
            *self.leaving.lock() ^= 1 << index;
        }
        let drain = if leaves { "begins" } else { "is called off" };
        logs::info!(dir = %directory.path.display(), "the drain of a data directory {drain}");
        Ok(())
    }

    fn may_leave(&self, index: usize) -> Result<(), String> {
        if !self.is_listed(index) {
            return Err(
                "the directory cannot be read. Mount it; or, if it is lost, run `pohmelfs disk remove` with \
                 --lost on its host"
                    .into(),
            );
        }
        let mut filesystems = BTreeMap::<u64, Storage>::new();
        let len = self.index.lock().block_bytes();
        for (other, directory) in self.directories.iter().enumerate() {
            let held = if directory.is_trusted() { self.held_in(other).1 } else { 0 };
            if let Ok((space, room)) = directory.space() {
                let place = filesystems.entry(space.device).or_insert(Storage { room, each_max: 0 });
                place.room += held;
                place.each_max += u64::from(other != index && self.stays(other));
            }
        }
        let places = Vec::from_iter(filesystems.into_values());
        let copies = u64::from(self.config.mode.copy_count());
        let count = places.iter().map(|place| place.each_max).sum::<u64>();
        let room = fitting(&places, copies);
        let why = if count < copies {
            format!("{count} working directories would be left, and each block needs {copies}")
        } else if len > room {
            let [len, room] = [len, room].map(HumanBytes);
            format!("the server's blocks take {len}, but its other directories have room for only {room}")
        } else {
            return Ok(());
        };
        Err(why + ". Add a directory, or drain the whole server")
    }

    pub(super) fn stays(&self, index: usize) -> bool {
        self.directories[index].takes_writes() && !self.is_leaving(index)
    }

    fn successor(&self, index: usize) -> Option<usize> {
        self.successors.lock().get(&index).copied()
    }

    fn marker(&self, successor: Option<usize>) -> Vec<u8> {
        successor.map_or_else(Vec::new, |index| self.directories[index].path.as_os_str().as_bytes().into())
    }

    /// Called when a directory is put into use. If the directory has a marker file, notes that the directory
    /// is leaving.
    ///
    /// If the store already knows that the directory is leaving, writes the marker instead of reading it. The
    /// reason: a drain that began while the directory took no writes has left no marker.
    pub(super) fn read_marker(&self, index: usize) -> io::Result<()> {
        if self.is_leaving(index) {
            return write_marker(&self.directories[index], Some(self.marker(self.successor(index))));
        }
        let marker = self.directories[index].call(BLOCK_PATIENCE, |disk, path| {
            let is_there = disk.list(path)?.iter().any(|entry| entry.name == MARKER);
            // If the marker cannot be read, treat it as empty, so that the drain of a dying disk goes on.
            // Only the path of the replacement directory is lost.
            let read = || disk.open(&path.join(MARKER)).and_then(|file| file.read_at(0, MARKER_LEN_MAX));
            Ok::<_, io::Error>(is_there.then(|| read().unwrap_or_default()))
        });
        if let Some(marker) = marker.map_err(|_| io::ErrorKind::TimedOut)?? {
            // The marker may name a replacement directory, which gets the blocks. If the replacement is no
            // longer configured, the drain goes on, and the blocks go to any directory.
            let successor = self.directory_at(Path::new(OsStr::from_bytes(&marker))).ok();
            self.successors.lock().extend(successor.map(|successor| (index, successor)));
            *self.leaving.lock() |= 1 << index;
        }
        Ok(())
    }

    /// Retires a leaving directory if it is empty: removes it from the list of the store's directories, which
    /// each identity file contains.
    ///
    /// # Errors
    /// If none of these files could be written.
    pub fn retire(&self, index: usize) -> Result<(), StoreError> {
        let _ordering = self.ordering.lock();
        // Waits for running puts, because a put may have chosen the leaving directory before the drain began.
        self.busy.await_running();
        if self.is_drained(index) { self.set_member(index, false) } else { Ok(()) }
    }

    pub(super) fn set_member(&self, index: usize, is_member: bool) -> Result<(), StoreError> {
        let directory = self.records.lock()[index].as_ref().ok_or(StoreError::NoDirectory)?.directory;
        let member = Member { directory, path: self.directories[index].path.display().to_string() };
        self.change_records(|record, _| {
            let mut changed = record.clone();
            changed.members.retain(|other| other.directory != directory);
            changed.members.extend(is_member.then(|| member.clone()));
            Ok((changed.members.len() != record.members.len()).then_some(changed))
        })
    }

    /// The moves that are due now. During a drain, there is one for each leaving directory, to empty it.
    /// Otherwise the moves lead from fuller directories to emptier ones, the fullest source first.
    ///
    /// With local copies, a plan may find nothing to move: its target may already have a copy of every block
    /// in its source.
    #[must_use]
    pub fn plan_moves(&self) -> Vec<DiskMove> {
        let leaving =
            (0..self.directories.len()).filter(|index| self.is_leaving(*index) && !self.is_retired(*index));
        let drains: Vec<DiskMove> = leaving.map(|from| DiskMove { from, to: None, len: u64::MAX }).collect();
        if drains.is_empty() && self.directories.len() > 1 { self.evenings() } else { drains }
    }

    fn evenings(&self) -> Vec<DiskMove> {
        const FULL: u128 = 1 << 32;
        let look = |index: usize| {
            let (space, room) = self.directories[index].space().ok()?;
            let total = u128::from(space.total.saturating_sub(self.config.reserve_bytes));
            Some(((total.saturating_sub(room.into()) * FULL).checked_div(total)?, total, space.device, index))
        };
        let mut all: Vec<_> =
            (0..self.directories.len()).filter(|index| self.stays(*index)).filter_map(look).collect();
        all.sort_unstable();
        let mut plans = Vec::new();
        for &(most, from_total, from_device, from) in all.iter().rev() {
            for &(least, to_total, device, to) in all.iter().take_while(|to| to.0 + FULL / GAP_PARTS < most) {
                // Move half of the difference in fullness, so that the target never becomes fuller than the
                // source. For example, if the disks are 60 % and 40 % full, move 10 % of the size of the
                // smaller disk.
                let len =
                    u64::try_from((most - least) * from_total.min(to_total) / FULL / 2).unwrap_or(STEP_MAX);
                if device != from_device && len >= BLOCK_LEN_MAX.into() && self.held_in(from).0 > 0 {
                    plans.push(DiskMove { from, to: Some(to), len: len.min(STEP_MAX) });
                }
            }
        }
        plans
    }

    /// True if `plan` applies to a copy of this block.
    #[must_use]
    pub fn is_to_move(&self, id: BlockId, plan: DiskMove) -> bool {
        let copies = self.index.lock().get(id).map_or(0, |entry| entry.copies);
        let has_target =
            plan.to.map_or(self.is_leaving(plan.from), |to| copies & 1 << to == 0 && self.stays(to));
        copies & 1 << plan.from != 0 && has_target
    }

    /// Moves the copy of a block, if `plan` applies to it. The old copy stays while local copies are missing.
    ///
    /// # Errors
    /// - If no copy is good, or if no directory takes the new copy. The old copy then stays.
    /// - If the file of the old copy cannot be deleted after the move.
    pub fn move_copy(&self, id: BlockId, plan: DiskMove) -> Result<(), StoreError> {
        let _guard = self.busy.enter(id);
        if !self.is_to_move(id, plan) {
            return Ok(());
        }
        let entry = || self.index.lock().get(id).ok_or(StoreError::NotFound(id));
        let from: DirectorySet = 1 << plan.from;
        let wanted = usize::from(self.config.mode.copy_count());
        // If the block has or needs other copies, make sure that they are good before deleting this one.
        // `repair_locked` reads all copies, and writes those that are bad or missing. It does not read back
        // what it wrote, so after a write, call it a second time. If that call has to write too, give up.
        let had_to_write = || Ok::<_, StoreError>(self.repair_locked(id, entry()?)?.mended_count > 0);
        if (wanted > 1 || entry()?.copies != from) && had_to_write()? && had_to_write()? {
            return Err(StoreError::BlockCorrupt { block: id, fault: CopyFault::Io });
        }
        // The repair may have put a missing local copy on the target, or have dropped this copy as a surplus.
        if !self.is_to_move(id, plan) {
            return Ok(());
        }
        let mut entry = entry()?;
        let others = self.holders(entry.copies & !entry.bad & !from).filter(|(index, _)| self.stays(*index));
        let other_count = others.count();
        if other_count < wanted {
            let copy_to =
                |to: Option<usize>| self.copy(id, entry, entry.copies | to.map_or(0, |to| !(1 << to)));
            let successor = self.successor(plan.from).filter(|to| entry.copies & 1 << to == 0);
            entry.copies |= match successor {
                Some(to) if plan.to.is_none() => copy_to(Some(to)).or_else(|error| {
                    if let Some(failures) = SUCCESSOR_FAILURES.failed(&error) {
                        logs::warn!(%error, failures,
                            "the replacement directory cannot take a block; using another directory");
                    }
                    copy_to(None)
                })?,
                _ => copy_to(plan.to)?,
            };
        }
        if other_count + 1 < wanted {
            // Even with the new copy, the block needs the old one.
            self.index.lock().set(id, entry);
            return Ok(());
        }
        self.index
            .lock()
            .set(id, IndexedBlock { copies: entry.copies & !from, bad: entry.bad & !from, ..entry });
        let directory = &self.directories[plan.from];
        let failed =
            |source| StoreError::Io { what: "delete a block in", path: directory.path.clone(), source };
        directory
            .unlink(&entry.block(id))
            .or_else(|error| if directory.is_trusted() { Err(failed(error)) } else { Ok(()) })
    }

    /// Writes one more copy to a directory outside `except`, reads the copy back, and returns where it is.
    fn copy(
        &self,
        id: BlockId,
        entry: IndexedBlock,
        except: DirectorySet,
    ) -> Result<DirectorySet, StoreError> {
        let block = entry.block(id);
        let read =
            |set| self.holders(set).find_map(|(_, copy)| copy.read(&block, 0, block.len, Way::Direct).ok());
        let unreadable = StoreError::BlockCorrupt { block: id, fault: CopyFault::Io };
        let Some((head, data)) = read(entry.copies) else {
            // No copy can be read. `repair_locked` marks the block as damaged, so that it is fetched from
            // another server.
            return self.repair_locked(id, entry).and(Err(unreadable));
        };
        let added = self.write_copies(&head, &data, 1, except)?;
        if let Some((_, target)) = self.holders(added).find(|_| read(added).is_none()) {
            let source = target.unlink(&block).err().unwrap_or_else(|| io::ErrorKind::InvalidData.into());
            return Err(StoreError::Io {
                what: "read back a new copy in",
                path: target.path.clone(),
                source,
            });
        }
        Ok(added)
    }
}

/// Writes the marker file with `content`. If `content` is `None`, removes the file.
fn write_marker(directory: &Directory, content: Option<Vec<u8>>) -> io::Result<()> {
    let written = directory.call(BLOCK_PATIENCE, move |disk, path| {
        let marker = path.join(MARKER);
        if let Some(content) = content {
            let mut file = disk.create(&marker)?;
            // The content is the path of the replacement directory, which should get the blocks. If the disk
            // is full, this write fails and the marker stays empty. In that case the drain still goes on
            // after a restart, but the blocks then go to any directory.
            if let Err(error) = file.write(&[&content]) {
                logs::warn!(dir = %path.display(), %error, "cannot save the path of the replacement directory");
            }
            file.sync()?;
        } else if let Err(error) = disk.unlink(&marker)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error);
        }
        disk.sync_dir(path)
    });
    written.map_err(|_| io::ErrorKind::TimedOut)?
}
