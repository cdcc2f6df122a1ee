//! Which sessions and leases belong to keys that are bound to a directory, so that they can be recalled when
//! a directory moves out (decision 0060).
//!
//! ```text
//! mv /ann/x /old ──> the delegations of /ann end ──> the move ──> the leases of /ann end ──> done
//! ```
//!
//! The table is in memory, and a new leader learns it from the next requests. Until then, each move recalls
//! the checked delegations of unknown sessions. The bound rests on none of this (`rights/guard`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::namespace::{self, Departures};
use crate::reads::reader::StateReader;
use crate::runtime::{self, Instant};
use crate::types::{Claim, OwnerUpdate, SessionId, Update};
use crate::wire::RpcError;
use crate::wire::message::{ChangeRequest, MetaRequest};
use crate::wire::needs::sessions_of;
use crate::wire::owners::OwnerRequest;

/// A client that was silent for this long is forgotten. The table of leases has forgotten it before.
const SILENCE_MAX: Duration = Duration::from_secs(120);
/// Maximum number of holders for one path: clients choose these ids themselves.
const HOLDERS_MAX: usize = 16_384;
/// For this long after the check of a move, holders take nothing. Nor do they get records: their take may
/// have overtaken the move.
const CLOSED_FOR: Duration = Duration::from_secs(1);

/// The clients whose keys have one path, each with the time of its last request.
#[derive(Default)]
struct Clients {
    sessions: BTreeMap<SessionId, Instant>,
    holders: BTreeMap<u64, Instant>,
    closed_until: Option<Instant>,
}

#[derive(Default)]
struct Table {
    paths: BTreeMap<String, Clients>,
    tidied: Option<Instant>,
}

impl Table {
    fn forget_silent(&mut self, now: Instant) {
        if self.tidied.is_none_or(|at| now >= at + SILENCE_MAX) {
            self.tidied = Some(now);
            self.paths.retain(|_, clients| {
                clients.sessions.retain(|_, at| now < *at + SILENCE_MAX);
                clients.holders.retain(|_, at| now < *at + SILENCE_MAX);
                !clients.sessions.is_empty() || !clients.holders.is_empty()
            });
        }
    }
}

pub(crate) struct Tenants {
    reader: Arc<StateReader>,
    table: Mutex<Table>,
}

/// The tenants from which an update takes a directory.
#[derive(Default)]
pub(crate) struct Losers {
    pub(crate) paths: Vec<String>,
    /// Their delegations, each as a whole.
    pub(crate) delegations: Vec<Claim>,
}

impl Tenants {
    pub(crate) fn new(reader: Arc<StateReader>) -> Self {
        Self { reader, table: Mutex::default() }
    }

    /// Notes a request whose key is bound to `path`. Refuses takes and their records during a move.
    pub(crate) fn note(&self, path: String, request: &MetaRequest) -> Result<(), RpcError> {
        let (mut table, now) = (self.table.lock(), runtime::now());
        table.forget_silent(now);
        let clients = table.paths.entry(path).or_default();
        clients.sessions.extend(sessions_of(request).first().map(|session| (*session, now)));
        if Some(now) < clients.closed_until && takes(request) {
            return Err(RpcError::Refused { reason: "a directory is moving out of bounds".into() });
        }
        let holder = match request {
            MetaRequest::Records(asked) => asked.holder,
            MetaRequest::Change(change) => change.holder,
            MetaRequest::Watch { holder, .. } => *holder,
            _ => return Ok(()),
        };
        clients.holders.insert(holder.client, now);
        if clients.holders.len() > HOLDERS_MAX {
            clients.holders.remove(&holder.client);
        }
        Ok(())
    }

    /// Call this right before an update of `session` is proposed.
    pub(crate) fn losers(&self, session: SessionId, update: &Update) -> Result<Losers, RpcError> {
        let mut losers = Losers::default();
        if !matches!(update, Update::Rename(_) | Update::RenameWithWhiteout(_) | Update::Resend(_))
            && update.of_holder().is_none()
        {
            return Ok(losers);
        }
        self.reader.read(|view, _| {
            // The steps of a batch are decoded only in a cluster with tenants.
            let is_unheard = update.of_holder().is_some() && self.table.lock().paths.is_empty();
            if is_unheard && namespace::checked_delegations(view)?.is_empty() {
                return Ok(losers);
            }
            let Some(departures) = Departures::by(view, update)? else { return Ok(losers) };
            losers.delegations = namespace::checked_delegations(view)?;
            losers
                .delegations
                .retain(|delegation| delegation.session != session && !self.knows(delegation.session));
            for path in self.paths_beside(session) {
                if departures.concern(view, &path)? {
                    for holder in self.close(&path) {
                        losers.delegations.extend(namespace::delegation_of(view, holder)?);
                    }
                    losers.paths.push(path);
                }
            }
            Ok(losers)
        })
    }

    fn knows(&self, session: SessionId) -> bool {
        self.table.lock().paths.values().any(|clients| clients.sessions.contains_key(&session))
    }

    /// A tenant cannot move a directory out of its own bounds.
    fn paths_beside(&self, mover: SessionId) -> Vec<String> {
        let table = self.table.lock();
        let others = table.paths.iter().filter(|(_, clients)| !clients.sessions.contains_key(&mover));
        others.map(|(path, _)| path.clone()).collect()
    }

    /// Begins the time of [`CLOSED_FOR`], and returns the sessions of a path.
    fn close(&self, path: &str) -> Vec<SessionId> {
        self.table.lock().paths.get_mut(path).map_or_else(Vec::new, |clients| {
            clients.closed_until = Some(runtime::now() + CLOSED_FOR);
            clients.sessions.keys().copied().collect()
        })
    }

    /// The clients that may have leases below `paths`.
    pub(crate) fn holders(&self, paths: &[String]) -> Vec<u64> {
        let table = self.table.lock();
        let all = paths.iter().filter_map(|path| table.paths.get(path));
        all.flat_map(|clients| clients.holders.keys().copied()).collect()
    }
}

const fn takes(request: &MetaRequest) -> bool {
    match request {
        MetaRequest::Update(request) | MetaRequest::Change(ChangeRequest { update: request, .. }) => {
            matches!(request.update.of_holder(), Some(OwnerUpdate::Take { .. }))
        }
        other => matches!(other, MetaRequest::Owner(OwnerRequest::Records { .. })),
    }
}
