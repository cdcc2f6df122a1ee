//! Authorization on a data server: decides whether the caller's key may make a request.
//!
//! The server does not know the namespace. So it checks the key's role (`wire/needs`), and a capability that
//! a metadata server has signed (`types/token`). It polls the metadata servers for the revocation list
//! and the signing keys.
//!
//! Holds: a client stores blocks only under the ids of its own sessions; a confined key reads only bytes for
//! which it has a token. A server that demands keys serves no block to clients and admins until
//! it has heard which keys are revoked. The signing keys stay in memory. (Decision 0030.)
//! Not here: keeping the revocation list through a restore (`revocations`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};

use super::lock_guard::LockGuard;
use super::meta_servers::{MetaChannels, unexpected};
use super::store::Refusals;
use crate::net::{Key, PeerInfo, Proof};
use crate::runtime::{self, Instant};
use crate::types::{BlockId, BlockRef, KeyInfo, KeyRole, KeySerial, Scope, Token};
use crate::wire::RpcError;
use crate::wire::disks::DiskOrder;
use crate::wire::message::{DataRequest, MetaReply, MetaRequest};
use crate::wire::needs::Need;
use crate::wire::recovery::DirectoryOrder;
use crate::wire::rights::{Denial, RightsRequest, Trust};

/// Shortest pause between two questions to the metadata servers. A token that names an unknown signing key
/// makes this server ask at once. The pause keeps forged tokens from causing a flood of questions.
const ASK_PAUSE: Duration = Duration::from_millis(50);

/// Which keys and tokens are valid, as the metadata servers last said.
#[derive(Debug)]
pub(super) struct TokenGuard {
    /// This server's own key.
    own: Option<Key>,
    trust: RwLock<Option<Arc<Trust>>>,
    /// All keys that this server has ever heard to be revoked.
    revoked: Mutex<BTreeSet<KeySerial>>,
    /// When this server last began to ask the metadata servers. A task holds this lock while it asks.
    asked: tokio::sync::Mutex<Option<Instant>>,
    locks: LockGuard,
}

impl TokenGuard {
    pub(super) fn new(own: Option<Key>) -> Self {
        Self {
            own,
            trust: RwLock::default(),
            revoked: Mutex::default(),
            asked: tokio::sync::Mutex::default(),
            locks: LockGuard::default(),
        }
    }

    /// False if `key` may read and store any block.
    pub(super) fn restricts(&self, key: &KeyInfo) -> bool {
        // While a cluster is changing over to keys, this server still allows keyless clients, and the
        // metadata servers might not be issuing tokens yet. During that time, only a confined key needs a
        // token.
        let is_open = !key.is_confined() && self.own.as_ref().is_some_and(Key::allows_keyless);
        key.role != KeyRole::Server && !is_open
    }

    pub(super) async fn admit(
        &self,
        meta: &MetaChannels,
        from: &PeerInfo,
        request: &DataRequest,
        token: Option<&Token>,
    ) -> Result<(), RpcError> {
        let Proof::Key(key) = &from.proof else { return Ok(()) };
        Need::of_role(from.role).check(key)?;
        Need::of_data(request).check(key)?;
        let is_order = match request {
            DataRequest::Disk { order, .. } => *order != DiskOrder::Look,
            DataRequest::Directory { order, .. } => *order != DirectoryOrder::Look,
            other => *other == DataRequest::AcceptState,
        };
        if is_order {
            let key = format!("{} ({})", key.name, key.serial);
            logs::info!(key = key.as_str(), from = %from.remote.ip(), order = ?request, "order received");
        }
        if !self.restricts(key) || *request == DataRequest::Status {
            return Ok(());
        }
        let generation = token.map_or(0, |token| token.generation);
        let known = || self.trust.read().clone().filter(|trust| trust.generation >= generation);
        if known().is_none() {
            Box::pin(self.ask(meta)).await;
        }
        let reason = "it has not heard from the metadata servers which keys and tokens are valid";
        let trust = known().ok_or_else(|| RpcError::NotReady { reason: reason.into() })?;
        if self.revoked.lock().contains(&key.serial) {
            return Err(Denial::Forbidden.of(key, "is revoked: ask an admin for a new one"));
        }
        judge(&trust, key, request, token)?;
        if let Some(session) = self.locks.unproven(key, request)? {
            Box::pin(self.locks.prove(meta, key, session)).await?;
        }
        Ok(())
    }

    /// Asks the metadata servers which keys and tokens are valid. Only one task asks at a time. If another
    /// task began to ask while this call was waiting for its turn, this call does not ask: the other task's
    /// answer is fresh enough.
    pub(super) async fn ask(&self, meta: &MetaChannels) {
        let called = runtime::now();
        let mut asked = self.asked.lock().await;
        match *asked {
            Some(at) if at > called => return,
            Some(at) => runtime::sleep_until(at + ASK_PAUSE).await,
            None => {}
        }
        *asked = Some(runtime::now());
        let answer = meta.ask(&MetaRequest::Rights(RightsRequest::Signing)).await;
        // A metadata server of release 0.7 adds the limits of keys, which concern only clients.
        let trust = answer.and_then(|(reply, _)| match reply.split_limits().0 {
            MetaReply::Trust(trust) => Ok((Arc::<Trust>::from(trust), false)),
            MetaReply::TrustUnderLocks(trust) => Ok((Arc::<Trust>::from(trust), true)),
            other => Err(unexpected(&other)),
        });
        match trust {
            Ok((trust, has_locks)) => {
                self.locks.heard(has_locks);
                self.refuse(trust.revoked.iter().copied());
                *self.trust.write() = Some(trust);
            }
            // No warning here: `membership` already warns if the metadata servers do not answer.
            Err(error) => logs::debug!(%error, "cannot ask the metadata servers for revoked keys"),
        }
    }

    /// Refuses these keys from now on.
    pub(super) fn refuse(&self, serials: impl IntoIterator<Item = KeySerial>) {
        let mut revoked = self.revoked.lock();
        let count = revoked.len();
        revoked.extend(serials);
        if let Some(own) = &self.own
            && revoked.len() > count
        {
            own.set_revoked(revoked.clone());
        }
    }

    pub(super) fn refusals(&self) -> Refusals {
        let demands_keys = self.own.as_ref().is_some_and(|key| !key.allows_keyless());
        Refusals { demands_keys, revoked: self.revoked.lock().clone() }
    }

    /// The revoked keys that the last answer of the metadata servers has lacked.
    pub(super) fn forgotten(&self) -> Vec<KeySerial> {
        let Some(trust) = self.trust.read().clone() else { return Vec::new() };
        let revoked = self.revoked.lock();
        revoked.iter().copied().filter(|serial| trust.revoked.binary_search(serial).is_err()).collect()
    }
}

fn judge(trust: &Trust, key: &KeyInfo, request: &DataRequest, token: Option<&Token>) -> Result<(), RpcError> {
    let scope =
        || token.filter(|token| trust.signing.as_ref().is_some_and(|s| s.verifies(key.serial, token)));
    let scope = || scope().map(|token| token.scope);
    // Generation 0 means that the cluster has no signing key yet, and so issues no tokens. A key that is not
    // confined may then put without a token.
    let needs_token = trust.generation != 0 || key.is_confined();
    let unless_own = |id: BlockId| (needs_token && scope() != Some(Scope::Session(id.session))).then_some(id);
    let lacking = match request {
        _ if key.role != KeyRole::Client => None,
        DataRequest::Put { id, .. }
        | DataRequest::PutChunk { block: BlockRef { id, .. }, .. }
        | DataRequest::Assemble { block: BlockRef { id, .. } } => unless_own(*id),
        DataRequest::Relay(order) => unless_own(order.block.id),
        // This key may read every file, so a token would protect nothing.
        DataRequest::Get { .. } if !key.is_confined() => None,
        DataRequest::Get { block, offset, len } => {
            scope().is_none_or(|scope| !scope.lets_read(block, *offset, *len)).then_some(block.id)
        }
        DataRequest::Stat { .. }
        | DataRequest::Verify { .. }
        | DataRequest::List { .. }
        | DataRequest::Disk { .. }
        | DataRequest::Directory { .. }
        | DataRequest::GetChunk { .. }
        | DataRequest::Compose(_)
        | DataRequest::PutComposed { .. }
        | DataRequest::Import { .. }
        | DataRequest::RebuildShard { .. }
        | DataRequest::AcceptState
        | DataRequest::Ping
        | DataRequest::Probe(_)
        | DataRequest::Status => None,
    };
    lacking
        .map_or(Ok(()), |block| Err(Denial::NoToken.of(key, format!("has no valid token for block {block}"))))
}
