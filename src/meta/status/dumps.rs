//! The note that no dump is recent.

use crate::namespace::{self, Backups, View, ViewError};
use crate::wire::health::Finding;
use crate::{operator_notes, runtime};

/// An empty cluster has nothing to lose.
pub(super) fn note(view: &dyn View) -> Result<Option<Finding>, ViewError> {
    let has_files =
        namespace::superblock(view)?.is_some_and(|all| all.inode_count > 1 && all.restoring.is_none());
    if !has_files {
        return Ok(None);
    }
    let last = Backups::read(view)?.unwrap_or_default().completed.last;
    Ok(operator_notes::of_dumps(last, runtime::wall_clock()))
}
