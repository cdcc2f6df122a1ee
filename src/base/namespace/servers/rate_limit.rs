//! Whether an operator has limited the rate of background work, or the rate follows each server's disks.
//!
//! Holds: the limit itself is in the orders, where data servers get it.

use serde::{Deserialize, Serialize};

use crate::namespace::ops::nodes;
use crate::namespace::store::keys;
use crate::namespace::store::records::{Record, read, records};
use crate::namespace::txn::Step;
use crate::namespace::{Txn, View, ViewError};
use crate::types::{FsError, Orders, UpdateReply};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) struct RateIsAuto(pub(in crate::namespace) bool);

records! { RateIsAuto = "kind of the rate limit"; }

/// True if the rate follows the disks. Without a record, it does unless the limit was changed.
///
/// # Errors
/// When the view cannot be read.
pub fn is_rate_auto(view: &dyn View) -> Result<bool, ViewError> {
    Ok(nodes::orders(view)?.rate_max == Orders::default().rate_max
        && read(view, keys::RATE_IS_AUTO)? != Some(RateIsAuto(false)))
}

pub(in crate::namespace) fn set(txn: &mut Txn<'_>, limit: Option<u64>) -> Step<UpdateReply> {
    let rate_max = limit.unwrap_or(Orders::default().rate_max);
    if rate_max < Orders::RATE_MIN {
        return Err(FsError::Invalid.into());
    }
    txn.records.put(keys::ORDERS, &Orders { rate_max, ..nodes::orders(&txn.records)? })?;
    txn.records.put(keys::RATE_IS_AUTO, &RateIsAuto(limit.is_none()))?;
    Ok(UpdateReply::Done)
}
