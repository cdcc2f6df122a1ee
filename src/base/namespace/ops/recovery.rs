//! Steps of recovery: groups change their members or are split, and data servers are drained and removed.
//!
//! Holds: no group has a removed member; a server with a drain order is never Up. Not here: which step is
//! right (`placement`, `meta/jobs/recovery`).

use super::nodes;
use crate::namespace::Txn;
use crate::namespace::contents::routes::{BlockRoute, Routes};
use crate::namespace::store::keys;
use crate::namespace::store::records::read;
use crate::namespace::txn::Step;
use crate::types::{
    Epoch, FsError, Group, GroupId, Layout, NodeId, NodeState, Orders, RecoveryStep, Timestamp, UpdateReply,
};

pub(crate) fn recovery(txn: &mut Txn<'_>, at: Timestamp, step: &RecoveryStep) -> Step<UpdateReply> {
    match step {
        RecoveryStep::Regroup { epoch, groups } => {
            require_epoch(txn, *epoch)?;
            return nodes::put_groups(txn, groups);
        }
        RecoveryStep::Remove { epoch, node } => {
            require_epoch(txn, *epoch)?;
            return remove(txn, at, *node);
        }
        RecoveryStep::Split { group, part_count } => split(txn, *group, *part_count)?,
        RecoveryStep::Order(orders) => order(txn, at, orders)?,
        &RecoveryStep::SetPolicy { replica_count, durable_min } => {
            if replica_count > Layout::REPLICAS_MAX || !(1..=replica_count).contains(&durable_min) {
                return Err(FsError::Invalid.into());
            }
            let layout = &mut txn.founded()?.layout;
            *layout = Layout { replica_count, durable_min, ..*layout };
        }
    }
    nodes::map_changed(txn)?;
    Ok(UpdateReply::Done)
}

/// EBUSY if the map has changed since a step was decided.
fn require_epoch(txn: &mut Txn<'_>, epoch: Epoch) -> Step<()> {
    if txn.founded()?.epoch == epoch { Ok(()) } else { Err(FsError::Busy.into()) }
}

fn remove(txn: &mut Txn<'_>, at: Timestamp, node: NodeId) -> Step<UpdateReply> {
    let mut orders = nodes::orders(&txn.records)?;
    let is_member = nodes::groups(&txn.records)?.iter().any(|group| group.members.contains(&node));
    if is_member || orders.drains.remove(&node).is_none() {
        return Err(FsError::Invalid.into());
    }
    let reply = nodes::set_state(txn, at, node, NodeState::Removed)?;
    txn.records.put(keys::ORDERS, &orders)?;
    Ok(reply)
}

fn split(txn: &mut Txn<'_>, group: GroupId, part_count: u8) -> Step<()> {
    if !(2..=RecoveryStep::PARTS_MAX).contains(&part_count) {
        return Err(FsError::Invalid.into());
    }
    let members = read::<Group>(&txn.records, &keys::group(group))?.ok_or(FsError::NotFound)?.members;
    let ids = group.class().group_ids();
    let groups = nodes::groups(&txn.records)?;
    let highest = groups.iter().map(|group| group.group).rfind(|id| ids.contains(id)).unwrap_or(group).0;
    let last =
        highest.checked_add(part_count.into()).filter(|last| *last <= ids.end().0).ok_or(FsError::NoSpace)?;
    // The lowest new id becomes the new tag of the group that is split, and the other new ids become groups.
    // So the highest id in use always belongs to a group, never to a mere tag, and all ids above the highest
    // group are free.
    let parts: Vec<GroupId> = (highest + 1..=last).map(GroupId).collect();
    let tag = Routes::new(&txn.records).newest_tag(group)?;
    txn.records.put(&keys::route(parts[0]), &BlockRoute::Group(group))?;
    for &group in &parts[1..] {
        txn.records.put(&keys::group(group), &Group { group, members: members.clone() })?;
    }
    Ok(txn.records.put(&keys::route(tag), &BlockRoute::Parts(parts))?)
}

fn order(txn: &mut Txn<'_>, at: Timestamp, orders: &Orders) -> Step<()> {
    if orders.drains.len() > Orders::DRAINS_MAX || orders.rate_max < Orders::RATE_MIN {
        return Err(FsError::Invalid.into());
    }
    txn.records.put(keys::ORDERS, orders)?;
    for server in nodes::data_nodes(&txn.records)?.iter().filter(|server| server.state.answers()) {
        // `set_state` turns Up into Draining if the new orders drain this server.
        nodes::set_state(txn, at, server.node, NodeState::Up)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::namespace::ops::fixture::{Bench, node_spec};
    use crate::namespace::{self, Op, Reply};
    use crate::types::{
        BlockId, BlockRef, Checksum, Drain, Extent, ExtentSource, InodeId, Publish, Query, QueryReply, Update,
    };

    const FIRST: GroupId = GroupId(1);

    fn step(bench: &mut Bench, step: RecoveryStep) -> Reply {
        bench.command(Op::Recovery(step))
    }

    /// Publishes one block for each of `indexes` as the contents of `inode`. Each block is one byte long and
    /// belongs to the first group.
    fn publish(bench: &mut Bench, inode: InodeId, indexes: std::ops::Range<u64>) {
        let extent = |(index, offset)| {
            let block = BlockRef {
                id: BlockId { session: bench.session, index },
                group: FIRST,
                len: 1,
                checksum: Checksum(4),
            };
            Extent { offset, len: 1, source: ExtentSource::Block { block, block_offset: 0 } }
        };
        let extents = indexes.zip(0..).map(extent).collect();
        bench
            .update(Update::Publish(Publish { inode, extents, grow_to: None, append: false, mtime: None }))
            .unwrap();
    }

    fn groups_of(bench: &Bench, inode: InodeId) -> Vec<u32> {
        let all = Query::Extents { inode, offset: 0, len: u64::MAX, limit: u32::MAX };
        let Ok(QueryReply::Extents { extents, .. }) = bench.ask(&all) else { panic!("no extents") };
        let group = |extent: Extent| match extent.source {
            ExtentSource::Block { block, .. } => block.group.0,
            other => panic!("{other:?}"),
        };
        extents.into_iter().map(group).collect()
    }

    #[test]
    fn a_split_divides_the_published_blocks_and_no_later_ones() {
        let mut bench = Bench::new();
        bench.with_groups();
        let [old, again, late] = ["old", "again", "late"].map(|name| bench.make_file(name));
        publish(&mut bench, old, 0..100);
        for _ in 0..2 {
            step(&mut bench, RecoveryStep::Split { group: FIRST, part_count: 3 }).unwrap();
        }
        let groups = groups_of(&bench, old);
        assert_eq!(BTreeSet::from_iter(groups.clone()), [1, 3, 4, 6, 7].into());
        // This hash has chosen the groups of the blocks that are stored already, so it must never change.
        crate::golden::check(
            "split",
            vec![("groups of blocks".into(), crate::types::codec::encode(&groups).unwrap())],
        );
        let listed = namespace::blocks(&bench.view, None, 1000).unwrap();
        assert_eq!(Vec::from_iter(listed.iter().map(|block| block.group.0)), groups);
        publish(&mut bench, again, 0..100);
        assert_eq!(groups_of(&bench, again), groups);
        for inode in [late, old, again] {
            publish(&mut bench, inode, 100..200);
            assert_eq!(groups_of(&bench, inode), [1; 100]);
        }
        let queued = namespace::reclaim_queue(&bench.view, None, 1000).unwrap();
        assert_eq!(Vec::from_iter(queued.iter().map(|entry| entry.group.0)), groups);
        assert_eq!(namespace::check(&bench.view).unwrap(), Vec::<String>::new());
    }

    #[test]
    fn steps_that_were_decided_before_a_split_are_refused() {
        let mut bench = Bench::new();
        bench.with_groups();
        let epoch = namespace::map(&bench.view).unwrap().epoch;
        step(&mut bench, RecoveryStep::Split { group: FIRST, part_count: 2 }).unwrap();
        let group = |id| Group { group: GroupId(id), members: vec![NodeId(11)] };
        assert_eq!(
            step(&mut bench, RecoveryStep::Regroup { epoch, groups: vec![group(1)] }),
            Err(FsError::Busy)
        );
        assert_eq!(bench.command(Op::PutGroups(vec![group(2), group(3)])), Err(FsError::Busy));
    }

    #[test]
    fn a_drain_survives_downtime_and_a_server_in_a_group_cannot_be_removed() {
        let mut bench = Bench::new();
        bench.with_groups();
        let node = NodeId(11);
        let map = |bench: &Bench| namespace::map(&bench.view).unwrap();
        let orders = Orders { drains: [(node, Drain::default())].into(), ..Orders::default() };
        step(&mut bench, RecoveryStep::Order(orders)).unwrap();
        bench.command(Op::SetNodeState { node, state: NodeState::Down }).unwrap();
        bench.command(Op::RegisterData(node_spec(11))).unwrap();
        assert_eq!(map(&bench).data[&node].state, NodeState::Draining);
        let epoch = map(&bench).epoch;
        assert_eq!(step(&mut bench, RecoveryStep::Remove { epoch, node }), Err(FsError::Invalid));
        step(&mut bench, RecoveryStep::Order(Orders::default())).unwrap();
        assert_eq!(map(&bench).data[&node].state, NodeState::Up);
    }
}
