//! The cluster map for clients that know no storage classes.
//!
//! Such a client reads a block from the members that the map lists under the block's group. To write, it
//! chooses any entry, and then uses the group id stored *in* that entry, not the entry's key. Holds: every
//! entry stores the id of a group of the default class, so the client reads from all classes but writes only
//! into the default class.

use super::choose::choose;
use crate::types::{ClusterMap, GroupId, NodeId, StorageClass};

/// At most this many groups of the default class stand in for the groups of other classes when an old client
/// writes.
const STAND_INS_MAX: u64 = 16;
/// A node id that no server has.
const NOBODY: NodeId = NodeId(0);

/// Changes `map` for a client of format level 2 or older.
pub fn hide_classes(map: &mut ClusterMap) {
    if map.classes().len() == 1 {
        return;
    }
    let seeds = (0..STAND_INS_MAX).map(|seed| seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let stand_ins: Vec<GroupId> =
        seeds.filter_map(|seed| Some(choose(map, 1, seed, &[])?.group.group)).collect();
    let mut stand_ins = stand_ins.into_iter().cycle();
    for group in map.groups.values_mut().filter(|group| group.group.class() != StorageClass::DEFAULT) {
        let stand_in = stand_ins.next();
        group.group = stand_in.unwrap_or_default();
        // If there is no stand-in, no group of the default class can take blocks. Then add a member that does
        // not exist, so that the client does not think that all members are up and write to this entry.
        group.members.extend(stand_in.is_none().then_some(NOBODY));
    }
}
