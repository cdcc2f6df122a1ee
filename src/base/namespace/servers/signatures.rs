//! The signatures of data servers: one number for each, which only that server raises.
//!
//! An older copy of the state has a lower signature, however many commands it applies afterwards. That is how
//! a data server recognizes such a copy (decision 0038). Holds: a signature never falls.

use serde::{Deserialize, Serialize};

use crate::namespace::store::keys;
use crate::namespace::store::records::{Record, read, records};
use crate::namespace::txn::Step;
use crate::namespace::{Txn, View, ViewError};
use crate::types::{FsError, NodeId, UpdateReply};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct Signature(pub(in crate::namespace) u64);

records! { Signature = "signature"; }

/// The signature of a data server; 0 if it has never signed.
///
/// # Errors
/// When the view cannot be read.
pub fn signature(view: &dyn View, node: NodeId) -> Result<u64, ViewError> {
    Ok(read::<Signature>(view, &keys::signature(node))?.map_or(0, |signature| signature.0))
}

/// Raises a signature to `to`, unless it is below `from`: then the data server has meant a newer state.
pub(in crate::namespace) fn sign(txn: &mut Txn<'_>, node: NodeId, from: u64, to: u64) -> Step<UpdateReply> {
    txn.records.get(&keys::data_node(node))?.ok_or(FsError::NotFound)?;
    if (from..to).contains(&signature(&txn.records, node)?) {
        txn.records.put(&keys::signature(node), &Signature(to))?;
    }
    Ok(UpdateReply::Done)
}
