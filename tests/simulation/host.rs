//! A simulated machine: a runtime with a clock of its own, a disk, and the program that runs on it.
//!
//! Holds: all hosts share one thread. They take turns to advance by one tick, so no host receives a message
//! before the simulated time at which it was sent.

use std::cell::Cell;
use std::future::Future;
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use pohmelfs_base::types::Timestamp;
use pohmelfs_transport::net::simulated::{HostId, Network};
use pohmelfs_transport::runtime::disk::{CrashKeeps, MemoryDisk};
use pohmelfs_transport::runtime::simulated::{run_for, set_wall_clock};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;

/// How far a host advances at a time; every message between hosts takes at least this long. The timers of
/// tokio round up to whole milliseconds, so with a shorter tick the clocks of the hosts would run ahead of
/// the cluster's clock.
pub const TICK: Duration = Duration::from_millis(1);
/// Number of ticks after which a fast clock has gained one extra tick.
const GAINS_EVERY: u128 = 100;
/// How long a disk takes to sync.
pub const DISK_LATENCY: RangeInclusive<Duration> = Duration::from_micros(100)..=Duration::from_millis(3);
/// The time at which wall clocks start: a day in 2026, in nanoseconds since 1970.
const EPOCH: i64 = 1_780_000_000_000_000_000;

/// The program of a host.
pub type Program = Box<dyn Fn(Arc<MemoryDisk>) -> Pin<Box<dyn Future<Output = ()> + Send>>>;

/// One machine.
pub struct Host {
    pub name: String,
    pub id: HostId,
    pub disk: Arc<MemoryDisk>,
    /// How far the host's wall clock is ahead of the cluster's time, in nanoseconds.
    pub skew: i64,
    /// If true, the host's clocks run 1 % faster than the cluster's time.
    pub is_fast: bool,
    /// If true, the host's program is paused (as by SIGSTOP), but its kernel keeps running.
    pub is_paused: bool,
    is_asleep: bool,
    is_full: bool,
    /// True if the program has ended and left no task. Only a question can spawn a new one.
    is_spent: Cell<bool>,
    /// How far the host's clock must jump before the program continues: the time that passed during a pause,
    /// or that a fast clock has gained.
    lag: Duration,
    network: Network,
    program: Program,
    running: Option<(Runtime, JoinHandle<()>)>,
}

impl Host {
    pub fn new(network: &Network, name: &str, program: Program) -> Self {
        Self {
            name: name.to_owned(),
            id: network.add_host(name),
            disk: fresh_disk(name.len() as u64),
            skew: 0,
            is_fast: false,
            is_paused: false,
            is_asleep: false,
            is_full: false,
            is_spent: Cell::new(false),
            lag: Duration::ZERO,
            network: network.clone(),
            program,
            running: None,
        }
    }

    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// True if the host's program has ended by itself.
    pub fn has_ended(&self) -> bool {
        self.running.as_ref().is_some_and(|(_, program)| program.is_finished())
    }

    /// Suspends or wakes the machine. Of its clocks, only the wall clock goes on meanwhile.
    pub fn set_asleep(&mut self, is_asleep: bool) {
        self.is_asleep = is_asleep;
        self.network.set_asleep(self.id, is_asleep);
    }

    pub fn set_full(&mut self, is_full: bool) {
        self.is_full = is_full;
        self.disk.set_total(if is_full { 0 } else { 1 << 40 });
    }

    pub fn is_full(&self) -> bool {
        self.is_full
    }

    /// Starts the host's program, unless it is already running.
    pub fn start(&mut self) {
        if self.running.is_some() {
            return;
        }
        self.network.power_on(self.id);
        self.network.run_as(self.id);
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let program = runtime.spawn((self.program)(self.disk.clone()));
        self.running = Some((runtime, program));
        self.is_spent.set(false);
        self.is_paused = false;
        self.lag = Duration::ZERO;
    }

    /// Runs the host for one tick; `at` is the time since the start.
    pub fn tick(&mut self, at: Duration) {
        let Some((runtime, program)) = &self.running else { return };
        if self.is_asleep {
            return;
        }
        if self.is_fast && (at.as_nanos() / TICK.as_nanos()).is_multiple_of(GAINS_EVERY) {
            self.lag += TICK;
            self.skew += i64::try_from(TICK.as_nanos()).unwrap();
        }
        let is_spent = self.is_spent.get_mut();
        *is_spent = *is_spent || (program.is_finished() && runtime.metrics().num_alive_tasks() == 0);
        if self.is_paused || *is_spent {
            self.lag += TICK;
            return;
        }
        self.network.run_as(self.id);
        let since = i64::try_from(at.as_nanos()).unwrap();
        set_wall_clock(Timestamp(EPOCH + since + self.skew));
        let lag = std::mem::take(&mut self.lag);
        if lag.is_zero() {
            return run_for(runtime, TICK);
        }
        runtime.block_on(async {
            // Advance the clock by the whole lag at once. A sleep would run the tasks at the moments in
            // between, but a real process sees only the current time after SIGCONT.
            tokio::time::advance(lag).await;
            tokio::time::sleep(TICK).await;
        });
    }

    /// Runs `question` on this host; it must take no simulated time. Returns `None` while the host is paused
    /// or down.
    pub fn ask<T>(&self, question: impl Future<Output = T>) -> Option<T> {
        let (runtime, _) = self.running.as_ref()?;
        if self.is_paused {
            return None;
        }
        self.network.run_as(self.id);
        self.is_spent.set(false);
        Some(runtime.block_on(question))
    }

    /// Kills the program as SIGKILL does: the kernel keeps running, so unsynced writes survive.
    pub fn kill(&mut self) {
        self.network.run_as(self.id);
        self.network.kill(self.id);
        self.end(CrashKeeps::All);
    }

    /// Cuts the power. `seed` decides which of the unsynced writes survive.
    pub fn power_off(&mut self, seed: u64) {
        self.network.run_as(self.id);
        self.network.power_off(self.id);
        self.end(CrashKeeps::Some(seed));
    }

    /// Replaces the host's disk by an empty one. The host must not be running.
    pub fn new_disk(&mut self) {
        assert!(!self.is_running(), "{} runs", self.name);
        self.disk = fresh_disk(self.id as u64);
        self.is_full = false;
    }

    fn end(&mut self, keeps: CrashKeeps) {
        // Stop the disk first, so that the program's tasks cannot write while they are dropped.
        self.disk.stop_after(0);
        drop(self.running.take());
        self.disk.crash(keeps);
        self.is_paused = false;
    }
}

pub fn fresh_disk(seed: u64) -> Arc<MemoryDisk> {
    let disk = MemoryDisk::new();
    disk.set_threads(false);
    disk.set_latency(DISK_LATENCY, seed);
    Arc::new(disk)
}

/// Runs a host for 10 s, and stops it by `stop` during the ticks `stopped`. Its program reads the clock once
/// in each tick. Returns these readings, in milliseconds.
fn readings(is_fast: bool, stopped: std::ops::Range<u32>, stop: fn(&mut Host, bool)) -> Vec<u128> {
    let readings = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let told = readings.clone();
    let program: Program = Box::new(move |_disk| {
        let told = told.clone();
        Box::pin(async move {
            let began = pohmelfs_transport::runtime::now();
            loop {
                pohmelfs_transport::runtime::sleep(TICK).await;
                told.lock().push(began.elapsed().as_millis());
            }
        })
    });
    let mut host = Host::new(&Network::install(), "host", program);
    host.is_fast = is_fast;
    host.start();
    for tick in 1..=10_001 {
        stop(&mut host, stopped.contains(&tick));
        host.tick(TICK * tick);
    }
    readings.lock().clone()
}

fn pause(host: &mut Host, is_paused: bool) {
    host.is_paused = is_paused;
}

#[test]
fn the_clock_of_a_sleeping_machine_stands_still() {
    assert_eq!(readings(false, 2_000..7_000, Host::set_asleep), Vec::from_iter(1..=5_000));
}

#[test]
fn a_clock_keeps_the_time_of_the_cluster_or_gains_one_percent() {
    for (is_fast, millis) in [(false, 10_000), (true, 10_100)] {
        for stopped in [0..0, 2_000..7_000] {
            let last = *readings(is_fast, stopped.clone(), pause).last().unwrap();
            assert!(last.abs_diff(millis) <= 1, "{last} ms; fast: {is_fast}, stopped: {stopped:?}");
        }
    }
}

#[test]
fn the_clock_of_a_paused_program_jumps_over_the_pause() {
    let seen = readings(false, 2_000..7_000, pause);
    assert_eq!(seen.iter().find(|millis| (2_000..6_999).contains(*millis)), None);
}
