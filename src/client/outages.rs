//! Tells a caller whether its calls have failed because servers are away.
//!
//! An errno does not say that. Neither does [`ClientError::BlockLost`], which stands for silent servers as
//! well as for a block that no server has.

use std::cell::Cell;

use crate::error::ClientError;
use crate::runtime;

runtime::task_local! {
    static HAS_MET_OUTAGE: Cell<bool>;
}

/// Runs `calls`. Also returns true if an outage was noted meanwhile.
pub async fn watch<F: Future>(calls: F) -> (F::Output, bool) {
    let watched = async {
        let output = calls.await;
        (output, HAS_MET_OUTAGE.with(Cell::get))
    };
    HAS_MET_OUTAGE.scope(Cell::new(false), watched).await
}

/// Notes an outage if `error` proves one.
pub fn note_error(error: &ClientError) {
    if error.is_outage() && !matches!(error, ClientError::BlockLost { .. }) {
        note();
    }
}

/// Notes that a call fails which may succeed later.
pub(crate) fn note() {
    // An error means that nobody watches.
    let _ = HAS_MET_OUTAGE.try_with(|has_met| has_met.set(true));
}
