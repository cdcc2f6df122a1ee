//! Computes the room in a store, for the status and for heartbeats. Writers choose a server by its room.
//!
//! Holds: all space reported as free can be written. So the room may be less than the sum of the free bytes:
//! a block cannot be split between directories, and each of its copies needs a different directory.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::format::file_len;
use super::index::DirectorySet;
use super::{BlockStore, DirectoryState, DirectoryUsage};
use crate::runtime::disk::DiskSpace;
use crate::types::{BLOCK_LEN_MAX, Capacity, Storage, fitting};
use crate::wire::status::Disks;

/// What rewrites that free space may borrow from the reserve of a filesystem: eight full blocks.
const LOAN_MAX: u64 = 32 << 20;
/// A filesystem of this size has a reserve to borrow from, whatever the configuration says.
const RESERVING_MIN: u64 = 512 << 20;

/// The bytes of a filesystem that writers cannot take.
pub(super) fn reserve(configured: u64, space: DiskSpace) -> u64 {
    if space.total < RESERVING_MIN { configured } else { configured.max(LOAN_MAX) }
}

/// The rest of the reserve stays free for other programs, and for the store's own files.
pub(super) fn loan_max(reserve: u64) -> u64 {
    LOAN_MAX.min(reserve / 2)
}

/// A filesystem that holds directories of the store.
#[derive(Clone, Copy, Debug, Default)]
struct Filesystem {
    total: u64,
    free: u64,
    /// The number of the store's directories on this filesystem.
    count: u64,
}

/// Tracks the bytes that were written since the watchdog of a directory last measured the free space. They
/// have to be subtracted from that measurement to estimate how much is free now.
#[derive(Debug, Default)]
pub(super) struct Taken {
    /// The number of the watchdog's newest measurement that was passed to [`Taken::note`].
    number: Option<u64>,
    /// Total bytes of the writes that are known to have ended before the watchdog's newest measurement.
    before: u64,
    /// Total bytes of the writes that had ended at the last call of [`Taken::note`].
    last: u64,
}

impl Taken {
    /// Records the `number` of the watchdog's newest measurement, and `ended`, the total size of all writes
    /// that have ended by now.
    ///
    /// A new `number` means that the watchdog has measured at some time between the previous call and this
    /// one. So only the writes that had ended by the previous call are sure to be in that measurement.
    pub(super) fn note(&mut self, number: u64, ended: u64) {
        if self.number != Some(number) {
            self.number = Some(number);
            self.before = self.last;
        }
        self.last = ended;
    }

    /// Returns how many written bytes may be missing from the watchdog's newest measurement of the free
    /// space. `given` is the total size of all writes that were begun in the directory.
    pub(super) const fn since_look(&self, given: u64) -> u64 {
        given.saturating_sub(self.before)
    }
}

/// Room for blocks of full length, in bytes. Each item of `filesystems` is a pair: the free bytes of a
/// filesystem, and the number of the store's directories on it.
fn room(filesystems: impl Iterator<Item = (u64, u64)>, copies: u64) -> u64 {
    let file_len = file_len(BLOCK_LEN_MAX as usize);
    let places: Vec<Storage> =
        filesystems.map(|(room, count)| Storage { room: room / file_len, each_max: count }).collect();
    fitting(&places, copies).saturating_mul(BLOCK_LEN_MAX.into())
}

/// The size that a store reports if it keeps one copy of each block on a filesystem with this `space`.
#[must_use]
pub fn size_on(space: DiskSpace, reserve_bytes: u64) -> u64 {
    room(std::iter::once((space.total.saturating_sub(reserve(reserve_bytes, space)), 1)), 1)
}

impl BlockStore {
    /// The total and the free space of the store, in bytes. Both count only room for whole blocks with all
    /// their copies. A directory that takes no writes counts in neither, because no removal gives it room.
    #[must_use]
    pub fn capacity(&self) -> Capacity {
        let mut filesystems: BTreeMap<u64, Filesystem> = BTreeMap::new();
        // Bytes stored in leaving directories. They have to move into the other directories, so they are
        // subtracted from the free space below.
        let mut promised = 0;
        for (index, directory) in self.directories.iter().enumerate() {
            if self.is_leaving(index) {
                promised += self.held_in(index).1;
                continue;
            }
            let Ok((space, room)) = directory.space() else { continue };
            if directory.takes_writes() && !directory.refuses() {
                let of = filesystems.entry(space.device).or_default();
                of.total =
                    of.total.max(space.total.saturating_sub(reserve(self.config.reserve_bytes, space)));
                of.free = of.free.max(room);
                of.count += 1;
            }
        }
        let copies = u64::from(self.config.mode.copy_count());
        let block_count = self.index.lock().len();
        // A store that has reached `block_count_max` reports no free space, because writers choose a server
        // by its free space. It reports no size either, so that the trash does not take its disks for full.
        let is_crowded = self.is_crowded(block_count);
        let free = room(filesystems.values().map(|of| (of.free, of.count)), copies);
        Capacity {
            total: if is_crowded {
                0
            } else {
                room(filesystems.values().map(|of| (of.total, of.count)), copies)
            },
            free: if is_crowded {
                0
            } else {
                free.saturating_sub((promised / copies).next_multiple_of(BLOCK_LEN_MAX.into()))
            },
            block_count: block_count as u64,
        }
    }

    /// The directories outside `except` that take a block of `len` bytes if it borrows from their reserve,
    /// the roomiest first.
    pub(super) fn lenders(&self, len: u32, except: DirectorySet) -> Vec<usize> {
        let usable = self.directories.iter().enumerate().filter(|(index, directory)| {
            except & 1 << index == 0 && directory.takes_writes() && !self.is_leaving(*index)
        });
        // An error has taken the directory out of use.
        let rooms = usable.filter_map(|(index, directory)| Some((directory.room_with_loan().ok()?, index)));
        let mut rooms = Vec::from_iter(rooms.filter(|(room, _)| *room >= file_len(len as usize)));
        rooms.sort_unstable();
        rooms.into_iter().rev().map(|(_, index)| index).collect()
    }

    /// The filesystems that take blocks, with their sizes. Their names are equal for all servers of a
    /// machine, and differ between machines.
    pub(crate) fn disks(&self) -> Disks {
        let boot = self.disk.boot_id();
        let used = self.directories.iter().enumerate().filter(|(index, directory)| {
            self.disk.is_the_systems()
                && !boot.is_empty()
                && directory.takes_writes()
                && !self.is_leaving(*index)
        });
        let named = used.filter_map(|(_, directory)| directory.space().ok()).map(|(space, _)| {
            (format!("{:016x}", xxh3_64_with_seed(boot.as_bytes(), space.device)), space.total)
        });
        Disks { disks: named.collect(), lacking_copies_count: self.lacking_copies_count() }
    }

    /// The state and space of each directory; missing ones come last.
    #[must_use]
    pub fn usage(&self) -> Vec<DirectoryUsage> {
        let missing = |path: String, reason| DirectoryUsage {
            path,
            state: DirectoryState::Missing,
            error: reason,
            total: 0,
            free: 0,
            block_count: 0,
            block_bytes: 0,
        };
        let mut here = Vec::new();
        let mut away = Vec::new();
        for (index, directory) in self.directories.iter().enumerate().filter(|(_, d)| !d.is_removed()) {
            let path = directory.path.display().to_string();
            let (state, error) = directory.state();
            if state == DirectoryState::Missing {
                away.push(missing(path, error));
                continue;
            }
            let (block_count, block_bytes) = self.index.lock().usage(index);
            let (total, free) = directory.space().map_or((0, 0), |(space, room)| (space.total, room));
            here.push(DirectoryUsage { path, state, error, total, free, block_count, block_bytes });
        }
        here.extend(away);
        here.extend(self.missing.lock().iter().map(|m| missing(m.path.clone(), Some(m.reason.clone()))));
        here
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_of_free_space_includes_all_earlier_writes() {
        let mut taken = Taken::default();
        taken.note(5, 100);
        assert_eq!(taken.since_look(150), 150, "the time of the first measurement is unknown");
        taken.note(5, 200);
        taken.note(6, 300);
        assert_eq!(taken.since_look(350), 150, "measurement 6 includes the first 200 bytes");
    }

    /// Only room for whole blocks counts: two directories with room for half a block each can take none.
    #[test]
    fn only_room_for_whole_blocks_counts() {
        let len = u64::from(BLOCK_LEN_MAX);
        let of = |rooms: &[(u64, u64)], copies| room(rooms.iter().copied(), copies) / len;
        assert_eq!(of(&[(len * 3 / 4, 1), (len * 3 / 4, 1)], 1), 0);
        assert_eq!(of(&[(len * 10, 1), (len * 3 / 4, 1)], 1), 9, "the header of each block takes room too");
        assert_eq!(of(&[(len * 101, 1), (len * 11, 1)], 2), 10, "a second copy has to lie elsewhere");
        assert_eq!(of(&[(len * 101, 2)], 2), 50, "two directories of one disk share its room");
        assert_eq!(of(&[(0, 0)], 1), 0);
    }
}
