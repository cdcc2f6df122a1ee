//! The limits of keys and of access keys, one record for each.
//!
//! Holds: a limit ends when its key is revoked, and survives dump and restore.
//! Not here: what a key has used, which only the leader knows (`meta/rights/limits`).

use std::ops::ControlFlow;

use super::store::keys;
use super::store::records::{Record, read, records};
use super::store::view::scan;
use super::txn::Step;
use super::{Txn, View, ViewError};
use crate::types::limits::{KeyLimit, LimitedKey};
use crate::types::objects::AccessKey;
use crate::types::{FsError, UpdateReply};

records! { KeyLimit = "limit of a key"; }

/// The limit of a key.
///
/// # Errors
/// When the view cannot be read.
pub fn of(view: &dyn View, key: &LimitedKey) -> Result<Option<KeyLimit>, ViewError> {
    read(view, &keys::key_limit(key))
}

/// All limits.
///
/// # Errors
/// When the view cannot be read.
pub fn all(view: &dyn View) -> Result<Vec<KeyLimit>, ViewError> {
    let mut all = Vec::new();
    scan(view, &keys::all_key_limits(), |_, value| {
        all.push(KeyLimit::decode(value)?);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(all)
}

/// Replaces or lifts a limit. ENOENT for a revoked key or an unknown access key, and EDQUOT if too many keys
/// have limits.
pub(super) fn set(txn: &Txn<'_>, limit: &KeyLimit) -> Step<UpdateReply> {
    if limit.is_lifted() {
        lift(txn, &limit.key)?;
        return Ok(UpdateReply::Done);
    }
    if !is_valid(&txn.records, &limit.key)? {
        return Err(FsError::NotFound.into());
    }
    if of(&txn.records, &limit.key)?.is_none() && all(&txn.records)?.len() >= KeyLimit::COUNT_MAX {
        return Err(FsError::Quota.into());
    }
    txn.records.put(&keys::key_limit(&limit.key), limit)?;
    Ok(UpdateReply::Done)
}

/// Writes nothing if the key has no limit, so a revocation has the same changes at every format level.
pub(super) fn lift(txn: &Txn<'_>, key: &LimitedKey) -> Result<(), ViewError> {
    if of(&txn.records, key)?.is_some() {
        txn.records.delete(&keys::key_limit(key))?;
    }
    Ok(())
}

/// The namespace knows all access keys, but of the other keys only the revoked ones.
fn is_valid(view: &dyn View, key: &LimitedKey) -> Result<bool, ViewError> {
    let id = match key {
        LimitedKey::Key(serial) => return Ok(view.get(&keys::revoked(serial.0))?.is_none()),
        LimitedKey::AccessKey(id) => id,
    };
    let mut is_found = false;
    scan(view, &keys::all_access_keys(), |_, value| {
        is_found = AccessKey::decode(value)?.id == *id;
        Ok(if is_found { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(is_found)
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use super::*;
    use crate::namespace::Op;
    use crate::namespace::ops::fixture::Bench;
    use crate::types::{KeySerial, Level};

    fn limit(serial: u64) -> KeyLimit {
        KeyLimit { key: LimitedKey::Key(KeySerial(serial)), bytes: NonZeroU64::new(300), requests: None }
    }

    fn bench() -> Bench {
        let mut bench = Bench::new();
        bench.command(Op::RaiseLevel(Level::KEY_LIMITS)).unwrap();
        bench
    }

    #[test]
    fn a_limit_survives_dump_and_restore() {
        let mut bench = bench();
        bench.command(Op::LimitKey(limit(7))).unwrap();
        assert_eq!(all(&bench.restored().view).unwrap(), [limit(7)]);
    }

    #[test]
    fn a_full_table_takes_changes_but_no_further_key() {
        let mut bench = bench();
        let count = KeyLimit::COUNT_MAX as u64;
        for serial in 0..count {
            bench.view.records.insert(keys::key_limit(&limit(serial).key), limit(serial).encode());
        }
        assert_eq!(bench.command(Op::LimitKey(limit(count))), Err(FsError::Quota));
        bench.command(Op::LimitKey(KeyLimit { requests: NonZeroU64::new(1), ..limit(0) })).unwrap();
        bench.command(Op::LimitKey(KeyLimit::lifted(limit(1).key))).unwrap();
        bench.command(Op::LimitKey(limit(count))).unwrap();
    }
}
