//! Consensus messages of peers, made of a fuzzer's bytes. See `src/fuzz`.

use std::collections::BTreeSet;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, VoteResponse};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::messages::{
    Appended, Candidacy, Compared, Fetch, Fetched, History, Probed, SnapshotBegin, SnapshotEnd, SnapshotPart,
    SnapshotStep, SnapshotTurn, pack, pack_append, unpack, unpack_append,
};
use super::types::{Commands, LogId, RaftEntryOf, TypeConfig, Vote, read_position};
use crate::Position;
use crate::types::{LogIndex, NodeId};
use crate::work_division::{Assigned, Division, Leases, Subleased};

/// Decodes `meta` as a `T`. A decoded message must survive being encoded and decoded again.
fn again<T: Serialize + DeserializeOwned>(meta: &[u8]) {
    let Ok(message) = unpack::<T>(meta) else { return };
    let said = pack(&message).expect("what was decoded can be encoded");
    let heard: T = unpack(&said).expect("what was encoded can be decoded");
    assert_eq!(pack(&heard).expect("the same again"), said);
}

/// Tries to decode the input as every kind of message between metadata servers. The first two bytes give the
/// length of the frame's meta part; the rest is payload.
pub fn message(input: &[u8]) {
    let Some((len, rest)) = input.split_first_chunk() else { return };
    let (meta, payload) = rest.split_at(usize::from(u16::from_le_bytes(*len)).min(rest.len()));
    if let Ok(append) = unpack_append(meta, payload) {
        let text = format!("{append:?}");
        let (meta, payload) = pack_append(append).expect("what was decoded can be encoded");
        let heard = unpack_append(&meta, &payload).expect("what was encoded can be decoded");
        assert_eq!(format!("{heard:?}"), text);
    }
    again::<Appended>(meta);
    again::<Candidacy>(meta);
    again::<VoteResponse<TypeConfig>>(meta);
    again::<TransferLeaderRequest<TypeConfig>>(meta);
    again::<SnapshotResponse<TypeConfig>>(meta);
    again::<Division>(meta);
    again::<Subleased>(meta);
    again::<Vec<Leases>>(meta);
    again::<Assigned>(meta);
    again::<Probed>(meta);
    again::<History>(meta);
    again::<Compared>(meta);
    again::<SnapshotBegin>(meta);
    again::<SnapshotPart>(meta);
    again::<SnapshotStep>(meta);
    again::<Fetch>(meta);
    again::<Fetched>(meta);
    again::<BTreeSet<NodeId>>(meta);
    again::<SnapshotEnd>(meta);
    again::<SnapshotTurn>(meta);
    drop(read_position(&Position { index: LogIndex(1), raft: Bytes::copy_from_slice(meta) }));
}

/// Valid inputs of [`message`].
pub fn message_seeds() -> Vec<Vec<u8>> {
    let id = |index| LogId::new_term_index(2, index);
    let entry = |index, payload| RaftEntryOf::new(id(index), payload);
    let append = AppendEntriesRequest::<TypeConfig> {
        vote: Vote::new_committed(3, 1),
        prev_log_id: Some(id(6)),
        entries: vec![
            entry(7, EntryPayload::Normal(Commands::Loaded(Bytes::from_static(b"seven")))),
            entry(8, EntryPayload::Blank),
        ],
        leader_commit: Some(id(5)),
    };
    let input = |(meta, payload): (Vec<u8>, Bytes)| {
        let len = u16::try_from(meta.len()).unwrap_or(u16::MAX);
        [&len.to_le_bytes()[..], &meta, &payload].concat()
    };
    let vote = Candidacy { vote: Vote::new(4, 2), last: Some(id(9)), is_transfer: false };
    let probed = Probed { node: 1, term: 2, has_seen_leader: true, leads: false, last: Some(id(3)) };
    let begin = SnapshotBegin { vote: Vote::new_committed(3, 1), id: "2-6".into(), len: 1 << 20 };
    let part = SnapshotPart { id: "2-6".into(), offset: 5, crc: 7 };
    let plain = [pack(&vote), pack(&probed), pack(&begin), pack(&part)];
    let plain = plain.into_iter().flatten().map(|meta| input((meta, Bytes::new())));
    pack_append(append).into_iter().map(input).chain(plain).collect()
}
