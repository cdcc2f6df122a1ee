//! Claims on ranges of a file, with which several sessions write it at the same time.
//!
//! Holds: the standing range claims of a file do not overlap. A range claim whose session has ended *lapses*:
//! it keeps nobody out, and is forgotten at the first change of its ranges. (Decision 0057.)
//! Not here: refusing updates, and showing claims to readers (`claim`); which of its bytes a change has
//! left alone (`lapsed_claims`).

use std::ops::Range;

use crate::namespace::holders::inode_lists::{self, Right};
use crate::namespace::holders::writers;
use crate::namespace::store::keys;
use crate::namespace::store::records::{Inode, StoredRangeClaim};
use crate::namespace::{Txn, View, ViewError};
use crate::types::space::SpaceUpdate;
use crate::types::{FsError, InodeId, RangeClaim, SessionId, Update, overlap};

/// Maximum number of standing ranges of a file, and of lapsed ones. Each publish writes them all again, with
/// 10 to 20 bytes for each.
const FILE_RANGES_MAX: usize = 512;

fn meets(held: &StoredRangeClaim, range: &Range<u64>) -> bool {
    held.ranges.iter().any(|own| overlap(own, range))
}

fn range_count<'s>(range_claims: impl Iterator<Item = &'s StoredRangeClaim>) -> usize {
    range_claims.map(|held| held.ranges.len()).sum()
}

pub(super) fn others(file: &Inode, session: SessionId) -> impl Iterator<Item = &StoredRangeClaim> {
    file.standing_range_claims().filter(move |held| held.claim.0 != session)
}

/// False if the order of `update` and of the writes under `held` does not matter.
fn concerns(update: &Update, held: &StoredRangeClaim) -> bool {
    match update {
        Update::ClaimRanges(_, RangeClaim::Begin { range, .. }) => meets(held, range),
        // An append needs the size, and a later publish would undo a time that a program has set.
        Update::Publish(publish)
        | Update::PublishInline(publish)
        | Update::Space(SpaceUpdate::PublishAccepted(publish))
            if !publish.append && publish.mtime == publish.written_at() =>
        {
            publish.extents.iter().any(|new| meets(held, &(new.offset..new.offset.saturating_add(new.len))))
        }
        _ => true,
    }
}

/// The claims on `file` for which an update of `session` must wait.
pub(super) fn in_the_way(file: &Inode, session: SessionId, update: &Update) -> Vec<(SessionId, u64)> {
    if let Update::ClaimRanges(
        _,
        RangeClaim::Change { .. }
        | RangeClaim::Check { .. }
        | RangeClaim::CheckRanges { .. }
        | RangeClaim::Yield { .. },
    ) = update
    {
        // Two writers that both wait with a claim in hand could wait for each other.
        return Vec::new();
    }
    // In a full record, the oldest range claim makes room.
    let is_full = update.begins_claim() && range_count(others(file, session)) >= FILE_RANGES_MAX;
    let range_claims = others(file, session)
        .enumerate()
        .filter(|(at, held)| concerns(update, held) || (is_full && *at == 0));
    let whole = file.claim.filter(|(writer, _)| *writer != session);
    range_claims.map(|(_, held)| held.claim).chain(whole).collect()
}

/// Gives a session the whole file, in place of its range claim.
pub(super) fn claim_whole(txn: &mut Txn<'_>, id: InodeId, claim: (SessionId, u64)) -> Result<(), ViewError> {
    txn.with_inode(id, |file| {
        file.range_claims.retain(|held| held.claim.0 != claim.0);
        file.claim = Some(claim);
    })?;
    note_claim(txn, claim.0, id)
}

pub(super) fn note_claim(txn: &Txn<'_>, session: SessionId, id: InodeId) -> Result<(), ViewError> {
    writers::enter(&txn.records, session)?;
    inode_lists::note(&txn.records, (session, Right::Claim), id, true)
}

/// The ranges that `claim` has after a [`RangeClaim::Change`].
pub(super) fn changed(
    file: &Inode,
    claim: (SessionId, u64),
    ranges: &[Range<u64>],
    ahead_to: u64,
) -> Result<Vec<Range<u64>>, FsError> {
    let split = if ranges.len() <= RangeClaim::RANGES_MAX { ranges.split_last() } else { None };
    let (last, rest) = split.ok_or(FsError::Invalid)?;
    if !file.claims().any(|standing| standing == claim) {
        return Err(FsError::NotFound);
    }
    let foreign = || others(file, claim.0).flat_map(|held| &held.ranges);
    if foreign().count() + ranges.len() > FILE_RANGES_MAX
        || foreign().any(|other| ranges.iter().any(|range| overlap(range, other)))
    {
        return Err(FsError::Exists);
    }
    let end =
        foreign().filter(|other| other.end > last.start).map(|other| other.start).fold(ahead_to, u64::min);
    Ok(rest.iter().cloned().chain(std::iter::once(last.start..last.end.max(end))).collect())
}

/// Ends a range claim, or lets it lapse if its session is over.
pub(super) fn end(txn: &mut Txn<'_>, id: InodeId, claim: (SessionId, u64)) -> Result<(), ViewError> {
    let found =
        txn.any_inode(id)?.and_then(|file| file.range_claims.iter().position(|held| held.claim == claim));
    let Some(at) = found else { return Ok(()) };
    let is_alive = txn.records.get(&keys::session(claim.0))?.is_some();
    txn.with_inode(id, |Inode { range_claims, .. }| {
        if is_alive {
            range_claims.remove(at);
        } else {
            range_claims[at].has_lapsed = true;
        }
        while range_count(range_claims.iter().filter(|held| held.has_lapsed)) > FILE_RANGES_MAX
            && let Some(oldest) = range_claims.iter().position(|held| held.has_lapsed)
        {
            range_claims.remove(oldest);
        }
    })
}

/// Call this after each successful update. Forgets the lapsed range claims that it may have overwritten.
pub(crate) fn forget_overwritten(txn: &mut Txn<'_>, update: &Update) -> Result<(), ViewError> {
    let writes = update.writes() && !matches!(update, Update::Claim { .. } | Update::ClaimRanges(..));
    let is_overwritten = |held: &StoredRangeClaim| held.has_lapsed && concerns(update, held);
    if let Some(id) = update.subject()
        && writes
        && txn.any_inode(id)?.is_some_and(|file| file.range_claims.iter().any(is_overwritten))
    {
        txn.with_inode(id, |file| file.range_claims.retain(|held| !is_overwritten(held)))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::ops::fixture::Bench;
    use crate::namespace::{Op, Reply, claim_on, claims_behind};
    use crate::types::{
        Claim, Extent, ExtentSource, Level, OpenSession, Publish, SetAttr, SetAttrs, Timestamp, UpdateReply,
    };

    const FILE: InodeId = InodeId(2);

    fn send(bench: &mut Bench, session: u64, update: Update) -> Reply {
        bench.session = SessionId(session);
        bench.update(update)
    }

    fn begin(range: Range<u64>) -> Update {
        Update::ClaimRanges(FILE, RangeClaim::Begin { number: 1, range, or_whole: true })
    }

    fn change(range: Range<u64>, ahead_to: u64) -> Update {
        Update::ClaimRanges(FILE, RangeClaim::Change { number: 1, ranges: vec![range], ahead_to })
    }

    fn byte_at(offset: u64) -> Publish {
        let extents = vec![Extent { offset, len: 1, source: ExtentSource::Inline("x".into()) }];
        Publish { inode: FILE, extents, grow_to: None, append: false, mtime: None }
    }

    fn truncate() -> Update {
        let set = SetAttr { size: Some(0), ..SetAttr::default() };
        Update::SetAttrs(SetAttrs { inode: FILE, set, by_handle: true })
    }

    fn claim_of(session: u64) -> Claim {
        Claim { session: SessionId(session), number: 1, inode: FILE }
    }

    /// Session 1 has the bytes 10 to 19, session 2 has 30 to 39, and session 3 has none.
    fn shared() -> Bench {
        let mut bench = Bench::new();
        bench.command(Op::RaiseLevel(Level(5))).unwrap();
        assert_eq!(bench.make_file("f"), FILE);
        for _ in 0..2 {
            bench.update(Update::OpenSession(OpenSession { ttl_ms: 9_000, label: String::new() })).unwrap();
        }
        send(&mut bench, 1, begin(10..20)).unwrap();
        assert_eq!(send(&mut bench, 2, begin(30..40)), Err(FsError::TooManyInFlight), "the first gets all");
        send(&mut bench, 1, change(10..20, 0)).unwrap();
        send(&mut bench, 2, begin(30..40)).unwrap();
        bench
    }

    #[test]
    fn only_writes_to_other_bytes_pass_a_range_claim() {
        let mut bench = shared();
        let append = Publish { append: true, ..byte_at(0) };
        let stamped = Publish { mtime: Some(Timestamp(1)), ..byte_at(0) };
        let publishes = [byte_at(19), append, stamped].map(Update::Publish);
        for update in
            publishes.into_iter().chain([begin(0..11), truncate(), Update::Claim { inode: FILE, number: 2 }])
        {
            assert_eq!(send(&mut bench, 2, update.clone()), Err(FsError::TooManyInFlight), "{update:?}");
        }
        send(&mut bench, 3, Update::Publish(byte_at(20).written(Timestamp(1)))).unwrap();
    }

    #[test]
    fn a_range_claim_grows_up_to_the_next_one_and_never_waits() {
        let mut bench = shared();
        std::assert_matches!(send(&mut bench, 1, change(10..21, 99)), Ok(UpdateReply::Claimed(_, got)) if got == (10..30));
        assert_eq!(send(&mut bench, 1, change(10..31, 0)), Err(FsError::Exists));
        assert_eq!(send(&mut bench, 1, change(35..35, 99)), Err(FsError::Invalid));
        assert_eq!(send(&mut bench, 3, change(0..1, 0)), Err(FsError::NotFound));
    }

    #[test]
    fn a_reader_waits_for_all_writers_that_it_has_met_and_for_no_later_one() {
        let mut bench = shared();
        let joint = claim_on(&bench.view, FILE).unwrap().unwrap();
        send(&mut bench, 3, begin(50..60)).unwrap();
        assert_eq!(claims_behind(&bench.view, joint).unwrap(), [1, 2].map(claim_of));
        bench.command(Op::EndClaims([1, 2].map(claim_of).into())).unwrap();
        assert_eq!(claims_behind(&bench.view, joint).unwrap(), []);
        assert_eq!(claim_on(&bench.view, FILE).unwrap(), Some(claim_of(3)));
    }

    #[test]
    fn a_lapsed_range_claim_is_kept_until_its_bytes_change() {
        let mut bench = shared();
        bench.command(Op::ExpireSessions([1, 2].map(SessionId).into())).unwrap();
        bench.command(Op::EndClaims([1, 2].map(claim_of).into())).unwrap();
        assert_eq!(claim_on(&bench.view, FILE).unwrap(), None);
        let check =
            |session| Update::ClaimRanges(FILE, RangeClaim::Check { session: SessionId(session), number: 1 });
        for (update, kept) in [
            (begin(0..99), [true, true]),
            (Update::Publish(byte_at(10)), [false, true]),
            (truncate(), [false, false]),
        ] {
            send(&mut bench, 3, update).unwrap();
            assert_eq!([1, 2].map(|session| send(&mut bench, 3, check(session)).is_ok()), kept);
        }
    }
}
