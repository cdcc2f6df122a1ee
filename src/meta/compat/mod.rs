//! What a metadata server does for older programs: it adapts answers, and refuses unsafe changes.
//!
//! Not here: the checks of format levels in `namespace::apply`, and old stored bytes (`state/legacy`).

pub(crate) mod audits;
pub(crate) mod clients;
pub(crate) mod sites;
