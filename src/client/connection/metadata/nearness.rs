//! How near each metadata server is to a client of a cluster with two sites.
//!
//! This only orders the choices of `servers` and `sources`. Without sites, all servers are near.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;

use crate::types::NodeId;
use crate::types::sites::{ServerPlace, Site, Sites};

/// The best choice comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Nearness {
    Near,
    /// In the other site, or not identified yet.
    Far,
    /// It serves no client, and is a witness only if a majority needs it.
    TieBreaker,
}

#[derive(Debug, Default)]
pub(super) struct Places {
    /// Spares the calls of other clusters the lock.
    has_sites: AtomicBool,
    nodes: RwLock<BTreeMap<NodeId, Nearness>>,
}

impl Places {
    pub(super) fn follow(&self, sites: Option<&Sites>, own: Option<Site>) {
        let near = sites.and_then(Sites::only).or(own);
        let nearness = |place: ServerPlace| match place {
            ServerPlace::TieBreaker => Nearness::TieBreaker,
            ServerPlace::In(site) if near.is_none_or(|near| near == site) => Nearness::Near,
            ServerPlace::In(_) => Nearness::Far,
        };
        let places = sites.into_iter().flat_map(|sites| &sites.places);
        *self.nodes.write() = places.map(|(node, place)| (*node, nearness(*place))).collect();
        self.has_sites.store(sites.is_some(), Ordering::Relaxed);
    }

    pub(super) fn has_sites(&self) -> bool {
        self.has_sites.load(Ordering::Relaxed)
    }

    pub(super) fn of(&self, node: Option<NodeId>) -> Nearness {
        node.and_then(|node| self.nodes.read().get(&node).copied()).unwrap_or(Nearness::Far)
    }
}

#[cfg(test)]
mod tests {
    use super::Nearness::{Far, Near, TieBreaker};
    use super::*;
    use crate::types::DomainLabel;
    use crate::types::sites::{SitePlan, SiteState};

    #[test]
    fn the_own_site_is_near_unless_the_other_goes_on_alone() {
        let all = [ServerPlace::In(Site::First), ServerPlace::In(Site::Second), ServerPlace::TieBreaker];
        let names = ["a", "b"].map(|name| DomainLabel(name.into()));
        let plan = SitePlan { names, places: (1..).map(NodeId).zip(all).collect(), preferred: None };
        for (state, own, expected) in [
            (SiteState::InStep, None, [Near, Near, TieBreaker]),
            (SiteState::InStep, Some(Site::Second), [Far, Near, TieBreaker]),
            (SiteState::Only(Site::First), Some(Site::Second), [Near, Far, TieBreaker]),
        ] {
            let places = Places::default();
            places.follow(Some(&Sites { state, ..Sites::new(plan.clone()) }), own);
            assert_eq!([1, 2, 3].map(|id| places.of(Some(NodeId(id)))), expected);
        }
    }
}
