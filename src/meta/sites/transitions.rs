//! Decides which state the sites should enter, from what the leader hears of each.
//!
//! Holds: timers decide only when a transition is proposed. Each one is safe at any time.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::leader::NodeTimes;
use crate::types::sites::{Site, SiteState, Sites};
use crate::types::{ClusterMap, DataNode, NodeId, NodeState};

/// What the leader hears of a site.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Contact {
    /// A voter and a data server answer.
    Answers,
    Doubtful,
    /// All its voters, or all its data servers, have been silent for too long. See also [`with_disks`].
    Lost,
}

impl Contact {
    /// A site is lost after this silence, and must answer for as long before writers wait for it again. Half
    /// of `down_ms` leaves time for an election within a pause of 15 s.
    pub(crate) fn patience(times: NodeTimes) -> Duration {
        times.down_after / 2
    }

    /// `is_up` says that the map has an answering data server there.
    pub(crate) fn of(silence: Duration, is_up: bool, times: NodeTimes) -> Self {
        if silence >= Self::patience(times) {
            Self::Lost
        } else if is_up && silence < times.suspect_after {
            Self::Answers
        } else {
            Self::Doubtful
        }
    }
}

/// Beside a lost site, the other one is doubtful until a voter there has answered after the loss. A site that
/// has just died may itself be why the other one is silent, and must not be chosen to go on alone.
pub(crate) fn confirmed(
    heard: [Contact; 2],
    silences: [Duration; 2],
    of_voters: [Duration; 2],
    patience: Duration,
) -> [Contact; 2] {
    Site::BOTH.map(|site| {
        let lost_for = silences[site.other().index()].checked_sub(patience);
        let is_stale = lost_for.is_some_and(|span| of_voters[site.index()] > span);
        match heard[site.index()] {
            Contact::Answers if is_stale => Contact::Doubtful,
            contact => contact,
        }
    })
}

/// The data servers by which `site` is judged. Fast servers alone cannot take its blocks.
pub(crate) fn keepers<'a>(
    map: &'a ClusterMap,
    sites: &'a Sites,
    fast: &'a BTreeSet<NodeId>,
    site: Site,
) -> impl Iterator<Item = &'a DataNode> {
    let servers = map.data.values().filter(|server| server.state != NodeState::Removed);
    servers.filter(move |server| sites.site_of(server.node) == Some(site) && !fast.contains(&server.node))
}

/// A server whose disks have all failed or hang has no size.
pub(crate) fn has_disk(server: &DataNode) -> bool {
    server.state != NodeState::Down && server.capacity.total > 0
}

/// A site in which no disk takes blocks would stop all writers, so it counts as lost if the other one can go
/// on. Otherwise it does not, because a halt would also refuse the changes that need no block.
pub(crate) fn with_disks(sites: &Sites, heard: [Contact; 2], has_disk: [bool; 2]) -> [Contact; 2] {
    let can_go_on =
        |site: Site| heard[site.index()] == Contact::Answers && has_disk[site.index()] && sites.has_all(site);
    Site::BOTH.map(|site| match heard[site.index()] {
        Contact::Answers if !has_disk[site.index()] && can_go_on(site.other()) => Contact::Lost,
        contact => contact,
    })
}

/// The lost site without which no change can be acknowledged, until it returns or an operator decides.
pub(crate) fn halted(sites: &Sites, contacts: [Contact; 2]) -> Option<Site> {
    let is_lost = |site: Site| contacts[site.index()] == Contact::Lost;
    let may_go_on = |site: Site| sites.has_all(site) && !is_lost(site);
    sites.required().iter().copied().find(|site| is_lost(*site) && !may_go_on(site.other()))
}

/// The state to enter now. `is_steady`: both sites have answered for a while, so that a flapping link leaves
/// writers most of the time. `is_copied`: no waiver is left, and each group is whole in both sites.
pub(crate) fn next(
    sites: &Sites,
    contacts: [Contact; 2],
    is_steady: bool,
    is_copied: bool,
) -> Option<SiteState> {
    if let Some(site) = sites.only() {
        return is_steady.then_some(SiteState::CatchingUp { ahead: Some(site) });
    }
    let alone = match contacts {
        [Contact::Answers, Contact::Lost] => Site::First,
        [Contact::Lost, Contact::Answers] => Site::Second,
        [Contact::Answers, Contact::Answers] if is_copied && sites.state != SiteState::InStep => {
            return Some(SiteState::InStep);
        }
        _ => return None,
    };
    sites.has_all(alone).then_some(SiteState::Only(alone))
}

/// What the clients of a halted cluster are told.
pub(crate) fn why_halted(sites: &Sites, lost: Site) -> String {
    let name = sites.name(lost);
    let other = sites.name(lost.other());
    if sites.has_all(lost.other()) {
        return format!(
            "neither site {name} nor site {other} can store changes: see `pohmelfs cluster sites`"
        );
    }
    format!(
        "site {name} does not answer the leader, and site {other} may lack its newest data: changes wait \
         until {name} or the link to it returns. Only if {name} is gone for good, an operator should run \
         `pohmelfs cluster sites take-over {other}`"
    )
}

#[cfg(test)]
mod tests {
    use super::Contact::{Answers, Lost};
    use super::*;
    use crate::types::DomainLabel;
    use crate::types::sites::SitePlan;

    #[test]
    fn a_site_must_answer_after_the_loss_of_the_other() {
        let ms = Duration::from_millis;
        let first = |own, other| confirmed([Answers, Lost], [ms(own), other], [ms(own), ms(0)], ms(2_000))[0];
        assert_eq!([first(850, ms(2_100)), first(1_050, ms(2_300))], [Contact::Doubtful; 2]);
        assert_eq!([first(0, ms(2_000)), first(50, ms(2_100)), first(850, Duration::MAX)], [Answers; 3]);
    }

    #[test]
    fn a_site_without_a_working_disk_is_left_behind_but_causes_no_halt() {
        let names = ["a", "b"].map(|name| DomainLabel(name.into()));
        let plan = SitePlan { names, places: [].into(), preferred: None };
        for (state, has_disk, expected) in [
            (SiteState::InStep, [true, false], [Answers, Lost]),
            (SiteState::Only(Site::First), [true, false], [Answers, Lost]),
            (SiteState::Only(Site::Second), [true, false], [Answers; 2]),
            (SiteState::InStep, [false; 2], [Answers; 2]),
        ] {
            let sites = Sites { state, ..Sites::new(plan.clone()) };
            let contacts = with_disks(&sites, [Answers; 2], has_disk);
            assert_eq!((contacts, halted(&sites, contacts)), (expected, None));
        }
    }
}
