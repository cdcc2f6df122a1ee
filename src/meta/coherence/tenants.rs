//! Which sessions and leases belong to confined keys, so that they can be recalled when such a key loses a
//! directory, by a move or a change of permissions (decisions 0060 and 0079).
//!
//! ```text
//! mv /ann/x /old ──> the delegations of /ann end ──> the move ──> the leases of /ann end ──> done
//! ```
//!
//! The table is in memory, and a new leader learns it from the next requests. Until then, each move recalls
//! the checked delegations of unknown sessions. Confinement itself does not depend on this table:
//! `rights/guard` checks each request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::namespace::{self, Departures};
use crate::reads::reader::StateReader;
use crate::runtime::{self, Instant};
use crate::types::{Claim, DelegationUpdate, InodeId, KeyUsers, SessionId, Update};
use crate::wire::RpcError;
use crate::wire::delegations::DelegationRequest;
use crate::wire::message::{ChangeRequest, MetaRequest};
use crate::wire::needs::sessions_of;

/// A client that was silent for this long is forgotten. The table of leases has forgotten it before.
const SILENCE_MAX: Duration = Duration::from_mins(2);
/// Maximum number of holders for one bound: clients choose these ids themselves.
const HOLDERS_MAX: usize = 16_384;
/// For this long after the check of a move, holders take nothing. Nor do they get records: their take may
/// have overtaken the move.
const CLOSED_FOR: Duration = Duration::from_secs(1);
/// An update that has waited in vain for a delegation is expected back within this time.
const STARVED_FOR: Duration = Duration::from_secs(2);

/// The directory and the users of a key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Bound {
    pub(crate) path: String,
    pub(crate) users: KeyUsers,
}

/// The clients whose keys have one bound, each with the time of its last request.
#[derive(Default)]
struct Clients {
    sessions: BTreeMap<SessionId, Instant>,
    holders: BTreeMap<u64, Instant>,
    closed_until: Option<Instant>,
}

#[derive(Default)]
struct Table {
    bounds: BTreeMap<Bound, Clients>,
    tidied: Option<Instant>,
    /// The inodes of updates that have waited in vain, and until when no tenant takes them.
    starved: BTreeMap<InodeId, Instant>,
}

impl Table {
    fn forget_silent(&mut self, now: Instant) {
        if self.tidied.is_none_or(|at| now >= at + SILENCE_MAX) {
            self.tidied = Some(now);
            self.bounds.retain(|_, clients| {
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
    pub(crate) bounds: Vec<Bound>,
    /// The delegations of these tenants, each as a whole.
    pub(crate) delegations: Vec<Claim>,
}

impl Tenants {
    pub(super) fn new(reader: Arc<StateReader>) -> Self {
        Self { reader, table: Mutex::default() }
    }

    /// Notes a request whose key has this `bound`. Refuses takes and their records during a move.
    pub(crate) fn note(&self, bound: Bound, request: &MetaRequest) -> Result<(), RpcError> {
        let mut table = self.table.lock();
        let now = runtime::now();
        table.forget_silent(now);
        let clients = table.bounds.entry(bound).or_default();
        clients.sessions.extend(sessions_of(request).first().map(|session| (*session, now)));
        if Some(now) < clients.closed_until && takes(request) {
            return Err(RpcError::Refused { reason: "a directory is moving out of bounds".into() });
        }
        let holder = match request {
            MetaRequest::Records(asked) | MetaRequest::LeaseFirmly(asked) => asked.holder,
            MetaRequest::Change(change) => change.holder,
            MetaRequest::Watch { holder, .. } | MetaRequest::LeaseSnapshots(holder) => *holder,
            _ => return Ok(()),
        };
        clients.holders.insert(holder.client, now);
        if clients.holders.len() > HOLDERS_MAX {
            clients.holders.remove(&holder.client);
        }
        Ok(())
    }

    /// Call this right before an update of `session` is proposed.
    pub(super) fn losers(&self, session: SessionId, update: &Update) -> Result<Losers, RpcError> {
        let mut losers = Losers::default();
        if !Departures::may_follow(update) {
            return Ok(losers);
        }
        self.reader.read(|view, _| {
            // The steps of a batch are decoded only in a cluster with tenants.
            let is_unheard = update.of_holder().is_some() && self.table.lock().bounds.is_empty();
            if is_unheard && namespace::checked_delegations(view)?.is_empty() {
                return Ok(losers);
            }
            let Some(departures) = Departures::by(view, update)? else { return Ok(losers) };
            losers.delegations = namespace::checked_delegations(view)?;
            losers
                .delegations
                .retain(|delegation| delegation.session != session && !self.knows(delegation.session));
            for bound in self.bounds_beside(session) {
                if departures.concern(view, &bound.path, bound.users)? {
                    for holder in self.close(&bound) {
                        losers.delegations.extend(namespace::delegation_of(view, holder)?);
                    }
                    losers.bounds.push(bound);
                }
            }
            Ok(losers)
        })
    }

    /// Notes that an update has waited in vain. Tenants then leave its inodes alone: with ever new
    /// delegations, of which none is overdue, they could make it wait for ever.
    pub(super) fn note_starved(&self, update: &Update) -> Result<(), RpcError> {
        let needed = namespace::needed_by(update);
        let targets = self.reader.read(|view, _| needed.find_targets(view))?;
        let mut table = self.table.lock();
        let now = runtime::now();
        table.starved.retain(|_, until| now < *until);
        table.starved.extend(needed.inodes.into_iter().chain(targets).map(|id| (id, now + STARVED_FOR)));
        Ok(())
    }

    /// Leaves the inodes of starved updates out of a tenant's take.
    pub(super) fn spare_starved(&self, update: &mut Update) {
        let of_holder = match update {
            Update::Delegation(update) => update,
            Update::MakeDelegated { batch, .. } | Update::CloneDelegated { batch, .. } => &mut **batch,
            _ => return,
        };
        if let DelegationUpdate::Take { grant, inodes, .. } = of_holder
            && DelegationUpdate::is_checked(*grant)
        {
            let table = self.table.lock();
            let now = runtime::now();
            inodes.retain(|id| table.starved.get(id).is_none_or(|until| *until <= now));
        }
    }

    fn knows(&self, session: SessionId) -> bool {
        self.table.lock().bounds.values().any(|clients| clients.sessions.contains_key(&session))
    }

    /// A tenant cannot take a directory from itself: the owner of a directory always passes it.
    fn bounds_beside(&self, mover: SessionId) -> Vec<Bound> {
        let table = self.table.lock();
        let others = table.bounds.iter().filter(|(_, clients)| !clients.sessions.contains_key(&mover));
        others.map(|(bound, _)| bound.clone()).collect()
    }

    /// Begins the time of [`CLOSED_FOR`], and returns the sessions of a bound.
    fn close(&self, bound: &Bound) -> Vec<SessionId> {
        self.table.lock().bounds.get_mut(bound).map_or_else(Vec::new, |clients| {
            clients.closed_until = Some(runtime::now() + CLOSED_FOR);
            clients.sessions.keys().copied().collect()
        })
    }

    /// The clients that may have leases within `bounds`.
    pub(super) fn holders(&self, bounds: &[Bound]) -> Vec<u64> {
        let table = self.table.lock();
        let all = bounds.iter().filter_map(|bound| table.bounds.get(bound));
        all.flat_map(|clients| clients.holders.keys().copied()).collect()
    }
}

const fn takes(request: &MetaRequest) -> bool {
    match request {
        MetaRequest::Update(request) | MetaRequest::Change(ChangeRequest { update: request, .. }) => {
            matches!(request.update.of_holder(), Some(DelegationUpdate::Take { .. }))
        }
        other => matches!(other, MetaRequest::Delegation(DelegationRequest::Records { .. })),
    }
}
