//! Which answers a kernel may cache, and how that delays recalls.
//!
//! A mount gives the kernel names and attributes with a short time to live, so that one system call does not
//! ask for the same directory several times. The mount cannot invalidate them without kernel locks that other
//! calls hold. So a recall of such records is confirmed only when their time to live is over. For a while
//! after that, the kernel must not cache any name or attribute from the directory of the recalled inode.
//! Otherwise clients that change the directory in turns would wait for each other's kernels at every update.

use std::collections::HashMap;
use std::time::Duration;

use crate::runtime::Instant;
use crate::types::{InodeId, Query, QueryReply};

/// How long a kernel keeps an answer: longer than one call of a program takes.
pub(in crate::client) const TTL: Duration = Duration::from_millis(10);
/// How long the kernel may really keep an answer. This exceeds [`TTL`] because the kernel counts from the
/// moment when the calling thread receives the answer, and in ticks of up to 10 ms.
pub(in crate::client) const KEPT: Duration = Duration::from_millis(25);
/// After other clients have changed a directory, the kernel must not cache names or attributes from it for
/// this long.
const QUIET: Duration = Duration::from_secs(5);
/// Maximum number of inodes remembered. Beyond that, the kernel must not cache new answers until some inodes
/// have expired.
const INODES_MAX: usize = 1 << 16;

/// The answers that a kernel may still have in its cache.
#[derive(Debug, Default)]
pub(super) struct Shown {
    /// For each inode: until when a kernel may cache an answer about it, and the directory in which the inode
    /// was shown.
    until: HashMap<InodeId, (Instant, InodeId)>,
    /// Directories and inodes that other clients have changed, each with the time until which the kernel must
    /// not cache it.
    quiet: HashMap<InodeId, Instant>,
}

impl Shown {
    /// Notes that a kernel is about to get an answer whose lease ends at `leased`. Returns how long the
    /// kernel may keep the answer; zero: not at all.
    pub(super) fn show(
        &mut self,
        query: &Query,
        reply: &QueryReply,
        leased: Instant,
        now: Instant,
    ) -> Duration {
        let Some(dir) = query.subject() else { return Duration::ZERO };
        let until = now + KEPT;
        let is_quiet = |inode| self.quiet.get(&inode).is_some_and(|until| *until > now);
        let attrs = reply.attrs();
        if until > leased || is_quiet(dir) || attrs.iter().any(|attr| is_quiet(attr.inode)) {
            return Duration::ZERO;
        }
        if self.until.len() + attrs.len() > INODES_MAX {
            self.until.retain(|_, (until, _)| *until > now);
            if self.until.len() + attrs.len() > INODES_MAX {
                return Duration::ZERO;
            }
        }
        let told = attrs.iter().map(|attr| attr.inode).chain([dir]);
        self.until.extend(told.map(|inode| (inode, (until, dir))));
        TTL
    }

    /// True if a kernel may still cache an answer about an inode.
    pub(super) fn is_kept(&self, inode: InodeId, now: Instant) -> bool {
        self.until.get(&inode).is_some_and(|(until, _)| *until > now)
    }

    /// Notes that the records of an inode were recalled. Returns the moment from which no kernel caches them;
    /// `None` if no kernel caches them now.
    pub(super) fn recall(&mut self, inode: InodeId, now: Instant) -> Option<Instant> {
        if self.quiet.len() >= INODES_MAX {
            self.quiet.retain(|_, until| *until > now);
        }
        self.quiet.insert(inode, now + QUIET);
        let (until, dir) = self.until.remove(&inode)?;
        self.quiet.insert(dir, now + QUIET);
        (until > now).then_some(until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Attr, FileKind, Found, Timestamp, Version};

    fn found(inode: u64) -> QueryReply {
        let at = Timestamp(0);
        let attr = Attr {
            inode: InodeId(inode),
            kind: FileKind::File,
            mode: 0o644,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            size: 0,
            used: 0,
            atime: at,
            mtime: at,
            ctime: at,
            btime: at,
            version: Version(1),
        };
        QueryReply::Found(Found { attr, servers: Vec::new() })
    }

    #[test]
    fn a_recall_waits_for_the_kernel_once_and_then_nothing_is_shown_there() {
        let (mut shown, now) = (Shown::default(), crate::runtime::now());
        let lookup = Query::Lookup { parent: InodeId(1), name: crate::types::Name::new("a").unwrap() };
        let leased = now + Duration::from_millis(300);
        let show = |shown: &mut Shown, inode, now| shown.show(&lookup, &found(inode), leased, now);
        assert_eq!(show(&mut shown, 7, now), TTL);
        assert!(shown.is_kept(InodeId(7), now) && shown.is_kept(InodeId(1), now));
        assert_eq!(shown.recall(InodeId(7), now), Some(now + KEPT));
        assert_eq!(shown.recall(InodeId(7), now), None);
        assert_eq!(show(&mut shown, 8, now), Duration::ZERO, "others change files in this directory");
        assert_eq!(shown.recall(InodeId(8), now), None);
        assert_eq!(shown.recall(InodeId(1), now + KEPT), None, "the kernel keeps it no more");
    }

    #[test]
    fn nothing_is_shown_for_longer_than_the_lease() {
        let (mut shown, now) = (Shown::default(), crate::runtime::now());
        let query = Query::GetAttr { inode: InodeId(7) };
        assert_eq!(shown.show(&query, &found(7), now + TTL, now), Duration::ZERO);
        assert_eq!(shown.show(&query, &found(7), now + KEPT, now), TTL);
    }
}
