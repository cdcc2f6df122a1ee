//! Requests on which a metadata server works for long: a check, and the beginning of a dump.
//!
//! While the request is open, the command asks the same server for its progress.
//! Holds: a request times out only without progress. Once a server may have begun the work, no other one is
//! asked: work that has brought down one server would bring down the next.

use std::time::Duration;

use super::sender::{RequestSender, RetryLimit, call};
use super::{Failure, progress};
use crate::net::Channel;
use crate::runtime;
use crate::types::NodeAddress;
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::{Applied, RpcError};

/// Longest wait for a server that answers, but makes no progress.
const STALL_MAX: Duration = Duration::from_mins(10);
/// Longest wait for a server that has begun and does not answer; also for any server to begin.
const SILENCE_MAX: Duration = Duration::from_mins(1);
/// Longest wait for one answer about progress.
const POLL_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_PAUSE: Duration = Duration::from_millis(500);
/// Every call needs a deadline. This one is about the longest that a frame can carry.
const NO_DEADLINE: Duration = Duration::from_hours(40 * 24);

/// Why a request has no reply.
#[derive(Debug)]
pub(super) enum Unanswered {
    /// The server has not begun, so another one may be asked.
    NotBegun(RpcError),
    /// The server lives, but cannot read or write its disk.
    StoreFailed(RpcError),
    Interrupted(String),
}

/// The outcome of a check of the namespace.
#[derive(Debug, Default)]
pub(super) struct Checked {
    pub(super) violations: Vec<String>,
    pub(super) inode_count: u64,
    pub(super) block_count: u64,
}

/// Has the first server that is ready check the namespace.
pub(super) async fn check(channels: &[(NodeAddress, Channel)]) -> Result<Checked, Failure> {
    let advice = "no metadata server begins the check: see `pohmelfs status`";
    let mut sender = RequestSender::new(RetryLimit::Until(runtime::now() + SILENCE_MAX), advice);
    loop {
        let (address, channel) = sender.target(channels)?;
        let why = match Box::pin(ask(channel, &MetaRequest::Check, "checking the namespace")).await {
            Ok(MetaReply::Checked { violations, inode_count, block_count, .. }) => {
                return Ok(Checked { violations, inode_count, block_count });
            }
            Ok(other) => format!("unexpected answer {other:?}"),
            Err(Unanswered::NotBegun(error)) => {
                sender.failed(channels, &error).await?;
                continue;
            }
            Err(Unanswered::StoreFailed(error)) => error.to_string(),
            Err(Unanswered::Interrupted(why)) => why,
        };
        return Err(Failure::new(format!(
            "{address} has not finished the check: {why}. Look at its log; `pohmelfs check --cluster \
             SERVER` asks another server"
        )));
    }
}

/// Sends a request to one server, and shows its progress as `what`.
pub(super) async fn ask(
    channel: &Channel,
    request: &MetaRequest,
    what: &'static str,
) -> Result<MetaReply, Unanswered> {
    let poll = async || match call(channel, &MetaRequest::Progress, POLL_TIMEOUT).await? {
        MetaReply::Progress(bytes) => Ok(bytes),
        other => Err(RpcError::Internal { reason: format!("unexpected answer {other:?}") }),
    };
    watched(call(channel, request, NO_DEADLINE), poll, what).await
}

/// Begins `work` if `poll` answers, and waits for it as long as the answers of `poll` change.
async fn watched<T>(
    work: impl Future<Output = Result<T, RpcError>>,
    poll: impl AsyncFn() -> Result<u64, RpcError>,
    what: &'static str,
) -> Result<T, Unanswered> {
    let bar = progress::working(what);
    let first = poll().await.map_err(Unanswered::NotBegun)?;
    let stall = async {
        let mut last = first;
        let mut moved = runtime::now();
        let mut heard = runtime::now();
        while moved.elapsed() < STALL_MAX {
            runtime::sleep(POLL_PAUSE).await;
            match poll().await {
                Ok(bytes) if bytes == last => heard = runtime::now(),
                Ok(bytes) => (last, moved, heard) = (bytes, runtime::now(), runtime::now()),
                Err(error) if heard.elapsed() >= SILENCE_MAX => return error.to_string(),
                Err(_) => {}
            }
            bar.set_position(last.saturating_sub(first));
        }
        format!("the server has made no progress for {STALL_MAX:?}")
    };
    // Dropping `work` cancels the request on the server.
    tokio::select! {
        done = work => done.map_err(|error| match error {
            RpcError::StoreFailed { .. } => Unanswered::StoreFailed(error),
            _ if error.applied() == Applied::No => Unanswered::NotBegun(error),
            _ => Unanswered::Interrupted(error.to_string()),
        }),
        why = stall => Err(Unanswered::Interrupted(why)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pohmelfs_meta::testing::{Fake, Fault};

    #[tokio::test(start_paused = true)]
    async fn a_request_times_out_only_without_progress() {
        let run = async |answer: fn(u64) -> Option<u64>| {
            let began = runtime::now();
            let work = async {
                runtime::sleep(3 * STALL_MAX).await;
                Ok(())
            };
            watched(work, async || answer(began.elapsed().as_secs()).ok_or(RpcError::Stopping), "").await
        };
        assert!(run(|secs| Some(secs / 500)).await.is_ok());
        assert!(run(|secs| (secs % 50 == 0).then_some(secs)).await.is_ok());
        std::assert_matches!(run(|secs| Some(secs.min(700))).await, Err(Unanswered::Interrupted(_)));
        std::assert_matches!(
            run(|secs| (secs < 1700).then_some(secs)).await,
            Err(Unanswered::Interrupted(_))
        );
        std::assert_matches!(run(|_| None).await, Err(Unanswered::NotBegun(_)));
    }

    #[tokio::test]
    async fn another_server_is_asked_only_if_the_first_has_not_begun() {
        let lost = watched(async { Err::<(), _>(RpcError::LeaderLost) }, async || Ok(0), "").await;
        std::assert_matches!(lost, Err(Unanswered::Interrupted(_)));

        let fake = Fake::start(2, 0).await;
        let addresses = Vec::from_iter(fake.meta.iter().map(|server| server.address.clone()));
        let channels = crate::cli::status::channels(&addresses, None);
        fake.meta[0].set(Fault::Refuses);
        assert_eq!(check(&channels).await.unwrap().inode_count, 1);
        let told = call(&channels[1].1, &MetaRequest::Progress, STALL_MAX).await;
        std::assert_matches!(told, Ok(MetaReply::Progress(1..)));
    }
}
