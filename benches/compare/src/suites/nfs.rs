//! Daily work behind a link of 5 ms, beside the NFS server and client of Linux.
//!
//! Not every kernel has NFS, so its server and client run in User-Mode Linux. System calls are slow there. So
//! each task of NFS also runs without the link's delay, and its RPCs are counted.

use std::fs;
use std::process::{Command, Stdio};
use std::time::Duration;

use super::files::{archive, noise};
use crate::link::Link;
use crate::machine::{MIB, has, new_dir, output};
use crate::ours::Ours;
use crate::plan::Plan;
use crate::sides::Side;
use crate::table::Table;

const ROUND_TRIP: Duration = Duration::from_millis(5);
pub const TOOLS: [&str; 6] = ["linux.uml", "exportfs", "mount.nfs4", "modprobe", "perl", "sqlite3"];

pub fn measure(plan: &Plan) -> Vec<Table> {
    let inputs = std::env::temp_dir();
    archive(plan.size(300, 20));
    fs::write(inputs.join("noise"), noise(16 * MIB)).unwrap();
    fs::write(inputs.join("daily.sh"), include_str!("daily.sh")).unwrap();
    fs::write(inputs.join("guest.sh"), include_str!("nfs_guest.sh")).unwrap();
    let link = Link::new(ROUND_TRIP);
    let clusters = Vec::from_iter(plan.builds().iter().map(|build| Ours::start(plan, build, 3, 3)));
    let mut sides =
        Vec::from_iter(clusters.iter().map(|ours| Side::ours(ours, "POHMELFS", "writeback", Some(&link))));
    let has_nfs = TOOLS.into_iter().all(has);
    let mut table = Table::new(link.describe()).ratio("POHMELFS", "NFS");
    for run in 0..plan.runs(3) {
        for side in &mut sides {
            plan.sync();
            run_on(side, &format!("run-{run}"), &mut table);
        }
        if has_nfs {
            run_on_nfs(&mut table);
        }
    }
    vec![table]
}

/// `daily.sh` with these arguments.
fn daily(words: &[&str]) -> Command {
    let mut command = Command::new("bash");
    command.arg(std::env::temp_dir().join("daily.sh")).args(words);
    command
}

fn run_on(side: &mut Side, dir: &str, table: &mut Table) {
    let dir = side.root.join(dir);
    fs::create_dir(&dir).unwrap();
    for task in output(&mut daily(&[])).lines() {
        if task.starts_with("cold") {
            side.remount();
        }
        let millis = output(daily(&[task]).current_dir(&dir)).parse().unwrap();
        table.add(task, &side.column, millis);
    }
}

fn run_on_nfs(table: &mut Table) {
    let inputs = std::env::temp_dir();
    let mut guest = Command::new("setsid");
    guest.args(["--wait", "timeout", "900", "linux.uml", "mem=1G", "quiet", "con=null", "con0=null,fd:1"]);
    guest.args(["rootfstype=hostfs", "ro", "init=/bin/bash"]).arg(format!("uml_dir={}", new_dir().display()));
    guest.arg(format!("TMPDIR={}", inputs.display())).arg("--").arg(inputs.join("guest.sh"));
    guest.arg((ROUND_TRIP.as_micros() / 2).to_string());
    // The guest's kernel ends with a failure when its first process ends.
    let said = guest.stdin(Stdio::null()).output().unwrap().stdout;
    let said = String::from_utf8_lossy(&said);
    assert!(said.contains("all tasks have run"), "{said}");
    for line in said.lines() {
        if let ["figure", task, column, figure] = Vec::from_iter(line.trim().split('|'))[..] {
            table.add(task, column, figure.parse().unwrap());
        }
    }
}
