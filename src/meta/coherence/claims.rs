//! Recalls claims, which are write tokens: a client that has claimed a file may buffer its writes, and
//! publishes them when another client needs the file.
//!
//! Servers never connect to clients, so each writer keeps a long poll open, and the recall is its answer.
//! Updates of a claimed file wait in order of arrival, so that none starves.
//!
//! ```text
//!   writer                leader                      reader
//!   Watch ──────────────> (waits)     <────────────── Recall(claim)
//!   publishes <────────── claim
//!   End(claim) ─────────> commits the end ──────────> asks its question again
//! ```
//!
//! Holds: correctness does not depend on this module; it only keeps clients from waiting for ever. The claims
//! themselves are in the namespace, which refuses an update of a file that another session has claimed.
//! Waiting clients repeat their requests, so a lost answer or a new leader only costs time. The end of a
//! claim recalls no lease, because a client never answers from a record that shows another session's claim.
//! (Decision 0028.)

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::sync::{Mutex as Queue, Notify, OwnedMutexGuard, oneshot};

use super::clean_writers::{CleanWriters, Idle};
use super::overdue_recalls::OverdueRecalls;
use super::silent_writers::SilentWriters;
use crate::namespace::{self, Op};
use crate::reads::linearizer::Linearizer;
use crate::reads::reader::StateReader;
use crate::runtime::{self, Instant};
use crate::types::snapshots::Flush;
use crate::types::{Claim, ClaimKind, InodeId, ROOT_INODE, RangeClaim, SessionId, Update};
use crate::updates::proposer::Proposer;
use crate::wire::RpcError;
use crate::wire::claims::{ClaimsRequest, Peek, Written};
use crate::wire::message::MetaReply;

/// A recall is repeated after this time: it may have been lost, or the writer's session may have ended.
const RECALL_PERIOD: Duration = Duration::from_millis(100);
/// A flush that awaits more writers than this takes their answers in batches, because each look costs time in
/// proportion to their number.
const GATHERED_MIN: usize = 16;
const GATHER_PAUSE: Duration = Duration::from_millis(2);
/// An update that has waited in vain is expected back within this time.
const STARVED_FOR: Duration = Duration::from_secs(2);
/// The number of wake-up signals. Sessions are spread over them, so that a recall wakes only a few of the
/// watching writers.
const SIGNALS: usize = 256;

/// The leader's side of claims.
pub(crate) struct Claims {
    reader: Arc<StateReader>,
    linearizer: Arc<Linearizer>,
    proposer: Proposer,
    /// The claims that requests wait for. A claim stays here until its writer is told of the recall.
    wanted: Mutex<BTreeSet<Claim>>,
    signals: Box<[Notify]>,
    /// Notified when claims have ended.
    ended: Notify,
    /// The latest answers to flushes. One that is dropped here only makes its client flush again.
    flushed: Mutex<VecDeque<Claim>>,
    silent_writers: SilentWriters,
    clean_writers: CleanWriters,
    /// For each file, a queue of the updates that wait for the file. The updates run in order of arrival. So
    /// a writer that claims the file again and again cannot keep the other updates waiting for ever.
    queues: Mutex<BTreeMap<InodeId, Weak<Queue<()>>>>,
    /// The files for which an update has lately waited in vain, and when. New claims on ranges then wait for
    /// all other claims. Otherwise slow writers would never all be without a claim at the same time.
    starved: Mutex<BTreeMap<InodeId, Instant>>,
    /// The questions to writers that readers wait for.
    peeks: Mutex<BTreeMap<Claim, oneshot::Sender<Option<Written>>>>,
    overdue: Mutex<OverdueRecalls>,
}

/// Removes claims from `wanted` when their request no longer waits.
struct Wanting<'a>(&'a Claims, BTreeSet<Claim>);

impl Drop for Wanting<'_> {
    fn drop(&mut self) {
        let mut wanted = self.0.wanted.lock();
        for claim in &self.1 {
            wanted.remove(claim);
        }
    }
}

impl Claims {
    pub(super) fn new(reader: Arc<StateReader>, linearizer: Arc<Linearizer>, proposer: Proposer) -> Self {
        let signals = std::iter::repeat_with(Notify::new).take(SIGNALS).collect();
        let (wanted, ended, flushed, queues, starved, peeks, overdue) = Default::default();
        Self {
            reader,
            linearizer,
            proposer,
            wanted,
            signals,
            ended,
            flushed,
            silent_writers: SilentWriters::default(),
            clean_writers: CleanWriters::default(),
            queues,
            starved,
            peeks,
            overdue,
        }
    }

    pub(crate) async fn answer(&self, request: ClaimsRequest) -> Result<Vec<Claim>, RpcError> {
        let until = runtime::now() + ClaimsRequest::WAIT_MAX;
        match request {
            ClaimsRequest::Recall(claims) | ClaimsRequest::End(claims) if claims.len() > Claim::BATCH_MAX => {
                Err(RpcError::Refused { reason: format!("more than {} claims", Claim::BATCH_MAX) })
            }
            ClaimsRequest::Watch(session) => Ok(self.watch(session, until).await),
            ClaimsRequest::Recall(claims) => {
                // Catch up first. Otherwise a claim that this server has not applied yet would count as
                // ended.
                self.linearizer.linearize(until).await?;
                self.recall(claims, until).await
            }
            ClaimsRequest::End(claims)
                if claims.len() == 1 && matches!(claims[0].kind(), ClaimKind::Flush { .. }) =>
            {
                let mut flushed = self.flushed.lock();
                flushed.push_front(claims[0]);
                flushed.truncate(Claim::BATCH_MAX);
                self.ended.notify_waiters();
                Ok(Vec::new())
            }
            ClaimsRequest::End(mut claims) => {
                // A key may end only the claims of its own sessions, and a joint claim stands for others.
                claims.retain(|claim| !claim.is_joint());
                let mut ending = self.standing(claims.clone())?.0;
                let standing = BTreeSet::from_iter(ending.clone());
                for claim in claims.into_iter().filter(|claim| !standing.contains(claim)) {
                    ending.extend(self.yielded(claim.inode)?.into_iter().find(|yielded| *yielded == claim));
                }
                self.end(ending).await.map(|()| Vec::new())
            }
        }
    }

    /// Passes a question to a writer, or its answer to the reader. Each question has a number of its own, so
    /// an answer is never older than its question.
    pub(crate) async fn peek(&self, peek: Peek) -> Result<MetaReply, RpcError> {
        Ok(match peek {
            Peek::Ask(joint) if joint.is_joint() => MetaReply::Peeked(self.ask_writers(joint).await),
            Peek::Ask(claim) => MetaReply::Peeked(self.ask_writer(claim).await.flatten()),
            Peek::Tell(question, written) => {
                // The reader may have stopped waiting.
                let _ = self.peeks.lock().remove(&question).map(|tell| tell.send(written));
                MetaReply::Peeked(None)
            }
            Peek::Yielded(inode) => {
                self.linearizer.linearize(runtime::now() + ClaimsRequest::WAIT_MAX).await?;
                let claims = self.yielded(inode)?;
                claims.iter().for_each(|claim| self.tell(*claim));
                MetaReply::Claims(claims)
            }
        })
    }

    fn yielded(&self, inode: InodeId) -> Result<Vec<Claim>, RpcError> {
        self.reader.read(|view, _| namespace::yielded_claims(view, inode))
    }

    /// The sum of the answers of all writers behind a joint claim.
    async fn ask_writers(&self, joint: Claim) -> Option<Written> {
        // After an error the reader waits for its recall, which reports it.
        let claims = self.reader.read(|view, _| namespace::claims_behind(view, joint)).ok()?;
        let answers = join_all(claims.into_iter().map(|claim| self.ask_writer(claim))).await;
        let answers: Vec<_> = answers.into_iter().collect::<Option<_>>()?;
        answers.into_iter().flatten().reduce(|one, other| Written {
            end: one.end.max(other.end),
            len: one.len.saturating_add(other.len),
            at: one.at.max(other.at),
            unprivileged: one.unprivileged || other.unprivileged,
        })
    }

    /// The answer of one writer to a peek, if it comes in time.
    async fn ask_writer(&self, claim: Claim) -> Option<Option<Written>> {
        let question = [claim.peek(runtime::random_u64())];
        let (tell, told) = oneshot::channel();
        self.peeks.lock().retain(|_, tell| !tell.is_closed());
        self.peeks.lock().insert(question[0], tell);
        let _wanting = Wanting(self, question.into());
        self.tell(question[0]);
        runtime::timeout(ClaimsRequest::WAIT_MAX, told).await.ok()?.ok()
    }

    /// [`Claims::flush`] for a client. Without a directory, the flush covers the whole namespace.
    pub(crate) fn answer_flush(
        &self,
        flush: Flush,
        dir: Option<InodeId>,
    ) -> BoxFuture<'_, Result<MetaReply, RpcError>> {
        Box::pin(async move { self.flush(flush, &[dir.unwrap_or(ROOT_INODE)]).await.map(MetaReply::Flush) })
    }

    /// Asks the writers that are not clean to store their changes, and waits a moment for their answers. One
    /// that does not fetch the question is awaited only if it holds something in or below `dirs`.
    pub(crate) async fn flush(&self, mut flush: Flush, dirs: &[InodeId]) -> Result<Flush, RpcError> {
        let until = runtime::now() + ClaimsRequest::WAIT_MAX;
        self.linearizer.linearize(until).await?;
        let mut writers = self.reader.read(|view, _| namespace::writers(view))?;
        let round = flush.round;
        let is_of_round = |answer: &&Claim| answer.number == Claim::of_flush(answer.session, round).number;
        let mut idle = Idle::new();
        if flush.wait_count == 0 {
            flush.waiting = writers.clone();
            idle = self.reader.read(|view, _| self.clean_writers.skip(view, &mut flush.waiting))?;
            // A request that is sent again finds answers that are older than this look.
            let flushed = self.flushed.lock();
            flushed.iter().filter(is_of_round).for_each(|answer| _ = idle.remove(&answer.session));
        }
        let all = BTreeSet::from_iter(flush.waiting.keys().map(|session| Claim::of_flush(*session, round)));
        let _wanting = Wanting(self, all);
        let mut next_recall = runtime::now();
        let mut searches = self.silent_writers.resume(round, dirs);
        let mut has_asked = false;
        loop {
            let mut ended = pin!(self.ended.notified());
            ended.as_mut().enable();
            for answer in self.flushed.lock().iter().filter(is_of_round) {
                let has_failed = answer.kind() == ClaimKind::Flush { is_done: false };
                let answered = flush.waiting.remove_entry(&answer.session);
                if has_failed {
                    flush.failed.extend(answered);
                }
                if !has_failed {
                    self.clean_writers.flushed(answer.session, &mut idle);
                }
            }
            // A session that ends at once was being closed. One that ends after a silence has expired.
            let gone = flush.waiting.extract_if(.., |session, _| !writers.contains_key(session));
            let gone = Vec::from_iter(gone);
            if flush.wait_count > 0 {
                flush.failed.extend(gone);
            }
            let now = runtime::now();
            if flush.waiting.is_empty() || now >= until {
                if !flush.waiting.is_empty() {
                    self.silent_writers.suspend(searches);
                }
                return Ok(Flush { wait_count: flush.wait_count.saturating_add(1), ..flush });
            }
            if now >= next_recall {
                next_recall = now + RECALL_PERIOD;
                if std::mem::replace(&mut has_asked, true) {
                    let is_silent =
                        |id: &SessionId| self.wanted.lock().contains(&Claim::of_flush(*id, round));
                    searches
                        .examine(&self.reader, flush.waiting.keys().copied().filter(is_silent).collect())?;
                }
                flush.waiting.keys().for_each(|session| self.tell(Claim::of_flush(*session, round)));
            }
            if let Some(idle) = self.silent_writers.step(&self.reader, &mut searches).await? {
                flush.waiting.retain(|session, _| !idle.contains(session));
            } else if runtime::timeout_at(until.min(next_recall), ended).await.is_err() {
                writers = self.reader.read(|view, _| namespace::writers(view))?;
            } else if flush.waiting.len() > GATHERED_MIN {
                runtime::sleep(GATHER_PAUSE).await;
            }
        }
    }

    /// The claims for which an update of the session `own` must wait.
    pub(super) fn in_the_way(&self, own: SessionId, update: &Update) -> Result<Vec<Claim>, RpcError> {
        let update = match *update {
            Update::ClaimRanges(inode, RangeClaim::Begin { number, .. })
                if self.starved.lock().get(&inode).is_some_and(|at| at.elapsed() < STARVED_FOR) =>
            {
                &Update::Claim { inode, number }
            }
            _ => update,
        };
        self.reader.read(|view, _| namespace::claims_in_the_way(view, own, update))
    }

    /// Waits until no claim is in the way of an update of the file. No other session can begin a claim while
    /// the returned guard exists. `None`: the wait took too long, and the client must send the update again.
    pub(super) async fn take_turn(
        &self,
        inode: InodeId,
        own: SessionId,
        update: &mut Update,
    ) -> Result<Option<OwnedMutexGuard<()>>, RpcError> {
        let until = runtime::now() + ClaimsRequest::WAIT_MAX;
        let queue = {
            let mut queues = self.queues.lock();
            queues.retain(|_, queue| queue.strong_count() > 0);
            let queue = queues.get(&inode).and_then(Weak::upgrade).unwrap_or_default();
            queues.insert(inode, Arc::downgrade(&queue));
            queue
        };
        let mut turn = runtime::timeout_at(until, queue.lock_owned()).await.ok();
        let has_rival = !self.in_the_way(own, update)?.is_empty();
        if turn.is_some()
            && !self.recall_found(Vec::new(), |_| self.in_the_way(own, update), until).await?.is_empty()
        {
            turn = None;
        }
        let mut starved = self.starved.lock();
        if let Update::ClaimRanges(_, RangeClaim::Begin { range, or_whole, .. }) = update {
            // The rival will be back, so leave it the rest of the file.
            *or_whole &= !has_rival || range.end.saturating_sub(range.start) < RangeClaim::WORTH_LEN_MIN;
        } else {
            starved.retain(|file, at| *file != inode && at.elapsed() < STARVED_FOR);
            starved.extend(turn.is_none().then(|| (inode, runtime::now())));
        }
        Ok(turn)
    }

    /// Recalls a claim without waiting for its end.
    pub(super) fn tell(&self, claim: Claim) {
        self.wanted.lock().insert(claim);
        self.signal(claim.session).notify_waiters();
    }

    /// Makes waiting recalls check their claims again. Call this after an update that may have released
    /// inodes or ranges.
    pub(super) fn look_again(&self) {
        self.ended.notify_waiters();
    }

    fn signal(&self, session: SessionId) -> &Notify {
        &self.signals[usize::try_from(session.0 % SIGNALS as u64).unwrap_or(0)]
    }

    async fn watch(&self, session: SessionId, until: Instant) -> Vec<Claim> {
        let bound = |n| Claim { session, number: n, inode: InodeId(n) };
        loop {
            // Register for the signal before the check, so that no wake-up is lost.
            let mut signal = pin!(self.signal(session).notified());
            signal.as_mut().enable();
            let of_session = bound(0)..=bound(u64::MAX);
            let wanted: Vec<Claim> =
                self.wanted.lock().extract_if(of_session, |_| true).take(Claim::BATCH_MAX).collect();
            if !wanted.is_empty() || runtime::timeout_at(until, signal).await.is_err() {
                return wanted;
            }
        }
    }

    /// Asks the writers to end their claims. Returns the claims that still stand at `until`.
    pub(super) async fn recall(&self, claims: Vec<Claim>, until: Instant) -> Result<Vec<Claim>, RpcError> {
        let left = self.recall_found(claims.clone(), Ok, until).await?;
        // The claims behind many joint ones may not fit into the next request.
        Ok(if left.len() > Claim::BATCH_MAX { claims } else { left })
    }

    /// As [`Claims::recall`]. Before each look, `find` may replace the claims that are left.
    async fn recall_found(
        &self,
        mut claims: Vec<Claim>,
        find: impl Fn(Vec<Claim>) -> Result<Vec<Claim>, RpcError>,
        until: Instant,
    ) -> Result<Vec<Claim>, RpcError> {
        let mut wanting = Wanting(self, BTreeSet::new());
        let mut next_recall = runtime::now();
        loop {
            let mut ended = pin!(self.ended.notified());
            ended.as_mut().enable();
            let (living, abandoned) = self.awaited(&find(claims)?)?;
            claims = living;
            for some in abandoned.chunks(Claim::BATCH_MAX) {
                self.end(some.to_vec()).await?;
            }
            let now = runtime::now();
            if claims.is_empty() || now >= until {
                return Ok(claims);
            }
            if now >= next_recall {
                next_recall = now + RECALL_PERIOD;
                wanting.1.extend(&claims);
                self.wanted.lock().extend(&claims);
                claims.iter().for_each(|claim| self.signal(claim.session).notify_waiters());
            }
            // Wait until a claim ends or the time is up. In both cases, the loop looks at the claims again.
            let _ = runtime::timeout_at(until.min(next_recall), ended).await;
        }
    }

    /// True if a tenant has ignored a recall for so long that its session must expire. Repeats that recall.
    pub(crate) fn is_overdue(&self, session: SessionId) -> Result<bool, RpcError> {
        let due = self.overdue.lock().of(session);
        let left = if due.is_empty() { due } else { self.awaited(&due)?.0 };
        left.iter().for_each(|delegation| self.tell(*delegation));
        Ok(!left.is_empty())
    }

    /// As [`Claims::standing`], for claims that somebody waits for.
    fn awaited(&self, claims: &[Claim]) -> Result<(Vec<Claim>, Vec<Claim>), RpcError> {
        let (living, abandoned) = self.standing(claims.to_vec())?;
        self.overdue.lock().note(claims, &living, runtime::now());
        Ok((living, abandoned))
    }

    /// The `claims` that still stand, in two lists: those of living sessions, and those of ended sessions.
    fn standing(&self, claims: Vec<Claim>) -> Result<(Vec<Claim>, Vec<Claim>), RpcError> {
        self.reader.read(|view, _| {
            let mut living = Vec::new();
            let mut abandoned = Vec::new();
            for claim in claims {
                let behind = if claim.is_delegation() && claim.inode == Claim::ALL_INODES {
                    Vec::from_iter(
                        namespace::delegation_of(view, claim.session)?
                            .filter(|delegation| *delegation == claim),
                    )
                } else if claim.is_delegation() {
                    Vec::from_iter(
                        namespace::delegation_on(view, claim.inode)?
                            .filter(|delegation| *delegation == claim),
                    )
                } else {
                    namespace::claims_behind(view, claim)?
                };
                for claim in behind {
                    let is_alive = namespace::session_alive(view, claim.session)?;
                    if is_alive { &mut living } else { &mut abandoned }.push(claim);
                }
            }
            Ok((living, abandoned))
        })
    }

    async fn end(&self, claims: Vec<Claim>) -> Result<(), RpcError> {
        if !claims.is_empty() {
            let ended = self.proposer.submit(Op::EndClaims(claims)).await?;
            ended.map_err(|error| RpcError::NotReady { reason: error.to_string() })?;
            self.ended.notify_waiters();
        }
        Ok(())
    }
}
