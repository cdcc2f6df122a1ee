//! Moves a directory in the kernel after another machine has given it a new parent.
//!
//! The kernel resolves `..` by itself, and moves a directory only when a lookup finds it in its new place.
//! But it asks for the attributes of the directory first. That request waits while a thread of the mount
//! looks up the new path.
//!
//! Holds: the wait is bounded, because its caller may hold a lock that the lookup needs. (Decision 0119.)
//! Not here: `-o notify`, whose echoes move directories (`inotify`).

use std::collections::{HashMap, VecDeque};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::nodes::number_of;
use super::{Arrival, KernelCache};
use crate::client::{Client, ClientError, Kernel};
use crate::fs::Common;
use crate::fuse::{Attr, PathWalker};
use crate::runtime::{self, Instant};
use crate::types::{Cookie, InodeId, Name, Query, ROOT_INODE};

/// Longest wait of a request for a move.
const MOVE_MAX: Duration = Duration::from_secs(2);
/// Pause between two looks at a move.
const LOOK_PERIOD: Duration = Duration::from_millis(1);
/// A move that has failed is tried again after this time. The new place may be outside the mount.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// The kernel takes no path with more names.
const DEPTH_MAX: usize = 2048;

#[derive(Debug, Default)]
struct Moves {
    /// Nodes that wait for their move. The first one is being moved.
    due: VecDeque<u64>,
    /// By node: when its move has failed.
    failed: HashMap<u64, Instant>,
}

/// The directories that the kernel has in an old parent.
#[derive(Debug)]
pub(in crate::fs) struct MovedDirs {
    moves: Mutex<Moves>,
    has_moves: Notify,
    /// The thread that looks up a new path, or 0.
    thread: Arc<AtomicU32>,
    client: Client,
    kernel: Arc<KernelCache>,
}

impl MovedDirs {
    pub(in crate::fs) fn new(common: &Common) -> Self {
        Self {
            moves: Mutex::default(),
            has_moves: Notify::new(),
            thread: Arc::default(),
            client: common.client.clone(),
            kernel: common.kernel.clone(),
        }
    }

    /// The parent in which the kernel has a directory, unless the mount leaves that directory alone.
    fn kernel_parent(&self, node: u64) -> Option<InodeId> {
        let state = self.kernel.state.read();
        let parent = state.nodes.parent(node)?;
        (!state.has_echoes && state.nodes.is_single(node)).then(|| self.kernel.inode(number_of(parent)))
    }

    /// False if a directory, whose attributes a request is about to get, is known to be in its place.
    pub(super) fn may_have_moved(&self, request: Arrival, attr: &Attr) -> bool {
        if attr.nlink == 0 {
            return false;
        }
        let Some(old) = self.kernel_parent(request.node) else { return false };
        let dir = self.kernel.inode(request.node);
        match self.client.cached_parent(dir) {
            Some(parent) => parent != old,
            // A move sets only the change time. A query for each new name would slow shared directories.
            None => {
                attr.ctime != attr.mtime
                    && self.kernel.last_attr(request.node).is_some_and(|last| last.ctime != attr.ctime)
                    && !self.client.is_delegated(dir)
            }
        }
    }

    /// Returns when the kernel has the directory of a request in its parent, or the move has failed.
    pub(super) async fn await_move(&self, request: Arrival) {
        let node = request.node;
        if request.thread != 0 && request.thread == self.thread.load(Ordering::SeqCst) {
            return;
        }
        {
            let mut moves = self.moves.lock();
            moves.failed.retain(|_, at| at.elapsed() < RETRY_PAUSE);
            if !moves.failed.contains_key(&node) && !moves.due.contains(&node) {
                moves.due.push_back(node);
                self.has_moves.notify_one();
            }
        }
        let deadline = runtime::now() + MOVE_MAX;
        while self.moves.lock().due.contains(&node) && runtime::now() < deadline {
            runtime::sleep(LOOK_PERIOD).await;
        }
    }

    /// Carries out the moves. Never returns.
    pub(in crate::fs) async fn carry_out(&self, walker: PathWalker) {
        loop {
            let next = self.moves.lock().due.front().copied();
            let Some(node) = next else {
                self.has_moves.notified().await;
                continue;
            };
            let is_in_place = Box::pin(self.move_dir(node, &walker)).await;
            let mut moves = self.moves.lock();
            moves.due.pop_front();
            if is_in_place != Some(true) {
                moves.failed.insert(node, runtime::now());
            }
        }
    }

    /// True if the kernel has the directory in its parent afterwards.
    async fn move_dir(&self, node: u64, walker: &PathWalker) -> Option<bool> {
        let dir = self.kernel.inode(node);
        let parent = self.client.parent_of(dir).await.ok()?.attr.inode;
        if self.kernel_parent(node)? != parent {
            let path = self.path_of(dir).await.ok()??;
            let walker = walker.clone();
            let thread = self.thread.clone();
            let walked = runtime::blocking("mount-move-dir", move || walker.walk(&path, &thread)).await;
            self.thread.store(0, Ordering::SeqCst);
            if let Err(error) = walked {
                logs::debug!(inode = dir.0, %error, "cannot look up the new path of a directory");
            }
        }
        Some(self.kernel_parent(node)? == parent)
    }

    /// The path of a directory from the root of the mount. `None` if it has none.
    async fn path_of(&self, mut dir: InodeId) -> Result<Option<PathBuf>, ClientError> {
        let mut names = Vec::new();
        while dir != self.kernel.root() {
            if dir == ROOT_INODE || names.len() >= DEPTH_MAX {
                return Ok(None);
            }
            let parent = self.client.parent_of(dir).await?.attr.inode;
            let Some(name) = self.name_in(parent, dir).await? else { return Ok(None) };
            names.push(name);
            dir = parent;
        }
        Ok(Some(names.iter().rev().map(|name| OsStr::from_bytes(name.as_bytes())).collect()))
    }

    /// The name of a directory. Most keep the one that the kernel knows, which saves a search.
    async fn name_in(&self, parent: InodeId, dir: InodeId) -> Result<Option<Name>, ClientError> {
        if let Some((_, name)) = self.kernel.place(dir)
            && self.client.child(parent, &name).await?.is_some_and(|attr| attr.inode == dir)
        {
            return Ok(Some(name));
        }
        let mut after = Cookie(0);
        loop {
            let (entries, is_end) =
                self.client.readdir_page(parent, after, Query::READDIR_MAX, false).await?;
            match (entries.iter().find(|entry| entry.inode == dir), entries.last()) {
                (Some(entry), _) => return Ok(Some(entry.name.clone())),
                (None, Some(last)) if !is_end => after = last.cookie,
                _ => return Ok(None),
            }
        }
    }
}
