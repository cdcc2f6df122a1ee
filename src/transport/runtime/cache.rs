//! What caches share: bounds that a simulation can shrink, and eviction from small tables.

use std::collections::BTreeMap;

/// The bound of a cache: `usual`, or `tiny` in a simulation that wants full caches.
#[must_use]
pub fn bound(usual: usize, tiny: usize) -> usize {
    #[cfg(feature = "simulation")]
    let is_tiny = super::simulated::has_tiny_caches();
    #[cfg(not(feature = "simulation"))]
    let is_tiny = false;
    if is_tiny { tiny } else { usual }
}

/// Call this before an insertion. If `table` has `len_max` entries, removes the half with the lowest `rank`.
pub fn evict_half<K: Ord + Clone, V, R: Ord>(
    table: &mut BTreeMap<K, V>,
    len_max: usize,
    rank: impl Fn(&V) -> R,
) {
    if table.len() >= len_max {
        let mut ranks = Vec::from_iter(table.iter().map(|(key, value)| (rank(value), key.clone())));
        ranks.sort_unstable();
        for (_, key) in &ranks[..ranks.len().div_ceil(2)] {
            table.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_table_keeps_its_better_half() {
        let mut table = BTreeMap::from([(1, 9), (2, 0), (3, 0), (4, 0)]);
        evict_half(&mut table, 5, |rank| *rank);
        assert_eq!(table.len(), 4);
        evict_half(&mut table, 4, |rank| *rank);
        assert_eq!(Vec::from_iter(table.into_keys()), [1, 4]);
    }
}
