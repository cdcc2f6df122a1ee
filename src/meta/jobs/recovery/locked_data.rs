//! Refuses the orders that would make all blocks less safe, while versions of objects are locked.
//!
//! A drain needs no rule against losses: a server leaves a group only when the others have all its blocks.
//! Not here: policies of directories, which the rewriter applies to locked versions only if they are as safe.

use crate::placement::{Facts, domain_count};
use crate::types::{ClusterMap, DataNode, NodeId, NodeState, StorageClass};
use crate::wire::recovery::Order;

/// Why `order` must wait for the end of the last lock. `facts` have the drains that are ordered with it.
pub(super) fn objection(order: Order, map: &ClusterMap, facts: &Facts) -> Option<String> {
    let had = map.layout.replica_count;
    match order {
        Order::Policy { replica_count: Some(count @ 1..), .. } if count < had => Some(format!(
            "versions of S3 objects are locked, so the cluster keeps {had} replicas. To save space, set \
             --replicas on directories; to write with fewer data servers, lower --write-rule"
        )),
        Order::Drain(node, _) => {
            let drains = |server: NodeId| server == node || facts.orders.drains.contains_key(&server);
            let domains = |counts: &dyn Fn(&DataNode) -> bool| {
                let standard = map.data.values().filter(|server| !facts.fast.contains(&server.node));
                domain_count(map, standard.filter(|server| counts(server)).map(|server| &server.node))
            };
            // A server that is down protects nothing, and may always go.
            let lives = |server: &DataNode| !matches!(server.state, NodeState::Down | NodeState::Removed);
            let before = domains(&|server| lives(server) && server.state != NodeState::Draining);
            let after = domains(&|server| lives(server) && !drains(server.node));
            let used = facts.sizes.keys().map(|group| group.class()).chain([StorageClass::DEFAULT]);
            let needed = used.map(|class| map.width(class)).max()?.min(before);
            (after < needed).then(|| {
                format!(
                    "versions of S3 objects are locked, so blocks must stay in {needed} failure domains, but \
                     {after} would be left: add a data server in another domain first"
                )
            })
        }
        Order::Policy { .. }
        | Order::Keep(_)
        | Order::Pause(_)
        | Order::Resume(_)
        | Order::Limit(_)
        | Order::Class(_)
        | Order::Files(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::testing::{map_of, set_state};
    use crate::types::Drain;

    #[test]
    fn replicas_and_domains_stay_but_a_dead_server_may_go() {
        let mut map = map_of(&["a", "b", "c", "c"]);
        let mut facts = Facts::default();
        let policy = |count| Order::Policy { replica_count: Some(count), durable_min: Some(1) };
        assert_eq!([2, 3, 4].map(|n| objection(policy(n), &map, &facts).is_some()), [true, false, false]);
        let drain = |id| Order::Drain(NodeId(id), Drain::default());
        assert_eq!([101, 103].map(|id| objection(drain(id), &map, &facts).is_some()), [true, false]);
        facts.orders.drains.insert(NodeId(104), Drain::default());
        assert!(objection(drain(103), &map, &facts).is_some());
        set_state(&mut map, NodeId(101), NodeState::Down);
        assert_eq!(objection(drain(101), &map, &facts), None);
    }
}
