//! Leads a client's request past the guard: before it is answered or forwarded, and again with its answer.
//!
//! Not here: what a key may do (`rights/guard`).

use std::sync::Arc;

use bytes::Bytes;

use super::limits::key_to_tell;
use super::{Service, audit, encode, feed};
use crate::admission;
use crate::coherence::tenants::Bound;
use crate::net::{PeerInfo, Proof, Reply};
use crate::rights::guard::{Admitted, AnswerPass};
use crate::runtime::Instant;
use crate::types::{KeyUsers, Level, Token, codec};
use crate::wire::RpcError;
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::request_properties::{Answerer, RequestRow};
use crate::wire::rights::detach;

impl Service {
    pub(super) async fn meta(
        self: &Arc<Self>,
        caller: &PeerInfo,
        mut bytes: Bytes,
        deadline: Instant,
    ) -> Result<Reply, RpcError> {
        let (mut request, tokens) = detach(&bytes)?;
        let via = audit::take_via(caller, &mut request, &mut bytes)?;
        if request != MetaRequest::Status {
            admission::admit(caller.cluster, &self.reader, &self.consensus, &self.peer_health)?;
            self.admit_by_place(caller, &request)?;
        }
        let (bytes, pass) = match self.guard.admit(&caller.proof, &mut request, &tokens, deadline).await? {
            Admitted::AsItIs if tokens.is_empty() => (bytes, None),
            Admitted::AsItIs | Admitted::Changed => (self.for_leader(caller, &request)?, None),
            Admitted::Confined(pass) => (self.for_leader(caller, &request)?, Some(pass)),
            Admitted::Answered(reply, tokens) => return with_tokens(&reply, &tokens),
        };
        self.admit_by_migration(caller.role, &request, deadline).await?;
        let RequestRow { level, answerer, audit, .. } = request.describe();
        if level > Level::SERVED {
            // Check this before the request is forwarded: the leader's program may not know it.
            self.membership.allow(level, deadline).await?;
        }
        let order = match audit {
            Some(order) => Box::pin(self.log_order(caller, order, &request, &bytes, deadline)).await,
            None => None,
        };
        let told_key = key_to_tell(caller, &request);
        let bytes = self.attribute((caller, via), &mut request, bytes)?;
        let answer = match answerer {
            Answerer::Any => self.answer(caller, request, deadline).await,
            Answerer::Leader => self.through_leader(bytes, request, deadline).await,
        };
        if let Some(order) = order {
            Box::pin(self.log_outcome(order, &answer, deadline)).await;
        }
        let (reply, unclosed) = feed::unwrapped(answer?)?;
        let mut frame = self.signed(pass, reply, deadline).await?;
        if let Some(files) = unclosed {
            frame.meta = encode(&MetaReply::Unclosed { files, reply: frame.meta })?.into();
        }
        if let Some(key) = told_key {
            self.tell_limits(key, &mut frame)?;
        }
        Ok(frame)
    }

    /// The frame of an answer; for a confined key, as the guard lets it pass.
    pub(super) async fn signed(
        &self,
        pass: Option<Box<AnswerPass>>,
        reply: MetaReply,
        deadline: Instant,
    ) -> Result<Reply, RpcError> {
        let Some(pass) = pass else { return with_tokens(&reply, &[]) };
        let (reply, tokens) = Box::pin(self.guard.sign(&pass, reply, deadline)).await?;
        with_tokens(&reply, &tokens)
    }

    /// Encodes a request as it is forwarded. The leader must know the bounds of a tenant, so they follow.
    fn for_leader(&self, caller: &PeerInfo, request: &MetaRequest) -> Result<Bytes, RpcError> {
        if let Proof::Key(key) = &caller.proof
            && key.is_confined()
        {
            let path = key.path.as_deref().unwrap_or("/");
            self.coherence.tenants.note(Bound { path: path.into(), users: key.users }, request)?;
            return Ok(encode(&(request, path, key.users))?.into());
        }
        Ok(encode(request)?.into())
    }

    /// Decodes a request that another server has forwarded.
    pub(super) fn forwarded(&self, bytes: &[u8]) -> Result<MetaRequest, RpcError> {
        codec::decode(bytes).or_else(|error| {
            // A sender may leave out the users if the key allows all.
            let (request, path, users) = codec::decode(bytes)
                .map(|(request, path)| (request, path, KeyUsers::Any))
                .or_else(|_| codec::decode(bytes))
                .map_err(|_| RpcError::Refused { reason: error.to_string() })?;
            self.coherence.tenants.note(Bound { path, users }, &request).map(|()| request)
        })
    }
}

fn with_tokens(reply: &MetaReply, tokens: &[Token]) -> Result<Reply, RpcError> {
    let payload = if tokens.is_empty() { Bytes::new() } else { encode(&tokens)?.into() };
    Ok(Reply { meta: encode(reply)?.into(), payload, ..Reply::default() })
}
