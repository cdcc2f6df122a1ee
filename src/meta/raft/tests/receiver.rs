//! The receiver of a snapshot, when the connection breaks or bytes arrive damaged.

use std::sync::Arc;

use bytes::Bytes;
use tempfile::TempDir;

use super::machine::MemMachine;
use crate::raft::messages::{SnapshotBegin, SnapshotPart, SnapshotTurn};
use crate::raft::snapshot::Receiver;
use crate::raft::types::Vote;
use crate::runtime::disk::RealDisk;

fn begin(id: &str) -> SnapshotBegin {
    SnapshotBegin { vote: Vote::new_committed(1, 1), id: id.into(), len: 8 }
}

async fn part(receiver: &Receiver, id: &str, offset: u64, bytes: &'static [u8]) -> u64 {
    let head = SnapshotPart { id: id.into(), offset, crc: crc32c::crc32c(bytes) };
    match receiver.part(head, Bytes::from_static(bytes)).await.unwrap() {
        SnapshotTurn::From(offset) => offset,
        SnapshotTurn::Outvoted(vote) => panic!("{vote:?}"),
    }
}

async fn begins_at(receiver: &Receiver, id: &str) -> u64 {
    match receiver.begin(begin(id)).await.unwrap() {
        SnapshotTurn::From(offset) => offset,
        SnapshotTurn::Outvoted(vote) => panic!("{vote:?}"),
    }
}

#[tokio::test]
async fn a_snapshot_continues_where_it_broke_off() {
    let dir = TempDir::new().unwrap();
    let receiver = Receiver::new(Arc::new(MemMachine::new(dir.path())), Arc::new(RealDisk));
    assert_eq!(begins_at(&receiver, "a").await, 0);
    assert_eq!(part(&receiver, "a", 0, b"one ").await, 4);
    // The connection breaks. The leader begins again, and repeats the part whose answer it missed.
    assert_eq!(begins_at(&receiver, "a").await, 4);
    assert_eq!(part(&receiver, "a", 0, b"one ").await, 4);
    assert_eq!(part(&receiver, "a", 4, b"two!").await, 8);
    let file = receiver.end("a".into()).await.unwrap();
    assert_eq!(std::fs::read(&file.path).unwrap(), b"one two!");

    // The connection breaks while the state installs the file. The leader sends the snapshot again from its
    // start. This second transfer must not touch the file that is being installed.
    assert_eq!(begins_at(&receiver, "a").await, 0);
    assert_eq!(part(&receiver, "a", 0, b"ONE ").await, 4);
    assert_eq!(std::fs::read(&file.path).unwrap(), b"one two!");
    receiver.dispose(file.path.clone()).await;
    assert!(!file.path.exists());

    assert_eq!(begins_at(&receiver, "b").await, 0, "another snapshot begins at its start");
    assert!(receiver.end("b".into()).await.is_err(), "it has not arrived");
}

#[tokio::test]
async fn a_damaged_part_is_refused_and_sent_again() {
    let dir = TempDir::new().unwrap();
    let receiver = Receiver::new(Arc::new(MemMachine::new(dir.path())), Arc::new(RealDisk));
    assert_eq!(begins_at(&receiver, "a").await, 0);
    assert_eq!(part(&receiver, "a", 0, b"one ").await, 4);
    let head = SnapshotPart { id: "a".into(), offset: 4, crc: crc32c::crc32c(b"two!") };
    let Err(told) = receiver.part(head, Bytes::from_static(b"twO!")).await else { panic!("it was taken") };
    assert!(told.to_string().contains("fails its checksum"), "{told}");
    assert!(receiver.end("a".into()).await.is_err(), "the damaged part does not count");
    // The leader begins again, and the good part stays.
    assert_eq!(begins_at(&receiver, "a").await, 4);
    assert_eq!(part(&receiver, "a", 4, b"two!").await, 8);
    let file = receiver.end("a".into()).await.unwrap();
    assert_eq!(std::fs::read(&file.path).unwrap(), b"one two!");
}
