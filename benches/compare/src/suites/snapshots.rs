//! How long a snapshot takes, and what snapshots cost the writers.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use pohmelfs_base::types::{Name, ROOT_INODE, RenameMode};
use pohmelfs_client::Client;
use pohmelfs_kit::{Shape, content_of, until};

use super::writers;
use crate::calls::rate_while;
use crate::machine::{MIB, seconds, wait};
use crate::names::Names;
use crate::ours::{Ours, PATIENCE, disk_mib};
use crate::plan::Plan;
use crate::sides::Side;
use crate::table::{Table, median};

const COLUMNS: [(&str, &[&str]); 3] = [
    ("no snapshot", &[]),
    ("beside a snapshot", &["snapshot create /other s"]),
    ("under snapshot and quota", &["snapshot create /tree s", "quota set /tree --bytes 1T"]),
];

pub fn measure(plan: &Plan) -> Vec<Table> {
    let mut figures = Table::new("Three metadata and three data servers; six for the code.".into());
    let mut add = |row: &str, figure| figures.add(row, "figure", figure);
    let costs = plan.has("writers").then(|| {
        let (costs, clusters) = writers::compare(plan, &COLUMNS);
        let client = clusters[1].uncached_client();
        let kept = wait(client.snapshot("/other", "s")).unwrap().kept_records;
        add("old records of a tree without snapshots", kept as f64);
        wait(client.close());
        costs
    });
    if plan.has("large") {
        large(plan, &mut add);
    }
    if plan.has("coded") {
        add("snapshotted files at rest, coded 4+2, times their size", coded(plan));
    }
    costs.into_iter().chain([figures]).collect()
}

/// The median time of a snapshot of the root, in milliseconds.
fn take(plan: &Plan, client: &Client) -> f64 {
    let times = [(); 5].map(|()| {
        // Writers gather bytes meanwhile.
        std::thread::sleep(plan.time(2_000) / 4);
        let took = seconds(|| assert!(wait(client.create_snapshot("/", "timed")).unwrap().silent.is_empty()));
        wait(client.remove_snapshot(&wait(client.snapshot("/", "timed")).unwrap())).unwrap();
        1e3 * took
    });
    median(&times)
}

fn large(plan: &Plan, add: &mut dyn FnMut(&str, f64)) {
    let ours = Ours::start(plan, &plan.builds()[0], 3, 3);
    let mut names = Names::default();
    let client = ours.uncached_client();
    for inodes in plan.inodes(&[10_000_000]) {
        names.fill(&ours, inodes);
        add(&format!("a snapshot of {inodes} inodes, idle, ms"), take(plan, &client));
        let sides = [(); 4].map(|()| Side::ours(&ours, "writer", "writeback", None));
        let files = [0, 1, 2, 3].map(|at| File::create(sides[at].root.join(at.to_string())).unwrap());
        let goes_on = AtomicBool::new(true);
        let write = |at: usize, number: usize| {
            files[at].write_all_at(&[7; 4096], (number % 1024 * 4096) as u64).unwrap();
            goes_on.load(Relaxed)
        };
        std::thread::scope(|scope| {
            scope.spawn(|| rate_while(4, PATIENCE / 30, &write));
            add(&format!("a snapshot of {inodes} inodes, four writing mounts, ms"), take(plan, &client));
            goes_on.store(false, Relaxed);
        });
    }
    let changes = plan.size(1_000, 100);
    let row = format!("a diff of {changes} changes among these inodes, beside a busy neighbour, s");
    add(&row, diff(plan, &client, &names, changes));
    let rate = || names.creates(&client, plan.time(5_000), 16).rate_when(|_| true);
    let before = rate();
    let kept = wait(client.create_snapshot("/", "kept")).unwrap();
    // Each new name in an older directory leaves one old record.
    let records = plan.size(1_000_000, 1_000);
    while wait(client.snapshot("/", "kept")).unwrap().kept_records < records {
        rate();
    }
    wait(client.remove_snapshot(&kept)).unwrap();
    add(&format!("creates while {records} old records are freed, part of their rate"), rate() / before);
    wait(client.close());
}

/// Moves all files into one tree. Its neighbour has a snapshot too, and so leaves old records all the time.
fn diff(plan: &Plan, client: &Client, names: &Names, changes: usize) -> f64 {
    let entries = wait(client.readdir_at(ROOT_INODE, false).all()).unwrap();
    wait(client.mkdir("/tree", 0o755)).unwrap();
    for name in entries.into_iter().map(|entry| entry.name) {
        wait(client.rename(format!("/{name}"), format!("/tree/{name}"), RenameMode::NoReplace)).unwrap();
    }
    let neighbour = Names { dirs: vec![wait(client.mkdir("/busy", 0o755)).unwrap().inode] };
    let [_, one] = ["/busy", "/tree"].map(|dir| wait(client.create_snapshot(dir, "one")).unwrap());
    for change in 0..changes {
        let dir = names.dirs[change * names.dirs.len() / changes];
        let name = Name::new(change.to_string());
        wait(client.create_at(dir, name.unwrap(), 0o644, true)).unwrap();
    }
    neighbour.creates(client, plan.time(5_000), 1);
    let two = wait(client.create_snapshot("/tree", "two")).unwrap();
    let took = std::thread::scope(|scope| {
        let compare = || assert_eq!(wait(client.diff_snapshots(&one, Some(&two))).unwrap().len(), changes);
        let timed = scope.spawn(move || seconds(compare));
        while !timed.is_finished() {
            neighbour.creates(client, plan.time(1_000), 1);
        }
        timed.join().unwrap()
    });
    for snapshot in [one, two] {
        wait(client.remove_snapshot(&snapshot)).unwrap();
    }
    took
}

fn coded(plan: &Plan) -> f64 {
    let shape = Shape { data: 6, meta_timers: "rewrite_ms = 300".into(), ..Shape::default() };
    let ours = Ours::of(plan, &plan.builds()[0], shape);
    let blocks = plan.size(64, 8);
    let client = ours.uncached_client();
    wait(client.write("/f", content_of("f", blocks * 4 * MIB))).unwrap();
    wait(client.close());
    ours.order("snapshot create / s");
    ours.order("policy set / --erasure 4+2 --cold-after 0");
    let stored = || ours.cluster.data().iter().map(disk_mib).sum::<f64>() / (4 * blocks) as f64;
    wait(until("only shards", async || match ours.cluster.block_count().await? {
        count if count == 6 * blocks as u64 && stored() < 2.0 => Ok(()),
        count => Err(format!("{count} replicas and shards")),
    }));
    stored()
}
