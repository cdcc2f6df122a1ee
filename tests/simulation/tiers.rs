//! Files move between the tiers while the other faults strike, and the fast servers lose power.

use std::time::Duration;

use pohmelfs_base::types::{ROOT_INODE, StorageClass, Tier, TierOrder, TierRule};
use pohmelfs_base::wire::message::MetaRequest;
use pohmelfs_transport::runtime;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::cluster::{Cluster, DATA, meta_addresses};
use super::moves::Event;
use super::workload;

/// Mixed into the seed, so that this module has its own stream of random numbers.
const STREAM: u64 = 0x7469_6572_7300_0000;
/// The indexes of the fast servers, after those that `moves` adds.
const FAST: std::ops::Range<usize> = DATA + 2..DATA + 5;

pub fn tier_of(index: usize) -> Tier {
    Tier::fast_if(FAST.contains(&index))
}

pub fn plan(seed: u64, from: Duration, to: Duration) -> Vec<(Duration, Event)> {
    let mut dice = StdRng::seed_from_u64(seed ^ STREAM);
    let cuts = (0..3).map(|_| (dice.random_range(from..to), Event::CutFast(dice.random())));
    FAST.map(|index| (from, Event::Join(index))).chain(cuts).collect()
}

/// Cuts the power of the fast servers that the bits of `draw` choose, and starts them again.
pub fn cut_power(cluster: &mut Cluster, draw: u64) {
    for name in FAST.filter(|index| draw >> index & 1 == 1).map(|index| format!("data-{}", index + 1)) {
        if let Some(host) = cluster.hosts.iter_mut().find(|host| host.name == name) {
            host.power_off(draw);
            host.start();
        }
    }
}

/// Changes the tier of all files about every two seconds, for the time `span`. Other judges check the files.
pub async fn change_tiers(span: Duration) -> Vec<String> {
    let began = runtime::now();
    let client = workload::connect("operator", &meta_addresses()).await;
    while began.elapsed() < span {
        let cold_ms = (runtime::random_below(2) == 0).then_some(1000);
        let rule = (runtime::random_below(4) > 0).then_some(TierRule::Fast { cold_ms });
        let order = TierOrder { dir: ROOT_INODE, rule, class: StorageClass::fast(3) };
        for _ in 0..4 {
            // A fault may defeat any order. `coverage` fails if they move no file in many runs.
            drop(client.request(&MetaRequest::SetTier(order), Duration::from_secs(1)).await);
            runtime::sleep(Duration::from_millis(400)).await;
        }
    }
    client.close().await;
    Vec::new()
}
