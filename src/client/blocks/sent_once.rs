//! Lets a caller have a short block sent in chunks, like a long one, so that it crosses the link only once.
//!
//! `delegations` asks for that while the link limits its log, and `attempt` follows it.

use crate::runtime;

runtime::task_local! {
    static IS_WANTED: bool;
}

/// Runs `uploading`, whose blocks are sent once whatever their length if `is_wanted` is true.
pub(crate) fn scope<F: Future>(is_wanted: bool, uploading: F) -> impl Future<Output = F::Output> {
    IS_WANTED.scope(is_wanted, uploading)
}

pub(super) fn is_wanted() -> bool {
    IS_WANTED.try_with(|is_wanted| *is_wanted).unwrap_or(false)
}
