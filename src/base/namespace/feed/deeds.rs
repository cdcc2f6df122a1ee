//! The events that only an audit gets: orders, tags, settings of buckets, versions and their locks.
//!
//! Holds: an update gives a deed only if it has succeeded.

use std::sync::Arc;

use bytes::Bytes;

use super::{ancestors, effects, marks};
use crate::namespace::store::version_records;
use crate::namespace::txn::events::{Ancestry, Event};
use crate::namespace::{Txn, ViewError};
use crate::types::audit::{Actor, AuditOrigin, AuditStep, Deed, DeedKind, Effect, OrderOutcome};
use crate::types::calendar::rfc3339;
use crate::types::feed::ChangeKind;
use crate::types::object_versions::{Amendment, LockChange, Outcome, Period, Retention, VersionsUpdate};
use crate::types::objects::{Note, ObjectUpdate};
use crate::types::seals::{SealProgress, SealUpdate};
use crate::types::snapshots::SnapshotUpdate;
use crate::types::{
    FileKind, InodeId, Need, ROOT_INODE, SessionId, Timestamp, Update, UpdateReply, order_text,
};

pub(crate) fn step(txn: &mut Txn<'_>, at: Timestamp, step: &AuditStep) -> Result<UpdateReply, ViewError> {
    match step {
        AuditStep::Origin(origin) => txn.events.next_origin = Some(origin.clone()),
        _ if marks::audit(&txn.records, at)?.is_none() => {}
        AuditStep::Order(origin, text) => {
            tell_order(txn, origin, Deed::new(DeedKind::Order, text.clone()), OrderOutcome::Received);
        }
        AuditStep::OrderEnded(origin, text, outcome) => {
            tell_order(txn, origin, Deed::new(DeedKind::OrderEnded, text.clone()), outcome.clone());
        }
    }
    Ok(UpdateReply::Done)
}

fn tell_order(txn: &mut Txn<'_>, origin: &Arc<AuditOrigin>, deed: Deed, outcome: OrderOutcome) {
    txn.events.stamp = Some((txn.present.now(), Actor { uid: None, origin: Some(origin.clone()) }));
    tell(txn, None, deed, &[Effect::Outcome(outcome)]);
}

/// True for the steps that each round of a mirror repeats.
const fn is_routine(update: &SnapshotUpdate) -> bool {
    matches!(update, SnapshotUpdate::Mirror(_, step) if step.word().is_none())
}

/// Tells the deeds of an update that has given `reply`.
pub(super) fn follow(txn: &mut Txn<'_>, update: &Update, reply: &UpdateReply) -> Result<(), ViewError> {
    let description = update.describe();
    let outcome = match reply {
        UpdateReply::Versions(ruling) => match &**ruling {
            Ok(Outcome::Seal(progress)) if *progress != SealProgress::Done => return Ok(()),
            Ok(outcome) => outcome,
            Err(_) => return Ok(()),
        },
        UpdateReply::Mirror(ruling) if ruling.is_err() => return Ok(()),
        _ => &Outcome::Done,
    };
    let done = [Effect::Outcome(OrderOutcome::Done)];
    match update {
        // An audit renews its mark all the time.
        Update::Feed(_) => Ok(()),
        Update::Snapshot(update) if is_routine(update) => Ok(()),
        Update::Versions(update) if is_trial(update) => Ok(()),
        _ if matches!(description.need, Need::Admin) || matches!(update, Update::Snapshot(_)) => {
            let dir = update.subject().or(description.reach.read.map(|(dir, _)| dir));
            let way = dir.map(|dir| ancestors::to(txn, dir)).transpose()?.flatten();
            tell(txn, way, Deed::new(DeedKind::Order, order_text::of_update(update)), &done);
            Ok(())
        }
        Update::Versions(change) if matches!(**change, VersionsUpdate::WriteOff(_)) => {
            tell(txn, None, Deed::new(DeedKind::Order, order_text::of_update(update)), &done);
            of_versions(txn, change, outcome)
        }
        Update::Versions(update) => of_versions(txn, update, outcome),
        Update::Object(update) => match &**update {
            ObjectUpdate::Note(inode, note, bytes) => of_note(txn, *inode, *note, bytes),
            _ => Ok(()),
        },
        _ => Ok(()),
    }
}

const fn is_trial(update: &VersionsUpdate) -> bool {
    matches!(update, VersionsUpdate::Seal(SealUpdate::End { is_trial: true, .. }))
}

fn of_versions(txn: &mut Txn<'_>, update: &VersionsUpdate, outcome: &Outcome) -> Result<(), ViewError> {
    let bypassing = |id: &Option<String>| if id.is_some() { ", asking to bypass governance" } else { "" };
    let added;
    let (kind, key, version, text) = match (update, outcome) {
        (_, Outcome::Put(attr, version)) => {
            // The stored lock includes the bucket's default.
            let Some(stored) = version_records::versioned(&txn.records, attr.inode)? else { return Ok(()) };
            added = stored.key;
            let lock = stored.lock.shown;
            let hold = (lock.hold == Some(true)).then(|| "legal hold".to_owned());
            let locks = Vec::from_iter(lock.retention.map(in_words).into_iter().chain(hold));
            (DeedKind::VersionAdded, &added, Some(*version), locks.join(", "))
        }
        (VersionsUpdate::Delete(delete), Outcome::Deleted { version, .. }) if delete.version.is_none() => {
            (DeedKind::MarkerAdded, &delete.key, Some(*version), String::new())
        }
        (VersionsUpdate::Delete(delete), Outcome::Deleted { version, is_marker }) => {
            let what = if *is_marker { "a marker" } else { "an object" };
            (
                DeedKind::VersionDeleted,
                &delete.key,
                Some(*version),
                [what, bypassing(&delete.bypass)].concat(),
            )
        }
        (VersionsUpdate::WriteOff(lost), _) => {
            (DeedKind::VersionDeleted, &lost.key, lost.version, "an object, written off".to_owned())
        }
        (VersionsUpdate::Lock { key, version, change: LockChange::Hold(is_on), .. }, _) => {
            (DeedKind::HoldSet, key, *version, if *is_on { "on" } else { "off" }.to_owned())
        }
        (
            VersionsUpdate::Lock {
                key, version, change: LockChange::Retention { retention, bypass }, ..
            },
            _,
        ) => (
            DeedKind::RetentionSet,
            key,
            *version,
            retention.map_or("none".to_owned(), in_words) + bypassing(bypass),
        ),
        (VersionsUpdate::Amend(Amendment::Note(inode, note, bytes)), _) => {
            return of_note(txn, *inode, *note, bytes);
        }
        (VersionsUpdate::Seal(SealUpdate::Step { dir, is_suspended, .. }), _) => {
            let text = if *is_suspended { "versioning suspended" } else { "versioning enabled" };
            return tell_of(txn, *dir, Deed::new(DeedKind::BucketSet, text.to_owned()), &[]);
        }
        (VersionsUpdate::ConfigureLock(dir, default) | VersionsUpdate::StrengthenLock(dir, default), _) => {
            let default = default.map_or("none".to_owned(), |rule| match rule.period {
                Period::Days(days) => format!("{:?} for {days}d", rule.mode),
                Period::Years(years) => format!("{:?} for {years}y", rule.mode),
            });
            return tell_of(
                txn,
                *dir,
                Deed::new(DeedKind::BucketSet, format!("object lock, default: {default}")),
                &[],
            );
        }
        _ => return Ok(()),
    };
    let path = Some(key.key.clone());
    let version = version.map(|version| version.to_string());
    tell_of(txn, key.bucket, Deed { kind, path, version, detail: text }, &[])
}

fn in_words(retention: Retention) -> String {
    format!("{:?} until {}", retention.mode, rfc3339(retention.until))
}

fn of_note(txn: &mut Txn<'_>, id: InodeId, note: Note, bytes: &[u8]) -> Result<(), ViewError> {
    let effect = txn.any_inode(id)?.and_then(|inode| effects::of_note(inode, note, bytes));
    let deed = match effect {
        Some(Effect::Public(_)) => Deed::new(DeedKind::AclSet, String::new()),
        Some(Effect::Note(Note::Cors, _)) => Deed::new(DeedKind::BucketSet, "CORS rules".into()),
        Some(_) => Deed::new(DeedKind::TagsSet, String::new()),
        None => return Ok(()),
    };
    tell_of(txn, id, deed, effect.as_slice())
}

/// Tells a deed in a directory, or under each name of a file, as far as these are watched.
pub(super) fn tell_of(
    txn: &mut Txn<'_>,
    inode: InodeId,
    deed: Deed,
    effects: &[Effect],
) -> Result<(), ViewError> {
    if let Some(way) = ancestors::to(txn, inode)? {
        tell(txn, Some(way), deed, effects);
        return Ok(());
    }
    let named = ancestors::events_of(txn, SessionId(0), inode, ChangeKind::Changed)?;
    for (way, name) in named.into_iter().filter_map(|event| event.at) {
        let path = Some(Bytes::copy_from_slice(name.as_bytes()));
        tell(txn, Some(way), Deed { path, ..deed.clone() }, effects);
    }
    Ok(())
}

/// The event has no site, so ordinary readers pass over it.
fn tell(txn: &mut Txn<'_>, way: Option<Ancestry>, deed: Deed, effects: &[Effect]) {
    let event = txn.events.event(ChangeKind::Changed, SessionId(0), (ROOT_INODE, FileKind::Dir));
    txn.events.made.push(Event { deed: Some(Box::new((way, deed))), effects: effects.into(), ..event });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::object_versions::LockMode;

    #[test]
    fn a_retention_has_a_date_of_the_calendar() {
        for (secs, date) in [
            (-1, "1969-12-31T23:59:59"),
            (951_782_400, "2000-02-29T00:00:00"),
            (1_861_919_999, "2028-12-31T23:59:59"),
            (4_107_542_400, "2100-03-01T00:00:00"),
        ] {
            let retention =
                Retention { mode: LockMode::Compliance, until: Timestamp::from_parts(secs, 7_000) };
            assert_eq!(in_words(retention), format!("Compliance until {date}.000007Z"));
        }
    }
}
