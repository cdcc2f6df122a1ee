//! The parts of a metadata server that the status reads. The status changes none of them.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::RwLock;
use tokio::sync::watch;

use crate::meta::data_servers::DataServers;
use crate::meta::leader::Leader;
use crate::meta::linearizer::Linearizer;
use crate::meta::peers::Peers;
use crate::meta::proposer::Proposer;
use crate::meta::pulse::Pulses;
use crate::meta::raft::Consensus;
use crate::meta::reader::StateReader;
use crate::meta::state::State;
use crate::meta::upkeep::Upkeep;
use crate::types::NodeId;
use crate::wire::Program;

/// Handles on the parts of one server.
pub(in crate::meta) struct Observed {
    pub node: NodeId,
    pub program: Program,
    pub consensus: Consensus,
    pub state: State,
    pub reader: Arc<StateReader>,
    pub linearizer: Arc<Linearizer>,
    pub proposer: Proposer,
    pub peers: Arc<Peers>,
    pub pulses: Arc<Pulses>,
    pub data_servers: Arc<DataServers>,
    pub counts: Arc<Counts>,
    /// The tables of the leader, while this server leads.
    pub leader: watch::Receiver<Option<Arc<Leader>>>,
    /// The upkeep, while this server leads.
    pub upkeep: Arc<RwLock<Option<Arc<Upkeep>>>>,
}

/// Requests answered since the start.
#[derive(Default)]
pub(in crate::meta) struct Counts {
    /// Updates.
    pub updates: AtomicU64,
    /// Queries.
    pub queries: AtomicU64,
    /// Requests passed on to the leader.
    pub forwarded: AtomicU64,
}
