//! Two mounts share one directory or one file, so that each needs what the other has cached.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::machine::seconds;
use crate::ours::Ours;
use crate::plan::Plan;
use crate::sides::{MODES, Side};
use crate::table::Table;

pub fn measure(plan: &Plan) -> Vec<Table> {
    let time = plan.time(3_000);
    let clusters: Vec<Ours> = plan.builds().iter().map(|build| Ours::start(plan, build, 3, 3)).collect();
    let pairs_of = |ours| MODES.map(|(name, mode)| [(); 2].map(|()| Side::ours(ours, name, mode, None)));
    let mut pairs: Vec<[Side; 2]> = clusters.iter().flat_map(pairs_of).collect();
    let mut tables = [
        format!("Calls a second of both mounts together, during {time:?}."),
        "Share of the mount that made fewer calls, %.".into(),
        "The longest call, ms.".into(),
    ]
    .map(Table::new);
    for (n, (what, work)) in WORKS.repeat(plan.runs(1)).into_iter().enumerate() {
        if n > 0 && n % WORKS.len() == 0 {
            pairs.reverse();
        }
        for (how, order) in ORDERS {
            for [one, other] in &pairs {
                let dir = rand::random::<u64>().to_string();
                let mut both = [Sharer::new(0, &one.root.join(&dir)), Sharer::new(1, &other.root.join(&dir))];
                let took = seconds(|| order(&mut both, work, time));
                let [a, b] = both.each_ref().map(|sharer| sharer.calls as f64);
                let longest = both[0].longest.max(both[1].longest).as_secs_f64();
                let figures = [(a + b) / took, 100.0 * a.min(b) / (a + b), 1e3 * longest];
                for (table, figure) in tables.iter_mut().zip(figures) {
                    table.add(&format!("{what}, {how}"), &one.column, figure);
                }
            }
        }
    }
    tables.into()
}

/// One of the two clients.
struct Sharer {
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
type Work = fn(&Sharer);
const WORKS: [(&str, Work); 4] = [
    ("create in one directory", |sharer| drop(File::create_new(sharer.name(sharer.calls)).unwrap())),
    ("rename in one directory", |sharer| {
        fs::rename(sharer.moved(sharer.calls), sharer.moved(sharer.calls + 1)).unwrap()
    }),
    ("write + fsync of one page", |sharer| {
        sharer.file.write_all_at(&sharer.calls.to_le_bytes(), 8 * sharer.number).unwrap();
        sharer.file.sync_data().unwrap();
    }),
    ("append to one file", |sharer| (&sharer.log).write_all(&[b'x'; 100]).unwrap()),
];

impl Sharer {
    fn new(number: u64, dir: &Path) -> Self {
        fs::create_dir_all(dir).unwrap();
        let file =
            OpenOptions::new().write(true).create(true).truncate(false).open(dir.join("file")).unwrap();
        let log = OpenOptions::new().append(true).create(true).open(dir.join("log")).unwrap();
        let sharer = Self { number, dir: dir.into(), file, log, calls: 0, longest: Duration::ZERO };
        File::create_new(sharer.moved(0)).unwrap();
        sharer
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
type Order = fn(&mut [Sharer; 2], Work, Duration);
const ORDERS: [(&str, Order); 3] = [
    ("call by call", |sharers, work, time| in_turns(sharers, work, time, 1)),
    ("50 calls each", |sharers, work, time| in_turns(sharers, work, time, 50)),
    ("at the same time", at_the_same_time),
];

fn in_turns(sharers: &mut [Sharer; 2], work: Work, time: Duration, calls: usize) {
    let began = Instant::now();
    while began.elapsed() < time {
        sharers.iter_mut().for_each(|sharer| (0..calls).for_each(|_| sharer.call(work)));
    }
}

fn at_the_same_time(sharers: &mut [Sharer; 2], work: Work, time: Duration) {
    let began = Instant::now();
    std::thread::scope(|scope| {
        for sharer in sharers {
            scope.spawn(move || {
                while began.elapsed() < time {
                    sharer.call(work);
                }
            });
        }
    });
}
