//! The inodes that the kernel has, and the names under which it has them.
//!
//! The kernel calls an inode by a *node id*, which is normally its `st_ino`. A thread that repeats the lookup
//! of a moved directory gets a second node id for it, which differs in the top byte. So does a directory that
//! returns from the trash while the kernel still holds it as removed.
//!
//! Holds: the table is bounded, and never counts more references than the kernel has.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::answers::Arrival;
use super::evicted_names::{self, EvictedNames};
use crate::fs::wakeup::STARVED_MAX;
use crate::fuse::{Attr, Entry, Request};
use crate::runtime::Instant;
use crate::types::{FileKind, Timestamp};

/// Maximum number of nodes, and of names: about 30 MiB. Beyond that, half of them are forgotten, regular
/// files and old nodes first.
pub(super) const NODES_MAX: usize = 100_000;
/// Maximum number of moves that are not confirmed: more than threads rename at the same moment.
const MOVES_MAX: usize = 256;
/// If the names of an orphan cannot be dropped for this long, the mount lets the orphan go. Otherwise names
/// that nobody uses would keep the space of their files.
const DROP_PATIENCE: Duration = Duration::from_secs(4);
/// Maximum number of orphans that are held for longer. Each takes room in every keep-alive, which must also
/// answer for the orphans that can be freed.
const HELD_MAX: usize = 1024;

/// The node of a directory, and a name in it.
pub(in crate::fs) type Dentry = (u64, Arc<[u8]>);

/// The `st_ino` of a node.
pub(in crate::fs) const fn number_of(node: u64) -> u64 {
    node & (u64::MAX >> 8)
}

/// Sorts the nodes of one inode next to each other.
const fn key(node: u64) -> u64 {
    node.rotate_left(8)
}

#[derive(Debug)]
struct Node {
    uses: Mutex<Uses>,
    is_file: bool,
    /// Mode, owner and group in the last answer.
    rights: [u32; 3],
    more: More,
    /// The directory in which the kernel has this node; matters only for directories.
    parent: Option<u64>,
    names: Vec<Dentry>,
    /// When the cluster first asked whether the kernel holds this orphan.
    removed: Option<Instant>,
}

/// The fields of a node that each answer changes, even one that says nothing new.
#[derive(Debug)]
struct Uses {
    reference_count: u64,
    /// When the last answer was given.
    shown: Instant,
    /// True if an answer has had a time to live since the client last gave the inode up.
    is_cached: bool,
}

impl Node {
    fn shown(&self) -> Instant {
        self.uses.lock().shown
    }

    fn note_shown(&self, at: Instant, may_cache: bool) {
        let mut uses = self.uses.lock();
        uses.is_cached = may_cache || (uses.is_cached && at < uses.shown + STARVED_MAX);
        uses.shown = at;
    }
}

/// The fields of a node that a handover has in an object of their own.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct More {
    /// Kind, size and change time in the last answer.
    last: Option<(FileKind, u64, Timestamp)>,
    /// The size to which writes have raised the kernel's since that answer, as of the last close.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    closed_size: Option<u64>,
    /// True if the kernel has never asked for an access list, so that it caches none.
    lacks_lists: bool,
    /// How often the directory is open.
    open_count: u32,
    /// True if the kernel has removed this directory, and so never looks into it again (`S_DEAD`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_dead: bool,
}

/// What an echo has to do with a move. The kernel cannot move a directory while an echo holds its locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::fs) enum MoveAttempt {
    Free,
    /// An echo was in the way.
    Crossed,
    /// That echo has ended, so the repeated lookup needs no second node.
    Excused,
}

/// A lookup has shown a directory in a new parent. The kernel may have failed to move it.
#[derive(Debug)]
struct Move {
    lookup: Arrival,
    node: u64,
    has_failed: bool,
    attempt: MoveAttempt,
}

#[derive(Debug, Default)]
pub(super) struct Nodes {
    nodes: BTreeMap<u64, Node>,
    /// The node of each name, and since when that is known. Lookups may overtake changes.
    names: HashMap<Dentry, (u64, Mutex<Instant>)>,
    moves: Vec<Move>,
    /// Orphans that the kernel has kept without a name.
    held: BTreeSet<u64>,
    /// Names that were not found in directories without a name, at most [`HELD_MAX`]. The kernel remembers
    /// such a miss, and keeps the directory for it.
    misses: BTreeSet<Dentry>,
    /// The highest number of a file that was forgotten for lack of room; at least 1 after any eviction.
    evicted_max: u64,
    pub(super) evicted_names: EvictedNames,
    /// True if a node was forgotten although the kernel may have an access list of it.
    has_lost_lists: bool,
    /// False if no directory has ever had a second node. That saves each answer two searches.
    has_second_nodes: bool,
}

impl Nodes {
    fn all_of(&self, node: u64) -> impl Iterator<Item = (u64, &Node)> {
        let first = key(number_of(node));
        self.nodes.range(first..=first | 0xff).map(|(key, node)| (key.rotate_right(8), node))
    }

    /// True if the kernel has the inode with this number.
    pub(super) fn has(&self, number: u64) -> bool {
        self.all_of(number).next().is_some()
    }

    /// True if there is a node for any number from `first` to `last`.
    pub(super) fn has_any(&self, first: u64, last: u64) -> bool {
        last != number_of(last)
            || self.nodes.range(key(first)..).next().is_some_and(|(key, _)| key >> 8 <= last)
    }

    /// The node under which the kernel has a directory in `parent`, or will have it. `Err`: the kernel has
    /// the directory elsewhere, under that node.
    pub(super) fn in_parent(&self, number: u64, parent: u64) -> Result<u64, u64> {
        let is_here = |node: &Node| node.parent.is_none_or(|known| known == parent);
        let alive = self.all_of(number).filter(|(_, node)| !node.more.is_dead);
        match alive.max_by_key(|(_, node)| (is_here(node), node.shown())) {
            Some((id, node)) if is_here(node) => Ok(id),
            Some((id, _)) => Err(id),
            None if self.has(number) => Ok(self.unused_id(number)),
            None => Ok(number),
        }
    }

    /// An id for the inode of `node` that the kernel does not have, if one is left.
    fn unused_id(&self, node: u64) -> u64 {
        // The highest bit marks the inodes of snapshots.
        let mut ids = (0..=0x7f).map(|top: u64| top << 56 | number_of(node));
        ids.find(|id| !self.nodes.contains_key(&key(*id))).unwrap_or(node)
    }

    /// Notes that a call has removed or replaced what has this name.
    pub(super) fn end(&mut self, name: &Dentry) {
        if let Some(node) = self.named(name).and_then(|id| self.nodes.get_mut(&key(id))) {
            node.more.is_dead = matches!(node.more.last, Some((FileKind::Dir, ..)));
        }
    }

    /// The node for a lookup that has found a directory which the kernel has elsewhere, as `node`.
    pub(super) fn moved(&mut self, lookup: Arrival, node: u64) -> u64 {
        // A rename may involve two moved directories, and the kernel repeats it only once.
        let repeats = |earlier: &Move| {
            let is_same = earlier.node == node && earlier.lookup.node == lookup.node;
            earlier.lookup.thread == lookup.thread && (is_same || earlier.has_failed)
        };
        if let Some(earlier) = self.moves.iter_mut().find(|earlier| repeats(earlier)) {
            if earlier.attempt == MoveAttempt::Excused && !earlier.has_failed {
                earlier.lookup = lookup;
                earlier.attempt = MoveAttempt::Free;
                return node;
            }
            earlier.has_failed = true;
            return self.unused_id(node);
        }
        if self.moves.len() >= MOVES_MAX {
            self.moves.remove(0);
        }
        self.moves.push(Move { lookup, node, has_failed: false, attempt: MoveAttempt::Free });
        node
    }

    /// The lookups whose directories the kernel may still have to move.
    pub(super) fn open_moves(&mut self) -> impl Iterator<Item = (Arrival, &mut MoveAttempt)> {
        let nodes = &self.nodes;
        self.moves.iter_mut().filter_map(move |Move { lookup, node, has_failed, attempt }| {
            let is_open = !*has_failed && nodes.get(&key(*node))?.parent != Some(lookup.node);
            is_open.then_some((*lookup, attempt))
        })
    }

    /// False if [`Nodes::used`] has nothing to do.
    pub(super) const fn has_moves(&self) -> bool {
        !self.moves.is_empty()
    }

    /// Notes a request. A thread that uses a moved directory proves that the kernel has moved it.
    pub(super) fn used(&mut self, request: Arrival) {
        self.moves.retain(|Move { lookup, node, has_failed, .. }| {
            let is_done = lookup.thread == request.thread && *node == request.node && !has_failed;
            if is_done && let Some(node) = self.nodes.get_mut(&key(*node)) {
                node.parent = Some(lookup.node);
            }
            !is_done && request.at < lookup.at + STARVED_MAX
        });
    }

    /// Notes that the kernel gets one more reference to a node.
    pub(super) fn count(&mut self, id: u64, attr: &Attr, now: Instant) {
        if self.nodes.len().max(self.names.len()) >= NODES_MAX {
            self.evict(now);
        }
        let is_file = attr.kind == FileKind::File;
        // The kernel may have other names of a forgotten file, which the mount could not make it drop.
        if is_file && attr.nlink > 1 && id <= self.evicted_max && !self.has(id) {
            return;
        }
        self.has_second_nodes |= id != number_of(id);
        let node = self.nodes.entry(key(id)).or_insert_with(|| Node {
            uses: Mutex::new(Uses { reference_count: 0, shown: now, is_cached: false }),
            is_file,
            rights: [attr.mode, attr.uid, attr.gid],
            more: More { lacks_lists: true, ..More::default() },
            parent: None,
            names: Vec::new(),
            removed: None,
        });
        node.uses.get_mut().reference_count += 1;
    }

    fn evict(&mut self, now: Instant) {
        let rank = |(key, node): (&u64, &Node)| {
            let is_needed = node.removed.is_some() || key & 0xff != 0 || node.more.open_count > 0;
            (is_needed, !node.is_file, node.shown(), key.rotate_right(8))
        };
        let mut ranks: Vec<_> = self.nodes.iter().map(rank).collect();
        let half = ranks.len() / 2;
        ranks.select_nth_unstable(half);
        let evicted = ranks[..=half].iter().filter_map(|&(.., id)| self.nodes.get(&key(id)));
        self.evicted_names.add(evicted.flat_map(|node| &node.names).map(evicted_names::hash).collect(), now);
        for &(_, is_other, _, id) in &ranks[..=half] {
            self.evicted_max = self.evicted_max.max(if is_other { 1 } else { id });
            self.has_lost_lists |= self.nodes.get(&key(id)).is_some_and(|node| !node.more.lacks_lists);
            self.forget(id, u64::MAX);
        }
    }

    /// Notes that the kernel asks for an access list of a node, which it then caches.
    pub(super) fn asks_for_list(&mut self, id: u64) {
        match self.nodes.get_mut(&key(id)) {
            Some(node) => node.more.lacks_lists = false,
            None => self.has_lost_lists = true,
        }
    }

    /// True if the kernel may cache an access list that a node no longer has at the change time `ctime`.
    pub(super) fn may_have_old_list(&self, id: u64, ctime: Timestamp) -> bool {
        self.nodes.get(&key(id)).map_or(self.has_lost_lists, |Node { more, .. }| {
            !more.lacks_lists && more.last.is_none_or(|(.., last)| last != ctime)
        })
    }

    /// Notes that a directory is opened or closed.
    pub(super) fn count_open(&mut self, id: u64, change: i32) {
        if let Some(Node { more, .. }) = self.nodes.get_mut(&key(id)) {
            more.open_count = more.open_count.saturating_add_signed(change);
        }
    }

    /// Mode, owner and group in the last answer about an inode.
    pub(super) fn rights(&self, number: u64) -> Option<[u32; 3]> {
        self.all_of(number).max_by_key(|(_, node)| node.shown()).map(|(_, node)| node.rights)
    }

    /// The sizes that the kernel may have for a file that is not open.
    pub(super) fn sizes(&self, id: u64) -> [Option<u64>; 2] {
        let more = self.nodes.get(&key(id)).map(|node| node.more).unwrap_or_default();
        [more.last.map(|(_, size, _)| size), more.closed_size]
    }

    pub(super) fn closed(&mut self, id: u64, size: Option<u64>) {
        if let Some(node) = self.nodes.get_mut(&key(id)) {
            node.more.closed_size = size;
        }
    }

    /// The attributes of a node, as far as they are remembered.
    pub(super) fn last_attr(&self, id: u64) -> Option<Attr> {
        let Node { rights: [mode, uid, gid], more, .. } = *self.nodes.get(&key(id))?;
        let (kind, size, ctime) = more.last?;
        let inode = number_of(id);
        let atime = ctime;
        let mtime = ctime;
        let btime = ctime;
        let nlink = 1;
        let rdev = 0;
        let blocks = 0;
        let block_size = 0;
        Some(Attr {
            inode,
            kind,
            mode,
            nlink,
            uid,
            gid,
            rdev,
            size,
            blocks,
            block_size,
            atime,
            mtime,
            ctime,
            btime,
        })
    }

    /// Notes that the kernel has dropped references to a node.
    pub(super) fn forget(&mut self, id: u64, count: u64) {
        let Some(node) = self.nodes.get_mut(&key(id)) else { return };
        let uses = node.uses.get_mut();
        uses.reference_count = uses.reference_count.saturating_sub(count);
        if uses.reference_count == 0 {
            for name in &node.names {
                self.names.remove(name);
            }
            self.nodes.remove(&key(id));
            self.held.remove(&id);
            for name in self.misses_in(id) {
                self.misses.remove(&name);
            }
        }
    }

    /// Notes an answer with the attributes of a node. Returns false if it must have no time to live:
    /// - The rights are new. A barrier could void this answer, and the kernel would check the old rights.
    /// - A directory has two nodes. A change through one would not reach the kernel's cache of the other.
    pub(super) fn show(&mut self, request: Arrival, id: u64, attr: &Attr, has_ttl: bool) -> bool {
        // The kernel has the root without a lookup.
        if id == Request::ROOT && !self.has(id) {
            self.count(id, &Attr { mode: 0, ..attr.clone() }, request.at);
        }
        let may_cache = has_ttl && self.are_single(request, id);
        let Some(node) = self.nodes.get_mut(&key(id)) else { return may_cache };
        let rights = [attr.mode, attr.uid, attr.gid];
        let may_cache = std::mem::replace(&mut node.rights, rights) == rights && may_cache;
        node.note_shown(request.at, may_cache);
        node.more.last = Some((attr.kind, attr.size, attr.ctime));
        node.more.closed_size = None;
        may_cache
    }

    /// True if neither the node `id` nor that of the request has a second node.
    fn are_single(&self, request: Arrival, id: u64) -> bool {
        self.is_single(id) && self.is_single(request.node)
    }

    /// True if the inode of a node has no other node.
    pub(super) fn is_single(&self, id: u64) -> bool {
        !self.has_second_nodes || self.all_of(id).nth(1).is_none()
    }

    /// The node `id`, if its last answer had the same attributes.
    fn unchanged(&self, id: u64, attr: &Attr) -> Option<&Node> {
        self.nodes.get(&key(id)).filter(|Node { rights, more, .. }| {
            *rights == [attr.mode, attr.uid, attr.gid]
                && more.last == Some((attr.kind, attr.size, attr.ctime))
                && more.closed_size.is_none()
        })
    }

    /// As [`Nodes::show`], for attributes that the node has had before. For others, this notes nothing and
    /// returns `None`.
    pub(super) fn show_again(&self, request: Arrival, id: u64, attr: &Attr, has_ttl: bool) -> Option<bool> {
        let node = self.unchanged(id, attr)?;
        let may_cache = has_ttl && self.are_single(request, id);
        node.note_shown(request.at, may_cache);
        Some(may_cache)
    }

    /// As [`Nodes::show_again`], for a lookup that has found a node under a name that is noted already. This
    /// also does the work of [`Nodes::count`] and [`Nodes::name`].
    pub(super) fn find_again(&self, lookup: Arrival, name: &Dentry, entry: &Entry) -> Option<bool> {
        let id = entry.inode;
        let (known, since) = self.names.get(name)?;
        let has_moved = entry.attr.kind == FileKind::Dir && self.in_parent(id, lookup.node) != Ok(id);
        if *known != id || has_moved || self.misses.contains(name) {
            return None;
        }
        let node = self.nodes.get(&key(id))?;
        let may_cache = self.show_again(lookup, id, &entry.attr, !entry.entry_ttl.is_zero())?;
        node.uses.lock().reference_count += 1;
        let mut since = since.lock();
        *since = lookup.at.max(*since);
        Some(may_cache)
    }

    /// Notes that the client gives an inode up. Returns its nodes that have had a time to live.
    pub(super) fn give_up(&mut self, number: u64) -> Vec<u64> {
        let nodes = self.nodes.range_mut(key(number)..=key(number) | 0xff);
        nodes
            .filter_map(|(key, node)| {
                std::mem::take(&mut node.uses.get_mut().is_cached).then(|| key.rotate_right(8))
            })
            .collect()
    }

    /// Notes that a name led to a node at the moment `at`, or to nothing. Returns the node that lost the
    /// name.
    pub(super) fn name(&mut self, name: Dentry, id: Option<u64>, at: Instant) -> Option<u64> {
        self.misses.remove(&name);
        let before = match self.names.get_mut(&name).map(|(known, since)| (*known, since.get_mut())) {
            Some((known, since)) if Some(known) == id || *since > at => {
                *since = at.max(*since);
                return None;
            }
            Some(_) => self.names.remove(&name).map(|(known, _)| known),
            None => None,
        };
        if let Some(node) = before.and_then(|id| self.nodes.get_mut(&key(id))) {
            node.names.retain(|other| *other != name);
        }
        if let Some(id) = id
            && let Some(node) = self.nodes.get_mut(&key(id))
        {
            node.parent.get_or_insert(name.0);
            // A file from `O_TMPFILE` stops being an orphan when it is linked.
            node.removed = None;
            node.names.reserve_exact(1);
            node.names.push(name.clone());
            self.names.insert(name, (id, Mutex::new(at)));
        }
        before
    }

    /// The directory in which the kernel has a directory.
    pub(super) fn parent(&self, id: u64) -> Option<u64> {
        self.nodes.get(&key(id))?.parent
    }

    /// The newest name of the inode with this number.
    pub(super) fn name_of(&self, number: u64) -> Option<Dentry> {
        self.all_of(number).find_map(|(_, node)| node.names.last().cloned())
    }

    /// The node that has a name.
    pub(super) fn named(&self, name: &Dentry) -> Option<u64> {
        self.names.get(name).map(|(id, _)| *id)
    }

    /// Whether the kernel still has a node under a name that was noted. A directory leaves its name when it
    /// is found under another one. `None` if that move may have failed.
    pub(super) fn is_at(&self, id: u64, name: &Dentry) -> Option<bool> {
        let node = self.nodes.get(&key(id))?;
        let latest =
            node.names.iter().max_by_key(|name| self.names.get(*name).map(|(_, since)| *since.lock()))?;
        if node.is_file { Some(true) } else { (node.parent == Some(latest.0)).then_some(latest == name) }
    }

    /// The nodes that the kernel may have of an inode.
    pub(super) fn possible(&self, number: u64) -> Vec<u64> {
        let noted: Vec<u64> = self.all_of(number).map(|(id, _)| id).collect();
        if noted.is_empty() && (self.has_evicted() || number == Request::ROOT) { vec![number] } else { noted }
    }

    pub(super) fn numbers(&self) -> BTreeSet<u64> {
        self.nodes.keys().map(|key| key >> 8).collect()
    }

    pub(super) const fn has_evicted(&self) -> bool {
        self.evicted_max > 0
    }

    /// Notes that the kernel has a node under none of its names.
    pub(super) fn unname(&mut self, id: u64) {
        for name in
            self.nodes.get_mut(&key(id)).map(|node| std::mem::take(&mut node.names)).unwrap_or_default()
        {
            self.names.remove(&name);
        }
    }

    /// Takes [`Nodes::unname`] back. False if the node or the name has got another use since.
    pub(super) fn name_again(&mut self, id: u64, name: &Dentry, now: Instant) -> bool {
        let is_free = self.named(name).is_none_or(|other| other == id)
            && self
                .nodes
                .get(&key(id))
                .is_some_and(|node| !node.more.is_dead && node.names.iter().all(|own| own == name));
        if is_free {
            self.name(name.clone(), Some(id), now);
        }
        is_free
    }

    /// Notes that a lookup did not find a name.
    pub(super) fn miss(&mut self, name: Dentry, at: Instant) {
        self.name(name.clone(), None, at);
        let is_nameless = self.nodes.get(&key(name.0)).is_some_and(|dir| dir.names.is_empty());
        if is_nameless && name.0 != Request::ROOT && self.misses.len() < HELD_MAX {
            self.misses.insert(name);
        }
    }

    fn misses_in(&self, dir: u64) -> Vec<Dentry> {
        let first: Dentry = (dir, Arc::default());
        self.misses.range(first..).take_while(|name| name.0 == dir).cloned().collect()
    }

    /// Notes a rename by `thread`. With `exchanges`, the two names swap their nodes.
    pub(super) fn rename(&mut self, thread: u32, [from, to]: [Dentry; 2], exchanges: bool, now: Instant) {
        self.moves.retain(|earlier| earlier.lookup.thread != thread || !earlier.has_failed);
        let [source, target] = [&from, &to].map(|name| self.name(name.clone(), None, now));
        let exchanged = if exchanges { target } else { None };
        for (name, id) in [(to, source), (from, exchanged)] {
            if let Some(node) = id.and_then(|id| self.nodes.get_mut(&key(id))) {
                node.parent = Some(name.0);
            }
            self.name(name, id, now);
        }
    }

    /// Notes that an inode is an orphan. Returns the nodes that hold it.
    pub(super) fn removed(&mut self, number: u64, now: Instant) -> Vec<u64> {
        let ids: Vec<u64> = self.all_of(number).map(|(id, _)| id).collect();
        for id in ids {
            let Some(node) = self.nodes.get_mut(&key(id)) else { continue };
            if now < *node.removed.get_or_insert(now) + DROP_PATIENCE {
                continue;
            }
            if node.names.is_empty() {
                self.held.insert(id);
            } else {
                self.forget(id, u64::MAX);
            }
        }
        while self.held.len() > HELD_MAX
            && let Some(oldest) = self.held.pop_first()
        {
            self.forget(oldest, u64::MAX);
        }
        self.all_of(number).map(|(id, _)| id).collect()
    }

    /// The names for which the kernel keeps an orphan.
    pub(super) fn names_of_removed(&self, id: u64) -> Vec<Dentry> {
        let node = self.nodes.get(&key(id)).filter(|node| node.removed.is_some());
        node.map(|node| [node.names.clone(), self.misses_in(id)].concat()).unwrap_or_default()
    }
}

/// [`Nodes`] on their way to the next program.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::fs) struct HandedNodes {
    nodes: Vec<HandedNode>,
    misses: BTreeSet<Dentry>,
    evicted_max: u64,
    has_lost_lists: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct HandedNode {
    id: u64,
    reference_count: u64,
    is_file: bool,
    rights: [u32; 3],
    more: More,
    parent: Option<u64>,
    names: Vec<Dentry>,
}

impl Nodes {
    pub(super) fn handed(&self) -> HandedNodes {
        let nodes = self.nodes.iter().map(|(key, node)| {
            let Node { is_file, rights, more, parent, .. } = *node;
            let reference_count = node.uses.lock().reference_count;
            HandedNode {
                id: key.rotate_right(8),
                reference_count,
                is_file,
                rights,
                more,
                parent,
                names: node.names.clone(),
            }
        });
        let evicted_max = self.evicted_max;
        let has_lost_lists = self.has_lost_lists;
        HandedNodes { nodes: nodes.collect(), misses: self.misses.clone(), evicted_max, has_lost_lists }
    }

    pub(super) fn inherit(handed: HandedNodes, now: Instant) -> Self {
        let mut all = Self { misses: handed.misses, evicted_max: handed.evicted_max, ..Self::default() };
        all.evicted_names.unknown_at = all.has_evicted().then_some(now);
        all.has_lost_lists = handed.has_lost_lists;
        for HandedNode { id, reference_count, is_file, rights, more, parent, names } in handed.nodes {
            all.names.extend(names.iter().map(|name| (name.clone(), (id, Mutex::new(now)))));
            let uses = Mutex::new(Uses { reference_count, shown: now, is_cached: true });
            let node = Node { uses, is_file, rights, more, parent, names, removed: None };
            all.has_second_nodes |= id != number_of(id);
            all.nodes.insert(key(id), node);
        }
        all
    }
}
