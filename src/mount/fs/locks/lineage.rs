//! Finds the process of a thread, and the ancestors of that process.

use std::collections::HashMap;

use parking_lot::Mutex;

use crate::fs::caller;

/// Deeper trees of processes are not followed.
const DEPTH_MAX: usize = 64;

/// The process and its parent, by thread. The owner clears it often, because ids are used again.
#[derive(Debug, Default)]
pub(super) struct Lineages(Mutex<HashMap<u32, Option<(u32, u32)>>>);

impl Lineages {
    /// The process of a thread first, and then its ancestors. Empty if the mount cannot see the thread.
    pub(super) fn of(&self, thread: u32) -> Vec<u32> {
        let step = |id: u32| {
            let known = self.0.lock().get(&id).copied();
            known.unwrap_or_else(|| {
                let found = caller::process_and_parent(id);
                self.0.lock().insert(id, found);
                found
            })
        };
        let steps = std::iter::successors(step(thread), |(_, parent)| step(*parent));
        steps.map(|(process, _)| process).take(DEPTH_MAX).collect()
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }
}
