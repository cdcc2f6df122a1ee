//! Raises inotify events for the changes of other clients (`-o notify`, decision 0064).
//!
//! The kernel raises events only for local system calls, and FUSE cannot inject them. So the mount replays
//! each change as a system call without effect, an *echo*:
//!
//! 1. `feeds` reads the cluster's change feed, and `echo` turns each change into the calls that describe it.
//! 2. A thread makes these calls on a private mount of this filesystem (`calls`). Before each call, it notes
//!    in `state` which answers the call needs.
//! 3. `answers` recognises the requests of that thread, and reports success without changing anything. The
//!    kernel then raises the events.
//!
//! ```text
//! cluster ──> feeds ── Echo ──> calls ── system call ──> kernel ──> answers
//!                                 └─────────────── state ──────────────┘
//! ```
//!
//! Holds: an echo sends no update. The kernel gets only true attributes of real inodes, and keeps every name
//! that is still right. Where the exact event would break that, a file gets a weaker one. A directory always
//! gets its arrival and its departure (`vacancies`), also after a gap (`known`, `rescan`; decision 0083).

mod answers;
mod calls;
mod dummies;
mod echo;
mod feeds;
mod known;
mod moves;
mod readers;
mod rescan;
mod state;
mod vacancies;

pub(crate) use self::feeds::{EchoPosition, Echoes, Feed, OwedEchoes, Paused};
pub(crate) use self::known::HandedNames;

use std::path::PathBuf;
use std::sync::Arc;

use self::state::EchoState;
use super::kernel::KernelCache;
use super::open_files::{Handles, OpenFile, OpenInodes};
use super::{Common, MountFs};
use crate::client::Client;

/// What the feeds, the echoing thread and the handlers of requests share.
#[derive(Debug)]
pub(crate) struct Inotify {
    state: EchoState,
    client: Client,
    kernel: Arc<KernelCache>,
    inodes: Arc<OpenInodes>,
    files: Arc<Handles<OpenFile>>,
}

impl Inotify {
    pub(super) fn new(common: &Common) -> Self {
        Self {
            state: EchoState::default(),
            client: common.client.clone(),
            kernel: common.kernel.clone(),
            inodes: common.inodes.clone(),
            files: common.files.clone(),
        }
    }

    /// True if the mount has `-o notify`.
    pub(super) fn is_on(&self) -> bool {
        self.state.is_on()
    }

    /// The directories of `-o notify`, as paths in the cluster.
    pub(crate) fn notified_dirs(&self) -> &[PathBuf] {
        self.state.dirs.get().map_or(&[], Vec::as_slice)
    }

    pub(super) const fn intercept<'a>(&'a self, next: &'a MountFs) -> Interceptor<'a> {
        Interceptor { inotify: self, next }
    }
}

/// Stands between the kernel and the filesystem: it answers echoes, and passes other requests on to `next`.
pub(super) struct Interceptor<'a> {
    inotify: &'a Inotify,
    next: &'a MountFs,
}
