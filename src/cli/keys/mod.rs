//! The keys of a cluster: `commands` makes, lists, renews and revokes them in a `folder`; `own` finds the key
//! with which any other command connects; `limits` sets and shows their rates.

pub(super) mod commands;
pub(super) mod folder;
mod limits;
pub(super) mod own;
pub(super) mod s3;
