//! Keys: `guard` and `locks` decide what a caller may do, and `revocation` changes who is trusted.

pub(crate) mod guard;
mod locks;
pub(crate) mod revocation;
