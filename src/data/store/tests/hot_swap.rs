//! Directories come and go while the store runs, and the next start agrees.

use super::*;
use crate::store::{CrashKeeps, DirectoryState, Disk};
use crate::types::ClusterId;

fn filled(count: u8) -> (Arc<MemoryDisk>, BlockStore) {
    let disk = plain_disk();
    let store = open(&disk, config(Spread::Spread, count)).unwrap();
    store.adopt(ClusterId(9)).unwrap();
    fill(&store, 1, 6);
    (disk, store)
}

fn fill(store: &BlockStore, session: u64, count: u64) {
    for index in 0..count {
        put(store, id(session, index), &bytes_of(id(session, index), 10)).unwrap();
    }
}

fn restart(disk: &Arc<MemoryDisk>, store: BlockStore, count: u8) -> BlockStore {
    drop(store);
    disk.crash(CrashKeeps::Some(disk.calls()));
    open(disk, config(Spread::Spread, count)).unwrap()
}

/// The blocks of each directory; all must be healthy.
fn counts(store: &BlockStore) -> Vec<u64> {
    let usage = store.usage();
    assert!(usage.iter().all(|usage| usage.state == DirectoryState::Healthy), "{usage:?}");
    usage.iter().map(|usage| usage.block_count).collect()
}

fn wipe(disk: &MemoryDisk, path: &str) {
    disk.remove_tree(path.as_ref()).and_then(|()| disk.sync_dir("/".as_ref())).unwrap();
}

#[test]
fn blocks_spread_over_70_directories() {
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let directories = (0..70).map(|number| dir.path().join(number.to_string())).collect();
    let config = StoreConfig { directories, threads: 1, ..config(Spread::Copies(2), 2) };
    let store = BlockStore::open_real(config, WHO).unwrap();
    fill(&store, 1, 70);
    assert!(!counts(&store).contains(&0));
    assert!((0..70).all(|index| store.verify(id(1, index)).unwrap().copy_count == 2));
}

#[test]
fn a_directory_that_was_given_up_comes_back_with_its_blocks() {
    let (disk, store) = filled(1);
    let b = Path::new("/b");
    assert!(store.add_directory(b, false).unwrap() && !store.add_directory(b, false).unwrap());
    fill(&store, 2, 4);
    assert_eq!(counts(&store), [6, 4]);
    assert!(store.remove_directory(b, true).unwrap() && !store.remove_directory(b, true).unwrap());
    assert_eq!((counts(&store), store.block_count()), (vec![6], 6));
    let store = restart(&disk, store, 1);
    assert_eq!(counts(&store), [6]);
    assert!(store.add_directory(b, false).unwrap());
    assert_eq!(counts(&store), [6, 4]);
    let store = restart(&disk, store, 1);
    assert!(store.knows(b) && !store.is_readable(b), "a start without it misses it");
    assert!(store.remove_directory(b, true).unwrap());
    assert_eq!(counts(&restart(&disk, store, 1)), [6]);
}

#[test]
fn a_replacement_can_be_repeated_after_a_power_cut_at_any_step() {
    let replace = |stop| {
        let (disk, store) = filled(2);
        wipe(&disk, "/b");
        let before = disk.calls();
        disk.stop_after(stop);
        drop(store.add_directory("/b".as_ref(), true));
        let calls = disk.calls() - before;
        let store = restart(&disk, store, 2);
        store.add_directory("/b".as_ref(), true).unwrap();
        assert_eq!(counts(&store), [3, 0], "stopped after {stop}");
        assert_eq!(counts(&restart(&disk, store, 2)), [3, 0], "stopped after {stop}");
        calls
    };
    let calls = replace(10_000);
    // The calls between these make the 256 folders, and list them.
    for stop in (0..8).chain(258..290).chain(calls - 12..calls) {
        replace(stop);
    }
}

#[test]
fn the_only_directory_is_replaced_and_keeps_the_cluster() {
    let (disk, store) = filled(1);
    wipe(&disk, "/a");
    assert!(store.add_directory("/a".as_ref(), true).unwrap());
    fill(&store, 2, 1);
    assert_eq!(store.block_count(), 1);
    let store = restart(&disk, store, 1);
    assert_eq!((store.cluster(), counts(&store)), (Some(ClusterId(9)), vec![1]));
}

#[test]
fn a_refused_order_says_why_and_changes_nothing() {
    let (disk, store) = filled(2);
    let other = StoreConfig { directories: vec!["/other".into()], ..config(Spread::Spread, 1) };
    BlockStore::open_on(disk.clone(), other, Identity { node: Some(NodeId(4)), ..WHO }).unwrap();
    wipe(&disk, "/b");
    let store = restart(&disk, store, 2);
    let state = || (disk.files_below("/".as_ref()), disk.renames(), store.usage());
    let before = state();
    for (refused, cause) in [
        (store.add_directory("/other".as_ref(), false), "belongs to data server 4"),
        (store.add_directory("/b".as_ref(), false), "mount that disk"),
        (store.add_directory("/a/inner".as_ref(), false), "overlaps"),
        (store.add_directory("/no/disk".as_ref(), false), "mount its disk"),
        (store.add_directory("/c".as_ref(), true), "not a directory of this server"),
        (store.remove_directory("/a".as_ref(), false), "not drained"),
        (store.remove_directory("/a".as_ref(), true), "0 working directories"),
    ] {
        let told = refused.unwrap_err().to_string();
        assert!(told.contains(cause), "{told}");
    }
    assert_eq!(state(), before);
}
