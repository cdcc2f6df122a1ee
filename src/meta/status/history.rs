//! Load and space of the cluster as two time series of fixed length, as in a round-robin database: a fine one
//! for the last hour, and a coarse one for the last day. They are in memory only, so they cost no log
//! entries.
//!
//! Holds: each of the two series has at most [`POINTS_MAX`] points, in order of time; a server that restarts
//! or was silent makes no spike. Not here: the clock, and asking the servers (`reports`).

use std::collections::BTreeMap;
use std::time::Duration;

use crate::types::NodeId;
use crate::wire::status::{History, HistoryPoint, ServerStatus, Totals};
use crate::wire::traffic::Tallies;

/// Time between two points of the series that covers the last hour.
pub(super) const STEP: Duration = Duration::from_secs(10);
/// Time between two points of the series that covers the last day.
const DAY_STEP: Duration = Duration::from_mins(4);
/// Points of a series: about one for each pixel of a chart.
const POINTS_MAX: usize = 360;

/// Turns the counters of the servers into points.
#[derive(Default)]
pub(super) struct Recorder {
    history: History,
    /// The counters of the servers that answered the last time.
    before: BTreeMap<NodeId, Tallies>,
    /// The requests and the length so far of the newest step in the day's series; `None` if that step is
    /// complete. Until the step is complete, each sample replaces its point in the series.
    open: Option<(Tallies, Duration)>,
}

impl Recorder {
    /// Goes on from the history of another server.
    pub(super) fn inherit(&mut self, history: History) {
        self.history = history;
        self.open = None;
    }

    /// The requests that `servers` have counted since the last call. `span` is the time since that call.
    pub(super) fn requests<'a>(
        &mut self,
        servers: impl Iterator<Item = &'a ServerStatus>,
        span: Duration,
    ) -> Tallies {
        let before = std::mem::take(&mut self.before);
        let mut requests = Tallies::default();
        for server in servers {
            let Some(traffic) = &server.traffic else { continue };
            let uptime = Duration::from_millis(server.uptime_ms);
            match before.get(&server.node) {
                Some(before) if uptime >= span => requests.add(&traffic.total.since(before)),
                // The server has restarted, or was still starting at the last call. All its requests count.
                _ if uptime < 2 * span => requests.add(&traffic.total),
                // The server was silent at the last call. So it is unknown when its requests happened, and
                // they are left out.
                _ => {}
            }
            self.before.insert(server.node, traffic.total.clone());
        }
        requests
    }

    /// Adds a step of length `span` that ends at the time `at`, in seconds.
    pub(super) fn record(&mut self, at: i64, mut span: Duration, mut requests: Tallies, space: Totals) {
        let point = |requests: &Tallies, span| HistoryPoint {
            at,
            rates: requests.rates(span),
            latency: requests.latency(),
            used: space.used,
            free: space.free,
        };
        push(&mut self.history.hour, point(&requests, span));
        if let Some((earlier, length)) = self.open.take() {
            self.history.day.pop();
            requests.add(&earlier);
            span += length;
        }
        push(&mut self.history.day, point(&requests, span));
        self.open = (span < DAY_STEP).then_some((requests, span));
    }

    /// The history as of the time `at`, in seconds.
    pub(super) fn history(&self, at: i64) -> History {
        History { at, ..self.history.clone() }
    }
}

fn push(series: &mut Vec<HistoryPoint>, point: HistoryPoint) {
    // If the clock was set back, drop the points that now lie in the future, so that the series stays in
    // order.
    series.retain(|earlier| earlier.at < point.at);
    series.push(point);
    series.drain(..series.len().saturating_sub(POINTS_MAX));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::traffic::{RequestTally, Traffic};

    fn queries(count: u64) -> Tallies {
        Tallies([("query".to_owned(), RequestTally { buckets: vec![count], ..Default::default() })].into())
    }

    #[test]
    fn after_two_days_one_hour_and_one_day_are_kept() {
        let mut recorder = Recorder::default();
        let end = 2 * 86_400;
        for at in (10..=end).step_by(10) {
            recorder.record(at, STEP, queries(if at % 20 == 0 { 100 } else { 0 }), Totals::default());
        }
        let History { hour, day, .. } = recorder.history(end);
        assert_eq!((hour.len(), hour[0].at, hour[1].rates.queries), (POINTS_MAX, end - 3590, 10.0));
        assert_eq!((day.len(), day[0].at, day[1].rates.queries), (POINTS_MAX, 86_400 + 240, 5.0));
        recorder.record(end - 600, STEP, queries(0), Totals::default());
        assert!(recorder.history(end).hour.is_sorted_by_key(|point| point.at), "the clock was set back");
    }

    #[test]
    fn a_server_that_restarts_or_was_silent_makes_no_spike() {
        let mut recorder = Recorder::default();
        let mut rate = |said: Option<(u64, u64)>| {
            let server = said.map(|(uptime_ms, count)| {
                let traffic = Some(Traffic { total: queries(count), ..Default::default() });
                ServerStatus { uptime_ms, traffic, ..Default::default() }
            });
            recorder.requests(server.iter(), STEP).rates(STEP).queries
        };
        assert_eq!(rate(Some((90_000, 5000))), 0.0, "nobody knows when these came");
        assert_eq!(rate(Some((100_000, 5100))), 10.0);
        assert_eq!(rate(Some((3000, 20))), 2.0, "restarted");
        assert_eq!((rate(None), rate(Some((23_000, 9000)))), (0.0, 0.0));
    }
}
