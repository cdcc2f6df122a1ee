//! Snapshot files and records of the view, made of a fuzzer's bytes. See `src/fuzz`.

use std::path::Path;

use super::checkpoint::{CheckpointListing, HEADER};
use super::engine::Root;
use super::legacy;
use super::packing;
use super::page::{PageWriter, RecordPage};
use super::record::{StateStamp, seal, unseal};
use super::snapshot::{file_of, reseal, verify};
use super::sorted_run::SortedRun;
use super::transfer::TransferStep;
use crate::runtime::disk::{Disk, MemoryDisk};
use crate::types::codec;

/// Path of the snapshot, on a disk of its own.
const SNAPSHOT: &str = "/snapshot";

/// Verifies the input as a snapshot file, twice: once unchanged, and once with its checksums corrected.
pub fn snapshot(input: &[u8]) {
    for bytes in [input.to_vec(), reseal(input)] {
        let disk = MemoryDisk::new();
        let path = Path::new(SNAPSHOT);
        let file = disk.create(path).expect("an empty disk takes a file");
        file.write_at(&bytes, 0).expect("it is not full");
        drop(verify(&disk, path));
    }
}

/// Decodes the input as an entry that sled may return. The first byte is the length of the key.
pub fn record(input: &[u8]) {
    let Some((&len, rest)) = input.split_first() else { return };
    let (key, stored) = rest.split_at(usize::from(len).min(rest.len()));
    if let Some(value) = unseal(key, stored) {
        assert_eq!(seal(key, value), stored, "one value has one form");
    }
    assert_eq!(unseal(key, &seal(key, stored)), Some(stored));
    for packed in [stored.to_vec(), packing::pack(stored)] {
        if let Ok(page) = RecordPage::unpack(packed.into()) {
            assert!(page.seek(key) <= page.records().count());
        }
    }
    drop(legacy::records(key, stored, &mut |_, _| Ok(())));
    drop(SortedRun::decode(key, &seal(key, stored)));
    drop(codec::decode::<Root>(stored));
    drop(CheckpointListing::decode(&seal(b"", &[HEADER, stored].concat())));
    drop(codec::decode::<TransferStep>(stored));
}

/// Valid inputs of [`snapshot`].
pub fn snapshot_seeds() -> Vec<Vec<u8>> {
    let records: [(&[u8], &[u8]); 3] = [(b"a", b"one"), (b"b", b""), (b"bc", b"three")];
    let mut seeds = Vec::new();
    for count in 0..=records.len() {
        let mut stamp = StateStamp::default();
        records[..count].iter().for_each(|(key, value)| stamp.tally.add(key, value));
        seeds.extend([false, true].map(|is_packed| file_of(&stamp, &records[..count], is_packed)));
    }
    seeds
}

/// Valid inputs of [`record`].
pub fn record_seeds() -> Vec<Vec<u8>> {
    let sealed = |key: &[u8], value: &[u8]| {
        let len = u8::try_from(key.len()).unwrap_or(u8::MAX);
        [&[len][..], key, &seal(key, value)].concat()
    };
    let root = codec::encode(&Root::default()).unwrap_or_default();
    let mut page = PageWriter::default();
    page.add((b"deleted", None));
    page.add((b"key", Some(b"value")));
    let page = page.finish()[0].pack();
    let shared = b"\x07\x06\0\0\0eighth";
    vec![
        sealed(b"key", b"value"),
        [&[0][..], &root].concat(),
        sealed(&[2; 9], shared),
        [&[0][..], &page].concat(),
    ]
}
