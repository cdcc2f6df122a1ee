//! What metadata servers tell each other about themselves. `message` exports these types.

use serde::{Deserialize, Serialize};

use crate::types::{ClusterId, MetaNode, NodeAddress, NodeId, Timestamp};

/// Identifies a process of a metadata server. If a machine was copied, two processes run under one id and
/// differ in `life`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// Its id.
    pub node: NodeId,
    /// Its address, by its own configuration.
    pub address: NodeAddress,
    /// A random number, chosen when the process started.
    pub life: u64,
}

/// The report that each metadata server gives the others about itself every second.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthReply {
    /// The process that answers.
    pub process: Process,
    /// Its wall clock.
    pub clock: Timestamp,
    /// Its disk; none: not known yet.
    pub disk: Option<DiskRoom>,
    /// The address that the answering server uses to reach the asking server.
    pub calls: NodeAddress,
    /// True if a second process with the id of the asking server answers at the address `calls`.
    pub is_double: bool,
    /// True if, as far as this server knows, most metadata servers have a full disk.
    pub are_full: bool,
}

/// Space on the disk of a metadata server, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskRoom {
    /// Identifies the disk: equal for servers that share one; 0: not known.
    pub disk: u64,
    /// Free space.
    pub free: u64,
    /// The free space that this server needs in order to remove files. If most metadata servers have less
    /// free space than their reserve, no new files can be made.
    pub reserve: u64,
}

/// Identity of a metadata server, as it reports it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// The server's id, name and address, as configured.
    pub server: MetaNode,
    /// The cluster that the server belongs to, if known.
    pub cluster: Option<ClusterId>,
    /// True if the server has no log: it was never a member, or its disk is new.
    pub is_empty: bool,
}
