//! The access keys of S3.
//!
//! Holds: `query` never reads these records, because a client that may only read gets the records behind
//! any query. They are no files, so that no copy of a tree shows a secret or brings back a revoked key.

use std::ops::ControlFlow;

use crate::namespace::inodes::lookup;
use crate::namespace::store::records::{Record, records};
use crate::namespace::store::view::{corrupt, scan};
use crate::namespace::store::{keys, object_locks};
use crate::namespace::txn::Step;
use crate::namespace::{Txn, View, ViewError, dentry, key_limits, ops};
use crate::types::limits::LimitedKey;
use crate::types::objects::{AccessKey, AccessKeyUpdate};
use crate::types::{
    FsError, InodeId, Level, Name, QueryReply, ROOT_INODE, RightsStep, Timestamp, UpdateReply, codec,
};

records! { AccessKey = "access key"; }

pub(in crate::namespace) fn all(view: &dyn View) -> Result<Vec<AccessKey>, ViewError> {
    let mut all = Vec::new();
    scan(view, &keys::all_access_keys(), |_, value| {
        all.push(AccessKey::decode(value)?);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(all)
}

/// True if the directory `dir`, which is called `name`, is the path or the bucket of an access key.
pub(super) fn lead_to(view: &dyn View, name: &Name, dir: InodeId) -> Step<bool> {
    for key in all(view)? {
        let mut at = ROOT_INODE;
        let path = Vec::from_iter(key.path.iter().chain(&key.bucket));
        if !path.contains(&name) {
            continue;
        }
        for step in path {
            let Some((_, entry)) = dentry::find(view, lookup::hash_rule(view)?, at, step)? else { break };
            at = entry.inode;
            if at == dir {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// The answer to `Query::AccessKeys`.
///
/// # Errors
/// When the view cannot be read.
pub fn access_keys(view: &dyn View) -> Result<QueryReply, ViewError> {
    QueryReply::of_objects(&all(view)?).map_err(|e| corrupt(e.to_string()))
}

pub(crate) fn update(txn: &mut Txn<'_>, at: Timestamp, update: &AccessKeyUpdate) -> Step<UpdateReply> {
    let all = all(&txn.records)?;
    let called = |word: &str| all.iter().find(|key| key.name == word || key.id == word);
    match update {
        AccessKeyUpdate::Add(key) | AccessKeyUpdate::AddKeepingLocks(key) => {
            let is_short = codec::encode(key).is_ok_and(|bytes| bytes.len() <= AccessKey::LEN_MAX);
            if !is_short || key.name.len() > AccessKey::NAME_LEN_MAX {
                return Err(FsError::Invalid.into());
            }
            if called(&key.name).or(called(&key.id)).is_some() {
                return Err(FsError::Exists.into());
            }
            if all.len() >= AccessKey::COUNT_MAX {
                return Err(FsError::TooBig.into());
            }
            let mut stored = AccessKey::clone(key);
            if matches!(update, AccessKeyUpdate::AddKeepingLocks(_)) && !key.read_only {
                stored.read_only = true;
                txn.records.put(&object_locks::keeper_key(&key.id), &object_locks::Keeper)?;
            }
            txn.records.put(&keys::access_key(&key.name), &stored)?;
        }
        AccessKeyUpdate::Revoke(word) => {
            let key = called(word).ok_or(FsError::NotFound)?;
            remove(txn, key)?;
            // Half of the list is kept for the other keys, which stay valid without an entry.
            if ops::level::is_reached(txn, Level::REVOKED_ACCESS_KEYS)?
                && ops::rights::revoked_keys(&txn.records)?.len() < RightsStep::REVOKED_MAX / 2
            {
                ops::rights::list(txn, at, key.serial())?;
            }
        }
    }
    Ok(UpdateReply::Done)
}

/// Removes the access key whose serial a step has revoked, as after the restore of an older dump.
pub(in crate::namespace) fn follow_revocation(txn: &mut Txn<'_>, step: &RightsStep) -> Step<()> {
    let RightsStep::Revoke(serial) = step else { return Ok(()) };
    if !ops::level::is_reached(txn, Level::REVOKED_ACCESS_KEYS)? {
        return Ok(());
    }
    all(&txn.records)?.iter().filter(|key| key.serial() == *serial).try_for_each(|key| remove(txn, key))
}

fn remove(txn: &mut Txn<'_>, key: &AccessKey) -> Step<()> {
    txn.records.delete(&keys::access_key(&key.name))?;
    txn.records.delete(&object_locks::bypass_key(&key.id))?;
    txn.records.delete(&object_locks::keeper_key(&key.id))?;
    key_limits::lift(txn, &LimitedKey::AccessKey(key.id.clone()))?;
    Ok(())
}
