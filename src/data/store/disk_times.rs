//! [`DiskTimes`]: how long the recent calls to a directory took, and how long they waited in this server.
//!
//! Holds: the time of a call does not include its wait. So a busy disk shows long waits, and only a slow disk
//! shows long calls.
//! Not here: which times are too long.

use std::time::Duration;

use super::demand::{DiskAccess, DiskDemand, DiskUser};
use crate::runtime::Instant;
use crate::wire::measures::{DiskLatency, Sum};

/// A new time has one part in so many of the mean.
const WEIGHT: u32 = 8;
/// After this long without a call, the mean begins anew.
const LIFE: Duration = Duration::from_secs(10);

/// A moving average of times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecentTime {
    /// The mean of about the last eight times.
    pub mean: Duration,
    /// The number of times in the mean.
    pub count: u64,
    /// When the last call ended; `None` before the first.
    pub at: Option<Instant>,
}

/// The recent times of one directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskTimes {
    /// Reads of up to 128 KiB, also those that the page cache answers.
    pub short_read: RecentTime,
    /// Writes of up to 128 KiB, with their syncs.
    pub short_write: RecentTime,
    /// The wait of short reads and writes for a thread. Background work does not count.
    pub short_wait: RecentTime,
    /// The wait of longer ones for their turn. Background work does not count.
    pub bulk_wait: RecentTime,
    /// Short reads and writes with their microseconds. Each counts only from the end of the call before it,
    /// so that a queue in the kernel does not make a disk look slow.
    reads: Sum,
    writes: Sum,
    /// When the last read or write ended.
    ended: Option<Instant>,
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

impl RecentTime {
    fn is_recent(&self, now: Instant) -> bool {
        self.at.is_some_and(|at| now.saturating_duration_since(at) < LIFE)
    }

    fn note(&mut self, time: Duration, now: Instant) {
        *self = if self.is_recent(now) {
            Self { mean: (self.mean * (WEIGHT - 1) + time) / WEIGHT, count: self.count + 1, at: Some(now) }
        } else {
            Self { mean: time, count: 1, at: Some(now) }
        };
    }
}

impl DiskTimes {
    /// The times as the status shows them.
    pub(crate) fn latency(&self, path: String, now: Instant) -> DiskLatency {
        let recent = |time: RecentTime| time.is_recent(now).then(|| micros(time.mean));
        DiskLatency {
            path,
            read: recent(self.short_read),
            write: recent(self.short_write),
            short_wait: recent(self.short_wait),
            bulk_wait: recent(self.bulk_wait),
            reads: self.reads,
            writes: self.writes,
        }
    }

    /// Notes a call that was queued at `queued`, and ran from `began` until `now`.
    pub(super) fn note(&mut self, demand: DiskDemand, queued: Instant, began: Instant, now: Instant) {
        let (service, sum) = match demand.access {
            DiskAccess::DirectRead | DiskAccess::CachedRead => (&mut self.short_read, &mut self.reads),
            DiskAccess::Write => (&mut self.short_write, &mut self.writes),
            DiskAccess::WriteBack | DiskAccess::Other => return,
        };
        let turn = self.ended.replace(now).map_or(began, |ended| ended.max(began));
        if demand.is_short() {
            service.note(now.saturating_duration_since(began), now);
            sum.add(Sum { count: 1, amount: micros(now.saturating_duration_since(turn)) });
        }
        if demand.user != DiskUser::Background {
            let wait = if demand.is_short() { &mut self.short_wait } else { &mut self.bulk_wait };
            wait.note(began.saturating_duration_since(queued), now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_is_no_part_of_a_call_and_old_times_are_forgotten() {
        let ms = Duration::from_millis;
        let at = crate::runtime::now();
        let read = DiskDemand { user: DiskUser::Client(1), access: DiskAccess::CachedRead, len: 4096 };
        let mut times = DiskTimes::default();
        times.note(read, at, at + ms(100), at + ms(108));
        times.note(read, at, at + ms(100), at + ms(116));
        times.note(DiskDemand { len: 1 << 20, ..read }, at, at + ms(500), at + ms(900));
        let means =
            [times.short_read, times.short_write, times.short_wait, times.bulk_wait].map(|of| of.mean);
        assert_eq!(means, [ms(9), ms(0), ms(100), ms(500)]);
        assert_eq!(times.reads, Sum { count: 2, amount: 16_000 }, "the second read was behind the first");
        times.note(read, at + 2 * LIFE, at + 2 * LIFE, at + 2 * LIFE + ms(1));
        assert_eq!((times.short_read.mean, times.short_read.count), (ms(1), 1));
    }
}
