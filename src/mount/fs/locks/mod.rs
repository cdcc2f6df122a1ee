//! Advisory locks that hold on all mounts: `flock(2)` and the record locks of `fcntl(2)`.
//!
//! The metadata servers decide conflicts. As on NFS, a lock is also a point of cache coherence. [`Locks`]
//! grants a lock in four steps:
//!
//! 1. It translates the kernel's number of the owner into an id for the cluster (`owners`).
//! 2. It asks the client, unless a lost lock is in the way (`fence`). Under a claim, that needs no server.
//! 3. It checks that no close and no late unlock has released the lock meanwhile (`closes`, `late_unlocks`).
//!    If one may have, it asks again.
//! 4. It refreshes the mappings of the file, and records the holder in the fence.
//!
//! The kernel identifies a lock owner by a number. For record locks, the number stands for a process's table
//! of files; for `flock` and OFD locks, it stands for the open file.
//! Holds: the locks of a process end with its first close of the file. The locks of an open file end with the
//! open file. Other clients may take them while the mount is silent (`fence`). Bytes written under a lock,
//! also through a mapping, are published before the lock is given back. After a lock is granted, mappings of
//! the file show everything that other mounts have published (`mapped`).

mod fenced_calls;
mod late_unlocks;
mod matching;
pub(super) mod owners;
mod reporting;
mod tracer;

use std::sync::Arc;
use std::time::Duration;

pub(super) use self::fenced_calls::FencedCalls;
use self::late_unlocks::LateUnlocker;
use self::owners::{HandedOwners, Owners};
pub(super) use self::reporting::FenceReports;
pub(super) use self::tracer::Tracer;
use super::caller::SystemCall;
use super::convert::errno;
use super::fence::evidence::{Evidence, LockOrigin};
use super::fence::{Fence, HandedFence};
use super::kernel::{LostPages, Mappings};
use super::open_files::closes::CloseGuard;
use super::open_files::{Handles, OpenFile};
use super::{Common, caller};
use crate::client::fencing::{FileLocks, Judge};
use crate::client::{Client, ClientError};
use crate::fuse::{Answer, Errno, Interrupt, Lock as KernelLock, LockCall, LockKind as KernelKind};
use crate::runtime::{self, Handle};
use crate::types::{FsError, Lock, LockKind, LockOwner, LockRange, Unlock};

/// How long the mount tries to cancel a lock request at the cluster after a signal has ended the wait. The
/// time is short because programs expect EINTR soon.
const CANCEL_GRACE: Duration = Duration::from_secs(1);

/// Pause between two tries of an owner that waits for a lock without a place in the queue.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The owner of the `flock` that is taken through an open file.
fn flock_owner(handle: u64) -> LockOwner {
    LockOwner { kind: LockKind::Flock, id: handle }
}

fn range(call: &LockCall) -> LockRange {
    if call.flock {
        return LockRange::WHOLE;
    }
    let last = if call.lock.end >= KernelLock::END { u64::MAX } else { call.lock.end };
    LockRange { first: call.lock.start, last }
}

/// True if the caller prepares a write that relies on lost locks. Refusing only the write is too late: SQLite
/// would have put old pages into its journal, whose replay undoes the commits of others.
fn adds_to_lost_locks(open: &OpenFile, call: &LockCall) -> bool {
    call.lock.kind == KernelKind::Exclusive && !open.keeps_locks() && !open.is_locked_within(range(call))
}

fn wanted(open: &OpenFile, owner: LockOwner, call: &LockCall, wait: bool) -> Lock {
    Lock {
        inode: open.file.inode(),
        owner,
        pid: call.lock.pid,
        range: range(call),
        write: call.lock.kind == KernelKind::Exclusive,
        wait,
    }
}

/// A granted lock whose caller has no answer yet. If the request is given up now, the lock is given back.
struct Granted<'a> {
    locks: &'a Arc<Locks>,
    open: &'a Arc<OpenFile>,
    /// The lock to give back on drop. `None` once the caller gets an answer, or if the owner already had a
    /// lock on the file.
    unlock: Option<Unlock>,
}

impl Drop for Granted<'_> {
    fn drop(&mut self) {
        if let Some(unlock) = self.unlock.take() {
            self.locks.give_back(self.open, unlock);
        }
    }
}

/// The locks of a mount. Only this type adds locks to the [`Fence`] and removes them.
#[derive(Debug)]
pub(super) struct Locks {
    client: Client,
    home: Handle,
    files: Arc<Handles<OpenFile>>,
    fence: Arc<Fence>,
    tracer: Arc<Tracer>,
    owners: Arc<Owners>,
    mappings: Arc<Mappings>,
    lost_pages: Arc<LostPages>,
    unlocker: Arc<LateUnlocker>,
}

impl Locks {
    pub(super) fn new(
        common: &Common,
        fence: &Arc<Fence>,
        tracer: &Arc<Tracer>,
        mappings: &Arc<Mappings>,
        lost_pages: &Arc<LostPages>,
    ) -> Self {
        let owners = Arc::default();
        let unlocker = Arc::new(LateUnlocker::new(common, &owners, mappings));
        Self {
            client: common.client.clone(),
            home: common.home.clone(),
            files: common.files.clone(),
            fence: fence.clone(),
            tracer: tracer.clone(),
            owners,
            mappings: mappings.clone(),
            lost_pages: lost_pages.clone(),
            unlocker,
        }
    }

    /// Lets an owner give up or weaken the locks that `unlock` names. Publishes the writes to the file, with
    /// those that the owner made through mappings. If they lack room, retains the locks instead.
    async fn publish(&self, open: &Arc<OpenFile>, unlock: Unlock) -> Result<(), Errno> {
        let owner = unlock.owner;
        if open.kernel.may_be_written_by(owner) {
            // In this order: a grant enters the fence before it is counted.
            let count = open.kernel.write_lock_count();
            let may_write_on = self.fence.has_exclusive(open.file.inode(), owner);
            self.mappings.fetch_mapped_writes(open).await?;
            if !may_write_on {
                // Its shared locks drop no more pages. SQLite keeps one on the index of a WAL for good.
                open.kernel.writes_fetched(owner, count);
            }
        }
        // Each attempt may wait for room, so the late unlock makes the further ones.
        if self.unlocker.retain_if_full(open, unlock).await {
            return Ok(());
        }
        match open.file.flush_promptly().await {
            // An expired session is no error here. The session's locks are lost, and writes that were made
            // under a lost lock must not be stored.
            Ok(()) | Err(ClientError::SessionExpired { .. }) => Ok(()),
            Err(_) if self.unlocker.retain_if_full(open, unlock).await => Ok(()),
            Err(error) => Err(errno(&error)),
        }
    }

    /// The lock owner that a call names, if it has requested a lock on the file before.
    fn owner_of(&self, open: &OpenFile, call: &LockCall) -> Option<LockOwner> {
        let of_process = || self.owners.on(call.owner, open.file.inode());
        if call.flock { Some(flock_owner(call.handle)) } else { of_process() }
    }

    /// The lock owner that a call names, if it may hold a lock on the file.
    fn owner_with_locks(&self, open: &OpenFile, call: &LockCall) -> Option<LockOwner> {
        let holds = |owner: &LockOwner| self.client.has_locked(open.file.inode(), *owner);
        self.owner_of(open, call).filter(holds)
    }

    /// Last step of granting `lock`: makes mappings of the file show what other holders have written, and
    /// those of all files forget lost changes.
    /// `had_before` tells whether the owner had locked something on the file already.
    ///
    /// # Errors
    /// When the mappings could not be refreshed. The lock is then given back, unless `had_before` is true.
    async fn refresh_for_holder(
        self: &Arc<Self>,
        open: &Arc<OpenFile>,
        (call, thread): (&LockCall, u32),
        lock: Lock,
        had_before: bool,
    ) -> Result<(), Errno> {
        let Lock { inode, owner, range, .. } = lock;
        let unlock = (!had_before).then_some(Unlock { inode, owner, range });
        let mut granted = Granted { locks: self, open, unlock };
        if !call.flock {
            self.owners.learn_kind(call.owner, thread).await;
        }
        if self.fence.of_file(inode).has_lost() {
            self.lost_pages.tie_pages_to_locks();
            self.tracer.give_verdicts().await;
        }
        self.tracer.judge_awaited_pages().await;
        self.lost_pages.drop_lost_pages().await?;
        self.mappings.refresh_pages(&open.file, &open.kernel).await?;
        granted.unlock = None;
        Ok(())
    }

    /// Gives back a lock that was granted but is not reported to its caller. The work runs in a task that
    /// outlives the request.
    fn give_back(self: &Arc<Self>, open: &Arc<OpenFile>, unlock: Unlock) {
        let locks = self.clone();
        let close_guard = open.closes.begin();
        let open = open.clone();
        let _home = self.home.enter();
        runtime::spawn("mount-unlock", async move {
            locks.end_locks(&open, vec![unlock]).await;
            drop(close_guard);
        })
        .detach();
    }

    /// Returns the lock owner for a call that is about to take a lock. An OFD lock arrives as a record lock
    /// whose owner is the open file. Unlike a process, such an owner never calls `close`.
    fn locking(&self, open: &OpenFile, call: &LockCall) -> LockOwner {
        if call.flock {
            return flock_owner(call.handle);
        }
        let owner = self.owners.locking(call.owner, open.file.inode(), call.handle, range(call));
        // Insert the number only after `owners.locking`. If a close comes between the two steps, the number
        // still ends up in `lockers`, where the last close finds it.
        open.lockers.lock().insert(call.owner);
        owner
    }

    /// Waits until other owners have given up the lost locks that are in the way of `lock`.
    async fn until_admitted(&self, lock: Lock, interrupt: &Interrupt) -> Result<(), Errno> {
        loop {
            match self.fence.admit(lock) {
                Err(Errno::AGAIN) => {}
                other => return other,
            }
            if runtime::timeout(RETRY_PAUSE, interrupt.interrupted()).await.is_ok() {
                return Err(Errno::INTR);
            }
        }
    }

    /// Notes a lock for the fence, unless its owner has closed the file meanwhile.
    fn note_granted(&self, open: &OpenFile, call: &LockCall, lock: Lock, locks: FileLocks) {
        let handle = (call.flock || !self.owners.is_process(call.owner)).then_some(call.handle);
        let earlier = Vec::from_iter(handle.map(|_| open.opener));
        self.fence.hold(lock, locks, &LockOrigin { pid: lock.pid, uid: open.cred.uid, handle, earlier });
        if lock.write {
            open.kernel.locked_by(lock.owner, |other| self.client.has_locked(lock.inode, other));
        }
        if self.owner_of(open, call) != Some(lock.owner) {
            self.fence.release(Unlock { inode: lock.inode, owner: lock.owner, range: lock.range });
        }
    }

    pub(super) async fn getlk(&self, call: LockCall) -> Result<Answer, Errno> {
        let open = self.files.get(call.handle).ok_or(Errno::BADF)?;
        let owner = if call.flock { flock_owner(call.handle) } else { self.owners.asking(call.owner) };
        let wanted = wanted(&open, owner, &call, false);
        let since = open.closes.count();
        let found = match self.client.test_lock(wanted).await {
            // The holder may have closed the file already.
            Ok(Some(_)) if open.closes.any_since(since).await => self.client.test_lock(wanted).await,
            other => other,
        };
        let found = found.map_err(|e| errno(&e))?;
        let none = KernelLock { kind: KernelKind::Unlock, ..call.lock };
        let session = self.client.session_id();
        Ok(Answer::Lock(found.map_or(none, |held| KernelLock {
            start: held.range.first,
            end: held.range.last.min(KernelLock::END),
            kind: if held.write { KernelKind::Exclusive } else { KernelKind::Shared },
            // Hide the process id of a holder on another mount. On this machine, that id belongs to another
            // process, which a tool might kill.
            pid: if Some(held.session) == session { held.pid } else { 0 },
        })))
    }

    pub(super) async fn setlk(self: &Arc<Self>, call: LockCall, thread: u32) -> Result<Answer, Errno> {
        let open = self.files.get(call.handle).ok_or(Errno::BADF)?;
        if call.lock.kind == KernelKind::Unlock {
            return self.unlock(open, &call).await;
        }
        let answer = self.try_lock(open.clone(), call, thread).await;
        if !matches!(answer, Err(Errno::AGAIN)) || !self.upgrades_flock(&open, &call) {
            return answer;
        }
        // On Linux, a refused upgrade of a `flock` costs the shared lock, so the last of several upgraders
        // succeeds. Here all may have been refused at the same time, so each tries once more.
        if self.fence.may_be_fenced(&self.client, open.file.inode()) {
            self.lost_pages.tie_pages_to_locks();
        }
        Box::pin(self.unlock(open.clone(), &call)).await?;
        self.try_lock(open, call, thread).await
    }

    /// True if a call asks for an exclusive `flock` in place of a shared one.
    fn upgrades_flock(&self, open: &OpenFile, call: &LockCall) -> bool {
        call.flock
            && call.lock.kind == KernelKind::Exclusive
            && self.fence.has_only_shared(open.file.inode(), flock_owner(call.handle))
    }

    /// Takes a lock unless another one is in its way.
    async fn try_lock(
        self: &Arc<Self>,
        open: Arc<OpenFile>,
        call: LockCall,
        thread: u32,
    ) -> Result<Answer, Errno> {
        self.publish_for_readers(&open, &call).await?;
        if adds_to_lost_locks(&open, &call) {
            return Err(Errno::IO);
        }
        let had_before = self.owner_with_locks(&open, &call).is_some();
        let client = &self.client;
        loop {
            let wanted = wanted(&open, self.locking(&open, &call), &call, false);
            self.fence.admit(wanted)?;
            let late_count = open.late_unlocks.late_count().await;
            let since = open.closes.count();
            let mut leavers = open.late_unlocks.of_leavers(wanted.owner).await;
            let mut locked = client.lock(wanted).await;
            // The holder of a busy lock may have closed the file already. A database would conclude that it
            // still runs, and skip its recovery.
            if locked.as_ref().is_err_and(|error| error.fs() == Some(FsError::WouldBlock)) {
                let has_closed = open.closes.any_since(since).await;
                leavers.extend(open.late_unlocks.of_leavers(wanted.owner).await);
                let has_left = open.late_unlocks.outwait(&leavers).await;
                if has_closed || has_left {
                    locked = client.lock(wanted).await;
                }
            }
            locked.map_err(|e| errno(&e))?;
            if let Some(locks) = self.confirm_lock(&open, &call, wanted, late_count).await? {
                self.refresh_for_holder(&open, (&call, thread), wanted, had_before).await?;
                self.note_granted(&open, &call, wanted, locks);
                return Ok(Answer::Done);
            }
            open.closes.until(open.closes.last()).await;
        }
    }

    /// Before a change from an exclusive to a shared lock, publishes what was written under the exclusive
    /// lock, because the change lets others read.
    async fn publish_for_readers(&self, open: &Arc<OpenFile>, call: &LockCall) -> Result<(), Errno> {
        let is_clean = || open.file.overlay().is_empty() && !open.kernel.may_be_dirty();
        if call.lock.kind != KernelKind::Shared || is_clean() {
            return Ok(());
        }
        match self.owner_with_locks(open, call) {
            Some(owner) => {
                self.publish(open, Unlock { inode: open.file.inode(), owner, range: range(call) }).await
            }
            None => Ok(()),
        }
    }

    /// Checks whether the caller keeps a lock that was just granted. `late_count` is the number of late
    /// unlocks that were done before the request.
    ///
    /// Returns the client's locks on the file, or `None` if this lock may be gone:
    /// - a late unlock was done meanwhile;
    /// - the session expired;
    /// - it was given back, because another owner's lost lock is in its way;
    /// - the owner closed another descriptor of the file, and any close ends the owner's locks.
    ///
    /// The handler then waits for all closes that have begun, and requests the lock again. If the lock was
    /// not lost after all, that request is granted at once.
    ///
    /// # Errors
    /// EBADF if the owner has closed the file through this descriptor; EIO if the lock adds to lost ones.
    async fn confirm_lock(
        self: &Arc<Self>,
        open: &Arc<OpenFile>,
        call: &LockCall,
        granted: Lock,
        late_count: u64,
    ) -> Result<Option<FileLocks>, Errno> {
        let Lock { inode, owner, range, .. } = granted;
        let pending = open.late_unlocks.cancel(owner, range).await;
        let is_sure = pending.late_count == late_count;
        let is_same_owner = call.flock || self.owners.on(call.owner, inode) == Some(owner);
        // Late unlocks may run again from here on; the guard has blocked them so far.
        drop(pending);
        if is_same_owner {
            open.file.renew().await;
            let admitted =
                if adds_to_lost_locks(open, call) { Err(Errno::IO) } else { self.fence.admit(granted) };
            if let Err(error) = admitted {
                self.client.unlock(Unlock { inode, owner, range }).await.map_err(|e| errno(&e))?;
                return if error == Errno::AGAIN { Ok(None) } else { Err(error) };
            }
            open.note_locked(range);
            return Ok(if is_sure { self.client.file_locks(inode, owner) } else { None });
        }
        let is_open = open.lockers.lock().contains(&call.owner);
        // The owner has closed the file meanwhile. If the owner has locks on other files, it still has the
        // same id. In that case do not give the lock back: the unlock would also release the locks that other
        // threads of the process take on this file from now on.
        if is_open && self.locking(open, call) == owner {
            return Ok(None);
        }
        self.give_back(open, Unlock { inode, owner, range });
        if is_open { Ok(None) } else { Err(Errno::BADF) }
    }

    /// True if all owners that have locked through this open file are now without a lock on the file.
    fn is_unlocked(&self, open: &OpenFile, handle: u64) -> bool {
        let inode = open.file.inode();
        let numbers = open.lockers.lock().clone();
        let mut owners = numbers.into_iter().filter_map(|number| self.owners.on(number, inode));
        let has_locked = |owner| self.client.has_locked(inode, owner);
        !has_locked(flock_owner(handle)) && !owners.any(has_locked)
    }

    async fn unlock(&self, open: Arc<OpenFile>, call: &LockCall) -> Result<Answer, Errno> {
        let inode = open.file.inode();
        let range = range(call);
        // If the owner has locked nothing on this file, there is nothing to unlock.
        let Some(owner) = self.owner_of(&open, call) else { return Ok(Answer::Done) };
        let unlock = Unlock { inode, owner, range };
        self.fence.release(unlock);
        let is_owed = !open.file.overlay().is_empty() || open.kernel.may_be_written_by(owner);
        if is_owed {
            // Register a late unlock first. It gives the lock back even if this request is given up.
            self.unlocker.unlock_later(open.clone(), unlock, None).await;
        }
        // The next lock holder must see what was written under the lock.
        if let Err(error) = self.publish(&open, unlock).await {
            if !is_owed {
                self.unlocker.unlock_later(open, unlock, None).await;
            }
            return Err(error);
        }
        self.client.unlock(unlock).await.map_err(|e| errno(&e))?;
        drop(open.late_unlocks.cancel(owner, range).await);
        if self.is_unlocked(&open, call.handle) {
            // If locks were lost with a session, only an unlock of all of them clears the loss. After a
            // partial unlock, the program may still believe that it holds other parts.
            open.file.renew().await;
            if open.is_locked_within(range) || open.keeps_locks() {
                open.note_unlocked();
            }
        }
        Ok(Answer::Done)
    }

    /// Waits for a lock without a deadline; a signal ends the wait.
    pub(super) async fn setlk_wait(
        self: &Arc<Self>,
        call: LockCall,
        pid: u32,
        interrupt: Interrupt,
    ) -> Result<Answer, Errno> {
        let open = self.files.get(call.handle).ok_or(Errno::BADF)?;
        let answer = self.await_lock(open.clone(), call, pid, interrupt).await;
        let inode = open.file.inode();
        let owner = flock_owner(call.handle);
        // An upgrade has given its shared lock up when it began to wait. No fence may stand for that lock.
        if answer.is_err()
            && self.upgrades_flock(&open, &call)
            && !self.client.has_locked(inode, owner)
            && !self.fence.may_be_fenced(&self.client, inode)
        {
            self.fence.release(Unlock { inode, owner, range: LockRange::WHOLE });
            if self.is_unlocked(&open, call.handle) {
                open.note_unlocked();
            }
        }
        answer
    }

    async fn await_lock(
        self: &Arc<Self>,
        open: Arc<OpenFile>,
        call: LockCall,
        pid: u32,
        interrupt: Interrupt,
    ) -> Result<Answer, Errno> {
        tokio::select! {
            biased;
            published = self.publish_for_readers(&open, &call) => published?,
            () = interrupt.interrupted() => return Err(Errno::INTR),
            () = caller::dying_unheard(pid) => return Err(Errno::INTR),
        }
        if adds_to_lost_locks(&open, &call) {
            return Err(Errno::IO);
        }
        let had_before = self.owner_with_locks(&open, &call).is_some();
        // The next lock request waits until all closes up to this number have ended.
        let mut last_close = 0;
        loop {
            let wanted = wanted(&open, self.locking(&open, &call), &call, true);
            let late_count = open.late_unlocks.late_count().await;
            let locking = async {
                open.closes.until(last_close).await;
                self.until_admitted(wanted, &interrupt).await?;
                self.wait_for(wanted, pid, &interrupt).await.map_err(|e| errno(&e))
            };
            // After a signal, `lock_unless` cancels the request at the cluster. That cannot finish while the
            // servers are away, so `given_up` limits the wait. The client then cancels the request once the
            // servers are back.
            let given_up = async {
                tokio::select! {
                    () = interrupt.interrupted() => {
                        if !caller::is_dying(pid) {
                            runtime::sleep(CANCEL_GRACE).await;
                        }
                    }
                    () = caller::dying_unheard(pid) => {}
                }
            };
            tokio::select! {
                biased;
                locked = locking => locked?,
                () = given_up => return Err(Errno::INTR),
            }
            if let Some(locks) = self.confirm_lock(&open, &call, wanted, late_count).await? {
                // The lock is granted. From now on, only a signal that kills the caller ends the call.
                let killed = async {
                    interrupt.interrupted().await;
                    caller::dying(pid, || interrupt.is_unmounted()).await;
                };
                tokio::select! {
                    biased;
                    shown = self.refresh_for_holder(&open, (&call, pid), wanted, had_before) => shown?,
                    () = killed => return Err(Errno::INTR),
                    () = caller::dying_unheard(pid) => return Err(Errno::INTR),
                }
                self.note_granted(&open, &call, wanted, locks);
                return Ok(Answer::Done);
            }
            last_close = open.closes.last();
        }
    }

    /// Asks the cluster for a lock, and waits for it. Any thread may release the locks of an open file, so a
    /// cycle of such owners is no deadlock. The kernel does not say which kind of owner asks, so the cluster
    /// takes it for a process; the caller's system call tells better.
    async fn wait_for(&self, wanted: Lock, thread: u32, interrupt: &Interrupt) -> Result<(), ClientError> {
        let mut is_open_file = false;
        loop {
            let error = match self.client.lock_unless(wanted, interrupt.interrupted()).await {
                Err(error) if error.fs() == Some(FsError::Deadlock) => error,
                other => return other,
            };
            let waits = |call: SystemCall| i32::try_from(call.args[1]) == Ok(libc::F_OFD_SETLKW);
            is_open_file = is_open_file || SystemCall::of(thread).await.is_some_and(waits);
            if !is_open_file {
                return Err(error);
            }
            if runtime::timeout(RETRY_PAUSE, interrupt.interrupted()).await.is_ok() {
                return Err(std::io::Error::from(Errno::INTR).into());
            }
        }
    }

    /// Gives locks back once the bytes written under them are stored. Used for the locks of an open file that
    /// is gone, and for a granted lock that is not reported to its caller (`give_back`).
    pub(super) async fn end_locks(&self, open: &Arc<OpenFile>, unlocks: Vec<Unlock>) {
        let inode = open.file.inode();
        let flushed = open.file.flush().await;
        for unlock in unlocks {
            if let Err(error) = self.unlock_now_or_later(open, unlock, None, &flushed).await
                && !error.is_outage()
            {
                logs::warn!(inode = inode.0, %error, "cannot release a lock: it is held until the session ends");
            }
        }
    }

    /// Releases the locks of a closed file. If its bytes or an outage are in the way, that happens late.
    async fn unlock_now_or_later(
        &self,
        open: &Arc<OpenFile>,
        unlock: Unlock,
        closed_by: Option<u64>,
        flushed: &Result<(), ClientError>,
    ) -> Result<(), ClientError> {
        let may_unlock = self.may_unlock(open, unlock, flushed).await;
        let unlocked = if may_unlock { self.client.unlock(unlock).await } else { Ok(()) };
        if !may_unlock || unlocked.as_ref().is_err_and(ClientError::is_outage) {
            self.unlocker.unlock_later(open.clone(), unlock, closed_by).await;
        }
        unlocked
    }

    /// True if the next holder of a lock misses no write after a flush with this result.
    async fn may_unlock(
        &self,
        open: &Arc<OpenFile>,
        unlock: Unlock,
        flushed: &Result<(), ClientError>,
    ) -> bool {
        match flushed {
            // With an expired session, the lock is lost anyway.
            Ok(()) | Err(ClientError::SessionExpired { .. }) => true,
            // Pages of a mapping were refused, and nothing is left to store.
            Err(ClientError::Io(_)) if open.file.overlay().is_empty() => true,
            Err(_) => self.unlocker.retain_if_full(open, unlock).await,
        }
    }

    /// Notes a `close(2)` by the owner with the kernel's number `lock_owner`. If the owner has locks on the
    /// file, returns it with a guard, which the caller keeps until [`Self::unlock_after_flush`] has returned.
    pub(super) fn descriptor_closed(
        &self,
        open: &OpenFile,
        lock_owner: u64,
    ) -> Option<(LockOwner, CloseGuard)> {
        let inode = open.file.inode();
        open.lockers.lock().remove(&lock_owner);
        // Register the close before the owner is forgotten. If the cluster grants the owner another lock
        // after that, the lock request then waits for this close.
        let close_guard = open.closes.begin();
        // Forget the owner at once, because the kernel may reuse its number. Do so whichever descriptor is
        // closed: the process may have taken its locks through another one.
        let owner = self.owners.leave(lock_owner, inode);
        if let Some(owner) = owner {
            self.fence.release(Unlock { inode, owner, range: LockRange::WHOLE });
        }
        let owner = owner.filter(|owner| self.client.has_locked(inode, *owner));
        owner.map(|owner| (owner, close_guard))
    }

    /// Notes that a `close(2)` returns. If it may be the last one of an open file with locks, requests for
    /// these locks wait for the kernel's report of that.
    pub(super) fn close_answered(&self, handle: u64) {
        if let Some(open) = self.files.get(handle)
            && !self.is_unlocked(&open, handle)
        {
            open.closes.expect_release(handle);
        }
    }

    /// Releases the record locks of an owner that has closed the file: now, or once its bytes are stored.
    pub(super) async fn unlock_after_flush(
        &self,
        open: &Arc<OpenFile>,
        number: u64,
        owner: LockOwner,
        flushed: &Result<(), ClientError>,
    ) -> Result<(), Errno> {
        let unlock = Unlock { inode: open.file.inode(), owner, range: LockRange::WHOLE };
        self.unlock_now_or_later(open, unlock, Some(number), flushed).await.map_err(|e| errno(&e))
    }

    /// Notes that an open file is gone. Returns its locks, which the caller passes to [`Self::end_locks`].
    pub(super) fn file_released(&self, open: &OpenFile, handle: u64, has_flock: bool) -> Vec<Unlock> {
        let inode = open.file.inode();
        // Forget the lock owners first, because the kernel may reuse their numbers from now on.
        let numbers = std::mem::take(&mut *open.lockers.lock());
        let mut unlocks: Vec<Unlock> =
            numbers.into_iter().flat_map(|number| self.owners.closed(number, inode, handle)).collect();
        let flock = Unlock { inode, owner: flock_owner(handle), range: LockRange::WHOLE };
        unlocks.iter().chain([&flock]).for_each(|unlock| self.fence.release(*unlock));
        unlocks.extend(has_flock.then_some(flock));
        unlocks.retain(|unlock| self.client.has_locked(inode, unlock.owner));
        unlocks
    }

    /// The state for the next program.
    pub(super) fn handed(&self) -> (HandedOwners, HandedFence, Evidence) {
        let fence = self.fence.handed();
        (self.owners.handed(), fence, self.fence.evidence().lock().clone())
    }

    /// Takes the state of the last program. The client must have its session.
    pub(super) fn inherit(&self, owners: HandedOwners, fence: HandedFence, evidence: Evidence) {
        self.owners.inherit(owners);
        self.fence.inherit(&self.client, fence, evidence);
    }

    #[cfg(test)]
    pub(super) fn owners(&self) -> &Owners {
        &self.owners
    }
}
