//! Plans the rewrites of bytes that only snapshots have (decision 0099).
//!
//! Their inline writes are destaged. Their blocks leave an erasure code that no policy names any more, if
//! their directory has another one.
//! Holds: bytes that snapshots share stay shared, and never move to a code that survives fewer losses.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use super::plan::{Part, Rewrite, short_len};
use super::rules::{Reason, block_of};
use super::shared::SharedUse;
use super::tier_and_class::StorageTarget;
use crate::namespace::contents::dump_retention;
use crate::namespace::inodes::lookup::inode_of;
use crate::namespace::inodes::policies::{Policies, losses_max};
use crate::namespace::snapshots::old_extents;
use crate::namespace::store::keys::{self, Range};
use crate::namespace::store::level_record::level;
use crate::namespace::store::records::Record;
use crate::namespace::store::view::{corrupt, page, scan};
use crate::namespace::{View, ViewError};
use crate::types::snapshots::OldPlace;
use crate::types::{ClusterMap, InodeId, Level, Policy, ROOT_INODE, StorageClass};

/// The old extents that one call reads.
const PAGE: usize = 256;
/// The search for a policy passes at most this many removed directories.
const DEPTH_MAX: usize = 256;

/// The present policy of the directory that had the file, or of the nearest one above it that still exists.
fn policy_at(view: &dyn View, policies: &mut Policies<'_>, place: OldPlace) -> Result<Policy, ViewError> {
    let mut id = place.file;
    for _ in 0..DEPTH_MAX {
        let Some(inode) = old_extents::inode_then(view, id, place.era)? else { break };
        id = inode.parent;
        if inode_of(view, id)?.is_some_and(|dir| dir.nlink > 0)
            && let Some(stored) = policies.of_dir(id)?
        {
            return Ok(stored.policy);
        }
    }
    Ok(policies.of_dir(ROOT_INODE)?.unwrap_or_default().policy)
}

/// The blocks for these staged extents, each with its write rule. Nothing compacts them later, so a block
/// has the bytes of one file and one era, which mostly go with the same snapshot.
pub(super) fn destaging(view: &dyn View, places: &[OldPlace]) -> Result<Vec<(Rewrite, u8)>, ViewError> {
    let mut policies = Policies::new(view)?;
    let mut all = Vec::new();
    for places in places.chunk_by(|a, b| a.file == b.file && a.era == b.era) {
        let policy = policy_at(view, &mut policies, places[0])?;
        let layout = policy.layout(policies.cluster);
        let is_safer = layout.replica_count > policies.cluster.replica_count;
        let class = if is_safer { policy.class() } else { StorageClass::DEFAULT };
        let mut plans = Vec::<Rewrite>::new();
        for place in places {
            let missing = || corrupt(format!("no snapshot has a staged extent at {place:?}"));
            let extent = old_extents::at(view, *place)?.ok_or_else(missing)?;
            let len = short_len(&extent);
            let last = plans.pop_if(|last| last.len + len <= layout.block_len);
            let mut plan = last.unwrap_or_else(|| Rewrite::empty(Reason::Fragments, class));
            let era = Some(place.era);
            plan.parts.push(Part { inode: place.file, extent, block_offset: plan.len, clone_count: 0, era });
            plan.len += len;
            plans.push(plan);
        }
        all.extend(plans.into_iter().map(|plan| (plan, layout.durable_min)));
    }
    Ok(all)
}

/// The erasure codes among `classes` that no policy names, if the cluster can take snapshots out of them.
pub(super) fn retired_codes(
    view: &dyn View,
    mut classes: BTreeSet<StorageClass>,
) -> Result<BTreeSet<StorageClass>, ViewError> {
    classes.retain(|class| class.code().is_some());
    if classes.is_empty() || level(view)?.0 < Level::OLD_EXTENTS {
        return Ok(BTreeSet::new());
    }
    scan(view, &keys::all_policies(), |key, value| {
        // The table also has the tiers of directories.
        let is_policy = keys::first(key).is_some_and(|dir| key == &keys::policy(InodeId(dir))[..]);
        if is_policy && let Some((class, _)) = Policy::decode(value)?.coding() {
            classes.remove(&class);
        }
        Ok(if classes.is_empty() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(classes)
}

/// One pass over the old extents, for those whose erasure code no policy names any more.
#[derive(Debug)]
pub struct RecodingScan {
    retired: BTreeSet<StorageClass>,
    rest: Range,
}

impl RecodingScan {
    /// `None` if the cluster has no such code.
    pub fn begin(view: &dyn View, map: &ClusterMap) -> Result<Option<Self>, ViewError> {
        let retired = retired_codes(view, map.classes())?;
        Ok((!retired.is_empty()).then(|| Self { retired, rest: old_extents::all() }))
    }

    /// The references of the next page that need another code. Returns `None` at the end of the pass.
    pub fn step(&mut self, view: &dyn View) -> Result<Option<Vec<SharedUse>>, ViewError> {
        let records = page(view, &self.rest, PAGE)?;
        let Some((last, _)) = records.last() else { return Ok(None) };
        self.rest = old_extents::all().behind(last);
        let mut policies = Policies::new(view)?;
        let cluster = policies.cluster;
        let mut uses = Vec::new();
        for (key, value) in &records {
            if let Some((place, extent)) = old_extents::decode(key, value)?
                && let Some(&block) = block_of(&extent)
                && self.retired.contains(&block.group.class())
                && let Some((class, _)) = policy_at(view, &mut policies, place)?.coding()
                && losses_max(class, cluster) >= losses_max(block.group.class(), cluster)
            {
                let refs = dump_retention::extent_count(view, block.id)?;
                let target = StorageTarget::only(class, cluster);
                uses.push(SharedUse {
                    inode: place.file,
                    extent,
                    era: Some(place.era),
                    refs,
                    target,
                    is_suspect: true,
                });
            }
        }
        Ok(Some(uses))
    }
}
