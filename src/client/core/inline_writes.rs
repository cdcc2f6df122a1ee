//! Decides which synced writes travel inside their publish, so that the raft log is their journal.
//!
//! That is the technique of deferred writes in BlueStore, and of immediate writes in ZFS's intent log. It
//! saves a round, but the cluster must later move the bytes into blocks. So it serves only files that are
//! synced again and again, and *journals*: files that are soon removed or replaced, like a rollback journal
//! or a document that is saved by rename. A copy that syncs each file once stores blocks.
//! Holds: more than a page goes inline only if as many servers keep it as would keep its block. Apart from
//! that, only speed depends on this file. (Decision 0088.)
//! Not here: the flush (`file/flush`).

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;

use super::Core;
use crate::ClientError;
use crate::blocks::budget::{CountedBytes, Tally};
use crate::runtime::{self, Instant, cache};
use crate::types::sites::Sites;
use crate::types::{
    Attr, Erasure, ExtentSource, FsError, INLINE_LEN_MAX, InodeId, Layout, Name, Policy, Publish, Update,
};

/// A sequential writer stores blocks if it syncs this many bytes at a time. It overwrites nothing, so the
/// cluster would have to store each inline byte twice.
pub(crate) const STREAM_BLOCK_MIN: usize = 32 << 10;
/// Two syncs of a file belong to one streak if the second follows within this time.
const GAP_MAX: Duration = Duration::from_secs(10);
/// Maximum number of files whose syncs are counted.
const FILES_MAX: usize = 4096;
/// Maximum number of remembered names of journals. Each create searches them.
const JOURNALS_MAX: usize = 32;
/// A file leaves its delegation after this many syncs. The cluster cannot refuse a logged step, so it could
/// not bound the inline bytes of a file that stayed. A journal is removed earlier.
const DELEGATED_SYNCS_MAX: u32 = 8;
/// For the same reason, a client logs only this many inline bytes before it lets the cluster judge a publish
/// again. The trash and snapshots may keep the journals.
const LOGGED_MAX: usize = 1 << 20;
/// After the cluster has had no room for inline bytes, the client stores blocks for this long.
const BUSY_PAUSE: Duration = Duration::from_secs(1);

/// The way of written bytes to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteRoute {
    /// In blocks, however few they are.
    Blocks,
    /// In blocks, except for up to a page.
    Usual,
    /// Inside a step of the holder's log.
    Logged,
    /// Inside a publish that the cluster may refuse with [`FsError::Busy`].
    Inline,
}

impl WriteRoute {
    /// How many bytes need no block.
    pub(crate) const fn inline_max(self) -> usize {
        match self {
            Self::Blocks => 0,
            Self::Usual => INLINE_LEN_MAX,
            Self::Logged | Self::Inline => Publish::INLINE_MAX,
        }
    }
}

/// The latest syncs of a file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Streak {
    count: u32,
    last: Instant,
    /// The directory of a journal: a file whose predecessor was synced, and then removed or replaced.
    journal_dir: Option<InodeId>,
}

/// What a client has learnt about its programs, and from the refusals of the cluster.
#[derive(Debug, Default)]
pub(crate) struct InlineWrites {
    history: Mutex<History>,
    in_flight: Tally,
}

#[derive(Debug, Default)]
struct History {
    streaks: BTreeMap<InodeId, Streak>,
    /// The directory in which the next journal is expected, and its name if that is known.
    next_journals: VecDeque<(InodeId, Option<Name>)>,
    /// The bytes that were logged since the cluster has last judged a publish.
    logged_len: usize,
    busy_until: Option<Instant>,
    /// Single pages have a pause of their own, because the cluster takes them even without data servers.
    busy_for_pages_until: Option<Instant>,
}

impl History {
    fn begin_streak(&mut self, inode: InodeId, streak: Streak) {
        cache::evict_half(&mut self.streaks, FILES_MAX, |streak| streak.last);
        self.streaks.insert(inode, streak);
    }

    /// Forgets a file that has lost its last name, and returns its syncs.
    fn end_streak(&mut self, attr: &Attr) -> Option<Streak> {
        if attr.nlink == 0 { self.streaks.remove(&attr.inode) } else { None }
    }

    fn expect_journal(&mut self, dir: InodeId, name: Option<Name>) {
        self.next_journals.truncate(JOURNALS_MAX - 1);
        self.next_journals.push_front((dir, name));
    }

    /// The index of the expected journal that a new file would be.
    fn find_journal(&self, dir: InodeId, name: &Name) -> Option<usize> {
        self.next_journals.iter().position(|next| next.0 == dir && next.1.as_ref().is_none_or(|n| n == name))
    }
}

impl InlineWrites {
    /// Counts a sync that has bytes to store.
    pub(crate) fn note_sync(&self, inode: InodeId) -> Streak {
        let mut history = self.history.lock();
        let now = runtime::now();
        if let Some(streak) = history.streaks.get_mut(&inode).filter(|streak| now < streak.last + GAP_MAX) {
            streak.count = streak.count.saturating_add(1);
            streak.last = now;
            return *streak;
        }
        let streak = Streak { count: 1, last: now, journal_dir: None };
        history.begin_streak(inode, streak);
        streak
    }

    pub(crate) fn note_unlinked(&self, dir: InodeId, name: Name, attr: &Attr) {
        let mut history = self.history.lock();
        if history.end_streak(attr).is_some() {
            history.expect_journal(dir, Some(name));
        }
    }

    /// Notes that a file from `dir` was renamed over the one with `attr`. Drafts often have random names.
    pub(crate) fn note_replaced(&self, dir: InodeId, attr: &Attr) {
        let mut history = self.history.lock();
        if history.end_streak(attr).is_some_and(|streak| runtime::now() < streak.last + GAP_MAX) {
            history.expect_journal(dir, None);
        }
    }

    /// True if `update` creates a file that will count as a journal.
    pub(crate) fn makes_journal(&self, update: &Update) -> bool {
        let Update::MakeClaimed { make, .. } = update else { return false };
        self.history.lock().find_journal(make.parent, &make.name).is_some()
    }

    pub(crate) fn note_created(&self, dir: InodeId, name: &Name, inode: InodeId) {
        let mut history = self.history.lock();
        if let Some(index) = history.find_journal(dir, name) {
            history.next_journals.remove(index);
            history.begin_streak(inode, Streak { count: 0, last: runtime::now(), journal_dir: Some(dir) });
        }
    }

    /// The inline bytes of a publish, which count as in flight until the result is dropped.
    pub(crate) fn begin(&self, publish: &Publish) -> Vec<CountedBytes> {
        let counted = publish.extents.iter().filter_map(|extent| match &extent.source {
            ExtentSource::Inline(bytes) => Some(CountedBytes::new(bytes.clone(), &self.in_flight)),
            _ => None,
        });
        let counted = Vec::from_iter(counted);
        self.note_sent(counted.iter().map(|part| part.bytes().len()).sum());
        counted
    }

    fn note_sent(&self, len: usize) {
        let mut history = self.history.lock();
        let was_refused = history.busy_until.is_some_and(|until| runtime::now() < until + GAP_MAX);
        // The cluster takes single pages even while it cannot destage, so they do not put off a question.
        if !was_refused && (len > INLINE_LEN_MAX || history.logged_len > LOGGED_MAX) {
            history.logged_len = 0;
        }
    }

    /// Counts `len` bytes for the log. False if the cluster must judge them.
    fn may_log(&self, len: usize) -> bool {
        let mut history = self.history.lock();
        history.logged_len = history.logged_len.saturating_add(len);
        history.logged_len <= LOGGED_MAX
    }

    /// Learns from the failure of an inline publish. Returns [`FsError::Busy`] if another route may work.
    pub(crate) fn failed(&self, sent: &[CountedBytes], error: ClientError) -> ClientError {
        let mut history = self.history.lock();
        let now = runtime::now();
        if error.fs() == Some(FsError::Busy) {
            history.busy_until = Some(now + BUSY_PAUSE);
            history.logged_len = LOGGED_MAX;
            if sent.iter().map(|part| part.bytes().len()).sum::<usize>() <= INLINE_LEN_MAX {
                history.busy_for_pages_until = history.busy_until;
            }
        }
        error
    }

    /// The route that a recent refusal prescribes for `len` bytes.
    fn fallback(&self, len: usize) -> Option<WriteRoute> {
        let history = self.history.lock();
        let lasts = |until: Option<Instant>| until.is_some_and(|until| runtime::now() < until);
        if len <= INLINE_LEN_MAX {
            lasts(history.busy_for_pages_until).then_some(WriteRoute::Blocks)
        } else {
            lasts(history.busy_until).then_some(WriteRoute::Usual)
        }
    }
}

impl Core {
    /// The route of `len` bytes for which a program waits.
    ///
    /// # Errors
    /// If the file's policy is unknown, and no server answers.
    pub(crate) async fn route(
        &self,
        inode: InodeId,
        streak: Streak,
        len: usize,
    ) -> Result<WriteRoute, ClientError> {
        let stays_delegated = streak.count <= DELEGATED_SYNCS_MAX && self.delegations.has(inode);
        let pays = streak.journal_dir.is_some() || (streak.count > 1 && !stays_delegated);
        let len_max = self.connection.sites().map_or(Publish::INLINE_MAX, |_| Sites::INLINE_WRITE_LEN_MAX);
        if !pays || len > len_max {
            return Ok(WriteRoute::Usual);
        }
        if let Some(route) = self.inline_writes.fallback(len) {
            return Ok(route);
        }
        if len > INLINE_LEN_MAX {
            // All journals of a directory share one request for the policy.
            let policy = self.policy_of(streak.journal_dir.unwrap_or(inode)).await?.policy;
            // Other calls wait behind these bytes.
            let fits_link =
                self.inline_writes.in_flight.len() + len <= self.connection.uplink.allowance(runtime::now());
            let map = self.connection.map();
            if !fits_link || !is_as_redundant(map.meta.len(), map.layout, policy, len) {
                return Ok(WriteRoute::Usual);
            }
        }
        Ok(if stays_delegated && self.inline_writes.may_log(len) {
            WriteRoute::Logged
        } else {
            WriteRoute::Inline
        })
    }
}

/// True if the voters give `len` bytes the replicas and the write quorum of their policy. Failure domains add
/// no condition: a failure that takes the committed bytes would also take the extent that names their block.
fn is_as_redundant(voter_count: usize, cluster: Layout, policy: Policy, len: usize) -> bool {
    let layout = policy.layout(cluster);
    let majority = voter_count / 2 + 1;
    let is_coded = policy.code_on_write().is_some() && len as u64 >= Erasure::LEN_MIN;
    !is_coded
        && voter_count >= usize::from(layout.replica_count)
        && majority >= usize::from(layout.durable_min)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_voters_must_match_the_replicas_and_the_write_rule() {
        let cluster = Layout { replica_count: 3, durable_min: 2, block_len: 4 << 20 };
        for (voter_count, replica_count, durable_min, expected) in [
            (3, None, None, true),
            (1, None, None, false),
            (1, Some(1), None, true),
            (3, None, Some(3), false),
            (5, None, Some(3), true),
            (3, Some(4), None, false),
        ] {
            let policy = Policy { replica_count, durable_min, ..Policy::default() };
            assert_eq!(
                is_as_redundant(voter_count, cluster, policy, 8192),
                expected,
                "{voter_count}: {policy:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn journals_are_logged_only_while_the_cluster_takes_inline_writes() {
        const LEN: usize = 64 << 10;
        let writes = InlineWrites::default();
        let logged_count = || (0..99).map(|_| writes.may_log(LEN)).take_while(|is_logged| *is_logged).count();
        assert_eq!(logged_count(), 16);
        for _ in 0..3 {
            writes.note_sent(LEN);
            assert_eq!(writes.failed(&[], FsError::Busy.into()).fs(), Some(FsError::Busy));
            runtime::sleep(BUSY_PAUSE).await;
            assert_eq!(logged_count(), 0);
        }
        runtime::sleep(GAP_MAX).await;
        writes.note_sent(LEN);
        assert_eq!(logged_count(), 16);
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_pauses_single_pages_only_if_it_has_hit_one() {
        let writes = InlineWrites::default();
        for (len, of_page) in [(8192, None), (4096, Some(WriteRoute::Blocks))] {
            let sent = [CountedBytes::new(vec![7; len].into(), &writes.in_flight)];
            assert_eq!(writes.failed(&sent, FsError::Busy.into()).fs(), Some(FsError::Busy));
            assert_eq!([writes.fallback(4096), writes.fallback(8192)], [of_page, Some(WriteRoute::Usual)]);
            runtime::sleep(BUSY_PAUSE).await;
            assert_eq!([writes.fallback(4096), writes.fallback(8192)], [None, None]);
        }
    }
}
