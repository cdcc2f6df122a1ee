//! Keeps a read from losing its bytes if its buffer is a shared mapping of a file on this mount.
//!
//! The kernel may drop the buffer's pinned pages. No request names the buffer, so the mount looks for it:
//!
//! ```text
//! the buffer is found  ── the mount writes the bytes to the mapped file, and then answers
//! the buffer is hidden ── the read fails if pages of a file that the caller maps were written back
//!                         meanwhile: the kernel does that before it removes a pinned one
//! ```
//!
//! Holds: a mount on which nobody maps a file that is open for writing never looks.
//! Not here: callers that the mount may not trace. Their reads into plain memory would fail as well.

use std::collections::HashMap;
use std::ops::Range;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::KernelCache;
use super::mapped::{Mappings, Way};
use crate::fs::Common;
use crate::fs::caller::{self, Descriptor, LOOK_MAX, SystemCall};
use crate::fs::convert::errno;
use crate::fs::kernel_inode::{KernelInode, Write};
use crate::fs::open_files::{Handles, OpenFile, OpenInodes};
use crate::fuse::read_buffers::{self, Mapping, Read};
use crate::fuse::{Caller, Errno, Notifier};
use crate::runtime::{self, Instant};
use crate::types::InodeId;

/// Maximum number of threads that are remembered: more than read at the same time.
const THREADS_MAX: usize = 4096;
/// A thread sends its next request within this time after it has pinned pages that the kernel had already.
const PINNING_MAX: Duration = Duration::from_secs(1);
/// A look can take as long as hundreds of reads. So after a read into plain memory, the mount looks at a
/// thread only for a reason, for this many times as long as the look has taken.
const SPARED_FACTOR: u32 = 20;
/// The bound of that time: a look is also slow while its process maps a file.
const SPARED_MAX: Duration = Duration::from_millis(100);

/// The files that reads may go into, and the threads that read.
#[derive(Debug, Default)]
struct Tracker {
    has_files: AtomicBool,

    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The files that may be mapped, each with the time at which the kernel last wrote its pages back.
    files: HashMap<InodeId, (Weak<KernelInode>, Option<Instant>)>,
    written_back: Option<Instant>,
    threads: HashMap<u32, Thread>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Thread {
    /// When the thread first read pages of such a file, since its last read.
    paged: Option<Instant>,
    /// When the thread's last read ended.
    read: Option<Instant>,
    spared_until: Option<Instant>,
    has_mappings: bool,
    has_read_into_one: bool,
}

/// What is known of a read before the look at its caller.
#[derive(Clone, Copy, Debug)]
struct Signs {
    /// The read has pinned no page before this time.
    since: Instant,
    has_paged: bool,
}

/// A read request.
#[derive(Clone, Copy, Debug)]
pub(in crate::fs) struct ReadRequest {
    pub(in crate::fs) thread: u32,
    /// The `st_ino` of the file that is read.
    pub(in crate::fs) source: u64,
    pub(in crate::fs) offset: u64,
    pub(in crate::fs) arrived: Instant,
}

impl State {
    fn thread(&mut self, thread: u32) -> &mut Thread {
        if self.threads.len() >= THREADS_MAX {
            self.threads.clear();
        }
        self.threads.entry(thread).or_default()
    }

    fn forget_closed(&mut self) {
        self.files.retain(|_, (kernel, _)| kernel.strong_count() > 0);
    }
}

impl Tracker {
    /// Notes that the kernel has pages of a file; `thread` is reading them.
    fn paged(&self, thread: Option<u32>, inode: InodeId, kernel: &Arc<KernelInode>) {
        if !kernel.may_be_dirty() {
            return;
        }
        let mut state = self.state.lock();
        if state.files.len() == state.files.capacity() {
            state.forget_closed();
        }
        state.files.entry(inode).or_default().0 = Arc::downgrade(kernel);
        self.has_files.store(true, Ordering::SeqCst);
        if let Some(thread) = thread {
            state.thread(thread).paged.get_or_insert_with(runtime::now);
        }
    }

    /// Notes that the kernel writes pages of a file back.
    fn written_back(&self, inode: InodeId) {
        let mut state = self.state.lock();
        let now = Some(runtime::now());
        state.written_back = now;
        state.files.entry(inode).and_modify(|file| file.1 = now);
    }

    fn is_written_back(&self, mappings: &[Mapping], since: Instant) -> bool {
        let state = self.state.lock();
        mappings.iter().filter_map(|one| state.files.get(&InodeId(one.number))?.1).any(|at| at >= since)
    }

    /// Notes the end of a read. `None` if the mount need not look for its buffer.
    fn signs(&self, thread: u32, arrived: Instant) -> Option<Signs> {
        if thread == 0 || !self.has_files.load(Ordering::SeqCst) {
            return None;
        }
        let mut state = self.state.lock();
        let now = runtime::now();
        let written_back = state.written_back;
        let thread = state.thread(thread);
        let paged = thread.paged.take();
        let earlier = thread.read.replace(now);
        let first = paged.unwrap_or(arrived).min(arrived);
        let since = first.checked_sub(PINNING_MAX).max(earlier.filter(|at| *at <= arrived)).unwrap_or(first);
        let has_reason = paged.is_some()
            || (thread.has_mappings && (thread.has_read_into_one || written_back >= Some(since)));
        if !has_reason && thread.spared_until > Some(now) {
            return None;
        }
        state.forget_closed();
        self.has_files.store(!state.files.is_empty(), Ordering::SeqCst);
        (!state.files.is_empty()).then_some(Signs { since, has_paged: paged.is_some() })
    }

    /// Notes the end of a look that began at `began`.
    fn looked(&self, thread: u32, began: Instant, has_mappings: bool) {
        let mut state = self.state.lock();
        let thread = state.thread(thread);
        thread.has_mappings = has_mappings;
        thread.spared_until = Some(runtime::now() + SPARED_MAX.min(began.elapsed() * SPARED_FACTOR));
    }

    /// As [`caller::look`], but waits as long as pages are written back: a process holds the lock of its
    /// mappings during that.
    async fn look<T: Send + 'static>(&self, read: impl FnOnce() -> Option<T> + Send + 'static) -> Option<T> {
        let mut looking = pin!(runtime::blocking("mount-look", read));
        loop {
            let began = runtime::now();
            match runtime::timeout(LOOK_MAX, &mut looking).await {
                Err(_) if self.state.lock().written_back >= Some(began) => {}
                seen => return seen.ok().flatten(),
            }
        }
    }
}

/// Protects the direct reads whose buffer is a mapping.
#[derive(Debug)]
pub(in crate::fs) struct PinnedReads {
    tracker: Tracker,
    notifier: Notifier,
    kernel: Arc<KernelCache>,
    inodes: Arc<OpenInodes>,
    files: Arc<Handles<OpenFile>>,
    mappings: Arc<Mappings>,
}

impl PinnedReads {
    pub(in crate::fs) fn new(common: &Common, mappings: &Arc<Mappings>) -> Self {
        Self {
            tracker: Tracker::default(),
            notifier: common.notifier.clone(),
            kernel: common.kernel.clone(),
            inodes: common.inodes.clone(),
            files: common.files.clone(),
            mappings: mappings.clone(),
        }
    }

    /// Call this before a direct read is answered with `parts`. Fails if they might not arrive.
    pub(in crate::fs) async fn secure(&self, piece: ReadRequest, parts: &[Bytes]) -> Result<(), Errno> {
        let tracker = &self.tracker;
        let thread = piece.thread;
        let has_bytes = parts.iter().any(|part| !part.is_empty());
        let Some(signs) = tracker.signs(thread, piece.arrived) else { return Ok(()) };
        if !has_bytes {
            return Ok(());
        }
        let began = runtime::now();
        let lines =
            move || Some(caller::proc_file(thread, "maps")?.lines().filter_map(Mapping::parse).collect());
        let all: Vec<Mapping> = Box::pin(tracker.look(lines)).await.unwrap_or_default();
        let (rings, mut files): (Vec<_>, Vec<_>) = all.into_iter().partition(|one| one.is_ring);
        // An overlay shows its own minor number.
        files.retain(|one| one.device.0 == 0 && self.inodes.may_be_dirty(InodeId(one.number)));
        let secured = if files.is_empty() {
            Ok(())
        } else {
            Box::pin(self.secure_in(&files, rings, piece, signs, parts)).await
        };
        tracker.looked(thread, began, !files.is_empty());
        secured
    }

    /// As [`Self::secure`], for a caller that maps `files`.
    async fn secure_in(
        &self,
        files: &[Mapping],
        rings: Vec<Mapping>,
        piece: ReadRequest,
        signs: Signs,
        parts: &[Bytes],
    ) -> Result<(), Errno> {
        let tracker = &self.tracker;
        let ReadRequest { thread, offset, .. } = piece;
        let Some(call) = SystemCall::of(thread).await else { return Ok(()) };
        let rings: Arc<[Mapping]> = rings.into();
        let entered = rings.clone();
        let mut reads = tracker
            .look(move || read_buffers::reads_of(thread, call.number, call.args, &entered))
            .await
            .unwrap_or_default();
        reads.retain(|read| read.may_cover(offset));
        let is_mapped = |read: &Read| files.iter().any(|file| !read.parts(&(0..u64::MAX), file).is_empty());
        let error = if reads.iter().any(is_mapped) {
            tracker.state.lock().thread(thread).has_read_into_one = true;
            if self.deliver(files, &reads, piece, parts.concat().into()).await? {
                return Ok(());
            }
            Errno::INTR
        } else if reads.is_empty()
            && (!rings.is_empty() || call.is_of_worker)
            && call.number != libc::SYS_io_getevents
        {
            let left =
                tracker.look(move || read_buffers::left_in(thread, &rings, offset)).await.unwrap_or_default();
            let (mapped, plain): (Vec<_>, Vec<_>) = left.into_iter().partition(is_mapped);
            // A worker of the kernel uses a mapping only as a buffer.
            match (!mapped.is_empty() || (call.is_of_worker && signs.has_paged), !plain.is_empty()) {
                (false, true) => return Ok(()),
                (true, false) => {
                    // Pinned pages are dirty, so a drop shows them. No repeat would succeed.
                    tracker.state.lock().thread(thread).has_read_into_one = true;
                    for file in files {
                        let dropping = self.notifier.drop_pages(file.number);
                        runtime::timeout(LOOK_MAX, dropping).await.map_err(|_| Errno::AGAIN)??;
                    }
                    Errno::FAULT
                }
                _ => Errno::AGAIN,
            }
        } else {
            return Ok(());
        };
        if tracker.is_written_back(files, signs.since) { Err(error) } else { Ok(()) }
    }

    /// Writes the bytes of a piece to the files that its buffer maps. False if it is not certain to which of
    /// `reads` the piece belongs, or to which filesystem a mapping does.
    async fn deliver(
        &self,
        files: &[Mapping],
        reads: &[Read],
        piece: ReadRequest,
        bytes: Bytes,
    ) -> Result<bool, Errno> {
        let device = (0, self.kernel.minor());
        let mut is_found = false;
        for read in reads {
            let first = match read.fd {
                Some(fd) => Descriptor::of(piece.thread, fd, piece.source)
                    .await
                    .filter(|descriptor| descriptor.device == device)
                    .and_then(|descriptor| read.offset.or((reads.len() == 1).then_some(descriptor.position))),
                None => {
                    if reads.len() == 1 {
                        read.offset
                    } else {
                        None
                    }
                }
            };
            let Some(done) = first.and_then(|first| piece.offset.checked_sub(first)) else { continue };
            is_found = true;
            for file in files {
                for (Range { start, end }, at) in read.parts(&(done..done + bytes.len() as u64), file) {
                    if file.device != device {
                        return Ok(false);
                    }
                    let index = |at: u64| usize::try_from(at).expect("within the bytes");
                    self.write_mapped(InodeId(file.number), at, bytes.slice(index(start)..index(end)))
                        .await?;
                }
            }
        }
        Ok(is_found)
    }

    /// Has the effect of storing `bytes` into a mapping of a file.
    async fn write_mapped(&self, inode: InodeId, offset: u64, mut bytes: Bytes) -> Result<(), Errno> {
        let found = self.files.find(|open| open.writable && open.readable && open.file.inode() == inode);
        let Some((handle, open)) = found else { return Ok(()) };
        // A mapping does not make its file longer.
        let size = open.file.attr().await.map_err(|e| errno(&e))?.size;
        bytes.truncate(usize::try_from(size.saturating_sub(offset)).unwrap_or(usize::MAX));
        if !bytes.is_empty() {
            let caller = Caller { uid: open.cred.uid, gid: open.cred.gid, ..Caller::default() };
            self.mappings
                .write(&open, Write { caller, handle, offset, data: bytes, flags: 0 }, Way::Direct)
                .await?;
        }
        Ok(())
    }

    /// See [`Tracker::paged`].
    pub(super) fn paged(&self, thread: Option<u32>, inode: InodeId, kernel: &Arc<KernelInode>) {
        self.tracker.paged(thread, inode, kernel);
    }

    /// See [`Tracker::written_back`].
    pub(super) fn written_back(&self, inode: InodeId) {
        self.tracker.written_back(inode);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_thread_is_spared_only_for_a_while_and_without_a_reason() {
        let tracker = Tracker::default();
        let kernel = Arc::<KernelInode>::default();
        // Only the process of thread 7 has mappings.
        let looks = async |thread| {
            let began = runtime::now();
            runtime::sleep(SPARED_MAX / 20).await;
            tracker.signs(thread, began).inspect(|_| tracker.looked(thread, began, thread == 7)).is_some()
        };
        assert!(!looks(7).await);
        kernel.opened(None, true);
        kernel.page_read();
        tracker.paged(None, InodeId(5), &kernel);
        assert_eq!([looks(8).await, looks(7).await, looks(7).await], [true, true, false]);
        tracker.paged(Some(7), InodeId(5), &kernel);
        assert_eq!([looks(8).await, looks(7).await, looks(7).await], [false, true, false]);
        tracker.written_back(InodeId(5));
        assert_eq!([looks(8).await, looks(7).await, looks(7).await], [false, true, false]);
        runtime::sleep(SPARED_MAX).await;
        assert!(looks(8).await);
        drop(kernel);
        assert!(!looks(7).await, "the file is closed");
    }
}
