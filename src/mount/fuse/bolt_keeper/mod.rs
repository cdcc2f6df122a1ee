//! The thread that sets and releases the bolts of a mount (`sync_bolts`).
//!
//! ```text
//!            a change is unsynced                 rung, old, or nothing is unsynced
//!   no bolt ─────────────────────> one is set ───────────────────────────────────> set the next if needed,
//!      ^                               ^                                           store, release the old
//!      └───────────────────────────────┴───────────────────────────────────────────────────────┘
//! ```
//!
//! Holds: a bolt is released only after a store that began when later changes no longer relied on it. All
//! bolts of a busy time share one private mount, because a new one would wait for the end of a running sync.

mod threads;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::Duration;

use tokio::sync::oneshot;

use self::threads::{Order, carry_out};
use super::device::Device;
use super::error::{Errno, MountError};
use super::filesystem::Filesystem;
use super::lifecycle::spawn;
use super::options::Negotiated;
use super::private::{Inside, PrivateMount};
use super::sync_bolts::bolt_file::{self, BoltWrite};
use super::sync_bolts::{Event, Flags, SyncBolts, WriteReply, tell};
use crate::runtime::{self, Handle};

/// Pause between two looks whether a bolt is still needed. Until then it keeps an unmounted filesystem alive.
const LOOK_PERIOD: Duration = Duration::from_millis(100);
/// A bolt is replaced at this age. After 30 s the kernel's periodic write-back would have to wait for it.
const AGE_MAX: Duration = Duration::from_secs(20);
/// Longest wait for the kernel, which needs a few requests to set a bolt or to ring it.
const KERNEL_TIMEOUT: Duration = Duration::from_secs(10);
/// A sync that runs just while a bolt is being set spoils it.
const ATTEMPTS_MAX: usize = 3;
/// How long a trial watches a sync that has rung. One that does not wait has only a few pages left.
const TRIAL_TIME: Duration = Duration::from_millis(30);

/// `None` where bolts are needless or impossible. A private mount needs root. From Linux 6.16 on, the end
/// of a mapping would wait for this very program, and `sync(2)` may skip FUSE although `syncfs(2)` waits.
pub(super) fn start<F: Filesystem>(
    filesystem: &Arc<F>,
    device: &Device,
    negotiated: Negotiated,
    runtime: &Handle,
) -> Result<Option<SyncBolts>, MountError> {
    if negotiated.sends_syncfs() || negotiated.unmap_waits() || !rustix::process::geteuid().is_root() {
        return Ok(None);
    }
    let flags = Arc::<Flags>::default();
    let (keeper, events) = Keeper::new(filesystem.clone(), runtime.clone(), flags.clone());
    let device = device.clone();
    spawn("fuse-sync".to_owned(), move || keeper.run(&device))?;
    Ok(Some(SyncBolts { events, flags }))
}

/// A file on which a thread works.
#[derive(Default)]
struct Bolt {
    lock: Option<WriteReply>,
    bell: Vec<WriteReply>,
    is_rung: bool,
    /// True if its page was written back before it was locked.
    is_spoilt: bool,
    /// Set by the release: the answer to further write-backs.
    verdict: Option<Result<(), Errno>>,
}

struct Keeper<F> {
    filesystem: Arc<F>,
    runtime: Handle,
    flags: Arc<Flags>,
    events: Receiver<Event>,
    own_events: Sender<Event>,
    waiters: Vec<oneshot::Sender<Errno>>,
    resting: Vec<oneshot::Sender<Errno>>,
    bolts: BTreeMap<u64, Bolt>,
    last_number: u32,
    /// The losses that `syncfs` has been given as an error.
    loss_count: u64,
    stored: Option<Result<(), Errno>>,
    /// Why the last thread has failed.
    failure: Option<Errno>,
    has_private_mount: bool,
    is_closed: bool,
}

impl<F: Filesystem> Keeper<F> {
    fn new(filesystem: Arc<F>, runtime: Handle, flags: Arc<Flags>) -> (Self, Sender<Event>) {
        let (own_events, events) = channel();
        let keeper = Self {
            filesystem,
            runtime,
            flags,
            events,
            own_events: own_events.clone(),
            waiters: Vec::new(),
            resting: Vec::new(),
            bolts: BTreeMap::new(),
            last_number: 0,
            loss_count: 0,
            stored: None,
            failure: None,
            has_private_mount: false,
            is_closed: false,
        };
        (keeper, own_events)
    }

    /// Returns when the mount ends.
    fn run(mut self, device: &Device) {
        while !self.is_closed {
            self.resting.clear();
            self.wait(None, |this| !this.waiters.is_empty() || !this.resting.is_empty());
            if !self.waiters.is_empty() && !self.is_closed {
                thread::scope(|scope| self.serve_busy_time(scope, device));
            }
        }
    }

    fn serve_busy_time<'s>(&mut self, scope: &'s thread::Scope<'s, '_>, device: &'s Device) {
        let (orders, taken) = channel();
        let events = self.own_events.clone();
        let enter = move || {
            let left = PrivateMount::with(device, |mount| carry_out(&mount.enter()?, taken, &events));
            tell(&events, Event::Left(left));
        };
        self.has_private_mount =
            thread::Builder::new().name("fuse-bolts".into()).spawn_scoped(scope, enter).is_ok();
        if self.flags.is_proven.load(SeqCst) || self.try_out(&orders) {
            self.flags.is_proven.store(true, SeqCst);
            self.keep_bolts(&orders);
        } else {
            logs::info!(error = ?self.failure, "sync(2) and syncfs(2) cannot be made to wait for this mount");
            self.clear();
        }
        drop(orders);
        while self.has_private_mount {
            self.hear(None);
        }
        self.bolts.clear();
    }

    /// True if a sync waits for a bolt.
    fn try_out(&mut self, orders: &Sender<Order>) -> bool {
        let Some(bolt) = self.set(orders) else { return false };
        let sync = self.begin(orders, threads::sync);
        let has_ended = |this: &Self| !this.bolts.contains_key(&sync);
        self.wait(Some(KERNEL_TIMEOUT), |this| this.is_rung(bolt) || has_ended(this));
        let waits = self.is_rung(bolt) && !self.wait(Some(TRIAL_TIME), has_ended);
        self.release(bolt, Ok(()), Ok(()));
        waits
    }

    /// Returns when no bolt is set, and no change that has waited until now needs one.
    fn keep_bolts(&mut self, orders: &Sender<Order>) {
        let mut current = None;
        loop {
            let mut next = if self.filesystem.has_unsynced() { self.set(orders) } else { None };
            if next.is_some() {
                self.clear();
            } else {
                self.flags.is_clear.store(false, SeqCst);
            }
            if current.is_some() || next.is_none() {
                // Without a bolt, these changes are written through.
                let served = std::mem::take(&mut self.waiters);
                let stored = self.store();
                if stored.is_err() && next.is_none() {
                    next = self.set(orders).inspect(|_| self.clear());
                }
                if let (Err(errno), None) = (stored, next) {
                    // A waiter that has gone needs no error.
                    served.into_iter().for_each(|waiter| waiter.send(errno).unwrap_or_default());
                }
                if let Some(old) = current {
                    let kept = self.check_losses();
                    self.release(old, stored.and(kept), kept);
                }
            }
            let Some(bolt) = next else { return };
            self.wait_until_due(bolt);
            current = next;
        }
    }

    /// Lets all changes pass from now on.
    fn clear(&mut self) {
        self.flags.is_clear.store(true, SeqCst);
        self.waiters.clear();
    }

    fn set(&mut self, orders: &Sender<Order>) -> Option<u64> {
        for _ in 0..ATTEMPTS_MAX {
            if self.is_closed {
                break;
            }
            let node = self.begin(orders, threads::hold);
            self.wait(Some(KERNEL_TIMEOUT), |this| {
                !this.has_private_mount || this.bolts.get(&node).is_none_or(|bolt| bolt.lock.is_some())
            });
            let is_spoilt =
                self.bolts.get(&node).filter(|bolt| bolt.lock.is_some()).map(|bolt| bolt.is_spoilt);
            if is_spoilt == Some(false) {
                return Some(node);
            }
            self.release(node, Ok(()), Ok(()));
            is_spoilt?;
        }
        None
    }

    /// Lets a new thread do `work` with a new file.
    fn begin(&mut self, orders: &Sender<Order>, work: fn(&Inside<'_>, u64) -> Result<(), Errno>) -> u64 {
        self.last_number = self.last_number.wrapping_add(1);
        let node = bolt_file::node(self.last_number);
        if orders.send((work, node)).is_ok() {
            self.bolts.insert(node, Bolt::default());
        }
        node
    }

    fn is_rung(&self, node: u64) -> bool {
        self.bolts.get(&node).is_some_and(|bolt| bolt.is_rung)
    }

    fn wait_until_due(&mut self, node: u64) {
        let began = runtime::now();
        let is_awaited = |this: &Self| this.is_rung(node) || this.resting.iter().any(|one| !one.is_closed());
        while !self.wait(Some(LOOK_PERIOD), is_awaited)
            && !self.is_closed
            && self.filesystem.has_unsynced()
            && began.elapsed() < AGE_MAX
        {}
    }

    fn store(&mut self) -> Result<(), Errno> {
        let filesystem = self.filesystem.clone();
        let events = self.own_events.clone();
        let _storing = {
            let _runtime = self.runtime.enter();
            runtime::spawn("fuse-sync", async move {
                tell(&events, Event::Stored(filesystem.store_unsynced().await));
            })
        };
        self.wait(None, |this| this.stored.is_some());
        self.stored.take().unwrap_or(Err(Errno::NOTCONN))
    }

    /// Fails once for the changes that were lost since the last call.
    fn check_losses(&mut self) -> Result<(), Errno> {
        let told = std::mem::replace(&mut self.loss_count, self.filesystem.loss_count());
        if told == self.loss_count { Ok(()) } else { Err(Errno::IO) }
    }

    /// The kernel hands the error of a write-back to `syncfs`. So the bell gets its answer before the lock:
    /// `now` if it has rung, and else `later`, when the file is closed.
    fn release(&mut self, node: u64, now: Result<(), Errno>, later: Result<(), Errno>) {
        let Some(bolt) = self.bolts.get_mut(&node) else { return };
        bolt.verdict = Some(if bolt.bell.is_empty() { later } else { Ok(()) });
        bolt.bell.drain(..).for_each(|reply| reply(now));
        bolt.lock.take().into_iter().for_each(|reply| reply(Ok(())));
    }

    /// Handles events until `holds`, and then returns true. False after the timeout, or if the mount ends.
    fn wait(&mut self, timeout: Option<Duration>, holds: impl Fn(&Self) -> bool) -> bool {
        let began = runtime::now();
        while !holds(self) {
            let left = timeout.map(|timeout| timeout.saturating_sub(began.elapsed()));
            if self.is_closed || left == Some(Duration::ZERO) {
                return false;
            }
            self.hear(left);
        }
        true
    }

    fn hear(&mut self, timeout: Option<Duration>) {
        let event = match timeout {
            Some(timeout) => self.events.recv_timeout(timeout).ok(),
            None => self.events.recv().ok(),
        };
        match event {
            Some(Event::Wanted(waiter)) if !self.flags.is_clear.load(SeqCst) => self.waiters.push(waiter),
            Some(Event::Wanted(_)) | None => {}
            Some(Event::Rest(waiter)) => self.resting.push(waiter),
            Some(Event::Closed) => self.is_closed = true,
            Some(Event::Write(node, write, reply)) => self.note_write(node, write, reply),
            Some(Event::Ended(node, result)) => {
                self.bolts.remove(&node);
                self.failure = result.err().or(self.failure);
            }
            Some(Event::Left(result)) => {
                self.has_private_mount = false;
                self.failure = result.err().or(self.failure);
            }
            Some(Event::Stored(result)) => self.stored = Some(result),
        }
    }

    fn note_write(&mut self, node: u64, write: BoltWrite, reply: WriteReply) {
        let Some(bolt) = self.bolts.get_mut(&node) else { return reply(Ok(())) };
        match (write, bolt.verdict) {
            (BoltWrite::Bell, Some(verdict)) => reply(verdict),
            (BoltWrite::Bell, None) => {
                bolt.is_rung = true;
                // Until it has the lock, the thread may dirty this page again, and then waits for the answer.
                if bolt.lock.is_some() { bolt.bell.push(reply) } else { reply(Ok(())) }
            }
            (BoltWrite::Lock, Some(_)) => reply(Ok(())),
            (BoltWrite::Lock, None) => bolt.lock = Some(reply),
            (BoltWrite::LockPage, _) => {
                bolt.is_spoilt = true;
                reply(Ok(()));
            }
        }
    }
}
