//! Judges whether this server has a good replica of a block.

use std::sync::Arc;

use super::core::DataCore;
use super::store::{BlockStore, CopyFault, StoreError, StoredBlock};
use crate::types::{BlockRef, ClusterMap};
use crate::wire::message::ReplicaState;

/// True if `stored` has the length and the checksum that `wanted` names.
pub(super) fn is_meant(stored: &StoredBlock, wanted: &BlockRef) -> bool {
    (stored.len, stored.checksum) == (wanted.len, wanted.checksum)
}

/// State of the replica of `wanted` on this server. A replica that is known to be damaged, or lies in a
/// failed directory, is `Corrupt`. With `deep`, the block is read to its last byte, and is `Good` if its
/// bytes are intact, even in a failed directory. A replica that is quarantined comes back.
pub(super) fn replica_state(store: &BlockStore, wanted: &BlockRef, deep: bool) -> ReplicaState {
    store.bring_back((*wanted).into());
    match store.stat(wanted.id) {
        Err(_) => ReplicaState::Missing,
        Ok(stored) if !is_meant(&stored, wanted) => ReplicaState::Corrupt,
        Ok(_) if !deep && store.is_corrupt(wanted.id) => ReplicaState::Corrupt,
        Ok(_) if !deep => ReplicaState::Good,
        Ok(_) => match store.verify(wanted.id) {
            Ok(_) | Err(StoreError::BlockCorrupt { fault: CopyFault::Stranded, .. }) => ReplicaState::Good,
            Err(StoreError::NotFound(_)) => ReplicaState::Missing,
            Err(_) => ReplicaState::Corrupt,
        },
    }
}

/// Returns those of `blocks` for which this server lacks a good replica. For a coded block, it checks the
/// shard that this server should keep. Also notes which of the stored ones are disputed.
pub(super) async fn lacking_of(
    core: &DataCore,
    map: Arc<ClusterMap>,
    blocks: Vec<BlockRef>,
) -> Vec<BlockRef> {
    for share in blocks.iter().filter_map(|block| map.share(*block, core.node)) {
        let Ok(stored) = core.store.stat(share.id) else { continue };
        if is_meant(&stored, &share) {
            core.disputed.lock().remove(&share.id);
        } else {
            core.disputed.lock().insert(share.id);
        }
    }
    let compare = move |store: &BlockStore| {
        let is_good = |share: BlockRef| replica_state(store, &share, false) == ReplicaState::Good;
        blocks.into_iter().filter(|block| !map.share(*block, store.node()).is_some_and(is_good)).collect()
    };
    core.with_store("compare", compare).await
}
