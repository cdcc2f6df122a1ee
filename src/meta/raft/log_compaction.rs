//! Raft's log compaction: decides when a snapshot is built and the log is cut, so that the log does not fill
//! the disk, and snapshots do not take the room that the log needs.
//!
//! This file asks for a snapshot by the bytes of the log, and sooner at rest or on a nearly full disk.
//! Besides, openraft builds one after [`super::RaftConfig::snapshot_every`] entries, and the state builds a
//! checkpoint when its view is long or its tables need compaction (`state/checkpointing`).
//!
//! All voters have about the same log and state, and often the same size of disk, so their disks fill up
//! together. A server that cannot write its log drops out of consensus. So this node checks every second how
//! long its log is and how much room the disk has. `take_part` starts this check. `machine` waits for room
//! before it builds a snapshot, and the status shows the room.
//!
//! Holds: a log longer than [`super::RaftConfig::log_len_max`] is cut as far as a snapshot covers it; if no
//! snapshot covers any entry of that log, a snapshot is built. Checkpoints are cheap, so the log is usually
//! kept much shorter: a start reads all of it.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;

use super::types::LogId;
use super::{Consensus, RaftConfig};
use crate::Room;
use crate::runtime::{self, Failures, Instant};

/// Time between two checks.
const LOOK: Duration = Duration::from_secs(1);
/// Time between two checks while the disk may fill up within seconds.
const LOOK_LOW: Duration = Duration::from_millis(100);
/// Longest pause between snapshots on a nearly full disk, provided that entries were applied since the last
/// snapshot. The pause is short because removed records take room until the next snapshot.
const SNAPSHOT_LOW: Duration = Duration::from_mins(1);
/// Sets the pause between snapshots on a nearly full disk: one second for each `SNAPSHOT_PACE` bytes that a
/// snapshot needs. So a smaller snapshot is built sooner.
const SNAPSHOT_PACE: u64 = 1 << 20;
/// On a small disk, a segment's length is the disk's size divided by this number, but at least
/// `SEGMENT_LEN_MIN` bytes.
const SEGMENTS: u64 = 64;
const SEGMENT_LEN_MIN: u32 = 256 << 10;

/// After how many bytes of log a checkpoint is built, and how many bytes stay for followers.
const CHECKPOINT_LEN: u64 = 64 << 20;
const KEPT_LEN: u64 = 64 << 20;
/// Inline writes fill `KEPT_LEN` sooner than a follower restarts, so the entries of this time stay too, up to
/// this many bytes.
const KEPT_TIME: Duration = Duration::from_secs(10);
const KEPT_LEN_MAX: u64 = 256 << 20;
/// The two lengths at rest, which is when the log has grown by less than `REST_LEN` in the last `REST`.
const CHECKPOINT_LEN_AT_REST: u64 = 256 << 10;
const KEPT_LEN_AT_REST: u64 = 12 << 20;
const REST: Duration = Duration::from_secs(10);
const REST_LEN: u64 = 32 << 10;
/// The most bytes of purged segments that wait to be reused: all that one checkpoint frees.
const SPARE_LEN_MAX: u64 = CHECKPOINT_LEN;

/// What one check leaves for the next.
struct Looks {
    /// The moment of the last request for a snapshot.
    asked: Instant,
    /// When the log had last grown by `REST_LEN`, and up to which entry.
    grown: (Instant, u64),
    /// The applied entry at each check of the last `KEPT_TIME`.
    recent: VecDeque<(Instant, u64)>,
}

/// The length of log segments on a disk of `total` bytes.
pub(super) fn segment_len(configured: u32, total: u64) -> u32 {
    configured.min(u32::try_from(total / SEGMENTS).unwrap_or(u32::MAX).max(SEGMENT_LEN_MIN))
}

/// What to do about the length of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cut {
    Nothing,
    /// Purge the entries up to this index: they are in a snapshot.
    Purge(u64),
    /// Build a snapshot: none covers any entry of the log.
    Snapshot,
}

/// Decides how to shorten a log that is too long. `snapshot` is the last index in the newest snapshot, and
/// `purged` the last index that was purged from the log.
const fn cut_all(snapshot: u64, purged: u64) -> Cut {
    if snapshot > purged { Cut::Purge(snapshot) } else { Cut::Snapshot }
}

/// How many bytes the log may have. On a small disk, the limit is an eighth of the disk. On a nearly full
/// disk, it is a quarter of the room that a snapshot needs, so that the entries about removed files are soon
/// purged. Both limits are at least two segments, because the log is cut by whole segments. On a disk without
/// room for a snapshot, the log is kept as short as possible.
fn len_max(config: &RaftConfig, room: Option<Room>, is_low: bool) -> u64 {
    let least = 2 * u64::from(config.segment_len);
    match room {
        Some(room) if room.is_short() => 0,
        Some(room) if is_low => config.log_len_max.min(room.needed / 4).max(least),
        Some(room) => config.log_len_max.min(room.total / 8).max(least),
        None => config.log_len_max,
    }
}

impl Consensus {
    /// Room on the disk of this node, as last measured. None if the disk could not say.
    #[must_use]
    pub fn room(&self) -> Option<Room> {
        *self.shared.room.borrow()
    }

    /// Why the log of this node would not keep the next entry, as words that follow "the raft log".
    pub(crate) fn flaw_of_log(&self) -> Option<String> {
        self.shared.log.flaw()
    }

    /// Times flushes on the disk of the log.
    pub(crate) async fn time_flushes(&self) -> crate::wire::probe::Probed {
        self.shared.log.time_flushes().await
    }

    /// Tells this node the sum of the reserves of all metadata servers that share its disk, in bytes.
    pub fn share_disk(&self, reserve: u64) {
        self.shared.disk_reserve.store(reserve, Ordering::Relaxed);
    }

    fn is_low(&self) -> bool {
        let shared = self.shared.disk_reserve.load(Ordering::Relaxed);
        self.room().is_some_and(|room| room.is_low(room.reserve.max(shared)))
    }

    /// Calls `look_at_room` again and again, as long as this node takes part in consensus.
    pub(super) async fn watch_room(self) {
        let stopping = self.shared.tasks.stopping();
        let mut looks = Looks { asked: runtime::now(), grown: (runtime::now(), 0), recent: VecDeque::new() };
        loop {
            tokio::select! {
                () = self.look_at_room(&mut looks) => {}
                () = stopping.stopped() => return,
            }
            tokio::select! {
                () = runtime::sleep(if self.is_low() { LOOK_LOW } else { LOOK }) => {}
                () = stopping.stopped() => return,
            }
        }
    }

    /// Decides how to keep a log short that is within its limit.
    fn cut_early(&self, looks: &mut Looks, snapshot: u64, purged: u64, applied: u64) -> Cut {
        let log = &self.shared.log;
        if log.len_after(looks.grown.1) >= REST_LEN {
            looks.grown = (runtime::now(), applied);
        }
        looks.recent.retain(|(at, _)| at.elapsed() <= KEPT_TIME);
        let recent_len = looks.recent.front().map_or(0, |(_, index)| log.len_after(*index));
        looks.recent.push_back((runtime::now(), applied));
        let (every, kept) = if looks.grown.0.elapsed() < REST {
            (CHECKPOINT_LEN, recent_len.clamp(KEPT_LEN, KEPT_LEN_MAX))
        } else {
            (CHECKPOINT_LEN_AT_REST, KEPT_LEN_AT_REST)
        };
        match log.last_before(kept).map(|last| last.min(snapshot)) {
            _ if log.len_after(snapshot) > log.len_after(applied) + every
                && looks.asked.elapsed() > 2 * LOOK =>
            {
                Cut::Snapshot
            }
            Some(upto) if upto > purged => Cut::Purge(upto),
            _ => Cut::Nothing,
        }
    }

    /// Measures the room, and tells those who wait for it.
    async fn measure_room(&self) -> Option<Room> {
        let shared = &self.shared;
        let node = shared.config.node;
        let machine = shared.machine.clone();
        let reserve = shared.disk_reserve.load(Ordering::Relaxed);
        let look = move || {
            let room = machine.room()?;
            // On a nearly full disk, delete the older snapshot before updates are refused. That snapshot may
            // be large, because it still has the records of files that were removed since.
            if !room.is_short() && !room.is_low(room.reserve.max(reserve)) {
                return Ok(room);
            }
            machine.delete_spare_files();
            machine.room()
        };
        let room = match runtime::blocking("room", look).await {
            Ok(room) => Some(room),
            Err(e) => {
                static FAILURES: Failures = Failures::new();
                if let Some(failures) = FAILURES.failed(&e) {
                    logs::warn!(%node, error = %e, failures, "cannot find out how much room the disk has");
                }
                None
            }
        };
        let is_short = room.is_some_and(Room::is_short);
        let was_short = shared.room.send_replace(room).is_some_and(Room::is_short);
        if is_short && !was_short {
            logs::warn!(
                %node, free = room.map(|r| r.free), needed = room.map(|r| r.needed),
                "the disk is nearly full: no snapshot is built until there is room, and the log grows. Free \
                 some space, or this server will stop accepting log entries"
            );
        }
        room
    }

    /// Measures the room, and cuts the log if it is too long.
    async fn look_at_room(&self, looks: &mut Looks) {
        let shared = &self.shared;
        let room = self.measure_room().await;
        let node = shared.config.node;
        let is_short = room.is_some_and(Room::is_short);
        let Ok(raft) = self.raft() else { return };
        let (snapshot, purged, applied) = {
            let metrics = raft.metrics();
            let now = metrics.borrow_watched();
            let index = |id: &Option<LogId>| id.as_ref().map_or(0, |id| id.index);
            (index(&now.snapshot), index(&now.purged), index(&now.last_applied))
        };
        let len = shared.log.len();
        let is_low = self.is_low();
        let len_max = len_max(&shared.config, room, is_low);
        let spare_len = if is_low { 0 } else { len_max.saturating_sub(len).min(SPARE_LEN_MAX) };
        shared.log.limit_spares(spare_len).await;
        shared.network.snapshot_sends.hurry(len / 2 > len_max);
        let pause = Duration::from_secs(room.map_or(0, |room| room.needed / SNAPSHOT_PACE)).min(SNAPSHOT_LOW);
        let is_due = is_low && applied > snapshot && looks.asked.elapsed() > pause;
        let cut = if len <= len_max {
            self.cut_early(looks, snapshot, purged, applied)
        } else {
            cut_all(snapshot, purged)
        };
        let done = match cut {
            Cut::Nothing if !is_due => return,
            // This purges the entries that `log_keep` holds for followers that are away for a moment. Such a
            // follower will get the snapshot instead.
            Cut::Purge(upto) => raft.trigger().purge_log(upto).await,
            // Ask for a snapshot only if the disk has room for it. It does not matter whether a snapshot is
            // already being built: openraft then ignores the request.
            Cut::Nothing | Cut::Snapshot if is_short => return,
            Cut::Nothing | Cut::Snapshot => {
                looks.asked = runtime::now();
                raft.trigger().snapshot().await
            }
        };
        logs::debug!(%node, bytes = len, len_max, snapshot, purged, "asked openraft to cut the raft log, or to build a snapshot");
        if let Err(e) = done {
            logs::debug!(error = %e, "consensus has ended meanwhile");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_log_is_purged_up_to_the_newest_snapshot() {
        assert_eq!(cut_all(9, 0), Cut::Purge(9));
        assert_eq!(cut_all(9, 9), Cut::Snapshot);
        assert_eq!(cut_all(0, 0), Cut::Snapshot, "there is none yet");
    }

    /// Segments are small compared with the disk. The segment that is being written is never cut off, so a
    /// segment of 64 MiB would fill a disk of 32 MiB.
    #[test]
    fn segments_fit_the_disk() {
        let mib = |n: u32| n << 20;
        assert_eq!(segment_len(mib(64), 1 << 40), mib(64));
        assert_eq!(segment_len(mib(64), 1 << 30), mib(16));
        assert_eq!(segment_len(mib(64), 32 << 20), mib(1) / 2);
        assert_eq!(segment_len(mib(64), 0), SEGMENT_LEN_MIN);
    }
}
