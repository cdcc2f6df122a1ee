//! Scrubbing: the job that reads every stored block within `timers.scrub_ms`, and compares checksums. It
//! finds silent corruption in blocks that no client reads, while other replicas can still repair them.
//!
//! Each directory has its own rounds over its blocks, and stores its place. A pass of the job takes all
//! directories a little further.
//! Holds: a round spreads its reads over most of the period. One that is behind its schedule reads as fast as
//! clients allow, and is reported once a block is overdue. Bad copies are repaired from local copies; for
//! each block without a good copy, the scrub wakes `catch_up` once.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use indicatif::HumanDuration;

use super::client_load::is_busy;
use super::compare::PAGE;
use super::core::DataCore;
use super::runner::{self, DataJob};
use super::store::{BlockStore, DiskAccess, ScrubCursor, StoreError, StoredBlock};
use super::worker::{Woken, Worker};
use crate::runtime::{self, Instant, StopSignal};
use crate::types::{NodeState, Timestamp};
use crate::wire::RpcError;
use crate::wire::health::{Finding, HealthCode};

/// A round leaves one of this many parts of the period free, for reboots, repairs and busy hours.
const SLACK_PARTS: u32 = 5;
/// A pass lasts one of this many parts of the period, and at most [`PAUSE_MAX`]. A restart repeats one pass.
const PASS_PARTS: u32 = 10;
/// Longest pause between two blocks. So a directory with few blocks ends its round sooner.
const PAUSE_MAX: Duration = Duration::from_mins(1);
/// Shortest pause between two blocks. Without it, many tiny blocks would keep a thread busy.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// A shorter delay is not reported: a loaded machine may stall that long.
const OVERDUE_MIN: Duration = Duration::from_secs(5);

/// Runs this task until the server stops.
pub(super) async fn run(core: Arc<DataCore>, stop: StopSignal) {
    if period(&core).is_zero() {
        core.scrub.say("switched off");
        return stop.stopped().await;
    }
    runner::run(core, stop, Scrub::default()).await;
}

/// Says so if a block has not been read within the period.
pub(super) fn check(core: &DataCore) -> Option<Finding> {
    let late = between(*core.scrub_deadlines.lock().values().min()?, runtime::wall_clock());
    let hint = if core.scrub.is_paused() {
        "run `pohmelfs workers resume scrub`"
    } else {
        "wait while it catches up, and raise `timers.scrub_ms` on that server if the delay grows"
    };
    (late > OVERDUE_MIN).then(|| {
        Finding::new(
            HealthCode::ScrubOverdue,
            format!("the scrub of data server {} is overdue by {}", core.config.name, HumanDuration(late)),
            hint,
        )
        .on([core.node])
        .causing("damaged blocks go unnoticed")
    })
}

const fn period(core: &DataCore) -> Duration {
    Duration::from_millis(core.config.timers.scrub_ms)
}

/// True while a group of this server replaces a member that is down.
fn takes_part_in_repair(core: &DataCore) -> bool {
    let map = core.map();
    let own = map.groups.values().filter(|group| group.members.contains(&core.node));
    let mut leavers = own.flat_map(|group| map.members(group.group).skip(map.stayers(group).len()));
    leavers.any(|leaver| leaver.state == NodeState::Down)
}

/// Zero unless `to` is after `from`.
fn between(from: Timestamp, to: Timestamp) -> Duration {
    Duration::from_nanos(u64::try_from(to.0.saturating_sub(from.0)).unwrap_or(0))
}

/// When the next block of a round is due, and when it is overdue.
#[derive(Debug, PartialEq, Eq)]
struct Schedule {
    /// The time for one block.
    pace: Duration,
    due: Timestamp,
    deadline: Timestamp,
}

impl Schedule {
    fn of(cursor: ScrubCursor, block_count: u64, period: Duration) -> Self {
        let [next, all] =
            [cursor.done_count.saturating_add(1), block_count].map(|n| u32::try_from(n).unwrap_or(u32::MAX));
        let slack = period / SLACK_PARTS;
        let pace = (period - slack) / all.max(next);
        let at =
            |time: Duration| cursor.began.plus_millis(u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
        Self { pace: pace.min(PAUSE_MAX), due: at(pace * next), deadline: at(pace * next + slack) }
    }
}

#[derive(Default)]
struct Scrub {
    rounds: BTreeMap<usize, Round>,
}

impl DataJob for Scrub {
    const REST: Duration = Duration::ZERO;

    fn worker(core: &DataCore) -> &Worker {
        &core.scrub
    }

    async fn pass(&mut self, core: &DataCore, _: Woken) -> Result<Duration, RpcError> {
        let mut before = std::mem::take(&mut self.rounds);
        for directory in Vec::from_iter(core.store.working_directories()) {
            let round = match before.remove(&directory) {
                Some(round) => round,
                None => Round::resume(core, directory).await,
            };
            self.rounds.insert(directory, round);
        }
        core.scrub_deadlines.lock().retain(|directory, _| self.rounds.contains_key(directory));
        let held = |round: &Round| core.store.held_in(round.directory).0;
        let all: u64 = self.rounds.values().map(held).sum();
        let done: u64 = self.rounds.values().map(|round| round.cursor.done_count.min(held(round))).sum();
        core.scrub.set_left(all.saturating_sub(done));
        core.scrub.say(match all {
            0 => "waits for blocks".into(),
            _ => format!("verified {done} of about {all} blocks"),
        });
        let end = runtime::now() + (period(core) / PASS_PARTS).min(PAUSE_MAX);
        join_all(Vec::from_iter(self.rounds.values_mut().map(|round| round.advance(core, end)))).await;
        Ok(end.saturating_duration_since(runtime::now()))
    }
}

/// The way of the scrub through one directory.
struct Round {
    directory: usize,
    cursor: ScrubCursor,
    /// The next blocks.
    page: VecDeque<StoredBlock>,
    last_read: Instant,
}

fn start() -> ScrubCursor {
    ScrubCursor { began: runtime::wall_clock(), after: None, done_count: 0 }
}

impl Round {
    async fn resume(core: &DataCore, directory: usize) -> Self {
        let cursor = core.with_store("scrub", move |store| store.scrub_cursor(directory)).await;
        Self {
            directory,
            cursor: cursor.unwrap_or_else(start),
            page: VecDeque::new(),
            last_read: runtime::now(),
        }
    }

    /// Reads the blocks that are due before `end`, and stores the place.
    async fn advance(&mut self, core: &DataCore, end: Instant) {
        let directory = self.directory;
        let mut has_moved = false;
        loop {
            if self.page.is_empty() {
                let after = self.cursor.after;
                self.page =
                    core.with_store("scrub", move |store| store.list_in(directory, after, PAGE)).await.into();
            }
            let Some(&block) = self.page.front() else {
                core.scrub_deadlines.lock().remove(&directory);
                if std::mem::replace(&mut self.cursor, start()).after.is_none() {
                    break;
                }
                has_moved = true;
                continue;
            };
            let now = runtime::now();
            let clock = runtime::wall_clock();
            // The clock may have been set back.
            self.cursor.began = self.cursor.began.min(clock);
            let schedule = Schedule::of(self.cursor, core.store.held_in(directory).0, period(core));
            core.scrub_deadlines.lock().insert(directory, schedule.deadline);
            let due =
                (now + between(clock, schedule.due)).min(self.last_read + schedule.pace).max(now + PAUSE_MIN);
            // A repair needs the disks more, so the scrub gives it half of the slack.
            if between(clock, schedule.deadline) > period(core) / SLACK_PARTS / 2
                && takes_part_in_repair(core)
            {
                break;
            }
            if due > end || core.scrub.is_paused() {
                break;
            }
            runtime::sleep_until(due).await;
            self.last_read = due;
            if core.scrub.is_paused() || !self.verify(core, block).await {
                break;
            }
            // Beside clients, a late round reads a third of the time, but still gains on its schedule.
            if schedule.due < clock && is_busy(core, &[]).await {
                runtime::sleep_until(due + (due.elapsed() * 3).min(schedule.pace * 3 / 4)).await;
            }
            self.page.pop_front();
            self.cursor.after = Some(block.id);
            has_moved = true;
            self.cursor.done_count += 1;
            core.scrub.done(block.len);
        }
        let cursor = self.cursor;
        if has_moved
            && let Err(error) =
                core.with_store("scrub", move |store| store.keep_scrub_cursor(directory, cursor)).await
        {
            core.scrub.failed(error);
        }
    }

    /// False if the directory does not answer.
    async fn verify(&self, core: &DataCore, StoredBlock { id, len, .. }: StoredBlock) -> bool {
        // The block is gone, or the round of another directory reads all its copies.
        if core.store.directory_of(id) != Some(self.directory) {
            return true;
        }
        core.store.simulate(DiskAccess::DirectRead, len).await;
        let was_known = core.store.is_corrupt(id);
        let reading = core.on_disk(Some(self.directory), "scrub", move |store: &BlockStore| store.verify(id));
        match reading.await {
            Ok(_) | Err(StoreError::NotFound(_)) => {}
            Err(StoreError::Silent { .. }) => return false,
            Err(error) => {
                core.scrub.failed(&error);
                // For known damage, either `catch_up` is fetching the block, or no server has it.
                if !was_known {
                    core.catch_up.call();
                }
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_leaves_a_fifth_of_the_period_before_a_block_is_overdue() {
        let of = |done_count, block_count| {
            let cursor = ScrubCursor { began: Timestamp(0), after: None, done_count };
            let Schedule { pace, due, deadline } =
                Schedule::of(cursor, block_count, Duration::from_secs(1000));
            (pace.as_secs(), due.secs(), deadline.secs())
        };
        assert_eq!([of(0, 100), of(99, 100)], [(8, 8, 208), (8, 800, 1000)]);
        assert_eq!(of(99, 10), (8, 800, 1000), "blocks were deleted meanwhile");
        assert_eq!(of(0, 0), (60, 800, 1000));
    }
}
