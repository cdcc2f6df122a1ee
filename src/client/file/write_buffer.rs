//! The dirty bytes of one file, as runs that neither touch nor overlap.
//!
//! `file` writes into this buffer and takes blocks out of it. Holds: later writes replace earlier ones.
//! Not here: uploading, and bytes that are uploaded but not published.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::Semaphore;

use super::dirty_run::Run;
use crate::blocks::budget;

/// Maximum number of parts in one block, and of runs in the buffer: each part becomes an extent, and one
/// publish carries at most 1,000 extents.
pub(super) const PARTS_MAX: usize = 1000;
/// A shorter block is not worth its flushes only to align the next one.
const ALIGNING_MIN: usize = 256 << 10;

/// The dirty bytes as runs of consecutive bytes, ordered by the file offset at which each run begins.
#[derive(Debug, Default)]
pub(super) struct Dirty {
    runs: BTreeMap<u64, Run>,
    len: usize,
    /// The file offset at which the last block ended.
    taken_end: u64,
    /// True if the last block was one run of full length.
    streams: bool,
}

/// The bytes for one block, and where they belong in the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Packed {
    /// The block.
    pub(super) bytes: Bytes,
    /// (file offset, first byte in the block, length) of each part, in order.
    pub(super) parts: Vec<(u64, u32, u32)>,
}

impl Dirty {
    /// How many bytes the buffer holds.
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// True if a block should be taken out: there are enough bytes for one, or too many runs.
    pub(super) fn is_full(&self, block_len: usize) -> bool {
        self.len >= self.next_len(block_len) || self.runs.len() >= PARTS_MAX
    }

    /// The length at which the next block is full. After a flush has cut a block short, a sequential writer
    /// returns to multiples of `block_len`, so that aligned reads and overwrites meet whole blocks.
    fn next_len(&self, block_len: usize) -> usize {
        let rest = block_len - usize::try_from(self.taken_end % block_len as u64).unwrap_or(0);
        let continues = self.runs.len() == 1 && self.runs.contains_key(&self.taken_end);
        if continues && rest >= ALIGNING_MIN { rest } else { block_len }
    }

    /// The end of the last run; 0 if there is none.
    pub(super) fn end(&self) -> u64 {
        self.runs.last_key_value().map_or(0, |(offset, run)| offset + run.len() as u64)
    }

    /// True if some byte within `from..to` is dirty.
    pub(super) fn overlaps(&self, from: u64, to: u64) -> bool {
        self.runs.range(..to).next_back().is_some_and(|(offset, run)| offset + run.len() as u64 > from)
    }

    /// True if all bytes within `from..to` are dirty.
    pub(super) fn covers(&self, from: u64, to: u64) -> bool {
        self.runs.range(..=from).next_back().is_some_and(|(offset, run)| offset + run.len() as u64 >= to)
    }

    /// Writes `data` at `offset`.
    pub(super) fn write(&mut self, offset: u64, data: &[u8]) {
        self.write_with(offset, data, |_, _| {});
    }

    /// Like [`Dirty::write`]. A run that is likely to fill a block takes the block's memory from `room`.
    pub(super) fn write_for_block(
        &mut self,
        offset: u64,
        data: &[u8],
        block_len: usize,
        room: &Arc<Semaphore>,
    ) {
        let stream_at = self.streams.then_some(self.taken_end);
        let dirty_len = self.len;
        self.write_with(offset, data, |start, run| {
            if (stream_at == Some(start) || dirty_len + data.len() > block_len / 4)
                && matches!(run, Run::Growing(only) if only.len() == dirty_len)
                && let Some(room) = budget::try_take(room, block_len)
            {
                run.reserve_block(block_len, room);
            }
        });
    }

    /// Passes the run that gets `data` to `prepare` first, with its offset.
    fn write_with(&mut self, offset: u64, data: &[u8], prepare: impl FnOnce(u64, &mut Run)) {
        if data.is_empty() {
            return;
        }
        let end = offset + data.len() as u64;
        // In the common case the write continues the last run.
        let mut start = offset;
        let mut run = Run::default();
        if let Some((&first, before)) = self.runs.range_mut(..=offset).next_back()
            && first + before.len() as u64 >= offset
        {
            run = std::mem::take(before);
            self.runs.remove(&first);
            self.len -= run.len();
            start = first;
        }
        let at = usize::try_from(offset - start).unwrap_or(usize::MAX);
        prepare(start, &mut run);
        let overlap = (run.len() - at).min(data.len());
        run[at..at + overlap].copy_from_slice(&data[..overlap]);
        run.extend_from_slice(&data[overlap..]);
        // Merge the later runs that the write covers or touches.
        while let Some((&next, _)) = self.runs.range(start..=end).next() {
            let Some(later) = self.runs.remove(&next) else { break };
            self.len -= later.len();
            let skip = usize::try_from((start + run.len() as u64).saturating_sub(next)).unwrap_or(usize::MAX);
            if skip < later.len() {
                run.extend_from_slice(&later[skip..]);
            }
        }
        self.len += run.len();
        self.runs.insert(start, run);
    }

    /// Drops everything from `size` on.
    pub(super) fn cut(&mut self, size: u64) {
        for (_, run) in self.runs.split_off(&size) {
            self.len -= run.len();
        }
        if let Some((&offset, run)) = self.runs.last_key_value()
            && offset + run.len() as u64 > size
            && let Some(run) = self.runs.get_mut(&offset)
        {
            let kept = usize::try_from(size - offset).unwrap_or(usize::MAX).min(run.len());
            self.len -= run.len() - kept;
            run.truncate(kept);
        }
    }

    /// Copies of the dirty bytes within `from..to`, each with its offset.
    pub(super) fn pieces(&self, from: u64, to: u64) -> Vec<(u64, Bytes)> {
        let mut pieces = Vec::new();
        for (&first, run) in self.runs.range(..to).rev() {
            let last = first + run.len() as u64;
            if last <= from {
                // This run ends before the wanted range begins. Runs do not overlap, so all earlier runs also
                // end before the range.
                break;
            }
            let index = |n: u64| usize::try_from(n - first).unwrap_or(usize::MAX);
            let from = first.max(from);
            let to = last.min(to);
            pieces.push((from, Bytes::copy_from_slice(&run[index(from)..index(to)])));
        }
        pieces
    }

    /// Takes out up to `block_len` bytes; `None` if the buffer is empty.
    pub(super) fn take_block(&mut self, block_len: usize) -> Option<Packed> {
        if self.len == 0 {
            return None;
        }
        let want = self.next_len(block_len).min(self.len);
        let mut parts = Vec::new();
        let mut bytes = Run::default();
        while bytes.len() < want && parts.len() < PARTS_MAX {
            let Some((offset, mut run)) = self.runs.pop_first() else { break };
            let room = want - bytes.len();
            if run.len() > room {
                let rest = run.split_off(room);
                self.runs.insert(offset + room as u64, rest);
            }
            self.len -= run.len();
            self.taken_end = offset + run.len() as u64;
            let number = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
            parts.push((offset, number(bytes.len()), number(run.len())));
            if bytes.is_empty() {
                bytes = run;
            } else {
                bytes.extend_from_slice(&run);
            }
        }
        self.streams = parts.len() == 1 && bytes.len() == block_len;
        Some(Packed { bytes: bytes.freeze(), parts })
    }
}

#[cfg(test)]
#[expect(clippy::cast_possible_truncation, reason = "numbers below 300, and letters")]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_bytes_of_a_stream_leave_from_where_they_were_written() {
        let mut dirty = Dirty::default();
        let room = Arc::new(Semaphore::new(1));
        dirty.write_for_block(0, &[1; 10], 100, &room);
        assert_eq!(room.available_permits(), 1, "a small file takes no block");
        dirty.write_for_block(10, &[1; 90], 100, &room);
        dirty.take_block(100).unwrap();
        dirty.write_for_block(100, &[2], 100, &room);
        let place = dirty.runs[&100].as_ptr();
        (101..200).for_each(|at| dirty.write_for_block(at, &[2], 100, &room));
        assert_eq!(room.available_permits(), 0);
        let block = dirty.take_block(100).unwrap();
        assert_eq!((block.bytes.as_ptr(), room.available_permits()), (place, 1));
    }

    #[test]
    fn a_stream_of_writes_is_one_run() {
        let mut dirty = Dirty::default();
        for i in 0..10 {
            dirty.write(i * 10, &[i as u8; 10]);
        }
        assert!(dirty.is_full(100) && !dirty.is_full(101));
        let block = dirty.take_block(40).unwrap();
        assert_eq!(block.parts, [(0, 0, 40)]);
        assert_eq!(dirty.len(), 60);
        assert_eq!(dirty.take_block(100).unwrap().parts, [(40, 0, 60)]);
        assert!(dirty.take_block(100).is_none());
    }

    #[test]
    fn blocks_return_to_their_boundaries_after_a_flush() {
        let mut dirty = Dirty::default();
        let mut ends = Vec::new();
        for mib in 0..12 {
            dirty.write(mib << 20, &vec![7; 1 << 20]);
            if mib == 0 || dirty.is_full(4 << 20) {
                dirty.take_block(4 << 20).unwrap();
                ends.push(dirty.taken_end >> 20);
            }
        }
        assert_eq!(ends, [1, 4, 8, 12]);
    }

    #[test]
    fn a_cut_drops_everything_after_it() {
        let mut dirty = Dirty::default();
        dirty.write(0, &[1; 10]);
        dirty.write(20, &[2; 10]);
        dirty.write(40, &[3; 10]);
        dirty.cut(25);
        assert_eq!((dirty.len(), dirty.end()), (15, 25));
        dirty.cut(20);
        assert_eq!((dirty.len(), dirty.end()), (10, 10));
        dirty.cut(0);
        assert_eq!((dirty.len(), dirty.end()), (0, 0));
    }

    #[test]
    fn the_number_of_small_runs_is_bounded() {
        let mut dirty = Dirty::default();
        for i in 0..PARTS_MAX as u64 + 5 {
            dirty.write(i * 10, b"x");
        }
        assert!(dirty.is_full(1 << 20));
        assert_eq!(dirty.take_block(1 << 20).unwrap().parts.len(), PARTS_MAX);
        assert_eq!(dirty.take_block(1 << 20).unwrap().parts.len(), 5);
    }

    proptest! {
        /// The buffer behaves like a plain array, whatever is overwritten, read or taken out.
        #[test]
        fn the_buffer_behaves_like_an_array(
            writes in prop::collection::vec((0u64..200, 1usize..60), 1..40),
            block_len in 1usize..100,
        ) {
            let mut dirty = Dirty::default();
            let mut model: Vec<Option<u8>> = vec![None; 300];
            for (i, (offset, len)) in writes.into_iter().enumerate() {
                let byte = i as u8 + 1;
                dirty.write_for_block(offset, &vec![byte; len], block_len, &Semaphore::new(i % 3).into());
                model[offset as usize..offset as usize + len].fill(Some(byte));
            }
            let read_range = |from: u64, to: u64| {
                let mut read = vec![0u8; (to - from) as usize];
                for (offset, bytes) in dirty.pieces(from, to) {
                    let at = (offset - from) as usize;
                    read[at..at + bytes.len()].copy_from_slice(&bytes);
                }
                read
            };
            let read = read_range(0, 300);
            let plain: Vec<u8> = model.iter().map(|b| b.unwrap_or(0)).collect();
            prop_assert_eq!(&read, &plain);
            prop_assert_eq!(dirty.len(), model.iter().flatten().count());
            prop_assert_eq!(&read_range(77, 127)[..], &plain[77..127]);
            let mut packed = vec![0u8; 300];
            while let Some(block) = dirty.take_block(block_len) {
                prop_assert!(block.bytes.len() <= block_len);
                for (offset, from, len) in block.parts {
                    packed[offset as usize..(offset + u64::from(len)) as usize]
                        .copy_from_slice(&block.bytes[from as usize..(from + len) as usize]);
                }
            }
            prop_assert_eq!(&packed, &plain);
        }
    }
}
