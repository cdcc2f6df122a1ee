//! Checks that each dentry can be found in its directory, and sorts the dentries by their inodes.

use serde::{Deserialize, Serialize};

use super::two;
use crate::namespace::ViewError;
use crate::namespace::bounded_check::{Checker, hold};
use crate::namespace::dentry::{self, HashRule};
use crate::namespace::inodes::lookup::inode_of;
use crate::namespace::store::keys;
use crate::namespace::store::records::{DirSlot, Record, read};
use crate::types::sorter::Sorted;
use crate::types::{Cookie, FileKind, InodeId, Name};

/// A dentry without its name.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct DentryLink {
    pub(super) dir: InodeId,
    pub(super) cookie: Cookie,
    /// None if the directory is missing.
    pub(super) kind: Option<FileKind>,
}

impl DentryLink {
    pub(super) fn report(self, check: &Checker<'_>, fault: &str) -> Result<(), ViewError> {
        if !check.is_full()
            && let Some(DirSlot { entry: Some(entry), .. }) =
                read(check.view, &keys::dentry(self.dir, self.cookie))?
        {
            check.report(format_args!("dentry {}/{} {fault}", self.dir, entry.name));
        }
        Ok(())
    }
}

pub(super) fn verify(check: &Checker<'_>, rule: HashRule) -> Result<Sorted<InodeId, DentryLink>, ViewError> {
    let mut links = check.sorter();
    let mut displaced = check.sorter();
    let mut last = None;
    let mut is_dir = None;
    check.each(&keys::all_dentries(), |key, value| {
        let (dir, cookie) = two(key)?;
        let slot = DirSlot::decode(value)?;
        let dir = InodeId(dir);
        let cookie = Cookie(cookie);
        if last.replace(dir) != Some(dir) {
            is_dir = inode_of(check.view, dir)?.map(|inode| inode.is_dir());
        }
        hold!(check, is_dir.is_some(), "a dentry is in directory {dir}, which is missing");
        hold!(check, is_dir != Some(false), "a dentry is in inode {dir}, which is not a directory");
        let Some(entry) = slot.entry else {
            hold!(check, slot.chain > 0, "the tombstone at {dir}/{cookie} has an empty chain");
            return Ok(());
        };
        links.push(entry.inode, DentryLink { dir, cookie, kind: is_dir.and(Some(entry.kind)) })?;
        let home = rule.home(&entry.name);
        if home != cookie {
            displaced.push((dir, home, entry.name), cookie)?;
        }
        Ok(())
    })?;
    verify_displaced(check, displaced.finish()?)?;
    Ok(links.finish()?)
}

/// Checks the names that are not in their home slots. Of two equal names, at least one is among them.
fn verify_displaced(
    check: &Checker<'_>,
    mut names: Sorted<(InodeId, Cookie, Name), Cookie>,
) -> Result<(), ViewError> {
    while let Some((key, cookie)) = names.pop()? {
        let (dir, home, name) = &key;
        let slot = read(check.view, &keys::dentry(*dir, *home))?.unwrap_or(DirSlot { chain: 0, entry: None });
        let is_alone = names.peek() != Some(&key) && slot.entry.is_none_or(|entry| entry.name != *name);
        hold!(check, is_alone, "dentry {dir}/{name} exists twice");
        let is_reached = (1..=slot.chain).any(|steps| dentry::behind(*home, steps) == cookie);
        hold!(check, is_reached, "dentry {dir}/{name} cannot be found by its name");
    }
    Ok(())
}
