//! The losses of written bytes in all files of a client, for syncs of directories, the unmount and the
//! status.
//!
//! Holds: the next sync of each directory above the file reports a loss; of any directory, if those are
//! unknown.
//! Not here: what the openers of the file are told (`file/lost_writes`).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::super::ClientError;
use crate::types::InodeId;

/// Beyond this many directories with a loss, further ones count as unknown.
const DIRS_MAX: usize = 1 << 16;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct LostWrites {
    count: u64,
    /// True from a loss until a sync of the root has reported it.
    is_untold_at_root: bool,
    /// The same for a sync of any other directory.
    is_untold_below: bool,
    /// The directories whose next sync reports a loss.
    #[serde(default)]
    untold: BTreeSet<InodeId>,
}

impl LostWrites {
    pub(crate) const fn count(&self) -> u64 {
        self.count
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(crate) fn add(&mut self, dirs: Vec<InodeId>) {
        (self.count, self.is_untold_at_root) = (self.count + 1, true);
        if dirs.is_empty() || self.untold.len() >= DIRS_MAX {
            self.is_untold_below = true;
        } else {
            self.untold.extend(dirs);
        }
    }

    /// See [`Client::tell_lost_writes`](crate::Client::tell_lost_writes).
    pub(crate) fn tell(&mut self, dir: Option<InodeId>) -> Result<(), ClientError> {
        const LOST: &str = "bytes that were written earlier are lost: the log names the file and the reason";
        let is_untold = match dir {
            None => std::mem::take(&mut self.is_untold_at_root),
            Some(dir) => self.untold.remove(&dir) || std::mem::take(&mut self.is_untold_below),
        };
        if is_untold { Err(std::io::Error::other(LOST).into()) } else { Ok(()) }
    }
}
