//! Applies the steps of the rewriter. A step sets a policy, swaps a new block into files, or tells files
//! which directory's policy to follow. A swap is a compare-and-swap: it replaces only the ranges that nobody
//! has changed since the rewriter read them.
//!
//! Holds: no step changes the contents or an attribute of a file, not even its version. So a swap need not
//! wait for a claim, and a writer does not notice it. Not here: which step is right (`rewrite`).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::{backup, delegation, level, nodes};
use crate::namespace::contents::dump_history::Backups;
use crate::namespace::contents::dump_retention;
use crate::namespace::contents::extents::{self, Edit};
use crate::namespace::contents::routes::Routes;
use crate::namespace::inodes::policies::{self, NO_DIR, losses_max};
use crate::namespace::store::records::{DirSlot, Reclaim, Record, read, records};
use crate::namespace::store::{keys, version_records};
use crate::namespace::txn::Step;
use crate::namespace::{Txn, View, ViewError, edits};
use crate::types::{
    BlockRef, Cookie, Copied, Extent, ExtentSource, FileKind, FilesOrder, FsError, InodeId, Level, Policy,
    RewriteStep, SessionId, SwapPiece, Timestamp, UpdateReply,
};

/// A swap looks at so many extents in the range of one piece. That bounds the work of its command.
const PARTS_MAX: usize = 32;

/// Counts the clone operations that had a file as their source or target. Several files share one counter, so
/// that the table of counters stays small.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CloneCount(pub(crate) u64);

records! { CloneCount = "clone count"; }

pub(crate) fn rewrite(txn: &mut Txn<'_>, at: Timestamp, step: &RewriteStep) -> Step<UpdateReply> {
    match step {
        RewriteStep::Order(FilesOrder::Policy { dir, old, new }) => set_policy(txn, *dir, *old, *new)?,
        RewriteStep::Order(FilesOrder::Dumping) => backup::dump_begins(txn, at)?,
        RewriteStep::Swap { block, pieces } => swap(txn, at, *block, pieces)?,
        RewriteStep::Adopt(dentries) => {
            dentries.iter().try_for_each(|(dir, cookie)| adopt(txn, *dir, *cookie))?;
        }
        RewriteStep::Release(until) => dump_retention::release(&txn.records, *until, SessionId(0))?,
    }
    Ok(UpdateReply::Done)
}

fn set_policy(txn: &mut Txn<'_>, dir: InodeId, old: Policy, new: Policy) -> Step<()> {
    txn.dir(dir)?;
    new.check().map_err(|_| FsError::Invalid)?;
    if policies::own(&txn.records, dir)?.policy != old {
        return Err(FsError::Busy.into());
    }
    if new == Policy::default() {
        txn.records.delete(&keys::policy(dir))?;
    } else {
        txn.records.put(&keys::policy(dir), &new)?;
    }
    // Clients forget the policies that they know when they hear of a new epoch.
    nodes::map_changed(txn)?;
    Ok(())
}

/// Checks the new block of a swap, and returns it as extents store it.
pub(in crate::namespace) fn admit_block(txn: &Txn<'_>, named: BlockRef) -> Step<BlockRef> {
    let block = BlockRef { group: Routes::new(&txn.records).tag_to_store(&named)?, ..named };
    // The session that wrote the block must still be open: once it has ended, data servers delete its
    // unpublished blocks.
    txn.records.get(&keys::session(block.id.session))?.ok_or(FsError::SessionExpired)?;
    extents::admit(&txn.records, block.id.session, &block, named.group)?;
    Ok(block)
}

fn swap(txn: &mut Txn<'_>, at: Timestamp, named: BlockRef, pieces: &[SwapPiece]) -> Step<()> {
    let block = admit_block(txn, named)?;
    let mut runs = Vec::<(InodeId, Extent)>::new();
    let mut dumped = BTreeMap::new();
    let mut before = (NO_DIR, 0);
    let mut is_void = false;
    let dumps = dump_retention::Dumps::read(&txn.records)?;
    let backups = Backups::read(&txn.records)?;
    let takes_parts = level::is_reached(txn, Level::INLINE_WRITES)?;
    let cluster = txn.founded()?.layout;
    let losses = |block: BlockRef| losses_max(block.group.class(), cluster);
    for &SwapPiece { inode, clone_count: counted, offset, len, was, block_offset } in pieces {
        let new = extents::checked(
            &Extent { offset, len, source: ExtentSource::Block { block, block_offset } },
            0,
        )?;
        if (inode, offset) < std::mem::replace(&mut before, (inode, new.end())) {
            return Err(FsError::Invalid.into());
        }
        is_void |= clone_count(&txn.records, inode)? != counted
            || delegation::standing(txn, inode)?.is_some()
            || edits::is_locked(&txn.records, inode)?;
        let Some(file) = txn.any_inode(inode)?.filter(|file| !file.freeing).cloned() else { continue };
        for old in unchanged(&txn.records, inode, &new, was, takes_parts)? {
            // The version may have been locked after the plan was made.
            is_void |= matches!(old.source, ExtentSource::Block { block, .. } if losses(named) < losses(block))
                && version_records::is_locked(&txn.records, inode)?;
            if let ExtentSource::Block { block, .. } = old.source
                && dumps.need(&file, block.id, at, backups.as_ref())
            {
                dumped.insert(block.id, block);
            }
            let part = extents::part(&new, old.offset, old.end());
            match runs.last_mut() {
                Some((last, run)) if *last == inode && continues(run, &part) => run.len += part.len,
                _ => runs.push((inode, part)),
            }
        }
    }

    // The swap is void if a file was cloned after the plan was made: the clone keeps the old blocks, so the
    // bytes would be stored twice. A delegation on a file voids the swap too: the holder has a copy of the
    // extents, and would go on reading the old blocks. So does a long edit, whose tasks name keys.
    if is_void || runs.is_empty() {
        if txn.records.get(&keys::block(block.id))?.is_none() {
            txn.records.put(&keys::reclaim(block.id), &Reclaim { group: block.group })?;
        }
        return Ok(());
    }
    dumped.values().try_for_each(|block| dump_retention::retain(&txn.records, block, at))?;
    for (inode, mut run) in runs {
        // An earlier step may have moved the bytes right before this range into the same block. If so, join
        // the two extents.
        let (near, _) = extents::touching(&txn.records, inode, run.offset.saturating_sub(1), run.offset, 1)?;
        if let Some(near) = near.into_iter().find(|near| continues(near, &run)) {
            run = Extent { len: near.len + run.len, ..near };
        }
        let is_first = run.offset == 0;
        let mut edit = Edit::new(&txn.records, inode);
        edit.insert(run)?;
        edit.write_counts()?;
        txn.with_inode(inode, |file| {
            if is_first || file.home.is_none() {
                file.home = Some(named.group);
            }
        })?;
    }
    Ok(())
}

/// The extents in the range of `piece` that still have the bytes that were copied. With `takes_parts`, these
/// include what a write has left of a block's range, which would otherwise keep the whole old block.
fn unchanged(
    view: &dyn View,
    inode: InodeId,
    piece: &Extent,
    was: Copied,
    takes_parts: bool,
) -> Result<Vec<Extent>, ViewError> {
    let (Copied::Block(id, start), true) = (was, takes_parts) else {
        return Ok(Vec::from_iter(range_now(view, inode, piece)?.filter(|old| copied(old) == Some(was))));
    };
    let is_in_place = |part: &Extent| {
        let wanted = u32::try_from(u64::from(start) + (part.offset - piece.offset));
        wanted.is_ok_and(|wanted| copied(part) == Some(Copied::Block(id, wanted)))
    };
    let (there, _) = extents::touching(view, inode, piece.offset, piece.end(), PARTS_MAX)?;
    Ok(there.iter().map(|old| extents::part(old, piece.offset, piece.end())).filter(is_in_place).collect())
}

/// The current contents of the file in the range of `extent`; none unless one extent covers the whole range.
pub(crate) fn range_now(
    view: &dyn View,
    inode: InodeId,
    extent: &Extent,
) -> Result<Option<Extent>, ViewError> {
    let (there, _) = extents::touching(view, inode, extent.offset, extent.end(), 1)?;
    let whole = there.first().filter(|there| there.offset <= extent.offset && there.end() >= extent.end());
    Ok(whole.map(|there| extents::part(there, extent.offset, extent.end())))
}

/// A value that identifies the bytes of an extent: their place in a block, or a hash of inline bytes. None
/// for reserved zeros, which are never copied.
pub(crate) fn copied(extent: &Extent) -> Option<Copied> {
    match &extent.source {
        ExtentSource::Block { block, block_offset } => Some(Copied::Block(block.id, *block_offset)),
        ExtentSource::Inline(bytes) => Some(Copied::Inline(xxh3_128(bytes))),
        ExtentSource::Zero => None,
    }
}

/// True if `b` follows `a` both in the file and in the same block.
fn continues(a: &Extent, b: &Extent) -> bool {
    let (
        ExtentSource::Block { block: x, block_offset: from },
        ExtentSource::Block { block: y, block_offset: to },
    ) = (&a.source, &b.source)
    else {
        return false;
    };
    x.id == y.id && a.end() == b.offset && u64::from(*from) + a.len == u64::from(*to)
}

pub(crate) fn clone_count(view: &dyn View, file: InodeId) -> Result<u64, ViewError> {
    Ok(read::<CloneCount>(view, &keys::clone_count(file))?.unwrap_or_default().0)
}

/// Voids the swaps that were planned for these files, because the files share blocks from now on.
pub(super) fn note_clone(txn: &Txn<'_>, files: [InodeId; 2]) -> Result<(), ViewError> {
    if level::is_reached(txn, Level::POLICIES)? {
        for file in files {
            let count = clone_count(&txn.records, file)?.wrapping_add(1);
            txn.records.put(&keys::clone_count(file), &CloneCount(count))?;
        }
    }
    Ok(())
}

/// Makes a file follow the policy of `dir`, if that policy is safer than the one that the file follows now.
/// The file is the entry of `dir` at `cookie`.
fn adopt(txn: &mut Txn<'_>, dir: InodeId, cookie: Cookie) -> Result<(), ViewError> {
    let entry = read::<DirSlot>(&txn.records, &keys::dentry(dir, cookie))?.and_then(|slot| slot.entry);
    let Some(entry) = entry.filter(|entry| entry.kind == FileKind::File) else { return Ok(()) };
    let cluster = txn.founded()?.layout;
    let followed = txn.named(entry.inode)?.parent;
    let mut safety = |dir| {
        policies::of_dir_in(txn, dir).map(|policy| policy.map(|of| policies::safety(of.policy, cluster)))
    };
    if safety(dir)? > safety(followed)? {
        txn.with_inode(entry.inode, |file| file.parent = dir)?;
    }
    Ok(())
}
