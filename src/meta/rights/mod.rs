//! Keys: `guard` and `locks` decide what a caller may do, `limits` how much, and `revocation` changes who is
//! trusted.

pub(crate) mod guard;
pub(crate) mod limits;
mod locks;
pub(crate) mod revocation;
