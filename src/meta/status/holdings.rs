//! Makes the reports on quotas, the trash, snapshots and versions, for the page and the metrics.
//!
//! Holds: the state is read page by page, so no report keeps the log from being applied.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use super::backups::{self, BackupTimes};
use super::lookup::{lookup, unavailable};
use super::reports::{entry, json};
use super::{MetaStatusSource, Observed, mirrors};
use crate::types::object_versions::{VersionedBuckets, VersionsQuery};
use crate::types::objects::Answer;
use crate::types::past::{PastAnswer, PastQuery};
use crate::types::snapshots::{Snapshot, Which};
use crate::types::space::{ItemId, Quota, SpaceAnswer, SpaceQuery, Trashed};
use crate::types::{Cookie, Cred, FsError, InodeId, Name, Query, QueryReply, ROOT_INODE};
use crate::wire::status::holdings::{
    BucketStatus, Holdings, PastFiles, QuotaStatus, Removal, SnapshotStatus, TrashStatus,
};
use crate::wire::status::{StatusError, percent_encode};
use crate::wire::{PageTopic, RpcError};
use crate::{namespace, runtime};

/// Maximum number of rows in a table of the page.
const ROWS_MAX: u16 = 1_000;
/// A report of the trash ends after this many items, or after the pages of about as many directories.
const TRASH_ITEMS_MAX: usize = 100 << 10;
const TRASH_PAGES_MAX: usize = 800;

/// A long report of holdings is reused for so many times as long as it took, up to the age below.
const REUSE_FACTOR: u32 = 200;
const REUSE_MAX: Duration = Duration::from_mins(1);

/// The last report of holdings, and when it expires. So scrapes and open pages share one pass over many
/// snapshots and quotas.
#[derive(Default)]
pub(super) struct Cache(tokio::sync::Mutex<Option<(String, runtime::Instant)>>);

impl Cache {
    async fn get_or(
        &self,
        read: impl Future<Output = Result<Holdings, StatusError>>,
    ) -> Result<String, StatusError> {
        let mut last = self.0.lock().await;
        let began = runtime::now();
        if let Some((text, _)) = last.as_ref().filter(|(_, until)| began < *until) {
            return Ok(text.clone());
        }
        let holdings = read.await?;
        let text = json(&holdings)?;
        let until = runtime::now() + REUSE_MAX.min(began.elapsed() * REUSE_FACTOR);
        let is_long = holdings.quota_count.max(holdings.snapshot_count).max(holdings.bucket_count)
            > u64::from(ROWS_MAX);
        *last = is_long.then(|| (text.clone(), until));
        Ok(text)
    }
}

pub(super) async fn report(source: &MetaStatusSource, topic: PageTopic) -> Result<String, StatusError> {
    let parts = &source.parts;
    let cache = &source.holdings;
    match topic {
        PageTopic::Stop { nodes } => json(&source.effects_of_stop(nodes).await?),
        PageTopic::Lineage => {
            let lineage = parts.reader.read(|view, _| namespace::lineage(view)).map_err(unavailable)?;
            json(&Vec::from_iter(lineage.iter().map(|restored| restored.cluster.to_string())))
        }
        PageTopic::Holdings => cache.get_or(holdings(parts)).await,
        PageTopic::Trash { path } => json(&trash(parts, path).await?),
        PageTopic::Snapshot { number, path, after } => json(&past_files(parts, number, &path, after).await?),
        PageTopic::Clients => json(&super::clients::clients(parts).await?),
        PageTopic::Consumers => super::consumers::report(parts).await,
        PageTopic::Locks { path } => json(&super::clients::locks(parts, path).await?),
    }
}

async fn ask_space(parts: &Observed, query: SpaceQuery) -> Result<SpaceAnswer, StatusError> {
    runtime::yield_now().await;
    Ok(parts
        .reader
        .read(|view, _| namespace::space::answer(view, &Cred::root(), query))
        .map_err(unavailable)??)
}

async fn ask_past(parts: &Observed, query: PastQuery) -> Result<PastAnswer, StatusError> {
    runtime::yield_now().await;
    let answer = parts.reader.read(|view, _| namespace::snapshots::answer(view, None, &Cred::root(), &query));
    Ok(answer.map_err(unavailable)??)
}

fn mismatch() -> StatusError {
    unavailable(RpcError::Internal { reason: "an answer does not fit its question".into() })
}

async fn holdings(parts: &Observed) -> Result<Holdings, StatusError> {
    let trash = parts.reader.read(|view, _| namespace::space::outlook(view)).map_err(unavailable)?.trash;
    let mut fullest = Vec::new();
    let mut quota_count = 0;
    let mut cursor = Some(None);
    while let Some(after) = cursor {
        let answer = ask_space(parts, SpaceQuery::Quotas { after }).await?;
        let SpaceAnswer::Quotas { quotas, next } = answer else { return Err(mismatch()) };
        quota_count += quotas.len() as u64;
        fullest.extend(quotas.iter().map(quota_status));
        fullest.sort_by(|a, b| b.fill.total_cmp(&a.fill));
        fullest.truncate(ROWS_MAX.into());
        cursor = next.map(Some);
    }
    let snapshots = snapshots(parts, Which::All).await?;
    let schedule_late = schedule_late(parts).await?;
    let backups = backups::times(parts, &snapshots).await?;
    let target_of = |tag: Option<u32>| tag.map_or_else(String::new, |tag| format!("{tag:08x}"));
    let versions = versions(parts).await?;
    let answer = ask_past(parts, PastQuery::Mirrors(None)).await?;
    let PastAnswer::Mirrors(ends) = answer else { return Err(mismatch()) };
    let now = runtime::wall_clock();
    Ok(Holdings {
        backups: oldest_backups(&backups),
        backup_targets: backups.iter().map(|((dir, tag), at)| (dir.0, target_of(*tag), at.secs())).collect(),
        mirrors: ends.into_iter().map(|end| mirrors::with_names(end, now)).collect(),
        quota_count,
        quotas: fullest,
        trash_inodes: trash.inodes,
        trash_bytes: trash.bytes,
        trash_given_up: trash.given_up,
        trash_gave_way: trash.gave_way.map(|at| at.secs()),
        snapshot_count: snapshots.len() as u64,
        snapshots: snapshots.iter().take(ROWS_MAX.into()).map(snapshot_status).collect(),
        schedule_late,
        ..versions
    })
}

/// The part of the report that is about buckets with versions.
async fn versions(parts: &Observed) -> Result<Holdings, StatusError> {
    let mut all = Holdings::default();
    let mut cursor = Some(None);
    while let Some(after) = cursor {
        runtime::yield_now().await;
        let query = Query::Versions(ROOT_INODE, Box::new(VersionsQuery::Buckets(after)));
        let reply = parts.reader.read(|view, _| namespace::query(view, &Cred::root(), &query));
        // A cluster that is not founded, or is being restored, has no buckets to show.
        let Ok(reply) = reply.map_err(unavailable)? else { break };
        let (page, _): Answer<VersionedBuckets> = reply.objects().map_err(|_| mismatch())?;
        for bucket in page.buckets {
            let totals = bucket.versioning.totals;
            all.bucket_count += 1;
            all.noncurrent_versions += totals.noncurrent;
            all.noncurrent_bytes = all.noncurrent_bytes.saturating_add(totals.noncurrent_bytes);
            all.delete_markers += totals.markers;
            all.buckets.push(BucketStatus {
                path: format!("/{}", percent_encode(&bucket.path)),
                state: bucket.versioning.state.word().into(),
                object_lock: bucket.versioning.has_lock,
                noncurrent_versions: totals.noncurrent,
                noncurrent_bytes: totals.noncurrent_bytes,
                delete_markers: totals.markers,
            });
        }
        all.buckets.sort_by_key(|bucket| Reverse(bucket.noncurrent_bytes));
        all.buckets.truncate(ROWS_MAX.into());
        cursor = page.next.map(Some);
    }
    Ok(all)
}

/// The time of the most overdue target of each directory.
fn oldest_backups(times: &BackupTimes) -> Vec<(u64, i64)> {
    let mut oldest = BTreeMap::new();
    for ((dir, _), at) in times {
        let time = oldest.entry(dir.0).or_insert(i64::MAX);
        *time = at.secs().min(*time);
    }
    oldest.into_iter().collect()
}

fn quota_status(quota: &Quota) -> QuotaStatus {
    let (kind, id) = quota.account.kind_and_id();
    let usage = quota.usage.unwrap_or_default();
    QuotaStatus {
        kind: kind.into(),
        id,
        path: percent_encode(&quota.path),
        bytes: usage.used,
        bytes_max: quota.limit.bytes,
        inodes: usage.inodes(),
        inodes_max: quota.limit.inodes,
        fill: quota.fill().unwrap_or_default(),
    }
}

fn snapshot_status(snapshot: &Snapshot) -> SnapshotStatus {
    SnapshotStatus {
        number: snapshot.number.into(),
        path: percent_encode(snapshot.path.as_bytes()),
        name: percent_encode(snapshot.name.as_bytes()),
        at: snapshot.taken.secs(),
        held: snapshot.is_held,
        scheduled: snapshot.period_secs.is_some(),
        kept_bytes: snapshot.kept_bytes,
    }
}

/// The newest first.
async fn snapshots(parts: &Observed, which: Which) -> Result<Vec<Snapshot>, StatusError> {
    let mut all = Vec::new();
    let mut cursor = Some(u32::MAX);
    while let Some(upto) = cursor {
        let answer = ask_past(parts, PastQuery::List { which, name: None, upto }).await?;
        let PastAnswer::List(page, next) = answer else { return Err(mismatch()) };
        all.extend(page);
        cursor = next;
    }
    Ok(all)
}

async fn schedule_late(parts: &Observed) -> Result<u64, StatusError> {
    let now = runtime::wall_clock();
    let mut oldest = now;
    let mut cursor = Some(InodeId(0));
    while let Some(after) = cursor {
        let answer = ask_past(parts, PastQuery::Schedules { after }).await?;
        let PastAnswer::Schedules(page, next) = answer else { return Err(mismatch()) };
        oldest = page
            .iter()
            .flat_map(|schedule| &schedule.periods)
            .fold(oldest, |oldest, (_, due)| oldest.min(*due));
        cursor = next;
    }
    Ok(now.secs().abs_diff(oldest.secs()))
}

async fn trash(parts: &Observed, path: Vec<u8>) -> Result<TrashStatus, StatusError> {
    let dir = lookup(parts, path).await?;
    let mut all = Vec::new();
    let mut cursor = Some(ItemId::default());
    for _ in 0..TRASH_PAGES_MAX {
        let Some(after) = cursor else { break };
        if all.len() >= TRASH_ITEMS_MAX {
            break;
        }
        let query = SpaceQuery::Trash { below: InodeId(dir.attr.inode), path: Vec::new(), after };
        let answer = ask_space(parts, query).await?;
        let SpaceAnswer::Trash { items, next } = answer else { return Err(mismatch()) };
        all.extend(items);
        cursor = next;
    }
    let mut removals =
        runtime::blocking("trash", move || removals(dir.path.trim_end_matches('/'), all)).await;
    let complete = cursor.is_none() && removals.len() <= usize::from(ROWS_MAX);
    removals.truncate(ROWS_MAX.into());
    Ok(TrashStatus { removals, complete })
}

/// Folds each removed tree into one row. The newest come first.
fn removals(dir: &str, mut items: Vec<Trashed>) -> Vec<Removal> {
    items.sort_by(|a, b| a.path().cmp(b.path()).then(b.removed.cmp(&a.removed)));
    let mut rows: Vec<(&Path, Removal)> = Vec::new();
    for item in &items {
        if let Some((_, row)) = rows.last_mut().filter(|(top, _)| item.path().starts_with(top)) {
            row.inodes += 1;
            row.bytes = row.bytes.saturating_add(item.used);
        } else {
            let path = format!("{dir}/{}", percent_encode(&item.path));
            let removed = item.removed.secs();
            let expires = item.expires.secs();
            rows.push((
                item.path(),
                Removal { path, inodes: 1, bytes: item.used, by: item.by, removed, expires },
            ));
        }
    }
    rows.sort_by_key(|(_, row)| Reverse(row.removed));
    rows.into_iter().map(|(_, row)| row).collect()
}

async fn query_at(parts: &Observed, number: u32, query: Query) -> Result<QueryReply, StatusError> {
    let mut skipped = 0;
    loop {
        match ask_past(parts, PastQuery::At { number, query: query.clone(), skipped }).await? {
            PastAnswer::At(reply) => return Ok(reply),
            PastAnswer::Skipped(more) => skipped = more,
            _ => return Err(mismatch()),
        }
    }
}

async fn past_files(
    parts: &Observed,
    number: u64,
    path: &[u8],
    after: Cookie,
) -> Result<PastFiles, StatusError> {
    let number = u32::try_from(number).map_err(|_| FsError::NotFound)?;
    let snapshot = snapshots(parts, Which::Number(number)).await?.pop().ok_or(FsError::NotFound)?;
    let mut inode = snapshot.dir;
    let names: Vec<_> =
        path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()).map(Name::new).collect();
    for name in names {
        let query = Query::Steps { start: inode, names: vec![name.map_err(|_| FsError::Invalid)?] };
        inode = query_at(parts, number, query).await?.attrs().first().ok_or_else(mismatch)?.inode;
    }
    let listed = query_at(parts, number, Query::List { inode, after, limit: ROWS_MAX.into() }).await?;
    let QueryReply::Listed { entries, end } = listed else { return Err(mismatch()) };
    let last = if end { None } else { entries.last() };
    Ok(PastFiles {
        snapshot: snapshot_status(&snapshot),
        path: percent_encode(path),
        next: last.map(|last| last.cookie.0.to_string()),
        entries: entries.iter().map(entry).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_long_report_is_reused_and_not_for_ever() {
        let cache = Cache::default();
        for (pause_secs, snapshot_count, shown) in [(0, 1, 1), (0, 2000, 2000), (59, 2, 2000), (2, 3, 3)] {
            runtime::sleep(Duration::from_secs(pause_secs)).await;
            let read = async {
                runtime::sleep(Duration::from_secs(1)).await;
                Ok(Holdings { snapshot_count, ..Holdings::default() })
            };
            let text = cache.get_or(read).await.unwrap();
            assert_eq!(serde_json::from_str::<Holdings>(&text).unwrap().snapshot_count, shown);
        }
    }
}
