//! One delegation of this client: its records, its clock, and which of its inodes a kernel may have cached.
//!
//! Holds: a method that changes the records also logs that change before it returns. [`Delegation::end`] logs
//! the last step.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::log::{BATCH_LEN_MAX, ChangeLog, LogEntry};
use super::packed_files::{PackedFiles, inline_len};
use crate::coherence::leases::kernel_ttl::{AdaptiveTtl, SLACK};
use crate::connection::metadata::session::Session;
use crate::fencing::LockSet;
use crate::namespace::DelegatedRecords;
use crate::runtime::{self, Instant};
use crate::types::{
    Attr, Claim, Cred, DelegationUpdate, Epoch, Extent, ExtentSource, FileKind, FsResult, INLINE_LEN_MAX,
    InodeId, Logged, Name, Query, QueryReply, Timestamp, Update, UpdateReply, UpdateResult, codec,
};

/// A delegation ends after this time without a change, so that nobody has to wait if an idle mount dies.
const IDLE_MAX: Duration = Duration::from_secs(5);
/// Memory for the records of a delegation in bytes, unless the client is given more.
const MEMORY_MAX: usize = 64 << 20;
/// Memory for an entry of [`Delegation::names`], roughly.
const NAME_LEN: usize = 100;
/// Maximum number of inodes that are evicted between two batches.
const EVICTED_MAX: usize = DelegationUpdate::STEPS_MAX;
/// The same for names. That takes a few milliseconds, and frees about 2 MiB.
const EVICTED_NAMES_MAX: usize = 16_384;

#[derive(Debug)]
pub(crate) struct Delegation {
    pub(crate) records: DelegatedRecords,
    pub(super) session: Arc<Session>,
    pub(super) number: u64,
    pub(super) packed_files: PackedFiles,
    /// The delegation keeps records that describe the groups of data servers. This is the epoch of the
    /// cluster map from which they come; `None` until they have arrived.
    pub(super) epoch: Option<Epoch>,
    /// How many inode ids the delegation asked for in its last reservation.
    pub(super) id_count: u16,
    pub(super) recalls: u32,
    pub(super) is_ending: bool,
    /// The inode that was evicted last.
    evicted: InodeId,
    /// Inodes whose release is in the log.
    pub(super) leaving: BTreeSet<InodeId>,
    /// Open files that were made in directories outside the delegation (`piggyback_create`).
    pub(super) piggybacked: BTreeSet<InodeId>,
    /// When such a file last cost more than an ordinary one.
    pub(super) piggyback_wasted: Option<Instant>,
    /// The directory and the name that changes of this delegation have last given to an inode, for reports.
    pub(super) names: BTreeMap<InodeId, (InodeId, Name)>,
    /// The cluster's time, and the local instant at which it was estimated.
    clock: (Timestamp, Instant),
    /// When the last change was made, in the cluster's time.
    changed: Timestamp,
    /// When a change was last made or stored, or records have arrived. To wait for a slow link is not idle.
    pub(super) busy: Instant,
    /// For each inode: until when a kernel may cache an answer about it.
    in_kernel: Mutex<BTreeMap<InodeId, Instant>>,
    adaptive: Mutex<AdaptiveTtl>,
}

fn later(time: Timestamp, since: Instant) -> Timestamp {
    Timestamp(time.0.saturating_add(i64::try_from(since.elapsed().as_nanos()).unwrap_or(i64::MAX)))
}

impl Delegation {
    pub(super) fn new(session: Arc<Session>, number: u64) -> Self {
        let start = (Timestamp(0), runtime::now());
        Self {
            records: DelegatedRecords::new(session.id(), number),
            session,
            number,
            packed_files: PackedFiles::default(),
            epoch: None,
            id_count: 0,
            recalls: 0,
            is_ending: false,
            evicted: InodeId(0),
            leaving: BTreeSet::new(),
            piggybacked: BTreeSet::new(),
            piggyback_wasted: None,
            names: BTreeMap::new(),
            clock: start,
            changed: start.0,
            busy: start.1,
            in_kernel: Mutex::default(),
            adaptive: Mutex::default(),
        }
    }

    /// True if the records are certainly current: no other client can have changed them.
    pub(super) fn is_usable(&self) -> bool {
        self.epoch.is_some() && !self.is_ending && !self.session.is_gone() && self.session.surely_lives()
    }

    pub(super) fn is_recalled_by(&self, claim: Claim) -> bool {
        claim == Claim::of_delegation(self.session.id(), self.number, claim.inode)
    }

    /// True if the delegation is idle, or if its records are of a cluster map older than `epoch`.
    pub(super) fn should_end(&self, epoch: Epoch) -> bool {
        self.busy.elapsed() > IDLE_MAX || self.epoch.is_some_and(|own| own < epoch)
    }

    /// Releases inodes that are not in use, while the records take more than [`MEMORY_MAX`] and than `memory`
    /// bytes. A busy directory stays: once it is large, it cannot be taken again. Its names go last.
    pub(super) fn evict(&mut self, memory: usize, log: &mut ChangeLog) {
        let len_max = runtime::cache::bound(memory.max(MEMORY_MAX), 6000);
        let is_full = |own: &Self| {
            own.records.memory() + own.packed_files.memory() + own.names.len() * NAME_LEN > len_max
        };
        if self.is_ending || !is_full(self) {
            return;
        }
        let logged = log.inodes();
        let idle_ms = u64::try_from(IDLE_MAX.as_millis()).unwrap_or(u64::MAX);
        for count in 0..EVICTED_MAX {
            let is_busy =
                |attr: Attr| attr.kind == FileKind::Dir && attr.ctime.plus_millis(idle_ms) > self.changed;
            let is_used = |inode| {
                logged.contains(&inode)
                    || self.is_in_kernel(inode)
                    || self.attr_of(inode).is_some_and(is_busy)
            };
            let unused = self.records.inodes_after(self.evicted).find(|inode| !is_used(*inode));
            let surplus = if is_full(self) { unused } else { None };
            match surplus {
                Some(inode) => {
                    // Reports need the directories above later changes.
                    if self.kind_of(inode) != Some(FileKind::Dir) {
                        self.names.remove(&inode);
                    }
                    self.release(inode, log);
                    self.evicted = inode;
                }
                None => {
                    if is_full(self) && self.records.evict_names(EVICTED_NAMES_MAX) + count == 0 {
                        // What is in use does not fit.
                        self.end(log);
                    }
                    return;
                }
            }
        }
    }

    /// Sets the delegation's clock from a reply. The cluster's time was `at` at some moment between `sent`
    /// and now, which gives a lower and an upper bound for the cluster's current time. The delegation's clock
    /// is the local wall clock, clamped to these bounds.
    pub(super) fn set_clock(&mut self, at: Timestamp, sent: Instant) {
        // The instant is read first, so that the delegation's clock is not behind the time of a write.
        let now = runtime::now();
        self.clock = (runtime::wall_clock().clamp(at, later(at, sent)), now);
    }

    /// Applies an update to the delegation's records, and logs it. A publish may contain up to `packed_max`
    /// bytes of file contents, which are stored later in the shared block of its batch. Returns `None` if the
    /// delegation does not cover the update.
    pub(super) fn change(
        &mut self,
        cred: &Cred,
        update: &Update,
        packed_max: usize,
        log: &mut ChangeLog,
    ) -> Option<UpdateResult> {
        let first = self.packed_files.count();
        let Update::Publish(publish) = update else { return self.run(cred, update, (first, 0), log) };
        // A publish that refers to a block is not logged. The log outlives its session, but an unpublished
        // block does not.
        let is_block = |extent: &Extent| matches!(extent.source, ExtentSource::Block { .. });
        match inline_len(publish) {
            _ if publish.extents.iter().any(is_block) => None,
            ..=INLINE_LEN_MAX => self.run(cred, update, (first, 0), log),
            len if len > packed_max => None,
            len => {
                let mut publish = publish.clone();
                self.packed_files.add(&mut publish.extents);
                let result = self.run(cred, &Update::Publish(publish), (first, len), log);
                if !matches!(result, Some(Ok(_))) {
                    self.packed_files.truncate(first);
                }
                result
            }
        }
    }

    /// As [`Delegation::change`], but the bytes of a publish stay in its step.
    pub(super) fn change_unpacked(
        &mut self,
        cred: &Cred,
        update: &Update,
        log: &mut ChangeLog,
    ) -> Option<UpdateResult> {
        self.run(cred, update, (self.packed_files.count(), 0), log)
    }

    fn run(
        &mut self,
        cred: &Cred,
        update: &Update,
        (first_packed, packed_len): (usize, usize),
        log: &mut ChangeLog,
    ) -> Option<UpdateResult> {
        let mut basis = self.records.basis(update)?;
        let encoded = codec::encode(update).ok().filter(|encoded| encoded.len() <= BATCH_LEN_MAX / 4)?;
        let mut at = later(self.clock.0, self.clock.1).max(Timestamp(self.changed.0.saturating_add(1)));
        // The servers may not let a tenant turn a ctime back, and both sides must get the same times.
        if crate::types::DelegationUpdate::is_checked(self.number) {
            at = basis.inodes().filter_map(|id| self.attr_of(id)).fold(at, |at, attr| at.max(attr.ctime));
        }
        let result = self.records.change(at, cred, update)?;
        basis.ctime = at;
        match &result {
            Err(_) => return Some(result),
            Ok(UpdateReply::Made { attr, created: true }) => basis.expected.made = Some(attr.inode),
            Ok(UpdateReply::Attr(attr)) => basis.ctime = attr.ctime,
            Ok(UpdateReply::Removed(Some(attr))) if attr.nlink == 0 => {
                self.in_kernel.get_mut().remove(&attr.inode);
                self.names.remove(&attr.inode);
            }
            Ok(_) => {}
        }
        match (update, basis.expected.made, &basis.expected.targets[..]) {
            (Update::Make(make) | Update::MakeClaimed { make, .. }, Some(made), _) => {
                self.names.insert(made, (make.parent, make.name.clone()));
            }
            (Update::Rename(rename), _, [Some((moved, _)), _]) => {
                self.names.insert(*moved, (rename.to_parent, rename.to_name.clone()));
            }
            _ => {}
        }
        self.changed = at;
        self.busy = runtime::now();
        self.adaptive.get_mut().changed();
        let step = Logged::Change { at, cred: cred.clone(), update: encoded.into() };
        let packed = first_packed..self.packed_files.count();
        let contents = self.packed_files.bytes(&Vec::from_iter(packed.clone()));
        log.push(LogEntry {
            basis,
            locks: LockSet::of_caller(),
            packed,
            packed_len,
            contents,
            ..step.into()
        });
        Some(result)
    }

    /// Answers a query from the delegated records. `None` if the query needs other records too.
    pub(crate) fn answer(&self, cred: &Cred, query: &Query) -> Option<FsResult<QueryReply>> {
        let mut answer = self.records.answer(cred, query)?;
        if let (Ok(QueryReply::Extents { extents, .. }), Query::Extents { offset, len, .. }) =
            (&mut answer, query)
        {
            self.packed_files.resolve(extents);
            extents.retain(|extent| extent.end() > *offset && extent.offset < offset.saturating_add(*len));
        }
        Some(answer)
    }

    /// `None` if the inode is not delegated.
    pub(super) fn kind_of(&self, inode: InodeId) -> Option<FileKind> {
        self.attr_of(inode).map(|attr| attr.kind)
    }

    fn attr_of(&self, inode: InodeId) -> Option<Attr> {
        let query = self.records.has(inode).then(|| Query::Here { start: inode, names: Vec::new() })?;
        self.records.answer(&Cred::root(), &query)?.ok()?.attrs().pop().cloned()
    }

    /// Notes that a kernel is about to get an answer. Returns how long the kernel may keep it.
    pub(crate) fn note_answer(&self, query: &Query, reply: &QueryReply) -> Duration {
        // The release of a piggybacked file would wait for the kernel, and the next create with it.
        if !self.piggybacked.is_empty()
            && reply.attrs().iter().any(|attr| self.piggybacked.contains(&attr.inode))
        {
            return Duration::ZERO;
        }
        let inodes = reply.attrs().into_iter().map(|attr| attr.inode).chain(query.subject());
        let mut inodes = inodes.filter(|inode| self.records.has(*inode)).peekable();
        if inodes.peek().is_none() {
            return Duration::MAX;
        }
        let now = runtime::now();
        let ttl = self.session.surely_lives_until().and_then(|valid| self.adaptive.lock().ttl(valid, now));
        let Some(ttl) = ttl else { return Duration::ZERO };
        let until = now + ttl + SLACK;
        let mut in_kernel = self.in_kernel.lock();
        for inode in inodes {
            // Never shorten the noted time: an earlier answer may have had a longer time to live.
            in_kernel.entry(inode).and_modify(|earlier| *earlier = until.max(*earlier)).or_insert(until);
        }
        ttl
    }

    pub(super) fn is_in_kernel(&self, inode: InodeId) -> bool {
        self.in_kernel.lock().get(&inode).is_some_and(|until| runtime::now() < *until)
    }

    pub(super) fn release(&mut self, inode: InodeId, log: &mut ChangeLog) {
        if !self.is_ending && self.leaving.insert(inode) {
            self.records.release(inode);
            self.adaptive.get_mut().recalled(runtime::now());
            let at = self.in_kernel.get_mut().remove(&inode).into_iter().fold(runtime::now(), Instant::max);
            log.push(LogEntry { at, ..Logged::Release(inode).into() });
        }
        if self.piggybacked.remove(&inode) {
            self.piggyback_wasted = Some(runtime::now());
        }
    }

    pub(super) fn end(&mut self, log: &mut ChangeLog) {
        if !std::mem::replace(&mut self.is_ending, true) {
            self.records = DelegatedRecords::new(self.session.id(), self.number);
            let at = self.in_kernel.get_mut().values().copied().fold(runtime::now(), Instant::max);
            log.push(LogEntry { at, ..Logged::End.into() });
            log.hurry();
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::coherence::delegations::packed_files::put_back;
    use crate::testing::Fake;
    use crate::types::{BlockId, BlockRef, Checksum, DelegationUpdate, GroupId, Publish};
    use crate::{PutOptions, namespace};

    /// Blocks end with their session, so the log could not be sent again if it relied on one.
    #[tokio::test]
    async fn the_log_has_all_bytes_that_it_publishes() {
        let fake = Fake::start(1, 1).await;
        let client = fake.client().await;
        let root = Cred::root();
        let inode = client.put(&b""[..], "/f", PutOptions::default()).await.unwrap().inode;
        let take = DelegationUpdate::Take { grant: 1, inodes: vec![inode], id_count: 0 };
        client.core.update(&root, Update::Delegation(take)).await.unwrap();
        let mut delegation = Delegation::new(client.core.connection.live_session().unwrap(), 1);
        let session = delegation.session.id();
        let mut log = ChangeLog::default();
        let records = namespace::delegated_records(&fake.world.view(), session, &[inode], true).unwrap();
        delegation.records.learn(records, |_| true);
        let publish = |source| {
            let extents = vec![Extent { offset: 0, len: 9000, source }];
            Update::Publish(Publish { inode, extents, grow_to: None, append: false, mtime: None })
        };
        let block =
            |group| BlockRef { id: BlockId { session, index: 1 }, group, len: 9000, checksum: Checksum(0) };
        // The second group is newer than the records of the delegation.
        for group in [1, 9999].map(GroupId) {
            let update = publish(ExtentSource::Block { block: block(group), block_offset: 0 });
            assert_eq!(delegation.change(&root, &update, 9000, &mut log), None, "{group:?}");
        }

        let bytes = ExtentSource::Inline(Bytes::from(vec![7; 9000]));
        delegation.change(&root, &publish(bytes.clone()), 9000, &mut log).unwrap().unwrap();
        delegation.packed_files.stored(&[0], block(GroupId(1)));
        let entry = log.entries().next().unwrap();
        let Logged::Change { update, .. } = &entry.step else { panic!("{entry:?}") };
        let Ok(Update::Publish(mut logged)) = codec::decode(update) else { panic!("{entry:?}") };
        put_back(&mut logged.extents, &entry.contents);
        assert_eq!(logged.extents[0].source, bytes);
    }

    #[tokio::test]
    async fn a_holder_finds_lists_and_removes_the_names_that_it_has_evicted() {
        let fake = Fake::start(1, 0).await;
        let client = fake.client().await;
        assert!(client.start_write_back());
        let dir = client.mkdir("/d", 0o755).await.unwrap().inode;
        let old = client.mkdir("/d/old", 0o755).await.unwrap().inode;
        {
            let mut state = client.core.delegations.state.write();
            state.release(old);
            assert_eq!(state.delegation.as_mut().unwrap().records.evict_names(9), 1);
        }
        client.mkdir("/d/new", 0o755).await.unwrap();
        assert_eq!(client.stat("/d/old").await.unwrap().inode, old);
        assert_eq!(client.readdir_page(dir, crate::types::Cookie(0), 9, false).await.unwrap().0.len(), 2);
        assert!(client.mkdir("/d/old", 0o755).await.unwrap_err().is_exists());
        assert_eq!(client.remove_tree("/d").await.unwrap().dir_count, 3);
    }

    /// Lifecycle rules count from the ctimes of directories, which a holder sets by this clock.
    #[test]
    fn a_slow_wall_clock_dates_no_change_back() {
        let session = Session::new(crate::types::SessionId(7), Duration::from_secs(10), None);
        let mut delegation = Delegation::new(Arc::new(session), 1);
        let of_cluster = Timestamp(runtime::wall_clock().0 + 86_400 * Timestamp::NANOS);
        delegation.set_clock(of_cluster, runtime::now());
        assert_eq!(delegation.clock.0, of_cluster);
    }
}
