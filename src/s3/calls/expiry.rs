//! Removes the objects, versions and uploads that lifecycle rules expire. Each gateway does so, in rounds.
//!
//! Holds: an object goes as by a DELETE of the user who set the rules, and only in the state whose age was
//! checked. That age is over by the gateway's clock, and by the cluster's without its gaps (`object_age`).
//! No directory between the bucket and the object has moved for as long.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{StreamExt, stream};

use super::call::AT_ONCE;
use super::lifecycle::Lifecycle;
use super::listings::Entries;
use super::old_versions::{self, Fate};
use super::parts;
use crate::amendments;
use crate::bucket::{Bucket, Look, ValidKey, is_outdated};
use crate::client::ClientError;
use crate::head::{self, ObjectHead, Pairs};
use crate::object_age::{Ages, nanos};
use crate::protocol::error::{Code, Error, Result};
use crate::protocol::lifecycle::LifecycleRule;
use crate::runtime::{self, Instant};
use crate::settings;
use crate::types::object_versions::{Amendment, ListedVersion, ObjectVersion, VersionListing};
use crate::types::objects::{Expect, Note};
use crate::types::{Attr, Cred, FileKind, InodeId, Timestamp};

/// Before so many objects, a round checks that the rules still hold.
const BATCH_LEN: u16 = 128;

/// What the cluster's clock showed, and when this gateway asked for it.
type Reading = (Timestamp, Instant);

/// The last reading for each bucket with rules.
#[derive(Default)]
pub(crate) struct Expiry(BTreeMap<InodeId, Reading>);

impl Expiry {
    /// One round. The buckets have the rights of root.
    pub(crate) async fn run(&mut self, buckets: BTreeMap<InodeId, Bucket>) {
        self.0.retain(|id, _| buckets.contains_key(id));
        for (id, bucket) in buckets {
            match Box::pin(self.apply_rules(bucket)).await {
                Ok(()) | Err(Error { code: Code::NoSuchBucket, .. }) => {}
                Err(error) => logs::warn!(bucket = %id, %error, "cannot apply the lifecycle rules"),
            }
        }
    }

    async fn apply_rules(&mut self, bucket: Bucket) -> Result<()> {
        let root = &bucket.client;
        let look = bucket.own_look(&[]).await?;
        let dir = look.bucket().clone();
        let Some(lifecycle) = settings::get::<Lifecycle>(root, &dir).await? else { return Ok(()) };
        // A receive fails if anybody else changes its target. That of a mirror follows its source.
        if root.is_being_received(dir.inode).await? || root.is_in_mirror_target(dir.inode).await? {
            return Ok(());
        }
        let mut ages = settings::get::<Ages>(root, &dir).await?.unwrap_or_default();
        let asked = runtime::now();
        // This change makes the leader write its time into the inode.
        settings::set(root, &dir, &ages).await?;
        let reading = (root.getattr(dir.inode).await?.ctime, asked);
        let before = self.0.insert(dir.inode, reading).unwrap_or(reading);
        ages.advance(before.0, reading.0, before.1.elapsed());
        settings::set(root, &dir, &ages).await?;
        let has_past =
            look.versioning.is_some_and(|found| found.totals.noncurrent + found.totals.markers > 0);
        Box::pin(Round { bucket, dir, has_past, lifecycle, ages, reading }.run()).await
    }
}

/// What one rule has done in a round.
#[derive(Default)]
struct Tally {
    expired: u64,
    failed: u64,
}

impl Tally {
    fn add(&mut self, bucket: InodeId, key: &str, outcome: &Result<bool>) {
        if let (Err(error), 0) = (outcome, self.failed) {
            logs::warn!(%bucket, ?key, %error, "cannot expire an object");
        }
        self.expired += u64::from(matches!(outcome, Ok(true)));
        self.failed += u64::from(outcome.is_err());
    }
}

/// A round in one bucket.
struct Round {
    bucket: Bucket,
    dir: Attr,
    /// True if the bucket has noncurrent versions or markers.
    has_past: bool,
    lifecycle: Lifecycle,
    ages: Ages,
    reading: Reading,
}

impl Round {
    async fn run(self) -> Result<()> {
        let rules = Vec::from_iter(self.lifecycle.rules.iter().filter(|rule| rule.is_enabled));
        let is_due = |dir: &Attr, key: &str| {
            rules
                .iter()
                .any(|rule| key.starts_with(&rule.prefix) && self.is_older(dir.btime, rule.abort_days))
        };
        let mut outcome = Box::pin(parts::remove_if(&self.bucket.client, self.dir.inode, is_due)).await;
        for rule in rules {
            let mut tally = Tally::default();
            if rule.expire_days.is_some() {
                outcome = outcome.and(Box::pin(self.expire_all(rule, &mut tally)).await);
            }
            let has_days = rule.expire_days.or(rule.more.noncurrent_days).is_some();
            if self.has_past && (has_days || rule.more.removes_markers == Some(true)) {
                outcome = outcome.and(Box::pin(self.expire_history(rule, &mut tally)).await);
            }
            let Tally { expired, failed } = tally;
            if expired + failed > 0 {
                logs::info!(bucket = %self.dir.inode, rule = ?rule.id, expired, failed, "a lifecycle rule was applied");
            }
        }
        outcome
    }

    async fn rules_hold(&self) -> Result<bool> {
        Ok(settings::get(&self.bucket.client, &self.dir).await?.as_ref() == Some(&self.lifecycle))
    }

    /// The bucket with the rights of the user who set the rules.
    fn users_bucket(&self) -> Bucket {
        let user = Cred { uid: self.lifecycle.uid, gid: self.lifecycle.gid, groups: Vec::new() };
        Bucket { client: self.bucket.client.with_cred(user), path: self.bucket.path.clone() }
    }

    fn is_older(&self, time: Timestamp, days: Option<u32>) -> bool {
        days.map(|days| self.lifecycle.day.saturating_mul(days)).is_some_and(|age| {
            self.ages.since(time) >= age && runtime::wall_clock().0.saturating_sub(time.0) >= nanos(age)
        })
    }

    /// True if a directory has surely not moved for the rule's days. A move sets its ctime, but so does each
    /// new entry. So a young directory gets a note that keeps its ctime until it moves.
    async fn settle(&self, dir: &Attr, rule: &LifecycleRule) -> Result<bool> {
        if self.is_older(dir.ctime, rule.expire_days) {
            return Ok(true);
        }
        let root = &self.bucket.client;
        let by_note = async {
            let trail = root.find_object(dir.inode, &[], &[Note::Settled], false).await?;
            if let Ok(since) = head::raw(&trail, Note::Settled).try_into() {
                return Ok(self.is_older(Timestamp(i64::from_be_bytes(since)), rule.expire_days));
            }
            amendments::send(root, Amendment::Note(dir.inode, Note::Settled, vec![0].into())).await?;
            Ok::<_, ClientError>(false)
        };
        match Box::pin(by_note).await {
            // The directory has gone.
            Err(error) if is_outdated(&error) => Ok(false),
            outcome => Ok(outcome?),
        }
    }

    async fn expire_all(&self, rule: &LifecycleRule, tally: &mut Tally) -> Result<()> {
        let (above, start) = rule.prefix.split_at(rule.prefix.rfind('/').map_or(0, |at| at + 1));
        // No key begins with a prefix that is no path.
        let Ok(key) = (if above.is_empty() { Ok(ValidKey::default()) } else { ValidKey::new(above) }) else {
            return Ok(());
        };
        let root = &self.bucket.client;
        let look = self.bucket.look(key, &[], false).await?;
        let Some(top) = look.end().filter(|end| end.kind == FileKind::Dir) else { return Ok(()) };
        // Directories get their notes before any object is due. If a failure matters, `expire` reports it.
        for dir in look.trail.steps.iter().skip(1) {
            self.settle(dir, rule).await.ok();
        }
        let mut entries = Entries::new(root, top.inode, start, true);
        loop {
            let mut keys = Vec::new();
            while keys.len() < usize::from(BATCH_LEN)
                && let Some((rest, entry)) = entries.next(usize::MAX).await?
            {
                if entry.attr.kind == FileKind::Dir {
                    self.settle(&entry.attr, rule).await.ok();
                }
                let needs_look = entry.head.is_empty() || self.is_older(entry.attr.ctime, rule.expire_days);
                let is_covered = entry.attr.kind == FileKind::File && rule.covers_size(entry.attr.size);
                keys.extend((is_covered && needs_look).then(|| [above, &rest].concat()));
            }
            if keys.is_empty() || !self.rules_hold().await? {
                return Ok(());
            }
            let one = |key: String| async move { (Box::pin(self.expire(&key, rule)).await, key) };
            let mut outcomes = stream::iter(keys).map(one).buffer_unordered(AT_ONCE);
            while let Some((outcome, key)) = outcomes.next().await {
                tally.add(self.dir.inode, &key, &outcome);
            }
        }
    }

    /// Tells whether it has removed the object.
    async fn expire(&self, key: &str, rule: &LifecycleRule) -> Result<bool> {
        let look = self.bucket.look(ValidKey::new(key)?, &[Note::Tags], false).await?;
        let Some(file) = look.existing() else {
            return Ok(false);
        };
        if look.bucket().inode != self.dir.inode {
            return Ok(false);
        }
        if head::raw(&look.trail, Note::Head).is_empty() {
            // A mount has written the file, with times from its own clock. The next write removes this note.
            let now = Timestamp(self.reading.0.0.saturating_add(nanos(self.reading.1.elapsed())));
            let head = if look.versioning.is_some() {
                ObjectHead::seen_at(now).pinned(file)
            } else {
                ObjectHead::seen_at(now)
            };
            self.bucket.set_note(file.inode, Note::Head, head::encode(&head)?).await?;
            return Ok(false);
        }
        if !rule.covers_size(file.size) || !has_tags(&look, rule)? {
            return Ok(false);
        }
        let seen = head::note::<ObjectHead>(&look.trail, Note::Head)?.seen();
        if !self.is_older(file.ctime.max(seen.unwrap_or(file.btime)), rule.expire_days) {
            return Ok(false);
        }
        for dir in look.trail.steps.iter().take(look.key.names.len()).skip(1) {
            if !self.settle(dir, rule).await? {
                return Ok(false);
            }
        }
        let unchanged = |now: &Look| {
            let is_same = now.end().is_some_and(|now| (now.inode, now.version) == (file.inode, file.version));
            Ok((is_same && now.dirs() == look.dirs() && keeps_tags(now, rule)?)
                .then_some(Expect::Unchanged(file.inode, file.version)))
        };
        let bucket = self.users_bucket();
        Ok(bucket.delete(&look.key, None, None, &[Note::Tags], unchanged, Code::SlowDown).await?.is_some())
    }

    /// Removes noncurrent versions and lone markers. A marker that this leaves alone goes in the next round.
    async fn expire_history(&self, rule: &LifecycleRule, tally: &mut Tally) -> Result<()> {
        let prefix = Bytes::from(rule.prefix.clone());
        let mut listing = VersionListing { prefix, limit: BATCH_LEN, ..VersionListing::default() };
        // A count would not do: versions come again if the `null` behind which a page begins was put anew.
        let mut kept: Vec<InodeId> = Vec::new();
        loop {
            let page = self.bucket.client.list_versions(self.dir.inode, listing.clone()).await?;
            let mut due = Vec::new();
            for ListedVersion { key, version, .. } in page.entries {
                let Some(version) = version else { continue };
                if key != listing.from {
                    kept.clear();
                }
                listing.from = key;
                listing.after = Some(version.id);
                let Ok(key) = str::from_utf8(&listing.from) else { continue };
                match Box::pin(self.fate(key, &version, rule, &kept)).await? {
                    Fate::Stays => {}
                    Fate::Counts => kept.push(version.attr.inode),
                    Fate::Goes => due.push((key.to_owned(), version)),
                }
            }
            if !due.is_empty() && !self.rules_hold().await? {
                return Ok(());
            }
            let one = |(key, version): (String, ObjectVersion)| async move {
                (Box::pin(self.expire_version(&key, &version, rule)).await, key)
            };
            let mut outcomes = stream::iter(due).map(one).buffer_unordered(AT_ONCE);
            while let Some((outcome, key)) = outcomes.next().await {
                tally.add(self.dir.inode, &key, &outcome);
            }
            if page.end {
                return Ok(());
            }
        }
    }

    async fn fate(
        &self,
        key: &str,
        version: &ObjectVersion,
        rule: &LifecycleRule,
        kept: &[InodeId],
    ) -> Result<Fate> {
        let now = runtime::wall_clock();
        let day = self.lifecycle.day;
        let fate =
            old_versions::fate(rule, version, kept.len(), now, day, |time, days| self.is_older(time, days));
        if fate == Fate::Stays || kept.contains(&version.attr.inode) {
            return Ok(Fate::Stays);
        }
        if rule.more.tags.is_empty() {
            return Ok(fate);
        }
        let look = self.bucket.look_at(ValidKey::new(key)?, Some(version.id), &[Note::Tags], false).await?;
        Ok(if is_as_listed(&look, version) && has_tags(&look, rule)? { fate } else { Fate::Stays })
    }

    /// Tells whether it has removed the version. One that has become current since the listing stays.
    async fn expire_version(&self, key: &str, listed: &ObjectVersion, rule: &LifecycleRule) -> Result<bool> {
        let bucket = self.users_bucket();
        let key = ValidKey::new(key)?;
        let attr = &listed.attr;
        let unchanged = |now: &Look| {
            Ok((is_as_listed(now, listed) && keeps_tags(now, rule)?)
                .then_some(Expect::Unchanged(attr.inode, attr.version)))
        };
        Ok(bucket
            .delete(&key, Some(listed.id), None, &[Note::Tags], unchanged, Code::SlowDown)
            .await?
            .is_some())
    }
}

fn has_tags(look: &Look, rule: &LifecycleRule) -> Result<bool> {
    Ok(rule.covers_tags(&head::note::<Pairs>(&look.trail, Note::Tags)?))
}

/// A change of tags changes no attribute, so the last look checks them again, if its user can read them.
fn keeps_tags(look: &Look, rule: &LifecycleRule) -> Result<bool> {
    Ok(!look.trail.may_read || has_tags(look, rule)?)
}

fn is_as_listed(look: &Look, listed: &ObjectVersion) -> bool {
    let state = |of: &ObjectVersion| (of.attr.inode, of.attr.version, of.replaced.map(|(since, _)| since));
    look.version.as_deref().map(state) == Some(state(listed))
}
