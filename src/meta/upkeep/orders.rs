//! Judges the orders of operators.
//!
//! Holds: no order is accepted that the servers which are up could not carry out; a refusal has the numbers,
//! and says what to do.

use indicatif::HumanBytes;

use crate::placement::{self, Facts};
use crate::types::{ClusterMap, DataNode, Drain, Group, Layout, NodeId, NodeState, Orders, UpkeepStep};
use crate::wire::upkeep::Order;

/// The groups to change first and the step to commit then; none if nothing changes; or the refusal.
type Verdict = Result<Option<(Vec<Group>, UpkeepStep)>, String>;

pub(super) fn judge(order: Order, map: &ClusterMap, mut facts: Facts) -> Verdict {
    let mut orders = facts.orders.clone();
    let mut groups = Vec::new();
    match order {
        Order::Policy { replica_count, durable_min } => {
            return policy(map, &facts, replica_count, durable_min);
        }
        Order::Drain(node, drain) => {
            let server = server(map, node)?;
            if server.state == NodeState::Removed {
                return Ok(None);
            }
            if orders.drains.insert(node, drain) != Some(drain) {
                facts.takers.remove(&node);
                may_drain(map, &facts, node, drain)
                    .map_err(|why| format!("data server {} cannot be taken out: {why}", server.name))?;
            }
        }
        Order::Keep(node) => {
            let DataNode { name, state, .. } = server(map, node)?;
            if *state == NodeState::Removed {
                return Err(format!(
                    "data server {name} is removed already: start it with a new node id and empty directories"
                ));
            }
            orders.drains.remove(&node);
            if state.answers() {
                groups = placement::call_back(map, node);
            }
        }
        Order::Pause(job) => orders.paused.extend([job]),
        Order::Resume(job) => orders.paused.retain(|paused| *paused != job),
        Order::Limit(rate) if rate < Orders::RATE_MIN => {
            return Err(format!(
                "the limit must be at least {} per second: to stop a job, use `pohmelfs workers pause`",
                HumanBytes(Orders::RATE_MIN)
            ));
        }
        Order::Limit(rate) => orders.rate_max = rate,
    }
    if orders.drains.len() > Orders::DRAINS_MAX {
        return Err(format!("{} data servers are being drained: wait for one of them", Orders::DRAINS_MAX));
    }
    Ok((orders != facts.orders).then_some((groups, UpkeepStep::Order(orders))))
}

fn server(map: &ClusterMap, node: NodeId) -> Result<&DataNode, String> {
    map.data
        .get(&node)
        .ok_or_else(|| format!("node {node} is no data server: see `pohmelfs cluster members`"))
}

/// `facts` no longer has `node` among its takers.
fn may_drain(map: &ClusterMap, facts: &Facts, node: NodeId, drain: Drain) -> Result<(), String> {
    if let Some(successor) = drain.successor.filter(|successor| !facts.takers.contains_key(successor)) {
        let name = &server(map, successor)?.name;
        return Err(format!("{name} cannot take its place: name another data server, one that is up"));
    }
    if map.grouped().contains(&node) { require_room(map, facts, map.layout.replica_count) } else { Ok(()) }
}

fn require_room(map: &ClusterMap, facts: &Facts, replica_count: u8) -> Result<(), String> {
    let count = facts.takers.len();
    if count < usize::from(replica_count) {
        let all = map.data.values().filter(|server| server.state != NodeState::Removed).count();
        return Err(format!(
            "{replica_count} replicas need {replica_count} data servers that are up, run this release and stay, but \
             there are {count} (of {all}). Add a data server, or choose fewer replicas with `pohmelfs policy set`"
        ));
    }
    let (len, room) = (facts.total_len(), facts.room(replica_count));
    if len > room {
        return Err(format!(
            "the blocks of all files have {}, but {count} data servers have room for only {} with {replica_count} \
             replicas. Add a data server, or remove {} of files",
            HumanBytes(len),
            HumanBytes(room),
            HumanBytes(len - room)
        ));
    }
    Ok(())
}

fn policy(map: &ClusterMap, facts: &Facts, replica_count: Option<u8>, durable_min: Option<u8>) -> Verdict {
    let old = map.layout;
    let replica_count = replica_count.unwrap_or(old.replica_count);
    let durable_min = durable_min.unwrap_or(old.durable_min.min(replica_count));
    if !(1..=Layout::REPLICAS_MAX).contains(&replica_count) {
        return Err(format!(
            "{replica_count} replicas are not possible: choose 1 to {}",
            Layout::REPLICAS_MAX
        ));
    }
    if !(1..=replica_count).contains(&durable_min) {
        return Err(format!(
            "a write rule of {durable_min} is not possible with {replica_count} replicas: choose 1 to {replica_count}"
        ));
    }
    if (replica_count, durable_min) == (old.replica_count, old.durable_min) {
        return Ok(None);
    }
    if replica_count > old.replica_count {
        require_room(map, facts, replica_count)?;
    }
    Ok(Some((
        placement::thin_out(map, facts, replica_count),
        UpkeepStep::SetPolicy { replica_count, durable_min },
    )))
}
