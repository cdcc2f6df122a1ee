//! [`ChannelOptions`]: the times, the limits and the key of a channel.
//!
//! The caller chooses them; `channel` applies them to calls, and `connector` to connections.

use std::sync::Arc;
use std::time::Duration;

use crate::runtime::Failures;
use crate::types::NodeId;

use super::keys::Key;

/// Times and limits of a channel.
#[derive(Clone, Debug)]
pub struct ChannelOptions {
    /// How long each step of a connect may take, apart from its round trips, before calls fail. The lookup of
    /// the name is no such step.
    pub connect_timeout: Duration,
    /// If the peer acknowledges nothing for this long, it counts as dead and the connection is broken. A
    /// distant peer gets some round trips more.
    pub silence_timeout: Duration,
    /// Longest time between two attempts to connect.
    pub backoff_max: Duration,
    /// Maximum number of requests in flight. The peer may grant fewer.
    pub in_flight_max: u32,
    /// The node that must answer; `None` accepts any node.
    pub node: Option<NodeId>,
    /// Each request tells the peer how much time the peer has to answer. This is the upper limit of that
    /// time. The caller itself may wait longer, to allow for a slow network; that is no reason for the peer
    /// to work longer.
    pub told_max: Duration,
    /// Decides which failures of this peer are logged. Channels to the same peer share one `Failures`.
    pub failures: Arc<Failures>,
    /// The key that the channel shows. The peer then has to show a server's key of the same cluster.
    pub key: Option<Key>,
}

impl ChannelOptions {
    /// The default options, with this key.
    #[must_use]
    pub fn with_key(key: Option<&Key>) -> Self {
        Self { key: key.cloned(), ..Self::default() }
    }
}

impl Default for ChannelOptions {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(1),
            silence_timeout: Duration::from_secs(2),
            backoff_max: Duration::from_millis(200),
            in_flight_max: 1024,
            node: None,
            told_max: Duration::MAX,
            failures: Arc::default(),
            key: None,
        }
    }
}
