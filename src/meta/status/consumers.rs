//! Makes the report on the busiest consumers. Only the leader has the figures, so other servers ask it.

use std::time::Duration;

use super::Observed;
use super::lookup::unavailable;
use super::reports::json;
use crate::leader::Leader;
use crate::runtime;
use crate::types::codec;
use crate::wire::message::MetaRequest;
use crate::wire::status::consumers::Consumers;
use crate::wire::status::{StatusError, report_in};
use crate::wire::{PageTopic, RpcError};

/// Longest wait for the leader.
const PATIENCE: Duration = Duration::from_secs(3);
/// Most rows of the report: as many as a server lists clients.
const ROWS_MAX: usize = 100;

pub(super) async fn report(parts: &Observed) -> Result<String, StatusError> {
    let own = parts.leader.borrow().clone();
    if let Some(leader) = own {
        return of_leader(&leader);
    }
    let leader = parts.consensus.leader().filter(|leader| leader.node != parts.node);
    let node = leader.ok_or_else(|| unavailable(RpcError::NoLeader))?.node;
    let broken = |error: codec::CodecError| unavailable(RpcError::Internal { reason: error.to_string() });
    let request = codec::encode(&MetaRequest::Page(PageTopic::Consumers)).map_err(broken)?;
    let reply = parts.peers.forward(node, request.into(), PATIENCE, false).await;
    let reply = reply.map_err(|error| StatusError::no_report(&error))?;
    report_in(codec::decode(&reply).map_err(broken)?)
}

pub(crate) fn of_leader(leader: &Leader) -> Result<String, StatusError> {
    let rows = leader.consumers.lock().rows(runtime::now());
    json(&Consumers::busiest(rows, ROWS_MAX))
}
