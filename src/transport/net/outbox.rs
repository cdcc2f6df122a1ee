//! [`Outbox`]: the frames that wait to be sent on one connection, and how far the sent ones have come.
//!
//! Callers and handlers push; the connection's `link` takes. Holds: frames leave in the order in which they
//! were pushed, and each leaves whole or not at all. Behind a backlog, a frame can be withdrawn until its
//! turn comes, so a call that was given up does not delay its retry.
//!
//! ```text
//!   push --> held --> ready --> Link.writing --> socket's buffer --> acknowledged by the peer
//!             `--> withdrawn                 ^ `taken`             ^ `delivered`
//! ```

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::task::AtomicWaker;
use parking_lot::Mutex;

use crate::runtime::{Instant, now};
use crate::wire::frame::{HEADER_LEN, Header};

/// Parts up to this length are copied into one buffer with their neighbours; longer parts are sent without a
/// copy. Copying 8 KiB costs less than one more slice in a vectored write.
const PACKED_LEN_MAX: usize = 8 << 10;
/// The link takes frames until it has this many bytes: enough to share the cost of a system call, and two
/// seconds of the slowest link that is supported.
const READY_LEN_MAX: usize = 256 << 10;
/// A withdrawal looks at no more frames than this. Only a peer that ignores its credits has more.
const SEARCHED_MAX: usize = 16 << 10;

/// Frames that wait to be sent. Any task may push. A server stops reading requests while the outbox exceeds a
/// limit. So the outbox holds at most that limit, plus the replies to requests already in flight.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    queue: Mutex<Queue>,
    waker: AtomicWaker,
    /// The last time that the socket took bytes while it was backed up, that is, while its send buffer was
    /// full.
    lagging: Mutex<Option<Instant>>,
    /// Number of bytes that the socket has taken.
    taken: AtomicU64,
}

#[derive(Debug, Default)]
struct Queue {
    /// The frames that the link takes next: first `full`, then `packing`.
    full: Vec<Bytes>,
    packing: BytesMut,
    ready_len: usize,
    /// The frames behind those.
    held: VecDeque<HeldFrame>,
    /// True from the moment when the socket refuses bytes until the link takes frames again.
    is_blocked: bool,
    /// Bytes of all frames that wait.
    byte_count: usize,
    /// Bytes of all frames that were ever pushed, and of those among them that were withdrawn.
    pushed: u64,
    withdrawn: u64,
    /// The value of `withdrawn` when the peer last had everything.
    skipped: u64,
}

#[derive(Debug)]
struct HeldFrame {
    id: u64,
    header: [u8; HEADER_LEN],
    meta: Bytes,
    payload: Bytes,
}

impl Queue {
    fn make_ready(&mut self, header: &[u8], meta: impl AsRef<[u8]> + Into<Bytes>, payload: Bytes) {
        self.ready_len += header.len() + meta.as_ref().len() + payload.len();
        self.packing.extend_from_slice(header);
        self.add(meta);
        self.add(payload);
    }

    fn add(&mut self, part: impl AsRef<[u8]> + Into<Bytes>) {
        if part.as_ref().len() <= PACKED_LEN_MAX {
            self.packing.extend_from_slice(part.as_ref());
        } else {
            self.seal();
            self.full.push(part.into());
        }
    }

    fn seal(&mut self) {
        if !self.packing.is_empty() {
            let packed = self.packing.split().freeze();
            self.full.push(packed);
        }
    }
}

impl Outbox {
    /// Queues a frame, and returns the *place* of its end: the length of all frames pushed so far. A push
    /// into an empty outbox wakes the link.
    pub(super) fn push(&self, header: &Header, meta: impl AsRef<[u8]> + Into<Bytes>, payload: Bytes) -> u64 {
        let bytes = header.encode();
        let len = HEADER_LEN + meta.as_ref().len() + payload.len();
        let mut queue = self.queue.lock();
        let was_empty = queue.byte_count == 0;
        queue.byte_count += len;
        queue.pushed += len as u64;
        if queue.is_blocked || queue.ready_len >= READY_LEN_MAX || !queue.held.is_empty() {
            queue.held.push_back(HeldFrame { id: header.id, header: bytes, meta: meta.into(), payload });
        } else {
            queue.make_ready(&bytes, meta, payload);
        }
        let end = queue.pushed;
        drop(queue);
        if was_empty {
            self.waker.wake();
        }
        end
    }

    /// Takes the request or the reply `id` out. False if it is too late for that.
    pub(super) fn withdraw(&self, id: u64) -> bool {
        let mut queue = self.queue.lock();
        let index = queue.held.iter().take(SEARCHED_MAX).position(|held| held.id == id);
        let Some(held) = index.and_then(|index| queue.held.remove(index)) else { return false };
        let len = HEADER_LEN + held.meta.len() + held.payload.len();
        queue.byte_count -= len;
        queue.withdrawn += len as u64;
        true
    }

    /// Number of bytes that wait.
    pub(super) fn byte_count(&self) -> usize {
        self.queue.lock().byte_count
    }

    /// True if the socket was backed up but took bytes within the last `moment`.
    pub(super) fn is_moving(&self, moment: Duration) -> bool {
        self.lagging.lock().is_some_and(|at| at.elapsed() < moment)
    }

    /// Bytes pushed since the connection was made, and how many of them no longer wait for the socket.
    pub(super) fn progress(&self) -> (u64, u64) {
        let queue = self.queue.lock();
        (queue.pushed, self.taken() + queue.withdrawn)
    }

    /// Given that the peer has `delivered` bytes: a place up to which no frame is still on its way, and
    /// whether any frame is.
    pub(super) fn reached(&self, delivered: u64) -> (u64, bool) {
        let mut queue = self.queue.lock();
        let is_behind = delivered + queue.withdrawn < queue.pushed;
        if !is_behind {
            queue.skipped = queue.withdrawn;
        }
        (delivered + queue.skipped, is_behind)
    }

    /// Number of bytes that the socket has taken.
    pub(super) fn taken(&self) -> u64 {
        self.taken.load(Ordering::Relaxed)
    }

    /// The next push into an empty outbox wakes `waker`.
    pub(super) fn register(&self, waker: &Waker) {
        self.waker.register(waker);
    }

    /// Moves the next frames into `writing`.
    pub(super) fn take_into(&self, writing: &mut VecDeque<Bytes>) {
        let mut queue = self.queue.lock();
        while queue.ready_len < READY_LEN_MAX
            && let Some(HeldFrame { header, meta, payload, .. }) = queue.held.pop_front()
        {
            queue.make_ready(&header, meta, payload);
        }
        queue.seal();
        queue.is_blocked = false;
        let len = std::mem::take(&mut queue.ready_len);
        queue.byte_count -= len;
        writing.extend(queue.full.drain(..));
    }

    /// The socket has taken `len` more bytes.
    pub(super) fn note_taken(&self, len: usize) {
        self.taken.fetch_add(len as u64, Ordering::Relaxed);
    }

    /// The socket refuses bytes. It last took some at `written_at`.
    pub(super) fn note_blocked(&self, written_at: Instant) {
        *self.lagging.lock() = Some(written_at);
        self.queue.lock().is_blocked = true;
    }

    /// The socket has taken the end of a backlog. Those bytes are still on their way to the peer, so the
    /// connection counts as sending for a moment longer.
    pub(super) fn note_drained(&self) {
        *self.lagging.lock() = Some(now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::frame::{Decoder, Flags, widest};

    fn push(outbox: &Outbox, id: u64, len: usize) -> u64 {
        let payload = Bytes::from(vec![7; len]);
        outbox.push(&Header::over(1, 0x100, Flags::REQUEST, id, b"m", &payload).unwrap(), &b"m"[..], payload)
    }

    /// The ids of the frames that the link takes next.
    fn take(outbox: &Outbox) -> Vec<u64> {
        let mut writing = VecDeque::new();
        outbox.take_into(&mut writing);
        let mut bytes = BytesMut::from(&Vec::from(writing).concat()[..]);
        outbox.note_taken(bytes.len());
        let mut decoder = Decoder::new(widest);
        let ids = std::iter::from_fn(|| decoder.next(&mut bytes).unwrap()).map(|frame| frame.header.id);
        ids.collect()
    }

    #[test]
    fn a_request_behind_a_backlog_can_be_withdrawn_and_the_others_keep_their_order() {
        let outbox = Outbox::default();
        let ends = [(1, 10), (2, 1 << 20), (3, 1 << 20), (4, 10), (5, 1 << 20), (6, 10)];
        let ends = ends.map(|(id, len)| push(&outbox, id, len));
        assert!(!outbox.withdraw(2) && outbox.withdraw(3) && !outbox.withdraw(3));
        assert_eq!(take(&outbox), [1, 2]);
        assert_eq!(outbox.reached(outbox.taken()), (ends[1], true));
        assert_eq!(take(&outbox), [4, 5]);
        assert_eq!(take(&outbox), [6]);
        assert_eq!(outbox.reached(outbox.taken()), (ends[5], false));
        assert_eq!((outbox.byte_count(), outbox.progress()), (0, (ends[5], ends[5])));

        outbox.note_blocked(now());
        push(&outbox, 7, 10);
        assert!(outbox.withdraw(7), "even a small request waits behind a full socket");
        assert!(take(&outbox).is_empty());
    }
}
