//! Records the fast data servers, and the tiers of directories.
//!
//! Holds: each change raises the epoch of the map, so that clients ask for policies again.
//! Not here: inheritance (`policies`), and the members of fast groups (`placement`).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::namespace::ops::nodes;
use crate::namespace::store::keys;
use crate::namespace::store::records::{Record, read, records};
use crate::namespace::txn::Step;
use crate::namespace::{Txn, View, ViewError};
use crate::types::{DataNode, NodeId, Tier, TierRule, TierStep, UpdateReply};

/// The last tenth of a fast server is left to writers: existing files do not move into it.
const HEADROOM_DIVISOR: u64 = 10;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct FastServers(pub(in crate::namespace) BTreeSet<NodeId>);

records! { FastServers = "fast servers"; TierRule = "tier"; }

pub(in crate::namespace) fn step(txn: &mut Txn<'_>, step: TierStep) -> Step<UpdateReply> {
    match step {
        TierStep::Server(node, tier) => {
            let mut fast = fast_servers(&txn.records)?;
            fast.remove(&node);
            fast.extend((tier == Tier::Fast).then_some(node));
            txn.records.put(keys::FAST_SERVERS, &FastServers(fast))?;
        }
        TierStep::Directory(dir, rule) => {
            txn.dir(dir)?;
            match rule {
                Some(rule) => txn.records.put(&keys::tier(dir), &rule)?,
                None => txn.records.delete(&keys::tier(dir))?,
            }
        }
    }
    nodes::map_changed(txn)?;
    Ok(UpdateReply::Done)
}

/// The data servers of the fast tier.
pub fn fast_servers(view: &dyn View) -> Result<BTreeSet<NodeId>, ViewError> {
    Ok(read::<FastServers>(view, keys::FAST_SERVERS)?.unwrap_or_default().0)
}

fn nodes_of(view: &dyn View, tier: Tier) -> Result<Vec<DataNode>, ViewError> {
    let mut nodes = nodes::data_nodes(view)?;
    let fast = fast_servers(view)?;
    nodes.retain(|server| Tier::fast_if(fast.contains(&server.node)) == tier);
    Ok(nodes)
}

/// The data servers whose room every file can use.
pub fn standard_nodes(view: &dyn View) -> Result<Vec<DataNode>, ViewError> {
    nodes_of(view, Tier::Standard)
}

/// The most replicas that an existing file can get on the fast tier now: the failure domains with room.
pub fn fast_width(view: &dyn View) -> Result<usize, ViewError> {
    let has_room = |server: &DataNode| {
        server.state.takes_blocks() && server.capacity.free > server.capacity.total / HEADROOM_DIVISOR
    };
    let roomy = nodes_of(view, Tier::Fast)?.into_iter().filter(has_room);
    Ok(BTreeSet::from_iter(roomy.map(|server| server.domain)).len())
}
