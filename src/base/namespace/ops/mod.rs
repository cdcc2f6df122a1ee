//! Each source file here holds one operation. An operation decides first and writes afterwards: after its
//! first write it must not return an `FsError`.

pub(super) mod accessed;
pub(super) mod acl;
pub(super) mod backup;
pub(super) mod claim;
pub(super) mod claim_steps;
pub(super) mod clone;
pub(super) mod delegation;
pub(super) mod founding;
pub(super) mod label;
pub(super) mod lapsed_claims;
pub(super) mod level;
pub(super) mod link;
pub(super) mod lock;
pub(super) mod make;
pub(super) mod nodes;
pub(super) mod orphans;
mod parent;
pub(super) mod publish;
pub(super) mod range;
pub(super) mod range_claim;
pub(super) mod recovery;
pub(super) mod rename;
pub(super) mod replace;
pub(super) mod resend;
pub(super) mod rewrite;
pub(super) mod rights;
pub(super) mod session;
pub(super) mod set_attrs;
pub(super) mod unlink;
pub(super) mod unnamed;
pub(super) mod xattr;
pub(super) mod xattr_record;
pub(super) mod yielded_claims;

#[cfg(test)]
pub(crate) mod fixture;
