//! What would the loss of any one disk, machine, failure domain or site break now?
//!
//! The status asks that for every storage class and every write rule in use, and `cluster maintenance` asks
//! it for one machine. This file gathers the facts, `judge` decides, and `report` has the words.
//! Holds: a risk that the policies and the servers of the cluster make unavoidable is a note. Any other risk
//! lowers the health.

mod judge;
mod report;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;

use self::judge::{Facts, Judge, Nodes};
use super::lookup::unreadable;
use super::sites::SiteRisks;
use super::{MetaStatusSource, peer_observations, tiers};
use crate::namespace::{self, ViewError};
use crate::runtime::{self, Instant};
use crate::types::sites::SiteState;
use crate::types::{ClusterMap, Epoch, NodeId, StorageClass, StoragePolicy};
use crate::wire::status::{ClusterStatus, Health, HealthReason, StatusError};

/// A new policy raises the epoch, but moving or removing its directory does not. So the policies are read
/// again after this multiple of the time that it took to read them.
const REUSE_FACTOR: u32 = 100;
const REUSE_MAX: Duration = Duration::from_secs(10);

/// The policies in use, with the epoch and the time until which they hold.
#[derive(Default)]
pub(super) struct PolicyCache(Mutex<Option<(Epoch, Instant, Vec<StoragePolicy>)>>);

impl MetaStatusSource {
    /// Adds the risks and the tiers to a status that has its servers. Returns the risks of whole sites.
    pub(super) fn judge_policies(
        &self,
        status: &mut ClusterStatus,
        map: &ClusterMap,
        seen: &peer_observations::All,
    ) -> Option<SiteRisks> {
        let mut of_sites = None;
        match self.facts(status, map, seen) {
            Ok((facts, wanted)) => {
                let judge = Judge::new(map, &facts);
                of_sites = report::of_site_loss(&judge);
                // Without a leader nobody hears the data servers, and without groups they keep nothing.
                if status.leader.is_some() && !map.groups.is_empty() {
                    let shared = self.parts.reader.disks.sharers().into_values().collect();
                    let (reasons, notes) = report::of_any_loss(&judge, shared);
                    status.reasons.extend(reasons);
                    status.notes.extend(notes);
                }
                tiers::add(status, map, &facts.fast, &wanted);
            }
            Err(error) => status.reasons.push(HealthReason {
                health: Health::Degraded,
                what: format!("metadata server {} cannot read the policies: {error}", self.name),
                hint: "look at its log and its disk, and ask another metadata server".into(),
            }),
        }
        status.reasons.sort_by_key(|reason| std::cmp::Reverse(reason.health));
        status.health = status.reasons.first().map_or(Health::Ok, |worst| worst.health);
        of_sites
    }

    /// What stopping `nodes` would break now. Servers in maintenance may stop at any time, so they count as
    /// stopped too.
    pub(super) async fn effects_of_stop(&self, nodes: Vec<NodeId>) -> Result<Vec<String>, StatusError> {
        let (told, (_, seen)) = futures::future::join(Box::pin(self.cluster_now()), self.ask_others()).await;
        let map = self.parts.state.read(namespace::map).map_err(unreadable)?;
        let (facts, _) = self.facts(&told.status, &map, &seen).map_err(unreadable)?;
        let gone: Nodes = nodes.into_iter().chain(self.maintenance().into_keys()).collect();
        let harms = Judge::new(&map, &facts).harms(&gone);
        Ok(harms.into_iter().map(|(harm, cause)| report::effect(&map, harm, cause)).collect())
    }

    /// The facts for a judgement, and the classes that policies ask for.
    fn facts(
        &self,
        status: &ClusterStatus,
        map: &ClusterMap,
        seen: &peer_observations::All,
    ) -> Result<(Facts, BTreeSet<StorageClass>), ViewError> {
        let (mut facts, mut wanted) = (Facts::default(), BTreeSet::new());
        for of in self.policies(map.epoch)? {
            let (class, coded) = (of.policy.class(), of.policy.coding().map(|(class, _)| class));
            facts.rules.insert((class, of.policy.layout(map.layout).durable_min));
            wanted.extend([Some(class), coded, of.fast_class(map.layout)].into_iter().flatten());
        }
        let unused = status.upkeep.iter().flat_map(|upkeep| &upkeep.unused_classes);
        let unused = unused.filter_map(|name| name.parse::<StorageClass>().ok());
        facts.idle = unused.filter(|class| !wanted.contains(class)).collect();
        facts.fast = self.parts.state.read(namespace::tiers::fast_servers)?;
        let data = status.data.iter().filter(|d| d.lacking > 0 || d.compared != Some(true)).map(|d| d.node);
        facts.behind = data.chain(status.meta.iter().filter(|m| !m.may_vote()).map(|m| m.node)).collect();
        facts.sites = self.parts.consensus.sites().as_deref().cloned();
        if let Some(of_leader) = status.leader.and_then(|leader| seen.get(&leader)) {
            facts.origins = of_leader.origins.iter().cloned().collect();
            if let Some(view) = &of_leader.sites {
                facts.sites = Some(view.sites.clone());
                facts.behind.extend(&view.silent);
            }
        }
        // A conversion ends only if no block has a code that one site cannot decode. Its empty groups stay.
        if facts.sites.as_ref().is_some_and(|sites| sites.state != SiteState::CatchingUp { ahead: None }) {
            let codes =
                map.classes().into_iter().filter(|class| class.code().is_some() && !wanted.contains(class));
            facts.idle.extend(codes.filter(|class| 2 * class.needed() > map.width(*class)));
        }
        Ok((facts, wanted))
    }

    fn policies(&self, epoch: Epoch) -> Result<Vec<StoragePolicy>, ViewError> {
        let (mut cached, began) = (self.policies.0.lock(), runtime::now());
        if let Some((.., policies)) = cached.as_ref().filter(|(of, until, _)| *of == epoch && began < *until)
        {
            return Ok(policies.clone());
        }
        let policies = self.parts.state.read(namespace::policies_in_use)?;
        *cached = Some((epoch, began + REUSE_MAX.min(began.elapsed() * REUSE_FACTOR), policies.clone()));
        Ok(policies)
    }
}
