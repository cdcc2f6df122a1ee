//! Decides whether a data server may register under an id that the map has at another address.
//!
//! The server may have moved, may replace a lost machine, or may have the id by mistake. So the newcomer
//! waits: it is refused if the holder of the id sends another heartbeat, and accepted if the holder stays
//! silent.
//! Holds: a server that goes on reporting keeps its id.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::runtime::Instant;
use crate::types::{FsError, NodeAddress, NodeId};

/// A heartbeat that arrives this long after a newcomer's first attempt was not merely under way.
const IN_FLIGHT_MAX: Duration = Duration::from_secs(1);
/// A newcomer that has not tried for this long has stopped. It tries every two seconds.
const ATTEMPT_GAP_MAX: Duration = Duration::from_secs(5);

/// The first and the last attempt of each waiting newcomer.
#[derive(Default)]
pub(super) struct IdConflicts(BTreeMap<(NodeId, NodeAddress), (Instant, Instant)>);

impl IdConflicts {
    /// `heard` is the holder's last heartbeat, and `is_vacant` says whether it has been silent long enough.
    /// Fails with EBUSY while the newcomer has to wait, and with `NodeConflict` if the holder runs.
    pub(super) fn judge(
        &mut self,
        newcomer: (NodeId, NodeAddress),
        heard: Option<Instant>,
        is_vacant: bool,
        now: Instant,
    ) -> Result<(), FsError> {
        self.0.retain(|_, (_, last)| now < *last + ATTEMPT_GAP_MAX);
        let first = self.0.remove(&newcomer).map_or(now, |(first, _)| first);
        if heard > Some(first + IN_FLIGHT_MAX) {
            return Err(FsError::NodeConflict);
        }
        if is_vacant && heard.is_none_or(|heard| now > heard + IN_FLIGHT_MAX) {
            return Ok(());
        }
        self.0.insert(newcomer, (first, now));
        Err(FsError::Busy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newcomer_waits_until_the_holder_is_heard_or_gone() {
        let mut table = IdConflicts::default();
        let began = crate::runtime::now();
        let at = |secs| began + Duration::from_secs(secs);
        let mut judge = |heard, is_vacant, now| {
            table.judge((NodeId(101), NodeAddress("new:1".into())), Some(at(heard)), is_vacant, at(now))
        };
        assert_eq!(
            [judge(0, false, 0), judge(2, false, 2)],
            [Err(FsError::Busy), Err(FsError::NodeConflict)]
        );
        assert_eq!(judge(3, true, 3), Err(FsError::Busy), "the holder has just come back");
        assert_eq!([judge(3, false, 5), judge(3, true, 7)], [Err(FsError::Busy), Ok(())]);
    }
}
