//! A writer's bytes get into no published block, even if they have its length and its checksum.

use pohmelfs::Client;
use pohmelfs_base::types::*;
use pohmelfs_base::wire::message::{DataReply, DataRequest, MetaRequest, kind};
use pohmelfs_base::wire::relay::{Keeper, Relay};
use pohmelfs_base::wire::rights::{RightsRequest, attach};
use pohmelfs_base::wire::{Role, RpcError};
use pohmelfs_kit::keyed::{Keyed, key};
use pohmelfs_kit::until;

use super::caller::Caller;

const CONTENT: &[u8] = &[7; 20_000];

/// Other bytes with the checksum of [`CONTENT`]: they differ by the polynomial of the CRC.
fn lookalike() -> Vec<u8> {
    let mut bytes = CONTENT.to_vec();
    bytes.iter_mut().zip([0xf1, 0x76, 0xec, 0x05, 0x01]).for_each(|(byte, flip)| *byte ^= flip);
    assert_eq!(Checksum::of(&bytes), Checksum::of(CONTENT));
    bytes
}

async fn write(keyed: &Keyed, key: &KeyInfo, client: &Client, path: &str) -> (BlockRef, Vec<Token>) {
    client.write(path, CONTENT).await.unwrap();
    let inode = client.stat(path).await.unwrap().inode;
    let page = client.extents_page(inode, 0, 1).await.unwrap();
    let ExtentSource::Block { block, .. } = page.extents[0].source else { panic!("no block") };
    let request = MetaRequest::Rights(RightsRequest::Tokens(block.id.session));
    (block, Caller::new(keyed, 0, key, Role::Client).meta(&request, &[]).await.unwrap().1)
}

async fn send(
    to: &Caller,
    request: DataRequest,
    tokens: &[Token],
    bytes: Vec<u8>,
) -> Result<DataReply, RpcError> {
    let meta = attach(codec::encode(&request).unwrap(), tokens).unwrap();
    Ok(codec::decode(&to.send(kind::DATA, meta, bytes.into()).await?.meta).unwrap())
}

async fn holders(keyed: &Keyed, id: BlockId) -> Vec<usize> {
    let mut holders = Vec::new();
    for index in keyed.cluster.data_indexes() {
        let admin = Caller::new(keyed, index, &key(KeyRole::Admin), Role::Client);
        if send(&admin, DataRequest::Stat { id }, &[], Vec::new()).await.unwrap() != DataReply::Stat(None) {
            holders.push(index);
        }
    }
    holders
}

async fn a_writer_plants_no_replica(role: KeyRole) {
    let (mut keyed, admin) = Keyed::start(1, 3).await;
    admin.mkdir("/lone", 0o777).await.unwrap();
    assert!(keyed.cluster.command(&["policy", "set", "/lone", "--replicas=1"]).status.success());
    let writer = key(role);
    let client = keyed.client(&writer).await;
    let (block, tokens) = write(&keyed, &writer, &client, "/lone/a").await;
    let before = holders(&keyed, block.id).await;
    let other = keyed.cluster.data_indexes().find(|index| !before.contains(index)).unwrap();
    let data = Caller::new(&keyed, other, &writer, Role::Client);
    let put = |id| DataRequest::Put { id, checksum: Checksum::of(CONTENT) };
    let keepers = vec![Keeper { node: NodeId(keyed.cluster.nodes[other].id), position: 0 }];
    let relay = DataRequest::Relay(Box::new(Relay { block, keepers, may_borrow: false }));
    // An unpublished id is open, and opens none before it.
    send(&data, put(BlockId { index: 999, ..block.id }), &tokens, lookalike()).await.unwrap();
    for request in [put(block.id), put(block.id.shard(0)), relay] {
        send(&data, request, &tokens, lookalike()).await.unwrap_err();
    }
    send(&data, DataRequest::PutChunk { block, index: 0, from: None }, &tokens, lookalike()).await.unwrap();
    send(&data, DataRequest::Assemble { block }, &tokens, Vec::new()).await.unwrap_err();
    assert_eq!(holders(&keyed, block.id).await, before);

    // A member that lacks the block confirms a late replica, but takes the bytes from the other members.
    assert!(keyed.cluster.command(&["workers", "pause", "catch_up"]).status.success());
    keyed.cluster.nodes[other].kill();
    let (block, tokens) = write(&keyed, &writer, &client, "/b").await;
    keyed.cluster.nodes[other].start();
    let late = async || send(&data, put(block.id), &tokens, lookalike()).await.map_err(|e| e.to_string());
    assert_eq!(until("the late replica", late).await, DataReply::Stored);
    assert!(holders(&keyed, block.id).await.contains(&other));
    let get = DataRequest::Get { block, offset: 0, len: block.len };
    assert!(data.data(&get, &[]).await.unwrap() == CONTENT);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_plants_no_replica_of_its_published_block() {
    Box::pin(a_writer_plants_no_replica(KeyRole::Client)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of a_client_plants_no_replica_of_its_published_block"]
async fn an_admin_plants_no_replica_of_its_published_block() {
    Box::pin(a_writer_plants_no_replica(KeyRole::Admin)).await;
}
