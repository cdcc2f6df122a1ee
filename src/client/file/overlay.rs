//! The effects of a file's unpublished writes on its attributes.
//!
//! `file` keeps an [`Overlay`] for each file; a `stat` applies it to the attributes from the cluster. Holds:
//! a writer sees the new size and times, and the cleared setuid bit, at once.
//! Not here: the bytes (`file`).

use std::time::Duration;

use crate::ClientError;
use crate::runtime::{self, Instant};
use crate::types::{Attr, FsError, Timestamp};
use crate::wire::claims::Written;

const S_ISUID: u32 = 0o4000;
const S_ISGID: u32 = 0o2000;
const S_IXGRP: u32 = 0o010;

/// Unpublished writes. The default value stands for none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Overlay {
    end: u64,
    /// How many bytes were written. Bytes that were written again during their upload count twice.
    len: u64,
    written_at: Option<Timestamp>,
    since: Option<Instant>,
    unprivileged: bool,
    /// True if a sync of the file has returned an error for these bytes.
    told: bool,
    pub(super) obstacle: Option<Obstacle>,
}

/// Why writes are not stored. It lasts until a flush succeeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// The cluster has not answered a question, but no attempt to store has failed yet.
    Silence,
    /// An attempt has failed. `refusal` is `None` if the cluster has given no definite answer.
    Failure { at: Instant, refusal: Option<FsError> },
}

impl Overlay {
    /// Records a write that ends at `end` and adds `len` dirty bytes. A write without root's rights clears
    /// setuid and setgid.
    pub(super) fn wrote(&mut self, end: u64, len: u64, unprivileged: bool) {
        self.end = self.end.max(end);
        self.len = self.len.saturating_add(len);
        self.written_at = Some(runtime::wall_clock());
        self.since.get_or_insert_with(runtime::now);
        self.unprivileged |= unprivileged;
        self.told = false;
    }

    /// The writes, as another client is told of them.
    pub(super) fn written(&self) -> Option<Written> {
        Some(Written { end: self.end, len: self.len, at: self.written_at?, unprivileged: self.unprivileged })
    }

    /// The writes of another client.
    pub(super) fn of(Written { end, len, at, unprivileged }: Written) -> Self {
        Self { end: end.min(i64::MAX as u64), len, written_at: Some(at), unprivileged, ..Self::default() }
    }

    /// The time of the last write.
    pub(super) const fn written_at(&self) -> Option<Timestamp> {
        self.written_at
    }

    /// Records that a sync returned an error for these writes.
    pub(super) fn was_told(&mut self) {
        self.told = !self.is_empty();
    }

    /// Records that an attempt to store these writes has failed.
    pub(super) fn failed(&mut self, error: &ClientError) {
        if !self.is_empty() {
            self.obstacle = Some(Obstacle::Failure { at: runtime::now(), refusal: error.fs() });
        }
    }

    /// True if the servers or a quota were full at the last attempt to store these writes.
    #[must_use]
    pub const fn lacks_room(&self) -> bool {
        matches!(
            self.obstacle,
            Some(Obstacle::Failure { refusal: Some(FsError::NoSpace | FsError::Quota), .. })
        )
    }

    /// True if there are unpublished writes and no sync has returned an error for them.
    pub(super) const fn is_untold(&self) -> bool {
        !self.is_empty() && !self.told
    }

    /// True if the oldest unpublished write is older than `age`.
    #[must_use]
    pub fn is_older_than(&self, age: Duration) -> bool {
        self.since.is_some_and(|since| since.elapsed() >= age)
    }

    /// Records a truncate. `len` is the number of unpublished bytes that remain. `end` is the offset at which
    /// they end, or 0 if none remain.
    pub(super) fn cut(&mut self, end: u64, len: u64) {
        if end == 0 {
            *self = Self::default();
        }
        self.end = end;
        self.len = len;
    }

    /// Records that only the writes from `since` on are unpublished: `len` bytes, which end at `end`.
    pub(super) const fn keep_later(&mut self, since: Instant, end: u64, len: u64) {
        self.since = Some(since);
        self.end = end;
        self.len = len;
    }

    /// True if there are no unpublished writes.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.written_at.is_none()
    }

    /// Applies the effects of the writes to attributes from the cluster.
    pub fn apply(&self, attr: &mut Attr) {
        let Some(at) = self.written_at else { return };
        // Count unpublished bytes as used, because programs that copy sparse files treat a file without used
        // bytes as one hole. A write over published bytes should add nothing to `used`, but the overlay
        // cannot recognize such a write. So every write counts, up to a limit: the length of the file's
        // holes, plus the length by which the writes extend the file.
        let holes = attr.size.saturating_sub(attr.used);
        let room = holes.saturating_add(self.end.saturating_sub(attr.size));
        attr.used = attr.used.saturating_add(self.len.min(room));
        attr.size = attr.size.max(self.end);
        (attr.mtime, attr.ctime) = attr.times_after_write(at);
        if self.unprivileged {
            attr.mode &= !S_ISUID;
            if attr.mode & S_IXGRP != 0 {
                attr.mode &= !S_ISGID;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{FileKind, InodeId, Version};

    /// Applies the overlay to a file with the published values `size` and `used`, and returns the new values.
    fn shown(overlay: Overlay, (size, used): (u64, u64)) -> (u64, u64) {
        let time = Timestamp::from_parts(1, 0);
        let mut attr = Attr {
            inode: InodeId(2),
            kind: FileKind::File,
            mode: 0o644,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            size,
            used,
            atime: time,
            mtime: time,
            ctime: time,
            btime: time,
            version: Version(1),
        };
        overlay.apply(&mut attr);
        (attr.size, attr.used)
    }

    /// Unpublished bytes count in `Attr::used`. If `used` were 0, `tar --sparse` would take the file for one
    /// hole and archive only zeros.
    #[test]
    fn unpublished_bytes_count_as_used() {
        let mut overlay = Overlay::default();
        assert_eq!(shown(overlay, (10, 0)), (10, 0), "a hole");
        overlay.wrote(100, 100, false);
        assert_eq!(shown(overlay, (0, 0)), (100, 100), "a new file");
        assert_eq!(shown(overlay, (100, 100)), (100, 100), "overwritten");
        assert_eq!(shown(overlay, (60, 60)), (100, 100), "overwritten and extended");
        assert_eq!(shown(overlay, (1000, 0)), (1000, 100), "in a hole");
        assert_eq!(shown(overlay, (1000, 950)), (1000, 1000), "at most as much as the holes");
        assert_eq!(shown(overlay, (0, 500)), (100, 600), "space is reserved after the end");
        overlay.wrote(100, 100, false);
        assert_eq!(shown(overlay, (0, 0)), (100, 100), "written again during its upload");
        overlay.cut(40, 40);
        assert_eq!(shown(overlay, (40, 0)), (40, 40));
    }
}
