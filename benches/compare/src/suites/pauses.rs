//! How long writers wait when the leader goes away, beside an etcd that tolerates the same silence.

use std::time::Duration;

use pohmelfs_kit::etcd::{Etcd, Writers};
use pohmelfs_kit::{Load, Shape};

use crate::machine::{has, wait};
use crate::ours::Ours;
use crate::plan::Plan;
use crate::table::Table;

const WRITERS: usize = 4;
/// Calls of each writer before and after an event.
const CALLS: u64 = 50;
/// Each row, and whether its leader is killed.
const EVENTS: [(&str, bool); 2] = [("leader killed, ms", true), ("leader silent, ms", false)];
/// Neither system replaces a leader that was silent for less than 400 ms, our default. etcd draws its timeout
/// between the given one and twice that.
const TIMERS: &str = "heartbeat_ms = 40\nelection_ms_min = 200\nelection_ms_max = 400\n";
const ETCD_TIMERS: &[&str] = &["--heartbeat-interval=40", "--election-timeout=400", "--pre-vote"];
/// How much longer a leader stays away. If it came back at once, POHMELFS would take the election for
/// needless, and tolerate more silence in the next round.
const ABSENCE: Duration = Duration::from_secs(1);

pub fn measure(plan: &Plan) -> Vec<Table> {
    let method = format!("The longest call of {WRITERS} writers. Both tolerate 400 ms of silence.");
    let mut table = Table::new(method).ratio("POHMELFS", "etcd");
    let events = EVENTS.repeat(plan.runs(7));
    for build in plan.builds() {
        let shape = Shape { meta_timers: TIMERS.into(), ..Shape::default().meta_only() };
        let mut cluster = Ours::of(plan, &build, shape).cluster;
        let load = wait(Load::creators(&cluster, "/load", WRITERS));
        for &(row, kills) in &events {
            wait(load.progress(CALLS));
            let leader = wait(cluster.leader());
            let node = &mut cluster.nodes[leader];
            load.begin_round();
            if kills {
                node.kill()
            } else {
                node.pause()
            }
            wait(load.progress(CALLS));
            table.add(row, &build.column("POHMELFS"), 1e3 * load.longest().as_secs_f64());
            std::thread::sleep(ABSENCE);
            if kills {
                node.start()
            } else {
                node.resume()
            }
            wait(cluster.ready());
        }
        wait(load.finish(&cluster)).assert_clean("load while leaders went away");
    }
    if has("etcd") {
        wait(measure_etcd(&events, &mut table));
    }
    vec![table]
}

async fn measure_etcd(events: &[(&str, bool)], table: &mut Table) {
    let mut etcd = Etcd::start(ETCD_TIMERS).await;
    let writers = Writers::start(&etcd, WRITERS);
    for &(row, kills) in events {
        writers.progress(CALLS).await;
        let leader = etcd.leader().await;
        writers.begin_round();
        if kills {
            etcd.kill(leader)
        } else {
            etcd.pause(leader)
        }
        writers.progress(CALLS).await;
        table.add(row, "etcd", 1e3 * writers.longest().as_secs_f64());
        tokio::time::sleep(ABSENCE).await;
        if kills {
            etcd.run(leader)
        } else {
            etcd.resume(leader)
        }
        etcd.ready().await;
    }
    writers.stop().await;
}
