//! A client's registered life with the cluster: request ids, block ids, handles, and requests without an
//! answer.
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
use crate::types::{BlockId, InodeId, RequestId, SessionId};
use crate::wire::Applied;

use super::closes::Writing;
use super::lockers::{HeldRanges, Lockers};
use crate::error::ClientError;

/// Maximum number of updates in flight, including dropped ones that are being settled.
pub(crate) const IN_FLIGHT_MAX: usize = 1024;
/// Maximum number of request ids from the lowest unanswered one to the newest. The namespace remembers 4096
/// replies of a session; this limit is lower, to leave room for requests in flight.
const WINDOW_MAX: u64 = 4096 - IN_FLIGHT_MAX as u64;

/// Which requests were answered.
#[derive(Debug)]
struct Window {
    /// The lowest unanswered id; `answered[0]` belongs to it.
    base: u64,
    /// Whether each id from `base` on was answered. The first entry, if there is one, is false.
    answered: VecDeque<bool>,
    /// Number of requests that were given up and are not settled yet.
    given_up: usize,
}

impl Window {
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

/// A session of this client.
#[derive(Debug)]
pub(crate) struct Session {
    id: SessionId,
    ttl: Duration,
    window: Mutex<Window>,
    slots: Semaphore,
    moved: Notify,
    next_block: AtomicU64,
    handles: Mutex<Handles>,
    lockers: Lockers,
    gone: AtomicBool,
    /// The send time of the latest request whose answer confirmed that the session is alive.
    confirmed: Mutex<Option<Instant>>,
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
            window: Mutex::new(Window::new()),
            slots: Semaphore::new(IN_FLIGHT_MAX),
            moved: Notify::new(),
            next_block: AtomicU64::new(1),
            handles: Mutex::default(),
            lockers: Lockers::default(),
            gone: AtomicBool::new(false),
            confirmed: Mutex::default(),
            renewed: last.is_some(),
            before,
        }
    }

    /// Notes that the cluster has renewed the session, in answer to a request that was sent at `sent`.
    pub(crate) fn confirm(&self, sent: Instant) {
        *self.confirmed.lock() = Some(sent);
    }

    /// True if the cluster cannot have ended the session yet. The client counts on only three quarters of the
    /// ttl. The rest is a margin: clocks drift, and the leader that confirmed the session may already have
    /// been replaced.
    pub(crate) fn surely_lives(&self) -> bool {
        self.surely_lives_until().is_some_and(|until| runtime::now() < until)
    }

    /// The moment until which [`Session::surely_lives`] is true. Each confirmed keep-alive moves it.
    pub(crate) fn surely_lives_until(&self) -> Option<Instant> {
        self.confirmed.lock().map(|sent| sent + self.ttl * 3 / 4)
    }

    /// Call this before something is sent in the session. Fails if the session is gone.
    pub(crate) fn require_live(&self) -> Result<(), ClientError> {
        let (session, applied) = (self.id, Applied::No);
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
        let late = *count == 1 && (self.renewed || handles.denied.inodes.contains(&inode));
        drop(handles);
        Handle { session: self.clone(), inode, late, writing: None }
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

    /// True if this session or an older one has a handle on an inode.
    pub(crate) fn holds(&self, inode: InodeId) -> bool {
        let holds = |session: &Self| session.handles.lock().held.contains_key(&inode);
        holds(self) || self.older().any(|session| holds(&session))
    }

    /// The file locks of this session, by file and lock owner. A lock owner without an entry has nothing to
    /// release.
    pub(crate) const fn lockers(&self) -> &Lockers {
        &self.lockers
    }

    /// Whether any owner holds a lock on a file.
    pub(crate) fn has_lockers(&self, inode: InodeId) -> bool {
        self.lockers.any_holds(inode)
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
        let locks = self.lockers.held().filter(|_| !self.is_gone())?;
        let denied = self.handles.lock().denied.order.clone();
        let (next_request, next_block) = (self.window.lock().base, self.next_block.load(Ordering::Relaxed));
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
            window: Mutex::new(Window { base: handed.next_request, ..Window::new() }),
            next_block: AtomicU64::new(handed.next_block),
            handles: Mutex::new(Handles { denied, ..Handles::default() }),
            lockers: Lockers::holding(handed.locks),
            renewed: handed.renewed,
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
    /// Set while the file is written through this handle.
    pub(crate) writing: Option<Writing>,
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
mod tests {
    use super::super::retry::Watch;
    use super::*;
    use crate::coherence::updates::pending::PendingUpdate;
    use crate::types::{Cred, SetAttr, SetAttrs, Update};
    use std::future::Future;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};
    use tokio::sync::mpsc;

    fn poll_once<F: Future>(future: F) -> Option<F::Output> {
        match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(value) => Some(value),
            Poll::Pending => None,
        }
    }

    fn pending(
        session: &Arc<Session>,
        settle: &mpsc::UnboundedSender<PendingUpdate>,
    ) -> Option<PendingUpdate> {
        let update = SetAttrs { inode: InodeId(3), set: SetAttr::default(), by_handle: false };
        poll_once(PendingUpdate::take(session, &Cred::root(), Update::SetAttrs(update), settle))
    }

    fn lowest(session: &Session) -> u64 {
        session.window.lock().base
    }

    #[test]
    fn the_lowest_unanswered_id_is_exact_whatever_the_order_of_answers() {
        let session = Arc::new(Session::new(SessionId(7), Duration::from_secs(15), None));
        let (settle, _kept) = mpsc::unbounded_channel();
        let mut pending_updates: Vec<_> = (0..4).map(|_| pending(&session, &settle).unwrap()).collect();
        assert_eq!(pending_updates.iter().map(|t| t.id.0).collect::<Vec<_>>(), [1, 2, 3, 4]);
        for (position, expected) in [(2, 1), (0, 2), (0, 4), (0, 5)] {
            let mut done = pending_updates.remove(position);
            done.sending();
            done.answered();
            drop(done);
            assert_eq!(lowest(&session), expected);
        }
    }

    /// While the request of a dropped call may still be on its way, the cluster must not forget its reply.
    /// Otherwise a resend would be applied a second time.
    #[test]
    fn a_dropped_call_counts_as_unanswered_until_it_is_settled() {
        let session = Arc::new(Session::new(SessionId(7), Duration::from_secs(15), None));
        let (settle, mut settling) = mpsc::unbounded_channel();
        let mut dropped = pending(&session, &settle).unwrap();
        let mut refused = pending(&session, &settle).unwrap();
        dropped.sending();
        drop(dropped);
        refused.sending();
        refused.not_applied();
        drop(refused);
        assert_eq!(lowest(&session), 1);
        let mut settled = settling.try_recv().unwrap();
        assert!(settling.try_recv().is_err(), "what had no effect needs no settling");
        settled.answered();
        drop(settled);
        assert_eq!(lowest(&session), 3);
    }

    /// A new update waits until every given-up update is settled. Otherwise a follower could still have a
    /// given-up truncate, and forward it to the next leader after the client has written the file anew. The
    /// truncate would then destroy the new bytes.
    #[test]
    fn no_update_begins_before_a_given_up_one_is_settled() {
        let session = Arc::new(Session::new(SessionId(7), Duration::from_secs(15), None));
        let (settle, mut settling) = mpsc::unbounded_channel();
        let mut given_up = pending(&session, &settle).unwrap();
        given_up.sending();
        drop(given_up);
        assert!(pending(&session, &settle).is_none());
        assert!(
            poll_once(PendingUpdate::take(&session, &Cred::root(), Update::CloseSession, &settle)).is_some(),
            "the end of the session ends all updates"
        );
        // Imitate a settling worker that takes the pending update but is dropped before the answer comes. The
        // pending update returns to the queue.
        drop(settling.try_recv().unwrap());
        assert!(pending(&session, &settle).is_none());
        let mut settled = settling.try_recv().unwrap();
        settled.answered();
        drop(settled);
        assert!(pending(&session, &settle).is_some());
    }

    #[test]
    fn requests_in_flight_and_the_window_are_bounded_and_slots_are_reused() {
        let session = Arc::new(Session::new(SessionId(7), Duration::from_secs(15), None));
        let (settle, _kept) = mpsc::unbounded_channel();
        let mut pending_updates: Vec<_> =
            (0..IN_FLIGHT_MAX).map(|_| pending(&session, &settle).unwrap()).collect();
        assert!(pending(&session, &settle).is_none());
        let first = pending_updates.remove(0);
        pending_updates.clear();
        let mut count = 0;
        while let Some(mut next) = pending(&session, &settle) {
            next.answered();
            count += 1;
        }
        assert_eq!(count, WINDOW_MAX - IN_FLIGHT_MAX as u64);
        drop(first);
        assert!(pending(&session, &settle).is_some());
    }

    #[test]
    fn handles_are_counted() {
        let session = Arc::new(Session::new(SessionId(7), Duration::from_secs(15), None));
        let first = session.hold(InodeId(3));
        let second = session.hold(InodeId(3));
        drop(first);
        assert!(session.holds(InodeId(3)));
        assert!(!second.is_late());
        drop(second);
        assert!(!session.holds(InodeId(3)));
    }

    /// A late handle may fail to keep an orphan alive. A handle is late if the session has already told the
    /// cluster "I do not hold this inode". If the client had an older session, the first handle on any inode
    /// is late.
    #[test]
    fn an_open_is_late_after_the_session_has_denied_holding_the_inode() {
        let session = Arc::new(Session::new(SessionId(7), Duration::from_secs(15), None));
        assert!(!session.hold(InodeId(3)).is_late());
        assert!(!session.may_hold(InodeId(3)));
        let late = session.hold(InodeId(3));
        assert!(late.is_late());
        assert!(!session.hold(InodeId(4)).is_late());
        // If an inode became an orphan before a session began, the cluster does not ask that session about
        // it.
        let renewed = Arc::new(Session::new(SessionId(8), Duration::from_secs(15), Some(&session)));
        assert!(renewed.hold(InodeId(4)).is_late());
    }

    /// A file that was opened in an older session stays held in the next one. Otherwise a program that runs
    /// from the mount dies of SIGBUS when another client replaces its file.
    #[test]
    fn a_file_opened_in_an_older_session_stays_held() {
        let new = |id, last: Option<&Arc<Session>>| {
            Arc::new(Session::new(SessionId(id), Duration::from_secs(15), last))
        };
        let first = new(7, None);
        let (running, closed) = (first.hold(InodeId(3)), first.hold(InodeId(4)));
        let second = new(8, Some(&first));
        drop((first, closed));
        let third = new(9, Some(&second));
        drop(second);
        assert!(third.is_holding() && third.may_hold(InodeId(3)));
        assert!(!third.may_hold(InodeId(4)));
        drop(running);
        assert!(!third.is_holding() && !third.may_hold(InodeId(3)));
    }

    /// Another client may unlink a new file before the reply to the create arrives here. The file must not be
    /// freed then. But a session that always has some create in flight must not keep every orphan alive.
    #[test]
    fn an_inode_that_a_create_may_have_made_counts_as_held() {
        let session = Arc::new(Session::new(SessionId(7), Duration::from_secs(15), None));
        assert!(!session.may_hold(InodeId(3)));
        let first = session.making();
        assert!(session.may_hold(InodeId(3)));
        let second = session.making();
        assert!(session.may_hold(InodeId(3)), "the first create may have made it");
        let handle = session.hold(InodeId(4));
        drop(first);
        assert!(!session.may_hold(InodeId(3)), "the second began after the question");
        assert!(session.may_hold(InodeId(4)));
        drop((second, handle));
        assert!(!session.may_hold(InodeId(4)));
    }
}
