//! Open files: the handles that the kernel has, and one shared [`File`] for all openers of an inode.
//!
//! Holds: from its first open until its last byte is published, an inode has at most one [`File`] on this
//! mount. So the writes of all openers have one order.

pub(super) mod closes;
pub(super) mod late_unlocks;
pub(super) mod size_limit;
pub(super) mod writer;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use self::closes::PendingCloses;
use self::late_unlocks::{LateUnlocks, TRY_AGAIN};
use super::caller;
use super::fence::held::around;
use super::kernel_inode::{HandedKernelInode, KernelInode, Owner, Storer};
use crate::client::handover::Losses;
use crate::client::{Client, ClientError, File, Reader, Told, Untold};
use crate::fuse::{Caller, Errno};
use crate::runtime::{self, Sharded};
use crate::types::{Cred, InodeId, LockRange};

/// Open files or directories, by the handle that the kernel has for each.
#[derive(Debug)]
pub(super) struct Handles<T> {
    next: AtomicU64,
    open: Sharded<HashMap<u64, Arc<T>>>,
}

impl<T> Default for Handles<T> {
    fn default() -> Self {
        Self { next: AtomicU64::new(1), open: Sharded::default() }
    }
}

/// [`Handles`] on their way to the next program.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct HandedHandles<H> {
    next: u64,
    open: Vec<(u64, H)>,
}

impl<T> Handles<T> {
    pub(super) fn handed<H>(&self, hand: impl Fn(&T) -> Option<H>) -> Option<HandedHandles<H>> {
        let shards = self.open.lock_all();
        let items = shards.iter().flat_map(|shard| shard.iter());
        let open = items.map(|(handle, item)| Some((*handle, hand(item)?))).collect::<Option<_>>()?;
        Some(HandedHandles { next: self.next.load(Ordering::Relaxed), open })
    }

    pub(super) fn inherit<H>(&self, handed: HandedHandles<H>, open: impl Fn(H) -> Option<T>) -> Option<()> {
        self.next.store(handed.next, Ordering::Relaxed);
        let items = handed.open.into_iter().map(|(handle, item)| Some((handle, Arc::new(open(item)?))));
        for (handle, item) in items.collect::<Option<Vec<_>>>()? {
            self.open.of(handle).lock().insert(handle, item);
        }
        Some(())
    }

    /// Adds `item` and returns its handle.
    pub(super) fn insert(&self, item: T) -> u64 {
        let handle = self.next.fetch_add(1, Ordering::Relaxed);
        self.open.of(handle).lock().insert(handle, Arc::new(item));
        handle
    }

    /// The item with this handle.
    pub(super) fn get(&self, handle: u64) -> Option<Arc<T>> {
        self.open.of(handle).lock().get(&handle).cloned()
    }

    /// Removes the item with this handle.
    pub(super) fn remove(&self, handle: u64) -> Option<Arc<T>> {
        self.open.of(handle).lock().remove(&handle)
    }

    /// Any item that is wanted, with its handle.
    pub(super) fn find(&self, is_wanted: impl Fn(&T) -> bool) -> Option<(u64, Arc<T>)> {
        let shards = self.open.lock_all();
        let (handle, item) =
            shards.iter().flat_map(|shard| shard.iter()).find(|(_, item)| is_wanted(item))?;
        Some((*handle, item.clone()))
    }

    /// All items that are wanted, with their handles.
    pub(super) fn select(&self, is_wanted: impl Fn(&T) -> bool) -> Vec<(u64, Arc<T>)> {
        let shards = self.open.lock_all();
        let items = shards.iter().flat_map(|shard| shard.iter());
        items.filter(|(_, item)| is_wanted(item)).map(|(handle, item)| (*handle, item.clone())).collect()
    }

    /// All open items.
    pub(super) fn all(&self) -> Vec<Arc<T>> {
        self.open.lock_all().iter().flat_map(|shard| shard.values()).cloned().collect()
    }

    /// Number of open items.
    pub(super) fn len(&self) -> usize {
        self.open.lock_all().iter().map(|shard| shard.len()).sum()
    }
}

/// One open of a file.
#[derive(Debug)]
pub(super) struct OpenFile {
    /// The file, shared with the other openers of the inode.
    pub(super) file: File,
    /// The losses of written bytes that were already reported to this opener.
    pub(super) told: Told,
    /// Serves the reads of this opener, including read-ahead.
    pub(super) reader: Reader,
    /// The user that opened the file.
    pub(super) cred: Cred,
    /// The thread that opened the file; 0 if the mount cannot see it.
    pub(super) opener: u32,
    /// True once any process has closed a descriptor of it. Processes can share their table of descriptors,
    /// so from then on the opener and the lockers may lack the file too.
    pub(super) was_closed: std::sync::atomic::AtomicBool,
    /// A write was made through this opener.
    pub(super) has_written: std::sync::atomic::AtomicBool,
    /// Opened for reading.
    pub(super) readable: bool,
    /// Opened for writing.
    pub(super) writable: bool,
    /// Reads and writes go through the kernel's cache.
    pub(super) is_cached: bool,
    /// The kernel's numbers of owners that took record locks through this opener and have not closed the file
    /// since.
    pub(super) lockers: Mutex<BTreeSet<u64>>,
    /// `None` if nothing is locked through this opener. Otherwise the value that [`File::locks_lost`] had
    /// when the locks were taken, and a range that covers them all.
    pub(super) locked: Mutex<Option<(u64, LockRange)>>,
    /// Locks on the file that stay until the bytes written under them are stored.
    pub(super) late_unlocks: Arc<LateUnlocks>,
    /// Closes of the file that are giving locks back.
    pub(super) closes: Arc<PendingCloses>,
    pub(super) kernel: Arc<KernelInode>,
    /// Counts the opener among those that [allow stores](OpenFile::allows_stores).
    pub(super) storer: Option<Storer>,
}

impl OpenFile {
    /// True if a program can change the file through a mapping of this open file.
    pub(super) const fn allows_stores(&self) -> bool {
        self.storer.is_some()
    }

    /// Notes that a lock was taken through this opener, in the current session. It makes up for lost locks
    /// only if it covers them: a program that adds a lock, as SQLite does to commit, relies on its others.
    pub(super) fn note_locked(&self, range: LockRange) {
        let mut locked = self.locked.lock();
        *locked = Some(match *locked {
            Some((lost, span)) if around(span, range) != range => (lost, around(span, range)),
            _ => (self.file.locks_lost(), range),
        });
        self.file.begin_anew(&self.told);
    }

    /// True if `range` covers all that is locked through this opener.
    pub(super) fn is_locked_within(&self, range: LockRange) -> bool {
        self.locked.lock().is_none_or(|(_, span)| around(span, range) == range)
    }

    /// Notes that nothing is locked through this opener any more.
    pub(super) fn note_unlocked(&self) {
        *self.locked.lock() = None;
        self.file.begin_anew(&self.told);
    }

    /// False once a lock that was taken through this opener is lost. The opener's writes then fail, because
    /// they could overwrite those of the next lock holder. As with NFS, they fail until the program locks
    /// or unlocks all its ranges in one call, or closes the file.
    pub(super) fn keeps_locks(&self) -> bool {
        self.locked.lock().is_none_or(|(lost, _)| lost == self.file.locks_lost())
    }

    /// Returns the `File` through which this opener makes a change; fails with EIO if the opener has lost a
    /// lock. If the change has to wait, the client checks for a lost lock again after the wait.
    pub(super) fn to_change(&self) -> Result<File, Errno> {
        if !self.keeps_locks() {
            return Err(Errno::IO);
        }
        Ok(self.file.on_lock(self.locked.lock().map(|(lost, _)| lost)).aware_of(&self.told))
    }

    /// The rights with which a caller writes through this opener. They decide whether the file keeps its
    /// setuid bit.
    pub(super) fn cred_of(&self, caller: &Caller) -> Cred {
        if caller.uid == self.cred.uid { self.cred.clone() } else { caller::bare_cred(caller) }
    }
}

#[derive(Debug)]
struct Slot {
    file: File,
    opens: usize,
    /// The number of running flushes that were started by a close. There may be several, because the file may
    /// be opened, written and closed again during a flush.
    releases: usize,
    /// True if this mount has written to the file since the first open.
    written: bool,
    /// The owner that the mount last reported to the kernel.
    owner: Option<Owner>,
    late_unlocks: Arc<LateUnlocks>,
    closes: Arc<PendingCloses>,
    kernel: Arc<KernelInode>,
}

/// The files of open inodes.
#[derive(Debug, Default)]
pub(super) struct OpenInodes {
    slots: Sharded<HashMap<InodeId, Slot>>,
}

impl OpenInodes {
    /// The file of an inode, for a new opener.
    pub(super) async fn open(&self, client: &Client, inode: InodeId) -> Result<File, ClientError> {
        if let Some(slot) = self.slots.of(inode.0).lock().get_mut(&inode) {
            slot.opens += 1;
            return Ok(slot.file.clone());
        }
        Ok(self.adopt(client.share(inode).await?))
    }

    /// Registers a new opener of `file`. If the inode already has an open file, that file is used instead.
    pub(super) fn adopt(&self, file: File) -> File {
        let mut inodes = self.slots.of(file.inode().0).lock();
        let slot = inodes.entry(file.inode()).or_insert_with(|| Slot {
            file,
            opens: 0,
            releases: 0,
            written: false,
            owner: None,
            late_unlocks: Arc::default(),
            closes: Arc::default(),
            kernel: Arc::default(),
        });
        slot.opens += 1;
        slot.file.clone()
    }

    /// Removes an opener. Returns the file if this was the last opener and some writes are unpublished: the
    /// caller must flush the file and then call [`Self::forget_if_closed`].
    pub(super) fn close(&self, inode: InodeId) -> Option<File> {
        let mut inodes = self.slots.of(inode.0).lock();
        let slot = inodes.get_mut(&inode)?;
        slot.opens = slot.opens.saturating_sub(1);
        if slot.opens > 0 {
            return None;
        }
        if !slot.file.overlay().is_empty() {
            slot.releases += 1;
            return Some(slot.file.clone());
        }
        // If a flush after a close is still running, `forget_if_closed` removes the slot later.
        if slot.releases == 0 {
            inodes.remove(&inode);
        }
        None
    }

    /// Keeps the file after its last close, because bytes are still to be stored: new openers share this
    /// `File` until the caller calls [`Self::forget_if_closed`]. False if the file is gone already.
    pub(super) fn keep(&self, inode: InodeId) -> bool {
        let mut inodes = self.slots.of(inode.0).lock();
        let Some(slot) = inodes.get_mut(&inode) else { return false };
        slot.releases += 1;
        true
    }

    /// True if any program has the inode open.
    pub(super) fn is_open(&self, inode: InodeId) -> bool {
        self.slots.of(inode.0).lock().get(&inode).is_some_and(|slot| slot.opens > 0)
    }

    /// Notes that a flush after a close has ended. After the last such flush, forgets the file, unless a
    /// program has opened it again. If the file still has bytes that could not be stored, it is returned and
    /// not forgotten. The caller must then [try to store them](File::store_closed) and call this function
    /// again.
    #[must_use]
    pub(super) fn forget_if_closed(&self, inode: InodeId) -> Option<File> {
        let mut inodes = self.slots.of(inode.0).lock();
        let slot = inodes.get_mut(&inode)?;
        if slot.opens == 0 && slot.releases == 1 && !slot.file.overlay().is_empty() {
            return Some(slot.file.clone());
        }
        slot.releases = slot.releases.saturating_sub(1);
        if slot.opens == 0 && slot.releases == 0 {
            inodes.remove(&inode);
        }
        None
    }

    /// Locks of the file that are given back late, and closes that are giving locks back.
    pub(super) fn unlocks(&self, inode: InodeId) -> (Arc<LateUnlocks>, Arc<PendingCloses>) {
        let inodes = self.slots.of(inode.0).lock();
        inodes.get(&inode).map(|slot| (slot.late_unlocks.clone(), slot.closes.clone())).unwrap_or_default()
    }

    /// Notes which owner of an open inode the mount has reported, or is about to report, to the kernel.
    pub(super) fn tell_owner(&self, owner: Owner) {
        if let Some(slot) = self.slots.of(owner.inode.0).lock().get_mut(&owner.inode) {
            slot.owner.get_or_insert(owner).tell(owner);
        }
    }

    /// The owner of an open inode, as the kernel knows it.
    pub(super) fn owner(&self, inode: InodeId) -> Option<Owner> {
        self.slots.of(inode.0).lock().get(&inode)?.owner
    }

    /// What the kernel has of an inode, if that is open.
    pub(super) fn kernel(&self, inode: InodeId) -> Option<Arc<KernelInode>> {
        self.slots.of(inode.0).lock().get(&inode).map(|slot| slot.kernel.clone())
    }

    /// True if the kernel may have bytes that a program wrote to an inode through a mapping.
    pub(super) fn may_be_dirty(&self, inode: InodeId) -> bool {
        self.slots.of(inode.0).lock().get(&inode).is_some_and(|slot| slot.kernel.may_be_dirty())
    }

    /// Notes a write to an inode.
    pub(super) fn wrote(&self, inode: InodeId) {
        if let Some(slot) = self.slots.of(inode.0).lock().get_mut(&inode) {
            slot.written = true;
        }
    }

    /// The file of an open inode.
    pub(super) fn get(&self, inode: InodeId) -> Option<File> {
        self.slots.of(inode.0).lock().get(&inode).map(|slot| slot.file.clone())
    }

    /// The file of an open inode, if this mount has written to it.
    pub(super) fn written(&self, inode: InodeId) -> Option<File> {
        self.slots.of(inode.0).lock().get(&inode).filter(|slot| slot.written).map(|slot| slot.file.clone())
    }

    /// The files with unpublished writes that no program has open.
    pub(super) fn left_behind(&self) -> Vec<File> {
        let shards = self.slots.lock_all();
        let slots = shards.iter().flat_map(|shard| shard.values());
        let closed = slots.filter(|slot| slot.opens == 0).map(|slot| &slot.file);
        closed.filter(|file| !file.overlay().is_empty()).cloned().collect()
    }

    pub(super) fn has_unpublished(&self) -> bool {
        let shards = self.slots.lock_all();
        shards.iter().flat_map(|shard| shard.values()).any(|slot| !slot.file.overlay().is_empty())
    }

    /// All files with unpublished writes.
    pub(super) fn unpublished(&self) -> Vec<File> {
        let shards = self.slots.lock_all();
        let slots = shards.iter().flat_map(|shard| shard.values());
        slots.map(|slot| &slot.file).filter(|f| !f.overlay().is_empty()).cloned().collect()
    }

    /// Called when a task that ran after a close has ended. While nobody has the file open, goes on trying to
    /// store its bytes, however long an outage lasts.
    pub(super) async fn finish_close(&self, inode: InodeId) {
        while let Some(file) = self.forget_if_closed(inode) {
            if !file.store_closed(|| !self.is_open(inode)).await {
                runtime::sleep(TRY_AGAIN).await;
            }
        }
    }
}

/// [`OpenInodes`] on their way to the next program.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct HandedInodes {
    open: Vec<HandedInode>,
    untold: BTreeMap<InodeId, Untold>,
}

#[derive(Debug, Serialize, Deserialize)]
struct HandedInode {
    inode: InodeId,
    opens: usize,
    written: bool,
    owner: Option<Owner>,
    losses: Losses,
    pages: HandedKernelInode,
}

impl OpenInodes {
    /// True while work goes on that a close or an unlock has left behind.
    pub(super) fn are_closing(&self) -> bool {
        let shards = self.slots.lock_all();
        shards
            .iter()
            .flat_map(|shard| shard.values())
            .any(|slot| slot.releases > 0 || !slot.closes.are_over())
    }

    pub(super) fn handed(&self, client: &Client) -> HandedInodes {
        let mut untold = client.unreported_losses();
        let shards = self.slots.lock_all();
        let open = shards.iter().flat_map(|shard| shard.iter()).map(|(inode, slot)| {
            let Slot { opens, written, owner, .. } = *slot;
            HandedInode {
                inode: *inode,
                opens,
                written,
                owner,
                losses: slot.file.losses(),
                pages: slot.kernel.handed(&slot.file),
            }
        });
        untold.retain(|inode, _| !shards.iter().any(|shard| shard.contains_key(inode)));
        HandedInodes { open: open.collect(), untold }
    }

    pub(super) async fn inherit(&self, client: &Client, handed: HandedInodes) -> Result<(), ClientError> {
        client.inherit_unreported_losses(handed.untold);
        for HandedInode { inode, opens, written, owner, losses, pages } in handed.open {
            let file = self.open(client, inode).await?;
            file.inherit_losses(&losses);
            if let Some(claim) = pages.claim {
                file.inherit_page_claim(claim).await;
            }
            if let Some(slot) = self.slots.of(inode.0).lock().get_mut(&inode) {
                slot.opens = opens;
                slot.written = written;
                slot.owner = owner;
                slot.kernel.inherit(pages);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::PutOptions;
    use pohmelfs_meta::testing::Fake;

    /// An inode keeps its shared file until the last of several closes has stored its bytes. Otherwise these
    /// bytes could later overwrite what another program has written and synced.
    #[tokio::test]
    async fn an_inode_keeps_its_shared_file_until_the_last_close_is_done() {
        let fake = Fake::start(1, 0).await;
        let client = fake.client().await;
        let inode = client.put(&b""[..], "/f", PutOptions::default()).await.unwrap().inode;
        let inodes = OpenInodes::default();
        let mut closing = Vec::new();
        for text in ["one", "two"] {
            let file = inodes.open(&client, inode).await.unwrap();
            file.write_at(0, text.into()).await.unwrap();
            closing.push(inodes.close(inode).expect("there is something to flush"));
        }
        assert!(inodes.forget_if_closed(inode).is_none());
        let third = inodes.open(&client, inode).await.unwrap();
        assert_eq!(third.read_at(0, 10).await.unwrap(), "two");
        third.flush().await.unwrap();
        assert!(inodes.close(inode).is_none());
        assert!(inodes.get(inode).is_some(), "the second close is still running");
        assert!(inodes.forget_if_closed(inode).is_none());
        assert!(inodes.get(inode).is_none());
    }

    /// After a close has failed to store bytes, the mount stores them later. Until then the inode keeps its
    /// shared file. Otherwise these bytes could overwrite what the next opener writes.
    #[tokio::test]
    async fn an_inode_keeps_its_shared_file_while_bytes_are_stored_late() {
        let fake = Fake::start(1, 0).await;
        let client = fake.client().await;
        let inode = client.put(&b""[..], "/f", PutOptions::default()).await.unwrap().inode;
        let inodes = OpenInodes::default();
        inodes.open(&client, inode).await.unwrap();
        assert!(inodes.keep(inode));
        assert!(inodes.close(inode).is_none());
        assert!(inodes.get(inode).is_some());
        assert!(inodes.forget_if_closed(inode).is_none());
        assert!(inodes.get(inode).is_none() && !inodes.keep(inode));
    }
}
