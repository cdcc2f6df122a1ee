//! The cluster map: servers and groups. Every change that matters to clients raises the epoch by one. The
//! space of servers is in the map too, but it changes all the time and does not raise the epoch. So clients
//! choose groups by figures that may be out of date.

use std::ops::ControlFlow;

use super::level;
use crate::namespace::store::keys;
use crate::namespace::store::records::{Healthy, Record, read};
use crate::namespace::store::site_records::{SITES, sites};
use crate::namespace::store::view::scan;
use crate::namespace::txn::Step;
use crate::namespace::{Txn, View, ViewError};
use crate::types::sites::{ServerPlace, Site, Sites};
use crate::types::{
    Capacity, DataNode, DomainLabel, FsError, Group, GroupId, Level, MetaNode, NodeId, NodeReport, NodeSpec,
    NodeState, Orders, StorageClass, Timestamp, UpdateReply,
};

fn all<T: Record>(view: &dyn View, range: &keys::Range) -> Result<Vec<T>, ViewError> {
    let mut found = Vec::new();
    scan(view, range, |_, value| {
        found.push(T::decode(value)?);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// All data servers, in order of their ids.
pub(crate) fn data_nodes(view: &dyn View) -> Result<Vec<DataNode>, ViewError> {
    all(view, &keys::all_data_nodes())
}

/// All metadata servers, in order of their ids.
pub(crate) fn meta_nodes(view: &dyn View) -> Result<Vec<MetaNode>, ViewError> {
    all(view, &keys::all_meta_nodes())
}

/// All groups, in order of their ids.
pub(crate) fn groups(view: &dyn View) -> Result<Vec<Group>, ViewError> {
    all(view, &keys::all_groups())
}

/// The orders of operators.
pub(crate) fn orders(view: &dyn View) -> Result<Orders, ViewError> {
    Ok(read(view, keys::ORDERS)?.unwrap_or_default())
}

/// The state of a data server whose heartbeats arrive.
fn answering(view: &dyn View, node: NodeId) -> Result<NodeState, ViewError> {
    Ok(if orders(view)?.drains.contains_key(&node) { NodeState::Draining } else { NodeState::Up })
}

/// The groups of the default class whose members are all Up. If there is no such group, all groups of that
/// class: a lookup must still name servers.
pub(crate) fn healthy_groups(view: &dyn View) -> Result<Vec<GroupId>, ViewError> {
    let takers: Vec<NodeId> =
        data_nodes(view)?.iter().filter(|n| n.state.takes_blocks()).map(|n| n.node).collect();
    let mut groups = groups(view)?;
    groups.retain(|g| g.group.class() == StorageClass::DEFAULT);
    let whole = |g: &&Group| g.members.iter().all(|m| takers.binary_search(m).is_ok());
    let healthy: Vec<GroupId> = groups.iter().filter(whole).map(|g| g.group).collect();
    Ok(if healthy.is_empty() { groups.iter().map(|g| g.group).collect() } else { healthy })
}

/// Raises the epoch after a change of the map. Also stores the list of healthy groups, from which a lookup
/// proposes a group for a file without blocks.
pub(crate) fn map_changed(txn: &mut Txn<'_>) -> Result<(), ViewError> {
    let superblock = txn.founded()?;
    superblock.epoch = superblock.epoch.next();
    let healthy = healthy_groups(&txn.records)?;
    txn.records.put_bytes(keys::HEALTHY, Healthy::encode(&healthy))
}

/// EEXIST if another server has this name.
fn require_name(txn: &Txn<'_>, node: NodeId, name: &str) -> Step<()> {
    let data = data_nodes(&txn.records)?;
    let taken = data.iter().any(|n| n.name == name && n.node != node && n.state != NodeState::Removed)
        || meta_nodes(&txn.records)?.iter().any(|n| n.name == name && n.node != node);
    if taken { Err(FsError::NodeConflict.into()) } else { Ok(()) }
}

pub(crate) fn put_meta(txn: &mut Txn<'_>, meta: &MetaNode) -> Step<UpdateReply> {
    if txn.records.get(&keys::data_node(meta.node))?.is_some() {
        return Err(FsError::NodeConflict.into());
    }
    require_name(txn, meta.node, &meta.name)?;
    let key = keys::meta_node(meta.node);
    if read::<MetaNode>(&txn.records, &key)?.as_ref() != Some(meta) {
        txn.records.put(&key, meta)?;
        map_changed(txn)?;
    }
    Ok(UpdateReply::Done)
}

/// Removes a metadata server from the map. Its name may be used again; consensus prevents the reuse of its
/// id.
pub(crate) fn remove_meta(txn: &mut Txn<'_>, node: NodeId) -> Step<UpdateReply> {
    let key = keys::meta_node(node);
    if txn.records.get(&key)?.is_some() {
        txn.records.delete(&key)?;
        map_changed(txn)?;
    }
    Ok(UpdateReply::Done)
}

/// Registers a data server, new or known. If it is being drained, it stays so: a restart does not change what
/// the operator wants.
pub(crate) fn register(txn: &mut Txn<'_>, at: Timestamp, spec: &NodeSpec) -> Step<UpdateReply> {
    // A known server keeps its name, even if it shares the name since a `rejoin`.
    let is_known = txn.records.get(&keys::data_node(spec.node))?.is_some();
    if !(is_known && level::is_reached(txn, Level::SAFEGUARDS)?) {
        require_name(txn, spec.node, &spec.name)?;
    }
    put_data(txn, at, spec)
}

/// Like [`register`], but another data server may have the same name.
pub(super) fn rejoin(txn: &mut Txn<'_>, at: Timestamp, spec: &NodeSpec) -> Step<UpdateReply> {
    if meta_nodes(&txn.records)?.iter().any(|meta| meta.name == spec.name) {
        return Err(FsError::NodeConflict.into());
    }
    put_data(txn, at, spec)
}

fn put_data(txn: &mut Txn<'_>, at: Timestamp, spec: &NodeSpec) -> Step<UpdateReply> {
    let key = keys::data_node(spec.node);
    let old = read::<DataNode>(&txn.records, &key)?;
    let other = old.as_ref().is_some_and(|n| n.name != spec.name || n.state == NodeState::Removed);
    if other || txn.records.get(&keys::meta_node(spec.node))?.is_some() {
        return Err(FsError::NodeConflict.into());
    }
    let state = match &old {
        Some(n) if n.state == NodeState::Draining => NodeState::Draining,
        _ => answering(&txn.records, spec.node)?,
    };
    let new = DataNode {
        node: spec.node,
        name: spec.name.clone(),
        address: spec.address.clone(),
        http: spec.http.clone(),
        domain: enter_site(txn, spec)?,
        capacity: spec.capacity,
        state,
        since: old.as_ref().filter(|n| n.state == state).map_or(at, |n| n.since),
    };
    if old.as_ref() != Some(&new) {
        txn.records.put(&key, &new)?;
    }
    let but_for_space = |n: &DataNode| DataNode { capacity: Capacity::default(), ..n.clone() };
    if old.as_ref().map(but_for_space) != Some(but_for_space(&new)) {
        map_changed(txn)?;
    }
    Ok(UpdateReply::Done)
}

pub(crate) fn put_sites(txn: &mut Txn<'_>, sites: &Sites) -> Result<(), ViewError> {
    txn.records.put(SITES, sites)?;
    map_changed(txn)
}

/// Leaves out the removed servers.
pub(crate) fn live(mut servers: Vec<DataNode>) -> Vec<DataNode> {
    servers.retain(|server| server.state != NodeState::Removed);
    servers
}

/// The site of a data server that registers; `None` if it stands in neither.
pub fn site_for(view: &dyn View, sites: &Sites, spec: &NodeSpec) -> Result<Option<Site>, ViewError> {
    let data = live(data_nodes(view)?).into_iter().map(|server| (server.node, server.address));
    let meta = meta_nodes(view)?.into_iter().map(|server| (server.node, server.address));
    let beside = data.chain(meta).filter(|(_, address)| address.host() == spec.address.host());
    Ok(sites.site_for(spec, beside.map(|(node, _)| node)))
}

/// Notes the site of a data server that registers, and returns the domain that it has in the map.
fn enter_site(txn: &mut Txn<'_>, spec: &NodeSpec) -> Step<DomainLabel> {
    let Some(mut sites) = sites(&txn.records)? else { return Ok(spec.domain.clone()) };
    let site = site_for(&txn.records, &sites, spec)?.ok_or(FsError::Invalid)?;
    if sites.configured.get(&spec.node) != Some(&spec.domain) {
        sites.configured.insert(spec.node, spec.domain.clone());
        sites.places.insert(spec.node, ServerPlace::In(site));
        put_sites(txn, &sites)?;
    }
    Ok(sites.names[site.index()].clone())
}

/// Stores the space that heartbeats report. Reports of unknown servers are ignored.
pub(crate) fn report(txn: &mut Txn<'_>, reports: &[NodeReport]) -> Step<UpdateReply> {
    for report in reports {
        let key = keys::data_node(report.node);
        if let Some(node) = read::<DataNode>(&txn.records, &key)?
            && node.capacity != report.capacity
        {
            txn.records.put(&key, &DataNode { capacity: report.capacity, ..node })?;
        }
    }
    Ok(UpdateReply::Done)
}

pub(crate) fn set_state(
    txn: &mut Txn<'_>,
    at: Timestamp,
    node: NodeId,
    state: NodeState,
) -> Step<UpdateReply> {
    let key = keys::data_node(node);
    let old = read::<DataNode>(&txn.records, &key)?.ok_or(FsError::NotFound)?;
    let state = if state == NodeState::Up { answering(&txn.records, node)? } else { state };
    if old.state == state {
        return Ok(UpdateReply::Done);
    }
    if old.state == NodeState::Removed {
        return Err(FsError::Invalid.into());
    }
    txn.records.put(&key, &DataNode { state, since: at, ..old })?;
    map_changed(txn)?;
    Ok(UpdateReply::Done)
}

/// Stores new groups, and new members of existing ones (repair): all of them or none.
pub(crate) fn put_groups(txn: &mut Txn<'_>, groups: &[Group]) -> Step<UpdateReply> {
    for group in groups {
        if !(1..=Group::MEMBERS_MAX).contains(&group.members.len()) {
            return Err(FsError::Invalid.into());
        }
        // Refuse an id that has a route but no group. That happens when the leader chooses an id for a new
        // group, and a split takes the same id as a tag before this command is applied.
        if txn.records.get(&keys::route(group.group))?.is_some()
            && txn.records.get(&keys::group(group.group))?.is_none()
        {
            return Err(FsError::Busy.into());
        }
        for (i, member) in group.members.iter().enumerate() {
            if group.members[..i].contains(member) {
                return Err(FsError::Invalid.into());
            }
            match read::<DataNode>(&txn.records, &keys::data_node(*member))? {
                Some(node) if node.state != NodeState::Removed => {}
                _ => return Err(FsError::NotFound.into()),
            }
        }
    }
    let mut changed = false;
    for group in groups {
        let key = keys::group(group.group);
        if read::<Group>(&txn.records, &key)?.as_ref() != Some(group) {
            txn.records.put(&key, group)?;
            changed = true;
        }
    }
    if changed {
        map_changed(txn)?;
    }
    Ok(UpdateReply::Done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::ops::fixture::{Bench, node_spec};
    use crate::namespace::{Op, check, map};
    use crate::types::{Epoch, NodeAddress, NodeLoad};

    #[test]
    fn the_epoch_grows_with_changes_only() {
        let mut bench = Bench::new();
        let epoch = |bench: &Bench| map(&bench.view).unwrap().epoch;
        assert_eq!(epoch(&bench), Epoch(1));
        assert!(bench.command(Op::RegisterData(node_spec(11))).is_ok());
        assert!(bench.command(Op::RegisterData(node_spec(11))).is_ok());
        assert_eq!(epoch(&bench), Epoch(2));
        let capacity = Capacity { total: 5, free: 4, block_count: 3 };
        let report = NodeReport { node: NodeId(11), capacity, load: NodeLoad::default() };
        assert!(bench.command(Op::Report(vec![report, NodeReport { node: NodeId(99), ..report }])).is_ok());
        assert_eq!(epoch(&bench), Epoch(2));
        assert_eq!(map(&bench.view).unwrap().data[&NodeId(11)].capacity, capacity);
        let down = Op::SetNodeState { node: NodeId(11), state: NodeState::Down };
        assert!(bench.command(down.clone()).is_ok());
        assert!(bench.command(down).is_ok());
        assert_eq!(epoch(&bench), Epoch(3));
        assert!(bench.command(Op::RegisterData(node_spec(11))).is_ok());
        assert_eq!(map(&bench.view).unwrap().data[&NodeId(11)].state, NodeState::Up);
        assert_eq!(check(&bench.view).unwrap(), Vec::<String>::new());
    }

    #[test]
    fn ids_and_names_belong_to_one_node() {
        let mut bench = Bench::new();
        assert!(bench.command(Op::RegisterData(node_spec(11))).is_ok());
        let renamed = NodeSpec { name: "other".into(), ..node_spec(11) };
        assert_eq!(bench.command(Op::RegisterData(renamed)), Err(FsError::NodeConflict));
        let same_name = NodeSpec { node: NodeId(12), ..node_spec(11) };
        assert_eq!(bench.command(Op::RegisterData(same_name)), Err(FsError::NodeConflict));
        let address = NodeAddress("m:1".into());
        let meta = MetaNode { node: NodeId(11), name: "m".into(), address: address.clone(), http: address };
        assert_eq!(bench.command(Op::PutMeta(meta.clone())), Err(FsError::NodeConflict));
        assert!(bench.command(Op::PutMeta(MetaNode { node: NodeId(1), ..meta })).is_ok());
        assert_eq!(
            bench.command(Op::RegisterData(NodeSpec { name: "x".into(), ..node_spec(1) })),
            Err(FsError::NodeConflict)
        );
        let removed = Op::SetNodeState { node: NodeId(11), state: NodeState::Removed };
        assert!(bench.command(removed).is_ok());
        assert_eq!(bench.command(Op::RegisterData(node_spec(11))), Err(FsError::NodeConflict));
    }

    /// The removal raises the epoch, which tells clients that the metadata server is gone. A new server may
    /// then take the same name.
    #[test]
    fn a_metadata_server_leaves_the_map() {
        let mut bench = Bench::new();
        let address = NodeAddress("m:1".into());
        let meta = |node| MetaNode {
            node: NodeId(node),
            name: "m".into(),
            address: address.clone(),
            http: address.clone(),
        };
        assert!(bench.command(Op::PutMeta(meta(1))).is_ok());
        assert_eq!(bench.command(Op::PutMeta(meta(4))), Err(FsError::NodeConflict));
        let before = map(&bench.view).unwrap().epoch;
        assert!(bench.command(Op::RemoveMeta(NodeId(1))).is_ok());
        assert!(bench.command(Op::RemoveMeta(NodeId(1))).is_ok());
        let now = map(&bench.view).unwrap();
        assert!(now.epoch == before.next() && now.meta.is_empty());
        assert!(bench.command(Op::PutMeta(meta(4))).is_ok());
        assert_eq!(check(&bench.view).unwrap(), Vec::<String>::new());
    }

    #[test]
    fn a_group_needs_members_that_exist() {
        let mut bench = Bench::new();
        bench.with_groups();
        let put = |members: &[u64]| {
            let members = members.iter().map(|m| NodeId(*m)).collect();
            Op::PutGroups(vec![Group { group: GroupId(7), members }])
        };
        assert_eq!(bench.command(put(&[])), Err(FsError::Invalid));
        assert_eq!(bench.command(put(&[11, 11])), Err(FsError::Invalid));
        assert_eq!(bench.command(put(&[11, 99])), Err(FsError::NotFound));
        assert!(bench.command(put(&[11, 12])).is_ok());
        assert_eq!(map(&bench.view).unwrap().members(GroupId(7)).count(), 2);
    }
}
