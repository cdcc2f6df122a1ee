//! Keys: `guard` decides what a caller may do, and `trust` changes who is trusted.

pub(crate) mod guard;
pub(crate) mod trust;
