//! What a cluster must survive: killed leaders, wiped disks, slow disks, panics.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;

use super::cluster::{Cluster, until};
use crate::net::{Channel, ChannelOptions};
use crate::raft::messages::{kind, pack};
use crate::raft::types::Vote;
use crate::raft::{Change, ConsensusError, RaftConfig, RaftState};
use crate::runtime;
use crate::types::{LogIndex, NodeId};
use crate::wire::{Class, Hello, Role, RpcError};

fn plain(_: &mut RaftConfig) {}

/// Snapshots after a few entries, and few entries kept in the log.
fn small(config: &mut RaftConfig) {
    config.snapshot_every = 50;
    config.log_keep = 5;
    config.segment_len = 4096;
    config.cache_len = 2048;
}

fn set(applied: &[Bytes]) -> BTreeSet<String> {
    applied.iter().map(|command| String::from_utf8(command.to_vec()).unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_leader_is_replaced_and_nothing_acknowledged_is_lost() {
    let cluster = Arc::new(Cluster::running(plain).await);
    let acknowledged = AtomicU64::new(0);
    let proposals = (0..1000).map(|i| {
        let cluster = cluster.clone();
        let acknowledged = &acknowledged;
        async move {
            let command = format!("command {i}");
            let acked = cluster.propose(&command).await;
            acknowledged.fetch_add(u64::from(acked), Ordering::Relaxed);
            acked.then_some(command)
        }
    });
    let killer = async {
        until("some proposals to be acknowledged", || {
            (acknowledged.load(Ordering::Relaxed) >= 300).then_some(())
        })
        .await;
        let leader = cluster.leader().await;
        cluster.kill(leader);
        leader
    };
    let (acked, killed) = tokio::join!(join_all(proposals), killer);
    let acked: BTreeSet<String> = acked.into_iter().flatten().collect();
    assert_ne!(cluster.leader().await, killed);
    let applied = set(&cluster.agreed().await);
    assert!(acked.is_subset(&applied), "lost: {:?}", acked.difference(&applied));

    cluster.start(killed).await;
    let after = set(&cluster.agreed().await);
    assert!(acked.is_subset(&after), "lost after the old leader returned");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_is_killed_as_a_whole_comes_back_with_everything() {
    let cluster = Cluster::running(small).await;
    let mut acked = BTreeSet::new();
    for round in 0..3 {
        let commands: Vec<_> = (0..120).map(|i| format!("round {round} command {i}")).collect();
        for (command, done) in
            commands.iter().zip(join_all(commands.iter().map(|c| cluster.propose(c))).await)
        {
            if done {
                acked.insert(command.clone());
            }
        }
        for id in 1..=3 {
            cluster.kill(id);
        }
        for id in 1..=3 {
            cluster.start(id).await;
        }
        let applied = set(&cluster.agreed().await);
        assert!(acked.is_subset(&applied), "lost in round {round}: {:?}", acked.difference(&applied));
    }
}

/// Three founders that start at the same moment make only one cluster, even if each of them is told a second
/// time to bootstrap.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn founders_that_race_make_one_cluster() {
    let cluster = Cluster::new(plain);
    tokio::join!(cluster.start(1), cluster.start(2), cluster.start(3));
    let voters: std::collections::BTreeMap<_, _> =
        (1..=3).map(|id| (NodeId(id), cluster.address(id))).collect();
    for id in 1..=3 {
        cluster.consensus(id).bootstrap(voters.clone(), true).await.unwrap();
    }
    cluster.agreed().await;
    for status in cluster.statuses() {
        assert_eq!(status.members, voters);
    }
}

/// A cluster is made only after all founders have said that no cluster exists: a silent founder may already
/// belong to one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_of_three_do_not_make_a_cluster() {
    let cluster = Cluster::new(plain);
    cluster.start(1).await;
    cluster.start(2).await;
    // Wait until the two servers have had time to ask each other several times whether a cluster exists.
    runtime::sleep(Duration::from_secs(1)).await;
    for status in cluster.statuses() {
        assert_eq!((status.state, status.last_log), (RaftState::Blank, LogIndex(0)));
    }
    let refused = cluster.consensus(1).propose(Bytes::from_static(b"too early")).await;
    assert_eq!(refused, Err(ConsensusError::NotReady));
    cluster.start(3).await;
    cluster.agreed().await;
}

async fn asks_for_vote(cluster: &Cluster, id: u64) -> Result<(), RpcError> {
    let hello = Hello::new(Role::Meta, "test");
    let channel = Channel::new(cluster.address(id), hello, Class::Consensus, ChannelOptions::default());
    let last = Some(openraft::LogId::new_term_index(900_000, 900_000));
    let request =
        crate::raft::messages::Candidacy { vote: Vote::new(1_000_000, 3), last, is_transfer: false };
    channel.call(kind::PRE_VOTE, pack(&request)?, Bytes::new(), Duration::from_secs(5)).await.map(drop)
}

/// A follower whose disk was replaced does not vote, because it has forgotten its promises. It comes back by
/// a snapshot, and then votes again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_server_gives_no_vote_before_it_has_caught_up_by_snapshot() {
    let cluster = Cluster::running(small).await;
    for i in 0..300 {
        while !cluster.propose(&format!("command {i}")).await {}
    }
    cluster.until_purged(LogIndex(200)).await;
    let leader = cluster.leader().await;
    let [wiped, other] = [1, 2, 3].into_iter().filter(|id| *id != leader).collect::<Vec<_>>()[..] else {
        panic!("two followers");
    };
    cluster.kill(wiped);
    cluster.kill(other);
    cluster.wipe(wiped).await;
    cluster.start(wiped).await;
    // The leader alone is no majority, and the wiped node must not complete one. Otherwise these two could
    // commit without `other`, which may be the only node that remembers the promises of the wiped node.
    // Within one second, the wiped node has asked the leader several times.
    runtime::sleep(Duration::from_secs(1)).await;
    let refused = asks_for_vote(&cluster, wiped).await;
    std::assert_matches!(refused, Err(RpcError::NotReady { .. }));
    assert_eq!(cluster.consensus(wiped).status().state, RaftState::Blank);

    cluster.start(other).await;
    cluster.until_state(wiped, RaftState::Follower).await;
    let applied = set(&cluster.agreed().await);
    assert!((0..300).all(|i| applied.contains(&format!("command {i}"))));
    assert!(cluster.consensus(wiped).status().purged >= LogIndex(200), "it came back by snapshot");
    assert!(asks_for_vote(&cluster, wiped).await.is_ok(), "now it votes");

    // And it counts in majorities again.
    cluster.kill(other);
    while !cluster.propose("with the one that was wiped").await {}
}

/// Election timeouts so long that no election happens during a test.
fn patient(config: &mut RaftConfig) {
    config.timers.election_min = Duration::from_mins(10);
    config.timers.election_max = Duration::from_secs(601);
}

/// A wiped server does not vote until it has caught up, even if it already knows its cluster. A restart does
/// not change that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_joins_gives_no_vote() {
    let mut cluster = Cluster::running(plain).await;
    cluster.agreed().await;
    for id in 1..=3 {
        cluster.kill(id);
    }
    cluster.wipe(1).await;
    // With these long election timeouts, no node becomes leader. So the wiped node cannot catch up.
    cluster.configure = patient;
    for id in 1..=3 {
        cluster.start(id).await;
    }
    cluster.until_state(1, RaftState::Joining).await;
    for _ in 0..2 {
        let refused = asks_for_vote(&cluster, 1).await;
        assert!(refused.unwrap_err().to_string().contains("before it has caught up"));
        assert_eq!(cluster.consensus(1).accepted(), None, "nor may a read rely on its log");
        cluster.kill(1);
        cluster.start(1).await;
        cluster.until_state(1, RaftState::Joining).await;
    }
    let refused = asks_for_vote(&cluster, 2).await.unwrap_err().to_string();
    assert!(refused.contains("has just started"), "the others only wait for `election_max`: {refused}");
}

/// If the leader's disk is wiped, the other servers elect a new leader, and the wiped server follows that
/// leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_leader_comes_back_as_a_follower() {
    let cluster = Cluster::running(plain).await;
    for i in 0..50 {
        while !cluster.propose(&format!("command {i}")).await {}
    }
    let leader = cluster.leader().await;
    cluster.kill(leader);
    cluster.wipe(leader).await;
    cluster.start(leader).await;
    until("the wiped one to take part again", || {
        let state = cluster.consensus(leader).status().state;
        matches!(state, RaftState::Follower | RaftState::Leader).then_some(())
    })
    .await;
    let applied = set(&cluster.agreed().await);
    assert!((0..50).all(|i| applied.contains(&format!("command {i}"))));
}

/// Where a read gets the index that it waits for.
#[derive(Clone, Copy)]
enum Ask {
    /// The leader.
    Leader,
    /// The read asks this server and one other server for the last index of their logs, and takes the larger.
    Majority,
}

impl Ask {
    async fn index(self, cluster: &Cluster, id: u64) -> Option<LogIndex> {
        let consensus = cluster.try_with(id, |node| node.consensus.clone())?;
        match self {
            Self::Leader => runtime::timeout(Duration::from_secs(2), consensus.read_index()).await.ok()?.ok(),
            Self::Majority => {
                let other = cluster.try_with(id % 3 + 1, |node| node.consensus.clone())?;
                Some(consensus.accepted()?.max(other.accepted()?))
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_index_covers_all_that_was_acknowledged_through_leader_changes() {
    reads_through_leader_changes(Ask::Leader).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_logs_of_a_majority_cover_all_that_was_acknowledged_through_leader_changes() {
    reads_through_leader_changes(Ask::Majority).await;
}

/// A client writes, then reads, while leaders are killed. Every read shows the write, whichever
/// server answers.
async fn reads_through_leader_changes(ask: Ask) {
    let cluster = Arc::new(Cluster::running(plain).await);
    let acknowledged = Arc::new(AtomicU64::new(0));
    let is_over = Arc::new(AtomicBool::new(false));

    let writer = {
        let cluster = cluster.clone();
        let acknowledged = acknowledged.clone();
        let is_over = is_over.clone();
        async move {
            let mut next = 1;
            while !is_over.load(Ordering::Relaxed) {
                if cluster.propose(&format!("{next}")).await {
                    acknowledged.store(next, Ordering::SeqCst);
                }
                next += 1;
            }
        }
    };
    let reader = {
        let cluster = cluster.clone();
        let acknowledged = acknowledged.clone();
        let is_over = is_over.clone();
        async move {
            let mut reads = 0;
            while !is_over.load(Ordering::Relaxed) {
                for id in cluster.ids() {
                    let must_see = acknowledged.load(Ordering::SeqCst);
                    let Some((consensus, machine)) =
                        cluster.try_with(id, |node| (node.consensus.clone(), node.machine.clone()))
                    else {
                        continue;
                    };
                    let Some(index) = ask.index(&cluster, id).await else { continue };
                    let deadline = runtime::now() + Duration::from_secs(5);
                    if consensus.wait_applied(index, deadline).await.is_err() {
                        // The node was killed meanwhile, or the entry at `index` never reached a majority.
                        continue;
                    }
                    let seen: Option<u64> = machine
                        .applied()
                        .iter()
                        .filter_map(|command| std::str::from_utf8(command).ok()?.parse().ok())
                        .max();
                    assert!(seen.unwrap_or(0) >= must_see, "read {seen:?} after {must_see} was acknowledged");
                    reads += 1;
                }
                runtime::sleep(Duration::from_millis(1)).await;
            }
            reads
        }
    };
    let killer = {
        let cluster = cluster.clone();
        let acknowledged = acknowledged.clone();
        let is_over = is_over.clone();
        async move {
            for _ in 0..3 {
                let before = acknowledged.load(Ordering::SeqCst);
                until("writes to continue", || {
                    (acknowledged.load(Ordering::SeqCst) > before + 20).then_some(())
                })
                .await;
                let leader = cluster.leader().await;
                cluster.kill(leader);
                cluster.leader().await;
                cluster.start(leader).await;
            }
            is_over.store(true, Ordering::Relaxed);
        }
    };
    let (reads, (), ()) = tokio::join!(reader, writer, killer);
    assert!(reads > 0, "no read succeeded");
}

/// Timeouts that are long enough for a machine that is busy with other tests.
fn unhurried(config: &mut RaftConfig) {
    config.timers.heartbeat = Duration::from_millis(250);
    config.timers.election_min = Duration::from_secs(1);
    config.timers.election_max = Duration::from_secs(2);
}

/// A leader stays in office even if the disks of its followers take eight seconds to sync, which is longer
/// than the lease and the election timeout together. The leader is alive and reachable, and needs no disk to
/// prove that it still leads.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_disks_do_not_replace_the_leader() {
    let cluster = Cluster::running(unhurried).await;
    cluster.agreed().await;
    let leader = cluster.leader().await;
    let consensus = cluster.consensus(leader);
    let term = consensus.status().term;
    for id in (1..=3).filter(|id| *id != leader) {
        cluster.with(id, |node| node.consensus.delay_syncs(Duration::from_secs(8)));
    }
    let proposed = runtime::spawn("proposal", {
        let consensus = consensus.clone();
        async move { consensus.propose(Bytes::from_static(b"slow command")).await }
    });
    let mut reads = 0;
    let deadline = runtime::now() + Duration::from_mins(1);
    while !proposed.is_finished() {
        assert!(runtime::now() < deadline, "the proposal is lost: the leader was replaced");
        reads += u32::from(consensus.read_index().await.is_ok());
        runtime::sleep(Duration::from_millis(10)).await;
    }
    proposed.await.unwrap().unwrap();
    assert!(reads >= 10, "{reads} reads while the disks were busy");
    let status = consensus.status();
    assert_eq!((status.state, status.term), (RaftState::Leader, term));
}

/// A leader whose disk hangs hands the leadership to another node. It could go on leading for a while,
/// because the other nodes can commit its entries. But sooner or later the leader would need a record from
/// its disk, and then all callers would wait.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_disk_hangs_hands_over() {
    let cluster = Cluster::running(plain).await;
    while !cluster.propose("before").await {}
    let hung = cluster.leader().await;
    cluster.with(hung, |node| node.consensus.delay_syncs(Duration::from_secs(20)));
    let others_lead = || {
        let statuses = cluster.statuses();
        statuses.iter().any(|status| status.state == RaftState::Leader && status.node.0 != hung)
    };
    let deadline = runtime::now() + Duration::from_mins(1);
    while !others_lead() {
        assert!(runtime::now() < deadline, "it still leads, although its disk does not answer");
        cluster.propose("on two disks").await;
        runtime::sleep(Duration::from_millis(50)).await;
    }
    while !cluster.propose("after").await {}
}

/// A wiped server learns of every change of the voters from the previous voters (`join`), so they must all
/// have had a say in it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_voter_leaves_by_a_joint_configuration_too() {
    let cluster = Cluster::running(unhurried).await;
    while !cluster.propose("before").await {}
    let leader = cluster.leader().await;
    let consensus = cluster.consensus(leader);
    let follower = NodeId(leader % 3 + 1);
    let before = consensus.applied();
    consensus.change_members(Change::Remove(follower)).await.unwrap();
    assert_eq!(consensus.applied().0, before.0 + 2);
    let members = consensus.members();
    assert!(!members.is_changing && members.voters.len() == 2 && members.removed == [follower].into());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_commands_are_applied_whole_also_from_the_disk() {
    let cluster = Cluster::running(|config| config.cache_len = 2048).await;
    let long = "long ".repeat(10_000);
    while !cluster.propose(&long).await {}
    assert!(set(&cluster.agreed().await).contains(&long));
}

/// A leader that has removed itself leads for a moment longer, but leaves further changes to its successor.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_leader_changes_no_members() {
    let cluster = Cluster::running(plain).await;
    while !cluster.propose("before").await {}
    let leader = cluster.leader().await;
    let consensus = cluster.consensus(leader);
    // Ignore the result. If a busy machine has caused an election, this node no longer leads, and must refuse
    // the next change for that reason.
    drop(consensus.change_members(Change::Remove(NodeId(leader))).await);
    let refused = consensus.change_members(Change::AddLearner(NodeId(9), cluster.address(leader))).await;
    assert!(!matches!(refused, Ok(()) | Err(ConsensusError::Stopped { .. })), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_leader_hands_over_only_when_its_leases_have_ended() {
    let cluster = Cluster::running(plain).await;
    while !cluster.propose("before").await {}
    let leader = cluster.leader().await;
    let consensus = cluster.consensus(leader);
    let mut promised = runtime::now();
    let succession = until("another node to lead", || {
        let end = runtime::now() + consensus.lease_max();
        if consensus.leads_until(end) {
            promised = end;
        }
        let leads = |id: &u64| *id != leader && cluster.consensus(*id).status().state == RaftState::Leader;
        cluster.ids().iter().any(leads).then(runtime::now)
    });
    // A busy machine may cause an election that makes the change fail. The leases must hold then too.
    let (succeeded, _) = tokio::join!(succession, consensus.change_members(Change::Remove(NodeId(leader))));
    assert!(succeeded >= promised, "{:?} too early", promised - succeeded);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_has_just_lost_its_snapshot_sends_a_new_one() {
    let cluster = Cluster::running(small).await;
    for round in 1..=3 {
        let leader = cluster.leader().await;
        let away = leader % 3 + 1;
        let last = cluster.consensus(leader).status().last_log;
        cluster.kill(away);
        for i in 0..150 {
            while !cluster.propose(&format!("command {round} {i}")).await {}
        }
        cluster.until_purged(LogIndex(last.0 + 10)).await;
        let files = std::fs::read_dir(cluster.dir(leader).join("state")).unwrap();
        let files = BTreeSet::from_iter(files.map(|file| file.unwrap().path()));
        for file in files.iter().filter(|file| file.extension().is_some_and(|suffix| suffix == "snap")) {
            std::fs::remove_file(file).unwrap();
        }
        cluster.start(away).await;
        cluster.agreed().await;
        assert!(cluster.statuses().iter().all(|status| status.failure.is_none()));
    }
}

/// If the state machine fails to apply an entry, its server stops and says why. The other servers continue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_state_that_fails_stops_only_its_own_node() {
    let cluster = Cluster::running(plain).await;
    cluster.propose("before").await;
    let leader = cluster.leader().await;
    cluster.with(leader, |node| node.machine.breaks.store(true, Ordering::Relaxed));
    let consensus = cluster.consensus(leader);
    let failed = consensus.propose(Bytes::from_static(b"never applied here")).await;
    std::assert_matches!(failed, Err(ConsensusError::Stopped { .. }));
    let mut failure = consensus.watch_failure();
    let failure = failure.wait_for(Option::is_some).await.unwrap().clone().unwrap();
    assert!(failure.to_string().contains("the disk is broken"), "{failure}");
    let status = consensus.status();
    assert_eq!(status.state, RaftState::Stopped);
    assert!(status.failure.is_some());
    cluster.kill(leader);
    while !cluster.propose("the others continue").await {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_handed_over_on_request() {
    let cluster = Cluster::running(plain).await;
    let leader = cluster.leader().await;
    cluster.propose("before").await;
    cluster.consensus(leader).transfer_leader().await;
    until("another node to lead", || {
        cluster
            .ids()
            .into_iter()
            .find(|id| *id != leader && cluster.consensus(*id).status().state == RaftState::Leader)
    })
    .await;
    cluster.agreed().await;
    // A node that was shut down in good order has released its log.
    let consensus = cluster.consensus(leader);
    consensus.shutdown().await;
    std::assert_matches!(consensus.propose(Bytes::new()).await, Err(ConsensusError::Stopped { .. }));
    cluster.kill(leader);
    cluster.start(leader).await;
    cluster.agreed().await;
}

/// If consensus panics, its server reports a failure, so that the process ends and is started again.
/// Otherwise it would answer "no leader is known" for ever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_of_consensus_is_a_failure_of_its_server() {
    let cluster = Cluster::running(plain).await;
    let victim = cluster.leader().await;
    let consensus = cluster.consensus(victim);
    let mut failure = consensus.watch_failure();
    let raft = consensus.shared.raft.get().unwrap();
    raft.external_request(|_| panic!("as an assertion of openraft would")).await.unwrap();
    let said = failure.wait_for(Option::is_some).await.unwrap().as_ref().unwrap().to_string();
    assert!(said.contains("panicked"), "{said}");
    while cluster.leader().await == victim {
        runtime::sleep(Duration::from_millis(20)).await;
    }
    while !cluster.propose("the others continue").await {}
}

/// A leader without followers does not say that it leads, although openraft still treats it as the leader.
/// Otherwise the old leader would go on answering a client's keep-alives. The new leader would hear nothing
/// from that client, and would end the client's session.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_followers_does_not_say_that_it_leads() {
    let cluster = Cluster::running(plain).await;
    cluster.agreed().await;
    let alone = cluster.leader().await;
    let consensus = cluster.consensus(alone);
    assert_eq!(consensus.leader().map(|leader| leader.node), Some(NodeId(alone)));
    let others: Vec<u64> = (1..=3).filter(|id| *id != alone).collect();
    others.iter().for_each(|id| cluster.kill(*id));
    until("the leader to notice", || consensus.leader().is_none().then_some(())).await;
    assert_eq!(consensus.status().leader, None);
    for id in others {
        cluster.start(id).await;
    }
    cluster.agreed().await;
    until("all to know who leads", || {
        cluster.ids().iter().all(|id| cluster.consensus(*id).leader().is_some()).then_some(())
    })
    .await;
}
