//! The records of shared settings, of maintenance, and of reserved ids.
//!
//! ```text
//! 46 00           the settings
//! 46 01 node:8    maintenance of a server, which may have ended
//! 46 02 node:8    id that was handed out
//! ```
//!
//! Holds: an id is handed out once. A restore drops these records: the new cluster has its own.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::namespace::store::keys::{self, MACHINES, Range};
use crate::namespace::store::records::{Record, read, records};
use crate::namespace::store::view::{corrupt, page};
use crate::namespace::txn::Step;
use crate::namespace::{Txn, View, ViewError};
use crate::types::machines::{MachineStep, Settings};
use crate::types::{FsError, NodeAddress, NodeId, Timestamp, UpdateReply};

pub(in crate::namespace) const SETTINGS: &[u8] = &[MACHINES, 0];
pub(in crate::namespace) const MAINTENANCE: u8 = 1;
pub(in crate::namespace) const RESERVATION: u8 = 2;

/// When the maintenance of a server ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Maintenance(pub(in crate::namespace) Timestamp);

/// The address for which an id was handed out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct IdReservation(pub(in crate::namespace) NodeAddress);

records! {
    Settings = "shared settings";
    Maintenance = "maintenance";
    IdReservation = "reserved id";
}

pub(in crate::namespace) fn key(kind: u8, node: NodeId) -> Vec<u8> {
    [&[MACHINES][..], &keys::one(kind, node.0)].concat()
}

pub(in crate::namespace) fn step(txn: &mut Txn<'_>, step: &MachineStep) -> Step<UpdateReply> {
    match step {
        MachineStep::Configure(settings) => txn.records.put(SETTINGS, settings)?,
        MachineStep::Reserve { node, address } => {
            if txn.records.get(&key(RESERVATION, *node))?.is_some() {
                return Err(FsError::Exists.into());
            }
            txn.records.put(&key(RESERVATION, *node), &IdReservation(address.clone()))?;
        }
        MachineStep::Maintain { nodes, until } => {
            for key in nodes.iter().map(|node| key(MAINTENANCE, *node)) {
                match until {
                    Some(until) => txn.records.put(&key, &Maintenance(*until))?,
                    None => txn.records.delete(&key)?,
                }
            }
        }
    }
    Ok(UpdateReply::Done)
}

/// The settings of the cluster. Without them, each metadata server follows its own configuration.
///
/// # Errors
/// When the view cannot be read.
pub fn settings(view: &dyn View) -> Result<Option<Settings>, ViewError> {
    read(view, SETTINGS)
}

/// The servers that are in maintenance at `now`, each with the end of it.
///
/// # Errors
/// When the view cannot be read.
pub fn maintenance(view: &dyn View, now: Timestamp) -> Result<BTreeMap<NodeId, Timestamp>, ViewError> {
    let ends = all(view, MAINTENANCE)?.into_iter().map(|(node, Maintenance(until))| (node, until));
    Ok(ends.filter(|(_, until)| now < *until).collect())
}

/// The ids that were handed out, each with the address of its server.
///
/// # Errors
/// When the view cannot be read.
pub fn reservations(view: &dyn View) -> Result<BTreeMap<NodeId, NodeAddress>, ViewError> {
    Ok(all(view, RESERVATION)?.into_iter().map(|(node, IdReservation(address))| (node, address)).collect())
}

fn all<T: Record>(view: &dyn View, kind: u8) -> Result<Vec<(NodeId, T)>, ViewError> {
    let node = |key: &[u8]| {
        key.get(1..)
            .and_then(keys::first)
            .ok_or_else(|| corrupt(format!("key {key:02x?} has a wrong length")))
    };
    let found = page(view, &Range::prefix(&[MACHINES, kind]), usize::MAX)?;
    found.iter().map(|(key, value)| Ok((NodeId(node(key)?), T::decode(value)?))).collect()
}
