//! Sends a steady stream of long entries in batches to the followers that the majority does not need.
//!
//! An append costs a follower two messages and an fsync, however many entries it holds. A commit waits only
//! for the fastest majority. So the stream to a slower follower *rests* after an append, and its next append
//! carries all entries that have gathered. (A mild form of thrifty replication: Moraru et al., SOSP 2013.)
//!
//! Holds: only speed depends on this file, because a rest is like a delay in the network. No rest begins
//! unless enough faster voters have just answered. A reader on a follower ends all rests.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::types::{Commands, MembersCell, TypeConfig};
use super::vote_sync::VoteSync;
use crate::runtime::{self, Instant};
use crate::types::NodeId;
use crate::types::sites::Sites;

/// The length of a rest. A commit may wait this long if a server of the majority stalls.
const REST: Duration = Duration::from_millis(10);
/// A voter is relied on for this long after an answer. With longer gaps, few entries would share a batch.
const ANSWER_AGE_MAX: Duration = Duration::from_millis(6);
/// No rest begins for this long after a follower has had a reader.
const EAGER_TIME: Duration = Duration::from_millis(20);
/// The bytes of an append that a rest may follow. Inline writes have at least a page. A longer append is a
/// good batch already, and its follower may be catching up.
const RESTING_LENS: Range<usize> = 4096..512 * 1024;

type Append = AppendEntriesRequest<TypeConfig>;

/// Decides which streams of appends rest. Clones share what they know.
#[derive(Clone)]
pub(super) struct SpareFollowers {
    members: MembersCell,
    own_writes: VoteSync,
    ranking: Arc<Mutex<Ranking>>,
    hurried: Arc<Notify>,
}

#[derive(Default)]
struct Ranking {
    followers: BTreeMap<u64, Answers>,
    eager_until: Option<Instant>,
    /// The tie-breaker is not relied on, because an update waits for both sites however fast it is.
    sites: Option<Arc<Sites>>,
}

/// How a follower answers appends with entries.
#[derive(Clone, Copy)]
struct Answers {
    last: Instant,
    /// A moving average.
    took: Duration,
    rests_until: Instant,
}

impl Ranking {
    fn answered(&mut self, node: u64, took: Duration, now: Instant) {
        let answers = self.followers.entry(node).or_insert(Answers { last: now, took, rests_until: now });
        answers.last = now;
        answers.took = (answers.took * 7 + took) / 8;
    }

    /// Begins a rest of `node` if a faster majority is at work. The leader's disk takes `own_write`.
    fn try_rest(&mut self, node: u64, voters: &BTreeSet<NodeId>, own_write: Duration, now: Instant) -> bool {
        let Some(spare) = self.followers.get(&node).copied() else { return false };
        let faster = self.followers.iter().filter(|(id, other)| {
            voters.contains(&NodeId(**id))
                && self.sites.as_ref().is_none_or(|sites| !sites.is_tie_breaker(NodeId(**id)))
                && (other.took, **id) < (spare.took, node)
                && other.rests_until <= now
                && now < other.last + ANSWER_AGE_MAX
        });
        let rests = faster.count() >= voters.len() / 2
            && own_write <= spare.took
            && self.eager_until.is_none_or(|until| until <= now);
        if rests {
            self.followers.insert(node, Answers { rests_until: now + REST, ..spare });
        }
        rests
    }
}

impl SpareFollowers {
    pub(super) fn new(members: MembersCell, own_writes: VoteSync) -> Self {
        Self { members, own_writes, ranking: Arc::default(), hurried: Arc::default() }
    }

    /// Notes that `node` has stored the entries that were sent at `began`.
    pub(super) fn answered(&self, node: u64, began: Instant) {
        let now = runtime::now();
        self.ranking.lock().answered(node, now.saturating_duration_since(began), now);
    }

    /// Ends all rests.
    pub(super) fn hurry(&self) {
        self.ranking.lock().eager_until = Some(runtime::now() + EAGER_TIME);
        self.hurried.notify_waiters();
    }

    /// Passes on the appends for `node`. openraft makes each only when it is asked, from all unsent entries.
    pub(super) fn with_rests<S>(self, node: u64, appends: S) -> impl Stream<Item = Append>
    where
        S: Stream<Item = Append> + Unpin,
    {
        stream::unfold((self, appends, 0_usize), move |(this, mut appends, last_len)| async move {
            if RESTING_LENS.contains(&last_len) {
                this.rest_if_spare(node).await;
            }
            let append = appends.next().await?;
            let len = commands_len(&append);
            Some((append, (this, appends, len)))
        })
    }

    async fn rest_if_spare(&self, node: u64) {
        let hurried = self.hurried.notified();
        if self.try_rest(node) {
            // The rest is over in either case.
            let _over = runtime::timeout(REST, hurried).await;
        }
    }

    fn try_rest(&self, node: u64) -> bool {
        let Some(voters) = self.members.voters() else { return false };
        let own_write = self.own_writes.latest();
        let mut ranking = self.ranking.lock();
        ranking.sites = self.members.sites().last();
        ranking.try_rest(node, &voters, own_write, runtime::now())
    }
}

fn commands_len(append: &Append) -> usize {
    let lens = append.entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(Commands::Loaded(bytes)) => bytes.len(),
        _ => 0,
    });
    lens.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLI: Duration = Duration::from_millis(1);

    /// Node 1 leads, and followers with higher ids are slower.
    fn ranked(now: Instant) -> Ranking {
        let mut ranking = Ranking::default();
        for node in 2..=5 {
            ranking.answered(node, Duration::from_millis(node), now);
        }
        ranking
    }

    #[test]
    fn the_fastest_majority_never_rests() {
        let now = runtime::now();
        for (count, expected) in [(2, vec![]), (3, vec![3]), (4, vec![4]), (5, vec![4, 5])] {
            let mut ranking = ranked(now);
            let voters = BTreeSet::from_iter((1..=count).map(NodeId));
            let resting = (2..=count).filter(|node| ranking.try_rest(*node, &voters, MILLI, now));
            assert_eq!(Vec::from_iter(resting), expected);
        }
    }

    #[test]
    fn a_follower_that_is_needed_does_not_rest() {
        let now = runtime::now();
        let voters = BTreeSet::from([1, 3, 4].map(NodeId));
        let mut ranking = ranked(now);
        assert!(!ranking.try_rest(3, &voters, MILLI, now), "only a learner is faster");
        assert!(!ranking.try_rest(4, &voters, REST, now), "the leader's disk is slower");
        assert!(!ranking.try_rest(4, &voters, MILLI, now + ANSWER_AGE_MAX), "the other one is silent");
        ranking.eager_until = Some(now + MILLI);
        assert!(!ranking.try_rest(4, &voters, MILLI, now), "it has a reader");
        assert!(ranking.try_rest(4, &voters, MILLI, now + MILLI));
        ranking.answered(3, REST * 10, now + MILLI);
        assert!(!ranking.try_rest(3, &voters, MILLI, now + MILLI), "the other one still rests");
    }
}
