//! With two sites, the lead belongs in the [leading](Sites::leading) one, and not on the tie-breaker.
//!
//! A leader that cannot reach the leading site hands over to the tie-breaker, which passes the lead on. Every
//! successor is asked first whether a majority answers it, so a dead site causes no election (decision 0091).
//!
//! Started by `take_part`. Holds: the lead moves only by ordinary transfers, so no safety rests on this file.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use crate::raft::Consensus;
use crate::raft::messages::{kind, pack, unpack};
use crate::runtime::{self, Backoff, Instant};
use crate::types::NodeId;
use crate::types::sites::{Place, Site, Sites};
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

/// The order in which voters should lead: the lowest first.
pub(crate) fn lead_rank(sites: Option<&Sites>, node: NodeId) -> u8 {
    match sites.map(|sites| (sites.place(node), sites.leading())) {
        Some((Some(Place::TieBreaker), _)) => 2,
        Some((place, Some(leading))) if place != Some(Place::In(leading)) => 1,
        _ => 0,
    }
}

/// The hand-overs of this node since the lead last stayed where it belongs.
#[derive(Default)]
struct Attempts {
    count: u32,
    latest: Option<(NodeId, Instant)>,
}

impl Attempts {
    /// True if the next hand-over must wait, given that the first `free` ones need not.
    fn rests(&self, free: u32) -> bool {
        let rest = self.count.checked_sub(free).map(|failed| RESTS.nth(failed));
        self.latest.zip(rest).is_some_and(|((_, at), rest)| at.elapsed() < rest)
    }
}

impl Consensus {
    /// On the leader: false while the lead may still pass to the other site, which would then go on instead.
    pub(crate) fn may_go_on_alone(&self, sites: &Sites, site: Site) -> bool {
        let silence = self.site_silence(sites, site.other());
        let stayed = self.with_acknowledgements(|known| known.stayed).flatten();
        sites.leading() != Some(site.other())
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
        let (mut attempts, mut followed) = (Attempts::default(), (None, runtime::now()));
        loop {
            let (sites, leader) = (self.sites(), self.leader());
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
        let (leader, tried) = (self.leader(), attempts.latest.map(|(node, _)| node));
        let unreached =
            sites.leading().filter(|site| self.site_silence(sites, *site) >= self.unreached_after());
        let successor = if sites.is_tie_breaker(self.node()) {
            let free = u32::try_from(self.members().voters.len()).unwrap_or(u32::MAX);
            if attempts.rests(free)
                || (self.leading_site_lags(sites) && self.has_led_less_than(LEASES_AWAITED))
            {
                return;
            }
            self.better_leader(sites, tried).await
        } else if attempts.rests(1) {
            None
        } else if let Some(site) = unreached {
            self.tie_breaker_towards(sites, site).await
        } else if self.is_new_leader() || self.members().is_changing {
            None
        } else {
            self.better_leader(sites, tried).await
        };
        if self.leader() != leader || self.sites().and_then(|now| now.leading()) != sites.leading() {
            return;
        }
        let stayed = (successor.is_none() && unreached.is_some()).then(runtime::now);
        self.with_acknowledgements(|known| known.stayed = stayed);
        let Some(to) = successor else { return };
        logs::info!(%to, "the lead belongs in another site: this server hands over");
        *attempts = Attempts { count: attempts.count.saturating_add(1), latest: Some((to, runtime::now())) };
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
        let (members, own) = (self.members(), lead_rank(Some(sites), self.node()));
        let mut fit: Vec<NodeId> = members.voters.iter().copied().collect();
        fit.retain(|node| lead_rank(Some(sites), *node) < own && self.keeps_up(*node));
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
    async fn tie_breaker_towards(&self, sites: &Sites, site: Site) -> Option<NodeId> {
        let node = self.members().voters.iter().copied().find(|node| sites.is_tie_breaker(*node))?;
        let voters = self.voters_in(sites, site);
        let is_cut_off = !voters.iter().any(|voter| self.may_answer(*voter));
        (is_cut_off && self.keeps_up(node) && self.finds_majority(node, &voters).await).then_some(node)
    }

    /// Asks `node` for [`Consensus::reaches_majority`]. After a no it pauses, which limits the questions.
    async fn finds_majority(&self, node: NodeId, among: &BTreeSet<NodeId>) -> bool {
        let Some(address) = self.address(node) else { return false };
        let (channel, span) =
            (self.shared.network.control_channel(node, &address), self.timers().election_max);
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

    /// True if this node and those voters `among` these that answer it now are a majority.
    pub(crate) async fn reaches_majority(&self, among: BTreeSet<NodeId>) -> bool {
        let (members, mut probes) = (self.members(), FuturesUnordered::new());
        for (node, address) in &members.addresses {
            if *node != self.node() && among.contains(node) && members.voters.contains(node) {
                probes.push(runtime::timeout(self.timers().election_max, self.ask(*node, address)));
            }
        }
        let mut missing = members.voters.len() / 2;
        while missing > 0 {
            let Some(answer) = probes.next().await else { return false };
            missing -= usize::from(matches!(answer, Ok(Ok(probed)) if probed.has_seen_leader));
        }
        true
    }
}
