//! Tells clients and data servers the limits of keys, and passes requests about limits on.
//!
//! Holds: a caller learns its limits from replies that it asks for anyway, so a key without a limit costs no
//! request. Not here: the token buckets (`rights/limits`).

use std::sync::Arc;

use futures::future::BoxFuture;

use super::{Entrance, Service, encode};
use crate::namespace::key_limits;
use crate::net::{LeaderLink, PeerInfo, Proof, Reply};
use crate::runtime::Instant;
use crate::types::limits::{KeyLimit, LimitedKey};
use crate::types::{KeyRole, KeySerial, Update};
use crate::wire::RpcError;
use crate::wire::limits::LimitsRequest;
use crate::wire::message::{MetaReply, MetaRequest, UpdateRequest};
use crate::wire::rights::RightsRequest;

/// The limits that go with a reply.
#[derive(Clone, Copy)]
pub(super) enum LimitNews {
    /// A client learns that of its key when it opens a session, and with each keep-alive.
    Own(KeySerial),
    /// A data server learns those of all keys together with the revoked keys.
    AllKeys,
}

impl LimitNews {
    pub(super) fn of(caller: &PeerInfo, request: &MetaRequest) -> Option<Self> {
        match request {
            MetaRequest::Rights(RightsRequest::Signing) => Some(Self::AllKeys),
            MetaRequest::KeepAlive(_)
            | MetaRequest::Renew(_)
            | MetaRequest::Update(UpdateRequest { update: Update::OpenSession(_), .. }) => {
                match &caller.proof {
                    Proof::Key(key) if key.role != KeyRole::Server => Some(Self::Own(key.serial)),
                    _ => None,
                }
            }
            _ => None,
        }
    }
}

impl Service {
    /// Wraps a reply in a [`MetaReply::Limited`], if there is a limit to tell.
    pub(super) fn tell_limits(&self, news: LimitNews, frame: &mut Reply) -> Result<(), RpcError> {
        let limits = match news {
            LimitNews::Own(serial) => {
                self.read(|view, _| key_limits::of(view, &LimitedKey::Key(serial))).map(Vec::from_iter)
            }
            LimitNews::AllKeys => self.trustee.key_limits(),
        };
        // The request is done, so a failed read is no error here. The next reply names the limits.
        let limits: Vec<KeyLimit> = limits.unwrap_or_else(|error| {
            logs::debug!(%error, "cannot read the limits of keys");
            Vec::new()
        });
        if !limits.is_empty() {
            let reply = std::mem::take(&mut frame.meta);
            frame.meta = encode(&MetaReply::Limited { limits, reply })?.into();
        }
        Ok(())
    }

    pub(super) async fn list_limits(&self, deadline: Instant) -> Result<MetaReply, RpcError> {
        self.linearize(deadline).await?;
        self.read(|view, _| key_limits::all(view)).map(MetaReply::Limits)
    }

    pub(super) async fn lead_limits(&self, request: LimitsRequest) -> Result<MetaReply, RpcError> {
        match request {
            LimitsRequest::Set(limit) => {
                let own = self.peers.key().map(|key| key.info().serial);
                self.limiter.set(limit, own).await.map(MetaReply::Ordered)
            }
            LimitsRequest::Draw(draw) => self.limiter.draw(&draw).map(MetaReply::Drawn),
            LimitsRequest::List => {
                Err(RpcError::Refused { reason: "the list of limits is not for the leader".into() })
            }
        }
    }
}

impl LeaderLink for Entrance {
    fn ask_leader(
        &self,
        request: MetaRequest,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<MetaReply, String>> {
        let service: &Arc<Service> = &self.0;
        Box::pin(async move {
            let bytes = encode(&request).map_err(|error| error.to_string())?;
            let answer = service.through_leader(bytes.into(), request, deadline).await;
            answer.map_err(|error| error.to_string())
        })
    }
}
