//! When each session was last heard of. A keep-alive is not a command; only the expiry
//! of a session is committed.
//!
//! A tick reads the new sessions, those that may have expired, and one page of the others, to notice which
//! were closed. Holds: after a tick, every open session is known; a closed one may be, until its turn.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::gone_since;
use super::presence::Presence;
use crate::namespace::clients::Holders;
use crate::namespace::{self, View, ViewError};
use crate::runtime::Instant;
use crate::types::SessionId;

/// Maximum number of sessions that one command ends: ending one session may delete thousands of remembered
/// replies.
const EXPIRED_MAX: usize = 16;

/// A client whose next keep-alive is this late has been cut off.
const ACTIVE_FOR: Duration = Duration::from_secs(4);

#[derive(Default)]
pub(super) struct SessionTable {
    alive: BTreeSet<SessionId>,
    /// The ttl of each session, by a moment before which it does not expire.
    due: BTreeMap<(Instant, SessionId), Duration>,
    /// The next page begins after this session.
    cursor: Option<SessionId>,
    seen: BTreeMap<SessionId, Presence>,
    /// The sessions that have lapsed under this leader.
    departed: BTreeMap<SessionId, Presence>,
    /// The first tick. Sessions that have lapsed before it are silent from then on.
    began: Option<Instant>,
    /// Sessions whose end is decided, and not applied yet.
    ending: BTreeSet<SessionId>,
}

impl SessionTable {
    pub(super) const fn alive(&self) -> &BTreeSet<SessionId> {
        &self.alive
    }

    /// The last moment at which a session that has fallen silent may have reached the cluster.
    pub(super) fn active_until(&self, session: SessionId) -> Option<Instant> {
        self.seen.get(&session).map(|seen| seen.heard + ACTIVE_FOR)
    }

    /// Notes a keep-alive. Returns false if the leader has already decided to end the session. The client
    /// must then not be told that its session lives.
    pub(super) fn seen(&mut self, session: SessionId, now: Instant) -> bool {
        let is_in_time = !self.ending.contains(&session);
        if is_in_time {
            self.seen.entry(session).or_insert(Presence::new(now)).hear(now);
        }
        is_in_time
    }

    fn presence(&self, session: SessionId, now: Instant) -> Presence {
        let known = self.seen.get(&session).or_else(|| self.departed.get(&session));
        known.copied().unwrap_or(Presence::away(self.began.unwrap_or(now)))
    }

    /// Notes that the client of the session `earlier` goes on in `session`.
    pub(super) fn resumed(&mut self, session: SessionId, earlier: SessionId, now: Instant) {
        let earlier = self.presence(earlier, now);
        self.seen.entry(session).or_insert(Presence::new(now)).resume(earlier, now);
    }

    /// True if `holders` have had their time to return, for a client whose request waits in a queue.
    pub(super) fn yield_to_waiter(&self, holders: &Holders, waiter: SessionId, now: Instant) -> bool {
        self.yield_to(holders, &self.presence(waiter, now), now)
    }

    /// The same for a client whose request has just arrived.
    pub(super) fn yield_to_caller(&self, holders: &Holders, caller: SessionId, now: Instant) -> bool {
        let mut rival = self.seen.get(&caller).copied().unwrap_or(Presence::new(now));
        rival.hear(now);
        self.yield_to(holders, &rival, now)
    }

    fn yield_to(&self, holders: &Holders, rival: &Presence, now: Instant) -> bool {
        holders.iter().all(|(holder, &ttl_ms)| {
            rival.has_outlasted(self.presence(*holder, now).heard, Duration::from_millis(ttl_ms.into()), now)
        })
    }

    /// Forgets the ended sessions that no client can resume.
    pub(super) fn keep_departed(&mut self, is_lapsed: impl Fn(SessionId) -> bool) {
        self.departed.retain(|session, _| is_lapsed(*session));
    }

    /// The sessions that were silent for longer than their ttl. The silence of a new session counts from now.
    pub(super) fn expired(
        &mut self,
        view: &dyn View,
        page_max: usize,
        now: Instant,
    ) -> Result<Vec<SessionId>, ViewError> {
        self.began.get_or_insert(now);
        self.follow(view, page_max, now)?;
        while self.ending.len() < EXPIRED_MAX
            && let Some(first) = self.due.first_entry().filter(|first| first.key().0 < now)
        {
            let ((_, session), ttl) = first.remove_entry();
            let Some(end) = self.seen.get(&session).map(|seen| seen.heard + ttl) else { continue };
            if end >= now {
                self.due.insert((end, session), ttl);
            } else if namespace::session_alive(view, session)? {
                self.ending.insert(session);
            }
        }
        Ok(self.ending.iter().copied().collect())
    }

    /// Forgets ended sessions, and learns new ones.
    fn follow(&mut self, view: &dyn View, page_max: usize, now: Instant) -> Result<(), ViewError> {
        let page = namespace::sessions_after(view, self.cursor, page_max)?;
        let end = if page.len() >= page_max { page.last().map(|info| info.session) } else { None };
        let mut gone = gone_since(&self.seen, (self.cursor, end), page.iter().map(|info| info.session));
        self.cursor = end;
        for session in &self.ending {
            gone.extend((!namespace::session_alive(view, *session)?).then_some(*session));
        }
        for session in &gone {
            self.alive.remove(session);
            self.departed.extend(self.seen.remove_entry(session));
            self.ending.remove(session);
        }
        // A new session has a higher id than all before it.
        for info in namespace::sessions_after(view, self.alive.last().copied(), usize::MAX)? {
            let ttl = Duration::from_millis(info.ttl_ms.into());
            let seen = self.seen.entry(info.session).or_insert(Presence::new(now));
            seen.set_ttl(ttl);
            self.alive.insert(info.session);
            self.due.insert((seen.heard + ttl, info.session), ttl);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::{Command, MemoryView, Op, Txn};
    use crate::types::{ClusterId, Cred, Layout, OpenSession, RequestId, Timestamp, Update};

    fn apply(view: &mut MemoryView, op: Op) {
        let mut txn = Txn::new(&*view);
        namespace::apply(&mut txn, &Command { at: Timestamp(1), op }).unwrap().unwrap();
        let changes = txn.finish();
        view.store(&changes);
    }

    fn open(view: &mut MemoryView, ttl_ms: u32) {
        let update = Update::OpenSession(OpenSession { ttl_ms, label: String::new() });
        let session = SessionId(0);
        let request = RequestId(0);
        let cred = Cred::root();
        apply(view, Op::Client { session, request, lowest_unanswered: request, cred, update });
    }

    fn with_sessions(ttls: &[u32]) -> MemoryView {
        let mut view = MemoryView::default();
        apply(&mut view, Op::Found { cluster: ClusterId(1), hash_seed: 2, layout: Layout::default() });
        ttls.iter().for_each(|ttl_ms| open(&mut view, *ttl_ms));
        view
    }

    #[test]
    fn a_session_expires_after_its_ttl_of_silence_under_this_leader_and_not_before() {
        let start = crate::runtime::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut table = SessionTable::default();
        let view = with_sessions(&[1000, 5000]);
        assert!(table.expired(&view, 1, at(0)).unwrap().is_empty());
        table.seen(SessionId(1), at(900));
        assert!(table.expired(&view, 1, at(1900)).unwrap().is_empty());
        assert_eq!(table.expired(&view, 1, at(1901)).unwrap(), [SessionId(1)]);
        assert!(!table.seen(SessionId(1), at(5000)), "the end of the session is on its way into the log");
        assert_eq!(table.expired(&view, 1, at(5001)).unwrap(), [SessionId(1), SessionId(2)]);
        assert!(SessionTable::default().expired(&view, 1, at(5001)).unwrap().is_empty());
    }

    #[test]
    fn only_the_news_of_a_close_waits_for_its_page() {
        let now = crate::runtime::now();
        let mut table = SessionTable::default();
        let mut view = with_sessions(&[1000; 40]);
        assert!(table.expired(&view, 2, now).unwrap().is_empty());
        open(&mut view, 1000);
        apply(&mut view, Op::ExpireSessions(vec![SessionId(6)]));
        for count in [41, 40] {
            assert!(table.expired(&view, 2, now).unwrap().is_empty());
            assert_eq!(table.alive().len(), count);
        }
        for count in [16, 16, 8, 0] {
            let expired = table.expired(&view, 2, now + Duration::from_secs(2)).unwrap();
            assert_eq!(expired.len(), count);
            apply(&mut view, Op::ExpireSessions(expired));
        }
        assert!(table.alive().is_empty() && table.seen.is_empty() && table.due.is_empty());
    }
}
