//! Format levels: which commands and records all servers of a cluster can handle.
//!
//! A program knows a range of levels ([`LevelRange::OURS`]). The level that a cluster works at is a record of
//! the namespace, so it changes at the same log index on every voter. Holds: a command above the cluster's
//! level is not proposed (`meta/updates/proposer`); and if a new level changes what an older command does,
//! `apply` checks the cluster's level first. A level below [`Level::SERVED`] has a name only because its logs
//! are replayed, and its files are read.
//!
//! `docs/internals/data-on-disk.md` lists what each level brings.
//! Not here: versions of the protocol, which `wire/hello` agrees on for each connection.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A format level; the first is 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Level(pub u16);

impl Level {
    /// The level of a state that has no record of its level.
    pub const FIRST: Self = Self(1);
    /// From this level on, a cluster may have a label.
    pub const LABELS: Self = Self(2);
    /// From this level on, a session may claim the files that it writes.
    pub const CLAIMS: Self = Self(3);
    /// From this level on, the cluster revokes keys and signs tokens.
    pub const RIGHTS: Self = Self(3);
    /// From this level on, the cluster trusts a client whose kernel has checked the rights of a caller. Also
    /// from this level on, a rename may leave a whiteout.
    pub const CALLERS: Self = Self(3);
    /// From this level on, directories have policies, and files are rewritten.
    pub const POLICIES: Self = Self(3);
    /// From this level on, blocks move between data servers.
    pub const RECOVERY: Self = Self(3);
    /// From this level on, the state has the records that guard against the loss of acknowledged changes.
    pub const SAFEGUARDS: Self = Self(4);
    /// From this level on, the cluster watches over receives and rollbacks, and snapshots share more of the
    /// blocks that a rewrite makes.
    pub const REBUILDS: Self = Self(5);
    /// From this level on, a key that is bound to a directory gets leases and delegations.
    pub const TENANTS: Self = Self(5);
    /// From this level on, a key that is bound to users gets them too.
    pub const USER_TENANTS: Self = Self(6);
    /// From this level on, an object keeps the rights of the file that it replaces or copies, and a directory
    /// that loses its last key keeps its settings.
    pub const OBJECTS_KEEP: Self = Self(5);
    /// From this level on, the trash knows who has removed a name and why, and quotas count links and
    /// extended attributes.
    pub const ACCOUNTS: Self = Self(5);
    /// From this level on, directories can be watched.
    pub const FEED: Self = Self(5);
    /// From this level on, a directory that a watcher, a key or a mount depends on outlives its last object,
    /// and a mount may watch for all users of its key.
    pub const DEPENDENTS: Self = Self(6);
    /// From this level on, data servers and directories have tiers.
    pub const TIERS: Self = Self(6);
    /// From this level on, the copy of a symlink or special file can record its original owner.
    pub const ORIGINALS: Self = Self(6);
    /// From this level on, the value of an extended attribute may be as long as Linux allows.
    pub const LONG_XATTRS: Self = Self(7);
    /// From this level on, a publish may carry a small synchronous write, whose bytes move to a block later.
    pub const INLINE_WRITES: Self = Self(7);
    /// From this level on, a cluster may have two sites. A client that knows it writes to both.
    pub const SITES: Self = Self(7);
    /// Buckets keep versions of their objects, and lock them.
    pub const VERSIONS: Self = Self(7);
    /// From this level on, new versions and audit lines are dated by the leader's wall clock.
    pub const PRESENT_TIME: Self = Self(8);
    /// From this level on, deleted versions pass through the trash, default retentions count calendar years,
    /// access keys may be bound to keep locks, and a bucket with versions can change its owner.
    pub const VERSION_SAFEGUARDS: Self = Self(8);
    /// From this level on, small files may be packed, and the state has the rewriter's pending work.
    pub const PACKS: Self = Self(6);
    /// From this level on, a silent session lapses: its client may take its locks, replies and open files
    /// into its next session. Operators may evict clients.
    pub const LAPSES: Self = Self(6);
    /// From this level on, a lapse grants no lock and closes no file, and the state knows which bytes of an
    /// ended session's claims are unchanged.
    pub const GRACE: Self = Self(7);
    /// From this level on, the feed of changes can name their authors.
    pub const AUDIT: Self = Self(7);
    /// From this level on, audits learn how orders end, and their logs report their progress.
    pub const AUDIT_OUTCOMES: Self = Self(8);
    /// From this level on, a session may claim the locks of a file.
    pub const LOCK_CLAIMS: Self = Self(7);
    /// From this level on, a change of very many extents takes several commands.
    pub const LONG_EDITS: Self = Self(6);
    /// From this level on, the state lists what each session has claimed or taken, and the leader asks
    /// clients about ranges of orphans.
    pub const MANY_CLIENTS: Self = Self(6);
    /// From this level on, the rate of background work follows the disks, unless an operator limits it.
    pub const AUTO_RATE: Self = Self(6);
    /// From this level on, the state has the shared settings, maintenance, and reserved ids.
    pub const MACHINES: Self = Self(6);
    /// From this level on, a restore keeps the two sites of its dump if they fit the new voters.
    pub const RESTORED_SITES: Self = Self(8);
    /// From this level on, all staged extents are counted, and the extents of snapshots can be rewritten.
    pub const OLD_EXTENTS: Self = Self(8);
    /// From this level on, keys and access keys may have limits. A client that knows it keeps to them itself.
    pub const KEY_LIMITS: Self = Self(8);
    /// From this level on, a client may ask for a lease on an inode that has just changed.
    pub const FIRM_LEASES: Self = Self(9);
    /// From this level on, a report of access times recalls no lease.
    pub const QUIET_ACCESS_TIMES: Self = Self(9);
    /// From this level on, a confined key gives no file privileges.
    pub const CONFINED_PRIVILEGES: Self = Self(9);
    /// From this level on, the revocation list has access keys too.
    pub const REVOKED_ACCESS_KEYS: Self = Self(9);
    /// From this level on, snapshots keep the histories of buckets, and a copy of one can be restored.
    pub const SHELVES: Self = Self(9);
    /// The oldest level at which a cluster serves clients. Below it, a cluster only migrates.
    pub const SERVED: Self = Self(8);
    /// The newest level that this program knows.
    pub const NEWEST: Self = Self(9);
}

impl Default for Level {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The levels that a program knows, from the oldest to the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LevelRange {
    /// The oldest level.
    pub first: Level,
    /// The newest level.
    pub last: Level,
}

impl LevelRange {
    /// The levels that this program knows.
    pub const OURS: Self = Self { first: Level::FIRST, last: Level::NEWEST };

    /// True if `level` is in the range.
    #[must_use]
    pub fn has(self, level: Level) -> bool {
        (self.first..=self.last).contains(&level)
    }

    /// The error message, with advice, for a program that finds data of the unknown level `level`. `self` is
    /// the range of levels that the program knows.
    #[must_use]
    pub fn unknown(self, level: Level) -> String {
        format!(
            "it is of format level {level}, and this program knows level {self}: start the program that ran here before, or a later one; \
             nothing was changed"
        )
    }
}

impl fmt::Display for LevelRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last {
            write!(f, "{}", self.last)
        } else {
            write!(f, "{} to {}", self.first, self.last)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_knows_the_levels_from_its_first_to_its_last() {
        let range = LevelRange { first: Level(2), last: Level(3) };
        assert_eq!([1, 2, 3, 4].map(|level| range.has(Level(level))), [false, true, true, false]);
        assert!(LevelRange::OURS.has(Level::FIRST) && LevelRange::OURS.has(Level::NEWEST));
        assert_eq!(range.to_string(), "2 to 3");
        assert_eq!(LevelRange { last: Level(2), ..range }.to_string(), "2");
    }
}
