//! Which sites have the log, and which are silent (decision 0091).
//!
//! Holds: when [`Consensus::wait_in_sites`] returns, a voter of each required site has on its disk all that
//! was applied before the call. That rests on acknowledgements alone, not on time.
//! Not here: where the leader belongs (`election/site_lead`), and the states of the sites (`meta/sites`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, ServerState};

use super::acknowledgements::{Acknowledgements, Voter};
use super::types::{log_index, log_index_of};
use super::{Consensus, Metrics};
use crate::runtime;
use crate::types::sites::{Site, Sites};
use crate::types::{LogIndex, NodeId};
use crate::wire::{Applied, RpcError};

/// Time between two looks whether the cluster has got sites.
const IDLE_LOOK: Duration = Duration::from_millis(500);
/// A site has the log if it lags by less than this many times `election_max`.
const LEASES_BEHIND: u32 = 5;

/// On the leader: the last entry that `node` has on its disk.
fn matched(metrics: &Metrics, node: u64) -> LogIndex {
    log_index_of(metrics.replication.as_ref().and_then(|all| all.get(&node)?.as_ref()))
}

/// On the leader: a required site in which no voter has the entry `index`.
fn lacking(sites: &Sites, metrics: &Metrics, index: LogIndex) -> Option<Site> {
    sites.required().iter().copied().find(|site| {
        let mut voters = metrics.membership_config.voter_ids();
        !voters.any(|node| sites.site_of(NodeId(node)) == Some(*site) && matched(metrics, node) >= index)
    })
}

impl Consensus {
    /// The sites as of the applied state. If that cannot be read, those that were read last.
    pub(crate) fn sites(&self) -> Option<Arc<Sites>> {
        self.shared.members.sites().last()
    }

    pub(crate) fn is_tie_breaker(&self) -> bool {
        self.sites().is_some_and(|sites| sites.is_tie_breaker(self.node()))
    }

    /// On the leader: waits until each required site has all that is applied now. The wait also ends when the
    /// other site goes on alone.
    pub(crate) async fn wait_in_sites(&self) -> Result<(), RpcError> {
        let index = self.applied();
        let deadline = runtime::now() + self.timers().append;
        let mut metrics = self.raft()?.metrics();
        while let Some(sites) = self.shared.members.sites().current()? {
            let lacks = {
                let now = metrics.borrow_watched();
                if now.state != ServerState::Leader {
                    return Err(RpcError::LeaderLost);
                }
                lacking(&sites, &now, index)
            };
            let Some(site) = lacks else { break };
            if runtime::now() >= deadline {
                let text = format!(
                    "no metadata server of site {} has stored the change yet: see `pohmelfs cluster sites`",
                    sites.name(site)
                );
                return Err(RpcError::site_unavailable(text, Applied::Maybe));
            }
            // A change of the sites is an applied entry, so it changes the metrics too.
            if matches!(runtime::timeout_at(deadline, metrics.changed()).await, Ok(Err(_))) {
                return Err(RpcError::LeaderLost);
            }
        }
        Ok(())
    }

    /// On the leader: true if `node` has on its disk all that is applied here.
    pub(super) fn has_all_applied(&self, node: NodeId) -> bool {
        let index = self.applied();
        self.raft().is_ok_and(|raft| matched(&raft.metrics().borrow_watched(), node.0) >= index)
    }

    /// True if the cluster has sites, or if the state does not tell.
    pub(crate) fn may_have_sites(&self) -> bool {
        !matches!(self.shared.members.sites().current(), Ok(None))
    }

    pub(super) fn voters_in(&self, sites: &Sites, site: Site) -> BTreeSet<NodeId> {
        self.members().voters.iter().copied().filter(|node| sites.site_of(*node) == Some(site)).collect()
    }

    /// Calls `f` if this node leads, and has looked at the voters in this term.
    pub(super) fn with_acknowledgements<R>(&self, f: impl FnOnce(&mut Acknowledgements) -> R) -> Option<R> {
        let term = self.leader()?.term;
        self.shared.acknowledgements.lock().as_mut().filter(|known| known.term == term).map(f)
    }

    pub(super) fn voter(&self, node: NodeId) -> Option<Voter> {
        self.with_acknowledgements(|known| known.voters.get(&node).copied())?
    }

    /// On the leader: for how long each voter has answered nothing, or has lacked a committed entry.
    pub(crate) fn voter_silence(&self) -> BTreeMap<NodeId, Duration> {
        let silence = |node| self.voter(node).map_or(Duration::ZERO, |voter| voter.silence());
        self.members().voters.iter().map(|node| (*node, silence(*node))).collect()
    }

    /// The shortest [`Consensus::voter_silence`] in `site`. A site without a voter has always been silent.
    pub(crate) fn site_silence(&self, sites: &Sites, site: Site) -> Duration {
        let there = self.voter_silence().into_iter().filter(|(node, _)| sites.site_of(*node) == Some(site));
        there.map(|(_, silence)| silence).min().unwrap_or(Duration::MAX)
    }

    /// On the leader: true if a voter of `site` keeps up with the log, so that updates may wait for the site.
    pub(crate) fn site_has_log(&self, sites: &Sites, site: Site) -> bool {
        let span = self.timers().election_max * LEASES_BEHIND;
        self.voters_in(sites, site).into_iter().filter_map(|node| self.voter(node)).any(|v| v.is_within(span))
    }

    pub(super) fn site_look_pause(&self) -> Duration {
        if self.sites().is_some() { self.timers().heartbeat } else { IDLE_LOOK }
    }

    /// Keeps the acknowledgements up to date. Runs as long as this node takes part in consensus.
    pub(super) async fn watch_voters(self) {
        let Ok(raft) = self.raft() else { return };
        loop {
            self.look_at_voters(&raft.metrics().borrow_watched());
            runtime::sleep(self.site_look_pause()).await;
        }
    }

    fn look_at_voters(&self, metrics: &Metrics) {
        let leads = metrics.state == ServerState::Leader && self.sites().is_some();
        let mut known = self.shared.acknowledgements.lock();
        let term = metrics.current_term;
        let now = runtime::now();
        let before = known.take().filter(|known| known.term == term);
        if !leads {
            return;
        }
        let new = || Acknowledgements { term, began: now, voters: BTreeMap::new(), stayed: None };
        let known = known.insert(before.unwrap_or_else(new));
        let age = known.began.elapsed();
        let last = metrics.last_log_index.map_or(LogIndex(0), log_index);
        for node in metrics.membership_config.voter_ids() {
            let voter = known.voters.entry(NodeId(node)).or_insert_with(|| Voter::new(last, now));
            voter.note(matched(metrics, node), log_index_of(metrics.cluster_committed.as_ref()), now);
            if node != metrics.id {
                let heard = metrics.heartbeat.as_ref().and_then(|all| all.get(&node).copied().flatten());
                voter.unheard = heard.map_or(age, |at| at.elapsed().min(age));
            }
        }
    }
}
