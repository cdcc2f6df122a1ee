//! Opens files, creates them with and without a name, and answers `fsync(2)`.
//!
//! Opening an existing file takes one query and no update.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::RwLockReadGuard;

use super::convert::{errno, flag};
use super::kernel_inode::Storer;
use super::names::node;
use super::open_files::OpenFile;
use super::{MountFs, caller};
use crate::client::{File, Reader, SHORTEN_MIN};
use crate::fuse::{Answer, Caller, Errno, OpenFlags, Opened};
use crate::types::{
    Access, Attr, Cred, FileKind, InodeId, MODE_BITS, MakeNode, MakeUnnamed, SetAttr, SetAttrs, Update,
};

/// How often a create begins anew because the file that it found is gone already.
const CREATE_REPEATS_MAX: usize = 8;

fn is_readable(flags: u32) -> bool {
    flags & flag::ACCESS_MODE != flag::WRITE_ONLY
}

fn is_writable(flags: u32) -> bool {
    flags & flag::ACCESS_MODE != 0
}

fn allows_stores(flags: u32) -> bool {
    is_readable(flags) && is_writable(flags)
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
    /// Set if the open needs its pages under a claim before it is finished.
    storer: Option<Storer>,
    done: bool,
}

impl Drop for Opening<'_> {
    fn drop(&mut self) {
        if !self.done {
            self.fs.shared.closer.close(self.file.inode());
        }
    }
}

impl Opening<'_> {
    fn finish(mut self, (opener, cred): (u32, Cred), flags: u32, reads_pages: bool) -> Opened {
        self.done = true;
        let file = self.file.clone();
        let shared = &self.fs.shared;
        let (late_unlocks, closes) = shared.inodes.unlocks(file.inode());
        let kernel = self.fs.shared.workarounds.note_open(&file, is_readable(flags), is_writable(flags));
        let storer = self.storer.take().or_else(|| allows_stores(flags).then(|| kernel.fills.storer()));
        // An append never uses the kernel's cache, which would split it at the end of a page.
        let may_be_mapped = is_readable(flags) && flags & (flag::APPEND | flag::DIRECT) == 0;
        let is_cached = reads_pages || (may_be_mapped && shared.uses_page_cache.load(Ordering::Relaxed));
        let open = OpenFile {
            told: file.told(),
            reader: Reader::new(file.clone()),
            file,
            cred,
            opener,
            was_closed: false.into(),
            has_written: false.into(),
            readable: is_readable(flags),
            writable: is_writable(flags),
            is_cached,
            lockers: Mutex::default(),
            locked: Mutex::default(),
            late_unlocks,
            closes,
            kernel,
            storer,
        };
        if open.allows_stores() {
            shared.fence.note_opener(open.file.inode(), (opener, open.cred.uid));
        }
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
        Ok(Opening { fs: self, file, storer: None, done: false })
    }

    /// Makes the answer to a sealing wait for an open for writing: see `sealings`.
    async fn delay_sealings(&self, flags: u32) -> Option<RwLockReadGuard<'_, ()>> {
        if is_writable(flags) { Some(self.shared.opening_writers.read().await) } else { None }
    }

    async fn refuse_sealed(&self, inode: InodeId, flags: u32) -> Result<(), Errno> {
        // A finished seal refuses the truncation, which saves the question.
        if is_writable(flags) && (flags & flag::TRUNCATE == 0 || self.shared.client.knows_sealing()) {
            self.shared.client.refuse_sealed(inode).await.map_err(|e| errno(&e))?;
        }
        Ok(())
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
        let mut opening = self.begin(inode).await?;
        // An open does not wait for the slow upload of another mount. A writer may write beside it, and a
        // read waits anyway.
        let attr = self.shared.client.getattr_or_peek(inode).await.map_err(|e| errno(&e))?;
        let used = Self::opened(&opening, &attr)?;
        let _delay = self.delay_sealings(flags).await;
        self.refuse_sealed(inode, flags).await?;
        let cred = self.writer(&caller, attr.mode);
        let kernel = self.shared.inodes.kernel(inode).unwrap_or_default();
        if flags & flag::TRUNCATE != 0 {
            opening.truncate(&cred, used).await?;
            kernel.emptied();
        }
        let page_cache = &self.shared.page_cache;
        let reads_pages = page_cache.choose_pages(caller.pid, &attr, flags).await;
        opening.storer = allows_stores(flags).then(|| kernel.fills.storer());
        page_cache.prepare(&opening.file, &kernel, &attr, reads_pages).await?;
        let mut opened = opening.finish((caller.pid, cred), flags, reads_pages);
        opened.flags.keep_cache = true;
        // No read may reach the mount.
        if reads_pages && kernel.fills.cover().is_some() && flags & flag::NO_ATIME == 0 {
            self.note_unseen_read(&attr);
        }
        self.shared.create_races.end(caller.pid);
        Ok(Answer::Open(opened))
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
        let _delay = self.delay_sealings(flags).await;
        // The cluster does not hear of a create in a directory that is still delegated.
        if self.shared.client.knows_sealing() {
            self.refuse_sealed(parent, flags).await?;
        }
        let mut repeats = 0..CREATE_REPEATS_MAX;
        let (opening, attr, cred) = loop {
            let make = make.clone();
            let made =
                if will_buffer { client.make_claimed(make).await } else { client.make_shared(make).await };
            let (mut attr, file) = made.map_err(|e| errno(&e))?;
            let cred = self.writer(&caller, attr.mode);
            if let Some(file) = file {
                break (
                    Opening { file: self.shared.inodes.adopt(file), fs: self, storer: None, done: false },
                    attr,
                    cred,
                );
            }
            let rights = self
                .shared
                .create_races
                .rights_after_race(&self.shared.client, &caller, parent, &attr)
                .await?;
            let (opening, used) = match self.open_made(rights, attr.inode, flags).await {
                Err(Errno::STALE) if repeats.next().is_some() => continue,
                opened => opened?,
            };
            if flags & flag::TRUNCATE != 0 {
                attr = opening.truncate(&cred, used).await?;
            }
            break (opening, self.shared.entries.with_own_writes(attr).await?, cred);
        };
        self.shared.create_races.end(caller.pid);
        let opened = opening.finish((caller.pid, cred), flags, false);
        Ok(Answer::Create(self.shared.entries.entry(&attr), opened))
    }

    /// Opens an existing file in place of creating one, if `rights` permit that: the kernel found no such
    /// name, but then another mount created the file.
    async fn open_made(&self, rights: Cred, inode: InodeId, flags: u32) -> Result<(Opening<'_>, u64), Errno> {
        let opening = self.begin(inode).await?;
        let client = self.shared.client.with_cred(rights);
        let attr = client.access_to_open(inode, wanted(flags)).await.map_err(|e| errno(&e))?;
        let used = Self::opened(&opening, &attr)?;
        self.refuse_sealed(inode, flags).await?;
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
        self.refuse_sealed(parent, flags & !flag::TRUNCATE).await?;
        let linkable = flags & flag::EXCLUSIVE == 0;
        let make = MakeUnnamed { parent, mode: mode & MODE_BITS, umask, linkable };
        let made = self.client_of_maker(&caller).make_unnamed_shared(make).await;
        let (attr, file) = made.map_err(|e| errno(&e))?;
        let cred = self.writer(&caller, attr.mode);
        let opening = Opening { file: self.shared.inodes.adopt(file), fs: self, storer: None, done: false };
        Ok(Answer::Create(self.shared.entries.entry(&attr), opening.finish((caller.pid, cred), flags, false)))
    }

    pub(super) async fn fsync(&self, handle: u64) -> Result<Answer, Errno> {
        let open = self.shared.files.get(handle).ok_or(Errno::BADF)?;
        let has_written = !open.file.overlay().is_empty();
        let keeps_version = !has_written && self.shared.client.is_delegated(open.file.inode());
        let (is_alone, flushed) = futures::join!(
            open.file.look_for_yielded_claims(keeps_version),
            open.file.flush_and_report(&open.told)
        );
        if let Err(error) = flushed {
            // A program that has learnt of a loss may begin anew.
            open.kernel.opener_told(handle);
            if open.kernel.has_pages() {
                self.shared.lost_pages.try_drop_lost_pages().await;
            }
            return Err(errno(&error));
        }
        // The answer to the publish saves a query.
        let knows_all = has_written && !open.file.has_other_writers();
        let of_others = if is_alone {
            Ok(())
        } else if knows_all {
            open.file.sync_yielded_claims(None).await
        } else {
            open.file.sync_other_writers().await
        };
        of_others.map_err(|e| {
            logs::warn!(path = open.file.shown_path(), error = %e, "an fsync cannot cover the writes of another mount");
            errno(&e)
        })?;
        if knows_all && !open.kernel.has_pages() && open.kernel.shows(&open.file, open.file.version()) {
            return Ok(Answer::Done);
        }
        if let Err(error) = self.shared.mappings.refresh_pages(&open.file, &open.kernel).await {
            // Only log the error: the bytes are stored, so fsync has succeeded.
            logs::warn!(inode = open.file.inode().0, %error, "mappings of a file may show old contents: its pages could not be dropped");
        }
        Ok(Answer::Done)
    }
}
