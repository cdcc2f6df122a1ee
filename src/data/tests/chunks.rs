//! Chunks become a block only if they are all there and right, and their memory is bounded.

use bytes::Bytes;

use crate::DataServer;
use crate::testing::{Caller, block, config, node};
use crate::types::{BLOCK_LEN_MAX, BlockRef};
use crate::wire::RpcError;
use crate::wire::message::{DataReply, DataRequest};

#[tokio::test]
async fn only_complete_and_intact_chunks_become_a_block_and_few_wait_in_memory() {
    let place = tempfile::tempdir().unwrap();
    let mut config = config(101, place.path(), &["127.0.0.1:1"]);
    config.limits.in_flight = 4;
    let server = DataServer::start_plain(config).await.unwrap();
    let caller = Caller::new(&server);
    let put = |block, index, bytes: &Bytes| {
        caller.ask(DataRequest::PutChunk { block, index, from: None }, bytes.clone())
    };
    let ask = |request| caller.ask(request, Bytes::new());
    let (one, data) = block(1, 300_000);
    let front = data.slice(..256 << 10);
    let back = data.slice(256 << 10..);
    let assemble = || ask(DataRequest::Assemble { block: one });

    put(one, 1, &back).await.unwrap();
    let long = BlockRef { len: u32::MAX, ..block(9, 1).0 };
    let other = block(1, 300_001).0;
    for (block, index) in [(one, 1), (one, 2), (one, u32::MAX), (long, 0), (other, 0)] {
        std::assert_matches!(
            put(block, index, &front).await,
            Err(RpcError::Refused { .. }),
            "{block:?} {index}"
        );
    }
    for block in [one, long, BlockRef { len: 0, ..long }] {
        ask(DataRequest::Assemble { block }).await.unwrap_err();
    }
    ask(DataRequest::PutChunk { block: one, index: 0, from: Some(node(999)) }).await.unwrap_err();
    put(one, 0, &vec![0; front.len()].into()).await.unwrap();
    std::assert_matches!(assemble().await, Err(RpcError::BadFrame { .. }));
    assert_eq!(caller.get(one, 0, 1).await, Err(RpcError::BlockNotFound { block: one.id }));
    put(one, 0, &front).await.unwrap();
    assert_eq!(assemble().await.unwrap().0, DataReply::Stored);
    assert_eq!(caller.get(one, 0, one.len).await.unwrap(), data);

    // The stored block makes room for others, and its chunks come from the disk.
    for (index, fits) in [(2, true), (3, true), (4, false)] {
        let full = BlockRef { len: BLOCK_LEN_MAX, ..block(index, 1).0 };
        assert_eq!(put(full, 0, &front).await.err().map(|error| error.is_busy()), (!fits).then_some(true));
    }
    assert_eq!(ask(DataRequest::GetChunk { block: one, index: 1 }).await.unwrap().1, back);
    server.stop().await;
}
