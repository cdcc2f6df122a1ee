//! Which sessions may still hold a handle on an orphan.
//!
//! Opening a file is not a command, so the namespace does not know which sessions hold an orphan. The leader
//! asks them: every session that existed when the inode lost its last dentry says with its keep-alive whether
//! it holds the inode. An orphan that no session holds is freed.
//!
//! Among many sessions, each is first asked about a few ranges of ids, and then about the orphans in those
//! ranges in which it has anything. So an orphan costs nothing for the other sessions (decision 0073).
//!
//! An inode that was made without a dentry can be held only by the session that made it, so only that session
//! is asked. If the inode gets a dentry, the leader forgets the inode. If it loses that dentry later, it is
//! an orphan like any other.

use std::collections::{BTreeMap, BTreeSet};

use super::gone_since;
use super::rounds::{self, Ids, LeaderRounds};
use crate::namespace::OrphanInfo;
use crate::runtime::Instant;
use crate::types::{InodeId, SessionId, Timestamp};
use crate::wire::renewal::OrphanSurvey;

/// The maximum number of orphans that the answer to one keep-alive asks about. A session that gets questions
/// sends its next keep-alive at once.
const QUESTIONS_MAX: usize = 1024;
/// Maximum number of orphans that one command frees. A small file is freed whole, a large one in steps.
pub(super) const FREED_MAX: usize = 256;
/// Up to so many sessions are asked by ids at once. That frees an orphan one keep-alive sooner.
const FEW_SESSIONS: usize = 16;
/// Most orphans that wait for the sessions' answers: about 60 MiB. Others stay unread meanwhile. An orphan
/// waits for two keep-alives, so this is enough for tens of thousands a second.
const WAITING_MAX: usize = 262_144;

/// Some orphans of `page` that lost their last dentry before session `kept_below` began. They come from a
/// restored dump, so no session holds them.
pub(super) fn restored(page: &[OrphanInfo], kept_below: SessionId) -> Vec<InodeId> {
    page.iter().filter(|o| o.sessions_below < kept_below).take(FREED_MAX).map(|o| o.inode).collect()
}

/// Which questions a client understands.
#[derive(Clone, Copy)]
pub(crate) enum Asking<'a> {
    ByIds,
    /// With its answer to the last survey.
    ByRanges(Option<&'a OrphanSurvey>),
}

/// An orphan that the leader has found.
struct Waiting {
    /// The only session that may hold the inode, if the inode was made without a dentry. If the namespace
    /// later shows a different `holder`, the inode has had a dentry meanwhile. Then the leader asks all
    /// sessions.
    holder: Option<SessionId>,
    /// When the inode became an orphan. A file in the trash may be one several times.
    at: Timestamp,
    /// This bound grows when a session takes the orphan over from a lapsed one.
    sessions_below: SessionId,
    /// When the leader began to ask.
    since: Instant,
    /// 0 if it has a `holder`.
    round: u64,
}

impl Waiting {
    fn concerns(&self, session: SessionId) -> bool {
        session < self.sessions_below && self.holder.is_none_or(|holder| holder == session)
    }
}

/// The questions to one session.
#[derive(Default)]
struct Asked {
    /// Of the orphans up to this round, the session may hold only those in the following fields.
    round: u64,
    unanswered: BTreeSet<InodeId>,
    held: BTreeSet<InodeId>,
}

#[derive(Default)]
pub(super) struct OrphanTable {
    waiting_max: usize,
    /// See [`OrphanSurvey::leader`].
    leader: u64,
    waiting: BTreeMap<InodeId, Waiting>,
    rounds: LeaderRounds,
    asked: BTreeMap<SessionId, Asked>,
    /// The sessions that have an orphan in their [`Asked`]. No set is empty.
    holders: BTreeMap<InodeId, BTreeSet<SessionId>>,
    /// The orphans that a command may be freeing, until the state shows that they are gone.
    doomed: BTreeSet<InodeId>,
    /// The doomed orphans of the last page.
    last_doomed: Vec<InodeId>,
    cursor: Option<InodeId>,
    is_busy: bool,
}

impl OrphanTable {
    pub(super) fn new(leader: u64) -> Self {
        Self { leader, waiting_max: WAITING_MAX, ..Self::default() }
    }

    /// Where the next page of orphans begins.
    pub(super) const fn cursor(&self) -> Option<InodeId> {
        self.cursor
    }

    /// True if the last page has brought work, and has not ended it.
    pub(super) const fn is_busy(&self) -> bool {
        self.is_busy
    }

    /// Forgets the orphans of the last page that are freed by now. A command may have had no room for all.
    pub(super) fn forget_freed<E>(
        &mut self,
        is_orphan: impl Fn(InodeId) -> Result<bool, E>,
    ) -> Result<(), E> {
        for inode in std::mem::take(&mut self.last_doomed) {
            if !is_orphan(inode)? {
                self.forget(inode);
            }
        }
        Ok(())
    }

    /// Takes in the next page of orphans: the first `page_max` after the cursor, or fewer at the end. Returns
    /// the orphans that no session holds. An orphan that lost its last dentry before session `kept_below`
    /// began is kept: after a restore, a newer dump may have a name for it. So are those that are `kept` for
    /// lapsed sessions, which keep `kept_count` files in all.
    pub(super) fn observe(
        &mut self,
        page: &[OrphanInfo],
        page_max: usize,
        (alive, kept, kept_count): (&BTreeSet<SessionId>, &BTreeSet<InodeId>, usize),
        kept_below: SessionId,
        now: Instant,
    ) -> Vec<InodeId> {
        let after = self.cursor;
        let end = if page.len() >= page_max { page.last().map(|o| o.inode) } else { None };
        for linked in gone_since(&self.waiting, (after, end), page.iter().map(|o| o.inode)) {
            self.forget(linked);
        }
        for ended in Vec::from_iter(self.asked.keys().filter(|s| !alive.contains(s)).copied()) {
            self.session_ended(ended);
        }
        let page = page.iter().filter(|orphan| orphan.sessions_below >= kept_below);
        let (begun, whole): (Vec<&OrphanInfo>, Vec<_>) = page.partition(|orphan| orphan.freeing);
        let has_room = self.waiting.len() < self.waiting_max + self.holders.len() + kept_count;
        let has_new = self.enter(&whole, has_room, alive, now);
        // Without room, only the pages of known orphans can bring progress.
        self.cursor = match end {
            Some(end) if !has_room => {
                self.waiting.range(end.next()..).next().map(|(id, _)| InodeId(id.0 - 1))
            }
            _ => end,
        };
        let mut free = self.unheld(&whole, alive);
        free.retain(|inode| !kept.contains(inode));
        self.is_busy = !begun.is_empty() || (end.is_some() && (has_new || !free.is_empty()));
        self.doomed.extend(&free);
        // A large file comes last, or it would use up each command.
        free.extend(begun.iter().map(|orphan| orphan.inode));
        self.last_doomed.clone_from(&free);
        free
    }

    /// Begins to ask about the new ones of `orphans`. False if there are none.
    fn enter(
        &mut self,
        orphans: &[&OrphanInfo],
        has_room: bool,
        alive: &BTreeSet<SessionId>,
        now: Instant,
    ) -> bool {
        let mut shared = BTreeSet::new();
        let mut has_new = false;
        for &&OrphanInfo { inode, holder, at, sessions_below, .. } in orphans {
            match self.waiting.get(&inode) {
                Some(w) if (w.holder, w.at, w.sessions_below) != (holder, at, sessions_below) => {
                    self.forget(inode)
                }
                None if has_room => {}
                _ => continue,
            }
            has_new = true;
            let round = if holder.is_none() { self.rounds.newest() + 1 } else { 0 };
            self.waiting.insert(inode, Waiting { holder, at, sessions_below, since: now, round });
            match holder {
                Some(holder) if alive.contains(&holder) => self.ask(holder, inode),
                Some(_) => {}
                None => _ = shared.insert(inode),
            }
        }
        self.rounds.push(shared);
        has_new
    }

    /// Those of `orphans` that each session has denied, by their ids or by their ranges.
    fn unheld(&self, orphans: &[&OrphanInfo], alive: &BTreeSet<SessionId>) -> Vec<InodeId> {
        if orphans.is_empty() {
            return Vec::new();
        }
        // The sessions that are further behind than all older ones, with their rounds.
        let mut slowest = BTreeMap::new();
        let mut lowest = u64::MAX;
        for session in alive {
            if self.round_of(*session) < lowest {
                lowest = self.round_of(*session);
                slowest.insert(*session, lowest);
            }
        }
        let is_surveyed = |w: &Waiting| {
            slowest.range(..w.sessions_below).next_back().is_none_or(|(_, round)| *round >= w.round)
        };
        let is_unheld =
            |id: &InodeId| !self.holders.contains_key(id) && self.waiting.get(id).is_some_and(is_surveyed);
        orphans.iter().map(|orphan| orphan.inode).filter(is_unheld).collect()
    }

    fn round_of(&self, session: SessionId) -> u64 {
        self.asked.get(&session).map_or(0, |asked| asked.round)
    }

    /// Keeps an orphan until the session has denied it by its id, if the session can hold it at all.
    fn ask(&mut self, session: SessionId, inode: InodeId) {
        if self.waiting.get(&inode).is_some_and(|waiting| waiting.concerns(session))
            && self.holders.entry(inode).or_default().insert(session)
        {
            self.asked.entry(session).or_default().unanswered.insert(inode);
        }
    }

    /// Notes a handle that is newer than the session's answer to a survey. False if it comes too late.
    pub(super) fn reopen(&mut self, session: SessionId, inode: InodeId) -> bool {
        let is_in_time = !self.doomed.contains(&inode);
        if is_in_time {
            self.ask(session, inode);
        }
        is_in_time
    }

    /// Forgets an inode and all questions about it.
    fn forget(&mut self, inode: InodeId) {
        if let Some(waiting) = self.waiting.remove(&inode) {
            self.rounds.remove(waiting.round, inode);
        }
        self.doomed.remove(&inode);
        for session in self.holders.remove(&inode).unwrap_or_default() {
            self.stop_waiting_for(session, inode);
        }
    }

    /// Takes in the answers of one of `session_count` sessions, and returns its next questions. An orphan
    /// that it holds is asked about again with the first keep-alive that does not name it.
    pub(super) fn exchange(
        &mut self,
        session: SessionId,
        handles: &[(InodeId, bool)],
        asking: Asking<'_>,
        session_count: usize,
    ) -> (Vec<InodeId>, Option<OrphanSurvey>) {
        for (inode, is_held) in handles {
            if !is_held {
                self.stop_waiting_for(session, *inode);
            } else if let Some(asked) = self.asked.get_mut(&session) {
                asked.held.extend(asked.unanswered.take(inode));
            }
        }
        let mut survey = None;
        match asking {
            Asking::ByRanges(answer) if session_count > FEW_SESSIONS => {
                if let Some(answer) = answer.filter(|answer| answer.leader == self.leader) {
                    self.narrow(session, answer.round, &rounds::cover(answer.ranges.clone()));
                }
                let next = self.rounds.ranges_after(self.round_of(session));
                survey = next.map(|(round, ranges)| OrphanSurvey { leader: self.leader, round, ranges });
            }
            _ => self.narrow(session, u64::MAX, &[(InodeId(0), InodeId(u64::MAX))]),
        }
        let known = BTreeSet::from_iter(handles.iter().map(|(inode, _)| inode));
        let asked =
            self.asked.get(&session).into_iter().flat_map(|asked| asked.unanswered.iter().chain(&asked.held));
        (asked.filter(|inode| !known.contains(inode)).take(QUESTIONS_MAX).copied().collect(), survey)
    }

    /// Notes that of the orphans up to the round `last`, the session may hold only those in `ranges`. Stops
    /// at an earlier round once the session has enough questions.
    fn narrow(&mut self, session: SessionId, last: u64, ranges: &[Ids]) {
        loop {
            let asked = self.asked.entry(session).or_default();
            let next = self.rounds.after(asked.round).next();
            let Some((round, orphans)) = next.filter(|(round, _)| *round <= last) else { return };
            if asked.unanswered.len() >= QUESTIONS_MAX {
                return;
            }
            asked.round = round;
            let inside = ranges.iter().flat_map(|(first, last)| orphans.range(*first..=*last));
            for inode in Vec::from_iter(inside.copied()) {
                self.ask(session, inode);
            }
        }
    }

    /// The orphans that a session has not denied, of those that were there at the moment `until`. Later ones
    /// were removed by other clients. Each list has at most `limit`: first those that the session was asked
    /// about by their ids, then the others.
    pub(super) fn undenied(
        &self,
        session: SessionId,
        until: Option<Instant>,
        limit: usize,
    ) -> [Vec<InodeId>; 2] {
        let is_early = |inode: &InodeId| self.waiting.get(inode).is_some_and(|w| Some(w.since) <= until);
        let concerns = |inode: &InodeId| self.waiting.get(inode).is_some_and(|w| w.concerns(session));
        let asked =
            self.asked.get(&session).into_iter().flat_map(|asked| asked.held.iter().chain(&asked.unanswered));
        let others = self.rounds.after(self.round_of(session)).flat_map(|(_, orphans)| orphans);
        [
            asked.copied().filter(is_early).take(limit).collect(),
            others.copied().take_while(is_early).filter(concerns).take(limit).collect(),
        ]
    }

    /// Drops all questions to a session that has ended: such a session holds no orphan.
    fn session_ended(&mut self, session: SessionId) {
        let Asked { unanswered, held, .. } = self.asked.remove(&session).unwrap_or_default();
        unanswered.into_iter().chain(held).for_each(|inode| self.stop_waiting_for(session, inode));
    }

    fn stop_waiting_for(&mut self, session: SessionId, inode: InodeId) {
        if self.holders.get_mut(&inode).is_some_and(|holders| holders.remove(&session) && holders.is_empty())
        {
            self.holders.remove(&inode);
        }
        if let Some(asked) = self.asked.get_mut(&session) {
            asked.unanswered.remove(&inode);
            asked.held.remove(&inode);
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
        table.observe(page, 8, (alive, &BTreeSet::new(), 0), floor, crate::runtime::now())
    }

    impl OrphanTable {
        fn questions(&mut self, session: SessionId, handles: &[(InodeId, bool)]) -> Vec<InodeId> {
            self.exchange(session, handles, Asking::ByIds, 500).0
        }

        fn answered(&mut self, session: SessionId, handles: &[(InodeId, bool)]) {
            self.questions(session, &[]);
            self.questions(session, handles);
        }

        /// Two keep-alives of a client that holds at most one inode, and the answers that follow them.
        /// Returns the number of ids and ranges in the questions.
        fn surveyed(&mut self, session: SessionId, held: Option<InodeId>) -> usize {
            let mut handles = Vec::new();
            let mut answer = None;
            let mut count = 0;
            for turn in 0.. {
                let (ask, survey) = self.exchange(session, &handles, Asking::ByRanges(answer.as_ref()), 500);
                if ask.is_empty() && turn > 0 {
                    break;
                }
                count += ask.len() + survey.as_ref().map_or(0, |survey| survey.ranges.len());
                handles.retain(|(_, is_held)| *is_held);
                handles.extend(ask.iter().map(|inode| (*inode, Some(*inode) == held)));
                answer = survey;
                if let Some(OrphanSurvey { ranges, .. }) = &mut answer {
                    ranges.retain(|(first, last)| held.is_some_and(|held| (*first..=*last).contains(&held)));
                }
            }
            count
        }
    }

    #[test]
    fn idle_sessions_add_little_to_the_questions_and_the_table_stays_bounded() {
        let cost = |session_count: u64| {
            let mut table = OrphanTable { waiting_max: 4096, ..OrphanTable::new(7) };
            let alive = (1..=session_count).map(SessionId).collect();
            let mut left = BTreeSet::from_iter((100..10_100).map(InodeId));
            let held = InodeId(5000);
            let mut count = 0;
            for tick in 1..100 {
                table.forget_freed(|inode| Ok::<_, ()>(left.contains(&inode))).unwrap();
                let next = left.range(table.cursor().map_or(InodeId(0), |id| id.next())..).take(1024);
                let page = Vec::from_iter(next.map(|inode| orphan(inode.0, 999)));
                for inode in
                    table.observe(&page, 1024, (&alive, &[].into(), 0), NOBODY, crate::runtime::now())
                {
                    left.remove(&inode);
                }
                assert!(table.waiting.len() <= 4096 + 1025);
                if tick % 16 == 0 {
                    for session in alive.iter() {
                        count += table.surveyed(*session, (session.0 == 3).then_some(held));
                    }
                }
            }
            assert_eq!(left, [held].into());
            count
        };
        let each = (cost(500) - cost(5)) / 495;
        assert!(each < 20, "an idle session was asked {each} questions about 10,000 orphans");
    }

    #[test]
    fn an_answer_covers_only_the_orphans_of_its_question() {
        let mut table = OrphanTable::new(7);
        let session = SessionId(1);
        let alive = [session].into();
        let page = [orphan(70, 5), orphan(71, 5), orphan(72, 5)];
        observe(&mut table, &[orphan(70, 5), orphan(72, 5)], &alive, NOBODY);
        let survey = table.exchange(session, &[], Asking::ByRanges(None), 500).1.unwrap();
        let none = OrphanSurvey { ranges: Vec::new(), ..survey };
        table.exchange(
            session,
            &[],
            Asking::ByRanges(Some(&OrphanSurvey { leader: 6, ..none.clone() })),
            500,
        );
        assert!(observe(&mut table, &page, &alive, NOBODY).is_empty(), "the answer was for another leader");
        table.exchange(session, &[], Asking::ByRanges(Some(&none)), 500);
        assert!(table.reopen(session, InodeId(72)));
        assert_eq!(observe(&mut table, &page, &alive, NOBODY), [InodeId(70)]);
        assert!(!table.reopen(session, InodeId(70)));
        assert_eq!(table.undenied(session, Some(crate::runtime::now()), 9), [[InodeId(72)], [InodeId(71)]]);
    }

    #[test]
    fn an_orphan_is_freed_once_no_session_holds_it() {
        let mut table = OrphanTable::new(7);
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
            let mut table = OrphanTable::new(7);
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
        let mut table = OrphanTable::new(7);
        let page = [orphan(70, 5)];
        assert!(observe(&mut table, &page, &[SessionId(1), SessionId(2)].into(), NOBODY).is_empty());
        table.session_ended(SessionId(1));
        assert_eq!(observe(&mut table, &page, &[].into(), NOBODY), [InodeId(70)], "closed without an expiry");
    }

    /// After a restore, older orphans keep their blocks: a newer dump, restored later, may have a name for
    /// such a file.
    #[test]
    fn orphans_older_than_a_restore_are_kept_for_its_grace() {
        let mut table = OrphanTable::new(7);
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
