//! Plans the *destaging* of inline writes: their bytes leave the metadata for blocks, like the deferred
//! writes of a journal (decision 0087).
//!
//! Holds: only inline bytes are copied, so the pages of one block may lie anywhere in their file. Each call
//! reads a bounded part of the index (`contents/staged`), and no other extents but those at a file's start.

use super::neighbours::{DISTANCE_MAX, SHORT_MAX};
use super::plan::{Part, Rewrite, short_len};
use super::rules::{Reason, SMALL_MAX};
use super::snapshot_bytes;
use super::tier_and_class::StorageTarget;
use crate::namespace::contents::extents;
use crate::namespace::contents::staged::{self, Staged};
use crate::namespace::inodes::lookup::inode_of;
use crate::namespace::inodes::policies::Policies;
use crate::namespace::ops::rewrite::clone_count;
use crate::namespace::servers::tiers;
use crate::namespace::store::keys;
use crate::namespace::store::view::{corrupt, page};
use crate::namespace::{View, ViewError, delegation_on, edits};
use crate::types::{Claim, Extent, ExtentSource, InodeId, Timestamp};

/// The entries that one call reads. So many whole pages fill the longest block.
const PAGE: usize = 1024;
/// At most this many extents of a file's first 4 KiB go along with its staged ones.
const HEAD_EXTENTS_MAX: usize = 16;

/// The work for one page of the index.
#[derive(Debug, Default)]
pub struct Destaging {
    /// The blocks to write, each with the write rule of its files.
    pub plans: Vec<(Rewrite, u8)>,
    /// The files that their holders must release first.
    pub delegations: Vec<Claim>,
}

/// One pass over the staged extents.
#[derive(Debug)]
pub struct StagedScan {
    /// The last entry that was dealt with; `None` at the end.
    after: Option<(InodeId, u64)>,
    /// The entries of snapshots that are left. They come last.
    old: Option<keys::Range>,
    weight_min: u64,
}

impl StagedScan {
    /// The pass leaves out the files whose staged extents weigh less than `weight_min`. No write replaces
    /// the extents of snapshots, so these do not wait.
    #[must_use]
    pub fn new(weight_min: u64) -> Self {
        Self { after: Some((InodeId(0), 0)), old: Some(keys::Range::prefix(staged::OLD_INDEX)), weight_min }
    }

    /// Plans the next page. Returns `None` at the end of the pass.
    pub fn step(&mut self, view: &dyn View, now: Timestamp) -> Result<Option<Destaging>, ViewError> {
        let Some(after) = self.after.take() else { return self.step_in_snapshots(view) };
        let page = staged::after(view, after, PAGE)?;
        let mut files = Vec::from_iter(page.chunk_by(|a, b| a.file == b.file));
        if page.len() == PAGE {
            // The last file may have more entries, so it begins the next page.
            files.truncate((files.len() - 1).max(1));
            self.after = files.last().and_then(|entries| entries.last()).map(|last| (last.file, last.end));
        }
        files.retain(|entries| {
            entries.len() == PAGE || entries.iter().map(|entry| entry.weight).sum::<u64>() >= self.weight_min
        });
        plan(view, &files, now).map(Some)
    }

    fn step_in_snapshots(&mut self, view: &dyn View) -> Result<Option<Destaging>, ViewError> {
        let Some(range) = self.old.take() else { return Ok(None) };
        let entries = page(view, &range, PAGE)?;
        self.old = entries.get(PAGE - 1).map(|(key, _)| range.behind(key));
        let places = entries.iter().map(|(key, _)| staged::old_place(key)).collect::<Result<Vec<_>, _>>()?;
        Ok(Some(Destaging { plans: snapshot_bytes::destaging(view, &places)?, delegations: Vec::new() }))
    }
}

fn plan(view: &dyn View, files: &[&[Staged]], now: Timestamp) -> Result<Destaging, ViewError> {
    let mut policies = Policies::new(view)?;
    let fast_width = tiers::fast_width(view)?;
    let mut work = Destaging::default();
    let mut last_kin = None;
    for entries in files {
        let inode = entries[0].file;
        let Some(file) = inode_of(view, inode)?.filter(|file| !file.freeing) else { continue };
        let delegation = delegation_on(view, inode)?;
        if delegation.is_some() || edits::is_locked(view, inode)? {
            work.delegations.extend(delegation);
            continue;
        }
        // The directory of a removed file may be gone.
        let policy = policies.inherited_by(inode, &file)?.unwrap_or_default();
        let StorageTarget { class, block_len, .. } =
            StorageTarget::of(&file, policy, policies.cluster, fast_width, now);
        // Files share a block only if `neighbours` can find them all. Under an erasure code, the reader of
        // one file could read the others.
        let kin = (file.size <= SHORT_MAX && class.code().is_none()).then_some((
            file.parent,
            file.uid,
            class,
            inode.0 / DISTANCE_MAX,
        ));
        let mut joins = std::mem::replace(&mut last_kin, kin) == kin && kin.is_some();
        let write_rule = policy.policy.layout(policies.cluster).durable_min;
        let clone_count = clone_count(view, inode)?;
        for extent in inline_extents(view, inode, entries)? {
            let len = short_len(&extent);
            let last = work.plans.pop_if(|(last, _)| joins && last.len + len <= block_len);
            let mut block = last.map_or_else(|| Rewrite::empty(Reason::Fragments, class), |last| last.0);
            block.parts.push(Part { inode, extent, block_offset: block.len, clone_count, era: None });
            block.len += len;
            work.plans.push((block, write_rule));
            joins = true;
        }
    }
    Ok(work)
}

/// The extents of `entries`, after the inline ones at the start of the file.
fn inline_extents(view: &dyn View, file: InodeId, entries: &[Staged]) -> Result<Vec<Extent>, ViewError> {
    let (mut found, _) = extents::touching(view, file, 0, SMALL_MAX, HEAD_EXTENTS_MAX)?;
    found.retain(|extent| extent.end() <= SMALL_MAX && matches!(extent.source, ExtentSource::Inline(_)));
    for &Staged { end, .. } in entries {
        let key = keys::extent(file, end);
        let missing = || corrupt(format!("inode {file} has no staged extent that ends at {end}"));
        found.push(extents::from_record(&key, &view.get(&key)?.ok_or_else(missing)?)?);
    }
    Ok(found)
}
