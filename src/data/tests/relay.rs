//! A relay names only the keepers that have the block, and a bad order stores nothing.

use crate::DataServer;
use crate::testing::{Caller, block, config, node};
use crate::types::{BlockRef, Checksum, StorageClass};
use crate::wire::RpcError;
use crate::wire::message::{DataReply, DataRequest};
use crate::wire::relay::{Keeper, Relay};

#[tokio::test]
async fn a_relay_names_only_the_keepers_that_have_stored_the_block() {
    let place = tempfile::tempdir().unwrap();
    let server = DataServer::start_plain(config(101, place.path(), &["127.0.0.1:1"])).await.unwrap();
    let caller = Caller::new(&server);
    let (one, data) = block(1, 10_000);
    let relay = |block, keepers| {
        caller.ask(DataRequest::Relay(Box::new(Relay { block, keepers, may_borrow: false })), data.clone())
    };
    let own = Keeper { node: node(101), position: 2 };
    let unknown = Keeper { node: node(999), position: 3 };
    let coded = BlockRef { group: *StorageClass::coded(2, 2).unwrap().group_ids().end(), ..one };
    for (block, keepers) in [
        (one, vec![unknown]),
        (one, vec![own, own]),
        (BlockRef { len: 7, ..one }, vec![own]),
        (coded, vec![Keeper { position: 4, ..own }]),
        (BlockRef { checksum: Checksum(7), ..coded }, vec![own]),
    ] {
        std::assert_matches!(relay(block, keepers).await, Err(RpcError::Refused { .. }), "{block:?}");
    }
    assert_eq!(caller.get(one, 0, 1).await, Err(RpcError::BlockNotFound { block: one.id }));
    assert_eq!(relay(one, vec![unknown, own]).await.unwrap().0, DataReply::Relayed(vec![own.node]));
    assert_eq!(caller.get(one, 0, one.len).await.unwrap(), data);
    server.stop().await;
}
