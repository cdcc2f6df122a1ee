//! Tests of consensus as a whole: openraft's own suite for storage, and clusters of three nodes over loopback
//! sockets. A node is killed by ending its runtime.
//!
//! Tests wait for conditions, with deadlines that only a bug reaches.

mod cluster;
mod disk_space;
mod machine;
mod receiver;
mod sites;
mod stories;

use std::sync::Arc;

use bytes::Bytes;
use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;
use tokio::sync::watch;

use super::log::{EntryId, EntryKind, HardState, Log, LogOptions, StoredEntry};
use super::machine::StateMachine;
use super::snapshot_sends::SnapshotSends;
use super::store::LogStore;
use super::types::{MembersCell, TypeConfig};
use super::{Consensus, Peers, RaftConfig};
use crate::Machine;
use crate::runtime::Tasks;
use crate::runtime::disk::RealDisk;
use crate::types::{LogIndex, NodeAddress, NodeId};
use crate::wire::{Hello, Role};
use cluster::until;
use machine::MemMachine;

struct Builder;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
        let dir = TempDir::new().unwrap();
        let options = LogOptions { cache_len: 100, segment_len: 500 };
        let log = Log::open(Arc::new(RealDisk), &dir.path().join("log"), options).unwrap();
        log.begin_anywhere();
        let machine = Arc::new(MemMachine::new(&dir.path().join("state")));
        let machine = StateMachine::new(
            machine,
            log.clone(),
            watch::Sender::new(LogIndex(0)),
            MembersCell::default(),
            SnapshotSends::default(),
            watch::Sender::new(None).subscribe(),
            super::state_hashes::StateHashes::default(),
        )
        .unwrap();
        Ok((dir, LogStore(log, super::vote_sync::VoteSync::default()), machine))
    }
}

#[tokio::test]
async fn openrafts_own_suite_passes() {
    Suite::test_all(Builder).await.unwrap();
}

/// Runs a cluster of one node on `machine`, and proposes these commands.
async fn run_alone(config: &RaftConfig, machine: &Arc<MemMachine>, commands: &[&'static str]) {
    let servers = [(NodeId(1), NodeAddress("127.0.0.1:1".into()))];
    let tasks = Tasks::new();
    let peers =
        Peers { addresses: servers.clone().into(), hello: Hello::new(Role::Meta, "alone"), key: None };
    let consensus = Consensus::resume(
        super::Prepared::read(config.clone()).await.unwrap(),
        machine.clone(),
        peers,
        &tasks,
    )
    .await
    .unwrap();
    consensus.bootstrap(servers.into(), true).await.unwrap();
    until("a leader", || consensus.leader()).await;
    for command in commands {
        consensus.propose(Bytes::from_static(command.as_bytes())).await.unwrap();
    }
    consensus.shutdown().await;
    tasks.stop().await;
}

/// If a server starts with a state that is ahead of its log, it builds a snapshot of that state.
///
/// A server applies an entry as soon as a majority has it on disk. If the server's own disk fails before it
/// has stored the entry, the state is ahead of the log. openraft then treats the log as purged up to the
/// index of the state. Without the snapshot, nothing could rebuild that state after a power cut. And if the
/// log ended with entries that only an earlier leader had, the server could not even start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_state_that_is_ahead_of_its_log_is_kept() {
    let dir = TempDir::new().unwrap();
    let machine = Arc::new(MemMachine::new(&dir.path().join("state")));
    let config = RaftConfig::new(NodeId(1), dir.path().join("log"));
    run_alone(&config, &machine, &["one"]).await;
    let log = || Log::open(Arc::new(RealDisk), &config.dir, config.log_options()).unwrap();
    let first_leader = {
        let log = log();
        let last = log.hard().last.unwrap();
        log.close();
        last
    };
    run_alone(&config, &machine, &["two", "three"]).await;

    for with_old_tail in [false, true] {
        let log = log();
        let last = log.hard().last.unwrap();
        let kept = if with_old_tail { first_leader } else { EntryId { index: last.index - 1, ..last } };
        let cut =
            |hard: &mut HardState| (hard.last, hard.committed) = (Some(kept), hard.committed.min(Some(kept)));
        log.update_durably(cut).await.unwrap();
        if with_old_tail {
            let entry = |index| {
                let id = EntryId { index, ..first_leader };
                StoredEntry { id, kind: EntryKind::Blank, data: Bytes::new() }
            };
            log.append((kept.index + 1..last.index + 9).map(entry).collect(), Box::new(|_| ())).unwrap();
        }
        log.close();
        let before = machine.position().index;
        run_alone(&config, &machine, &["more"]).await;
        let covered = machine.current_snapshot().unwrap().map(|snapshot| snapshot.position.index);
        assert!(
            covered >= Some(before),
            "the log begins after {before}, but the newest snapshot ends at {covered:?}"
        );
    }
    assert_eq!(machine.applied(), ["one", "two", "three", "more", "more"]);
}
