//! Which bytes of a claim nobody has changed since its session ended.
//!
//! A lone writer claims the whole file, so only that writer knows which bytes it has buffered. It asks about
//! them when it returns. Holds: a byte counts as unchanged only if no other session has changed it since the
//! claim began. Forgetting a claim that has ended is always safe.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::namespace::store::keys::clients::{CLAIMS, key};
use crate::namespace::store::keys::{self, CLIENTS};
use crate::namespace::store::records::{Inode, Record, read, records};
use crate::namespace::store::view::{corrupt, page};
use crate::namespace::txn::Step;
use crate::namespace::{Txn, View, ViewError};
use crate::types::space::SpaceUpdate;
use crate::types::{
    Claim, FallocateMode, FsError, InodeId, Level, RangeClaim, SessionId, Timestamp, Update, UpdateReply,
};

/// A claim is remembered for as long as a lapsed session.
const KEPT_MS: u64 = 24 * 3_600_000;
/// Maximum number of unchanged ranges of a file. Each write to one of them stores them all again.
const UNCHANGED_MAX: usize = 512;
/// With each new claim, so many other files are searched for old ones. So these go faster than they come.
const SWEPT_COUNT: usize = 2;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct LapsedClaim {
    pub(in crate::namespace) claim: (SessionId, u64),
    pub(in crate::namespace) until: Timestamp,
    pub(in crate::namespace) unchanged: Vec<Range<u64>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct LapsedClaims(pub(in crate::namespace) Vec<LapsedClaim>);

records! { LapsedClaims = "lapsed claims"; }

pub(super) fn load(view: &dyn View, id: InodeId) -> Result<Vec<LapsedClaim>, ViewError> {
    Ok(read::<LapsedClaims>(view, &key(CLAIMS, id.0))?.unwrap_or_default().0)
}

pub(super) fn yielded_among(
    view: &dyn View,
    inode: InodeId,
    all: &[LapsedClaim],
) -> Result<Vec<Claim>, ViewError> {
    let mut yielded = Vec::new();
    for (session, number) in all.iter().filter(|one| one.unchanged.is_empty()).map(|one| one.claim) {
        if view.get(&keys::session(session))?.is_some() {
            yielded.push(Claim { session, number, inode });
        }
    }
    Ok(yielded)
}

/// Changes the lapsed claims of a file, and drops what is too old or too much.
pub(super) fn edit(
    txn: &mut Txn<'_>,
    id: InodeId,
    change: impl FnOnce(&mut Vec<LapsedClaim>),
) -> Result<(), ViewError> {
    let before = load(&txn.records, id)?;
    let now = txn.founded()?.newest;
    let mut all = before.clone();
    let mut room = UNCHANGED_MAX;
    change(&mut all);
    for one in all.iter_mut().rev() {
        one.unchanged.truncate(if now < one.until { room } else { 0 });
        room -= one.unchanged.len();
    }
    let yielded = yielded_among(&txn.records, id, &all)?;
    // A claim that still stands would count as unchanged without its entry.
    let file = txn.any_inode(id)?;
    all.retain(|one| {
        !one.unchanged.is_empty()
            || yielded.iter().any(|claim| (claim.session, claim.number) == one.claim)
            || file.is_some_and(|file| file.claims().any(|claim| claim == one.claim))
    });
    if all == before {
        Ok(())
    } else if all.is_empty() {
        txn.records.delete(&key(CLAIMS, id.0))
    } else {
        txn.records.put(&key(CLAIMS, id.0), &LapsedClaims(all))
    }
}

/// The ranges of a claim that still stands.
fn ranges_of(file: &Inode, claim: (SessionId, u64)) -> Option<Vec<Range<u64>>> {
    let on_ranges = file.standing_range_claims().find(|held| held.claim == claim);
    on_ranges
        .map(|held| held.ranges.clone())
        .or_else(|| (file.claim == Some(claim)).then(|| vec![RangeClaim::WHOLE]))
}

/// Call this before a claim stops protecting its bytes. Remembers the claim if its session has ended.
pub(super) fn keep(txn: &mut Txn<'_>, id: InodeId, claim: (SessionId, u64)) -> Result<(), ViewError> {
    if txn.records.get(&keys::session(claim.0))?.is_some() || !super::level::is_reached(txn, Level::GRACE)? {
        return Ok(());
    }
    let Some(unchanged) = txn.any_inode(id)?.and_then(|file| ranges_of(file, claim)) else { return Ok(()) };
    let until = txn.founded()?.newest.plus_millis(KEPT_MS);
    edit(txn, id, |all| {
        if all.iter().all(|one| one.claim != claim) {
            all.push(LapsedClaim { claim, until, unchanged });
        }
    })?;
    let table = || keys::Range::prefix(&[CLIENTS, CLAIMS]);
    for range in [table(), table().behind(&key(CLAIMS, id.0))] {
        for (found, _) in page(&txn.records, &range, SWEPT_COUNT)? {
            let other = keys::first(&found[1..]).ok_or_else(|| corrupt(format!("claim key {found:02x?}")))?;
            edit(txn, InodeId(other), |_| {})?;
        }
    }
    Ok(())
}

/// Call this after each successful update of `session`.
pub(crate) fn follow_update(txn: &mut Txn<'_>, session: SessionId, update: &Update) -> Result<(), ViewError> {
    let Some(id) = update.written_file() else { return Ok(()) };
    let Some(file) = txn.any_inode(id)? else { return Ok(()) };
    let size = file.size;
    let others = Vec::from_iter(file.claims().filter(|claim| claim.0 != session));
    // A resent change passes the claims of ended sessions without ending them.
    others.into_iter().try_for_each(|claim| keep(txn, id, claim))?;
    if txn.records.get(&key(CLAIMS, id.0))?.is_none() {
        return Ok(());
    }
    let changed = changed_by(update, size);
    edit(txn, id, |all| {
        for one in all {
            one.unchanged = without(std::mem::take(&mut one.unchanged), &changed);
        }
    })
}

/// The bytes for which the order of `update` and of another write matters. The file now has `size` bytes.
fn changed_by(update: &Update, size: u64) -> Vec<Range<u64>> {
    let range = match update {
        Update::Claim { .. } | Update::ClaimRanges(..) => return Vec::new(),
        // A later publish would undo a time that a program has set.
        Update::Publish(publish)
        | Update::PublishInline(publish)
        | Update::Space(SpaceUpdate::PublishAccepted(publish))
            if publish.mtime == publish.written_at() =>
        {
            let written = publish.extents.iter().map(|new| new.offset..new.offset.saturating_add(new.len));
            if !publish.append {
                return written.collect();
            }
            // A file that has grown beyond the appended bytes does not show where they are.
            let len = written.map(|range| range.end).chain(publish.grow_to).max().unwrap_or(0);
            size.saturating_sub(len)..u64::MAX
        }
        Update::SetAttrs(attrs) => attrs.set.size.unwrap_or(0)..u64::MAX,
        Update::Range(change) => match change.mode {
            FallocateMode::Allocate | FallocateMode::AllocateKeepSize => return Vec::new(),
            FallocateMode::Collapse | FallocateMode::Insert => change.offset..u64::MAX,
            FallocateMode::Punch | FallocateMode::Zero | FallocateMode::ZeroKeepSize => {
                change.offset..change.offset.saturating_add(change.len)
            }
        },
        _ => RangeClaim::WHOLE,
    };
    vec![range]
}

fn without(mut ranges: Vec<Range<u64>>, cuts: &[Range<u64>]) -> Vec<Range<u64>> {
    for cut in cuts {
        let parts = ranges
            .iter()
            .flat_map(|one| [one.start..one.end.min(cut.start), one.start.max(cut.end)..one.end]);
        ranges = parts.filter(|part| !part.is_empty()).collect();
    }
    ranges
}

/// Answers a [`RangeClaim::CheckRanges`].
pub(super) fn check(
    txn: &mut Txn<'_>,
    id: InodeId,
    claim: (SessionId, u64),
    ranges: &[Range<u64>],
) -> Step<UpdateReply> {
    if ranges.len() > RangeClaim::CHECKED_MAX {
        return Err(FsError::Invalid.into());
    }
    let kept = load(&txn.records, id)?.into_iter().find(|one| one.claim == claim).map(|one| one.unchanged);
    let standing = txn.any_inode(id)?.and_then(|file| ranges_of(file, claim));
    let unchanged = kept.or(standing).ok_or(FsError::NotFound)?;
    if without(ranges.to_vec(), &unchanged).is_empty() {
        Ok(UpdateReply::Done)
    } else {
        Err(FsError::Exists.into())
    }
}

pub(super) fn inode_freed(txn: &Txn<'_>, id: InodeId) -> Result<(), ViewError> {
    if load(&txn.records, id)?.is_empty() { Ok(()) } else { txn.records.delete(&key(CLAIMS, id.0)) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::Op;
    use crate::namespace::ops::fixture::Bench;
    use crate::types::{Extent, ExtentSource, OpenSession, Publish, RangeChange, SetAttr, SetAttrs};

    /// Makes a file of 30 bytes, on which the session of the bench ends with a claim.
    fn abandon(bench: &mut Bench, name: &str) -> Claim {
        bench.command(Op::RaiseLevel(Level::GRACE)).unwrap();
        let claim = Claim { session: bench.session, number: 1, inode: bench.make_file(name) };
        bench.write(claim.inode, 0, &[7; 30]);
        bench.update(Update::Claim { inode: claim.inode, number: 1 }).unwrap();
        bench.command(Op::ExpireSessions(vec![claim.session])).unwrap();
        bench.command(Op::EndClaims(vec![claim])).unwrap();
        bench.update(Update::OpenSession(OpenSession { ttl_ms: 9_000, label: String::new() })).unwrap();
        bench.session = claim.session.next();
        claim
    }

    fn is_unchanged(bench: &mut Bench, Claim { session, number, inode }: Claim, range: Range<u64>) -> bool {
        bench
            .update(Update::ClaimRanges(
                inode,
                RangeClaim::CheckRanges { session, number, ranges: vec![range] },
            ))
            .is_ok()
    }

    #[test]
    fn a_change_concerns_only_the_bytes_that_it_affects() {
        let inode = InodeId(2);
        let write = |offset, append| {
            let extents = vec![Extent { offset, len: 1, source: ExtentSource::Inline("x".into()) }];
            Update::Publish(Publish { inode, extents, grow_to: None, append, mtime: None })
        };
        let set = SetAttr { size: Some(20), ..SetAttr::default() };
        let range = |mode| Update::Range(RangeChange { inode, offset: 10, len: 10, mode });
        for (update, expected) in [
            (Update::Claim { inode, number: 1 }, [true; 4]),
            (write(19, false), [true, false, true, true]),
            (write(0, true), [true, true, true, false]),
            (Update::SetAttrs(SetAttrs { inode, set, by_handle: true }), [true, true, false, false]),
            (range(FallocateMode::Punch), [true, false, true, true]),
            (range(FallocateMode::Allocate), [true; 4]),
        ] {
            let mut bench = Bench::new();
            let claim = abandon(&mut bench, "f");
            bench.update(update.clone()).unwrap();
            assert_eq!(
                [0, 10, 20, 30].map(|at| is_unchanged(&mut bench, claim, at..at + 10)),
                expected,
                "{update:?}"
            );
        }
    }

    #[test]
    fn new_claims_displace_those_whose_day_is_over() {
        let mut bench = Bench::new();
        let old = abandon(&mut bench, "old");
        bench.now = bench.now.plus_millis(KEPT_MS);
        let new = abandon(&mut bench, "new");
        assert_eq!([old, new].map(|claim| is_unchanged(&mut bench, claim, 0..1)), [false, true]);
    }
}
