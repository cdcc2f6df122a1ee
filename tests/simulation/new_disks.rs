//! The disk of a data server dies while the other faults strike, and an operator puts a new one into use.
//!
//! Holds: no other server loses replicas in the same run, so a block with two durable replicas survives.

use std::io::ErrorKind::NotFound;
use std::time::Duration;

use pohmelfs_base::types::NodeId;
use pohmelfs_base::wire::disks::DiskOrder;
use pohmelfs_base::wire::message::DataRequest;
use pohmelfs_client::Client;
use pohmelfs_transport::net::simulated::HostId;
use pohmelfs_transport::runtime::disk::{Disk, MemoryDisk};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::cluster::{Cluster, DATA, META, meta_addresses};
use super::effects;
use super::features::Feature;
use super::{moves, workload};

/// Mixed into the seed, so that this module has its own stream of random numbers.
const STREAM: u64 = 0x6469_736b_7300_0000;

/// The server, the time of the swap, and in half of the runs that of a power cut soon after. `rotten` is the
/// data server on which bits flip, if any.
pub fn plan(
    seed: u64,
    rotten: Option<HostId>,
    from: Duration,
    to: Duration,
) -> (HostId, Duration, Option<Duration>) {
    let mut dice = StdRng::seed_from_u64(seed ^ STREAM);
    let host = dice.random_range(META..META + DATA);
    let at = dice.random_range(from..(from + to) / 2);
    let cut = at + Duration::from_millis(dice.random_range(1..1500));
    (rotten.unwrap_or(host), at, dice.random::<bool>().then_some(cut))
}

pub fn strike(cluster: &mut Cluster, host: HostId) {
    wipe(&cluster.hosts[host].disk);
    let operate = move || async move {
        let client = workload::connect("operator", &meta_addresses()).await;
        renew(&client, moves::node_of(host)).await;
        effects::note(Feature::NewDisk);
        client.close().await;
    };
    cluster.add("operator", Box::new(move |_disk| Box::pin(operate())));
}

pub fn wipe(disk: &MemoryDisk) {
    // One call may meet a planned error.
    let is_gone = |_| disk.remove_tree("/data".as_ref()).is_err_and(|error| error.kind() == NotFound);
    assert!((0..3).any(is_gone) && (0..2).any(|_| disk.sync_dir("/".as_ref()).is_ok()));
}

/// Repeats the order of `pohmelfs disk replace` until it succeeds.
pub async fn renew(client: &Client, node: NodeId) {
    let order = DataRequest::Disk { path: "/data".into(), order: DiskOrder::Renew };
    while client.ask_data(node, &order, Duration::from_secs(5)).await.is_err() {
        pohmelfs_transport::runtime::sleep(Duration::from_millis(200)).await;
        drop(client.refresh_map().await);
    }
}
