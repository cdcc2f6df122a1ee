//! Finds the runs among the reads of one open file, and decides how far to read ahead of each.
//!
//! A *run* is a series of reads that move forward through the file, perhaps out of order. Several runs may
//! take turns. `read_ahead` notes each read here, and fetches what the answer names.
//!
//! ```text
//!   began        gaps      next           planned
//!     |=========..====..====|---------------|
//!           consumed          the window
//! ```
//!
//! Holds: a window is in proportion to the bytes that its run has consumed, less those that it has skipped.
//! So a run that ends wastes about as much as it has used, at most. (Decision 0055.)

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use crate::blocks::fetches::Fetch;
use crate::blocks::sharers::{Sharer, Sharers};
use crate::consumer::Consumer;
use crate::types::{BLOCK_LEN_MAX, SECTOR_LEN};

const BLOCK: u64 = BLOCK_LEN_MAX as u64;
const SECTOR: u64 = SECTOR_LEN as u64;
/// Runs that are remembered: one for each column of a wide table. A random read counts as one too.
const RUNS_MAX: usize = 64;
/// A run of this many bytes amid a file is still one record of a database.
const RECORD_MAX: u64 = 16 << 10;
/// A window grows beyond this length only while its reader has to wait.
const CALM_WINDOW: u64 = 2 * BLOCK;
/// How far reads may be out of order: `qemu-img` has eight of 2 MiB in flight.
const DISORDER: u64 = 16 << 20;
/// Skipped ranges that a run remembers: one for each request that the kernel has in flight.
const GAPS_MAX: usize = 64;
/// A run holds about this many fetches at most, however short the extents are.
const HELD_MAX: usize = 4096;
/// Bounds of [`Runs::patience`].
const PATIENCE: Range<u64> = 256 << 10..256 << 20;

/// What bounds the windows of a client.
pub(super) struct WindowBounds<'a> {
    /// The window that keeps all data servers busy.
    pub(super) window_max: u64,
    /// The window that this reader gets in good time.
    pub(super) timely_len: u64,
    /// The memory for all windows, and the runs with long ones.
    pub(super) budget: u64,
    pub(super) sharers: &'a Sharers,
}

/// A range to fetch ahead.
#[derive(Debug)]
pub(super) struct ReadAheadRange {
    run: u64,
    pub(super) range: Range<u64>,
    /// True if the window is so long that it should end with a block.
    pub(super) is_in_blocks: bool,
    /// The offset at which the run began.
    pub(super) began: u64,
}

#[derive(Default)]
struct Run {
    /// [`Runs::consumed`] after the first read, and after the last one.
    id: u64,
    used_at: u64,
    began: u64,
    next: u64,
    /// Bytes consumed, less bytes skipped.
    credit: u64,
    /// Skipped ranges before `next`, whose reads may only be late.
    gaps: Vec<Range<u64>>,
    /// Twice the window at the last wait of the reader.
    needed: u64,
    planned: u64,
    /// Each fetch with the offset at which the run has passed it.
    held: VecDeque<(u64, Arc<Fetch>)>,
    sharer: Option<Sharer>,
}

/// The runs of one reader, the most recent first.
#[derive(Default)]
pub(super) struct Runs {
    runs: VecDeque<Run>,
    /// Bytes of all reads so far.
    consumed: u64,
    /// A run is over when this many bytes were read elsewhere. It starts low, so that a seek frees the link
    /// at once, and grows when runs turn out to take turns.
    patience: u64,
}

impl Runs {
    /// Notes a read of a file of `size` bytes. `waits` is true if its bytes have not arrived yet.
    pub(super) fn note(
        &mut self,
        read: Range<u64>,
        size: u64,
        waits: bool,
        bounds: &WindowBounds<'_>,
    ) -> Option<ReadAheadRange> {
        let len = read.end - read.start;
        let before = self.consumed;
        self.consumed += len;
        while self.runs.pop_back_if(|run| before - run.used_at > PATIENCE.end).is_some() {}
        let found = self.runs.iter().position(|run| run.expects(&read));
        let found = found.or_else(|| self.runs.iter().position(|run| run.may_skip_to(read.start)));
        let (run, request) = if let Some(mut run) = found.and_then(|at| self.runs.remove(at)) {
            self.patience = self.patience.max(2 * (before - run.used_at));
            run.advance(&read);
            self.join_early_reads(&mut run);
            let request = run.request(size, waits, bounds);
            (run, request)
        } else if !waits && len <= RECORD_MAX && read.start > 0 {
            // A cached record begins no run, so a warm database has few to search.
            return None;
        } else {
            self.runs.truncate(RUNS_MAX - 1);
            (
                Run { id: self.consumed, began: read.start, next: read.end, credit: len, ..Run::default() },
                None,
            )
        };
        let patience = self.patience.clamp(PATIENCE.start, PATIENCE.end);
        self.runs.iter_mut().filter(|run| before - run.used_at > patience).for_each(Run::rest);
        self.runs.push_front(Run { used_at: self.consumed, ..run });
        request
    }

    /// Lets `run` take over the short runs that it has reached: their reads have overtaken its own.
    fn join_early_reads(&mut self, run: &mut Run) {
        while let Some(at) = self.runs.iter().position(|r| r.began == run.next && r.next - r.began <= BLOCK)
            && let Some(early) = self.runs.remove(at)
        {
            // The reader may as well read these bytes again.
            run.gaps.push(run.next..early.next);
            run.next = early.next;
            run.credit += early.credit;
            run.held.extend(early.held);
        }
    }

    /// Keeps the `fetches` that fulfil `request` up to the offset `planned`.
    pub(super) fn hold(&mut self, request: &ReadAheadRange, planned: u64, fetches: Vec<(u64, Arc<Fetch>)>) {
        if let Some(run) = self.runs.iter_mut().find(|run| run.id == request.run && run.planned < planned) {
            run.planned = planned;
            run.held.extend(fetches);
        }
    }

    /// Drops all that was fetched ahead.
    pub(super) fn rest(&mut self) {
        self.runs.iter_mut().for_each(Run::rest);
    }
}

impl Run {
    fn expects(&self, read: &Range<u64>) -> bool {
        read.contains(&self.next) || self.gaps.iter().any(|gap| gap.contains(&read.start))
    }

    fn may_skip_to(&self, offset: u64) -> bool {
        offset.checked_sub(self.next).is_some_and(|skipped| skipped <= (self.credit / 2).min(DISORDER))
    }

    fn advance(&mut self, read: &Range<u64>) {
        for gap in std::mem::take(&mut self.gaps) {
            // Late bytes were counted as skipped.
            self.credit += 2 * read.end.min(gap.end).saturating_sub(read.start.max(gap.start));
            let rests = [gap.start..gap.end.min(read.start), gap.start.max(read.end)..gap.end];
            self.gaps
                .extend(rests.into_iter().filter(|gap| !gap.is_empty() && gap.end + DISORDER > self.next));
        }
        if read.start > self.next {
            self.credit = self.credit.saturating_sub(read.start - self.next);
            self.gaps.push(self.next..read.start);
        }
        self.gaps.drain(..self.gaps.len().saturating_sub(GAPS_MAX));
        self.credit += read.end.saturating_sub(read.start.max(self.next));
        self.next = self.next.max(read.end);
        self.credit = self.credit.min(self.next - self.began);
    }

    /// The window that the consumed bytes justify.
    fn earned(&self) -> u64 {
        if self.began == 0 && self.credit == self.next {
            // Most files that are read from their start are read to their end.
            (4 * self.credit).max(SECTOR)
        } else if self.credit > RECORD_MAX {
            (self.credit / 2).max(self.credit.saturating_sub(BLOCK)).max(SECTOR)
        } else {
            0
        }
    }

    fn request(&mut self, size: u64, waits: bool, bounds: &WindowBounds<'_>) -> Option<ReadAheadRange> {
        // Old merits must not pay for endless skips.
        if !self.gaps.is_empty() {
            self.credit = self.credit.min(bounds.window_max.min(bounds.budget) + DISORDER);
        }
        let earned = self.earned().min(bounds.window_max);
        if waits {
            self.needed = 2 * earned.min(self.needed.max(CALM_WINDOW));
        }
        if earned < BLOCK || self.next >= size {
            self.sharer = None;
        } else if self.sharer.is_none() {
            self.sharer = Some(bounds.sharers.join(Consumer::current().user));
        }
        let share = bounds.sharers.share_of(self.sharer.as_ref(), bounds.budget);
        let window = earned.min(self.needed.max(CALM_WINDOW)).min(share).min(bounds.timely_len);

        let late = self.gaps.first().map_or(self.next, |gap| gap.start);
        let passed = late.max(self.next.saturating_sub(share / 2));
        while self.held.pop_front_if(|(end, _)| *end <= passed).is_some() {}
        let from = self.planned.max(self.next);
        if from >= (self.next + window).min(size) || self.held.len() >= HELD_MAX {
            return None;
        }
        // Ask for a good part of the window at once, however short the reads are.
        let to = (self.next + window).max(from + (window / 2).min(BLOCK)).next_multiple_of(SECTOR);
        Some(ReadAheadRange {
            run: self.id,
            range: from..to.min(size),
            is_in_blocks: window >= BLOCK,
            began: self.began,
        })
    }

    fn rest(&mut self) {
        self.held.clear();
        self.planned = 0;
        self.needed = 0;
        self.sharer = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// The windows in MiB, after reads of 1 MiB at these offsets in MiB.
    fn windows(offsets: impl IntoIterator<Item = u64>, waits: bool) -> Vec<u64> {
        windows_within(u64::MAX, offsets, waits)
    }

    fn windows_within(timely_len: u64, offsets: impl IntoIterator<Item = u64>, waits: bool) -> Vec<u64> {
        let mut runs = Runs::default();
        let sharers = Sharers::default();
        let bounds = WindowBounds { window_max: 128 * MIB, timely_len, budget: 64 * MIB, sharers: &sharers };
        for at in offsets {
            if let Some(request) = runs.note(at * MIB..(at + 1) * MIB, 1 << 40, waits, &bounds) {
                runs.hold(&request, request.range.end, Vec::new());
            }
        }
        let ahead = runs.runs.iter().filter(|run| run.planned > run.next);
        ahead.map(|run| (run.planned - run.next) / BLOCK * 4).collect()
    }

    #[test]
    fn a_window_grows_only_while_the_reader_waits() {
        assert_eq!((windows(0..200, false), windows(0..200, true)), (vec![8], vec![64]));
    }

    #[test]
    fn a_window_has_only_what_arrives_in_time() {
        assert_eq!(windows_within(12 * MIB, 0..200, true), [12]);
    }

    #[test]
    fn runs_that_take_turns_share_the_budget_and_a_seek_ends_a_run() {
        assert_eq!(windows((0..800).map(|n| n % 4 * 1000 + n / 4), true), [16; 4]);
        assert_eq!(windows((0..100).chain(500..502), true), [0]);
    }

    #[test]
    fn reads_out_of_order_are_one_run_and_a_stride_is_none() {
        assert_eq!(windows((0..320).map(|n| n / 16 * 16 + n % 8 * 2 + n % 16 / 8), true), [64]);
        assert!(windows((0..1000).chain((1000..1400).step_by(8)), true).is_empty());
    }
}
