//! Judges the orders of operators.
//!
//! Holds: an order is accepted only if the servers that are up can carry it out; a refusal gives the numbers
//! and says what to do.

use indicatif::HumanBytes;

use super::census::Census;
use super::site_orders::{Supply, copies};
use crate::placement::{self, Facts};
use crate::types::sites::Sites;
use crate::types::snapshots::Snapshot;
use crate::types::{
    ClusterMap, DataNode, Drain, Group, Layout, NodeId, NodeState, Orders, RecoveryStep, StorageClass, Tier,
};
use crate::wire::recovery::Order;

/// `Ok(Some(..))`: the groups to change first, and the step to commit afterwards. `Ok(None)`: nothing
/// changes. `Err`: the refusal.
type Verdict = Result<Option<(Vec<Group>, RecoveryStep)>, String>;

pub(super) fn judge(order: Order, map: &ClusterMap, sites: Option<&Sites>, mut facts: Facts) -> Verdict {
    let mut orders = facts.orders.clone();
    let mut groups = Vec::new();
    match order {
        Order::Policy { replica_count, durable_min } => {
            return policy(map, sites, &facts, replica_count, durable_min);
        }
        Order::Class(class) => return add_class(map, sites, &facts, class),
        Order::Drain(node, drain) => {
            let server = server(map, node)?;
            if server.state == NodeState::Removed {
                return Ok(None);
            }
            if orders.drains.insert(node, drain) != Some(drain) {
                facts.takers.remove(&node);
                may_drain(map, sites, &facts, node, drain)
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
                groups = placement::call_back(map, sites, node);
            }
        }
        Order::Files(_) => return Err("this order is about files, not about groups".into()),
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
    Ok((orders != facts.orders).then_some((groups, RecoveryStep::Order(orders))))
}

/// Adds to the refusal of `order` what blocks that are retained for dumps have to do with it.
pub(super) fn explain(
    refusal: String,
    order: Order,
    map: &ClusterMap,
    sites: Option<&Sites>,
    facts: Facts,
    census: &Census,
) -> String {
    let Some(note) = census.retained_note(map) else { return refusal };
    match judge(order, map, sites, Facts { sizes: census.of_files.clone(), ..facts }) {
        Ok(_) => format!("{note}. Until then, {refusal}"),
        Err(without) if without != refusal => format!("{refusal}. Also, {note}"),
        Err(_) => refusal,
    }
}

/// What to add to a refusal that is due to stored blocks: the locks, snapshots and trash that keep some.
pub(super) fn keepers(mut snapshots: Vec<Snapshot>, trash_len: u64, has_locks: bool) -> String {
    const NAMED_MAX: usize = 3;
    snapshots.retain(|snapshot| snapshot.kept_bytes > 0);
    snapshots.sort_by_key(|snapshot| std::cmp::Reverse(snapshot.kept_bytes));
    let named = snapshots.iter().take(NAMED_MAX);
    let mut keepers: Vec<String> =
        named.map(|s| format!("the snapshot {}@{} ({})", s.path, s.name, HumanBytes(s.kept_bytes))).collect();
    let more = snapshots.len().saturating_sub(NAMED_MAX);
    keepers.extend((more > 0).then(|| format!("{more} more snapshots (see `pohmelfs snapshot ls`)")));
    keepers.extend((trash_len > 0).then(|| format!("the trash ({})", HumanBytes(trash_len))));
    let locks = if has_locks {
        ". Locked versions of S3 objects follow no policy that survives fewer lost servers"
    } else {
        ""
    };
    if keepers.is_empty() {
        return locks.into();
    }
    format!("{locks}. Removed and overwritten bytes still count in {}", keepers.join(", "))
}

fn add_class(map: &ClusterMap, sites: Option<&Sites>, facts: &Facts, class: StorageClass) -> Verdict {
    let Some(width) = class.width() else { return Ok(None) };
    match sites {
        Some(sites) => Supply::new(map, sites, facts, None).admit(class, width)?,
        None => admit(map, facts, class, width)?,
    }
    let groups = facts.new_groups(map, sites, class);
    Ok((!groups.is_empty()).then_some((Vec::new(), RecoveryStep::Regroup { epoch: map.epoch, groups })))
}

/// Fails unless groups of `class` can be formed in a cluster without sites.
fn admit(map: &ClusterMap, facts: &Facts, class: StorageClass, width: u8) -> Result<(), String> {
    let count = facts.fast_domain_count(map);
    if class.tier() == Tier::Fast && count < width.into() {
        let domain_count = placement::domain_count(map, facts.takers.keys());
        let advice = if (1..usize::from(width)).contains(&domain_count) {
            format!(
                "All running data servers are in {domain_count}: give each domain fast disks, and add `--replicas {domain_count}`"
            )
        } else {
            "Add fast disks in more domains, or choose fewer replicas".into()
        };
        return Err(format!(
            "{width} replicas on the fast tier need fast data servers that are up in {width} failure domains, but \
             they are in {count}. {advice}"
        ));
    }
    require_servers(map, facts, class, width)
}

fn server(map: &ClusterMap, node: NodeId) -> Result<&DataNode, String> {
    map.data
        .get(&node)
        .ok_or_else(|| format!("node {node} is not a data server: see `pohmelfs cluster members`"))
}

/// Returns an error if the other servers cannot take the blocks of `node`. The caller must leave `node` out
/// of `facts.takers`.
fn may_drain(
    map: &ClusterMap,
    sites: Option<&Sites>,
    facts: &Facts,
    node: NodeId,
    drain: Drain,
) -> Result<(), String> {
    if let Some(successor) = drain.successor.filter(|successor| !facts.takers.contains_key(successor)) {
        let name = &server(map, successor)?.name;
        return Err(format!("{name} cannot take its place: name another data server, one that is up"));
    }
    let site = |node: NodeId| placement::site_of(sites, node);
    if let Some(successor) = drain.successor.filter(|successor| site(*successor) != site(node)) {
        let name = &server(map, successor)?.name;
        return Err(format!("{name} is in the other site: name a data server of the same site"));
    }
    match sites {
        _ if !map.grouped().contains(&node) => Ok(()),
        Some(sites) => Supply::new(map, sites, facts, Some(node)).require_room(map.layout.replica_count),
        None => require_room(map, facts, map.layout.replica_count),
    }
}

fn require_servers(map: &ClusterMap, facts: &Facts, class: StorageClass, width: u8) -> Result<(), String> {
    let count = facts.width_max(map, class.tier());
    if count >= width.into() {
        return Ok(());
    }
    let all = map.data.values().filter(|server| server.state != NodeState::Removed).count();
    let which = match class.tier() {
        Tier::Fast => " in different failure domains",
        Tier::Standard if facts.fast.is_empty() => "",
        Tier::Standard => " of the standard tier",
    };
    Err(format!(
        "{} need {width} data servers{which} that are up, run this release and are not drained, but there are \
         {count} (of {all}). Add a data server, or choose fewer replicas or shards with `pohmelfs policy set`",
        copies(class, width)
    ))
}

/// Fails unless the data servers have room for each class by itself, and for all classes together. The
/// default class has `replica_count` replicas.
fn require_room(map: &ClusterMap, facts: &Facts, replica_count: u8) -> Result<(), String> {
    let fits = |what: &str, len: u64, room: u64| {
        if len <= room {
            return Ok(());
        }
        Err(format!(
            "{what} take {}, but {} data servers have room for only {}. Add a data server, or free {} by \
             removing files",
            HumanBytes(len),
            facts.takers.len(),
            HumanBytes(room),
            HumanBytes(len - room)
        ))
    };
    let mut stored = 0_u64;
    let mut standard = 0_u64;
    for class in map.classes() {
        let width = class.width().unwrap_or(replica_count);
        let len = facts.total_len(class);
        if len > 0 || class == StorageClass::DEFAULT {
            require_servers(map, facts, class, width)?;
            let [len, room] =
                [len, facts.room(class.tier(), width)].map(|len| len.saturating_mul(class.needed() as u64));
            fits(&format!("the files with {}", copies(class, width)), len, room)?;
        }
        let len = len.saturating_mul(width.into());
        stored = stored.saturating_add(len);
        standard = standard.saturating_add(if class.tier() == Tier::Standard { len } else { 0 });
    }
    fits("all replicas and shards", stored, facts.room(Tier::Fast, 1))?;
    fits("the replicas and shards of the standard tier", standard, facts.room(Tier::Standard, 1))
}

fn policy(
    map: &ClusterMap,
    sites: Option<&Sites>,
    facts: &Facts,
    replica_count: Option<u8>,
    durable_min: Option<u8>,
) -> Verdict {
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
    match sites {
        Some(_) if replica_count == 1 => {
            return Err(
                "one replica would not survive the loss of a site: choose 2 or more, or give single \
                        directories `--replicas 1 --one-site`"
                    .into(),
            );
        }
        _ if replica_count <= old.replica_count => {}
        Some(sites) => Supply::new(map, sites, facts, None).require_room(replica_count)?,
        None => require_room(map, facts, replica_count)?,
    }
    Ok(Some((
        placement::thin_out(map, facts, sites, replica_count),
        RecoveryStep::SetPolicy { replica_count, durable_min },
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_the_snapshots_that_keep_most() {
        let snapshot = |kept_bytes: u64| {
            let mut snapshot = Snapshot::default();
            snapshot.path = "/a".into();
            snapshot.name = format!("s{kept_bytes}");
            snapshot.kept_bytes = kept_bytes;
            snapshot
        };
        assert_eq!(keepers(vec![snapshot(0)], 0, false), "");
        let said = keepers([1, 4, 0, 2, 3].map(snapshot).into(), 9, false);
        assert!(said.contains("in the snapshot /a@s4 (4 B), ") && !said.contains("@s1"), "{said}");
        assert!(said.contains("1 more snapshots") && said.ends_with("the trash (9 B)"), "{said}");
    }

    #[test]
    fn a_refusal_names_locked_versions() {
        for trash_len in [0, 9] {
            assert!(keepers(Vec::new(), trash_len, true).contains("Locked versions"));
        }
    }
}
