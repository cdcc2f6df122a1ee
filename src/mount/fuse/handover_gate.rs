//! Holds requests back while a mount passes to another program.
//!
//! The kernel cannot be told to pause. So requests keep arriving, and wait here with their bytes. Either the
//! gate opens again, or the next program gets them (decision 0052).
//! Holds: behind a closed gate, a request is either counted as running or has had no effect.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering::SeqCst};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use rustix::thread::{Pid, gettid};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::op::Op;
use super::{abi, sys};

/// Which requests pass.
#[derive(Clone, Copy, Debug)]
pub enum Stage {
    /// All requests pass.
    Open,
    /// Only those requests pass for which other requests may wait.
    Draining,
    /// No request passes.
    Closed,
    /// No request passes, and no thread reads the device.
    Sealed,
}

impl Stage {
    /// The last stage at which `op` passes.
    pub const fn of(op: &Op) -> Self {
        match op {
            // A drop of pages waits for their reads and writes, and a lock request for earlier closes.
            Op::Read { lock_owner: None, .. } | Op::Write { from_cache: true, .. } | Op::Release { .. } => {
                Self::Draining
            }
            _ => Self::Open,
        }
    }

    /// True if `op` changes nothing, and may wait for a drop of pages or for another machine. A closed gate
    /// ends that wait, and the request begins anew.
    pub const fn may_restart(op: &Op) -> bool {
        matches!(op, Op::Read { lock_owner: None, .. } | Op::Getattr { .. })
    }
}

/// Where the kernel expects the answer to a request.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum ReplyChannel {
    /// At the descriptor with this index.
    Device(usize),
    /// In entry `index` of the memory at the address `region`.
    Ring { queue: u16, region: usize, index: usize },
}

/// A request that one program has received, and the next one answers.
#[derive(Debug)]
pub struct HeldCall {
    pub origin: ReplyChannel,
    pub is_interrupted: bool,
    /// Header and body.
    pub bytes: Bytes,
}

/// A request as it has arrived.
#[derive(Clone, Debug)]
pub struct Received {
    pub origin: ReplyChannel,
    pub header: abi::InHeader,
    pub body: Bytes,
    /// The rest of the body, if it lies in the entry of a ring. A held request has none.
    pub lent: Bytes,
}

#[derive(Debug, Default)]
pub struct HandoverGate {
    stage: AtomicU8,
    changed: Notify,
    running: AtomicUsize,
    held: Mutex<BTreeMap<u64, Received>>,
    /// The threads that may be reading the device.
    readers: Mutex<Vec<Pid>>,
    unsealed: Condvar,
}

/// A request that has passed. Drop this after the answer.
pub struct Running<'g>(&'g HandoverGate);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, SeqCst);
    }
}

/// An answer that another thread sends. Its request counts as running until this is dropped.
pub struct Answering(Arc<HandoverGate>);

impl Drop for Answering {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, SeqCst);
    }
}

impl HandoverGate {
    pub fn set(&self, stage: Stage) {
        let _readers = self.readers.lock();
        self.stage.store(stage as u8, SeqCst);
        self.changed.notify_waiters();
        self.unsealed.notify_all();
    }

    fn is_beyond(&self, stage: Stage) -> bool {
        self.stage.load(SeqCst) > stage as u8
    }

    async fn until(&self, holds: impl Fn() -> bool) {
        loop {
            let changed = self.changed.notified();
            if holds() {
                return;
            }
            changed.await;
        }
    }

    /// Returns when the gate is not open.
    pub async fn closing(&self) {
        self.until(|| self.is_beyond(Stage::Open)).await;
    }

    /// Returns when no request passes.
    pub async fn closed(&self) {
        self.until(|| self.is_beyond(Stage::Draining)).await;
    }

    /// Waits until the gate is at most at the stage `last`.
    pub async fn pass(&self, last: Stage, request: &Received) -> Running<'_> {
        let mut was_held = false;
        loop {
            // Count before the look at the stage; the closer does both in the other order.
            self.running.fetch_add(1, SeqCst);
            let running = Running(self);
            if !self.is_beyond(last) {
                if was_held {
                    self.held.lock().remove(&request.header.unique);
                }
                return running;
            }
            self.hold(request);
            was_held = true;
            drop(running);
            self.until(|| !self.is_beyond(last)).await;
        }
    }

    fn hold(&self, request: &Received) {
        let body = [&request.body[..], &request.lent[..]].concat().into();
        self.held.lock().insert(request.header.unique, Received { body, lent: Bytes::new(), ..*request });
    }

    /// Like [`HandoverGate::pass`], for a request that has given up its turn and begins anew.
    pub async fn pass_again(&self, running: Running<'_>, last: Stage, request: &Received) -> Running<'_> {
        self.hold(request);
        drop(running);
        let running = self.pass(last, request).await;
        self.held.lock().remove(&request.header.unique);
        running
    }

    /// Call this while the request is still [`Running`].
    pub fn answering(self: &Arc<Self>) -> Answering {
        self.running.fetch_add(1, SeqCst);
        Answering(self.clone())
    }

    pub fn is_idle(&self) -> bool {
        self.running.load(SeqCst) == 0
    }

    /// The waiting requests, the oldest first.
    pub fn held(&self) -> Vec<Received> {
        self.held.lock().values().cloned().collect()
    }

    /// Calls `read` until it returns false, but not while the gate is sealed. EINTR must make it return.
    pub fn keep_reading(&self, mut read: impl FnMut() -> bool) {
        let thread = gettid();
        let mut goes_on = true;
        while goes_on {
            let mut readers = self.readers.lock();
            self.unsealed.wait_while(&mut readers, |_| self.is_beyond(Stage::Closed));
            readers.push(thread);
            drop(readers);
            while goes_on && !self.is_beyond(Stage::Closed) {
                goes_on = read();
            }
            self.readers.lock().retain(|other| *other != thread);
        }
    }

    /// Interrupts the threads that still read. False if there is none.
    pub fn wake_readers(&self) -> io::Result<bool> {
        let readers = self.readers.lock();
        readers.iter().try_for_each(|thread| sys::interrupt(*thread))?;
        Ok(!readers.is_empty())
    }
}
