//! The changes that a survey has found necessary, each kind in the order in which it is carried out.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::HashMap;

use serde::{Deserialize, Serialize};

use super::job::{Need, Pair};
use super::side::{CopyRoute, FileId, Stat};
use super::spool::Spool;
use crate::client::ClientError;

/// Orders names by their depth, so that a directory comes before its entries.
pub type TopDown = (usize, CopyRoute);
pub type BottomUp = (Reverse<usize>, CopyRoute);

pub fn top_down(route: &CopyRoute) -> TopDown {
    (route.names.len(), route.clone())
}

pub fn bottom_up(route: &CopyRoute) -> BottomUp {
    (Reverse(route.names.len()), route.clone())
}

/// Brings the names of a file together.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FileKey {
    Single(CopyRoute),
    Linked(FileId),
}

/// Why a name that only the target has is not deleted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Spared {
    Unasked,
    Unproven,
    Excluded,
    Reserved,
    Foreign,
}

impl Spared {
    pub const fn reason(self) -> &'static str {
        match self {
            Self::Unasked => "only --delete removes that",
            Self::Unproven => "nothing is deleted until all names can be listed",
            Self::Excluded => "--exclude protects that; remove it, or exclude the directory too",
            Self::Reserved => "that name is reserved; remove it once no other command uses it",
            Self::Foreign => "that is on another filesystem; unmount it",
        }
    }
}

#[derive(Default)]
pub struct CopyPlan {
    /// All directories of the source.
    pub dirs: Spool<TopDown, Pair>,
    /// The directories whose entries change. They may repeat.
    pub touched: Spool<TopDown, ()>,
    last_touched: RefCell<Option<CopyRoute>>,
    /// The first name of a file is the one that needs least.
    pub files: Spool<FileKey, Pair>,
    pub file_count: Cell<u64>,
    pub copied_len: Cell<u64>,
    /// Directories to be deleted whose mode forbids that to their owner.
    pub protected: Spool<TopDown, Stat>,
    /// The contents of directories whose names go to other kinds of files.
    pub in_the_way: Spool<BottomUp, Stat>,
    pub extraneous: Spool<BottomUp, Stat>,
    pub leftovers: Spool<BottomUp, Stat>,
    /// The directories that cannot be emptied, each with one name that stays below it.
    blocked: RefCell<HashMap<CopyRoute, (Spared, CopyRoute)>>,
    /// True if something could not be listed. Then nothing proves that the source lacks a name.
    pub has_gaps: Cell<bool>,
}

impl CopyPlan {
    /// Notes that `route` stays, so that the directories above it cannot go.
    pub fn spare(&self, route: &CopyRoute, why: Spared) {
        let mut blocked = self.blocked.borrow_mut();
        let cause = (why, route.clone());
        for dir in std::iter::successors(route.parent(), CopyRoute::parent) {
            if blocked.get(&dir).is_none_or(|known| cause < *known) {
                blocked.insert(dir, cause.clone());
            }
        }
    }

    pub fn blocker_of(&self, dir: &CopyRoute) -> Option<(Spared, CopyRoute)> {
        self.blocked.borrow().get(dir).cloned()
    }

    /// Notes that a name is made, replaced or removed.
    pub async fn touch_parent(&self, route: &CopyRoute) -> Result<(), ClientError> {
        let Some(dir) = route.parent() else { return Ok(()) };
        if self.last_touched.replace(Some(dir.clone())).as_ref() == Some(&dir) {
            return Ok(());
        }
        self.touched.push(top_down(&dir), ()).await
    }

    /// Adds all names of one file.
    pub async fn add_file(&self, names: Vec<Pair>) -> Result<(), ClientError> {
        let copied = names.first().filter(|first| first.need == Need::Copy && first.source.is_file());
        self.copied_len
            .set(self.copied_len.get().saturating_add(copied.map_or(0, |first| first.source.size)));
        self.file_count.set(self.file_count.get() + 1);
        let is_single = names.len() == 1;
        for pair in names {
            // A file that changes after the survey is copied, even if it needed only attributes.
            self.touch_parent(&pair.route).await?;
            let key =
                if is_single { FileKey::Single(pair.route.clone()) } else { FileKey::Linked(pair.source.id) };
            self.files.push(key, pair).await?;
        }
        Ok(())
    }
}
