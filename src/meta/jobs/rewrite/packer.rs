//! Finds the packs to write: visits the ranges of inodes that the namespace has queued (decision 0075).
//!
//! Holds: a range stays queued until a visit finds nothing to do, so a plan may be dropped at any moment. The
//! state is locked for one page at a time, and for at most half of the time.
//! Not here: the rules (`namespace/rewrite/packs`), and copying (`copier`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::coordinator::Coordinator;
use super::dirty_cursor::DirtyCursor;
use super::held_ranges::HeldRanges;
use crate::config::resources;
use crate::namespace::pending;
use crate::namespace::rewrite::{PackScan, Rewrite, replicas_for_packs};
use crate::runtime::{self, Instant};
use crate::types::pending::{PendingStep, Queue, Visit};
use crate::wire::RpcError;

/// Maximum number of ranges in one batch. Each has up to 4 MiB of contents.
const RANGES_MAX: usize = 32;
/// However short the age in the policy is, the writes of this time share a visit.
const DELAY_MIN: Duration = Duration::from_secs(1);
/// While its files become cold one by one, a range is visited at most so many times within their age.
const VISITS_PER_AGE: u64 = 4;
/// Longest rest after a pack could not be stored.
const REST_MAX: Duration = Duration::from_secs(10);

pub(super) struct Packer {
    coordinator: Coordinator,
    delay: Duration,
    cursor: DirtyCursor,
    pub(super) held: Arc<HeldRanges>,
    /// What the packs wait for, and the time of the next attempt.
    setback: Option<(String, Instant)>,
}

impl Packer {
    pub(super) fn new(coordinator: Coordinator, delay: Duration) -> Self {
        Self {
            coordinator,
            delay,
            cursor: DirtyCursor::new(Queue::Packs),
            held: Arc::default(),
            setback: None,
        }
    }

    pub(super) fn wait_for(&mut self, needed: String) {
        self.setback = Some((needed, runtime::now() + self.delay.clamp(DELAY_MIN, REST_MAX)));
    }

    pub(super) fn waits_for(&self) -> Option<&String> {
        self.setback.as_ref().map(|(needed, _)| needed)
    }

    /// True once after each setback, when it is time for the next attempt.
    pub(super) fn ends_rest(&mut self) -> bool {
        self.setback.take_if(|(_, until)| runtime::now() >= *until).is_some()
    }

    /// The next packs, or `None` if no range is due. The ranges in `misplaced` are due at once.
    pub(super) async fn batch(
        &mut self,
        misplaced: &mut BTreeMap<u64, bool>,
        is_space_short: bool,
    ) -> Result<Option<Vec<Rewrite>>, RpcError> {
        let reader = &self.coordinator.reader;
        let packing = reader.read(|view, _| pending::packing(view))?;
        let map = reader.map()?;
        if !packing.is_chosen || self.setback.is_some() {
            return Ok(None);
        }
        let is_safe = usize::from(map.layout.replica_count) >= replicas_for_packs(&map);
        let after_ms = if is_safe { packing.after_ms } else { None };
        let enqueues = is_safe && packing.unqueued.is_some();
        if enqueues {
            self.coordinator.record(PendingStep::Enqueue).await?;
        } else if after_ms != packing.after_ms && packing.unqueued != Some(0) {
            self.coordinator.record(PendingStep::Rewind).await?;
        }
        let age = packing.after_ms.map_or(Duration::MAX, Duration::from_millis);
        let delay = self.delay.min(if is_space_short { DELAY_MIN } else { age.max(DELAY_MIN) });
        let age_ms = packing.after_ms.unwrap_or(0);
        let limit = resources::fit(RANGES_MAX).clamp(4, RANGES_MAX);
        let mut ranges = BTreeMap::new();
        for &range in misplaced.keys().take(limit / 2 + 1) {
            let queued = reader.read(|view, _| pending::dirty_ranges(view, Queue::Packs, range, 1))?.pop();
            ranges.insert(range, queued.filter(|(next, _)| *next == range).unwrap_or_default().1);
        }
        let mut next = self.cursor.due(reader, delay, age_ms, limit.saturating_sub(ranges.len()).max(1))?;
        next.retain(|(range, _)| is_space_short || !self.held.is_waiting(*range, runtime::now()));
        ranges.extend(next);
        if ranges.is_empty() {
            return Ok(enqueues.then(Vec::new));
        }
        let mut plans = Vec::new();
        let mut visits = Vec::new();
        for (&range, dirty) in &ranges {
            let began = runtime::now();
            let now = runtime::wall_clock();
            let mut scan = PackScan::new(range, after_ms, now);
            while reader.read(|view, _| scan.step(view))? {}
            let cold_at = scan.cold_at;
            let found = scan.finish();
            let next_cold_at = if found.is_empty() { cold_at } else { None };
            let due = next_cold_at.map_or(now, |at| {
                at.clamp(now.plus_millis(age_ms / VISITS_PER_AGE), now.plus_millis(age_ms))
            });
            let kept = (cold_at.is_some() || !found.is_empty()).into();
            visits.push(Visit { range, after: dirty.visited, kept, due });
            if found.is_empty() {
                self.held.forget(range);
            }
            plans.extend(found);
            runtime::sleep(began.elapsed()).await;
        }
        self.coordinator.record(PendingStep::Visited(Queue::Packs, visits)).await?;
        misplaced.retain(|range, _| !ranges.contains_key(range));
        Ok(Some(plans))
    }
}
