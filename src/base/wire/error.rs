//! [`RpcError`]: an exchange failed. It says what happened, where to try again, and whether the request may
//! have taken effect.
//!
//! Made by `net` and by the handlers of metadata and data servers, read by the retry loop of the client.
//! Holds: each variant answers these three questions; codes never change their meaning; a caller gets these
//! answers even from an unknown error of a newer peer. Not here: answers about the namespace, which are
//! `FsError` and travel inside a reply.

use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::types::{BlockId, ClusterId, Level, NodeAddress, NodeId, RetryClass, codec};

use super::VersionRange;

/// Whether a request that failed may have taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Applied {
    /// Certainly not.
    No,
    /// Possibly. Send it again with the same request id, or check first.
    Maybe,
}

/// The errors that describe the state of a cluster need no number beside their sentence.
fn other_text(code: u16, text: &str) -> String {
    match code {
        TWO_CLUSTERS | TOO_OLD | SITE_UNAVAILABLE | UNBALANCED => text.to_owned(),
        _ => format!("error {code}: {text}"),
    }
}

/// An exchange failed. The position of a variant is its encoding. Some errors travel as [`RpcError::Other`]
/// with a code of their own, and have a constructor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(remote = "Self")]
pub enum RpcError {
    /// No connection could be made.
    #[error("{peer} is unreachable ({reason}): check that it runs and that its address is right")]
    Unreachable {
        /// The server that was called.
        peer: NodeAddress,
        /// The error message of the operating system.
        reason: String,
    },
    /// No reply before the deadline.
    #[error("{peer} gave no reply within {after:.1?}: it may be overloaded or cut off; try again")]
    TimedOut {
        /// The server that was called.
        peer: NodeAddress,
        /// How long the caller waited.
        after: Duration,
        /// `No` if the request had not been sent yet.
        applied: Applied,
    },
    /// The connection broke while the request was in flight.
    #[error("the connection to {peer} broke before its reply: try again")]
    Disconnected {
        /// The server that was called.
        peer: NodeAddress,
        /// `No` if the request had not been sent yet.
        applied: Applied,
    },
    /// Bytes that are not a frame, or a frame that breaks a rule.
    #[error(
        "bad frame from {peer} ({reason}): the connection was closed; if it repeats, check the network and the versions of both ends"
    )]
    BadFrame {
        /// The sender.
        peer: NodeAddress,
        /// The rule that was broken.
        reason: String,
    },
    /// The two ends belong to different clusters.
    #[error(
        "the caller belongs to cluster {caller}, the server to cluster {server}: check the addresses in the configuration; after a restore, \
         check that the dump came from this cluster, and unmount and mount again on all clients"
    )]
    WrongCluster {
        /// Cluster of the caller.
        caller: ClusterId,
        /// Cluster of the server.
        server: ClusterId,
    },
    /// The two ends share no protocol version.
    #[error("the caller speaks protocol version {caller}, the server {server}: upgrade the older one")]
    WrongVersion {
        /// Versions of the caller.
        caller: VersionRange,
        /// Versions of the server.
        server: VersionRange,
    },
    /// The peer has reached its limit of requests in flight.
    #[error("{peer} is busy: ask again in a moment")]
    Busy {
        /// The busy server.
        peer: NodeAddress,
    },
    /// The peer cannot make sense of the request.
    #[error(
        "the request was refused ({reason}): the caller made a mistake, or caller and server differ in version"
    )]
    Refused {
        /// The reason for the refusal.
        reason: String,
    },
    /// The peer is being shut down.
    #[error("the server is stopping: ask another server")]
    Stopping,
    /// The node that answers at this address is not the one that was called.
    #[error(
        "node {found} answered a call to node {expected}: the cluster map is outdated; fetch the map and ask again"
    )]
    WrongNode {
        /// The node that was called.
        expected: NodeId,
        /// The node that answered.
        found: NodeId,
    },
    /// The peer had an internal error. The reason is in its log.
    #[error("the server had an internal error ({reason}): see its log; try again")]
    Internal {
        /// The reason in short.
        reason: String,
    },
    /// The server that was asked knows no metadata leader.
    #[error("no metadata leader is known: a majority of metadata servers must run; see `pohmelfs status`")]
    NoLeader,
    /// The server runs but cannot answer yet.
    #[error("the server is not ready ({reason}): wait, or ask another server")]
    NotReady {
        /// What the server waits for.
        reason: String,
    },
    /// The leader changed while the request was on its way into the log.
    #[error("the metadata leader changed during the request: try again")]
    LeaderLost,
    /// A disk or database of the server failed.
    #[error("storage of the server failed ({reason}): see its log and its disks; ask another server")]
    StoreFailed {
        /// The error of the disk or database.
        reason: String,
    },
    /// This data server does not have the block.
    #[error("block {block} is not on this data server: fetch the cluster map or ask another replica")]
    BlockNotFound {
        /// Which block.
        block: BlockId,
    },
    /// This data server has the block, but the checksum of its bytes is wrong.
    #[error(
        "block {block} is corrupt on this data server: read another replica; the cluster repairs this one"
    )]
    BlockCorrupt {
        /// Which block.
        block: BlockId,
    },
    /// No directory of this data server has space.
    #[error("no space left on this data server: write to another group; add space or a data server")]
    NoSpace,
    /// The format level of the cluster is lower than the one that the request needs.
    #[error("the cluster works at format level {active}, and this needs level {needed}: {reason}")]
    LevelTooLow {
        /// The level of the cluster.
        active: Level,
        /// The level that the request needs.
        needed: Level,
        /// Why the level is not higher, and what to do.
        reason: String,
    },
    /// The request exceeds a limit of the server: either a limit for one caller, or a limit on how much the
    /// server keeps in all. A data server also gives this error if it needs a directory or another server
    /// that does not answer.
    #[error("{peer} refuses this request for now ({reason}): send fewer requests, or try again later")]
    TooMany {
        /// The server that refuses.
        peer: NodeAddress,
        /// The limit that was exceeded, in words.
        reason: String,
    },
    /// An error without a variant of its own.
    #[error("{}", other_text(*.code, .text))]
    Other {
        /// Its code.
        code: u16,
        /// Its text.
        text: String,
        /// Where to try again.
        retry: RetryClass,
        /// Whether the request may have taken effect.
        applied: Applied,
    },
}

/// The code of [`RpcError::wrong_service`].
const WRONG_SERVICE: u16 = 2013;
/// The code of [`RpcError::bad_key`].
const BAD_KEY: u16 = 2014;
/// The code of [`RpcError::barred`].
const BARRED: u16 = 2018;
/// The code of [`RpcError::two_clusters`].
const TWO_CLUSTERS: u16 = 2020;
/// The code of [`RpcError::too_old`].
const TOO_OLD: u16 = 2021;
/// The code of [`RpcError::site_unavailable`].
const SITE_UNAVAILABLE: u16 = 3005;
/// The code of [`RpcError::unbalanced`].
const UNBALANCED: u16 = 3006;

impl RpcError {
    /// The error for a call that reached the wrong kind of server at `peer`. `found` says what answers there.
    #[must_use]
    pub fn wrong_service(peer: &NodeAddress, found: &str) -> Self {
        let text = format!(
            "{found} answers at {peer}: use the address that `listen` has in the configuration of the right server"
        );
        Self::Other { code: WRONG_SERVICE, text, retry: RetryClass::Never, applied: Applied::No }
    }

    /// True for an error of [`RpcError::wrong_service`].
    #[must_use]
    pub const fn is_wrong_service(&self) -> bool {
        self.code() == WRONG_SERVICE
    }

    /// The error of a caller whose addresses lead to different clusters.
    #[must_use]
    pub const fn two_clusters(text: String) -> Self {
        Self::Other { code: TWO_CLUSTERS, text, retry: RetryClass::Never, applied: Applied::No }
    }

    /// The refusal of a hello whose program does not know [`Level::SERVED`]. No release knows a reason to try
    /// again after this code, so the old program shows `text` at once.
    #[must_use]
    pub const fn too_old(text: String) -> Self {
        Self::Other { code: TOO_OLD, text, retry: RetryClass::Never, applied: Applied::No }
    }

    /// The error for an evicted client that gets no new session yet.
    #[must_use]
    pub const fn barred(text: String) -> Self {
        Self::Other { code: BARRED, text, retry: RetryClass::SameNode, applied: Applied::No }
    }

    /// True for an error of [`RpcError::barred`].
    #[must_use]
    pub const fn is_barred(&self) -> bool {
        self.code() == BARRED
    }

    /// The error for a request that must wait until a site answers again, or until an operator decides.
    #[must_use]
    pub const fn site_unavailable(text: String, applied: Applied) -> Self {
        Self::Other { code: SITE_UNAVAILABLE, text, retry: RetryClass::OtherNode, applied }
    }

    /// True for an error of [`RpcError::site_unavailable`].
    #[must_use]
    pub const fn is_site_unavailable(&self) -> bool {
        self.code() == SITE_UNAVAILABLE
    }

    /// The error for a change of the voters that two sites or locked versions do not allow.
    #[must_use]
    pub const fn unbalanced(text: String) -> Self {
        Self::Other { code: UNBALANCED, text, retry: RetryClass::Never, applied: Applied::No }
    }

    /// True for an error of [`RpcError::unbalanced`].
    #[must_use]
    pub const fn is_unbalanced(&self) -> bool {
        self.code() == UNBALANCED
    }

    /// The error for a connection on which one end has no key, or refuses the key of the other.
    #[must_use]
    pub const fn bad_key(text: String) -> Self {
        Self::Other { code: BAD_KEY, text, retry: RetryClass::Never, applied: Applied::No }
    }

    /// True for an error of [`RpcError::bad_key`].
    #[must_use]
    pub const fn is_bad_key(&self) -> bool {
        self.code() == BAD_KEY
    }

    /// True if the server is not ready because its cluster is being restored. Only the reason tells,
    /// because this error has no code of its own on the wire.
    #[must_use]
    pub fn is_restoring(&self) -> bool {
        matches!(self, Self::NotReady { reason } if reason.starts_with("the cluster is being restored from a dump"))
    }

    /// True if the server has turned the request down as it is. Nothing was changed.
    #[must_use]
    pub const fn is_refusal(&self) -> bool {
        matches!(self, Self::Refused { .. } | Self::LevelTooLow { .. })
    }

    /// Error code on the wire and in JSON: 2xxx exchange, 3xxx metadata server, 4xxx data server.
    #[must_use]
    pub const fn code(&self) -> u16 {
        match self {
            Self::Unreachable { .. } => 2001,
            Self::TimedOut { .. } => 2002,
            Self::Disconnected { .. } => 2003,
            Self::BadFrame { .. } => 2004,
            Self::WrongCluster { .. } => 2005,
            Self::WrongVersion { .. } => 2006,
            Self::Busy { .. } => 2007,
            Self::Refused { .. } => 2008,
            Self::Stopping => 2009,
            Self::WrongNode { .. } => 2010,
            Self::Internal { .. } => 2011,
            Self::TooMany { .. } => 2012,
            Self::NoLeader => 3001,
            Self::NotReady { .. } => 3002,
            Self::LeaderLost => 3003,
            Self::LevelTooLow { .. } => 3004,
            Self::StoreFailed { .. } => 4001,
            Self::BlockNotFound { .. } => 4002,
            Self::BlockCorrupt { .. } => 4003,
            Self::NoSpace => 4004,
            Self::Other { code, .. } => *code,
        }
    }

    /// True if the server is merely overloaded, or puts this client off. That is no reason to avoid it.
    #[must_use]
    pub const fn is_busy(&self) -> bool {
        matches!(self, Self::Busy { .. } | Self::TooMany { .. }) || self.is_barred()
    }

    /// True if a server belongs to another cluster, is the wrong kind of server, has the wrong key, or is too
    /// old. That server is the peer itself, or a server to which the peer forwarded the request. Such an
    /// error shows that one address is wrong; other addresses may be right.
    #[must_use]
    pub const fn is_by_stranger(&self) -> bool {
        matches!(self, Self::WrongCluster { .. }) || matches!(self.code(), WRONG_SERVICE | BAD_KEY | TOO_OLD)
    }

    /// Where to try again.
    #[must_use]
    pub const fn retry(&self) -> RetryClass {
        match self {
            Self::WrongCluster { .. } | Self::Refused { .. } | Self::LevelTooLow { .. } => RetryClass::Never,
            Self::Busy { .. } | Self::BadFrame { .. } | Self::TooMany { .. } => RetryClass::SameNode,
            Self::WrongNode { .. } | Self::NoSpace => RetryClass::RefreshMap,
            Self::Other { retry, .. } => *retry,
            Self::Unreachable { .. }
            | Self::TimedOut { .. }
            | Self::Disconnected { .. }
            | Self::WrongVersion { .. }
            | Self::Stopping
            | Self::Internal { .. }
            | Self::NoLeader
            | Self::NotReady { .. }
            | Self::LeaderLost
            | Self::StoreFailed { .. }
            | Self::BlockNotFound { .. }
            | Self::BlockCorrupt { .. } => RetryClass::OtherNode,
        }
    }

    /// Whether the request may have taken effect.
    #[must_use]
    pub const fn applied(&self) -> Applied {
        match self {
            Self::TimedOut { applied, .. }
            | Self::Disconnected { applied, .. }
            | Self::Other { applied, .. } => *applied,
            Self::BadFrame { .. } | Self::Internal { .. } | Self::LeaderLost | Self::StoreFailed { .. } => {
                Applied::Maybe
            }
            Self::Unreachable { .. }
            | Self::WrongCluster { .. }
            | Self::WrongVersion { .. }
            | Self::Busy { .. }
            | Self::Refused { .. }
            | Self::Stopping
            | Self::WrongNode { .. }
            | Self::NoLeader
            | Self::NotReady { .. }
            | Self::BlockNotFound { .. }
            | Self::BlockCorrupt { .. }
            | Self::NoSpace
            | Self::LevelTooLow { .. }
            | Self::TooMany { .. } => Applied::No,
        }
    }
}

/// An error on the wire: first the fields that every version understands, then the exact variant.
#[derive(Serialize, Deserialize)]
struct Travelling {
    code: u16,
    retry: u8,
    applied: u8,
    text: String,
    exact: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
struct Exact(#[serde(with = "RpcError")] RpcError);

impl Serialize for RpcError {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // `Other` may stand for an unknown error of a newer version. It has no exact variant to send, so only
        // the fields that every version understands are sent.
        let exact = match self {
            Self::Other { .. } => Vec::new(),
            known => codec::encode(&Exact(known.clone())).map_err(serde::ser::Error::custom)?,
        };
        let retry = match self.retry() {
            RetryClass::Never => 0,
            RetryClass::SameNode => 1,
            RetryClass::OtherNode => 2,
            RetryClass::RefreshMap => 3,
        };
        let applied = u8::from(self.applied() == Applied::Maybe);
        let text = match self {
            Self::Other { text, .. } => text.clone(),
            known => known.to_string(),
        };
        Travelling { code: self.code(), retry, applied, text, exact }.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for RpcError {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let Travelling { code, retry, applied, text, exact } = Travelling::deserialize(deserializer)?;
        if let Ok(Exact(known)) = codec::decode::<Exact>(&exact)
            && known.code() == code
            && !matches!(known, Self::Other { .. })
        {
            return Ok(known);
        }
        let retry = match retry {
            0 => RetryClass::Never,
            1 => RetryClass::SameNode,
            3 => RetryClass::RefreshMap,
            // The peer has a newer version, and sent a retry class that this version does not know. Asking
            // another node does the least harm.
            _ => RetryClass::OtherNode,
        };
        let applied = if applied == 0 { Applied::No } else { Applied::Maybe };
        Ok(Self::Other { code, text, retry, applied })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn one_of_each() -> Vec<RpcError> {
        let peer = NodeAddress("meta-1:7000".into());
        let reason = String::from("because");
        let block = BlockId { session: crate::types::SessionId(4), index: 2 };
        let versions = VersionRange { first: 1, last: 3 };
        vec![
            RpcError::Unreachable { peer: peer.clone(), reason: reason.clone() },
            RpcError::TimedOut {
                peer: peer.clone(),
                after: Duration::from_millis(1500),
                applied: Applied::No,
            },
            RpcError::Disconnected { peer: peer.clone(), applied: Applied::Maybe },
            RpcError::BadFrame { peer: peer.clone(), reason: reason.clone() },
            RpcError::WrongCluster { caller: ClusterId(1), server: ClusterId(2) },
            RpcError::WrongVersion { caller: VersionRange { first: 1, last: 2 }, server: versions },
            RpcError::Busy { peer },
            RpcError::Refused { reason: reason.clone() },
            RpcError::Stopping,
            RpcError::WrongNode { expected: NodeId(1), found: NodeId(2) },
            RpcError::Internal { reason: reason.clone() },
            RpcError::NoLeader,
            RpcError::NotReady { reason: reason.clone() },
            RpcError::LeaderLost,
            RpcError::StoreFailed { reason },
            RpcError::BlockNotFound { block },
            RpcError::BlockCorrupt { block },
            RpcError::NoSpace,
            RpcError::LevelTooLow { active: Level(1), needed: Level(2), reason: "because".into() },
            RpcError::TooMany { peer: NodeAddress("meta-1:7000".into()), reason: "because".into() },
            RpcError::Other {
                code: 4999,
                text: "new".into(),
                retry: RetryClass::RefreshMap,
                applied: Applied::No,
            },
        ]
    }

    #[test]
    fn every_error_travels_unchanged_with_a_code_of_its_own() {
        let mut codes = std::collections::BTreeSet::new();
        for error in one_of_each() {
            let bytes = codec::encode(&error).unwrap();
            assert_eq!(codec::decode::<RpcError>(&bytes).unwrap(), error);
            assert!((2000..5000).contains(&error.code()));
            assert!(codes.insert(error.code()), "{error} shares its code");
            assert!(!error.to_string().is_empty());
        }
    }

    /// If a peer of a newer version answers with an error that this version does not have, the caller still
    /// learns where to try again, and that its request may have been applied.
    #[test]
    fn an_error_of_a_newer_peer_keeps_its_meaning() {
        let travelling =
            |exact: Vec<u8>| Travelling { code: 4711, retry: 9, applied: 1, text: "new".into(), exact };
        let newer_variant = vec![200, 1, 2, 3];
        let not_its_code = codec::encode(&Exact(RpcError::NoLeader)).unwrap();
        for exact in [Vec::new(), newer_variant, not_its_code] {
            let bytes = codec::encode(&travelling(exact)).unwrap();
            let error: RpcError = codec::decode(&bytes).unwrap();
            assert_eq!(
                error,
                RpcError::Other {
                    code: 4711,
                    text: "new".into(),
                    retry: RetryClass::OtherNode,
                    applied: Applied::Maybe
                }
            );
        }
    }
}
