//! Large files where links are the limit, as on real machines: each data server and mount has one of its own.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use crate::chart;
use crate::link::Link;
use crate::machine::{MIB, seconds};
use crate::ours::Ours;
use crate::plan::Plan;
use crate::sides::{Moose, Side};
use crate::table::{Table, median};

/// Numbers of data servers, each with the rate of its links in percent of `--mbit`. Twelve links at the full
/// rate would make two processors the limit.
const CLUSTERS: [(usize, u32); 3] = [(3, 100), (6, 100), (12, 40)];

/// What the measurements on one number of data servers share.
struct Round<'r> {
    plan: &'r Plan,
    servers: Vec<Link>,
    clients: [Link; 3],
    mbit: u32,
}

pub fn measure(plan: &Plan) -> Vec<Table> {
    let rate_of = |percent| plan.mbit * percent / 100;
    let mut method = format!(
        "Rates are in links: 1 is {} Mbit/s, or {} with twelve servers. Three replicas; mounts write back.\n\
         A writer stores {} MiB and calls fsync. With three writers, only their own links are limited.\n\
         The reader is a new mount with an unlimited link; it reads one file of {} MiB per server, for at most {:?}.",
        plan.mbit,
        rate_of(CLUSTERS[2].1),
        written_mib(plan),
        read_mib(plan),
        read_time(plan),
    );
    let has_moose =
        !plan.without.iter().any(|start| "MooseFS".starts_with(start)) && Moose::describe(&mut method);
    let mut table = Table::new(method).ratio("POHMELFS", "MooseFS");
    Link::make_switch();
    for (count, percent) in CLUSTERS.into_iter().take(if plan.has("reader") { CLUSTERS.len() } else { 1 }) {
        let servers = Vec::from_iter((0..count).map(|_| Link::to_switch()));
        let round =
            Round { plan, servers, clients: [(); 3].map(|()| Link::to_switch()), mbit: rate_of(percent) };
        let ours =
            Vec::from_iter(plan.builds().iter().map(|build| Ours::behind(plan, build, &round.servers)));
        let moose = has_moose.then(|| Moose::start(Some(&Link::to_switch()), round.servers.iter().map(Some)));
        let mount = |link: &Link| {
            let sides = ours.iter().map(|ours| Side::ours(ours, "POHMELFS", "writeback", Some(link)));
            Vec::from_iter(sides.chain(moose.iter().map(|moose| moose.mount(Some(link)))))
        };
        if count == CLUSTERS[0].0 && plan.has("writers") {
            round.writers(&round.clients.each_ref().map(mount), &mut table);
        }
        if plan.has("reader") {
            round.reader(&mut mount(&round.clients[0]), &mut table);
        }
    }
    if let Some(path) = &plan.chart {
        let svg = chart(table.columns(), |row, column| median(table.cell(row, column)));
        fs::write(path, svg).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    }
    vec![table]
}

/// `rate` gets a row and a column.
pub fn chart(columns: &[String], rate: impl Fn(&str, &str) -> f64) -> String {
    let counts = CLUSTERS.map(|(count, _)| count);
    let line =
        |column: &String| (column.clone(), counts.map(|count| rate(&reader_row(count), column)).into());
    chart::svg("One program reads one file", &counts, &Vec::from_iter(columns.iter().map(line)))
}

fn written_mib(plan: &Plan) -> usize {
    plan.mebibytes(48)
}

fn read_mib(plan: &Plan) -> usize {
    plan.mebibytes(64)
}

fn read_time(plan: &Plan) -> Duration {
    plan.time(10_000).max(Duration::from_secs(2))
}

fn reader_row(count: usize) -> String {
    format!("one reader, {count} data servers")
}

impl Round<'_> {
    fn limit(&self, servers: bool, clients: bool) {
        self.servers.iter().for_each(|link| link.limit(servers.then_some(self.mbit)));
        self.clients.iter().for_each(|link| link.limit(clients.then_some(self.mbit)));
        self.plan.sync();
    }

    fn links(&self, mebibytes: usize, seconds: f64) -> f64 {
        (mebibytes * MIB * 8) as f64 / seconds / 1e6 / f64::from(self.mbit)
    }

    /// `mounts` has the sides of each client.
    fn writers(&self, mounts: &[Vec<Side>; 3], table: &mut Table) {
        let each = written_mib(self.plan);
        let rows =
            [("one writer", 1, 1), ("three writers, a file each", 3, 3), ("three writers, one file", 3, 1)];
        for (row, writers, files) in rows {
            for run in 0..self.plan.runs(3) {
                for (side, first) in mounts[0].iter().enumerate() {
                    let path = |writer: usize| {
                        mounts[writer][side].root.join(format!("{row} {run} {}", writer % files))
                    };
                    (0..files).for_each(|writer| File::create(path(writer)).unwrap().sync_all().unwrap());
                    self.limit(writers == 1, true);
                    let took = seconds(|| {
                        std::thread::scope(|scope| {
                            for writer in 0..writers {
                                // Segments begin at multiples of 64 MiB, the chunks of MooseFS.
                                let path = path(writer);
                                let from = writer / files * each.next_multiple_of(64);
                                scope.spawn(move || write(&path, from..from + each));
                            }
                        });
                    });
                    table.add(row, &first.column, self.links(writers * each, took));
                }
            }
        }
    }

    fn reader(&self, sides: &mut [Side], table: &mut Table) {
        let size = self.servers.len() * read_mib(self.plan);
        self.limit(false, false);
        sides.iter().for_each(|side| write(&side.root.join("read"), 0..size));
        for _ in 0..self.plan.runs(3) {
            for side in &mut *sides {
                side.remount();
                self.limit(true, false);
                let began = Instant::now();
                let file = File::open(side.root.join("read")).unwrap();
                let mut buffer = vec![0; MIB];
                let mut done = 0;
                while done < size && began.elapsed() < read_time(self.plan) {
                    file.read_exact_at(&mut buffer, (done * MIB) as u64).unwrap();
                    assert!(buffer == mebibyte(done), "{}: wrong bytes in MiB {done}", side.column);
                    done += 1;
                }
                let rate = self.links(done, began.elapsed().as_secs_f64());
                table.add(&reader_row(self.servers.len()), &side.column, rate);
                // What the mount still reads ahead must not take the links from the next side.
                self.limit(false, false);
            }
        }
    }
}

/// The contents of every file at this MiB.
fn mebibyte(number: usize) -> &'static [u8] {
    static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| rand::random_iter().take(2 * MIB).collect());
    &NOISE[number % MIB..][..MIB]
}

fn write(path: &Path, mebibytes: Range<usize>) {
    let file = File::options().write(true).create(true).truncate(false).open(path).unwrap();
    mebibytes.for_each(|number| file.write_all_at(mebibyte(number), (number * MIB) as u64).unwrap());
    file.sync_all().unwrap();
}
