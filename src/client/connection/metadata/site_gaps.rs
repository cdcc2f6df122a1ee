//! Which blocks of a session a site may lack.
//!
//! Holds: a block that a site lacks is never forgotten. The ids are kept as ranges, so the memory grows with
//! the number of outages, and not with the bytes that were written during them.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

/// The gaps of one site, as indexes of block ids.
#[derive(Debug, Default)]
pub(crate) struct SiteGaps {
    ranges: Vec<RangeInclusive<u64>>,
    /// The site has got no block since the last range began.
    is_growing: bool,
    /// The blocks within the ranges that the site has got later.
    filled: BTreeSet<u64>,
}

impl SiteGaps {
    /// The gaps of a site that may lack every block up to `index`.
    pub(crate) fn up_to(index: u64) -> Self {
        let mut gaps = Self::default();
        gaps.ranges.push(0..=index);
        gaps
    }

    /// Notes a new block.
    pub(crate) fn note(&mut self, index: u64, is_in_site: bool) {
        match self.ranges.last_mut() {
            _ if is_in_site => {}
            Some(last) if self.is_growing => *last = index.min(*last.start())..=index.max(*last.end()),
            _ => self.ranges.push(index..=index),
        }
        self.is_growing = !is_in_site;
    }

    pub(crate) fn fill(&mut self, index: u64) {
        self.filled.insert(index);
    }

    pub(crate) fn contains(&self, index: u64) -> bool {
        self.ranges.iter().any(|range| range.contains(&index)) && !self.filled.contains(&index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_is_one_range_in_whatever_order_its_uploads_end() {
        let mut gaps = SiteGaps::default();
        for (index, is_in_site) in [(1, true), (3, false), (4, false), (2, false), (5, true), (6, false)] {
            gaps.note(index, is_in_site);
        }
        gaps.fill(3);
        assert_eq!(Vec::from_iter((0..9).filter(|index| gaps.contains(*index))), [2, 4, 6]);
        assert_eq!(gaps.ranges.len(), 2);
    }
}
