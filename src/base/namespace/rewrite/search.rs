//! Finds the files to scan: those that have changed, or all of them, page by page.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use crate::namespace::inodes::lookup::named;
use crate::namespace::inodes::policies::{NO_DIR, Policies, safety};
use crate::namespace::store::keys;
use crate::namespace::store::records::{Block, DirSlot, Inode, Record};
use crate::namespace::store::version_records::is_in_history;
use crate::namespace::store::view::{page, scan};
use crate::namespace::{Change, View, ViewError};
use crate::types::{Cookie, FileKind, INLINE_LEN_MAX, InodeId, RewriteStep};

/// The number of records that are read in one call.
const PAGE: usize = RewriteStep::ITEMS_MAX;
/// Maximum number of ids in [`Changed`]: a few MiB.
const CHANGED_MAX: usize = 100_000;

/// A directory, and a position in it.
type Dentry = (InodeId, Cookie);

/// The changes of the state that matter to the rewriter.
#[derive(Debug, Default)]
pub struct Changed {
    /// True if directories have policies; the caller sets this. If false, `note` ignores changed inodes: a
    /// rename or a new mtime matters only for policies.
    pub has_policies: bool,
    /// Files whose extents, `parent` field, link count or mtime have changed.
    pub files: BTreeSet<InodeId>,
    /// Files that follow the policy of no directory (`parent` is `NO_DIR`), and have just got into that state
    /// or changed their link count. Also files with several names of which one has changed.
    pub relinked: BTreeSet<InodeId>,
    /// The old and the new parent of directories that have moved.
    pub moves: BTreeSet<(InodeId, InodeId)>,
    /// A block has lost some of its references.
    pub is_thinned: bool,
    /// A policy has changed.
    pub has_new_policy: bool,
    /// The sets were full, or a record was unreadable, so some changes are missing.
    pub is_incomplete: bool,
}

impl Changed {
    /// Adds the changes of one run of commands.
    pub fn note(&mut self, changes: &[Change]) {
        self.is_incomplete |= self.files.len() + self.moves.len() >= CHANGED_MAX;
        for Change { key, old, new } in changes {
            let id = InodeId(keys::first(key).unwrap_or_default());
            match (key.first(), old, new) {
                (Some(&keys::POLICY), ..) => self.has_new_policy = true,
                _ if self.is_incomplete => {}
                // Extents within the first 4 KiB are skipped: most files are that small, and have no block.
                (Some(&keys::EXTENT), ..) if keys::second(key) > Some(INLINE_LEN_MAX as u64) => {
                    self.files.insert(id);
                }
                (Some(&keys::BACKREF), ..) if self.has_policies => {
                    self.files.insert(id);
                    self.relinked.insert(id);
                }
                (Some(&keys::BLOCK), Some(old), Some(new)) => {
                    match (Block::decode(old), Block::decode(new)) {
                        (Ok(old), Ok(new)) => self.is_thinned |= new.refs < old.refs,
                        _ => self.is_incomplete = true,
                    }
                }
                (Some(&keys::INODE), Some(old), Some(new)) if self.has_policies => {
                    match (Inode::decode(old), Inode::decode(new)) {
                        (Ok(old), Ok(new)) => self.note_inode(id, &old, &new),
                        _ => self.is_incomplete = true,
                    }
                }
                _ => {}
            }
        }
    }

    fn note_inode(&mut self, id: InodeId, old: &Inode, new: &Inode) {
        if new.is_dir() && old.parent != new.parent {
            self.moves.insert((old.parent, new.parent));
        }
        let is_relinked = (old.parent, old.nlink) != (new.parent, new.nlink);
        // No directory has adopted a file whose bytes were in the metadata until now.
        let needs_adoption = new.nlink > 1 && (old.nlink == 0 || !has_data(old));
        if new.nlink > 0 && has_data(new) && (is_relinked || needs_adoption || old.mtime != new.mtime) {
            self.files.insert(id);
            if needs_adoption || (is_relinked && new.parent == NO_DIR) {
                self.relinked.insert(id);
            }
        }
    }
}

/// True if two directories have the same policy; false if one of them is gone.
///
/// # Errors
/// When the view cannot be read.
pub fn have_same_policy(view: &dyn View, from: InodeId, to: InodeId) -> Result<bool, ViewError> {
    let mut policies = Policies::new(view)?;
    Ok(policies.of_dir(from)?.zip(policies.of_dir(to)?).is_some_and(|(from, to)| from == to))
}

/// True for a file that may have blocks or many inline bytes.
pub(super) fn has_data(inode: &Inode) -> bool {
    let inline_max = if inode.home.is_some() { 0 } else { INLINE_LEN_MAX as u64 };
    inode.kind == FileKind::File && inode.used > inline_max
}

/// True for a file with data that is meant to stay: it has a name, or is a noncurrent version.
pub(super) fn is_worth_a_scan(view: &dyn View, id: InodeId, inode: &Inode) -> Result<bool, ViewError> {
    Ok(has_data(inode) && (inode.nlink > 0 || is_in_history(view, id)?))
}

/// Reads one page of inodes. Returns the files in it that are worth a scan, and the inode after which the
/// next page begins.
///
/// # Errors
/// When the view cannot be read.
pub fn files_after(view: &dyn View, after: InodeId) -> Result<(Vec<InodeId>, Option<InodeId>), ViewError> {
    let mut files = Vec::new();
    let mut last = after;
    let inodes = page(view, &keys::all_inodes().behind(&keys::inode(after)), PAGE)?;
    for (key, value) in &inodes {
        last = InodeId(keys::first(key).unwrap_or(u64::MAX));
        files.extend(is_worth_a_scan(view, last, &Inode::decode(value)?)?.then_some(last));
    }
    Ok((files, (inodes.len() == PAGE).then_some(last)))
}

/// Reads one page of dentries, and looks for files that should follow the policy of the directory that lists
/// them. A file should do so if it follows no directory now, or if it follows a directory with a less safe
/// policy. Returns the step that adopts these files, and the dentry after which the next page begins.
///
/// # Errors
/// When the view cannot be read.
pub fn adoptions(view: &dyn View, after: Dentry) -> Result<(Option<RewriteStep>, Option<Dentry>), ViewError> {
    let mut policies = Policies::new(view)?;
    if policies.is_uniform {
        return Ok((None, None));
    }
    let mut page = Vec::new();
    scan(view, &keys::all_dentries().behind(&keys::dentry(after.0, after.1)), |key, value| {
        let [dir, cookie] = [keys::first(key), keys::second(key)].map(|number| number.unwrap_or(u64::MAX));
        page.push(((InodeId(dir), Cookie(cookie)), DirSlot::decode(value)?.entry));
        Ok(if page.len() < PAGE { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    let cluster = policies.cluster;
    let mut safety = |dir| policies.of_dir(dir).map(|policy| policy.map(|of| safety(of.policy, cluster)));
    let mut adopting = Vec::new();
    for (dentry, entry) in &page {
        let Some(entry) = entry.as_ref().filter(|entry| entry.kind == FileKind::File) else { continue };
        let file = named(view, entry.inode)?;
        if has_data(&file) && file.parent != dentry.0 && safety(dentry.0)? > safety(file.parent)? {
            adopting.push(*dentry);
        }
    }
    let next = page.get(PAGE - 1).map(|(dentry, _)| *dentry);
    Ok(((!adopting.is_empty()).then_some(RewriteStep::Adopt(adopting)), next))
}
