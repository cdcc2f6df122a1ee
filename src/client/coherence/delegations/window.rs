//! [`LogWindow`]: how much the holder's log may hold, so that the cluster stores it within a target time.
//!
//! A sync waits for the whole log, so the log is bounded in time. As in delay-based congestion control, each
//! batch tells how long a backlog took, and the window is the backlog that would take the target time. That
//! covers links, disks and processors alike. (Decision 0106.)
//!
//! Holds: the target exceeds the time of a batch that waits for no other, so far links and slow flushes keep
//! their throughput. Only speed depends on this file. The caller passes the current time as `now`.
//! Not here: what a step costs (`log`), and who gets the room (`room`).

use std::time::Duration;

use crate::runtime::Instant;

/// The target while nobody waits for the log. The first sync waits this long.
const TARGET: Duration = Duration::from_millis(300);
/// The target while callers wait for the log.
const TARGET_AWAITED: Duration = Duration::from_millis(80);
/// Slow round trips and flushes raise the target up to this, unless a single batch needs more than half.
const TARGET_MAX: Duration = Duration::from_secs(2);
/// Batches are committed one by one, so a busy log needs time for this many commits. It is also the most
/// packs that are under way.
const DEPTH_MAX: u32 = 4;
/// A caller that has waited for the log is expected back for this long.
const AWAITED_FOR: Duration = Duration::from_secs(5);
/// The log counts as congested for this long after a batch has queued.
const CONGESTED_FOR: Duration = Duration::from_secs(5);
/// A measurement counts for this long: a laptop may move to another link.
const MEASURED_FOR: Duration = Duration::from_secs(10);
/// The window without a measurement: four seconds at 1 Mbit/s, and 140 ms at 30 Mbit/s.
const UNMEASURED_LEN: usize = 512 << 10;
/// The least window: room for some hundred changes of names. So short a backlog delays no batch.
pub(super) const LEN_MIN: usize = 32 << 10;
/// A batch proves at most this multiple of its backlog, because even a slow link lets a short burst through.
const PROVEN_MAX: u32 = 16;
/// The same for a lone batch of a congested log. All its time counts as latency, so it would prove any rate.
const PROVEN_BY_PROBE_MAX: u32 = 4;
/// A pack is sent once only if that saves this much time. On a fast link it would only cost more requests.
const SAVING_MIN: Duration = Duration::from_millis(20);
/// Probes lie at least this far apart, and this many times the time of a lone batch, which each of them
/// wastes.
const PROBE_GAP: (Duration, u32) = (Duration::from_secs(2), 30);

/// What a batch tells about one of its changes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    /// The cost of the steps that were in the log before the change, and that of the change itself.
    pub(super) ahead: usize,
    pub(super) cost: usize,
    /// How long the change was in the log.
    pub(super) took: Duration,
    /// The time for storing the batch's pack, if it had one.
    pub(super) upload: Option<Duration>,
    /// The bytes of the batch's steps, and the time for committing them.
    pub(super) steps_len: usize,
    pub(super) commit: Duration,
}

impl Sample {
    const fn backlog(&self) -> usize {
        self.ahead + self.cost
    }

    /// True if the batch was short, and has waited for no other.
    const fn is_lone(&self) -> bool {
        self.ahead < LEN_MIN && self.steps_len < 2 * LEN_MIN
    }
}

/// The time of an upload or a commit that meets no queue. Any measurement lowers it. Only two lone batches in
/// a row raise it, or the log would take its own queue for latency, and grow without end.
#[derive(Clone, Copy, Debug, Default)]
struct Latency {
    least: Option<Duration>,
    last_lone: Option<Duration>,
}

impl Latency {
    fn note(&mut self, took: Duration, is_lone: bool) {
        let bound = if is_lone { self.last_lone.replace(took) } else { self.least };
        self.least = Some(bound.map_or(took, |bound| bound.min(took)));
    }

    fn get(self) -> Duration {
        self.least.unwrap_or_default()
    }
}

/// Something that holds until a moment.
#[derive(Clone, Copy, Debug, Default)]
struct Until(Option<Instant>);

impl Until {
    fn set(&mut self, end: Instant) {
        self.0 = Some(end);
    }

    fn holds(self, now: Instant) -> bool {
        self.0.is_some_and(|end| now < end)
    }
}

#[derive(Debug, Default)]
pub(super) struct LogWindow {
    /// The sample from which the window follows, and when it was taken.
    measured: Option<(Sample, Instant)>,
    upload: Latency,
    commit: Latency,
    /// Uploads count only while batches have packs.
    has_packs: Until,
    is_awaited: Until,
    is_congested: Until,
    /// A probe shrinks the window until a lone batch has shown the latency, as in BBR.
    is_probing: Until,
    was_probed: Until,
}

impl LogWindow {
    /// The cost of the steps up to which the log takes another change.
    pub(super) fn len(&self, now: Instant) -> usize {
        if self.is_probing.holds(now) { LEN_MIN } else { self.measured_len(now) }
    }

    /// True if links or servers have lately limited the log, and not the programs that fill it.
    pub(super) fn is_congested(&self, now: Instant) -> bool {
        self.is_congested.holds(now)
    }

    /// How many packs a congested log has under way. Each costs flushes, so they are just enough that the
    /// others cover the latency of one. Their commits take at most half of the target.
    pub(super) fn depth(&self, now: Instant) -> usize {
        let target = self.target(now);
        let covers = |depth: u32| target * (depth - 1) / depth >= self.lone_time(now) * 3 / 2;
        let has_time_for = |depth: u32| self.commit.get() * depth <= target / 2;
        let depth = (2..DEPTH_MAX).find(|depth| covers(*depth) || !has_time_for(depth + 1));
        depth.unwrap_or(DEPTH_MAX) as usize
    }

    /// The cost at which a pack is cut from a log that was filled up to `backlog`. `None` unless the log is
    /// congested: one large batch is cheaper then.
    pub(super) fn part_len(&self, backlog: usize, now: Instant) -> Option<usize> {
        self.is_congested(now).then(|| self.measured_len(now).max(backlog) / self.depth(now))
    }

    /// True if a pack of this cost should cross the link only once. That saves two of three copies, and
    /// takes two more round trips.
    pub(super) fn sends_once(&self, cost: usize, now: Instant) -> bool {
        let saves_time = |sample: Sample| {
            let transfer = sample.took.saturating_sub(self.latency(now));
            let least = SAVING_MIN.max(self.commit.get() * 2);
            transfer.as_micros() * cost as u128 * 2 > least.as_micros() * sample.backlog() as u128 * 3
        };
        cost >= LEN_MIN && (self.is_congested(now) || self.recent(now).is_some_and(saves_time))
    }

    pub(super) fn commit_time(&self) -> Duration {
        self.commit.get()
    }

    /// How long a change should stay in a full log.
    pub(super) fn target(&self, now: Instant) -> Duration {
        let pipeline = self.upload_time(now) + self.commit.get() * DEPTH_MAX;
        let needed = if self.is_awaited.holds(now) { pipeline * 3 / 2 } else { pipeline * 2 };
        needed.min(TARGET_MAX.max(self.lone_time(now) * 2)).max(self.least_target(now))
    }

    /// Notes that a caller or another client waits for a backlog of this cost.
    pub(super) fn note_awaited(&mut self, backlog: usize, now: Instant) {
        if backlog >= LEN_MIN {
            self.is_awaited.set(now + AWAITED_FOR);
        }
    }

    /// Notes the time of an update that gives no sample.
    pub(super) fn note_commit(&mut self, took: Duration) {
        self.commit.note(took, false);
    }

    /// Learns from a batch. A quick one can only widen the window, because it says nothing against the
    /// cluster that there was little to send.
    pub(super) fn note_batch(&mut self, sample: Sample, now: Instant) {
        self.commit.note(sample.commit, sample.is_lone());
        if let Some(upload) = sample.upload {
            self.upload.note(upload, sample.is_lone());
            self.has_packs.set(now + MEASURED_FOR);
        }
        let target = self.target(now);
        let is_late = !sample.is_lone() && sample.took > target;
        if is_late || self.proven_len(&sample, now) >= self.measured_len(now) {
            self.measured = Some((sample, now));
        }
        if !sample.is_lone() && sample.took > (self.lone_time(now) + target) / 2 {
            self.is_congested.set(now + CONGESTED_FOR);
        }
        self.probe_if_due(&sample, now);
    }

    /// A congested log has no lone batches, so a latency that is too high would keep the target long.
    fn probe_if_due(&mut self, sample: &Sample, now: Instant) {
        let target = self.target(now);
        let next_probe = now + PROBE_GAP.0.max(self.lone_time(now) * PROBE_GAP.1);
        if sample.is_lone() && (sample.upload.is_some() || !self.has_packs.holds(now)) {
            self.is_probing = Until::default();
            self.was_probed.set(next_probe);
        } else if self.is_congested(now) && target > self.least_target(now) && !self.was_probed.holds(now) {
            // The log must first drain. The end is for a load that has turned to changes without packs.
            self.is_probing.set(now + target * 3);
            self.was_probed.set(next_probe.max(now + target * 3));
        }
    }

    fn measured_len(&self, now: Instant) -> usize {
        self.recent(now).map_or(UNMEASURED_LEN, |sample| self.proven_len(&sample, now))
    }

    fn recent(&self, now: Instant) -> Option<Sample> {
        self.measured.filter(|(_, at)| now < *at + MEASURED_FOR).map(|(sample, _)| sample)
    }

    /// The backlog that would have taken the target time.
    fn proven_len(&self, sample: &Sample, now: Instant) -> usize {
        let latency = self.latency(now);
        let allowed = self.target(now) - latency;
        let is_probe = sample.is_lone() && self.is_congested(now);
        let factor_max = if is_probe { PROVEN_BY_PROBE_MAX } else { PROVEN_MAX };
        let needed = sample.took.saturating_sub(latency).max(allowed / factor_max);
        let len = sample.backlog() as u128 * allowed.as_micros() / needed.as_micros();
        usize::try_from(len).unwrap_or(usize::MAX).max(LEN_MIN)
    }

    /// The part of a batch's time that surely does not depend on its length. An upload includes the time for
    /// its bytes, so it counts only as much as a commit.
    fn latency(&self, now: Instant) -> Duration {
        self.lone_time(now).min(self.commit.get() * 2)
    }

    fn least_target(&self, now: Instant) -> Duration {
        if self.is_awaited.holds(now) { TARGET_AWAITED } else { TARGET }
    }

    fn upload_time(&self, now: Instant) -> Duration {
        if self.has_packs.holds(now) { self.upload.get() } else { Duration::ZERO }
    }

    fn lone_time(&self, now: Instant) -> Duration {
        self.upload_time(now) + self.commit.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: usize = 100_000;

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// A cluster that stores `rate` bytes a millisecond, and a program that always fills the window.
    struct Path {
        window: LogWindow,
        now: Instant,
        rate: usize,
        upload: Duration,
        commit: Duration,
        is_awaited: bool,
    }

    impl Path {
        fn new(rate: usize, upload: Duration, commit: Duration) -> Self {
            let mut window = LogWindow::default();
            window.note_commit(commit);
            Self { window, now: crate::runtime::now(), rate, upload, commit, is_awaited: false }
        }

        /// Stores `backlog` bytes, and returns how long that took.
        fn store(&mut self, backlog: usize) -> Duration {
            let upload = self.upload + ms((backlog / self.rate) as u64);
            let took = upload + self.commit;
            let cost = FILE.min(backlog);
            let commit = self.commit;
            let sample =
                Sample { ahead: backlog - cost, cost, took, upload: Some(upload), steps_len: 99, commit };
            if self.is_awaited {
                self.window.note_awaited(backlog, self.now);
            }
            self.now += took;
            self.window.note_batch(sample, self.now);
            took
        }

        /// The times of the next `count` full windows, sorted.
        fn fill(&mut self, count: usize) -> Vec<Duration> {
            let mut times = Vec::new();
            for _ in 0..count {
                times.push(self.store(self.window.len(self.now).next_multiple_of(FILE)));
            }
            times.sort();
            times
        }
    }

    #[test]
    fn a_full_log_takes_the_target_time_which_is_short_while_somebody_waits() {
        for rate in [3750, 12_500, 1_000_000] {
            let mut path = Path::new(rate, ms(2), ms(2));
            let times = path.fill(50);
            assert!(times[25] >= TARGET * 9 / 10 && times[49] <= ms(400), "{rate}: {times:?}");
            path.is_awaited = true;
            path.fill(1);
            let times = path.fill(50);
            assert!(times[25] >= TARGET_AWAITED * 9 / 10 && times[49] <= ms(110), "{rate}: {times:?}");
            assert!(path.window.is_congested(path.now));
            path.is_awaited = false;
            assert!(path.fill(100)[99] >= TARGET * 9 / 10, "{rate}");
        }
    }

    #[test]
    fn one_batch_shows_that_the_link_has_become_slow() {
        let mut path = Path::new(100_000, ms(2), ms(2));
        path.fill(9);
        path.rate = 3750;
        path.fill(1);
        assert!(path.fill(20)[19] <= ms(400));
    }

    #[test]
    fn a_latency_above_the_target_does_not_close_the_window_even_if_it_is_new() {
        for (upload, commit) in [(100, 100), (400, 2), (2, 400)] {
            let mut path = Path::new(12_500, ms(2), ms(2));
            path.is_awaited = true;
            path.fill(9);
            path.upload = ms(upload);
            path.commit = ms(commit);
            path.fill(30);
            let transfer = path.fill(21)[10] - path.upload - path.commit;
            assert!(transfer >= (path.upload + path.commit) / 3, "{upload} {commit}: {transfer:?}");
        }
    }

    #[test]
    fn a_probe_finds_a_latency_that_its_own_queue_hides() {
        let mut path = Path::new(12_500, ms(500), ms(2));
        path.is_awaited = true;
        path.fill(30);
        path.upload = ms(2);
        path.fill(100);
        assert_eq!(path.window.target(path.now), TARGET_AWAITED);
    }

    #[test]
    fn a_short_log_narrows_nothing_and_a_measurement_ends() {
        let mut path = Path::new(1_000_000, ms(1), ms(1));
        path.store(4 * FILE);
        let proven = 4 * FILE * PROVEN_MAX as usize;
        assert_eq!(path.window.len(path.now), proven);
        path.store(100);
        path.commit = ms(900);
        path.store(100);
        assert_eq!(path.window.len(path.now), proven);
        assert!(!path.window.is_congested(path.now));
        assert_eq!(path.window.len(path.now + MEASURED_FOR), UNMEASURED_LEN);
    }

    #[test]
    fn a_pack_is_sent_once_only_if_that_saves_more_than_its_round_trips() {
        for (rate, round_trip, expected) in [(12_500, 1, true), (1_000_000, 1, false), (12_500, 100, false)] {
            let mut path = Path::new(rate, ms(round_trip), ms(round_trip));
            path.store(6 * FILE);
            assert_eq!(path.window.sends_once(9 * FILE, path.now), expected, "{rate} {round_trip}");
        }
    }

    #[test]
    fn a_long_log_leaves_in_few_packs_after_the_window_has_shrunk() {
        let mut path = Path::new(12_500, ms(2), ms(2));
        assert_eq!(path.window.part_len(0, path.now), None);
        path.fill(9);
        assert!(path.window.part_len(400 * FILE, path.now) >= Some(100 * FILE));
    }
}
