//! Middleware around each operation on live files: it calls the workarounds before and after the operation.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::attr_requests::AttrRequests;
use super::by_handle::FileServers;
use super::long_names::{LongNames, Subject};
use super::mapped::{Mappings, Way};
use super::moved_dirs::MovedDirs;
use super::name_gate::NameGate;
use super::owner_cache::OwnerCache;
use super::page_covers::PageCovers;
use super::pinned_reads::{PinnedReads, ReadRequest};
use super::refused_lookups::RefusedLookups;
use super::search_rights::SearchRights;
use super::{Arrival, Call, KernelCache, by_handle, lost_pages};
use crate::client::{Client, File};
use crate::fs::Common;
use crate::fs::kernel_inode::{KernelInode, Write};
use crate::fs::open_files::writer::Writer;
use crate::fs::open_files::{Handles, OpenFile, OpenInodes};
use crate::fuse::{Answer, Attr, Entry, Errno, Notifier, Op, Request};
use crate::runtime;
use crate::types::FileKind;

/// Tells each workaround of the requests that concern it, in the right order.
#[derive(Debug)]
pub(in crate::fs) struct Workarounds {
    attr_requests: AttrRequests,
    file_servers: FileServers,
    refused_lookups: Option<RefusedLookups>,
    client: Client,
    notifier: Notifier,
    kernel: Arc<KernelCache>,
    inodes: Arc<OpenInodes>,
    files: Arc<Handles<OpenFile>>,
    writer: Arc<Writer>,
    mappings: Arc<Mappings>,
    covers: Arc<PageCovers>,
    pub(in crate::fs) long_names: Arc<LongNames>,
    pub(in crate::fs) name_gate: Arc<NameGate>,
    pub(in crate::fs) moved_dirs: MovedDirs,
    pinned_reads: Arc<PinnedReads>,
    owner_cache: Arc<OwnerCache>,
    search_rights: Arc<SearchRights>,
}

impl Workarounds {
    pub(in crate::fs) fn new(
        common: &Common,
        writer: &Arc<Writer>,
        covers: &Arc<PageCovers>,
        pinned_reads: &Arc<PinnedReads>,
        owner_cache: &Arc<OwnerCache>,
        search_rights: &Arc<SearchRights>,
    ) -> Self {
        Self {
            attr_requests: AttrRequests::default(),
            file_servers: FileServers::default(),
            refused_lookups: RefusedLookups::new(common),
            client: common.client.clone(),
            notifier: common.notifier.clone(),
            kernel: common.kernel.clone(),
            inodes: common.inodes.clone(),
            files: common.files.clone(),
            writer: writer.clone(),
            mappings: covers.mappings().clone(),
            covers: covers.clone(),
            long_names: Arc::new(LongNames::new(common)),
            name_gate: Arc::new(NameGate::new(common)),
            moved_dirs: MovedDirs::new(common),
            pinned_reads: pinned_reads.clone(),
            owner_cache: owner_cache.clone(),
            search_rights: search_rights.clone(),
        }
    }

    /// True if the request looks up a file handle, and its caller may not do so.
    pub(in crate::fs) async fn refuses(&self, request: &Request) -> bool {
        by_handle::is_asked(request) && !Box::pin(self.file_servers.admit(request.caller.pid)).await
    }

    /// Lets `operation` answer a request, and notes what the kernel learns from the answer.
    pub(in crate::fs) async fn around<F: Future<Output = Result<Answer, Errno>>>(
        &self,
        request: Request,
        operation: impl FnOnce(Request, Arrival) -> F,
    ) -> Result<Answer, Errno> {
        let dirs = changed_dirs(&request);
        let thread = request.caller.pid;
        let _asking = may_be_cached(&request.op).then(|| self.attr_requests.begin(thread));
        if let Op::Fsync { handle, .. } | Op::Flush { handle, .. } = request.op
            && let Some(open) = self.files.get(handle)
        {
            open.kernel.growth.returned(thread);
        }
        let write = match &request.op {
            Op::Write { handle, offset, data, from_cache, .. } => {
                Some((*handle, *offset, data.len(), *from_cache))
            }
            _ => None,
        };
        let is_setattr = matches!(request.op, Op::Setattr(_));
        let closing = self.search_rights.closing_dirs(&request);
        let subject = Subject::of(&request);
        let creates = matches!(request.op, Op::Create { .. });
        if !dirs.is_empty() || matches!(subject, Subject::Open | Subject::Change) {
            self.name_gate.call_ends(thread);
        }
        let mut call = self.kernel.begin(&request);
        call.pass_outdated().await;
        let arrival = call.arrival;
        let node = request.inode;
        let looked_up = match (&self.refused_lookups, &request.op) {
            (Some(refused), Op::Lookup { name }) => Some((refused, name.clone())),
            _ => None,
        };
        let mut answer = match (call.doom, &self.refused_lookups) {
            (Some(error), _) => Err(error),
            (None, Some(refused)) if refused.bars(&request).await => Err(Errno::ACCESS),
            (None, _) => operation(request, arrival).await,
        };
        for dir in closing {
            Box::pin(self.search_rights.await_closed(dir)).await;
        }
        if let (Err(error), Some(write)) = (&answer, write) {
            answer = self.write_failed(thread, write, *error);
        } else if let Ok(
            Answer::Attr { attr, .. }
            | Answer::Entry(Entry { attr, .. })
            | Answer::Create(Entry { attr, .. }, _),
        ) = &answer
            && attr.kind == FileKind::File
            && let Some(kernel) = self.inodes.kernel(self.kernel.inode(attr.inode))
            && (is_setattr || !self.mappings.void_if_harmful(&kernel, attr))
        {
            kernel.attrs_answered(attr.size, arrival.at);
        }
        if let (Subject::Attrs, Ok(Answer::Attr { attr, ttl })) = (&subject, &mut answer)
            && attr.kind == FileKind::Dir
            && let Err(error) = self.pass_dir(&mut call, attr, ttl).await
        {
            answer = Err(error);
        }
        if creates && matches!(answer, Err(Errno::STALE)) {
            // The kernel repeats this call too (`create_race`), so no gate may restart it again.
            answer = Err(self.name_gate.restart(node, thread, None));
        }
        self.long_names.note_request(&subject);
        call.end(&mut answer);
        self.long_names.prolong(arrival, subject, &mut answer);
        self.forget_dirs(dirs);
        if let (Ok(answer), Some(refused)) = (&mut answer, &self.refused_lookups) {
            refused.withhold_ttl(node, answer);
        }
        match (answer, looked_up) {
            (Err(Errno::ACCESS), Some((refused, name))) => Box::pin(refused.answer(arrival, &name)).await,
            (answer, _) => answer,
        }
    }

    /// Returns when a walk may go on from a directory: the kernel has its parent and its names right.
    async fn pass_dir(&self, call: &mut Call<'_>, attr: &Attr, ttl: &mut Duration) -> Result<(), Errno> {
        if self.moved_dirs.may_have_moved(call.arrival, attr) {
            *ttl = Duration::ZERO;
            Box::pin(self.moved_dirs.await_move(call.arrival)).await;
        }
        if self.name_gate.is_open(call.arrival.node) {
            return Ok(());
        }
        Box::pin(self.name_gate.pass(call, ttl)).await
    }

    /// Voids answers with old attributes of `dirs`, whose names have changed, if any may be on their way.
    fn forget_dirs(&self, dirs: Vec<u64>) {
        for dir in dirs {
            // In this order: a request leaves `attr_requests` only after `kernel` has noted its answer.
            if (self.attr_requests.has_any() && self.client.is_in_kernel(self.kernel.inode(dir)))
                || self.kernel.is_untaken(dir)
            {
                self.notifier.barrier(dir);
            }
        }
    }

    /// Notes a new opener of `file`.
    pub(in crate::fs) fn note_open(&self, file: &File, readable: bool, writable: bool) -> Arc<KernelInode> {
        let inodes = &self.inodes;
        let inode = file.inode();
        // The mount told the kernel the file's owner before this open. Keep that owner with the open file.
        self.owner_cache.known_owner(inode).into_iter().for_each(|owner| inodes.tell_owner(owner));
        let kernel = inodes.kernel(inode).unwrap_or_default();
        kernel.opened(file.version(), readable && writable);
        self.note_opener(file, &kernel, readable, writable);
        // An open has dealt with older pages already. After a create, the kernel drops them.
        let _ = kernel.began.set(());
        kernel.truncate_guard.opened(file.version());
        self.kernel.opened(inode, &kernel);
        kernel
    }

    /// Notes an opener, which may be one of the previous program.
    pub(in crate::fs) fn note_opener(
        &self,
        file: &File,
        kernel: &Arc<KernelInode>,
        readable: bool,
        writable: bool,
    ) {
        self.mappings.attach(file, kernel);
        if !writable || kernel.fills.cover().is_some() {
            self.covers.follow(file.inode(), kernel);
        }
        self.pinned_reads.paged(None, file.inode(), kernel);
        kernel.has_reader.fetch_or(readable, Ordering::Relaxed);
    }

    /// Notes a read request that fills `len` bytes of the kernel's pages. Fails if their bytes are lost.
    pub(in crate::fs) async fn fill_begun(
        &self,
        open: &OpenFile,
        piece: ReadRequest,
        len: u32,
    ) -> Result<(), Errno> {
        self.check_fill(open, piece.offset, len)?;
        let range = piece.offset..piece.offset.saturating_add(len.into());
        self.covers.cover(open, range.clone(), true).await?;
        open.kernel.mapped_writes.note_read(piece.thread, range.clone());
        self.note_filled(open, Some(piece.thread), range);
        Ok(())
    }

    /// Fails if pages of this range are lost, and an opener does not know that yet.
    pub(in crate::fs) fn check_fill(&self, open: &OpenFile, offset: u64, len: u32) -> Result<(), Errno> {
        lost_pages::note_discarded(&self.files, open);
        let is_refused = open.kernel.refused.lock().overlap(offset..offset.saturating_add(len.into()));
        if is_refused { Err(Errno::IO) } else { Ok(()) }
    }

    fn note_filled(&self, open: &OpenFile, reader: Option<u32>, range: Range<u64>) {
        open.kernel.page_read();
        open.kernel.basis.in_use(&open.file);
        open.kernel.mapped_writes.filled(range);
        self.pinned_reads.paged(reader, open.file.inode(), &open.kernel);
    }

    /// Answers the write request with the number `unique`. It comes from write(2), or else `from_cache`.
    pub(in crate::fs) async fn write_call(
        &self,
        unique: u64,
        mut write: Write,
        from_cache: bool,
    ) -> Result<Answer, Errno> {
        let open = self.files.get(write.handle).ok_or(Errno::BADF)?;
        if from_cache {
            return self.write_pages(&open, write).await;
        }
        if !open.is_cached {
            open.kernel.write_arrived(&open.file, &mut write).await;
        }
        let begun = open.kernel.write_begun(unique, &write).await?;
        let written = if open.is_cached {
            self.write_cached(&open, write).await
        } else {
            self.mappings.write(&open, write, Way::Direct).await
        };
        begun.ended(written.as_ref().err().copied());
        written
    }

    /// Stores bytes that the kernel has put into its pages. It may keep one of these locked until the answer.
    async fn write_cached(&self, open: &OpenFile, write: Write) -> Result<Answer, Errno> {
        let _filling = open.kernel.fills.filling();
        let began = runtime::now();
        if open.kernel.fills.cover().is_none() {
            open.kernel.mapped_writes.forget_reads(began);
        }
        self.covers.cover(open, write.range(), false).await?;
        open.kernel.fills.filled();
        self.note_filled(open, None, write.range());
        self.mappings.write(open, write, Way::Cached).await
    }

    /// Stores pages that the kernel writes back.
    async fn write_pages(&self, open: &OpenFile, write: Write) -> Result<Answer, Errno> {
        let len = u32::try_from(write.data.len()).map_err(|_| Errno::INVAL)?;
        let _arrived = open.kernel.fills.writing_back();
        self.pinned_reads.written_back(open.file.inode());
        // The kernel may have cleared the page behind its size, which a write raises only when it returns.
        let end = write.range().end.next_multiple_of(rustix::param::page_size() as u64);
        open.kernel.mapped_writes.note_cleared(write.range().end..end);
        let _storing = open.kernel.mapped_writes.storing.lock().await;
        let index = |at: u64| usize::try_from(at - write.offset).expect("within the request");
        let mut answer = Ok(Answer::Written(len));
        for part in open.kernel.mapped_writes.to_store(write.range()) {
            let bytes = write.data.slice(index(part.start)..index(part.end));
            let caller = write.caller.clone();
            if let Err(error) =
                self.writer.write(caller, write.handle, part.start, bytes, write.flags, true).await
            {
                answer = Err(error);
            }
        }
        answer
    }

    /// The answer to a write request of `len` bytes that has failed. Pages that the kernel writes back count
    /// as written, and the file keeps the error.
    fn write_failed(
        &self,
        thread: u32,
        (handle, offset, len, from_cache): (u64, u64, usize, bool),
        error: Errno,
    ) -> Result<Answer, Errno> {
        let open = self.files.get(handle).ok_or(error)?;
        if !from_cache {
            open.kernel.truncate_guard.failed(thread, error);
            return Err(error);
        }
        let len = u32::try_from(len).map_err(|_| error)?;
        lost_pages::note_refused(&self.files, &open, offset..offset.saturating_add(len.into()));
        open.file.note_refused(len, error.raw_os_error());
        Ok(Answer::Written(len))
    }
}

/// The kernel's numbers of the directories in which a request may change names.
fn changed_dirs(request: &Request) -> Vec<u64> {
    match &request.op {
        Op::Symlink { .. }
        | Op::Mknod { .. }
        | Op::Mkdir { .. }
        | Op::Create { .. }
        | Op::Link { .. }
        | Op::Unlink { .. }
        | Op::Rmdir { .. } => vec![request.inode],
        Op::Rename { new_parent, .. } => vec![request.inode, *new_parent],
        _ => Vec::new(),
    }
}

/// True for a request whose answer may have attributes that the kernel caches.
const fn may_be_cached(op: &Op) -> bool {
    matches!(op, Op::Lookup { .. } | Op::Getattr { .. } | Op::Readdir { plus: true, .. })
}
