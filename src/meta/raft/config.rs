//! The settings of consensus: timers, snapshot thresholds, and the peers.
//!
//! `meta/server` makes them from the configuration. Holds: [`RaftConfig::openraft`]
//! refuses values that cannot work.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::net::Key;
use crate::runtime::disk::{Disk, RealDisk};
use crate::types::{NodeAddress, NodeId};
use crate::wire::Hello;

use super::log::LogOptions;
use crate::StoreError;

/// Timing of consensus. Eight heartbeats fit into `election_max`, the time for which followers stay with a
/// silent leader. So one lost packet or one slow fsync causes no election.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Timers {
    /// Time between two heartbeats of the leader.
    pub heartbeat: Duration,
    /// Shortest time after which a follower asks for votes again, if an election has failed.
    pub election_min: Duration,
    /// Upper end of the range that begins at `election_min`. Also the *leader's lease*: for this long after
    /// they have heard from the leader, the followers vote for no other node.
    pub election_max: Duration,
    /// Longest time for the answer to an append or a vote that has arrived, fsync included. Far above the
    /// election timeout: a slow disk of a follower is no reason to send everything again.
    pub append: Duration,
    /// Longest time for the answer to one part of a snapshot, and for the install at its end.
    pub snapshot: Duration,
}

impl Default for Timers {
    /// A leader is replaced when a majority has not heard from it for its lease (`election_max`) and half a
    /// heartbeat: 425 ms (`early_campaign`), or longer after needless elections (`tolerance`).
    /// `docs/reference/results.md` has the measured pause.
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(50),
            election_min: Duration::from_millis(200),
            election_max: Duration::from_millis(400),
            append: Duration::from_secs(10),
            snapshot: Duration::from_mins(10),
        }
    }
}

/// All settings with which consensus starts on this node.
#[derive(Clone, Debug)]
pub struct RaftConfig {
    /// This node.
    pub node: NodeId,
    /// Directory of the raft log; made if missing. It holds nothing else.
    pub dir: PathBuf,
    /// The disk that holds `dir`.
    pub disk: Arc<dyn Disk>,
    /// Heartbeats and timeouts.
    pub timers: Timers,
    /// A snapshot is built after this many entries.
    pub snapshot_every: u64,
    /// The number of entries that the log keeps although a snapshot covers them, so that a peer that was away
    /// for a while needs no snapshot.
    pub log_keep: u64,
    /// When the log's files take more bytes than this, the log is cut as far as a snapshot covers it,
    /// whatever `log_keep` says.
    pub log_len_max: u64,
    /// Bytes of recent entries kept in memory for replication and apply.
    pub cache_len: usize,
    /// Bytes after which the log continues in a new segment file.
    pub segment_len: u32,
}

impl RaftConfig {
    /// The default of `cache_len`.
    pub(crate) const CACHE_LEN: usize = 64 << 20;

    /// Defaults for `node`, with its log in `dir` on this machine.
    #[must_use]
    pub fn new(node: NodeId, dir: impl Into<PathBuf>) -> Self {
        Self {
            node,
            dir: dir.into(),
            disk: Arc::new(RealDisk),
            timers: Timers::default(),
            // An entry carries a batch of commands: 20,000 entries are about 100 MB, or
            // a minute under full load.
            snapshot_every: 20_000,
            log_keep: 20_000,
            log_len_max: 4 << 30,
            cache_len: Self::CACHE_LEN,
            segment_len: 8 << 20,
        }
    }

    pub(super) fn log_options(&self) -> LogOptions {
        LogOptions { cache_len: self.cache_len, segment_len: self.segment_len }
    }

    /// These settings as openraft takes them.
    pub(super) fn openraft(&self) -> Result<Arc<openraft::Config>, StoreError> {
        let millis = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
        openraft::Config {
            cluster_name: "pohmelfs".into(),
            heartbeat_interval: millis(self.timers.heartbeat),
            election_timeout_min: millis(self.timers.election_min),
            election_timeout_max: millis(self.timers.election_max),
            install_snapshot_timeout: millis(self.timers.snapshot),
            snapshot_policy: openraft::SnapshotPolicy::LogsSinceLast(self.snapshot_every),
            max_in_snapshot_log_to_keep: self.log_keep,
            // Purge many entries at a time, because each purge writes a record to the log.
            purge_batch_size: (self.log_keep / 16).max(1),
            // This limits only the number of entries in one append. `log::READ_LEN_MAX` limits their bytes.
            max_payload_entries: 4096,
            replication_lag_threshold: self.snapshot_every + self.log_keep,
            // `check_quorum` silences a leader that has lost its majority.
            quorum_loss_probe_interval: None,
            enable_pre_vote: Some(true),
            // Allow a follower's log to get shorter: a wiped server comes back with an empty log under the
            // same id (`join`).
            allow_log_reversion: Some(true),
            // A restarted leader would campaign at once, and its followers would elect it although the leases
            // that it gave before still last (`restart_delay`).
            enable_leader_restore: Some(false),
            // A leader that has finished its own removal hands over, and its followers then vote at once. It
            // gives no more leases, but those that it has given must end first (`leader_lease`).
            removed_leader_step_down: openraft::StepDownPolicy::After(millis(self.timers.election_max)),
            // The pauses before openraft tries an unreachable peer again. The first pause is about the time
            // it takes to connect to a server that has just come back.
            backoff: Some("20ms 40ms ...1s".into()),
            ..openraft::Config::default()
        }
        .validate()
        .map(Arc::new)
        .map_err(|e| StoreError::new("the raft section of the configuration", e))
    }
}

/// The servers known at the start, and how this node introduces itself to them.
#[derive(Clone, Debug)]
pub struct Peers {
    /// Addresses of the configured servers. They take precedence over the addresses in the log, so that a
    /// server may move. The list may include this node, which never calls itself.
    pub addresses: BTreeMap<NodeId, NodeAddress>,
    /// Sent first on each connection.
    pub hello: Hello,
    /// The key of this server, if it has one.
    pub key: Option<Key>,
}
