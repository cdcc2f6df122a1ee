//! The grace after a restore: for a while, blocks written before the restore are kept although nothing refers
//! to them.
//!
//! If the restored dump was too old, a newer dump can still be restored, as long as its blocks have not been
//! deleted. `data_servers` asks here before every answer that makes data servers delete blocks. `leading`
//! asks before it frees orphans. `status` shows the grace.
//! Holds: the time of the restore is in the state, so neither a restart nor a new leader shortens the grace;
//! blocks written or freed after the restore are reclaimed as usual.
//! Not here: the deletion itself (the data servers).

use crate::namespace::Restored;
use crate::types::{SessionId, Timestamp, floor_secs};
use crate::wire::message::Grace;

/// The grace of the newest restore, unless it has ended at `now`. The floor of the restore separates old from
/// new: sessions opened after the restore get ids from the floor upwards. So every id below the floor is
/// older than the restore, whichever dump contains it.
pub(in crate::meta) fn running(newest: Option<Restored>, grace_ms: u64, now: Timestamp) -> Option<Grace> {
    let newest = newest?;
    // `newest.at` comes from the clock of the new cluster's leader, which may have been far behind. So also
    // use the time that is encoded in the floor: that time comes from the machine that ran the restore, whose
    // clock was checked against the dump.
    let restored = Timestamp::from_parts(floor_secs(newest.floor), 0);
    let until = newest.at.max(restored).plus_millis(grace_ms);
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
        let (hour, later) = (3_600_000, |ms| at.plus_millis(ms));
        let grace = running(Some(newest), hour, at).unwrap();
        assert_eq!((grace.below, grace.until), (SessionId(400), later(hour)));
        assert_eq!(running(Some(newest), hour, later(hour - 1)), Some(grace));
        assert_eq!(running(Some(newest), hour, later(hour)), None, "it is over");
        assert_eq!(running(Some(newest), 0, at), None, "it is switched off");
        assert_eq!(running(None, hour, at), None, "nothing was restored");
        // When the cluster was restored, the clock of the leader was a week behind.
        let floor = crate::types::floor_at(at, 7).unwrap();
        let behind = Restored { floor, at: Timestamp::from_parts(1_800_000_000 - 7 * 86_400, 0), ..newest };
        assert_eq!(running(Some(behind), hour, later(hour - 1)).unwrap().until, later(hour));
        let of = |session| BlockId { session: SessionId(session), index: 1 };
        assert!(grace.covers(of(399)) && !grace.covers(of(400)));
    }
}
