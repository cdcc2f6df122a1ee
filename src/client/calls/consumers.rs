//! Tells the leader the busiest consumers of a mount or a gateway.
//!
//! Holds: an idle client sends nothing. A client whose calls all wait for its limit is not idle.

use std::time::Duration;

use crate::consumer_meter::ConsumerMeter;
use crate::runtime::Instant;
use crate::types::consumers::{ConsumerCounts, ConsumerName, ConsumerReport};
use crate::wire::message::MetaRequest;
use crate::{Client, runtime};

/// The pause between two reports. `pohmelfs top` refreshes as often.
const PERIOD: Duration = Duration::from_secs(1);

type Rows = Vec<(ConsumerName, ConsumerCounts)>;

/// The counts of the last span, and its end.
struct LastSpan {
    end: Instant,
    span_ms: u32,
    rows: Rows,
}

impl LastSpan {
    /// Takes the counts since the last call. A call counts when it ends, so a span goes on while all calls
    /// wait for the limit, and the last rates stand meanwhile.
    fn note(&mut self, rows: Rows, is_delayed: bool, now: Instant) {
        if rows.is_empty() && is_delayed {
            return;
        }
        let span_ms = u32::try_from(now.saturating_duration_since(self.end).as_millis()).unwrap_or(u32::MAX);
        *self = Self { end: now, span_ms, rows };
    }
}

impl Client {
    /// Reports what `meter` counts. Never returns.
    #[macros::boxed]
    #[macros::internal]
    pub async fn report_consumers(&self, meter: &ConsumerMeter) {
        let connection = &self.core.connection;
        let mut last = LastSpan { end: runtime::now(), span_ms: 0, rows: Rows::new() };
        loop {
            runtime::sleep(PERIOD).await;
            last.note(meter.take(), connection.is_delayed(PERIOD), runtime::now());
            if last.rows.is_empty() {
                continue;
            }
            let Some(session) = connection.live_session().map(|session| session.id()) else { continue };
            let host = ConsumerName::clip(rustix::system::uname().nodename().to_bytes());
            let report = ConsumerReport { session, host, span_ms: last.span_ms, rows: last.rows.clone() };
            let request = MetaRequest::Consumers(report);
            // The reply does not matter: the keep-alives find out if the session has ended.
            if let Err(error) = connection.request(&request, connection.deadline()).await {
                logs::debug!(%error, "cannot report the busiest consumers");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_consumer_that_waits_for_the_limit_keeps_its_row_and_shows_its_mean_rate() {
        let began = runtime::now();
        let rows = vec![(ConsumerName::Anonymous, ConsumerCounts::CALL)];
        let mut last = LastSpan { end: began, span_ms: 0, rows: Rows::new() };
        last.note(rows.clone(), false, began + PERIOD);
        last.note(Rows::new(), true, began + 2 * PERIOD);
        assert_eq!((last.span_ms, &last.rows), (1000, &rows));
        last.note(rows, true, began + 5 * PERIOD);
        assert_eq!(last.span_ms, 4000);
        last.note(Rows::new(), false, began + 6 * PERIOD);
        assert!(last.rows.is_empty());
    }
}
