//! Finds out whether clients keep servers busy, and lets background work give way to them.
//!
//! Not here: how much work gives way (`recovery_throttle`).

use std::time::Duration;

use bytes::Bytes;

use super::core::DataCore;
use super::search;
use crate::types::DataNode;
use crate::wire::message::{DataReply, DataRequest};
use crate::wire::status::ServerStatus;

/// Timeout for the status of another data server.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs `work` on a block of `len` bytes. If the work `can_wait`, it gives way to the clients of this server
/// and of the `others`.
pub(super) async fn give_way<T, E>(
    core: &DataCore,
    can_wait: bool,
    (others, len): (&[DataNode], u32),
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let burst_len = (can_wait && is_busy(core, others).await).then(|| core.disk_count());
    core.throttle.run(burst_len, len, Box::pin(work)).await
}

/// True if clients keep this server or one of the `others` busy.
pub(super) async fn is_busy(core: &DataCore, others: &[DataNode]) -> bool {
    let map = core.map();
    let servers = others.iter().chain(map.data.get(&core.node)).filter(|server| server.state.answers());
    let asked =
        Vec::from_iter(servers.map(|server| core.throttle.is_busy(server.node, client_rate(core, server))));
    futures::future::join_all(asked).await.contains(&true)
}

/// The bytes a second that clients read and write on `server`; `None` if it does not tell.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
async fn client_rate(core: &DataCore, server: &DataNode) -> Option<u64> {
    let traffic = if server.node == core.node {
        core.server.traffic()
    } else {
        let answer = search::call(core, server, &DataRequest::Status, Bytes::new(), STATUS_TIMEOUT).await;
        let (DataReply::Status(json), _) = answer.ok()? else { return None };
        serde_json::from_str::<ServerStatus>(&json).ok()?.traffic?
    };
    Some((traffic.rates.read_bytes + traffic.rates.write_bytes) as u64)
}
