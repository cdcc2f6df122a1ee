//! The work on mounts that the page of results shows: our modes beside MooseFS and GlusterFS.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::Duration;

use pohmelfs_kit::LONG;

use super::files::Run;
use crate::calls::rate;
use crate::gluster::Gluster;
use crate::link::Link;
use crate::machine::seconds;
use crate::ours::Ours;
use crate::plan::Plan;
use crate::sides::{Moose, Side};
use crate::table::{Table, median};

pub const PARTS: [&str; 3] = ["near", "far", "shared"];
const MODES: [&str; 2] = ["writeback", "nowriteback"];

pub fn measure(plan: &Plan) -> Vec<Table> {
    let gluster = Gluster::start();
    let ours = Ours::start(plan, &plan.builds()[0], 3, 3);
    let time = plan.time(1_500);
    let moose = Moose::describe(&mut String::new()).then(|| Moose::start(None, [None; 3]));
    let mount = |link: Option<&Link>| {
        let mut sides = Vec::from(MODES.map(|mode| Side::ours(&ours, mode, mode, link)));
        sides.extend(moose.iter().map(|moose| moose.mount(link)));
        sides.extend(gluster.iter().map(|gluster| gluster.mount(link)));
        sides
    };
    let measure = |part: &str| {
        if part == "shared" {
            return shared(plan, time, &ours, &[None; 3].map(mount));
        }
        let link = (part == "far").then(|| Link::new(Duration::from_millis(1)));
        let mut sides = mount(link.as_ref());
        let mut table = Table::new(match &link {
            Some(link) => link.describe(),
            None => format!("The mounts of POHMELFS use the FUSE transport `{}`.", sides[0].transport(&ours)),
        });
        for _ in 0..plan.runs(3) {
            Run::part(part, plan, time, &mut sides, &mut table);
            // The first side of a row meets the background work of the row before.
            sides.rotate_left(1);
        }
        table
    };
    PARTS.into_iter().filter(|part| plan.has(part)).map(measure).collect()
}

/// `mounts` has the sides of each client.
fn shared(plan: &Plan, time: Duration, ours: &Ours, mounts: &[Vec<Side>; 3]) -> Table {
    let mut table = Table::new("Three mounts create files of 4 KiB at the same time, without fsync.".into());
    for _ in 0..plan.runs(3) {
        for (row, dirs) in [("a directory each, files/s", 3), ("one directory, files/s", 1)] {
            for (side, first) in mounts[0].iter().enumerate() {
                let name = rand::random::<u64>();
                let dir = |writer: usize| mounts[writer][side].root.join(format!("{name}-{}", writer % dirs));
                (0..dirs).for_each(|writer| fs::create_dir(dir(writer)).unwrap());
                plan.sync();
                let write =
                    |writer, n| fs::write(dir(writer).join(format!("{writer}-{n}")), [7; 4096]).unwrap();
                table.add(row, &first.column, rate(3, time, &write));
                (0..3).for_each(|writer| fs::File::open(dir(writer)).unwrap().sync_all().unwrap());
            }
        }
        for side in &mounts[0][..MODES.len()] {
            table.add("until a watcher hears of a file, ms", &side.column, watched(ours, side));
        }
    }
    table
}

/// The median time from the start of writing a file until `pohmelfs watch` reports it as written.
fn watched(ours: &Ours, side: &Side) -> f64 {
    let dir = rand::random::<u64>().to_string();
    fs::create_dir(side.root.join(&dir)).unwrap();
    let (from, to) = std::io::pipe().unwrap();
    let (send, lines) = std::sync::mpsc::channel();
    let mut command = ours.command(&format!("watch /{dir}"));
    let mut watch = command.stdin(Stdio::null()).stdout(to.try_clone().unwrap()).stderr(to).spawn().unwrap();
    std::thread::spawn(move || BufReader::new(from).lines().try_for_each(|line| send.send(line.unwrap())));
    let hear = |word: &str, path: &str| loop {
        let line = lines.recv_timeout(LONG).unwrap();
        if line.contains(word) && line.contains(path) {
            break;
        }
    };
    hear("watching", &dir);
    let times = ["a", "b", "c", "d", "e"].map(|name| format!("{dir}/{name}")).map(|path| {
        seconds(|| {
            fs::write(side.root.join(&path), [7; 4096]).unwrap();
            hear("written", &path);
        })
    });
    watch.kill().unwrap();
    watch.wait().unwrap();
    1e3 * median(&times)
}
