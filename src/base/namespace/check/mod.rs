//! The fsck of the namespace: it checks all invariants and reports violations, but repairs nothing.
//!
//! Tests check the invariants after every command; operators check them on a frozen copy of the state. The
//! check reads tables in the order of their keys, and its memory does not grow with the files;
//! `bounded_check` has the tools for that.
//!
//! What must hold:
//! - Every dentry leads to an inode of the kind that it names, and stands where a lookup of its name finds
//!   it.
//! - Link counts and directory sizes are exact.
//! - Every directory is in the tree below the root, has one dentry and knows its parent.
//! - An inode without a dentry is an orphan, in the trash, or in the history of a bucket.
//! - The versions of a key are linked in their order, and only the current one has a name.
//! - Extents do not overlap, lie within their file and agree with their block.
//! - Reference counts and totals are exact.
//! - Held locks do not conflict, and a request waits for a lock only while something is in its way.
//! - Nothing belongs to an inode or a session that is gone, and no id is above its counter.

mod contents;
mod dentries;
mod histories;
mod inodes;
mod sessions;
#[cfg(test)]
mod tests;
mod tree;

use std::sync::Arc;

use super::bounded_check::{Checker, hold};
use super::dentry::sorted;
use super::ops::nodes;
use super::store::keys;
use super::store::read_ahead::ReadAhead;
use super::store::records::{Healthy, Inode, Superblock, read};
use super::store::view::corrupt;
use super::{View, ViewError, snapshots, space};
use crate::types::InodeId;
use crate::types::sorter::{MemoryScratch, Scratch};

/// Tests every invariant of a namespace that fits into memory. Returns one line for each violation, at most
/// 1,000.
///
/// # Errors
/// When the view cannot be read or a record cannot be decoded.
pub fn check(view: &dyn View) -> Result<Vec<String>, ViewError> {
    let check = Checker::new(view, Arc::new(MemoryScratch { buffer_len: usize::MAX }));
    verify(&check).map(|_| check.into_violations())
}

/// As [`check`], for a namespace of any size. Also returns the number of blocks.
///
/// # Errors
/// Those of [`check`] and of `scratch`.
pub fn check_with(view: &dyn View, scratch: Arc<dyn Scratch>) -> Result<(Vec<String>, u64), ViewError> {
    let view = ReadAhead::new(view);
    let check = Checker::new(&view, scratch);
    let block_count = verify(&check)?;
    Ok((check.into_violations(), block_count))
}

/// Returns the number of blocks.
fn verify(check: &Checker<'_>) -> Result<u64, ViewError> {
    let Some(superblock) = read::<Superblock>(check.view, keys::SUPERBLOCK)? else {
        check.report("the superblock is missing");
        return Ok(0);
    };
    if superblock.restoring.is_some() {
        check.report("the namespace is being restored from a dump");
        return Ok(0);
    }
    inodes::verify(check, &superblock)?;
    sorted::verify(check)?;
    histories::verify(check)?;
    snapshots::verify(check)?;
    let block_count = contents::verify(check, &superblock)?;
    sessions::verify(check, &superblock)?;
    super::holders::reserved_ids::verify(check)?;
    let healthy = Healthy::encode(&nodes::healthy_groups(check.view)?);
    let is_current = check.view.get(keys::HEALTHY)? == Some(healthy);
    hold!(check, is_current, "the list of groups whose members are all up is outdated");
    match space::verify(check) {
        // An unreadable record of quotas must not hide what is wrong with the files.
        Err(error) if check.has_violations() => check.report(error),
        verified => verified?,
    }
    super::contents::pending::verify(check)?;
    super::contents::staged::verify(check)?;
    super::site_steps::verify(check)?;
    Ok(block_count)
}

fn each_inode(
    check: &Checker<'_>,
    mut visit: impl FnMut(InodeId, &Inode) -> Result<(), ViewError>,
) -> Result<(), ViewError> {
    check.each(&keys::all_inodes(), |key, value| visit(subject(key)?, &Inode::decode(value)?))
}

fn exists(check: &Checker<'_>, id: InodeId) -> Result<bool, ViewError> {
    Ok(check.view.get(&keys::inode(id))?.is_some())
}

/// The inode in a key that has nothing else.
fn subject(key: &[u8]) -> Result<InodeId, ViewError> {
    if key.len() == 9 { one(key).map(InodeId) } else { Err(wrong_length(key)) }
}

/// The first number of a key.
fn one(key: &[u8]) -> Result<u64, ViewError> {
    keys::first(key).ok_or_else(|| wrong_length(key))
}

/// The two numbers of a key.
fn two(key: &[u8]) -> Result<(u64, u64), ViewError> {
    keys::first(key).zip(keys::second(key)).ok_or_else(|| wrong_length(key))
}

fn wrong_length(key: &[u8]) -> ViewError {
    corrupt(format!("key {key:02x?} has a wrong length"))
}
