//! The third layer of a client: queries and updates that are coherent with those of all other clients.
//!
//! Every call on the namespace ends in [`Core::query`] or [`Core::update`]. Records, claims and delegations
//! each keep their own state, and do not know this module; it decides which of them a call needs.
//! Holds: the parts of a call that need a server are boxed, so that a call that is answered locally does not
//! allocate and copy their large futures.
//! Not here: what the calls mean (`names`, `file`).

pub(super) mod inline_writes;
mod prefetch;
mod queries;
pub(super) mod quotas;
pub(super) mod recalls;
pub(super) mod seals;
mod updates;

use std::sync::Arc;

use parking_lot::RwLock;
use tokio::sync::mpsc;

use super::blocks::data_servers::DataServers;
use super::blocks::transfers::Transfers;
use super::coherence::claims::Claims;
use super::coherence::claims::locks::LockClaims;
use super::coherence::delegations::Delegations;
use super::coherence::delegations::packer::Packer;
use super::coherence::delegations::sender::Sender;
use super::coherence::leases::RecordCache;
use super::coherence::updates::Updates;
use super::coherence::updates::pending::PendingUpdate;
use super::connection::Connection;
use super::connection::metadata::servers::MetaServers;
use super::error::ClientError;
use super::losses::LossRecord;
use super::options::ClientOptions;
use super::reservations::Reservations;
use crate::runtime::{Handle, Instant, Tasks};
use crate::types::sessions::SessionKind;
use crate::types::{InodeId, StoragePolicy};

/// The parts that all clones of a client share. Each uses only parts that come after it.
pub(super) struct Core {
    pub(super) prefetchers: prefetch::Prefetchers,
    pub(super) inline_writes: inline_writes::InlineWrites,
    pub(super) reservations: Reservations,
    pub(super) seals: Arc<seals::SealCache>,
    pub(super) delegations: Arc<Delegations>,
    pub(super) claims: Arc<Claims>,
    pub(super) lock_claims: Arc<LockClaims>,
    pub(super) updates: Arc<Updates>,
    pub(super) records: Arc<RecordCache>,
    pub(super) transfers: Arc<Transfers>,
    pub(super) connection: Arc<Connection>,
    pub(super) losses: Arc<RwLock<LossRecord>>,
    /// The flushes of files that were dropped with unflushed writes.
    pub(super) dropped_files: Tasks,
}

impl Core {
    /// Makes a core that has no session and no map yet.
    pub(super) fn new(
        servers: MetaServers,
        kind: SessionKind,
        options: ClientOptions,
        settle: mpsc::UnboundedSender<PendingUpdate>,
    ) -> Self {
        let key = servers.key.clone();
        let tokens = servers.tokens.clone();
        let data = Arc::new(DataServers::new(options.label.clone(), key, tokens, Handle::current()));
        let records = Arc::<RecordCache>::default();
        let seals = Arc::<seals::SealCache>::default();
        let connection = Arc::new(Connection::new(
            servers,
            kind,
            options,
            vec![data.clone(), records.clone(), seals.clone()],
        ));
        let delegations = Arc::<Delegations>::default();
        Self {
            prefetchers: prefetch::Prefetchers::default(),
            inline_writes: inline_writes::InlineWrites::default(),
            reservations: Reservations::default(),
            seals,
            dropped_files: Tasks::new(),
            losses: delegations.losses.clone(),
            delegations,
            claims: Arc::default(),
            lock_claims: Arc::default(),
            updates: Arc::new(Updates { connection: connection.clone(), records: records.clone(), settle }),
            records,
            transfers: Arc::new(Transfers::new(connection.clone(), data)),
            connection,
        }
    }

    pub(super) fn sender(&self) -> Sender {
        Sender {
            delegations: self.delegations.clone(),
            claims: self.claims.clone(),
            updates: self.updates.clone(),
            records: self.records.clone(),
            transfers: self.transfers.clone(),
            connection: self.connection.clone(),
            packer: Packer::new(self.delegations.clone(), self.transfers.clone(), self.connection.clone()),
        }
    }

    /// The deadline of a call that begins now.
    pub(super) fn deadline(&self) -> Instant {
        self.connection.deadline()
    }

    /// As [`Transfers::policy_of`], also for a delegated inode that the cluster does not know yet.
    pub(super) async fn policy_of(&self, inode: InodeId) -> Result<StoragePolicy, ClientError> {
        self.transfers.policy_of(self.delegations.policy_source(inode)).await
    }
}
