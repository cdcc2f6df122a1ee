//! Implements openraft's log traits on top of [`Log`].
//!
//! Holds: openraft's core task waits for the disk only when it saves a vote. All other writes are just
//! queued.
//! Not here: the log itself.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};

use futures::{Stream, TryStreamExt};
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::{EntryPayload, LogState, OptionalSend};

use super::log::{EntryId, EntryKind, Log, READ_LEN_MAX, ReadError, StoredEntry, StoredVote};
use super::types::{Commands, LogId, Membership, RaftEntryOf, RaftPayload, TypeConfig, Vote};
use super::vote_sync::VoteSync;
use crate::runtime;
use crate::types::codec;

/// openraft loads up to 2,048 entries before it applies them. Longer commands than this stay in the log
/// meanwhile, or a server that catches up would need gigabytes of memory.
const PREFETCH_LEN_MAX: usize = 16 << 10;

/// Wraps [`Log`] to implement openraft's log traits.
#[derive(Clone)]
pub(super) struct LogStore(pub(super) Log, pub(super) VoteSync);

pub(super) fn entry_id(id: LogId) -> EntryId {
    EntryId { term: id.leader_id.term, index: id.index }
}

pub(super) fn log_id(id: EntryId) -> LogId {
    LogId::new_term_index(id.term, id.index)
}

fn stored_vote(vote: &Vote) -> StoredVote {
    StoredVote { term: vote.leader_id.term, node: vote.leader_id.voted_for, committed: vote.committed }
}

fn vote(stored: StoredVote) -> Vote {
    if stored.committed {
        Vote::new_committed(stored.term, stored.node)
    } else {
        Vote::new(stored.term, stored.node)
    }
}

/// Converts an entry of openraft into the form in which the log and the wire carry it.
pub(super) fn stored_entry(entry: RaftEntryOf) -> io::Result<StoredEntry> {
    let id = entry_id(entry.log_id());
    Ok(match entry.payload {
        EntryPayload::Blank => StoredEntry { id, kind: EntryKind::Blank, data: bytes::Bytes::new() },
        EntryPayload::Normal(Commands::Loaded(data)) => StoredEntry { id, kind: EntryKind::Normal, data },
        EntryPayload::Normal(Commands::InLog) => return Err(io::Error::other("the entry is not loaded")),
        EntryPayload::Membership(membership) => {
            let data = codec::encode(&membership).map_err(io::Error::other)?.into();
            StoredEntry { id, kind: EntryKind::Membership, data }
        }
    })
}

/// The reverse of [`stored_entry`].
pub(super) fn raft_entry(stored: StoredEntry) -> io::Result<RaftEntryOf> {
    let payload: RaftPayload = match stored.kind {
        EntryKind::Blank => EntryPayload::Blank,
        EntryKind::Normal => EntryPayload::Normal(Commands::Loaded(stored.data)),
        EntryKind::Membership => {
            let membership: Membership = codec::decode(&stored.data)
                .map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e.to_string()))?;
            EntryPayload::Membership(membership)
        }
    };
    Ok(RaftEntryOf::new(log_id(stored.id), payload))
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(&from) => from,
        Bound::Excluded(&from) => from + 1,
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(&to) => to + 1,
        Bound::Excluded(&to) => to,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

impl LogStore {
    async fn read(&self, from: u64, to: u64, len_max: usize) -> io::Result<Vec<RaftEntryOf>> {
        self.0.read(from, to, len_max).await?.into_iter().map(raft_entry).collect()
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<RaftEntryOf>, io::Error> {
        let (from, to) = bounds(&range);
        match self.0.read(from, to, usize::MAX).await {
            // The trait requires that purged entries are skipped.
            Err(ReadError::Purged { first, .. }) => self.read(first.min(to), to, usize::MAX).await,
            read => read?.into_iter().map(raft_entry).collect(),
        }
    }

    /// Reads entries for a peer. openraft purges none that it may still send.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<RaftEntryOf>, io::Error> {
        self.read(start, end, READ_LEN_MAX).await
    }

    /// Reads entries that are to be applied. Reads in steps, because the range can be the whole log.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<RaftEntryOf, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = bounds(&range);
        let store = self.clone();
        futures::stream::try_unfold(from, move |from| {
            let store = store.clone();
            async move {
                if from >= to {
                    return Ok(None);
                }
                let mut entries = store.read(from, to, READ_LEN_MAX).await?;
                for entry in &mut entries {
                    if let EntryPayload::Normal(Commands::Loaded(bytes)) = &entry.payload
                        && bytes.len() > PREFETCH_LEN_MAX
                    {
                        entry.payload = EntryPayload::Normal(Commands::InLog);
                    }
                }
                let Some(last) = entries.last() else { return Ok(None) };
                let next = last.log_id.index + 1;
                Ok::<_, io::Error>(Some((futures::stream::iter(entries.into_iter().map(Ok)), next)))
            }
        })
        .try_flatten()
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.0.hard().vote.map(vote))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let hard = self.0.hard();
        Ok(LogState { last_purged_log_id: hard.purged.map(log_id), last_log_id: hard.last.map(log_id) })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let vote = stored_vote(vote);
        let is_promised = self.0.hard().vote.is_some_and(|v| (v.term, v.node) == (vote.term, vote.node));
        if is_promised {
            // The disk already holds the vote of this node in this term, and the new record promises nothing
            // more: it only adds that the candidate won. The record precedes the first entry of the term in
            // the same file. A node that loses the record in a crash learns the winner again.
            return self.0.update(|hard| hard.vote = Some(vote), None);
        }
        self.1.of_vote(self.0.update_durably(|hard| hard.vote = Some(vote))).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.0.update(|hard| hard.committed = committed.map(entry_id), None)
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.0.hard().committed.map(log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = RaftEntryOf> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter().map(stored_entry).collect::<io::Result<Vec<_>>>()?;
        self.0.room().await;
        let vote_sync = self.1.clone();
        let began = runtime::now();
        let written = move |result| {
            vote_sync.written(began);
            callback.io_completed(result);
        };
        self.0.append(entries, Box::new(written))
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        self.0.truncate_after(last_log_id.map(entry_id))
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        self.0.purge(entry_id(log_id))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use super::*;
    use crate::raft::log::LogOptions;
    use crate::runtime::disk::{CrashKeeps, MemoryDisk};

    #[tokio::test]
    async fn long_commands_stay_in_the_log_until_they_are_applied() {
        let disk = MemoryDisk::new();
        disk.set_threads(false);
        let options = LogOptions { cache_len: 1 << 20, segment_len: 1 << 20 };
        let log = Log::open(Arc::new(disk), Path::new("/log"), options).unwrap();
        let data = |len| bytes::Bytes::from(vec![7; len]);
        let entries = (0..).zip([PREFETCH_LEN_MAX, PREFETCH_LEN_MAX + 1]).map(|(index, len)| StoredEntry {
            id: EntryId { term: 1, index },
            kind: EntryKind::Normal,
            data: data(len),
        });
        log.append(entries.collect(), Box::new(|_| ())).unwrap();
        let mut store = LogStore(log, VoteSync::default());
        let read = store.entries_stream(0..2).await.map_ok(|entry| entry.payload);
        let read: Vec<_> = read.try_collect().await.unwrap();
        assert_eq!(
            read,
            [Commands::Loaded(data(PREFETCH_LEN_MAX)), Commands::InLog].map(EntryPayload::Normal)
        );
    }

    /// A vote survives a crash, so that no term has two leaders. The later record that says "the candidate
    /// has won" is synced only together with the first entry of the term, because a sync of its own would
    /// delay the election.
    #[tokio::test]
    async fn a_vote_survives_a_crash_and_so_does_the_election_with_its_first_entry() {
        let disk = MemoryDisk::new();
        disk.set_threads(false);
        let disk = Arc::new(disk);
        let open = || {
            let options = LogOptions { cache_len: 1 << 20, segment_len: 1 << 20 };
            LogStore(Log::open(disk.clone(), Path::new("/log"), options).unwrap(), VoteSync::default())
        };
        let after_a_crash = async |votes: &[Vote], entry: Option<u64>| {
            let mut store = open();
            for vote in votes {
                store.save_vote(vote).await.unwrap();
            }
            if let Some(index) = entry {
                let (tx, rx) = tokio::sync::oneshot::channel();
                let id = EntryId { term: votes[0].leader_id.term, index };
                let blank = StoredEntry { id, kind: EntryKind::Blank, data: bytes::Bytes::new() };
                store.0.append(vec![blank], Box::new(move |done| tx.send(done).unwrap())).unwrap();
                rx.await.unwrap().unwrap();
            }
            disk.crash(CrashKeeps::Nothing);
            open().read_vote().await.unwrap().unwrap()
        };
        let vote = Vote::new(3, 2);
        let elected = Vote::new_committed(3, 2);
        assert_eq!(after_a_crash(&[vote], None).await, vote);
        assert_eq!(after_a_crash(&[vote, elected], None).await, vote, "the election is learnt again");
        assert_eq!(after_a_crash(&[vote, elected], Some(0)).await, elected);
        // These votes are synced at once, because they are new: this node had not voted in that term, or had
        // voted for a candidate that lost.
        for other in [Vote::new_committed(4, 1), Vote::new_committed(4, 3)] {
            assert_eq!(after_a_crash(&[other], None).await, other);
        }
    }
}
