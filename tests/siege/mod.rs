//! A siege: a cluster of real processes runs under load, for as long as you like. Meanwhile it is hit by
//! every kind of fault that this machine can produce.
//!
//! Every test run has a short siege, with faults that need no privileges: for example, servers are killed,
//! stopped, wiped and replaced. `scripts/suites/faults --minutes N` runs a long siege in Linux namespaces of
//! its own. The long siege adds partitions, power cuts with torn writes, full and failing disks, and clocks
//! that jump.
//! Holds: durations are not judged; the seed is printed, and so is each fault with its time.

mod disk;
mod faults;
mod hosts;
mod images;
mod nemesis;
mod report;
mod run;
mod unmounts;
mod watch;

use std::process::Command;
use std::time::Duration;

use hosts::Hosts;
use pohmelfs_kit::cluster::Turn;
use pohmelfs_kit::{Cluster, Shape, seed};
use run::Plan;

/// Machines: one for each of the seven servers, and a spare one that takes the place of another.
const HOSTS: usize = 8;

fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok().filter(|text| !text.is_empty())?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text}: must be a number")))
}

fn shape() -> Shape {
    // The timers are short, so that repairs begin during the longer faults, and files are converted soon
    // after their policy changes.
    let meta_timers = "down_ms = 3000\nrepair_ms = 4000\nrewrite_ms = 1000\n".into();
    // Snapshots are taken, sent and installed many times an hour.
    Shape { data: 4, meta_timers, ..Shape::keyless() }.with_snapshots(3_000, 1_000)
}

async fn siege(plan: Plan, hosts: Hosts, root: tempfile::TempDir, turn: Turn) {
    let places: Vec<_> = hosts.all.iter().take(HOSTS - 1).map(hosts::Host::place).collect();
    for missing in &hosts.missing {
        println!("left out here: {missing}");
    }
    println!("SIEGE-LEFT-OUT|{}", hosts.missing.join("; "));
    let mut cluster = Cluster::prepare_at(shape(), root, turn, &places);
    cluster.start_all();
    cluster.ready().await;
    let verdict = run::run(&plan, cluster, hosts).await;
    report::print(&plan, &verdict);
    let broken = report::broken(&verdict);
    assert!(broken.is_empty(), "seed {}:\n{}", plan.seed, broken.join("\n"));
}

fn root() -> tempfile::TempDir {
    tempfile::Builder::new().prefix("pohmelfs-siege-").tempdir().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_short_siege_breaks_no_promise() {
    let plan = Plan {
        seed: seed(),
        length: Duration::from_secs(number("POHMELFS_SIEGE_SECONDS").unwrap_or(crate::short_or_full(10, 20))),
        window: Duration::from_secs(crate::short_or_full(10, 20)),
        dirs: 2,
        clients: 3,
        calls: crate::short_or_full(200, 400),
    };
    let turn = Turn::take().await;
    let why = "partitions, failing disks, clock jumps: scripts/suites/faults --minutes N has them, as root";
    siege(plan, Hosts::plain(HOSTS, why), root(), turn).await;
}

/// Runs for `POHMELFS_MINUTES` minutes (default 2).
#[test]
#[ignore = "long, for scripts/suites/faults: POHMELFS_MINUTES says how long"]
fn a_long_siege_breaks_no_promise() {
    let own = ["--mount", "--net", "--propagation", "private", "--"];
    let can = Command::new("unshare").args(own).arg("true").output();
    let can = can.map_err(|e| e.to_string()).and_then(|output| {
        let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        if output.status.success() { Ok(()) } else { Err(said) }
    });
    let me = std::env::current_exe().unwrap();
    let mut command = match &can {
        Ok(()) => {
            let mut command = Command::new("unshare");
            command.args(own).arg(me);
            command
        }
        Err(_) => Command::new(me),
    };
    command.args(["siege::a_siege_inside", "--exact", "--ignored", "--nocapture", "--test-threads=1"]);
    command.env("POHMELFS_SIEGE_PLAIN", can.err().unwrap_or_default());
    let status = command.status().unwrap();
    assert!(status.success(), "the siege broke a promise, or itself");
}

/// Do not run this test by hand. [`a_long_siege_breaks_no_promise`] runs it, in new network and mount
/// namespaces if the machine allows that.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "run by the one above"]
async fn a_siege_inside() {
    let length = Duration::from_secs(60 * number("POHMELFS_MINUTES").unwrap_or(2));
    let plan =
        Plan { seed: seed(), length, window: Duration::from_secs(40), dirs: 4, clients: 4, calls: 900 };
    let turn = Turn::take().await;
    let root = root();
    let hosts = match std::env::var("POHMELFS_SIEGE_PLAIN") {
        Ok(why) if why.is_empty() => Hosts::apart(HOSTS, root.path()).await,
        Ok(why) => Hosts::plain(HOSTS, &format!("partitions, failing disks, clock jumps: {why}")),
        Err(_) => panic!("run a_long_siege_breaks_no_promise"),
    };
    siege(plan, hosts, root, turn).await;
}
