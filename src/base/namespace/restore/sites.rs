//! Carries the two sites of a dump into the restored cluster, if its voters stand where the old ones stood.
//!
//! `steps` sets the records of the sites and the voters aside, and decides at the end of the restore.
//! Holds: a voter gets its place by its address, never by its id. The sites are not in step before they have
//! compared their blocks, because either may have lost some since the dump.
//!
//! ```text
//! 46 10 key    a record of the dump; only during a restore
//! ```

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::namespace::ops::nodes;
use crate::namespace::store::keys::{self, Range};
use crate::namespace::store::records::{Record, read};
use crate::namespace::store::site_records::SITES;
use crate::namespace::store::view::page;
use crate::namespace::{Txn, ViewError};
use crate::types::sites::{ServerPlace, Site, SiteState, Sites};
use crate::types::{MetaNode, NodeAddress, NodeId, Timestamp};

const ASIDE: &[u8] = &[keys::MACHINES, 0x10];

fn aside(key: &[u8]) -> Vec<u8> {
    [ASIDE, key].concat()
}

/// Keeps a dropped record of the dump for [`restore`], if that needs it and can read it.
pub(super) fn set_aside(txn: &mut Txn<'_>, key: &[u8], value: &Bytes) -> Result<(), ViewError> {
    let is_sites = key == SITES && Sites::decode(value).is_ok();
    let is_voter = key.first() == Some(&keys::META_NODE) && MetaNode::decode(value).is_ok();
    if is_sites || is_voter {
        txn.records.put_bytes(&aside(key), Bytes::copy_from_slice(value))?;
    }
    Ok(())
}

/// Gives the restored cluster the sites that were set aside, if they fit its voters.
pub(super) fn restore(txn: &mut Txn<'_>, at: Timestamp) -> Result<(), ViewError> {
    let dumped = read::<Sites>(&txn.records, &aside(SITES))?;
    let mut old_servers = Vec::new();
    for (_, value) in page(&txn.records, &Range::prefix(&aside(&[keys::META_NODE])), usize::MAX)? {
        let voter = MetaNode::decode(&value)?;
        old_servers.push((voter.node, voter.address));
    }
    txn.records.delete_range(&Range::prefix(ASIDE), usize::MAX)?;
    let Some(mut sites) = dumped else { return Ok(()) };
    let data = nodes::live(nodes::data_nodes(&txn.records)?);
    old_servers.extend(data.iter().map(|server| (server.node, server.address.clone())));
    let Some(places) = places_of(&nodes::meta_nodes(&txn.records)?, &old_servers, &sites) else {
        return Ok(());
    };
    // The restored cluster may hand out the other ids again, to servers in other places.
    sites.places.retain(|node, _| data.iter().any(|server| server.node == *node));
    sites.places.extend(places);
    let state = SiteState::CatchingUp { ahead: sites.ahead() };
    let entered = txn.founded()?.epoch.next();
    nodes::put_sites(txn, &Sites { state, entered, since: at, compare_from: entered, ..sites })
}

/// The places of the new `voters`, if each has one, and a majority of them survives either site.
fn places_of(
    voters: &[MetaNode],
    old_servers: &[(NodeId, NodeAddress)],
    sites: &Sites,
) -> Option<BTreeMap<NodeId, ServerPlace>> {
    let only_place = |is_there: &dyn Fn(&NodeAddress) -> bool| {
        let there = old_servers.iter().filter(|(_, address)| is_there(address));
        let places = BTreeSet::from_iter(there.filter_map(|(node, _)| sites.place(*node)));
        if places.len() == 1 { places.first().copied() } else { None }
    };
    let mut places = BTreeMap::new();
    for voter in voters {
        let by_address = only_place(&|old| *old == voter.address);
        let by_host = only_place(&|old| old.host() == voter.address.host());
        places.insert(voter.node, by_address.or(by_host)?);
    }
    let count = |place| places.values().filter(|other| **other == place).count();
    let [first, second] = Site::BOTH.map(|site| count(ServerPlace::In(site)));
    let is_balanced = first > 0 && first == second && count(ServerPlace::TieBreaker) == 1;
    is_balanced.then_some(places)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::DomainLabel;
    use crate::types::sites::SitePlan;

    #[test]
    fn voters_get_the_places_of_their_hosts_if_they_are_balanced() {
        let [a, b] = Site::BOTH.map(ServerPlace::In);
        let outside = ServerPlace::TieBreaker;
        let sites = Sites::new(SitePlan {
            names: ["a", "b"].map(|name| DomainLabel(name.into())),
            places: (1..).map(NodeId).zip([a, a, b, b, outside]).collect(),
            preferred: None,
        });
        let old = Vec::from_iter((1..=5).map(|id| (NodeId(id), NodeAddress(format!("h{id}:7000")))));
        let places = |addresses: &[&str]| {
            let voters = (1..).zip(addresses).map(|(id, address)| MetaNode {
                node: NodeId(id),
                name: format!("meta-{id}"),
                address: NodeAddress((*address).into()),
                http: NodeAddress::default(),
            });
            places_of(&Vec::from_iter(voters), &old, &sites).map(|all| Vec::from_iter(all.into_values()))
        };
        assert_eq!(places(&["h5:7000", "h3:7000", "h1:8000"]), Some(vec![outside, b, a]));
        assert_eq!(places(&["h1:7000", "h3:7000", "new:7000"]), None);
        assert_eq!(places(&["h3:7000", "h4:7000", "h5:7000"]), None);
        assert_eq!(places(&["h3:7000"]), None);
    }
}
