//! Tests of the choice of servers.

use super::*;
use crate::testing::Fake;

fn addresses(names: &[&str]) -> Vec<NodeAddress> {
    names.iter().map(|n| NodeAddress((*n).to_owned())).collect()
}

#[tokio::test]
async fn a_suspect_server_gets_calls_only_when_all_servers_are_suspect() {
    let options = ClientOptions { spread: Spread::Even, ..ClientOptions::default() };
    let servers = MetaServers::new(&addresses(&["a:1", "b:1", "c:1"]), &options, None);
    let bad = servers.list()[1].clone();
    assert!(bad.failed(&RpcError::NoLeader));
    for _ in 0..9 {
        assert!(!Arc::ptr_eq(&servers.pick(servers.start(), 0), &bad));
    }
    servers.list().iter().for_each(|s| {
        s.failed(&RpcError::NoLeader);
    });
    assert!((0..3).any(|i| Arc::ptr_eq(&servers.pick(i, 0), &bad)));
    bad.answered();
    assert!((0..3).all(|i| Arc::ptr_eq(&servers.pick(i, 0), &bad)));
}

#[tokio::test]
async fn a_pinned_client_changes_its_server_once_per_failure() {
    let servers = MetaServers::new(&addresses(&["a:1", "b:1"]), &ClientOptions::default(), None);
    let start = servers.start();
    servers.leave(start);
    servers.leave(start);
    assert_eq!(servers.start(), start + 1);
}

#[tokio::test]
async fn a_map_adds_servers_and_keeps_the_given_ones() {
    let servers = MetaServers::new(&addresses(&["a:1"]), &ClientOptions::default(), None);
    let mut map = ClusterMap::default();
    for (node, address) in [(1, "a:1"), (2, "b:1"), (3, "c:1")] {
        let address = NodeAddress(address.into());
        let meta = MetaNode { node: NodeId(node), name: String::new(), http: address.clone(), address };
        map.meta.insert(meta.node, meta);
    }
    servers.learn(&map);
    assert_eq!(servers.list().len(), 3);
    assert_eq!(servers.voter_count.load(Ordering::Relaxed), 3);
    map.meta.remove(&NodeId(1));
    map.meta.remove(&NodeId(2));
    servers.learn(&map);
    assert_eq!(servers.list()[0].address().0, "a:1");
}

/// After a server has moved, the client uses the server's new address from the map, although the options
/// still name the old address.
#[tokio::test]
async fn a_server_that_moved_is_asked_where_the_map_says() {
    let fake = Fake::start(1, 0).await;
    let servers = MetaServers::new(&fake.addresses(), &ClientOptions::default(), None);
    let given = servers.list()[0].clone();
    // On a slow machine the first attempts may time out.
    let heard = async {
        while given.accepted().await.is_err() {
            runtime::sleep(Duration::from_millis(5)).await;
        }
    };
    runtime::timeout(Duration::from_secs(30), heard).await.unwrap();
    let address = NodeAddress("b:1".into());
    let meta = MetaNode { node: NodeId(1), name: String::new(), http: address.clone(), address };
    let map = ClusterMap { meta: [(meta.node, meta)].into(), ..ClusterMap::default() };
    let learnt = || {
        servers.learn(&map);
        servers.list().len()
    };
    assert_eq!(learnt(), 1, "the server answers at its old address");
    given.failed(&RpcError::NoLeader);
    assert_eq!((learnt(), learnt()), (2, 2));
    assert!(servers.list()[1].is_suspect(), "the server may be dead");
    given.answered();
    assert_eq!(learnt(), 1);
}

/// An address from the options may lead to a server that the map lists under another address. So the
/// client adds the map's addresses only after the addresses from the options have failed to answer.
#[tokio::test]
async fn silent_addresses_make_room_for_addresses_of_the_map() {
    let servers = MetaServers::new(&addresses(&["x:1", "y:1"]), &ClientOptions::default(), None);
    let mut map = ClusterMap::default();
    for (node, address) in [(4, "d:1"), (5, "e:1")] {
        let address = NodeAddress(address.into());
        let meta = MetaNode { node: NodeId(node), name: String::new(), http: address.clone(), address };
        map.meta.insert(meta.node, meta);
    }
    servers.learn(&map);
    assert_eq!(servers.list().len(), 2);
    assert!(servers.list().iter().all(|s| s.failed(&RpcError::NoLeader)));
    servers.learn(&map);
    assert_eq!(servers.list().len(), 4);
}
