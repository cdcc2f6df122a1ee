//! Which answers a kernel may cache, and how that delays recalls.
//!
//! A mount gives the kernel names and attributes with a short time to live, so that one system call does not
//! ask for the same directory several times. To invalidate these answers early, the mount would need kernel
//! locks that other calls hold. So the client lets the answers expire instead: it confirms a recall only when
//! their time to live is over.
//!
//! If a recall has had to wait, its directory becomes *quiet* for a while: the kernel must not cache its
//! names. Otherwise, when two clients take turns changing the directory, every update would wait until the
//! answers in the other client's kernel have expired. Other directories keep their time to live.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use crate::runtime::{self, Instant};
use crate::types::{Attr, FileKind, InodeId, Query, QueryReply};

/// The shortest time to live that a kernel gets for an answer. It is long enough to outlast one system call.
const TTL_MIN: Duration = Duration::from_millis(10);
/// The longest time to live that a kernel gets for an answer: a third of a lease.
const TTL_MAX: Duration = Duration::from_millis(100);
/// A kernel may keep an answer this much longer than its time to live. The reason: the kernel starts that
/// time only when the calling thread receives the answer, and measures it in ticks of up to 10 ms.
/// The mount itself deals with threads that wake later than this allows (`mount::fs::kernel`).
pub const SLACK: Duration = Duration::from_millis(15);
/// The longest time for which a kernel may really keep an answer.
pub(crate) const CACHED_MAX: Duration = TTL_MAX.saturating_add(SLACK);
/// After this many answers in a row, the time to live rises from [`TTL_MIN`] to [`TTL_MAX`]. For
/// delegated inodes, a release or a change restarts the count.
const RAISE_AFTER: u32 = 256;
/// After other clients have changed a directory, the kernel must not cache names or attributes from it for
/// this long.
const QUIET: Duration = Duration::from_secs(5);
/// Maximum number of inodes that [`KernelAnswers`] remembers. Beyond that, the kernel must not cache new
/// answers until some earlier answers have expired.
const INODES_MAX: usize = 1 << 16;

/// Chooses the time to live of answers. With a long time, the kernel seldom has to ask the mount. But a
/// recall has to wait until that time is over. A release holds up the whole log meanwhile, so after one,
/// all delegated inodes get [`TTL_MIN`] until the time [`QUIET`] has passed.
#[derive(Debug, Default)]
pub(crate) struct AdaptiveTtl {
    /// Answers since the last call of `changed` or `recalled`.
    answer_count: u32,
    recalled: Option<Instant>,
}

impl AdaptiveTtl {
    /// Counts an answer, and returns its time to live; `None` if a kernel must not keep the answer. `valid`
    /// is the moment until which the answer stays true if no recall comes.
    pub(crate) fn ttl(&mut self, valid: Instant, now: Instant) -> Option<Duration> {
        self.answer_count = self.answer_count.saturating_add(1);
        let is_raised = self.answer_count > RAISE_AFTER && self.recalled.is_none_or(|at| now >= at + QUIET);
        let left = valid.saturating_duration_since(now).saturating_sub(SLACK);
        (left >= TTL_MIN).then(|| if is_raised { left.min(TTL_MAX) } else { TTL_MIN })
    }

    /// Notes that this client has made a change as a holder. Answers then get [`TTL_MIN`] again. The reason:
    /// a busy holder may soon have to release an inode for one of its own updates. That release must wait
    /// until the kernel's cached copy of the inode has expired.
    pub(crate) const fn changed(&mut self) {
        self.answer_count = 0;
    }

    /// Notes that this client has to release an inode.
    pub(crate) const fn recalled(&mut self, now: Instant) {
        self.answer_count = 0;
        self.recalled = Some(now);
    }
}

/// The answers that a kernel may still have in its cache.
#[derive(Debug, Default)]
pub(super) struct KernelAnswers {
    shown: HashMap<InodeId, Shown>,
    /// Inodes that other clients keep changing, and the directories of such files. The kernel may cache
    /// answers about them again only from the given moment on.
    quiet: BTreeMap<InodeId, Instant>,
    adaptive: AdaptiveTtl,
}

/// What a kernel was told about one inode.
#[derive(Clone, Copy, Debug)]
struct Shown {
    /// Until when the kernel may cache an answer about the inode.
    until: Instant,
    /// For all but directories: the directory in which the inode was found.
    dir: Option<InodeId>,
    /// Until this moment, answers get [`TTL_MIN`]: the inode was new in a directory that others change.
    new_until: Option<Instant>,
}

fn is_new(attr: &Attr) -> bool {
    u128::from(runtime::wall_clock().0.abs_diff(attr.btime.0)) < QUIET.as_nanos()
}

impl KernelAnswers {
    /// Notes that a kernel is about to get an answer whose lease ends at `leased`. Returns how long the
    /// kernel may keep the answer; zero: not at all.
    pub(super) fn note_answer(
        &mut self,
        query: &Query,
        reply: &QueryReply,
        leased: Instant,
        now: Instant,
    ) -> Duration {
        let Some(subject) = query.subject() else { return Duration::ZERO };
        let Some(longest) = self.adaptive.ttl(leased, now) else { return Duration::ZERO };
        let attrs = reply.attrs();
        if self.shown.len() + attrs.len() > INODES_MAX {
            self.shown.retain(|_, shown| shown.until > now);
            if self.shown.len() + attrs.len() > INODES_MAX {
                return Duration::ZERO;
            }
        }
        let ttl_max = self.ttl_max(subject, now);
        let ttl =
            attrs.iter().map(|attr| self.ttl_max(attr.inode, now)).fold(longest.min(ttl_max), Duration::min);
        let until = if ttl.is_zero() { now } else { now + ttl + SLACK };
        self.show(subject, until);
        for attr in attrs.iter().filter(|attr| attr.inode != subject) {
            let shown = self.show(attr.inode, until);
            shown.dir = (attr.kind != FileKind::Dir).then_some(subject);
            shown.new_until = (ttl_max < TTL_MAX && is_new(attr)).then(|| now + QUIET);
        }
        ttl
    }

    fn show(&mut self, inode: InodeId, until: Instant) -> &mut Shown {
        let shown = self.shown.entry(inode).or_insert(Shown { until, dir: None, new_until: None });
        // An earlier answer may have had a longer time to live.
        shown.until = until.max(shown.until);
        shown
    }

    fn is_quiet(&self, inode: InodeId, now: Instant) -> bool {
        self.quiet.get(&inode).is_some_and(|until| *until > now)
    }

    /// The longest time to live for an answer about an inode.
    fn ttl_max(&self, inode: InodeId, now: Instant) -> Duration {
        let may_be_next = |shown: &Shown| {
            shown.new_until > Some(now) || shown.dir.is_some_and(|dir| self.is_quiet(dir, now))
        };
        if self.is_quiet(inode, now) {
            Duration::ZERO
        } else if self.shown.get(&inode).is_some_and(may_be_next) {
            TTL_MIN
        } else {
            TTL_MAX
        }
    }

    /// True if a kernel may still cache an answer about an inode.
    pub(super) fn is_cached(&self, inode: InodeId, now: Instant) -> bool {
        self.shown.get(&inode).is_some_and(|shown| shown.until > now)
    }

    /// Notes that the records of an inode were recalled. If a kernel may still cache answers about the inode,
    /// returns the moment at which they expire.
    pub(super) fn recall(&mut self, inode: InodeId, now: Instant) -> Option<Instant> {
        let is_busy = self.is_cached(inode, now) || self.ttl_max(inode, now) < TTL_MAX;
        let shown = self.shown.remove(&inode);
        // A recall that delays nobody, such as for an access time, is no reason to cache less.
        if is_busy {
            runtime::cache::evict_half(&mut self.quiet, INODES_MAX, |until| *until);
            let inodes = shown.and_then(|shown| shown.dir).into_iter().chain([inode]);
            self.quiet.extend(inodes.map(|inode| (inode, now + QUIET)));
        }
        shown.map(|shown| shown.until).filter(|until| *until > now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Found, Timestamp, Version};

    const KEPT: Duration = TTL_MIN.saturating_add(SLACK);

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
    fn a_recall_waits_for_the_kernel_once_and_later_answers_in_the_directory_get_no_ttl() {
        let mut in_kernel = KernelAnswers::default();
        let now = crate::runtime::now();
        let lookup = Query::Lookup { parent: InodeId(1), name: crate::types::Name::new("a").unwrap() };
        let leased = now + Duration::from_millis(300);
        let note_answer = |in_kernel: &mut KernelAnswers, inode, now| {
            in_kernel.note_answer(&lookup, &found(inode), leased, now)
        };
        assert_eq!(note_answer(&mut in_kernel, 7, now), TTL_MIN);
        assert!(in_kernel.is_cached(InodeId(7), now) && in_kernel.is_cached(InodeId(1), now));
        assert_eq!(in_kernel.recall(InodeId(7), now), Some(now + KEPT));
        assert_eq!(in_kernel.recall(InodeId(7), now), None);
        assert_eq!(
            note_answer(&mut in_kernel, 8, now),
            Duration::ZERO,
            "others change files in this directory"
        );
        assert_eq!(in_kernel.recall(InodeId(8), now), None);
        assert_eq!(in_kernel.recall(InodeId(1), now + KEPT), None, "the kernel keeps it no more");
    }

    #[test]
    fn nothing_is_shown_for_longer_than_the_lease() {
        let mut in_kernel = KernelAnswers::default();
        let now = crate::runtime::now();
        let query = Query::GetAttr { inode: InodeId(7) };
        assert_eq!(in_kernel.note_answer(&query, &found(7), now + TTL_MIN, now), Duration::ZERO);
        assert_eq!(in_kernel.note_answer(&query, &found(7), now + KEPT, now), TTL_MIN);
    }

    #[test]
    fn a_steady_reader_gets_a_long_time_to_live_but_not_soon_after_a_recall() {
        let mut adaptive = AdaptiveTtl::default();
        let now = crate::runtime::now();
        let steady = |adaptive: &mut AdaptiveTtl, now| {
            assert!((0..RAISE_AFTER).all(|_| adaptive.ttl(now + QUIET, now) == Some(TTL_MIN)));
            adaptive.ttl(now + QUIET, now)
        };
        assert_eq!(steady(&mut adaptive, now), Some(TTL_MAX));
        assert_eq!(adaptive.ttl(now + TTL_MAX, now), TTL_MAX.checked_sub(SLACK), "it ends with the lease");
        adaptive.changed();
        assert_eq!(steady(&mut adaptive, now), Some(TTL_MAX));
        adaptive.recalled(now);
        assert_eq!(steady(&mut adaptive, now + QUIET / 2), Some(TTL_MIN));
        assert_eq!(adaptive.ttl(now + 2 * QUIET, now + QUIET), Some(TTL_MAX));
    }

    #[test]
    fn a_recall_waits_for_the_longest_ttl_even_if_a_later_answer_had_a_short_one() {
        let mut in_kernel = KernelAnswers::default();
        let now = crate::runtime::now();
        let query = Query::GetAttr { inode: InodeId(7) };
        let note_answer =
            |in_kernel: &mut KernelAnswers| in_kernel.note_answer(&query, &found(7), now + QUIET, now);
        assert_eq!((0..=RAISE_AFTER).map(|_| note_answer(&mut in_kernel)).max(), Some(TTL_MAX));
        assert_eq!(in_kernel.note_answer(&query, &found(7), now + KEPT, now), TTL_MIN);
        assert_eq!(in_kernel.recall(InodeId(7), now), Some(now + CACHED_MAX));
    }

    #[test]
    fn a_change_in_one_directory_shortens_no_time_to_live_in_another() {
        let mut in_kernel = KernelAnswers::default();
        let now = crate::runtime::now();
        in_kernel.adaptive.answer_count = RAISE_AFTER;
        // The root has the directories 2 and 3, and these have the files 20, 21 and 30.
        let ttls = |in_kernel: &mut KernelAnswers, now| {
            [(1, 2), (2, 20), (2, 21), (1, 3), (3, 30)].map(|(dir, inode)| {
                let QueryReply::Found(mut child) = found(inode) else { unreachable!() };
                child.attr.kind = if dir == 1 { FileKind::Dir } else { FileKind::File };
                let lookup =
                    Query::Lookup { parent: InodeId(dir), name: crate::types::Name::new("a").unwrap() };
                in_kernel.note_answer(&lookup, &QueryReply::Found(child), now + QUIET, now).as_millis()
            })
        };
        assert_eq!(ttls(&mut in_kernel, now), [100; 5]);
        assert!([20, 2].iter().all(|inode| in_kernel.recall(InodeId(*inode), now).is_some()));
        assert_eq!(ttls(&mut in_kernel, now), [0, 0, 0, 100, 100]);
        assert_eq!(in_kernel.ttl_max(InodeId(21), now), TTL_MIN);
        assert!([21, 30].iter().all(|inode| in_kernel.recall(InodeId(*inode), now + QUIET / 2).is_none()));
        assert_eq!(
            ttls(&mut in_kernel, now + QUIET),
            [0, 0, 0, 100, 100],
            "a recall without a wait only prolongs"
        );
        assert_eq!(ttls(&mut in_kernel, now + 2 * QUIET), [100; 5]);
    }
}
