//! The round trips to the other metadata servers, and whether the timers allow for them.
//!
//! `divergence` measures them. A voter that is too far away goes unnoticed until a near one dies, so the
//! status names it beforehand. Holds: a slow answer now and then is no trouble, because the fastest one
//! counts.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;

use super::Timers;
use crate::types::NodeId;
use crate::wire::health::{Finding, HealthCode};

/// Fewer answers say nothing: the first one includes the time to connect.
const SAMPLES_MIN: usize = 3;
/// The answers of about ten seconds are kept.
const SAMPLES_MAX: usize = 20;

/// The latest round trips to each server that answers.
#[derive(Default)]
pub(super) struct RoundTrips(Mutex<BTreeMap<NodeId, VecDeque<Duration>>>);

/// The longest round trip that `timers` allow for: a little more than 160 ms with the
/// defaults. One heartbeat is under way at a time, and the leader takes updates only while the last
/// acknowledged one is younger than `election_max`. That age reaches two round trips and a heartbeat.
fn round_trip_max(timers: &Timers) -> Duration {
    timers.election_max.saturating_sub(timers.heartbeat * 3 / 2) / 2 + Duration::from_millis(5)
}

impl RoundTrips {
    /// Notes how long `node` took to answer; `None` if it did not answer.
    pub(super) fn note(&self, node: NodeId, took: Option<Duration>) {
        let mut all = self.0.lock();
        if let Some(took) = took {
            let samples = all.entry(node).or_default();
            samples.push_front(took);
            samples.truncate(SAMPLES_MAX);
        } else {
            all.remove(&node);
        }
    }

    /// Names the farthest of `voters`, if it is too far away for `timers`.
    pub(super) fn trouble(&self, own: NodeId, voters: &BTreeSet<NodeId>, timers: &Timers) -> Option<Finding> {
        let all = self.0.lock();
        let measured =
            all.iter().filter(|(node, samples)| voters.contains(node) && samples.len() >= SAMPLES_MIN);
        let (round_trip, node) =
            measured.filter_map(|(node, samples)| Some((*samples.iter().min()?, node))).max()?;
        let heartbeat = round_trip.as_millis().next_multiple_of(50);
        (round_trip > round_trip_max(timers)).then(|| {
            Finding::new(
                HealthCode::TimersTooShort,
                format!(
                    "the round trip between metadata servers {} and {} takes {} ms, too long for the timers",
                    own.min(*node),
                    own.max(*node),
                    round_trip.as_millis()
                ),
                format!(
                    "set heartbeat_ms = {heartbeat}, election_ms_min = {} and election_ms_max = {} in the \
                     timers of all metadata servers, and restart them one by one",
                    heartbeat * 4,
                    heartbeat * 8
                ),
            )
            .on([own, *node])
            .causing("the cluster may stop if it needs both for a majority")
        })
    }
}
