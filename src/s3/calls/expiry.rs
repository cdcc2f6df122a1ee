//! Removes the objects and uploads that lifecycle rules have expired. Each gateway does so, in rounds.
//!
//! Holds: an object goes as by a DELETE of the user who set the rules, and only in the state whose age was
//! checked. That age is over by the gateway's clock, and by the cluster's without its gaps (`object_age`).
//! No directory between the bucket and the object has moved for as long.

use std::collections::BTreeMap;

use futures::{StreamExt, stream};

use super::call::AT_ONCE;
use super::lifecycle::Lifecycle;
use super::listings::Entries;
use super::parts;
use crate::bucket::{Bucket, Key, Look, is_outdated};
use crate::client::ClientError;
use crate::head::{self, Head};
use crate::object_age::{Ages, nanos};
use crate::protocol::error::{Code, Error, Result};
use crate::protocol::lifecycle::Rule;
use crate::runtime::{self, Instant};
use crate::settings;
use crate::types::objects::{Expect, Note, ObjectUpdate};
use crate::types::{Attr, Cred, FileKind, InodeId, Timestamp};

/// Before so many objects, a round checks that the rules still hold.
const BATCH_LEN: usize = 128;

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
        let (root, (dir, _)) = (&bucket.client, bucket.own(&[]).await?);
        let Some(lifecycle) = settings::get::<Lifecycle>(root, &dir).await? else { return Ok(()) };
        // A receive fails if anybody else changes its target.
        if root.is_being_received(dir.inode).await? {
            return Ok(());
        }
        let (mut ages, asked) =
            (settings::get::<Ages>(root, &dir).await?.unwrap_or_default(), runtime::now());
        // This change makes the leader write its time into the inode.
        settings::set(root, &dir, &ages).await?;
        let reading = (root.getattr(dir.inode).await?.ctime, asked);
        let before = self.0.insert(dir.inode, reading).unwrap_or(reading);
        ages.advance(before.0, reading.0, before.1.elapsed());
        settings::set(root, &dir, &ages).await?;
        Box::pin(Round { bucket, dir, lifecycle, ages, reading }.run()).await
    }
}

/// A round in one bucket.
struct Round {
    bucket: Bucket,
    dir: Attr,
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
            if rule.expire_days.is_some() {
                outcome = outcome.and(Box::pin(self.expire_all(rule)).await);
            }
        }
        outcome
    }

    fn is_older(&self, time: Timestamp, days: Option<u32>) -> bool {
        days.map(|days| self.lifecycle.day.saturating_mul(days)).is_some_and(|age| {
            self.ages.since(time) >= age && runtime::wall_clock().0.saturating_sub(time.0) >= nanos(age)
        })
    }

    /// True if a directory has surely not moved for the rule's days. A move sets its ctime, but so does each
    /// new entry. So a young directory gets a note that keeps its ctime until it moves.
    async fn settle(&self, dir: &Attr, rule: &Rule) -> Result<bool> {
        if self.is_older(dir.ctime, rule.expire_days) {
            return Ok(true);
        }
        let root = &self.bucket.client;
        let by_note = async {
            let trail = root.find_object(dir.inode, &[], &[Note::Settled], false).await?;
            if let Ok(since) = head::raw(&trail, Note::Settled).try_into() {
                return Ok(self.is_older(Timestamp(i64::from_be_bytes(since)), rule.expire_days));
            }
            root.change_object(ObjectUpdate::Note(dir.inode, Note::Settled, vec![0].into())).await?;
            Ok::<_, ClientError>(false)
        };
        match Box::pin(by_note).await {
            // The directory has gone, or the format level is below 5.
            Err(error) if is_outdated(&error) || error.is_unknown_to_servers() => Ok(false),
            outcome => Ok(outcome?),
        }
    }

    async fn expire_all(&self, rule: &Rule) -> Result<()> {
        let (above, start) = rule.prefix.split_at(rule.prefix.rfind('/').map_or(0, |at| at + 1));
        // No key begins with a prefix that is no path.
        let Ok(key) = (if above.is_empty() { Ok(Key::default()) } else { Key::new(above) }) else {
            return Ok(());
        };
        let (root, look) = (&self.bucket.client, self.bucket.look(key, &[], false).await?);
        let Some(top) = look.end().filter(|end| end.kind == FileKind::Dir) else { return Ok(()) };
        // Directories get their notes before any object is due. If a failure matters, `expire` reports it.
        for dir in look.trail.steps.iter().skip(1) {
            self.settle(dir, rule).await.ok();
        }
        let (mut entries, mut expired, mut failed) = (Entries::new(root, top.inode, start, true), 0u64, 0u64);
        loop {
            let mut keys = Vec::new();
            while keys.len() < BATCH_LEN
                && let Some((rest, entry)) = entries.next(usize::MAX).await?
            {
                if entry.attr.kind == FileKind::Dir {
                    self.settle(&entry.attr, rule).await.ok();
                }
                let needs_look = entry.head.is_empty() || self.is_older(entry.attr.ctime, rule.expire_days);
                keys.extend(
                    (entry.attr.kind == FileKind::File && needs_look).then(|| [above, &rest].concat()),
                );
            }
            if keys.is_empty() || settings::get(root, &self.dir).await?.as_ref() != Some(&self.lifecycle) {
                break;
            }
            let one = |key: String| async move { (Box::pin(self.expire(&key, rule)).await, key) };
            let mut outcomes = stream::iter(keys).map(one).buffer_unordered(AT_ONCE);
            while let Some((outcome, key)) = outcomes.next().await {
                if let (Err(error), 0) = (&outcome, failed) {
                    logs::warn!(bucket = %self.dir.inode, ?key, %error, "cannot expire an object");
                }
                expired += u64::from(matches!(outcome, Ok(true)));
                failed += u64::from(outcome.is_err());
            }
        }
        if expired + failed > 0 {
            logs::info!(bucket = %self.dir.inode, rule = ?rule.id, expired, failed, "a lifecycle rule was applied");
        }
        Ok(())
    }

    /// Tells whether it has removed the object.
    async fn expire(&self, key: &str, rule: &Rule) -> Result<bool> {
        let look = self.bucket.look(Key::new(key)?, &[], false).await?;
        let Some(file) = look.existing().filter(|_| look.bucket().inode == self.dir.inode) else {
            return Ok(false);
        };
        if head::raw(&look.trail, Note::Head).is_empty() {
            // A mount has written the file, with times from its own clock. The next write removes this note.
            let now = Timestamp(self.reading.0.0.saturating_add(nanos(self.reading.1.elapsed())));
            self.bucket.set_note(file.inode, Note::Head, head::encode(&Head::seen_at(now))?).await?;
            return Ok(false);
        }
        let seen = head::note::<Head>(&look.trail, Note::Head)?.seen();
        if !self.is_older(file.ctime.max(seen.unwrap_or(file.btime)), rule.expire_days) {
            return Ok(false);
        }
        for dir in look.trail.steps.iter().take(look.key.names.len()).skip(1) {
            if !self.settle(dir, rule).await? {
                return Ok(false);
            }
        }
        let user = Cred { uid: self.lifecycle.uid, gid: self.lifecycle.gid, groups: Vec::new() };
        let bucket = Bucket { client: self.bucket.client.with_cred(user), path: self.bucket.path.clone() };
        let unchanged = |now: &Look| {
            let is_same = now.end().is_some_and(|now| (now.inode, now.version) == (file.inode, file.version));
            Ok((is_same && now.dirs() == look.dirs()).then_some(Expect::Unchanged(file.inode, file.version)))
        };
        bucket.remove_if(&look.key, unchanged, Code::SlowDown).await
    }
}
