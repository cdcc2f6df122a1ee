//! One io_uring ring, with the operations that FUSE needs: registering an entry, answering the request in it,
//! and receiving requests.
//!
//! Used only by the thread that owns it (`uring`). Holds: an entry belongs either to the kernel or to the one
//! [`Slot`] that a completion has made from it.
#![allow(unsafe_code, reason = "submissions carry addresses")]

mod aside;

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use io_uring::squeue::{Entry128, Flags};
use io_uring::{EnterFlags, IoUring, cqueue, opcode, types};
use rustix::event::{EventfdFlags, PollFlags};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use zerocopy::IntoBytes;

use self::aside::Aside;
pub use self::aside::Committer;
use super::abi::{self, ring};
use super::error::Errno;
use super::ring_memory::{Layout, Region, Slot};
use crate::runtime;

/// The size of the submission queue. When the queue is full, its entries are submitted before more are added.
const SUBMISSIONS: u32 = 128;

/// The period of the timer that ends a wait in the ring: the resolution of the runtime's timers.
static TICK: types::Timespec = types::Timespec::new().nsec(1_000_000);
/// The number of that timer's completion. No entry has it.
const TIMER: u64 = u64::MAX - 1;
/// The longest delay of a completion that comes without a signal.
const SECOND_LOOK: Duration = Duration::from_millis(10);

const _: () = assert!(size_of::<Entry128>() == 128);

/// A ring and the memory of its entries.
pub struct Ring {
    // The ring comes first, so that it is dropped before `parts`, the memory that it refers to.
    ring: IoUring<Entry128, cqueue::Entry>,
    /// The ring's own memory, and then that of entries which an earlier program has registered.
    parts: Vec<Part>,
    /// The number of the kernel's queue that this ring serves.
    queue: u16,
    /// An eventfd that becomes readable when there are completions. The ring never reads the eventfd to reset
    /// it: each signal from the kernel wakes the runtime, even if the eventfd was readable already.
    signal: Option<AsyncFd<OwnedFd>>,
    /// True from the start of the timer until its completion is taken.
    has_timer: bool,
    second_look: Option<BoxFuture<'static, ()>>,
    aside: Aside,
}

/// A region, and for each of its entries: true while it belongs to the kernel, which uses it only during the
/// system calls of the ring's thread. A worker may use an entry at any time.
struct Part {
    region: Arc<Region>,
    given: Vec<bool>,
}

impl Part {
    fn of(region: Arc<Region>) -> Self {
        Self { given: vec![false; region.count()], region }
    }
}

/// The number of an entry is its index plus this much for each earlier part. It exceeds every `ring_depth`.
const PART_STEP: usize = 1 << 16;

/// What a completion reports.
pub enum Completion {
    /// A request has arrived.
    Request(Slot),
    /// The kernel has dropped an entry.
    Failed(Errno),
    /// No worker has sent the answer in `slot`. It must be committed again.
    Unsent { slot: Slot, unique: u64, committer: Committer },
    /// A look at a worker has ended ([`Ring::poll_workers`]).
    Probed,
    /// The timer of [`Ring::submit_and_wait`] has run out.
    Tick,
}

impl Ring {
    /// Creates a ring for the queue number `queue` and the entries of `region`. It must be
    /// [enabled](Ring::enable) before use.
    pub fn new(queue: u16, region: Arc<Region>) -> io::Result<Self> {
        let completions = u32::try_from(2 * region.count()).unwrap_or(u32::MAX);
        let ring = IoUring::builder()
            .setup_r_disabled()
            .setup_single_issuer()
            .setup_defer_taskrun()
            .setup_taskrun_flag()
            .setup_cqsize(completions.max(2 * SUBMISSIONS))
            .build(SUBMISSIONS)?;
        Ok(Self {
            ring,
            parts: vec![Part::of(region)],
            queue,
            signal: None,
            has_timer: false,
            second_look: None,
            aside: Aside::default(),
        })
    }

    /// Where the entries lie.
    pub fn layouts(&self) -> Vec<Layout> {
        self.parts.iter().map(|part| part.region.layout()).collect()
    }

    /// Takes over an entry in which an earlier program has received a request; call it once for each. The
    /// kernel keeps only the addresses of an entry, and uses them in whichever process commits it.
    pub fn adopt(&mut self, region: Arc<Region>, index: usize) -> Slot {
        if self.part_of(&region).is_none() {
            self.parts.push(Part::of(region.clone()));
        }
        // SAFETY: the completion went to the earlier program, whose memory is not ours.
        unsafe { Slot::take(region, index) }
    }

    fn part_of(&self, region: &Arc<Region>) -> Option<usize> {
        self.parts.iter().position(|part| Arc::ptr_eq(&part.region, region))
    }

    /// Binds the ring to the calling thread, which must be inside the runtime that will wait for completions.
    pub fn enable(&mut self) -> io::Result<()> {
        let signal = rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        self.ring.submitter().register_enable_rings()?;
        self.ring.submitter().register_eventfd(signal.as_raw_fd())?;
        // SAFETY: `AsyncFd` owns the descriptor, and removes it from the runtime before closing it.
        self.signal = Some(unsafe { AsyncFd::register_with_interest(signal, Interest::READABLE)? });
        self.end_with_thread()?;
        self.allow_workers()
    }

    /// Makes the kernel cancel the entries when this thread ends. Otherwise they keep the device open while
    /// the ring is mapped, and a killed program whose last thread waits for its own mount would never end.
    /// The kernel does so only for a thread that waits for another ring (`io_uring_cancel_generic`).
    fn end_with_thread(&mut self) -> io::Result<()> {
        let silent = IoUring::new(1)?;
        let wait = opcode::PollAdd::new(types::Fd(silent.as_raw_fd()), PollFlags::IN.bits().into());
        self.push(&wait.build().user_data(u64::MAX).into())?;
        self.submit()
    }

    /// Wakes the task of `cx` when the kernel next signals a completion. Completions that arrived earlier
    /// cause no wake-up, so the caller must look for them now.
    pub fn wake_on_signal(&self, cx: &mut Context<'_>) -> io::Result<()> {
        if let Some(signal) = &self.signal {
            while let Poll::Ready(ready) = signal.poll_read_ready(cx) {
                ready?.clear_ready();
            }
        }
        Ok(())
    }

    /// Wakes the task of `cx` soon if a completion may come without a signal. Call this last before a pause.
    ///
    /// The kernel signals only the first item in its list of deferred work. While a second item is half
    /// added, such as the timer's, it can run neither, and it never signals again (`io_req_local_work_add`).
    pub fn wake_without_signal(&mut self, cx: &mut Context<'_>) {
        if !self.has_timer && !self.ring.submission().taskrun() {
            self.second_look = None;
            return;
        }
        let pause = self.second_look.get_or_insert_with(|| Box::pin(runtime::sleep(SECOND_LOOK)));
        if pause.as_mut().poll(cx).is_ready() {
            self.second_look = None;
            cx.waker().wake_by_ref();
        }
    }

    /// Gives all entries to the kernel at once, because adding entries on demand could deadlock. If a request
    /// finds no free entry, the kernel holds it back until another request is answered; a newly registered
    /// entry does not help. But the requests that occupy the entries may be waiting for the request that is
    /// held back.
    pub fn register(&mut self, device: &OwnedFd) -> io::Result<()> {
        for index in 0..self.parts[0].region.count() {
            let command = abi::RingCommand { queue: self.queue, ..Default::default() };
            let vectors = self.parts[0].region.vectors(index);
            let mut entry = command_entry(device, ring::REGISTER, command, index as u64, Some(vectors));
            // Set the number of vectors (`len` in `struct io_uring_sqe`), for which the `io_uring` crate has
            // no method.
            let len = std::ptr::from_mut(&mut entry).cast::<u8>().wrapping_add(24).cast::<u32>();
            // SAFETY: the entry has 128 bytes (checked above) and is aligned to 8; `len` is at bytes 24 to
            // 27.
            unsafe { len.write(2) };
            self.push(&entry)?;
            self.parts[0].given[index] = true;
        }
        Ok(())
    }

    /// Sends the answer in `slot` to request `unique`, and gives the entry back to the kernel. An error means
    /// that the kernel accepts no submission at the moment; the caller then gets the slot back.
    pub fn commit(
        &mut self,
        device: &OwnedFd,
        slot: Slot,
        unique: u64,
        committer: Committer,
    ) -> Result<(), (Slot, io::Error)> {
        let command = abi::RingCommand { queue: self.queue, commit_id: unique, ..Default::default() };
        let part = self.part_of(slot.region()).expect("this ring has made the slot");
        let number = (part * PART_STEP + slot.index()) as u64;
        let is_aside = committer == Committer::Worker;
        let flags = if is_aside { Flags::ASYNC } else { Flags::empty() };
        let entry = command_entry(device, ring::COMMIT_AND_FETCH, command, number, None).flags(flags);
        if let Err(e) = self.push(&entry) {
            return Err((slot, e));
        }
        if is_aside {
            self.aside.add(number, unique);
        }
        self.parts[part].given[slot.give_back()] = !is_aside;
        Ok(())
    }

    /// Frees the memory of unused payloads if they hold more than `len_max` bytes. Does nothing while
    /// submissions or completions are waiting: the kernel writes into entries while this thread submits, and
    /// an entry with a completion holds a request.
    pub fn trim(&mut self, len_max: usize) {
        if self.parts.iter().map(|part| part.region.used_len()).sum::<usize>() <= len_max {
            return;
        }
        let submission = self.ring.submission();
        let quiet = submission.is_empty() && !submission.cq_overflow();
        drop(submission);
        if !quiet || !self.ring.completion().is_empty() {
            return;
        }
        let idle = || {
            self.parts.iter().flat_map(|Part { region, given }| {
                (0..given.len()).filter(|index| given[*index]).map(move |index| (region, index))
            })
        };
        if idle().map(|(region, index)| region.used_by(index)).sum::<usize>() <= len_max {
            return;
        }
        for (region, index) in idle() {
            // SAFETY: the kernel owns the entry. The entry holds no request, because a request would have a
            // completion, and no completion is left.
            unsafe { region.discard(index) };
        }
    }

    /// Submits the queued entries and fetches completions from the kernel.
    pub fn submit(&mut self) -> io::Result<()> {
        let submission = self.ring.submission();
        let idle = submission.is_empty() && !submission.taskrun() && !submission.cq_overflow();
        drop(submission);
        if idle { Ok(()) } else { self.ring.submit().map(drop) }
    }

    /// As [`Ring::submit`], but blocks until there is a completion, at the latest a [`Completion::Tick`].
    /// Many waits share one timer, because setting a timer is slow in a virtual machine.
    pub fn submit_and_wait(&mut self) -> io::Result<()> {
        self.start_timer()?;
        // A wait for the next request is idle time, which the kernel would count as iowait.
        let mut flags = EnterFlags::empty();
        flags.set(EnterFlags::NO_IOWAIT, self.ring.params().is_feature_no_iowait());
        self.ring.submitter().submit_with_args_and_flags(1, &types::SubmitArgs::new(), flags).map(drop)
    }

    fn start_timer(&mut self) -> io::Result<()> {
        if !self.has_timer {
            self.push(&opcode::Timeout::new(&raw const TICK).build().user_data(TIMER).into())?;
            self.has_timer = true;
        }
        Ok(())
    }

    /// The next available completion.
    pub fn completed(&mut self) -> Option<Completion> {
        let completion = self.ring.completion().next()?;
        let number = completion.user_data();
        let result = completion.result();
        if number == TIMER {
            self.has_timer = false;
            return Some(Completion::Tick);
        }
        if self.aside.note_probe(number, result) {
            return Some(Completion::Probed);
        }
        let unsent = self.aside.end(number, result);
        if result < 0 && unsent.is_none() {
            return Some(Completion::Failed(Errno::from_raw_os_error(-result)));
        }
        let number = usize::try_from(number).unwrap_or(usize::MAX);
        let part = &mut self.parts[number / PART_STEP];
        let index = number % PART_STEP;
        part.given[index] = false;
        // SAFETY: the entry was given to the kernel under this number, either at its registration or with an
        // answer, which consumed its `Slot`. Each handover to the kernel produces exactly one completion, and
        // this is that completion.
        let slot = unsafe { Slot::take(part.region.clone(), index) };
        Some(match unsent {
            Some((unique, committer)) => Completion::Unsent { slot, unique, committer },
            None => Completion::Request(slot),
        })
    }

    fn push(&mut self, entry: &Entry128) -> io::Result<()> {
        loop {
            // SAFETY: the addresses of the vectors and of the static `TICK` are read while the kernel accepts
            // the submission. All other addresses point into the region, which outlives the ring.
            if unsafe { self.ring.submission().push(entry) }.is_ok() {
                return Ok(());
            }
            self.submit()?;
        }
    }
}

fn command_entry(
    device: &OwnedFd,
    operation: u32,
    command: abi::RingCommand,
    number: u64,
    address: Option<u64>,
) -> Entry128 {
    let mut bytes = [0; 80];
    bytes.copy_from_slice(command.as_bytes());
    opcode::UringCmd80::new(types::Fd(device.as_raw_fd()), operation)
        .cmd(bytes)
        .addr(address)
        .build()
        .user_data(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nobody listens to the eventfd here, as if the kernel had left its signal out.
    #[tokio::test]
    async fn deferred_work_is_fetched_without_a_signal() {
        let region = Region::map(1, 1 << 16, rustix::param::page_size()).unwrap();
        let Ok(mut ring) = Ring::new(0, region) else {
            return eprintln!("skipped: this system allows no io_uring with deferred work");
        };
        ring.enable().unwrap();
        ring.start_timer().unwrap();
        let fetched = std::future::poll_fn(|cx| {
            ring.submit().unwrap();
            let completion = ring.completed();
            ring.wake_without_signal(cx);
            completion.map_or(Poll::Pending, Poll::Ready)
        });
        tokio::select! {
            biased;
            () = runtime::sleep(Duration::from_mins(1)) => panic!("nothing has woken the task"),
            completion = fetched => assert!(matches!(completion, Completion::Tick)),
        }
    }
}
