//! A removed server does not answer clients as a member would, and its log does not count for reads.

use std::time::Duration;

use bytes::Bytes;
use pohmelfs_base::types::{Cred, Epoch, KeyRole, NodeAddress, NodeId, Query, codec};
use pohmelfs_base::wire::message::{MetaReply, MetaRequest, Reading, kind};
use pohmelfs_base::wire::{Class, Hello, Role, RpcError};
use pohmelfs_transport::net::{Channel, ChannelOptions};

use super::super::keys;

const PATIENCE: Duration = Duration::from_secs(5);

/// All answers that a removed server should not have given.
pub async fn broken(removed: &[(NodeId, NodeAddress)]) -> Vec<String> {
    let questions = [
        MetaRequest::Accepted,
        MetaRequest::Query {
            cred: Cred::root(),
            query: Query::StatFs,
            epoch: Epoch(0),
            reading: Reading::Stale,
        },
        MetaRequest::Query {
            cred: Cred::root(),
            query: Query::StatFs,
            epoch: Epoch(0),
            reading: Reading::Exact,
        },
        MetaRequest::Check,
    ];
    let mut broken = Vec::new();
    for (node, address) in removed {
        let hello = Hello::new(Role::Client, "judge");
        let options =
            ChannelOptions { node: Some(*node), key: keys::of(KeyRole::Admin), ..ChannelOptions::default() };
        let channel = Channel::new(address.clone(), hello, Class::Metadata, options);
        for question in &questions {
            let told = match codec::encode(question) {
                Ok(bytes) => channel.call(kind::META, bytes, Bytes::new(), PATIENCE).await,
                Err(error) => Err(RpcError::Refused { reason: error.to_string() }),
            };
            match told.map(|reply| codec::decode::<MetaReply>(&reply.meta)) {
                // These errors are not answers: the server may just be starting.
                Err(RpcError::NotReady { .. } | RpcError::Unreachable { .. }) => {}
                other => broken.push(format!("{node} was removed and answers {question:?} with {other:?}")),
            }
        }
    }
    broken
}
