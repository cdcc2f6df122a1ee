//! Chooses the server that is asked for records (decision 0043).
//!
//! The servers take turns, except those that fail, decline, or answer much more slowly than another.
//! With two sites, only the servers of the client's site do.
//! Holds: a follower is asked only while the client's leases hold. What it does not answer goes to the
//! leader. A request leaves a silent server, but not a slow one.
//! Not here: what is asked, and what becomes of the records (`records`).

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::liveness::unless_silent;
use super::nearness::Nearness;
use super::servers::{MetaServer, MetaServers};
use crate::connection::link_speed::Lately;
use crate::net::Reply;
use crate::runtime::{self, Instant};
use crate::types::{ClusterMap, NodeAddress, NodeId};
use crate::wire::RpcError;
use crate::wire::message::kind;

/// A server is judged by the fastest of this many answers, so that a few large ones do not count against it.
const TIMES: usize = 8;
/// A server is slow if it needs twice as long as the best one, plus this time: the noise of a local network.
const NOISE: Duration = Duration::from_micros(500);
/// A server that is slow or has failed gets its next question after this time.
const REST: Duration = Duration::from_secs(2);
/// Each further failure adds one [`REST`], up to this number: no probe tells when a learner is back.
const RESTS_MAX: u32 = 15;
/// A server that keeps declining misses twice as many turns each time, up to this number.
const MISSED_MAX: u32 = 64;
/// Longest wait for a server that shows signs of life, besides [`Sources::delay`].
const PATIENCE: Duration = Duration::from_secs(2);
/// The same for a suspect server.
const SUSPECT_PATIENCE: Duration = Duration::from_millis(50);

/// What became of a question.
#[derive(Clone, Copy, Debug)]
enum Outcome {
    Answered(Duration),
    Declined,
    Failed,
}

/// How one server has answered lately.
#[derive(Debug, Default)]
struct Pace {
    times: VecDeque<Duration>,
    /// Until this moment, the server is asked only if it is known to be fast.
    rests_until: Option<Instant>,
    /// Turns that the server still misses, and turns that it will miss if it declines again.
    misses: u32,
    penalty: u32,
    /// Failures since the last answer.
    failure_count: u32,
}

impl Pace {
    fn time(&self) -> Option<Duration> {
        if self.times.len() == TIMES { self.times.iter().min().copied() } else { None }
    }
}

#[derive(Debug, Default)]
struct Turns {
    paces: BTreeMap<NodeId, Pace>,
    turn: usize,
    /// The server that the user has chosen: its address, and its id if the map has it.
    chosen: Option<(NodeAddress, Option<NodeId>)>,
}

impl Turns {
    /// The position in `nodes` of the server whose turn it is.
    fn next(&mut self, nodes: &[NodeId], now: Instant) -> Option<usize> {
        self.paces.retain(|node, _| nodes.contains(node));
        let best = self.paces.values().filter(|pace| pace.misses == 0).filter_map(Pace::time).min();
        nodes.iter().find_map(|_| {
            self.turn = (self.turn + 1) % nodes.len();
            let pace = self.paces.entry(nodes[self.turn]).or_default();
            let is_fast = pace.time().zip(best).is_some_and(|(own, best)| own <= 2 * best + NOISE);
            let is_ready = pace.misses == 0 && (is_fast || pace.rests_until.is_none_or(|until| now >= until));
            pace.misses = pace.misses.saturating_sub(1);
            is_ready.then_some(self.turn)
        })
    }

    fn note(&mut self, node: NodeId, outcome: Outcome, now: Instant) {
        let pace = self.paces.entry(node).or_default();
        match outcome {
            Outcome::Answered(took) => {
                pace.failure_count = 0;
                pace.times.push_front(took);
                pace.times.truncate(TIMES);
                pace.rests_until = pace.time().map(|_| now + REST);
                pace.penalty = 0;
            }
            Outcome::Declined if self.chosen.is_some() => {}
            Outcome::Declined => {
                (pace.misses, pace.penalty) = (pace.penalty, (2 * pace.penalty).clamp(1, MISSED_MAX))
            }
            Outcome::Failed => {
                // Questions that were in flight together count as one failure.
                let is_new = pace.rests_until.is_none_or(|until| now >= until);
                let failure_count = (pace.failure_count + u32::from(is_new)).clamp(1, RESTS_MAX);
                *pace =
                    Pace { rests_until: Some(now + REST * failure_count), failure_count, ..Pace::default() };
            }
        }
    }
}

/// The servers as sources of records.
#[derive(Debug, Default)]
pub(crate) struct Sources {
    turns: Mutex<Turns>,
    answer_time: Lately,
    /// Each request in flight has a clone.
    asking: Arc<()>,
}

impl Sources {
    /// How late an answer may be without surprise, because earlier ones were slow too.
    pub(crate) fn delay(&self) -> Duration {
        4 * self.answer_time.get().unwrap_or_default()
    }

    pub(crate) fn note_answer(&self, took: Duration) {
        self.answer_time.note(took);
    }

    pub(crate) fn is_asking(&self) -> bool {
        Arc::strong_count(&self.asking) > 1
    }

    /// Longest wait for one server. It leaves most of a call's time to the query that follows a failure.
    pub(crate) fn patience(&self, servers: &MetaServers) -> Duration {
        (PATIENCE + self.delay()).min(servers.patience() / 8).max(SUSPECT_PATIENCE)
    }

    /// Sends an encoded request for records. Calls `suspected` if a server is newly found to be silent.
    pub(crate) async fn ask(
        &self,
        servers: &MetaServers,
        meta: Vec<u8>,
        may_ask_follower: bool,
        suspected: &(dyn Fn() + Sync),
    ) -> Result<Reply, RpcError> {
        let _asking = self.asking.clone();
        let unfit = |error: crate::types::codec::CodecError| RpcError::Refused { reason: error.to_string() };
        let meta = servers.tokens.attach(meta).map_err(unfit)?;
        let reply = self.ask_in_turn(servers, meta, may_ask_follower, suspected).await?;
        servers.tokens.learn(&reply.payload).map_err(unfit)?;
        Ok(reply)
    }

    async fn ask_in_turn(
        &self,
        servers: &MetaServers,
        meta: Vec<u8>,
        may_ask_follower: bool,
        suspected: &(dyn Fn() + Sync),
    ) -> Result<Reply, RpcError> {
        // The leader may be found silent while a follower is asked.
        let leader = || servers.pick(servers.start_of_update(), 0);
        if may_ask_follower && let Some((node, server)) = self.pick(servers) {
            let began = runtime::now();
            let is_leader = Arc::ptr_eq(&server, &leader());
            let reply = self.call(servers, &server, (kind::LEASED, meta.clone()), suspected).await;
            let outcome = match &reply {
                Ok(reply) if reply.meta.is_empty() => Outcome::Declined,
                Ok(_) => Outcome::Answered(began.elapsed()),
                Err(_) => Outcome::Failed,
            };
            self.turns.lock().note(node, outcome, runtime::now());
            match outcome {
                Outcome::Answered(_) => return reply,
                Outcome::Failed if is_leader => return reply,
                _ => {
                    logs::debug!(%node, error = ?reply.err(), "no records: asking the leader")
                }
            }
        }
        self.call(servers, &leader(), (kind::META, meta), suspected).await
    }

    async fn call(
        &self,
        servers: &MetaServers,
        server: &Arc<MetaServer>,
        (kind, meta): (u16, Vec<u8>),
        suspected: &(dyn Fn() + Sync),
    ) -> Result<Reply, RpcError> {
        let patience = if server.is_suspect() { SUSPECT_PATIENCE } else { self.patience(servers) };
        let channel = server.channel();
        let began = runtime::now();
        let call = channel.call(kind, meta, Bytes::new(), patience + server.lag());
        // Probes are requests too, so they begin only when an answer is slower than the last ones.
        let reply = unless_silent(servers, server, self.delay(), suspected, call).await;
        // Silence says nothing about the time of an answer, and must not delay the next probes.
        if reply.is_ok() || (matches!(reply, Err(RpcError::TimedOut { .. })) && !server.is_suspect()) {
            self.note_answer(began.elapsed());
        }
        reply
    }

    fn pick(&self, servers: &MetaServers) -> Option<(NodeId, Arc<MetaServer>)> {
        let list = servers.list();
        let mut turns = self.turns.lock();
        // A writer mostly asks about what it is changing, and subleases would only delay its next update.
        if turns.chosen.is_none() && servers.has_updated_lately() {
            return None;
        }
        let is_wanted = |(node, server): &(NodeId, &Arc<MetaServer>)| match &turns.chosen {
            Some((address, id)) => address == server.address() || *id == Some(*node),
            None => servers.nearness(server) == Nearness::Near,
        };
        let learners = servers.learners.read();
        let usable = list.iter().filter(|server| !server.is_suspect()).chain(&*learners);
        let (nodes, usable): (Vec<_>, Vec<_>) =
            usable.filter_map(|server| Some((server.node()?, server))).filter(is_wanted).unzip();
        turns.next(&nodes, runtime::now()).map(|at| (nodes[at], usable[at].clone()))
    }

    /// Chooses the server with this name, id or address; with `None`, the servers take turns again.
    pub(crate) fn choose(
        &self,
        word: Option<&str>,
        servers: &MetaServers,
        map: &ClusterMap,
    ) -> io::Result<()> {
        let list = servers.list();
        let learners = servers.learners.read().clone();
        let find = |word: &str| {
            let mut voters = map.meta.values();
            let voter =
                voters.find(|m| m.name == word || m.address.0 == word || word.parse() == Ok(m.node.0));
            let given = || {
                list.iter()
                    .chain(&learners)
                    .find(|s| s.address().0 == word)
                    .map(|s| (s.address().clone(), None))
            };
            voter.map(|voter| (voter.address.clone(), Some(voter.node))).or_else(given).ok_or_else(|| {
                let names = Vec::from_iter(map.meta.values().map(|voter| voter.name.as_str())).join(", ");
                let text = format!(
                    "read_from: no metadata server is called {word:?}: give one of {names}, or one of the \
                     addresses that were given for the cluster"
                );
                io::Error::new(io::ErrorKind::InvalidInput, text)
            })
        };
        *self.turns.lock() = Turns { chosen: word.map(find).transpose()?, ..Turns::default() };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_take_turns_unless_they_are_slow_or_fail_or_decline() {
        let nodes = [1, 2, 3].map(NodeId);
        let start = runtime::now();
        let after = |micros| Outcome::Answered(Duration::from_micros(micros));
        for (third, expected) in
            [(after(600), 300), (after(900), 8), (Outcome::Failed, 1), (Outcome::Declined, 13)]
        {
            let mut turns = Turns::default();
            let mut count = |third, now| {
                let asked = (0..900).filter(|_| {
                    let at = turns.next(&nodes, now).unwrap();
                    turns.note(nodes[at], if at == 2 { third } else { after(100) }, now);
                    at == 2
                });
                asked.count()
            };
            assert_eq!(count(third, start), expected, "{third:?}");
            assert!(count(after(100), start + REST) > 250, "it has recovered from {third:?}");
        }
    }
}
