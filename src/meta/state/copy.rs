//! Writes a pinned version of the view into a snapshot file. A partition that has not changed since the last
//! snapshot is copied from that file, without being unpacked.
//!
//! Holds: each snapshot is a whole file that needs no other. A block is copied only if it is as it was
//! written; otherwise the view gives its records again.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::PathBuf;

use super::engine::{Engine, Partition};
use super::packing::SnapshotPacking;
use super::snapshot::{SnapshotWriter, WrittenBlock};
use super::sorted_run::RunId;
use crate::StoreError;
use crate::runtime::disk::Disk;

/// Where the partitions of the running view are in a snapshot file.
#[derive(Default)]
pub(super) struct SnapshotContents {
    pub path: PathBuf,
    packing: SnapshotPacking,
    by_version: BTreeMap<RunId, Vec<WrittenBlock>>,
}

/// Why a copy has failed.
pub(super) enum CopyFailure {
    /// The view is damaged.
    View(String),
    File(StoreError),
}

/// Writes `partitions` to `out`, and calls `rest` after each. Returns the contents of `out`, without a path.
pub(super) fn write(
    engine: &Engine,
    partitions: Vec<Partition>,
    (disk, last): (&dyn Disk, &SnapshotContents),
    out: &mut SnapshotWriter,
    rest: &mut dyn FnMut(),
) -> Result<SnapshotContents, CopyFailure> {
    let mut contents = SnapshotContents { packing: out.packing(), ..SnapshotContents::default() };
    let may_copy = last.packing == contents.packing && !last.by_version.is_empty();
    let file = may_copy.then(|| disk.open(&last.path).ok()).flatten();
    // Each partition is dropped when it is written, so that the store can remove its runs.
    for partition in partitions {
        let known = file.as_deref().zip(last.by_version.get(&partition.version()));
        let copies: Option<Vec<_>> =
            known.and_then(|(file, blocks)| blocks.iter().map(|b| Some((b, b.read(file)?))).collect());
        let mut written = Ok(());
        if let Some(copies) = copies {
            written = copies.iter().try_for_each(|(block, packed)| out.copy(block, packed));
        } else {
            let read = engine.read_partition(&partition, &mut |key, value| {
                written = out.add(key, value);
                if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
            read.map_err(|e| CopyFailure::View(e.reason))?;
        }
        let blocks = written.and_then(|()| out.end_partition()).map_err(CopyFailure::File)?;
        contents.by_version.insert(partition.version(), blocks);
        rest();
    }
    out.check().map(|()| contents).map_err(CopyFailure::View)
}
