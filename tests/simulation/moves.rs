//! Blocks move while the other faults strike: data servers join, are drained, return during their repair and
//! are lost for good, and the number of replicas changes.
//!
//! Holds: at most one data server loses replicas, so a block with two durable replicas survives. When all
//! faults have ended, all moves must end. The removed data servers are then switched off before the judges
//! check the files.

use std::time::Duration;

use pohmelfs_base::types::{Drain, NodeId, NodeState};
use pohmelfs_base::wire::recovery::Order;
use pohmelfs_transport::net::simulated::HostId;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::cluster::{Cluster, DATA, META, meta_addresses, operator_at};
use super::workload;

/// Mixed into the seed, so that this module has its own stream of random numbers.
const STREAM: u64 = 0x6d6f_7665_7300_0000;
/// While the judge waits for the moves to end, it reads the cluster map once a second. The run fails if the
/// moves have not ended after this many reads.
const LOOKS_MAX: usize = 100;

#[derive(Clone, Copy, Debug)]
pub enum Event {
    /// The data server with this index (counted from 0) starts for the first time.
    Join(usize),
    Lose(HostId),
    /// See [`super::tiers::cut_power`].
    CutFast(u64),
    Order(Order),
}

pub fn node_of(host: HostId) -> NodeId {
    NodeId((host - META) as u64 + 101)
}

/// Plans the events for a seed. `rotten` is the data server on which bits
/// flip, if any.
pub fn plan(seed: u64, rotten: Option<HostId>, from: Duration, to: Duration) -> Vec<(Duration, Event)> {
    let mut dice = StdRng::seed_from_u64(seed ^ STREAM);
    let mut events = vec![(from, Event::Join(DATA)), (dice.random_range(from..to), Event::Join(DATA + 1))];
    let [drained, lost] = [(); 2].map(|()| dice.random_range(META..META + DATA));
    let policy = |count| Event::Order(Order::Policy { replica_count: Some(count), durable_min: None });
    for (chance, event) in [
        (0.8, Event::Order(Order::Drain(node_of(drained), Drain::default()))),
        (0.3, Event::Order(Order::Keep(node_of(drained)))),
        (0.6, Event::Lose(rotten.unwrap_or(lost))),
        (0.3, policy(2)),
        (0.3, policy(3)),
    ] {
        if dice.random_bool(chance) {
            events.push((dice.random_range(from..to), event));
        }
    }
    events
}

/// A data server, and the times at which it loses power and starts again. It is lost after two seconds.
pub fn late_return(seed: u64, from: Duration, to: Duration) -> (HostId, Duration, Duration) {
    let mut dice = StdRng::seed_from_u64(!seed ^ STREAM);
    let away = Duration::from_millis(dice.random_range(2_000..3_000));
    let off = dice.random_range(from..=to.saturating_sub(away).max(from));
    (dice.random_range(META..META + DATA), off, (off + away).min(to))
}

pub fn strike(cluster: &mut Cluster, event: Event) {
    match event {
        Event::Join(index) => cluster.add_data(index),
        Event::CutFast(draw) => super::tiers::cut_power(cluster, draw),
        Event::Lose(host) => cluster.lose(host),
        Event::Order(order) => {
            // Ignore the result: the files must stay intact whether or not the order is accepted.
            let give = move || async move { drop(operator_at(&meta_addresses()).order(order).await) };
            cluster.add("operator", Box::new(move |_disk| Box::pin(give())));
        }
    }
}

/// Waits until all moves have ended: each group consists only of its stayers, all of these are up and not in
/// `lost`, and no server is draining. Returns the servers that were removed.
pub async fn ended(lost: &[NodeId]) -> Result<Vec<NodeId>, String> {
    let client = workload::connect("judge", &meta_addresses()).await;
    for _ in 0..LOOKS_MAX {
        pohmelfs_transport::runtime::sleep(Duration::from_secs(1)).await;
        let Ok(map) = client.refresh_map().await else { continue };
        let with =
            |state| map.data.values().filter(move |server| server.state == state).map(|server| server.node);
        if map.groups.values().all(|group| group.members.len() == map.width(group.group.class()))
            && map.grouped().iter().all(|node| map.data[node].state == NodeState::Up && !lost.contains(node))
            && with(NodeState::Draining).count() == 0
        {
            return Ok(with(NodeState::Removed).collect());
        }
    }
    Err(format!("all is mended, and the moves do not end: {:?}", client.map()))
}
