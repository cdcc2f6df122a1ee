//! Heartbeats among the metadata servers. Every second they tell each other the room on their disks, their
//! clocks, and which process runs at which address.
//!
//! `service` uses the answers to refuse requests that make the namespace grow, and `status` to report
//! problems. Every server asks all others, so that a new leader knows at once what the last one knew.
//! Holds: no request waits for these answers; a server whose program is too old to answer counts as having
//! enough room.
//! Not here: when the disks count as full (`full_disks`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;

use super::full_disks::VoterDisks;
use super::peers::Peers;
use super::raft::Consensus;
use crate::runtime::{self, Instant, StopSignal};
use crate::types::{NodeAddress, NodeId, Timestamp};
use crate::wire::RpcError;
use crate::wire::message::{DiskRoom, HealthReply, Process};

/// Time between two rounds of questions.
const PERIOD: Duration = Duration::from_secs(1);
/// Time between two rounds while a disk may be full within a few seconds.
const PERIOD_TIGHT: Duration = Duration::from_millis(100);
/// Longest wait for an answer.
const PATIENCE: Duration = Duration::from_millis(500);
/// After this time without a new answer, the last one no longer counts.
const FRESH: Duration = Duration::from_secs(5);
/// Time between two hand-overs for lack of room, in case they fail.
const HAND_OVER_REST: Duration = Duration::from_secs(10);
/// A clock is reported if it is off by more than this. Clocks that are set over the network differ by
/// milliseconds. At a second or more, programs that compare the times of files begin to notice.
const CLOCK_SLACK: i64 = Timestamp::NANOS;

/// The reason that a server gives when it refuses a request because it is a copy: a second process with the
/// id of a member.
pub(super) const DOUBLE: &str = "another server with the same id answers at the address that the cluster uses, and this one is a copy: stop it; \
                                 to make it another member, give it an id of its own and an empty directory";

/// The answer of another server.
#[derive(Clone, Debug)]
struct Answer {
    pulse: HealthReply,
    at: Instant,
    /// Lower and upper bound of how many nanoseconds the other server's clock is ahead of ours. There are two
    /// bounds because that clock was read at an unknown moment between question and answer.
    ahead: (i64, i64),
}

/// A server that asked this one.
#[derive(Clone, Debug)]
struct Caller {
    process: Process,
    from: IpAddr,
    first: Instant,
    last: Instant,
    /// True if the caller is a copy: while it ran, another process answered at the address that this server
    /// has for the caller's id.
    is_double: bool,
}

/// A server whose real address differs from the address that the cluster has recorded for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Elsewhere {
    pub(super) node: NodeId,
    /// The address at which the server really runs.
    pub(super) address: NodeAddress,
    /// True if another process answers at the address that the cluster has for this id.
    pub(super) is_double: bool,
}

/// The addresses at which the other servers call this one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Called {
    pub(super) addresses: Vec<NodeAddress>,
    /// True if another process with this server's id answers at such an address.
    pub(super) is_double: bool,
}

/// What this server knows of the others.
pub(super) struct PeerHealth {
    own: Process,
    heard: Mutex<Heard>,
    /// True if this server is a copy: another process with the same id answers at the cluster's address for
    /// that id.
    is_double: AtomicBool,
    /// The disks were full at the last look.
    are_full: AtomicBool,
}

#[derive(Default)]
struct Heard {
    answers: BTreeMap<NodeId, Answer>,
    /// Servers that do not answer, and since when.
    silent: BTreeMap<NodeId, Instant>,
    /// Metadata servers that asked, by node id and by the random number that a process draws at its start.
    callers: BTreeMap<(NodeId, u64), Caller>,
    /// Data servers that still run although another data server has taken over their id.
    replaced: BTreeMap<NodeId, (NodeAddress, Instant)>,
}

impl PeerHealth {
    pub(super) fn new(node: NodeId, address: NodeAddress) -> Self {
        let own = Process { node, address, life: runtime::random_u64() };
        let no = || AtomicBool::new(false);
        Self { own, heard: Mutex::default(), is_double: no(), are_full: no() }
    }

    /// True if this server is a copy: the cluster reaches another process under this server's id. A copy
    /// refuses requests.
    pub(super) fn is_double(&self) -> bool {
        self.is_double.load(Ordering::Relaxed)
    }

    /// Notes that `process` asked for a pulse at `now`. True if `process` is a copy: another process answers
    /// at the address that this server has for the id of `process`.
    pub(super) fn asked(&self, process: Process, from: IpAddr, now: Instant) -> bool {
        let mut heard = self.heard.lock();
        heard.callers.retain(|_, caller| now.saturating_duration_since(caller.last) < FRESH);
        let key = (process.node, process.life);
        let is_double = false;
        let new = || Caller { process, from, first: now, last: now, is_double };
        let Heard { answers, callers, .. } = &mut *heard;
        let caller = callers.entry(key).or_insert_with(new);
        caller.last = now;
        // The caller is a copy only if another process with its id has answered after the caller's first
        // question. So the two processes must run at the same time. After a restart they do not: the old
        // process has ended before the new one asks or answers.
        caller.is_double = answers.get(&key.0).is_some_and(|answer| {
            answer.pulse.process.life != key.1
                && answer.at > caller.first
                && now.saturating_duration_since(answer.at) < FRESH
        });
        caller.is_double
    }

    /// Notes that a data server runs at `address` although another one has taken its id.
    pub(super) fn replaced(&self, node: NodeId, address: NodeAddress, now: Instant) {
        let mut heard = self.heard.lock();
        heard.replaced.retain(|_, (_, last)| now.saturating_duration_since(*last) < FRESH);
        heard.replaced.insert(node, (address, now));
    }

    /// Notes the answer of `node` at `now`. `clock` holds two readings of this server's wall clock: one from
    /// before the question, and one from after the answer.
    fn answered(&self, node: NodeId, pulse: HealthReply, clock: (Timestamp, Timestamp), now: Instant) {
        let ahead = |of: Timestamp| pulse.clock.0.saturating_sub(of.0);
        let ahead = (ahead(clock.1), ahead(clock.0));
        let mut heard = self.heard.lock();
        heard.silent.remove(&node);
        heard.answers.insert(node, Answer { pulse, at: now, ahead });
    }

    /// True if, in its last answer, `node` says that most disks are full.
    fn says_full(&self, node: NodeId) -> bool {
        self.heard.lock().answers.get(&node).is_some_and(|answer| answer.pulse.are_full)
    }

    /// Notes that `node` did not answer the question, at `now`.
    fn failed(&self, node: NodeId, error: &RpcError, now: Instant) {
        let mut heard = self.heard.lock();
        if matches!(error, RpcError::Refused { .. } | RpcError::NotReady { .. }) {
            // The server runs. It is still starting.
            heard.silent.remove(&node);
        } else {
            heard.silent.entry(node).or_insert(now);
        }
    }

    /// Servers whose real address differs from the address that the cluster has recorded for them.
    pub(super) fn elsewhere(&self, now: Instant) -> Vec<Elsewhere> {
        let heard = self.heard.lock();
        let is_fresh = |at: Instant| now.saturating_duration_since(at) < FRESH;
        let callers = heard.callers.values().filter(|caller| is_fresh(caller.last)).filter_map(|caller| {
            let is_double = caller.is_double;
            let is_silent = heard.answers.get(&caller.process.node).is_none_or(|answer| !is_fresh(answer.at));
            let node = caller.process.node;
            let mut address = caller.process.address.clone();
            let called = heard.answers.get(&node).map(|answer| &answer.pulse.process.address);
            if is_double && called == Some(&address) {
                // Both processes name the same address, because the configuration was copied too. So add the
                // IP address from which the copy called.
                address.0 += &format!(" on {}", caller.from);
            }
            (is_double || is_silent && !is_fresh(caller.first)).then_some(Elsewhere {
                node,
                address,
                is_double,
            })
        });
        let replaced = heard.replaced.iter().filter(|(_, (_, last))| is_fresh(*last));
        let replaced = replaced.map(|(node, (address, _))| Elsewhere {
            node: *node,
            address: address.clone(),
            is_double: true,
        });
        callers.chain(replaced).collect()
    }

    /// The servers that have not answered for [`FRESH`].
    pub(super) fn unreached(&self, now: Instant) -> Vec<NodeId> {
        let heard = self.heard.lock();
        let silent = heard.silent.iter().filter(|(_, since)| now.saturating_duration_since(**since) >= FRESH);
        // A server that has just started asks first, and is asked again within a round.
        let is_new = |node: NodeId| {
            let mut callers = heard.callers.values().filter(|caller| caller.process.node == node);
            callers.any(|caller| now.saturating_duration_since(caller.first) < FRESH)
        };
        silent.map(|(node, _)| *node).filter(|node| !is_new(*node)).collect()
    }

    /// The addresses at which the others call this server.
    pub(super) fn called(&self, now: Instant) -> Called {
        let heard = self.heard.lock();
        let answers = heard.answers.values().filter(|a| now.saturating_duration_since(a.at) < FRESH);
        let mut called = Called::default();
        for Answer { pulse, .. } in answers {
            called.is_double |= pulse.is_double;
            if !called.addresses.contains(&pulse.calls) {
                called.addresses.push(pulse.calls.clone());
            }
        }
        called
    }

    /// The disks of `voters`, as they last reported them; `own` is the disk of this server.
    fn disks_of(&self, voters: &BTreeSet<NodeId>, own: Option<DiskRoom>, now: Instant) -> VoterDisks {
        let heard = self.heard.lock();
        let is_silent = |node: &NodeId| {
            heard.silent.get(node).is_some_and(|since| now.saturating_duration_since(*since) >= FRESH)
        };
        let room = |node: &NodeId| {
            if *node == self.own.node { own } else { heard.answers.get(node)?.pulse.disk }
        };
        let (silent, answering): (Vec<NodeId>, Vec<NodeId>) = voters.iter().copied().partition(is_silent);
        let told = answering.into_iter().filter_map(|node| Some((node, room(&node)?))).collect();
        VoterDisks { voters: voters.len(), silent: silent.len(), told }
    }

    /// The servers whose clocks are off, and by how many nanoseconds they are ahead.
    pub(super) fn odd_clocks(&self, now: Instant) -> Vec<(NodeId, i64)> {
        let heard = self.heard.lock();
        let answers = heard.answers.iter().filter(|(_, a)| now.saturating_duration_since(a.at) < FRESH);
        odd(answers.map(|(node, answer)| (*node, answer.ahead)).chain([(self.own.node, (0, 0))]).collect())
    }
}

/// The clocks that are off, compared with the median clock. Each entry of `clocks` gives a lower and an upper
/// bound, in nanoseconds, of how far that clock is ahead of a common reference.
fn odd(mut clocks: Vec<(NodeId, (i64, i64))>) -> Vec<(NodeId, i64)> {
    clocks.sort_by_key(|(node, (least, most))| (least / 2 + most / 2, *node));
    let Some((_, middle)) = clocks.get(clocks.len().saturating_sub(1) / 2).copied() else {
        return Vec::new();
    };
    let off =
        |(least, most): (i64, i64)| match (least.saturating_sub(middle.1), most.saturating_sub(middle.0)) {
            (least, _) if least > CLOCK_SLACK => Some(least),
            (_, most) if most < -CLOCK_SLACK => Some(most),
            _ => None,
        };
    clocks.into_iter().filter_map(|(node, ahead)| Some((node, off(ahead)?))).collect()
}

/// The disk of this server, as it reports it to others.
fn own_disk(consensus: &Consensus) -> Option<DiskRoom> {
    consensus.room().map(|room| DiskRoom { disk: room.disk, free: room.free, reserve: room.reserve })
}

impl PeerHealth {
    /// The disks of the voters, as far as this server knows them.
    pub(super) fn disks(&self, consensus: &Consensus) -> VoterDisks {
        self.disks_of(&consensus.members().voters, own_disk(consensus), runtime::now())
    }

    /// True if requests that make the namespace grow are refused, because the disks were full at the last
    /// look.
    pub(super) fn is_full(&self) -> bool {
        self.are_full.load(Ordering::Relaxed)
    }

    fn look_at(&self, consensus: &Consensus, disks: &VoterDisks) {
        // The servers judge the disks at different moments, so they may disagree. The leader's verdict
        // matters, because only the leader refuses updates. So `before` is true if either this server or the
        // leader last found the disks full.
        let leader = consensus.leader().map(|leader| leader.node);
        let before = self.is_full() || leader.is_some_and(|leader| self.says_full(leader));
        let are_full = disks.are_full(before);
        if self.are_full.swap(are_full, Ordering::Relaxed) != are_full {
            let disks: Vec<_> = disks.rooms().collect();
            if are_full {
                logs::error!(
                    ?disks,
                    "the disks of the metadata servers are full: files can be read and removed, but not made or written"
                );
            } else {
                logs::info!(
                    ?disks,
                    "the disks of the metadata servers have room again: files can be made and written"
                );
            }
        }
        let refuses = |node: &NodeId| if *node == self.own.node { are_full } else { self.says_full(*node) };
        consensus.set_refusing_voters(consensus.members().voters.iter().copied().filter(refuses).collect());
        if let Some((_, _, reserve)) = disks.rooms().find(|(node, ..)| *node == self.own.node) {
            consensus.share_disk(reserve);
        }
    }

    /// This server's answer when another server asks for a pulse.
    pub(super) fn answer(
        &self,
        process: Process,
        from: IpAddr,
        consensus: &Consensus,
        peers: &Peers,
    ) -> HealthReply {
        let calls = peers.address(process.node).unwrap_or_default();
        let is_double = self.asked(process, from, runtime::now());
        HealthReply {
            process: self.own.clone(),
            clock: runtime::wall_clock(),
            disk: own_disk(consensus),
            calls,
            is_double,
            are_full: self.is_full(),
        }
    }

    async fn ask(&self, node: NodeId, peers: &Peers) {
        let before = runtime::wall_clock();
        match peers.pulse(node, self.own.clone(), PATIENCE).await {
            Ok(pulse) => {
                self.answered(node, pulse, (before, runtime::wall_clock()), runtime::now());
            }
            // A debug message is enough, because the status names the servers that are silent.
            Err(error) => {
                logs::debug!(%node, %error, "a metadata server does not report its disk and clock");
                self.failed(node, &error, runtime::now());
            }
        }
    }
}

/// Asks all other metadata servers, again and again.
pub(super) async fn run(health: Arc<PeerHealth>, consensus: Consensus, peers: Arc<Peers>, stop: StopSignal) {
    let mut was_odd = false;
    let mut was_double = false;
    loop {
        let asked = join_all(peers.ids().into_iter().map(|node| health.ask(node, &peers)));
        // The questions are cancelled only when the server stops. Nobody needs the answers then.
        let Some(_) = stop.until(asked).await else { return };
        let ahead = health.odd_clocks(runtime::now()).into_iter().find(|(node, _)| *node == health.own.node);
        if let Some((_, ahead)) = ahead
            && !was_odd
        {
            logs::warn!(
                ahead = %seconds(ahead),
                "the clock of this machine differs from those of the other metadata servers: set the clock \
                 (NTP). While this server leads, files get their times from this clock"
            );
        }
        was_odd = ahead.is_some();
        // This server concludes that it is a copy only if two rounds in a row say so. A single answer may be
        // out of date: it may describe the process that ran here before.
        let called = health.called(runtime::now());
        let is_double = called.is_double && was_double;
        was_double = called.is_double;
        if health.is_double.swap(is_double, Ordering::Relaxed) != is_double {
            consensus.let_elect(!is_double);
            if is_double {
                logs::error!(called_at = ?called.addresses, own = %health.own.address, reason = DOUBLE, "this server refuses all requests");
            }
        }
        let disks = health.disks(&consensus);
        health.look_at(&consensus, &disks);
        let pause = if disks.are_tight() { PERIOD_TIGHT } else { PERIOD };
        let Some(()) = stop.until(runtime::sleep(pause)).await else {
            return;
        };
    }
}

/// While this server leads and refuses updates for lack of room, looks for a successor that would not. Runs
/// until the future is dropped.
pub(super) async fn seek_room(health: Arc<PeerHealth>, consensus: Consensus) {
    loop {
        runtime::sleep(PERIOD).await;
        if !health.is_full() || consensus.leader().is_none_or(|leader| leader.node != health.own.node) {
            continue;
        }
        let full: BTreeSet<NodeId> = health.disks(&consensus).full(true).collect();
        let with_room = &consensus.members().voters - &full;
        if consensus.pass_lead_towards_room(&with_room).await {
            runtime::sleep(HAND_OVER_REST).await;
        }
    }
}

/// A difference between two clocks, for people.
pub(super) fn seconds(nanos: i64) -> String {
    let millis = nanos / 1_000_000;
    format!("{}.{:03} s", millis / 1000, (millis % 1000).abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_off_if_it_differs_from_the_median() {
        const SECOND: i64 = Timestamp::NANOS;
        let clocks = |ahead: &[(i64, i64)]| {
            let seconds = |(least, most): &(i64, i64)| (least * SECOND, most * SECOND);
            let clocks = ahead.iter().zip(1..).map(|(ahead, node)| (NodeId(node), seconds(ahead)));
            odd(clocks.collect())
                .into_iter()
                .map(|(node, ahead)| (node.0, ahead / SECOND))
                .collect::<Vec<_>>()
        };
        assert_eq!(clocks(&[(0, 0)]), []);
        assert_eq!(clocks(&[(0, 0), (0, 0), (3600, 3600)]), [(3, 3600)]);
        assert_eq!(
            clocks(&[(0, 0), (3600, 3600), (3600, 3600)]),
            [(1, -3600)],
            "the clock of this server is off"
        );
        assert_eq!(clocks(&[(0, 0), (-5, 5), (0, 1)]), [], "the answer took long");
        assert_eq!(clocks(&[(0, 0), (-40, -30)]), [(1, 30)], "of two nobody knows which");
    }

    /// Two processes with the same id are reported, for example if a machine was copied. A restart is not
    /// reported.
    #[test]
    fn two_processes_with_one_id_are_named_and_a_restart_is_not() {
        let from = IpAddr::from([10, 0, 0, 9]);
        let began = runtime::now();
        let after = |millis| began + Duration::from_millis(millis);
        let process = |life, at: &str| Process { node: NodeId(3), address: NodeAddress(at.into()), life };
        let health = PeerHealth::new(NodeId(1), NodeAddress("one:1".into()));
        let answers = |life, at: &str, millis| {
            let pulse = HealthReply {
                process: process(life, at),
                clock: Timestamp(0),
                disk: None,
                calls: NodeAddress::default(),
                is_double: false,
                are_full: false,
            };
            health.answered(NodeId(3), pulse, (Timestamp(0), Timestamp(0)), after(millis));
        };
        answers(7, "three:1", 0);
        assert!(!health.asked(process(7, "three:1"), from, after(10)));
        // A restart.
        assert!(!health.asked(process(8, "three:1"), from, after(500)));
        answers(8, "three:1", 1000);
        assert_eq!(health.elsewhere(after(1100)), []);
        // A copy of server 3 asks: first from an address of its own, then with the address of the original.
        assert!(!health.asked(process(9, "copy:1"), from, after(1200)));
        answers(8, "three:1", 2000);
        assert!(health.asked(process(9, "copy:1"), from, after(2200)));
        let of = |address: &str, is_double| Elsewhere {
            node: NodeId(3),
            address: NodeAddress(address.into()),
            is_double,
        };
        assert_eq!(health.elsewhere(after(2300)), [of("copy:1", true)]);
        health.asked(process(10, "three:1"), from, after(2300));
        answers(8, "three:1", 3000);
        assert!(health.asked(process(10, "three:1"), from, after(3050)));
        assert!(health.elsewhere(after(3100)).contains(&of("three:1 on 10.0.0.9", true)));
        // The original no longer answers.
        for second in 3..20 {
            health.asked(process(9, "copy:1"), from, after(second * 1000));
        }
        assert_eq!(health.elsewhere(after(19_100)), [of("copy:1", false)]);
        health.replaced(NodeId(101), NodeAddress("data:1".into()), after(19_000));
        let data = Elsewhere { node: NodeId(101), address: NodeAddress("data:1".into()), is_double: true };
        assert!(health.elsewhere(after(19_100)).contains(&data));
    }
}
