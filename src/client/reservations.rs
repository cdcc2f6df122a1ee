//! The room in quotas that this client has reserved, so that its calls may return before they are sent.
//!
//! Whoever charges a change to a [`QuotaReservation`] keeps it until the change is in the cluster or in the
//! holder's log. The reservation is released after its last user has dropped it.
//! Holds: in a cluster without quotas, a change costs one atomic read here. (Decision 0049.)
//! Not here: the requests (`core/quotas`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::runtime::{self, Instant};
use crate::types::space::{Amount, Payer};
use crate::types::{Attr, Cred, Epoch, InodeId, SessionId, Update};

/// For how long a reservation is spent, or its refusal remembered. Nobody recalls a reservation, so an update
/// that needs the room waits for this time and a flush.
const TERM: Duration = Duration::from_secs(1);
/// For how long payers are remembered. Another client may move a tree to another quota meanwhile.
const PAYERS_TERM: Duration = Duration::from_secs(5);
/// A directory with this bit in its mode gives its group to new inodes.
const SETGID: u32 = 0o2000;

/// A reservation, granted or only asked for.
#[derive(Debug)]
pub(super) struct QuotaReservation {
    pub(super) number: u64,
    pub(super) session: SessionId,
    due: Arc<Mutex<Vec<u64>>>,
}

impl Drop for QuotaReservation {
    fn drop(&mut self) {
        self.due.lock().push(self.number);
    }
}

/// What the cluster has answered for a payer.
#[derive(Debug)]
pub(super) enum Balance {
    Unlimited,
    /// A reservation, and what is left of it.
    Reserved(Arc<QuotaReservation>, Amount),
}

/// Why a change cannot be charged now.
#[derive(Clone, Copy, Debug)]
pub(super) enum ChargeObstacle {
    /// It is not known whether the cluster has quotas.
    QuotaState,
    Payer(InodeId),
    Reservation(Payer, Amount),
    /// Only the cluster can decide about the change.
    Room,
}

/// The reservation to which a change was charged, if it needed one.
pub(super) type Charged = Result<Option<Arc<QuotaReservation>>, ChargeObstacle>;

/// A change that would return before the cluster has seen it.
#[derive(Clone, Copy)]
pub(super) enum Charge<'a> {
    Write(InodeId, u64),
    Logged(&'a Cred, &'a Update),
    /// A user and a group get an inode with so many bytes.
    Chown((u32, u32), u64),
}

#[derive(Debug, Default)]
pub(super) struct Reservations {
    /// An epoch in which the cluster has no quotas. Each change of a quota raises the epoch.
    free_in: AtomicU64,
    state: Mutex<State>,
    /// The numbers of the reservations to release.
    due: Arc<Mutex<Vec<u64>>>,
    /// The numbers of all reservations that the cluster may still keep.
    open: Mutex<BTreeSet<u64>>,
    /// Locked during a request, so that many writers make only one.
    pub(super) asking: tokio::sync::Mutex<()>,
    /// Notified when the cluster turns out to have quotas.
    pub(super) used: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The epoch for which the rest holds. `None` if the last answer was that there are no quotas.
    epoch: Option<Epoch>,
    /// True if any user or group has a quota.
    limits_owners: bool,
    /// Until then the client goes on without quotas, because the cluster has not answered.
    unasked_until: Option<Instant>,
    /// The payer and the mode of each inode, and when the cluster was asked.
    payers: BTreeMap<InodeId, (Payer, u32, Instant)>,
    balances: BTreeMap<Payer, (Balance, Instant)>,
    /// When a reservation was refused: one for inodes (true), or one for bytes alone.
    refused: BTreeMap<(Payer, bool), Instant>,
    last_number: u64,
}

impl State {
    fn payer(&self, inode: InodeId) -> Result<(Payer, u32), ChargeObstacle> {
        self.payers.get(&inode).map(|(payer, mode, _)| (*payer, *mode)).ok_or(ChargeObstacle::Payer(inode))
    }

    /// Who pays for a change, and how much at most.
    fn cost(&self, charge: Charge<'_>) -> Result<Option<(Payer, Amount)>, ChargeObstacle> {
        let of_file = |file, bytes| Ok(Some((self.payer(file)?.0, Amount { bytes, inodes: 0 })));
        let free_if = |stays: bool| if stays { Ok(None) } else { Err(ChargeObstacle::Room) };
        let (cred, update) = match charge {
            Charge::Write(file, len) => return of_file(file, len),
            Charge::Chown(owner, bytes) => {
                let payer = Payer { dir: None, owner: Some(owner) };
                return Ok(self.limits_owners.then_some((payer, Amount { bytes, inodes: 1 })));
            }
            Charge::Logged(cred, update) => (cred, update),
        };
        match update {
            Update::Make(make) | Update::MakeClaimed { make, .. } => {
                let (Payer { dir, owner }, mode) = self.payer(make.parent)?;
                let owner = owner.map(|(_, gid)| (cred.uid, if mode & SETGID == 0 { cred.gid } else { gid }));
                Ok(Some((Payer { dir, owner }, Amount { bytes: make.content.len() as u64, inodes: 1 })))
            }
            Update::Publish(publish) => of_file(
                publish.inode,
                publish.extents.iter().fold(0, |sum, extent| extent.len.saturating_add(sum)),
            ),
            Update::Range(range) if update.grows() => of_file(range.inode, range.len),
            Update::Rename(rename) if rename.from_parent != rename.to_parent => {
                free_if(self.payer(rename.from_parent)?.0.dir == self.payer(rename.to_parent)?.0.dir)
            }
            Update::Link(link) => match self.payer(link.parent)?.0.dir {
                None => Ok(None),
                dir => free_if(dir == self.payer(link.inode)?.0.dir),
            },
            Update::SetXattr(set) => of_file(set.inode, (set.name.len() + set.value.len()) as u64),
            _ => Ok(None),
        }
    }
}

impl Reservations {
    pub(super) fn is_free(&self, epoch: Epoch) -> bool {
        self.free_in.load(Ordering::Relaxed) == epoch.0
    }

    /// Charges a change to a reservation if `spends` is true. Otherwise only tells whether that would work.
    pub(super) fn charge(
        &self,
        epoch: Epoch,
        session: SessionId,
        charge: Charge<'_>,
        spends: bool,
    ) -> Charged {
        if self.is_free(epoch) {
            return Ok(None);
        }
        let state = &mut *self.state.lock();
        if state.epoch != Some(epoch) {
            let goes_on = state.unasked_until.is_some_and(|until| runtime::now() < until);
            return if goes_on { Ok(None) } else { Err(ChargeObstacle::QuotaState) };
        }
        let Some((payer, need)) = state.cost(charge)? else { return Ok(None) };
        match state.balances.get_mut(&payer) {
            Some((Balance::Unlimited, _)) => return Ok(None),
            Some((Balance::Reserved(reservation, left), _)) if reservation.session == session => {
                if let Some(rest) = left.minus(need) {
                    *left = if spends { rest } else { *left };
                    return Ok(Some(reservation.clone()));
                }
            }
            Some(_) | None => {}
        }
        Err(if state.refused.contains_key(&(payer, need.inodes > 0)) {
            ChargeObstacle::Room
        } else {
            ChargeObstacle::Reservation(payer, need)
        })
    }

    /// Notes what the cluster has said in `epoch` or later about an inode.
    pub(super) fn learn(&self, epoch: Epoch, inode: InodeId, payer: Option<(Payer, u32)>) {
        let state = &mut *self.state.lock();
        if state.epoch != payer.and(Some(epoch)) {
            *state =
                State { epoch: payer.and(Some(epoch)), last_number: state.last_number, ..State::default() };
        }
        match payer {
            None => self.free_in.store(epoch.0, Ordering::Relaxed),
            Some((payer, mode)) => {
                state.limits_owners = payer.owner.is_some();
                state.payers.insert(inode, (payer, mode, runtime::now()));
                self.used.notify_one();
            }
        }
    }

    /// True if the cluster had no quotas when it answered last.
    pub(super) fn was_free(&self) -> bool {
        self.free_in.load(Ordering::Relaxed) > 0 && self.state.lock().epoch.is_none()
    }

    /// Goes on without quotas for a while.
    pub(super) fn stay_free(&self) {
        self.state.lock().unasked_until = Some(runtime::now() + PAYERS_TERM);
    }

    /// Notes the attributes of an inode that lies under the same quotas of directories as `like`. False if
    /// those are not known.
    pub(super) fn follow(&self, like: InodeId, attr: &Attr) -> bool {
        let payers = &mut self.state.lock().payers;
        let Some(&(Payer { dir, owner }, _, asked)) = payers.get(&like) else { return false };
        let payer = Payer { dir, owner: owner.and(Some((attr.uid, attr.gid))) };
        payers.insert(attr.inode, (payer, attr.mode, asked));
        true
    }

    pub(super) fn forget_payers(&self) {
        self.state.lock().payers.clear();
    }

    /// Something with the payer of `from` has got a name in the directory `to`.
    pub(super) fn moved(&self, from: InodeId, to: InodeId) {
        let state = &mut *self.state.lock();
        if !matches!((state.payer(from), state.payer(to)), (Ok((from, _)), Ok((to, _))) if from.dir == to.dir)
        {
            state.payers.clear();
        }
    }

    /// A reservation to ask for in place of the payer's last one. It is released even without an answer.
    pub(super) fn begin(&self, payer: Payer, session: SessionId) -> Arc<QuotaReservation> {
        let mut state = self.state.lock();
        state.balances.remove(&payer);
        state.last_number += 1;
        self.open.lock().insert(state.last_number);
        Arc::new(QuotaReservation { number: state.last_number, session, due: self.due.clone() })
    }

    /// Notes the answer to a request for `need`; `None` is a refusal. An answer from before a change of the
    /// limits is dropped.
    pub(super) fn answered(&self, epoch: Epoch, payer: Payer, need: Amount, balance: Option<Balance>) {
        let mut state = self.state.lock();
        let now = runtime::now();
        if state.epoch != Some(epoch) {
            return;
        }
        if let Some(balance) = balance {
            state.balances.insert(payer, (balance, now));
        } else {
            state.refused.insert((payer, need.inodes > 0), now);
        }
    }

    pub(super) fn released(&self, numbers: &[u64]) {
        self.open.lock().retain(|number| !numbers.contains(number));
    }

    /// The number of the latest reservation, and those of the open ones, for the next client of the session.
    pub(super) fn handed(&self) -> (u64, BTreeSet<u64>) {
        (self.state.lock().last_number, self.open.lock().clone())
    }

    /// Takes over the reservations of a client that has stored all its changes, in order to release them.
    pub(super) fn inherit(&self, (last_number, open): &(u64, BTreeSet<u64>)) {
        self.state.lock().last_number = *last_number;
        self.open.lock().extend(open);
        self.due.lock().extend(open);
        if !open.is_empty() {
            self.used.notify_one();
        }
    }

    /// Forgets what is too old, and returns the numbers of the reservations that nobody holds any more.
    pub(super) fn tidy(&self) -> Vec<u64> {
        let mut state = self.state.lock();
        let now = runtime::now();
        state.payers.retain(|_, (_, _, asked)| now < *asked + PAYERS_TERM);
        state.balances.retain(|_, (_, asked)| now < *asked + TERM);
        state.refused.retain(|_, asked| now < *asked + TERM);
        std::mem::take(&mut *self.due.lock())
    }
}
