//! Sends one request to the metadata servers until one answers: attempts, failover, backoff, deadline.
//!
//! `connection` (updates and queries) calls [`exchange`] with a request that may be sent any number of times:
//! a query changes nothing, and an update carries its request id.
//! Holds: no attempt and no pause goes beyond the deadline. A failure says `Applied::Maybe` exactly when an
//! attempt may have taken effect.
//! Not here: what the answer means.

use std::time::Duration;

use crate::runtime::{self, Backoff, Instant};
use crate::types::{RetryClass, codec};
use crate::wire::message::{META_REQUEST_LEN_MAX, MetaReply, kind};
use crate::wire::{Applied, RpcError};

use super::liveness::{unless_found_silent, unless_silent};
use super::servers::MetaServers;
use crate::error::ClientError;

/// How long the first attempt waits without progress, unless updates have lately needed longer. It is enough
/// for most elections, and for a busy disk to fsync new entries of the raft log. If the server is silent,
/// `liveness` ends the attempt earlier.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest timeout of an attempt. The timeout doubles whenever it has run out: an overloaded server needs
/// more time, and more attempts would only multiply its load.
const ATTEMPT_TIMEOUT_MAX: Duration = Duration::from_secs(8);
/// Timeout of an attempt if the server holds back its answer until some event happens. If the event does not
/// happen, the server answers after half of this time.
const WAITING_TIMEOUT: Duration = Duration::from_secs(4);
/// Pause after each round in which all servers were tried. An election takes about as long as the longest.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(400));
/// An evicted client gives up after so many rounds. Their pauses slow down callers that try again at once.
const BARRED_ROUNDS: u32 = 4;

/// How long an attempt may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AttemptLimit {
    /// Short attempts: if the server does not answer soon, the next server is asked.
    Short,
    /// An attempt may take all the time until the deadline. This is for requests on which the server computes
    /// for long, such as `check`.
    Deadline,
}

/// Why an exchange failed.
#[derive(Debug)]
pub(crate) struct ExchangeFailure {
    /// The last error.
    pub(super) last: RpcError,
    /// Attempts made.
    pub(super) attempts: u32,
    /// Time since the exchange began.
    pub(super) after: Duration,
    /// Whether any attempt may have taken effect.
    pub(super) applied: Applied,
}

impl ExchangeFailure {
    /// True if the request failed because the client's key does not permit it.
    pub(crate) fn is_denial(&self) -> bool {
        self.last.denial().is_some()
    }
}

impl From<ExchangeFailure> for ClientError {
    fn from(f: ExchangeFailure) -> Self {
        Self::Rpc { last: Box::new(f.last), attempts: f.attempts, after: f.after, applied: f.applied }
    }
}

/// What to do after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    GiveUp,
    /// Ask the next server after this pause.
    Again(Duration),
}

/// Decides whether to try again, and after which pause. `attempts` counts the attempts so far (at least 1).
/// `strangers` counts the latest attempts in a row that reached a server of another cluster or another
/// service.
fn next(error: &RpcError, attempts: u32, strangers: u32, server_count: u32) -> Step {
    // One address may lead to another cluster or another service. That is no reason to give up: the other
    // addresses may still be right.
    let may_be_known_elsewhere = error.is_by_stranger() && strangers < server_count;
    if error.retry() == RetryClass::Never && !may_be_known_elsewhere {
        return Step::GiveUp;
    }
    let round = attempts / server_count.max(1);
    if error.is_barred() && round >= BARRED_ROUNDS {
        return Step::GiveUp;
    }
    if round == 0 && !error.is_busy() {
        return Step::Again(Duration::ZERO);
    }
    Step::Again(Backoff::jitter(BACKOFF.nth(round)))
}

/// How long an attempt waits without progress. `usual` is the time that such a request has lately needed, and
/// `ran_out` counts the earlier attempts that have waited in vain.
fn attempt_timeout(usual: Option<Duration>, ran_out: u32) -> Duration {
    let first = ATTEMPT_TIMEOUT.max(2 * usual.unwrap_or_default());
    Backoff::new(first, ATTEMPT_TIMEOUT_MAX).nth(ran_out)
}

/// The request of an [`exchange`]. The exchange tells this object about each attempt. So the object knows
/// whether the request may have taken effect, even if the call is dropped.
pub(crate) trait Watch {
    /// The request, encoded for this attempt.
    ///
    /// # Errors
    /// If the request is too long.
    fn encode(&self) -> Result<Vec<u8>, codec::CodecError>;
    /// True for a request whose answer waits for an event.
    fn waits(&self) -> bool {
        false
    }
    /// True for a keep-alive or a step of a recall, which must not wait behind the bytes of files.
    fn is_urgent(&self) -> bool {
        false
    }
    /// True for a request that changes the namespace.
    fn is_update(&self) -> bool {
        false
    }
    /// An attempt is about to be sent: from now on the request may take effect.
    fn sending(&mut self) {}
    /// An attempt failed, and certainly had no effect.
    fn not_applied(&mut self) {}
}

/// Asks until a server answers or `deadline` comes. Calls `suspected` whenever a server fails that was not
/// suspect before.
///
/// # Errors
/// [`ExchangeFailure`] with the last error.
pub(crate) async fn exchange(
    servers: &MetaServers,
    deadline: Instant,
    limit: AttemptLimit,
    suspected: impl Fn(),
    watch: &mut impl Watch,
) -> Result<MetaReply, ExchangeFailure> {
    let began = runtime::now();
    let start = if watch.is_update() { servers.start_of_update() } else { servers.start() };
    let mut attempts: u32 = 0;
    let mut strangers = 0_u32;
    let mut ran_out = 0;
    let usual = if watch.is_update() { servers.update_time.get() } else { None };
    let mut cause = None;
    let mut applied = Applied::No;
    loop {
        let now = runtime::now();
        let server = servers.pick(start, attempts as usize);
        let server_count = u32::try_from(servers.list().len()).unwrap_or(u32::MAX);
        let left = deadline.saturating_duration_since(now);
        let timeout = if limit == AttemptLimit::Deadline { left } else { attempt_timeout(usual, ran_out) };
        let error = match watch.encode().and_then(|meta| servers.tokens.attach(meta)) {
            Err(e) => RpcError::Refused { reason: e.to_string() },
            Ok(meta) if meta.len() > META_REQUEST_LEN_MAX as usize => {
                let reason = format!(
                    "the request has {} bytes; at most {META_REQUEST_LEN_MAX} are allowed",
                    meta.len()
                );
                RpcError::Refused { reason }
            }
            Ok(meta) => {
                watch.sending();
                let channel = if watch.is_urgent() { server.urgent_channel() } else { server.channel() };
                let answer = if watch.waits() {
                    let timeout = left.min(WAITING_TIMEOUT + server.lag());
                    unless_found_silent(&server, channel.call_waiting(kind::META, meta, timeout)).await
                } else {
                    let call = server.call_on(channel, meta, timeout, deadline);
                    unless_silent(servers, &server, Duration::ZERO, &suspected, call).await
                };
                match answer {
                    Ok(reply) => match servers.tokens.learn(&reply.payload).and(codec::decode(&reply.meta)) {
                        Ok(reply) => {
                            server.answered();
                            if watch.is_update() {
                                servers.note_update(now.elapsed());
                            }
                            return Ok(reply);
                        }
                        Err(e) => {
                            RpcError::BadFrame { peer: server.address().clone(), reason: e.to_string() }
                        }
                    },
                    Err(e) => e,
                }
            }
        };
        attempts += 1;
        ran_out += u32::from(now.elapsed() >= timeout * 7 / 8);
        strangers = if error.is_by_stranger() { strangers + 1 } else { 0 };
        match error.applied() {
            Applied::No if applied == Applied::No => watch.not_applied(),
            Applied::No => {}
            Applied::Maybe => applied = Applied::Maybe,
        }
        if blames_server(&error) {
            if server.failed(&error) {
                suspected();
            }
            servers.leave(start);
        }
        let failure = |last| ExchangeFailure { last, attempts, after: began.elapsed(), applied };
        let Step::Again(pause) = next(&error, attempts, strangers, server_count) else {
            return Err(failure(error));
        };
        if runtime::now() + pause >= deadline {
            servers.tried_in_vain(began.elapsed());
            return Err(failure(cause.filter(|cause| explains(cause, &error)).unwrap_or(error)));
        }
        if error.is_bad_key() || error.is_site_unavailable() {
            cause = Some(error);
        }
        // Each server was asked, none has ever let this client in, and one demands a key that the client
        // lacks. The servers that are down would demand it too.
        if attempts >= server_count
            && servers.key.is_none()
            && let Some(refusal) = cause.take_if(|_| servers.list().iter().all(|s| s.node().is_none()))
        {
            return Err(failure(refusal));
        }
        if !pause.is_zero() {
            runtime::sleep(pause).await;
        }
    }
}

/// True if the earlier error `cause` tells a user more than the `last` one.
const fn explains(cause: &RpcError, last: &RpcError) -> bool {
    match last {
        RpcError::Unreachable { .. } => true,
        RpcError::TimedOut { .. } | RpcError::NoLeader | RpcError::LeaderLost => cause.is_site_unavailable(),
        _ => false,
    }
}

/// True if calls should avoid this server for a while.
pub(super) fn blames_server(error: &RpcError) -> bool {
    !error.is_busy()
        && !error.is_site_unavailable()
        && error.denial().is_none()
        && *error != RpcError::LeaderLost
        && !error.is_refusal()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ClusterId;

    #[test]
    fn other_servers_are_asked_at_once_and_then_with_growing_pauses() {
        let error = RpcError::NoLeader;
        assert_eq!(next(&error, 1, 0, 3), Step::Again(Duration::ZERO));
        assert_eq!(next(&error, 2, 0, 3), Step::Again(Duration::ZERO));
        for (round, ms) in [(1, 20), (2, 40), (19, 400)] {
            let Step::Again(pause) = next(&error, round * 3, 0, 3) else { panic!("gave up") };
            assert!((ms / 2..=ms).contains(&pause.as_millis()), "{pause:?} in round {round}");
        }
    }

    #[test]
    fn a_request_is_not_resent_after_a_lasting_error() {
        let error = RpcError::Refused { reason: String::new() };
        assert_eq!(next(&error, 1, 0, 3), Step::GiveUp);
    }

    #[test]
    fn servers_of_another_cluster_are_skipped_and_the_call_fails_if_none_is_left() {
        let error = RpcError::WrongCluster { caller: ClusterId(1), server: ClusterId(2) };
        assert_eq!(next(&error, 1, 1, 3), Step::Again(Duration::ZERO));
        std::assert_matches!(next(&error, 9, 1, 3), Step::Again(_), "the others have no leader yet");
        assert_eq!(next(&error, 3, 3, 3), Step::GiveUp);
        assert_eq!(next(&error, 1, 1, 1), Step::GiveUp);
        // If the only address leads to another kind of service, the call fails at once, not at its deadline.
        let error = RpcError::wrong_service(&Default::default(), "an HTTP server");
        assert_eq!(
            (next(&error, 1, 1, 1), next(&error, 1, 1, 2)),
            (Step::GiveUp, Step::Again(Duration::ZERO))
        );
    }

    #[test]
    fn an_attempt_is_short_at_first_and_longer_after_a_wait_in_vain_or_slow_updates() {
        let secs = Duration::from_secs;
        assert_eq!([0, 1, 2, 300].map(|ran_out| attempt_timeout(None, ran_out)), [1, 2, 4, 8].map(secs));
        assert_eq!(attempt_timeout(Some(Duration::from_millis(3)), 0), ATTEMPT_TIMEOUT);
        assert_eq!(attempt_timeout(Some(secs(3)), 0), secs(6));
    }
}
