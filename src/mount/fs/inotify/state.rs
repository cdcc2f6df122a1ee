//! What the echoing thread and the handlers of requests tell each other.
//!
//! Holds: all of it is flags and plain locks, because that thread cannot wake a task.

use std::collections::{HashMap, VecDeque};
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::SeqCst};

use parking_lot::Mutex;

use super::echo::EchoName;
use super::known::KnownNames;
use crate::fs::kernel::Dentry;
use crate::fuse::{Device, Errno};
use crate::types::FileKind;

/// Ends an echo. After any other error of a lookup, some kernels drop the name (`fuse_dentry_revalidate`).
pub(super) const REFUSED: Errno = Errno::NOMEM;

#[derive(Debug, Default)]
pub(super) struct EchoState {
    /// The directories of `-o notify`, as paths in the cluster.
    pub(super) dirs: OnceLock<Vec<PathBuf>>,
    /// The id of the echoing thread, or 0.
    pub(super) thread: AtomicU32,
    pub(super) plan: Mutex<AnswerPlan>,
    /// Set when the cluster has not answered in time. The echo is then repeated later.
    pub(super) has_stalled: AtomicBool,
    /// How many requests for names and attributes other callers have begun, and how many have ended.
    pub(super) scan_counts: [AtomicU64; 2],
    /// Where a directory is now, if its rename was refused because it has moved on.
    pub(super) true_place: Mutex<Option<EchoName>>,
    /// True during a system call of an echo.
    pub(super) is_calling: AtomicBool,
    /// A sequence counter, as in a seqlock: it is odd while an echo renames.
    pub(super) rename_count: AtomicU64,
    /// The inode about which other callers get no answer now, or 0.
    pub(super) withheld: AtomicU64,
    /// The file that an echo has open for writing, or 0.
    pub(super) writing: AtomicU64,
    /// The files that the kernel has opened to run them, by handle.
    pub(super) programs: Mutex<HashMap<u64, u64>>,
    pub(super) vacancy: Mutex<Option<Vacancy>>,
    /// The newest spare names of directories, each with the true one.
    pub(super) spare_names: Mutex<VecDeque<[Dentry; 2]>>,
    /// The directory in which other callers wait, because they have filled a vacancy before its echo, or 0.
    pub(super) contended: AtomicU64,
    pub(super) known: Mutex<KnownNames>,
}

/// A name that the kernel has given up for an echo.
#[derive(Clone, Debug)]
pub(super) struct Vacancy {
    pub(super) name: Dentry,
    /// The node of the directory that waits under a spare name.
    pub(super) aside: Option<u64>,
    /// The `st_ino` and the kind of what the kernel had there, if the name was right.
    pub(super) owner: Option<(u64, FileKind)>,
}

/// What a lookup does about a [`Vacancy`].
#[derive(Clone, Debug)]
pub(super) enum Shift {
    /// Finds the directory with this name under a spare name.
    Aside(Dentry),
    /// Finds this node under its own name again.
    Back(u64),
    /// Misses a file.
    Drop,
}

impl EchoState {
    pub(super) fn is_on(&self) -> bool {
        self.dirs.get().is_some()
    }

    pub(super) fn is_echo(&self, thread: u32) -> bool {
        thread != 0 && thread == self.thread.load(SeqCst)
    }
}

/// How to answer the system call that the thread is making.
#[derive(Debug, Default)]
pub(super) struct AnswerPlan {
    /// The `st_ino` of the changed inode, and of the one that has lost its name.
    pub(super) number: u64,
    pub(super) loser: Option<u64>,
    /// The node that stands in for the changed inode.
    pub(super) dummy: u64,
    pub(super) names: Vec<(Dentry, LookupRole)>,
    pub(super) shift: Option<Shift>,
    /// True if the name of a target may be older than a few minutes.
    pub(super) is_old: bool,
    /// The kernel may get a node that it does not have.
    pub(super) fetches: bool,
    /// STATFS makes the kernel drop this node, unless it is in use.
    pub(super) prunes: Option<(Device, u64)>,

    /// Set by the answer to STATFS.
    pub(super) is_heard: bool,
    /// The names whose last lookup was answered as their role asks. The kernel does not look up a name that
    /// it has cached, and the call must then fail.
    pub(super) granted: Vec<Dentry>,
    /// True if the kernel renames the real inode.
    pub(super) is_real: bool,
}

/// What the lookup of a name is to find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LookupRole {
    /// Nothing, so that the name can be made.
    Target,
    /// The dummy, so that the name can be removed.
    Source,
    /// The changed inode if the kernel still has it under this name, and otherwise the dummy.
    Mover,
    /// The dummy. The call does not lock the directory, so it must displace nothing.
    Dummy,
    /// The changed inode, if it still has this name.
    Real,
}
