//! With two sites, the lead belongs in the [leading](Sites::leading) one, and not on the tie-breaker.
//!
//! A leader that cannot reach the leading site hands over to the tie-breaker, which passes the lead on. Every
//! successor is asked first whether a majority answers it, so a dead site causes no election (decision 0091).
//!
//! While one site would do better alone, it takes the place of the preferred one. The lead moves there only
//! when the link breaks, and only if the tie-breaker agrees: a leader that was cut off may have an old
//! verdict (decision 0100).
//!
//! Started by `take_part`. Holds: the lead moves only by ordinary transfers, so no safety rests on this file.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use crate::raft::Consensus;
use crate::raft::messages::{kind, pack, unpack};
use crate::runtime::{self, Backoff, Instant};
use crate::types::NodeId;
use crate::types::sites::{ServerPlace, Site, SiteState, Sites};
use crate::wire::RpcError;

/// A site counts as out of reach after a silence of this many times `election_max`.
const LEASES_UNREACHED: u32 = 3;
/// For this many times `election_max`, the tie-breaker lets a leading site that answers get the log.
const LEASES_AWAITED: u32 = 5;
/// A leader is new for this many times `election_max`. On the tie-breaker that is time to hand over, and in a
/// site to do what it was given the lead for, such as the removal of its predecessor.
const LEASES_NEW: u32 = 8;
/// A hand-over has succeeded once its successor has led for this long.
const STEADY: Duration = Duration::from_secs(10);
/// The pauses between hand-overs that do not succeed. Each leaves the leader's site time to go on alone.
const RESTS: Backoff = Backoff::new(STEADY, Duration::from_secs(320));
/// The pauses while the site that is ahead is out of reach, or waits for the lead from the tie-breaker. The
/// other site cannot go on alone then, so longer ones would only prolong the halt.
const RESTS_WHILE_HALTED: Backoff = Backoff::new(STEADY, STEADY);

/// The order in which voters should lead: the lowest first.
pub(crate) fn lead_rank(sites: Option<&Sites>, node: NodeId) -> u8 {
    match sites.map(|sites| (sites.place(node), sites.leading())) {
        Some((Some(ServerPlace::TieBreaker), _)) => 2,
        Some((place, Some(leading))) if place != Some(ServerPlace::In(leading)) => 1,
        _ => 0,
    }
}

/// How many voters a leader needs, itself included.
pub(crate) const fn majority_of(voter_count: usize) -> usize {
    voter_count / 2 + 1
}

/// The site that would do better alone, if one would.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FitterSite {
    /// By the newest facts, which may pass in a moment.
    pub latest: Option<Site>,
    /// By facts that have lasted. Only this one moves the lead.
    pub settled: Option<Site>,
}

/// The hand-overs of this node since the lead last stayed where it belongs.
#[derive(Default)]
struct Attempts {
    count: u32,
    latest: Option<(NodeId, Instant)>,
}

impl Attempts {
    /// True if the next hand-over must wait, given that the first `free` ones need not.
    fn rests(&self, free: u32, pauses: Backoff) -> bool {
        let rest = self.count.checked_sub(free).map(|failed| pauses.nth(failed));
        self.latest.zip(rest).is_some_and(|((_, at), rest)| at.elapsed() < rest)
    }
}

impl Consensus {
    /// Notes which site would do better alone.
    pub(crate) fn set_fitter_site(&self, fitter: FitterSite) {
        let before = std::mem::replace(&mut *self.shared.fitter_site.lock(), fitter);
        if before.settled != fitter.settled
            && let Some((sites, site)) = self.sites().zip(fitter.settled)
        {
            logs::info!(site = %sites.name(site), "this site would do better alone, and wins if the link breaks");
        }
    }

    fn fitter_site(&self) -> Option<Site> {
        self.shared.fitter_site.lock().settled
    }

    /// The sites, with the fitter one as the preferred one.
    pub(super) fn sites_by_fitness(&self) -> Option<Arc<Sites>> {
        let sites = self.sites()?;
        let Some(fitter) = self.fitter_site() else { return Some(sites) };
        Some(Arc::new(Sites { preferred: Some(fitter), ..(*sites).clone() }))
    }

    /// The site that should go on if the link breaks.
    fn winning_site(&self) -> Option<Site> {
        self.sites_by_fitness()?.leading()
    }

    /// On the leader: false while the lead may still pass to the other site, which would then go on instead.
    pub(crate) fn may_go_on_alone(&self, sites: &Sites, site: Site) -> bool {
        let silence = self.site_silence(sites, site.other());
        let stayed = self.with_acknowledgements(|known| known.stayed).flatten();
        let fitter = *self.shared.fitter_site.lock();
        let may_lose = [self.winning_site(), fitter.latest].contains(&Some(site.other()));
        !may_lose
            || sites.site_of(self.node()) != Some(site)
            || silence < self.unreached_after()
            || stayed.is_some_and(|at| at.elapsed() < silence)
    }

    /// On the leader: true if this is the tie-breaker, and it still expects to hand over in a moment.
    pub(crate) fn is_passing_lead_on(&self) -> bool {
        self.is_tie_breaker() && self.is_new_leader()
    }

    fn is_new_leader(&self) -> bool {
        self.has_led_less_than(LEASES_NEW)
    }

    fn has_led_less_than(&self, leases: u32) -> bool {
        let age = self.with_acknowledgements(|known| known.began.elapsed());
        age.is_none_or(|age| age < self.timers().election_max * leases)
    }

    fn unreached_after(&self) -> Duration {
        self.timers().election_max * LEASES_UNREACHED
    }

    /// Runs as long as this node takes part in consensus.
    pub(crate) async fn keep_lead_in_place(self) {
        let mut attempts = Attempts::default();
        let mut followed = (None, runtime::now());
        loop {
            let sites = self.sites_by_fitness();
            let leader = self.leader();
            let leads = leader.is_some_and(|leader| leader.node == self.node());
            // The tie-breaker must campaign in the end, because it may be alone with the last commit.
            let turn = self.shared.network.tolerance.get() + self.timers().election_max * 2;
            self.hold_back(self.is_tie_breaker() && !leads && self.leader_silence() < turn);
            if followed.0 != leader {
                followed = (leader, runtime::now());
            }
            if let Some((sites, leader)) = sites.zip(leader) {
                let is_in_place = lead_rank(Some(&*sites), leader.node) == 0;
                if is_in_place && followed.1.elapsed() >= STEADY {
                    attempts = Attempts::default();
                } else if leads && !is_in_place && self.voter(self.node()).is_some() {
                    self.move_lead(&sites, &mut attempts).await;
                }
            }
            runtime::sleep(self.site_look_pause()).await;
        }
    }

    /// Hands over, if a better leader can be had now.
    async fn move_lead(&self, sites: &Sites, attempts: &mut Attempts) {
        let leader = self.leader();
        let tried = attempts.latest.map(|(node, _)| node);
        let unreached =
            sites.leading().filter(|site| self.site_silence(sites, *site) >= self.unreached_after());
        let is_halted = unreached.is_some() && unreached == sites.ahead();
        // A data server that restarts must not move the lead to and fro.
        let is_for_cut_only = self.sites().and_then(|stored| stored.leading()) != sites.leading();
        let successor = if sites.is_tie_breaker(self.node()) {
            let free = u32::try_from(self.members().voters.len()).unwrap_or(u32::MAX);
            let pauses = if sites.ahead().is_some() { RESTS_WHILE_HALTED } else { RESTS };
            if attempts.rests(free, pauses)
                || (self.leading_site_lags(sites) && self.has_led_less_than(LEASES_AWAITED))
            {
                return;
            }
            self.better_leader(sites, tried).await
        } else if attempts.rests(1, if is_halted { RESTS_WHILE_HALTED } else { RESTS }) {
            None
        } else if let Some(site) = unreached {
            self.tie_breaker_towards(sites, site, false).await
        } else if is_for_cut_only || self.is_new_leader() || self.members().is_changing {
            None
        } else {
            self.better_leader(sites, tried).await
        };
        if self.leader() != leader || self.winning_site() != sites.leading() {
            return;
        }
        let stayed = (successor.is_none() && unreached.is_some()).then(runtime::now);
        self.with_acknowledgements(|known| known.stayed = stayed);
        let Some(to) = successor else { return };
        logs::info!(%to, "the lead belongs in another site: this server hands over");
        *attempts = Attempts { count: attempts.count.saturating_add(1), latest: Some((to, runtime::now())) };
        self.hand_over_to(to).await;
    }

    /// On the leader: the other site, if that has all data, and none of its voters answers.
    pub(super) fn site_beyond_cut(&self) -> Option<Site> {
        let sites = self.sites().filter(|sites| sites.state == SiteState::InStep)?;
        let other = sites.site_of(self.node())?.other();
        let answers = self.voters_in(&sites, other).iter().any(|voter| self.may_answer(*voter));
        (!answers).then_some(other)
    }

    /// Passes the lead towards `site`, if that has a majority with the tie-breaker, however fit it is.
    pub(super) async fn yield_to(&self, site: Site) {
        let Some(sites) = self.sites() else { return };
        let Some(to) = self.tie_breaker_towards(&sites, site, true).await else { return };
        logs::warn!(%to, "the voters on this side of the cut answer, but store nothing: this server hands over");
        *self.shared.yielded_at.lock() = Some(runtime::now());
        self.hand_over_to(to).await;
    }

    fn keeps_up(&self, node: NodeId) -> bool {
        self.voter(node).is_some_and(|voter| voter.is_within(self.timers().election_max))
    }

    fn may_answer(&self, node: NodeId) -> bool {
        self.voter(node).is_some_and(|voter| voter.unheard < self.unreached_after())
    }

    /// True while the leading site may answer, but has yet to get the log.
    fn leading_site_lags(&self, sites: &Sites) -> bool {
        let voters = sites.leading().map(|site| self.voters_in(sites, site)).unwrap_or_default();
        voters.iter().any(|node| self.may_answer(*node)) && !voters.iter().any(|node| self.keeps_up(*node))
    }

    /// The best voter of a lower rank than this node that can win. Among equals, `tried` comes last.
    async fn better_leader(&self, sites: &Sites, tried: Option<NodeId>) -> Option<NodeId> {
        let members = self.members();
        let own = lead_rank(Some(sites), self.node());
        let mut fit: Vec<NodeId> = members.voters.iter().copied().collect();
        fit.retain(|node| lead_rank(Some(sites), *node) < own && self.keeps_up(*node));
        // The tie-breaker passes the lead on in any case, because a site that is ahead must get it.
        if !sites.is_tie_breaker(self.node()) && !self.would_refuse_updates(self.node()) {
            fit.retain(|node| !self.would_refuse_updates(*node));
        }
        fit.sort_by_key(|node| (lead_rank(Some(sites), *node), Some(*node) == tried));
        let mut among = members.voters.clone();
        if self.leading_site_lags(sites) {
            // A successor that does not reach that site would hand the lead back.
            among.retain(|node| !sites.is_tie_breaker(*node));
        }
        for node in fit {
            if self.finds_majority(node, &among).await {
                return Some(node);
            }
        }
        None
    }

    /// The tie-breaker, if it has a majority together with `site`. It is no help if the site only lags.
    /// A leader that `is_stalled` names the tie-breaker among the voters, so that it does not object.
    async fn tie_breaker_towards(&self, sites: &Sites, site: Site, is_stalled: bool) -> Option<NodeId> {
        let node = self.members().voters.iter().copied().find(|node| sites.is_tie_breaker(*node))?;
        let mut voters = self.voters_in(sites, site);
        let is_cut_off = !voters.iter().any(|voter| self.may_answer(*voter));
        if is_stalled {
            voters.insert(node);
        }
        (is_cut_off && self.keeps_up(node) && self.finds_majority(node, &voters).await).then_some(node)
    }

    /// Asks `node` for [`Consensus::reaches_majority`]. After a no it pauses, which limits the questions.
    pub(super) async fn finds_majority(&self, node: NodeId, among: &BTreeSet<NodeId>) -> bool {
        let Some(address) = self.address(node) else { return false };
        let channel = self.shared.network.control_channel(node, &address);
        let span = self.timers().election_max;
        let began = runtime::now();
        let asked = async {
            let reply = channel.call(kind::REACH, pack(among)?, Bytes::new(), span * 2).await?;
            unpack(&reply.meta)
        };
        let answer: Result<bool, RpcError> = asked.await;
        if matches!(answer, Ok(true)) {
            return true;
        }
        logs::debug!(%node, ?answer, "a possible successor has no majority");
        runtime::sleep_until(began + span).await;
        false
    }

    /// True if this is the tie-breaker, and `voters` all stand in the site that would do worse alone.
    fn objects_to(&self, voters: &BTreeSet<NodeId>) -> bool {
        let Some((sites, fitter)) = self.sites().zip(self.fitter_site()) else { return false };
        sites.is_tie_breaker(self.node())
            && voters.iter().all(|node| sites.site_of(*node) == Some(fitter.other()))
    }

    /// True if this node and those voters `among` these that answer it now are a majority. The tie-breaker
    /// offers none to the site that would do worse alone.
    pub(crate) async fn reaches_majority(&self, among: BTreeSet<NodeId>) -> bool {
        // A voter whose disk hangs still answers a probe.
        let has_yielded = self.shared.yielded_at.lock().is_some_and(|at| at.elapsed() < STEADY * 2);
        if has_yielded || self.objects_to(&among) {
            return false;
        }
        let members = self.members();
        let mut probes = FuturesUnordered::new();
        for (node, address) in &members.addresses {
            if *node != self.node() && among.contains(node) && members.voters.contains(node) {
                probes.push(runtime::timeout(self.timers().election_max, self.ask(*node, address)));
            }
        }
        let term_min = self.oldest_term_of_a_sound_voter();
        let mut missing = majority_of(members.voters.len()) - 1;
        while missing > 0 {
            let Some(answer) = probes.next().await else { return false };
            let can_vote =
                matches!(answer, Ok(Ok(probed)) if probed.has_seen_leader && probed.term >= term_min);
            missing -= usize::from(can_vote);
        }
        true
    }

    /// A voter that has missed two elections of its neighbour cannot store a vote. The tie-breaker may hear
    /// elections that a whole site misses, and a site that is ahead must get the lead in any case.
    fn oldest_term_of_a_sound_voter(&self) -> u64 {
        let is_in_step = self.sites().is_some_and(|sites| sites.state == SiteState::InStep);
        if is_in_step && !self.is_tie_breaker() { self.probed().term.saturating_sub(1) } else { 0 }
    }
}
