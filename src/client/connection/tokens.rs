//! The tokens that metadata servers gave this client, and which of them go with a request.
//!
//! `metadata/retry` and `blocks/data_servers` call this module for every request. Holds: tokens are kept and
//! sent only if the key has the role of a client; their number is bounded. Not here: asking for tokens
//! (`connection`).

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::namespace;
use crate::types::{
    BlockRef, Cred, ExtentSource, InodeId, KeyInfo, KeyRole, KeyUsers, QueryReply, Scope, SessionId, Token,
    Update, codec,
};
use crate::wire::RpcError;
use crate::wire::message::{ChangeRequest, DataRequest, MetaRequest};
use crate::wire::needs::{Need, uses_of};
use crate::wire::rights::{Denial, RightsRequest, attach};

/// Maximum number of tokens of files and blocks that are kept: about 30 MB. Beyond that the older half is
/// dropped, except for the tokens of open files. The next lookup or read fetches a dropped token again.
const KEPT_MAX: usize = 131_072;
/// Maximum number of sessions whose tokens are kept. One is not enough: an open file may still read
/// unpublished blocks of an earlier session.
const SESSIONS_MAX: usize = 4;

/// The tokens of one client.
#[derive(Debug, Default)]
pub(crate) struct Tokens {
    /// The client's key, if its role needs tokens.
    key: Option<Arc<KeyInfo>>,
    kept: Mutex<TokenCache>,
    /// Locked during a renewal.
    pub(crate) renewal: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct TokenCache {
    /// Tokens of files and blocks, each with a sequence number that tells the order of arrival.
    told: BTreeMap<Scope, (Token, usize)>,
    arrivals: usize,
    /// The tokens up to this arrival may have ended unnoticed: a server has refused one.
    doubted: usize,
    /// The ids of the files that a holder is going to make. No lookup could fetch their tokens again.
    reserved: Range<u64>,
    /// The token of each session. `None` means that the cluster gives no tokens.
    sessions: BTreeMap<SessionId, Option<Token>>,
    /// The highest generation among the tokens received so far. A token's generation tells which signing key
    /// signed it.
    generation: u64,
    /// The tokens that go with the next renewal.
    renewing: Vec<Token>,
}

impl TokenCache {
    /// The newest token that an answer has brought for a range of a block.
    fn of_bytes(&self, block: &BlockRef, offset: u32, len: u32) -> Option<Token> {
        let edge = |from, to| Scope::Bytes { block: block.id, group: block.group, from, to };
        let told = self.told.range(edge(0, 0)..=edge(offset, u32::MAX)).map(|(_, told)| told);
        let fitting = told.filter(|(token, _)| token.scope.lets_read(block, offset, len));
        fitting.max_by_key(|(token, arrival)| (token.generation, *arrival)).map(|(token, _)| *token)
    }

    fn of_session(&self, session: SessionId) -> Option<Token> {
        self.sessions.get(&session).copied().flatten()
    }

    /// True if the token of a session is current, so that it opens all blocks of that session.
    fn opens(&self, session: SessionId) -> bool {
        self.of_session(session).is_some_and(|token| token.generation == self.generation)
    }

    /// True if a token for `scope` is here, and will stay for a while.
    fn hold(&mut self, scope: Scope) -> bool {
        let (first, last, age_max) = match scope {
            Scope::Bytes { block, .. } if self.opens(block.session) => return true,
            // These tokens are not renewed, so one that will end next does not count.
            Scope::Bytes { block, group, from, .. } => {
                let edge = |from, to| Scope::Bytes { block, group, from, to };
                (edge(0, 0), edge(from, u32::MAX), 0)
            }
            Scope::File(_) | Scope::Session(_) => (scope, scope, 1),
        };
        let end = |scope| if let Scope::Bytes { to, .. } = scope { to } else { 0 };
        let found = self.told.range_mut(first..=last).map(|(_, told)| told).rfind(|(token, arrival)| {
            end(token.scope) >= end(scope)
                && *arrival > self.doubted
                && self.generation - token.generation <= age_max
        });
        let Some((_, arrival)) = found else { return false };
        if self.arrivals - *arrival > KEPT_MAX / 4 {
            self.arrivals += 1;
            *arrival = self.arrivals;
        }
        true
    }

    /// The tokens for what a request takes from other sessions: the delegation of an ended one, or each
    /// extent that it publishes from their blocks, as a clone does.
    fn of_shared(&self, request: &MetaRequest) -> Vec<Token> {
        let (MetaRequest::Update(request) | MetaRequest::Change(ChangeRequest { update: request, .. })) =
            request
        else {
            return Vec::new();
        };
        if let Update::Resend(resend) = &request.update {
            return Vec::from_iter(self.of_session(resend.session));
        }
        let extents = request.update.describe().payload.extents().iter();
        let tokens = extents.filter_map(|extent| match &extent.source {
            ExtentSource::Block { block, block_offset } if block.id.session != request.session => {
                self.of_bytes(block, *block_offset, u32::try_from(extent.len).ok()?)
            }
            _ => None,
        });
        tokens.collect()
    }
}

impl Tokens {
    pub(crate) fn new(key: Option<Arc<KeyInfo>>) -> Self {
        Self { key: key.filter(|key| key.role == KeyRole::Client), ..Self::default() }
    }

    /// True if the key is bound to a directory or to users.
    pub(crate) fn is_confined(&self) -> bool {
        self.key.as_deref().is_some_and(KeyInfo::is_confined)
    }

    /// True if the key is bound to users.
    pub(crate) fn maps_users(&self) -> bool {
        self.key.as_deref().is_some_and(|key| key.users != KeyUsers::Any)
    }

    /// The credentials that a server would use for `cred`. All that the client decides by itself needs them.
    pub(crate) fn mapped<'c>(&self, cred: &'c Cred) -> Cow<'c, Cred> {
        let key = if self.maps_users() { self.key.as_deref() } else { None };
        key.map_or(Cow::Borrowed(cred), |key| Cow::Owned(key.users.map(cred)))
    }

    /// The credentials for the client's own calls on behalf of `caller`: root's, if the key allows that.
    pub(crate) fn root_or(&self, caller: &Cred) -> Cred {
        if self.maps_users() { caller.clone() } else { Cred::root() }
    }

    /// True if the client has the tokens that a server would send with this answer.
    pub(crate) fn back(&self, reply: &QueryReply) -> bool {
        !self.is_confined() || {
            let mut kept = self.kept.lock();
            namespace::told_by_answer(reply).into_iter().all(|scope| kept.hold(scope))
        }
    }

    /// The range around `wanted` that one request may read. `None` if no token covers `wanted`.
    pub(crate) fn readable(&self, block: &BlockRef, wanted: &Range<u32>) -> Option<Range<u32>> {
        let kept = self.is_confined().then(|| self.kept.lock());
        let Some(kept) = kept.filter(|kept| !kept.opens(block.id.session)) else { return Some(0..u32::MAX) };
        let scope = kept.of_bytes(block, wanted.start, wanted.end - wanted.start)?.scope;
        if let Scope::Bytes { from, to, .. } = scope { Some(from..to) } else { None }
    }

    /// Notes the ids that the client's delegation has reserved.
    pub(crate) fn reserve(&self, ids: Range<u64>) {
        self.kept.lock().reserved = ids;
    }

    /// Notes that a metadata server has refused a query about an inode.
    pub(crate) fn denied(&self, inode: InodeId) {
        let kept = &mut *self.kept.lock();
        if kept.told.get(&Scope::File(inode)).is_some_and(|(_, arrival)| *arrival > kept.doubted) {
            kept.doubted = kept.arrivals;
        }
    }

    /// The directory to which the key is bound.
    pub(crate) fn path(&self) -> Option<&str> {
        self.key.as_ref()?.path.as_deref()
    }

    /// Fails as a server would if the key does not meet `need`.
    pub(crate) fn check(&self, need: Need) -> Result<(), RpcError> {
        self.key.as_ref().map_or(Ok(()), |key| need.check(key))
    }

    /// Appends the tokens that an encoded request for a metadata server needs.
    pub(crate) fn attach(&self, encoded: Vec<u8>) -> Result<Vec<u8>, codec::CodecError> {
        if !self.is_confined() {
            return Ok(encoded);
        }
        let request: MetaRequest = codec::decode(&encoded)?;
        let kept = self.kept.lock();
        if matches!(request, MetaRequest::Rights(RightsRequest::Tokens(_))) {
            return attach(encoded, &kept.renewing);
        }
        let uses = uses_of(&request).unwrap_or_default();
        let tokens = uses.iter().filter_map(|(inode, _)| kept.told.get(&Scope::File(*inode)));
        attach(encoded, &tokens.map(|(token, _)| *token).chain(kept.of_shared(&request)).collect::<Vec<_>>())
    }

    /// Keeps the tokens in the payload of a metadata server's reply.
    pub(crate) fn learn(&self, payload: &[u8]) -> Result<(), codec::CodecError> {
        if payload.is_empty() || self.key.is_none() {
            return Ok(());
        }
        codec::decode(payload).map(|tokens| self.keep(tokens))
    }

    /// The tokens of files and blocks.
    pub(crate) fn all(&self) -> Vec<Token> {
        self.kept.lock().told.values().map(|(token, _)| *token).collect()
    }

    pub(crate) fn keep(&self, tokens: Vec<Token>) {
        let kept = &mut *self.kept.lock();
        for token in tokens {
            kept.generation = kept.generation.max(token.generation);
            if let Scope::Session(session) = token.scope {
                kept.sessions.insert(session, Some(token));
            } else {
                kept.arrivals += 1;
                kept.told.insert(token.scope, (token, kept.arrivals));
            }
        }
    }

    /// Encodes a request for a data server with its token.
    pub(crate) fn encode(&self, request: &DataRequest) -> Result<Vec<u8>, RpcError> {
        let token = match (&self.key, request) {
            (
                Some(_),
                DataRequest::Put { id, .. }
                | DataRequest::PutChunk { block: BlockRef { id, .. }, .. }
                | DataRequest::Assemble { block: BlockRef { id, .. } },
            ) => self.kept.lock().of_session(id.session),
            (Some(_), DataRequest::Relay(order)) => self.kept.lock().of_session(order.block.id.session),
            (Some(key), DataRequest::Get { block, offset, len }) if key.is_confined() => {
                let kept = self.kept.lock();
                let own = kept.of_session(block.id.session);
                let fitting = kept.of_bytes(block, *offset, *len).into_iter().chain(own);
                let lacking = || Denial::NoToken.of(key, format!("has no token for block {}", block.id));
                Some(fitting.max_by_key(|token| token.generation).ok_or_else(lacking)?)
            }
            _ => None,
        };
        let encoded = codec::encode(request).and_then(|encoded| attach(encoded, token.as_slice()));
        encoded.map_err(|e| RpcError::Refused { reason: e.to_string() })
    }

    /// Notes a data server's error. If the server refused the key or the token, forgets the token of the
    /// block's session, so that the next attempt gets a new one.
    pub(crate) fn refused(&self, request: &DataRequest, error: &RpcError) {
        let session = match request {
            DataRequest::Put { id, .. } => id.session,
            DataRequest::Relay(order) => order.block.id.session,
            DataRequest::Get { block, .. }
            | DataRequest::PutChunk { block, .. }
            | DataRequest::Assemble { block } => block.id.session,
            _ => return,
        };
        if error.is_about_key() {
            let kept = &mut *self.kept.lock();
            kept.sessions.remove(&session);
            kept.doubted = kept.arrivals;
        }
    }

    /// True if the cluster must be asked for the token of a session.
    pub(crate) fn lacks(&self, session: SessionId) -> bool {
        self.key.is_some() && !self.kept.lock().sessions.contains_key(&session)
    }

    /// Notes that the cluster was asked for the token of a session, whether or not it gave one.
    pub(crate) fn asked(&self, session: SessionId) {
        let sessions = &mut self.kept.lock().sessions;
        sessions.entry(session).or_default();
        while sessions.len() > SESSIONS_MAX {
            sessions.pop_first();
        }
    }

    /// Drops expired and surplus tokens. Returns the file tokens that need renewal because an older signing
    /// key signed them.
    pub(crate) fn tidy(&self, is_open: impl Fn(InodeId) -> bool) -> Vec<Token> {
        let TokenCache { told, arrivals, generation, reserved, .. } = &mut *self.kept.lock();
        let oldest = if told.len() > KEPT_MAX { *arrivals - KEPT_MAX / 2 } else { 0 };
        told.retain(|scope, (token, arrival)| {
            let is_wanted = *arrival >= oldest
                || matches!(scope, Scope::File(inode) if reserved.contains(&inode.0) || is_open(*inode));
            is_wanted && *generation - token.generation <= 1
        });
        let is_due = |token: &Token| matches!(token.scope, Scope::File(_)) && token.generation < *generation;
        told.values().map(|(token, _)| *token).filter(is_due).collect()
    }

    /// Sets the tokens to renew. The client attaches them to each later `RightsRequest::Tokens`.
    pub(crate) fn set_renewing(&self, tokens: &[Token]) {
        self.kept.lock().renewing = tokens.to_vec();
    }
}
