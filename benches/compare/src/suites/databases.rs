//! Small synced writes, SQLite and PostgreSQL on one mount, beside GlusterFS.
//!
//! Not here: MooseFS, whose fsync reaches no disk; and databases under faults (`scripts/suites/databases`).

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::files::{noise, store};
use crate::calls::rate;
use crate::gluster::Gluster;
use crate::link::Link;
use crate::machine::{MIB, disk_kib_written, has, new_dir, number_after, output};
use crate::ours::Ours;
use crate::plan::Plan;
use crate::sides::Side;
use crate::table::Table;

pub const PARTS: [&str; 2] = ["near", "far"];
const PAGE: usize = 4096;
/// pgbench runs so many times longer than the other loads, because its background work begins late.
const PGBENCH_LONGER: u64 = 8;

pub fn measure(plan: &Plan) -> Vec<Table> {
    let gluster = Gluster::start();
    let clusters = Vec::from_iter(plan.builds().iter().map(|build| Ours::start(plan, build, 3, 3)));
    let measure = |part: &str| {
        let link = (part == "far").then(|| Link::new(Duration::from_millis(1)));
        let link = link.as_ref();
        let ours = clusters.iter().map(|ours| Side::ours(ours, "POHMELFS", "writeback", link));
        let sides = Vec::from_iter(ours.chain(gluster.iter().map(|gluster| gluster.mount(link))));
        sides.iter().for_each(|side| fs::create_dir(side.root.join(part)).unwrap());
        let method = link.map_or("The mount reaches the servers over loopback.".into(), Link::describe);
        let table = Table::new(method).ratio("POHMELFS", "GlusterFS");
        let mut loads = Loads { plan, dir: part, time: plan.time(4_000), sides, table };
        loads.overwrites();
        if has("python3") {
            loads.sqlite();
        }
        if has("initdb") {
            loads.pgbench();
        }
        loads.table
    };
    PARTS.into_iter().filter(|part| plan.has(part)).map(measure).collect()
}

struct Loads<'a> {
    plan: &'a Plan,
    /// The name of the directory in which the loads work on each side.
    dir: &'a str,
    time: Duration,
    sides: Vec<Side>,
    table: Table,
}

impl Loads<'_> {
    fn row(&mut self, what: &str, measure: &dyn Fn(&Path) -> f64) {
        self.rows([what], &|dir| [measure(dir)]);
    }

    fn rows<const N: usize>(&mut self, rows: [&str; N], measure: &dyn Fn(&Path) -> [f64; N]) {
        for _ in 0..self.plan.runs(3) {
            for side in &self.sides {
                self.plan.sync();
                for (row, figure) in rows.into_iter().zip(measure(&side.root.join(self.dir))) {
                    self.table.add(row, &side.column, figure);
                }
            }
            // Each side meets the background work of the one before it.
            self.sides.rotate_left(1);
        }
    }

    fn overwrites(&mut self) {
        let time = self.time;
        let size = self.plan.mebibytes(64);
        let bytes = noise(MIB);
        for workers in [1, 16] {
            self.row(&format!("overwrite + fsync, {workers} at a time, 1/s"), &|dir| {
                let path = dir.join("image");
                store(&path, &bytes, size);
                let open = |_| File::options().write(true).open(&path).unwrap();
                let files = Vec::from_iter((0..workers).map(open));
                let figure = rate(workers, time, &|worker, _| {
                    let offset = rand::random_range(0..size * MIB / PAGE) * PAGE;
                    files[worker].write_all_at(&bytes[..PAGE], offset as u64).unwrap();
                    files[worker].sync_all().unwrap();
                });
                drop(files);
                // Otherwise its compaction would run during the turn of the next side.
                fs::remove_file(path).unwrap();
                figure
            });
        }
    }

    fn sqlite(&mut self) {
        let seconds = self.time.as_secs_f64().to_string();
        let insert = "insert into notes(body) values (randomblob(100))";
        for (what, journal, statement) in [
            ("SQLite commits, rollback journal, 1/s", "delete", insert),
            ("SQLite commits, WAL, 1/s", "wal", insert),
            ("SQLite queries, 1/s", "delete", "select body from notes where id = 1"),
        ] {
            self.row(what, &|dir| {
                let mut python = Command::new("python3");
                python.args(["-I", "-c", include_str!("sqlite.py"), journal, statement]);
                output(python.arg(&seconds).arg(dir.join("sqlite"))).parse().unwrap()
            });
        }
    }

    fn pgbench(&mut self) {
        let original = new_dir();
        let seconds = (self.time.as_secs() * PGBENCH_LONGER).max(1);
        output(postgres(&original, "create").arg(self.plan.size("4", "1")));
        for side in &self.sides {
            output(postgres(&side.root.join(self.dir), "copy").arg(&original));
        }
        for clients in [1, 8] {
            let rows = ["1/s", "disk KiB"].map(|unit| format!("pgbench, {clients} at a time, {unit}"));
            self.rows(rows.each_ref().map(String::as_str), &|dir| {
                let before = disk_kib_written();
                let options = [format!("--client={clients}"), format!("--time={seconds}")];
                let said = output(postgres(dir, "bench").args(options));
                let figure = |label| number_after(&said, label).unwrap_or_else(|| panic!("pgbench: {said}"));
                [figure("tps = "), (disk_kib_written() - before) / figure("actually processed: ")]
            });
        }
    }
}

/// A step of `postgres.sh`, without the caller's variables, which may name a real database.
fn postgres(dir: &Path, step: &str) -> Command {
    let mut command = Command::new("unshare");
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    command.args(["--mount", "--ipc", "sh", "-c", include_str!("postgres.sh"), "sh"]).arg(dir).arg(step);
    command
}
