//! Finds out which of the given sessions have a claim or a delegation below the given directories.
//!
//! The search reads the inodes in the lists of these sessions (`holders/inode_lists`), a step at a time. If a
//! session has no list, the search reads all inodes.
//! Holds: the search finds each claim and each delegation that lasts from its first step to its last. In
//! doubt, a session counts as a holder.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use crate::namespace::holders::inode_lists::ListCursor;
use crate::namespace::inodes::backrefs;
use crate::namespace::inodes::lookup::inode_of;
use crate::namespace::store::keys;
use crate::namespace::store::records::{Delegation, Inode, read};
use crate::namespace::store::view::scan;
use crate::namespace::{View, ViewError, ops};
use crate::types::{InodeId, ROOT_INODE, SessionId};

/// The inodes that one step reads: about a millisecond.
const STEP_LEN: usize = if cfg!(test) { 2 } else { 4096 };
/// Most directories that are visited on the ways from one inode to the root.
const VISITS_MAX: usize = 256;

/// A search for what some sessions hold.
#[derive(Debug)]
pub struct HoldingsSearch {
    /// The sessions of which nothing was found so far, each with its delegation at the start.
    sessions: BTreeMap<SessionId, Option<Delegation>>,
    dirs: BTreeSet<InodeId>,
    /// The lists that are left to read.
    lists: Vec<ListCursor>,
    /// Where the pass over all inodes goes on, if one is needed.
    next: Option<InodeId>,
}

impl HoldingsSearch {
    /// Begins a search in and below `dirs`.
    ///
    /// # Errors
    /// When the view cannot be read.
    pub fn new(view: &dyn View, sessions: &[SessionId], dirs: &[InodeId]) -> Result<Self, ViewError> {
        let with_delegation = |id: &SessionId| Ok((*id, read(view, &keys::delegation(*id))?));
        let lists = sessions.iter().filter_map(|id| ListCursor::first(view, *id).transpose());
        let lists = lists.collect::<Result<Vec<_>, _>>()?;
        let next = (lists.len() < sessions.len()).then_some(InodeId(0));
        let sessions = sessions.iter().map(with_delegation).collect::<Result<_, ViewError>>()?;
        Ok(Self { sessions, dirs: dirs.iter().copied().collect(), lists, next })
    }

    /// Reads the next inodes. At the end, returns the sessions that hold nothing there.
    ///
    /// # Errors
    /// When the view cannot be read.
    pub fn step(&mut self, view: &dyn View) -> Result<Option<Vec<SessionId>>, ViewError> {
        let marked = if self.lists.is_empty() { self.next_of_all(view)? } else { self.next_listed(view)? };
        let mut outside = BTreeSet::new();
        for (id, inode) in marked {
            let holders = self.holders_of(&inode);
            if !holders.is_empty() && self.may_contain(view, id, &inode, &mut outside)? {
                self.sessions.retain(|session, _| !holders.contains(session));
            }
        }
        self.lists.retain(|list| self.sessions.contains_key(&list.session));
        if !self.sessions.is_empty() && (self.next.is_some() || !self.lists.is_empty()) {
            return Ok(None);
        }
        let mut idle = Vec::new();
        for (session, before) in &self.sessions {
            // A batch may have made inodes among those that were read already.
            if read::<Delegation>(view, &keys::delegation(*session))? == *before {
                idle.push(*session);
            }
        }
        Ok(Some(idle))
    }

    fn next_listed(&mut self, view: &dyn View) -> Result<Vec<(InodeId, Inode)>, ViewError> {
        let mut found = Vec::new();
        let mut count = 0;
        while let Some(list) = self.lists.last_mut()
            && count < STEP_LEN
        {
            let ids = list.advance(view)?;
            if ids.is_empty() {
                self.lists.pop();
            }
            count += 1 + ids.len();
            for id in ids {
                found.extend(inode_of(view, id)?.map(|inode| (id, inode)));
            }
        }
        Ok(found)
    }

    fn next_of_all(&mut self, view: &dyn View) -> Result<Vec<(InodeId, Inode)>, ViewError> {
        let mut marked = Vec::new();
        let mut count = 0;
        let Some(first) = self.next.take() else { return Ok(marked) };
        scan(view, &keys::all_inodes().starting(&keys::inode(first)), |key, record| {
            let id = InodeId(keys::first(key).unwrap_or_default());
            if count == STEP_LEN {
                self.next = Some(id);
                return Ok(ControlFlow::Break(()));
            }
            count += 1;
            if ops::claim::may_be_claimed(record) {
                marked.push((id, Inode::decode(record)?));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(marked)
    }

    fn holders_of(&self, inode: &Inode) -> Vec<SessionId> {
        let stands = |(session, number): &(SessionId, u64)| matches!(self.sessions.get(session), Some(Some(delegation)) if delegation.number == *number);
        let all = inode.claims().chain(inode.delegation.filter(stands)).map(|(session, _)| session);
        all.filter(|session| self.sessions.contains_key(session)).collect()
    }

    /// False if the inode is certainly outside of the directories. `outside` remembers such directories.
    fn may_contain(
        &self,
        view: &dyn View,
        id: InodeId,
        inode: &Inode,
        outside: &mut BTreeSet<InodeId>,
    ) -> Result<bool, ViewError> {
        if self.dirs.contains(&ROOT_INODE) || self.dirs.contains(&id) || !backrefs::are_known(view)? {
            return Ok(true);
        }
        // A file without a name has no backref, but may still count in the quota of its last directory.
        let names = backrefs::of(view, id, inode, VISITS_MAX)?;
        let mut next = Vec::from_iter(names.iter().map(|(dir, _)| *dir).chain([inode.parent]));
        let mut seen = BTreeSet::new();
        while let Some(dir) = next.pop() {
            if self.dirs.contains(&dir) || seen.len().max(names.len()) >= VISITS_MAX {
                return Ok(true);
            }
            if !outside.contains(&dir) && seen.insert(dir) {
                next.extend(inode_of(view, dir)?.map(|dir| dir.parent));
            }
        }
        outside.append(&mut seen);
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::ops::fixture::Bench;
    use crate::namespace::{Op, Recorder, idle_generation};
    use crate::types::{Claim, Cred, DelegationUpdate, Level, Logged, RangeClaim, Update, codec};

    #[test]
    fn a_search_reads_only_what_a_session_holds() {
        let mut bench = Bench::new();
        (2..=Level::NEWEST.0).for_each(|level| drop(bench.command(Op::RaiseLevel(Level(level))).unwrap()));
        let inode = Vec::from_iter((0..100).map(|n| bench.make_file(&n.to_string())))[90];
        let holds = |bench: &Bench| {
            let view = Recorder::new(&bench.view);
            let mut search = HoldingsSearch::new(&view, &[bench.session], &[ROOT_INODE]).unwrap();
            let holds = (0..3).find_map(|_| search.step(&view).unwrap()).unwrap().is_empty();
            assert!(crate::namespace::subjects(&view.finish()).count() <= 1);
            assert_eq!(idle_generation(&bench.view, bench.session).unwrap().is_none(), holds);
            holds
        };
        let take =
            || Update::Delegation(DelegationUpdate::Take { grant: 1, inodes: vec![inode], id_count: 0 });
        let log =
            |step| Update::Delegation(DelegationUpdate::Batch { grant: 1, block: None, steps: vec![step] });
        let update = codec::encode(&Update::Claim { inode, number: 1 }).unwrap().into();
        for (update, expected) in [
            (take(), true),
            (log(Logged::Release(inode)), false),
            (take(), true),
            (log(Logged::Change { at: bench.now, cred: Cred::root(), update }), true),
            (log(Logged::End), true),
            (Update::ClaimRanges(inode, RangeClaim::Begin { number: 2, range: 0..9, or_whole: false }), true),
        ] {
            bench.update(update).unwrap();
            assert_eq!(holds(&bench), expected);
        }
        for (number, expected) in [(1, true), (2, false)] {
            bench.command(Op::EndClaims(vec![Claim { session: bench.session, number, inode }])).unwrap();
            assert_eq!(holds(&bench), expected);
        }
        let before = idle_generation(&bench.view, bench.session).unwrap();
        bench.update(take()).and_then(|_| bench.update(log(Logged::End))).unwrap();
        assert!(idle_generation(&bench.view, bench.session).unwrap() > before);
        bench.update(take()).unwrap();
        bench.update(Update::CloseSession).unwrap();
        assert!(bench.view.records.keys().all(|key| key[0] != keys::HELD));
    }

    #[test]
    fn a_search_reaches_the_last_inode_and_ignores_an_ended_delegation() {
        let mut bench = Bench::new();
        let inode = ["a", "b", "c", "d", "e"].map(|text| bench.make_file(text))[4];
        let is_idle = |bench: &Bench| {
            let mut search = HoldingsSearch::new(&bench.view, &[bench.session], &[ROOT_INODE]).unwrap();
            (0..9).find_map(|_| search.step(&bench.view).unwrap()).unwrap() == [bench.session]
        };
        let take = DelegationUpdate::Take { grant: 1, inodes: vec![inode], id_count: 0 };
        let end = DelegationUpdate::Batch { grant: 1, block: None, steps: vec![Logged::End] };
        let updates = [Update::Delegation(take), Update::Delegation(end), Update::Claim { inode, number: 1 }];
        let seen = updates.map(|update| bench.update(update).map(|_| is_idle(&bench)).unwrap());
        assert_eq!(seen, [false, true, false]);
    }
}
