//! Would a writer find a group after a loss? This file plays the steps that follow one: the leader marks
//! the servers as down, changes the state of the sites and forms groups, and then the writer chooses.
//!
//! Holds: each of these decisions is made by the function that makes it in a running cluster.

use std::collections::BTreeSet;

use crate::placement::{Demand, choose, form_groups};
use crate::sites::transitions::{self, Contact};
use crate::types::sites::{Site, Sites};
use crate::types::{ClusterMap, NodeId, NodeState};

pub(crate) type Nodes = BTreeSet<NodeId>;

/// What decides where a block can go.
#[derive(Clone, Copy)]
pub(crate) struct WritePath<'a> {
    pub map: &'a ClusterMap,
    pub sites: Option<&'a Sites>,
    /// The servers of the fast tier.
    pub fast: &'a Nodes,
}

impl WritePath<'_> {
    /// True if a block of `len` bytes can be stored once the leader has noticed that the servers `gone`, and
    /// those that are silent now, stay away. The data servers in `unreached` run, but get no block.
    pub(crate) fn admits(self, demand: Demand, len: u64, gone: &Nodes, unreached: &Nodes) -> bool {
        let sites = self.sites_without(gone);
        if self.sites.is_some() && sites.is_none() {
            return false;
        }
        let avoid = Vec::from_iter(gone.union(unreached).copied());
        let demands = || std::iter::once(demand).chain(demand.fallback(self.map));
        let finds_group = |map: &ClusterMap| {
            demands().any(|demand| choose(map, sites.as_ref(), demand, len, 0, &avoid).is_some())
        };
        // Most losses leave a group as it is, which spares the copy of the map.
        if finds_group(self.map) {
            return true;
        }
        let mut later = self.map.clone();
        for server in later.data.values_mut().filter(|server| server.state != NodeState::Removed) {
            if gone.contains(&server.node) || server.state == NodeState::Suspect {
                server.state = NodeState::Down;
            }
        }
        for Demand { class, .. } in demands() {
            let formed = form_groups(&later, sites.as_ref(), class, |node| !self.fast.contains(&node));
            later.groups.extend(formed.into_iter().map(|group| (group.group, group)));
        }
        finds_group(&later)
    }

    /// The sites once the leader has noticed the loss of `gone`. `None` if there are none, or changes halt.
    pub(crate) fn sites_without(self, gone: &Nodes) -> Option<Sites> {
        let sites = self.sites?;
        let running = |site: Site| {
            let there = transitions::keepers(self.map, sites, self.fast, site);
            there.filter(|server| server.state.answers() && !gone.contains(&server.node))
        };
        let heard = Site::BOTH.map(|site| {
            let mut voters = self.map.meta.keys().filter(|node| !gone.contains(node));
            let has_voter = voters.any(|node| sites.site_of(*node) == Some(site));
            if has_voter && running(site).next().is_some() { Contact::Answers } else { Contact::Lost }
        });
        let has_disk = Site::BOTH.map(|site| running(site).any(transitions::has_disk));
        let contacts = transitions::with_disks(sites, heard, has_disk);
        if transitions::halted(sites, contacts).is_some() {
            return None;
        }
        let state = transitions::next(sites, contacts, false, false).unwrap_or(sites.state);
        Some(Sites { state, ..sites.clone() })
    }
}
