//! Missing local copies are counted and restored, whatever has caused them.

use super::*;
use crate::store::{Disk, DiskMove};

/// Six blocks, written in `mode`, in a store that now wants two copies.
fn filled(mode: Spread, directory_count: u8) -> (Arc<MemoryDisk>, BlockStore) {
    let disk = plain_disk();
    let store = open(&disk, config(mode, directory_count)).unwrap();
    for index in 0..6 {
        put(&store, id(1, index), &bytes_of(id(1, index), 10)).unwrap();
    }
    drop(store);
    let store = open(&disk, config(Spread::Copies(2), directory_count)).unwrap();
    (disk, store)
}

fn assert_restores(store: &BlockStore, count: u64) {
    assert!(count > 0);
    assert_eq!(store.lacking_copies_count(), count);
    store.to_copy(None).0.iter().for_each(|block| store.restore_local_copies(block.id).unwrap());
    assert_eq!((store.lacking_copies_count(), store.counters().mended_count), (0, count));
}

#[test]
fn a_new_disk_gets_the_local_copies_of_the_old_one() {
    let (disk, store) = filled(Spread::Copies(2), 2);
    disk.remove_tree("/b".as_ref()).unwrap();
    store.add_directory("/b".as_ref(), true).unwrap();
    assert_restores(&store, 6);
}

#[test]
fn a_change_of_the_mode_copies_the_old_blocks() {
    assert_restores(&filled(Spread::Spread, 2).1, 6);
}

#[test]
fn the_local_copies_of_a_failed_disk_wait_unread_until_there_is_another_disk() {
    let (_, store) = filled(Spread::Copies(2), 2);
    store.directories[1].condemn("write", &std::io::Error::other("as asked"));
    assert!(store.distrust_failed() && store.to_copy(None).0.is_empty());
    assert!(store.restore_local_copies(id(1, 0)).is_err());
    store.add_directory("/c".as_ref(), false).unwrap();
    assert_restores(&store, 6);
}

#[test]
fn a_move_deletes_no_copy_of_a_block_that_lacks_a_local_copy() {
    for (directory_count, to) in [(2, Some(1)), (3, Some(1)), (3, None)] {
        let (_, store) = filled(Spread::Spread, directory_count);
        store.set_leaving(0, to.is_none()).unwrap();
        let block = store.list_in(0, None, 1)[0].id;
        store.move_copy(block, DiskMove { from: 0, to, len: u64::MAX }).unwrap();
        let copies = store.index.lock().get(block).unwrap().copies;
        assert_eq!(copies.count_ones(), 2, "{directory_count} directories, to {to:?}");
        assert!(to.is_some() || copies == 0b110);
    }
}
