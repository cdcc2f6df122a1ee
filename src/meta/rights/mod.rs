//! Keys: `guard` decides what a caller may do, and `revocation` changes who is trusted.

pub(crate) mod guard;
pub(crate) mod revocation;
