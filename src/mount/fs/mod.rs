//! The filesystem that the kernel sees: each operation becomes calls of the client library.
//!
//! The transport calls [`MountFs::call`], and the request passes these stages:
//!
//! 1. With `-o notify`, `inotify` answers the requests that the mount's own thread has caused.
//! 2. `snapshots` answers the requests that concern a snapshot.
//! 3. `kernel` applies the workarounds for what the kernel caches and does by itself.
//! 4. `timeouts` limits the time of the operation, and `locks` refuses it if it relies on a lost lock.
//! 5. The operation runs: in `names`, `attrs`, `opening`, `data`, `closing`, `dirs`, `locks`, `space`,
//!    `syncfs` or `control`.
//!
//! The state belongs to the parts, such as `Locks` and `Directories`, which `Shared::new` connects. The first
//! four families of operations have no state of their own, so they are methods of [`MountFs`]. Read `caller`,
//! `open_files` and `entries` first, because most operations use them. The parts of an open file form
//! layers: `kernel_inode` and `fence` only keep state, `open_files` holds that of each file, `kernel` acts on
//! it, and `locks` uses all of them.
//!
//! Holds: a query about names and attributes gets the answer that the cluster would give, mostly from records
//! that the client keeps under leases. The kernel keeps such an answer until another mount changes what it
//! describes, or for some milliseconds, which that change awaits. A write that has returned is seen by every
//! reader, on this mount and on all others. Every operation ends by its deadline, except a wait for a lock
//! and the transfers of mapped pages. An operation that moves bytes gets a new deadline as long as they move.
//! Not here: permissions. The kernel checks them before it sends a request (decision 0023).

mod access_times;
mod attrs;
mod background_flush;
mod caller;
mod closing;
mod consumers;
mod control;
mod convert;
mod data;
mod dir_cookies;
mod dirs;
mod entries;
mod fence;
pub(crate) mod handover;
mod inotify;
mod kernel;
mod kernel_inode;
mod locks;
mod many_groups;
mod names;
mod nfs_servers;
mod open_files;
mod opening;
mod sealings;
mod snapshots;
mod space;
mod syncfs;
#[cfg(test)]
mod tests;
mod timeouts;
mod trash_removers;
mod wakeup;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;

use crate::client::{Client, Consumer, exempt_from_limit};
use crate::runtime::{Handle, StopSignal};
use crate::types::sessions::FencedLock;
use crate::types::{InodeId, KeyUsers, Name};

use super::fuse::{Answer, Errno, Filesystem, Interrupt, Negotiated, Notifier, Op, PathWalker, Request};

use self::access_times::AccessTimes;
pub use self::access_times::Atime;
use self::closing::Closer;
use self::consumers::Consumers;
use self::control::Control;
use self::dirs::Directories;
use self::entries::Entries;
use self::fence::Fence;
pub use self::fence::FenceScope;
use self::inotify::Inotify;
pub(crate) use self::inotify::{EchoPosition, Echoes, Feed, HandedNames, OwedEchoes, Paused};
use self::kernel::page_faults::fill_patiently;
use self::kernel::{
    Arrival, CreateRaces, KernelCache, LostPages, Mappings, OwnerCache, PageCache, PageCovers, PinnedReads,
    ReadRequest, SearchRights, Workarounds,
};
use self::kernel_inode::Write;
use self::locks::{FenceReports, FencedCalls, Locks, Tracer};
use self::nfs_servers::NfsServers;
use self::open_files::size_limit::SizeLimits;
use self::open_files::writer::Writer;
use self::open_files::{Handles, OpenFile, OpenInodes};
use self::snapshots::Snapshots;
use self::space::Space;
pub use self::syncfs::Backlog;
use self::syncfs::Syncer;
use self::timeouts::Timeouts;
use self::trash_removers::Removers;

/// How long the kernel may keep names and attributes without a lease: not at all.
const TTL: Duration = Duration::ZERO;

/// A read of up to this many bytes stays in the thread that received it: waking another thread would cost
/// more than the read.
const BRIEF_READ_MAX: u32 = 16 << 10;
/// The same for a write that waits for its publish.
const BRIEF_WRITE_MAX: usize = 16 << 10;

/// How the filesystem behaves.
#[derive(Clone, Debug)]
pub struct FsOptions {
    /// The directory that is the root of the mount.
    pub root: InodeId,
    /// Timeout of an operation. If the operation moves bytes of files, the time begins anew whenever bytes
    /// move.
    pub timeout: Duration,
    /// Whether all reads and writes bypass the kernel's cache. `None`: they do if the kernel can still map
    /// such files shared.
    pub direct_io: Option<bool>,
    /// Age at which written bytes are sent to the cluster.
    pub flush_age: Duration,
    /// If true, positions in a directory are numbers of 63 bits that stay valid from one open of the
    /// directory to the next. If false, only NFS servers get such numbers; all other readers get
    /// numbers of 31 bits.
    pub long_cookies: bool,
    /// Which reads set access times.
    pub atime: Atime,
}

/// The filesystem of one mount. Clones share its state.
#[derive(Clone, Debug)]
pub struct MountFs {
    shared: Arc<Shared>,
    /// The client with the rights of the caller. It is set only during a request, and only if the key is
    /// bound to users.
    acting: Option<Client>,
}

/// What most parts need. Each part copies its share of this when it is made.
struct Common {
    options: FsOptions,
    /// True if the key is bound to users. The cluster then does not rely on the checks of the kernel.
    maps_users: bool,
    client: Client,
    /// The runtime for tasks that outlive their request.
    home: Handle,
    notifier: Notifier,
    kernel: Arc<KernelCache>,
    inodes: Arc<OpenInodes>,
    files: Arc<Handles<OpenFile>>,
    nfs_servers: Arc<NfsServers>,
}

impl Common {
    fn new(client: Client, options: FsOptions, notifier: Notifier) -> Self {
        let kernel = Arc::new(KernelCache::new(options.root, notifier.clone()));
        client.attach_kernel(kernel.clone());
        let maps_users = client.key().is_some_and(|key| key.info().users != KeyUsers::Any);
        let (inodes, files) = Default::default();
        let nfs_servers = Arc::new(NfsServers::new(&client));
        let home = Handle::current();
        Self { options, maps_users, client, home, notifier, kernel, inodes, files, nfs_servers }
    }
}

/// The parts that the operations call.
#[derive(Debug)]
struct Shared {
    options: FsOptions,
    maps_users: bool,
    /// True if files that programs may map are read and written through the kernel's cache.
    uses_page_cache: AtomicBool,
    client: Client,
    notifier: Notifier,
    kernel: Arc<KernelCache>,
    inodes: Arc<OpenInodes>,
    files: Arc<Handles<OpenFile>>,
    /// Each open for writing holds this shared, from its look at the seals until it is in `files`.
    opening_writers: tokio::sync::RwLock<()>,
    create_races: CreateRaces,
    removers: Removers,
    fence: Arc<Fence>,
    tracer: Arc<Tracer>,
    size_limits: Arc<SizeLimits>,
    mappings: Arc<Mappings>,
    lost_pages: Arc<LostPages>,
    page_cache: Arc<PageCache>,
    page_covers: Arc<PageCovers>,
    pinned_reads: Arc<PinnedReads>,
    owner_cache: Arc<OwnerCache>,
    workarounds: Workarounds,
    locks: Arc<Locks>,
    fenced_calls: FencedCalls,
    fence_reports: FenceReports,
    closer: Arc<Closer>,
    syncer: Arc<Syncer>,
    access_times: Arc<AccessTimes>,
    entries: Arc<Entries>,
    inotify: Arc<Inotify>,
    dirs: Directories,
    space: Arc<Space>,
    timeouts: Arc<Timeouts>,
    snapshots: Snapshots,
    control: Control,
    consumers: Consumers,
    nfs_servers: Arc<NfsServers>,
    #[cfg(test)]
    writer: Arc<Writer>,
}

impl Shared {
    /// Connects the parts. Each one knows only parts that are made before it, so there is no cycle.
    fn new(common: Common) -> Self {
        let fence = Arc::<Fence>::default();
        let size_limits = Arc::default();
        let tracer = Tracer::new(&common, fence.evidence());
        let writer = Arc::new(Writer::new(&common, &size_limits));
        let mappings = Arc::new(Mappings::new(&common, &writer));
        let lost_pages = Arc::new(LostPages::new(&common, &fence, &mappings));
        let page_covers = PageCovers::new(&common, &fence, &mappings);
        let page_cache = Arc::new(PageCache::new(&common, &fence, &page_covers));
        let pinned_reads = Arc::new(PinnedReads::new(&common, &mappings));
        let owner_cache = Arc::new(OwnerCache::new(&common));
        let search_rights = Arc::new(SearchRights::new(&common));
        let workarounds =
            Workarounds::new(&common, &writer, &page_covers, &pinned_reads, &owner_cache, &search_rights);
        let locks = Arc::new(Locks::new(&common, &fence, &tracer, &mappings, &lost_pages));
        let fenced_calls = FencedCalls::new(&common, &fence, &tracer, &lost_pages);
        let fence_reports = FenceReports::new(&common, &fence, &tracer);
        let closer = Arc::new(Closer::new(&common, &page_cache, &locks));
        let syncer = Arc::new(Syncer::new(&common, &mappings));
        let access_times = Arc::new(AccessTimes::new(&common));
        let entries =
            Arc::new(Entries::new(&common, &page_cache, &owner_cache, &search_rights, &access_times));
        let inotify = Arc::new(Inotify::new(&common));
        let dirs =
            Directories::new(&common, &workarounds.long_names, &syncer, &access_times, &entries, &inotify);
        let space = Arc::new(Space::new(&common));
        let timeouts = Arc::new(Timeouts::new(&common));
        let snapshots = Snapshots::new(&common, &pinned_reads, &entries, &space, &timeouts);
        let control = Control::new(&common);
        let consumers = Consumers::new(&common);
        let Common { options, maps_users, client, notifier, kernel, inodes, files, nfs_servers, .. } = common;
        Self {
            options,
            maps_users,
            uses_page_cache: AtomicBool::new(false),
            client,
            notifier,
            kernel,
            inodes,
            files,
            opening_writers: tokio::sync::RwLock::default(),
            create_races: CreateRaces::default(),
            removers: Removers::default(),
            fence,
            tracer,
            size_limits,
            mappings,
            lost_pages,
            page_cache,
            page_covers,
            pinned_reads,
            owner_cache,
            workarounds,
            locks,
            fenced_calls,
            fence_reports,
            closer,
            syncer,
            access_times,
            entries,
            inotify,
            dirs,
            space,
            timeouts,
            snapshots,
            control,
            consumers,
            nfs_servers,
            #[cfg(test)]
            writer,
        }
    }
}

impl MountFs {
    /// Makes a filesystem over `client`, which must be connected with a superuser's rights. Start the mount
    /// with the same `notifier`. Must be called in the runtime that the client was made in.
    #[must_use]
    pub fn new(client: Client, options: FsOptions, notifier: Notifier) -> Self {
        let shared = Shared::new(Common::new(client, options, notifier));
        Self { shared: Arc::new(shared), acting: None }
    }

    /// The client of this mount.
    #[must_use]
    pub fn client(&self) -> &Client {
        self.acting.as_ref().unwrap_or(&self.shared.client)
    }

    /// Numbers of open files and open directories.
    #[must_use]
    pub fn open_counts(&self) -> (usize, usize) {
        (self.shared.files.len(), self.shared.dirs.open_count())
    }

    /// Chooses whose changes a lost lock stops.
    pub fn set_fence(&self, scope: FenceScope) {
        self.shared.fence.set_scope(scope);
    }

    /// The fences that stand.
    pub(crate) fn fences(&self) -> Vec<FencedLock> {
        self.shared.fence_reports.standing()
    }

    pub(crate) fn syncer(&self) -> &Syncer {
        &self.shared.syncer
    }

    pub(crate) fn snapshots(&self) -> &Snapshots {
        &self.shared.snapshots
    }

    pub(crate) fn inotify(&self) -> &Arc<Inotify> {
        &self.shared.inotify
    }

    /// Notes the minor device number that the kernel has given to the filesystem.
    pub(crate) fn mounted_as(&self, minor: u32) {
        self.shared.kernel.set_minor(minor);
    }

    /// Keeps the kernel's names, attributes and pages exact, until the stop signal.
    pub(crate) async fn watch_kernel(self, walker: PathWalker, stop: StopSignal) {
        let Shared { kernel, client, workarounds, .. } = &*self.shared;
        // These jobs are needless once the mount stops.
        tokio::select! {
            () = stop.stopped() => {}
            () = self.shared.page_covers.keep() => {}
            () = kernel.clone().watch_answers(|node, span| client.is_protected(kernel.inode(node), span)) => {}
            () = kernel.clone().drop_removed_names() => {}
            () = workarounds.long_names.keep_leases() => {}
            () = workarounds.name_gate.clone().expire_doubts() => {}
            () = workarounds.moved_dirs.carry_out(walker) => {}
        }
    }

    /// Tells the cluster the busiest users and programs. Never returns.
    pub(crate) async fn report_consumers(self) {
        self.shared.consumers.report().await;
    }

    /// Reports access times until the stop signal, and then once more.
    pub async fn report_reads(self, stop: StopSignal) {
        self.shared.access_times.report_reads(stop).await;
    }

    /// Keeps schedules from removing the snapshots that are in use, until the stop signal.
    pub(crate) async fn use_snapshots(self, stop: StopSignal) {
        self.shared.snapshots.use_snapshots(stop).await;
    }

    /// Ends abandoned control requests, until the stop signal.
    pub(crate) async fn sweep_control_requests(self, stop: StopSignal) {
        self.shared.control.sweep(stop).await;
    }
}

/// The stages of a request, in their order.
impl MountFs {
    /// Answers a request. Only one that fills the kernel's pages may take several attempts.
    async fn serve(&self, request: Request, interrupt: Interrupt) -> Result<Answer, Errno> {
        if matches!(request.op, Op::Read { lock_owner: None, .. }) {
            let attempt = || self.attempt(request.clone(), interrupt.clone());
            return fill_patiently(request.caller.pid, &interrupt, attempt).await;
        }
        self.attempt(request, interrupt).await
    }

    /// Sends a request to the snapshots, or through the kernel workarounds to the live files.
    async fn attempt(&self, request: Request, interrupt: Interrupt) -> Result<Answer, Errno> {
        let Shared { workarounds, snapshots, .. } = &*self.shared;
        if workarounds.refuses(&request).await {
            return Err(Errno::STALE);
        }
        self.shared.nfs_servers.note(&request);
        let acting = || self.acting_for(&request)?.acting;
        if snapshots.concerns(&request)
            && let Some(answer) = Box::pin(snapshots.answer(&request, acting, &interrupt)).await
        {
            return answer;
        }
        let asker = matches!(request.op, Op::Getattr { .. }).then_some(request.caller.pid);
        let answer =
            workarounds.around(request, |request, arrival| self.answer(request, arrival, interrupt)).await;
        if let (Some(thread), Err(Errno::STALE)) = (asker, &answer) {
            self.shared.create_races.note_restart(thread);
        }
        answer
    }

    /// Answers a request before its deadline, or soon after its caller is killed.
    async fn answer(
        &self,
        request: Request,
        arrival: Arrival,
        interrupt: Interrupt,
    ) -> Result<Answer, Errno> {
        let Shared { kernel, fenced_calls, locks, timeouts, removers, control, .. } = &*self.shared;
        let pid = request.caller.pid;
        let inode = kernel.inode(request.inode);
        let reliance = fenced_calls.reliance(&request);
        if let Op::SetlkWait(call) = request.op {
            return fenced_calls.fenced(reliance, Box::pin(locks.setlk_wait(call, pid, interrupt))).await;
        }
        let brings_pages = matches!(request.op, Op::Write { from_cache: true, .. });
        let moves_bytes = timeouts.moves_bytes(&request);
        removers.note(&request.caller, inode, &request.op);
        let acting = self.acting_for(&request);
        let fs = acting.as_ref().unwrap_or(self);
        let running: BoxFuture<'_, _> = match control::step_of(&request.op) {
            Some((name, set)) => Box::pin(control.step(fs.client(), request.caller, inode, name, set)),
            None if fs.may_lack_groups() => Box::pin(self.dispatch_with_deciding_groups(request, arrival)),
            None => fs.dispatch(request, arrival),
        };
        let running = fenced_calls.fenced(reliance, running);
        if brings_pages {
            return Timeouts::until_unmounted(running, &interrupt).await;
        }
        timeouts.limit(running, moves_bytes, pid, &interrupt).await
    }

    fn dispatch(&self, request: Request, arrival: Arrival) -> BoxFuture<'_, Result<Answer, Errno>> {
        let Shared { kernel, workarounds, locks, closer, dirs, space, syncer, .. } = &*self.shared;
        let Request { inode: number, caller, op, unique } = request;
        let inode = kernel.inode(number);
        match op {
            Op::Lookup { name } => Box::pin(self.lookup(inode, name)),
            Op::Getattr { handle } => Box::pin(self.stat(caller.pid, inode, handle)),
            Op::Setattr(set) => Box::pin(self.setattr(caller, inode, set)),
            Op::Readlink => Box::pin(self.readlink(inode)),
            Op::Symlink { name, target } => Box::pin(self.symlink(caller, inode, name, target)),
            Op::Mknod { name, mode, umask, rdev } => {
                Box::pin(self.mknod(caller, inode, name, mode, umask, rdev))
            }
            Op::Mkdir { name, mode, umask } => Box::pin(self.mkdir(caller, inode, name, mode, umask)),
            Op::Unlink { name } => Box::pin(self.remove(caller, inode, name, false)),
            Op::Rmdir { name } => Box::pin(self.remove(caller, inode, name, true)),
            Op::Rename { name, new_parent, new_name, flags } => {
                Box::pin(self.rename(caller, inode, name, kernel.inode(new_parent), new_name, flags))
            }
            Op::Link { target, name } => Box::pin(self.link(caller, kernel.inode(target), inode, name)),
            Op::Open { flags, kill_suid_sgid } => {
                Box::pin(self.open(caller::without_privileges(caller, kill_suid_sgid), inode, flags))
            }
            Op::Create { name, mode, umask, flags, .. } => {
                Box::pin(self.create(caller, inode, name, mode, umask, flags))
            }
            Op::Tmpfile { mode, umask, flags } => Box::pin(self.tmpfile(caller, inode, mode, umask, flags)),
            // Only a request from read(2) has a lock owner.
            Op::Read { handle, offset, len, flags, lock_owner } => {
                let piece = ReadRequest { thread: caller.pid, source: number, offset, arrived: arrival.at };
                Box::pin(self.read_call(piece, handle, len, flags, lock_owner.is_none()))
            }
            Op::Write { handle, offset, data, flags, from_cache, kill_suid_sgid, .. } => {
                let caller = caller::without_privileges(caller, kill_suid_sgid);
                let write = Write { caller, handle, offset, data, flags };
                Box::pin(workarounds.write_call(unique, write, from_cache))
            }
            Op::Statfs if syncfs::is_umount(&caller) => Box::pin(std::future::ready(Err(Errno::NOTSUP))),
            Op::Statfs => Box::pin(space.statfs(inode)),
            Op::Release { handle, flock_owner, .. } => {
                Box::pin(exempt_from_limit(closer.release(handle, flock_owner)))
            }
            Op::Fsync { handle, .. } => Box::pin(exempt_from_limit(self.fsync(handle))),
            Op::SetXattr { name, value, mode, acl_kill_sgid } => {
                Box::pin(self.setxattr(caller, inode, name, value, mode, acl_kill_sgid))
            }
            Op::GetXattr { name, .. } => Box::pin(self.getxattr(caller.pid, inode, name)),
            Op::ListXattr { .. } => Box::pin(self.listxattr(caller, inode)),
            Op::RemoveXattr { name } => Box::pin(self.removexattr(caller, inode, name)),
            Op::Flush { handle, lock_owner } => Box::pin(exempt_from_limit(closer.flush(handle, lock_owner))),
            Op::Opendir { flags } => Box::pin(dirs.opendir(self.acting.as_ref(), caller, inode, flags)),
            Op::Readdir { handle, offset, room, plus } => {
                Box::pin(dirs.readdir(self.client(), arrival, handle, offset, room, plus))
            }
            Op::Releasedir { handle } => Box::pin(std::future::ready(Ok(dirs.releasedir(handle)))),
            Op::Fsyncdir { handle, .. } => Box::pin(exempt_from_limit(dirs.fsyncdir(handle))),
            Op::Destroy => Box::pin(std::future::ready(Ok(Answer::Done))),
            Op::Access { mask } => Box::pin(self.access(caller, inode, mask)),
            Op::Fallocate { handle, offset, len, mode } => {
                Box::pin(self.fallocate(caller, handle, offset, len, mode))
            }
            Op::Lseek { handle, offset, seek } => Box::pin(self.lseek(handle, offset, seek)),
            Op::Syncfs => Box::pin(syncer.syncfs()),
            Op::CopyFileRange { handle, offset, to_handle, to_offset, len, .. } => {
                Box::pin(self.copy_range(caller, (handle, offset), (to_handle, to_offset), len))
            }
            Op::Getlk(call) => Box::pin(locks.getlk(call)),
            // `answer` handles `SetlkWait` itself, without a deadline.
            Op::Setlk(call) | Op::SetlkWait(call) => Box::pin(locks.setlk(call, caller.pid)),
        }
    }

    /// A clone of the filesystem that asks with the caller's own rights. `None` if the mount may ask as root.
    fn acting_for(&self, request: &Request) -> Option<Self> {
        let is_checked = self.shared.maps_users
            && !matches!(
                request.op,
                Op::Read { .. }
                    | Op::Write { .. }
                    | Op::Getattr { .. }
                    | Op::Flush { .. }
                    | Op::Release { .. }
            );
        is_checked.then(|| Self {
            shared: self.shared.clone(),
            acting: Some(self.shared.client.with_cred(caller::cred(&request.caller))),
        })
    }
}

impl Filesystem for MountFs {
    async fn call(&self, request: Request, interrupt: Interrupt) -> Result<Answer, Errno> {
        let consumer = Consumer::new(request.caller.uid.into(), self.shared.kernel.inode(request.inode).0);
        let author = self.shared.consumers.author(&request);
        let answer = if self.shared.inotify.is_on() {
            consumer.over(Box::pin(self.shared.inotify.intercept(self).serve(request, interrupt))).await
        } else {
            consumer.over(self.serve(request, interrupt)).await
        };
        self.shared.consumers.count(author, &answer);
        answer
    }

    fn agreed(&self, negotiated: Negotiated) {
        self.shared.workarounds.long_names.agreed(negotiated);
        self.shared.tracer.set_unmap_waits(negotiated.unmap_waits());
        let direct_io = self.shared.options.direct_io.unwrap_or(negotiated.maps_shared());
        self.shared.uses_page_cache.store(!direct_io, Ordering::Relaxed);
        self.shared.page_covers.allow_ranges(direct_io);
        match (negotiated.maps_shared(), direct_io) {
            (true, _) => {}
            (false, true) => logs::warn!(
                "this kernel is older than Linux 6.6: with -o direct_io, shared mappings of files fail with ENODEV"
            ),
            (false, false) => logs::warn!(
                "this kernel is older than Linux 6.6: reads use its page cache, so that shared mappings work. \
                 Without a lock, reads beside writes of another machine may be inexact; -o direct_io gives \
                 exact reads and no shared mappings"
            ),
        }
    }

    /// An append uploads the data itself. Other writes copy it into the file's buffer.
    fn borrows_writes(&self, flags: u32) -> bool {
        flags & convert::flag::APPEND == 0
    }

    fn is_brief(&self, op: &Op) -> bool {
        match op {
            Op::Setattr(set) => set.size.is_none(),
            Op::Lookup { .. }
            | Op::Getattr { .. }
            | Op::Readlink
            | Op::Symlink { .. }
            | Op::Mknod { .. }
            | Op::Mkdir { .. }
            | Op::Unlink { .. }
            | Op::Rmdir { .. }
            | Op::Rename { .. }
            | Op::Link { .. }
            | Op::Open { .. }
            | Op::Create { .. }
            | Op::Tmpfile { .. }
            | Op::Statfs
            | Op::SetXattr { .. }
            | Op::GetXattr { .. }
            | Op::ListXattr { .. }
            | Op::RemoveXattr { .. }
            | Op::Access { .. }
            // An fsync only waits: uploads run as tasks in the client's runtime.
            | Op::Fsync { .. }
            // A release is brief, because a separate task stores the file's bytes and gives its locks back.
            | Op::Release { .. } => true,
            // Most closes have nothing to store.
            Op::Flush { handle, .. } => {
                self.shared.files.get(*handle).is_none_or(|open| open.file.overlay().is_empty())
            }
            Op::Read { len, .. } => *len <= BRIEF_READ_MAX,
            Op::Write { data, flags, from_cache: false, .. } => {
                flags & convert::flag::UNBUFFERED != 0 && data.len() <= BRIEF_WRITE_MAX
            }
            // The rest is not brief: operations on blocks, on pages of directories, and on locks.
            _ => false,
        }
    }

    fn has_unsynced(&self) -> bool {
        self.shared.syncer.has_backlog()
    }

    async fn store_unsynced(&self) -> Result<(), Errno> {
        self.shared.syncer.store_for_sync().await
    }

    fn loss_count(&self) -> u64 {
        self.shared.client.lost_count()
    }

    fn forget(&self, inode: u64, count: u64) {
        self.shared.snapshots.forget(inode, count);
        self.shared.kernel.forget(inode, count);
        self.shared.inotify.forget_known_names(inode);
    }
}

/// Checks the name that the kernel sent.
fn name(bytes: &[u8]) -> Result<Name, Errno> {
    Name::new(bytes).map_err(|e| convert::errno(&e.into()))
}
