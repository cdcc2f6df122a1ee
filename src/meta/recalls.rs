//! Leases on records: clients answer queries from records that they keep, and the leader recalls the records
//! that are about to change.
//!
//! ```text
//!   client A              leader                                client B
//!   Records(stat f) ────> notes A/f, reads f
//!   keeps f <──────────── records, "for 300 ms"
//!   Watch ──────────────> (waits)
//!                         marks f: no new lease on it  <─────── chmod f
//!   forgets f <────────── "recall f"
//!   Watch(seen) ────────> proposes, applies, unmarks f ───────> done
//! ```
//!
//! Holds: an update is proposed only when no other client relies on a record that it touches: each has said
//! that it has forgotten the record, or its leases have ended. A lease ends before another server can lead
//! ([`Consensus::leads_until`](super::raft::Consensus::leads_until)), so a new leader begins without leases;
//! `raft/promises` sets the longest time. A lease is noted before the records are read. All leases are in
//! memory only. (Decision 0026.)
//! Not here: which client has which lease (`table`), what a client does with records (`client/records`).

mod table;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

pub(super) use self::table::Own;
use self::table::{Marks, Table};
use super::leader::Leader;
use super::service::Service;
use crate::namespace::{self, Recorder, Touched};
use crate::runtime::{self, Instant};
use crate::types::{Cred, Epoch, InodeId, Level, Query, Update};
use crate::wire::RpcError;
use crate::wire::message::{ChangeRequest, Holder, MetaReply, RecordsReply, RecordsRequest, Terms};

/// How often records are read if they change between two readings.
const READS_MAX: usize = 4;
/// Time between two searches for clients that have fallen silent.
const FORGET_PERIOD: Duration = Duration::from_secs(5);

/// The leases on records, and the updates on their way that touch leased records.
#[derive(Debug, Default)]
pub(super) struct Recalls {
    table: Mutex<Table>,
    /// Notified when a client has carried out recalls.
    seen: Notify,
    /// Notified when an update has ended: another update may now change the same names.
    freed: Notify,
}

/// An update on its way. While this exists, no other client gets a lease on what the update touches.
pub(super) struct Turn {
    recalls: Arc<Recalls>,
    marks: Marks,
}

impl Drop for Turn {
    fn drop(&mut self) {
        if self.recalls.table.lock().unmark(&mut self.marks) {
            self.recalls.freed.notify_waiters();
        }
    }
}

impl Recalls {
    /// Waits until no other update changes the same names, and marks what this one touches.
    async fn take_turn(self: &Arc<Self>, touched: &Touched, own: Own<'_>) -> Turn {
        loop {
            // Registered before looking, so that no wake-up is lost.
            let freed = self.freed.notified();
            tokio::pin!(freed);
            freed.as_mut().enable();
            if let Some(marks) = self.table.lock().mark(touched, own) {
                return Turn { recalls: self.clone(), marks };
            }
            freed.await;
        }
    }

    /// Notes what a client says about itself, and returns the life of its leases (see `table`).
    fn heard(&self, holder: &Holder, term: u64, now: Instant) -> u64 {
        let fresh = runtime::random_u64() | 1;
        let (life, has_seen) = self.table.lock().heard(holder, fresh, term, now);
        if has_seen {
            self.seen.notify_waiters();
        }
        life
    }
}

impl Service {
    /// Fails unless clients may rely on records: every server that may come to lead must know how to recall
    /// them, and the client must be able to read them.
    fn allow_records(&self, holder: &Holder) -> Result<(), RpcError> {
        self.allowed(Level::CALLERS)?;
        let level = self.level()?;
        if holder.level < level {
            let reason = format!("the records are of format level {level}, which the client does not know");
            return Err(RpcError::Refused { reason });
        }
        Ok(())
    }

    /// The raft term of the current leader; 0 while there is none.
    fn term(&self) -> u64 {
        self.consensus.leader().map_or(0, |leader| leader.term)
    }

    /// Prolongs the leases of a client to [`Consensus::promise_max`](super::raft::Consensus::promise_max)
    /// from now, if no other server can lead before that. Otherwise the leases keep their end.
    fn terms(&self, client: u64, life: u64, began: Instant) -> Terms {
        let until = runtime::now() + self.consensus.promise_max();
        let (leads, term) = (self.consensus.leads_until(until), self.term());
        let mut table = self.recalls.table.lock();
        let is_sure = leads && table.is_current(client, life, term);
        let span = if is_sure { until.saturating_duration_since(began) } else { Duration::ZERO };
        let recalls = table.prolong(client, is_sure.then_some(until));
        Terms { life, span_ms: u32::try_from(span.as_millis()).unwrap_or(0), recalls }
    }

    /// Answers a question with the records that it reads.
    pub(super) async fn records(self: &Arc<Self>, request: RecordsRequest) -> Result<MetaReply, RpcError> {
        let RecordsRequest { holder, cred, query, epoch } = request;
        self.allow_records(&holder)?;
        let reply = self.lend(&holder, &cred, &[query], epoch).await?;
        Ok(MetaReply::Records(reply))
    }

    /// Reads the records from which `queries` are answered, and notes that the client relies on them.
    pub(super) async fn lend(
        self: &Arc<Self>,
        holder: &Holder,
        cred: &Cred,
        queries: &[Query],
        epoch: Epoch,
    ) -> Result<RecordsReply, RpcError> {
        let began = runtime::now();
        let deadline = began + self.bounds.request_max;
        if self.consensus.leads_until(began) {
            // No other server leads, so this one has applied all that was ever acknowledged. But a follower
            // may apply an entry first, and show it to another reader.
            self.consensus.wait_applied(self.consensus.announced(), deadline).await?;
        } else {
            self.linearize(deadline).await?;
        }
        let life = self.recalls.heard(holder, self.term(), began);
        let read = || {
            self.read_at(|at, view, now| {
                let recorder = Recorder::new(view);
                for query in queries {
                    // The answer is not sent: the client finds it again from the same records.
                    let _ = namespace::query(&recorder, cred, query)?;
                }
                Ok((at, now, recorder.finish()))
            })
        };
        let (mut at, mut now, mut records) = read()?;
        let mut refused = Vec::new();
        for tries in 1..=READS_MAX {
            let inodes: BTreeSet<InodeId> = namespace::subjects(&records).collect();
            refused = self.recalls.table.lock().grant(holder.client, inodes.iter().copied(), runtime::now());
            // Leases must be noted before the records are read. If nothing was applied since the reading,
            // these leases are as good.
            if self.read_at(|now, _, _| Ok(now))? == at {
                break;
            }
            if tries == READS_MAX {
                refused = inodes.into_iter().collect();
                break;
            }
            (at, now, records) = read()?;
        }
        if now == epoch {
            namespace::leave_out_groups(&mut records);
        }
        let terms = self.terms(holder.client, life, began);
        Ok(RecordsReply { terms, records, refused, as_of: at, epoch: now })
    }

    /// Answers once there is something to recall from the client, at the latest after `wait`.
    pub(super) async fn watch(
        &self,
        holder: Holder,
        wait: Duration,
        prolongs: bool,
    ) -> Result<MetaReply, RpcError> {
        self.allow_records(&holder)?;
        let began = runtime::now();
        let life = self.recalls.heard(&holder, self.term(), began);
        let news = if life == holder.life { self.recalls.table.lock().news(&holder) } else { None };
        if let Some(news) = news {
            // If the wait ends first, nothing is lost: recalls stay in a queue.
            let _ = runtime::timeout_at(began + wait, news.notified()).await;
        }
        if prolongs {
            return Ok(MetaReply::Watched(self.terms(holder.client, life, began)));
        }
        let recalls = self.recalls.table.lock().prolong(holder.client, None);
        Ok(MetaReply::Watched(Terms { life, span_ms: 0, recalls }))
    }

    /// Call this before an update is proposed. Waits until no client but `own` relies on what the update
    /// touches. No other client begins to rely on it while the returned turn exists.
    pub(super) async fn recall(&self, update: &Update, own: Own<'_>) -> Result<Option<Turn>, RpcError> {
        let touched = Touched::by(update);
        if touched == Touched::default() {
            return Ok(None);
        }
        // This server may have given leases before it was restarted.
        self.consensus.old_promises_over().await;
        let mut turn = self.recalls.take_turn(&touched, own).await;
        if touched.targets {
            let targets = self.read(|view, _| touched.find_targets(view))?;
            self.recalls.table.lock().mark_more(&mut turn.marks, targets, own);
        }
        let mut waits = self.recalls.table.lock().recall(&turn.marks, own, runtime::now());
        while let Some(longest) = waits.iter().map(|wait| wait.until).max() {
            let seen = self.recalls.seen.notified();
            tokio::pin!(seen);
            seen.as_mut().enable();
            let now = runtime::now();
            {
                let table = self.recalls.table.lock();
                waits.retain(|wait| !table.is_over(wait, now));
            }
            if !waits.is_empty() {
                // After a timeout, the loop checks the remaining clients again.
                let _ = runtime::timeout_at(longest, seen).await;
            }
        }
        Ok(Some(turn))
    }

    /// Executes an update of a client that keeps records. The reply brings the new records.
    pub(super) async fn update_of_holder(
        self: &Arc<Self>,
        leader: &Leader,
        request: ChangeRequest,
    ) -> Result<MetaReply, RpcError> {
        let ChangeRequest { update, holder, own, then } = request;
        if own.len() > ChangeRequest::OWN_MAX || then.len() > ChangeRequest::THEN_MAX {
            return Err(RpcError::Refused { reason: "too much comes with one update".into() });
        }
        // Without leases, this client is treated like one that keeps no records.
        let has_leases = self.allow_records(&holder).is_ok();
        let own = has_leases.then_some((holder.client, own.as_slice()));
        let (result, epoch) = self.update(leader, update, own).await?;
        // The update is done, whether or not the new records can be read now. It changes no groups of data
        // servers, so the reply leaves them out: the client has them, or asks when it needs them.
        let then = match result {
            Ok(_) if has_leases => self.lend(&holder, &Cred::root(), &then, epoch).await.ok(),
            _ => None,
        };
        Ok(MetaReply::Changed { result, epoch, then })
    }
}

/// Forgets clients that have fallen silent.
pub(super) async fn forget_silent(service: Arc<Service>, stop: runtime::StopSignal) {
    loop {
        tokio::select! {
            () = stop.stopped() => return,
            () = runtime::sleep(FORGET_PERIOD) => {}
        }
        service.recalls.table.lock().forget_silent(runtime::now());
    }
}
