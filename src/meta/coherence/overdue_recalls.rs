//! For how long others have waited for checked delegations, and for claims on locks.
//!
//! `claims` notes each look at a recalled delegation. The leader confirms no keep-alive of a holder that is
//! overdue, so its session expires as if it were cut off. Holds: no tenant blocks a directory for good.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::runtime::Instant;
use crate::types::{Claim, ClaimKind, DelegationUpdate, InodeId, SessionId};

/// A holder has this long for a recall: several times what its log takes, also on a slow link.
const PATIENCE: Duration = Duration::from_secs(20);
/// A wait that pauses for this long begins anew: the holder may have released the inode, and taken it again.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// An overdue delegation is remembered for this long, which no session survives without a keep-alive.
const KEPT_FOR: Duration = Duration::from_mins(11);

/// When each wait began, and when it was last seen.
#[derive(Default)]
pub(super) struct OverdueRecalls(BTreeMap<Claim, (Instant, Instant)>);

impl OverdueRecalls {
    /// Notes that of the claims `wanted`, those in `standing` are left.
    pub(super) fn note(&mut self, wanted: &[Claim], standing: &[Claim], now: Instant) {
        self.0.retain(|_, (began, seen)| {
            now < *seen + if *seen < *began + PATIENCE { PAUSE_MAX } else { KEPT_FOR }
        });
        let earlier = BTreeMap::from_iter(wanted.iter().filter_map(|claim| self.0.remove_entry(claim)));
        let is_checked = |kind| match kind {
            ClaimKind::Delegation { number } => DelegationUpdate::is_checked(number),
            other => other == ClaimKind::Locks,
        };
        for delegation in standing.iter().filter(|claim| is_checked(claim.kind())) {
            self.0.insert(*delegation, (earlier.get(delegation).map_or(now, |(began, _)| *began), now));
        }
    }

    /// The recalls for which a session has had its time.
    pub(super) fn of(&self, session: SessionId) -> Vec<Claim> {
        let bound = |n| Claim { session, number: n, inode: InodeId(n) };
        let all = self.0.range(bound(0)..=bound(u64::MAX));
        all.filter(|(_, (began, seen))| *seen >= *began + PATIENCE).map(|(claim, _)| *claim).collect()
    }
}
