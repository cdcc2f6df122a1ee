//! Begins and ends claims on files, and refuses updates of a claimed file from other sessions.
//!
//! Holds: a byte has at most one claim; a claim changes no attribute. A claim stays in the record after its
//! session has ended: the leader ends such a claim when another session needs the file.
//! Not here: claims on ranges (`range_claim`) and locks (`locks/claims`); recalls (`meta/coherence/claims`).

use super::{lapsed_claims, range_claim};
use crate::namespace::command::Caller;
use crate::namespace::holders::inode_lists::{self, Right};
use crate::namespace::store::keys;
use crate::namespace::store::records::{
    Inode, Record, StoredInodeClaimed, StoredInodeDelegated, StoredInodeRangeClaimed,
};
use crate::namespace::txn::Step;
use crate::namespace::{Txn, View, ViewError, lock_claims};
use crate::types::{
    Claim, ClaimKind, FileKind, FsError, InodeId, MakeNode, QueryReply, SessionId, Update, UpdateReply,
};

/// The claim on a file, if it has one. Several claims count as one: see [`Claim::is_joint`].
///
/// # Errors
/// When the view cannot be read.
pub fn claim_on(view: &dyn View, inode: InodeId) -> Result<Option<Claim>, ViewError> {
    Ok(claimed(view, inode)?.and_then(|file| file.shown_claim(inode)))
}

/// The claims of single sessions that `claim` stands for, as far as they have not ended.
///
/// # Errors
/// When the view cannot be read.
pub fn claims_behind(view: &dyn View, claim: Claim) -> Result<Vec<Claim>, ViewError> {
    if claim.kind() == ClaimKind::Locks && lock_claims::standing(view, claim.inode)?.contains_key(&claim) {
        return Ok(vec![claim]);
    }
    let Some(file) = claimed(view, claim.inode)? else { return Ok(Vec::new()) };
    let of_file = |(session, number)| Claim { session, number, ..claim };
    Ok(if claim.is_joint() {
        let older = file.standing_range_claims().filter(|held| held.rank <= claim.number);
        older.map(|held| of_file(held.claim)).collect()
    } else {
        file.claims().map(of_file).filter(|standing| *standing == claim).collect()
    })
}

/// The claims for which an update of `session` must wait.
///
/// # Errors
/// When the view cannot be read.
pub fn claims_in_the_way(
    view: &dyn View,
    session: SessionId,
    update: &Update,
) -> Result<Vec<Claim>, ViewError> {
    let Some(inode) = update.subject() else { return lock_claims::in_the_way(view, session, update) };
    let all =
        claimed(view, inode)?.into_iter().flat_map(|file| range_claim::in_the_way(&file, session, update));
    Ok(all.map(|(session, number)| Claim { session, number, inode }).collect())
}

/// The record of a file that may have claims.
fn claimed(view: &dyn View, inode: InodeId) -> Result<Option<Inode>, ViewError> {
    let record = view.get(&keys::inode(inode))?.filter(|record| may_be_claimed(record));
    record.map(|record| Inode::decode(&record)).transpose()
}

/// The version byte shows whether a record can hold a claim or a delegation, so most need not be decoded.
pub(in crate::namespace) fn may_be_claimed(record: &[u8]) -> bool {
    matches!(
        record.first().map(|v| v & !Inode::HINTED),
        Some(StoredInodeClaimed::VERSION | StoredInodeRangeClaimed::VERSION | StoredInodeDelegated::VERSION)
    )
}

/// The claims on the files whose attributes or contents are in `reply`.
///
/// # Errors
/// When the view cannot be read.
pub fn claims_in(view: &dyn View, reply: &QueryReply) -> Result<Vec<Claim>, ViewError> {
    let files = reply.attrs().into_iter().filter(|attr| attr.kind == FileKind::File);
    files.filter_map(|attr| claim_on(view, attr.inode).transpose()).collect()
}

/// Refuses an update of a file that another session has claimed. The refusal must not be stored as the reply
/// to the request, because the same request will be tried again.
pub(crate) fn admit(txn: &mut Txn<'_>, session: SessionId, update: &Update) -> Step<()> {
    if !lock_claims::in_the_way(&txn.records, session, update)?.is_empty() {
        return Err(FsError::TooManyInFlight.into());
    }
    let Some(inode) = update.subject() else { return Ok(()) };
    match txn.any_inode(inode)? {
        Some(file) if !range_claim::in_the_way(file, session, update).is_empty() => {
            Err(FsError::TooManyInFlight.into())
        }
        _ => Ok(()),
    }
}

/// Begins a claim. As for a publish, permissions were checked when the file was opened.
pub(crate) fn begin(txn: &mut Txn<'_>, caller: &Caller<'_>, id: InodeId, number: u64) -> Step<UpdateReply> {
    if txn.inode(id)?.kind != FileKind::File {
        return Err(FsError::Invalid.into());
    }
    range_claim::claim_whole(txn, id, (caller.session, number))?;
    Ok(UpdateReply::Done)
}

/// Makes a node, and claims it if it is a new regular file.
pub(crate) fn make(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    make: &MakeNode,
    number: u64,
) -> Step<UpdateReply> {
    let reply = super::make::make(txn, caller, make)?;
    if let (UpdateReply::Made { attr, created: true }, FileKind::File) = (&reply, make.kind) {
        begin(txn, caller, attr.inode, number)?;
    }
    Ok(reply)
}

/// Ends each claim in `claims` that has not ended yet.
pub(crate) fn end(txn: &mut Txn<'_>, claims: &[Claim]) -> Step<UpdateReply> {
    for Claim { session, number, inode } in claims {
        lapsed_claims::keep(txn, *inode, (*session, *number))?;
        if txn.any_inode(*inode)?.is_some_and(|inode| inode.claim == Some((*session, *number))) {
            txn.with_inode(*inode, |inode| inode.claim = None)?;
        } else {
            range_claim::end(txn, *inode, (*session, *number))?;
        }
        if txn.any_inode(*inode)?.is_none_or(|file| file.claims().all(|(writer, _)| writer != *session)) {
            inode_lists::note(&txn.records, (*session, Right::Claim), *inode, false)?;
        }
    }
    Ok(UpdateReply::Done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::Op;
    use crate::namespace::ops::fixture::Bench;
    use crate::types::{Cred, OpenSession, ROOT_INODE, RequestId, SetAttr, SetAttrs};

    #[test]
    fn an_update_of_another_session_takes_effect_only_after_the_claim() {
        let mut bench = Bench::new();
        let inode = bench.make_file("f");
        bench.update(Update::OpenSession(OpenSession { ttl_ms: 9_000, label: String::new() })).unwrap();
        bench.update(Update::Claim { inode, number: 1 }).unwrap();
        let set = SetAttr { size: Some(2), ..SetAttr::default() };
        let truncate = Op::Client {
            session: SessionId(2),
            request: RequestId(1),
            lowest_unanswered: RequestId(1),
            cred: Cred::root(),
            update: Update::SetAttrs(SetAttrs { inode, set, by_handle: true }),
        };
        assert_eq!(bench.command(truncate.clone()), Err(FsError::TooManyInFlight));
        bench.write(inode, 0, b"written");
        bench.command(Op::EndClaims(vec![Claim { session: bench.session, number: 1, inode }])).unwrap();
        std::assert_matches!(bench.command(truncate), Ok(UpdateReply::Attr(attr)) if attr.size == 2);
    }

    #[test]
    fn ending_an_old_claim_late_does_not_end_the_newer_claim() {
        let mut bench = Bench::new();
        let made = bench.update(Update::MakeClaimed { make: bench.file("f"), number: 1 });
        let Ok(UpdateReply::Made { attr, .. }) = made else { panic!("{made:?}") };
        let first = claim_on(&bench.view, attr.inode).unwrap().unwrap();
        bench.update(Update::Claim { inode: attr.inode, number: 2 }).unwrap();
        bench.command(Op::EndClaims(vec![first])).unwrap();
        assert_eq!(claim_on(&bench.view, attr.inode).unwrap(), Some(Claim { number: 2, ..first }));
    }

    #[test]
    fn neither_a_directory_nor_a_file_that_a_create_finds_is_claimed() {
        let mut bench = Bench::new();
        assert_eq!(bench.update(Update::Claim { inode: ROOT_INODE, number: 1 }), Err(FsError::Invalid));
        let inode = bench.make_file("f");
        let make = MakeNode { exclusive: false, ..bench.file("f") };
        bench.update(Update::MakeClaimed { make, number: 2 }).unwrap();
        assert_eq!(claim_on(&bench.view, inode).unwrap(), None);
    }
}
