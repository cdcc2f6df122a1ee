//! Says which part of a metadata server writes which file, for the metric of written bytes.

use std::path::Path;
use std::sync::Arc;

use crate::runtime::disk::{Disk, DiskPart, MeteredDisk};
use crate::state;

/// The folders of the Raft log and of the state, in the server's directory.
pub(crate) const LOG: &str = "log";
pub(crate) const STATE: &str = "state";

const PARTS: [DiskPart; 4] = [DiskPart::Log, DiskPart::View, DiskPart::Checkpoints, DiskPart::Other];

/// `disk`, with a meter for the server in `directory`.
pub(crate) fn metered(disk: Arc<dyn Disk>, directory: &Path) -> Arc<dyn Disk> {
    let log_dir = directory.join(LOG);
    let state_dir = directory.join(STATE);
    MeteredDisk::around(disk, move |path: &Path| {
        Some(match path.strip_prefix(&state_dir) {
            Ok(below) if state::is_in_view(below) => DiskPart::View,
            Ok(_) => DiskPart::Checkpoints,
            Err(_) if path.starts_with(&log_dir) => DiskPart::Log,
            Err(_) => DiskPart::Other,
        })
    })
}

/// The bytes that each part has written to `disk`.
pub(crate) fn written(disk: &dyn Disk) -> Vec<(&'static str, u64)> {
    disk.meter().map_or_else(Vec::new, |meter| meter.read(&PARTS))
}
