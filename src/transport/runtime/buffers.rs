//! Large buffers that are reused: the memory of blocks in transit.
//!
//! `net` receives blocks into them; the block store and the command line read files into them. New memory is
//! expensive: the system zeroes each page at its first use, and that costs as much as copying the block
//! (decision 0012). So a dropped buffer is kept for the next request.
//! Holds: at most [`KEPT_MAX`] unused bytes are kept; buffers that were unused for longer than [`IDLE_MAX`]
//! are freed by the next drop of a buffer, or by [`free_idle_buffers`]; [`Buffer::freeze`] gives out only the
//! bytes that the owner has filled; a huge page is requested only if buffers fill it.
//! Not here: a limit for buffers in use. The callers set that limit, through the number of requests in flight
//! or the memory budget of a client.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::pages::{HUGE, Pages};
use super::{Instant, StopSignal, now, sleep};

/// The minimum length of a buffer that is kept for reuse. For shorter buffers the allocator is just as fast.
pub const BUFFER_KEPT_MIN: usize = 256 << 10;
/// Maximum number of unused bytes that one process keeps: sixteen blocks, as many as four clients of a data
/// server have in flight.
pub const KEPT_MAX: usize = 64 << 20;
/// A buffer that was unused for this long is freed.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// The size of a page. Direct I/O needs memory aligned to the disk's sectors, which are at most this large.
const ALIGN: usize = 4096;
/// The room that the header takes at the start of a block's file.
pub const HEAD_ROOM: usize = 512;
/// The lengths of large buffers are rounded up to a multiple of this, so that a kept buffer fits the next
/// request.
const STEP: usize = 256 << 10;
/// Maximum number of bytes that come with a block: its head and padding on disk, or the message around it on
/// the wire.
const BESIDE_MAX: usize = 16 << 10;

/// The memory for one chunk of a block. Such buffers share huge pages, because a data server writes chunks to
/// its disk from where they have arrived.
const CHUNK_ROOM: usize = STEP + BESIDE_MAX + ALIGN;

static POOL: Mutex<Pool> = Mutex::new(Pool { unused: Vec::new(), byte_count: 0 });

/// Unused memory, the oldest first.
struct Pool {
    unused: Vec<(Memory, Instant)>,
    byte_count: usize,
}

impl Pool {
    /// Takes the most recently kept memory of exactly this length: part of it is probably still in the
    /// processor's cache.
    fn take(&mut self, len: usize) -> Option<Memory> {
        let at = self.unused.iter().rposition(|(memory, _)| memory.len() == len)?;
        self.byte_count -= len;
        Some(self.unused.remove(at).0)
    }

    /// Keeps `memory`. Returns the buffers that exceed the limit or are too old, so that the caller can free
    /// them outside the lock.
    fn keep(&mut self, memory: Memory, at: Instant) -> Vec<(Memory, Instant)> {
        self.byte_count += memory.len();
        self.unused.push((memory, at));
        self.trim(at)
    }

    /// Removes and returns the buffers that exceed the limit or are too old at the time `at`.
    fn trim(&mut self, at: Instant) -> Vec<(Memory, Instant)> {
        let mut gone = 0;
        for (memory, since) in &self.unused {
            if self.byte_count <= KEPT_MAX && at.saturating_duration_since(*since) <= IDLE_MAX {
                break;
            }
            self.byte_count -= memory.len();
            gone += 1;
        }
        self.unused.drain(..gone).collect()
    }
}

/// Frees idle buffers until the stop signal. Without this task, a process that makes only small requests from
/// some point on would keep the buffers of its last large requests.
pub async fn free_idle_buffers(stop: StopSignal) {
    while stop.until(sleep(IDLE_MAX / 2)).await.is_some() {
        let gone = POOL.lock().trim(now());
        drop(gone);
    }
}

/// Some bytes of memory.
#[derive(Debug)]
enum Memory {
    /// From the allocator.
    Heap(Vec<u8>),
    /// The first `len` bytes of `pages`.
    Huge { pages: Pages, len: usize },
}

impl Memory {
    /// Allocates `len` zeroed bytes, in huge pages if they suit and the system has some. A disk request
    /// handles each page of memory separately, so one huge page costs less than 512 small ones (decision
    /// 0012).
    fn new(len: usize) -> Self {
        let pages = (len >= HUGE || len == CHUNK_ROOM).then(|| Pages::new(len.max(HUGE))).flatten();
        let mut parts = pages.into_iter().flat_map(|all| all.cut(len)).map(|pages| Self::Huge { pages, len });
        let first = parts.next().unwrap_or_else(|| Self::Heap(vec![0; len]));
        parts.for_each(Self::keep);
        first
    }

    /// Gives the memory to the pool.
    fn keep(self) {
        let gone = POOL.lock().keep(self, now());
        drop(gone);
    }

    fn len(&self) -> usize {
        match self {
            Self::Heap(memory) => memory.len(),
            Self::Huge { len, .. } => *len,
        }
    }
}

impl Deref for Memory {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Heap(memory) => memory,
            Self::Huge { pages, len } => &pages[..*len],
        }
    }
}

impl DerefMut for Memory {
    fn deref_mut(&mut self) -> &mut [u8] {
        match self {
            Self::Heap(memory) => memory,
            Self::Huge { pages, len } => &mut pages[..*len],
        }
    }
}

/// Memory of a known length, to be filled and then frozen into [`Bytes`]. When the last `Bytes` that refers
/// to the memory is dropped, the memory is kept for the next buffer.
#[derive(Debug)]
pub struct Buffer {
    memory: Memory,
    begin: usize,
    len: usize,
}

impl Buffer {
    /// Returns a buffer of `len` bytes with arbitrary contents. Aligns the buffer so that its byte `at` lies
    /// `page_offset` bytes after the start of a page of memory.
    #[must_use]
    pub fn new(len: usize, at: usize, page_offset: usize) -> Self {
        let steps = len.saturating_sub(BESIDE_MAX).div_ceil(STEP);
        let room = if len < BUFFER_KEPT_MIN { len } else { steps * STEP + BESIDE_MAX } + ALIGN;
        let kept = if room < BUFFER_KEPT_MIN { None } else { POOL.lock().take(room) };
        let memory = kept.unwrap_or_else(|| Memory::new(room));
        let begin = (memory.as_ptr() as usize + at).wrapping_neg().wrapping_add(page_offset) % ALIGN;
        Self { memory, begin, len }
    }

    /// The first `len` bytes, which the caller has filled.
    #[must_use]
    pub fn freeze(mut self, len: usize) -> Bytes {
        self.len = self.len.min(len);
        Bytes::from_owner(self)
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.begin..self.begin + self.len]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.begin..self.begin + self.len]
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let memory = std::mem::replace(&mut self.memory, Memory::Heap(Vec::new()));
        if memory.len() >= BUFFER_KEPT_MIN && memory.len() <= KEPT_MAX {
            memory.keep();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_lies_at_the_requested_offset_in_its_page_for_every_length() {
        for len in [1, 100_000, BUFFER_KEPT_MIN, 4 << 20, (4 << 20) + BESIDE_MAX, 5_000_001] {
            for (at, offset) in [(0, 0), (1, 0), (40, 512), (511, 0), (512, 512), (4096, 4095), (5000, 512)] {
                let buffer = Buffer::new(len, at, offset);
                assert_eq!(buffer.len(), len, "at={at}");
                assert_eq!((buffer.as_ptr() as usize + at) % ALIGN, offset, "len={len} at={at}");
            }
        }
    }

    #[test]
    fn only_filled_bytes_are_given_out() {
        let mut buffer = Buffer::new(1 << 20, 0, 0);
        buffer[..5].copy_from_slice(b"block");
        let bytes = buffer.freeze(5);
        assert_eq!(bytes, "block");
        assert_eq!(Buffer::new(3, 0, 0).freeze(7).len(), 3);
    }

    #[test]
    fn memory_is_kept_for_the_next_buffer_of_its_length_up_to_the_limit() {
        let mut kept = Pool { unused: Vec::new(), byte_count: 0 };
        let at = now();
        let mib = 1 << 20;
        let filled = |with, len| Memory::Heap(vec![with; len]);
        assert!(kept.keep(filled(1, mib), at).is_empty());
        assert!(kept.keep(filled(2, 2 * mib), at).is_empty());
        assert!(kept.take(3 * mib).is_none());
        assert_eq!(kept.take(mib).unwrap()[..], vec![1; mib]);
        assert!(kept.take(mib).is_none());
        // 64 MiB fit; one more pushes out the oldest.
        assert!((0..62).all(|_| kept.keep(filled(3, mib), at).is_empty()));
        assert_eq!(kept.byte_count, KEPT_MAX);
        let gone = kept.keep(filled(4, mib), at);
        assert_eq!(gone.iter().map(|(memory, _)| memory.len()).collect::<Vec<_>>(), [2 * mib]);
        assert_eq!(kept.byte_count, KEPT_MAX - mib);
        // When a buffer is kept more than `IDLE_MAX` later, all the earlier buffers are freed.
        let later = at + IDLE_MAX + Duration::from_secs(1);
        assert_eq!(kept.keep(filled(5, mib), later).len(), 63);
        assert_eq!((kept.byte_count, kept.unused.len()), (mib, 1));
        assert!(kept.trim(later + IDLE_MAX).is_empty());
        assert_eq!(kept.trim(later + 2 * IDLE_MAX).len(), 1, "also without another drop");
        assert_eq!(kept.byte_count, 0);
    }

    #[test]
    fn memory_with_room_for_a_huge_page_begins_at_one_and_can_all_be_used() {
        for len in [HUGE, HUGE + 1, 2 * HUGE - 1, 2 * HUGE + BESIDE_MAX + ALIGN] {
            let mut memory = Memory::new(len);
            assert_eq!(memory.as_ptr() as usize % HUGE, 0, "{len}");
            assert_eq!(memory.len(), len);
            assert!(memory.iter().all(|byte| *byte == 0), "{len}");
            memory.fill(7);
            assert!(memory[..len].iter().all(|byte| *byte == 7), "{len}");
        }
        std::assert_matches!(Memory::new(HUGE - 1), Memory::Heap(_), "too short for a huge page");
    }

    #[test]
    fn memory_is_reused_once_the_last_part_of_a_block_is_dropped() {
        // No other test asks for this length.
        let len = 37 * STEP;
        let mut buffer = Buffer::new(len, 0, 0);
        buffer[0] = 7;
        let address = buffer.as_ptr();
        let bytes = buffer.freeze(len);
        let part = bytes.slice(..1);
        drop(bytes);
        assert_ne!(Buffer::new(len, 0, 0).as_ptr(), address, "it is in use");
        drop(part);
        assert!([Buffer::new(len, 0, 0), Buffer::new(len, 0, 0)].iter().any(|b| b.as_ptr() == address));
    }
}
