//! Leaves out of a write the bytes that the old file has too.
//!
//! Compaction and erasure coding move bytes into new blocks, so different references need not mean different
//! bytes. Reading both states costs the sender's own cluster less than sending them costs a far line.

use std::ops::Range;

use futures::future::try_join;
use tokio::sync::Semaphore;

use super::frozen::FrozenTree;
use super::ranges::{self, part};
use super::step::Action;
use crate::ClientError;
use crate::types::{Extent, ExtentSource, InodeId};

/// Bytes are compared in pages of this length, which begin at its multiples.
const PAGE_LEN: u64 = 4096;
/// A write that replaces fewer bytes is sent unread, because each comparison costs two reads.
const SHARED_LEN_MIN: u64 = 32 << 10;
/// So many writes are compared at a time. Each takes the memory of a few blocks.
const WRITES_MAX: usize = 4;

pub(super) struct Comparer(Semaphore);

/// One state of a file.
pub(super) struct FileState<'a> {
    pub(super) tree: &'a FrozenTree,
    pub(super) inode: InodeId,
}

impl Comparer {
    pub(super) const fn new() -> Self {
        Self(Semaphore::const_new(WRITES_MAX))
    }

    /// What remains of a write of the extents `written`, if the old file has the extents `was`. What cannot
    /// be read counts as changed: the write then reports the cause, if it lies in the new file.
    pub(super) async fn narrow(
        &self,
        [old, new]: &[FileState<'_>; 2],
        was: &[Extent],
        runs: &[Range<u64>],
        written: &[Extent],
    ) -> Result<Vec<(Action, Vec<Extent>)>, ClientError> {
        let shared = Vec::from_iter(runs.iter().flat_map(|run| covered(was, run)));
        if shared.iter().map(|range| range.end - range.start).sum::<u64>() < SHARED_LEN_MIN {
            return Ok(ranges::actions(&[], written, u64::MAX));
        }
        let _memory = self.0.acquire().await.map_err(|_| ClientError::Closed)?;
        let [before, now] = [was, written].map(|extents| within_all(extents, &shared));
        let reading =
            try_join(old.tree.read_extents(old.inode, &before), new.tree.read_extents(new.inode, &now));
        let equal = match Box::pin(reading).await {
            Ok((before, now)) => equal_pages(&shared, &before.concat(), &now.concat()),
            Err(ClientError::BlockLost { .. }) => Vec::new(),
            Err(error) => return Err(error),
        };
        // The receiver in effect has the new extents already wherever the bytes are equal.
        Ok(ranges::actions(&within_all(written, &equal), written, u64::MAX))
    }
}

/// The parts of sorted extents that lie in `range`.
fn within(extents: &[Extent], range: &Range<u64>) -> Vec<Extent> {
    let first = extents.partition_point(|extent| extent.end() <= range.start);
    extents[first..].iter().map_while(|extent| part(extent, range)).collect()
}

fn within_all(extents: &[Extent], ranges: &[Range<u64>]) -> Vec<Extent> {
    ranges.iter().flat_map(|range| within(extents, range)).collect()
}

/// The longest parts of `range` in which the extents leave no hole. Reserved zeros count as a hole, because
/// the target must store bytes there.
fn covered(extents: &[Extent], range: &Range<u64>) -> Vec<Range<u64>> {
    let mut all = Vec::new();
    for extent in within(extents, range).iter().filter(|one| one.source != ExtentSource::Zero) {
        ranges::join(&mut all, extent.offset..extent.end());
    }
    all
}

/// The pages of `ranges` in which two states are equal. Each state has the bytes of all ranges in a row.
fn equal_pages(ranges: &[Range<u64>], mut before: &[u8], mut now: &[u8]) -> Vec<Range<u64>> {
    let mut all = Vec::new();
    for range in ranges {
        let mut at = range.start;
        while at < range.end {
            let page = at..range.end.min((at + 1).next_multiple_of(PAGE_LEN));
            at = page.end;
            let len = usize::try_from(page.end - page.start).unwrap_or(usize::MAX);
            let old = before.split_off(..len);
            let new = now.split_off(..len);
            if old.is_some() && old == new {
                ranges::join(&mut all, page);
            }
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_begin_at_multiples_and_neighbours_are_joined() {
        let before = vec![0; 20_000];
        let mut now = before.clone();
        for at in [0, 3095, 3096, 19_999] {
            now[at] = 1;
        }
        let ranges = [1000..20_000, 40_460..41_460];
        assert_eq!(equal_pages(&ranges, &before, &now), [8192..20_000, 40_460..40_960]);
        assert_eq!(equal_pages(&ranges, &before, &before), ranges);
    }
}
