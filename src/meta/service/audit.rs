//! Carries the origin of a request into the log while an audit runs (decision 0093).
//!
//! Holds: key and address come from the connection, whatever the request states. An order never fails for
//! the sake of the audit, because it may be what brings the majority back.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::{Service, encode};
use crate::namespace::{Op, clients, feed};
use crate::net::{PeerInfo, Proof};
use crate::runtime::{self, Instant};
use crate::types::audit::{AuditStep, DETAIL_LEN_MAX, Origin, Via};
use crate::types::{FilesOrder, InodeId, Level, Need, codec};
use crate::wire::RpcError;
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::order_text::{order_in, with_path};
use crate::wire::recovery::Order;
use crate::wire::sites::SitesRequest;

/// How long an order waits for its place in the audit: about one election.
const NOTE_MAX: Duration = Duration::from_secs(2);

/// The sender and the bytes of an order.
type Sent = (Arc<Origin>, Bytes);

/// The logged orders that were answered with "later". Their senders repeat them, which is no new order.
#[derive(Debug, Default)]
pub(super) struct Postponed(VecDeque<(Sent, Instant)>);

impl Postponed {
    /// More than operators send at once. An order that is forgotten only gets another line.
    const COUNT_MAX: usize = 16;
    /// A sender that is silent for so long has given up.
    const PAUSE_MAX: Duration = Duration::from_secs(5);

    pub(super) fn add(&mut self, sent: Sent, now: Instant) {
        self.0.push_front((sent, now + Self::PAUSE_MAX));
        self.0.truncate(Self::COUNT_MAX);
    }

    fn take(&mut self, sent: &Sent, now: Instant) -> bool {
        let index = self.0.iter().position(|(known, until)| known == sent && now < *until);
        index.and_then(|index| self.0.remove(index)).is_some()
    }
}

const fn is_update(request: &MetaRequest) -> bool {
    matches!(request, MetaRequest::Update(_) | MetaRequest::Change(_))
}

/// The directory whose policy or tier a request sets.
const fn dir_of(request: &MetaRequest) -> Option<InodeId> {
    match request {
        MetaRequest::Order(Order::Files(FilesOrder::Policy { dir, .. }))
        | MetaRequest::Sites(SitesRequest::Exception(FilesOrder::Policy { dir, .. })) => Some(*dir),
        MetaRequest::SetTier(order) => Some(order.dir),
        _ => None,
    }
}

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

impl Service {
    pub(super) fn is_audited(&self) -> Result<bool, RpcError> {
        self.state.read(feed::is_audited).map_err(|e| RpcError::StoreFailed { reason: e.to_string() })
    }

    /// Logs a request if it is a new order. Returns an order that needs no other line if it is postponed.
    pub(super) async fn log_order(
        self: &Arc<Self>,
        caller: &PeerInfo,
        request: &MetaRequest,
        bytes: &Bytes,
        deadline: Instant,
    ) -> Option<Sent> {
        let mut order = order_in(request)?;
        let origin = origin_of(caller, None);
        let sent = (origin.clone(), bytes.clone());
        if self.postponed.lock().take(&sent, runtime::now()) {
            return Some(sent);
        }
        match dir_of(request).map_or(Ok(None), |dir| self.state.read(|view| clients::path_of(view, dir))) {
            Ok(Some(path)) => order = with_path(&order, &path),
            Ok(None) => {}
            Err(error) => logs::warn!(%error, "an order is logged without its path"),
        }
        let key = origin.key.as_ref().map(|(serial, name)| format!("{name} ({serial})"));
        logs::info!(key = key.as_deref(), from = %origin.address, ?order, "order received");
        // `apply` tells of an update, exactly once.
        if !is_update(request)
            && let Err(error) = Box::pin(self.pass_order(origin, order, deadline)).await
        {
            logs::warn!(%error, "the audit log may lack this order");
            return None;
        }
        Some(sent)
    }

    /// Wraps an update with its origin. Returns the bytes to forward in place of `bytes`.
    pub(super) fn attribute(
        &self,
        (caller, via): (&PeerInfo, Option<Via>),
        request: &mut MetaRequest,
        mut bytes: Bytes,
    ) -> Result<Bytes, RpcError> {
        // A follower may not know yet that an audit has begun.
        if is_update(request)
            && (if self.leads() { self.is_audited()? } else { self.level()? >= Level::AUDIT })
        {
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

    #[tokio::test]
    async fn only_the_prompt_repetition_of_a_postponed_order_is_not_new() {
        let sent = |label: &str, order: &'static str| {
            (Arc::new(Origin { label: label.into(), ..Origin::default() }), Bytes::from(order))
        };
        let (mut postponed, now, own) = (Postponed::default(), runtime::now(), sent("a", "policy"));
        postponed.add(own.clone(), now);
        assert!(!postponed.take(&sent("b", "policy"), now));
        assert!(!postponed.take(&sent("a", "drain"), now));
        assert!(!postponed.take(&own, now + Postponed::PAUSE_MAX));
        assert!(postponed.take(&own, now));
        assert!(!postponed.take(&own, now));
    }
}
