//! The grace after a restore: for a while, blocks written before the restore are kept although nothing refers
//! to them.
//!
//! If the restored dump was too old, a newer dump can still be restored, as long as its blocks have not been
//! deleted. `data_servers` asks here before every answer that makes data servers delete blocks. `leading`
//! asks before it frees orphans, and so do the rewriter and `dump_retention`. `status` shows the grace.
//! Holds: neither a restart, a new leader nor a clock that jumps shortens the grace; blocks that clients
//! write or free after the restore are reclaimed as usual.
//! Not here: the deletion itself (the data servers).

use crate::namespace::{self, Backups, Restored, View, ViewError};
use crate::runtime;
use crate::types::machines::Setting;
use crate::types::{SessionId, Timestamp, floor_secs};
use crate::wire::message::Grace;

/// The grace that is running now, if any. `grace_ms` is its length in this server's file.
pub(crate) fn current(view: &dyn View, grace_ms: u64) -> Result<Option<Grace>, ViewError> {
    let Some(newest) = namespace::lineage(view)?.pop() else { return Ok(None) };
    // A longer grace holds at once, before the other voters agree: deleting cannot be undone.
    let shared_ms = namespace::machines::settings(view)?.map_or(0, |s| s[Setting::ReclaimGraceMs]);
    let grace_ms = grace_ms.max(shared_ms);
    let ran_ms = Backups::read(view)?.and_then(|backups| backups.since_restore_ms());
    Ok(running(newest, grace_ms, runtime::wall_clock(), ran_ms))
}

/// The grace of the newest restore, unless it has ended at `now`. The floor of the restore separates old from
/// new: sessions opened after the restore get ids from the floor upwards. So every id below the floor is
/// older than the restore, whichever dump contains it. `ran_ms` is the running time since the restore, if the
/// cluster counts it.
fn running(newest: Restored, grace_ms: u64, now: Timestamp, ran_ms: Option<u64>) -> Option<Grace> {
    // `newest.at` comes from the clock of the new cluster's leader, which may have been far behind. So also
    // use the time that is encoded in the floor: that time comes from the machine that ran the restore, whose
    // clock was checked against the dump.
    let restored = Timestamp::from_parts(floor_secs(newest.floor), 0);
    let by_clock = newest.at.max(restored).plus_millis(grace_ms);
    let left_ms = ran_ms.map_or(0, |ran_ms| grace_ms.saturating_sub(ran_ms));
    let until = if now < by_clock { by_clock } else { now.plus_millis(left_ms) };
    (now < until).then_some(Grace { below: SessionId(newest.floor), until })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{BlockId, ClusterId, LogIndex, StateHash};

    #[test]
    fn the_grace_counts_from_the_restore() {
        let at = Timestamp::from_parts(1_800_000_000, 0);
        let newest =
            Restored { cluster: ClusterId(1), dump: StateHash(2), index: LogIndex(3), floor: 400, at };
        let hour = 3_600_000;
        let later = |ms| at.plus_millis(ms);
        let jumped = |ran_ms| running(newest, hour, later(99 * hour), Some(ran_ms)).map(|grace| grace.until);
        assert_eq!((jumped(hour - 5), jumped(hour)), (Some(later(99 * hour + 5)), None));
        let running = |newest, grace_ms, now| running(newest, grace_ms, now, None);
        let grace = running(newest, hour, at).unwrap();
        assert_eq!((grace.below, grace.until), (SessionId(400), later(hour)));
        assert_eq!(running(newest, hour, later(hour - 1)), Some(grace));
        assert_eq!(running(newest, hour, later(hour)), None, "it is over");
        assert_eq!(running(newest, 0, at), None, "it is switched off");
        // When the cluster was restored, the clock of the leader was a week behind.
        let floor = crate::types::floor_at(at, 7).unwrap();
        let behind = Restored { floor, at: Timestamp::from_parts(1_800_000_000 - 7 * 86_400, 0), ..newest };
        assert_eq!(running(behind, hour, later(hour - 1)).unwrap().until, later(hour));
        let of = |session| BlockId { session: SessionId(session), index: 1 };
        assert!(grace.covers(of(399)) && !grace.covers(of(400)));
    }
}
