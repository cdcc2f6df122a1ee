//! The state that the next program of a mount needs: everything for which the kernel has a number.
//!
//! Holds: nothing is handed over that is not durable. The kernel keeps the pages of mapped files, and writes
//! them back to the next program.
//! Not here: caches and statistics, which begin anew.

use std::collections::BTreeSet;
use std::io;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::dirs::HandedDir;
use super::fence::HandedFence;
use super::fence::evidence::Evidence;
use super::kernel::HandedNodes;
use super::locks::owners::HandedOwners;
use super::open_files::{HandedHandles, HandedInodes, OpenFile};
use super::snapshots::{HandedSnapshots, Opens};
use super::syncfs::SyncError;
use super::{MountFs, Shared};
use crate::client::Reader;
use crate::client::handover::HandedTold;
use crate::types::{Cred, InodeId, LockRange};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HandedFs {
    nodes: HandedNodes,
    inodes: HandedInodes,
    files: HandedHandles<HandedFile>,
    dirs: HandedHandles<HandedDir>,
    owners: HandedOwners,
    past: HandedSnapshots,
    past_opens: Opens,
    /// The files whose close the feed of changes waits for.
    being_written: BTreeSet<InodeId>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    fence: HandedFence,
    holders: Evidence,
}

#[derive(Debug, Serialize, Deserialize)]
struct HandedFile {
    inode: InodeId,
    told: HandedTold,
    cred: Cred,
    readable: bool,
    writable: bool,
    is_cached: bool,
    lockers: BTreeSet<u64>,
    locked: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    opener: Option<u32>,
}

fn handed_file(open: &OpenFile) -> HandedFile {
    HandedFile {
        inode: open.file.inode(),
        told: open.file.hand_over_told(&open.told),
        cred: open.cred.clone(),
        readable: open.readable,
        writable: open.writable,
        is_cached: open.is_cached,
        lockers: open.lockers.lock().clone(),
        locked: open.locked.lock().map(|(lost, _)| lost),
        opener: Some(open.opener).filter(|thread| *thread != 0),
    }
}

impl MountFs {
    /// The directory that is served.
    pub(crate) fn root(&self) -> InodeId {
        self.shared.options.root
    }

    /// True while earlier requests still have effects: closes go on, or the kernel keeps answers.
    pub(crate) fn is_busy(&self) -> bool {
        self.shared.inodes.are_closing() || self.shared.kernel.has_answers()
    }

    /// Stores all that the mount has received, and lets files notice an earlier loss of their session.
    /// The next program knows no name with the long TTL, so these end.
    pub(crate) async fn settle(&self) -> io::Result<()> {
        self.shared.workarounds.long_names.end_all().await;
        for open in self.shared.files.all() {
            open.file.renew().await;
            open.file.claim_all_pages().await.map_err(io::Error::other)?;
        }
        self.shared.syncer.store_received().await.map_err(|error| match error {
            SyncError::Flush(error) if error.is_lack_of_room() => io::Error::other(format!(
                "open files have bytes that cannot be stored ({error}): make room, and try again"
            )),
            other => io::Error::other(other),
        })?;
        if let Err(error) = self.shared.access_times.report(true).await {
            logs::debug!(%error, "the last access times are not stored");
        }
        Ok(())
    }

    /// The state, while no request runs. `None` if there is unfinished work.
    pub(crate) fn handed(&self) -> Option<HandedFs> {
        let Shared { kernel, inodes, files, dirs, locks, snapshots, .. } = &*self.shared;
        let has_ranges = files.all().iter().any(|open| open.file.has_partial_page_claim());
        if self.is_busy() || has_ranges || !inodes.unpublished().is_empty() {
            return None;
        }
        self.shared.lost_pages.note_all_discarded();
        let writers = files.all().into_iter().filter(|open| open.writable && open.file.is_being_written());
        let (owners, fence, holders) = locks.handed();
        let (past, past_opens) = snapshots.handed();
        Some(HandedFs {
            nodes: kernel.handed(),
            inodes: inodes.handed(self.client()),
            files: files.handed(|open| Some(handed_file(open)))?,
            dirs: dirs.handed()?,
            owners,
            fence,
            holders,
            past,
            past_opens,
            being_written: writers.map(|open| open.file.inode()).collect(),
        })
    }

    /// Takes the state, before the first request. Asks no server.
    pub(crate) async fn inherit(&self, handed: HandedFs) -> io::Result<()> {
        let Shared { client, kernel, inodes, files, dirs, locks, snapshots, .. } = &*self.shared;
        kernel.inherit(handed.nodes);
        self.shared.page_cache.forget_closed_files();
        snapshots.inherit(handed.past, handed.past_opens);
        inodes.inherit(client, handed.inodes).await.map_err(io::Error::other)?;
        for file in handed.being_written.into_iter().filter_map(|inode| inodes.get(inode)) {
            file.begin_writing();
        }
        dirs.inherit(handed.dirs)
            .and(files.inherit(handed.files, |file| self.inherit_file(file)))
            .ok_or_else(|| io::Error::other("an open file has no open inode"))?;
        locks.inherit(handed.owners, handed.fence, handed.holders);
        Ok(())
    }

    fn inherit_file(&self, handed: HandedFile) -> Option<OpenFile> {
        let HandedFile { inode, told, cred, readable, writable, is_cached, lockers, locked, opener } = handed;
        let inodes = &self.shared.inodes;
        let file = inodes.get(inode)?;
        let kernel = inodes.kernel(inode)?;
        let (late_unlocks, closes) = inodes.unlocks(inode);
        let storer = (readable && writable).then(|| kernel.fills.storer());
        self.shared.workarounds.note_opener(&file, &kernel, readable, writable);
        let told = file.inherit_told(told);
        let reader = Reader::new(file.clone());
        let lockers = Mutex::new(lockers);
        let locked = Mutex::new(locked.map(|lost| (lost, LockRange::WHOLE)));
        Some(OpenFile {
            file,
            told,
            reader,
            cred,
            opener: opener.unwrap_or_default(),
            was_closed: true.into(),
            has_written: writable.into(),
            readable,
            writable,
            is_cached,
            lockers,
            locked,
            late_unlocks,
            closes,
            kernel,
            storer,
        })
    }
}
