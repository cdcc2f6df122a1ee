//! [`Pages`]: anonymous memory that begins in a huge page, and can be cut into parts with separate owners.
//!
//! `buffers` takes its memory from here. Holds: each value alone owns its range of addresses, and unmaps it.
#![allow(unsafe_code, reason = "`memmap2` cannot give a part of a mapping to another owner")]

use std::ops::{Deref, DerefMut};

use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous, munmap};
use rustix::param::page_size;

/// The size of a huge page on most processors. On other processors, a request for huge pages has no effect
/// and does no harm.
pub(super) const HUGE: usize = 2 << 20;

/// Whole pages of memory.
#[derive(Debug)]
pub(super) struct Pages {
    start: *mut u8,
    len: usize,
}

// SAFETY: like a `Box<[u8]>`, the value is the only way to its bytes.
unsafe impl Send for Pages {}
// SAFETY: as above; a shared reference only reads.
unsafe impl Sync for Pages {}

impl Pages {
    /// At least `len` zeroed bytes, from the start of a huge page on. `None` if the system refuses.
    pub(super) fn new(len: usize) -> Option<Self> {
        let mapped = (len + HUGE).next_multiple_of(page_size());
        let rights = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: without `MAP_FIXED`, a new mapping overlaps no other memory.
        let start =
            unsafe { mmap_anonymous(std::ptr::null_mut(), mapped, rights, MapFlags::PRIVATE) }.ok()?;
        let mut all = Self { start: start.cast(), len: mapped };
        drop(all.split_to(start.addr().wrapping_neg() % HUGE));
        let pages = all.split_to(len)?;
        // SAFETY: the range is a part of `pages`, and this advice changes no byte.
        if let Err(error) = unsafe { madvise(pages.start.cast(), len - len % HUGE, Advice::LinuxHugepage) } {
            logs::trace!(%error, "cannot use huge pages");
        }
        Some(pages)
    }

    /// Takes the pages with the first `len` bytes, if there are so many.
    pub(super) fn split_to(&mut self, len: usize) -> Option<Self> {
        let start = self.start;
        let len = len.next_multiple_of(page_size());
        self.len = self.len.checked_sub(len)?;
        self.start = start.wrapping_add(len);
        Some(Self { start, len })
    }

    /// Cuts the pages into as many parts of at least `len` bytes as fit. The last part gets the rest, because
    /// the system gives a huge page only to a range that is mapped as a whole.
    pub(super) fn cut(mut self, len: usize) -> Vec<Self> {
        let count = self.len / len.next_multiple_of(page_size());
        let mut parts = Vec::from_iter((1..count).filter_map(|_| self.split_to(len)));
        parts.push(self);
        parts
    }
}

impl Deref for Pages {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: the range is mapped and initialized, and belongs to this value.
        unsafe { std::slice::from_raw_parts(self.start, self.len) }
    }
}

impl DerefMut for Pages {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as above, and the reference is exclusive.
        unsafe { std::slice::from_raw_parts_mut(self.start, self.len) }
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        // SAFETY: these are whole pages, and nothing else refers to them.
        if self.len > 0
            && let Err(error) = unsafe { munmap(self.start.cast(), self.len) }
        {
            logs::warn!(%error, "cannot free the memory of a buffer");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_a_huge_page_do_not_overlap_and_outlive_each_other() {
        let mut parts = Pages::new(HUGE).unwrap().cut(300_000);
        assert_eq!((parts.len(), parts.iter().map(|part| part.len()).sum()), (6, HUGE));
        parts.iter_mut().zip(0..).for_each(|(part, number)| part.fill(number));
        for (part, number) in parts.into_iter().zip(0..) {
            assert!(part.len() >= 300_000 && *part == *vec![number; part.len()]);
        }
    }
}
