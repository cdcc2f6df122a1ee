//! A writer that cannot store its writes *yields* its claim: readers and writers pass it, but no fsync.
//!
//! A yielded claim is an entry in the file's `lapsed_claims` that has no ranges, and whose session lives.
//! Holds: a file gains no yielded claim while it keeps its version, or while another session claims all of
//! it. So a client need not ask at each fsync.

use super::lapsed_claims::{self, LapsedClaim};
use crate::namespace::command::Caller;
use crate::namespace::txn::Step;
use crate::namespace::{Txn, View, ViewError};
use crate::types::{Claim, InodeId, UpdateReply};

/// The yielded claims on a file.
///
/// # Errors
/// When the view cannot be read.
pub fn yielded_claims(view: &dyn View, inode: InodeId) -> Result<Vec<Claim>, ViewError> {
    lapsed_claims::yielded_among(view, inode, &lapsed_claims::load(view, inode)?)
}

/// Yields a claim, in place of one that the session has yielded before. Does nothing unless the claim stands.
pub(super) fn begin(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    inode: InodeId,
    number: u64,
) -> Step<UpdateReply> {
    let file = txn.inode(inode)?;
    let session = caller.session;
    if file.claims().any(|claim| claim == (session, number)) {
        super::claim::end(txn, &[Claim { session, number, inode }])?;
        txn.with_inode(inode, |file| file.changed(caller.at))?;
        lapsed_claims::edit(txn, inode, |all| {
            all.retain(|one| one.claim.0 != session);
            all.push(LapsedClaim { claim: (session, number), until: caller.at, unchanged: Vec::new() });
        })?;
    }
    Ok(UpdateReply::Done)
}

/// Ends `claims`, whether they stand or are yielded.
pub(crate) fn end(txn: &mut Txn<'_>, claims: &[Claim]) -> Step<UpdateReply> {
    for claim in claims {
        if yielded_claims(&txn.records, claim.inode)?.contains(claim) {
            let ended = (claim.session, claim.number);
            lapsed_claims::edit(txn, claim.inode, |all| all.retain(|one| one.claim != ended))?;
        }
    }
    super::claim::end(txn, claims)
}
