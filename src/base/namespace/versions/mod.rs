//! Versions and locks of S3 objects (decision 0092). `store/version_records` has the records.
//!
//! The current version of a key is its file. Any other version, and a delete marker, is an inode without a
//! name that is no orphan.
//! Holds: an update that fails or is refused changes nothing.
//! Not here: queries (`query/version_queries`), quotas (`space`), and ordinary buckets (`objects`).

mod amendments;
mod changes;
mod dates;
mod history;
mod import;
#[cfg(test)]
mod lock_tests;
mod locks;
mod paths;
pub(super) mod seal;
#[cfg(test)]
mod seal_tests;
mod sealing;
#[cfg(test)]
mod tests;

use super::Txn;
use super::command::Caller;
use super::txn::Step;
use crate::namespace::halt::{Ruled, ruling};
use crate::types::UpdateReply;
use crate::types::object_versions::{Outcome, VersionsUpdate};

/// After an error or a refusal, all that the update has written is taken back.
pub(super) fn update(txn: &mut Txn<'_>, caller: &Caller<'_>, update: &VersionsUpdate) -> Step<UpdateReply> {
    let superblock = txn.founded()?.clone();
    let (result, before) = txn.noting_writes(|txn| run(txn, caller, update));
    if result.is_err() {
        txn.records.namings.get_mut().clear();
        txn.take_back(before, superblock)?;
    }
    Ok(UpdateReply::Versions(Box::new(ruling(result)?)))
}

fn run(txn: &mut Txn<'_>, caller: &Caller<'_>, update: &VersionsUpdate) -> Ruled<Outcome> {
    locks::start_clock(txn)?;
    match update {
        VersionsUpdate::Put(put) => return changes::put(txn, caller, put),
        VersionsUpdate::Delete(delete) => return changes::delete(txn, caller, delete),
        VersionsUpdate::WriteOff(lost) => return changes::write_off(txn, caller, lost),
        VersionsUpdate::Import(asked) => return import::import(txn, caller, asked),
        VersionsUpdate::Seal(update) => return sealing::update(txn, caller, update).map(Outcome::Seal),
        VersionsUpdate::Amend(amendment) => amendments::amend(txn, caller, amendment)?,
        VersionsUpdate::Lock { key, version, change, now } => {
            let (bucket, id, versioned) = changes::version_to_lock(txn, caller, key, *version)?;
            locks::change(txn, caller, &bucket, (id, versioned), change, *now)?;
        }
        VersionsUpdate::ConfigureLock(bucket, default) => locks::configure(txn, caller, *bucket, *default)?,
        VersionsUpdate::StrengthenLock(bucket, default) => locks::strengthen(txn, caller, *bucket, *default)?,
        VersionsUpdate::LimitCompliance(days) => locks::limit_compliance(txn, *days)?,
        VersionsUpdate::AllowBypass(id) => locks::allow_bypass(txn, id)?,
    }
    Ok(Outcome::Done)
}
