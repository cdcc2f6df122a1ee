//! A data server with real sockets and directories, and a fake metadata server.

mod admission;
mod background;
mod chunks;
mod compose;
mod last_second;
mod relay;

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::store::{BlockStore, Identity, StoreConfig};
use super::testing::{Caller, Fake, block, config, damage, node};
use super::{DataServer, StartError, catch_up, health_checks, reclaim, service};
use crate::config::DataConfig;
use crate::runtime::disk::{MemoryDisk, RealDisk};
use crate::types::{BlockId, ClusterId, NodeAddress, NodeId, NodeState, SessionId, Timestamp};
use crate::wire::RpcError;
use crate::wire::health::HealthCode;
use crate::wire::message::{DataReply, DataRequest, Grace, Kept, ReplicaState};

impl DataServer {
    /// Starts on the disks of this machine, without a key or watchdogs.
    pub(crate) async fn start_plain(config: DataConfig) -> Result<Self, StartError> {
        Self::start(Arc::new(RealDisk), config, None, None).await
    }
}

#[tokio::test]
async fn a_data_server_serves_without_any_metadata_server() {
    let place = tempfile::tempdir().unwrap();
    let server = DataServer::start_plain(config(101, place.path(), &["127.0.0.1:1"])).await.unwrap();
    let caller = Caller::new(&server);
    let (one, data) = block(1, 200_000);
    assert_eq!(caller.put(one, &data).await.unwrap(), DataReply::Stored);
    assert_eq!(caller.put(one, &data).await.unwrap(), DataReply::Stored, "a resend is harmless");
    assert_eq!(caller.get(one, 0, 200_000).await.unwrap(), data);
    assert_eq!(caller.get(one, 65_530, 10).await.unwrap(), data[65_530..65_540]);

    let ask = |request| caller.ask(request, Bytes::new());
    let stat = ask(DataRequest::Stat { id: one.id }).await.unwrap().0;
    assert_eq!(stat, DataReply::Stat(Some((one.len, one.checksum))));
    let (two, other) = block(2, 10);
    assert_eq!(ask(DataRequest::Stat { id: two.id }).await.unwrap().0, DataReply::Stat(None));
    let DataReply::List { blocks, capacity } =
        ask(DataRequest::List { after: None, limit: 10 }).await.unwrap().0
    else {
        panic!("no list");
    };
    assert_eq!((blocks, capacity.block_count), (vec![(one.id, one.len, one.checksum)], 1));

    // Bad requests are refused, each with the error for its kind of mistake.
    let wrong = super::testing::block(1, 10).0;
    assert_eq!(
        caller.get(wrong, 0, 1).await,
        Err(RpcError::BlockCorrupt { block: one.id }),
        "not what is meant"
    );
    assert_eq!(caller.get(two, 0, 1).await, Err(RpcError::BlockNotFound { block: two.id }));
    std::assert_matches!(caller.get(one, 0, 0).await, Err(RpcError::Refused { .. }));
    std::assert_matches!(caller.get(one, 199_999, 2).await, Err(RpcError::Refused { .. }));
    std::assert_matches!(caller.put(two, &data).await, Err(RpcError::BadFrame { .. }), "damaged on the way");
    std::assert_matches!(
        caller.put(wrong, &block(1, 10).1).await,
        Err(RpcError::Refused { .. }),
        "taken by other bytes"
    );
    assert_eq!(caller.get(one, 0, 200_000).await.unwrap(), data, "and what was there is untouched");

    caller.put(two, &other).await.unwrap();
    damage(&server.config());
    let verify = |deep| DataRequest::Verify { blocks: vec![one, block(3, 5).0, two], deep };
    let states = ask(verify(false)).await.unwrap().0;
    assert_eq!(
        states,
        DataReply::Verified(vec![ReplicaState::Good, ReplicaState::Missing, ReplicaState::Good])
    );
    let states = ask(verify(true)).await.unwrap().0;
    let deep = vec![ReplicaState::Corrupt, ReplicaState::Missing, ReplicaState::Corrupt];
    assert_eq!(states, DataReply::Verified(deep));
    assert_eq!(caller.get(two, 0, 10).await, Err(RpcError::BlockCorrupt { block: two.id }));

    let status = server.status_source().server().await;
    assert!(!status.ready && status.reason.contains("not registered"), "{status:?}");
    assert_eq!(status.data.unwrap().counters.corrupt, 2);
    server.stop().await;
}

#[tokio::test]
async fn a_data_server_registers_with_any_server_that_answers_and_keeps_its_cluster() {
    let place = tempfile::tempdir().unwrap();
    let mut fake = Fake::start(0xc1).await;
    let config = config(101, place.path(), &["127.0.0.1:1", &fake.address]);
    let server = DataServer::start_plain(config.clone()).await.unwrap();
    fake.heartbeat().await;
    let status = server.status_source().server().await;
    assert!(status.ready, "{}", status.reason);
    assert_eq!(status.cluster.as_deref(), Some("000000000000000000000000000000c1"));
    assert_eq!(status.data.unwrap().registered_with, Some(fake.address.clone()));

    // If the cluster no longer knows the server, the server registers again.
    fake.namespace.lock().map.data.clear();
    fake.heartbeat().await;
    assert!(fake.namespace.lock().map.data.contains_key(&node(101)));
    server.stop().await;

    // The server remembers its cluster: it joins no other, whatever the configuration says.
    let other = Fake::start(0xc2).await;
    let mut moved = config.clone();
    moved.meta_servers = vec![other.address.clone()];
    let server = DataServer::start_plain(moved).await.unwrap();
    let reason = server.problem("c2").await;
    assert!(reason.contains("c1"), "{reason}");
    assert!(other.namespace.lock().map.data.is_empty());
    server.stop().await;

    let server = DataServer::start_plain(config).await.unwrap();
    fake.heartbeat().await;
    server.stop().await;
    fake.tasks.stop().await;
    other.tasks.stop().await;
}

/// If two running servers have the same id, only the server that registered last sends heartbeats. The other
/// server waits, and takes over when the active server is down. If both were active, the cluster could use
/// neither.
#[tokio::test]
async fn of_two_servers_with_one_id_only_the_last_to_register_is_active() {
    let place = tempfile::tempdir().unwrap();
    let mut fake = Fake::start(0xc1).await;
    let config = config(101, place.path(), &[&fake.address]);
    let server = DataServer::start_plain(config.clone()).await.unwrap();
    fake.heartbeat().await;
    let namespace = fake.namespace.clone();
    let is_elsewhere = |state| {
        let mut n = namespace.lock();
        let own = n.map.data.get_mut(&node(101)).unwrap();
        own.address = NodeAddress("elsewhere:7101".into());
        own.state = state;
        n.map.epoch = n.map.epoch.next();
    };
    let address = || namespace.lock().map.data[&node(101)].address.clone();
    is_elsewhere(NodeState::Up);
    server.problem("elsewhere:7101").await;
    let status = server.status_source().server().await;
    assert!(!status.ready && status.reason.contains("elsewhere:7101"), "{}", status.reason);

    is_elsewhere(NodeState::Down);
    server.registered().await;
    assert_eq!(address(), server.core().address);

    // The server at `elsewhere:7101` takes the id again. Then the server under test restarts. It has now
    // registered last, so it is active.
    is_elsewhere(NodeState::Up);
    server.problem("elsewhere:7101").await;
    server.stop().await;
    let server = DataServer::start_plain(config).await.unwrap();
    fake.heartbeat().await;
    server.caught_up().await;
    assert_eq!(address(), server.core().address);
    server.stop().await;
    fake.tasks.stop().await;
}

/// All metadata servers are lost, and their state is restored into a new cluster. The data servers then join
/// the new cluster.
#[tokio::test]
async fn a_data_server_switches_to_the_cluster_restored_from_its_own() {
    let place = tempfile::tempdir().unwrap();
    let mut old = Fake::start(0xc1).await;
    let foreign = Fake::start(0xc3).await;
    let mut new = Fake::start(0xc2).await;
    new.namespace.lock().formerly.push(ClusterId(0xc1));
    let first = DataServer::start_plain(config(101, place.path(), &[&old.address])).await.unwrap();
    old.heartbeat().await;
    first.stop().await;
    let config = config(101, place.path(), &[&old.address, &foreign.address, &new.address]);
    let server = DataServer::start_plain(config.clone()).await.unwrap();
    let cluster = || server.core().store.cluster();
    let (kept, data) = block(1, 100);
    let (gone, other) = block(2, 100);
    // The server sweeps for unused blocks at some moment after it has registered. The namespace must refer to
    // both blocks, or that sweep would delete them.
    old.refer(kept);
    old.refer(gone);
    Caller::new(&server).put(kept, &data).await.unwrap();
    Caller::new(&server).put(gone, &other).await.unwrap();
    for _ in 0..3 {
        old.heartbeat().await;
    }
    assert_eq!(cluster(), Some(ClusterId(0xc1)), "as long as its own cluster is there, it stays");
    // The old cluster answers, but only with errors: the server stays in that cluster.
    old.namespace.lock().down = true;
    server.problem("no metadata leader").await;
    assert!(new.namespace.lock().map.data.is_empty() && foreign.namespace.lock().map.data.is_empty());

    // Blocks that the new namespace refers to stay; the others are deleted.
    new.refer(kept);
    old.tasks.stop().await;
    new.heartbeat().await;
    assert_eq!(cluster(), Some(ClusterId(0xc2)));
    reclaim::sweep(server.core()).await.unwrap();
    assert_eq!(server.stored(), [kept.id]);
    // A late order to delete a block arrives from the old cluster. The server has left that cluster, so it
    // deletes nothing.
    let deleted = reclaim::delete(server.core(), Some(ClusterId(0xc1)), vec![kept.id]).await.unwrap();
    assert_eq!((deleted, server.stored()), ((Vec::new(), 0), vec![kept.id]));
    assert!(foreign.namespace.lock().map.data.is_empty());
    server.stop().await;

    // The cluster `new` is lost too. A dump of `old` is restored again, this time into `sibling`.
    let mut sibling = Fake::start(0xc4).await;
    sibling.namespace.lock().formerly.push(ClusterId(0xc1));
    sibling.refer(kept);
    new.tasks.stop().await;
    let mut moved = config.clone();
    moved.meta_servers = vec![foreign.address.clone(), sibling.address.clone()];
    let server = DataServer::start_plain(moved).await.unwrap();
    sibling.heartbeat().await;
    assert_eq!(server.core().store.cluster(), Some(ClusterId(0xc4)));
    server.stop().await;

    // The server remembers its last cluster, and does not go back to the older ones.
    let back = Fake::start(0xc1).await;
    let mut moved = config;
    moved.meta_servers = vec![back.address.clone()];
    let server = DataServer::start_plain(moved.clone()).await.unwrap();
    let reason = server.problem("c4").await;
    assert!(reason.contains("c1"), "{reason}");
    server.stop().await;
    moved.meta_servers.push(sibling.address.clone());
    let server = DataServer::start_plain(moved).await.unwrap();
    sibling.heartbeat().await;
    assert!(back.namespace.lock().map.data.is_empty());
    server.stop().await;
    for fake in [foreign, sibling, back] {
        fake.tasks.stop().await;
    }
}

#[tokio::test]
async fn only_unreferenced_blocks_are_deleted() {
    let place = tempfile::tempdir().unwrap();
    let mut fake = Fake::start(0xc1).await;
    let server = DataServer::start_plain(config(101, place.path(), &[&fake.address])).await.unwrap();
    let caller = Caller::new(&server);
    let id = |index| block(index, 1).0.id;
    {
        let mut n = fake.namespace.lock();
        for index in 0..3 {
            let block = block(index, 100).0;
            n.referenced.insert(block.id, block);
        }
        n.pending.extend((3..6).map(id));
    }
    for index in 0..6 {
        let (block, data) = block(index, 100);
        caller.put(block, &data).await.unwrap();
    }
    fake.heartbeat().await;
    let stored = || server.stored();
    reclaim::queue(server.core()).await.unwrap();
    reclaim::sweep(server.core()).await.unwrap();
    assert_eq!(stored(), (0..6).map(id).collect::<Vec<BlockId>>(), "referenced and pending blocks stay");

    // Without an answer from the metadata server, nothing is deleted.
    fake.namespace.lock().pending.clear();
    fake.namespace.lock().down = true;
    assert!(reclaim::sweep(server.core()).await.is_err());
    assert!(reclaim::queue(server.core()).await.is_err());
    assert_eq!(stored().len(), 6);

    // The reclaim queue names block 3, which is stored, and block 9, which was never here. Block 5 stays
    // pending: its writer may still publish it. Block 4 is no longer pending, because its writer is gone.
    {
        let mut n = fake.namespace.lock();
        n.queue.extend([id(3), id(9)]);
        n.pending.insert(id(5));
        n.down = false;
    }
    reclaim::sweep(server.core()).await.unwrap();
    reclaim::queue(server.core()).await.unwrap();
    assert_eq!(stored(), [id(0), id(1), id(2), id(5)]);
    let mut reported = fake.namespace.lock().reclaimed.clone();
    reported.sort();
    reported.dedup();
    assert_eq!(reported, [id(3), id(9)], "absent blocks are reported too, or the queue never empties");
    server.stop().await;
    fake.tasks.stop().await;
}

/// After a restore, the server counts the blocks that it keeps only because of the grace period. The grace
/// covers the blocks of sessions that began before the restore: those with an id less than `Grace::below`.
/// All blocks here belong to session 7. While the grace lasts, the fake metadata server reports these blocks
/// as `Pending` (to be kept for now), as a real one does.
#[tokio::test]
async fn blocks_kept_for_the_grace_period_after_a_restore_are_counted() {
    let place = tempfile::tempdir().unwrap();
    let mut fake = Fake::start(0xc1).await;
    let grace = |below| Grace { below: SessionId(below), until: Timestamp(i64::MAX) };
    let server = DataServer::start_plain(config(101, place.path(), &[&fake.address])).await.unwrap();
    fake.heartbeat().await;
    let caller = Caller::new(&server);
    for index in 0..3 {
        let (block, data) = block(index, 1000);
        fake.namespace.lock().pending.insert(block.id);
        caller.put(block, &data).await.unwrap();
    }
    let kept = async |now: Option<Grace>| {
        fake.namespace.lock().grace = now;
        reclaim::sweep(server.core()).await.unwrap();
        fake.namespace.lock().kept
    };
    assert_eq!(kept(None).await, None);
    assert_eq!(kept(Some(grace(8))).await, Some(Kept { block_count: 3, len: 3000 }));
    assert_eq!(kept(Some(grace(7))).await, Some(Kept::default()), "the writer began after the restore");

    // The grace is over: the blocks that were kept are deleted.
    fake.namespace.lock().pending.clear();
    kept(None).await;
    assert_eq!((server.stored(), *server.core().kept.lock()), (vec![], None));
    server.stop().await;
    fake.tasks.stop().await;
}

#[tokio::test]
async fn a_sweep_stops_if_its_question_about_the_grace_period_is_refused() {
    let place = tempfile::tempdir().unwrap();
    let mut fake = Fake::start(0xc1).await;
    let server = DataServer::start_plain(config(101, place.path(), &[&fake.address])).await.unwrap();
    fake.heartbeat().await;
    let (garbage, data) = block(0, 1000);
    fake.namespace.lock().pending.insert(garbage.id);
    Caller::new(&server).put(garbage, &data).await.unwrap();
    let reason = "the request is too long";
    fake.namespace.lock().grace_refusal = Some(reason);
    assert_eq!(reclaim::sweep(server.core()).await, Err(RpcError::Refused { reason: reason.into() }));
    fake.namespace.lock().grace_refusal = None;
    fake.namespace.lock().pending.clear();
    reclaim::sweep(server.core()).await.unwrap();
    assert_eq!(server.stored(), []);
    server.stop().await;
    fake.tasks.stop().await;
}

#[tokio::test]
async fn missing_and_damaged_blocks_are_fetched_from_the_group() {
    let place = tempfile::tempdir().unwrap();
    let mut fake = Fake::start(0xc1).await;
    let first = DataServer::start_plain(config(101, place.path(), &[&fake.address])).await.unwrap();
    fake.heartbeat().await;
    let caller = Caller::new(&first);
    let blocks: Vec<_> = (0..5).map(|index| block(index, 70_000)).collect();
    for (block, data) in &blocks {
        fake.refer(*block);
        caller.put(*block, data).await.unwrap();
    }
    // A second member joins the group with empty directories.
    let second_config = config(102, place.path(), &[&fake.address]);
    let second = DataServer::start_plain(second_config.clone()).await.unwrap();
    second.registered().await;
    let pass = catch_up::pass(second.core()).await.unwrap();
    assert_eq!((pass.compared, pass.failed), (5, 0));
    let caller = Caller::new(&second);
    for (block, data) in &blocks {
        assert_eq!(&caller.get(*block, 0, 70_000).await.unwrap(), data);
    }

    // A read of a damaged sector fails. The next catch-up repairs the block.
    assert_eq!(damage(&second_config), 5);
    let (wanted, data) = &blocks[3];
    assert_eq!(caller.get(*wanted, 0, 70_000).await, Err(RpcError::BlockCorrupt { block: wanted.id }));
    assert_eq!(
        caller.get(*wanted, 0, 65_536).await.unwrap(),
        data[..65_536],
        "sectors that are whole are served"
    );
    catch_up::pass(second.core()).await.unwrap();
    assert_eq!(&caller.get(*wanted, 0, 70_000).await.unwrap(), data);

    // If no member has a block, its fetch counts as failed. The pass still ends, and the next pass tries
    // again.
    let (lost, data) = block(8, 100);
    fake.refer(lost);
    assert_eq!(catch_up::pass(second.core()).await.unwrap().failed, 1);
    let lacking = || (second.core().load().compared, second.core().load().lacking);
    assert_eq!(lacking(), (true, 1), "the heartbeat says what is still to be fetched");
    let is_told =
        || health_checks::failing(second.core(), &[]).iter().any(|t| t.code() == HealthCode::FetchFailing);
    catch_up::pass(second.core()).await.unwrap();
    assert!(is_told());
    Caller::new(&first).put(lost, &data).await.unwrap();
    catch_up::pass(second.core()).await.unwrap();
    assert_eq!((lacking(), is_told()), ((true, 0), false));
    assert_eq!(caller.get(lost, 0, 100).await.unwrap(), data);

    // If another member's replica is damaged, this server does not store a copy of it.
    let (bad, data) = block(9, 100);
    Caller::new(&first).put(bad, &data).await.unwrap();
    damage(&first.config());
    fake.refer(bad);
    assert!(catch_up::pass(second.core()).await.unwrap().failed >= 1);
    assert_eq!(caller.get(bad, 0, 100).await, Err(RpcError::BlockNotFound { block: bad.id }));
    second.stop().await;
    first.stop().await;
    fake.tasks.stop().await;
}

/// A directory takes no more writes. A plain `pohmelfs check` reports the replicas in it as corrupt, because
/// they need a copy elsewhere. But `check --deep` reports them as good, as long as they can be read.
///
/// The first check that finds such a replica asks for a catch-up. Later checks do not ask again, because the
/// server has no place for a new copy.
#[test]
fn replicas_on_a_disk_that_takes_no_writes_count_as_corrupt_but_stay_readable() {
    // No server runs, because it would notice the failure first, and later take the directory back.
    let disk = Arc::new(MemoryDisk::new());
    let config = StoreConfig { reserve_bytes: 0, create: true, ..StoreConfig::new(vec!["/a".into()]) };
    let who = Identity { cluster: None, node: Some(NodeId(101)), random: 1 };
    let store = &BlockStore::open_on(disk.clone(), config, who).unwrap();
    let (kept, data) = block(1, 1000);
    store.put(kept.id, kept.checksum, &data).unwrap();
    disk.fail_below(Path::new("/a"), Some(rustix::io::Errno::ROFS));
    let (refused, other) = block(2, 1000);
    assert!(store.put(refused.id, refused.checksum, &other).is_err());
    disk.fail_below(Path::new("/a"), None);

    assert_eq!(service::look(store, &[kept], false), (vec![ReplicaState::Corrupt], true));
    for _ in 0..2 {
        assert_eq!(service::look(store, &[kept], false), (vec![ReplicaState::Corrupt], false), "no place");
        assert_eq!(
            service::look(store, &[kept], true),
            (vec![ReplicaState::Good], false),
            "all of it is read"
        );
    }
    assert_eq!(store.get(kept.id, 0..1000).unwrap(), data);
    let missing = vec![ReplicaState::Missing];
    assert_eq!(service::look(store, &[refused], false), (missing, true), "others may have it");
}

#[tokio::test]
async fn a_server_that_was_away_catches_up_by_itself() {
    let place = tempfile::tempdir().unwrap();
    let fake = Fake::start(0xc1).await;
    let first = DataServer::start_plain(config(101, place.path(), &[&fake.address])).await.unwrap();
    let second = DataServer::start_plain(config(102, place.path(), &[&fake.address])).await.unwrap();
    first.caught_up().await;
    second.caught_up().await;
    let status = first.status_source().server().await.data.unwrap();
    assert_eq!(status.state.as_deref(), Some("up"));
    let (late, data) = block(1, 1000);
    Caller::new(&first).put(late, &data).await.unwrap();
    // The cluster considers the second server down, and writers leave it out.
    fake.refer(late);
    fake.namespace.lock().map.data.get_mut(&node(102)).unwrap().state = NodeState::Down;
    second.fetched(1).await;
    assert_eq!(Caller::new(&second).get(late, 0, 1000).await.unwrap(), data);
    second.stop().await;
    first.stop().await;
    fake.tasks.stop().await;
}

/// When `pohmelfs check` finds that a server lacks a block, that server starts a catch-up. This matters if
/// the block's writer left the server out because it alone could not reach it. The cluster has then never
/// seen the server as away, so nothing else starts a catch-up. Without the check, the server would notice
/// the missing block only ten minutes later.
#[tokio::test]
async fn blocks_that_a_check_finds_missing_are_fetched() {
    let place = tempfile::tempdir().unwrap();
    let fake = Fake::start(0xc1).await;
    let first = DataServer::start_plain(config(101, place.path(), &[&fake.address])).await.unwrap();
    let second = DataServer::start_plain(config(102, place.path(), &[&fake.address])).await.unwrap();
    first.caught_up().await;
    second.caught_up().await;
    let (left_behind, data) = block(1, 1000);
    Caller::new(&first).put(left_behind, &data).await.unwrap();
    fake.refer(left_behind);
    let verify = DataRequest::Verify { blocks: vec![left_behind], deep: false };
    let states = Caller::new(&second).ask(verify, Bytes::new()).await.unwrap().0;
    assert_eq!(states, DataReply::Verified(vec![ReplicaState::Missing]));
    second.fetched(1).await;
    assert_eq!(Caller::new(&second).get(left_behind, 0, 1000).await.unwrap(), data);
    second.stop().await;
    first.stop().await;
    fake.tasks.stop().await;
}

/// A server sends heartbeats, but cannot be reached at its address. So no client can store or read a block
/// there. The other data servers report this failed check.
#[tokio::test]
async fn an_unreachable_data_server_is_reported_by_the_others() {
    let place = tempfile::tempdir().unwrap();
    let mut fake = Fake::start(0xc1).await;
    let first = DataServer::start_plain(config(101, place.path(), &[&fake.address])).await.unwrap();
    let second = DataServer::start_plain(config(102, place.path(), &[&fake.address])).await.unwrap();
    first.caught_up().await;
    second.caught_up().await;
    let mut failures = std::collections::BTreeMap::new();
    fake.heartbeat().await;
    for _ in 0..3 {
        assert_eq!(health_checks::call_others(first.core(), &mut failures).await, []);
    }
    second.stop().await;
    {
        let mut n = fake.namespace.lock();
        n.map.data.get_mut(&node(102)).unwrap().address = first.core().address.clone();
        n.map.epoch = n.map.epoch.next();
    }
    while first.core().map().data[&node(102)].address != first.core().address {
        fake.heartbeat().await;
    }
    assert_eq!(health_checks::call_others(first.core(), &mut failures).await, [], "it may just be starting");
    let said = health_checks::call_others(first.core(), &mut failures).await;
    std::assert_matches!(&said[..], [finding] if finding.nodes == [NodeId(102)], "{said:?}");
    first.stop().await;
    fake.tasks.stop().await;
}

#[tokio::test]
async fn empty_directories_succeed_a_removed_server_and_others_keep_their_id() {
    let place = tempfile::tempdir().unwrap();
    let step = 1000.try_into().unwrap();
    let mut fake = Fake::start(0xc1).await;
    let config = config(101, place.path(), &[&fake.address]);
    let id = async || super::succeeding_id(&config, None, step).await.0;
    let wipe = || std::fs::remove_dir_all(&config.directories[0]).unwrap();
    for own in [101, 1101] {
        assert_eq!(id().await, own);
        let start = async || DataServer::start_plain(DataConfig { node: own, ..config.clone() }).await;
        let server = start().await.unwrap();
        fake.heartbeat().await;
        server.stop().await;
        wipe();
        assert_eq!(id().await, own, "a new disk takes the place of a lost one");
        start().await.unwrap().stop().await;
        fake.namespace.lock().map.data.get_mut(&node(own)).unwrap().state = NodeState::Removed;
        assert_eq!(id().await, own, "a restart does not undo a removal");
        wipe();
    }
    fake.tasks.stop().await;
}
