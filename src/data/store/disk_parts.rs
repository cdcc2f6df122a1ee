//! Says which part of a data server writes which bytes, for the metric of written bytes.
//!
//! The name of a block's file does not tell for whom it is written, so `directory` counts the blocks.

use std::path::Path;
use std::sync::Arc;

use super::demand::DiskUser;
use super::{format, journal};
use crate::runtime::disk::{Disk, DiskPart, MeteredDisk};

const PARTS: [DiskPart; 4] = [DiskPart::Blocks, DiskPart::Background, DiskPart::Journal, DiskPart::Other];

/// `disk`, with a meter for a store.
pub(crate) fn metered(disk: Arc<dyn Disk>) -> Arc<dyn Disk> {
    MeteredDisk::around(disk, part_of)
}

fn part_of(path: &Path) -> Option<DiskPart> {
    if path.ends_with(journal::FILE) {
        return Some(DiskPart::Journal);
    }
    let is_block = path.ancestors().nth(2).is_some_and(|folder| folder.ends_with(format::BLOCKS));
    if is_block { None } else { Some(DiskPart::Other) }
}

/// Counts the file of a block, of `len` bytes, that the current user writes.
pub(super) fn count_block(disk: &dyn Disk, len: u64) {
    let part = match DiskUser::current() {
        DiskUser::Client(_) | DiskUser::Servers => DiskPart::Blocks,
        DiskUser::Background => DiskPart::Background,
    };
    if let Some(meter) = disk.meter() {
        meter.add(part, len);
    }
}

/// The bytes that each part has written to `disk`.
pub(super) fn written(disk: &dyn Disk) -> Vec<(&'static str, u64)> {
    disk.meter().map_or_else(Vec::new, |meter| meter.read(&PARTS))
}
