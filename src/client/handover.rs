//! Moves a session, with its locks and orphans, to a client in another process.
//!
//! A mount uses this when its program is replaced. The servers take no part: they see one session.
//! Holds: only one of the two clients sends updates, and no id of a request, block, claim, delegation or
//! reservation is used twice. Until [`Frozen::leave`], the first client can go on.
//! Not here: unpublished writes, which the caller stores first; leases, which expire.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};

use super::connection::metadata::closes::Creating;
use super::connection::metadata::session::{HandedSession, Making, Session};
use super::connection::unexpected;
pub use super::file::lost_writes::HandedTold;
pub use super::losses::handed::Losses;
use super::losses::handed::{HandedRecord, Untold};
use super::{CLOSE_TIMEOUT, Client, ClientError, workers};
use crate::runtime;
use crate::types::{Cred, InodeId, Token, Update};
use crate::wire::Applied;
use crate::wire::message::{KeepAlive, MetaReply, MetaRequest};

/// What the next client needs.
#[derive(Debug, Serialize, Deserialize)]
pub struct HandedClient {
    session: HandedSession,
    last_claim: u64,
    #[serde(rename = "last_grant")]
    last_delegation: u64,
    #[serde(rename = "loans")]
    reservations: (u64, BTreeSet<u64>),
    tokens: Vec<Token>,
    #[serde(default, skip_serializing_if = "HandedRecord::is_empty")]
    lost_writes: HandedRecord,
}

/// While this value exists, no update of the session is in flight, and none begins.
#[derive(Debug)]
pub struct Frozen {
    client: Client,
    session: Arc<Session>,
}

impl Frozen {
    /// The state of the client. `None` if it has unfinished work, or has lost the session.
    pub fn handed(&self) -> Option<HandedClient> {
        let core = &self.client.core;
        let session = self.session.handed()?;
        if core.lock_claims.is_any_held() {
            return None;
        }
        Some(HandedClient {
            session,
            last_claim: core.claims.last_number(),
            last_delegation: core.delegations.last_ended_delegation()?,
            reservations: core.reservations.handed(),
            tokens: core.connection.tokens.all(),
            lost_writes: core.losses.read().handed(),
        })
    }

    /// Ends this client, and leaves its session open.
    #[macros::boxed]
    pub async fn leave(self) {
        let connection = &self.client.core.connection;
        connection.set_closed();
        self.session.set_gone();
        connection.tasks.stop_within(CLOSE_TIMEOUT).await;
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        if !self.session.is_gone() {
            self.session.thaw();
        }
    }
}

/// A session that this client may continue. While this value exists, the session claims to hold every
/// orphan, and reports no closes. So drop it after the files are open again.
#[derive(Debug)]
pub struct Inherited {
    session: Arc<Session>,
    reservations: (u64, BTreeSet<u64>),
    _holds_all: Making,
    _writes_all: Creating,
    client: Client,
}

impl Drop for Inherited {
    fn drop(&mut self) {
        // The cluster may recall claims of the other client. Those that no file has taken over end at once.
        self.client.core.claims.listen();
    }
}

#[macros::internal]
impl Client {
    /// Gives delegated inodes and claimed locks back, and waits until all updates are answered.
    #[macros::boxed]
    pub async fn freeze(&self) -> Result<Frozen, ClientError> {
        let session = self.core.connection.session(self.core.deadline()).await?;
        self.core.delegations.end_write_back(self.core.deadline()).await;
        self.core.lock_claims.end_where(|_, _| true).await;
        // The next client will not know of the lapsed sessions.
        let resumed = workers::resumed_sessions(&self.core.connection);
        if !resumed.is_empty() && workers::has_stored_all(&self.core).await {
            Box::pin(workers::forget_resumed(&self.core, &session, &resumed)).await?;
        }
        session.freeze().await;
        Ok(Frozen { client: self.clone(), session })
    }

    /// Closes the session of a new client, to make room for an inherited one.
    #[macros::boxed]
    pub async fn close_session(&self) -> Result<(), ClientError> {
        let Some(session) = self.core.connection.live_session() else { return Ok(()) };
        match self
            .core
            .updates
            .send(&session, &Cred::root(), Update::CloseSession, self.core.deadline())
            .await
        {
            Ok(_) | Err(ClientError::SessionExpired { .. }) => session.set_gone(),
            Err(error) => return Err(error),
        }
        // The cluster has forgotten the client, so no worker opens a session beside the inherited one.
        session.is_introduced.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Makes sure that the session lives, and that this client's key may use it.
    #[macros::boxed]
    pub async fn inherit(&self, handed: HandedClient) -> Result<Inherited, ClientError> {
        let core = &self.core;
        let session = Arc::new(Session::inherit(handed.session));
        let request = MetaRequest::KeepAlive(KeepAlive { session: session.id(), handles: Vec::new() });
        let writes_all = core.connection.closes.creating();
        let sent = runtime::now();
        match core.connection.request(&request, core.deadline()).await? {
            MetaReply::KeptAlive { epoch, .. } => {
                session.confirm(sent);
                core.connection.begin_session_at(epoch);
            }
            MetaReply::SessionGone => {
                return Err(ClientError::SessionExpired { session: session.id(), applied: Applied::No });
            }
            other => return Err(unexpected(&other)),
        }
        core.claims.continue_after(handed.last_claim);
        core.delegations.continue_after(handed.last_delegation);
        core.connection.tokens.keep(handed.tokens);
        core.losses.write().inherit(handed.lost_writes);
        Ok(Inherited {
            _holds_all: session.making(),
            _writes_all: writes_all,
            client: self.clone(),
            session,
            reservations: handed.reservations,
        })
    }

    /// The files whose lost bytes no sync has reported.
    pub fn unreported_losses(&self) -> BTreeMap<InodeId, Untold> {
        self.core.losses.read().handed_files()
    }

    /// Takes over [`Client::unreported_losses`]. Call this before files are opened.
    pub fn inherit_unreported_losses(&self, files: BTreeMap<InodeId, Untold>) {
        self.core.losses.write().inherit_files(files);
    }

    /// Continues the session. The other client must have left it.
    #[macros::boxed]
    pub async fn resume(&self, inherited: &Inherited) {
        self.core.connection.adopt(inherited.session.clone()).await;
        self.core.reservations.inherit(&inherited.reservations);
        // The cluster still lists the process and the release of the other client.
        self.core.connection.has_resumed.notify_one();
    }
}
