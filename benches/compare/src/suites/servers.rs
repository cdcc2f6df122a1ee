//! How the metadata servers share the questions of clients, and what a follower's leases cost a writer.

use std::fs;

use pohmelfs_base::types::{InodeId, SetAttr};
use pohmelfs_client::Client;

use crate::calls::together;
use crate::machine::{new_dir, output, seconds, shell, wait};
use crate::names::{self, DIR_LEN, Names};
use crate::ours::{Ours, growth, processor_seconds, questions};
use crate::plan::{Build, Plan};
use crate::sides::Side;
use crate::table::{Table, highest, median};

const MOUNTS: usize = 6;
const CLIENTS: usize = 15;
/// Inodes that the leader subleases together. Only the first update among them has to ask the follower, so
/// the measured files are this far apart.
const RANGE: usize = 128;

pub fn measure(plan: &Plan) -> Vec<Table> {
    let dirs = plan.size(300, 20);
    let inodes = plan.inodes(&[10_000])[0];
    let mut shares =
        Table::new(format!("{MOUNTS} new mounts read {dirs} directories of three files, on three servers."));
    let mut times =
        Table::new(format!("Each of {CLIENTS} library clients looks up each of {inodes} names once."))
            .ratio("3 servers", "1 server")
            .ratio("5 servers", "1 server");
    let mut delays =
        Table::new("A client changes files that another one has leased, on three servers.".into());
    for build in (0..plan.runs(3)).flat_map(|_| plan.builds()) {
        if plan.has("share") {
            share(&Ours::start(plan, &build, 3, 1), dirs, &mut shares);
        }
        if plan.has("time") {
            for (count, name) in [(1, "1 server"), (3, "3 servers"), (5, "5 servers")] {
                time(Ours::start(plan, &build, count, 0), inodes, &build.column(name), &mut times);
            }
        }
        if plan.has("recalls") {
            recalls(plan, &build, &mut delays);
        }
    }
    vec![shares, times, delays]
}

fn add_questions(asked: &[f64], column: &str, table: &mut Table) {
    let all = asked.iter().sum();
    table.add("questions that reach a server", column, all);
    table.add("share of the busiest server, %", column, 100.0 * highest(asked) / all);
}

fn share(ours: &Ours, dirs: usize, table: &mut Table) {
    let tree = new_dir();
    for dir in (0..dirs).map(|dir| tree.join(dir.to_string())) {
        fs::create_dir(&dir).unwrap();
        ["a", "b", "c"].iter().for_each(|name| fs::write(dir.join(name), "text\n").unwrap());
    }
    output(ours.command("fs put -r").arg(tree).arg("/tree"));
    let mounts: Vec<Side> = (0..MOUNTS).map(|_| Side::ours(ours, "POHMELFS", "noatime", None)).collect();
    let asked = growth(ours.cluster.meta(), questions, || {
        together(MOUNTS, &|index| drop(output(shell("grep -r text tree").current_dir(&mounts[index].root))));
    });
    add_questions(&asked, &mounts[0].column, table);
}

fn time(mut ours: Ours, inodes: u64, column: &str, table: &mut Table) {
    let mut names = Names::default();
    names.fill(&ours, inodes);
    ours.settle();
    let clients: Vec<Client> = (0..CLIENTS).map(|_| wait(ours.cluster.client())).collect();
    let read = async |client: &Client| {
        for number in 0..usize::try_from(inodes).unwrap().min(names.dirs.len() * DIR_LEN) {
            client.lookup(names.dirs[number / DIR_LEN], &names::file(number % DIR_LEN)).await.unwrap();
        }
    };
    let nodes = ours.cluster.meta();
    let mut used = Vec::new();
    let asked = growth(nodes, questions, || {
        used = growth(nodes, processor_seconds, || {
            drop(wait(futures::future::join_all(clients.iter().map(read))))
        });
    });
    add_questions(&asked, column, table);
    table.add("processor time of the busiest server, s", column, highest(&used));
    table.add("processor time of all servers, s", column, used.iter().sum());
    clients.into_iter().for_each(|client| wait(client.close()));
}

fn recalls(plan: &Plan, build: &Build, table: &mut Table) {
    let mut ours = Ours::start(plan, build, 3, 0);
    let count = plan.size(200, 20);
    let [writer, reader] = [(); 2].map(|()| wait(ours.cluster.client()));
    let mut add = |what: &str, figure| table.add(what, &build.column("POHMELFS"), figure);
    let update_ms = |file: &InodeId| {
        let set = SetAttr { mode: Some(0o600), ..SetAttr::default() };
        1e3 * seconds(|| wait(writer.setattr_at(*file, set, false)).unwrap())
    };
    let leader = wait(ours.cluster.leader());
    let mut took = [Vec::new(), Vec::new()];
    for (index, file) in new_files(&writer, count).into_iter().enumerate() {
        reader.read_from(Some(&ours.cluster.nodes[(leader + index % 2) % 3].address)).unwrap();
        if let Some(server) = lease(&ours, leader, &reader, file) {
            took[usize::from(server != leader)].push(update_ms(&file));
        }
    }
    for (from, took) in ["the leader", "a follower"].iter().zip(&took) {
        add(&format!("files leased from {from}"), took.len() as f64);
        add(&format!("update of a file leased from {from}, ms"), median(took));
    }
    add("the second time against the first", median(&took[1]) / median(&took[0]));
    reader.read_from(None).unwrap();
    for event in ["killed", "stopped"] {
        let leader = wait(ours.cluster.leader());
        let files = new_files(&writer, count);
        let servers: Vec<usize> =
            files.iter().filter_map(|file| lease(&ours, leader, &reader, *file)).collect();
        let follower = servers.iter().copied().rfind(|server| *server != leader).unwrap_or((leader + 1) % 3);
        let node = &mut ours.cluster.nodes[follower];
        if event == "killed" {
            node.kill()
        } else {
            node.pause()
        }
        let took: Vec<f64> = files.iter().rev().map(update_ms).collect();
        let given = servers.iter().filter(|server| **server == follower).count();
        add(&format!("a follower is {event}: leases that it gave"), given as f64);
        add(&format!("a follower is {event}: longest update, ms"), highest(&took));
        if node.is_paused() {
            node.resume();
        }
        ours.start_missing();
    }
    wait(reader.close());
    wait(writer.close());
}

fn new_files(writer: &Client, count: usize) -> Vec<InodeId> {
    let dir = wait(writer.mkdir(format!("/{}", rand::random::<u64>()), 0o755)).unwrap().inode;
    let create = async |index| writer.create_at(dir, names::file(index), 0o644, true).await.unwrap().0.inode;
    let range = |index| wait(futures::future::join_all((index * RANGE..(index + 1) * RANGE).map(&create)));
    (0..count).filter_map(|index| range(index).into_iter().min()).collect()
}

/// Lets `reader` look at a file, and returns the server that gave it a lease, if one did. The counters of the
/// servers show this with every build, however its clients choose a server.
fn lease(ours: &Ours, leader: usize, reader: &Client, file: InodeId) -> Option<usize> {
    let look = || assert_eq!(wait(reader.getattr(file)).unwrap().inode, file);
    let [first, again] = [(); 2].map(|()| growth(ours.cluster.meta(), questions, look));
    // If a follower was asked as well as the leader, the follower has declined.
    let server = [leader, 0, 1, 2].into_iter().find(|server| first[*server] > 0.0);
    if highest(&again) == 0.0 { server } else { None }
}
