//! Samples of shared settings, maintenance, and reserved ids.

use crate::types::machines::*;
use crate::types::{Drain, NodeAddress, NodeId, Timestamp};
use crate::wire::message::{MetaReply, MetaRequest};

const NODE: NodeId = NodeId(300);

pub(crate) fn settings() -> Settings {
    Settings::from_fn(|setting| setting.line(1).len() as u64)
}

pub(crate) fn address() -> NodeAddress {
    NodeAddress("h:1".into())
}

pub(super) fn steps() -> [MachineStep; 3] {
    [
        MachineStep::Configure(settings()),
        MachineStep::Reserve { node: NODE, address: address() },
        MachineStep::Maintain { nodes: vec![NODE], until: Some(Timestamp(5)) },
    ]
}

pub(super) fn requests() -> Vec<MetaRequest> {
    let of_operators = [
        MachineRequest::Reserve { kind: ServerKind::Data, address: address() },
        MachineRequest::Maintain { nodes: vec![NODE], for_ms: Some(7) },
        MachineRequest::Retire(vec![(NODE, Drain::default())]),
    ];
    let configured = MetaRequest::Configured { node: NODE, settings: settings() };
    of_operators.into_iter().map(MetaRequest::Machines).chain([configured]).collect()
}

pub(super) fn replies() -> Vec<MetaReply> {
    vec![MetaReply::Reserved { node: NODE, settings: settings() }]
}
