//! A namespace of real files, with a snapshot, the trash and a quota: the costs that must not grow with it.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use pohmelfs_base::types::{Cookie, FallocateMode, InodeId, Name};
use pohmelfs_client::{Client, OpenOptions};
use pohmelfs_kit::node::Node;
use pohmelfs_kit::wait::until_within;

use crate::calls::Calls;
use crate::machine::{MIB, memory, new_dir, number_after, seconds, sh, wait};
use crate::memory_limit::MemoryLimit;
use crate::names::{self, CALLERS};
use crate::ours::{Ours, PATIENCE, disk_mib, growth, most, peak_mib, processor_seconds, resident_mib};
use crate::plan::Plan;
use crate::real_tree::{self, RealTree};
use crate::sides::Side;
use crate::table::{Table, highest, median};

const MEMORY_GIB: u64 = 2;
/// Bytes of cache for each file: less than a quarter of its records.
const CACHE_PER_FILE: usize = 40;
/// Files in each directory of the measured creates.
const DIR_LEN: usize = 100;
/// A mount commits each removal from a huge directory by itself, so a sample must do.
const MOUNT_REMOVALS: usize = 10_000;

pub fn measure(plan: &Plan) -> Vec<Table> {
    let parts = [("growth", grow as fn(&Plan) -> Table), ("stalls", stalls), ("directory", directory)];
    parts.iter().filter(|(name, _)| plan.has(name)).map(|(_, part)| part(plan)).collect()
}

/// Two data servers, because packed files need two replicas.
fn start(plan: &Plan) -> Ours {
    let ours = Ours::start(plan, &plan.builds()[0], 3, 2);
    for words in ["fs mkdir /tree", "trash set /tree --keep 1d", "quota set /tree --bytes 1000T"] {
        ours.order(words);
    }
    ours.order("policy set --pack-after 1s");
    ours
}

/// Runs `work`, and returns the longest call of `other` meanwhile, in seconds.
fn longest_call(other: &Client, work: impl FnOnce() + Send) -> f64 {
    std::thread::scope(|scope| {
        let work = scope.spawn(work);
        let mut longest = 0_f64;
        while !work.is_finished() {
            let path = format!("/other-{}", rand::random::<u64>());
            longest = longest.max(seconds(|| wait(other.mkdir(&path, 0o755)).unwrap()));
            longest = longest.max(seconds(|| wait(other.stat(&path)).unwrap()));
            std::thread::sleep(Duration::from_millis(20));
        }
        longest
    })
}

fn snapshot_count(node: &Node) -> usize {
    node.log_text().matches("snapshot built").count()
}

fn io_bytes(node: &Node, field: &str) -> f64 {
    number_after(&fs::read_to_string(format!("/proc/{}/io", node.process_id())).unwrap(), field).unwrap()
}

fn grow(plan: &Plan) -> Table {
    let sizes = plan.inodes(&[300_000, 3_000_000]);
    let method = format!(
        "Three metadata servers with {MEMORY_GIB} GiB each, and {CACHE_PER_FILE} bytes of cache for a file; \
         {CALLERS} callers.\n{}",
        real_tree::describe()
    );
    let column = |files: u64| format!("{files} files");
    let ratio = |table: Table, files: &u64| table.ratio(&column(*files), &column(sizes[0]));
    let mut table = sizes[1..].iter().fold(Table::new(method), ratio);
    let limits = [(); 3].map(|()| MemoryLimit::new(MEMORY_GIB << 30));
    let mut ours = start(plan);
    let mut tree = RealTree::default();
    for (node, limit) in ours.cluster.nodes.iter_mut().zip(&limits) {
        node.place.launcher = limit.launcher();
    }
    for size in sizes {
        let files = usize::try_from(size).unwrap();
        ours.restart_with("CACHE_BYTES", Some((files * CACHE_PER_FILE).max(4 * MIB) as u64));
        let mut at =
            AtSize { plan, ours: &mut ours, tree: &mut tree, table: &mut table, column: column(size) };
        at.fill(files);
        at.lookups("cold lookups");
        at.whole_passes();
        at.lookups("lookups once a pass has read the state");
        at.creates();
        at.restart();
        at.wipe();
    }
    table
}

/// The measurements of one column.
struct AtSize<'a> {
    plan: &'a Plan,
    ours: &'a mut Ours,
    tree: &'a mut RealTree,
    table: &'a mut Table,
    column: String,
}

impl AtSize<'_> {
    fn add(&mut self, row: &str, figure: f64) {
        self.table.add(row, &self.column, figure);
    }

    fn fill(&mut self, files: usize) {
        let before = self.tree.file_count;
        let took = seconds(|| self.tree.fill(self.ours, files));
        self.add("import, files/s", (self.tree.file_count - before) as f64 / took);
        let is_packed = async || {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let policy: serde_json::Value = self.ours.answer_to("policy get --json").parse().unwrap();
            if policy["pack_pending"] == false { Ok(()) } else { Err(policy.to_string()) }
        };
        let took = seconds(|| wait(until_within(PATIENCE, "small files to be packed", is_packed)));
        self.add("then until all is packed, s", took);
        self.add("peak memory of a server, MiB", most(self.ours.cluster.meta(), peak_mib));
        self.ours.order(&format!("snapshot create /tree at-{files}"));
        self.wait_for_rest();
        let log_mib = |node: &Node| wait(node.status()).unwrap().meta.unwrap().log_bytes as f64 / MIB as f64;
        let states =
            Vec::from_iter(self.ours.cluster.meta().iter().map(|node| disk_mib(node) - log_mib(node)));
        let per_file = highest(&states) * MIB as f64 / self.tree.file_count as f64;
        self.add("state on a server's disk, bytes a file", per_file);
        self.add("raft log, MiB", most(self.ours.cluster.meta(), log_mib));
    }

    /// An idle server takes raft snapshots for as long as they free space.
    fn wait_for_rest(&self) {
        let count = || self.ours.cluster.meta().iter().map(snapshot_count).sum::<usize>();
        let mut before = None;
        while before.replace(count()) != before {
            std::thread::sleep(self.plan.time(14_000));
        }
    }

    fn lookups(&mut self, what: &str) {
        let client = self.ours.uncached_client();
        let tree = Arc::new(self.tree.clone());
        let caller = client.clone();
        let time = self.plan.time(8_000);
        let mut rate = 0.0;
        let spent = growth(self.ours.cluster.meta(), processor_seconds, || {
            let calls = Calls::measure(CALLERS, time, move |_, _| {
                let client = caller.clone();
                let (dir, name) = tree.any_file();
                Box::pin(async move { drop(client.lookup(dir, &name).await.unwrap()) })
            });
            rate = calls.speed().0[0];
        });
        wait(client.close());
        self.add(&format!("{what}, 1/s"), rate);
        let each = spent.iter().sum::<f64>() / (rate * time.as_secs_f64());
        self.add(&format!("{what}, processor µs of all servers for each"), 1e6 * each);
    }

    fn whole_passes(&mut self) {
        let other = self.ours.uncached_client();
        let dump = new_dir().join("dump");
        for (what, words) in [("check", "check".into()), ("dump", format!("dump {}", dump.display()))] {
            let ours = &*self.ours;
            let mut took = 0.0;
            let servers = ours.cluster.meta();
            // This sets the peak to the present memory.
            servers
                .iter()
                .for_each(|n| fs::write(format!("/proc/{}/clear_refs", n.process_id()), "5").unwrap());
            let before = Vec::from_iter(servers.iter().map(resident_mib));
            let longest = longest_call(&other, || took = seconds(|| ours.order(&words)));
            let extra =
                Vec::from_iter(servers.iter().zip(before).map(|(node, before)| peak_mib(node) - before));
            self.add(&format!("`{what}`, s"), took);
            self.add(&format!("`{what}`: extra memory, MiB"), highest(&extra));
            self.add(&format!("`{what}`: longest call of another client, s"), longest);
        }
        self.add("dump, bytes a file", dump.metadata().unwrap().len() as f64 / self.tree.file_count as f64);
        fs::remove_file(dump).unwrap();
        wait(other.close());
    }

    /// Each caller fills new directories, at random places of the tree.
    fn creates(&mut self) {
        let (count, entries) = self.plan.size((100_000, 500), (1_000, 100));
        self.ours.restart_with("SNAPSHOT_ENTRIES", Some(entries));
        let figures = |ours: &Ours| {
            let servers = ours.cluster.meta();
            let written = servers.iter().map(|node| io_bytes(node, "\nwrite_bytes:")).sum::<f64>();
            let snapshots = snapshot_count(&servers[0]);
            [servers.iter().map(processor_seconds).sum(), written / servers.len() as f64, snapshots as f64]
        };
        let client = self.ours.uncached_client();
        self.ours.settle();
        let before = figures(self.ours);
        let one = |_| async {
            let name = Name::new(format!("new-{}", rand::random::<u64>())).unwrap();
            let dir = client.mkdir_at(self.tree.any_file().0, name, 0o755).await.unwrap().inode;
            for index in 0..DIR_LEN {
                client.create_at(dir, names::file(index), 0o644, true).await.unwrap();
            }
        };
        let took = seconds(|| wait(stream::iter(0..count / DIR_LEN).for_each_concurrent(CALLERS, &one)));
        wait(client.close());
        self.ours.settle();
        let after = figures(self.ours);
        let count = count as f64;
        self.add("creates, 1/s", count / took);
        self.add("a create, processor µs of all servers", 1e6 * (after[0] - before[0]) / count);
        self.add("a create, bytes written by a server", (after[1] - before[1]) / count);
        self.add(&format!("raft snapshots in these {count} creates"), after[2] - before[2]);
    }

    fn restart(&mut self) {
        self.ours.cluster.meta_indexes().for_each(|index| self.ours.cluster.nodes[index].kill());
        let took = seconds(|| self.ours.start_missing());
        let read = Vec::from_iter(self.ours.cluster.meta().iter().map(|node| io_bytes(node, "rchar:")));
        self.add("ready after kill -9 of all, s", took);
        self.add("read by that start, MiB", median(&read) / MIB as f64);
        self.ours.restart_with("SNAPSHOT_ENTRIES", None);
    }

    fn wipe(&mut self) {
        let index = wait(self.ours.cluster.follower());
        let other = self.ours.uncached_client();
        let ours = &mut *self.ours;
        let mut took = 0.0;
        ours.cluster.nodes[index].kill();
        ours.cluster.nodes[index].wipe();
        let longest = longest_call(&other, || took = seconds(|| ours.start_missing()));
        wait(other.close());
        wait(ours.cluster.same_state());
        self.add("a wiped server votes again, beside updates, s", took);
        self.add("longest of these updates, s", longest);
    }
}

fn stalls(plan: &Plan) -> Table {
    let (files, extents) = plan.size((100_000, 1 << 20), (1_000, 1 << 13));
    let mut table = Table::new(format!("Long calls over {files} files or {extents} extents."));
    let ours = start(plan);
    let target = new_dir().join("backup");
    RealTree::default().fill(&ours, files);
    let client = ours.uncached_client();
    let other = ours.uncached_client();
    let mut beside = |what: &str, work: &(dyn Fn() + Sync)| {
        let mut took = 0.0;
        table.add(what, "longest call of another client, s", longest_call(&other, || took = seconds(work)));
        table.add(what, "the call itself, s", took);
    };
    beside("nothing", &|| std::thread::sleep(plan.time(5_000)));
    let backup = format!("backup /tree --to {}", target.display());
    for (what, words) in [
        ("`backup`", &*backup),
        ("`backup --compare`", &format!("{backup} --compare")),
        ("`fs rm -r`", "fs rm -r /tree/0"),
        ("`trash ls`", "trash ls /tree"),
        ("`trash restore`", "trash restore /tree/0"),
    ] {
        beside(what, &|| ours.order(words));
    }
    const EXTENT_LEN: u64 = 4 << 20;
    wait(client.write("/tree/image", vec![1; 4 * MIB])).unwrap();
    let image =
        wait(client.open("/tree/image", OpenOptions { read: true, ..OpenOptions::writing() })).unwrap();
    beside("clones that double a file", &|| {
        let mut len = EXTENT_LEN;
        while len < extents * EXTENT_LEN {
            len += wait(image.clone_range(len, &image, 0, len)).unwrap().1;
        }
    });
    beside("a hole over that file", &|| {
        wait(image.change_range(0, extents * EXTENT_LEN, FallocateMode::Punch)).unwrap();
        assert_eq!(wait(image.read_at(0, 1)).unwrap(), [0][..]);
    });
    wait(image.close()).unwrap();
    table
}

fn directory(plan: &Plan) -> Table {
    let method = format!(
        "One directory of empty files, and a mount that is new for each step. The kernel lets one caller change a \
         directory at a time, so the mount removes {MOUNT_REMOVALS} names at most, and {CALLERS} callers of the library the rest."
    );
    let mut table = Table::new(method);
    let ours = Ours::start(plan, &plan.builds()[0], 3, 1);
    let mut side = Side::ours(&ours, "", "writeback,nosupervisor", None);
    for count in plan.inodes(&[100_000, 1_000_000]) {
        let column = format!("{count} names");
        let count = usize::try_from(count).unwrap();
        let dir = side.root.join(count.to_string());
        let sample = MOUNT_REMOVALS.min(count / 10);
        fs::create_dir(&dir).unwrap();
        let create = |index| drop(fs::File::create(dir.join(format!("file-{index:08}.dat"))).unwrap());
        let paths = || dir.read_dir().unwrap().map(|entry| entry.unwrap().path());
        for (what, count) in [("create", count), ("list", count), ("remove", sample)] {
            let mut laps = Laps::begin();
            match what {
                "create" => (0..count).map(create).for_each(|()| laps.note()),
                "list" => paths().for_each(|_| laps.note()),
                _ => paths()
                    .take(count)
                    .try_for_each(|path| fs::remove_file(path).map(|()| laps.note()))
                    .unwrap(),
            }
            laps.add_to(&mut table, what, &column, count);
            let peak = memory(sh("pgrep -nf '[ ]mount '").parse().unwrap(), "VmHWM:").unwrap();
            table.add(&format!("{what}: peak memory of the mount, MiB"), &column, peak);
            side.remount();
        }
        let client = ours.uncached_client();
        let inode = InodeId(dir.metadata().unwrap().ino());
        wait(empty(&client, inode)).add_to(&mut table, "remove by the library", &column, count - sample);
        wait(client.close());
        table.add("rmdir, s", &column, seconds(|| fs::remove_dir(&dir).unwrap()));
    }
    table
}

/// Removes each file of a directory by an update of its own.
async fn empty(client: &Client, dir: InodeId) -> Laps {
    let mut laps = Laps::begin();
    let mut after = Cookie(0);
    loop {
        let (entries, _) = client.readdir_page(dir, after, 1000, false).await.unwrap();
        let Some(last) = entries.last() else { return laps };
        after = last.cookie;
        let mut removals =
            stream::iter(entries).map(|entry| client.unlink_at(dir, entry.name)).buffer_unordered(CALLERS);
        while removals.next().await.transpose().unwrap().is_some() {
            laps.note();
        }
    }
}

/// When a step began, and when it was done with each name.
struct Laps(Vec<Instant>);

impl Laps {
    fn begin() -> Self {
        Self(vec![Instant::now()])
    }

    fn note(&mut self) {
        self.0.push(Instant::now());
    }

    fn add_to(&self, table: &mut Table, what: &str, column: &str, count: usize) {
        assert_eq!(self.0.len() - 1, count, "{what}");
        let tenth = count.div_ceil(10);
        for (part, from, to) in
            [("", 0, count), (", first tenth", 0, tenth), (", last tenth", count - tenth, count)]
        {
            let rate = (to - from) as f64 / (self.0[to] - self.0[from]).as_secs_f64();
            table.add(&format!("{what}{part}, names/s"), column, rate);
        }
    }
}
