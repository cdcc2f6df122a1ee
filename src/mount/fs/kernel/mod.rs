//! Keeps the kernel's caches of dentries, attributes and pages coherent with the cluster.
//!
//! A FUSE server cannot look into these caches, so the mount keeps a shadow copy of what it has told the
//! kernel. When the client gives up a lease, this copy shows which answers the kernel may still use. The
//! mount invalidates those, and delays the requests that could rely on them until they have expired. Most
//! files of this folder work around one behaviour of the kernel; `README.md` lists them.
//!
//! Live requests pass `serve`. [`KernelCache`] follows inodes, names and answers with a time to live; the
//! client calls it when it gives up a lease or a delegation, and when the cluster asks who holds an orphan.
//! `kernel_inode` follows the size and the pages of an open file.
//!
//! Holds: a caller that wakes late keeps no answer beyond a change (`answers`). An orphan lives while the
//! kernel has it (`nodes`); the mount drops the orphan's names, so that only programs keep it.

mod answers;
mod attr_requests;
mod busy_dirs;
mod by_handle;
mod cached_sizes;
mod create_race;
mod evicted_names;
mod long_names;
mod long_ttl;
mod lost_pages;
mod mapped;
mod moved_dirs;
mod name_gate;
mod nodes;
mod owner_cache;
mod page_cache;
mod page_covers;
pub(super) mod page_faults;
mod pinned_reads;
mod protected_links;
mod refused_lookups;
mod search_rights;
mod serve;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{RwLock, RwLockWriteGuard};
use rustix::fs::RenameFlags;
use tokio::sync::Notify;

use super::caller;
use super::convert::{ACCESS_LIST, DEFAULT_LIST};
use super::kernel_inode::{KernelInode, Owner};
use super::wakeup::STARVED_MAX;
use crate::client::Kernel;
use crate::fuse::{Answer, Attr, Entry, Errno, Notifier, Op, Request};
use crate::runtime;
use crate::types::{FileKind, InodeId, Name};

pub(super) use self::answers::Arrival;
use self::answers::{Answers, TICK};
use self::busy_dirs::{BusyDirs, Running};
pub(super) use self::create_race::CreateRaces;
pub(super) use self::long_names::LongNames;
use self::long_ttl::LongTtls;
pub(super) use self::lost_pages::LostPages;
pub(super) use self::mapped::Mappings;
use self::nodes::Nodes;
pub(super) use self::nodes::{Dentry, HandedNodes, MoveAttempt, number_of};
pub(super) use self::owner_cache::OwnerCache;
pub(super) use self::page_cache::PageCache;
pub(super) use self::page_covers::PageCovers;
pub(super) use self::pinned_reads::{PinnedReads, ReadRequest};
pub(super) use self::protected_links::check_link_source;
pub(super) use self::search_rights::SearchRights;
pub(super) use self::serve::Workarounds;

/// A directory is quiet after this time without a request.
const QUIET: Duration = Duration::from_millis(20);
/// A thread sends the next request of the same system call within this time.
const NEXT_STEP_MAX: Duration = Duration::from_millis(200);
/// A lease counts as ending this early, so that a late timer still comes before its end.
const LEASE_MARGIN: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct KernelCache {
    root: InodeId,
    minor: AtomicU32,
    notifier: Notifier,
    /// Reads share this lock, and so do lookups and requests for attributes whose answers say nothing new.
    state: RwLock<State>,
    busy_dirs: BusyDirs,
    has_answers: Notify,
    has_orphans: Notify,
    has_long_ttls: Notify,
    has_doubts: Notify,
}

#[derive(Debug, Default)]
struct State {
    nodes: Nodes,
    answers: Answers,
    long_ttls: LongTtls,
    /// True if the kernel can expire a name without dropping it.
    expires_names: bool,
    /// True with `-o notify`. An echo needs its lookups to reach the mount, so no name gets the long TTL.
    has_echoes: bool,
    /// Nodes of orphans whose names are to be dropped.
    orphans: BTreeSet<u64>,
    /// By thread: a lookup that was answered from memory, the node that it gave, and why it had failed.
    unconfirmed: HashMap<u32, (Arrival, u64, Errno)>,
}

/// What a successful request does to the kernel's names.
enum Naming {
    Nothing,
    /// A lookup of `.` or `..`, by a file server.
    Dots,
    Finds(Dentry),
    Makes(Dentry),
    Removes(Dentry),
    Renames {
        names: [Dentry; 2],
        exchanges: bool,
    },
}

impl Naming {
    fn of(request: &Request) -> Self {
        let here = |name: &Bytes| (request.inode, Arc::from(&name[..]));
        match &request.op {
            Op::Lookup { name } if matches!(&name[..], b"." | b"..") => Self::Dots,
            Op::Lookup { name } => Self::Finds(here(name)),
            Op::Symlink { name, .. }
            | Op::Mknod { name, .. }
            | Op::Mkdir { name, .. }
            | Op::Create { name, .. }
            | Op::Link { name, .. } => Self::Makes(here(name)),
            Op::Unlink { name } | Op::Rmdir { name } => Self::Removes(here(name)),
            Op::Rename { name, new_parent, new_name, flags } => Self::Renames {
                names: [here(name), (*new_parent, Arc::from(&new_name[..]))],
                exchanges: flags & RenameFlags::EXCHANGE.bits() != 0,
            },
            _ => Self::Nothing,
        }
    }
}

/// A request between its arrival and its answer.
pub(super) struct Call<'k> {
    cache: &'k KernelCache,
    pub(super) arrival: Arrival,
    naming: Naming,
    must_wait: bool,
    /// The error with which the request must fail; see [`KernelCache::keep_name`].
    pub(super) doom: Option<Errno>,
    running: [Option<Running<'k>>; 2],
}

impl KernelCache {
    pub(super) fn new(root: InodeId, notifier: Notifier) -> Self {
        Self {
            root,
            minor: AtomicU32::new(0),
            notifier,
            state: RwLock::default(),
            busy_dirs: BusyDirs::default(),
            has_answers: Notify::new(),
            has_orphans: Notify::new(),
            has_long_ttls: Notify::new(),
            has_doubts: Notify::new(),
        }
    }

    /// True if the kernel may still use an answer without asking.
    pub(super) fn has_answers(&self) -> bool {
        let mut state = self.state.write();
        !state.answers.is_empty() || state.long_ttls.len() > 0
    }

    fn set_expires_names(&self, expires_names: bool) {
        self.state.write().expires_names = expires_names;
    }

    /// Notes that `-o notify` begins.
    pub(super) fn expect_echoes(&self) {
        self.state.write().has_echoes = true;
        self.doubt(LongTtls::doubt_all);
    }

    fn has_long_names(&self, dir: u64) -> bool {
        self.state.read().long_ttls.has_names(dir)
    }

    /// Lets `change` doubt long names, or end the life of long attributes.
    fn doubt(&self, change: impl FnOnce(&mut LongTtls)) {
        let mut state = self.state.write();
        change(&mut state.long_ttls);
        self.send_barriers(state);
    }

    /// Sends the barriers that a change of the long names needs. The state stays locked, or else a second
    /// recall could be confirmed before the barrier of the first.
    fn send_barriers(&self, mut state: RwLockWriteGuard<'_, State>) {
        for node in state.long_ttls.take_voided() {
            self.notifier.barrier(node);
        }
        if state.long_ttls.doubted_dirs().next().is_some() {
            self.has_doubts.notify_one();
        }
    }

    pub(super) fn handed(&self) -> HandedNodes {
        self.state.read().nodes.handed()
    }

    pub(super) fn inherit(&self, handed: HandedNodes) {
        self.state.write().nodes = Nodes::inherit(handed, runtime::now());
    }

    /// The directory that is the root of the mount.
    pub(super) const fn root(&self) -> InodeId {
        self.root
    }

    /// The minor device number of the filesystem. The major one is 0.
    pub(super) fn minor(&self) -> u32 {
        self.minor.load(Ordering::SeqCst)
    }

    pub(super) fn set_minor(&self, minor: u32) {
        self.minor.store(minor, Ordering::SeqCst);
    }

    /// The inode that the kernel knows as `node`.
    pub(super) fn inode(&self, node: u64) -> InodeId {
        if node == Request::ROOT { self.root } else { InodeId(number_of(node)) }
    }

    /// The `st_ino` of an inode.
    pub(super) fn number(&self, inode: InodeId) -> u64 {
        if inode == self.root { Request::ROOT } else { inode.0 }
    }

    /// Notes the arrival of a request.
    pub(super) fn begin(&self, request: &Request) -> Call<'_> {
        let naming = Naming::of(request);
        let target = if let Op::Rename { new_parent, .. } = request.op { Some(new_parent) } else { None };
        let locked = busy_dirs::may_hold_lock(&request.op).then_some(request.inode);
        let running = [locked, target].map(|dir| dir.map(|dir| self.busy_dirs.begin(dir)));
        let state = self.state.read();
        let arrival = state.answers.arrive(request.caller.pid, request.inode, runtime::now());
        let must_wait = state.answers.must_wait(arrival);
        let may_be_next_step = state.nodes.has_moves() || state.unconfirmed.contains_key(&arrival.thread);
        drop(state);
        match &request.op {
            Op::GetXattr { name, .. } if name == ACCESS_LIST || name == DEFAULT_LIST => {
                self.state.write().nodes.asks_for_list(request.inode);
            }
            Op::Releasedir { .. } => self.state.write().nodes.count_open(request.inode, -1),
            _ => {}
        }
        let doom = if may_be_next_step { self.follow_lookup(request, arrival) } else { None };
        Call { cache: self, arrival, naming, must_wait, doom, running }
    }

    /// Notes a request that may follow a lookup of a moved directory, or one that was answered from memory.
    /// Returns the error with which the request must fail.
    fn follow_lookup(&self, request: &Request, arrival: Arrival) -> Option<Errno> {
        let mut state = self.state.write();
        state.nodes.used(arrival);
        let (lookup, node, error) = state.unconfirmed.remove(&arrival.thread)?;
        let is_next_step = node == request.inode && matches!(request.op, Op::Getattr { .. });
        (is_next_step && arrival.at < lookup.at + NEXT_STEP_MAX).then_some(error)
    }

    /// Notes that the kernel has opened a directory.
    pub(super) fn opened_dir(&self, inode: InodeId) {
        self.state.write().nodes.count_open(self.number(inode), 1);
    }

    /// The owner in the last answer about an inode.
    pub(super) fn owner(&self, inode: InodeId) -> Option<Owner> {
        self.state.read().nodes.rights(self.number(inode)).map(|[_, uid, gid]| Owner::noted(inode, uid, gid))
    }

    /// Gives a file that is being opened the sizes that the kernel may have from before.
    fn opened(&self, inode: InodeId, file: &KernelInode) {
        let sizes = self.state.read().nodes.sizes(self.number(inode));
        sizes.into_iter().flatten().for_each(|size| file.sizes.add(size));
    }

    /// Keeps the size of a file for its next open: the kernel may append then without asking for it.
    pub(super) fn closed(&self, inode: InodeId, file: &KernelInode) {
        let size = file.sizes.all().pop_first();
        self.state.write().nodes.closed(self.number(inode), size);
    }

    /// The answer to a lookup that has failed because the cluster is away: the node that the kernel has, with
    /// no attributes. The thread then enters a mount, or asks for the attributes; that request gets `error`.
    fn keep_name(&self, mut lookup: Arrival, name: &Dentry, error: Errno) -> Option<Entry> {
        let mut state = self.state.write();
        let node = state.nodes.named(name)?;
        // Nothing is mounted on a symlink, and the kernel follows it without its attributes.
        let attr = state.nodes.last_attr(node).filter(|attr| attr.kind != FileKind::Symlink)?;
        lookup.at = runtime::now();
        state.unconfirmed.retain(|_, (earlier, ..)| lookup.at < earlier.at + STARVED_MAX);
        state.unconfirmed.insert(lookup.thread, (lookup, node, error));
        drop(state);
        Some(self.confirm(node, attr))
    }

    /// An entry that only lets the kernel keep its name of `node`. The kernel ignores the attributes.
    fn confirm(&self, node: u64, attr: Attr) -> Entry {
        self.count(node, &attr);
        self.notifier.barrier(node);
        Entry { inode: node, generation: 0, attr, entry_ttl: Duration::ZERO, attr_ttl: Duration::ZERO }
    }

    /// Call this before an entry is noted: under a new name, the kernel would keep its access lists.
    fn drop_old_lists(&self, entry: &Entry) {
        let may_be_old = self.state.read().nodes.may_have_old_list(entry.inode, entry.attr.ctime);
        if may_be_old {
            self.notifier.barrier(entry.inode);
        }
    }

    /// Notes an entry for a page of a directory. `None` if the page must have only the name.
    pub(super) fn list(&self, arrival: Arrival, name: &[u8], mut entry: Entry) -> Option<Entry> {
        self.drop_old_lists(&entry);
        let mut state = self.state.write();
        if entry.attr.kind == FileKind::Dir {
            // The mount would not learn whether the kernel has moved the directory.
            entry.inode = state.nodes.in_parent(entry.inode, arrival.node).ok()?;
        }
        self.enter(&mut state, arrival, &mut entry);
        state.nodes.name((arrival.node, name.into()), Some(entry.inode), arrival.at);
        Some(entry)
    }

    fn enter(&self, state: &mut State, arrival: Arrival, entry: &mut Entry) {
        state.nodes.count(entry.inode, &entry.attr, arrival.at);
        if !state.nodes.show(arrival, entry.inode, &entry.attr, !entry.entry_ttl.is_zero())
            || !self.give(state, arrival, entry.inode, entry.entry_ttl)
        {
            (entry.entry_ttl, entry.attr_ttl) = Default::default();
        }
    }

    /// Notes an answer that only repeats what the kernel has been told before. For any other answer, this
    /// notes nothing and returns `None`.
    fn repeat(&self, arrival: Arrival, naming: &Naming, answer: &mut Answer) -> Option<()> {
        match (answer, naming) {
            (Answer::Entry(entry), Naming::Finds(name)) => {
                let state = self.state.read();
                let may_cache = state.nodes.find_again(arrival, name, entry)?;
                if !may_cache || !self.give(&state, arrival, entry.inode, entry.entry_ttl) {
                    (entry.entry_ttl, entry.attr_ttl) = Default::default();
                }
            }
            (Answer::Attr { attr, ttl }, _) => {
                let state = self.state.read();
                let may_cache = state.nodes.show_again(arrival, arrival.node, attr, !ttl.is_zero())?;
                if !may_cache || !self.give(&state, arrival, arrival.node, *ttl) {
                    *ttl = Duration::ZERO;
                }
            }
            _ => return None,
        }
        Some(())
    }

    fn give(&self, state: &State, arrival: Arrival, node: u64, ttl: Duration) -> bool {
        self.has_answers.notify_one();
        !state.long_ttls.has_doubts(node) && state.answers.give(arrival, node, ttl)
    }

    fn rename(&self, thread: u32, names: [Dentry; 2], exchanges: bool) {
        let mut state = self.state.write();
        let now = runtime::now();
        let is_dir = |node| state.nodes.last_attr(node).is_some_and(|attr| attr.kind == FileKind::Dir);
        // A name that `nodes` has forgotten may be that of a file too. No node has the id 0.
        let files = names.each_ref().map(|name| match state.nodes.named(name) {
            _ if !state.expires_names => None,
            Some(node) => Some(node).filter(|node| !is_dir(*node)),
            None => Some(0),
        });
        state.long_ttls.rename(&names, files, exchanges);
        for (dir, _) in &names {
            if *dir != number_of(*dir) || !state.nodes.is_single(*dir) {
                state.long_ttls.doubt_dir(*dir, now);
            }
        }
        state.nodes.rename(thread, names, exchanges, now);
        self.send_barriers(state);
    }

    /// Notes that the kernel has dropped references to a node.
    pub(super) fn forget(&self, node: u64, count: u64) {
        self.state.write().nodes.forget(node, count);
    }

    /// True if the mount holds an inode for the kernel.
    pub(super) fn has(&self, inode: InodeId) -> bool {
        self.state.read().nodes.has(self.number(inode))
    }

    /// The nodes that the kernel may have of the inode with this `st_ino`.
    pub(super) fn possible_nodes(&self, number: u64) -> Vec<u64> {
        self.state.read().nodes.possible(number)
    }

    /// The `st_ino` of all noted inodes.
    pub(super) fn numbers(&self) -> BTreeSet<u64> {
        self.state.read().nodes.numbers()
    }

    /// The node that the kernel may have under a name.
    pub(super) fn named(&self, name: &Dentry) -> Option<u64> {
        self.state.read().nodes.named(name)
    }

    /// True if one of the [open moves](Nodes::open_moves) is wanted.
    pub(super) fn is_moving(&self, is_wanted: impl Fn(Arrival, MoveAttempt) -> bool) -> bool {
        self.state.write().nodes.open_moves().any(|(lookup, attempt)| is_wanted(lookup, *attempt))
    }

    /// Marks the open moves that are wanted.
    pub(super) fn mark_moves(&self, is_wanted: impl Fn(Arrival, MoveAttempt) -> bool, mark: MoveAttempt) {
        let mut state = self.state.write();
        let wanted = state.nodes.open_moves().filter(|(lookup, attempt)| is_wanted(*lookup, **attempt));
        wanted.for_each(|(_, attempt)| *attempt = mark);
    }

    /// See [`Nodes::is_at`].
    pub(super) fn is_at(&self, node: u64, name: &Dentry) -> Option<bool> {
        self.state.read().nodes.is_at(node, name)
    }

    pub(super) fn last_attr(&self, node: u64) -> Option<Attr> {
        self.state.read().nodes.last_attr(node)
    }

    /// Notes a reference that the kernel gets without [`Call::end`].
    pub(super) fn count(&self, node: u64, attr: &Attr) {
        self.state.write().nodes.count(node, attr, runtime::now());
    }

    /// True if the kernel may have nodes and names that are no longer noted.
    pub(super) fn has_evicted(&self) -> bool {
        self.state.read().nodes.has_evicted()
    }

    /// True if that may hold for this name, given that it was made a few minutes ago.
    pub(super) fn has_evicted_lately(&self, name: &Dentry) -> bool {
        self.state.read().nodes.evicted_names.may_have(name, runtime::now())
    }

    /// See [`Nodes::unname`].
    pub(super) fn unname(&self, node: u64) {
        self.state.write().nodes.unname(node);
    }

    /// See [`Nodes::name_again`].
    pub(super) fn name_again(&self, node: u64, name: &Dentry) -> bool {
        self.state.write().nodes.name_again(node, name, runtime::now())
    }

    /// The `st_ino` of the directory in which the kernel has an inode.
    pub(super) fn parent(&self, number: u64) -> Option<u64> {
        self.state.read().nodes.name_of(number).map(|(dir, _)| number_of(dir))
    }

    pub(super) fn is_dir(&self, node: u64) -> bool {
        self.last_attr(node).is_some_and(|attr| attr.kind == FileKind::Dir)
    }

    /// True if some thread may not have taken an answer about `node` yet.
    pub(super) fn is_untaken(&self, node: u64) -> bool {
        self.state.write().answers.is_untaken(node)
    }

    /// Follows answers until they have expired; never returns. `is_protected` tells whether the client's
    /// lease or delegation on a node lasts for the given time.
    pub(super) async fn watch_answers(self: Arc<Self>, is_protected: impl Fn(u64, Duration) -> bool) {
        loop {
            if self.state.write().answers.is_empty() {
                self.has_answers.notified().await;
            }
            runtime::sleep(TICK).await;
            let silent = self.state.write().answers.silent(runtime::now());
            if !silent.is_empty() {
                let cache = self.clone();
                // A look that takes longer still notes what it has seen.
                caller::look(TICK, move || {
                    for mut wakeup in silent {
                        let has_happened = wakeup.has_happened();
                        cache.state.read().answers.looked(wakeup, has_happened, runtime::now());
                    }
                    Some(())
                })
                .await;
            }
            let overdue = self.state.write().answers.expire(runtime::now());
            for node in overdue.into_iter().filter(|node| !is_protected(*node, LEASE_MARGIN)) {
                self.outdate(Some(number_of(node)));
            }
        }
    }

    fn outdate(&self, number: Option<u64>) {
        let mut state = self.state.write();
        let mut nodes = state.answers.give_up(|node| number.is_none_or(|meant| meant == number_of(node)));
        nodes.extend(number.map(|number| state.nodes.give_up(number)).unwrap_or_default());
        drop(state);
        BTreeSet::from_iter(nodes).into_iter().for_each(|node| self.notifier.barrier(node));
    }

    /// Makes the kernel drop the names of orphans that other machines have removed; never returns.
    pub(super) async fn drop_removed_names(self: Arc<Self>) {
        loop {
            if self.state.read().orphans.is_empty() {
                self.has_orphans.notified().await;
            }
            runtime::sleep(QUIET).await;
            let cache = self.clone();
            runtime::blocking("mount-drop-names", move || cache.drop_quiet_names()).await;
        }
    }

    fn drop_quiet_names(&self) {
        let orphans = std::mem::take(&mut self.state.write().orphans);
        for node in orphans {
            let names = self.state.read().nodes.names_of_removed(node);
            for name in names {
                if self.busy_dirs.is_quiet(name.0, QUIET) {
                    self.state.write().nodes.name(name.clone(), None, runtime::now());
                    self.notifier.drop_name(name.0, &name.1);
                } else {
                    self.state.write().orphans.insert(node);
                }
            }
        }
    }
}

impl Kernel for KernelCache {
    fn give_up(&self, inode: Option<InodeId>) {
        self.outdate(inode.map(|inode| self.number(inode)));
    }

    fn end_lease(&self, inode: Option<InodeId>) {
        // After this call, no request that is under way gives a long TTL.
        self.give_up(inode);
        let Some(number) = inode.map(|inode| self.number(inode)) else {
            return self.doubt(LongTtls::doubt_all);
        };
        self.doubt(|long_ttls| long_ttls.end_lease(number, runtime::now()));
    }

    fn needs_leases(&self) -> bool {
        self.state.read().long_ttls.len() > 0
    }

    fn place(&self, inode: InodeId) -> Option<(InodeId, Name)> {
        let (dir, name) = self.state.read().nodes.name_of(self.number(inode))?;
        let dir = if number_of(dir) == Request::ROOT { self.root } else { InodeId(number_of(dir)) };
        Some((dir, Name::new(name).ok()?))
    }

    fn knows_any(&self, first: InodeId, last: InodeId) -> bool {
        (first..=last).contains(&self.root) || self.state.read().nodes.has_any(first.0, last.0)
    }

    fn holds(&self, orphan: InodeId) -> bool {
        let mut state = self.state.write();
        let nodes = state.nodes.removed(self.number(orphan), runtime::now());
        if !nodes.is_empty() {
            state.orphans.extend(&nodes);
            self.has_orphans.notify_one();
        }
        !nodes.is_empty()
    }
}

impl Call<'_> {
    /// Waits until the outdated answers that the caller could use have expired.
    pub(super) async fn pass_outdated(&self) {
        while self.must_wait && self.cache.state.read().answers.must_wait(self.arrival) {
            runtime::sleep(TICK / 2).await;
        }
    }

    /// Lets the names of the request's directory be expired while the request waits.
    fn step_aside(&mut self) {
        self.running.iter_mut().filter_map(Option::take).for_each(Running::step_aside);
    }

    /// Notes what the kernel learns from the answer. Chooses its node id, and may take its time to live away.
    pub(super) fn end(self, answer: &mut Result<Answer, Errno>) {
        let Self { cache, arrival, naming, .. } = self;
        if let Ok(answer) = answer
            && cache.repeat(arrival, &naming, answer).is_some()
        {
            return;
        }
        if let (Err(error @ (Errno::TIMEDOUT | Errno::IO)), Naming::Finds(name)) = (&*answer, &naming)
            && let Some(entry) = cache.keep_name(arrival, name, *error)
        {
            *answer = Ok(Answer::Entry(entry));
            return;
        }
        match (answer, naming) {
            (Ok(Answer::Entry(entry) | Answer::Create(entry, _)), naming) => {
                cache.drop_old_lists(entry);
                let mut state = cache.state.write();
                if entry.attr.kind == FileKind::Dir {
                    entry.inode = match (&naming, state.nodes.in_parent(entry.inode, arrival.node)) {
                        (Naming::Dots, _) if entry.inode == number_of(arrival.node) => arrival.node,
                        (Naming::Dots, Err(node)) | (_, Ok(node)) => node,
                        (_, Err(node)) => {
                            // The caller then asks for the attributes, which confirms the move.
                            entry.entry_ttl = Duration::ZERO;
                            state.nodes.moved(arrival, node)
                        }
                    };
                }
                cache.enter(&mut state, arrival, entry);
                if !state.nodes.is_single(entry.inode) {
                    state.long_ttls.doubt_dir(number_of(entry.inode), runtime::now());
                }
                match naming {
                    Naming::Finds(name) => state.nodes.name(name, Some(entry.inode), arrival.at),
                    Naming::Makes(name) => {
                        state.long_ttls.remove(&name);
                        state.nodes.name(name, Some(entry.inode), runtime::now())
                    }
                    _ => None,
                };
                cache.send_barriers(state);
            }
            (Ok(Answer::Attr { attr, ttl }), _) => {
                let mut state = cache.state.write();
                if !state.nodes.show(arrival, arrival.node, attr, !ttl.is_zero())
                    || !cache.give(&state, arrival, arrival.node, *ttl)
                {
                    *ttl = Duration::ZERO;
                }
            }
            (Err(Errno::NOENT), Naming::Finds(name)) => {
                cache.state.write().nodes.miss(name, arrival.at);
            }
            (Ok(_), Naming::Removes(name)) => {
                let mut state = cache.state.write();
                state.long_ttls.remove(&name);
                state.nodes.end(&name);
                state.nodes.name(name, None, runtime::now());
                cache.send_barriers(state);
            }
            (Ok(_), Naming::Renames { names, exchanges }) => {
                if !exchanges {
                    cache.state.write().nodes.end(&names[1]);
                }
                cache.rename(arrival.thread, names, exchanges);
            }
            _ => {}
        }
    }
}
