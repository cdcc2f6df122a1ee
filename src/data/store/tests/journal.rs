//! A short block costs one flush, and is as safe as any other.

use std::collections::BTreeMap;

use rustix::io::Errno;

use super::*;
use crate::runtime;
use crate::store::journal::{AGE_MAX, LEN_MAX};
use crate::store::{CrashKeeps, DirectoryState, Disk};

const JOURNAL: &str = "/a/pohmelfs-data.journal";

fn reopen(disk: &Arc<MemoryDisk>) -> BlockStore {
    open(disk, config(Spread::Spread, 1)).unwrap()
}

fn with_journal(disk: Arc<MemoryDisk>) -> (Arc<MemoryDisk>, BlockStore) {
    let store = reopen(&disk);
    store.allow_journals();
    store.look_after(0);
    (disk, store)
}

fn crash(disk: &Arc<MemoryDisk>, store: BlockStore, keeps: CrashKeeps) -> BlockStore {
    drop(store);
    disk.crash(keeps);
    reopen(disk)
}

fn checkpoint(store: &BlockStore) {
    store.directories[0].checkpoint_if_due(runtime::now() + AGE_MAX);
}

fn put_short(store: &BlockStore, index: u64) -> Bytes {
    let data = bytes_of(id(1, index), 5000);
    put(store, id(1, index), &data).unwrap();
    data
}

/// The version of the identity file, and whether there is a journal.
fn layout(disk: &MemoryDisk) -> (u8, bool) {
    (disk.read("/a/pohmelfs-data".as_ref()).unwrap()[8], disk.file_len(JOURNAL.as_ref()).is_some())
}

#[test]
fn a_short_block_costs_one_sync_with_its_checkpoints_and_its_removal() {
    let (disk, store) = with_journal(plain_disk());
    let before = disk.syncs();
    let data = bytes_of(id(1, 1), 16 << 10);
    for index in 1..=1000 {
        put(&store, id(1, index), &data).unwrap();
        store.delete(id(1, index - 1)).unwrap();
    }
    assert!((1006..1200).contains(&(disk.syncs() - before)), "{} syncs", disk.syncs() - before);
    assert!(disk.file_len(JOURNAL.as_ref()).unwrap() <= LEN_MAX);
    assert_eq!(crash(&disk, store, CrashKeeps::All).block_count(), 1, "no deleted block is back");
}

#[test]
fn the_version_of_the_identity_file_says_whether_there_is_a_journal() {
    let disk = plain_disk();
    let store = reopen(&disk);
    store.look_after(0);
    assert_eq!(layout(&disk), (1, false), "not allowed yet");
    store.allow_journals();
    for (total, wanted) in [(1 << 30, (3, true)), (1 << 20, (1, false)), (1 << 30, (3, true))] {
        disk.set_total(total);
        store.look_after(0);
        assert_eq!(layout(&disk), wanted);
    }
    store.adopt(crate::types::ClusterId(9)).unwrap();
    assert_eq!(layout(&disk), (3, true));
    let data = put_short(&store, 1);
    store.end_journals();
    assert_eq!(crash(&disk, store, CrashKeeps::Nothing).get_all(id(1, 1)).unwrap().1, data);
    assert_eq!(layout(&disk), (1, false));
}

/// Goes through the whole life of a journal, and returns the acknowledged blocks.
fn story(store: &BlockStore) -> BTreeMap<BlockId, Bytes> {
    let mut acked = BTreeMap::new();
    store.allow_journals();
    store.look_after(0);
    for (step, index) in [1, 2, 3, 2, 4, 5].into_iter().enumerate() {
        let block = id(index % 2, index);
        let data = bytes_of(id(1, index), 5000);
        if put(store, block, &data).is_ok() {
            acked.insert(block, data);
        }
        match step {
            1 | 2 => drop((acked.remove(&block), store.delete(block))),
            3 => checkpoint(store),
            _ => {}
        }
    }
    store.end_journals();
    acked
}

/// Runs the story once for each of its calls to the disk, after `plan` has got the number of that call.
fn at_each_call(
    plan: impl Fn(&MemoryDisk, u64),
    then: impl Fn(&Arc<MemoryDisk>, BlockStore, u64) -> BlockStore,
) {
    for call in 0.. {
        let disk = plain_disk();
        let store = reopen(&disk);
        let first = disk.calls();
        plan(&disk, call);
        let acked = story(&store);
        if disk.calls() <= first + call {
            return assert!(call > 50);
        }
        let store = then(&disk, store, call);
        for (block, data) in acked {
            assert!(store.get_all(block).is_ok_and(|(_, found)| found == data), "call {call}: {block}");
        }
        for block in store.list(None, 100) {
            assert!(store.verify(block.id).is_ok(), "call {call}: {block:?} is listed, and is torn");
        }
    }
}

#[test]
fn a_crash_at_any_call_and_a_power_cut_during_the_replay_lose_no_block() {
    for keeps in [CrashKeeps::Nothing, CrashKeeps::All, CrashKeeps::Some(1), CrashKeeps::Some(2)] {
        at_each_call(MemoryDisk::stop_after, |disk, store, call| {
            let store = crash(disk, store, keeps);
            assert_ne!(layout(disk), (1, true));
            disk.stop_after(call * 7 % 25);
            store.look_after(0);
            crash(disk, store, CrashKeeps::Some(call))
        });
    }
}

#[test]
fn an_error_at_any_call_loses_no_block_and_the_directory_comes_back() {
    for error in [Errno::IO, Errno::NOSPC] {
        at_each_call(
            |disk, call| disk.fail_call(call, error),
            |disk, store, call| {
                store.directories[0].look_now();
                store.look_after(0);
                store.look_after(0);
                assert_eq!(store.usage()[0].state, DirectoryState::Healthy, "call {call}");
                crash(disk, store, CrashKeeps::Nothing)
            },
        );
    }
}

#[test]
fn a_file_that_the_kernel_failed_to_write_is_served_and_written_from_the_journal() {
    let (disk, store) = with_journal(plain_disk());
    let data = put_short(&store, 1);
    disk.cut(&block_file(&disk, "/a"), 0);
    disk.fail_call(0, Errno::IO);
    checkpoint(&store);
    for _ in 0..2 {
        store.look_after(0);
        assert_eq!(store.usage()[0].state, DirectoryState::Failed);
    }
    assert_eq!(store.get_all(id(1, 1)).unwrap().1, data);
    store.directories[0].look_now();
    assert!(store.look_after(0));
    store.look_after(0);
    assert!(disk.read(&block_file(&disk, "/a")).unwrap().ends_with(&data));
}

#[test]
fn a_read_only_or_full_disk_serves_the_blocks_of_its_journal() {
    let (disk, store) = with_journal(plain_disk());
    let [data, _] = [1, 2].map(|index| put_short(&store, index));
    drop(store);
    disk.crash(CrashKeeps::Nothing);
    disk.fail_below("/a/pohmelfs-data.lock".as_ref(), Some(Errno::ROFS));
    let store = reopen(&disk);
    assert_eq!(store.usage()[0].state, DirectoryState::ReadOnly);
    assert_eq!(store.get(id(1, 1), 10..20).unwrap(), data[10..20]);

    disk.set_total(0);
    let store = crash(&disk, store, CrashKeeps::Nothing);
    store.look_after(0);
    store.look_for_files(id(1, 1));
    assert_eq!((store.usage()[0].state, store.corrupt(9)), (DirectoryState::Healthy, vec![]));
    assert!(store.delete(id(1, 2)).unwrap());
    disk.set_total(1 << 30);
    store.look_after(0);
    assert!(disk.read(&block_file(&disk, "/a")).unwrap().ends_with(&data));
    assert_eq!(layout(&disk), (1, false));
}

#[test]
fn a_journal_with_a_read_error_can_be_removed_without_losing_its_readable_blocks() {
    let (disk, store) = with_journal(plain_disk());
    let data = put_short(&store, 1);
    let store = crash(&disk, store, CrashKeeps::Nothing);
    let files = &store.directories[0].files;
    files.held.lock().clear();
    // The first call opens the journal, and the second reads it.
    disk.fail_call(1, Errno::IO);
    files.reopen_journal().unwrap_err();
    disk.unlink(JOURNAL.as_ref()).unwrap();
    disk.sync_dir("/a".as_ref()).unwrap();
    assert_eq!(crash(&disk, store, CrashKeeps::Nothing).get_all(id(1, 1)).unwrap().1, data);
}

#[test]
fn a_stop_during_a_long_replay_removes_the_journal() {
    let (disk, store) = with_journal(plain_disk());
    (0..300).for_each(|index| drop(put_short(&store, index)));
    let store = crash(&disk, store, CrashKeeps::Nothing);
    store.end_journals();
    assert_eq!(layout(&disk), (1, false));
    assert_eq!(crash(&disk, store, CrashKeeps::Nothing).block_count(), 300);
}

/// Metadata that went back hands out an id a second time.
#[test]
fn the_newer_block_of_an_id_wins_after_a_power_cut() {
    for (old, new) in [(5000, 6000), (5000, 140_000), (140_000, 6000)] {
        let (disk, mut store) = with_journal(plain_disk());
        put(&store, id(1, 1), &bytes_of(id(1, 1), old)).unwrap();
        store.quarantine(id(1, 1)).unwrap();
        put(&store, id(1, 1), &bytes_of(id(1, 1), new)).unwrap();
        for _ in 0..2 {
            store = crash(&disk, store, CrashKeeps::Nothing);
            store.look_after(0);
            assert_eq!(store.get_all(id(1, 1)).unwrap().1.len(), new);
            block_file(&disk, "/a");
        }
    }
}

#[test]
fn a_block_that_is_quarantined_no_longer_needs_the_journal() {
    let (disk, store) = with_journal(plain_disk());
    let data = put_short(&store, 1);
    store.quarantine(id(1, 1)).unwrap();
    let store = crash(&disk, store, CrashKeeps::All);
    store.look_after(0);
    assert_eq!(store.block_count(), 0);
    store.bring_back(store.find_quarantined(id(1, 1)).unwrap());
    assert_eq!(crash(&disk, store, CrashKeeps::Nothing).get_all(id(1, 1)).unwrap().1, data);
}

#[test]
fn puts_beside_checkpoints_survive_a_power_cut() {
    let (disk, store) = with_journal(Arc::new(MemoryDisk::new()));
    std::thread::scope(|scope| {
        for first in [0, 100, 200, 300] {
            let store = &store;
            scope.spawn(move || {
                for index in first..first + 100 {
                    put_short(store, index);
                    if index % 30 == 0 {
                        checkpoint(store);
                    }
                }
            });
        }
    });
    let store = crash(&disk, store, CrashKeeps::Nothing);
    (0..400).for_each(|index| assert_eq!(store.verify(id(1, index)).unwrap().copy_count, 1));
}
