//! The leader's answers about machines: ids for new servers, maintenance, retirement, and shared settings.
//!
//! Holds: an id that is handed out has never belonged to a server, and is handed out to no other address.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{Service, encode};
use crate::namespace::{Op, machines};
use crate::runtime;
use crate::shared_settings::COMPARE_GAP;
use crate::types::machines::{MachineRequest, MachineStep, ServerKind, Setting, Settings};
use crate::types::{FsError, NodeAddress, NodeId, NodeState, Update};
use crate::wire::RpcError;
use crate::wire::message::{MetaReply, MetaRequest};
use crate::wire::recovery::Ordered;

/// The longest name in the DNS, a colon and a port.
const ADDRESS_LEN_MAX: usize = 260;

impl Service {
    pub(super) async fn machines(&self, request: MachineRequest) -> Result<MetaReply, RpcError> {
        match request {
            MachineRequest::Reserve { kind, address } => self.reserve(kind, address).await,
            MachineRequest::Maintain { nodes, for_ms } => {
                self.maintain(nodes.into_iter().collect(), for_ms).await.map(MetaReply::Ordered)
            }
            MachineRequest::Retire(drains) => self.recovery()?.retire(&drains).await.map(MetaReply::Ordered),
        }
    }

    async fn reserve(&self, kind: ServerKind, address: NodeAddress) -> Result<MetaReply, RpcError> {
        if address.0.len() > ADDRESS_LEN_MAX || address.0.parse::<NodeAddress>().is_err() {
            return Ok(MetaReply::Refused(FsError::Invalid));
        }
        loop {
            let map = self.map()?;
            let members = self.consensus.members();
            let reserved = self.read(|view, _| machines::reservations(view))?;
            let used =
                map.data.keys().chain(members.addresses.keys()).chain(&members.removed).copied().collect();
            let data = map.data.values().filter(|server| server.state != NodeState::Removed);
            let names = data.map(|server| &*server.name).chain(map.meta.values().map(|server| &*server.name));
            let Some(node) = id_for(kind, &address, &reserved, &used, &names.collect()) else {
                return Ok(MetaReply::Refused(FsError::NoSpace));
            };
            if reserved.contains_key(&node) {
                return Ok(MetaReply::Reserved { node, settings: self.settings()? });
            }
            let step = MachineStep::Reserve { node, address: address.clone() };
            match self.proposer.submit(Op::Machines(step)).await? {
                // After EEXIST another machine has got this id, and the next round finds a higher one.
                Ok(_) | Err(FsError::Exists) => {}
                Err(error) => return Ok(MetaReply::Refused(error)),
            }
        }
    }

    async fn maintain(&self, nodes: BTreeSet<NodeId>, for_ms: Option<u64>) -> Result<Ordered, RpcError> {
        let map = self.map()?;
        let members = self.consensus.members();
        let now = runtime::wall_clock();
        if let Some(node) =
            nodes.iter().find(|n| !map.data.contains_key(n) && !members.addresses.contains_key(n))
        {
            return Ok(Ordered::Refused(format!(
                "node {node} is not a member: see `pohmelfs cluster members`"
            )));
        }
        if for_ms > Some(MachineRequest::MAINTENANCE_MS_MAX) {
            return Ok(Ordered::Refused("a maintenance lasts 30 days at most: give a shorter time".into()));
        }
        let running = self.read(|view, _| machines::maintenance(view, now))?;
        if for_ms.is_none() && !nodes.iter().any(|node| running.contains_key(node)) {
            return Ok(Ordered::Already);
        }
        let until = for_ms.map(|ms| now.plus_millis(ms));
        let step = MachineStep::Maintain { nodes: nodes.iter().copied().collect(), until };
        self.proposer.commit(Op::Machines(step)).await?;
        logs::info!(?nodes, ?for_ms, "an operator has set the maintenance of servers");
        Ok(Ordered::Done)
    }

    /// The settings that hold now.
    pub(crate) fn settings(&self) -> Result<Settings, RpcError> {
        let stored = self.state.read(machines::settings);
        Ok(stored
            .map_err(|e| RpcError::StoreFailed { reason: e.to_string() })?
            .unwrap_or(self.bounds.settings))
    }

    /// The longest life of the session that `update` opens. Other updates are spared the read.
    pub(super) fn ttl_ms_max(&self, update: &Update) -> Result<u32, RpcError> {
        let Update::OpenSession(_) = update else { return Ok(u32::MAX) };
        Ok(u32::try_from(self.settings()?[Setting::SessionTtlMs]).unwrap_or(u32::MAX))
    }

    /// Keeps telling the leader while the file of this server differs from the settings of the cluster.
    pub(crate) async fn offer_settings(self: Arc<Self>) {
        loop {
            runtime::sleep(COMPARE_GAP).await;
            if let Err(error) = Box::pin(self.offer_settings_once()).await {
                logs::debug!(%error, "cannot tell the leader of this server's settings");
            }
        }
    }

    async fn offer_settings_once(self: &Arc<Self>) -> Result<(), RpcError> {
        if self.settings()? == self.bounds.settings {
            return Ok(());
        }
        let request = MetaRequest::Configured { node: self.node, settings: self.bounds.settings };
        let deadline = runtime::now() + self.bounds.request_max;
        self.through_leader(encode(&request)?.into(), request, deadline).await.map(drop)
    }

    pub(super) async fn configured(&self, node: NodeId, file: Settings) -> Result<MetaReply, RpcError> {
        let current = self.settings()?;
        let members = self.consensus.members();
        let next = self.votes.lock().cast((node, file), current, &members.voters, runtime::now());
        if next != current {
            self.proposer.commit(Op::Machines(MachineStep::Configure(next))).await?;
            for setting in Setting::ALL.into_iter().filter(|setting| next[*setting] != current[*setting]) {
                logs::info!(setting = %setting.line(next[setting]), "most voters have a new setting");
            }
        }
        Ok(MetaReply::Done)
    }
}

/// The id for a new server at `address`: the one that waits for it, or else a new one. A gap is filled last,
/// because it may belong to a server that has not started yet.
fn id_for(
    kind: ServerKind,
    address: &NodeAddress,
    reserved: &BTreeMap<NodeId, NodeAddress>,
    used: &BTreeSet<NodeId>,
    names: &BTreeSet<&str>,
) -> Option<NodeId> {
    let ids = || kind.ids().map(NodeId);
    let is_free = |node: &NodeId| !used.contains(node) && !names.contains(&*kind.name(*node));
    let waiting = ids().filter(|node| reserved.get(node) == Some(address));
    let highest = ids().rfind(|node| used.contains(node) || reserved.contains_key(node));
    let new = ids().filter(|node| Some(*node) > highest).chain(ids());
    waiting.chain(new.filter(|node| !reserved.contains_key(node))).find(is_free)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_waits_for_its_address_and_is_never_used_twice() {
        let at = |address: &str| NodeAddress(address.into());
        let reserved = [(NodeId(103), at("removed:1")), (NodeId(104), at("waits:1"))].into();
        let used = [1, 101, 103, 10_101].map(NodeId).into();
        let names = ["data-5"].into();
        let id = |kind, address| id_for(kind, &at(address), &reserved, &used, &names).unwrap().0;
        assert_eq!(
            ["waits:1", "removed:1", "new:1"].map(|address| id(ServerKind::Data, address)),
            [104, 106, 106]
        );
        assert_eq!(id(ServerKind::Meta, "new:1"), 2);
    }
}
