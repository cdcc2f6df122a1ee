//! Shows snapshots in a hidden directory `.snapshot`, as many NFS servers do, and for `mount --snapshot`.
//!
//! An inode has the same id in a snapshot as in the live tree, but the kernel must take them for different
//! files. So the mount tags the inode numbers below `.snapshot` (`numbers`). The tag of a request selects the
//! snapshot, and the client's view of that snapshot gives the answer.
//!
//! Holds: a snapshot never changes, so its requests need no tracking in `kernel`, and the kernel keeps its
//! pages. Calls that change nothing have the results that they have on live files. Only an open also depends
//! on the present permissions.

mod numbers;
mod opens;
mod uses;
mod visibility;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use self::numbers::{Numbers, SnapshotNode, SnapshotTree, is_tagged};
pub(super) use self::opens::Opens;
use super::convert::flag;
use super::convert::{advised_io_len, errno};
use super::data::HOLE_UNIT;
use super::dir_cookies::NextName;
use super::entries::Entries;
use super::kernel::{KernelCache, PinnedReads, ReadRequest};
use super::nfs_servers::NfsServers;
use super::space::Space;
use super::timeouts::Timeouts;
use super::{Common, caller, name};
use crate::client::backup::SnapshotReader;
use crate::client::{Client, ClientError, SeekFor};
use crate::fuse::{
    Answer, Attr as KernelAttr, Caller, DirPage, Entry, Errno, Interrupt, Lock, LockCall, LockKind, Op,
    OpenFlags, Opened, Request, Seek,
};
use crate::types::{Attr, Cookie, FileKind, Found, FsError, InodeId};

const NAME: &[u8] = b".snapshot";
/// How long the kernel keeps names and attributes within a snapshot. Only its removal outdates them.
const TTL: Duration = Duration::from_secs(10);
/// The position in a directory after `.` and `..`.
const DOTS: u64 = 2;

/// The numbers of [`Snapshots`] on their way to the next program.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub(super) struct HandedSnapshots(Numbers);

/// Answers all requests that concern snapshots.
#[derive(Debug)]
pub(crate) struct Snapshots {
    numbers: Mutex<Numbers>,
    opens: Mutex<Opens>,
    /// The readers of open files, by handle. The first read of a file makes its reader.
    readers: Mutex<BTreeMap<u64, Arc<SnapshotReader>>>,
    /// Notified when a lock may have become free.
    unlocked: Notify,
    /// True for `mount --snapshot`. Requests for live files read it without a lock.
    is_everything: AtomicBool,
    long_cookies: bool,
    nfs_servers: Arc<NfsServers>,
    client: Client,
    kernel: Arc<KernelCache>,
    pinned_reads: Arc<PinnedReads>,
    entries: Arc<Entries>,
    space: Arc<Space>,
    timeouts: Arc<Timeouts>,
}

impl Snapshots {
    pub(super) fn new(
        common: &Common,
        pinned_reads: &Arc<PinnedReads>,
        entries: &Arc<Entries>,
        space: &Arc<Space>,
        timeouts: &Arc<Timeouts>,
    ) -> Self {
        Self {
            numbers: Mutex::default(),
            opens: Mutex::default(),
            readers: Mutex::default(),
            unlocked: Notify::default(),
            is_everything: AtomicBool::default(),
            long_cookies: common.options.long_cookies,
            nfs_servers: common.nfs_servers.clone(),
            client: common.client.clone(),
            kernel: common.kernel.clone(),
            pinned_reads: pinned_reads.clone(),
            entries: entries.clone(),
            space: space.clone(),
            timeouts: timeouts.clone(),
        }
    }

    pub(super) fn handed(&self) -> (HandedSnapshots, Opens) {
        let numbers = self.numbers.lock().clone();
        (HandedSnapshots(numbers), self.opens.lock().clone())
    }

    pub(super) fn inherit(&self, HandedSnapshots(numbers): HandedSnapshots, opens: Opens) {
        self.is_everything.store(numbers.mounted.is_some(), Ordering::Relaxed);
        *self.numbers.lock() = numbers;
        *self.opens.lock() = opens;
    }

    pub(super) fn rest_readers(&self) {
        self.readers.lock().values().for_each(|reader| reader.rest());
    }

    fn has(&self, number: u64) -> bool {
        is_tagged(number) || self.is_everything.load(Ordering::Relaxed)
    }

    /// True if a request goes to [`Self::answer`] first.
    pub(super) fn concerns(&self, request: &Request) -> bool {
        self.has(request.inode)
            || match &request.op {
                Op::Lookup { name } => name == NAME,
                Op::Link { target: other, .. } | Op::Rename { new_parent: other, .. } => is_tagged(*other),
                _ => false,
            }
    }

    pub(super) fn forget(&self, number: u64, count: u64) {
        if is_tagged(number) {
            self.numbers.lock().forget(number, count);
        }
    }

    /// Changes the locks, and wakes the requests that wait for one.
    fn change_locks<T>(&self, change: impl FnOnce(&mut Opens) -> T) -> T {
        let result = change(&mut self.opens.lock());
        self.unlocked.notify_waiters();
        result
    }

    /// Waits for a lock without a deadline; a signal ends the wait.
    async fn wait_for(&self, node: u64, call: &LockCall, interrupt: &Interrupt) -> Result<Answer, Errno> {
        while !self.change_locks(|opens| opens.lock(node, call)) {
            loop {
                let unlocked = self.unlocked.notified();
                if self.opens.lock().conflict(node, call).is_none() {
                    break;
                }
                // Neither branch loses anything.
                tokio::select! {
                    () = unlocked => {}
                    () = interrupt.interrupted() => return Err(Errno::INTR),
                }
            }
        }
        Ok(Answer::Done)
    }

    fn shown(&self, node: SnapshotNode) -> Result<u64, Errno> {
        self.numbers.lock().shown(node)
    }

    fn attr(&self, tree: Option<SnapshotTree>, attr: &Attr) -> Result<KernelAttr, Errno> {
        let Attr { kind, mode, nlink, uid, gid, rdev, size, atime, mtime, ctime, btime, .. } = *attr;
        let inode = self.shown((tree, attr.inode))?;
        let blocks = attr.used.div_ceil(512);
        let block_size = advised_io_len(kind, size);
        // One link tells `find` that the number of subdirectories is unknown.
        let (mode, nlink, size) = if tree.is_some() { (mode, nlink, size) } else { (0o555, 1, 0) };
        Ok(KernelAttr {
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

    fn entry(&self, tree: Option<SnapshotTree>, attr: &Attr) -> Result<Entry, Errno> {
        let inode = self.numbers.lock().give((tree, attr.inode))?;
        // A recall of the list of snapshots does not wait for the kernel, so it keeps none of their names.
        let entry_ttl = if tree.is_some_and(|tree| tree.top != attr.inode) { TTL } else { Duration::ZERO };
        let tagged = if is_tagged(inode) { tree } else { None };
        let generation = tagged.map_or(0, |tree| tree.snapshot.into());
        Ok(Entry { inode, generation, attr: self.attr(tree, attr)?, entry_ttl, attr_ttl: TTL })
    }

    /// Makes the whole filesystem show its root directory as a snapshot has it.
    pub(crate) fn show_snapshot(&self, snapshot: u32) {
        self.numbers.lock().mounted = Some(SnapshotTree { snapshot, top: self.kernel.root() });
        self.is_everything.store(true, Ordering::Relaxed);
    }

    /// The number of the snapshot that the whole filesystem shows.
    pub(crate) fn shown_snapshot(&self) -> Option<u32> {
        self.numbers.lock().mounted.map(|tree| tree.snapshot)
    }

    /// Answers a request, or returns `None` for a lookup that finds a real entry called `.snapshot`. `acting`
    /// makes the client with the caller's rights, if the key is bound to users.
    pub(super) async fn answer(
        &self,
        request: &Request,
        acting: impl FnOnce() -> Option<Client>,
        interrupt: &Interrupt,
    ) -> Option<Result<Answer, Errno>> {
        if let Op::SetlkWait(call) = &request.op {
            return tokio::select! {
                answer = self.wait_for(request.inode, call, interrupt) => Some(answer),
                () = caller::dying_unheard(request.caller.pid) => Some(Err(Errno::INTR)),
            };
        }
        let acting = acting();
        let killed = async {
            interrupt.interrupted().await;
            caller::dying(request.caller.pid, || interrupt.is_unmounted()).await;
        };
        // Only queries are dropped, and holds that `use_snapshots` takes again.
        tokio::select! {
            biased;
            answer = Box::pin(self.dispatch(acting.as_ref(), request)) => answer.transpose(),
            () = self.timeouts.out_of_time(matches!(request.op, Op::Read { .. })) => Some(Err(Errno::TIMEDOUT)),
            () = killed => Some(Err(Errno::INTR)),
        }
    }

    async fn dispatch(&self, acting: Option<&Client>, request: &Request) -> Result<Option<Answer>, Errno> {
        Ok(Some(match &request.op {
            Op::Lookup { .. } if !self.has(request.inode) => {
                let dir = self.kernel.inode(request.inode);
                if or_errno(self.client_for(acting).child(dir, &name(NAME)?).await)?.is_some() {
                    return Ok(None);
                }
                if !or_errno(self.client_for(acting).is_in_a_snapshot(dir).await)? {
                    return Err(Errno::NOENT);
                }
                self.look_up((None, dir)).await?
            }
            Op::Open { flags, .. } if flags & (flag::ACCESS_MODE | flag::TRUNCATE) != 0 => {
                return Err(Errno::ROFS);
            }
            Op::Open { flags, .. } => {
                Box::pin(self.admit_open(acting, request, *flags)).await?;
                let flags = OpenFlags { keep_cache: true, ..OpenFlags::default() };
                Answer::Open(Opened { handle: self.open(request.inode, false).await?, flags })
            }
            Op::Opendir { flags } => {
                Box::pin(self.admit_open(acting, request, *flags)).await?;
                let is_long =
                    self.long_cookies || self.nfs_servers.goes_on_elsewhere(request.caller.pid, *flags);
                let handle = self.open(request.inode, !is_long).await?;
                Answer::Open(Opened { handle, ..Opened::default() })
            }
            Op::Release { handle, .. } | Op::Releasedir { handle } => {
                self.change_locks(|opens| opens.release(request.inode, *handle));
                self.readers.lock().remove(handle);
                Answer::Done
            }
            Op::Flush { lock_owner, .. } => {
                self.change_locks(|opens| opens.close(request.inode, *lock_owner));
                Answer::Done
            }
            Op::Setlk(call) if self.change_locks(|opens| opens.lock(request.inode, call)) => Answer::Done,
            Op::Setlk(_) => return Err(Errno::AGAIN),
            Op::Getlk(call) => {
                let held = self.opens.lock().conflict(request.inode, call);
                Answer::Lock(held.unwrap_or(Lock { kind: LockKind::Unlock, ..call.lock }))
            }
            Op::Fsync { .. } | Op::Fsyncdir { .. } | Op::Syncfs | Op::Destroy => Answer::Done,
            Op::Statfs if super::syncfs::is_umount(&request.caller) => return Err(Errno::NOTSUP),
            Op::Statfs => self.space.statfs(self.kernel.root()).await?,
            // As between two filesystems: the kernel or the program then copies the bytes.
            Op::CopyFileRange { .. } => return Err(Errno::XDEV),
            Op::Link { .. } if !self.has(request.inode) => return Err(Errno::XDEV),
            Op::Rename { .. } => return Err(Errno::ROFS),
            _ => {
                let node = self.numbers.lock().node(request.inode)?;
                match node {
                    (Some(tree), inode) => self.in_tree(acting, tree, inode, request).await?,
                    (None, dir) => self.in_list(acting, dir, &request.op, &request.caller).await?,
                }
            }
        }))
    }

    /// Refuses what the live files allow no more. The kernel checks only the permissions of the snapshot.
    async fn admit_open(&self, acting: Option<&Client>, request: &Request, flags: u32) -> Result<(), Errno> {
        let caller = &request.caller;
        let node = self.numbers.lock().node(request.inode)?;
        let (Some(tree), inode) = node else { return Ok(()) };
        if acting.is_none() && (caller.uid == 0 || caller::searches_all(caller.pid)) {
            return Ok(());
        }
        if flags & flag::TO_RUN != 0 && is_tagged(request.inode) && self.has_privileges(tree, inode).await? {
            return Err(Errno::ACCESS);
        }
        let user = acting.cloned().unwrap_or_else(|| self.client.with_cred(caller::cred(caller)));
        let is_dir = matches!(request.op, Op::Opendir { .. });
        or_errno(user.view_of(tree.snapshot).require_still_readable(inode, is_dir).await)
    }

    /// True for a program that would run with more rights than its caller. It may have been replaced because
    /// of a flaw, or have lost those rights.
    async fn has_privileges(&self, tree: SnapshotTree, inode: InodeId) -> Result<bool, Errno> {
        let view = self.client.cached_view_of(tree.snapshot);
        Ok(or_errno(view.seen(inode).await)?.attr.mode & 0o6000 != 0
            || or_errno(view.xattr_names(inode).await)?.iter().any(|name| name == "security.capability"))
    }

    /// Answers for the `.snapshot` of `dir`.
    async fn in_list(
        &self,
        acting: Option<&Client>,
        dir: InodeId,
        op: &Op,
        caller: &Caller,
    ) -> Result<Answer, Errno> {
        match op {
            Op::Lookup { name } if name == "." => self.look_up((None, dir)).await,
            Op::Lookup { name } if name == ".." => self.entries.by_handle(dir).await,
            Op::Lookup { name } => {
                let stem = str::from_utf8(name).map_err(|_| Errno::NOENT)?.split('@').next();
                let [open, barred] = self.snapshots_in(acting, dir, stem, caller).await?.map(|named| {
                    named.into_iter().find(|(_, shown)| name == shown).map(|(tree, _)| (Some(tree), dir))
                });
                // After any other error the kernel drops the name for all users (`fuse_dentry_revalidate`).
                // Their `getcwd` would fail, and mounts below the name would end.
                if barred.is_some_and(|node| self.numbers.lock().is_given(node)) {
                    return Err(Errno::NOMEM);
                }
                self.look_up(open.ok_or(Errno::NOENT)?).await
            }
            Op::Getattr { .. } => self.stat((None, dir)).await,
            &Op::Readdir { offset, room, plus, .. } => {
                let mut page = DirPage::new(room, plus);
                let mut has_room =
                    dots(&mut page, offset, [self.shown((None, dir))?, self.kernel.number(dir)]);
                let [open, _] = self.snapshots_in(acting, dir, None, caller).await?;
                for (tree, name) in open {
                    let number = self.shown((Some(tree), dir))?;
                    let position = DOTS + 1 + u64::from(tree.snapshot);
                    has_room = has_room
                        && (position <= offset
                            || page.push(number, position, FileKind::Dir, name.as_bytes()));
                }
                Ok(Answer::Directory(page))
            }
            Op::GetXattr { .. } => Err(Errno::NODATA),
            Op::ListXattr { .. } => Ok(Answer::Xattr(bytes::Bytes::new())),
            _ => Err(Errno::ROFS),
        }
    }

    async fn in_tree(
        &self,
        acting: Option<&Client>,
        tree: SnapshotTree,
        inode: InodeId,
        request: &Request,
    ) -> Result<Answer, Errno> {
        let view = self.client_for(acting).cached_view_of(tree.snapshot);
        match &request.op {
            Op::Lookup { name } if name == "." => self.look_up((Some(tree), inode)).await,
            Op::Lookup { name } if name == ".." => self.look_up(self.above(acting, tree, inode).await?).await,
            Op::Lookup { name: of } => {
                let seen = or_errno(view.child(inode, &name(of)?).await)?.ok_or(Errno::NOENT)?;
                self.entry(Some(tree), &seen.attr).map(Answer::Entry)
            }
            Op::Getattr { .. } => self.stat((Some(tree), inode)).await,
            Op::Readlink => or_errno(view.read_link(inode).await).map(Answer::data),
            &Op::Read { handle, offset, len, lock_owner, .. } => {
                let thread = request.caller.pid;
                let arrived = crate::runtime::now();
                let new = || Arc::new(SnapshotReader::new(view, inode));
                let reader = self.readers.lock().entry(handle).or_insert_with(new).clone();
                let parts = or_errno(reader.read(offset, len).await)?;
                if lock_owner.is_some() {
                    self.pinned_reads
                        .secure(ReadRequest { thread, source: request.inode, offset, arrived }, &parts)
                        .await?;
                }
                Ok(Answer::Data(parts))
            }
            &Op::Lseek { offset, seek, .. } => {
                let size = or_errno(view.seen(inode).await)?.attr.size;
                let find = |from, what| view.seek(inode, from, what);
                or_errno(seek_in_units(size, offset, seek, find).await).map(Answer::Position)
            }
            Op::GetXattr { name, .. } => or_errno(view.xattr(inode, name.clone()).await).map(Answer::Xattr),
            Op::ListXattr { .. } => {
                let view = self
                    .client_for(acting)
                    .with_cred(caller::lister(&request.caller))
                    .cached_view_of(tree.snapshot);
                let names = or_errno(view.xattr_names(inode).await)?;
                Ok(Answer::Xattr(names.into_iter().flat_map(|name| name.into_iter().chain([0])).collect()))
            }
            &Op::Readdir { handle, offset, room, plus } => {
                let mut page = DirPage::new(room, plus);
                if offset < DOTS {
                    let above = match self.above(acting, tree, inode).await {
                        // A reader who may not search the directory cannot follow `..` anyway.
                        Err(e) if e == Errno::ACCESS => (Some(tree), inode),
                        above => above?,
                    };
                    if !dots(&mut page, offset, [self.shown((Some(tree), inode))?, self.shown(above)?]) {
                        return Ok(Answer::Directory(page));
                    }
                }
                // As many entries as fit if their names are short.
                let limit = 1 + room / if plus { 160 } else { 32 };
                let after = self.opens.lock().cookie(handle, offset).ok_or(Errno::INVAL)?;
                let (entries, end) = or_errno(view.entries(inode, Cookie(after.max(DOTS)), limit).await)?;
                for (index, entry) in entries.iter().enumerate() {
                    let behind = if end { NextName::End } else { NextName::Unknown };
                    let next = entries.get(index + 1).map_or(behind, |next| NextName::Cookie(next.cookie.0));
                    let position = self.opens.lock().position(handle, entry.cookie.0, next);
                    let name = entry.name.as_bytes();
                    let has_room = if plus && let Some(Found { attr, .. }) = entry.found.as_ref() {
                        page.fits(name) && page.push_plus(&self.entry(Some(tree), attr)?, position, name)
                    } else {
                        page.push(self.shown((Some(tree), entry.inode))?, position, entry.kind, name)
                    };
                    if !has_room {
                        break;
                    }
                }
                Ok(Answer::Directory(page))
            }
            _ => Err(Errno::ROFS),
        }
    }

    /// The snapshots that show `dir`, the oldest first, each with its name in `.snapshot`. If a snapshot of
    /// `dir` itself or an older one has the same name, the number is appended. The second list has those that
    /// are barred to the caller.
    async fn snapshots_in(
        &self,
        acting: Option<&Client>,
        dir: InodeId,
        name: Option<&str>,
        caller: &Caller,
    ) -> Result<[Vec<(SnapshotTree, String)>; 2], Errno> {
        let mut all = or_errno(self.client_for(acting).snapshots_showing(dir, name).await)?;
        all.sort_by_key(|snapshot| (snapshot.dir != dir, snapshot.number));
        let mut taken = BTreeSet::new();
        let mut named = Vec::new();
        for one in &all {
            let name = if taken.insert(&one.name) {
                one.name.clone()
            } else {
                format!("{}@{}", one.name, one.number)
            };
            named.push((SnapshotTree { snapshot: one.number, top: dir }, name));
        }
        let mut hidden = Vec::new();
        if acting.is_none() && caller.uid != 0 {
            let barred = or_errno(
                Box::pin(visibility::barred(&self.client, &self.kernel, caller, dir, name, &all)).await,
            )?;
            hidden.extend(named.extract_if(.., |(tree, _)| barred.contains(&tree.snapshot)));
        }
        named.sort_by_key(|(tree, _)| tree.snapshot);
        Ok([named, hidden])
    }

    async fn above(
        &self,
        acting: Option<&Client>,
        tree: SnapshotTree,
        dir: InodeId,
    ) -> Result<SnapshotNode, Errno> {
        if dir == tree.top {
            return Ok((self.shown_snapshot().and(Some(tree)), dir));
        }
        Ok((Some(tree), or_errno(self.client_for(acting).cached_view_of(tree.snapshot).parent(dir).await)?))
    }

    async fn fetch_attr(&self, (tree, inode): SnapshotNode) -> Result<Attr, Errno> {
        or_errno(match tree {
            Some(tree) => self.client.cached_view_of(tree.snapshot).seen(inode).await.map(|seen| seen.attr),
            None => self.client.getattr(inode).await,
        })
    }

    async fn stat(&self, node: SnapshotNode) -> Result<Answer, Errno> {
        Ok(Answer::Attr { attr: self.attr(node.0, &self.fetch_attr(node).await?)?, ttl: TTL })
    }

    async fn look_up(&self, node: SnapshotNode) -> Result<Answer, Errno> {
        self.entry(node.0, &self.fetch_attr(node).await?).map(Answer::Entry)
    }

    fn client_for<'a>(&'a self, acting: Option<&'a Client>) -> &'a Client {
        acting.unwrap_or(&self.client)
    }
}

/// Adds those of `.` and `..` that come after `offset`. False if the page is full.
fn dots(page: &mut DirPage, offset: u64, [own, above]: [u64; 2]) -> bool {
    (offset >= 1 || page.push(own, 1, FileKind::Dir, b"."))
        && (offset >= DOTS || page.push(above, DOTS, FileKind::Dir, b".."))
}

/// Finds data or a hole in units of [`HOLE_UNIT`], as in a live file. `find` is exact to the byte.
async fn seek_in_units<F: Future<Output = Result<u64, ClientError>>>(
    size: u64,
    offset: u64,
    seek: Seek,
    find: impl Fn(u64, SeekFor) -> F,
) -> Result<u64, ClientError> {
    let unit_of = |at: u64| at - at % HOLE_UNIT;
    if offset >= size {
        return Err(FsError::NoSuchRange.into());
    }
    if seek == Seek::Data {
        return Ok(unit_of(find(unit_of(offset), SeekFor::Data).await?).max(offset));
    }
    let mut unit = unit_of(offset);
    while unit < size {
        match find(unit, SeekFor::Data).await {
            Ok(data) if unit_of(data) == unit => {
                unit = find(data, SeekFor::Hole).await?.next_multiple_of(HOLE_UNIT)
            }
            Err(error) if error.fs() != Some(FsError::NoSuchRange) => return Err(error),
            _ => break,
        }
    }
    Ok(unit.clamp(offset, size))
}

fn or_errno<T>(result: Result<T, ClientError>) -> Result<T, Errno> {
    result.map_err(|e| errno(&e))
}
