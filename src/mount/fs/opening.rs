//! Opening, creating (with and without a name), closing and flushing files.
//!
//! Opening an existing file takes one query and no update; closing a file without writes or locks takes no
//! request at all.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::convert::{errno, flag};
use super::locks::late_unlocks::TRY_AGAIN;
use super::names::node;
use super::open_files::OpenFile;
use super::{MountFs, caller, locks};
use crate::client::{ClientError, File, Reader, SHORTEN_MIN};
use crate::fuse::{Answer, Caller, Errno, OpenFlags, Opened};
use crate::runtime;
use crate::types::{
    Access, Attr, Cred, FileKind, InodeId, LockOwner, LockRange, MODE_BITS, MakeNode, MakeUnnamed, SetAttr,
    SetAttrs, Unlock, Update,
};

/// How often a create begins anew because the file that it found is gone already.
const CREATE_REPEATS_MAX: usize = 8;

fn is_readable(flags: u32) -> bool {
    flags & flag::ACCESS_MODE != flag::WRITE_ONLY
}

fn is_writable(flags: u32) -> bool {
    flags & flag::ACCESS_MODE != 0
}

/// The access that an opener needs to a file whose permissions the kernel has not checked.
fn wanted(flags: u32) -> Access {
    let access = match flags & flag::ACCESS_MODE {
        0 => Access::READ,
        flag::WRITE_ONLY => Access::WRITE,
        _ => Access::READ.and(Access::WRITE),
    };
    if flags & flag::TRUNCATE != 0 { access.and(Access::WRITE) } else { access }
}

/// A new opener of a file. Dropping this value before the open succeeds closes the file again.
struct Opening<'a> {
    fs: &'a MountFs,
    file: File,
    done: bool,
}

impl Drop for Opening<'_> {
    fn drop(&mut self) {
        if !self.done {
            self.fs.close(self.file.inode());
        }
    }
}

impl Opening<'_> {
    fn finish(mut self, (opener, cred): (u32, Cred), flags: u32, reads_pages: bool) -> Opened {
        self.done = true;
        let file = self.file.clone();
        let shared = &self.fs.shared;
        let (owed, endings) = shared.inodes.unlocks(file.inode());
        let kernel = self.fs.note_open(&file, is_readable(flags), is_writable(flags));
        // An append never uses the kernel's cache, which would split it at the end of a page.
        let may_be_mapped = is_readable(flags) && flags & (flag::APPEND | flag::DIRECT) == 0;
        let is_cached = reads_pages || (may_be_mapped && shared.uses_page_cache.load(Ordering::Relaxed));
        let open = OpenFile {
            told: file.told(),
            reader: Reader::new(file.clone()),
            file,
            cred,
            opener,
            has_written: false.into(),
            readable: is_readable(flags),
            writable: is_writable(flags),
            is_cached,
            lockers: Mutex::default(),
            locked: Mutex::default(),
            owed,
            endings,
            kernel,
        };
        let flags =
            OpenFlags { direct_io: !is_cached, parallel_direct_writes: !is_cached, ..OpenFlags::default() };
        Opened { handle: self.fs.shared.files.insert(open), flags }
    }

    /// Truncates a file in which extents cover `used` bytes.
    async fn truncate(&self, cred: &Cred, used: u64) -> Result<Attr, Errno> {
        if used >= SHORTEN_MIN {
            let client = self.fs.shared.client.with_cred(cred.clone());
            client.shorten(self.file.inode(), 0, true).await.map_err(|e| errno(&e))?;
        }
        let set = SetAttr { size: Some(0), ..SetAttr::default() };
        let update = Update::SetAttrs(SetAttrs { inode: self.file.inode(), set, by_handle: true });
        self.file.change_as(cred, update).await.map_err(|e| errno(&e))
    }
}

impl MountFs {
    async fn begin(&self, inode: InodeId) -> Result<Opening<'_>, Errno> {
        let file = self.shared.inodes.open(&self.shared.client, inode).await.map_err(|e| errno(&e))?;
        Ok(Opening { fs: self, file, done: false })
    }

    /// The credentials for writes through a file that `caller` opens. A key that is bound to users cannot ask
    /// as root, so it needs all groups of the caller to reach the place of a conflict copy.
    fn writer(&self, caller: &Caller, mode: u32) -> Cred {
        self.acting.as_ref().map_or_else(|| caller::writer(caller, mode), |client| client.cred().clone())
    }

    pub(super) async fn open(&self, caller: Caller, inode: InodeId, flags: u32) -> Result<Answer, Errno> {
        if let Some(client) = &self.acting {
            let access = if flags & flag::TO_RUN == 0 { wanted(flags) } else { Access::EXEC };
            client.access_to_open(inode, access).await.map_err(|e| errno(&e))?;
        }
        // Take the handle before the query. If another mount then unlinks the file, the handle keeps the
        // inode alive.
        let opening = self.begin(inode).await?;
        let attr = self.attr_to_open(inode, flags).await.map_err(|e| errno(&e))?;
        let used = Self::opened(&opening, &attr)?;
        let cred = self.writer(&caller, attr.mode);
        let kernel = self.shared.inodes.kernel(inode).unwrap_or_default();
        if flags & flag::TRUNCATE != 0 {
            opening.truncate(&cred, used).await?;
            kernel.emptied();
        }
        // Pages from before the first open have an unknown version. The kernel has dropped them by the time
        // it fills a new one. If the refresh fails, the kernel drops the pages itself.
        let is_fresh = kernel.has_pages()
            && flags & flag::TRUNCATE == 0
            && self.refresh_pages(&opening.file, &kernel).await.is_ok();
        let reads_pages = self.choose_pages(&attr, flags);
        let mut opened = opening.finish((caller.pid, cred), flags, reads_pages);
        opened.flags.keep_cache = (reads_pages && self.keeps_pages(&attr, opened.handle)) || is_fresh;
        if reads_pages && opened.flags.keep_cache && flags & flag::NO_ATIME == 0 {
            self.note_read(&attr);
        }
        self.end_create_race(caller.pid);
        Ok(Answer::Open(opened))
    }

    /// A writer does not wait for the slow uploads of other writers: it may write beside them.
    async fn attr_to_open(&self, inode: InodeId, flags: u32) -> Result<Attr, ClientError> {
        let client = &self.shared.client;
        if is_writable(flags) { client.getattr_or_peek(inode).await } else { client.getattr(inode).await }
    }

    /// Checks that the file can be opened. Returns how many bytes its extents cover.
    fn opened(opening: &Opening<'_>, attr: &Attr) -> Result<u64, Errno> {
        opening.file.saw(attr);
        let may_be_freed = || opening.file.is_late() && !opening.fs.shared.kernel.has(attr.inode);
        match attr.kind {
            FileKind::File if attr.nlink == 0 && may_be_freed() => Err(Errno::STALE),
            FileKind::File => Ok(attr.used),
            FileKind::Dir => Err(Errno::ISDIR),
            FileKind::Symlink => Err(Errno::LOOP),
            // A special file. The kernel opens such files without the mount, so this request is not expected.
            _ => Err(Errno::NXIO),
        }
    }

    pub(super) async fn create(
        &self,
        caller: Caller,
        parent: InodeId,
        of: Bytes,
        mode: u32,
        umask: u32,
        flags: u32,
    ) -> Result<Answer, Errno> {
        let exclusive = flags & flag::EXCLUSIVE != 0;
        let make = MakeNode { exclusive, ..node(parent, &of, FileKind::File, mode, umask)? };
        let client = self.client_of_maker(&caller);
        let will_buffer = is_writable(flags) && flags & flag::UNBUFFERED == 0;
        let mut repeats = 0..CREATE_REPEATS_MAX;
        let (opening, attr, cred) = loop {
            let make = make.clone();
            let made =
                if will_buffer { client.make_claimed(make).await } else { client.make_shared(make).await };
            let (mut attr, file) = made.map_err(|e| errno(&e))?;
            let cred = self.writer(&caller, attr.mode);
            if let Some(file) = file {
                break (Opening { file: self.shared.inodes.adopt(file), fs: self, done: false }, attr, cred);
            }
            let rights = self.rights_after_race(&caller, parent, &attr).await?;
            let (opening, used) = match self.open_made(rights, attr.inode, flags).await {
                Err(Errno::STALE) if repeats.next().is_some() => continue,
                opened => opened?,
            };
            if flags & flag::TRUNCATE != 0 {
                attr = opening.truncate(&cred, used).await?;
            }
            break (opening, self.with_own_writes(attr).await?, cred);
        };
        self.end_create_race(caller.pid);
        let opened = opening.finish((caller.pid, cred), flags, false);
        Ok(Answer::Create(self.entry(&attr), opened))
    }

    /// Opens an existing file in place of creating one, if `rights` permit that: the kernel found no such
    /// name, but then another mount created the file.
    async fn open_made(&self, rights: Cred, inode: InodeId, flags: u32) -> Result<(Opening<'_>, u64), Errno> {
        let opening = self.begin(inode).await?;
        let client = self.shared.client.with_cred(rights);
        let attr = client.access_to_open(inode, wanted(flags)).await.map_err(|e| errno(&e))?;
        let used = Self::opened(&opening, &attr)?;
        Ok((opening, used))
    }

    /// Makes a file without a name. The file is freed at its last close unless it was linked before; `O_EXCL`
    /// forbids that link.
    pub(super) async fn tmpfile(
        &self,
        caller: Caller,
        parent: InodeId,
        mode: u32,
        umask: u32,
        flags: u32,
    ) -> Result<Answer, Errno> {
        let linkable = flags & flag::EXCLUSIVE == 0;
        let make = MakeUnnamed { parent, mode: mode & MODE_BITS, umask, linkable };
        let made = self.client_of_maker(&caller).make_unnamed_shared(make).await;
        let (attr, file) = made.map_err(|e| errno(&e))?;
        let cred = self.writer(&caller, attr.mode);
        let opening = Opening { file: self.shared.inodes.adopt(file), fs: self, done: false };
        Ok(Answer::Create(self.entry(&attr), opening.finish((caller.pid, cred), flags, false)))
    }

    /// Removes an opener. A task publishes the remaining unpublished writes.
    pub(super) fn close(&self, inode: InodeId) {
        if let Some(file) = self.shared.inodes.close(inode) {
            let fs = self.clone();
            let _home = self.shared.home.enter();
            runtime::spawn("mount-release", async move {
                if let Err(error) = file.flush().await {
                    logs::warn!(inode = inode.0, %error, "a closed file cannot be stored yet");
                }
                fs.finish_close(inode).await;
            })
            .detach();
        }
    }

    /// Called when a task that ran after a close has ended. While nobody has the file open, goes on trying to
    /// store its bytes, however long an outage lasts.
    pub(super) async fn finish_close(&self, inode: InodeId) {
        while let Some(file) = self.shared.inodes.forget_if_closed(inode) {
            if !file.store_closed(|| !self.shared.inodes.is_open(inode)).await {
                runtime::sleep(TRY_AGAIN).await;
            }
        }
    }

    pub(super) async fn release(&self, handle: u64, flock_owner: Option<u64>) -> Result<Answer, Errno> {
        let Some(open) = self.shared.files.remove(handle) else { return Ok(Answer::Done) };
        let inode = open.file.inode();
        if open.writable {
            open.file.closed_by_writer();
            self.shared.kernel.closed(inode, &open.kernel);
        }
        if open.kernel.has_pages() {
            self.note_close(handle, &open);
        }
        // Forget the lock owners first, because the kernel may reuse their numbers from now on.
        let numbers = std::mem::take(&mut *open.lockers.lock());
        let mut unlocks: Vec<Unlock> =
            numbers.into_iter().flat_map(|number| self.shared.owners.closed(number, inode, handle)).collect();
        let flock = Unlock { inode, owner: locks::flock_owner(handle), range: LockRange::WHOLE };
        unlocks.iter().chain([&flock]).for_each(|unlock| self.shared.fence.release(*unlock));
        unlocks.extend(flock_owner.map(|_| flock));
        unlocks.retain(|unlock| self.shared.client.has_locked(inode, unlock.owner));
        if unlocks.is_empty() {
            self.close(inode);
            return Ok(Answer::Done);
        }
        let (ending, fs) = (open.endings.begin(), self.clone());
        let _home = self.shared.home.enter();
        // End the locks in a task, which continues if the request is given up. No later request would give
        // these locks back.
        runtime::spawn("mount-release", async move {
            fs.end_locks(&open, unlocks).await;
            fs.close(inode);
            drop(ending);
        })
        .detach();
        Ok(Answer::Done)
    }

    /// `close(2)` of one descriptor; the open file may have more. Publishes writes, reports lost ones, and
    /// releases the record locks of the process.
    pub(super) async fn flush(&self, handle: u64, lock_owner: u64) -> Result<Answer, Errno> {
        let open = self.shared.files.get(handle).ok_or(Errno::BADF)?;
        let inode = open.file.inode();
        self.note_close(handle, &open);
        open.lockers.lock().remove(&lock_owner);
        // Register the close before the owner is forgotten. If the cluster grants the owner another lock
        // after that, the lock request then waits for this close.
        let ending = open.endings.begin();
        // Forget the owner at once, because the kernel may reuse its number. Do so whichever descriptor is
        // closed: the process may have taken its locks through another one.
        let owner = self.shared.owners.leave(lock_owner, inode);
        if let Some(owner) = owner {
            self.shared.fence.release(Unlock { inode, owner, range: LockRange::WHOLE });
        }
        let owner = owner.filter(|owner| self.shared.client.has_locked(inode, *owner));
        let ending = owner.map(|_| ending);
        // The kernel interrupts the closes of a process that is being killed. So a close that has writes to
        // publish or locks to give back must continue even if its request is given up.
        let goes_on = !open.file.overlay().is_empty() || owner.is_some();
        if !goes_on {
            return self.close_one(open, None).await;
        }
        let (told, answer) = oneshot::channel();
        // Keep the shared `File`, even beyond the last close. A program that opens the file again then sees
        // that this close is still running, and waits until the close has given its locks back.
        let (is_kept, fs) = (self.shared.inodes.keep(inode), self.clone());
        {
            let _home = self.shared.home.enter();
            let mut closing = Box::pin(async move {
                let closed = fs.close_one(open, owner.map(|owner| (lock_owner, owner))).await;
                drop(ending);
                if is_kept {
                    fs.finish_close(inode).await;
                }
                // The request may have been given up.
                let _ = told.send(closed);
            });
            // Poll once on this thread. If the file is delegated (write-back), the close only adds to the
            // holder's log, and need not wake another thread.
            if (&mut closing).now_or_never().is_none() {
                runtime::spawn("mount-flush", closing).detach();
            }
        }
        // Err: the runtime is shutting down.
        answer.await.unwrap_or(Err(Errno::IO))
    }

    /// Does the work of one close. `owner` is the lock owner whose locks on the file end now, together with
    /// the kernel's number for that owner.
    async fn close_one(&self, open: Arc<OpenFile>, owner: Option<(u64, LockOwner)>) -> Result<Answer, Errno> {
        let flushed = match owner {
            _ if open.writable => open.file.flush_and_remind(&open.told).await,
            // This descriptor is read-only, but the owner may have written under its locks through another
            // descriptor.
            Some(_) => open.file.flush().await,
            None => Ok(()),
        };
        // The kernel writes the pages of a mapping through any opener.
        let has_written =
            open.has_written.load(Ordering::Relaxed) || (open.writable && open.kernel.has_pages());
        if let Some((number, owner)) = owner {
            let unlock = Unlock { inode: open.file.inode(), owner, range: LockRange::WHOLE };
            match &flushed {
                // Unlock after the flush, so that the next lock holder sees the writes. If the flush failed
                // because the session has expired, the lock is lost anyway, so the unlock need not wait.
                Ok(()) | Err(ClientError::SessionExpired { .. }) => {
                    self.shared.client.unlock(unlock).await.map_err(|e| errno(&e))?;
                }
                // Pages of a mapping were refused, and nothing is left to store.
                Err(ClientError::Io(_)) if open.file.overlay().is_empty() => {
                    self.shared.client.unlock(unlock).await.map_err(|e| errno(&e))?;
                }
                Err(_) => self.unlock_later(open, unlock, Some(number)).await,
            }
        }
        match flushed {
            // The bytes that lack room are those of other openers, whose own close reports them.
            Err(error) if error.is_lack_of_room() && !has_written => Ok(Answer::Done),
            flushed => flushed.map(|()| Answer::Done).map_err(|e| errno(&e)),
        }
    }

    pub(super) async fn fsync(&self, handle: u64) -> Result<Answer, Errno> {
        let open = self.shared.files.get(handle).ok_or(Errno::BADF)?;
        let has_written = !open.file.overlay().is_empty();
        if let Err(error) = open.file.flush_and_report(&open.told).await {
            // A program that has learnt of a loss may begin anew.
            if open.kernel.has_pages() {
                self.try_drop_lost_pages().await;
            }
            return Err(errno(&error));
        }
        // The answer to the publish saves a query.
        let knows_all = has_written && !open.file.has_other_writers();
        if !knows_all {
            open.file.sync_other_writers().await.map_err(|e| {
                logs::warn!(path = open.file.shown_path(), error = %e, "an fsync cannot cover the writes of another mount");
                errno(&e)
            })?;
        }
        if knows_all && !open.kernel.has_pages() && open.kernel.is_current(&open.file, open.file.version()) {
            return Ok(Answer::Done);
        }
        if let Err(error) = self.refresh_pages(&open.file, &open.kernel).await {
            // Only log the error: the bytes are stored, so fsync has succeeded.
            logs::warn!(inode = open.file.inode().0, %error, "mappings of a file may show old contents: its pages could not be dropped");
        }
        Ok(Answer::Done)
    }
}
