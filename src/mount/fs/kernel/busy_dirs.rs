//! Which directories have had requests lately whose callers may hold their locks. Names are dropped and
//! expired only in quiet ones.
//!
//! Holds: in doubt, a directory is not quiet.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use crate::fuse::Op;
use crate::runtime::{self, Instant};

/// Nodes share this many slots. That is enough for a busy directory to hinder few others.
const SLOTS: usize = 4096;

#[derive(Debug, Default)]
struct Slot {
    running_count: AtomicU32,
    /// When the last request ended, as in [`BusyDirs::now`].
    ended: AtomicU64,
}

#[derive(Debug)]
pub(super) struct BusyDirs {
    slots: Box<[Slot]>,
    began: Instant,
}

/// A request that has no answer yet.
pub(super) struct Running<'t> {
    busy_dirs: &'t BusyDirs,
    slot: &'t Slot,
    leaves_trace: bool,
}

impl Default for BusyDirs {
    fn default() -> Self {
        Self { slots: std::iter::repeat_with(Slot::default).take(SLOTS).collect(), began: runtime::now() }
    }
}

/// False for requests during which the kernel holds no lock of their node as a directory. Some of them wait
/// without a limit.
pub(super) const fn may_hold_lock(op: &Op) -> bool {
    !matches!(
        op,
        Op::Open { .. }
            | Op::Read { .. }
            | Op::Write { .. }
            | Op::Flush { .. }
            | Op::Fsync { .. }
            | Op::Release { .. }
            | Op::Fallocate { .. }
            | Op::Lseek { .. }
            | Op::CopyFileRange { .. }
            | Op::Getlk(_)
            | Op::Setlk(_)
            | Op::SetlkWait(_)
            | Op::Getattr { handle: Some(_) }
            | Op::Statfs
            | Op::Syncfs
    )
}

impl BusyDirs {
    fn slot(&self, node: u64) -> &Slot {
        &self.slots[usize::try_from(node % SLOTS as u64).unwrap_or(0)]
    }

    /// Microseconds since this table was made.
    fn now(&self) -> u64 {
        u64::try_from((runtime::now() - self.began).as_micros()).unwrap_or(u64::MAX)
    }

    pub(super) fn begin(&self, node: u64) -> Running<'_> {
        let slot = self.slot(node);
        slot.running_count.fetch_add(1, Ordering::AcqRel);
        Running { busy_dirs: self, slot, leaves_trace: true }
    }

    /// True if a node has had no request for the last `span`.
    pub(super) fn is_quiet(&self, node: u64, span: Duration) -> bool {
        let slot = self.slot(node);
        if slot.running_count.load(Ordering::Acquire) > 0 {
            return false;
        }
        let ended = slot.ended.load(Ordering::Acquire);
        Duration::from_micros(self.now().saturating_sub(ended)) >= span
    }
}

impl Running<'_> {
    /// Stops counting the request, because its caller holds no lock or is about to release it.
    pub(super) fn step_aside(mut self) {
        self.leaves_trace = false;
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        if self.leaves_trace {
            self.slot.ended.fetch_max(self.busy_dirs.now(), Ordering::AcqRel);
        }
        self.slot.running_count.fetch_sub(1, Ordering::AcqRel);
    }
}
