//! Keeps answers about snapshots, under one lease on the list of all snapshots (decision 0115).
//!
//! Holds: an answer is reused only while that lease holds, and only for the same credentials. A recall drops
//! the lists. The contents of a snapshot never change, so they stay, and count again as soon as a server has
//! answered for their snapshot under the next lease. A confined key forgets all when a move or a change of
//! permissions takes a directory from it.
//! Not here: the live directories above a `.snapshot`, which have leases of their own.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{Asked, RecordCache, State, ask};
use crate::connection::Connection;
use crate::runtime::{self, Instant};
use crate::types::past::{PastAnswer, PastQuery};
use crate::types::{Cred, FsError, FsResult, Query, QueryReply, codec};
use crate::wire::message::{MetaRequest, Recall};

/// After a request for the lease has brought none, the client does without it for this long. The leader
/// refuses the lease for about as long after a recall.
const REFUSED_PAUSE: Duration = Duration::from_millis(250);
/// A confined key may gain snapshots by a move, and lose them by the removal of a directory. Neither recalls
/// anything. So it uses a list, or the contents of a snapshot, for only this long after a server's answer.
const CONFINED_LIFE: Duration = Duration::from_secs(1);
/// The memory of an entry besides its bytes: its slot in a table, and two allocations.
const ENTRY_LEN: usize = 128;

/// Where the answer to a question about snapshots may come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AnswerSource {
    Servers,
    /// Also from the client's cache, which then keeps the answer.
    Cache,
}

/// What an answer is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Topic {
    List,
    /// Names and attributes in the snapshot with this number.
    Contents(u32),
    Extents(u32),
}

/// A question whose answer may be kept.
#[derive(Debug)]
pub(crate) struct SnapshotQuestion {
    topic: Topic,
    /// The credentials and the query, encoded.
    key: Vec<u8>,
}

impl SnapshotQuestion {
    pub(crate) fn new(cred: &Cred, query: &PastQuery) -> Option<Self> {
        let topic = match query {
            PastQuery::List { .. } => Topic::List,
            PastQuery::At { number, query: Query::Extents { .. }, .. } => Topic::Extents(*number),
            PastQuery::At { number, .. } => Topic::Contents(*number),
            _ => return None,
        };
        Some(Self { topic, key: codec::encode(&(cred, query)).ok()? })
    }
}

/// Encoded answers in two generations, each with its time. When the young one is full, the old one goes.
#[derive(Debug, Default)]
struct Generations {
    young: HashMap<Vec<u8>, (Instant, Vec<u8>)>,
    old: HashMap<Vec<u8>, (Instant, Vec<u8>)>,
    young_len: usize,
}

impl Generations {
    fn get(&self, key: &[u8]) -> Option<&(Instant, Vec<u8>)> {
        self.young.get(key).or_else(|| self.old.get(key))
    }

    /// Both generations together take at most `len_max` bytes.
    fn insert(&mut self, key: Vec<u8>, answer: Vec<u8>, len_max: usize) {
        let len = ENTRY_LEN + key.len() + answer.len();
        if len > len_max / 2 {
            return;
        }
        if self.young_len + len > len_max / 2 {
            self.old = std::mem::take(&mut self.young);
            self.young_len = 0;
        }
        self.young_len += len;
        self.young.insert(key, (runtime::now(), answer));
    }
}

#[derive(Debug, Default)]
pub(super) struct SnapshotAnswers {
    /// True from the grant of the lease until its recall.
    is_granted: bool,
    pause: Option<Instant>,
    /// The snapshots for which a server has answered since the grant, each with the time of the last answer.
    existing: BTreeMap<u32, Instant>,
    lists: Generations,
    contents: Generations,
    extents: Generations,
}

impl SnapshotAnswers {
    /// Notes that a snapshot is about to be taken or removed.
    pub(super) fn recall(&mut self) {
        self.is_granted = false;
        self.existing.clear();
        self.lists = Generations::default();
    }

    /// An answer, and when a server last answered for its list or its snapshot.
    fn get(&self, SnapshotQuestion { topic, key }: &SnapshotQuestion) -> Option<(Instant, &[u8])> {
        let (table, number) = match topic {
            Topic::List => return self.lists.get(key).map(|(at, answer)| (*at, answer.as_slice())),
            Topic::Contents(number) => (&self.contents, number),
            Topic::Extents(number) => (&self.extents, number),
        };
        let at = *self.existing.get(number)?;
        table.get(key).map(|(_, answer)| (at, answer.as_slice()))
    }

    /// All answers together take less than `len_max` bytes.
    fn insert(&mut self, SnapshotQuestion { topic, key }: SnapshotQuestion, answer: Vec<u8>, len_max: usize) {
        if let Topic::Contents(number) | Topic::Extents(number) = topic {
            self.existing.insert(number, runtime::now());
        }
        match topic {
            Topic::List => self.lists.insert(key, answer, len_max / 8),
            Topic::Contents(_) => self.contents.insert(key, answer, len_max / 2),
            Topic::Extents(_) => self.extents.insert(key, answer, len_max / 4),
        }
    }
}

impl State {
    fn has_snapshot_lease(&self) -> bool {
        self.snapshots.is_granted && self.until.is_some_and(|until| runtime::now() < until)
    }
}

impl RecordCache {
    /// Gets the lease on the list of snapshots, unless it holds. Returns a moment at which it held.
    pub(crate) async fn lease_snapshots(&self, connection: &Connection) -> Option<Asked> {
        let asked = {
            let state = self.state.read();
            let asked = state.asked();
            if state.has_snapshot_lease() {
                return Some(asked);
            }
            if Some(asked.at) < state.pause.max(state.snapshots.pause) {
                return None;
            }
            asked
        };
        let request = MetaRequest::LeaseSnapshots(asked.holder);
        let patience = ask::WATCH_PATIENCE + self.sources.delay();
        let terms = Box::pin(ask::ask(connection, &request, patience)).await;
        let mut state = self.state.write();
        if let Some(terms) = &terms
            && state.take_terms(&asked, terms)
            && terms.span_ms > 0
            && !state.has_changed(Recall::SNAPSHOTS, &asked)
        {
            state.snapshots.is_granted = true;
        }
        self.wanted.notify_one();
        if !state.has_snapshot_lease() {
            state.snapshots.pause = Some(runtime::now() + REFUSED_PAUSE);
            return None;
        }
        Some(state.asked())
    }

    /// The kept answer to a question, if it is still right. `None` counts as a miss.
    pub(crate) fn snapshot_answer(
        &self,
        connection: &Connection,
        question: &SnapshotQuestion,
    ) -> Option<FsResult<PastAnswer>> {
        let tokens = &connection.tokens;
        let expires = tokens.is_confined();
        let state = self.state.read();
        let kept = state.snapshots.get(question).filter(|(at, _)| !expires || at.elapsed() < CONFINED_LIFE);
        let answer = kept.and_then(|(_, bytes)| codec::decode::<FsResult<PastAnswer>>(bytes).ok());
        let is_leased = state.has_snapshot_lease();
        drop(state);
        // Of all answers about snapshots, only extents come with tokens.
        let has_tokens = match &answer {
            Some(Ok(PastAnswer::At(reply @ QueryReply::Extents { .. }))) => tokens.back(reply),
            _ => true,
        };
        let answer = if is_leased && has_tokens { answer } else { None };
        let count = if answer.is_some() { &self.hits } else { &self.misses };
        count.fetch_add(1, Ordering::Relaxed);
        answer
    }

    /// Keeps the answer to a question that was sent after [`RecordCache::lease_snapshots`] returned `leased`.
    pub(crate) fn keep_snapshot_answer(
        &self,
        leased: &Asked,
        question: SnapshotQuestion,
        answer: &FsResult<PastAnswer>,
    ) {
        // These errors may mean that the snapshot is gone, or that the key does not reach it at the moment.
        if matches!(answer, Err(FsError::Stale | FsError::Denied | FsError::Invalid | FsError::Unsupported)) {
            return;
        }
        let Ok(bytes) = codec::encode(answer) else { return };
        let mut state = self.state.write();
        if !state.has_changed(Recall::SNAPSHOTS, leased) {
            let len_max = state.len_max;
            state.snapshots.insert(question, bytes, len_max);
        }
    }

    /// Call this when a block of a snapshot cannot be read. A rewrite recalls no extents, and one rewrite
    /// seldom comes alone.
    pub(crate) fn forget_snapshot_extents(&self) {
        self.state.write().snapshots.extents = Generations::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_oldest_answers_make_room_and_a_huge_one_is_not_kept() {
        let mut table = Generations::default();
        let len_max = 8 * (ENTRY_LEN + 2);
        (0..10).for_each(|key| table.insert(vec![key], vec![key], len_max));
        table.insert(vec![10], vec![0; len_max], len_max);
        let kept = Vec::from_iter((0..=10_u8).filter(|key| table.get(&[*key]).is_some()));
        assert_eq!(kept, [4, 5, 6, 7, 8, 9]);
    }
}
