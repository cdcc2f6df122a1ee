//! Changes which servers are members of the cluster, on behalf of an operator. Each change consists of small
//! requests that can be sent again.
//!
//! Used by `pohmelfs cluster`, and by `tests/simulation` in virtual time. Holds: a refusal is an answer, not
//! a failure; after a failure the outcome is unknown, and the same call can be repeated.
//! Not here: output (`mod`), and the decision whether a change is allowed (`meta/membership/rules.rs`).

use std::time::Duration;

use super::super::{status, text};
use super::Failure;
use crate::cli::sender::{RequestSender, RetryLimit, call};
use crate::cli::{Global, progress};
use crate::net::{Channel, Key};
use crate::runtime::{self, Instant};
use crate::types::sites::{SiteOrder, Sites};
use crate::types::{Epoch, NodeAddress, NodeId};
use crate::wire::PageTopic;
use crate::wire::members::{MembersOutcome, MembersRequest, Refusal};
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::recovery::{Order, Ordered};
use crate::wire::sites::{SitesReply, SitesRequest};
use crate::wire::status::ClusterStatus;
use crate::wire::status::states::MemberRole;

/// Longest wait for the outcome of a change, elections included.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest wait for one server: a change takes several commits, and may begin with a change of leader.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a new server may be silent before the command gives up.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// Pause between two checks of a new server's progress.
const LOOK: Duration = Duration::from_millis(500);
/// Longest wait for a leader before the first request is sent. This is enough time for several elections.
const LEADERLESS_MAX: Duration = Duration::from_secs(10);
/// Longest wait for the answer to an order. The leader may have to count all blocks before it can decide.
const COUNT_MAX: Duration = Duration::from_mins(5);
/// Pause between two attempts while no server knows a leader.
pub(super) const PAUSE: Duration = Duration::from_millis(100);

/// The leader's answer to a change.
pub type Outcome = Result<MembersOutcome, Refusal>;

/// Changes the members of a cluster; holds connections to its metadata servers.
#[derive(Debug)]
pub struct Operator {
    channels: Vec<(NodeAddress, Channel)>,
    key: Option<Key>,
}

impl Operator {
    /// Connects to these metadata servers, and finds the others through them. Call it inside a runtime.
    #[must_use]
    pub fn new(servers: &[NodeAddress], key: Option<Key>) -> Self {
        Self { channels: status::channels(servers, key.as_ref()), key }
    }

    /// As [`Operator::new`], with the servers and the key that the command line names.
    pub(in crate::cli) fn of(global: &Global) -> Result<Self, Failure> {
        Ok(Self::new(&global.servers()?, global.key()?))
    }

    /// Adds a waiting server as a learner. If `promote` gives a duration, waits at most that long for the
    /// learner to catch up, then makes the learner a voter.
    ///
    /// # Errors
    /// If the command cannot find out whether the change took effect.
    pub async fn add(
        &mut self,
        node: NodeId,
        address: NodeAddress,
        promote: Option<Duration>,
    ) -> Result<Outcome, Failure> {
        match (self.change(&MembersRequest::Add { node, address }).await?, promote) {
            (Ok(_), Some(wait)) => self.wait_for(&MembersRequest::Promote { node }, node, wait).await,
            (outcome, _) => Ok(outcome),
        }
    }

    /// Makes a learner a voter. If `wait` gives a duration, waits at most that long for the learner to catch
    /// up.
    ///
    /// # Errors
    /// If the command cannot find out whether the change took effect.
    pub async fn promote(&mut self, node: NodeId, wait: Option<Duration>) -> Result<Outcome, Failure> {
        let request = MembersRequest::Promote { node };
        match wait {
            Some(wait) => self.wait_for(&request, node, wait).await,
            None => self.change(&request).await,
        }
    }

    /// Removes a member for ever.
    ///
    /// # Errors
    /// If the command cannot find out whether the change took effect.
    pub async fn remove(&mut self, node: NodeId) -> Result<Outcome, Failure> {
        self.change(&MembersRequest::Remove { node }).await
    }

    /// Replaces a voter by a new server; waits at most `wait` for the new one to catch up.
    ///
    /// # Errors
    /// If the command cannot find out whether the change took effect.
    pub async fn replace(
        &mut self,
        old: NodeId,
        new: NodeId,
        address: NodeAddress,
        wait: Duration,
    ) -> Result<Outcome, Failure> {
        let status = self.look().await?;
        if old == new {
            return Ok(Err(Refusal::SameNode));
        }
        // Check `old` before anything changes, so that no server is added to replace a non-member.
        let request = MembersRequest::Replace { old, new };
        if !status.meta.iter().any(|m| m.node == old && m.is_voter()) {
            // The status does not show `old` as a voter, but may come from a server that has not seen the
            // last change of members yet. So send the request to the leader, which checks `old` first. If the
            // leader objects only to `new`, then `old` is valid, and the replacement can go on.
            match self.change(&request).await? {
                Err(Refusal::Unknown { node }) if node == new => {}
                Err(Refusal::Behind { .. } | Refusal::Joining { .. }) => {}
                outcome => return Ok(outcome),
            }
        }
        match self.change(&MembersRequest::Add { node: new, address }).await? {
            Ok(_) => {}
            refused => return Ok(refused),
        }
        self.wait_for(&request, new, wait).await
    }

    /// Makes `to` the leader; without `to`, the voter with the longest log. Also returns the request that was
    /// sent.
    ///
    /// # Errors
    /// If no leader is known, or if the command cannot find out whether the change took effect.
    pub async fn transfer_leader(
        &mut self,
        to: Option<NodeId>,
    ) -> Result<(MembersRequest, Outcome), Failure> {
        let Some(leader) = self.look().await?.leader else {
            return Err(Failure::new(
                "no metadata leader is known: start metadata servers until a majority runs",
            ));
        };
        // The answering server may not know the last election yet. So ask the server that was named as
        // leader, which knows whether it still leads. That server is now first in `channels`.
        let told = status::ask(&self.channels[..1]).await;
        let from = told.ok().and_then(|status| status.leader).unwrap_or(leader);
        let request = MembersRequest::TransferLeader { from, to };
        let outcome = self.change(&request).await?;
        Ok((request, outcome))
    }

    /// The status of the cluster. Prefers the answer of a server that knows a leader.
    pub(in crate::cli) async fn look(&mut self) -> Result<ClusterStatus, Failure> {
        let status = status::ask(&self.channels).await?;
        // Add new members to `channels`, because the servers that were given at first may leave the cluster.
        // The leader comes first, so that no server has to forward the request.
        for member in status.meta.iter().filter(|m| m.role == MemberRole::Voter && m.reachable) {
            let address = NodeAddress(member.address.clone());
            if !self.channels.iter().any(|(known, _)| *known == address) {
                self.channels.extend(status::channels(&[address], self.key.as_ref()));
            }
        }
        let leader = status.meta.iter().find(|m| Some(m.node) == status.leader).map(|m| m.address.clone());
        // The server that has answered comes next: it may reach a leader that this machine is cut off from.
        let teller = status.meta.iter().find(|m| m.name == status.answered_by).map(|m| &m.address);
        self.channels
            .sort_by_key(|(address, _)| (Some(&address.0) != leader.as_ref(), Some(&address.0) != teller));
        Ok(status)
    }

    /// What stopping these servers would break now, as ends of sentences. Only the leader is asked, because
    /// another server may be cut off.
    pub(super) async fn effects_of_stop(&mut self, nodes: Vec<NodeId>) -> Result<Vec<String>, Failure> {
        self.look().await?;
        status::report(&self.channels[..1], MetaRequest::Page(PageTopic::Stop { nodes })).await
    }

    /// Gives an order for the background work on blocks.
    ///
    /// # Errors
    /// If the command cannot find out whether the order took effect.
    pub async fn order(&mut self, order: Order) -> Result<Ordered, Failure> {
        self.until_judged(&MetaRequest::Order(order)).await
    }

    /// The sites of the cluster, if it has any.
    pub(in crate::cli) async fn sites(&mut self) -> Result<Option<Sites>, Failure> {
        match self.send(&MetaRequest::Sites(SitesRequest::Map { newer_than: Epoch(0) })).await? {
            MetaReply::Sites(SitesReply::Map(both)) => Ok(both.and_then(|both| both.1)),
            other => Err(Failure::new(format!("unexpected answer {other:?}"))),
        }
    }

    pub(in crate::cli) async fn order_sites(&mut self, order: SiteOrder) -> Result<Ordered, Failure> {
        self.until_judged(&MetaRequest::Sites(SitesRequest::Order(order))).await
    }

    /// As [`Self::order`], for any request that is answered like an order.
    pub(super) async fn until_judged(&mut self, request: &MetaRequest) -> Result<Ordered, Failure> {
        let began = runtime::now();
        loop {
            match self.send(request).await? {
                MetaReply::Ordered(Ordered::Later) if began.elapsed() < COUNT_MAX => {
                    runtime::sleep(PAUSE).await
                }
                MetaReply::Ordered(ordered) => return Ok(ordered),
                other => return Err(Failure::new(format!("unexpected answer {other:?}"))),
            }
        }
    }

    pub(super) async fn change(&mut self, request: &MembersRequest) -> Result<Outcome, Failure> {
        match self.send(&MetaRequest::Members(request.clone())).await? {
            MetaReply::Members(outcome) => Ok(outcome),
            other => Err(Failure::new(format!("unexpected answer {other:?}"))),
        }
    }

    /// Sends a request to one server after another, the leader first, until one answers.
    pub(in crate::cli) async fn send(&mut self, request: &MetaRequest) -> Result<MetaReply, Failure> {
        let deadline = runtime::now() + CHANGE_TIMEOUT;
        let leaderless = runtime::now() + LEADERLESS_MAX;
        let advice = "the outcome is unknown: repeat the command (the change is not made twice)";
        let mut sender = RequestSender::new(RetryLimit::Until(deadline), advice);
        let mut is_sent = false;
        loop {
            // Send nothing while there is no leader: each server would only keep the request waiting until
            // the timeout.
            while sender.begins_round() && self.look().await?.leader.is_none() {
                if !is_sent && runtime::now() >= leaderless {
                    let why = "no metadata leader is known: a majority of metadata servers must run";
                    return Err(Failure::new(format!("{why}; nothing was changed")));
                }
                sender.pause().await?;
            }
            is_sent = true;
            let (_, channel) = sender.target(&self.channels)?;
            let left = deadline.saturating_duration_since(runtime::now()).min(ATTEMPT_TIMEOUT);
            match call(channel, request, left).await {
                Ok(reply) => return Ok(reply),
                Err(error) => sender.failed(&self.channels, &error).await?,
            }
        }
    }

    /// Repeats a request until `node` has caught up, and prints the progress of `node`.
    async fn wait_for(
        &mut self,
        request: &MembersRequest,
        node: NodeId,
        wait: Duration,
    ) -> Result<Outcome, Failure> {
        let deadline = runtime::now() + wait;
        let mut progress = Progress::default();
        let mut silent_since: Option<Instant> = None;
        loop {
            let outcome = self.change(request).await?;
            match &outcome {
                Err(refusal) if refusal.mends_itself() && runtime::now() < deadline => {
                    let lag = match refusal {
                        Refusal::Behind { lag, .. } => Some(*lag),
                        _ => self.look().await.ok().and_then(|status| {
                            status.meta.iter().find(|m| m.node == node).and_then(|m| m.lag)
                        }),
                    };
                    progress.say(node, lag);
                }
                // The server became a learner just now and is not connected yet, or it is restarting.
                Err(Refusal::Unreachable { .. })
                    if silent_since.is_none_or(|since| since.elapsed() < SILENCE_MAX) =>
                {
                    silent_since.get_or_insert_with(runtime::now);
                    progress.say(node, None);
                    runtime::sleep(LOOK).await;
                    continue;
                }
                _ => return Ok(outcome),
            }
            silent_since = None;
            runtime::sleep(LOOK).await;
        }
    }
}

/// Shows a new server's progress. A terminal gets a bar; otherwise a line is printed when the number of
/// missing log entries has changed.
#[derive(Default)]
struct Progress {
    said: Option<(Instant, Option<u64>)>,
    bar: Option<indicatif::ProgressBar>,
}

impl Progress {
    fn say(&mut self, node: NodeId, lag: Option<u64>) {
        if self.bar.is_none()
            && self.said.is_none_or(|(at, before)| before != lag && at.elapsed() >= Duration::from_secs(2))
        {
            let rest = lag.map(|lag| format!(": {lag} log entries to go")).unwrap_or_default();
            text::note(&format!("metadata server {node} is catching up{rest}\n"));
            self.said = Some((runtime::now(), lag));
        }
        if let Some(lag) = lag
            && progress::is_watched()
        {
            let bar = self.bar.get_or_insert_with(|| progress::things(Some(lag), "log entries"));
            let total = bar.length().unwrap_or(0).max(lag);
            bar.set_length(total);
            bar.set_position(total - lag);
        }
    }
}
