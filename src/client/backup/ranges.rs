//! Compares the extents of two states of a file. Blocks never change, so equal references mean equal bytes.

use std::ops::Range;

use super::step::{Action, RANGES_MAX};
use crate::types::{Extent, ExtentSource};

/// The part of an extent that lies in `range`.
pub(super) fn part(extent: &Extent, range: &Range<u64>) -> Option<Extent> {
    let offset = extent.offset.max(range.start);
    let len = extent.end().min(range.end).checked_sub(offset).filter(|len| *len > 0)?;
    let skip = offset - extent.offset;
    let source = match &extent.source {
        ExtentSource::Block { block, block_offset } => {
            let block_offset = block_offset.saturating_add(u32::try_from(skip).unwrap_or(u32::MAX));
            ExtentSource::Block { block: *block, block_offset }
        }
        ExtentSource::Inline(bytes) => {
            let cut = |at: u64| usize::try_from(at).unwrap_or(usize::MAX).min(bytes.len());
            ExtentSource::Inline(bytes.slice(cut(skip)..cut(skip + len)))
        }
        ExtentSource::Zero => ExtentSource::Zero,
    };
    Some(Extent { offset, len, source })
}

/// Like equality, but a block may have moved to another group.
fn is_same(a: &ExtentSource, b: &ExtentSource) -> bool {
    match (a, b) {
        (
            ExtentSource::Block { block: a, block_offset: x },
            ExtentSource::Block { block: b, block_offset: y },
        ) => (a.id, x) == (b.id, y),
        _ => a == b,
    }
}

/// What turns the extents `old` into `new`. Each write has at most `len_max` bytes, and comes with their
/// extents. Steps do not depend on where one extent ends and the next begins, so a full stream can be resumed
/// after a rewrite.
pub(super) fn actions(old: &[Extent], new: &[Extent], len_max: u64) -> Vec<(Action, Vec<Extent>)> {
    let mut edges: Vec<u64> =
        old.iter().chain(new).flat_map(|extent| [extent.offset, extent.end()]).collect();
    edges.sort_unstable();
    edges.dedup();
    let mut holes = Vec::new();
    let mut zeros = Vec::new();
    let mut written = Vec::new();
    for range in edges.array_windows().map(|&[start, end]| start..end) {
        let of = |all: &[Extent]| part(all.get(all.partition_point(|e| e.end() <= range.start))?, &range);
        match (of(old), of(new)) {
            (None, None) => {}
            (Some(old), Some(new)) if is_same(&old.source, &new.source) => {}
            (Some(_), None) => join(&mut holes, range),
            (_, Some(Extent { source: ExtentSource::Zero, .. })) => join(&mut zeros, range),
            (_, Some(new)) => written.push(new),
        }
    }
    let empty = holes.into_iter().map(Action::Punch).chain(zeros.into_iter().map(Action::Reserve));
    empty.map(|action| (action, Vec::new())).chain(writes(&written, len_max)).collect()
}

fn writes(written: &[Extent], len_max: u64) -> Vec<(Action, Vec<Extent>)> {
    let mut writes = Vec::<(Vec<Range<u64>>, Vec<Extent>)>::new();
    let mut room = 0;
    for extent in written {
        let mut at = extent.offset;
        while at < extent.end() {
            let last_possible = writes.last().and_then(|(ranges, _)| ranges.get(RANGES_MAX - 1));
            if room == 0 || last_possible.is_some_and(|range| range.end != at) {
                writes.push(Default::default());
                room = len_max;
            }
            let range = at..at + room.min(extent.end() - at);
            room -= range.end - at;
            at = range.end;
            if let Some((ranges, extents)) = writes.last_mut() {
                extents.extend(part(extent, &range));
                join(ranges, range);
            }
        }
    }
    writes.into_iter().map(|(ranges, extents)| (Action::Write(ranges), extents)).collect()
}

pub(super) fn join(ranges: &mut Vec<Range<u64>>, range: Range<u64>) {
    match ranges.last_mut() {
        Some(last) if last.end == range.start => last.end = range.end,
        _ => ranges.push(range),
    }
}
