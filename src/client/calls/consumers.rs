//! Tells the leader the busiest consumers of a mount or a gateway.
//!
//! Holds: an idle client sends nothing, and neither does a client of older servers.

use std::time::Duration;

use crate::consumer_meter::ConsumerMeter;
use crate::types::Level;
use crate::types::consumers::{ConsumerName, ConsumerReport};
use crate::wire::message::MetaRequest;
use crate::{Client, runtime};

/// The pause between two reports. `pohmelfs top` refreshes as often.
const PERIOD: Duration = Duration::from_secs(1);

impl Client {
    /// Reports what `meter` counts. Never returns.
    #[doc(hidden)]
    #[macros::boxed]
    pub async fn report_consumers(&self, meter: &ConsumerMeter) {
        let connection = &self.core.connection;
        let mut since = runtime::now();
        loop {
            runtime::sleep(PERIOD).await;
            let rows = meter.take();
            let span_ms = u32::try_from(since.elapsed().as_millis()).unwrap_or(u32::MAX);
            since = runtime::now();
            if rows.is_empty() || self.capabilities().any_connected_lacks(Level::CONSUMERS) {
                continue;
            }
            let Some(session) = connection.live_session().map(|session| session.id()) else { continue };
            let host = ConsumerName::clip(rustix::system::uname().nodename().to_bytes());
            let request = MetaRequest::Consumers(ConsumerReport { session, host, span_ms, rows });
            // The reply does not matter: the keep-alives find out if the session has ended.
            if let Err(error) = connection.request(&request, connection.deadline()).await {
                logs::debug!(%error, "cannot report the busiest consumers");
            }
        }
    }
}
