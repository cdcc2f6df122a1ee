//! Decides the condition of a put or a removal.

use crate::namespace::Txn;
use crate::namespace::store::records::Inode;
use crate::namespace::txn::Step;
use crate::types::objects::Expect;
use crate::types::{FsError, InodeId, Name};

/// The inode under a name, if it meets the condition.
pub(super) fn expected(
    txn: &mut Txn<'_>,
    parent: InodeId,
    name: &Name,
    expect: Expect,
) -> Step<Option<(InodeId, Inode)>> {
    let found = match txn.child(parent, name)? {
        Some((_, entry)) => Some((entry.inode, txn.named(entry.inode)?)),
        None => None,
    };
    require(expect, found.as_ref())?;
    Ok(found)
}

/// EBUSY unless what was found meets the condition.
pub(in crate::namespace) fn require(expect: Expect, found: Option<&(InodeId, Inode)>) -> Result<(), FsError> {
    let holds = match (expect, found) {
        (Expect::Any, _) | (Expect::Absent, None) => true,
        (_, Some((id, inode))) => {
            expect == Expect::Unchanged(*id, inode.version) && inode.claims().next().is_none()
        }
        (Expect::Unchanged(..), None) => false,
    };
    if holds { Ok(()) } else { Err(FsError::Busy) }
}
