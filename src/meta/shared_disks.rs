//! Which data servers keep their blocks on the same disk, so that the cluster's space counts it once.
//!
//! Each metadata server asks the data servers itself; nothing of this enters the log.
//! Holds: the servers that are up get equal parts of a disk. One that names no disks has its own.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;

use crate::namespace::{self, View, ViewError};
use crate::net::{Channel, ChannelOptions, Key};
use crate::runtime::{self, Instant};
use crate::types::{ClusterMap, DataNode, FsTotals, Layout, NodeId, NodeState, Timestamp, codec};
use crate::wire::health::{Finding, HealthCode};
use crate::wire::message::{DataReply, DataRequest, kind};
use crate::wire::status::Disks;
use crate::wire::{Class, Hello, Role};

/// Longest wait for one server.
const PATIENCE: Duration = Duration::from_secs(1);
/// Time until a server is asked again, after an answer and after none.
const AGAIN: Duration = Duration::from_mins(1);
const RETRY: Duration = Duration::from_secs(10);

struct Told {
    /// The size of each disk, by its name.
    disks: BTreeMap<String, u64>,
    /// When the server's state had last changed. A server that comes back may have moved.
    since: Timestamp,
    due: Instant,
}

/// What the data servers that are up have said of their disks.
#[derive(Default)]
pub(crate) struct SharedDisks(Mutex<BTreeMap<NodeId, Told>>);

impl SharedDisks {
    /// Asks the servers that are new or due. `name` is this server's.
    pub(crate) async fn learn(&self, map: &ClusterMap, name: &str, key: Option<&Key>) {
        let is_up = |server: &&DataNode| server.state == NodeState::Up;
        self.0.lock().retain(|node, _| map.data.get(node).filter(is_up).is_some());
        let is_due = |server: &&DataNode| {
            self.0
                .lock()
                .get(&server.node)
                .is_none_or(|told| told.since != server.since || told.due <= runtime::now())
        };
        let due: Vec<&DataNode> = map.data.values().filter(is_up).filter(is_due).collect();
        let answers = join_all(due.iter().map(|server| ask(server, map, name, key))).await;
        let mut all = self.0.lock();
        for (server, answer) in due.into_iter().zip(answers) {
            let due = runtime::now() + if answer.is_some() { AGAIN } else { RETRY };
            let before = all.remove(&server.node).map(|told| told.disks);
            let disks = answer.map(|answer| answer.disks).or(before).unwrap_or_default();
            all.insert(server.node, Told { disks, since: server.since, due });
        }
    }

    /// The servers of each disk that several use.
    pub(crate) fn sharers(&self) -> BTreeMap<String, Vec<NodeId>> {
        let mut users: BTreeMap<String, Vec<NodeId>> = BTreeMap::new();
        for (node, told) in self.0.lock().iter() {
            told.disks.keys().for_each(|disk| users.entry(disk.clone()).or_default().push(*node));
        }
        users.retain(|_, nodes| nodes.len() > 1);
        users
    }

    /// Corrects `totals`, in which each server has counted its whole disks.
    pub(crate) fn count_once(
        &self,
        view: &dyn View,
        layout: Layout,
        totals: &mut FsTotals,
    ) -> Result<(), ViewError> {
        if self.sharers().is_empty() {
            return Ok(());
        }
        let mut nodes = namespace::tiers::standard_nodes(view)?;
        self.divide(&mut nodes);
        (totals.total, totals.free) =
            namespace::room_for_files(nodes, layout, namespace::sites::sites(view)?.as_ref());
        Ok(())
    }

    /// Leaves each server its part of its space.
    fn divide(&self, nodes: &mut [DataNode]) {
        let sharers = self.sharers();
        let all = self.0.lock();
        for node in nodes {
            let mut own = 0;
            let mut whole = 0;
            for (disk, size) in all.get(&node.node).into_iter().flat_map(|told| &told.disks) {
                own += u128::from(*size) / sharers.get(disk).map_or(1, Vec::len) as u128;
                whole += u128::from(*size);
            }
            for bytes in [&mut node.capacity.total, &mut node.capacity.free] {
                let part = u128::from(*bytes).saturating_mul(own).checked_div(whole);
                *bytes = part.and_then(|part| u64::try_from(part).ok()).unwrap_or(*bytes);
            }
        }
    }

    /// A note for each set of servers that share a disk.
    pub(crate) fn notes(&self, map: &ClusterMap) -> Vec<Finding> {
        let note = |nodes: Vec<NodeId>| {
            let names: Vec<&str> =
                nodes.iter().filter_map(|node| Some(map.data.get(node)?.name.as_str())).collect();
            let what = format!("{} share one disk, whose space counts once", names.join(", "));
            Finding::new(HealthCode::SharedDisk, what, "give each its own, or they fail together").on(nodes)
        };
        let mut notes: Vec<Finding> = self.sharers().into_values().map(note).collect();
        notes.sort();
        notes.dedup();
        notes
    }
}

/// `None` if the server does not answer, which the health of the cluster tells.
async fn ask(server: &DataNode, map: &ClusterMap, name: &str, key: Option<&Key>) -> Option<Disks> {
    let hello = Hello { cluster: Some(map.cluster), ..Hello::new(Role::Tool, name) };
    let options = ChannelOptions { node: Some(server.node), ..ChannelOptions::with_key(key) };
    let channel = Channel::new(server.address.clone(), hello, Class::Bulk, options);
    let request = codec::encode(&DataRequest::Status).ok()?;
    let reply = channel.call_patiently(kind::DATA, request, Bytes::new(), None, PATIENCE).await.ok()?;
    let DataReply::Status(json) = codec::decode(&reply.meta).ok()? else { return None };
    serde_json::from_str(&json).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Capacity;

    #[tokio::test]
    async fn a_disk_is_divided_among_its_servers() {
        let shared = SharedDisks::default();
        let mut nodes = Vec::new();
        let layouts: [&[&str]; 4] = [&["a"], &["a", "b"], &["c"], &[]];
        for (node, disks) in (1..).map(NodeId).zip(layouts) {
            let disks = disks.iter().map(|disk| ((*disk).to_owned(), 100)).collect();
            shared.0.lock().insert(node, Told { disks, since: Timestamp(0), due: runtime::now() });
            nodes.push(DataNode {
                node,
                name: String::new(),
                address: Default::default(),
                http: Default::default(),
                domain: Default::default(),
                capacity: Capacity { total: 200, free: 100, block_count: 0 },
                state: NodeState::Up,
                since: Timestamp(0),
            });
        }
        shared.divide(&mut nodes);
        let left: Vec<_> = nodes.iter().map(|node| (node.capacity.total, node.capacity.free)).collect();
        assert_eq!(left, [(100, 50), (150, 75), (200, 100), (200, 100)]);
    }
}
