//! Which directories have had requests lately. Names are dropped only in quiet ones.
//!
//! Holds: in doubt, a directory is not quiet.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

/// Nodes share this many slots. That is enough for a busy directory to hinder few others.
const SLOTS: usize = 4096;

#[derive(Debug, Default)]
struct Slot {
    running_count: AtomicU32,
    was_used: AtomicBool,
}

#[derive(Debug)]
pub(super) struct BusyDirs(Box<[Slot]>);

/// A request that has no answer yet.
pub(super) struct Running<'t>(&'t Slot);

impl Default for BusyDirs {
    fn default() -> Self {
        Self(std::iter::repeat_with(Slot::default).take(SLOTS).collect())
    }
}

impl BusyDirs {
    fn slot(&self, node: u64) -> &Slot {
        &self.0[usize::try_from(node % SLOTS as u64).unwrap_or(0)]
    }

    pub(super) fn begin(&self, node: u64) -> Running<'_> {
        self.slot(node).running_count.fetch_add(1, Ordering::AcqRel);
        Running(self.slot(node))
    }

    /// Forgets the requests that have ended.
    pub(super) fn reset(&self) {
        self.0.iter().for_each(|slot| slot.was_used.store(false, Ordering::Release));
    }

    /// True if a node has had no request since [`BusyDirs::reset`].
    pub(super) fn is_quiet(&self, node: u64) -> bool {
        let slot = self.slot(node);
        slot.running_count.load(Ordering::Acquire) == 0 && !slot.was_used.load(Ordering::Acquire)
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.was_used.store(true, Ordering::Release);
        self.0.running_count.fetch_sub(1, Ordering::AcqRel);
    }
}
