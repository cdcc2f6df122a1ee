//! Creates and linearizable lookups, compared with the puts and gets of etcd.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use pohmelfs_kit::etcd::{self, Etcd};
use pohmelfs_kit::grpc::{self, SendRequest};

use crate::calls::{Calls, Speed};
use crate::machine::{has, wait};
use crate::ours::Ours;
use crate::plan::Plan;
use crate::table::Table;

/// Connections to the three members of etcd. Further callers share them, each with its own HTTP/2 stream.
const CONNECTIONS: usize = 3 * 16;

pub fn measure(plan: &Plan) -> Vec<Table> {
    let time = plan.time(5_000);
    let peer = has("etcd").then(etcd::version).flatten();
    let mut method =
        format!("Three new members of each system in each run, fsync on, {time:?} for each figure.");
    method.extend(peer.iter().map(|version| format!("\nThe peer has no cipher ({version}).")));
    let mut table = Table::new(method).ratio("POHMELFS", "etcd");
    let callers: Vec<String> = plan.callers.iter().map(ToString::to_string).collect();
    for _ in 0..plan.runs(3) {
        if peer.is_some() {
            measure_etcd(plan, time, &mut table);
        }
        for build in plan.builds() {
            let ours = Ours::start(plan, &build, 3, 0);
            for line in ours.bench_meta(time, &format!("--uncached --callers {}", callers.join(","))) {
                let what = format!("{}, {} at a time", line["what"].as_str().unwrap(), line["callers"]);
                let speed =
                    Speed(["rate", "p50_ms", "p99_ms"].map(|key| line[key].as_f64().unwrap_or(f64::NAN)));
                speed.add_to(&mut table, &what, &build.column("POHMELFS"));
            }
        }
    }
    vec![table]
}

fn measure_etcd(plan: &Plan, time: Duration, table: &mut Table) {
    let etcd = wait(Etcd::start(&[]));
    let keys = plan.size(10_000, 200);
    let connect = |index| wait(grpc::connect(&etcd.address(index % 3))).unwrap();
    let connections: Vec<_> = (0..CONNECTIONS).map(connect).collect();
    let put = |key: u32| call(connections[0].clone(), grpc::PUT, format!("get-{key}"));
    wait(futures::stream::iter(0..keys).for_each_concurrent(64, put));
    // `pohmelfs bench meta` rests as long, so that background writes do not slow the lookups down.
    std::thread::sleep(Duration::from_secs(plan.size(4, 0)));
    for (what, path) in [("lookup", grpc::RANGE), ("create", grpc::PUT)] {
        for &callers in &plan.callers {
            let connections = connections.clone();
            let calls = Calls::measure(callers.get(), time, move |caller, number| {
                let key = match path {
                    grpc::PUT => format!("put-{callers}-{caller}-{number}"),
                    _ => format!("get-{}", rand::random_range(0..keys)),
                };
                Box::pin(call(connections[caller % CONNECTIONS].clone(), path, key))
            });
            calls.speed().add_to(table, &format!("{what}, {callers} at a time"), "etcd");
        }
    }
}

/// A get is a `Range` request for one key. It is linearizable, because its flag `serializable` is not set.
async fn call(connection: SendRequest<Bytes>, path: &str, key: String) {
    let mut message = BytesMut::new();
    grpc::field(&mut message, 1, key.as_bytes());
    if path == grpc::PUT {
        grpc::field(&mut message, 2, &[b'v'; etcd::VALUE_LEN]);
    }
    assert!(!grpc::call(&connection, path, &message).await.unwrap().is_empty(), "etcd answered nothing");
}
