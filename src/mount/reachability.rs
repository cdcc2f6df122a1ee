//! Finds out, before a mount begins, which data servers this machine cannot reach.
//!
//! Names and small files need only the metadata servers. Without this test, a mount behind a firewall or
//! outside a network of containers seems to work until the first large file.

use std::time::Duration;

use crate::client::Client;
use crate::types::NodeState;
use crate::wire::RpcError;
use crate::wire::message::DataRequest;

/// How long to wait for a server. This exceeds the timeout of a connection attempt, which grows with the
/// round trip, so that the warning can say why the attempt failed.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(4);
/// The maximum number of servers that the warning names. Further servers usually fail for the same reason.
const NAMED_MAX: usize = 5;

/// A warning that names the data servers which are up, but cannot be reached from here.
pub(super) async fn warning(client: &Client) -> Option<String> {
    let map = client.map();
    let up = map.data.values().filter(|server| server.state == NodeState::Up);
    let answers = futures::future::join_all(up.map(|server| async move {
        match client.ask_data(server.node, &DataRequest::Status, ANSWER_TIMEOUT).await {
            // A server that is slow or busy counts as reachable.
            Ok(_) | Err(RpcError::TimedOut { .. } | RpcError::Busy { .. }) => None,
            Err(error) => Some(format!("\n  {}: {error}", server.name)),
        }
    }));
    let failures: Vec<String> = answers.await.into_iter().flatten().collect();
    (!failures.is_empty()).then(|| {
        format!(
            "this machine cannot reach {} of {} data servers, so reads and writes of files above 4 KiB may fail; \
             check the network, and `advertise` in their configuration:{}",
            failures.len(),
            map.data.len(),
            failures[..failures.len().min(NAMED_MAX)].concat()
        )
    })
}
