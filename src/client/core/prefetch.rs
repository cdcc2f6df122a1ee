//! Works ahead of programs: fetches the names and small contents of the next entries, and finds the next
//! inodes to take. `crate::prefetch` decides when, and how far.
//!
//! Holds: nothing here recalls a claim or a delegation, or fails a call. Each call still gets its answer from
//! `queries`, so a wrong guess costs only time. (Decision 0046.)

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use super::Core;
use crate::namespace::Touched;
use crate::prefetch::{INODES_MAX, Miss, PrefetchPage, PrefetchWindow, Prefetcher};
use crate::runtime::{self, Instant};
use crate::types::{
    Attr, BlockRef, Cookie, Cred, DelegationUpdate, ExtentSource, FileKind, FsResult, InodeId, Name, Query,
    QueryReply, ROOT_INODE, Update,
};

/// The contents of files up to this length are fetched ahead.
const SMALL_MAX: u64 = 128 << 10;
/// This many bytes of contents cost as much as an entry; fewer if the cache is small.
const BYTES_PER_CREDIT: u64 = 16 << 10;
/// This many names or extents that come with an entry cost as much as the entry.
const RECORDS_PER_CREDIT: u64 = 8;
/// An inode with more records than this is taken only when it is needed.
const RECORDS_MAX: u64 = 1024;
/// Maximum number of requests for pages at one miss: each reaches one level deeper.
const ROUNDS_MAX: usize = 6;
/// Maximum number of directories in the path of a miss.
const DEPTH_MAX: usize = 32;
/// A directory counts as listed for this long after a listing, or after a miss below it.
const LISTED: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct Prefetchers {
    pub(crate) names: Prefetcher,
    contents: Prefetcher,
    listed: Mutex<BTreeMap<InodeId, Instant>>,
}

impl Core {
    /// Call this before a `lookup` in `dir` goes to the cluster.
    pub(crate) async fn prefetch_for_lookup(&self, dir: InodeId, lookup: &Query) {
        if self.guess(lookup).is_none() {
            self.prefetch_names(dir).await;
        }
    }

    /// Fetches the files that a run of removals in a shared directory will reach, from `name` on. True if
    /// they have arrived.
    pub(crate) async fn prefetch_for_removals(&self, dir: InodeId, name: &Name) -> bool {
        let names = self.records.next_removals(dir, name);
        let pages: Vec<PrefetchPage> = self.records.read_unleased(|part| {
            let slots = names.iter().filter_map(|name| part.slot(dir, name));
            slots.map(|(dir, slot)| (dir, Cookie(slot.0.saturating_sub(1)), 1)).collect()
        });
        !pages.is_empty() && self.prefetch_records(pages, Vec::new()).await
    }

    /// Call this before a program gets a page of a directory.
    pub(crate) async fn prefetch_for_listing(&self, dir: InodeId, after: Cookie) {
        {
            let mut listed = self.prefetchers.listed.lock();
            runtime::cache::evict_half(&mut listed, INODES_MAX, |at| *at);
            listed.insert(dir, runtime::now());
        }
        // The pages of a large directory fill their requests anyway.
        let is_small = self.placed(dir).is_some_and(|(attr, _)| attr.size < Query::AHEAD_MAX.into());
        if is_small && !self.has_page((dir, after, 1)) {
            self.prefetch_names(dir).await;
        }
    }

    async fn prefetch_names(&self, dir: InodeId) {
        let prefetcher = &self.prefetchers.names;
        if let Some(window) = self.miss(prefetcher, self.path_of(dir))
            && let Ok(_turn) = prefetcher.turn.try_lock()
        {
            self.explore(prefetcher, window, |_, is_new| is_new.then_some(1)).await;
        }
    }

    /// Call this before the first read of an open file. True if it should call [`Core::prefetch_contents`].
    pub(crate) fn begins_to_read(&self, inode: InodeId) -> bool {
        let is_miss = self.transfers.sectors.capacity() > 0
            && self.placed(inode).is_some_and(|(attr, _)| self.lacks_contents(&attr));
        // Contents that the cache has dropped before their use were fetched in vain.
        if !is_miss {
            self.prefetchers.contents.used([inode], runtime::now());
        }
        is_miss
    }

    /// Fetches the contents of a small file together with those of the next ones.
    pub(crate) async fn prefetch_contents(&self, inode: InodeId) {
        let prefetcher = &self.prefetchers.contents;
        let Some((_, Some(dir))) = self.placed(inode) else { return };
        let Some(window) = self.miss(prefetcher, self.path_of(dir)) else { return };
        let Ok(_turn) = prefetcher.turn.try_lock() else { return };
        let unit = (self.transfers.sectors.capacity() / 4096).clamp(1, BYTES_PER_CREDIT);
        let cost = |attr: &Attr, _| {
            (attr.inode != inode && self.lacks_contents(attr)).then_some(1 + attr.size / unit)
        };
        let mut all = self.explore(prefetcher, window, cost).await;
        if all.is_empty() {
            return;
        }
        all.insert(0, inode);
        let files = Vec::from_iter(all.iter().copied().filter(|file| self.uncached(*file).is_none()));
        if !files.is_empty() {
            self.prefetch_records(Vec::new(), files).await;
        }
        let parts = all.into_iter().filter_map(|file| self.uncached(file)).flatten().collect();
        self.transfers.fetch_together(parts).await;
    }

    fn lacks_contents(&self, attr: &Attr) -> bool {
        let is_small = attr.kind == FileKind::File && (1..=SMALL_MAX).contains(&attr.size);
        is_small
            && !self.delegations.has(attr.inode)
            && self.uncached(attr.inode).is_none_or(|parts| !parts.is_empty())
    }

    /// The parts of blocks that a small file needs and the cache lacks. `None` if its extents are unknown.
    fn uncached(&self, file: InodeId) -> Option<Vec<(BlockRef, u32, u32)>> {
        let Ok(QueryReply::Extents { extents, .. }) = self.guess(&Query::first_extents(file))? else {
            return None;
        };
        let parts = extents.into_iter().filter_map(|extent| match extent.source {
            ExtentSource::Block { block, block_offset } if extent.end() <= SMALL_MAX => {
                Some((block, block_offset, u32::try_from(extent.len).ok()?))
            }
            _ => None,
        });
        Some(parts.filter(|(block, from, len)| !self.transfers.sectors.has(block, *from, *len)).collect())
    }

    /// The inodes that a program will probably change after an update that could not be logged.
    pub(super) async fn prefetch_delegations(&self, update: &Update) -> Vec<InodeId> {
        let prefetcher = &self.delegations.prefetcher;
        let Some((dir, is_dir)) = self.missed_by(update) else { return Vec::new() };
        // All clients pass through the entries of the root.
        let mut path = self.path_of(dir);
        path.retain(|above| *above != ROOT_INODE);
        let is_quick = self.delegations.misses_quickly();
        let Some(mut window) = self.miss(prefetcher, path) else { return Vec::new() };
        if !is_quick {
            return Vec::new();
        }
        let _turn = prefetcher.turn.lock().await;
        let with_dirs = prefetcher.includes_dirs(&window, is_dir);
        let cost = |attr: &Attr, _| {
            let is_dir = attr.kind == FileKind::Dir;
            let record_count = if is_dir { attr.size } else { attr.used >> 20 };
            let is_wanted = (with_dirs || !is_dir) && record_count <= RECORDS_MAX;
            (is_wanted && self.delegations.is_untried(attr.inode))
                .then_some(1 + record_count / RECORDS_PER_CREDIT)
        };
        let mut wanted = prefetcher.take_lost(&mut window);
        wanted.retain(|inode| self.delegations.is_untried(*inode));
        wanted.extend(self.explore(prefetcher, window, cost).await);
        wanted
    }

    /// If an update changes an existing inode for the first time: the directory of that inode, and whether
    /// the inode is a directory too.
    fn missed_by(&self, update: &Update) -> Option<(InodeId, bool)> {
        let Touched { inodes, names, targets } = Touched::by(update);
        let missed = |dir, attr: &Attr| {
            self.delegations.misses(dir, attr.inode).then_some((dir, attr.kind == FileKind::Dir))
        };
        if !targets {
            let (attr, dir) = self.placed(*inodes.first()?)?;
            return missed(dir?, &attr);
        }
        names.into_iter().find_map(|(dir, name)| {
            match self.guess(&Query::Steps { start: dir, names: vec![name] }) {
                Some(found) => missed(dir, found.ok()?.attrs().first()?),
                None => Some((dir, false)),
            }
        })
    }

    fn miss(&self, prefetcher: &Prefetcher, path: Vec<InodeId>) -> Option<PrefetchWindow> {
        let size = self.placed(*path.first()?)?.0.size;
        let now = runtime::now();
        let mut listed = self.prefetchers.listed.lock();
        let renew = |dir| listed.get_mut(dir).filter(|at| now < **at + LISTED).map(|at| *at = now);
        let listed_count = path.iter().map_while(renew).count();
        prefetcher.miss(Miss { path, listed_count, size, delay: self.records.sources.delay() }, now)
    }

    /// Goes through the next entries until the window is spent, and returns those that have a cost. `cost`
    /// also learns whether the entry's page was just fetched.
    async fn explore(
        &self,
        prefetcher: &Prefetcher,
        mut window: PrefetchWindow,
        cost: impl Fn(&Attr, bool) -> Option<u64>,
    ) -> Vec<InodeId> {
        let mut wanted = Vec::new();
        for _ in 0..ROUNDS_MAX {
            let pages = prefetcher.pages(&mut window, runtime::now());
            let new = Vec::from_iter(pages.iter().copied().filter(|page| !self.has_page(*page)));
            if pages.is_empty() || !(new.is_empty() || self.prefetch_records(new.clone(), Vec::new()).await) {
                break;
            }
            let mut coming = Vec::new();
            for page @ (dir, mut after, limit) in pages {
                let names = self.guess(&Query::ReadDir { inode: dir, after, limit, with_attrs: false });
                let Some(Ok(QueryReply::Page { entries, mut end })) = names else {
                    // Another client is changing the directory.
                    prefetcher.spend(&mut window, None, limit.into());
                    continue;
                };
                let is_new = new.contains(&page);
                let mut skipped = 0;
                for entry in entries {
                    if window.is_spent() {
                        end = false;
                        break;
                    }
                    after = entry.cookie;
                    let attr = self.placed(entry.inode).map(|(attr, _)| attr);
                    match attr.as_ref().and_then(|attr| cost(attr, is_new)) {
                        Some(cost) => {
                            prefetcher.spend(&mut window, Some(entry.inode), cost);
                            wanted.push(entry.inode);
                        }
                        None => skipped += u64::from(is_new),
                    }
                    coming.extend(
                        attr.filter(|attr| attr.kind == FileKind::Dir).map(|dir| (dir.inode, dir.size)),
                    );
                }
                prefetcher.spend(&mut window, None, skipped / RECORDS_PER_CREDIT);
                prefetcher.passed(dir, (!end).then_some(after), runtime::now());
                if !end {
                    coming.extend(self.placed(dir).map(|(attr, _)| (dir, attr.size)));
                }
            }
            prefetcher.expect(&window, coming);
        }
        wanted
    }

    /// True if the records have arrived.
    async fn prefetch_records(&self, pages: Vec<PrefetchPage>, files: Vec<InodeId>) -> bool {
        self.records.prefetch_records(&self.connection, Query::Ahead { pages, files }).await
    }

    fn has_page(&self, (inode, after, limit): PrefetchPage) -> bool {
        self.guess(&Query::List { inode, after, limit }).is_some()
    }

    /// The answer by the records that the client has, leased or not.
    fn guess(&self, query: &Query) -> Option<FsResult<QueryReply>> {
        let delegation = self.delegations.usable();
        let delegated = delegation.as_ref().map(|delegation| &delegation.records);
        Some(self.records.read_unleased(|part| part.answer(delegated, &Cred::root(), query)).ok()?.0)
    }

    /// True for a directory that the cluster would not delegate. The attempt would drop its cached names.
    pub(super) fn is_too_large_to_take(&self, dir: InodeId) -> bool {
        !self.delegations.has(dir)
            && self.placed(dir).is_some_and(|(attr, _)| attr.size > DelegationUpdate::NAMES_MAX)
    }

    /// A guess at the attributes and the directory of an inode.
    pub(super) fn placed(&self, inode: InodeId) -> Option<(Attr, Option<InodeId>)> {
        let delegation = self.delegations.usable();
        self.records.read_unleased(|part| {
            part.placed(delegation.as_ref().map(|delegation| &delegation.records), inode)
        })
    }

    fn path_of(&self, dir: InodeId) -> Vec<InodeId> {
        std::iter::successors(Some(dir), |below| self.placed(*below)?.1).take(DEPTH_MAX).collect()
    }
}
