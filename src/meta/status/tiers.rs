//! What the status says about tiers: their room, and files that are not where their policy wants them.

use std::collections::BTreeSet;

use crate::placement::{Demand, choose};
use crate::types::{ClusterMap, NodeId, NodeState, StorageClass, Tier};
use crate::wire::health::{Finding, HealthCode};
use crate::wire::status::{ClusterStatus, TierStatus};

/// Adds the tiers to a status that has its servers, and returns their findings. `wanted` has the classes that
/// policies ask for.
pub(super) fn add(
    status: &mut ClusterStatus,
    map: &ClusterMap,
    fast: &BTreeSet<NodeId>,
    wanted: &BTreeSet<StorageClass>,
) -> Vec<Finding> {
    let tier_of = |node| Tier::fast_if(fast.contains(&node));
    status.data.iter_mut().for_each(|server| server.tier = tier_of(server.node));
    let sum = |tier| {
        let servers = map.data.values().filter(|s| s.state != NodeState::Removed && tier_of(s.node) == tier);
        let up = || status.data.iter().filter(|server| server.tier == tier && server.answers());
        TierStatus {
            tier,
            server_count: servers.count() as u64,
            total: up().map(|server| server.total).fold(0, u64::saturating_add),
            free: up().map(|server| server.free).fold(0, u64::saturating_add),
        }
    };
    let [standard, of_fast] = Tier::ALL.map(sum);
    if of_fast.server_count == 0 {
        return Vec::new();
    }
    status.tiers = vec![standard, of_fast];
    let mut findings = Vec::new();
    if standard.server_count < map.layout.replica_count.into() {
        let wanted = map.layout.replica_count;
        let count = standard.server_count;
        findings.push(Finding::new(
            HealthCode::TooFewDataServers,
            format!("{wanted} replicas need {wanted} standard data servers, but there are {count}"),
            "add data servers, or take `tier` out of the configuration of fast ones",
        ));
    }
    findings.extend(spills(map, fast, wanted).map(|(subject, what)| {
        Finding::new(
            HealthCode::FastTierSpills,
            what,
            "add or bring back fast disks, or let cold files leave them: `pohmelfs policy set DIR --tier \
             fast --cold-after 7d`",
        )
        .about(subject)
    }));
    findings
}

/// The subject and the sentence of a finding, if blocks of the fast tier lie elsewhere.
fn spills(
    map: &ClusterMap,
    fast: &BTreeSet<NodeId>,
    wanted: &BTreeSet<StorageClass>,
) -> Option<(&'static str, String)> {
    let classes = || wanted.iter().copied().filter(|class| class.tier() == Tier::Fast);
    let takes = |len| {
        classes().all(|class| {
            choose(map, None, Demand { class, write_rule: class.width() }, len, 0, &[]).is_some()
        })
    };
    if !takes(map.layout.block_len.into()) {
        let has_failed = fast
            .iter()
            .filter_map(|node| map.data.get(node))
            .any(|s| s.state.answers() && s.capacity.total == 0);
        let (subject, cause) = if takes(0) && !has_failed {
            ("space", "is full")
        } else {
            ("servers", "lacks servers or disks")
        };
        return Some((subject, format!("the fast tier {cause}: new blocks spill over to standard servers")));
    }
    let groups = classes().flat_map(|class| map.groups_of(class));
    let count = groups.filter(|group| !map.stayers(group).iter().all(|node| fast.contains(node))).count();
    (count > 0)
        .then(|| ("groups", format!("{count} groups of the fast tier keep replicas on standard servers")))
}
