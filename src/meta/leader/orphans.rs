//! Which sessions may still hold a handle on an orphan.
//!
//! Opening a file is not a command, so the namespace does not know which sessions hold an orphan. The leader
//! asks them: every session that existed when the inode lost its last dentry says with its keep-alive whether
//! it holds the inode. An orphan that no session holds is freed.
//!
//! An inode that was made without a dentry can be held only by the session that made it, so only that session
//! is asked. If the inode gets a dentry, the leader forgets the inode. If it loses that dentry later, it is
//! an orphan like any other.

use std::collections::{BTreeMap, BTreeSet};

use super::gone_since;
use crate::namespace::OrphanInfo;
use crate::runtime::Instant;
use crate::types::{InodeId, SessionId, Timestamp};

/// The maximum number of orphans that the answer to one keep-alive asks about. A session that gets questions
/// sends its next keep-alive at once.
const QUESTIONS_MAX: usize = 1024;
/// Maximum number of orphans that one command frees. A small file is freed whole, a large one in steps.
const FREED_MAX: usize = 256;

/// Some orphans of `page` that lost their last dentry before session `kept_below` began. They come from a
/// restored dump, so no session holds them.
pub(super) fn restored(page: &[OrphanInfo], kept_below: SessionId) -> Vec<InodeId> {
    page.iter().filter(|o| o.sessions_below < kept_below).take(FREED_MAX).map(|o| o.inode).collect()
}

/// What the leader waits for before it frees an orphan.
struct Waiting {
    /// The only session that may hold the inode, if the inode was made without a dentry. If the namespace
    /// later shows a different `holder`, the inode has had a dentry meanwhile. Then the leader asks all
    /// sessions.
    holder: Option<SessionId>,
    /// When the inode became an orphan. A file in the trash may be one several times.
    at: Timestamp,
    /// It grows when a session takes the orphan over from a lapsed one.
    sessions_below: SessionId,
    /// When the leader began to ask.
    since: Instant,
    /// Sessions that have not yet said that they do not hold the inode.
    sessions: BTreeSet<SessionId>,
}

#[derive(Default)]
pub(super) struct OrphanTable {
    waiting: BTreeMap<InodeId, Waiting>,
    /// The open questions by session, so that a keep-alive need not scan all orphans.
    asked: BTreeMap<SessionId, BTreeSet<InodeId>>,
    cursor: Option<InodeId>,
}

impl OrphanTable {
    /// Where the next page of orphans begins.
    pub(super) fn cursor(&self) -> Option<InodeId> {
        self.cursor
    }

    /// Takes in the next page of orphans: the first `page_max` after the cursor, or fewer at the end. Returns
    /// the orphans that no session holds. An orphan that lost its last dentry before session `kept_below`
    /// began is kept: after a restore, a newer dump may have a name for it. So are those that are `kept` for
    /// lapsed sessions.
    pub(super) fn observe(
        &mut self,
        page: &[OrphanInfo],
        page_max: usize,
        (alive, kept): (&BTreeSet<SessionId>, &BTreeSet<InodeId>),
        kept_below: SessionId,
        now: Instant,
    ) -> Vec<InodeId> {
        let (after, end) = (self.cursor, page.last().filter(|_| page.len() >= page_max).map(|o| o.inode));
        self.cursor = end;
        self.forget_linked(page, after, end);
        let ended: Vec<SessionId> = self.asked.keys().filter(|s| !alive.contains(s)).copied().collect();
        for session in ended {
            self.session_ended(session);
        }
        let mut free = Vec::new();
        for orphan in page {
            if orphan.sessions_below < kept_below {
                continue;
            }
            let OrphanInfo { holder, at, sessions_below, .. } = *orphan;
            let known = self
                .waiting
                .get(&orphan.inode)
                .is_some_and(|w| (w.holder, w.at, w.sessions_below) == (holder, at, sessions_below));
            if !known && !orphan.freeing {
                self.forget(orphan.inode);
                let may_hold =
                    |s: &SessionId| *s < orphan.sessions_below && orphan.holder.is_none_or(|h| h == *s);
                let sessions: BTreeSet<SessionId> = alive.iter().copied().filter(may_hold).collect();
                for session in &sessions {
                    self.asked.entry(*session).or_default().insert(orphan.inode);
                }
                self.waiting
                    .insert(orphan.inode, Waiting { holder, at, sessions_below, since: now, sessions });
            }
            let held = (kept.contains(&orphan.inode) && !orphan.freeing)
                || self.waiting.get(&orphan.inode).is_some_and(|w| !w.sessions.is_empty());
            if !held && free.len() < FREED_MAX {
                // If the command is lost, a later page shows the orphan again, and all sessions are asked
                // again.
                self.waiting.remove(&orphan.inode);
                free.push(orphan.inode);
            }
        }
        free
    }

    /// Forgets the inodes between `after` and `end` that are no longer orphans.
    fn forget_linked(&mut self, page: &[OrphanInfo], after: Option<InodeId>, end: Option<InodeId>) {
        let linked = gone_since(&self.waiting, (after, end), page.iter().map(|o| o.inode));
        for inode in linked {
            self.forget(inode);
        }
    }

    /// Forgets an inode and all questions about it.
    fn forget(&mut self, inode: InodeId) {
        for session in self.waiting.remove(&inode).map(|w| w.sessions).unwrap_or_default() {
            if let Some(inodes) = self.asked.get_mut(&session) {
                inodes.remove(&inode);
            }
        }
    }

    /// Notes the answers of a session. The leader asks again about every orphan that the session still holds.
    pub(super) fn answered(&mut self, session: SessionId, handles: &[(InodeId, bool)]) {
        for (inode, _) in handles.iter().filter(|(_, held)| !held) {
            self.stop_waiting_for(session, *inode);
        }
    }

    /// The orphans about which the leader asks `session` next. The orphans in `just_answered` are skipped
    /// until the session's next keep-alive.
    pub(super) fn questions(&self, session: SessionId, just_answered: &[(InodeId, bool)]) -> Vec<InodeId> {
        let known: BTreeSet<InodeId> = just_answered.iter().map(|(inode, _)| *inode).collect();
        let asked = self.asked.get(&session).into_iter().flatten();
        asked.filter(|inode| !known.contains(inode)).take(QUESTIONS_MAX).copied().collect()
    }

    /// The orphans that a session has not denied, of those that were there at the moment `until`. Later ones
    /// were removed by other clients.
    pub(super) fn asked_until(&self, session: SessionId, until: Option<Instant>) -> Vec<InodeId> {
        let is_early = |inode: &InodeId| self.waiting.get(inode).is_some_and(|w| Some(w.since) <= until);
        self.asked.get(&session).into_iter().flatten().copied().filter(is_early).collect()
    }

    /// Drops all questions to a session that has ended: such a session holds no orphan.
    pub(super) fn session_ended(&mut self, session: SessionId) {
        for inode in self.asked.remove(&session).unwrap_or_default() {
            if let Some(waiting) = self.waiting.get_mut(&inode) {
                waiting.sessions.remove(&session);
            }
        }
    }

    fn stop_waiting_for(&mut self, session: SessionId, inode: InodeId) {
        if let Some(waiting) = self.waiting.get_mut(&inode) {
            waiting.sessions.remove(&session);
        }
        if let Some(inodes) = self.asked.get_mut(&session) {
            inodes.remove(&inode);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The value of `kept_below` when there is no grace after a restore, so that no orphan is kept.
    const NOBODY: SessionId = SessionId(0);

    fn orphan(inode: u64, sessions_below: u64) -> OrphanInfo {
        OrphanInfo {
            inode: InodeId(inode),
            at: Timestamp(0),
            sessions_below: SessionId(sessions_below),
            holder: None,
            freeing: false,
        }
    }

    fn observe(
        table: &mut OrphanTable,
        page: &[OrphanInfo],
        alive: &BTreeSet<SessionId>,
        floor: SessionId,
    ) -> Vec<InodeId> {
        table.observe(page, 8, (alive, &BTreeSet::new()), floor, crate::runtime::now())
    }

    #[test]
    fn an_orphan_is_freed_once_no_session_holds_it() {
        let mut table = OrphanTable::default();
        let alive = BTreeSet::from([SessionId(1), SessionId(2), SessionId(9)]);
        let page = [orphan(70, 5)];
        assert!(observe(&mut table, &page, &alive, NOBODY).is_empty());
        assert_eq!(table.questions(SessionId(1), &[]), [InodeId(70)]);
        assert!(table.questions(SessionId(9), &[]).is_empty(), "a later session cannot hold it");

        let held = [(InodeId(70), true)];
        table.answered(SessionId(1), &held);
        assert!(table.questions(SessionId(1), &held).is_empty(), "not again at once");
        assert_eq!(table.questions(SessionId(1), &[]), [InodeId(70)], "but with the next keep-alive");

        table.answered(SessionId(2), &[(InodeId(70), false)]);
        assert!(observe(&mut table, &page, &alive, NOBODY).is_empty());
        table.answered(SessionId(1), &[(InodeId(70), false)]);
        assert_eq!(observe(&mut table, &page, &alive, NOBODY), [InodeId(70)]);
    }

    /// An orphan gets a dentry, and later becomes an orphan again. The earlier answers of the sessions no
    /// longer count, because any session may have opened the inode while it had a name.
    #[test]
    fn an_orphan_that_was_linked_is_asked_about_anew() {
        let alive = BTreeSet::from([SessionId(1), SessionId(2)]);
        let unnamed = [OrphanInfo { holder: Some(SessionId(1)), ..orphan(70, 5) }];
        let no = [(InodeId(70), false)];
        for seen_while_linked in [true, false] {
            let mut table = OrphanTable::default();
            assert!(observe(&mut table, &unnamed, &alive, NOBODY).is_empty());
            assert!(table.questions(SessionId(2), &[]).is_empty(), "only session 1 may hold it");
            if seen_while_linked {
                assert!(observe(&mut table, &[], &alive, NOBODY).is_empty());
                assert!(table.waiting.is_empty() && table.questions(SessionId(1), &[]).is_empty());
            }
            assert!(observe(&mut table, &[orphan(70, 5)], &alive, NOBODY).is_empty());
            table.answered(SessionId(1), &no);
            assert!(
                observe(&mut table, &[orphan(70, 5)], &alive, NOBODY).is_empty(),
                "the other session may hold it now"
            );
            table.answered(SessionId(2), &no);
            assert_eq!(observe(&mut table, &[orphan(70, 5)], &alive, NOBODY), [InodeId(70)]);
        }
    }

    #[test]
    fn a_session_that_ended_holds_nothing() {
        let mut table = OrphanTable::default();
        let page = [orphan(70, 5)];
        assert!(observe(&mut table, &page, &[SessionId(1), SessionId(2)].into(), NOBODY).is_empty());
        table.session_ended(SessionId(1));
        assert_eq!(observe(&mut table, &page, &[].into(), NOBODY), [InodeId(70)], "closed without an expiry");
    }

    /// After a restore, older orphans keep their blocks: a newer dump, restored later, may have a name for
    /// such a file.
    #[test]
    fn orphans_older_than_a_restore_are_kept_for_its_grace() {
        let mut table = OrphanTable::default();
        let floor = SessionId(1 << 40);
        let begun = OrphanInfo { freeing: true, ..orphan(72, 5) };
        let page = [orphan(70, 5), orphan(71, floor.0), begun];
        let free = observe(&mut table, &page, &[].into(), floor);
        assert_eq!(free, [InodeId(71)], "newer ones go");
        assert_eq!(restored(&page, floor), [InodeId(70), InodeId(72)]);
        assert_eq!(
            observe(&mut table, &[orphan(70, 5)], &[].into(), NOBODY),
            [InodeId(70)],
            "the grace is over"
        );
    }
}
