//! The text of an order in the audit log: a name, and arguments as `key=value`.
//!
//! Holds: names and keys are an interface (`docs/reference/audit.md`), and no text has a secret.
//! Not here: the orders that are no updates (`wire/request_properties`).

use std::fmt::Display;

use super::Update;
use super::audit::DETAIL_LEN_MAX;
use super::object_versions::VersionsUpdate;
use super::objects::{AccessKey, AccessKeyUpdate};
use super::seals::SealUpdate;
use super::sessions::SessionUpdate;
use super::snapshots::{NewSnapshot, SnapshotUpdate};
use super::space::{Account, SpaceUpdate};

/// An order without a name of its own still gets a line.
const OTHER: &str = "other";

/// The values of a list or an `Option` with commas between them, or `none`.
pub(crate) fn list<T: Display>(values: impl IntoIterator<Item = T>) -> String {
    let words = Vec::from_iter(values.into_iter().map(|value| value.to_string()));
    if words.is_empty() { "none".into() } else { words.join(",") }
}

/// A caller's text in quotes, so that it cannot forge an argument.
pub(crate) fn quoted(text: impl Display) -> String {
    format!("\"{}\"", text.to_string().replace('\\', "\\\\").replace('"', "\\\""))
}

pub(crate) fn bounded(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(DETAIL_LEN_MAX));
    text
}

/// Describes an update that needs an admin's or a server's key, or concerns a snapshot.
pub(crate) fn of_update(update: &Update) -> String {
    bounded(match update {
        Update::SetLabel(set) => format!("label_set label={}", quoted(&set.label)),
        Update::AccessKey(AccessKeyUpdate::Add(key)) => of_new_key(key, ""),
        Update::AccessKey(AccessKeyUpdate::AddKeepingLocks(key)) => of_new_key(key, " keep_locks=true"),
        Update::AccessKey(AccessKeyUpdate::Revoke(key)) => format!("access_key_revoke key={}", quoted(key)),
        Update::Session(update) => match &**update {
            SessionUpdate::Evict { session, barred_ms } => {
                format!("evict session={session} barred_ms={barred_ms}")
            }
            _ => OTHER.into(),
        },
        Update::Space(SpaceUpdate::SetLimit { account, limit, force }) => {
            let account = match account {
                Account::Dir(dir) => format!("inode={dir}"),
                Account::User(uid) => format!("uid={uid}"),
                Account::Group(gid) => format!("gid={gid}"),
            };
            let bytes = list(limit.bytes);
            let inodes = list(limit.inodes);
            format!("quota_set {account} bytes={bytes} inodes={inodes} force={force}")
        }
        Update::Space(SpaceUpdate::SetTrash { dir, keep_ms }) => {
            format!("trash_set inode={dir} keep_ms={}", list(*keep_ms))
        }
        Update::Space(SpaceUpdate::Empty(items)) => format!("trash_empty count={}", items.len()),
        Update::Snapshot(update) => of_snapshot(update),
        Update::Versions(update) => match &**update {
            VersionsUpdate::Seal(SealUpdate::Allow(dir, true)) => format!("versioning_allow inode={dir}"),
            VersionsUpdate::Seal(SealUpdate::Allow(dir, false)) => format!("versioning_forbid inode={dir}"),
            VersionsUpdate::Seal(SealUpdate::End { dir, .. }) => format!("versioning_end inode={dir}"),
            VersionsUpdate::LimitCompliance(days) => format!("versioning_limit days={days}"),
            VersionsUpdate::WriteOff(lost) => {
                let bucket = lost.key.bucket;
                let key = quoted(String::from_utf8_lossy(&lost.key.key));
                format!("versioning_write_off inode={bucket} version={} key={key}", list(lost.version))
            }
            VersionsUpdate::AllowBypass(id) => format!("access_key_bypass id={}", quoted(id)),
            _ => OTHER.into(),
        },
        _ => OTHER.into(),
    })
}

fn of_new_key(key: &AccessKey, flags: &str) -> String {
    let AccessKey { name, id, secret: _, uid, gid, path, bucket, read_only } = key;
    let path = Vec::from_iter(path.iter().map(ToString::to_string)).join("/");
    let name = quoted(name);
    let id = quoted(id);
    let path = quoted(format!("/{path}"));
    let bucket = list(bucket.as_ref().map(quoted));
    format!(
        "access_key_add name={name} id={id} uid={uid} gid={gid} read_only={read_only}{flags} \
         bucket={bucket} path={path}"
    )
}

fn of_snapshot(update: &SnapshotUpdate) -> String {
    let named = |new: &NewSnapshot| format!("inode={} name={}", new.dir, quoted(&new.name));
    match update {
        SnapshotUpdate::Create(new) => format!("snapshot_create {}", named(new)),
        SnapshotUpdate::Remove { number, .. } | SnapshotUpdate::ForceRemove(number) => {
            format!("snapshot_remove number={number}")
        }
        SnapshotUpdate::MarkSent { number, .. } => format!("snapshot_sent number={number}"),
        SnapshotUpdate::Hold(number, true) => format!("snapshot_hold number={number}"),
        SnapshotUpdate::Hold(number, false) => format!("snapshot_release number={number}"),
        SnapshotUpdate::Schedule(dir, periods) => {
            let keep = list(periods.iter().map(|period| format!("{}s:{}", period.secs, period.keep)));
            format!("snapshot_schedule inode={dir} keep={keep}")
        }
        SnapshotUpdate::BeginRebuild(new) => format!("rebuild_begin {}", named(new)),
        SnapshotUpdate::FinishRebuild(new) => format!("rebuild_end {}", named(new)),
        SnapshotUpdate::Mirror(dir, step) => format!("{} inode={dir}", step.word().unwrap_or("mirror_round")),
        SnapshotUpdate::Inherit { dir, number, .. } => {
            format!("rebuild_settings inode={dir} number={number}")
        }
    }
}
