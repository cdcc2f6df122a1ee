//! Tells clients the limits of keys, and passes requests about limits on.
//!
//! Holds: a caller learns its limits from replies that it asks for anyway, so a key without a limit costs no
//! request. Not here: the token buckets (`rights/limits`).

use super::{Service, encode};
use crate::namespace::key_limits;
use crate::net::{PeerInfo, Proof, Reply};
use crate::runtime::Instant;
use crate::types::limits::{KeyLimit, LimitedKey};
use crate::types::{KeyRole, KeySerial, Update};
use crate::wire::RpcError;
use crate::wire::limits::LimitsRequest;
use crate::wire::message::{MetaReply, MetaRequest, UpdateRequest};

/// The key whose limit goes with the reply to `request`. A client learns it when it opens a session, and with
/// each keep-alive.
pub(super) fn key_to_tell(caller: &PeerInfo, request: &MetaRequest) -> Option<KeySerial> {
    let tells = matches!(
        request,
        MetaRequest::KeepAlive(_)
            | MetaRequest::Renew(_)
            | MetaRequest::Update(UpdateRequest { update: Update::OpenSession(_), .. })
    );
    match &caller.proof {
        Proof::Key(key) if tells && key.role != KeyRole::Server => Some(key.serial),
        _ => None,
    }
}

impl Service {
    /// Wraps a reply in a [`MetaReply::Limited`], if there is a limit to tell.
    pub(super) fn tell_limits(&self, key: KeySerial, frame: &mut Reply) -> Result<(), RpcError> {
        let limits = self.read(|view, _| key_limits::of(view, &LimitedKey::Key(key))).map(Vec::from_iter);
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
