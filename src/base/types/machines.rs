//! What the cluster knows of its machines beside the map: shared settings, maintenance, and reserved ids
//! (decision 0069). New variants go to the end.

use std::ops::Index;

use serde::{Deserialize, Serialize};

use super::{Drain, Level, NodeAddress, NodeId, Timestamp};

/// A configuration key of the metadata servers that holds for the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting {
    WriteBack,
    SuspectMs,
    DownMs,
    RepairMs,
    ReclaimGraceMs,
    SessionTtlMs,
    Sessions,
}

impl Setting {
    pub const ALL: [Self; 7] = [
        Self::WriteBack,
        Self::SuspectMs,
        Self::DownMs,
        Self::RepairMs,
        Self::ReclaimGraceMs,
        Self::SessionTtlMs,
        Self::Sessions,
    ];

    /// The key with `value`, as in a configuration file.
    #[must_use]
    pub fn line(self, value: u64) -> String {
        let key = match self {
            Self::WriteBack => return format!("write_back = {}", value != 0),
            Self::SuspectMs => "timers.suspect_ms",
            Self::DownMs => "timers.down_ms",
            Self::RepairMs => "timers.repair_ms",
            Self::ReclaimGraceMs => "timers.reclaim_grace_ms",
            Self::SessionTtlMs => "timers.session_ttl_ms",
            Self::Sessions => "limits.sessions",
        };
        format!("{key} = {value}")
    }
}

/// The value of each [`Setting`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings([u64; Setting::ALL.len()]);

impl Settings {
    pub fn from_fn(value_of: impl FnMut(Setting) -> u64) -> Self {
        Self(Setting::ALL.map(value_of))
    }
}

impl Index<Setting> for Settings {
    type Output = u64;

    fn index(&self, setting: Setting) -> &u64 {
        &self.0[setting as usize]
    }
}

/// The kind of a new server, which decides its id and its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServerKind {
    Meta,
    Data,
}

impl ServerKind {
    /// The data server of a machine's fast disks has the id of the first one, plus a multiple of this.
    pub const FAST_STEP: u64 = 10_000;

    /// The usual ids of this kind.
    #[must_use]
    pub const fn ids(self) -> std::ops::Range<u64> {
        match self {
            Self::Meta => 1..101,
            Self::Data => 101..Self::FAST_STEP,
        }
    }

    /// The usual name of the server `node`.
    #[must_use]
    pub fn name(self, node: NodeId) -> String {
        let number = node.0.saturating_sub(self.ids().start - 1);
        match self {
            Self::Meta => format!("meta-{number}"),
            Self::Data => format!("data-{number}"),
        }
    }
}

/// What an operator asks of the leader. Each request may be sent twice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MachineRequest {
    /// An unused id for the new server at `address`. The answer is `Reserved`.
    Reserve { kind: ServerKind, address: NodeAddress },
    /// Puts servers into maintenance for `for_ms` from now; `None` ends it. The answer is `Ordered`.
    Maintain { nodes: Vec<NodeId>, for_ms: Option<u64> },
    /// Drains all these data servers, or none. The answer is `Ordered`.
    Retire(Vec<(NodeId, Drain)>),
}

impl MachineRequest {
    /// The longest maintenance: as long as `timers.repair_ms` can be.
    pub const MAINTENANCE_MS_MAX: u64 = 30 * 24 * 3_600_000;
}

/// A change that the leader has decided.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MachineStep {
    /// These settings hold from now on.
    Configure(Settings),
    /// The id is handed out, to the server at `address`. EEXIST if it was handed out before.
    Reserve { node: NodeId, address: NodeAddress },
    /// The maintenance of these servers ends at `until`, or now.
    Maintain { nodes: Vec<NodeId>, until: Option<Timestamp> },
}

impl MachineStep {
    /// The format level that a program must know to apply this step. A new variant gets the newest level.
    pub(crate) const fn level(&self) -> Level {
        match self {
            Self::Configure(_) | Self::Maintain { .. } | Self::Reserve { .. } => Level::MACHINES,
        }
    }
}
