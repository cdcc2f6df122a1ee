//! Which files are kept for lapsed sessions, and when such a session is forgotten.
//!
//! Opening a file is not a command, so a client names its open files in each keep-alive. The last list goes
//! into the command by which its session lapses.
//! Holds: the files of a session are kept from the tick that decides its lapse.

use std::collections::{BTreeMap, BTreeSet};

use crate::namespace::{self, ShortGroups, View, ViewError, clients};
use crate::types::sessions::{ClientInfo, SessionStep};
use crate::types::{InodeId, NodeState, SessionId, Timestamp};

/// Maximum number of sessions that one command forgets: each may have thousands of replies.
const FORGOTTEN_MAX: usize = 16;
/// Space is short when less than this part of the data servers is free. The trash gives way later.
const SHORT_PARTS: u64 = 10;

#[derive(Default)]
pub(super) struct LapsedTable {
    /// The open files that each open session has named last.
    open: BTreeMap<SessionId, Vec<InodeId>>,
    /// The files of the sessions whose lapse is decided, and not applied yet.
    lapsing: BTreeMap<SessionId, Vec<InodeId>>,
    /// A copy of the lapsed sessions in the namespace: when they have lapsed, and their files.
    lapsed: BTreeMap<SessionId, (Timestamp, Vec<InodeId>)>,
    /// All files in `lapsed`.
    kept: BTreeSet<InodeId>,
}

impl LapsedTable {
    pub(super) fn named(&mut self, session: SessionId, handles: &[(InodeId, bool)]) {
        let held = handles.iter().filter(|(_, is_held)| *is_held).map(|(inode, _)| *inode);
        self.open.insert(session, held.take(ClientInfo::FILES_MAX).collect());
    }

    /// The command for a silent session. It has denied neither the `asked` nor the `unasked` orphans.
    pub(super) fn lapse(
        &mut self,
        view: &dyn View,
        session: SessionId,
        [asked, unasked]: [Vec<InodeId>; 2],
    ) -> Result<SessionStep, ViewError> {
        let mut files = [asked, self.open.remove(&session).unwrap_or_default(), unasked].concat();
        let mut seen = BTreeSet::new();
        files.retain(|file| seen.insert(*file));
        files.truncate(if clients::keeps_files(view, session)? { ClientInfo::FILES_MAX } else { 0 });
        Ok(SessionStep::Lapse { session, files: self.lapsing.entry(session).or_insert(files).clone() })
    }

    /// Follows the namespace. Returns the command that forgets what is over at the time `now`, if any.
    pub(super) fn follow(
        &mut self,
        view: &dyn View,
        alive: &BTreeSet<SessionId>,
        now: Timestamp,
    ) -> Result<Option<SessionStep>, ViewError> {
        self.open.retain(|session, _| alive.contains(session));
        self.lapsing.retain(|session, _| alive.contains(session));
        let stored = clients::lapsed_sessions(view)?;
        let count = self.lapsed.len();
        let mut over = clients::ended_evictions(view, now)?;
        // An eviction changes the record of its session.
        let is_evicted = |session| !matches!(clients::is_evicted(view, session), Ok(false));
        self.lapsed.retain(|session, (_, files)| {
            stored.binary_search(session).is_ok() && (files.is_empty() || !is_evicted(*session))
        });
        if self.lapsed.len() != count || count != stored.len() {
            for session in stored {
                if !self.lapsed.contains_key(&session) {
                    self.lapsed.extend(clients::kept_files(view, session)?.map(|kept| (session, kept)));
                }
            }
            self.kept = self.lapsed.values().flat_map(|(_, files)| files).copied().collect();
        }
        let old = self.lapsed.iter().filter(|(_, (at, _))| at.plus_millis(clients::KEPT_MS) <= now);
        over.extend(old.map(|(session, _)| *session));
        over.truncate(FORGOTTEN_MAX);
        Ok((!over.is_empty()).then_some(SessionStep::Forget(over)))
    }

    pub(super) fn has(&self, session: SessionId) -> bool {
        self.lapsed.contains_key(&session)
    }

    pub(super) fn kept_count(&self) -> usize {
        self.kept.len()
    }

    /// Those of `orphans` that are kept for a lapsed session. Nothing is kept that takes scarce room.
    pub(super) fn kept_of(
        &self,
        view: &dyn View,
        orphans: impl Iterator<Item = InodeId>,
    ) -> Result<BTreeSet<InodeId>, ViewError> {
        let mut kept = BTreeSet::new();
        let mut short = None;
        let lapsing = BTreeSet::from_iter(self.lapsing.values().flatten());
        for orphan in orphans.filter(|orphan| self.kept.contains(orphan) || lapsing.contains(orphan)) {
            if short.is_none() {
                short = Some(short_groups(view)?);
            }
            let takes_scarce_room = match &short {
                Some(Some(groups)) => groups.gain_from(view, orphan)?,
                _ => false,
            };
            kept.extend(
                (!takes_scarce_room && !namespace::space::is_crowded_by(view, orphan)?).then_some(orphan),
            );
        }
        Ok(kept)
    }
}

/// Data servers that are away count with their last figures: the outage that has cut a client off may have
/// cut them off too. `None` while there is enough space.
fn short_groups(view: &dyn View) -> Result<Option<ShortGroups>, ViewError> {
    let mut nodes = namespace::tiers::standard_nodes(view)?;
    nodes.retain(|node| !matches!(node.state, NodeState::Draining | NodeState::Removed));
    nodes.iter_mut().for_each(|node| node.state = NodeState::Up);
    let map = namespace::map(view)?;
    let (total, free) =
        namespace::room_for_files(nodes.clone(), map.layout, namespace::sites::sites(view)?.as_ref());
    let goal = total / SHORT_PARTS;
    Ok((free < goal).then(|| ShortGroups::of(&map, &nodes, goal)))
}
