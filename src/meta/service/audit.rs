//! Carries the origin of a request into the log while an audit runs (decision 0093).
//!
//! Holds: key and address come from the connection, whatever the request states. An order never fails for
//! the sake of the audit, because it may be what brings the majority back.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::{Service, encode};
use crate::namespace::{Op, feed};
use crate::net::{PeerInfo, Proof};
use crate::runtime::{self, Instant};
use crate::types::audit::{AuditStep, DETAIL_LEN_MAX, Origin, Via, detail};
use crate::types::{Level, Need, RestoreStep, Update, codec};
use crate::wire::RpcError;
use crate::wire::dump::DumpRequest;
use crate::wire::message::{ChangeRequest, MetaReply, MetaRequest};

/// How long an order waits for its place in the audit: about one election.
const NOTE_MAX: Duration = Duration::from_secs(2);

fn origin_of(caller: &PeerInfo, via: Option<Via>) -> Arc<Origin> {
    let key = if let Proof::Key(key) = &caller.proof { Some((key.serial, key.name.clone())) } else { None };
    let address = caller.remote.ip().to_canonical().to_string();
    Arc::new(Origin { key, address, label: caller.name.clone(), via })
}

/// Takes a gateway's request out of its [`MetaRequest::Attributed`], if it is in one.
pub(super) fn take_via(
    caller: &PeerInfo,
    request: &mut MetaRequest,
    bytes: &mut Bytes,
) -> Result<Option<Via>, RpcError> {
    let MetaRequest::Attributed(stated, inner) = &*request else { return Ok(None) };
    if let Proof::Key(key) = &caller.proof {
        Need::of_meta(request).check(key)?;
    }
    if stated.weight() > Origin::LEN_MAX {
        return Err(RpcError::Refused { reason: "the origin of the update is too long".into() });
    }
    let via = stated.via.clone();
    *bytes = inner.clone();
    *request = codec::decode(bytes).map_err(|e| RpcError::Refused { reason: e.to_string() })?;
    Ok(via)
}

/// Describes a request if it is an operator's order. Questions are none, nor are the later steps of an order.
fn order_in(request: &MetaRequest) -> Option<String> {
    match request {
        _ if !matches!(Need::of_meta(request), Need::Admin) => None,
        MetaRequest::Update(sent) | MetaRequest::Change(ChangeRequest { update: sent, .. }) => {
            (!matches!(sent.update, Update::Feed(_))).then(|| detail(&sent.update))
        }
        MetaRequest::Query { .. }
        | MetaRequest::Audit(_)
        | MetaRequest::Attributed(..)
        | MetaRequest::Check
        | MetaRequest::Progress
        | MetaRequest::Probe(_)
        | MetaRequest::Blocks { .. }
        | MetaRequest::Fates { .. }
        | MetaRequest::Backup(_)
        | MetaRequest::Dump(DumpRequest::Block { .. } | DumpRequest::End { .. })
        | MetaRequest::Restore(RestoreStep::Part { .. }) => None,
        order => Some(detail(order)),
    }
}

impl Service {
    pub(super) fn is_audited(&self) -> Result<bool, RpcError> {
        self.state.read(feed::is_audited).map_err(|e| RpcError::StoreFailed { reason: e.to_string() })
    }

    /// Logs an order, and wraps an update with its origin. Returns the bytes to forward in place of `bytes`.
    pub(super) async fn attribute(
        self: &Arc<Self>,
        (caller, via): (&PeerInfo, Option<Via>),
        request: &mut MetaRequest,
        mut bytes: Bytes,
        deadline: Instant,
    ) -> Result<Bytes, RpcError> {
        let is_update = matches!(request, MetaRequest::Update(_) | MetaRequest::Change(_));
        if let Some(order) = order_in(request) {
            let origin = origin_of(caller, None);
            let key = origin.key.as_ref().map(|(serial, name)| format!("{name} ({serial})"));
            logs::info!(key = key.as_deref(), from = %origin.address, ?order, "order received");
            // `apply` tells of an update, exactly once.
            if !is_update && let Err(error) = Box::pin(self.pass_order(origin, order, deadline)).await {
                logs::warn!(%error, "the audit log may lack this order");
            }
        }
        // A follower may not know yet that an audit has begun.
        if is_update && (if self.leads() { self.is_audited()? } else { self.level()? >= Level::AUDIT }) {
            *request = MetaRequest::Attributed(origin_of(caller, via), bytes);
            bytes = encode(&*request)?.into();
        } else if matches!(request, MetaRequest::Attributed(..)) {
            return Err(RpcError::Refused { reason: "an update has only one origin".into() });
        }
        Ok(bytes)
    }

    async fn pass_order(
        self: &Arc<Self>,
        origin: Arc<Origin>,
        order: String,
        deadline: Instant,
    ) -> Result<(), RpcError> {
        if !self.is_audited()? {
            return Ok(());
        }
        let until = runtime::now() + NOTE_MAX.min(deadline.saturating_duration_since(runtime::now()) / 2);
        let request = MetaRequest::NoteOrder(origin, order);
        let passing = Box::pin(self.through_leader(encode(&request)?.into(), request, until));
        runtime::timeout_at(until, passing).await.map_err(|_| RpcError::NoLeader)?.map(drop)
    }

    pub(super) async fn note_order(&self, origin: Arc<Origin>, order: String) -> Result<MetaReply, RpcError> {
        if origin.weight() > Origin::LEN_MAX || order.len() > DETAIL_LEN_MAX {
            return Err(RpcError::Refused { reason: "the note of the order is too long".into() });
        }
        self.proposer.commit(Op::Audit(AuditStep::Order(origin, order))).await.map(|()| MetaReply::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::KeySerial;
    use crate::wire::rights::RightsRequest;

    #[test]
    fn orders_are_logged_and_questions_are_not() {
        let revoke = MetaRequest::Rights(RightsRequest::Revoke(KeySerial(7)));
        for order in [revoke, MetaRequest::Dump(DumpRequest::Begin)] {
            assert_eq!(order_in(&order), Some(format!("{order:?}")));
        }
        let block = MetaRequest::Dump(DumpRequest::Block { dump: 1, number: 2 });
        for other in [block, MetaRequest::Status, MetaRequest::Progress] {
            assert_eq!(order_in(&other), None);
        }
    }
}
