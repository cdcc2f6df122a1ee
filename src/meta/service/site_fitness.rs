//! Each metadata server keeps a verdict on which site should win a cut, and tells it to its consensus.
//!
//! Holds: the verdict only moves the lead, so no safety rests on it, and servers may disagree for a moment.
//! It is computed anew only when its facts have changed. Only the leader and the tie-breaker decide a cut, so
//! only they ask the other servers for their sightings.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::Service;
use crate::namespace;
use crate::raft::FitterSite;
use crate::runtime::{self, Failures, Instant};
use crate::survival::{Facts, Judge, Sightings, SiteFitness};
use crate::types::machines::Setting;
use crate::types::sites::{Site, SiteState};
use crate::types::{ClusterMap, NodeId};
use crate::wire::RpcError;

const PAUSE: Duration = Duration::from_millis(250);
/// Time between two questions to all servers. They notice a missing route only after several seconds.
const SIGHTING_PAUSE: Duration = Duration::from_secs(1);

/// The facts of a verdict. Sites, tiers and new policies change only together with the map.
struct Basis {
    map: Arc<ClusterMap>,
    home: Option<Site>,
    full_voters: Vec<NodeId>,
    sighted: Sightings,
}

impl Basis {
    fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.map, &other.map)
            && self.home == other.home
            && self.full_voters == other.full_voters
            && self.sighted == other.sighted
    }
}

#[derive(Default)]
struct Verdict {
    fitness: SiteFitness,
    basis: Option<Basis>,
    fitter: FitterSite,
    /// Since when the latest result has held under the present leader.
    latest_since: Option<Instant>,
}

impl Verdict {
    /// A result counts once it has held for `span`. After a cut, a sound data server is silent too, while it
    /// looks for a metadata server that answers.
    fn settle(&mut self, latest: Option<Site>, span: Duration, now: Instant) {
        if self.fitter.latest != latest {
            self.fitter.latest = latest;
            self.latest_since = None;
        }
        let since = *self.latest_since.get_or_insert(now);
        if now.saturating_duration_since(since) >= span {
            self.fitter.settled = latest;
        }
    }
}

impl Service {
    /// Runs until the future is dropped.
    pub(crate) async fn watch_site_fitness(self: Arc<Self>) {
        let sighted = Mutex::new(Sightings::default());
        // A silent server delays the questions, and must not delay the verdict.
        futures::future::join(Box::pin(self.keep_sighting(&sighted)), self.keep_judging(&sighted)).await;
    }

    fn are_sites_in_step(&self) -> bool {
        self.consensus.sites().is_some_and(|sites| sites.state == SiteState::InStep)
    }

    /// Keeps in `sighted` what two rounds in a row have shown. During a cut, that stays as it was before.
    async fn keep_sighting(&self, sighted: &Mutex<Sightings>) {
        let failures = Failures::new();
        let mut before = Sightings::default();
        let mut followed = None;
        let mut followed_since = runtime::now();
        loop {
            runtime::sleep(SIGHTING_PAUSE).await;
            let leader = self.consensus.leader();
            if leader != followed {
                followed = leader;
                followed_since = runtime::now();
            }
            let Some(leader) = leader else { continue };
            let decides = leader.node == self.node || self.consensus.is_tie_breaker();
            let latest = if decides && self.are_sites_in_step() {
                self.sight(leader.node, followed_since.elapsed()).await
            } else {
                Ok(Some(Sightings::default()))
            };
            match latest {
                Ok(Some(latest)) => {
                    *sighted.lock() = latest.confirmed_by(&before);
                    before = latest;
                }
                Ok(None) => {}
                Err(error) => {
                    if let Some(failures) = failures.failed(&error) {
                        logs::warn!(%error, failures, "cannot ask what the servers of the sites reach");
                    }
                }
            }
        }
    }

    async fn sight(&self, leader: NodeId, led_for: Duration) -> Result<Option<Sightings>, RpcError> {
        // A new leader counts each voter as heard, and so does not know of a cut yet.
        if led_for < Duration::from_millis(self.settings()?[Setting::SuspectMs]) * 2 {
            return Ok(None);
        }
        let status = self.status()?;
        Ok(status.sight_both_sites(leader).await)
    }

    async fn keep_judging(&self, sighted: &Mutex<Sightings>) {
        let failures = Failures::new();
        let mut verdict = Verdict::default();
        let mut followed = None;
        let mut followed_since = runtime::now();
        loop {
            runtime::sleep(PAUSE).await;
            let leader = self.consensus.leader();
            if leader != followed {
                followed = leader;
                followed_since = runtime::now();
                verdict.latest_since = None;
            }
            if !self.are_sites_in_step() {
                verdict = Verdict::default();
            } else if let Some(leader) = leader
                && let Err(error) =
                    self.judge_sites(&mut verdict, sighted, leader.node, followed_since.elapsed())
                && let Some(failures) = failures.failed(&error)
            {
                logs::warn!(%error, failures, "cannot tell which site would do better alone");
            }
            self.consensus.set_fitter_site(verdict.fitter);
        }
    }

    fn judge_sites(
        &self,
        verdict: &mut Verdict,
        sighted: &Mutex<Sightings>,
        leader: NodeId,
        led_for: Duration,
    ) -> Result<(), RpcError> {
        let settings = self.settings()?;
        // Until the data servers have found a new leader, the map shows what the former one heard.
        if led_for < Duration::from_millis(settings[Setting::SuspectMs]) {
            return Ok(());
        }
        let disks = self.peer_health.disks(&self.consensus);
        let changed = self.read(|view, epoch| {
            let Some(sites) = self.reader.sites_of(view, epoch)? else { return Ok(None) };
            let basis = Basis {
                map: self.reader.map_with_space(view, epoch)?,
                home: sites.site_of(leader),
                full_voters: disks.full(false).collect(),
                sighted: sighted.lock().clone(),
            };
            if verdict.basis.as_ref().is_some_and(|last| last.is_same(&basis)) {
                return Ok(None);
            }
            let facts = Facts {
                fast: namespace::tiers::fast_servers(view)?,
                sites: Some((*sites).clone()),
                disks,
                ..Facts::of_policies(&basis.map, &namespace::policies_in_use(view)?)
            };
            Ok(Some((basis, facts)))
        })?;
        if let Some((basis, mut facts)) = changed {
            facts.learn(basis.sighted.clone());
            facts.ignore_emptied_codes(&basis.map);
            verdict.fitness.update(&Judge::new(&basis.map, &facts), basis.home);
            verdict.basis = Some(basis);
        }
        // The tie-breaker settles first, or else it would hand back a lead that it was to pass on.
        let percent = if self.consensus.is_tie_breaker() { 25 } else { 40 };
        let span = Duration::from_millis(settings[Setting::DownMs]) * percent / 100;
        let latest = verdict.fitness.fitter();
        verdict.settle(latest, span, runtime::now());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_counts_from_its_second_sighting_until_it_is_gone() {
        let of = |ids: &[u64]| Sightings {
            behind: ids.iter().copied().map(NodeId).collect(),
            unreached: ids.iter().map(|id| (NodeId(9), NodeId(*id))).collect(),
            ..Sightings::default()
        };
        assert_eq!(of(&[2, 3]).confirmed_by(&of(&[1, 2])), of(&[2]));
    }

    #[test]
    fn a_short_silence_does_not_change_the_winner() {
        let began = runtime::now();
        let second = Some(Site::Second);
        let mut verdict = Verdict::default();
        for (secs, latest, settled) in [
            (0, second, None),
            (2, None, None),
            (5, second, None),
            (9, second, second),
            (10, None, second),
            (14, None, None),
        ] {
            verdict.settle(latest, Duration::from_secs(4), began + Duration::from_secs(secs));
            assert_eq!(verdict.fitter.settled, settled, "after {secs} s");
        }
    }
}
