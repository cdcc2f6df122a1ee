//! A directory that does not answer delays only the calls that use it, and comes back with all its blocks.

use std::time::Duration;

use super::*;
use crate::store::{DirectoryState, Disk};

fn states(store: &BlockStore) -> Vec<DirectoryState> {
    store.usage().iter().map(|usage| usage.state).collect()
}

/// Calls `look_after` until the directory is taken back.
fn await_return(store: &BlockStore, directory: usize) {
    while !store.look_after(directory) {
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// One of two directories stops answering, like a remote mount whose program has stopped. The store can still
/// report free space for heartbeats, and still writes to the other directory.
#[test]
fn a_silent_directory_stops_no_other_and_comes_back_with_its_blocks() {
    let disk = Arc::new(MemoryDisk::new());
    let store = open(&disk, config(Spread::Spread, 2)).unwrap();
    let data = |index| bytes_of(id(1, index), 1000);
    for index in 0..10 {
        put(&store, id(1, index), &data(index)).unwrap();
    }
    let (here, there): (Vec<u64>, Vec<u64>) =
        (0..10).partition(|index| store.index.lock().get(id(1, *index)).unwrap().copies == 1);
    assert_eq!((here.len(), there.len()), (5, 5));

    disk.hang_below(Path::new("/b"), true);
    assert_eq!(store.capacity().block_count, 10);
    assert_eq!(states(&store), [DirectoryState::Healthy, DirectoryState::Silent]);
    assert!(store.usage()[1].error.as_ref().unwrap().contains("does not answer"));
    for index in &here {
        assert_eq!(store.get_all(id(1, *index)).unwrap().1, data(*index));
    }
    for index in &there {
        std::assert_matches!(store.get_all(id(1, *index)), Err(StoreError::Silent { .. }));
        std::assert_matches!(store.verify(id(1, *index)), Err(StoreError::Silent { .. }));
    }
    for index in 10..14 {
        put(&store, id(1, index), &data(index)).unwrap();
    }
    // Put one block of the silent directory again, and delete another. The put goes to the working directory.
    // Once the silent directory is back, `again` has a surplus copy, which `verify` drops, and `gone`
    // reappears.
    let again = id(1, there[0]);
    let gone = id(1, there[1]);
    put(&store, again, &data(again.index)).unwrap();
    assert!(store.delete(gone).unwrap());
    assert!(
        !store.distrust_failed() && store.corrupt(99).is_empty(),
        "most silent directories answer again soon"
    );
    assert!(!store.look_after(1));

    disk.hang_below(Path::new("/b"), false);
    await_return(&store, 1);
    assert_eq!(states(&store), [DirectoryState::Healthy; 2]);
    for index in 0..14 {
        assert_eq!(store.verify(id(1, index)).unwrap().copy_count, 1);
        assert_eq!(store.get_all(id(1, index)).unwrap().1, data(index));
    }
    assert_eq!(store.list(None, 99).len(), 14, "the deleted block is back, until it is deleted again");
}

/// A block has copies in two directories. One falls silent during the write, so the store stops waiting for
/// that copy, but the disk may still complete it later. Once the directory is back, the block has both its
/// copies, and no stray file is left.
#[test]
fn an_abandoned_write_does_no_harm() {
    let disk = Arc::new(MemoryDisk::new());
    let store = open(&disk, config(Spread::Copies(2), 2)).unwrap();
    let block = id(1, 1);
    let data = bytes_of(id(1, 1), 1000);
    disk.hang_below(Path::new("/b/blocks"), true);
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| put(&store, block, &data));
        while !store.directories[1].is_slow() {
            std::thread::sleep(Duration::from_millis(5));
        }
        // The write to `/b` hangs. Now `capacity` asks `/b` for its free space. That call hangs too, but
        // times out sooner than the write.
        disk.hang_below(Path::new("/b"), true);
        assert!(store.capacity().block_count <= 1, "the write may end meanwhile");
        writing.join().unwrap().unwrap();
    });
    assert_eq!(store.get_all(block).unwrap().1, data);
    assert_eq!(states(&store), [DirectoryState::Healthy, DirectoryState::Silent]);

    disk.hang_below(Path::new("/b"), false);
    disk.hang_below(Path::new("/b/blocks"), false);
    await_return(&store, 1);
    assert_eq!(store.verify(block).unwrap().copy_count, 2);
    assert_eq!(disk.files_below(Path::new("/b/blocks")), [block_file(&disk, "/b")], "and no leftovers");
}

/// If a directory does not answer, the store opens without it, and adds it once it answers.
#[test]
fn a_directory_that_is_silent_at_open_is_added_later() {
    let disk = Arc::new(MemoryDisk::new());
    let store = open(&disk, config(Spread::Spread, 2)).unwrap();
    for index in 0..6 {
        put(&store, id(1, index), &bytes_of(id(1, index), 1000)).unwrap();
    }
    drop(store);
    disk.fail_below(Path::new("/b"), Some(rustix::io::Errno::NOTCONN));
    let store = open(&disk, config(Spread::Spread, 2)).unwrap();
    assert_eq!(states(&store), [DirectoryState::Healthy, DirectoryState::Missing]);
    assert_eq!(store.list(None, 99).len(), 3);
    disk.fail_below(Path::new("/b"), None);
    store.directories[1].look_now();
    await_return(&store, 1);
    assert_eq!((states(&store), store.list(None, 99).len()), (vec![DirectoryState::Healthy; 2], 6));
    for index in 0..6 {
        assert!(store.get_all(id(1, index)).is_ok());
    }
}

/// A repaired disk is used again without a restart of the server.
#[test]
fn a_failed_directory_is_used_again_once_it_takes_writes() {
    let disk = Arc::new(MemoryDisk::new());
    let store = open(&disk, config(Spread::Spread, 2)).unwrap();
    for index in 0..6 {
        put(&store, id(1, index), &bytes_of(id(1, index), 1000)).unwrap();
    }
    disk.fail_below(Path::new("/b"), Some(rustix::io::Errno::IO));
    for index in 6..10 {
        put(&store, id(1, index), &bytes_of(id(1, index), 1000)).unwrap();
    }
    assert!(store.distrust_failed());
    assert_eq!(store.corrupt(99).len(), 3);
    store.directories[1].look_now();
    assert!(!store.look_after(1), "it still fails");
    disk.fail_below(Path::new("/b"), None);
    assert!(!store.look_after(1), "the next attempt is not due yet");
    store.directories[1].look_now();
    assert!(store.look_after(1));
    assert!(store.corrupt(99).is_empty());
    assert_eq!(states(&store), [DirectoryState::Healthy; 2]);
}

/// An empty mount point in place of a failed disk is not used: nothing may be written there.
#[test]
fn an_empty_mount_point_is_not_used() {
    let disk = Arc::new(MemoryDisk::new());
    let store = open(&disk, config(Spread::Spread, 2)).unwrap();
    disk.fail_below(Path::new("/b"), Some(rustix::io::Errno::IO));
    assert_eq!(store.capacity().block_count, store.block_count());
    disk.fail_below(Path::new("/b"), None);
    disk.remove_tree(Path::new("/b")).unwrap();
    disk.make_dir(Path::new("/b")).unwrap();
    store.directories[1].look_now();
    assert!(!store.look_after(1));
    assert!(store.usage()[1].error.as_ref().unwrap().contains("not mounted"));
    assert!(disk.list(Path::new("/b")).unwrap().is_empty());
}

/// The store notices only that `/b` was away, and still takes `/a` for its first disk.
#[test]
fn swapped_disks_are_not_taken_for_copies() {
    let disk = plain_disk();
    let store = open(&disk, config(Spread::Spread, 2)).unwrap();
    let a = Path::new("/a/pohmelfs-data");
    let b = Path::new("/b/pohmelfs-data");
    let of_a = disk.read(a).unwrap();
    let of_b = disk.read(b).unwrap();
    store.directories[1].condemn("write", &rustix::io::Errno::IO.into());
    let refusal = || {
        store.directories[1].look_now();
        assert!(!store.look_after(1));
        store.usage()[1].error.clone().unwrap()
    };
    disk.create(b).unwrap().write_at(&of_a, 0).unwrap();
    assert!(refusal().starts_with("is a copy of /a"), "{}", refusal());
    disk.create(a).unwrap().write_at(&of_b, 0).unwrap();
    assert!(refusal().starts_with("holds the disk that was at /a"), "{}", refusal());
    assert!(store.adopt(crate::types::ClusterId(7)).is_err(), "each disk keeps its identity");
    drop(store);
    assert_eq!(states(&open(&disk, config(Spread::Spread, 2)).unwrap()), [DirectoryState::Healthy; 2]);
}
