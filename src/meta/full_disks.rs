//! Decides whether the disks of the metadata servers are too full for updates that take room.
//!
//! Even the removal of a file needs a log entry on a majority. So each server has a reserve, and the
//! namespace stops growing when no majority has more than its reserve free. The threshold has hysteresis.
//! Not here: asking the servers (`peer_health`), the size of a reserve (`state/snapshots`), and refusing the
//! update (`service/updates`).

use std::collections::BTreeSet;

use crate::types::NodeId;
use crate::wire::message::DiskRoom;

/// A disk with this much free space beyond its reserve cannot fill up within a few seconds: all servers of a
/// machine together write some 30 MB/s.
const PLENTY: u64 = 256 << 20;
/// Bytes of a metadata server's disk that one more file takes: database, log and snapshots.
const FILE_LEN: u64 = 2 << 10;

/// The disks of the voters that report them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct VoterDisks {
    /// Number of all voters.
    pub(super) voters: usize,
    /// Number of voters that do not answer: they write nothing, however much room they have.
    pub(super) silent: usize,
    pub(super) told: Vec<(NodeId, DiskRoom)>,
}

impl VoterDisks {
    /// The sum of the reserves of `node` and of all servers that share its disk. `room` describes that disk.
    fn reserve(&self, node: NodeId, room: &DiskRoom) -> u64 {
        let shares =
            |(other, r): &&(NodeId, DiskRoom)| *other == node || (r.disk != 0 && r.disk == room.disk);
        self.told.iter().filter(shares).map(|(_, r)| r.reserve).sum()
    }

    /// Each voter with the free bytes of its disk, and the reserve for all servers that share this disk.
    pub(super) fn rooms(&self) -> impl Iterator<Item = (NodeId, u64, u64)> {
        self.told.iter().map(|(node, room)| (*node, room.free, self.reserve(*node, room)))
    }

    /// True if some disks are full, and the voters that can still write are no majority. No entry could be
    /// committed then, not even one that removes a file. `before` is true if the disks were full at the last
    /// look. A disk then counts as full until a little more than its reserve is free; otherwise the answer
    /// would flip with every file.
    pub(super) fn are_full(&self, before: bool) -> bool {
        let full = self.full(before).count();
        full > 0 && self.voters.saturating_sub(full + self.silent) <= self.voters / 2
    }

    /// The voters whose disks are full. `before` is as for [`Self::are_full`].
    pub(super) fn full(&self, before: bool) -> impl Iterator<Item = NodeId> {
        let more = move |reserve: u64| if before { reserve.saturating_add(reserve / 16) } else { reserve };
        self.rooms().filter(move |(_, free, reserve)| *free < more(*reserve)).map(|(node, ..)| node)
    }

    /// The disks if only the voters `left` answered.
    pub(super) fn among(&self, left: &BTreeSet<NodeId>) -> Self {
        let told = self.told.iter().copied().filter(|(node, _)| left.contains(node)).collect();
        Self { voters: self.voters, silent: self.voters.saturating_sub(left.len()), told }
    }

    /// True if some disk may be full within a few seconds.
    pub(super) fn are_tight(&self) -> bool {
        self.rooms().any(|(_, free, reserve)| free < reserve.saturating_add(PLENTY))
    }

    /// Roughly how many more files can be made: as many as fit on the disks of a majority.
    pub(super) fn files_free(&self) -> Option<u64> {
        let sharing = |room: &DiskRoom| {
            let on_it = self.told.iter().filter(|(_, r)| r.disk != 0 && r.disk == room.disk).count();
            u64::try_from(on_it).unwrap_or(1).max(1)
        };
        let files = |(node, room): &(NodeId, DiskRoom)| {
            room.free.saturating_sub(self.reserve(*node, room)) / FILE_LEN / sharing(room)
        };
        let mut files: Vec<u64> =
            self.told.iter().map(files).chain(std::iter::repeat_n(0, self.silent)).collect();
        files.sort_unstable();
        // A voter that does not report its disk counts as having enough room.
        let majority = self.voters / 2 + 1;
        files.get(self.voters.checked_sub(majority)?).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn disks(rooms: &[(u64, u64, u64)]) -> VoterDisks {
        let told = rooms.iter().zip(1..).map(|((disk, free, reserve), node)| {
            (NodeId(node), DiskRoom { disk: *disk, free: free * MIB, reserve: reserve * MIB })
        });
        VoterDisks { voters: 3, silent: 0, told: told.collect() }
    }

    /// No files are made when most disks are nearly full. Disks of the same size fill up together, so without
    /// this rule all servers would stop at once.
    #[test]
    fn the_disks_count_as_full_when_no_majority_has_room() {
        assert!(!disks(&[]).are_full(false), "nobody has said anything");
        assert!(!disks(&[(1, 50, 100)]).are_full(false), "a majority has room");
        assert!(!disks(&[(1, 50, 100), (2, 500, 100)]).are_full(false), "the third may be older");
        assert!(disks(&[(1, 50, 100), (2, 99, 100), (3, 500, 100)]).are_full(false));
        let again = disks(&[(1, 100, 100), (2, 100, 100), (3, 500, 100)]);
        assert!(!again.are_full(false) && again.are_full(true), "a file more or less does not change it");
        let one_is_down = VoterDisks { silent: 1, ..disks(&[(1, 50, 100), (2, 500, 100)]) };
        assert!(one_is_down.are_full(false), "nothing is committed without the one that is full");
        assert_eq!(one_is_down.files_free(), Some(0));
        assert!(!VoterDisks { silent: 1, ..disks(&[(1, 500, 100), (2, 500, 100)]) }.are_full(false));
        let alone = VoterDisks { voters: 1, ..disks(&[(1, 50, 100)]) };
        assert!(alone.are_full(false));
    }

    #[test]
    fn servers_on_one_disk_share_its_free_space() {
        let shared = disks(&[(7, 250, 100), (7, 250, 100), (7, 250, 100)]);
        assert!(shared.are_full(false));
        assert_eq!(shared.rooms().map(|(_, _, reserve)| reserve / MIB).collect::<Vec<_>>(), [300; 3]);
        assert!(!disks(&[(1, 250, 100), (2, 250, 100), (3, 250, 100)]).are_full(false));
        assert!(!disks(&[(0, 250, 100), (0, 250, 100), (0, 250, 100)]).are_full(false), "it is not known");
    }

    #[test]
    fn the_free_file_count_is_what_fits_on_a_majority_of_disks() {
        let files = |mib: u64| mib * MIB / FILE_LEN;
        assert_eq!(disks(&[(1, 150, 100), (2, 300, 100), (3, 900, 100)]).files_free(), Some(files(200)));
        assert_eq!(disks(&[(1, 150, 100)]).files_free(), None);
        assert_eq!(disks(&[(7, 390, 100), (7, 390, 100), (7, 390, 100)]).files_free(), Some(files(30)));
        assert_eq!(disks(&[(1, 50, 100), (2, 50, 100)]).files_free(), Some(0));
    }
}
