//! Decides which callers a metadata server answers, and when it answers nobody.
//!
//! `service` asks here before every request, except a request for the status: the status tells every caller
//! why the server refuses.
//! Not here: the hello of a connection (`net`), which is checked once, when the connection begins.

use super::peer_health::{DOUBLE, PeerHealth};
use super::raft::Consensus;
use super::reads::reader::StateReader;
use crate::types::ClusterId;
use crate::wire::RpcError;

/// The reason that a removed server gives when it refuses a request.
pub(super) const REMOVED: &str = "it was removed from the cluster: stop it, and do not use its directory again (`pohmelfs cluster members` on another server lists the remaining members)";
/// Admits a caller that says it belongs to the cluster `caller`.
///
/// # Errors
/// When the caller belongs to another cluster, or this server is not yet or no longer a member of its
/// cluster.
pub(super) fn admit(
    caller: Option<ClusterId>,
    reader: &StateReader,
    consensus: &Consensus,
    peer_health: &PeerHealth,
) -> Result<(), RpcError> {
    belongs_here(caller, || reader.cluster())?;
    let not_ready = |reason: &str| Err(RpcError::NotReady { reason: reason.into() });
    if consensus.is_removed() {
        return not_ready(REMOVED);
    }
    if consensus.is_stranger() {
        return not_ready("it is not a member of the cluster yet");
    }
    if peer_health.is_double() { not_ready(DOUBLE) } else { Ok(()) }
}

/// Checks the caller's cluster at each request. The check of the hello is not enough, because this server may
/// not have known its own cluster when the connection began. Without this check, a data server could reach a
/// new cluster at the addresses of its old one, and would be told that nothing refers to its blocks.
fn belongs_here(caller: Option<ClusterId>, ours: impl FnOnce() -> Option<ClusterId>) -> Result<(), RpcError> {
    let Some(caller) = caller else { return Ok(()) };
    match ours() {
        Some(server) if server == caller => Ok(()),
        Some(server) => Err(RpcError::WrongCluster { caller, server }),
        None => Err(RpcError::NotReady { reason: "it does not know yet to which cluster it belongs".into() }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_of_another_cluster_are_refused() {
        let [a, b] = [1, 2].map(ClusterId);
        assert!(belongs_here(None, || Some(a)).is_ok(), "a new client belongs to none");
        assert!(belongs_here(Some(a), || Some(a)).is_ok());
        std::assert_matches!(belongs_here(Some(a), || Some(b)), Err(RpcError::WrongCluster { .. }));
        std::assert_matches!(belongs_here(Some(a), || None), Err(RpcError::NotReady { .. }));
    }
}
