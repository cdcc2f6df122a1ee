//! A follower gives records and leases from its own state, under subleases from the leader (decision 0043).
//!
//! Holds: if the client's leases held when it asked, the answer is as exact as one of the leader. In any
//! doubt the follower declines. It prolongs no lease and recalls none.
//! Not here: which records answer a question (the caller reads them), the subleases (`follower_table`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use parking_lot::Mutex;

use super::follower_table::{FollowerTable, SubleaseLack};
use crate::namespace;
use crate::peers::Peers;
use crate::raft::Consensus;
use crate::runtime;
use crate::types::{Epoch, LogIndex, Records};
use crate::wire::RpcError;
use crate::wire::message::{Holder, RecordsReply, Terms};
use crate::work_division::{Division, LeaseEpoch, Leases, Mask, RANGES_MAX, Range, Subleased, Sublessee};

/// Longest wait for the log. If this server lags more, the leader answers sooner.
const LOG_PATIENCE: Duration = Duration::from_millis(40);
/// Longest wait for subleases. It is longer, because a busy leader would get the declined question too.
const PATIENCE: Duration = Duration::from_millis(200);
/// Maximum number of attempts: one each may fail for the lease epoch, the subleases and the index.
const ATTEMPTS_MAX: usize = 4;

/// The follower's side of subleases.
pub(crate) struct FollowerLeases {
    consensus: Consensus,
    peers: Arc<Peers>,
    table: Mutex<FollowerTable>,
}

impl FollowerLeases {
    pub(super) fn new(consensus: Consensus, peers: Arc<Peers>) -> Self {
        Self {
            consensus,
            peers,
            table: Mutex::new(FollowerTable::new(runtime::random_u64(), LeaseEpoch::default())),
        }
    }

    /// Leases the records that `read` returns to a client whose map has this `epoch`. `None`: this server
    /// declines.
    pub(crate) async fn answer<F: Future<Output = Result<(LogIndex, Epoch, Records), RpcError>>>(
        &self,
        holder: &Holder,
        epoch: Epoch,
        read: impl Fn() -> F,
    ) -> Result<Option<RecordsReply>, RpcError> {
        let lease_epoch = LeaseEpoch::of(holder.life);
        let (mut as_of, mut own_epoch, mut records) = read().await?;
        for _ in 0..ATTEMPTS_MAX {
            // No sublease is collected for a new map or a new inode, so this server may not know of them.
            if own_epoch < epoch || namespace::lacks_inode(&records) {
                break;
            }
            let mut wanted = BTreeMap::<Range, Mask>::new();
            for (range, bit) in namespace::subjects(&records).map(Range::of) {
                *wanted.entry(range).or_default() |= bit;
            }
            let granted = self.table.lock().grant(holder.client, lease_epoch, &wanted, as_of);
            let lack = match granted {
                Ok(()) => {
                    if own_epoch == epoch {
                        namespace::leave_out_groups(&mut records);
                    }
                    let terms = Terms { life: holder.life, span_ms: 0, recalls: Vec::new() };
                    let refused = Vec::new();
                    return Ok(Some(RecordsReply { terms, records, refused, as_of, epoch: own_epoch }));
                }
                Err(lack) => lack,
            };
            let deadline = runtime::now() + LOG_PATIENCE;
            let made_up = match &lack {
                SubleaseLack::LeaseEpoch => self.open_table(lease_epoch).await,
                SubleaseLack::Subleases(ranges) => {
                    try_join_all(ranges.chunks(RANGES_MAX).map(|ranges| self.ask_for_subleases(ranges)))
                        .await
                        .map(drop)
                }
                SubleaseLack::Index(index) => {
                    self.consensus.wait_applied(*index, deadline).await.map_err(Into::into)
                }
                SubleaseLack::Inode | SubleaseLack::Room => break,
            };
            if let Err(error) = made_up {
                logs::debug!(?lack, %error, "a question for records is left to the leader");
                break;
            }
            if matches!(lack, SubleaseLack::Index(_)) {
                (as_of, own_epoch, records) = read().await?;
            }
        }
        Ok(None)
    }

    /// Replaces the table, if the leader confirms that the client's lease epoch is the current one.
    async fn open_table(&self, lease_epoch: LeaseEpoch) -> Result<(), RpcError> {
        let id = runtime::random_u64();
        self.ask(id, lease_epoch, &[]).await?;
        let mut table = self.table.lock();
        if table.lease_epoch != lease_epoch {
            *table = FollowerTable::new(id, lease_epoch);
        }
        Ok(())
    }

    async fn ask_for_subleases(&self, ranges: &[Range]) -> Result<(), RpcError> {
        let (id, lease_epoch, stamp) = {
            let table = self.table.lock();
            (table.id, table.lease_epoch, table.stamp())
        };
        let subleased = self.ask(id, lease_epoch, ranges).await?;
        let is_whole = subleased.inodes.len() == ranges.len();
        self.table.lock().enter(stamp, subleased);
        if is_whole { Ok(()) } else { Err(RpcError::NotReady { reason: "the leader keeps a range".into() }) }
    }

    async fn ask(
        &self,
        table_id: u64,
        lease_epoch: LeaseEpoch,
        ranges: &[Range],
    ) -> Result<Subleased, RpcError> {
        // An index of a leader with another history says nothing about the state of this server.
        let leader = self.consensus.leader().filter(|leader| self.consensus.agrees_with(leader.node));
        let sublessee = Sublessee { node: self.consensus.node(), table_id };
        let request = Division::Sublease { sublessee, lease_epoch, ranges: ranges.to_vec() };
        self.peers.divide(leader.ok_or(RpcError::NoLeader)?.node, &request, PATIENCE).await
    }

    /// Answers a collection.
    pub(crate) fn hand_over(&self, table_id: u64, ranges: &[Range]) -> Result<Vec<Leases>, RpcError> {
        let lost =
            || RpcError::NotReady { reason: "it has forgotten these leases, as after a restart".into() };
        self.table.lock().hand_over(table_id, ranges).ok_or_else(lost)
    }
}
