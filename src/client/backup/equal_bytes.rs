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
/// A shorter run is sent unread: a rewrite makes long ones, and each comparison costs two reads.
const RUN_LEN_MIN: u64 = 32 << 10;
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
        let mut changed = Vec::new();
        for run in runs {
            let mut at = run.start;
            for shared in covered(was, run).into_iter().filter(|one| one.end - one.start >= RUN_LEN_MIN) {
                let _memory = self.0.acquire().await.map_err(|_| ClientError::Closed)?;
                let [before, now] = [was, written].map(|extents| within(extents, &shared));
                let reading = try_join(
                    old.tree.read_extents(old.inode, &before),
                    new.tree.read_extents(new.inode, &now),
                );
                let (before, now) = match Box::pin(reading).await {
                    Err(ClientError::BlockLost { .. }) => continue,
                    read => read?,
                };
                changed.push(at..shared.start);
                changed.extend(differing(shared.start, &before.concat(), &now.concat()));
                at = shared.end;
            }
            changed.push(at..run.end);
        }
        let extents = Vec::from_iter(changed.iter().flat_map(|range| within(written, range)));
        Ok(ranges::actions(&[], &extents, u64::MAX))
    }
}

/// The parts of sorted extents that lie in `range`.
fn within(extents: &[Extent], range: &Range<u64>) -> Vec<Extent> {
    let first = extents.partition_point(|extent| extent.end() <= range.start);
    extents[first..].iter().map_while(|extent| part(extent, range)).collect()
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

/// The pages in which two states of the bytes from `start` on differ.
fn differing(start: u64, mut before: &[u8], mut now: &[u8]) -> Vec<Range<u64>> {
    let mut all = Vec::new();
    let mut at = start;
    while !now.is_empty() {
        let len = usize::try_from(PAGE_LEN - at % PAGE_LEN).unwrap_or(usize::MAX).min(now.len());
        let (page, rest) = now.split_at(len);
        if !before.starts_with(page) {
            ranges::join(&mut all, at..at + len as u64);
        }
        before = before.get(len..).unwrap_or_default();
        now = rest;
        at += len as u64;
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
        assert_eq!(differing(1000, &before, &now), [1000..8192, 20_480..21_000]);
        assert_eq!(differing(1000, &before, &before), []);
    }
}
