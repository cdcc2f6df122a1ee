//! What a short read costs in each layout of a block's file, and what damage does to an aligned file.

use super::*;
use crate::store::{CopyFault, Disk};
use crate::types::BLOCK_LEN_MAX;

const FULL: usize = BLOCK_LEN_MAX as usize;
/// The checksum of the first of these pages is in the first page of an aligned file, and that of the second
/// follows its data.
const STARTS: [u32; 2] = [(56 << 16) - 4096, 56 << 16];

/// A store with one block of `len` bytes, in `count` directories.
fn stored(len: usize, is_aligned: bool, count: u8) -> (Arc<MemoryDisk>, BlockStore, Bytes) {
    let disk = plain_disk();
    let store = open(&disk, config(Spread::Copies(count), count)).unwrap();
    let data = bytes_of(id(1, 1), len);
    put(&store, id(1, 1), &data).unwrap();
    if !is_aligned {
        repack(&store, id(1, 1), &data);
    }
    (disk, store, data)
}

/// The calls to the disk, and the pages that they touch, for a read of one page.
fn cost(disk: &MemoryDisk, store: &BlockStore, data: &Bytes, start: u32) -> [u64; 2] {
    let calls = disk.calls();
    let pages = disk.read_pages();
    assert_eq!(store.get(id(1, 1), start..start + 4096).unwrap(), data[start as usize..][..4096]);
    [disk.calls() - calls, disk.read_pages() - pages]
}

#[test]
fn a_page_of_an_aligned_block_is_one_page_of_the_disk() {
    for (is_aligned, if_closed, if_open) in [(true, [[3, 2], [4, 3]], [1, 1]), (false, [[4, 5]; 2], [1, 2])] {
        let (disk, store, data) = stored(FULL, is_aligned, 1);
        assert_eq!(disk.file_len(&block_file(&disk, "/a")), Some(FULL + 8192));
        let costs = || STARTS.map(|start| cost(&disk, &store, &data, start));
        // No file stays open yet, as in a data set that is far larger than the cache of open blocks.
        assert_eq!([costs(), costs()], [if_closed; 2], "aligned: {is_aligned}");
        store.look_after(0);
        costs();
        assert_eq!(costs(), [if_open; 2], "aligned: {is_aligned}");
    }
}

#[test]
fn a_store_reads_both_layouts_and_aligns_only_large_blocks() {
    for (len, is_aligned, data_at) in
        [(262_143, true, 512), (262_144, true, 4096), (300_001, true, 4096), (300_001, false, 512)]
    {
        let (disk, store, data) = stored(len, is_aligned, 1);
        assert!(disk.read(&block_file(&disk, "/a")).unwrap()[data_at..][..len] == data[..], "{len} bytes");
        drop(store);
        let store = open(&disk, config(Spread::Copies(1), 1)).unwrap();
        let end = u32::try_from(len).unwrap();
        for range in [0..1, 0..70_000, 65_000..66_000, 70_000..end, end - 1..end, 0..end] {
            let wanted = data.slice(range.start as usize..range.end as usize);
            assert!(store.get(id(1, 1), range.clone()).unwrap() == wanted, "{range:?} of {len}");
        }
        assert_eq!(store.verify(id(1, 1)).unwrap().mended_count, 0);
    }
}

#[test]
fn damage_in_any_part_of_an_aligned_file_reaches_no_reader_and_is_repaired() {
    let (disk, store, data) = stored(FULL, true, 2);
    let file = block_file(&disk, "/a");
    let whole = disk.read(&file).unwrap();
    let header = [8, 511];
    let table = [512, 4095, 4096 + FULL, 4096 + FULL + 511];
    let pages = [4096, 4096 + STARTS[1] as usize, 4096 + FULL - 1];
    for at in [&header[..], &table[..], &pages[..]].concat() {
        let before = store.counters().mended_count;
        disk.flip(&file, at, 3);
        for start in [0, STARTS[0], STARTS[1], BLOCK_LEN_MAX - 4096] {
            cost(&disk, &store, &data, start);
        }
        store.verify(id(1, 1)).unwrap();
        assert_eq!(store.counters().mended_count - before, 1, "byte {at}");
        assert!(disk.read(&file).unwrap() == whole, "byte {at}");
    }
}

#[test]
fn an_aligned_file_that_ends_too_early_is_an_error() {
    for len in [511, 512, 4095, 4096, 8191] {
        let (disk, store, _) = stored(300_000, true, 1);
        disk.cut(&block_file(&disk, "/a"), len);
        for range in [0..4096, 65_536..65_537, 0..300_000] {
            let error = store.get(id(1, 1), range).unwrap_err();
            std::assert_matches!(error, StoreError::BlockCorrupt { fault: CopyFault::Short, .. });
        }
    }
}
