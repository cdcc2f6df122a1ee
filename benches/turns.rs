//! A benchmark in which two clients share one directory or one file, so that each client needs what the other
//! has cached.
//!
//! Prints a table in Markdown. Each cell shows the calls per second of both clients together, the percentage
//! of the calls that the slower client made, and the duration of the longest call.
//! Uses only the standard library. Not here: starting the cluster and mounting it (`scripts/bench-mount`).
//!
//! ```text
//! turns SECONDS [NAME DIR_ON_ONE_MOUNT THE_SAME_DIR_ON_ANOTHER]...
//! ```
#![allow(clippy::unwrap_used, reason = "a measurement that fails is no measurement")]

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// One of the two clients.
struct Side {
    /// The number of this client: 0 or 1.
    number: u64,
    dir: PathBuf,
    /// A file that both clients have open all the time.
    file: File,
    /// A second file that both clients have open all the time. They append to it.
    log: File,
    calls: u64,
    longest: Duration,
}

/// What a client does in one call.
type Work = fn(&Side);
const WORKS: [(&str, Work); 4] = [
    ("create in one directory", |side| drop(File::create_new(side.name(side.calls)).unwrap())),
    ("rename in one directory", |side| {
        fs::rename(side.moved(side.calls), side.moved(side.calls + 1)).unwrap()
    }),
    ("write + fsync of one page", |side| {
        side.file.write_all_at(&side.calls.to_le_bytes(), 8 * side.number).unwrap();
        side.file.sync_data().unwrap();
    }),
    ("append to one file", |side| (&side.log).write_all(&[b'x'; 100]).unwrap()),
];

impl Side {
    fn new(number: u64, dir: &Path) -> Self {
        fs::create_dir_all(dir).unwrap();
        let file =
            OpenOptions::new().write(true).create(true).truncate(false).open(dir.join("file")).unwrap();
        let log = OpenOptions::new().append(true).create(true).open(dir.join("log")).unwrap();
        let side = Self { number, dir: dir.into(), file, log, calls: 0, longest: Duration::ZERO };
        File::create_new(side.moved(0)).unwrap();
        side
    }

    fn name(&self, call: u64) -> PathBuf {
        self.dir.join(format!("made-{}-{call}", self.number))
    }

    fn moved(&self, call: u64) -> PathBuf {
        self.dir.join(format!("moved-{}-{}", self.number, call % 2))
    }

    fn call(&mut self, work: Work) {
        let began = Instant::now();
        work(self);
        self.calls += 1;
        self.longest = self.longest.max(began.elapsed());
    }
}

/// A function that makes both clients repeat a `Work` for a given time: in turns, or both at once.
type Order = fn(&mut [Side; 2], Work, Duration);
const ORDERS: [(&str, Order); 3] = [
    ("call by call", |sides, work, time| in_turns(sides, work, time, 1)),
    ("50 calls each", |sides, work, time| in_turns(sides, work, time, 50)),
    ("at the same time", at_the_same_time),
];

fn in_turns(sides: &mut [Side; 2], work: Work, time: Duration, calls: usize) {
    let began = Instant::now();
    while began.elapsed() < time {
        sides.iter_mut().for_each(|side| (0..calls).for_each(|_| side.call(work)));
    }
}

fn at_the_same_time(sides: &mut [Side; 2], work: Work, time: Duration) {
    let began = Instant::now();
    std::thread::scope(|scope| {
        for side in sides {
            scope.spawn(move || {
                while began.elapsed() < time {
                    side.call(work);
                }
            });
        }
    });
}

/// Measures one kind of work in one order, and returns the text for its cell of the table.
fn measure(dirs: [PathBuf; 2], work: Work, order: Order, time: Duration) -> String {
    let mut sides = [Side::new(0, &dirs[0]), Side::new(1, &dirs[1])];
    let began = Instant::now();
    order(&mut sides, work, time);
    let [a, b] = &sides;
    let rate = (a.calls + b.calls) as f64 / began.elapsed().as_secs_f64();
    let share = 100 * a.calls.min(b.calls) / (a.calls + b.calls);
    format!("{rate:.0}/s, {share} %, {} ms", a.longest.max(b.longest).as_millis())
}

fn main() {
    // Ignore flags: `cargo bench` and `cargo test --benches` pass one to every target.
    let arguments: Vec<String> = std::env::args().skip(1).filter(|word| !word.starts_with("--")).collect();
    let Some((seconds, columns)) = arguments.split_first() else {
        println!("nothing to measure: see scripts/bench-mount");
        return;
    };
    let (time, columns) = (Duration::from_secs(seconds.parse().unwrap()), columns.as_chunks::<3>().0);
    let names: Vec<&str> = columns.iter().map(|[name, ..]| name.as_str()).collect();
    println!("| two clients | in which order | {} |", names.join(" | "));
    println!("|{}", "---|".repeat(2 + names.len()));
    let rows = WORKS.iter().flat_map(|work| ORDERS.iter().map(move |order| (work, order)));
    for (row, ((what, work), (how, order))) in rows.enumerate() {
        let cell = |[_, a, b]: &[String; 3]| {
            measure([a, b].map(|dir| Path::new(dir).join(format!("turns-{row}"))), *work, *order, time)
        };
        println!("| {what} | {how} | {} |", columns.iter().map(cell).collect::<Vec<_>>().join(" | "));
    }
}
