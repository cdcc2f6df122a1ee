//! What metadata servers tell each other about consensus, and the layout of these messages in a frame.
//!
//! The `meta` part of a frame holds a version byte and the encoded message. The commands of entries and the
//! bytes of a snapshot travel in the payload. Holds: a message from a peer is checked before openraft sees
//! it: lengths add up, and indexes follow each other.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteRequest};

use super::log::{EntryId, EntryKind, INDEX_MAX, Outline, StoredEntry};
use super::store;
use super::types::{LogId, SnapshotMeta, TypeConfig, Vote};
use crate::types::{LogIndex, NodeId, StateHash, codec};
use crate::wire::RpcError;

/// Kinds of frames, from the range of numbers that is reserved for consensus.
pub mod kind {
    use crate::wire::message::kind::{RAFT_FIRST, RAFT_LAST};

    /// Entries, or the news that more is committed.
    pub const APPEND: u16 = RAFT_FIRST;
    /// Says that the leader is alive. It carries no entries, and the receiver answers without waiting for its
    /// disk.
    pub const HEARTBEAT: u16 = RAFT_FIRST + 1;
    /// A candidate asks for a vote.
    pub const VOTE: u16 = RAFT_FIRST + 2;
    /// Asks whether the receiver would give its vote. Changes nothing.
    pub const PRE_VOTE: u16 = RAFT_FIRST + 3;
    /// The leader asks the receiver to take over.
    pub const TRANSFER: u16 = RAFT_FIRST + 4;
    /// Asks what the receiver knows of a cluster.
    pub const PROBE: u16 = RAFT_FIRST + 5;
    /// A snapshot is coming.
    pub const SNAPSHOT_BEGIN: u16 = RAFT_FIRST + 6;
    /// A part of the snapshot.
    pub const SNAPSHOT_PART: u16 = RAFT_FIRST + 7;
    /// The snapshot is complete: install it.
    pub const SNAPSHOT_END: u16 = RAFT_FIRST + 8;

    /// Asks who the members are, as far as the receiver knows.
    pub const ROSTER: u16 = RAFT_FIRST + 9;
    /// Asks whether the receiver has the same history as the sender.
    pub const COMPARE: u16 = RAFT_FIRST + 10;
    /// Compares or brings ranges of a checkpoint, in place of `SNAPSHOT_BEGIN` and `SNAPSHOT_PART`.
    pub const SNAPSHOT_STEP: u16 = RAFT_FIRST + 11;
    /// Asks for the next step of a checkpoint, for a server that has lost its state but not its log.
    pub const FETCH: u16 = RAFT_FIRST + 12;
    /// Asks whether the receiver has a majority with those of the named voters that answer it.
    pub const REACH: u16 = RAFT_FIRST + 13;

    const _: () = assert!(REACH <= RAFT_LAST);
}

/// Version of these layouts.
const VERSION: u8 = 1;
/// Bytes of a snapshot in one message.
pub(super) const PART_LEN: usize = 1 << 20;

/// Head of an append. The data of the entries follows in the payload, one after the other.
#[derive(Serialize, Deserialize)]
struct AppendHead {
    vote: Vote,
    prev: Option<LogId>,
    commit: Option<LogId>,
    first: u64,
    entries: Vec<EntryHead>,
}

#[derive(Serialize, Deserialize)]
struct EntryHead {
    term: u64,
    kind: u8,
    len: u32,
}

/// Answer to an append or a heartbeat.
#[derive(Serialize, Deserialize)]
pub(super) enum Appended {
    All,
    UpTo(Option<LogId>),
    /// The log of the receiver lacks the previous entry.
    Conflict,
    Outvoted(Vote),
}

impl Appended {
    pub(super) fn of(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::All,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::Outvoted(vote),
        }
    }

    /// What this answer means for an append of the entries after `prev`, up to `last`.
    pub(super) fn result(
        self,
        prev: Option<LogId>,
        last: Option<LogId>,
    ) -> Result<AppendResult<TypeConfig>, RpcError> {
        match (self, prev) {
            (Self::All, _) => Ok(Ok(last)),
            (Self::UpTo(stored), _) if (prev..=last).contains(&stored) => Ok(Ok(stored)),
            (Self::Conflict, Some(log_id)) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
            (Self::Outvoted(vote), _) => Ok(Err(AppendError::HigherVote(vote))),
            _ => Err(refused("the answer of the peer does not fit the entries that were sent")),
        }
    }
}

/// Asks for a vote or a pre-vote.
#[derive(Serialize, Deserialize)]
pub(super) struct Candidacy {
    pub(super) vote: Vote,
    pub(super) last: Option<LogId>,
    /// True if the leader of the previous term has handed over to this candidate.
    pub(super) is_transfer: bool,
}

impl Candidacy {
    pub(super) fn of(request: VoteRequest<TypeConfig>) -> Self {
        let is_transfer = request.leadership_transfer_from.is_some();
        Self { vote: request.vote, last: request.last_log_id, is_transfer }
    }

    /// The request for a node whose own vote is `own`. A transfer ends the lease of the leader that began it,
    /// and of no other. A term has one leader, so the term tells whether this node follows that one.
    pub(super) fn request(self, own: Vote) -> VoteRequest<TypeConfig> {
        let is_next = own.leader_id.term.checked_add(1) == Some(self.vote.leader_id.term);
        let leadership_transfer_from = (self.is_transfer && is_next).then_some(own);
        VoteRequest { vote: self.vote, last_log_id: self.last, leadership_transfer_from }
    }
}

/// Answer to a probe: what this node knows of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Probed {
    /// The node that answers.
    pub(super) node: u64,
    /// The highest term in which the node has voted or stored an entry.
    pub(super) term: u64,
    /// True if the node has accepted a leader, or holds entries from a leader.
    pub(super) has_seen_leader: bool,
    /// True if the node is the leader of `term`.
    pub(super) leads: bool,
    /// Last entry in its log.
    pub(super) last: Option<LogId>,
}

/// What a node knows of itself and of the members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Roster {
    /// What the node would answer to a probe.
    pub(super) probed: Probed,
    /// True if the node leads, a majority has confirmed its leadership since the question arrived, and this
    /// membership is committed.
    pub(super) confirmed: bool,
    /// The entry that `voters` and `addresses` come from, committed or not.
    pub(super) at: Option<LogId>,
    /// The voters; two sets while they are being changed.
    pub(super) voters: Vec<BTreeSet<u64>>,
    /// Address of each member, learners too.
    pub(super) addresses: BTreeMap<u64, String>,
    /// Nodes that were members and no longer are, as of the applied state.
    pub(super) removed: BTreeSet<u64>,
}

/// What a node tells of its log and its state, so that another one can compare them with its own.
#[derive(Serialize, Deserialize)]
pub(super) struct History {
    pub(super) log: Outline,
    pub(super) hashes: Vec<(LogIndex, StateHash)>,
}

/// The answer to a [`History`].
#[derive(Serialize, Deserialize)]
pub(super) struct Compared {
    /// An index at which the history in the question contradicts that of the node that answers.
    pub(super) conflict: Option<LogIndex>,
    pub(super) history: History,
}

#[derive(Serialize, Deserialize)]
pub(super) struct SnapshotBegin {
    pub(super) vote: Vote,
    pub(super) id: String,
    pub(super) len: u64,
}

/// The receiver's answer during a snapshot transfer: the offset of the part that it wants next, or a vote
/// that beats the sender's vote.
#[derive(Serialize, Deserialize)]
pub(super) enum SnapshotTurn {
    From(u64),
    Outvoted(Vote),
}

#[derive(Serialize, Deserialize)]
pub(super) struct SnapshotPart {
    pub(super) id: String,
    pub(super) offset: u64,
    pub(super) crc: u32,
}

/// The payloads of this message and its answer belong to the state. The answer is a higher vote, or none.
#[derive(Serialize, Deserialize)]
pub(super) struct SnapshotStep {
    pub(super) vote: Vote,
    pub(super) id: String,
}

#[derive(Serialize, Deserialize)]
pub(super) struct SnapshotEnd {
    pub(super) vote: Vote,
    pub(super) id: String,
    pub(super) meta: SnapshotMeta,
}

/// The payload is the state's answer to the last [`Fetched`].
#[derive(Serialize, Deserialize)]
pub(super) struct Fetch {
    /// The server that asks.
    pub(super) node: NodeId,
    /// The checkpoint must have this index, or a later one.
    pub(super) reaches: LogIndex,
    /// The checkpoint that is under way; `None` begins a transfer.
    pub(super) id: Option<String>,
}

/// Unless the transfer is complete, the payload is as that of a [`SnapshotStep`].
#[derive(Serialize, Deserialize)]
pub(super) struct Fetched {
    pub(super) id: String,
    pub(super) is_complete: bool,
}

fn refused(reason: impl ToString) -> RpcError {
    RpcError::Refused { reason: reason.to_string() }
}

/// The meta part that carries `message`.
pub(super) fn pack<T: Serialize>(message: &T) -> Result<Vec<u8>, RpcError> {
    let mut out = vec![VERSION];
    codec::encode_into(message, &mut out).map_err(refused)?;
    Ok(out)
}

/// The message in a meta part.
pub(super) fn unpack<T: DeserializeOwned>(meta: &[u8]) -> Result<T, RpcError> {
    match meta.split_first() {
        Some((&VERSION, message)) => codec::decode(message).map_err(refused),
        Some((version, _)) => Err(refused(format!(
            "a consensus message has version {version}, but this program knows only version {VERSION}: upgrade the older metadata server"
        ))),
        None => Err(refused("empty consensus message")),
    }
}

/// Encodes an append as the meta part and the payload of a frame.
pub(super) fn pack_append(request: AppendEntriesRequest<TypeConfig>) -> Result<(Vec<u8>, Bytes), RpcError> {
    let mut entries = Vec::with_capacity(request.entries.len());
    let mut parts = Vec::with_capacity(request.entries.len());
    let mut first = 0;
    for (i, entry) in request.entries.into_iter().enumerate() {
        let StoredEntry { id, kind, data } = store::stored_entry(entry).map_err(refused)?;
        if i == 0 {
            first = id.index;
        }
        let kind = match kind {
            EntryKind::Blank => 0,
            EntryKind::Normal => 1,
            EntryKind::Membership => 2,
        };
        let len = u32::try_from(data.len()).map_err(refused)?;
        entries.push(EntryHead { term: id.term, kind, len });
        parts.push(data);
    }
    let payload = match parts.len() {
        0 => Bytes::new(),
        1 => parts.remove(0),
        _ => parts.concat().into(),
    };
    let head = AppendHead {
        vote: request.vote,
        prev: request.prev_log_id,
        commit: request.leader_commit,
        first,
        entries,
    };
    Ok((pack(&head)?, payload))
}

/// The append that a frame carries.
pub(super) fn unpack_append(
    meta: &[u8],
    payload: &[u8],
) -> Result<AppendEntriesRequest<TypeConfig>, RpcError> {
    let head: AppendHead = unpack(meta)?;
    let last = head.first.saturating_add(head.entries.len() as u64);
    let named = [head.prev, head.commit].into_iter().flatten().map(|id| id.index);
    if named.chain([last]).any(|index| index > INDEX_MAX) {
        return Err(refused("the index of an entry is impossibly high"));
    }
    if !head.entries.is_empty() && head.first != head.prev.map_or(0, |prev| prev.index + 1) {
        return Err(refused("the first entry does not follow the one before it"));
    }
    // Entries are kept for a long time, so they get a buffer of their own: the frame's buffer may be much
    // larger.
    let mut data = Bytes::copy_from_slice(payload);
    let mut entries = Vec::with_capacity(head.entries.len());
    for (index, entry) in (head.first..).zip(head.entries) {
        let kind = match entry.kind {
            0 => EntryKind::Blank,
            1 => EntryKind::Normal,
            2 => EntryKind::Membership,
            other => return Err(refused(format!("an entry has the unknown kind {other}"))),
        };
        let len = entry.len as usize;
        if len > data.len() || len > super::ENTRY_LEN_MAX {
            return Err(refused("an entry is longer than the payload, or than the limit"));
        }
        let stored = StoredEntry { id: EntryId { term: entry.term, index }, kind, data: data.split_to(len) };
        entries.push(store::raft_entry(stored).map_err(refused)?);
    }
    if !data.is_empty() {
        return Err(refused("there are bytes after the last entry"));
    }
    Ok(AppendEntriesRequest { vote: head.vote, prev_log_id: head.prev, entries, leader_commit: head.commit })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::{Commands, RaftEntryOf};
    use openraft::EntryPayload;
    use openraft::entry::RaftEntry;

    fn request() -> AppendEntriesRequest<TypeConfig> {
        let normal = |index, data: &'static [u8]| {
            let payload = EntryPayload::Normal(Commands::Loaded(Bytes::from_static(data)));
            RaftEntryOf::new(LogId::new_term_index(3, index), payload)
        };
        AppendEntriesRequest {
            vote: Vote::new_committed(3, 1),
            prev_log_id: Some(LogId::new_term_index(2, 6)),
            entries: vec![
                normal(7, b"seven"),
                RaftEntryOf::new(LogId::new_term_index(3, 8), EntryPayload::Blank),
                normal(9, b"nine"),
            ],
            leader_commit: Some(LogId::new_term_index(2, 5)),
        }
    }

    #[test]
    fn an_append_travels_unchanged() {
        let (meta, payload) = pack_append(request()).unwrap();
        assert_eq!(format!("{:?}", unpack_append(&meta, &payload).unwrap()), format!("{:?}", request()));
    }

    /// Every release reads the last byte of a request for a vote as "this is a transfer".
    #[test]
    fn a_transfer_travels_as_one_byte_and_ends_only_the_lease_of_the_previous_term() {
        let old = Vote::new_committed(3, 1);
        let plain = VoteRequest::new(Vote::new(4, 2), None);
        let transfer = VoteRequest { leadership_transfer_from: Some(old), ..plain.clone() };
        let mut bytes = pack(&Candidacy::of(plain.clone())).unwrap();
        assert_eq!(unpack::<Candidacy>(&bytes).unwrap().request(old), plain);
        *bytes.last_mut().unwrap() = 1;
        assert_eq!(pack(&Candidacy::of(transfer.clone())).unwrap(), bytes);
        let heard_by = |own| unpack::<Candidacy>(&bytes).unwrap().request(own);
        assert_eq!(heard_by(old), transfer);
        assert_eq!(heard_by(Vote::new_committed(2, 3)), plain);
        assert_eq!(heard_by(Vote::new_committed(4, 3)), plain);
    }

    #[test]
    fn an_answer_that_claims_more_than_was_sent_is_refused() {
        let id = |index| Some(LogId::new_term_index(3, index));
        assert_eq!(Appended::UpTo(id(8)).result(id(7), id(9)).unwrap(), Ok(id(8)));
        assert!(Appended::UpTo(id(10)).result(id(7), id(9)).is_err());
        assert!(Appended::Conflict.result(None, id(9)).is_err(), "nothing precedes the first entry");
    }

    /// A broken or hostile peer can neither stop the server nor bring nonsense into the log.
    #[test]
    fn a_mangled_append_is_refused_without_a_panic() {
        let (meta, payload) = pack_append(request()).unwrap();
        for len in 0..meta.len() {
            assert!(unpack_append(&meta[..len], &payload).is_err());
        }
        for len in 0..payload.len() {
            assert!(unpack_append(&meta, &payload[..len]).is_err());
        }
        for at in 0..meta.len() {
            for bit in 0..8 {
                let mut bad = meta.clone();
                bad[at] ^= 1 << bit;
                drop(unpack_append(&bad, &payload));
            }
        }
    }

    fn frozen<T: Serialize + DeserializeOwned>(
        all: &mut Vec<crate::golden::Sample>,
        name: &str,
        message: &T,
    ) {
        let bytes = pack(message).unwrap();
        assert_eq!(pack(&unpack::<T>(&bytes).unwrap()).unwrap(), bytes, "{name}");
        all.push((name.to_owned(), bytes));
    }

    /// The bytes of every consensus message between metadata servers stay the same.
    #[test]
    fn golden_consensus() {
        use crate::golden::{Sample, check};
        use openraft::raft::{SnapshotResponse, TransferLeaderRequest, VoteResponse};

        let id = |term, index| LogId::new_term_index(term, index);
        let vote = Vote::new_committed(3, 1);
        let prev = Some(id(2, 6));
        let mut all: Vec<Sample> = Vec::new();
        let (meta, payload) = pack_append(request()).unwrap();
        all.push(("APPEND".into(), meta));
        all.push(("APPEND, payload".into(), payload.to_vec()));
        let (meta, _) = pack_append(AppendEntriesRequest { entries: Vec::new(), ..request() }).unwrap();
        all.push(("HEARTBEAT".into(), meta));
        let nodes = BTreeMap::from([
            (1, openraft::BasicNode::new("meta-1:1")),
            (4, openraft::BasicNode::new("meta-4:1")),
        ]);
        let voters = vec![BTreeSet::from([1]), BTreeSet::from([1, 4])];
        let membership = crate::raft::types::Membership::new(voters.clone(), nodes).unwrap();
        let stored = crate::raft::types::StoredMembership::new(prev, membership.clone());
        let entry = RaftEntryOf::new(id(3, 7), EntryPayload::Membership(membership));
        let (meta, payload) =
            pack_append(AppendEntriesRequest { entries: vec![entry], ..request() }).unwrap();
        all.push(("APPEND of a membership".into(), meta.clone()));
        all.push(("APPEND of a membership, payload".into(), payload.to_vec()));
        let (again, _) = pack_append(unpack_append(&meta, &payload).unwrap()).unwrap();
        assert_eq!(again, meta);

        let all_ref = &mut all;
        frozen(all_ref, "APPEND, done", &Appended::All);
        frozen(all_ref, "APPEND, done in part", &Appended::UpTo(prev));
        frozen(all_ref, "APPEND, conflict", &Appended::Conflict);
        frozen(all_ref, "APPEND, outvoted", &Appended::Outvoted(vote));
        let ask = Candidacy::of(VoteRequest::new(Vote::new(4, 2), prev));
        frozen(all_ref, "VOTE and PRE_VOTE", &ask);
        frozen(all_ref, "VOTE, answer", &VoteResponse::<TypeConfig>::new(Vote::new(4, 2), prev, true));
        frozen(all_ref, "TRANSFER", &TransferLeaderRequest::<TypeConfig>::new(vote, 2, prev));
        type Transferred = openraft::raft::TransferLeaderResponse<TypeConfig>;
        frozen(all_ref, "TRANSFER, answer", &Transferred::Ok(()));
        let probed = Probed { node: 3, term: 7, has_seen_leader: true, leads: false, last: prev };
        frozen(all_ref, "PROBE and ROSTER", &());
        frozen(all_ref, "PROBE, answer", &probed);
        let roster = Roster {
            probed,
            confirmed: true,
            at: prev,
            voters,
            addresses: BTreeMap::from([(1, "meta-1:1".into()), (4, "meta-4:1".into())]),
            removed: BTreeSet::from([9]),
        };
        frozen(all_ref, "ROSTER, answer", &roster);
        let name = || "00000000000000000007-0102".to_owned();
        frozen(all_ref, "SNAPSHOT_BEGIN", &SnapshotBegin { vote, id: name(), len: 70_000 });
        frozen(all_ref, "SNAPSHOT_BEGIN and SNAPSHOT_PART, answer", &SnapshotTurn::From(300));
        frozen(all_ref, "SNAPSHOT_BEGIN, outvoted", &SnapshotTurn::Outvoted(vote));
        frozen(all_ref, "SNAPSHOT_PART", &SnapshotPart { id: name(), offset: 1 << 20, crc: 0xdead_beef });
        let meta = SnapshotMeta { last_log_id: prev, last_membership: stored };
        frozen(all_ref, "SNAPSHOT_END", &SnapshotEnd { vote, id: name(), meta });
        frozen(all_ref, "SNAPSHOT_END, answer", &SnapshotResponse::<TypeConfig>::new(vote));
        let end = EntryId { term: 2, index: 6 };
        let log = Outline { term: 3, committed: Some(end), ends: vec![(end, 0xdead_beef)] };
        let history = History { log, hashes: vec![(LogIndex(7), StateHash(0x0102))] };
        frozen(all_ref, "COMPARE", &history);
        frozen(all_ref, "COMPARE, answer", &Compared { conflict: Some(LogIndex(7)), history });
        frozen(all_ref, "SNAPSHOT_STEP", &SnapshotStep { vote, id: name() });
        frozen(all_ref, "SNAPSHOT_STEP, answer", &Some(vote));
        frozen(all_ref, "FETCH", &Fetch { node: NodeId(2), reaches: LogIndex(7), id: Some(name()) });
        frozen(all_ref, "FETCH, answer", &Fetched { id: name(), is_complete: true });
        frozen(all_ref, "REACH", &BTreeSet::from([NodeId(1), NodeId(2)]));
        frozen(all_ref, "REACH, answer", &true);
        check("consensus", all);
    }

    /// A message of another version is refused, and the error names the version and says what to do.
    #[test]
    fn a_message_of_another_version_is_refused_and_the_error_says_what_to_do() {
        let mut meta = pack(&()).unwrap();
        meta[0] = VERSION + 1;
        let told = unpack::<()>(&meta).unwrap_err().to_string();
        assert!(told.contains("version 2") && told.contains("upgrade"), "{told}");
    }
}
