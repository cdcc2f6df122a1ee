//! Makes the kernel expire the long names that may be wrong, and holds path walks back until it has.
//!
//! Each step of a walk needs the attributes of its directory, so the request for them is a *gate*.
//!
//! ```text
//!   recall ──> doubt, barrier on the directory ──> confirm
//!                └──> the directory is quiet ──> INVAL_ENTRY, barrier on the file ──> the gate opens
//! ```
//!
//! INVAL_ENTRY takes the directory's lock, so it also waits for lookups that have not stored their answers.
//! But a call that changes names asks for the attributes again while it holds that lock. Such a call gets
//! ESTALE: it releases the lock, and the kernel begins it anew.
//!
//! Holds: no walk passes a directory that has a doubt, or whose recalls the mount may have missed. A
//! notification begins only while no request is known to hold the lock, because a program that is killed in
//! that wait does not close its device. (Decision 0119.)

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::long_ttl::Doubt;
use super::{Call, KernelCache};
use crate::client::Client;
use crate::fs::caller::SystemCall;
use crate::fs::wakeup::STARVED_MAX;
use crate::fs::{Common, TTL};
use crate::fuse::Errno;
use crate::runtime::{self, Instant};

/// A call that holds a directory's lock sends its next request within this time, unless it is starved.
const QUIET: Duration = Duration::from_millis(3);
/// After this wait for a quiet directory, a gap between two requests is enough. Listings pass no gate.
const QUIET_PATIENCE: Duration = Duration::from_millis(100);
/// Pause between two looks at directories that are not quiet, while a caller waits.
const LOOK_PERIOD: Duration = Duration::from_millis(1);
/// If a notification waits this long for a lock that no running request holds, a caller at a gate has it.
const STUCK: Duration = Duration::from_millis(500);
/// The same for calls that are unlikely to hold the lock, and that the kernel may not repeat. The holder
/// could be a starved thread.
const STUCK_LONG: Duration = STARVED_MAX;
/// Longest wait for a renewal of the leases. After that, the directory's names are expired instead.
const RENEWAL_MAX: Duration = Duration::from_millis(300);
/// So many names of one directory are expired before the next directory gets its turn.
const BATCH_MAX: usize = 256;

#[derive(Debug, Default)]
struct Waits {
    /// By directory: when a caller first found its gate closed.
    wanted: HashMap<u64, Instant>,
    /// By thread: the call that has got ESTALE and may still run. The kernel does not repeat it twice.
    restarted: HashMap<u32, (Option<SystemCall>, Instant)>,
    /// The directory of the notification under way, and when that began.
    writing: Option<(u64, Instant)>,
}

/// The gates of all directories.
#[derive(Debug)]
pub(in crate::fs) struct NameGate {
    waits: Mutex<Waits>,
    opened: Notify,
    timeout: Duration,
    client: Client,
    kernel: Arc<KernelCache>,
}

impl NameGate {
    pub(in crate::fs) fn new(common: &Common) -> Self {
        Self {
            waits: Mutex::default(),
            opened: Notify::new(),
            timeout: common.options.timeout,
            client: common.client.clone(),
            kernel: common.kernel.clone(),
        }
    }

    /// True if a walk may pass a directory at once.
    pub(super) fn is_open(&self, dir: u64) -> bool {
        // In this order: a renewal brings the missed recalls.
        !self.kernel.has_long_names(dir) || (self.client.has_lease(None) && !self.has_doubts(dir))
    }

    fn has_doubts(&self, dir: u64) -> bool {
        self.kernel.state.read().long_ttls.has_doubts(dir)
    }

    /// Returns when a request may get the attributes of its directory, whose time to live is `ttl`.
    pub(super) async fn pass(&self, call: &mut Call<'_>, ttl: &mut Duration) -> Result<(), Errno> {
        let dir = call.arrival.node;
        let thread = call.arrival.thread;
        *ttl = TTL;
        if !self.client.renew_leases(RENEWAL_MAX).await {
            self.kernel.doubt(|long_ttls| long_ttls.doubt_dir(dir, runtime::now()));
        }
        if !self.has_doubts(dir) {
            return Ok(());
        }
        let system_call = SystemCall::of(thread).await;
        if !self.has_doubts(dir) || system_call.is_some_and(SystemCall::changes_descriptor) {
            return Ok(());
        }
        call.step_aside();
        let is_restarted = self.is_restarted(thread, system_call);
        if !is_restarted && system_call.is_some_and(SystemCall::locks_dir) {
            return Err(self.restart(dir, thread, system_call));
        }
        if is_restarted {
            // The call may go on to lock this directory, and cannot begin anew once more.
            self.kernel.doubt(|long_ttls| long_ttls.pause_dir(dir, runtime::now()));
        }
        let is_unknown = system_call.is_none_or(|call| call.is_of_worker);
        let waited = self.wait(dir, if is_unknown && !is_restarted { STUCK } else { STUCK_LONG }).await;
        if waited == Err(Errno::STALE) {
            return Err(self.restart(dir, thread, system_call));
        }
        waited
    }

    /// A look at a thread may fail once and succeed the next time, so an unknown call equals any other.
    fn is_restarted(&self, thread: u32, call: Option<SystemCall>) -> bool {
        let waits = self.waits.lock();
        waits.restarted.get(&thread).is_some_and(|(earlier, at)| {
            at.elapsed() < self.timeout && earlier.zip(call).is_none_or(|(earlier, call)| earlier == call)
        })
    }

    /// Notes a request that comes after the last gate of its call.
    pub(super) fn call_ends(&self, thread: u32) {
        self.waits.lock().restarted.remove(&thread);
    }

    /// The error that makes a call begin anew. All names of the directory expire, so that its gate cannot
    /// close again while the repeated call holds the lock.
    pub(super) fn restart(&self, dir: u64, thread: u32, call: Option<SystemCall>) -> Errno {
        let now = runtime::now();
        self.kernel.doubt(|long_ttls| long_ttls.pause_dir(dir, now));
        let restarted = &mut self.waits.lock().restarted;
        restarted.retain(|_, (_, at)| now < *at + self.timeout);
        // The number 0 stands for many threads.
        restarted.extend((thread != 0).then_some((thread, (call, now))));
        Errno::STALE
    }

    /// Waits until a directory has no doubts. ESTALE if a notification is stuck for longer than `patience`.
    async fn wait(&self, dir: u64, patience: Duration) -> Result<(), Errno> {
        let began = runtime::now();
        let mut explained = began;
        loop {
            let mut opened = pin!(self.opened.notified());
            opened.as_mut().enable();
            if !self.has_doubts(dir) {
                return Ok(());
            }
            let now = runtime::now();
            let writing = {
                let mut waits = self.waits.lock();
                waits.wanted.entry(dir).or_insert(now);
                waits.writing
            };
            explained = match writing {
                Some((locked, since)) if self.kernel.busy_dirs.is_quiet(locked, QUIET) => {
                    explained.max(since)
                }
                _ => now,
            };
            if now >= explained + patience {
                return Err(Errno::STALE);
            }
            if now >= began + self.timeout {
                return Err(Errno::TIMEDOUT);
            }
            // After a timeout, the loop looks at the notification again.
            let _ = runtime::timeout(STUCK / 10, opened).await;
        }
    }

    /// Expires the doubted names. Never returns.
    pub(in crate::fs) async fn expire_doubts(self: Arc<Self>) {
        loop {
            if self.kernel.state.read().long_ttls.doubted_dirs().next().is_none() {
                self.waits.lock().wanted.clear();
                self.kernel.has_doubts.notified().await;
            }
            if self.next_dir().is_none() {
                let is_wanted = !self.waits.lock().wanted.is_empty();
                runtime::sleep(if is_wanted { LOOK_PERIOD } else { QUIET }).await;
                continue;
            }
            let gate = self.clone();
            runtime::blocking("mount-expire-names", move || {
                while let Some(dir) = gate.next_dir() {
                    gate.expire_in(dir);
                }
            })
            .await;
        }
    }

    /// A directory whose doubts can be expired now. Those with waiting callers come first.
    fn next_dir(&self) -> Option<u64> {
        let state = self.kernel.state.read();
        let mut waits = self.waits.lock();
        waits.wanted.retain(|dir, _| state.long_ttls.has_doubts(*dir));
        let is_ready = |dir: &u64| {
            let is_overdue = waits.wanted.get(dir).is_some_and(|since| since.elapsed() >= QUIET_PATIENCE);
            // A repeated lookup holds no lock, and its answer would renew the name.
            self.kernel.busy_dirs.is_quiet(*dir, if is_overdue { Duration::ZERO } else { QUIET })
                && !state.answers.has_untaken_long(*dir)
        };
        waits.wanted.keys().copied().chain(state.long_ttls.doubted_dirs()).find(is_ready)
    }

    fn expire_in(&self, dir: u64) {
        let kernel = &self.kernel;
        for _ in 0..BATCH_MAX {
            let state = kernel.state.read();
            let Some(Doubt { name, file }) = state.long_ttls.first_doubt(dir) else { break };
            let is_made = state.nodes.named(&(dir, name.clone())).is_some();
            let expires_names = state.expires_names;
            // A rename may have added the name since the directory was chosen.
            let is_ready =
                kernel.busy_dirs.is_quiet(dir, Duration::ZERO) && !state.answers.has_untaken_long(dir);
            drop(state);
            if !is_ready {
                break;
            }
            self.waits.lock().writing = Some((dir, runtime::now()));
            if expires_names {
                kernel.notifier.expire_name(dir, &name);
            } else if !is_made {
                kernel.notifier.drop_name(dir, &name);
            }
            self.waits.lock().writing = None;
            file.into_iter().for_each(|file| kernel.notifier.barrier(file));
            kernel.state.write().long_ttls.expired(dir, runtime::now());
        }
        if !self.has_doubts(dir) {
            self.opened.notify_waiters();
        }
    }
}
