//! The written-back pages of a file that the mount has refused or discarded, for whatever reason.
//!
//! If the kernel read them again, their mappings would go back to older bytes. So that read fails, which
//! raises SIGBUS, until each opener that may have written them has had an error from a sync, or is gone.
//! A later write(2) does not end that: its bytes may be the older ones, which a direct read still returns.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::fs) struct RefusedPages {
    /// The end of each range, by its start. They may overlap.
    ranges: BTreeMap<u64, u64>,
    /// The handles of the openers that do not know of the loss.
    unaware: BTreeSet<u64>,
}

impl RefusedPages {
    pub(in crate::fs) fn add(&mut self, range: Range<u64>, openers: impl IntoIterator<Item = u64>) {
        self.unaware.extend(openers);
        if !self.unaware.is_empty() {
            let end = self.ranges.entry(range.start).or_default();
            *end = range.end.max(*end);
        }
    }

    pub(in crate::fs) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    pub(in crate::fs) fn overlap(&self, range: Range<u64>) -> bool {
        self.ranges.range(..range.end).any(|(_, end)| *end > range.start)
    }

    /// Notes that an opener knows of the loss, or is gone.
    pub(in crate::fs) fn dismiss(&mut self, handle: u64) {
        self.unaware.remove(&handle);
        if self.unaware.is_empty() {
            self.ranges.clear();
        }
    }

    /// Notes a truncate.
    pub(in crate::fs) fn cut(&mut self, size: u64) {
        self.ranges.retain(|start, _| *start < size);
        self.ranges.values_mut().for_each(|end| *end = size.min(*end));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_stay_refused_until_they_are_cut_off_or_all_openers_know() {
        let mut refused = RefusedPages::default();
        refused.add(10..40, [1, 2]);
        refused.add(10..20, [1]);
        refused.cut(30);
        refused.dismiss(1);
        assert_eq!([0..10, 29..31, 30..40].map(|range| refused.overlap(range)), [false, true, false]);
        refused.dismiss(2);
        assert!(refused.is_empty());
        refused.add(10..40, []);
        assert!(refused.is_empty(), "no opener is left whose sync would end the refusal");
    }
}
