//! A cache of the summaries of all blocks, by ranges of ids and by groups (decision 0067).
//!
//! Each metadata server keeps one in memory, next to the state. A change of a block drops the span that
//! covers it, and the next reader scans that span again.
//! Holds: spans do not overlap, and each is exact for the state whose changes were noted last. They do not
//! depend on the members of groups, so a move drops none.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::ControlFlow;
use std::sync::Arc;

use crate::namespace::contents::dump_retention::{is_only_retained, retains_blocks};
use crate::namespace::contents::routes::Routes;
use crate::namespace::query::inspect::block_id;
use crate::namespace::store::keys;
use crate::namespace::store::records::{Block, Record};
use crate::namespace::store::view::{corrupt, scan};
use crate::namespace::{Change, View, ViewError};
use crate::types::summary::{IdRange, Summary};
use crate::types::{BlockId, BlockRef, ClusterMap, GroupId, NodeId};

/// A span ends once it has this many blocks for each of its sums, so that it takes about a byte a block.
const BLOCKS_PER_SUM: u64 = if cfg!(test) { 2 } else { 64 };
/// Bounds of that number of blocks. The longest scan keeps updates waiting for a few milliseconds.
const SPAN_MIN: u64 = 4 * BLOCKS_PER_SUM;
const SPAN_MAX: u64 = 16 << 10;

/// Some blocks of one group.
#[derive(Clone, Copy, Debug)]
pub struct GroupSum {
    pub group: GroupId,
    /// True if no file refers to these blocks, and they are retained for dumps.
    pub is_retained: bool,
    pub summary: Summary,
    /// The bytes that each stayer stores for them.
    pub len: u64,
}

/// The blocks in a range of ids.
#[derive(Debug)]
pub struct Span {
    pub range: IdRange,
    pub block_count: u64,
    pub sums: Box<[GroupSum]>,
}

impl Span {
    /// The replicas and shards that `node` holds if it has all those of its groups, and no others.
    #[must_use]
    pub fn expected_on(&self, map: &ClusterMap, node: NodeId) -> Summary {
        let mut expected = Summary::default();
        for GroupSum { group, summary, .. } in &self.sums {
            match map.groups.get(group).and_then(|group| group.members.iter().position(|m| *m == node)) {
                Some(_) if group.class().code().is_none() => expected += *summary,
                Some(place) if place < map.width(group.class()) => expected += summary.for_shard(place),
                _ => {}
            }
        }
        expected
    }

    /// Reads the first blocks of `range`.
    fn scan(view: &dyn View, mut range: IdRange) -> Result<Self, ViewError> {
        let mut keys = keys::all_blocks().until(&[&keys::block(range.last)[..], &[0]].concat());
        if let Some(after) = range.after {
            keys = keys.behind(&keys::block(after));
        }
        let mut routes = Routes::new(view);
        let retains = retains_blocks(view)?;
        let mut sums = BTreeMap::new();
        let mut block_count = 0;
        scan(view, &keys, |key, value| {
            let id = block_id(key).ok_or_else(|| corrupt(format!("key {key:02x?} has a wrong length")))?;
            let block = Block::decode(value)?.block_ref(id);
            let group = routes.group(id, block.group)?;
            let is_retained = retains && is_only_retained(view, id)?;
            let empty = GroupSum { group, is_retained, summary: Summary::default(), len: 0 };
            let sum = sums.entry((group, is_retained)).or_insert(empty);
            let block = BlockRef { group, ..block };
            sum.summary += Summary::of_block(block);
            sum.len += u64::from(block.stored_len());
            block_count += 1;
            if block_count < full_count(sums.len()) {
                return Ok(ControlFlow::Continue(()));
            }
            range.last = id;
            Ok(ControlFlow::Break(()))
        })?;
        Ok(Self { range, block_count, sums: sums.into_values().collect() })
    }
}

fn full_count(sum_count: usize) -> u64 {
    (sum_count as u64 * BLOCKS_PER_SUM).clamp(SPAN_MIN, SPAN_MAX)
}

#[derive(Debug, Default)]
pub struct Summaries {
    /// By the last id of their ranges.
    spans: BTreeMap<BlockId, Arc<Span>>,
}

impl Summaries {
    /// Drops the spans that `changes` make wrong.
    pub fn note(&mut self, changes: &[Change]) {
        for Change { key, .. } in changes {
            let id = match key.first() {
                Some(&keys::BLOCK) => block_id(key),
                Some(&keys::REWRITES) if key.starts_with(keys::RETAINED_AT) => block_id(&key[1..]),
                // A split gives blocks of all spans to other groups.
                Some(&keys::ROUTE) => None,
                _ => continue,
            };
            let Some(id) = id else { return self.spans.clear() };
            if let Some((&last, span)) = self.spans.range(id..).next()
                && span.range.after < Some(id)
            {
                self.spans.remove(&last);
            }
        }
    }

    /// The span at the start of `range`, and the number of blocks that were read for it. The range must not
    /// be empty.
    ///
    /// # Errors
    /// When the view cannot be read.
    pub fn first(&mut self, view: &dyn View, range: IdRange) -> Result<(Arc<Span>, u64), ViewError> {
        let next = self.spans.range((range.after.map_or(Unbounded, Excluded), Unbounded)).next();
        let (last, is_gap) = match next.map(|(_, span)| (span, span.range)) {
            Some((span, known)) if known.after == range.after && known.last <= range.last => {
                return Ok((span.clone(), 0));
            }
            Some((_, IdRange { after: Some(start), .. })) if Some(start) > range.after => (start, true),
            // The caller has its bounds from another server, or from spans that were dropped since.
            Some((_, known)) => (known.last, false),
            None => (range.last, true),
        };
        let span = Arc::new(Span::scan(view, IdRange { last: last.min(range.last), ..range })?);
        if is_gap {
            self.keep(&span);
        }
        let block_count = span.block_count;
        Ok((span, block_count))
    }

    /// Caches a span, unless it and a neighbour are both short. Then it drops that neighbour, and the next
    /// reader scans the two as one. Otherwise deletions would leave ever more empty spans.
    fn keep(&mut self, span: &Arc<Span>) {
        let before = span.range.after.and_then(|after| self.spans.get(&after));
        let behind = self.spans.range(span.range.last..).next().map(|(_, next)| next);
        let mut neighbours =
            before.into_iter().chain(behind.filter(|s| s.range.after == Some(span.range.last)));
        match neighbours.find(|other| other.block_count + span.block_count < SPAN_MIN).map(|s| s.range.last) {
            Some(short) => self.spans.remove(&short),
            None => self.spans.insert(span.range.last, span.clone()),
        };
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;
    use crate::namespace::contents::routes::BlockRoute;
    use crate::namespace::{MemoryView, blocks};
    use crate::types::{Checksum, SessionId};

    #[derive(Default)]
    struct Cached(MemoryView, Summaries);

    fn id(number: u64) -> BlockId {
        BlockId { session: SessionId(number / 100), index: number % 100 }
    }

    impl Cached {
        fn change(&mut self, key: &[u8], new: Option<Bytes>) {
            let old = self.0.records.remove(key);
            self.0.records.extend(new.clone().map(|value| (key.to_vec(), value)));
            self.1.note(&[Change { key: key.into(), old, new }]);
        }

        fn set(&mut self, number: u64, exists: bool) {
            let group = GroupId(1 + u32::from(number.is_multiple_of(3)));
            let block = Block { refs: 1, len: 10, checksum: Checksum(1), group };
            self.change(&keys::block(id(number)), exists.then(|| block.encode()));
        }

        /// Compares the cache with a listing, and returns the number of blocks that the cache has read.
        fn check(&mut self, range: IdRange) -> u64 {
            let [mut cached, mut listed] = [(); 2].map(|()| BTreeMap::<GroupId, Summary>::new());
            let mut rest = Some(range);
            let mut scanned = 0;
            while let Some(range) = rest {
                let (span, count) = self.1.first(&self.0, range).unwrap();
                span.sums.iter().for_each(|sum| *cached.entry(sum.group).or_default() += sum.summary);
                rest = range.behind(span.range.last);
                scanned += count;
            }
            for block in blocks(&self.0, None, usize::MAX).unwrap().iter().filter(|b| range.contains(b.id)) {
                *listed.entry(block.group).or_default() += Summary::of_block(*block);
            }
            assert_eq!(cached, listed);
            scanned
        }
    }

    #[test]
    fn summaries_of_any_range_follow_changes_and_splits() {
        let mut state = Cached::default();
        for step in 0..1500_u64 {
            let draw = |salt: u64| xxh3_64(&(step * 4 + salt).to_le_bytes()) % 300;
            state.set(draw(0), draw(1) > step / 5);
            if step == 700 {
                state.change(
                    &keys::route(GroupId(1)),
                    Some(BlockRoute::Parts([5, 6].map(GroupId).into()).encode()),
                );
            }
            let part = IdRange { after: Some(id(draw(2))), last: id(draw(2) + 1 + draw(3) / 4) };
            state.check(if step % 5 == 0 { IdRange::ALL } else { part });
        }
    }

    #[test]
    fn a_change_costs_one_span_and_deleted_blocks_leave_none() {
        let mut state = Cached::default();
        (0..500).for_each(|number| state.set(number, true));
        assert_eq!([state.check(IdRange::ALL), state.check(IdRange::ALL)], [500, 0]);
        for number in (0..500).map(|number| number * 7 % 500) {
            state.set(number, false);
            assert!(state.check(IdRange::ALL) <= 3 * SPAN_MIN);
        }
        assert!(state.1.spans.len() <= 2);
    }
}
