//! One run of `put` or `get`, and what each of the two does in its own way.

use indicatif::ProgressBar;
use serde::{Deserialize, Serialize};

use super::super::attributes::{AttributeKeeper, FileAttributes, Kept};
use super::flags::Flags;
use super::report::Report;
use super::side::{CopyRoute, FileId, Side, Stat};
use crate::client::ClientError;
use crate::types::Name;

pub struct CopyJob<'a, C> {
    pub copier: &'a C,
    pub keeper: &'a AttributeKeeper,
    pub flags: &'a Flags,
    pub report: &'a Report<'a>,
}

/// What a name needs, the cheapest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Need {
    Nothing,
    /// The bytes were compared and are equal. A new ctime of the copy spares the next pass that work.
    Stamp,
    Attributes,
    Copy,
}

/// A name of the source, and what the target has under that name.
#[derive(Debug, Serialize, Deserialize)]
pub struct Pair {
    pub route: CopyRoute,
    pub source: Stat,
    pub old: Option<Stat>,
    pub need: Need,
}

/// The copy of another name of the same file.
pub struct Twin {
    pub route: CopyRoute,
    pub id: FileId,
}

/// A finished copy of anything but a directory.
pub struct Stored {
    /// The copy, if the other names of the source can be linked to it.
    pub linkable: Option<FileId>,
    pub kept: Kept,
}

/// Changes the target. Below a root, no method follows a symlink.
pub trait Copier {
    /// How its temporary names begin.
    const TEMPORARY: &'static str;

    fn source(&self) -> &impl Side;
    fn target(&self) -> &impl Side;
    /// True for a name that the target needs for itself, so that `--delete` leaves it.
    fn is_reserved(&self, route: &CopyRoute, old: &Stat) -> bool;
    /// False also if one of the files cannot be read: the copy then mends or reports that.
    async fn has_same_bytes(&self, route: &CopyRoute, source: &Stat, old: &Stat) -> bool;
    async fn make_dir(&self, route: &CopyRoute, source: &FileAttributes) -> Result<Stat, ClientError>;
    async fn chmod_dir(&self, route: &CopyRoute, dir: &Stat, mode: u32) -> Result<(), ClientError>;
    /// Copies anything but a directory, or links it to `twin`.
    async fn copy(&self, pair: &Pair, twin: Option<&Twin>, bar: &ProgressBar) -> Result<Stored, ClientError>;
    /// Gives a regular file or a directory the attributes of its source, durably.
    async fn mend(
        &self,
        route: &CopyRoute,
        source: &FileAttributes,
        copy: &Stat,
    ) -> Result<Kept, ClientError>;
    async fn remove(&self, route: &CopyRoute, old: &Stat) -> Result<(), ClientError>;

    /// True if `old` lies on FAT or exFAT, which have no permissions, and coarse times.
    fn is_on_fat(&self, _old: &Stat) -> bool {
        false
    }

    /// What the target shows at `route`, if it takes that name for its entry `listed`.
    async fn alias(&self, _route: &CopyRoute, _listed: &Name) -> Option<Stat> {
        None
    }

    /// The settings of a directory that end with it, and that no copy brings back.
    async fn settings(&self, _route: &CopyRoute, _dir: &Stat) -> Result<Vec<&'static str>, ClientError> {
        Ok(Vec::new())
    }

    /// True if a running copy is known to use this temporary file.
    async fn is_in_use(&self, _route: &CopyRoute) -> bool {
        false
    }

    /// Removes the temporary names of this command's failed copies.
    async fn clean_up(&self) -> Result<(), ClientError> {
        Ok(())
    }
}
