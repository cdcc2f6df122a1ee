//! Sends the log of a delegation that has ended with its session, in a later session.
//!
//! ```text
//! which changes have arrived? ──> store their contents anew ──> send ──> all done? ── no ──> find another
//!     (`unknown_outcome`)               (`contents`)              ^                     place (`conflicts`)
//!                                                                 └────────────────────────────┘
//! ```
//!
//! Holds: the changes keep their order, and none overwrites the work of another client. A step stays in the
//! log until it is durable or reported, so calls wait for it as for any other step. (Decision 0031.)

mod change;
mod conflicts;
mod contents;
mod overlap;
mod unknown_outcome;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use self::change::{LoggedChange, NameInDir, Redirects};
use self::contents::StoredContents;
use super::Delegations;
use super::log::BATCH_LEN_MAX;
use crate::ClientError;
use crate::blocks::transfers::Transfers;
use crate::coherence::claims::delegation_recalls::DelegationRecalls;
use crate::coherence::claims::exchange;
use crate::coherence::updates::Updates;
use crate::connection::Connection;
use crate::connection::metadata::majority_read::FreshAnswer;
use crate::connection::metadata::session::Session;
use crate::namespace::Touched;
use crate::runtime::{self, Failures, Instant};
use crate::types::{
    Attr, Cred, DelegationUpdate, Expected, FsError, InodeId, Query, QueryReply, Resend, Resent, Update,
    UpdateReply, codec,
};
use crate::wire::Applied;

/// Pause after a round that the cluster has not answered.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The first `count` changes were on their way when a session ended.
#[derive(Clone, Copy)]
struct InDoubt {
    count: usize,
    /// True if all of them have taken effect or none, as in a batch.
    is_whole: bool,
}

struct Resender<'c> {
    delegations: &'c Delegations,
    updates: &'c Updates,
    transfers: &'c Transfers,
    connection: &'c Connection,
    /// The session and the number of the delegation.
    ended: (Arc<Session>, u64),
    /// The session in which the changes are sent.
    session: Arc<Session>,
    changes: VecDeque<LoggedChange>,
    /// The inodes that the log makes.
    made: BTreeSet<InodeId>,
    names: BTreeMap<InodeId, NameInDir>,
    in_doubt: Option<InDoubt>,
    /// True if the cluster has kept the delegation. Otherwise the changes are sent as ordinary updates.
    is_kept: bool,
    contents: StoredContents,
    redirects: Redirects,
}

/// True if the error ends when the servers are back or have room.
fn passes(error: &ClientError) -> bool {
    error.is_outage() || matches!(error, ClientError::Fs(FsError::NoSpace | FsError::Quota))
}

fn unfit(error: &codec::CodecError) -> ClientError {
    ClientError::Protocol(error.to_string())
}

/// Empties the log after the end of its session. Its first `unanswered` steps may have taken effect.
///
/// # Errors
/// If the cluster will never take the rest, for example because it refuses the client's key.
pub(super) async fn resend_log(
    delegations: &Delegations,
    updates: &Updates,
    transfers: &Transfers,
    unanswered: usize,
) -> Result<(), ClientError> {
    let Some(mut resender) = Resender::begin(delegations, updates, transfers, unanswered)? else {
        return Ok(());
    };
    let changes = resender.changes.len();
    let failures = Failures::default();
    logs::warn!(changes, "the session has ended before all changes were stored: they are sent again");
    while !resender.changes.is_empty() {
        match resender.round().await {
            Err(error) if passes(&error) => {
                if let Some(failures) = failures.failed(&error) {
                    logs::warn!(%error, failures, "cannot send the changes yet: they are kept");
                }
                runtime::sleep(RETRY_PAUSE).await;
            }
            other => other?,
        }
    }
    logs::info!(changes, "the changes of the ended session are sent");
    Ok(())
}

impl<'c> Resender<'c> {
    /// `None` if there is nothing to send.
    fn begin(
        delegations: &'c Delegations,
        updates: &'c Updates,
        transfers: &'c Transfers,
        unanswered: usize,
    ) -> Result<Option<Self>, ClientError> {
        let state = &mut *delegations.state.write();
        state.end();
        state.resends += 1;
        // An upload that failed during the outage says nothing about the data servers.
        state.heuristics.resume_packing();
        let first = state.log.position();
        let changes = (first..)
            .zip(state.log.entries())
            .filter_map(|(at, entry)| LoggedChange::of(at, entry).transpose());
        let changes: VecDeque<_> = changes.collect::<Result<_, _>>().map_err(|e| unfit(&e))?;
        let count = changes.partition_point(|change| change.position < first + unanswered as u64);
        let delegation = if changes.is_empty() { None } else { state.delegation.as_ref() };
        Ok(delegation.map(|delegation| Self {
            delegations,
            updates,
            transfers,
            connection: &updates.connection,
            ended: (delegation.session.clone(), delegation.number),
            session: delegation.session.clone(),
            made: changes.iter().filter_map(|change| change.basis.expected.made).collect(),
            changes,
            names: delegation.names.clone(),
            in_doubt: Some(InDoubt { count, is_whole: true }),
            is_kept: true,
            contents: StoredContents::default(),
            redirects: Redirects::default(),
        }))
    }

    /// Does the next piece of work. After an error, the next round goes on from the same point.
    async fn round(&mut self) -> Result<(), ClientError> {
        if self.session.is_gone() {
            self.session = self.connection.session(self.connection.deadline()).await?;
            self.contents = StoredContents::default();
        }
        if let Some(in_doubt) = self.in_doubt {
            return self.settle(in_doubt).await;
        }
        self.store_contents().await?;
        let mut next = Vec::new();
        let mut len = 0;
        for change in self.changes.iter().take(if self.is_kept { Resend::CHANGES_MAX } else { 1 }) {
            let Some(resent) = self.resent(change)? else { break };
            len += resent.weight();
            if len > BATCH_LEN_MAX && !next.is_empty() {
                break;
            }
            next.push(resent);
        }
        let count = next.len();
        let sent = match next.first() {
            None => return self.resolve_conflict().await,
            Some(one) if !self.is_kept => self.send_plainly(one).await.map(|is_done| Some(is_done.into())),
            Some(_) => self.send(next).await.map(|answer| answer.map(|(done, _)| done)),
        };
        if matches!(sent, Err(ClientError::SessionExpired { applied: Applied::Maybe, .. })) {
            self.in_doubt = Some(InDoubt { count, is_whole: false });
        }
        let Some(done) = sent? else { return Ok(()) };
        self.settle_contents(done.min(count)).await;
        let fenced = self.changes.range(..done.min(count)).filter(|change| self.is_fenced(change));
        let made = Vec::from_iter(fenced.filter_map(|change| change.basis.expected.made));
        self.redirects.diverted.extend(made);
        self.finish(done.min(count));
        // Only the first change of a request tells a conflict from a lack of room.
        let may_lack_room = done > 0 && DelegationUpdate::is_checked(self.ended.1);
        if done < count && !may_lack_room { self.resolve_conflict().await } else { Ok(()) }
    }

    /// True if a change must not reach its place, whether or not the cluster shows a conflict: other clients
    /// may have relied on its absence.
    fn is_fenced(&self, change: &LoggedChange) -> bool {
        let ended = &self.ended.0;
        ended.is_evicted()
            || change.locks.has_lost()
            || change.basis.inodes().any(|inode| ended.has_lost_locks(inode))
    }

    /// The change as it is sent. `None` if it must not be sent as it is.
    fn resent(&self, change: &LoggedChange) -> Result<Option<Resent>, ClientError> {
        if change.is_doubtful
            || (self.is_fenced(change) && change.redirects == 0 && !self.redirects.is_contained(change))
        {
            return Ok(None);
        }
        let (mut update, expected) = self.redirects.lead(change);
        if let Update::Publish(publish) = &mut update {
            publish.extents = self.contents.extents(change);
        }
        let update = codec::encode(&update).map_err(|e| unfit(&e))?.into();
        Ok(Some(Resent { at: self.redirects.time(change), cred: change.cred.clone(), update, expected }))
    }

    /// Returns how many of the changes took effect, and the first unused id of the delegation. `None` if the
    /// cluster has not kept the delegation.
    async fn send(&mut self, changes: Vec<Resent>) -> Result<Option<(usize, InodeId)>, ClientError> {
        let resend = Resend { session: self.ended.0.id(), delegation: self.ended.1, changes };
        match self.updates.send_for_sure(&self.session, &Cred::root(), Update::Resend(resend)).await {
            Ok(UpdateReply::Resent { done, unused }) => Ok(Some((done.into(), unused))),
            Ok(other) => Err(ClientError::Protocol(format!("{other:?} to changes that are sent again"))),
            Err(error) if error.is_refusal() || error.fs() == Some(FsError::Stale) => {
                self.is_kept = false;
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Checks the conditions of a change by queries, and sends it as an ordinary update. False if it
    /// conflicts.
    async fn send_plainly(&mut self, resent: &Resent) -> Result<bool, ClientError> {
        let update: Update = codec::decode(&resent.update).map_err(|e| unfit(&e))?;
        if !self.is_as_expected(&resent.expected, &Touched::by(&update).names).await? {
            return Ok(false);
        }
        let reply = self.update(&resent.cred, update).await?;
        if let (Some(UpdateReply::Made { attr, .. }), Some(logged)) = (&reply, resent.expected.made) {
            self.redirects.ids.insert(logged, attr.inode);
        }
        Ok(reply.is_some())
    }

    async fn is_as_expected(&self, expected: &Expected, places: &[NameInDir]) -> Result<bool, ClientError> {
        if let Some((inode, _)) = expected.subject
            && !self.attr(Query::GetAttr { inode }).await?.is_some_and(|now| expected.allows_subject(&now))
        {
            return Ok(false);
        }
        for (index, place) in places.iter().enumerate() {
            if self.lookup(place).await?.is_some_and(|now| !expected.allows_target(index, &now)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Takes the first `count` changes out of the log.
    fn finish(&mut self, count: usize) {
        let Some(last) = self.changes.drain(..count).next_back() else { return };
        let state = &mut *self.delegations.state.write();
        while !state.log.has_passed(last.position + 1) && !state.log.is_empty() {
            state.log.remove(1);
        }
        state.counts.batches += 1;
        state.admit();
        self.delegations.progress.notify_waiters();
    }

    /// Sends an update past the log. `None` if the namespace refuses it.
    async fn update(&self, cred: &Cred, update: Update) -> Result<Option<UpdateReply>, ClientError> {
        let sent = Box::pin(self.updates.send_for_sure(&self.session, cred, update)).await;
        self.updates.records.changed_behind_kernel();
        match sent {
            // The update is deferred, and the next round sends it again.
            Ok(UpdateReply::RoomIsReserved) => Err(FsError::TooManyInFlight.into()),
            Err(error) if error.fs().is_some() && !passes(&error) => Ok(None),
            Err(error) if self.connection.is_out_of_bounds(&error) => Ok(None),
            other => other.map(Some),
        }
    }

    /// The credentials for the calls that find a place for the first change.
    fn own_cred(&self) -> Cred {
        self.changes.front().map_or_else(Cred::root, |change| self.connection.tokens.root_or(&change.cred))
    }

    /// Asks the cluster, without waiting for this client's log. `None` if the inode or name is missing, or
    /// hidden from the key.
    async fn ask(&self, query: Query) -> Result<Option<QueryReply>, ClientError> {
        let deadline = self.connection.deadline();
        let ask = || Box::pin(self.ask_past_delegations(&query, deadline));
        let mut answer = match ask().await {
            Err(error) if self.connection.is_out_of_bounds(&error) => return Ok(None),
            other => other?,
        };
        if !answer.claims.is_empty() {
            exchange::recall(self.connection, answer.claims, deadline).await?;
            answer = ask().await?;
        }
        match answer.result {
            Err(FsError::NotFound | FsError::Stale | FsError::NotDir | FsError::Denied) => Ok(None),
            other => Ok(Some(other?)),
        }
    }

    /// No cache is used while the log is unprotected, and the new session holds nothing yet.
    async fn ask_past_delegations(
        &self,
        query: &Query,
        deadline: Instant,
    ) -> Result<FreshAnswer, ClientError> {
        let mut recalls = DelegationRecalls::new(self.connection, query, false);
        loop {
            let mut answer = self.connection.query(&self.own_cred(), query, None, deadline).await?;
            let (delegations, _) = recalls.due(&mut answer.claims);
            if delegations.is_empty() {
                return Ok(answer);
            }
            recalls.recall(&delegations, deadline).await?;
        }
    }

    async fn attr(&self, query: Query) -> Result<Option<Attr>, ClientError> {
        Ok(self.ask(query).await?.and_then(|reply| reply.attrs().pop().cloned()))
    }

    async fn lookup(&self, (dir, name): &NameInDir) -> Result<Option<Attr>, ClientError> {
        self.attr(Query::Lookup { parent: *dir, name: name.clone() }).await
    }
}
