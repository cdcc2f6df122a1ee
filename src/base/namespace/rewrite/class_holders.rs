//! Finds what keeps blocks in storage classes that no policy names, so that a refusal can name it.
//!
//! No record leads from a block to its holders, so this is a scan, which the caller may end at any page.

use std::collections::{BTreeMap, BTreeSet};

use super::rules::block_of;
use crate::namespace::contents::extents;
use crate::namespace::inodes::lookup::inode_of;
use crate::namespace::snapshots::old_extents;
use crate::namespace::store::keys::{self, Range};
use crate::namespace::store::records::Record;
use crate::namespace::store::version_records;
use crate::namespace::store::view::page;
use crate::namespace::{View, ViewError};
use crate::types::{BlockRef, Extent, StorageClass, Timestamp};

/// The records of each table that one call reads.
const PAGE: usize = 256;
/// The snapshots that are named for one class.
const NAMED_MAX: usize = 5;

/// What has blocks of one class.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClassHolders {
    /// Files and versions that the rewriter converts.
    pub has_files: bool,
    /// Files without a name: in the trash, or still open.
    pub has_removed_files: bool,
    /// The key of one locked version.
    pub locked_key: Option<String>,
    /// Some of the snapshots, as `DIR@NAME`.
    pub snapshots: BTreeSet<String>,
    /// Blocks are retained for dumps.
    pub has_dumps: bool,
}

type Visit = fn(&mut HolderScan, &dyn View, &[u8], &[u8]) -> Result<(), ViewError>;

/// One pass over all references to blocks.
pub struct HolderScan {
    /// The holders so far.
    pub found: BTreeMap<StorageClass, ClassHolders>,
    /// What is left of each table.
    tables: Vec<(Range, Visit)>,
}

impl HolderScan {
    /// Looks for the holders of `classes`.
    pub fn new(classes: impl Iterator<Item = StorageClass>) -> Self {
        let tables: [(Range, Visit); 3] = [
            (keys::all_extents(), Self::visit_live),
            (old_extents::all(), Self::visit_old),
            (keys::retained_before(Timestamp(i64::MAX)), |scan, _, _, value| scan.visit_retained(value)),
        ];
        Self { found: classes.map(|class| (class, ClassHolders::default())).collect(), tables: tables.into() }
    }

    /// Reads the next page of each table. False at the end.
    pub fn step(&mut self, view: &dyn View) -> Result<bool, ViewError> {
        for (range, visit) in std::mem::take(&mut self.tables) {
            let records = page(view, &range, PAGE)?;
            for (key, value) in &records {
                visit(self, view, key, value)?;
            }
            self.tables.extend(records.get(PAGE - 1).map(|(last, _)| (range.behind(last), visit)));
        }
        Ok(!self.tables.is_empty() && !self.found.is_empty())
    }

    fn holders_of(&mut self, extent: &Extent) -> Option<&mut ClassHolders> {
        self.found.get_mut(&block_of(extent)?.group.class())
    }

    fn visit_live(&mut self, view: &dyn View, key: &[u8], value: &[u8]) -> Result<(), ViewError> {
        let holders = self.holders_of(&extents::from_record(key, value)?);
        let Some((holders, id)) = holders.zip(keys::subject(key)) else { return Ok(()) };
        if version_records::is_locked(view, id)? {
            let version = version_records::versioned(view, id)?;
            holders.locked_key = version.map(|version| String::from_utf8_lossy(&version.key.key).into());
        } else if inode_of(view, id)?.is_some_and(|file| file.nlink > 0)
            || version_records::is_in_history(view, id)?
        {
            holders.has_files = true;
        } else {
            holders.has_removed_files = true;
        }
        Ok(())
    }

    fn visit_old(&mut self, view: &dyn View, key: &[u8], value: &[u8]) -> Result<(), ViewError> {
        if let Some((place, extent)) = old_extents::decode(key, value)?
            && let Some(holders) = self.holders_of(&extent)
            && holders.snapshots.len() < NAMED_MAX
        {
            let keepers = old_extents::keepers(view, place)?;
            holders.snapshots.extend(keepers.iter().map(|one| format!("{}@{}", one.path, one.name)));
        }
        Ok(())
    }

    fn visit_retained(&mut self, value: &[u8]) -> Result<(), ViewError> {
        if let Some(holders) = self.found.get_mut(&BlockRef::decode(value)?.group.class()) {
            holders.has_dumps = true;
        }
        Ok(())
    }
}
