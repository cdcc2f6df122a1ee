//! A composed block has the ordered bytes, and only it may borrow from the reserve.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::DataServer;
use crate::runtime::disk::MemoryDisk;
use crate::testing::{Caller, block, config, node};
use crate::types::{BlockRef, Checksum};
use crate::wire::RpcError;
use crate::wire::compose::{Composition, Destination, Piece, Span};
use crate::wire::message::{DataReply, DataRequest};

const LEN: u32 = 1 << 20;

#[tokio::test]
async fn a_full_server_composes_valid_blocks_within_half_of_its_reserve() {
    let disk = Arc::new(MemoryDisk::new());
    disk.set_total(16 << 20);
    let mut config = config(101, Path::new("/"), &["127.0.0.1:1"]);
    config.reserve_bytes = 6 << 20;
    let server = DataServer::start(disk, config, None, None).await.unwrap();
    let caller = Caller::new(&server);
    let (old, bytes) = block(0, LEN as usize);
    for index in 0..16 {
        let stored = caller.put(BlockRef { id: block(index, 1).0.id, ..old }, &bytes).await;
        std::assert_matches!(stored, Ok(_) | Err(RpcError::NoSpace));
    }
    let compose = |index, change: fn(&mut Composition)| {
        let mut order = Composition {
            id: block(index, 1).0.id,
            len: LEN,
            spans: vec![Span {
                block: old,
                range: 1..LEN,
                pieces: vec![Piece { from: 2, len: LEN - 3, to: 3 }],
            }],
            inline: vec![Piece { from: 1, len: 2, to: 0 }],
            destination: Destination { group: old.group, keepers: vec![node(101)], may_borrow: true },
        };
        change(&mut order);
        caller.ask(DataRequest::Compose(order.into()), Bytes::from_static(b"abc"))
    };
    let mistakes: [fn(&mut Composition); 6] = [
        |order| order.len = u32::MAX,
        |order| order.inline[0].len = 3,
        |order| order.spans[0].range.end += 1,
        |order| order.spans[0].pieces[0].from = u32::MAX,
        |order| order.spans[0].pieces[0].to += 1,
        |order| order.destination.keepers.clear(),
    ];
    for mistake in mistakes {
        std::assert_matches!(compose(20, mistake).await, Err(RpcError::Refused { .. }));
    }
    assert_eq!(compose(20, |order| order.destination.may_borrow = false).await, Err(RpcError::NoSpace));
    let half_stored = compose(20, |order| order.destination.keepers.push(node(999))).await;
    std::assert_matches!(half_stored, Err(RpcError::NotReady { .. }));

    let expected = [b"bc\0", &bytes[3..]].concat();
    let new = BlockRef { id: block(20, 1).0.id, checksum: Checksum::of(&expected), ..old };
    let (reply, _) = compose(20, |_| ()).await.unwrap();
    std::assert_matches!(reply, DataReply::Composed(composed) if composed.checksum == new.checksum);
    assert!(caller.get(new, 0, LEN).await.unwrap() == expected);
    let mut borrowed = 1;
    while compose(20 + borrowed, |_| ()).await.is_ok() {
        borrowed += 1;
    }
    assert_eq!(borrowed, 3);
    server.stop().await;
}
