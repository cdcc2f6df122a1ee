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
use crate::types::audit::{AuditOrigin, AuditStep, DETAIL_LEN_MAX, OrderOutcome, Via};
use crate::types::{Need, codec};
use crate::wire::dump::DumpReply;
use crate::wire::members::{MembersOutcome, Refusal};
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::order_text::OrderText;
use crate::wire::recovery::Ordered;
use crate::wire::{Applied, RpcError};

/// How long an order waits for its place in the audit: about one election.
const NOTE_MAX: Duration = Duration::from_secs(2);

/// The sender and the bytes of an order.
type Sent = (Arc<AuditOrigin>, Bytes);

/// The logged orders that were answered with "later". Their senders repeat them, which is no new order.
#[derive(Debug, Default)]
pub(super) struct Postponed(VecDeque<(Sent, Instant)>);

impl Postponed {
    /// More than operators send at once. An order that is forgotten only gets another line.
    const COUNT_MAX: usize = 16;
    /// A sender that is silent for so long has given up.
    const PAUSE_MAX: Duration = Duration::from_secs(5);

    fn add(&mut self, sent: Sent, now: Instant) {
        self.0.push_front((sent, now + Self::PAUSE_MAX));
        self.0.truncate(Self::COUNT_MAX);
    }

    fn take(&mut self, sent: &Sent, now: Instant) -> bool {
        let index = self.0.iter().position(|(known, until)| known == sent && now < *until);
        index.and_then(|index| self.0.remove(index)).is_some()
    }
}

/// An order whose end the audit has yet to learn.
pub(super) struct OpenOrder {
    sent: Sent,
    text: String,
    /// False if the audit may lack the line about its arrival.
    is_noted: bool,
}

/// What an answer says about its order. `None` if the sender has to repeat the order.
fn outcome_of(answer: &Result<MetaReply, RpcError>) -> Option<OrderOutcome> {
    let bounded = |reason: &dyn ToString| {
        let mut text = reason.to_string();
        text.truncate(text.floor_char_boundary(DETAIL_LEN_MAX));
        text
    };
    Some(match answer {
        Ok(MetaReply::Ordered(Ordered::Later)) => return None,
        Ok(MetaReply::Ordered(Ordered::Already) | MetaReply::Members(Ok(MembersOutcome::Already))) => {
            OrderOutcome::Unchanged
        }
        Ok(
            MetaReply::Done
            | MetaReply::Ordered(Ordered::Done)
            | MetaReply::Members(Ok(MembersOutcome::Done))
            | MetaReply::Dump(DumpReply::Begun { .. })
            | MetaReply::Restore(Ok(_))
            | MetaReply::Reserved { .. },
        ) => OrderOutcome::Done,
        Ok(MetaReply::Ordered(Ordered::Refused(why))) => OrderOutcome::Refused(bounded(why)),
        Ok(MetaReply::Members(Err(why @ Refusal::NotTakenOver { .. }))) => {
            OrderOutcome::Unknown(bounded(why))
        }
        Ok(MetaReply::Members(Err(why))) => OrderOutcome::Refused(bounded(why)),
        Ok(MetaReply::Restore(Err(why))) => OrderOutcome::Refused(bounded(why)),
        Ok(MetaReply::Refused(why)) => OrderOutcome::Refused(bounded(why)),
        Ok(MetaReply::Dump(DumpReply::TooMany)) => OrderOutcome::Refused("too many dumps are running".into()),
        Ok(_) => OrderOutcome::Unknown("the answer names no outcome".into()),
        Err(error) if error.applied() == Applied::No => OrderOutcome::Refused(bounded(error)),
        Err(error) => OrderOutcome::Unknown(bounded(error)),
    })
}

const fn is_update(request: &MetaRequest) -> bool {
    matches!(request, MetaRequest::Update(_) | MetaRequest::Change(_))
}

fn origin_of(caller: &PeerInfo, via: Option<Via>) -> Arc<AuditOrigin> {
    let key = if let Proof::Key(key) = &caller.proof { Some((key.serial, key.name.clone())) } else { None };
    let address = caller.remote.ip().to_canonical().to_string();
    Arc::new(AuditOrigin { key, address, label: caller.name.clone(), via })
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
    if stated.weight() > AuditOrigin::LEN_MAX {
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

    /// Logs an order if it is new. Returns it unless it is an update, of which `apply` tells exactly once.
    pub(super) async fn log_order(
        self: &Arc<Self>,
        caller: &PeerInfo,
        order: OrderText,
        request: &MetaRequest,
        bytes: &Bytes,
        deadline: Instant,
    ) -> Option<OpenOrder> {
        let origin = origin_of(caller, None);
        let sent = (origin.clone(), bytes.clone());
        let path = order.dir.map_or(Ok(None), |dir| self.state.read(|view| clients::path_of(view, dir)));
        let path = path.unwrap_or_else(|error| {
            logs::warn!(%error, "an order is logged without its path");
            None
        });
        let order = order.line(path.as_deref());
        if self.postponed.lock().take(&sent, runtime::now()) {
            return Some(OpenOrder { sent, text: order, is_noted: true });
        }
        let key = origin.key.as_ref().map(|(serial, name)| format!("{name} ({serial})"));
        logs::info!(key = key.as_deref(), from = %origin.address, ?order, "order received");
        if is_update(request) {
            return None;
        }
        let noted = Box::pin(self.pass_note(MetaRequest::NoteOrder(origin, order.clone()), deadline)).await;
        if let Err(error) = &noted {
            logs::warn!(%error, "the audit log may lack this order");
        }
        Some(OpenOrder { sent, text: order, is_noted: noted.is_ok() })
    }

    /// Logs how an order has ended.
    pub(super) async fn log_outcome(
        self: &Arc<Self>,
        order: OpenOrder,
        answer: &Result<MetaReply, RpcError>,
        deadline: Instant,
    ) {
        let Some(outcome) = outcome_of(answer) else {
            if order.is_noted {
                self.postponed.lock().add(order.sent, runtime::now());
            }
            return;
        };
        logs::info!(order = ?order.text, outcome = outcome.word(), reason = outcome.reason(), "order ended");
        let note = MetaRequest::NoteOutcome(order.sent.0, order.text, outcome);
        if let Err(error) = Box::pin(self.pass_note(note, deadline)).await {
            logs::warn!(%error, "the audit log may lack the outcome of this order");
        }
    }

    /// Wraps an update with its origin. Returns the bytes to forward in place of `bytes`.
    pub(super) fn attribute(
        &self,
        (caller, via): (&PeerInfo, Option<Via>),
        request: &mut MetaRequest,
        mut bytes: Bytes,
    ) -> Result<Bytes, RpcError> {
        // A follower may not know yet that an audit has begun.
        if is_update(request) && (!self.leads() || self.is_audited()?) {
            *request = MetaRequest::Attributed(origin_of(caller, via), bytes);
            bytes = encode(&*request)?.into();
        } else if matches!(request, MetaRequest::Attributed(..)) {
            return Err(RpcError::Refused { reason: "an update has only one origin".into() });
        }
        Ok(bytes)
    }

    async fn pass_note(self: &Arc<Self>, request: MetaRequest, deadline: Instant) -> Result<(), RpcError> {
        if !self.is_audited()? {
            return Ok(());
        }
        let until = runtime::now() + NOTE_MAX.min(deadline.saturating_duration_since(runtime::now()) / 2);
        let passing = Box::pin(self.through_leader(encode(&request)?.into(), request, until));
        runtime::timeout_at(until, passing).await.map_err(|_| RpcError::NoLeader)?.map(drop)
    }

    pub(super) async fn note_order(
        &self,
        origin: Arc<AuditOrigin>,
        order: String,
        outcome: Option<OrderOutcome>,
    ) -> Result<MetaReply, RpcError> {
        let reason_len = outcome.as_ref().and_then(OrderOutcome::reason).map_or(0, str::len);
        if origin.weight() > AuditOrigin::LEN_MAX || order.len().max(reason_len) > DETAIL_LEN_MAX {
            return Err(RpcError::Refused { reason: "the note of the order is too long".into() });
        }
        let step = match outcome {
            Some(outcome) => AuditStep::OrderEnded(origin, order, outcome),
            None => AuditStep::Order(origin, order),
        };
        self.proposer.commit(Op::Audit(step)).await.map(|()| MetaReply::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_order_counts_as_refused_only_if_it_cannot_have_taken_effect() {
        let word = |answer| outcome_of(&answer).map(|outcome| outcome.word());
        assert_eq!(word(Err(RpcError::NoLeader)), Some("refused"));
        assert_eq!(word(Err(RpcError::LeaderLost)), Some("unknown"));
        assert_eq!(word(Ok(MetaReply::Members(Err(Refusal::TooMany)))), Some("refused"));
        assert_eq!(word(Ok(MetaReply::Ordered(Ordered::Already))), Some("unchanged"));
        assert_eq!(word(Ok(MetaReply::Ordered(Ordered::Later))), None);
    }

    #[tokio::test]
    async fn only_the_prompt_repetition_of_a_postponed_order_is_not_new() {
        let sent = |label: &str, order: &'static str| {
            (Arc::new(AuditOrigin { label: label.into(), ..AuditOrigin::default() }), Bytes::from(order))
        };
        let mut postponed = Postponed::default();
        let now = runtime::now();
        let own = sent("a", "policy");
        postponed.add(own.clone(), now);
        assert!(!postponed.take(&sent("b", "policy"), now));
        assert!(!postponed.take(&sent("a", "drain"), now));
        assert!(!postponed.take(&own, now + Postponed::PAUSE_MAX));
        assert!(postponed.take(&own, now));
        assert!(!postponed.take(&own, now));
    }
}
