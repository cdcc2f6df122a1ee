//! What an operation may do to the extents of a file, and how one command does all of it.

use std::ops::Range;

use crate::namespace::ViewError;
use crate::namespace::contents::extents::{self, Edit, Used};
use crate::namespace::txn::Overlay;
use crate::types::{Extent, InodeId};

/// A change of the extents of a file. Its offsets are checked.
pub(in crate::namespace) enum ExtentChange {
    /// Each extent replaces what lies in its range, earlier extents of the list too.
    Write(Vec<Extent>),
    /// These extents, which are in order, replace all.
    Replace(Vec<Extent>),
    /// The first `size` bytes of a file replace all.
    Copy { from: InodeId, size: u64 },
    /// The range becomes a hole.
    Cut(Range<u64>),
    /// The holes in the range become zeros.
    Fill(Range<u64>),
    /// The range goes, and the rest moves down.
    Collapse(Range<u64>),
    /// The rest of a file of `size` bytes moves up, and leaves a hole. Reservations beyond the end are
    /// dropped, because they could move past the largest size.
    Insert { hole: Range<u64>, size: u64 },
}

impl ExtentChange {
    /// The ranges whose old bytes no longer count as used, in order and apart.
    pub(super) fn replaced(&self) -> Vec<Range<u64>> {
        let only = match self {
            Self::Write(pieces) => {
                let mut all = Vec::from_iter(pieces.iter().map(|piece| piece.offset..piece.end()));
                all.sort_unstable_by_key(|range| range.start);
                all.dedup_by(|next, kept| {
                    let joins = next.start <= kept.end;
                    if joins {
                        kept.end = kept.end.max(next.end);
                    }
                    joins
                });
                return all;
            }
            Self::Replace(_) | Self::Copy { .. } => 0..u64::MAX,
            Self::Cut(range) | Self::Fill(range) | Self::Collapse(range) => range.clone(),
            Self::Insert { size, .. } => *size..u64::MAX,
        };
        vec![only]
    }

    /// The range whose extents are moved or copied into `file`, and the file that has them.
    pub(super) const fn carried(&self, file: InodeId) -> (InodeId, Range<u64>) {
        match self {
            Self::Copy { from, size } => (*from, 0..*size),
            Self::Collapse(range) => (file, range.end..u64::MAX),
            Self::Insert { hole, size } => (file, hole.start..*size),
            Self::Write(_) | Self::Replace(_) | Self::Cut(_) | Self::Fill(_) => (file, 0..0),
        }
    }

    pub(super) fn at_once(self, records: &Overlay<'_>, file: InodeId) -> Result<Used, ViewError> {
        let mut edit = Edit::new(records, file);
        match self {
            Self::Write(pieces) => pieces.into_iter().try_for_each(|piece| edit.insert(piece))?,
            Self::Replace(pieces) => edit.replace_all(pieces)?,
            Self::Copy { from, size } => {
                let (taken, _) = extents::touching(records, from, 0, size, usize::MAX)?;
                edit.replace_all(taken.iter().map(|extent| extents::part(extent, 0, size)).collect())?;
            }
            Self::Cut(range) => edit.cut(range.start, range.end)?,
            Self::Fill(range) => edit.fill(range.start, range.end)?,
            Self::Collapse(range) => {
                edit.cut(range.start, range.end)?;
                edit.shift(range.end, range.start)?;
            }
            Self::Insert { hole, size } => {
                edit.cut(size, u64::MAX)?;
                edit.split(hole.start)?;
                edit.shift(hole.start, hole.end)?;
            }
        }
        edit.write_counts()
    }
}
