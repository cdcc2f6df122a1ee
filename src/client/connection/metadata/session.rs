//! A client session, as Raft uses them to detect repeated requests. It gives out request ids, block ids and
//! handles, and tracks the requests that have no answer yet.
//!
//! `updates` sends every update through a `PendingUpdate`, which takes its request id here.
//! Holds: `lowest_unanswered` is exact. A request counts as unanswered until the client has its answer, or
//! knows that the request had no effect. If a call is dropped while its outcome is unknown, its request stays
//! unanswered until the settling worker (in `workers`) has an answer for the request id. Otherwise the
//! cluster would forget a reply that a late resend still needs, and apply the update twice.
//! Not here: sending (`retry`), keep-alives (`workers`).

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, Semaphore};

use crate::runtime::{self, Instant};
use crate::types::sessions::Resumed;
use crate::types::{BlockId, Epoch, InodeId, RequestId, SessionId, Timestamp, UpdateResult};
use crate::wire::Applied;

use super::closes::OpenForWriting;
use super::lockers::{HeldRanges, Lockers};
use super::site_gaps::SiteGaps;
use crate::error::ClientError;

/// Maximum number of updates in flight, including dropped ones that are being settled.
pub(crate) const IN_FLIGHT_MAX: usize = 1024;
/// Maximum number of request ids from the lowest unanswered one to the newest. The namespace remembers 4096
/// replies of a session; this limit is lower, to leave room for requests in flight.
const WINDOW_MAX: u64 = 4096 - IN_FLIGHT_MAX as u64;

/// Which requests were answered.
#[derive(Debug)]
struct ReplyWindow {
    /// The lowest unanswered id; `answered[0]` belongs to it.
    base: u64,
    /// Whether each id from `base` on was answered. The first entry, if there is one, is false.
    answered: VecDeque<bool>,
    /// Number of requests that were given up and are not settled yet.
    given_up: usize,
}

impl ReplyWindow {
    const fn new() -> Self {
        Self { base: 1, answered: VecDeque::new(), given_up: 0 }
    }

    fn len(&self) -> u64 {
        self.answered.len() as u64
    }

    fn take(&mut self) -> u64 {
        let id = self.base + self.len();
        self.answered.push_back(false);
        id
    }

    /// Marks `id` as answered. Returns true if the lowest unanswered id moved.
    fn finish(&mut self, id: u64) -> bool {
        let slot = id.checked_sub(self.base).and_then(|i| usize::try_from(i).ok());
        if let Some(answered) = slot.and_then(|i| self.answered.get_mut(i)) {
            *answered = true;
        }
        let before = self.base;
        while self.answered.front() == Some(&true) {
            self.answered.pop_front();
            self.base += 1;
        }
        self.base != before
    }
}

/// How many inodes [`Denied`] remembers; they take 1 MiB. The oldest inode is forgotten first. An entry
/// matters only if a program opens the inode after the denial. The inode has no name by then, so the program
/// must have looked it up earlier, and an open follows its lookup within moments. An inode that was denied
/// longer ago is either gone, or is opened without a lookup, through an old descriptor (`O_PATH`).
const DENIED_MAX: usize = 1 << 15;

/// Inodes for which the session has told the cluster "I do not hold it". That answer is final.
#[derive(Debug, Default)]
struct Denied {
    inodes: HashSet<InodeId>,
    order: VecDeque<InodeId>,
}

impl Denied {
    fn insert(&mut self, inode: InodeId) {
        if !self.inodes.insert(inode) {
            return;
        }
        self.order.push_back(inode);
        if self.order.len() > DENIED_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.inodes.remove(&oldest);
        }
    }
}

/// Inodes that the session holds or is about to hold.
#[derive(Debug, Default)]
struct Handles {
    denied: Denied,
    /// True once the session may have denied whole ranges of inodes.
    is_surveyed: bool,
    /// Number of handles by inode.
    held: HashMap<InodeId, u32>,
    /// The numbers of the create requests in flight; `next_making` numbers them in order. The session holds a
    /// new inode from the start of its create, but learns the inode's id only from the answer.
    making: BTreeSet<u64>,
    next_making: u64,
    /// Orphans about which the cluster asked "do you hold it?" while create requests were in flight. Each
    /// value is the number of the first create after the question. That create and later ones cannot have
    /// made the orphan.
    asked: HashMap<InodeId, u64>,
}

/// What the client has learnt about a session after its end.
#[derive(Debug, Default)]
struct Ending {
    /// The replies to the requests that were unanswered. `None`: the request has had no effect.
    replies: HashMap<RequestId, Option<UpdateResult>>,
    /// The files whose locks were lost with this session or a later one.
    lost: BTreeSet<InodeId>,
    is_evicted: bool,
}

/// A session of this client.
#[derive(Debug)]
pub(crate) struct Session {
    id: SessionId,
    ttl: Duration,
    window: Mutex<ReplyWindow>,
    slots: Semaphore,
    moved: Notify,
    next_block: AtomicU64,
    /// For each site, the blocks that it may lack.
    pub(crate) gaps: Mutex<[SiteGaps; 2]>,
    /// The outage of a site for which the cluster has last granted a waiver.
    pub(crate) waived: tokio::sync::Mutex<Option<Epoch>>,
    /// Its clones count the publishes that rely on a waiver.
    pub(crate) permits: Arc<()>,
    handles: Mutex<Handles>,
    lockers: Lockers,
    gone: AtomicBool,
    /// The send time of the latest request whose answer confirmed that the session is alive.
    confirmed: Mutex<Option<(Instant, Timestamp)>>,
    /// True once the cluster knows who the client is.
    pub(crate) is_introduced: AtomicBool,
    /// True if another program has had the session, and may have introduced itself in it.
    pub(crate) is_inherited: bool,
    ending: Mutex<Ending>,
    /// True if the client had an older session.
    renewed: bool,
    /// The previous session, and all older sessions that were still in memory when this session began. The
    /// handle of an open file keeps its session in memory.
    before: Vec<Weak<Session>>,
}

impl Session {
    /// Makes the session that the cluster has granted. `last` is the client's previous session.
    pub(crate) fn new(id: SessionId, ttl: Duration, last: Option<&Arc<Self>>) -> Self {
        let mut before: Vec<_> = last.iter().flat_map(|last| &last.before).cloned().collect();
        before.retain(|session| session.strong_count() > 0);
        before.extend(last.map(Arc::downgrade));
        Self {
            id,
            ttl,
            window: Mutex::new(ReplyWindow::new()),
            slots: Semaphore::new(IN_FLIGHT_MAX),
            moved: Notify::new(),
            next_block: AtomicU64::new(1),
            gaps: Mutex::default(),
            waived: tokio::sync::Mutex::default(),
            permits: Arc::default(),
            handles: Mutex::default(),
            lockers: last.map_or_else(|| Lockers::holding(id, Vec::new()), |last| last.lockers.clone()),
            gone: AtomicBool::new(false),
            confirmed: Mutex::default(),
            is_introduced: AtomicBool::new(false),
            is_inherited: false,
            ending: Mutex::default(),
            renewed: last.is_some(),
            before,
        }
    }

    /// Notes that the cluster has renewed the session, in answer to a request that was sent at `sent`.
    pub(crate) fn confirm(&self, sent: Instant) {
        let ago = i64::try_from(sent.elapsed().as_nanos()).unwrap_or(i64::MAX);
        *self.confirmed.lock() = Some((sent, Timestamp(runtime::wall_clock().0.saturating_sub(ago))));
    }

    /// As [`Session::surely_lives`], and also by the wall clock, which goes on while the machine sleeps.
    pub(crate) fn is_confirmed(&self) -> bool {
        let margin = u64::try_from((self.ttl * 3 / 4).as_millis()).unwrap_or(u64::MAX);
        let is_recent =
            self.confirmed.lock().is_some_and(|(_, at)| runtime::wall_clock() < at.plus_millis(margin));
        is_recent && self.surely_lives() && !self.is_gone()
    }

    /// True if the cluster cannot have ended the session yet. The client counts on only three quarters of the
    /// ttl. The rest is a margin: clocks drift, and the leader that confirmed the session may already have
    /// been replaced.
    pub(crate) fn surely_lives(&self) -> bool {
        self.surely_lives_until().is_some_and(|until| runtime::now() < until)
    }

    /// The moment until which [`Session::surely_lives`] is true. Each confirmed keep-alive moves it.
    pub(crate) fn surely_lives_until(&self) -> Option<Instant> {
        self.confirmed.lock().map(|(sent, _)| sent + self.ttl * 3 / 4)
    }

    /// Call this before something is sent in the session. Fails if the session is gone.
    pub(crate) fn require_live(&self) -> Result<(), ClientError> {
        let session = self.id;
        let applied = Applied::No;
        if self.is_gone() { Err(ClientError::SessionExpired { session, applied }) } else { Ok(()) }
    }

    /// The session's id.
    pub(crate) const fn id(&self) -> SessionId {
        self.id
    }

    /// The ttl that the cluster granted.
    pub(crate) const fn ttl(&self) -> Duration {
        self.ttl
    }

    /// True if the cluster said that the session is over.
    pub(crate) fn is_gone(&self) -> bool {
        self.gone.load(Ordering::Relaxed)
    }

    /// Notes that the cluster said that the session is over.
    pub(crate) fn set_gone(&self) {
        self.gone.store(true, Ordering::Relaxed);
        self.moved.notify_waiters();
    }

    /// A block id that was never used.
    pub(crate) fn next_block(&self) -> BlockId {
        BlockId { session: self.id, index: self.next_block.fetch_add(1, Ordering::Relaxed) }
    }

    /// Returns a handle on `inode`. The session holds the inode until the handle is dropped.
    pub(crate) fn hold(self: &Arc<Self>, inode: InodeId) -> Handle {
        let mut handles = self.handles.lock();
        let count = handles.held.entry(inode).or_insert(0);
        *count += 1;
        // If the client had an older session, the inode may have become an orphan before this session began.
        // The cluster does not ask this session about such an inode, and may free it.
        let is_first = *count == 1;
        let is_in_doubt = is_first && handles.is_surveyed;
        let late = is_first && (self.renewed || handles.denied.inodes.contains(&inode));
        drop(handles);
        Handle { session: self.clone(), inode, late, is_in_doubt, writing: None }
    }

    /// Notes that a create is on its way. The caller drops the returned guard once it has a handle on the new
    /// inode.
    pub(crate) fn making(self: &Arc<Self>) -> Making {
        let mut handles = self.handles.lock();
        let number = handles.next_making;
        handles.next_making += 1;
        handles.making.insert(number);
        drop(handles);
        Making { session: self.clone(), number }
    }

    /// Older sessions in which a file is still open.
    fn older(&self) -> impl Iterator<Item = Arc<Self>> {
        self.before.iter().filter_map(Weak::upgrade)
    }

    /// Whether any file is open, in this session or an older one.
    pub(crate) fn is_holding(&self) -> bool {
        !self.handles.lock().held.is_empty() || self.older().any(|s| !s.handles.lock().held.is_empty())
    }

    /// Answers the cluster's question whether this session holds an orphan. A "no" is final. But a create in
    /// flight may have made this very inode, and the session learns the inode's id only from the reply. So
    /// the answer stays "yes" while a create is in flight that began before the cluster first asked.
    pub(crate) fn may_hold(&self, inode: InodeId) -> bool {
        // Look at older sessions too. Reading needs no live session. So if a program only reads a file, the
        // handle stays in the session that opened the file. If an older session has any create in flight,
        // answer "yes"; such creates end soon.
        let held_before = |handles: &Handles| handles.held.contains_key(&inode) || !handles.making.is_empty();
        if self.older().any(|session| held_before(&session.handles.lock())) {
            return true;
        }
        let mut handles = self.handles.lock();
        if handles.held.contains_key(&inode) {
            handles.asked.remove(&inode);
            return true;
        }
        let Some(oldest) = handles.making.first().copied() else {
            handles.asked.remove(&inode);
            handles.denied.insert(inode);
            return false;
        };
        let next = handles.next_making;
        let first_after = *handles.asked.entry(inode).or_insert(next);
        if oldest >= first_after {
            handles.asked.remove(&inode);
            handles.denied.insert(inode);
            return false;
        }
        true
    }

    /// The number that the next create will get.
    pub(crate) fn next_making(&self) -> u64 {
        self.handles.lock().next_making
    }

    /// All held inodes, for the answer to a survey that came when `making` was the next create. `None` while
    /// an earlier create is in flight: it may have made any inode.
    pub(crate) fn held_for_survey(&self, making: u64) -> Option<BTreeSet<InodeId>> {
        let mut held = BTreeSet::new();
        // Handles move only into newer sessions, so this order misses none.
        for session in self.older() {
            let handles = session.handles.lock();
            handles.making.is_empty().then(|| held.extend(handles.held.keys().copied()))?;
        }
        let mut handles = self.handles.lock();
        handles.is_surveyed = true;
        held.extend(handles.held.keys().copied());
        handles.making.first().is_none_or(|oldest| *oldest >= making).then_some(held)
    }

    /// True if this session or an older one has a handle on an inode.
    pub(crate) fn holds(&self, inode: InodeId) -> bool {
        let holds = |session: &Self| session.handles.lock().held.contains_key(&inode);
        holds(self) || self.older().any(|session| holds(&session))
    }

    /// Up to `limit` of the inodes on which this session or an older one has a handle.
    pub(crate) fn held_inodes(&self, limit: usize) -> BTreeSet<InodeId> {
        let of = |session: &Self| Vec::from_iter(session.handles.lock().held.keys().copied());
        let all =
            BTreeSet::from_iter(of(self).into_iter().chain(self.older().flat_map(|session| of(&session))));
        // The newest files are the likeliest to be temporary ones.
        all.into_iter().rev().take(limit).collect()
    }

    /// The file locks of this client, by file and lock owner. A lock owner without an entry has nothing to
    /// release.
    pub(crate) const fn lockers(&self) -> &Lockers {
        &self.lockers
    }

    /// True if locks on a file were lost with this session or a later one. Ask this once there is a new one.
    pub(crate) fn has_lost_locks(&self, inode: InodeId) -> bool {
        self.ending.lock().lost.contains(&inode)
    }

    /// True if an operator has evicted this session or a later one. Ask this once there is a new one.
    pub(crate) fn is_evicted(&self) -> bool {
        self.ending.lock().is_evicted
    }

    /// The reply that the cluster has kept for a request, if the client could ask for it. The inner `None`
    /// means that the request has had no effect.
    pub(crate) fn kept_reply(&self, request: RequestId) -> Option<Option<UpdateResult>> {
        self.ending.lock().replies.remove(&request)
    }

    /// The first `limit` requests without an answer.
    pub(crate) fn unanswered_requests(&self, limit: usize) -> Vec<RequestId> {
        let window = self.window.lock();
        let open = (window.base..).zip(&window.answered).filter(|(_, is_answered)| !**is_answered);
        open.map(|(id, _)| RequestId(id)).take(limit).collect()
    }

    /// Passes the locks of this ended session on to `next`. Without `resumed`, all are lost. `asked` are the
    /// requests whose replies it has. Returns the number of files whose locks are lost.
    pub(crate) fn pass_on(
        &self,
        next: Option<SessionId>,
        resumed: Option<&Resumed>,
        asked: &[RequestId],
    ) -> usize {
        let taken =
            resumed.filter(|resumed| !resumed.is_evicted).map(|resumed| BTreeSet::from_iter(&resumed.lost));
        let lost =
            self.lockers.move_to(next, |inode| taken.as_ref().is_none_or(|taken| taken.contains(&inode)));
        let note = |session: &Self| {
            let mut ending = session.ending.lock();
            ending.lost.extend(&lost);
            ending.is_evicted |= resumed.is_some_and(|resumed| resumed.is_evicted);
        };
        note(self);
        self.older().for_each(|session| note(&session));
        if let Some(resumed) = resumed {
            let replies = &mut self.ending.lock().replies;
            replies.extend(asked.iter().map(|request| (*request, None)));
            for (request, result) in resumed.results() {
                match result {
                    Ok(result) => replies.insert(request, Some(result)),
                    Err(_) => replies.remove(&request),
                };
            }
        }
        lost.len()
    }

    /// Waits until another request may be in flight, then returns the next request id and the lowest
    /// unanswered id. With `in_order`, also waits until all given-up updates are settled. So no given-up
    /// update can take effect after the new request, even if a server has kept a copy of the given-up update.
    pub(crate) async fn take(&self, in_order: bool) -> (RequestId, RequestId) {
        let permit = self.slots.acquire().await;
        loop {
            // Registered before the check, so that a wake-up in between is not lost.
            let moved = self.moved.notified();
            tokio::pin!(moved);
            moved.as_mut().enable();
            {
                let mut window = self.window.lock();
                let may_begin = window.len() < WINDOW_MAX && (window.given_up == 0 || !in_order);
                if may_begin || self.is_gone() {
                    let id = RequestId(window.take());
                    // Keep the permit until `finish` adds it back to the semaphore. (`permit` is always `Ok`,
                    // because the semaphore is never closed.)
                    if let Ok(permit) = permit {
                        permit.forget();
                    }
                    return (id, RequestId(window.base));
                }
            }
            // The window is full because an old request is still unanswered, or a request was given up and is
            // not settled yet. `finish` wakes this task.
            moved.await;
        }
    }

    /// The length of the window: the number of requests from the lowest unanswered one to the newest.
    #[cfg(test)]
    pub(crate) fn unanswered(&self) -> u64 {
        self.window.lock().len()
    }

    /// Notes that a request was given up and must be settled.
    pub(crate) fn give_up(&self) {
        self.window.lock().given_up += 1;
    }

    pub(crate) fn finish(&self, request: RequestId, given_up: bool) {
        let mut window = self.window.lock();
        let moved = window.finish(request.0);
        window.given_up -= usize::from(given_up);
        drop(window);
        self.slots.add_permits(1);
        if moved || given_up {
            self.moved.notify_waiters();
        }
    }
}

/// A session on its way to another process (`handover`).
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HandedSession {
    id: SessionId,
    ttl: Duration,
    next_request: u64,
    next_block: u64,
    locks: HeldRanges,
    denied: VecDeque<InodeId>,
    renewed: bool,
}

impl Session {
    /// Returns when no update is in flight. None begins until [`Session::thaw`].
    pub(crate) async fn freeze(&self) {
        // The semaphore is never closed.
        if let Ok(all) = self.slots.acquire_many(u32::try_from(IN_FLIGHT_MAX).expect("a small number")).await
        {
            all.forget();
        }
    }

    pub(crate) fn thaw(&self) {
        self.slots.add_permits(IN_FLIGHT_MAX);
    }

    /// The state of a frozen session. `None` if it is gone, or a lock request has not ended.
    pub(crate) fn handed(&self) -> Option<HandedSession> {
        let locks = self.lockers.held()?;
        if self.is_gone() {
            return None;
        }
        let denied = self.handles.lock().denied.order.clone();
        let next_request = self.window.lock().base;
        let next_block = self.next_block.load(Ordering::Relaxed);
        Some(HandedSession {
            id: self.id,
            ttl: self.ttl,
            next_request,
            next_block,
            locks,
            denied,
            renewed: self.renewed,
        })
    }

    pub(crate) fn inherit(handed: HandedSession) -> Self {
        let denied = Denied { inodes: handed.denied.iter().copied().collect(), order: handed.denied };
        Self {
            window: Mutex::new(ReplyWindow { base: handed.next_request, ..ReplyWindow::new() }),
            next_block: AtomicU64::new(handed.next_block),
            handles: Mutex::new(Handles { denied, is_surveyed: true, ..Handles::default() }),
            lockers: Lockers::holding(handed.id, handed.locks),
            renewed: handed.renewed,
            is_inherited: true,
            ..Self::new(handed.id, handed.ttl, None)
        }
    }
}

/// One open of a file. While the handle lives, the inode stays, even without a name.
#[derive(Debug)]
pub(crate) struct Handle {
    session: Arc<Session>,
    inode: InodeId,
    late: bool,
    /// True if the session may have denied a range with this inode. Only the leader knows what came of that.
    pub(crate) is_in_doubt: bool,
    /// Set while the file is written through this handle.
    pub(crate) writing: Option<OpenForWriting>,
}

impl Handle {
    /// The session that holds the inode.
    pub(crate) const fn session(&self) -> &Arc<Session> {
        &self.session
    }

    /// The inode that is held.
    pub(crate) const fn inode(&self) -> InodeId {
        self.inode
    }

    /// True if the handle may have come too late to keep an orphan alive. The cluster may already have
    /// concluded that this session does not hold the inode, and may have freed it.
    pub(crate) const fn is_late(&self) -> bool {
        self.late
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        let mut handles = self.session.handles.lock();
        if let Some(count) = handles.held.get_mut(&self.inode) {
            *count -= 1;
            if *count == 0 {
                handles.held.remove(&self.inode);
            }
        }
    }
}

/// A guard that exists while a create request is in flight; see [`Session::making`].
#[derive(Debug)]
pub(crate) struct Making {
    session: Arc<Session>,
    number: u64,
}

impl Drop for Making {
    fn drop(&mut self) {
        self.session.handles.lock().making.remove(&self.number);
    }
}

#[cfg(test)]
mod tests;
