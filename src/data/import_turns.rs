//! A lock for each block that is being fetched, in a cluster with sites.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use crate::types::BlockId;

/// Lets one task at a time fetch a block, so that the next one finds it stored.
#[derive(Debug, Default)]
pub(super) struct Turns(Mutex<BTreeMap<BlockId, Weak<tokio::sync::Mutex<()>>>>);

impl Turns {
    pub(super) async fn take(&self, block: BlockId) -> OwnedMutexGuard<()> {
        let turn = {
            let mut all = self.0.lock();
            all.retain(|_, turn| turn.strong_count() > 0);
            let turn = all.get(&block).and_then(Weak::upgrade).unwrap_or_default();
            all.insert(block, Arc::downgrade(&turn));
            turn
        };
        turn.lock_owned().await
    }
}
