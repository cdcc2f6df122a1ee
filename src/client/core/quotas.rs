//! Keeps changes within the quotas: reserves room for those that return early, and lets the others wait while
//! the room is reserved.
//!
//! Holds: a reservation is released only after the holder's log has brought all that was charged to it.

use std::sync::Arc;
use std::time::Duration;

use super::Core;
use crate::ClientError;
use crate::coherence::delegations::PublishPacking;
use crate::connection::metadata::session::Session;
use crate::connection::unexpected;
use crate::reservations::{Balance, Charge, ChargeObstacle, Charged};
use crate::runtime::{self, Instant};
use crate::types::space::{Amount, Payer, SpaceAnswer, SpaceQuery, SpaceUpdate};
use crate::types::{
    Attr, Cred, ExtentSource, FileKind, FsError, InodeId, Query, ROOT_INODE, Update, UpdateReply,
    UpdateResult,
};
use crate::wire::message::{MetaReply, MetaRequest};

/// Time between two releases, and between two attempts of an update that waits for one.
const PAUSE: Duration = Duration::from_millis(200);
/// In a cluster that had no quotas, a write waits this long at most to hear whether it has some now.
const QUOTA_STATE_MAX: Duration = Duration::from_secs(1);
/// A change lacks at most the quota state, two payers and a reservation. Further rounds are lost races.
const ROUNDS_MAX: usize = 8;

impl Core {
    pub(crate) async fn ask_space(
        &self,
        cred: &Cred,
        query: SpaceQuery,
        deadline: Instant,
    ) -> Result<SpaceAnswer, ClientError> {
        let request = MetaRequest::Space { cred: cred.clone(), query };
        match self.connection.request(&request, deadline).await? {
            MetaReply::Space(answer) => Ok(answer?),
            other => Err(unexpected(&other)),
        }
    }

    /// Charges an update and logs it, if both is possible without waiting for the cluster. The caller minds
    /// the window.
    pub(super) fn charge_and_log(
        &self,
        session: &Session,
        cred: &Cred,
        update: &Update,
        packing: PublishPacking,
    ) -> Option<UpdateResult> {
        is_loggable(update).then_some(())?;
        let mut cred = self.connection.tokens.mapped(cred);
        if self.connection.tokens.is_confined() {
            cred.to_mut().confine();
        }
        let cred = &*cred;
        let _reservation = self.charge_now(session, Charge::Logged(cred, update), true).ok()?;
        let result = self.delegations.log_now(&self.connection, session, cred, update, packing)?;
        Some(result.inspect(|reply| self.follow_payer(update, reply)))
    }

    /// Prepares the charge for an update that is about to be logged. True if a quota lacks the room.
    pub(super) async fn lacks_reservation(
        &self,
        session: &Arc<Session>,
        cred: &Cred,
        update: &Update,
    ) -> Result<bool, ClientError> {
        let is_delegated =
            || crate::namespace::needed_by(update).inodes.first().is_some_and(|id| self.delegations.has(*id));
        let may_log = !self.has_no_quotas() && is_loggable(update) && is_delegated();
        let cred = &*self.connection.tokens.mapped(cred);
        Ok(may_log && self.charge(session, Charge::Logged(cred, update), false).await?.is_err())
    }

    pub(crate) fn has_no_quotas(&self) -> bool {
        self.reservations.is_free(self.connection.newest_epoch())
    }

    pub(super) fn follow_payer(&self, update: &Update, reply: &UpdateReply) {
        match (update, reply) {
            _ if self.has_no_quotas() => {}
            (
                Update::Make(make) | Update::MakeClaimed { make, .. },
                UpdateReply::Made { attr, created: true },
            ) => {
                self.reservations.follow(make.parent, attr);
            }
            (Update::SetAttrs(_), UpdateReply::Attr(attr)) => {
                self.reservations.follow(attr.inode, attr);
            }
            _ => {}
        }
    }

    fn charge_now(&self, session: &Session, charge: Charge<'_>, spends: bool) -> Charged {
        let charge = if self.has_no_quotas() { charge } else { self.with_new_owner(charge)? };
        loop {
            match self.reservations.charge(self.connection.newest_epoch(), session.id(), charge, spends) {
                Err(ChargeObstacle::Payer(inode)) => self.derive_payer(inode)?,
                charged => return charged,
            }
        }
    }

    /// The cost of a `chown` follows from the delegated inode.
    fn with_new_owner<'e>(&self, charge: Charge<'e>) -> Result<Charge<'e>, ChargeObstacle> {
        if let Charge::Logged(_, Update::SetAttrs(attrs)) = charge
            && attrs.set.uid.or(attrs.set.gid).is_some()
            && let old = self.delegated_attr(attrs.inode).ok_or(ChargeObstacle::Room)?
            && let owner = (attrs.set.uid.unwrap_or(old.uid), attrs.set.gid.unwrap_or(old.gid))
            && owner != (old.uid, old.gid)
        {
            return Ok(Charge::Chown(owner, old.used));
        }
        Ok(charge)
    }

    fn delegated_attr(&self, inode: InodeId) -> Option<Attr> {
        let query = Query::Here { start: inode, names: Vec::new() };
        let reply = self.delegations.usable()?.answer(&Cred::root(), &query)?.ok()?;
        reply.attrs().pop().cloned()
    }

    /// A delegated inode has the quotas of its directory, so one question serves all files there. A file with
    /// several names is an exception: only the cluster knows in which directory it counts.
    fn derive_payer(&self, inode: InodeId) -> Result<(), ChargeObstacle> {
        let dir = self.delegations.policy_source(inode);
        match &self.delegated_attr(inode) {
            Some(attr) if attr.kind == FileKind::Dir || attr.nlink == 1 => {
                self.reservations.follow(dir, attr).then_some(()).ok_or(ChargeObstacle::Payer(dir))
            }
            _ => Err(ChargeObstacle::Payer(inode)),
        }
    }

    /// Gets from the cluster what is needed to charge a change, and charges it if `spends` is true.
    #[macros::boxed]
    pub(crate) async fn charge(
        &self,
        session: &Arc<Session>,
        charge: Charge<'_>,
        spends: bool,
    ) -> Result<Charged, ClientError> {
        let mut turn = None;
        for _ in 0..ROUNDS_MAX {
            let asked = match self.charge_now(session, charge, spends) {
                charged @ (Ok(_) | Err(ChargeObstacle::Room)) => return Ok(charged),
                Err(_) if turn.is_none() => {
                    turn = Some(self.reservations.asking.lock().await);
                    Ok(())
                }
                Err(ChargeObstacle::QuotaState) => self.learn_quota_state().await,
                Err(ChargeObstacle::Payer(inode)) => {
                    // The inode may exist only in the log so far.
                    self.delegations.flush_log(Some(self.deadline())).await?;
                    self.learn_payer(inode, self.deadline()).await
                }
                Err(ChargeObstacle::Reservation(payer, need)) => self.reserve(session, payer, need).await,
            };
            match asked {
                // The change is sent at once, and gets an answer of its own.
                Err(ClientError::Fs(_) | ClientError::SessionExpired { .. }) => break,
                Err(error) if error.is_about_key() => break,
                other => other?,
            }
        }
        Ok(Err(ChargeObstacle::Room))
    }

    /// Makes all later changes follow the limits that the cluster has now.
    pub(super) async fn learn_limits(&self) -> Result<(), ClientError> {
        self.connection.refresh_map(self.deadline()).await?;
        if !self.has_no_quotas() && self.reservations.was_free() {
            self.learn_payer(ROOT_INODE, self.deadline()).await?;
        }
        Ok(())
    }

    async fn learn_quota_state(&self) -> Result<(), ClientError> {
        if !self.reservations.was_free() {
            return self.learn_payer(ROOT_INODE, self.deadline()).await;
        }
        if let Err(error) = self
            .learn_payer(ROOT_INODE, runtime::now() + QUOTA_STATE_MAX + self.connection.servers.lag())
            .await
        {
            logs::debug!(%error, "cannot ask for new quotas: writes go on without them");
            self.reservations.stay_free();
        }
        Ok(())
    }

    pub(crate) async fn learn_payer(&self, inode: InodeId, deadline: Instant) -> Result<(), ClientError> {
        let epoch = self.connection.newest_epoch();
        let payer = match self.ask_space(&Cred::root(), SpaceQuery::Payer(inode), deadline).await? {
            SpaceAnswer::Payer(payer) => payer,
            other => return Err(unexpected(&other)),
        };
        self.reservations.learn(epoch, inode, payer);
        Ok(())
    }

    async fn reserve(&self, session: &Arc<Session>, payer: Payer, need: Amount) -> Result<(), ClientError> {
        let epoch = self.connection.newest_epoch();
        let reservation = self.reservations.begin(payer, session.id());
        let update = Update::Space(SpaceUpdate::Reserve { number: reservation.number, payer, need });
        let balance = match self.updates.send(session, &Cred::root(), update, self.deadline()).await {
            Ok(UpdateReply::Reserved(amount)) => {
                Some(amount.map_or(Balance::Unlimited, |amount| Balance::Reserved(reservation, amount)))
            }
            Ok(other) => return Err(unexpected(&other)),
            Err(ClientError::Fs(FsError::Quota)) => None,
            Err(error) => return Err(error),
        };
        self.reservations.answered(epoch, payer, need, balance);
        Ok(())
    }

    /// Repeats an update while it needs reserved room. Without a deadline, it is sent until it has an answer.
    pub(super) async fn send_within_quotas(
        &self,
        session: &Arc<Session>,
        cred: &Cred,
        update: Update,
        deadline: Option<Instant>,
    ) -> Result<UpdateReply, ClientError> {
        // Half of the time is left for the last attempt.
        let until = runtime::now() + self.connection.servers.patience() / 2;
        let reply = loop {
            let sent = match deadline {
                Some(deadline) => self.updates.send(session, cred, update.clone(), deadline).await,
                None => self.updates.send_for_sure(session, cred, update.clone()).await,
            };
            match sent {
                Ok(UpdateReply::RoomIsReserved) if runtime::now() < until => runtime::sleep(PAUSE).await,
                Ok(UpdateReply::RoomIsReserved) => return Err(FsError::Quota.into()),
                Err(ClientError::Fs(FsError::NotOwner)) => {
                    return Err(self.explain_refusal(cred, &update).await);
                }
                other => break other?,
            }
        };
        match &update {
            Update::Rename(rename) if rename.from_parent != rename.to_parent => {
                self.reservations.moved(rename.from_parent, rename.to_parent);
            }
            Update::Link(link) => self.reservations.moved(link.inode, link.parent),
            _ => self.follow_payer(&update, &reply),
        }
        Ok(reply)
    }

    async fn release(&self, numbers: &[u64]) -> Result<(), ClientError> {
        self.delegations.flush_log(Some(self.deadline())).await?;
        // Reservations end with their session. Numbers are never used twice, so a later session ignores them.
        let Some(session) = self.connection.live_session() else { return Ok(()) };
        for numbers in numbers.chunks(SpaceUpdate::LIST_MAX) {
            let update = Update::Space(SpaceUpdate::Release(numbers.to_vec()));
            self.updates.send(&session, &Cred::root(), update, self.deadline()).await?;
        }
        Ok(())
    }
}

/// A publish of blocks is never logged, so it must not use up a reservation.
pub(super) fn is_loggable(update: &Update) -> bool {
    let extents = update.describe().payload.extents();
    update.can_be_logged()
        && !extents.iter().any(|extent| matches!(extent.source, ExtentSource::Block { .. }))
}

/// Releases reservations until the client closes. The session ends with the client, and its reservations with
/// it.
pub(crate) async fn release(core: Arc<Core>) {
    core.reservations.used.notified().await;
    let mut due = Vec::new();
    loop {
        runtime::sleep(PAUSE).await;
        due.extend(core.reservations.tidy());
        if !due.is_empty() {
            match Box::pin(core.release(&due)).await {
                Ok(()) => core.reservations.released(&std::mem::take(&mut due)),
                Err(error) => logs::debug!(%error, "reservations are released later"),
            }
        }
    }
}
