//! The parts of a metadata server that the status reads. The status changes none of them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::RwLock;
use tokio::sync::watch;

use crate::coherence::claims::Claims;
use crate::coherence::leases::LeaseManager;
use crate::data_servers::DataServers;
use crate::jobs::recovery::Recovery;
use crate::jobs::status_board::Board;
use crate::leader::Leader;
use crate::peer_health::PeerHealth;
use crate::peers::Peers;
use crate::raft::Consensus;
use crate::reads::linearizer::Linearizer;
use crate::reads::reader::StateReader;
use crate::state::State;
use crate::types::NodeId;
use crate::updates::proposer::Proposer;
use crate::wire::Program;
use crate::wire::status::WorkerStatus;

/// Handles on the parts of one server.
pub(crate) struct Observed {
    pub node: NodeId,
    pub program: Program,
    pub consensus: Consensus,
    pub state: State,
    pub reader: Arc<StateReader>,
    pub linearizer: Arc<Linearizer>,
    pub proposer: Proposer,
    pub peers: Arc<Peers>,
    pub peer_health: Arc<PeerHealth>,
    pub data_servers: Arc<DataServers>,
    /// A report on locks recalls the claims on them.
    pub claims: Arc<Claims>,
    pub leases: Arc<LeaseManager>,
    pub counts: Arc<Counts>,
    /// The tables of the leader, while this server leads.
    pub leader: watch::Receiver<Option<Arc<Leader>>>,
    /// Recovery, while this server leads.
    pub recovery: Arc<RwLock<Option<Arc<Recovery>>>>,
    pub board: Arc<Board>,
    pub arrears: Arc<crate::jobs::rewrite::Arrears>,
}

/// Requests answered since the start.
#[derive(Default)]
pub(crate) struct Counts {
    /// Updates.
    pub updates: AtomicU64,
    /// Queries.
    pub queries: AtomicU64,
    /// Requests passed on to the leader.
    pub forwarded: AtomicU64,
    /// Questions for records that this server has answered as a follower.
    pub on_sublease: AtomicU64,
    /// The questions for records that this server has left to the leader.
    pub declined: AtomicU64,
}

impl Counts {
    /// The line about subleases in the status.
    pub(super) fn subleases(&self) -> WorkerStatus {
        let [answered, declined] =
            [&self.on_sublease, &self.declined].map(|count| count.load(Ordering::Relaxed));
        let line = format!("{answered} questions for records answered as a follower, {declined} declined");
        WorkerStatus { name: "loans".into(), line, error_count: 0 }
    }
}
