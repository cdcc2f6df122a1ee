//! The nights that a source took before its cluster was restored from a dump, which changes the tags.
//!
//! Holds: only nights that the dump knew count. Later ones have data that the restore has lost, and stay. A
//! mark on the source directory keeps that boundary after the source has removed its snapshots.

use super::night::{BackupFault, time_of};
use crate::cli::{Failure, Global, status};
use crate::client::Client;
use crate::client::backup::Origin;
use crate::types::backup_targets::tag_of;
use crate::types::{InodeId, Timestamp, codec};
use crate::wire::PageTopic;
use crate::wire::message::MetaRequest;

const MARK: &str = "user.pohmelfs.mark.former";
/// So many take under 2 KiB, in an attribute that no quota counts. The oldest ones go.
const STAMPS_MAX: usize = 64;

/// The tag of a night, and its time by the cluster and by its name. Stored, so the fields are frozen.
type Stamp = (u32, Timestamp, Timestamp);

fn stamp_of(night: &Origin) -> Option<Stamp> {
    Some((tag_of(&night.name)?, night.at, time_of(&night.name)?))
}

#[derive(Default)]
pub(super) struct Former {
    /// The earlier tags of this source and target.
    tags: Vec<u32>,
    /// The nights with earlier tags that the source has removed, for all of its targets.
    removed: Vec<Stamp>,
}

impl Former {
    /// `tag_in` gives the tag for the id of a cluster.
    pub(super) async fn read(
        global: &Global,
        client: &Client,
        dir: InodeId,
        tag_in: impl Fn(&str) -> u32,
    ) -> Result<Self, BackupFault> {
        match lineage(global).await {
            Ok(clusters) => {
                let tags = clusters.iter().map(|cluster| tag_in(cluster)).collect();
                Ok(Self { tags, removed: read_mark(client, dir).await? })
            }
            // A confined key gets here, which must stop no backup.
            Err(why) => {
                logs::debug!(why = %why.message, "snapshots from before a restore are not pruned");
                Ok(Self::default())
            }
        }
    }

    pub(super) fn has_tag_of(&self, name: &str) -> bool {
        tag_of(name).is_some_and(|tag| self.tags.contains(&tag))
    }

    /// True if the source has removed this night, or a later one with the same earlier tag.
    pub(super) fn covers(&self, night: &Origin) -> bool {
        stamp_of(night).is_some_and(|(tag, at, named)| {
            self.tags.contains(&tag)
                && self.removed.iter().any(|last| last.0 == tag && at <= last.1 && named <= last.2)
        })
    }

    /// Call this before the source removes a night.
    pub(super) async fn remember(
        &mut self,
        client: &Client,
        dir: InodeId,
        night: &Origin,
    ) -> Result<(), BackupFault> {
        if !self.has_tag_of(&night.name) {
            return Ok(());
        }
        // A backup to another target may have added to the mark during this one.
        self.removed = read_mark(client, dir).await?;
        self.removed.extend(stamp_of(night));
        let newest = self.removed[self.removed.len().saturating_sub(STAMPS_MAX)..].to_vec();
        let mark = codec::encode(&newest).map_err(BackupFault::new)?;
        Ok(client.set_mark(dir, MARK, mark.into()).await?)
    }
}

async fn lineage(global: &Global) -> Result<Vec<String>, Failure> {
    let channels = status::channels(&global.servers()?, global.key()?.as_ref());
    status::report(&channels, MetaRequest::Page(PageTopic::Lineage)).await
}

async fn read_mark(client: &Client, dir: InodeId) -> Result<Vec<Stamp>, BackupFault> {
    match client.getxattr_at(dir, MARK).await {
        Err(error) if error.fs().is_some() => Ok(Vec::new()),
        // Users can write anything there, which must stop no backup.
        mark => Ok(codec::decode(&mark?).unwrap_or_default()),
    }
}
