//! The queue of a disk keeps its rate, keeps the wait of short calls short, and shares it. The disks here are
//! models in virtual time.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::runtime::{self, Instant};
use crate::store::bulk_queue::{BulkQueue, NextPiece};
use crate::store::demand::{DiskAccess, DiskDemand, DiskUser};

const MIB: usize = 1 << 20;
const BLOCK: usize = 4 * MIB;
const THREADS: usize = 8;
const ONE: DiskUser = DiskUser::Client(1);
const OTHER: DiskUser = DiskUser::Client(2);

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A disk that serves in the order of arrival.
#[derive(Clone, Copy, Debug)]
struct Speed {
    mib_per_second: f64,
    /// Before a request that belongs to another call than the last one.
    seek: Duration,
    /// The time on the way, in which the disk can serve others. An open needs it too.
    latency: Duration,
}

const fn spinning(mib_per_second: f64, seek_ms: u64) -> Speed {
    Speed { mib_per_second, seek: ms(seek_ms), latency: Duration::from_micros(200) }
}

const fn remote(mib_per_second: f64, latency_ms: u64) -> Speed {
    Speed { mib_per_second, seek: Duration::ZERO, latency: ms(latency_ms) }
}

const NVME: Speed =
    Speed { mib_per_second: 3000.0, seek: Duration::ZERO, latency: Duration::from_micros(50) };

struct Call {
    demand: DiskDemand,
    left: usize,
    /// When its open or its piece ends. `None` while it waits for a piece.
    until: Option<Instant>,
}

/// What a stretch of time has shown.
#[derive(Default)]
struct Seen {
    moved: BTreeMap<DiskUser, usize>,
    /// How long a short call would have waited, just after each piece was given to the disk.
    waits: Vec<Duration>,
    calls_max: usize,
    piece_max: usize,
}

impl Seen {
    fn share_of(&self, user: DiskUser) -> f64 {
        self.moved[&user] as f64 / self.moved.values().sum::<usize>() as f64
    }

    fn wait_at(&mut self, percent: usize) -> Duration {
        self.waits.sort();
        self.waits[(self.waits.len() - 1) * percent / 100]
    }
}

/// Each call that ends is followed by another one like it.
struct Model {
    queue: BulkQueue<(u64, DiskDemand)>,
    calls: BTreeMap<u64, Call>,
    call_count: u64,
    speed: Speed,
    /// This user's bytes are in the page cache.
    cached: Option<DiskUser>,
    now: Instant,
    free_at: Instant,
    last_served: u64,
}

impl Model {
    fn new(speed: Speed) -> Self {
        let now = runtime::now();
        let queue = BulkQueue::new(THREADS);
        Self {
            queue,
            calls: BTreeMap::new(),
            call_count: 0,
            speed,
            cached: None,
            now,
            free_at: now,
            last_served: 0,
        }
    }

    fn add(&mut self, count: usize, user: DiskUser, access: DiskAccess, len: usize) {
        let demand = DiskDemand { user, access, len };
        for _ in 0..count {
            self.call_count += 1;
            self.queue.push(self.call_count, demand, (self.call_count, demand), self.now);
        }
    }

    fn pause(&mut self, time: Duration) {
        self.queue.drain();
        std::mem::take(&mut self.calls).into_keys().for_each(|number| self.queue.finish(number, self.now));
        self.now += time;
    }

    fn run(&mut self, time: Duration) -> Seen {
        let mut seen = Seen::default();
        let end = self.now + time;
        while self.now < end {
            while let Some((number, demand)) = self.queue.pop(self.now) {
                let open =
                    self.speed.latency + if demand.is_short() { self.speed.seek } else { Duration::ZERO };
                let left = if demand.is_short() { 0 } else { demand.len };
                self.calls.insert(number, Call { demand, left, until: Some(self.now + open) });
            }
            seen.calls_max = seen.calls_max.max(self.calls.len());
            for number in Vec::from_iter(self.calls.keys().copied()) {
                if self.calls[&number].until.is_none()
                    && let NextPiece::Move(len) = self.queue.next_piece(number, self.now)
                {
                    self.give(number, len, &mut seen);
                }
            }
            let next = self.calls.iter().filter_map(|(number, call)| Some((call.until?, *number))).min();
            let (until, number) = next.expect("the oldest call goes on");
            self.now = until;
            let call = self.calls.get_mut(&number).unwrap();
            call.until = None;
            self.queue.end_piece(number, call.left, until);
            if call.left == 0 {
                let DiskDemand { user, access, len } = call.demand;
                *seen.moved.entry(user).or_default() += if call.demand.is_short() { len } else { 0 };
                self.calls.remove(&number);
                self.queue.finish(number, until);
                self.add(1, user, access, len);
            }
        }
        seen
    }

    fn give(&mut self, number: u64, len: usize, seen: &mut Seen) {
        let call = self.calls.get_mut(&number).unwrap();
        assert!(len == call.left || (len > 0 && len.is_multiple_of(4096)), "{len} of {}", call.left);
        call.left -= len;
        *seen.moved.entry(call.demand.user).or_default() += len;
        seen.piece_max = seen.piece_max.max(len);
        if self.cached == Some(call.demand.user) {
            call.until = Some(self.now + Duration::from_nanos(len as u64 / 5));
            return;
        }
        let seek = if self.last_served == number { Duration::ZERO } else { self.speed.seek };
        let transfer = Duration::from_secs_f64(len as f64 / MIB as f64 / self.speed.mib_per_second);
        self.last_served = number;
        self.free_at = self.free_at.max(self.now) + seek + transfer;
        call.until = Some(self.free_at + self.speed.latency);
        seen.waits.push(self.free_at - self.now);
    }
}

const KINDS: [DiskAccess; 3] = [DiskAccess::DirectRead, DiskAccess::CachedRead, DiskAccess::Write];

/// The MiB a second that eight threads reach without a queue.
fn unqueued_rate(speed: Speed, access: DiskAccess) -> f64 {
    let request_mib = if access == DiskAccess::DirectRead { 1.0 } else { 4.0 };
    let busy = speed.seek.as_secs_f64() + request_mib / speed.mib_per_second;
    let block_time = speed.latency.as_secs_f64() + (busy + speed.latency.as_secs_f64()) * 4.0 / request_mib;
    (request_mib / busy).min(THREADS as f64 * 4.0 / block_time)
}

#[test]
fn any_disk_keeps_its_rate_and_a_short_queue() {
    let local = [spinning(4.0, 4), spinning(15.0, 4), spinning(150.0, 10), remote(500.0, 0), NVME];
    let far = [remote(110.0, 1), remote(110.0, 10), remote(100.0, 20), remote(500.0, 50), remote(10.0, 20)];
    for speed in local.into_iter().chain(far) {
        for access in KINDS {
            let mut model = Model::new(speed);
            model.add(16, ONE, access, BLOCK);
            let time =
                Duration::from_secs_f64((1000.0 / speed.mib_per_second).min(12.0)) + 100 * speed.latency;
            let mut seen = model.run(time);
            let rate = seen.moved[&ONE] as f64 / MIB as f64 / time.as_secs_f64();
            let ratio = rate / unqueued_rate(speed, access);
            assert!(ratio >= 0.9, "{speed:?}, {access:?}: {ratio} of the rate");
            let wait = seen.wait_at(90);
            assert!(wait <= ms(50) + speed.seek + 3 * speed.latency, "{speed:?}, {access:?}: {wait:?}");
        }
    }
}

#[test]
fn a_fast_disk_gets_whole_blocks_from_all_threads_within_milliseconds() {
    let mut model = Model::new(NVME);
    model.add(16, ONE, DiskAccess::Write, BLOCK);
    let seen = model.run(ms(15));
    assert_eq!((seen.calls_max, seen.piece_max), (THREADS, BLOCK));
}

#[test]
fn a_disk_that_turns_slow_is_relieved_at_once() {
    for access in KINDS {
        for has_pause in [false, true] {
            let mut model = Model::new(NVME);
            model.add(8, ONE, access, BLOCK);
            model.run(ms(100));
            model.speed = spinning(4.0, 4);
            if has_pause {
                model.pause(ms(3000));
                model.add(8, ONE, access, BLOCK);
            } else {
                // The disk has been given up to eight blocks.
                model.run(ms(9000));
            }
            let longest = model.run(ms(5000)).wait_at(100);
            assert!(longest <= ms(100), "{access:?}, pause: {has_pause}: {longest:?}");
        }
    }
}

#[test]
fn reads_from_the_page_cache_do_not_hide_a_slow_disk() {
    for access in KINDS {
        let mut model = Model { cached: Some(OTHER), ..Model::new(spinning(15.0, 4)) };
        model.add(8, ONE, access, BLOCK);
        model.add(8, OTHER, DiskAccess::CachedRead, BLOCK);
        let longest = model.run(ms(12_000)).wait_at(100);
        assert!(longest <= ms(100), "{access:?}: {longest:?}");
    }
}

#[test]
fn clients_share_equally_and_background_work_gets_a_fifth() {
    for (access, len) in [(DiskAccess::Write, BLOCK), (DiskAccess::DirectRead, 64 << 10)] {
        let mut model = Model::new(spinning(15.0, 4));
        model.add(2, ONE, DiskAccess::DirectRead, MIB);
        model.add(32, OTHER, DiskAccess::Write, BLOCK);
        model.add(3, DiskUser::Background, access, len);
        let seen = model.run(ms(40_000));
        for (user, wanted) in [(ONE, 0.4), (OTHER, 0.4), (DiskUser::Background, 0.2)] {
            let share = seen.share_of(user);
            assert!((share - wanted).abs() < 0.03, "{user:?} has {share}, background calls have {len} bytes");
        }
    }
}

#[test]
fn a_cancelled_call_frees_its_place_and_a_hanging_one_holds_up_others_only_briefly() {
    let mut queue = BulkQueue::new(THREADS);
    let now = runtime::now();
    for number in 0..4 {
        queue.push(number, DiskDemand { user: ONE, access: DiskAccess::DirectRead, len: BLOCK }, number, now);
    }
    assert_eq!([queue.pop(now), queue.pop(now)], [Some(0), None]);
    assert_eq!([queue.cancel(1), queue.cancel(0)], [Some(1), None]);
    assert_eq!(queue.next_piece(0, now), NextPiece::Stop);
    queue.finish(0, now);
    assert_eq!([queue.pop(now), queue.pop(now)], [Some(2), None]);
    assert_eq!(queue.next_piece(2, now), NextPiece::Move(128 << 10));
    assert_eq!([queue.is_serving(ONE, now), queue.is_serving(OTHER, now)], [true, false]);

    let later = now + ms(1000);
    assert_eq!((queue.is_serving(ONE, later), queue.longest_wait(later)), (false, ms(1000)));
    assert_eq!(queue.pop(later), Some(3));
    assert_eq!(queue.next_piece(3, later), NextPiece::Move(128 << 10));
}
