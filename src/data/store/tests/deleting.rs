//! No error path deletes the only copy of a block, and none keeps space for ever.

use std::time::Duration;

use rustix::io::Errno;

use super::*;
use crate::runtime;
use crate::store::{CrashKeeps, StoredBlock};

fn stored(store: &BlockStore, index: u64, len: usize) -> StoredBlock {
    put(store, id(1, index), &bytes_of(id(1, index), len)).unwrap();
    store.stat(id(1, index)).unwrap()
}

/// A copy with a damaged page table is written anew. Each call of that repair fails in turn.
#[test]
fn a_failed_repair_leaves_the_only_copy() {
    const LEN: usize = 256 << 10;
    for call in 0.. {
        let disk = plain_disk();
        let store = open(&disk, config(Spread::Spread, 1)).unwrap();
        let block = stored(&store, 1, LEN);
        // The page table begins here.
        disk.flip(&block_file(&disk, "/a"), 512, 1);
        let before = disk.calls();
        disk.fail_call(call, Errno::IO);
        let verified = store.verify(block.id);
        if disk.calls() <= before + call {
            assert_eq!(verified.unwrap().mended_count, 1);
            break;
        }
        drop(store);
        let store = open(&disk, config(Spread::Spread, 1)).unwrap();
        assert!(store.get_all(block.id).unwrap().1 == bytes_of(block.id, LEN), "call {call}");
    }
}

#[test]
fn a_failed_unlink_is_repeated_unless_the_block_is_stored_again() {
    let disk = plain_disk();
    let store = open(&disk, config(Spread::Spread, 1)).unwrap();
    for index in [1, 2] {
        let block = stored(&store, index, 100);
        disk.fail_call(0, Errno::NOSPC);
        store.delete(block.id).unwrap_err();
    }
    let again = stored(&store, 2, 100);
    store.look_after(0);
    assert_eq!((disk.files_below(Path::new("/a/blocks")).len(), store.leftover_count()), (1, 0));
    store.get_all(again.id).unwrap();
}

#[test]
fn a_block_stays_in_quarantine_until_both_clocks_show_a_day() {
    let disk = plain_disk();
    let store = open(&disk, config(Spread::Spread, 1)).unwrap();
    let [wanted, other] = [1, 2].map(|index| stored(&store, index, 100));
    assert!(store.quarantine(wanted.id).unwrap() && store.quarantine(other.id).unwrap());
    drop(store);
    let store = open(&disk, config(Spread::Spread, 1)).unwrap();
    let expire = |hours: u64, by_clock: u64| {
        let now = runtime::now() + Duration::from_secs(hours * 3600);
        store.expire_quarantined(now, runtime::wall_clock().plus_millis(by_clock * 3_600_000));
        disk.files_below(Path::new("/a/aside")).len()
    };
    assert_eq!((store.block_count(), expire(23, 1000), expire(1000, 23)), (0, 2, 2));
    store.bring_back(wanted);
    assert_eq!(expire(25, 25), 0);
    drop(store);
    disk.crash(CrashKeeps::Nothing);
    open(&disk, config(Spread::Spread, 1)).unwrap().get_all(wanted.id).unwrap();
}

#[test]
fn the_oldest_block_that_is_quarantined_makes_room_for_a_new_one() {
    let disk = plain_disk();
    disk.set_total(1 << 20);
    let store = open(&disk, StoreConfig { reserve_bytes: 512 << 10, ..config(Spread::Spread, 1) }).unwrap();
    let free = store.usage()[0].free;
    let blocks = [5, 4, 3, 2, 1].map(|index| stored(&store, index, 100_000));
    assert!(blocks.iter().all(|block| store.quarantine(block.id).unwrap()));
    assert_eq!(store.usage()[0].free, free);
    stored(&store, 6, 100_000);
    assert_eq!(blocks.map(|block| store.is_quarantined(block)), [false, true, true, true, true]);
}

#[test]
fn blocks_that_are_quarantined_leave_twice_the_reserve_to_others() {
    let disk = plain_disk();
    disk.set_total(1 << 20);
    let store = open(&disk, StoreConfig { reserve_bytes: 400 << 10, ..config(Spread::Spread, 1) }).unwrap();
    let blocks = [1, 2, 3, 4].map(|index| stored(&store, index, 100_000));
    assert!(blocks.iter().all(|block| store.quarantine(block.id).unwrap()));
    store.expire_quarantined(runtime::now(), runtime::wall_clock());
    assert_eq!(blocks.map(|block| store.is_quarantined(block)), [false, false, true, true]);
}

#[test]
fn a_file_that_others_have_deleted_is_noticed_without_a_read() {
    use crate::store::Disk;

    let disk = plain_disk();
    let store = open(&disk, config(Spread::Copies(2), 2)).unwrap();
    let block = stored(&store, 1, 100);
    disk.unlink(&block_file(&disk, "/a")).unwrap();
    store.look_for_files(block.id);
    assert!(!store.is_corrupt(block.id), "the other copy has replaced it");
    ["/a", "/b"].iter().for_each(|dir| disk.unlink(&block_file(&disk, dir)).unwrap());
    store.look_for_files(block.id);
    assert!(store.is_corrupt(block.id));
}
