//! The transitions of the sites, and the refusals of orders.

use super::orders::{Candidate, judge};
use super::transitions::Contact::{Answers, Doubtful, Lost};
use super::transitions::{halted, next};
use crate::placement::Size;
use crate::types::sites::Site::{First, Second};
use crate::types::sites::SiteState::{CatchingUp, InStep, Only};
use crate::types::sites::{ServerPlace, SiteOrder, SitePlan, Sites};
use crate::types::{
    Capacity, DataNode, DomainLabel, GroupId, MetaNode, NodeAddress, NodeId, NodeState, Timestamp,
};

/// Host N has the voter N and, but for the tie-breaker 5, the data server 100 + N.
fn five_hosts() -> (Candidate, SitePlan) {
    let names = ["a", "b"].map(|name| DomainLabel(name.into()));
    let mut cluster = Candidate::default();
    let mut plan = SitePlan { names, places: [].into(), preferred: None };
    let places =
        [First, First, Second, Second].map(ServerPlace::In).into_iter().chain([ServerPlace::TieBreaker]);
    for (place, id) in places.zip(1..) {
        let node = NodeId(id);
        let name = format!("h{id}");
        let address = NodeAddress(format!("h{id}:1"));
        let data = DataNode {
            node: NodeId(100 + id),
            name: name.clone(),
            address: address.clone(),
            http: NodeAddress::default(),
            domain: DomainLabel(name.clone()),
            capacity: Capacity { total: 100, free: 100, block_count: 0 },
            state: NodeState::Up,
            since: Timestamp(0),
        };
        plan.places.extend([(node, place), (data.node, place)]);
        cluster.map.data.extend(place.site().map(|_| (data.node, data)));
        cluster.map.meta.insert(node, MetaNode { node, name, address, http: NodeAddress::default() });
        cluster.voters.insert(node);
    }
    (cluster, plan)
}

#[test]
fn a_site_goes_on_alone_only_if_it_has_all_data() {
    let behind = CatchingUp { ahead: Some(First) };
    for (state, contacts, is_ready, entered, waits_for) in [
        (InStep, [Answers, Answers], true, None, None),
        (InStep, [Answers, Doubtful], false, None, None),
        (InStep, [Doubtful, Lost], false, None, None),
        (InStep, [Lost, Answers], false, Some(Only(Second)), None),
        (InStep, [Lost, Lost], false, None, Some(First)),
        (Only(First), [Answers, Lost], false, None, None),
        (Only(First), [Lost, Answers], false, None, Some(First)),
        (Only(First), [Answers, Answers], false, None, None),
        (Only(First), [Answers, Answers], true, Some(behind), None),
        (behind, [Answers, Lost], false, Some(Only(First)), None),
        (behind, [Lost, Answers], true, None, Some(First)),
        (behind, [Answers, Answers], false, None, None),
        (behind, [Answers, Answers], true, Some(InStep), None),
        (CatchingUp { ahead: None }, [Answers, Lost], false, None, Some(Second)),
    ] {
        let sites = Sites { state, ..Sites::new(five_hosts().1) };
        let decided = (next(&sites, contacts, is_ready, is_ready), halted(&sites, contacts));
        assert_eq!(decided, (entered, waits_for), "{state:?}, {contacts:?}");
    }
}

#[test]
fn a_conversion_that_would_not_survive_a_site_is_refused() {
    let refused = |cause: &str, change: fn(&mut Candidate, &mut SitePlan)| {
        let (mut cluster, mut plan) = five_hosts();
        assert_eq!(cluster.judge(&plan), Ok(()));
        change(&mut cluster, &mut plan);
        let refusal = cluster.judge(&plan).unwrap_err();
        assert!(refusal.contains(cause), "{refusal}");
    };
    refused("different names", |_, plan| plan.names[1].0 = "a".into());
    refused("majority", |_, plan| plan.places.extend([(NodeId(3), ServerPlace::In(First))]));
    refused("third site", |_, plan| plan.places.retain(|node, _| node.0 != 104));
    refused("both sites", |_, plan| plan.places.extend([(NodeId(103), ServerPlace::In(First))]));
    refused("third place", |cluster, _| {
        cluster.map.meta.get_mut(&NodeId(5)).unwrap().address.0 = "h1:2".into()
    });
    refused("2+1 would not survive", |cluster, _| cluster.classes = ["2+1".parse().unwrap()].into());
    refused("needs 3 standard", |cluster, _| cluster.classes = ["3+3".parse().unwrap()].into());
    refused("takes 202 B", |cluster, _| {
        cluster.sizes = [(GroupId(1), Size { block_count: 1, len: 101 })].into()
    });
    refused("--one-site", |cluster, plan| {
        cluster.classes = ["1".parse().unwrap()].into();
        cluster.allows_one_site = true;
        assert_eq!(cluster.judge(plan), Ok(()));
        cluster.allows_one_site = false;
    });
    for cause in ["/archive@monthly", "contract.pdf", "pohmelfs dump"] {
        refused(cause, |cluster, _| {
            let class = crate::types::StorageClass::coded(2, 1).unwrap();
            cluster.sizes.insert(*class.group_ids().start(), Size { block_count: 1, len: 1 });
            let holders = cluster.holders.entry(class).or_default();
            holders.snapshots.insert("/archive@monthly".into());
            holders.locked_key = Some("contract.pdf".into());
            holders.has_dumps = true;
        });
    }
}

#[test]
fn no_order_abandons_a_site_that_answers() {
    let (cluster, plan) = five_hosts();
    let sites = Sites { state: Only(First), ..Sites::new(plan.clone()) };
    for (order, lost, changes) in [
        (SiteOrder::Set(plan), None, Some(false)),
        (SiteOrder::TakeOver(First), None, Some(false)),
        (SiteOrder::TakeOver(First), Some(First), None),
        (SiteOrder::TakeOver(Second), None, None),
        (SiteOrder::TakeOver(Second), Some(Second), None),
        (SiteOrder::TakeOver(Second), Some(First), Some(true)),
        (SiteOrder::GiveUp(Second), None, None),
        (SiteOrder::Off, Some(First), None),
        (SiteOrder::Place { nodes: vec![NodeId(1)], place: ServerPlace::TieBreaker }, None, None),
        (SiteOrder::Place { nodes: vec![NodeId(6)], place: ServerPlace::TieBreaker }, None, Some(true)),
    ] {
        assert_eq!(judge(&order, &sites, &cluster.map, lost.as_slice()).ok(), changes, "{order:?}");
    }
}
