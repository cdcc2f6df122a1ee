//! Short reads keep the file of a block open, and that hides nothing.

use super::*;
use crate::store::Disk;

const LEN: usize = 300_000;

/// A store with one block, whose file in `/a` is open.
fn with_open_block() -> (Arc<MemoryDisk>, BlockStore, BlockId) {
    let disk = plain_disk();
    let block = id(1, 1);
    let store = open(&disk, config(Spread::Copies(2), 2)).unwrap();
    put(&store, block, &bytes_of(block, LEN)).unwrap();
    store.look_after(0);
    read(&store, block);
    assert!(has_open_file(&store));
    (disk, store, block)
}

fn read(store: &BlockStore, block: BlockId) {
    assert_eq!(store.get(block, 100..5000).unwrap(), bytes_of(block, 5000).slice(100..));
}

fn has_open_file(store: &BlockStore) -> bool {
    !store.directories[0].files.open_blocks.is_empty()
}

#[test]
fn a_further_short_read_of_a_block_is_one_call_to_the_disk() {
    let (disk, store, block) = with_open_block();
    let before = disk.calls();
    let data = bytes_of(block, LEN);
    for start in [0_u32, 65_000, 200_704] {
        assert_eq!(store.get(block, start..start + 4096).unwrap(), data[start as usize..][..4096]);
    }
    assert_eq!(disk.calls() - before, 3);
}

#[test]
fn an_open_file_hides_neither_damage_nor_loss() {
    let (disk, store, block) = with_open_block();
    let file = block_file(&disk, "/a");
    disk.flip(&file, 4096 + 500, 1);
    (0..2).for_each(|_| read(&store, block));
    assert_eq!(store.counters().mended_count, 1);
    // Reads take the header and the table from memory, but a verification does not.
    for at in [20, 512] {
        disk.flip(&file, at, 1);
        assert_eq!(store.verify(block).unwrap().mended_count, 1);
        assert!(!has_open_file(&store), "the replaced file is closed");
        read(&store, block);
    }
    disk.unlink(&file).unwrap();
    assert_eq!(store.verify(block).unwrap().mended_count, 1);
}

#[test]
fn no_file_stays_open_after_a_pause_an_unlink_or_a_failure() {
    let (_, store, block) = with_open_block();
    store.look_after(0);
    assert!(!has_open_file(&store));
    read(&store, block);
    store.directories[0].unlink(&store.stat(block).unwrap()).unwrap();
    assert!(!has_open_file(&store));

    let (_, store, block) = with_open_block();
    let directory = &store.directories[0];
    directory.condemn("write", &std::io::Error::other("broken"));
    store.look_after(0);
    directory.read(&store.stat(block).unwrap(), 0, 10, crate::runtime::disk::Way::Cached).unwrap();
    assert!(!has_open_file(&store));
}
