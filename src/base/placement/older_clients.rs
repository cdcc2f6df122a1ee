//! The cluster map for clients that know no storage classes.
//!
//! Each entry in the map's table of groups names a group twice: in its key, and in its `group` field. To read
//! a block, an old client looks up the block's group by the key, and asks the members. To write, it chooses
//! any entry, and uses the id in the `group` field.
//! Holds: the `group` field of every entry names a group of the default class. So the client reads from all
//! classes, but writes only into the default class.

use super::choose::choose;
use crate::types::{ClusterMap, GroupId, NodeId, StorageClass};

/// When an old client chooses a group of another class, it writes into a group of the default class instead:
/// a stand-in. This is the maximum number of stand-ins.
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
        // If there is no stand-in, no group of the default class can take blocks. The client must not write
        // to this entry then. So add a member that does not exist: the client will see that not all members
        // are up.
        group.members.extend(stand_in.is_none().then_some(NOBODY));
    }
}
