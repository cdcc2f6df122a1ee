//! An imitation of a data server, with whole blocks in memory, and a slow network in front of it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::fault::{Fault, reply};
use crate::net::{Handler, PeerInfo, Reply, Request};
use crate::runtime;
use crate::types::{BlockId, Checksum, codec};
use crate::wire::RpcError;
use crate::wire::message::{DataReply, DataRequest, ReplicaState};

/// The blocks of a data server.
pub type Blocks = Arc<Mutex<BTreeMap<BlockId, Bytes>>>;

pub(super) struct DataHandler {
    pub blocks: Blocks,
    pub fault: Arc<Mutex<Fault>>,
}

impl Handler for DataHandler {
    async fn handle(&self, _: &PeerInfo, request: Request) -> Result<Reply, RpcError> {
        if let Ok(DataRequest::PutChunk { .. } | DataRequest::Compose(_)) = codec::decode(&request.meta) {
            return Err(RpcError::Refused { reason: "the imitation takes only whole blocks".into() });
        }
        let fault = *self.fault.lock();
        match fault {
            Fault::Silent => std::future::pending::<()>().await,
            Fault::Refuses => return Err(RpcError::StoreFailed { reason: "as asked".into() }),
            Fault::Full if !request.payload.is_empty() => return Err(RpcError::NoSpace),
            Fault::Late(ms) => runtime::sleep(Duration::from_millis(ms)).await,
            _ => {}
        }
        match codec::decode(&request.meta).unwrap() {
            DataRequest::Put { id, checksum } => {
                assert_eq!(Checksum::of(&request.payload), checksum);
                let bytes = Bytes::copy_from_slice(&request.payload);
                let old = self.blocks.lock().insert(id, bytes.clone());
                assert!(old.is_none_or(|old| old == bytes), "block id {id} was used for two blocks");
                Ok(reply(&DataReply::Stored, Bytes::new()))
            }
            DataRequest::Get { block, offset, len } => {
                let found = self.blocks.lock().get(&block.id).cloned();
                let Some(bytes) = found else {
                    return Err(RpcError::BlockNotFound { block: block.id });
                };
                if fault == Fault::Loses {
                    return Err(RpcError::BlockNotFound { block: block.id });
                }
                let mut part = bytes.slice(offset as usize..(offset + len) as usize).to_vec();
                if fault == Fault::Corrupts {
                    part[0] ^= 1;
                }
                Ok(reply(&DataReply::Bytes, part.into()))
            }
            DataRequest::Verify { blocks, .. } => {
                let mine = self.blocks.lock();
                let state = |b: &crate::types::BlockRef| match mine.get(&b.id) {
                    Some(_) if fault == Fault::Loses => ReplicaState::Missing,
                    Some(bytes) if Checksum::of(bytes) == b.checksum && fault != Fault::Corrupts => {
                        ReplicaState::Good
                    }
                    Some(_) => ReplicaState::Corrupt,
                    None => ReplicaState::Missing,
                };
                Ok(reply(&DataReply::Verified(blocks.iter().map(state).collect()), Bytes::new()))
            }
            DataRequest::Relay(_)
            | DataRequest::Ping
            | DataRequest::Import { .. }
            | DataRequest::RebuildShard { .. } => {
                Err(RpcError::Refused { reason: "the imitation knows no sites".into() })
            }
            other => panic!("the imitation does not answer {other:?}"),
        }
    }
}

/// Forwards bytes between two connections. Bytes from `far` to `near` are slowed down to 1 KiB per `pause`.
/// Bytes in the other direction pass without a delay.
pub(super) async fn carry(near: TcpStream, far: TcpStream, pause: Duration) {
    let (mut from_near, mut to_near) = near.into_split();
    let (mut from_far, mut to_far) = far.into_split();
    let back = async {
        let mut piece = [0; 1024];
        while let Ok(len @ 1..) = from_far.read(&mut piece).await {
            runtime::sleep(pause).await;
            if to_near.write_all(&piece[..len]).await.is_err() {
                break;
            }
        }
    };
    tokio::select! {
        // When one side has closed, the other one is closed too.
        _ = tokio::io::copy(&mut from_near, &mut to_far) => {}
        () = back => {}
    }
}
