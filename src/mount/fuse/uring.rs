//! FUSE over io_uring: one queue for each processor that the machine can have, one thread pinned to each.
//!
//! ```text
//! kernel ── entry 7 holds a request ──> task of the queue ── Server::serve ──> handler
//!                                                   ^                            │ answer into entry 7
//!        <── commit 7, fetch requests ──────────────┴── done: 7 (wakes the task) <┘
//! ```
//!
//! The thread of a queue has its own runtime. In that runtime, the queue is one task, and brief handlers
//! ([`Filesystem::is_brief`]) are other tasks. So a request with a brief handler is answered without waking
//! another thread, even if the handler asks a server. While all requests are answered at once, the thread
//! waits in the ring itself (`burst`). The runtime still gets its turn within two milliseconds.
//!
//! A request occupies its entry until it is answered. Requests that wait for locks may occupy all but
//! [`Options::RING_RESERVE`] entries of a queue, so that an unlock always finds one. Until its payload is
//! first used, an entry takes memory only for its header. FORGET and INTERRUPT still arrive through
//! `/dev/fuse`.

use std::fs;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use rustix::thread::CpuSet;
use tokio::sync::oneshot;
use zerocopy::FromBytes;

use super::abi::{self, opcode};
use super::burst::Burst;
use super::connection::Connection;
use super::device::Device;
use super::encode::Encoded;
use super::error::Errno;
use super::filesystem::Filesystem;
use super::handover_gate::{Received, ReplyChannel};
use super::lifecycle::{END_TIMEOUT, spawn};
use super::options::Options;
use super::ring::{Committer, Completion, Ring};
use super::ring_memory::{Layout, Region, Slot};
use super::serve::{Server, Shared, Sink};
use crate::runtime::{self, Handle, Local};

/// Even in a small queue, requests that wait for locks may occupy this many entries.
const WAITS_MIN: usize = 32;

/// After this many turns without a pause, the queue yields so that handlers can run. Otherwise a continuous
/// stream of requests that are answered at once would starve the handlers.
const TURNS_MAX: usize = 8;

/// Shorter writes are copied out of their entries, which costs less than lending.
const LENT_LEN_MIN: usize = 32 << 10;

/// The switch of the kernel module that enables FUSE over io_uring.
const SWITCH: &str = "/sys/module/fuse/parameters/enable_uring";

/// The parts of a queue that are shared with the tasks that answer its requests.
struct Queue {
    number: u16,
    done: Mutex<Vec<Done>>,
    orders: Mutex<Vec<Order>>,
    task: AtomicWaker,
    stopped: AtomicBool,
    waiting: AtomicUsize,
    waiting_max: usize,
}

/// Work for the thread of a queue, during a replacement.
enum Order {
    /// Serve a request that an earlier program has received in this entry.
    Adopt(Arc<Region>, usize, Received),
    /// Send all answers and fetch all requests. Then say where the entries lie.
    Settle(oneshot::Sender<Vec<Layout>>),
}

/// An entry that holds an answer.
struct Done {
    slot: Slot,
    unique: u64,
    committer: Committer,
}

impl Queue {
    fn order(&self, order: Order) {
        self.orders.lock().push(order);
        self.task.wake();
    }

    fn push(&self, done: Done) {
        self.done.lock().push(done);
        self.task.wake();
    }
}

/// The destination of the answer to one request.
struct RingSink {
    slot: Slot,
    queue: Arc<Queue>,
    waits: bool,
}

impl RingSink {
    fn send_by(mut self, committer: Committer, unique: u64, answer: Result<Encoded, Errno>) {
        self.slot.answer(unique, answer);
        if self.waits {
            self.queue.waiting.fetch_sub(1, Ordering::Relaxed);
        }
        self.queue.push(Done { slot: self.slot, unique, committer });
    }
}

impl Sink for RingSink {
    fn origin(&self) -> ReplyChannel {
        let region = self.slot.region().layout().address;
        ReplyChannel::Ring { queue: self.queue.number, region, index: self.slot.index() }
    }

    fn send(self, unique: u64, answer: Result<Encoded, Errno>) {
        self.send_by(Committer::Owner, unique, answer);
    }

    fn send_aside(self, unique: u64, answer: Result<Encoded, Errno>, _: &Shared) {
        self.send_by(Committer::Worker, unique, answer);
    }

    fn may_wait(&mut self) -> bool {
        let queue = &self.queue;
        self.waits = queue.waiting.fetch_add(1, Ordering::Relaxed) < queue.waiting_max;
        if !self.waits {
            queue.waiting.fetch_sub(1, Ordering::Relaxed);
        }
        self.waits
    }
}

/// An entry whose payload a handler reads in place. It goes back to the kernel with its last reference.
struct Loan {
    origin: ReplyChannel,
    sink: Option<RingSink>,
    answer: Mutex<Option<(u64, Result<Encoded, Errno>)>>,
}

impl Drop for Loan {
    fn drop(&mut self) {
        if let Some((sink, (unique, answer))) = self.sink.take().zip(self.answer.get_mut().take()) {
            sink.send(unique, answer);
        }
    }
}

/// A reference to a [`Loan`]: the owner of its data, or the destination of its answer.
#[derive(Clone)]
struct Lent(Arc<Loan>);

impl AsRef<[u8]> for Lent {
    fn as_ref(&self) -> &[u8] {
        self.0.sink.as_ref().and_then(|sink| sink.slot.request()).map_or(&[], |(.., payload)| payload)
    }
}

impl Sink for Lent {
    fn origin(&self) -> ReplyChannel {
        self.0.origin
    }

    fn send(self, unique: u64, answer: Result<Encoded, Errno>) {
        *self.0.answer.lock() = Some((unique, answer));
    }

    /// Only writes are lent, and their answers lock no page.
    fn send_aside(self, unique: u64, answer: Result<Encoded, Errno>, _: &Shared) {
        self.send(unique, answer);
    }

    /// Only writes are lent, and they wait for no lock.
    fn may_wait(&mut self) -> bool {
        false
    }
}

/// A queue with its ring. The ring is created before the kernel is told to use rings.
struct Prepared {
    queue: Arc<Queue>,
    ring: Ring,
}

/// The rings for a new mount.
pub struct Rings {
    queues: Vec<Prepared>,
    /// Maximum number of bytes that the payloads of one queue keep while they are not in use.
    idle_len_max: usize,
}

/// The rings of a running mount. Their threads end when this is dropped.
pub struct RunningRings(Vec<Arc<Queue>>);

/// The queues of a mount, for a replacement. A mount without rings has none.
#[derive(Default)]
pub struct Queues(Vec<Arc<Queue>>);

impl Queues {
    /// Returns when the kernel has all answers so far, and the server all requests: where the entries lie.
    /// `None` if a queue has ended.
    pub async fn settle(&self) -> Option<Vec<Layout>> {
        let mut layouts = Vec::new();
        for queue in &self.0 {
            let (tell, told) = oneshot::channel();
            queue.order(Order::Settle(tell));
            layouts.extend(runtime::timeout(END_TIMEOUT, told).await.ok()?.ok()?);
        }
        Some(layouts)
    }

    /// Serves a request that an earlier program has received. `None` if there is no such entry.
    pub fn adopt(&self, queue: u16, region: &Arc<Region>, index: usize, request: Received) -> Option<()> {
        let queue = self.0.get(usize::from(queue))?;
        if index >= region.count() {
            return None;
        }
        queue.order(Order::Adopt(region.clone(), index, request));
        Some(())
    }
}

impl RunningRings {
    pub fn queues(&self) -> Queues {
        Queues(self.0.clone())
    }
}

impl Rings {
    /// Creates the rings. The error says why that is impossible.
    pub fn prepare(options: &Options) -> Result<Self, String> {
        switch_on()?;
        let count = possible_processors()?;
        let depth = usize::from(options.ring_depth).max(2 * WAITS_MIN);
        let page_len = rustix::param::page_size();
        let prepare = |number: u16| -> Result<Prepared, Errno> {
            let region = Region::map(depth, options.io_len_max as usize, page_len)?;
            let ring =
                Ring::new(number, region).map_err(|e| Errno::from_io_error(&e).unwrap_or(Errno::NOSYS))?;
            let queue = Arc::new(Queue {
                number,
                done: Mutex::default(),
                orders: Mutex::default(),
                task: AtomicWaker::new(),
                stopped: AtomicBool::new(false),
                waiting: AtomicUsize::new(0),
                waiting_max: depth.saturating_sub(usize::from(Options::RING_RESERVE)).max(WAITS_MIN),
            });
            Ok(Prepared { queue, ring })
        };
        let queues = (0..count).map(prepare).collect::<Result<_, _>>();
        let queues = queues.map_err(|e| format!("the system cannot create a ring: {e}"))?;
        // Let each queue keep the memory of at least two full payloads. With less, each large request would
        // need new memory pages.
        let least = 2 * options.io_len_max as usize;
        Ok(Self { queues, idle_len_max: (options.ring_memory_max / usize::from(count)).max(least) })
    }

    /// Starts the threads, and returns when the kernel has accepted all rings. After an error all threads
    /// stop, and the mount is no longer usable. `connection` is the kernel's FUSE connection; that
    /// connection is aborted if a ring fails.
    pub fn start<F: Filesystem>(
        self,
        device: &Device,
        server: &Arc<Server<F>>,
        connection: Connection,
    ) -> Result<RunningRings, String> {
        let (report, reports) = mpsc::channel();
        let running = RunningRings(self.queues.iter().map(|prepared| prepared.queue.clone()).collect());
        for Prepared { queue, ring } in self.queues {
            let name = format!("fuse-ring-{}", queue.number);
            let mut thread = QueueThread {
                queue,
                ring,
                device: device.clone(),
                server: server.clone(),
                in_use: 0,
                burst: Burst::default(),
                settling: Vec::new(),
                idle_len_max: self.idle_len_max,
                connection,
            };
            let report = report.clone();
            let spawned = spawn(name, move || {
                let begun = Local::new().and_then(|local| {
                    local.run(async { thread.begin() })?;
                    Ok(local)
                });
                let (began, local) = match begun {
                    Ok(local) => (Ok(()), Some(local)),
                    Err(error) => (Err(error), None),
                };
                // An error means that another queue has failed first.
                let _ = report.send(began);
                // Drop the sender now: the receiver waits for reports until all senders are dropped.
                drop(report);
                if let Some(local) = local {
                    local.run(thread.run());
                }
            });
            spawned.map_err(|e| e.to_string())?;
        }
        drop(report);
        match reports.iter().find_map(Result::err) {
            Some(e) => Err(format!("the kernel refuses a ring: {e}")),
            None => Ok(running),
        }
    }
}

/// Tells the threads to end.
impl Drop for RunningRings {
    fn drop(&mut self) {
        for queue in &self.0 {
            queue.stopped.store(true, Ordering::SeqCst);
            queue.task.wake();
        }
    }
}

/// The thread of one queue.
struct QueueThread<F> {
    queue: Arc<Queue>,
    ring: Ring,
    device: Device,
    server: Arc<Server<F>>,
    /// How many entries hold a request or an answer.
    in_use: usize,
    burst: Burst,
    /// Who waits until there is nothing left to do.
    settling: Vec<oneshot::Sender<Vec<Layout>>>,
    idle_len_max: usize,
    connection: Connection,
}

impl<F: Filesystem> QueueThread<F> {
    fn begin(&mut self) -> std::io::Result<()> {
        let mut here = CpuSet::new();
        here.set(usize::from(self.queue.number));
        if let Err(e) = rustix::thread::sched_setaffinity(None, &here) {
            // The processor does not exist, or this process may not use it. The thread then serves the queue
            // from another processor.
            logs::debug!(queue = self.queue.number, error = %e, "the thread of a queue is not pinned to its processor");
        }
        self.ring.enable()?;
        self.ring.register(self.device.fd())?;
        self.ring.submit()?;
        // If the kernel has refused the entries, `submit` has already fetched the completions with the
        // errors.
        let mut early = Vec::new();
        while let Some(completion) = self.ring.completed() {
            if let Completion::Failed(errno) = completion {
                return Err(errno.into());
            }
            early.push(completion);
        }
        early.into_iter().for_each(|completion| self.complete(completion));
        Ok(())
    }

    /// Serves the queue until it is stopped or fails. At the end, waits a limited time for requests in
    /// progress, because their handlers run on this thread.
    async fn run(&mut self) {
        let queue = self.queue.clone();
        let served = async {
            poll_fn(|cx| self.poll_until(cx, |this| this.queue.stopped.load(Ordering::SeqCst))).await?;
            let answered = poll_fn(|cx| self.poll_until(cx, |this| this.in_use == 0));
            match runtime::timeout(END_TIMEOUT, answered).await {
                Ok(answered) => answered,
                Err(_) => {
                    logs::warn!(queue = queue.number, "some requests do not end: not waiting for them");
                    Ok(())
                }
            }
        };
        if let Err(e) = served.await {
            // Abort the mount. Otherwise callers on this processor would wait forever and could not even be
            // killed.
            logs::error!(
                queue = queue.number,
                error = %e,
                "a queue has failed and the mount was aborted: mount the directory again"
            );
            self.connection.abort();
        }
    }

    /// Ready when there is nothing left to do and `ends` returns true, or when the queue fails.
    fn poll_until(
        &mut self,
        cx: &mut Context<'_>,
        ends: impl Fn(&Self) -> bool,
    ) -> Poll<std::io::Result<()>> {
        // Register the waker first. Events after the registration wake this task, and the loop below finds
        // the earlier events.
        self.queue.task.register(cx.waker());
        self.ring.wake_on_signal(cx)?;
        self.take_orders();
        self.note_tasks();
        for _ in 0..TURNS_MAX {
            match self.turn() {
                Ok(true) => {}
                Ok(false) if ends(self) => return Poll::Ready(Ok(())),
                Ok(false) => {
                    self.tell_settled(cx);
                    self.ring.wake_without_signal(cx);
                    return Poll::Pending;
                }
                Err(e) => match Errno::from_io_error(&e) {
                    // Completions that did not fit into the completion queue are fetched in the next turn.
                    Some(Errno::INTR | Errno::AGAIN | Errno::BUSY) => break,
                    _ => return Poll::Ready(Err(e)),
                },
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Call this when there is nothing left to do. The workers may still have answers.
    fn tell_settled(&mut self, cx: &mut Context<'_>) {
        // The replacement may have been given up.
        self.settling.retain(|tell| !tell.is_closed());
        if !self.settling.is_empty() && self.ring.poll_workers(cx).is_ready() {
            for tell in self.settling.drain(..) {
                let _ = tell.send(self.ring.layouts());
            }
        }
    }

    fn note_tasks(&mut self) {
        self.burst.note_tasks(Handle::current().metrics().num_alive_tasks());
    }

    fn take_orders(&mut self) {
        let orders = std::mem::take(&mut *self.queue.orders.lock());
        for order in orders {
            self.burst.end();
            match order {
                Order::Settle(tell) => self.settling.push(tell),
                Order::Adopt(region, index, request) => {
                    self.in_use += 1;
                    let slot = self.ring.adopt(region, index);
                    let sink = RingSink { slot, queue: self.queue.clone(), waits: false };
                    self.server.serve(&request.header, request.body, sink);
                }
            }
        }
    }

    /// Gives answered entries back to the kernel, and fetches new requests. False if there were none of
    /// either.
    fn turn(&mut self) -> std::io::Result<bool> {
        if self.burst.is_on() {
            self.ring.submit_and_wait()?;
        } else {
            self.ring.submit()?;
        }
        let mut any = false;
        while let Some(completion) = self.ring.completed() {
            any = true;
            self.complete(completion);
        }
        self.ring.trim(self.idle_len_max);
        let committed = self.commit();
        self.note_tasks();
        // A handler that waits needs the runtime. A replacement and a stop need a turn without work.
        if self.in_use > 0 || !self.settling.is_empty() || self.queue.stopped.load(Ordering::SeqCst) {
            self.burst.end();
        }
        Ok(committed? || any)
    }

    fn complete(&mut self, completion: Completion) {
        match completion {
            Completion::Request(mut slot) => {
                self.in_use += 1;
                self.burst.note_request();
                let Some((header, args, payload)) = slot.request() else {
                    logs::error!(queue = self.queue.number, ?slot, "malformed request, answered with EIO");
                    // The answer is sent within this turn.
                    let unique = slot.commit_id();
                    slot.answer(unique, Err(Errno::IO));
                    self.queue.done.lock().push(Done { slot, unique, committer: Committer::Owner });
                    return;
                };
                if matches!(header.opcode, opcode::OPEN | opcode::CREATE | opcode::RELEASE) {
                    // A program that goes from file to file would start a timer for every few requests.
                    self.burst.end();
                }
                let lends = (header.opcode, header.extensions_len) == (opcode::WRITE, 0)
                    && payload.len() >= LENT_LEN_MIN
                    && abi::WriteIn::read_from_bytes(args)
                        .is_ok_and(|write| self.server.filesystem.borrows_writes(write.flags));
                let body = Bytes::from(if lends { args.to_vec() } else { [args, payload].concat() });
                let sink = RingSink { slot, queue: self.queue.clone(), waits: false };
                if lends {
                    let lent = Lent(Arc::new(Loan {
                        origin: sink.origin(),
                        sink: Some(sink),
                        answer: Mutex::default(),
                    }));
                    self.server.serve_lent(&header, body, Bytes::from_owner(lent.clone()), lent);
                } else {
                    self.server.serve(&header, body, sink);
                }
            }
            Completion::Unsent { slot, unique, committer } => {
                self.in_use += 1;
                self.queue.done.lock().push(Done { slot, unique, committer });
            }
            Completion::Probed => {}
            Completion::Tick => self.burst.tick(),
            // The mount is gone.
            Completion::Failed(Errno::NOTCONN | Errno::CONNABORTED | Errno::NODEV | Errno::CANCELED) => {}
            Completion::Failed(errno) => {
                logs::warn!(queue = self.queue.number, error = %errno, "the kernel dropped an entry of a ring");
            }
        }
    }

    /// Sends the answers that are ready. False if there were none.
    fn commit(&mut self) -> std::io::Result<bool> {
        let mut done = std::mem::take(&mut *self.queue.done.lock()).into_iter();
        let any = done.len() > 0;
        while let Some(Done { slot, unique, committer }) = done.next() {
            if let Err((slot, e)) = self.ring.commit(self.device.fd(), slot, unique, committer) {
                // Try again in the next turn: without an answer, the callers would wait forever.
                let mut waiting = self.queue.done.lock();
                waiting.push(Done { slot, unique, committer });
                waiting.extend(done);
                return Err(e);
            }
            self.in_use = self.in_use.saturating_sub(1);
        }
        Ok(any)
    }
}

/// Turns the kernel's switch on, which only root may do. The kernel then offers rings to new mounts.
fn switch_on() -> Result<(), String> {
    let state = fs::read_to_string(SWITCH)
        .map_err(|_| "this kernel has no FUSE over io_uring (Linux 6.14 and newer have)".to_owned())?;
    if state.trim() == "Y" {
        return Ok(());
    }
    fs::write(SWITCH, "Y").map_err(|e| format!("as root, write Y into {SWITCH} ({e})"))?;
    logs::info!(
        switch = SWITCH,
        "FUSE over io_uring was turned on for this machine; it stays on for filesystems that are mounted later. Mounts with the transport dev do not \
         touch the switch"
    );
    Ok(())
}

/// The number of processors that this machine can have: the kernel needs a queue for each.
fn possible_processors() -> Result<u16, String> {
    const FILE: &str = "/sys/devices/system/cpu/possible";
    let text = fs::read_to_string(FILE).map_err(|e| format!("{FILE}: {e}"))?;
    count_in(&text).filter(|count| *count > 0).ok_or_else(|| format!("{FILE} says {text:?}"))
}

/// How many numbers a list such as `0-3,8` contains.
fn count_in(list: &str) -> Option<u16> {
    let count = |range: &str| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let first = first.parse::<u16>().ok()?;
        let last = last.parse::<u16>().ok()?;
        last.checked_sub(first)?.checked_add(1)
    };
    list.trim().split(',').try_fold(0u16, |sum, range| sum.checked_add(count(range)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processors_are_counted() {
        assert_eq!(count_in("0\n"), Some(1));
        assert_eq!(count_in("0-1\n"), Some(2));
        assert_eq!(count_in("0-3,8-11,15"), Some(9));
        assert_eq!(count_in("3-0"), None);
        assert_eq!(count_in(""), None);
    }
}
