//! The note that no dump is recent.

use crate::namespace::{Backups, View, ViewError};
use crate::wire::health::Finding;
use crate::{operator_notes, runtime};

pub(super) fn note(view: &dyn View) -> Result<Option<Finding>, ViewError> {
    let last = Backups::read(view)?.unwrap_or_default().completed.last;
    Ok(operator_notes::of_dumps(last, runtime::wall_clock()))
}
