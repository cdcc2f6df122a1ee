//! [`ConsumerMeter`]: counts the calls and bytes of each user of a mount or a gateway (decision 0109).
//!
//! Holds: a count takes one short lock, which few threads share. Memory is bounded, however many consumers
//! there are. Not here: the report to the leader (`calls/consumers`).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::runtime::Sharded;
use crate::types::consumers::{ConsumerCounts, ConsumerName, ConsumerReport};

/// A shard with this many entries counts further threads only by their user. This bounds how many names are
/// looked up between two reports.
const THREADS_MAX: usize = 8;
/// A shard with this many entries counts further users as [`ConsumerName::Others`]. The shards have room for
/// all access keys.
const ENTRIES_MAX: usize = 48;
/// A thread is named again after so many calls, because a shell opens files before it runs a program.
const NAMED_AGAIN_AT: u64 = 16;

type Row = (ConsumerName, ConsumerCounts);

/// A user, and one of the user's threads.
type Key = (u64, Option<u32>);

/// The counts since the last report.
#[derive(Debug, Default)]
pub struct ConsumerMeter {
    /// The entry without a key is that of the others.
    shards: Sharded<BTreeMap<Option<Key>, Row>>,
}

impl ConsumerMeter {
    /// Counts work of a `user`, whose number the caller chooses. `name` is called at most twice for a thread
    /// between two reports, without a lock. It gets no thread if there are too many to tell apart.
    pub fn add(
        &self,
        user: u64,
        thread: Option<u32>,
        counts: ConsumerCounts,
        name: impl FnOnce(Option<u32>) -> ConsumerName,
    ) {
        let shard = self.shards.of(user ^ u64::from(thread.unwrap_or_default()));
        let mut entries = shard.lock();
        let mut key = Some((user, thread));
        if entries.len() >= THREADS_MAX && !entries.contains_key(&key) {
            key = Some((user, None));
        }
        if entries.len() >= ENTRIES_MAX && !entries.contains_key(&key) {
            key = None;
        }
        let has_thread = matches!(key, Some((_, Some(_))));
        if let Some((_, sum)) = entries.get_mut(&key)
            && (!has_thread || sum.calls != NAMED_AGAIN_AT)
        {
            sum.add(counts);
            return;
        }
        drop(entries);
        let name = key.map_or(ConsumerName::Others, |(_, thread)| name(thread));
        let mut entries = shard.lock();
        let mut sum = entries.get(&key).map(|(_, sum)| *sum).unwrap_or_default();
        sum.add(counts);
        entries.insert(key, (name, sum));
    }

    /// Returns the rows of a report, and begins to count anew. Only the busiest programs are named. The rest
    /// add up for each user, so that a user with many small programs shows too.
    pub(crate) fn take(&self) -> Vec<Row> {
        let shards = self.shards.each().map(|shard| std::mem::take(&mut *shard.lock()));
        let mut rows = ranked(shards.flat_map(BTreeMap::into_values));
        for (name, _) in rows.iter_mut().skip(ConsumerReport::ROWS_MAX / 2) {
            if let ConsumerName::User { program, .. } = name {
                *program = None;
            }
        }
        let mut rows = ranked(rows);
        rows.truncate(ConsumerReport::ROWS_MAX);
        rows
    }
}

/// One row for each name, the busiest first.
fn ranked(rows: impl IntoIterator<Item = Row>) -> Vec<Row> {
    let mut sums = BTreeMap::<ConsumerName, ConsumerCounts>::new();
    for (name, counts) in rows {
        sums.entry(name).or_default().add(counts);
    }
    let mut rows = Vec::from_iter(sums);
    rows.sort_by_key(|(_, counts)| Reverse(counts.weight()));
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(uid: u32, program: Option<u32>) -> ConsumerName {
        ConsumerName::User { uid, program: program.map(|number| number.to_string().into_bytes()) }
    }

    #[test]
    fn the_threads_of_a_consumer_add_up_and_are_named_twice_for_each_report() {
        let meter = ConsumerMeter::default();
        for _ in 0..2 {
            let mut named = 0;
            for call in 0..300 {
                meter.add(7, Some(call % 3), ConsumerCounts::CALL, |_| {
                    named += 1;
                    user(7, Some(u32::from(named > 3)))
                });
            }
            let stream = ConsumerCounts { write_bytes: 1 << 30, ..ConsumerCounts::CALL };
            meter.add(8, None, stream, |thread| user(8, thread));
            let calls = ConsumerCounts { calls: 300, ..ConsumerCounts::CALL };
            assert_eq!(meter.take(), [(user(8, None), stream), (user(7, Some(1)), calls)]);
            assert_eq!(named, 6);
        }
        assert!(meter.take().is_empty());
    }

    #[test]
    fn a_consumer_with_countless_programs_keeps_all_its_calls() {
        let meter = ConsumerMeter::default();
        let mut named = 0;
        for thread in 0..10_000 {
            meter.add(7, Some(thread), ConsumerCounts::CALL, |thread| {
                named += usize::from(thread.is_some());
                user(7, thread)
            });
        }
        assert_eq!(named, crate::runtime::SHARD_COUNT * THREADS_MAX);
        let rows = meter.take();
        assert_eq!(rows[0].0, user(7, None));
        assert_eq!(rows.iter().map(|(_, counts)| counts.calls).sum::<u64>(), 10_000);
    }

    #[test]
    fn countless_consumers_take_bounded_memory() {
        let meter = ConsumerMeter::default();
        for uid in 0..10_000_u32 {
            meter.add(uid.into(), None, ConsumerCounts::CALL, |_| user(uid, None));
        }
        assert!(meter.shards.each().all(|shard| shard.lock().len() <= ENTRIES_MAX + 1));
        let rows = meter.take();
        assert_eq!(rows.len(), ConsumerReport::ROWS_MAX);
        assert_eq!(rows[0].0, ConsumerName::Others);
    }
}
