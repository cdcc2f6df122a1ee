//! Finds out whether some sessions have a claim or a delegation below some directories.
//!
//! No record lists what a session holds, so the search reads all inodes, a step at a time.
//! Holds: the search finds each claim and each delegated inode that stands from its first step to its last.
//! In doubt, a session counts as holding something.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use super::lookup::inode_of;
use super::store::keys;
use super::store::records::{Delegation, Inode, read};
use super::store::view::scan;
use super::{View, ViewError, backrefs, ops};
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
    next: InodeId,
}

impl HoldingsSearch {
    /// Begins a search in and below `dirs`.
    ///
    /// # Errors
    /// When the view cannot be read.
    pub fn new(view: &dyn View, sessions: &[SessionId], dirs: &[InodeId]) -> Result<Self, ViewError> {
        let with_delegation = |id: &SessionId| Ok((*id, read(view, &keys::delegation(*id))?));
        let sessions = sessions.iter().map(with_delegation).collect::<Result<_, ViewError>>()?;
        Ok(Self { sessions, dirs: dirs.iter().copied().collect(), next: InodeId(0) })
    }

    /// Reads the next inodes. At the end, returns the sessions that hold nothing there.
    ///
    /// # Errors
    /// When the view cannot be read.
    pub fn step(&mut self, view: &dyn View) -> Result<Option<Vec<SessionId>>, ViewError> {
        let (mut marked, mut count, mut rest) = (Vec::new(), 0, None);
        scan(view, &keys::all_inodes().starting(&keys::inode(self.next)), |key, record| {
            let id = InodeId(keys::first(key).unwrap_or_default());
            if count == STEP_LEN {
                rest = Some(id);
                return Ok(ControlFlow::Break(()));
            }
            count += 1;
            marked.extend(ops::claim::may_be_claimed(record).then(|| (id, record.clone())));
            Ok(ControlFlow::Continue(()))
        })?;
        let mut outside = BTreeSet::new();
        for (id, record) in marked {
            let inode = Inode::decode(&record)?;
            let holders = self.holders_of(&inode);
            if !holders.is_empty() && self.may_contain(view, id, &inode, &mut outside)? {
                self.sessions.retain(|session, _| !holders.contains(session));
            }
        }
        if let Some(next) = rest.filter(|_| !self.sessions.is_empty()) {
            self.next = next;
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
    use super::super::ops::fixture::Bench;
    use super::*;
    use crate::types::{Logged, OwnerUpdate, Update};

    #[test]
    fn a_search_reaches_the_last_inode_and_ignores_an_ended_delegation() {
        let mut bench = Bench::new();
        let inode = ["a", "b", "c", "d", "e"].map(|text| bench.make_file(text))[4];
        let is_idle = |bench: &Bench| {
            let mut search = HoldingsSearch::new(&bench.view, &[bench.session], &[ROOT_INODE]).unwrap();
            (0..9).find_map(|_| search.step(&bench.view).unwrap()).unwrap() == [bench.session]
        };
        let take = OwnerUpdate::Take { grant: 1, inodes: vec![inode], id_count: 0 };
        let end = OwnerUpdate::Batch { grant: 1, block: None, steps: vec![Logged::End] };
        let updates = [Update::Owner(take), Update::Owner(end), Update::Claim { inode, number: 1 }];
        let seen = updates.map(|update| bench.update(update).map(|_| is_idle(&bench)).unwrap());
        assert_eq!(seen, [false, true, false]);
    }
}
