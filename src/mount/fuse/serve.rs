//! Serves one request from its bytes to its answer, in the same way for both transports.
//!
//! ```text
//! parse ── malformed ──────────────────────────────────────> Sink::send(errno)
//!   └─ Filesystem::call ── done at once (polled here) ─────> Sink::send
//!                       └─ waits: goes on as a task ────────> Sink::send
//! ```
//!
//! If the handler is brief and the thread that received the request has its own runtime, the handler
//! continues there; otherwise it continues in the runtime of the mount.
//!
//! Holds: every request gets exactly one answer, even if its handler panics (EIO); a thread of the transport
//! never waits for a handler, nor for the lock of a mapped page (`blocking_answers`).

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::task::{Context, Waker};

use bytes::Bytes;
use zerocopy::FromBytes;

use super::abi::{self, opcode};
use super::answer::Answer;
use super::blocking_answers::{AnswerThreads, MappedPages};
use super::encode::{Encoded, encode};
use super::error::Errno;
use super::filesystem::Filesystem;
use super::handover_gate::{HandoverGate, Received, ReplyChannel, Stage};
use super::interrupt::{Interrupt, Interrupts};
use super::lifecycle::Until;
use super::op::{Op, Request};
use super::parse::{Expected, Limits, parse};
use super::stats::Stats;
use super::sync_bolts::{SyncBolts, is_bolt};
use crate::runtime::{self, Handle, Instant};

/// The destination of the answer to one request.
pub trait Sink: Send + 'static {
    /// Where another program would have to answer.
    fn origin(&self) -> ReplyChannel;

    /// Sends the answer.
    fn send(self, unique: u64, answer: Result<Encoded, Errno>);

    /// Sends an answer that may put its thread to sleep, on a thread that serves no requests.
    fn send_aside(self, unique: u64, answer: Result<Encoded, Errno>, shared: &Shared);

    /// Called before a request begins to wait for a lock. Returns false if too many requests are waiting
    /// already.
    fn may_wait(&mut self) -> bool;
}

/// The parts that all requests of a mount share.
pub struct Server<F> {
    /// The filesystem that answers the requests.
    pub filesystem: Arc<F>,
    /// The parts that a request keeps until it is answered.
    pub shared: Arc<Shared>,
    /// The limits agreed with the kernel.
    pub limits: Limits,
    /// The runtime of the mount.
    pub runtime: Handle,
    /// Set if the kernel tells the mount of no sync.
    pub bolts: Option<SyncBolts>,
}

/// The parts that a request keeps until it is answered.
pub struct Shared {
    /// Holds requests back during a replacement.
    pub gate: Arc<HandoverGate>,
    /// Passes signals on to the handlers.
    pub interrupts: Arc<Interrupts>,
    /// Send answers to `/dev/fuse` aside.
    pub answer_threads: Arc<AnswerThreads>,
    /// Counts and latencies.
    pub stats: Arc<Stats>,
    /// Marks the mount as ended when its last owner drops it.
    #[allow(dead_code, reason = "it acts when it is dropped")]
    pub until_end: Until,
}

impl<F: Filesystem> Server<F> {
    /// Serves one request. Must be called inside a runtime: a brief handler ([`Filesystem::is_brief`]) that
    /// has to wait continues as a task of that runtime.
    pub fn serve<S: Sink>(&self, header: &abi::InHeader, body: Bytes, sink: S) {
        self.serve_lent(header, body, Bytes::new(), sink);
    }

    /// Like [`Server::serve`]. Unless `lent` is empty, it is the data of a write, which `body` then lacks.
    pub fn serve_lent<S: Sink>(&self, header: &abi::InHeader, body: Bytes, lent: Bytes, mut sink: S) {
        let bolts = if is_bolt(header.inode) { self.bolts.as_ref() } else { None };
        if bolts.is_none() {
            self.shared.stats.began();
        }
        let received =
            Received { origin: sink.origin(), header: *header, body: body.clone(), lent: lent.clone() };
        let parsed = parse(header, body, lent, self.limits).and_then(|(request, expected)| {
            if matches!(request.op, Op::SetlkWait(_)) && !sink.may_wait() {
                self.shared.stats.lock_wait_refused();
                return Err(Errno::NOLCK);
            }
            Ok((request, expected))
        });
        let mut reply = Reply {
            sink: Some(sink),
            unique: header.unique,
            opcode: header.opcode,
            expected: Expected::Done,
            is_direct_read: false,
            is_counted: bolts.is_none(),
            began: runtime::now(),
            shared: self.shared.clone(),
        };
        let request = match parsed {
            Ok((request, expected)) => {
                reply.expected = expected;
                reply.is_direct_read = matches!(request.op, Op::Read { lock_owner: Some(_), .. });
                request
            }
            Err(errno) => return reply.send(Err(errno)),
        };
        if let Some(bolts) = bolts {
            return bolts.serve(&request, move |answer| reply.answer(answer));
        }
        let bolts = if request.op.may_change() { self.bolts.clone() } else { None };
        let filesystem = self.filesystem.clone();
        let _elsewhere = (!filesystem.is_brief(&request.op)).then(|| self.runtime.enter());
        let interrupt = self.shared.interrupts.of(header.unique);
        let gate = self.shared.gate.clone();
        let mut handler = Box::pin(async move {
            // Locals are dropped in reverse order, so `reply` is dropped after `filesystem`. That order is
            // needed, because the mount may count as ended as soon as the reply is dropped.
            let mut reply = reply;
            let filesystem = filesystem;
            let last_stage = Stage::of(&request.op);
            let mut running = gate.pass(last_stage, &received).await;
            let answer = loop {
                let answer = if matches!(request.op, Op::SetlkWait(_)) {
                    wait_for_lock(&*filesystem, &request, &interrupt, &gate).await
                } else if Stage::may_restart(&request.op) {
                    until_closed(filesystem.call(request.clone(), interrupt.clone()), &gate).await
                } else {
                    drop(received);
                    break filesystem.call(request, interrupt).await;
                };
                match answer {
                    Some(answer) => break answer,
                    None => running = gate.pass_again(running, last_stage, &received).await,
                }
            };
            let covered = match bolts {
                Some(bolts) => bolts.cover(&*filesystem).await,
                None => Ok(()),
            };
            // A file that is open must be closed, and that close reports the error.
            let is_open = matches!(answer, Ok(Answer::Create(..)));
            reply.answer(if is_open { answer } else { answer.and_then(|answer| covered.map(|()| answer)) });
        });
        // A handler that has its answer in memory, for example in a cache, usually finishes at the first
        // poll. So poll once here: no other thread has to be woken then. A handler that waits is polled again
        // by its own task, with a real waker.
        let mut context = Context::from_waker(Waker::noop());
        // After a panic the handler is dropped, and its reply sends EIO.
        match std::panic::catch_unwind(AssertUnwindSafe(|| handler.as_mut().poll(&mut context).is_ready())) {
            Ok(true) => {}
            Ok(false) => runtime::spawn("fuse request", handler).detach(),
            Err(_) => logs::error!(opcode = header.opcode, "the handler of a request panicked"),
        }
    }

    /// Handles requests that get no answer. Returns false for all others.
    pub fn control(&self, header: &abi::InHeader, body: &[u8]) -> bool {
        match header.opcode {
            opcode::FORGET => {
                if let Ok((forget, _)) = abi::ForgetIn::read_from_prefix(body) {
                    self.forget(header.inode, forget.count);
                }
            }
            opcode::BATCH_FORGET => {
                if let Ok((batch, mut items)) = abi::BatchForgetIn::read_from_prefix(body) {
                    for _ in 0..batch.count {
                        let Ok((item, rest)) = abi::ForgetOne::read_from_prefix(items) else { break };
                        self.forget(item.inode, item.count);
                        items = rest;
                    }
                }
            }
            opcode::INTERRUPT => {
                if let Ok((interrupt, _)) = abi::InterruptIn::read_from_prefix(body) {
                    self.shared.stats.interrupted();
                    self.shared.interrupts.interrupt(interrupt.unique);
                }
            }
            _ => return false,
        }
        true
    }

    fn forget(&self, inode: u64, count: u64) {
        if is_bolt(inode) {
            return;
        }
        self.shared.stats.forgot(count);
        let forget = AssertUnwindSafe(|| self.filesystem.forget(inode, count));
        if std::panic::catch_unwind(forget).is_err() {
            logs::error!(inode, count, "forgetting an inode panicked");
        }
    }
}

/// Gives `call` up when the gate closes. The result is then `None`, and the request must begin anew.
async fn until_closed<T>(call: impl Future<Output = T>, gate: &HandoverGate) -> Option<T> {
    tokio::select! {
        biased;
        answer = call => Some(answer),
        () = gate.closed() => None,
    }
}

/// Serves a request that may wait for ever. A closing gate ends the wait as a signal would. The result is
/// then `None`, and the request must begin anew.
async fn wait_for_lock<F: Filesystem>(
    filesystem: &F,
    request: &Request,
    signal: &Interrupt,
    gate: &HandoverGate,
) -> Option<Result<Answer, Errno>> {
    let either = Arc::<Interrupts>::default();
    let mut call = Box::pin(filesystem.call(request.clone(), either.of(request.unique)));
    // The call goes on below.
    tokio::select! {
        biased;
        () = signal.interrupted() => {}
        answer = &mut call => return Some(answer),
        () = gate.closing() => {}
    }
    if signal.is_unmounted() {
        either.interrupt_all();
    } else {
        either.interrupt(request.unique);
    }
    Some(call.await).filter(|answer| !matches!(answer, Err(Errno::INTR)) || signal.is_interrupted())
}

/// Sends the answer when told to; when dropped before that, sends EIO.
struct Reply<S: Sink> {
    sink: Option<S>,
    unique: u64,
    opcode: u32,
    expected: Expected,
    is_direct_read: bool,
    /// False for a request that the transport has caused itself.
    is_counted: bool,
    began: Instant,
    shared: Arc<Shared>,
}

impl<S: Sink> Reply<S> {
    fn answer(&mut self, answer: Result<Answer, Errno>) {
        self.send(answer.and_then(|answer| encode(answer, self.expected)));
    }

    /// Sends the answer. Does nothing when called again.
    fn send(&mut self, answer: Result<Encoded, Errno>) {
        if let Some(sink) = self.sink.take() {
            // Counted before sending, so that a caller with the answer also finds it in the statistics.
            if self.is_counted {
                self.shared.stats.ended(self.opcode, self.began.elapsed(), answer.is_err());
            }
            self.shared.interrupts.answered(self.unique);
            if self.is_direct_read && MappedPages::exist() {
                sink.send_aside(self.unique, answer, &self.shared);
            } else {
                sink.send(self.unique, answer);
            }
        }
    }
}

impl<S: Sink> Drop for Reply<S> {
    fn drop(&mut self) {
        self.send(Err(Errno::IO));
    }
}
