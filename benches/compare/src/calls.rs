//! Repeats a call in many threads or tasks, and counts. Each caller has one call in flight.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;

use crate::machine::{seconds, wait};
use crate::table::{Table, median, sorted};

/// Runs `work` in `workers` threads, and returns the seconds until all have ended.
pub fn together(workers: usize, work: &(dyn Fn(usize) + Sync)) -> f64 {
    seconds(|| {
        std::thread::scope(|scope| {
            for worker in 0..workers {
                scope.spawn(move || work(worker));
            }
        });
    })
}

/// Divides `count` calls among `workers` threads, and returns the calls per second.
pub fn share(workers: usize, count: usize, call: &(dyn Fn(usize) + Sync)) -> f64 {
    count as f64 / together(workers, &|worker| (worker..count).step_by(workers).for_each(call))
}

/// The calls per second of `workers` threads. `call` gets its worker, and the number of that worker's calls.
pub fn rate(workers: usize, time: Duration, call: &(dyn Fn(usize, usize) + Sync)) -> f64 {
    rate_while(workers, time, &|worker, number| {
        call(worker, number);
        true
    })
}

/// As [`rate`], but `call` returns false when it has run out of work. Then all workers stop, because the rest
/// of the time would measure fewer workers.
pub fn rate_while(workers: usize, time: Duration, call: &(dyn Fn(usize, usize) -> bool + Sync)) -> f64 {
    let stop = AtomicBool::new(false);
    let total = AtomicUsize::new(0);
    let began = Instant::now();
    let took = together(workers, &|worker| {
        let goes_on = || began.elapsed() < time && !stop.load(Ordering::Relaxed);
        let count = (0..).take_while(|&number| (number == 0 || goes_on()) && call(worker, number)).count();
        stop.store(true, Ordering::Relaxed);
        total.fetch_add(count, Ordering::Relaxed);
    });
    total.into_inner() as f64 / took
}

/// The calls of a measurement with tasks.
pub struct Calls {
    seconds: f64,
    /// For each call, in seconds: when it ended, and how long it took.
    all: Vec<(f64, f64)>,
}

impl Calls {
    /// As [`rate`], with tasks instead of threads.
    pub fn measure(
        callers: usize,
        time: Duration,
        call: impl Fn(usize, usize) -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) -> Self {
        let call = Arc::new(call);
        let began = Instant::now();
        let spawn = |caller| {
            let call = call.clone();
            tokio::spawn(async move {
                let mut own = Vec::new();
                while began.elapsed() < time {
                    let from = Instant::now();
                    call(caller, own.len()).await;
                    own.push((began.elapsed().as_secs_f64(), from.elapsed().as_secs_f64()));
                }
                own
            })
        };
        let all = wait(async { futures::future::try_join_all((0..callers).map(spawn)).await }).unwrap();
        Self { seconds: began.elapsed().as_secs_f64(), all: all.concat() }
    }

    /// Calls per second in the moments that `counts` accepts; it gets the seconds since the start.
    pub fn rate_when(&self, counts: impl Fn(f64) -> bool) -> f64 {
        let millis = (0..).map(|ms| f64::from(ms) / 1e3).take_while(|at| *at < self.seconds);
        let calls = self.all.iter().filter(|(end, _)| counts(*end)).count();
        1e3 * calls as f64 / millis.filter(|at| counts(*at)).count() as f64
    }

    pub fn speed(&self) -> Speed {
        let took = sorted(&self.all.iter().map(|(_, took)| took * 1e3).collect::<Vec<_>>());
        let p99 = took.get(took.len() * 99 / 100).copied().unwrap_or(f64::NAN);
        Speed([took.len() as f64 / self.seconds, median(&took), p99])
    }
}

/// Calls per second, and the median and the 99th percentile of their times in milliseconds.
pub struct Speed(pub [f64; 3]);

impl Speed {
    pub fn add_to(&self, table: &mut Table, what: &str, column: &str) {
        for (unit, figure) in ["1/s", "p50, ms", "p99, ms"].iter().zip(self.0) {
            table.add(&format!("{what}, {unit}"), column, figure);
        }
    }
}
