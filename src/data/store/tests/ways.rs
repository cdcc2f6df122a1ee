//! These tests check which reads use the kernel's page cache and which bypass it. Those that count reads
//! use a disk without threads, whose reads are not cut into pieces.

use std::sync::Arc;

use super::{bytes_of, config, id, open, plain_disk, put};
use crate::store::{MemoryDisk, Spread};

/// The first read of a whole block bypasses the page cache, so that one pass over a large file does not push
/// out blocks that are read often.
#[test]
fn a_whole_block_goes_through_the_page_cache_from_the_second_read_on() {
    let disk = plain_disk();
    let store = open(&disk, config(Spread::Spread, 1)).unwrap();
    let block = id(1, 1);
    let other = id(1, 2);
    let data = bytes_of(block, 300_000);
    put(&store, block, &data).unwrap();
    put(&store, other, &bytes_of(other, 300_000)).unwrap();

    assert_eq!(store.get(block, 0..200_000).unwrap(), data.slice(..200_000));
    assert_eq!(disk.direct_reads(), 0, "a part of a block is read through the cache");
    for (round, direct) in [1, 1, 1].into_iter().enumerate() {
        assert_eq!(store.get(block, 0..300_000).unwrap(), data);
        assert_eq!(disk.direct_reads(), direct, "round {round}");
    }
    store.get_all(other).unwrap();
    assert_eq!(disk.direct_reads(), 2, "each block counts by itself");
    // A verification always bypasses the page cache, even for a block that has been read before.
    store.verify(block).unwrap();
    assert_eq!(disk.direct_reads(), 4, "the data and the page table");
}

#[test]
fn a_short_block_is_read_through_the_page_cache_and_verified_past_it() {
    for len in [1, 9000, 200_000] {
        let disk = plain_disk();
        let block = id(1, 1);
        let store = open(&disk, config(Spread::Spread, 1)).unwrap();
        put(&store, block, &bytes_of(block, len)).unwrap();
        store.get_all(block).unwrap();
        assert_eq!(disk.direct_reads(), 0);
        store.verify(block).unwrap();
        assert_eq!(disk.direct_reads(), 1, "{len} bytes");
    }
}

/// Readers of whole blocks take turns. But a reader waits only a moment for its turn, and then reads anyway.
/// The reason is that a disk may hang in one read and still answer other reads.
#[test]
fn a_read_of_a_whole_block_waits_only_briefly_for_earlier_reads() {
    let disk = Arc::new(MemoryDisk::new());
    let store = open(&disk, config(Spread::Spread, 1)).unwrap();
    let block = id(1, 1);
    let data = bytes_of(block, 300_000);
    put(&store, block, &data).unwrap();

    let beside_a_hanging_read = store.directories[0].files.turns.run(1, || store.get_all(block));
    assert_eq!(beside_a_hanging_read.unwrap().1, data);
    assert!(disk.direct_reads() > 0);
}
