//! One io_uring ring, with the operations that FUSE needs: registering an entry, answering the request in it,
//! and receiving requests.
//!
//! Used only by the thread that owns it (`uring`). Holds: an entry belongs either to the kernel or to the one
//! [`Slot`] that a completion has made from it.
#![allow(unsafe_code, reason = "submissions carry addresses")]

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::task::{Context, Poll};

use io_uring::squeue::Entry128;
use io_uring::{IoUring, cqueue, opcode, types};
use rustix::event::EventfdFlags;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use zerocopy::IntoBytes;

use super::abi::{self, ring};
use super::error::Errno;
use super::ring_memory::{Region, Slot};

/// The size of the submission queue. When the queue is full, its entries are submitted before more are added.
const SUBMISSIONS: u32 = 128;

const _: () = assert!(size_of::<Entry128>() == 128);

/// A ring and the memory of its entries.
pub struct Ring {
    // The ring comes first, so that it is dropped before `region`, the memory that it refers to.
    ring: IoUring<Entry128, cqueue::Entry>,
    region: Arc<Region>,
    /// For each entry: true while it belongs to the kernel.
    given: Vec<bool>,
    /// The number of the kernel's queue that this ring serves.
    queue: u16,
    /// An eventfd that becomes readable when there are completions. The ring never reads the eventfd to reset
    /// it: each signal from the kernel wakes the runtime, even if the eventfd was readable already.
    signal: Option<AsyncFd<OwnedFd>>,
}

/// What a completion reports.
pub enum Completion {
    /// A request has arrived.
    Request(Slot),
    /// The kernel has dropped an entry.
    Failed(Errno),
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
        let given = vec![false; region.count()];
        Ok(Self { ring, region, given, queue, signal: None })
    }

    /// Binds the ring to the calling thread, which must be inside the runtime that will wait for completions.
    pub fn enable(&mut self) -> io::Result<()> {
        let signal = rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        self.ring.submitter().register_enable_rings()?;
        self.ring.submitter().register_eventfd(signal.as_raw_fd())?;
        // SAFETY: `AsyncFd` owns the descriptor, and removes it from the runtime before closing it.
        self.signal = Some(unsafe { AsyncFd::register_with_interest(signal, Interest::READABLE)? });
        Ok(())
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

    /// Gives all entries to the kernel at once, because adding entries on demand could deadlock. If a request
    /// finds no free entry, the kernel holds it back until another request is answered; a newly registered
    /// entry does not help. But the requests that occupy the entries may be waiting for the request that is
    /// held back.
    pub fn register(&mut self, device: &OwnedFd) -> io::Result<()> {
        for index in 0..self.region.count() {
            let command = abi::RingCommand { queue: self.queue, ..Default::default() };
            let vectors = self.region.vectors(index);
            let mut entry = command_entry(device, ring::REGISTER, command, index as u64, Some(vectors));
            // Set the number of vectors (`len` in `struct io_uring_sqe`), for which the `io_uring` crate has
            // no method.
            let len = std::ptr::from_mut(&mut entry).cast::<u8>().wrapping_add(24).cast::<u32>();
            // SAFETY: the entry has 128 bytes (checked above) and is aligned to 8; `len` is at bytes 24 to
            // 27.
            unsafe { len.write(2) };
            self.push(&entry)?;
            self.given[index] = true;
        }
        Ok(())
    }

    /// Sends the answer in `slot` to request `unique`, and gives the entry back to the kernel. An error means
    /// that the kernel accepts no submission at the moment; the caller then gets the slot back.
    pub fn commit(&mut self, device: &OwnedFd, slot: Slot, unique: u64) -> Result<(), (Slot, io::Error)> {
        let command = abi::RingCommand { queue: self.queue, commit_id: unique, ..Default::default() };
        let index = slot.index();
        if let Err(e) = self.push(&command_entry(device, ring::COMMIT_AND_FETCH, command, index as u64, None))
        {
            return Err((slot, e));
        }
        self.given[slot.give_back()] = true;
        Ok(())
    }

    /// Frees the memory of unused payloads if they hold more than `len_max` bytes. Does nothing while
    /// submissions or completions are waiting: the kernel writes into entries while this thread submits, and
    /// an entry with a completion holds a request.
    pub fn trim(&mut self, len_max: usize) {
        if self.region.used_len() <= len_max {
            return;
        }
        let submission = self.ring.submission();
        let quiet = submission.is_empty() && !submission.cq_overflow();
        drop(submission);
        if !quiet || !self.ring.completion().is_empty() {
            return;
        }
        let idle = || (0..self.given.len()).filter(|index| self.given[*index]);
        if idle().map(|index| self.region.used_by(index)).sum::<usize>() <= len_max {
            return;
        }
        for index in idle() {
            // SAFETY: the kernel owns the entry. The entry holds no request, because a request would have a
            // completion, and no completion is left.
            unsafe { self.region.discard(index) };
        }
    }

    /// Submits the queued entries and fetches completions from the kernel.
    pub fn submit(&mut self) -> io::Result<()> {
        let submission = self.ring.submission();
        let idle = submission.is_empty() && !submission.taskrun() && !submission.cq_overflow();
        drop(submission);
        if idle { Ok(()) } else { self.ring.submit().map(drop) }
    }

    /// The next available completion.
    pub fn completed(&mut self) -> Option<Completion> {
        let completion = self.ring.completion().next()?;
        let (number, result) = (completion.user_data(), completion.result());
        if result < 0 {
            return Some(Completion::Failed(Errno::from_raw_os_error(-result)));
        }
        let index = usize::try_from(number).unwrap_or(usize::MAX);
        self.given[index] = false;
        // SAFETY: the entry was given to the kernel under this number, either at its registration or with an
        // answer, which consumed its `Slot`. Each handover to the kernel produces exactly one completion, and
        // this is that completion.
        Some(Completion::Request(unsafe { Slot::take(self.region.clone(), index) }))
    }

    fn push(&mut self, entry: &Entry128) -> io::Result<()> {
        loop {
            // SAFETY: a submission holds only two kinds of addresses. The addresses of the vectors are read
            // while the kernel accepts the submission. The other addresses point into the region, which
            // outlives the ring.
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
