//! Sends a command's request to one metadata server after another, as long as the errors allow a retry.
//!
//! Holds: an error of [`RetryClass::Never`] ends the command at once, unless it shows only that one address
//! is wrong. The request must be safe to repeat.
//! Not here: reports, for which all servers are asked at the same time (`status`), and calls of a `Client`.

use std::time::Duration;

use bytes::Bytes;

use super::Failure;
use crate::net::{self, Channel};
use crate::runtime::{self, Instant};
use crate::types::{NodeAddress, RetryClass, codec};
use crate::wire::RpcError;
use crate::wire::message::{MetaReply, MetaRequest, kind};
use crate::wire::status::MetaNodeStatus;

/// Pause after all servers were tried and none answered.
const PAUSE: Duration = Duration::from_millis(100);

/// A metadata server, with the channel to it.
type Target = (NodeAddress, Channel);

/// When a sender begins no further round over the servers.
#[derive(Clone, Copy, Debug)]
pub(super) enum RetryLimit {
    Until(Instant),
    Rounds(usize),
}

/// The attempts of one request. A command that does more in an attempt than [`Self::send`] does, repeats
/// [`Self::target`] and [`Self::failed`] itself.
pub(super) struct RequestSender {
    limit: RetryLimit,
    /// What the command says when it has reached the limit.
    advice: String,
    /// The server of the next attempt.
    index: usize,
    round_count: usize,
    /// True if an error of this round may be gone in the next one.
    may_pass: bool,
    /// The error of this round that tells the operator most.
    last: Option<String>,
}

impl RequestSender {
    pub(super) fn new(limit: RetryLimit, advice: impl Into<String>) -> Self {
        Self { limit, advice: advice.into(), index: 0, round_count: 0, may_pass: false, last: None }
    }

    /// Returns the first reply. Each server has `timeout` for it.
    pub(super) async fn send(
        mut self,
        servers: &[Target],
        request: &MetaRequest,
        timeout: Duration,
    ) -> Result<MetaReply, Failure> {
        loop {
            let (_, channel) = self.target(servers)?;
            match call(channel, request, timeout).await {
                Ok(reply) => return Ok(reply),
                Err(error) => self.failed(servers, &error).await?,
            }
        }
    }

    /// True before the first attempt of a round. Only then may the list of servers change.
    pub(super) const fn begins_round(&self) -> bool {
        self.index == 0
    }

    /// The server to ask now.
    pub(super) fn target<'s>(&self, servers: &'s [Target]) -> Result<&'s Target, Failure> {
        servers.get(self.index).ok_or_else(|| Failure::usage("give the metadata servers with --cluster"))
    }

    /// Takes the error of an attempt. Returns when the next attempt is due, and fails if there is none.
    pub(super) async fn failed(&mut self, servers: &[Target], error: &RpcError) -> Result<(), Failure> {
        let (address, _) = self.target(servers)?;
        let told = format!("{address}: {error}");
        if self.begins_round() {
            self.may_pass = false;
            self.last = None;
        }
        match error.retry() {
            RetryClass::Never if error.is_by_stranger() => {}
            RetryClass::Never => return Err(Failure::new(told)),
            // A busy server gets its next turn after the pause.
            RetryClass::SameNode | RetryClass::OtherNode | RetryClass::RefreshMap => self.may_pass = true,
        }
        // A server that is down must not hide what a running one has said.
        if self.last.is_none() || !matches!(error, RpcError::Unreachable { .. }) {
            self.last = Some(told.clone());
        }
        self.index = (self.index + 1) % servers.len();
        if !self.begins_round() {
            return Ok(());
        }
        if !self.may_pass {
            return Err(Failure::new(told));
        }
        self.round_count += 1;
        self.pause().await
    }

    /// Waits for the next round. Fails if the limit is reached.
    pub(super) async fn pause(&self) -> Result<(), Failure> {
        let has_ended = match self.limit {
            RetryLimit::Until(deadline) => runtime::now() + PAUSE >= deadline,
            RetryLimit::Rounds(count) => self.round_count >= count,
        };
        if has_ended {
            let last = self.last.as_ref().map(|last| format!(". Last error: {last}")).unwrap_or_default();
            return Err(Failure::new(format!("{}{last}", self.advice)));
        }
        runtime::sleep(PAUSE).await;
        Ok(())
    }
}

/// Fails if `servers` belong to different clusters. One of them has named the `members` of its own.
pub(super) async fn require_one_cluster(
    servers: &[Target],
    members: &[MetaNodeStatus],
) -> Result<(), Failure> {
    let channels = Vec::from_iter(servers.iter().map(|(_, channel)| channel.clone()));
    let members = Vec::from_iter(members.iter().map(|member| NodeAddress(member.address.clone())));
    net::require_one_cluster(channels, members).await.map_err(Failure::new)
}

/// Asks one server once. A slow link delays the call, and does not fail it.
pub(super) async fn call(
    channel: &Channel,
    request: &MetaRequest,
    timeout: Duration,
) -> Result<MetaReply, RpcError> {
    let meta = codec::encode(request).map_err(|e| RpcError::Refused { reason: e.to_string() })?;
    let reply = channel.call_patiently(kind::META, meta, Bytes::new(), None, timeout).await?;
    codec::decode(&reply.meta)
        .map_err(|e| RpcError::BadFrame { peer: channel.address().clone(), reason: e.to_string() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{KeyInfo, KeyRole, KeySerial, Need};

    /// Each server always fails with its error. Returns the number of attempts, and the command's message.
    async fn outcome(limit: RetryLimit, errors: &[RpcError]) -> (usize, String) {
        let addresses = vec![NodeAddress("127.0.0.1:0".into()); errors.len()];
        let servers = crate::cli::status::channels(&addresses, None);
        let mut sender = RequestSender::new(limit, "advice");
        for count in 1..100 {
            if let Err(failure) = sender.failed(&servers, &errors[sender.index]).await {
                return (count, failure.message);
            }
        }
        panic!("the sender does not give up");
    }

    #[tokio::test(start_paused = true)]
    async fn a_final_error_ends_the_command() {
        let denied =
            Need::Admin.check(&KeyInfo::new(KeySerial(1), "k".to_owned(), KeyRole::Client)).unwrap_err();
        let too_long = RpcError::Refused { reason: "more than 4096 blocks".into() };
        for error in [denied, too_long] {
            let errors = [RpcError::NoLeader, error.clone(), RpcError::NoLeader];
            let (count, told) = outcome(RetryLimit::Rounds(3), &errors).await;
            assert_eq!(count, 2, "{told}");
            assert!(told.contains(&error.to_string()) && !told.contains("advice"), "{told}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_wrong_address_is_final_only_if_all_are_wrong() {
        let stranger = RpcError::bad_key("a foreign key".into());
        let (count, told) = outcome(RetryLimit::Rounds(3), &[stranger.clone(), stranger.clone()]).await;
        assert_eq!(count, 2, "{told}");

        let down = RpcError::Unreachable { peer: NodeAddress::default(), reason: "down".into() };
        let (count, told) = outcome(RetryLimit::Rounds(3), &[stranger, down]).await;
        assert_eq!(count, 6);
        assert!(told.starts_with("advice") && told.contains("a foreign key"), "{told}");
    }

    #[tokio::test(start_paused = true)]
    async fn other_errors_are_retried_until_the_deadline() {
        let errors = [RpcError::LeaderLost, RpcError::Busy { peer: NodeAddress::default() }];
        let (count, told) = outcome(RetryLimit::Until(runtime::now() + PAUSE * 9 / 2), &errors).await;
        assert_eq!(count, 10, "{told}");
    }
}
