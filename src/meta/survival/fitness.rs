//! Which site would do better alone, and so should win if the link between the sites breaks.
//!
//! Holds: the silence of a site that may only be cut off from the leader does not count against it. Such a
//! site keeps the verdict that it had before. Not here: how the lead gets there (`raft/election/site_lead`).

use std::cmp::Ordering;

use super::judge::{Harm, Judge};
use crate::sites::transitions::keepers;
use crate::types::NodeState;
use crate::types::sites::Site;

/// What a site could not do alone. The gravest comes first, and less is better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Handicap {
    stops_changes: bool,
    stopped_rule_count: usize,
    unreadable_class_count: usize,
}

/// The last verdict on each site.
#[derive(Debug, Default)]
pub(crate) struct SiteFitness([Handicap; 2]);

impl SiteFitness {
    /// Judges each site of which the map tells the truth. `home` is the site of the leader.
    pub(crate) fn update(&mut self, judge: &Judge<'_>, home: Option<Site>) {
        let Some(sites) = &judge.facts.sites else { return };
        for site in Site::BOTH {
            let states = || keepers(judge.map, sites, &judge.facts.fast, site).map(|server| server.state);
            // After a cut, all servers beyond it are suspected before the first one is down.
            let is_heard =
                states().any(|state| state.answers()) && states().all(|state| state != NodeState::Suspect);
            if is_heard || home == Some(site) {
                self.0[site.index()] = handicap(judge, site);
            }
        }
    }

    /// `None` in a tie.
    pub(crate) fn fitter(&self) -> Option<Site> {
        match self.0[0].cmp(&self.0[1]) {
            Ordering::Less => Some(Site::First),
            Ordering::Equal => None,
            Ordering::Greater => Some(Site::Second),
        }
    }
}

fn handicap(judge: &Judge<'_>, site: Site) -> Handicap {
    let mut handicap = Handicap::default();
    for harm in judge.harms(&judge.facts.nodes_in(site.other())).into_keys() {
        match harm {
            Harm::Majority | Harm::MetadataSpace => handicap.stops_changes = true,
            Harm::Writes(..) => handicap.stopped_rule_count += 1,
            Harm::Blocks(_) if !harm.is_to_single_replicas() => handicap.unreadable_class_count += 1,
            Harm::Blocks(_) | Harm::NewestBlocks(_) => {}
        }
    }
    handicap
}
