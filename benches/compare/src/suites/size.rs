//! What grows with the namespace: memory, disk space, starts and snapshots, and what they do to the rates.

use std::time::{Duration, UNIX_EPOCH};

use pohmelfs_client::Client;
use xxhash_rust::xxh3::xxh3_64;

use crate::calls::Calls;
use crate::machine::{MIB, number_after, output, seconds, shell, wait};
use crate::names::{CALLERS, Names};
use crate::ours::{Ours, disk_mib, most, resident_mib};
use crate::plan::{Build, Plan};
use crate::table::{Table, median};

/// Creates use so many directories at every size.
const DIRS: usize = 10;

/// Memory right after a fill, while changes still wait for sled.
pub fn memory(plan: &Plan) -> Vec<Table> {
    let mut table = Table::new("The largest metadata server, right after the files were made.".into());
    for build in (0..plan.runs(1)).flat_map(|_| plan.builds()) {
        let ours = Ours::start(plan, &build, if plan.single { 1 } else { 3 }, 0);
        let mut names = Names::default();
        let nodes = ours.cluster.meta();
        let column = build.column("POHMELFS");
        let empty = most(nodes, resident_mib);
        table.add("empty: resident, MiB", &column, empty);
        table.add("empty: on disk, MiB", &column, most(nodes, disk_mib));
        for inodes in plan.inodes(&[100_000, 1_000_000]) {
            names.fill(&ours, inodes);
            let resident = most(nodes, resident_mib);
            let mut add = |what, figure| table.add(&format!("{inodes} inodes: {what}"), &column, figure);
            add("resident, MiB", resident);
            add("bytes an inode above the empty server", (resident - empty) * MIB as f64 / inodes as f64);
            add("on disk, MiB", most(nodes, disk_mib));
        }
    }
    vec![table]
}

/// One cluster of each build grows through all sizes. At each size it takes turns with a new small cluster.
pub fn measure(plan: &Plan) -> Vec<Table> {
    let time = plan.time(10_000);
    let small = plan.size(10_000, 1_000);
    let mut tables = Vec::new();
    let start = |name| plan.builds().iter().map(|build| Filled::start(plan, build, name)).collect::<Vec<_>>();
    let servers = if plan.single { "One metadata server" } else { "Three metadata servers" };
    let mut large = start("large");
    let fills = ["lookups", "start", "wipe", "creates", "snapshot"].iter().any(|part| plan.has(part));
    for inodes in if fills { plan.inodes(&[10_000_000]) } else { Vec::new() } {
        let method = format!(
            "{servers}, {CALLERS} callers, {time:?} for each rate. Starts are repeated only with --runs."
        );
        let mut table = Table::new(method).ratio("large", "small");
        let mut smalls = start("small");
        smalls.iter_mut().for_each(|one| one.fill(small, &mut table));
        large.iter_mut().for_each(|one| one.fill(inodes, &mut table));
        let mut in_turns = |is_wanted: bool, runs: usize, step: &dyn Fn(&mut Filled, &mut Table)| {
            if is_wanted {
                for _ in 0..runs {
                    for one in smalls.iter_mut().chain(&mut large) {
                        step(one, &mut table);
                        one.ours.settle();
                    }
                }
            }
        };
        // Creates come last, because they change the size.
        in_turns(plan.has("lookups"), plan.runs(3), &|one, table| one.lookups(time, table));
        in_turns(plan.has("start"), plan.runs(1), &Filled::restart);
        in_turns(plan.has("wipe") && !plan.single, plan.runs(1), &Filled::wipe);
        in_turns(plan.has("creates"), plan.runs(3), &|one, table| one.creates(time, table));
        drop(smalls);
        if plan.has("snapshot") {
            large.iter_mut().for_each(|one| one.snapshots(plan.size(5_000, 100), 30 * time, &mut table));
        }
        tables.push(table);
    }
    drop(large);
    let mut table = Table::new(format!("{servers}; {CALLERS} callers create files for {:?}.", 60 * time));
    if plan.has("steady") {
        for build in plan.builds().iter() {
            Filled::start(plan, build, "POHMELFS").steady(small, time, &mut table);
        }
    }
    tables.push(table);
    tables.extend(plan.has("blocks").then(|| blocks(plan)));
    tables
}

/// The start of a data server. It reads only the names of its blocks, so empty files stand in for them.
fn blocks(plan: &Plan) -> Table {
    let count: u64 = plan.size(1_000_000, 1_000);
    let mut table =
        Table::new(format!("A data server with {count} blocks, whose names the kernel has cached."));
    for build in plan.builds() {
        let mut ours = Ours::start(plan, &build, 1, 1);
        // Blocks of a living session count as uploads, so nothing deletes them.
        let client = wait(ours.cluster.client());
        wait(client.mkdir("/dir", 0o755)).unwrap();
        let session = client.session_id().unwrap().0;
        ours.cluster.nodes[1].kill();
        for index in 0..count {
            let folder = xxh3_64([session, index / 1024].map(u64::to_le_bytes).as_flattened()) % 256;
            let name = format!("blocks/{folder:02x}/{session:016x}-{index:016x}-001000-00000000");
            std::fs::write(ours.cluster.nodes[1].dir.join(name), []).unwrap();
        }
        output(shell(r#"sync -f "$1""#).arg(&ours.cluster.nodes[1].dir));
        let column = build.column("POHMELFS");
        table.add("ready after kill -9, s", &column, seconds(|| ours.start_missing()));
        table.add("resident, MiB", &column, resident_mib(&ours.cluster.nodes[1]));
        wait(client.close());
    }
    table
}

struct Filled {
    ours: Ours,
    names: Names,
    column: String,
}

impl Filled {
    fn start(plan: &Plan, build: &Build, name: &str) -> Self {
        let ours = Ours::start(plan, build, if plan.single { 1 } else { 3 }, 0);
        Self { ours, names: Names::default(), column: build.column(name) }
    }

    fn fill(&mut self, inodes: u64, table: &mut Table) {
        let mut add = |what, figure| table.add(what, &self.column, figure);
        let took = seconds(|| self.names.fill(&self.ours, inodes));
        add("inodes", self.ours.inode_count() as f64);
        add("filling up to them, s", took);
        add("then until sled has everything, s", seconds(|| self.ours.settle()));
        add("resident after the fill, MiB a server", most(self.ours.cluster.meta(), resident_mib));
        add("on disk, MiB a server", most(self.ours.cluster.meta(), disk_mib));
    }

    fn load(&self, work: impl FnOnce(&Client) -> Calls) -> Calls {
        let client = self.ours.uncached_client();
        let calls = work(&client);
        wait(client.close());
        calls
    }

    fn lookups(&self, time: Duration, table: &mut Table) {
        self.load(|client| self.names.lookups(client, time)).speed().add_to(table, "lookups", &self.column);
        table.add(
            "resident with lookups, MiB a server",
            &self.column,
            most(self.ours.cluster.meta(), resident_mib),
        );
    }

    fn creates(&mut self, time: Duration, table: &mut Table) {
        for (what, dirs) in [("creates", DIRS), ("creates in all directories", usize::MAX)] {
            self.load(|client| self.names.creates(client, time, dirs)).speed().add_to(
                table,
                what,
                &self.column,
            );
            self.ours.settle();
        }
    }

    /// A follower, or the only server.
    fn victim(&self) -> usize {
        (wait(self.ours.cluster.leader()) + 1) % self.ours.cluster.meta().len()
    }

    fn restart(&mut self, table: &mut Table) {
        let index = self.victim();
        self.ours.cluster.nodes[index].kill();
        table.add("ready after kill -9, s", &self.column, seconds(|| self.ours.start_missing()));
        self.ours.stop(index);
        table.add("ready after an orderly end, s", &self.column, seconds(|| self.ours.start_missing()));
    }

    fn wipe(&mut self, table: &mut Table) {
        let index = self.victim();
        self.ours.cluster.nodes[index].kill();
        self.ours.cluster.nodes[index].wipe();
        table.add("a wiped server votes again, s", &self.column, seconds(|| self.ours.start_missing()));
    }

    fn snapshots(&mut self, entries: u64, time: Duration, table: &mut Table) {
        self.ours.restart_with("SNAPSHOT_ENTRIES", Some(entries));
        let mut began = 0.0;
        let calls = self.load(|client| {
            began = UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
            self.names.creates(client, time, DIRS)
        });
        self.ours.settle();
        let logs: String = self.ours.cluster.meta().iter().map(|node| node.log_text()).collect();
        let mut spans = Vec::new();
        let mut sizes = Vec::new();
        for line in logs.lines().filter(|line| line.contains("snapshot built")) {
            let end = output(shell(r#"date -d "${1%% *}" +%s.%N"#).arg(line)).parse::<f64>().unwrap() - began;
            if end > 0.0 {
                spans.push(end - number_after(line, " took_ms=").unwrap() / 1e3..end);
                sizes.push(number_after(line, " bytes=").unwrap() / MIB as f64);
            }
        }
        // After the last snapshot in the logs, another one may have been under way. That time does not count.
        let known = spans.iter().map(|span| span.end).fold(0.0, f64::max);
        let builds = |at: f64| spans.iter().any(|span| span.contains(&at));
        let during = calls.rate_when(builds);
        let between = calls.rate_when(|at| at < known && !builds(at));
        let mut add = |what: &str, figure| table.add(what, &self.column, figure);
        add(&format!("snapshots in {time:?} of creates, one in {entries} entries"), spans.len() as f64);
        add("a snapshot, s", median(&spans.iter().map(|span| span.end - span.start).collect::<Vec<_>>()));
        add("a snapshot, MiB", median(&sizes));
        add("creates while any server builds one, 1/s", during);
        add("creates otherwise, 1/s", between);
        add("ratio of these two", during / between);
        self.ours.restart_with("SNAPSHOT_ENTRIES", None);
    }

    fn steady(mut self, inodes: u64, time: Duration, table: &mut Table) {
        self.names.fill(&self.ours, inodes);
        let calls = self.load(|client| self.names.creates(client, 60 * time, DIRS));
        let first = calls.rate_when(|at| at < time.as_secs_f64());
        let all = calls.rate_when(|_| true);
        let mut add = |what: &str, figure| table.add(what, &self.column, figure);
        add(&format!("in the first {time:?}, 1/s"), first);
        add(&format!("in the last {time:?}, 1/s"), calls.rate_when(|at| at >= 59.0 * time.as_secs_f64()));
        add("in the whole time, 1/s", all);
        add(&format!("the whole time against the first {time:?}"), all / first);
    }
}
