//! Delays the notice of a new commit index for a moment, so that the next entries can carry the index
//! instead.
//!
//! When a majority has an entry, openraft at once tells the followers so, in an append without entries: a
//! *notice*. The notice would leave before the reply to the caller that proposed the entry, and costs the
//! leader and each follower as much as an append with entries. So the notice waits here for a moment. The
//! reply leaves first, and under a steady load the next entries carry the commit index instead. `network`
//! passes each stream of appends through here.
//!
//! Holds: appends keep their order. If no entries follow, the notice leaves after a moment, or at once when
//! the stream ends. Readers on other servers do not wait for a notice: to give them a read index, the leader
//! sends a heartbeat, and that heartbeat says what is committed.

use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use openraft::raft::AppendEntriesRequest;

use super::types::TypeConfig;
use crate::runtime::{self, Instant};

/// How long a notice waits for entries. The runtime's timer may fire a millisecond late. A caller that
/// creates one file after another sends its next update within this time.
const PATIENCE: Duration = Duration::from_millis(1);
/// The wait after entries have replaced the last notice. That shows a steady caller that does not wait for
/// notices, such as a database that computes between its commits.
const STEADY_PATIENCE: Duration = Duration::from_millis(4);

type Append = AppendEntriesRequest<TypeConfig>;

/// Passes `appends` on, but drops a notice if another append arrives soon after it.
pub(super) fn with_next_entries<S>(appends: S) -> impl Stream<Item = Append>
where
    S: Stream<Item = Append> + Unpin,
{
    stream::unfold((appends.fuse(), PATIENCE), |(mut appends, patience)| async move {
        let first = appends.next().await?;
        if !first.entries.is_empty() {
            return Some((first, (appends, patience)));
        }
        let until = runtime::now() + patience;
        let newest = overtaken(first, until, &mut appends).await;
        let patience = if newest.entries.is_empty() { PATIENCE } else { STEADY_PATIENCE };
        Some((newest, (appends, patience)))
    })
}

/// Returns the first append with entries that arrives before `until`. If none does, returns the newest
/// notice.
async fn overtaken<S>(mut notice: Append, until: Instant, appends: &mut S) -> Append
where
    S: Stream<Item = Append> + Unpin,
{
    loop {
        tokio::select! {
            biased;
            // Cancelling `appends.next()` is safe: it has then taken nothing from the stream.
            next = appends.next() => match next {
                Some(next) if next.entries.is_empty() => notice = next,
                Some(next) => return next,
                None => return notice,
            },
            () = runtime::sleep_until(until) => return notice,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::channel::mpsc;

    use super::*;
    use crate::raft::log::EntryId;
    use crate::raft::store::log_id;
    use crate::raft::types::Vote;

    /// An append after entry `prev`, with one entry or none. `committed` tells the appends apart.
    fn append(prev: u64, with_entry: bool, committed: u64) -> Append {
        let id = |index| log_id(EntryId { term: 1, index });
        let entry = openraft::Entry { log_id: id(prev + 1), payload: openraft::EntryPayload::Blank };
        AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(id(prev)),
            leader_commit: Some(id(committed)),
            entries: if with_entry { vec![entry] } else { Vec::new() },
        }
    }

    fn committed(append: &Append) -> u64 {
        append.leader_commit.map_or(0, |id| id.index)
    }

    #[tokio::test(start_paused = true)]
    async fn entries_take_the_place_of_a_notice_and_keep_their_order() {
        let (stream, appends) = mpsc::unbounded();
        let mut sent = Box::pin(with_next_entries(appends));
        for append in [append(1, true, 0), append(2, false, 2), append(2, true, 2), append(3, true, 3)] {
            stream.unbounded_send(append).unwrap();
        }
        let began = runtime::now();
        for prev in 1..=3 {
            let next = sent.next().await.unwrap();
            assert_eq!((next.prev_log_id.unwrap().index, next.entries.len()), (prev, 1));
        }
        assert_eq!(runtime::now(), began, "nothing waited");
        for is_steady in [true, false] {
            let began = runtime::now();
            stream.unbounded_send(append(4, false, 4)).unwrap();
            assert!(sent.next().await.unwrap().entries.is_empty());
            assert_eq!(runtime::now() - began >= STEADY_PATIENCE, is_steady);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_newest_notice_is_sent_when_no_entries_follow() {
        let (stream, appends) = mpsc::unbounded();
        let mut sent = Box::pin(with_next_entries(appends));
        for index in 2..5 {
            stream.unbounded_send(append(9, false, index)).unwrap();
        }
        let began = runtime::now();
        assert_eq!(committed(&sent.next().await.unwrap()), 4);
        assert!(runtime::now() - began <= PATIENCE * 2);
        stream.unbounded_send(append(9, false, 5)).unwrap();
        drop(stream);
        let began = runtime::now();
        assert_eq!(committed(&sent.next().await.unwrap()), 5);
        assert_eq!(runtime::now(), began, "a stream of one notice, such as a heartbeat, does not wait");
        assert!(sent.next().await.is_none());
    }
}
