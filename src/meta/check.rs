//! Checks the invariants of the whole namespace on a copy, while the server goes on.

use super::state::State;
use crate::namespace::{self, ViewError};
use crate::runtime;
use crate::wire::RpcError;
use crate::wire::message::{BLOCKS_MAX, MetaReply};

/// Checks `state`. The caller has made sure that the state is complete and new enough.
pub(super) async fn check(state: State) -> Result<MetaReply, RpcError> {
    let checked = runtime::blocking("check", move || {
        state.frozen(|at, view| {
            let violations = namespace::check(view)?;
            let inode_count = namespace::superblock(view)?.map_or(0, |s| s.inode_count);
            let (mut block_count, mut after) = (0u64, None);
            loop {
                let page = namespace::blocks(view, after, BLOCKS_MAX)?;
                block_count += page.len() as u64;
                after = page.last().map(|b| b.id);
                if page.len() < BLOCKS_MAX {
                    break;
                }
            }
            let violations = violations.iter().take(1000).map(ToString::to_string).collect();
            Ok(MetaReply::Checked { violations, at, inode_count, block_count })
        })
    });
    let failed = |e: &dyn std::fmt::Display| RpcError::StoreFailed { reason: e.to_string() };
    checked.await.map_err(|e| failed(&e))?.map_err(|e: ViewError| failed(&e))
}
