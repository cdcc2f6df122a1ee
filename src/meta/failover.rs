//! How long to wait for a leader, and when to look for the next one.
//!
//! Holds: if the leader is cut off without any error, a request stops waiting for it as soon as another
//! server leads. That is long before the request would time out.
//! Not here: what the leader is asked (`service`, `linearizer`).

use std::future::Future;
use std::time::Duration;

use tokio::sync::watch;

use super::raft::{Consensus, Leader};
use crate::runtime::{self, Instant};
use crate::wire::RpcError;

/// First pause before a request looks for the leader again, if no change of leader is announced.
pub(super) const LEADER_POLL: Duration = Duration::from_millis(20);
/// Longest such pause. Thousands of requests may wait, and must leave the processor to the election.
const LEADER_POLL_MAX: Duration = Duration::from_millis(160);
/// How long a leader may be silent before a request to it is sent again. A leader that was cut off silently
/// is replaced within that time, and the request then goes to the new one.
pub(super) const LEADER_PATIENCE: Duration = Duration::from_millis(1000);

/// Awaits `asked`, which is a request to `leader`. Fails as soon as the leader changes.
pub(super) async fn while_leading<T>(
    consensus: &Consensus,
    leader: Leader,
    asked: impl Future<Output = Result<T, RpcError>>,
) -> Result<T, RpcError> {
    let mut known = consensus.watch_leader();
    // A change of leader cancels `asked`, although the old leader may have accepted the update in that
    // request. That is harmless: the update is sent again under the same request id.
    tokio::select! {
        reply = asked => reply,
        Ok(_) = known.wait_for(|now| now.is_some_and(|now| now != leader)) => Err(RpcError::LeaderLost),
    }
}

/// Awaits `asked`, which is a request that this follower has forwarded. The leader may need many seconds for
/// it, and a second copy would only wait behind the first. So this fails only if the leader falls silent.
pub(super) async fn while_heard<T>(
    consensus: &Consensus,
    asked: impl Future<Output = Result<T, RpcError>>,
) -> Result<T, RpcError> {
    let mut asked = std::pin::pin!(asked);
    let mut left = LEADER_PATIENCE;
    loop {
        if let Ok(reply) = runtime::timeout(left, &mut asked).await {
            return reply;
        }
        let patience = LEADER_PATIENCE.max(consensus.timers().election_max);
        left = patience.saturating_sub(consensus.leader_silence());
        if left.is_zero() {
            return Err(RpcError::LeaderLost);
        }
    }
}

/// The pause of a request that has waited for a leader since `began`. It leaves time for one more attempt.
pub(super) fn poll_pause(began: Instant, deadline: Instant) -> Duration {
    let left = deadline.saturating_duration_since(runtime::now());
    began.elapsed().min(left / 2).clamp(LEADER_POLL, LEADER_POLL_MAX)
}

/// Returns when the leader in `known` changes, or after `pause` at the latest.
pub(super) async fn another_leader(mut known: watch::Receiver<Option<Leader>>, pause: Duration) {
    // Cancelling either branch loses nothing, because the caller reads the leader again.
    tokio::select! {
        Ok(()) = known.changed() => {}
        () = runtime::sleep(pause) => {}
    }
}
