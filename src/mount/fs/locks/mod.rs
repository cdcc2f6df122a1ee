//! Advisory locks that hold on all mounts: `flock(2)` and the record locks of `fcntl(2)`.
//!
//! The kernel identifies a lock owner by a number. For record locks, the number stands for a process's table
//! of files; for `flock` and OFD locks, it stands for the open file.
//! Holds: the locks of a process end with its first close of the file. The locks of an open file end with the
//! open file. Other clients may take them while the mount is silent (`fence`). Bytes written under a lock,
//! also through a mapping, are published before the lock is given back. After a lock is granted, mappings of
//! the file show everything that other mounts have published (`mapped`).

pub(super) mod fence;
mod fenced_calls;
pub(super) mod held;
pub(super) mod late_unlocks;
mod lineage;
pub(super) mod owners;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::caller::SystemCall;
use super::convert::errno;
use super::open_files::OpenFile;
use super::{MountFs, caller};
use crate::client::ClientError;
use crate::client::fencing::FileLocks;
use crate::fuse::{Answer, Errno, Interrupt, Lock as KernelLock, LockCall, LockKind as KernelKind};
use crate::runtime::{self, Instant};
use crate::types::{FsError, Lock, LockKind, LockOwner, LockRange, Unlock};

/// How long the mount tries to cancel a lock request at the cluster after a signal has ended the wait. The
/// time is short because programs expect EINTR soon.
const CANCEL_GRACE: Duration = Duration::from_secs(1);

/// Longest wait for closes that are giving locks back.
const ENDING_MAX: Duration = Duration::from_secs(1);

/// If a close was the last one of its open file, the kernel reports that within this time.
const RELEASE_DELAY: Duration = Duration::from_millis(20);

/// Pause between two tries of an owner that waits for a lock without a place in the queue.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Tracks the closes of one file that are still giving locks back. The kernel tells the mount of the last
/// close only after `close(2)` has returned. So a program may already request a lock while the mount is still
/// giving that lock back for the close.
#[derive(Debug, Default)]
pub(super) struct Endings {
    running: Mutex<Running>,
    ended: Notify,
}

/// The closes that have begun and not ended, by number.
#[derive(Debug, Default)]
struct Running {
    begun: u64,
    numbers: BTreeSet<u64>,
    /// The last close of a descriptor, after which the end of its open file may be reported.
    closed: Option<Instant>,
}

/// A guard for a close that is giving locks back. The close counts as running until the guard is dropped.
pub(super) struct Ending {
    endings: Arc<Endings>,
    number: u64,
}

impl Drop for Ending {
    fn drop(&mut self) {
        self.endings.running.lock().numbers.remove(&self.number);
        self.endings.ended.notify_waiters();
    }
}

impl Endings {
    /// Begins a close. This function never waits, so that the close cannot be cancelled here. The close makes
    /// the mount forget the lock owners, so no other request would give their locks back.
    pub(super) fn begin(self: &Arc<Self>) -> Ending {
        let mut running = self.running.lock();
        running.begun += 1;
        let number = running.begun;
        running.numbers.insert(number);
        Ending { endings: self.clone(), number }
    }

    /// Notes the close of a descriptor whose open file may have locks.
    pub(super) fn expect(&self) {
        self.running.lock().closed = Some(runtime::now());
    }

    /// True if no close is giving locks back.
    pub(super) fn are_over(&self) -> bool {
        self.running.lock().numbers.is_empty()
    }

    /// Number of closes that have ended.
    fn count(&self) -> u64 {
        let running = self.running.lock();
        running.begun - running.numbers.len() as u64
    }

    /// The number that identifies the close that began last.
    fn last(&self) -> u64 {
        self.running.lock().begun
    }

    /// Waits until all closes up to number `last` have ended.
    async fn until(&self, last: u64) {
        loop {
            // Register for the notification before the check, so that a close cannot end unnoticed in
            // between.
            let ended = self.ended.notified();
            if self.running.lock().numbers.first().is_none_or(|oldest| *oldest > last) {
                return;
            }
            ended.await;
        }
    }

    /// Waits for all closes that have begun. True if any has ended since `count` was read.
    async fn any_since(&self, count: u64) -> bool {
        let (ended, closed) = (self.ended.notified(), self.running.lock().closed);
        if let Some(closed) = closed.filter(|_| self.count() == count) {
            let _ = runtime::timeout_at(closed + RELEASE_DELAY, ended).await;
        }
        // A close that takes longer than `ENDING_MAX` is waiting for the data servers. The locks of such a
        // close stay until its bytes are stored, so there is no point in waiting longer.
        let _ = runtime::timeout(ENDING_MAX, self.until(self.last())).await;
        self.count() != count
    }
}

/// The owner of the `flock` that is taken through an open file.
pub(super) fn flock_owner(handle: u64) -> LockOwner {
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
    fs: &'a MountFs,
    open: &'a Arc<OpenFile>,
    /// The lock to give back on drop. `None` once the caller gets an answer, or if the owner already had a
    /// lock on the file.
    unlock: Option<Unlock>,
}

impl Drop for Granted<'_> {
    fn drop(&mut self) {
        if let Some(unlock) = self.unlock.take() {
            self.fs.give_back(self.open, unlock);
        }
    }
}

impl MountFs {
    /// Publishes the writes to the file, including those that `owner` made through mappings under its lock.
    async fn publish(&self, open: &OpenFile, owner: LockOwner) -> Result<(), Errno> {
        if open.kernel.may_be_written_by(owner) {
            self.fetch_mapped_writes(open).await?;
        }
        match open.file.flush().await {
            // An expired session is no error here. The session's locks are lost, and writes that were made
            // under a lost lock must not be stored.
            Ok(()) | Err(ClientError::SessionExpired { .. }) => Ok(()),
            Err(error) => Err(errno(&error)),
        }
    }

    /// The lock owner that a call names, if it has requested a lock on the file before.
    fn owner_of(&self, open: &OpenFile, call: &LockCall) -> Option<LockOwner> {
        let of_process = || self.shared.owners.on(call.owner, open.file.inode());
        if call.flock { Some(flock_owner(call.handle)) } else { of_process() }
    }

    /// The lock owner that a call names, if it may hold a lock on the file.
    fn holder(&self, open: &OpenFile, call: &LockCall) -> Option<LockOwner> {
        let holds = |owner: &LockOwner| self.shared.client.has_locked(open.file.inode(), *owner);
        self.owner_of(open, call).filter(holds)
    }

    /// Last step of granting `lock`: makes mappings of the file show what other holders have written, and
    /// those of all files forget lost changes.
    /// `had_before` tells whether the owner had locked something on the file already.
    ///
    /// # Errors
    /// When the mappings could not be refreshed. The lock is then given back, unless `had_before` is true.
    async fn show(&self, open: &Arc<OpenFile>, lock: Lock, had_before: bool) -> Result<(), Errno> {
        let Lock { inode, owner, range, write, .. } = lock;
        if write {
            open.kernel.locked_by(owner, |other| self.shared.client.has_locked(inode, other));
        }
        let unlock = (!had_before).then_some(Unlock { inode, owner, range });
        let mut granted = Granted { fs: self, open, unlock };
        if self.shared.fence.of_file(inode).has_lost() {
            self.tie_pages_to_locks();
        }
        self.drop_lost_pages().await?;
        self.refresh_pages(&open.file, &open.kernel).await?;
        granted.unlock = None;
        Ok(())
    }

    /// Gives back a lock that was granted but is not reported to its caller. The work runs in a task that
    /// outlives the request.
    fn give_back(&self, open: &Arc<OpenFile>, unlock: Unlock) {
        let (fs, open, ending) = (self.clone(), open.clone(), open.endings.begin());
        let _home = self.shared.home.enter();
        runtime::spawn("mount-unlock", async move {
            fs.end_locks(&open, vec![unlock]).await;
            drop(ending);
        })
        .detach();
    }

    /// Returns the lock owner for a call that is about to take a lock. An OFD lock arrives as a record lock
    /// whose owner is the open file. Unlike a process, such an owner never calls `close`.
    fn locking(&self, open: &OpenFile, call: &LockCall) -> LockOwner {
        if call.flock {
            return flock_owner(call.handle);
        }
        let owner = self.shared.owners.locking(call.owner, open.file.inode(), call.handle, range(call));
        // Insert the number only after `owners.locking`. If a close comes between the two steps, the number
        // still ends up in `lockers`, where the last close finds it.
        open.lockers.lock().insert(call.owner);
        owner
    }

    /// Waits until other owners have given up the lost locks that are in the way of `lock`.
    async fn until_admitted(&self, lock: Lock, interrupt: &Interrupt) -> Result<(), Errno> {
        loop {
            match self.shared.fence.admit(lock) {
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
        self.note_held(open, lock, locks);
        if self.owner_of(open, call) != Some(lock.owner) {
            self.shared.fence.release(Unlock { inode: lock.inode, owner: lock.owner, range: lock.range });
        }
    }

    pub(super) async fn getlk(&self, call: LockCall) -> Result<Answer, Errno> {
        let open = self.shared.files.get(call.handle).ok_or(Errno::BADF)?;
        let owner = if call.flock { flock_owner(call.handle) } else { self.shared.owners.asking(call.owner) };
        let (wanted, since) = (wanted(&open, owner, &call, false), open.endings.count());
        let found = match self.shared.client.test_lock(wanted).await {
            // The holder may have closed the file already.
            Ok(Some(_)) if open.endings.any_since(since).await => self.shared.client.test_lock(wanted).await,
            other => other,
        };
        let found = found.map_err(|e| errno(&e))?;
        let none = KernelLock { kind: KernelKind::Unlock, ..call.lock };
        let session = self.shared.client.session_id();
        Ok(Answer::Lock(found.map_or(none, |held| KernelLock {
            start: held.range.first,
            end: held.range.last.min(KernelLock::END),
            kind: if held.write { KernelKind::Exclusive } else { KernelKind::Shared },
            // Hide the process id of a holder on another mount. On this machine, that id belongs to another
            // process, which a tool might kill.
            pid: if Some(held.session) == session { held.pid } else { 0 },
        })))
    }

    pub(super) async fn setlk(&self, call: LockCall) -> Result<Answer, Errno> {
        let open = self.shared.files.get(call.handle).ok_or(Errno::BADF)?;
        if call.lock.kind == KernelKind::Unlock {
            return self.unlock(open, &call).await;
        }
        self.publish_for_readers(&open, &call).await?;
        if adds_to_lost_locks(&open, &call) {
            return Err(Errno::IO);
        }
        let had_before = self.holder(&open, &call).is_some();
        let client = &self.shared.client;
        loop {
            let wanted = wanted(&open, self.locking(&open, &call), &call, false);
            self.shared.fence.admit(wanted)?;
            let late_count = open.owed.late_count().await;
            let since = open.endings.count();
            let locked = match client.lock(wanted).await {
                // The lock is busy, but its holder may have closed the file already. Wait for the closes that
                // are giving locks back, and try again if any has ended.
                Err(e) if e.fs() == Some(FsError::WouldBlock) && open.endings.any_since(since).await => {
                    client.lock(wanted).await
                }
                other => other,
            };
            locked.map_err(|e| errno(&e))?;
            if let Some(locks) = self.confirm_lock(&open, &call, wanted, late_count).await? {
                self.show(&open, wanted, had_before).await?;
                self.note_granted(&open, &call, wanted, locks);
                return Ok(Answer::Done);
            }
            open.endings.until(open.endings.last()).await;
        }
    }

    /// Before a change from an exclusive to a shared lock, publishes what was written under the exclusive
    /// lock, because the change lets others read.
    async fn publish_for_readers(&self, open: &OpenFile, call: &LockCall) -> Result<(), Errno> {
        let is_clean = || open.file.overlay().is_empty() && !open.kernel.may_be_dirty();
        if call.lock.kind != KernelKind::Shared || is_clean() {
            return Ok(());
        }
        match self.holder(open, call) {
            Some(owner) => self.publish(open, owner).await,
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
        &self,
        open: &Arc<OpenFile>,
        call: &LockCall,
        granted: Lock,
        late_count: u64,
    ) -> Result<Option<FileLocks>, Errno> {
        let Lock { inode, owner, range, .. } = granted;
        let owed = open.owed.forgive(owner, range).await;
        let is_sure = owed.late_count == late_count;
        let is_same_owner = call.flock || self.shared.owners.on(call.owner, inode) == Some(owner);
        // Late unlocks may run again from here on; the guard has blocked them so far.
        drop(owed);
        if is_same_owner {
            open.file.renew().await;
            let admitted = if adds_to_lost_locks(open, call) {
                Err(Errno::IO)
            } else {
                self.shared.fence.admit(granted)
            };
            if let Err(error) = admitted {
                self.shared.client.unlock(Unlock { inode, owner, range }).await.map_err(|e| errno(&e))?;
                return if error == Errno::AGAIN { Ok(None) } else { Err(error) };
            }
            open.note_locked(range);
            return Ok(self.shared.client.file_locks(inode, owner).filter(|_| is_sure));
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
        let mut owners = numbers.into_iter().filter_map(|number| self.shared.owners.on(number, inode));
        let has_locked = |owner| self.shared.client.has_locked(inode, owner);
        !has_locked(flock_owner(handle)) && !owners.any(has_locked)
    }

    async fn unlock(&self, open: Arc<OpenFile>, call: &LockCall) -> Result<Answer, Errno> {
        let (inode, range) = (open.file.inode(), range(call));
        // If the owner has locked nothing on this file, there is nothing to unlock.
        let Some(owner) = self.owner_of(&open, call) else { return Ok(Answer::Done) };
        let unlock = Unlock { inode, owner, range };
        self.shared.fence.release(unlock);
        let is_owed = !open.file.overlay().is_empty() || open.kernel.may_be_written_by(owner);
        if is_owed {
            // Register a late unlock first. It gives the lock back even if this request is given up.
            self.unlock_later(open.clone(), unlock, None).await;
        }
        // The next lock holder must see what was written under the lock.
        if let Err(error) = self.publish(&open, owner).await {
            if !is_owed {
                self.unlock_later(open, unlock, None).await;
            }
            return Err(error);
        }
        self.shared.client.unlock(unlock).await.map_err(|e| errno(&e))?;
        drop(open.owed.forgive(owner, range).await);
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
        &self,
        call: LockCall,
        pid: u32,
        interrupt: Interrupt,
    ) -> Result<Answer, Errno> {
        let open = self.shared.files.get(call.handle).ok_or(Errno::BADF)?;
        tokio::select! {
            biased;
            published = self.publish_for_readers(&open, &call) => published?,
            () = interrupt.interrupted() => return Err(Errno::INTR),
            () = caller::dying_unheard(pid) => return Err(Errno::INTR),
        }
        if adds_to_lost_locks(&open, &call) {
            return Err(Errno::IO);
        }
        let had_before = self.holder(&open, &call).is_some();
        // The next lock request waits until all closes up to this number have ended.
        let mut last_close = 0;
        loop {
            let wanted = wanted(&open, self.locking(&open, &call), &call, true);
            let late_count = open.owed.late_count().await;
            let locking = async {
                open.endings.until(last_close).await;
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
                    shown = self.show(&open, wanted, had_before) => shown?,
                    () = killed => return Err(Errno::INTR),
                    () = caller::dying_unheard(pid) => return Err(Errno::INTR),
                }
                self.note_granted(&open, &call, wanted, locks);
                return Ok(Answer::Done);
            }
            last_close = open.endings.last();
        }
    }

    /// Asks the cluster for a lock, and waits for it. Any thread may release the locks of an open file, so a
    /// cycle of such owners is no deadlock. The kernel does not say which kind of owner asks, so the cluster
    /// takes it for a process; the caller's system call tells better.
    async fn wait_for(&self, wanted: Lock, thread: u32, interrupt: &Interrupt) -> Result<(), ClientError> {
        let mut is_open_file = false;
        loop {
            let error = match self.shared.client.lock_unless(wanted, interrupt.interrupted()).await {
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
            match &flushed {
                Ok(()) | Err(ClientError::SessionExpired { .. }) => {
                    if let Err(error) = self.shared.client.unlock(unlock).await {
                        logs::warn!(inode = inode.0, %error, "cannot release a lock: it is held until the session ends");
                    }
                }
                Err(_) => self.unlock_later(open.clone(), unlock, None).await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A request for a busy lock waits only for the closes that have already begun, not for later ones. The
    /// closes do not wait for each other.
    #[tokio::test(start_paused = true)]
    async fn a_wait_for_closes_covers_only_those_that_began_before_it() {
        let (endings, began) = (Arc::<Endings>::default(), runtime::now());
        assert!(!endings.any_since(0).await, "no close has begun");
        let first = endings.begin();
        let closes = async {
            let later = endings.begin();
            drop(first);
            later
        };
        let (any, later) = tokio::join!(endings.any_since(0), closes);
        assert!(any);
        assert_eq!((endings.count(), runtime::now()), (1, began), "the later one is not waited for");
        drop(later);
        assert_eq!(endings.count(), 2);
    }
}
