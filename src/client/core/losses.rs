//! The losses of written bytes in all files of a client, for syncs of directories, the unmount and the
//! status.
//!
//! An open file does not know its directory, so the next sync of any directory reports a loss.
//! Not here: what the openers of the file are told (`file/lost_writes`).

use serde::{Deserialize, Serialize};

use super::super::ClientError;

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct LostWrites {
    count: u64,
    /// True from a loss until a sync of the root has reported it.
    is_untold_at_root: bool,
    /// The same for a sync of any other directory.
    is_untold_below: bool,
}

impl LostWrites {
    pub(crate) const fn count(&self) -> u64 {
        self.count
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(crate) const fn add(&mut self) {
        *self = Self { count: self.count + 1, is_untold_at_root: true, is_untold_below: true };
    }

    /// See [`Client::tell_lost_writes`](crate::Client::tell_lost_writes).
    pub(crate) fn tell(&mut self, is_root: bool) -> Result<(), ClientError> {
        const LOST: &str = "bytes that were written earlier are lost: the log names the file and the reason";
        let is_untold = if is_root { &mut self.is_untold_at_root } else { &mut self.is_untold_below };
        if std::mem::take(is_untold) { Err(std::io::Error::other(LOST).into()) } else { Ok(()) }
    }
}
