//! What would the loss of any one disk, machine, failure domain or site break now?
//!
//! The status asks that for every storage class and every write rule in use, and `cluster maintenance` asks
//! it for one machine. This file gathers the facts, `survival` decides, and `report` has the words.
//! Holds: a risk that the policies and the servers of the cluster make unavoidable is a note. Any other risk
//! lowers the health.

mod report;
#[cfg(test)]
mod tests;

use std::time::Duration;

use parking_lot::Mutex;

use super::lookup::unreadable;
use super::sites::SiteRisks;
use super::{MetaStatusSource, peer_observations, tiers};
use crate::namespace::{self, ViewError};
use crate::runtime::{self, Instant};
use crate::survival::{Facts, Judge, Nodes, Sightings};
use crate::types::sites::Site;
use crate::types::{ClusterMap, Epoch, NodeId, StorageClass, StoragePolicy};
use crate::wire::health::{Finding, HealthCode};
use crate::wire::status::{ClusterStatus, StatusError};

/// A new policy raises the epoch, but moving or removing its directory does not. So the policies are read
/// again after this multiple of the time that it took to read them.
const REUSE_FACTOR: u32 = 100;
const REUSE_MAX: Duration = Duration::from_secs(10);

/// The policies in use, with the epoch and the time until which they hold.
#[derive(Default)]
pub(super) struct PolicyCache(Mutex<Option<(Epoch, Instant, Vec<StoragePolicy>)>>);

impl MetaStatusSource {
    /// Adds the risks to `findings`, and the tiers to a status that has its servers. Returns the risks of
    /// whole sites.
    pub(super) fn judge_policies(
        &self,
        findings: &mut Vec<Finding>,
        status: &mut ClusterStatus,
        map: &ClusterMap,
        seen: &peer_observations::All,
    ) -> Option<SiteRisks> {
        let mut of_sites = None;
        match self.facts(status, map, seen) {
            Ok(facts) => {
                let judge = Judge::new(map, &facts);
                let running_voters = running_voters(status, &facts, seen);
                of_sites = report::of_site_loss(&judge).map(|risks| SiteRisks { running_voters, ..risks });
                // Without a leader nobody hears the data servers, and without groups they keep nothing.
                if status.leader.is_some() && !map.groups.is_empty() {
                    let shared = self.parts.reader.disks.sharers().into_values().collect();
                    findings.extend(report::of_any_loss(&judge, shared).iter().map(|risk| risk.finding(map)));
                }
                findings.extend(tiers::add(status, map, &facts.fast, &facts.wanted));
            }
            Err(error) => findings.push(
                Finding::new(
                    HealthCode::MetaServerNotReady,
                    format!("metadata server {} cannot read the policies: {error}", self.name),
                    "look at its log and its disk, and ask another metadata server",
                )
                .on([self.parts.node]),
            ),
        }
        of_sites
    }

    /// What stopping `nodes` would break now. Servers in maintenance may stop at any time, so they count as
    /// stopped too, and so do data servers that have just fallen silent.
    pub(super) async fn effects_of_stop(&self, nodes: Vec<NodeId>) -> Result<Vec<String>, StatusError> {
        let told = Box::pin(self.cluster_now());
        let silent = Box::pin(self.silent_data_servers());
        let (told, (_, seen), silent) = futures::future::join3(told, self.ask_others(), silent).await;
        let map = self.parts.state.read(namespace::map).map_err(unreadable)?;
        let facts = self.facts(&told, &map, &seen).map_err(unreadable)?;
        let gone: Nodes = nodes.into_iter().chain(self.maintenance().into_keys()).chain(silent).collect();
        Ok(report::of_stop(&Judge::new(&map, &facts), &gone))
    }

    /// Asks all servers, for the choice of the site that wins a cut. `None` if the link may be broken
    /// already, because the answers would then lack the faults of one site, or show those of the cut.
    pub(crate) async fn sight_both_sites(&self, leader: NodeId) -> Option<Sightings> {
        let (others, seen) = self.ask_others().await;
        let view = seen.get(&leader)?.sites.as_ref()?;
        let members = self.parts.consensus.members();
        let is_heard = |site: Site| {
            let mut there = members.voters.iter().filter(|node| view.sites.site_of(**node) == Some(site));
            there.any(|node| seen.contains_key(node) && !view.silent.contains(node))
        };
        // The tie-breaker hears both sites during a cut too.
        if view.sites.is_tie_breaker(leader) || !Site::BOTH.into_iter().all(is_heard) {
            return None;
        }
        let of_leader = match others.into_iter().find(|(node, _)| *node == leader) {
            Some((_, told)) => told.ok()?,
            None => self.server_now(),
        };
        let mut sighted = sightings(Some(leader), &seen);
        // A voter that lags for want of a route to this leader could follow another one.
        sighted.behind.retain(|node| !sighted.unreached.contains(&(leader, *node)));
        let data = of_leader.meta.iter().flat_map(|meta| &meta.heard);
        sighted.behind.extend(data.filter(|d| d.lacking > 0 || !d.compared).map(|d| d.node));
        Some(sighted)
    }

    fn facts(
        &self,
        status: &ClusterStatus,
        map: &ClusterMap,
        seen: &peer_observations::All,
    ) -> Result<Facts, ViewError> {
        let mut facts = Facts::of_policies(map, &self.policies(map.epoch)?);
        let unused = status.recovery.iter().flat_map(|recovery| &recovery.unused_classes);
        let unused = unused.filter_map(|name| name.parse::<StorageClass>().ok());
        facts.idle = unused.filter(|class| !facts.wanted.contains(class)).collect();
        facts.fast = self.parts.state.read(namespace::tiers::fast_servers)?;
        let data = status.data.iter().filter(|d| d.lacking > 0 || d.compared != Some(true)).map(|d| d.node);
        let unready = status.meta.iter().filter(|m| !m.may_vote() || !m.reason.is_empty());
        facts.behind = data.chain(unready.map(|m| m.node)).collect();
        facts.disks = self.parts.peer_health.disks(&self.parts.consensus);
        facts.learn(sightings(status.leader, seen));
        facts.sites = self.parts.consensus.sites().as_deref().cloned();
        if let Some(view) = status.leader.and_then(|leader| seen.get(&leader)?.sites.as_ref()) {
            facts.sites = Some(view.sites.clone());
            facts.behind.extend(&view.silent);
        }
        facts.ignore_emptied_codes(map);
        Ok(facts)
    }

    fn policies(&self, epoch: Epoch) -> Result<Vec<StoragePolicy>, ViewError> {
        let mut cached = self.policies.0.lock();
        let began = runtime::now();
        if let Some((.., policies)) = cached.as_ref().filter(|(of, until, _)| *of == epoch && began < *until)
        {
            return Ok(policies.clone());
        }
        let policies = self.parts.state.read(namespace::policies_in_use)?;
        *cached = Some((epoch, began + REUSE_MAX.min(began.elapsed() * REUSE_FACTOR), policies.clone()));
        Ok(policies)
    }
}

/// What the metadata servers have seen, and what the data servers have told the `leader`.
fn sightings(leader: Option<NodeId>, seen: &peer_observations::All) -> Sightings {
    let mut sighted = Sightings::default();
    for (seer, observations) in seen {
        sighted.unreached.extend(observations.unreached.iter().map(|node| (*seer, *node)));
    }
    let Some(of_leader) = leader.and_then(|leader| seen.get(&leader)) else { return sighted };
    sighted.origins = of_leader.origins.iter().cloned().collect();
    sighted.behind.extend(of_leader.behind.iter().map(|(node, _)| *node));
    for (sender, finding) in &of_leader.reported {
        match finding.code() {
            HealthCode::DataServerUnreachable => {
                sighted.unreached.extend(finding.nodes.iter().map(|node| (*sender, *node)));
            }
            // A disk that hangs may come back, so its blocks need not count as lacking yet.
            HealthCode::DiskSilent => sighted.behind.extend([*sender]),
            _ => {}
        }
    }
    sighted
}

/// The voters that answer this server or the tie-breaker.
fn running_voters(status: &ClusterStatus, facts: &Facts, seen: &peer_observations::All) -> Vec<NodeId> {
    let is_tie_breaker = |node: NodeId| facts.sites.as_ref().is_some_and(|sites| sites.is_tie_breaker(node));
    let answers_tie_breaker =
        |node: NodeId| seen.iter().any(|(seer, of)| is_tie_breaker(*seer) && !of.unreached.contains(&node));
    status.meta.iter().filter(|m| m.reachable || answers_tie_breaker(m.node)).map(|m| m.node).collect()
}
