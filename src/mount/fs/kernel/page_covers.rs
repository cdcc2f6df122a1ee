//! Keeps the kernel's pages of open files under a lease or a claim, so that a recall reaches them.
//!
//! ```text
//! an opener can store through a mapping ── a claim: one machine has a page at a time
//! otherwise ────────────────────────────── its lease: any number of machines have pages
//! a busy writer keeps the lease away ───── a claim, for a moment
//! ```
//!
//! Mappings, `sendfile` and asynchronous reads send no request while the kernel has pages and a size. So the
//! mount *follows* the files that they may use: it keeps the leases alive, and settles a file after a recall.
//! Holds: a fill that gets no cover goes on without one, and its file is settled until it has one. Reads
//! rely on no cover: they ask for the attributes unless these are leased. (Decision 0118.)
//! Not here: taking pages away (`kernel_inode/fills`), and settling (`mapped`).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

use super::mapped::Mappings;
use crate::client::{Client, File, LeasedPages, PageDropping, PageGrant};
use crate::fs::Common;
use crate::fs::fence::Fence;
use crate::fs::kernel_inode::{Cover, KernelInode, Turn};
use crate::fs::open_files::{OpenFile, OpenInodes};
use crate::fuse::Errno;
use crate::runtime::{self, Backoff, Handle, Instant};
use crate::types::{InodeId, RangeClaim};

/// Time between two uses of the leases, and between two looks at a file whose pages lack a cover.
const PERIOD: Duration = Duration::from_millis(50);
/// The same for a file without pages. Each look makes a writer on another machine publish.
const SLOW_PERIOD: Duration = Duration::from_millis(500);
/// The pauses of a fill that gets no cover.
const PAUSE: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(64));
/// How often a fill tries the lease, which a busy writer takes away at once. A claim gets its turn.
const LEASE_TRIES: usize = 3;
/// Maximum number of files that are looked at side by side.
const LOOKS_MAX: usize = 64;
/// Maximum number of reads ahead that wait for a claim. The kernel has only 64 or more places for them and
/// for write-backs, and the other machine may be waiting for a write-back here.
const WAITING_MAX: usize = 16;

#[derive(Debug)]
pub(in crate::fs) struct PageCovers {
    state: Mutex<State>,
    has_files: Notify,
    waiting: Semaphore,
    allows_ranges: AtomicBool,
    client: Client,
    home: Handle,
    inodes: Arc<OpenInodes>,
    fence: Arc<Fence>,
    mappings: Arc<Mappings>,
}

#[derive(Debug, Default)]
struct State {
    followed: HashMap<InodeId, Weak<KernelInode>>,
    /// The followed files that no lease covers, and when each gets its next look.
    due: BTreeMap<InodeId, Instant>,
}

impl PageCovers {
    pub(in crate::fs) fn new(common: &Common, fence: &Arc<Fence>, mappings: &Arc<Mappings>) -> Arc<Self> {
        let covers = Arc::new(Self {
            state: Mutex::default(),
            has_files: Notify::new(),
            waiting: Semaphore::new(WAITING_MAX),
            allows_ranges: AtomicBool::new(false),
            client: common.client.clone(),
            home: common.home.clone(),
            inodes: common.inodes.clone(),
            fence: fence.clone(),
            mappings: mappings.clone(),
        });
        common.client.attach_pages(Arc::<Self>::downgrade(&covers));
        covers
    }

    pub(super) const fn mappings(&self) -> &Arc<Mappings> {
        &self.mappings
    }

    /// Follows a file until its last close.
    pub(super) fn follow(&self, inode: InodeId, kernel: &Arc<KernelInode>) {
        let mut state = self.state.lock();
        let known = state.followed.insert(inode, Arc::downgrade(kernel));
        if known.is_none_or(|known| known.as_ptr() != Arc::as_ptr(kernel)) {
            // Most files are closed before their first look.
            state.due.insert(inode, runtime::now() + PERIOD);
            self.has_files.notify_one();
        }
    }

    /// Puts the pages that a file has from earlier opens under its lease.
    pub(super) async fn adopt(&self, file: &File, kernel: &Arc<KernelInode>) -> Result<(), Errno> {
        kernel.page_read();
        kernel.basis.in_use(file);
        kernel.fills.adopt(Cover::Lease);
        self.follow(file.inode(), kernel);
        // Without the lease, the first look comes soon.
        self.client.lease_firmly(file.inode()).await;
        self.mappings.refresh_pages(file, kernel).await
    }

    /// Has the file looked at until a lease covers it.
    fn doubt(&self, inode: InodeId, after: Duration) {
        let at = runtime::now() + after;
        self.state.lock().due.entry(inode).and_modify(|due| *due = at.min(*due)).or_insert(at);
    }

    /// Lets claims of pages be on ranges. Not if write(2) fills pages: it would wait with a page in hand.
    pub(in crate::fs) fn allow_ranges(&self, allows: bool) {
        self.allows_ranges.store(allows, Ordering::Relaxed);
    }

    /// Call this before the kernel gets pages in `range`, by a read or else by a write. If reading ahead
    /// fails, the kernel reads the one page that it needs.
    pub(super) async fn cover(&self, open: &OpenFile, range: Range<u64>, is_read: bool) -> Result<(), Errno> {
        let OpenFile { file, kernel, .. } = open;
        let fills = &kernel.fills;
        let reads_ahead = is_read && range.end - range.start > rustix::param::page_size() as u64;
        self.follow(file.inode(), kernel);
        let mut pause = PAUSE.min;
        let mut lease_tries = 0..LEASE_TRIES;
        loop {
            let epoch = match fills.turn(&range, is_read).await {
                Turn::Open(epoch) => epoch,
                Turn::Passes => return Ok(()),
                Turn::Refused => return Err(Errno::IO),
            };
            let needs_claim =
                fills.has_storers() || file.page_claim().is_some() || lease_tries.next().is_none();
            let (covered, is_leased) = if needs_claim {
                let must_wait = reads_ahead && file.page_claim().is_none();
                let _place =
                    must_wait.then(|| self.waiting.try_acquire()).transpose().map_err(|_| Errno::IO)?;
                let wanted = if is_read { range.clone() } else { RangeClaim::WHOLE };
                let claimed = self.claim(file, kernel, wanted, !reads_ahead).await;
                if claimed.is_none() && reads_ahead {
                    return Err(Errno::IO);
                }
                (claimed, false)
            } else {
                let is_leased = self.client.lease_firmly(file.inode()).await;
                self.mappings.sizes.begin_lease(file, kernel).await;
                let may_get_lease = !is_leased && self.client.has_lease(None);
                ((!may_get_lease).then_some((Cover::Lease, RangeClaim::WHOLE)), is_leased)
            };
            let Some((cover, scope)) = covered else {
                runtime::sleep(pause).await;
                pause = PAUSE.after(pause);
                continue;
            };
            if fills.admit(epoch, cover, &scope) {
                if !is_leased {
                    self.doubt(file.inode(), PERIOD);
                }
                return Ok(());
            }
        }
    }

    /// Claims `range` for a fill. Returns the cover and how far it reaches; see [`File::claim_pages`].
    async fn claim(
        &self,
        file: &File,
        kernel: &KernelInode,
        range: Range<u64>,
        is_needed: bool,
    ) -> Option<(Cover, Range<u64>)> {
        let cover = kernel.fills.cover();
        let claimed = file.page_claim().map(Cover::Claim);
        if let Some(claimed) = claimed.filter(|claimed| cover == Some(*claimed) && !file.has_other_writers())
        {
            return Some((claimed, RangeClaim::WHOLE));
        }
        let by_ranges = self.allows_ranges.load(Ordering::Relaxed) && (cover.is_none() || cover == claimed);
        match file.claim_pages(if by_ranges { range } else { RangeClaim::WHOLE }, is_needed).await {
            Ok(grant) => {
                let PageGrant { number, range, attr } = grant?;
                self.mappings.sizes.begin_claim(file, kernel, &attr).await;
                Some((Cover::Claim(number), range))
            }
            Err(error) => {
                logs::debug!(inode = file.inode().0, %error, "cannot claim the pages of a file");
                let cover = if kernel.fills.has_storers() { Cover::Mixed } else { Cover::Lease };
                Some((cover, RangeClaim::WHOLE))
            }
        }
    }

    /// Keeps the leases of followed files alive, and looks at the files that are due. Never returns.
    pub(in crate::fs) async fn keep(&self) {
        let mut looks = FuturesUnordered::new();
        let mut busy = BTreeSet::new();
        let mut next_round = runtime::now();
        loop {
            if busy.is_empty() && self.state.lock().followed.is_empty() {
                self.has_files.notified().await;
                next_round = runtime::now() + PERIOD;
            }
            // The looks keep their state if the other branch wins.
            tokio::select! {
                Some(inode) = looks.next() => drop(busy.remove(&inode)),
                () = runtime::sleep_until(next_round) => {
                    next_round = runtime::now() + PERIOD;
                    self.keep_leases();
                }
            }
            for inode in self.take_due(&busy) {
                busy.insert(inode);
                looks.push(self.look(inode));
            }
        }
    }

    fn keep_leases(&self) {
        let are_leased = self.client.keep_leases();
        let mut state = self.state.lock();
        let State { followed, due } = &mut *state;
        followed.retain(|_, kernel| kernel.strong_count() > 0);
        due.retain(|inode, _| followed.contains_key(inode));
        // The answer to any question renews the leases, and brings the recalls that were missed.
        if !are_leased && let Some(inode) = followed.keys().min() {
            due.entry(*inode).or_insert_with(runtime::now);
        }
    }

    fn take_due(&self, busy: &BTreeSet<InodeId>) -> Vec<InodeId> {
        let now = runtime::now();
        let mut state = self.state.lock();
        let due = state.due.extract_if(.., |inode, at| *at <= now && !busy.contains(inode));
        due.map(|(inode, _)| inode).take(LOOKS_MAX - busy.len()).collect()
    }

    async fn look(&self, inode: InodeId) -> InodeId {
        if let (Some(file), Some(kernel)) = (self.inodes.get(inode), self.inodes.kernel(inode))
            && !Box::pin(self.restore_cover(&file, &kernel)).await
        {
            self.doubt(inode, if kernel.fills.cover().is_some() { PERIOD } else { SLOW_PERIOD });
        }
        inode
    }

    /// Takes pages away that lack the right cover, and settles the file. True if its next change by another
    /// client brings a recall of its lease.
    async fn restore_cover(&self, file: &File, kernel: &KernelInode) -> bool {
        let inode = file.inode();
        // A fenced file cannot be read, so its mappings would raise SIGBUS.
        if self.fence.of_file(inode).has_lost() {
            return false;
        }
        let cover = kernel.fills.cover();
        if let Some(claim) = file.page_claim() {
            if !kernel.fills.has_storers() || cover == Some(Cover::Inherited) {
                file.end_page_claim().await;
                return false;
            }
            if cover.is_none_or(|cover| cover == Cover::Claim(claim)) {
                kernel.follow_claim(file);
                self.mappings.sizes.follow_growth(file, kernel).await;
                return false;
            }
        }
        // A lease would end the delegation, which keeps other clients away just as well.
        if cover.is_none() && self.client.is_delegated(inode) {
            return false;
        }
        let is_leased = self.client.lease_firmly(inode).await;
        // In an outage the pages stay, because the kernel could not fill them again.
        let Ok(attr) = file.attr_or_peek().await else { return false };
        if cover.is_some_and(|cover| cover != Cover::Lease) {
            kernel.fills.revoke().await;
        }
        self.mappings.settle(file, kernel, Some(&attr)).await.is_ok() && is_leased
    }
}

impl LeasedPages for PageCovers {
    fn recall(&self, inode: InodeId) -> Option<PageDropping> {
        let kernel = self.state.lock().followed.get(&inode)?.upgrade()?;
        let has_pages = kernel.fills.end_lease();
        self.doubt(inode, if has_pages { Duration::ZERO } else { PERIOD });
        let dropping = has_pages.then(|| Arc::new(()))?;
        let awaited = Arc::downgrade(&dropping);
        let _home = self.home.enter();
        runtime::spawn("mount-drop-pages", async move {
            kernel.fills.revoke().await;
            drop(dropping);
        })
        .detach();
        Some(awaited)
    }

    fn end_leases(&self) {
        let now = runtime::now();
        let mut state = self.state.lock();
        let State { followed, due } = &mut *state;
        due.extend(followed.keys().map(|inode| (*inode, now)));
    }
}
