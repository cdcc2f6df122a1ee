//! [`Capabilities`]: what the servers at the other end can do.
//!
//! A client and a data server each have one for their metadata servers. It knows three things: the hellos of
//! the servers, a level that the cluster has reached, and recent refusals.
//! Holds: only a refusal that names the server's program or the cluster's level counts as a [`Lack`]. A
//! request that is too long or malformed is an error, and leads to no substitute.
//! Not here: the texts of refusals (`wire/compat`), and the substitutes (`compat` in each crate).

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU16, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::RwLock;

use super::channel::Channel;
use crate::runtime::{self, Instant};
use crate::types::Level;
use crate::wire::RpcError;

/// Why the servers cannot do what was asked. Nothing was changed by the attempt that they refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lack {
    /// A server's program is older than the request.
    Program,
    /// The format level is too low.
    Level {
        /// The level of the cluster.
        active: Level,
        /// The level of the request.
        needed: Level,
    },
}

/// A request that is sent so often that its refusal is worth remembering. The caller must stay correct if it
/// goes without the feature for [`Capabilities::MEMORY`] after an upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Feature {
    /// Reads on mounts set access times.
    AccessTimes,
    /// Claims on whole files.
    Claims,
    /// A data server reports its troubles with their codes.
    Findings,
    /// `Query::Here`.
    Here,
    /// A publish carries a small synchronous write.
    InlineWrites,
    /// A client tells the cluster who it is.
    Introductions,
    /// `Query::Ahead`.
    Prefetch,
    /// Claims on ranges of a file.
    RangeClaims,
    /// The trash records who has removed a name.
    Removers,
    /// Keep-alives that answer surveys of orphans.
    Renewals,
    /// A data server reports its background work.
    Reports,
    /// One update removes many names.
    UnlinkMany,
    /// `Query::Versions`.
    Versions,
}

/// An error that may have come from an exchange with a server.
pub trait ExchangeError {
    /// The error of the last attempt, if an exchange has failed.
    fn rpc_error(&self) -> Option<&RpcError>;
}

impl ExchangeError for RpcError {
    fn rpc_error(&self) -> Option<&RpcError> {
        Some(self)
    }
}

/// Tells whether some server passes a test. The test answers `None` for a channel that cannot tell, and the
/// next channel to the same server is tried.
type AnyServer = dyn Fn(&dyn Fn(&Channel) -> Option<bool>) -> bool + Send + Sync;

/// What a set of servers can do. The default knows no hellos.
#[derive(Default)]
pub struct Capabilities {
    any_server: Option<Box<AnyServer>>,
    /// The cluster works at this level or a higher one; 0 if nothing is known.
    reached: AtomicU16,
    /// The last refusal of each feature.
    refusals: RwLock<BTreeMap<Feature, (Instant, Option<Lack>)>>,
}

impl Capabilities {
    /// How long a refusal is remembered. So an older cluster gets one request in vain in this time, and an
    /// upgrade takes effect within it.
    pub const MEMORY: Duration = Duration::from_secs(5);

    /// Capabilities that read the hellos from the channels that `any_server` goes through.
    pub fn of_servers(
        any_server: impl Fn(&dyn Fn(&Channel) -> Option<bool>) -> bool + Send + Sync + 'static,
    ) -> Self {
        Self { any_server: Some(Box::new(any_server)), ..Self::default() }
    }

    /// What the servers lack, if that is the cause of `error`.
    pub fn lack(error: &impl ExchangeError) -> Option<Lack> {
        match error.rpc_error()? {
            &RpcError::LevelTooLow { active, needed, .. } => Some(Lack::Level { active, needed }),
            other => other.is_unknown_request().then_some(Lack::Program),
        }
    }

    /// True if the request needs a later program or a higher level.
    pub fn is_lacking(error: &impl ExchangeError) -> bool {
        Self::lack(error).is_some()
    }

    /// True if the request needs a later program.
    pub fn is_older_program(error: &impl ExchangeError) -> bool {
        Self::lack(error) == Some(Lack::Program)
    }

    /// True if a peer cannot send a checkpoint, because of its program or its level. This refusal names no
    /// levels, so it is no [`Lack`].
    pub fn lacks_checkpoints(error: &impl ExchangeError) -> bool {
        Self::is_lacking(error) || error.rpc_error().is_some_and(RpcError::is_without_checkpoints)
    }

    /// True if the request was refused, for whatever cause. That says nothing about the age of the servers.
    pub fn is_refusal(error: &impl ExchangeError) -> bool {
        matches!(error.rpc_error(), Some(RpcError::Refused { .. } | RpcError::LevelTooLow { .. }))
    }

    /// False if `feature` was refused lately.
    pub fn offers(&self, feature: Feature) -> bool {
        self.refusals.read().get(&feature).is_none_or(|(at, _)| runtime::now() >= *at + Self::MEMORY)
    }

    /// As [`Self::is_lacking`], and remembers that the servers lack `feature`.
    pub fn learn_lack(&self, feature: Feature, error: &impl ExchangeError) -> bool {
        let is_lacking = Self::is_lacking(error);
        if is_lacking {
            self.note_refusal(feature, error);
        }
        is_lacking
    }

    /// Remembers that `feature` was refused, for whatever cause.
    pub fn note_refusal(&self, feature: Feature, error: &impl ExchangeError) {
        let lack = Self::lack(error);
        if let Some(Lack::Level { active, .. }) = lack {
            self.note_level(active);
        }
        self.refusals.write().insert(feature, (runtime::now(), lack));
    }

    /// What the servers lacked when they last refused `feature`, however long ago.
    pub fn last_lack(&self, feature: Feature) -> Option<Lack> {
        self.refusals.read().get(&feature)?.1
    }

    /// Notes that the cluster works at `level` or above.
    pub fn note_level(&self, level: Level) {
        self.reached.fetch_max(level.0, Relaxed);
    }

    /// True if the program of some server did not know `level` at its last hello.
    pub fn any_lacks(&self, level: Level) -> bool {
        self.any_hello_lacks(level, |_| true)
    }

    /// Like [`Self::any_lacks`], but a server that has gone since its last hello does not count.
    pub fn any_connected_lacks(&self, level: Level) -> bool {
        self.any_hello_lacks(level, Channel::is_connected)
    }

    fn any_hello_lacks(&self, level: Level, counts: fn(&Channel) -> bool) -> bool {
        // A cluster reaches a level only when all its servers know it, so an older hello is outdated.
        if self.reached.load(Relaxed) >= level.0 {
            return false;
        }
        let lacks = |channel: &Channel| {
            let program = channel.peer_program()?;
            counts(channel).then(|| !program.levels.has(level))
        };
        self.any_server.as_ref().is_some_and(|any_server| any_server(&lacks))
    }

    /// True if the last hello on `channel` came from a program that knows `level`.
    #[must_use]
    pub fn peer_knows(channel: &Channel, level: Level) -> bool {
        channel.peer_program().is_some_and(|program| program.levels.last >= level)
    }
}

impl fmt::Debug for Capabilities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Capabilities").field("refusals", &self.refusals).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn too_low() -> RpcError {
        RpcError::LevelTooLow { active: Level(4), needed: Level(5), reason: String::new() }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_lack_is_remembered_and_only_for_a_while() {
        let capabilities = Capabilities::default();
        let too_long = RpcError::Refused { reason: "more than 1024 claims".into() };
        assert!(!capabilities.learn_lack(Feature::RangeClaims, &too_long));
        assert!(!capabilities.learn_lack(Feature::RangeClaims, &RpcError::NoLeader));
        assert!(capabilities.offers(Feature::RangeClaims));

        assert!(capabilities.learn_lack(Feature::RangeClaims, &too_low()));
        assert!(!capabilities.offers(Feature::RangeClaims));
        assert!(capabilities.offers(Feature::Claims));
        runtime::sleep(Capabilities::MEMORY).await;
        assert!(capabilities.offers(Feature::RangeClaims));
    }

    /// A server gives up its log for such a peer. The texts are those of released programs.
    #[test]
    fn only_an_older_program_or_a_low_level_lacks_checkpoints() {
        let lacks =
            |reason: &str| Capabilities::lacks_checkpoints(&RpcError::Refused { reason: reason.into() });
        assert!(lacks("no consensus message has kind 0x20c"));
        assert!(lacks("its format level has no checkpoints"));
        assert!(Capabilities::lacks_checkpoints(&RpcError::without_checkpoints()));
        assert!(!lacks("cannot decode Fetched: unexpected end of file"));
        assert!(!Capabilities::lacks_checkpoints(&RpcError::NoLeader));
    }

    #[tokio::test]
    async fn the_level_of_the_cluster_outdates_older_hellos() {
        let capabilities = Capabilities::of_servers(|_| true);
        assert!(capabilities.any_lacks(Level(4)));
        capabilities.note_refusal(Feature::RangeClaims, &too_low());
        assert!(!capabilities.any_lacks(Level(4)));
        assert!(capabilities.any_lacks(Level(5)));
    }
}
