//! If a disk is full, failing or read-only, calls return errors and leave no stray files. The other
//! directories keep working.

use rustix::io::Errno;

use super::*;
use crate::store::{DirectoryState, Put};

#[test]
fn bytes_that_do_not_match_are_refused_and_leave_nothing() {
    let disk = Arc::new(MemoryDisk::new());
    let store = open(&disk, config(Spread::Spread, 1)).unwrap();
    let data = bytes_of(id(1, 1), 100);
    std::assert_matches!(store.put(id(1, 1), Checksum(7), &data), Err(StoreError::BadChecksum { .. }));
    for len in [0, crate::types::BLOCK_LEN_MAX as usize + 1] {
        let data = Bytes::from(vec![0; len]);
        std::assert_matches!(put(&store, id(1, 1), &data), Err(StoreError::BadLen { .. }), "{len} bytes");
    }
    assert!(disk.files_below(Path::new("/a/blocks")).is_empty());
    put(&store, id(1, 1), &data).unwrap();
    assert_eq!(put(&store, id(1, 1), &data).unwrap(), Put::AlreadyStored);
    let other = bytes_of(id(1, 2), 100);
    std::assert_matches!(put(&store, id(1, 1), &other), Err(StoreError::Conflict { .. }));
    std::assert_matches!(store.get(id(1, 1), 0..101), Err(StoreError::BadRange { .. }));
    std::assert_matches!(store.get(id(9, 9), 0..1), Err(StoreError::NotFound(_)));
    assert_eq!(store.get(id(1, 1), 5..5).unwrap(), Bytes::new());
}

/// A put makes several calls to the disk. The test lets each call fail in turn, with each of several errors.
/// The store stays intact and has no leftover files.
#[test]
fn a_failed_call_fails_the_put_and_leaves_no_debris() {
    let block = id(1, 2);
    let data = bytes_of(block, 1000);
    for error in [Errno::NOSPC, Errno::IO, Errno::ROFS, Errno::MFILE] {
        for n in 0..6 {
            let what = format!("{error:?} at call {n}");
            let disk = Arc::new(MemoryDisk::new());
            let store = open(&disk, config(Spread::Spread, 1)).unwrap();
            put(&store, id(1, 1), &bytes_of(id(1, 1), 10)).unwrap();
            disk.fail_call(n, error);
            let result = put(&store, block, &data);
            assert!(result.is_err(), "{what}: {result:?}");
            assert_eq!(disk.files_below(Path::new("/a/blocks")).len(), 1, "{what}: debris");
            std::assert_matches!(store.stat(block), Err(StoreError::NotFound(_)), "{what}");
            assert_eq!(store.get_all(id(1, 1)).unwrap().1, bytes_of(id(1, 1), 10), "{what}: the other block");
            let state = store.usage()[0].state;
            let folder_sync = n == 5;
            let wanted = match error {
                Errno::ROFS => DirectoryState::ReadOnly,
                Errno::IO => DirectoryState::Failed,
                _ if folder_sync => DirectoryState::Failed,
                _ => DirectoryState::Healthy,
            };
            assert_eq!(state, wanted, "{what}");
            assert_eq!(
                put(&store, block, &data).is_ok(),
                wanted == DirectoryState::Healthy,
                "{what}: put again"
            );
        }
    }
}

#[test]
fn the_reserve_stays_free() {
    let disk = Arc::new(MemoryDisk::new());
    disk.set_total(1 << 20);
    let store = open(&disk, StoreConfig { reserve_bytes: 512 << 10, ..config(Spread::Spread, 1) }).unwrap();
    let mut stored = 0;
    let full = loop {
        match put(&store, id(1, stored), &bytes_of(id(1, stored), 100_000)) {
            Ok(_) => stored += 1,
            Err(error) => break error,
        }
    };
    std::assert_matches!(full, StoreError::NoSpace { .. });
    assert_eq!(stored, 5);
    assert!(store.capacity().free < 100_512 && store.capacity().block_count == 5, "{:?}", store.capacity());
    assert_eq!(store.usage()[0].state, DirectoryState::Healthy);
    store.delete(id(1, 0)).unwrap();
    disk.crash(crate::store::CrashKeeps::All);
    put(&store, id(1, 9), &bytes_of(id(1, 9), 1000)).unwrap();
}

#[test]
fn a_failed_directory_takes_no_blocks_and_the_others_go_on() {
    let disk = Arc::new(MemoryDisk::new());
    let store = open(&disk, config(Spread::Spread, 3)).unwrap();
    for index in 0..9 {
        put(&store, id(1, index), &bytes_of(id(1, index), 1000)).unwrap();
    }
    assert_eq!(
        store.usage().iter().map(|u| u.block_count).collect::<Vec<_>>(),
        [3, 3, 3],
        "shared out evenly"
    );
    disk.fail_below(Path::new("/b"), Some(Errno::IO));
    for index in 10..20 {
        put(&store, id(1, index), &bytes_of(id(1, index), 1000)).unwrap();
    }
    let states: Vec<_> = store.usage().iter().map(|u| u.state).collect();
    assert_eq!(states, [DirectoryState::Healthy, DirectoryState::Failed, DirectoryState::Healthy]);
    assert!(
        store.usage()[1].error.as_ref().unwrap().contains("Input/output"),
        "{:?}",
        store.usage()[1].error
    );
    disk.fail_below(Path::new("/a"), Some(Errno::IO));
    disk.fail_below(Path::new("/c"), Some(Errno::IO));
    assert!(put(&store, id(1, 30), &bytes_of(id(1, 30), 1000)).is_err());
    std::assert_matches!(put(&store, id(1, 31), &bytes_of(id(1, 31), 1000)), Err(StoreError::NoDirectory));
    disk.fail_below(Path::new("/b"), None);
    let still_read = (0..9).filter(|&index| store.get_all(id(1, index)).is_ok()).count();
    assert_eq!(still_read, 3, "a failed directory is still read from");
}

/// When a directory fails, its blocks at once count as damaged, and get a copy in another directory.
/// Otherwise nobody would repair these blocks until a read found the loss. Meanwhile two more disks could
/// fail, and destroy the remaining replicas. When the directory is back, such a block has two copies, and
/// `verify` deletes one of them.
#[test]
fn blocks_of_a_failed_directory_get_new_copies_and_keep_one_when_it_is_back() {
    let disk = Arc::new(MemoryDisk::new());
    let store = open(&disk, config(Spread::Spread, 2)).unwrap();
    let data = |index| bytes_of(id(1, index), 1000);
    for index in 0..10 {
        put(&store, id(1, index), &data(index)).unwrap();
    }
    store.distrust_failed();
    assert!(store.corrupt(99).is_empty());
    disk.fail_below(Path::new("/b"), Some(Errno::IO));
    for index in 10..14 {
        put(&store, id(1, index), &data(index)).unwrap();
    }
    store.distrust_failed();
    let lacking = store.corrupt(99);
    assert_eq!(lacking.len(), 5, "half of the blocks stored before the failure");
    // These blocks cannot be read here, but the store has room for new copies. Each put below simulates a
    // fetch from another server.
    for block in &lacking {
        assert!(store.has_place(*block, 1000));
        assert!(store.verify(*block).is_err());
        put(&store, *block, &data(block.index)).unwrap();
    }
    assert!(store.corrupt(99).is_empty());
    drop(store);

    disk.fail_below(Path::new("/b"), None);
    let count =
        || disk.files_below(Path::new("/a/blocks")).len() + disk.files_below(Path::new("/b/blocks")).len();
    assert!(count() > 14, "both have some");
    let store = open(&disk, config(Spread::Spread, 2)).unwrap();
    for index in 0..14 {
        assert_eq!(store.verify(id(1, index)).unwrap().copy_count, 1);
        assert_eq!(store.get_all(id(1, index)).unwrap().1, data(index));
    }
    assert_eq!(count(), 14);
}

/// If a disk can still be read but takes no writes, its blocks move to another directory, without the
/// network. If there is no other directory, the blocks count as damaged, but are still served.
#[test]
fn readable_blocks_of_a_failed_directory_are_moved_if_there_is_room() {
    for directories in [1, 2] {
        let disk = Arc::new(MemoryDisk::new());
        let store = open(&disk, config(Spread::Spread, directories)).unwrap();
        for index in 0..4 {
            put(&store, id(1, index), &bytes_of(id(1, index), 1000)).unwrap();
        }
        disk.fail_below(Path::new("/a"), Some(Errno::ROFS));
        for index in 4..8 {
            // A put into the failing directory fails, or goes to the other one.
            let _ = put(&store, id(1, index), &bytes_of(id(1, index), 1000));
        }
        disk.fail_below(Path::new("/a"), None);
        store.distrust_failed();
        for block in store.corrupt(99) {
            assert_eq!(store.has_place(block, 1000), directories == 2);
            assert_eq!(store.verify(block).is_ok(), directories == 2);
            assert!(store.get_all(block).is_ok(), "served all the same");
        }
        assert_eq!(store.corrupt(99).is_empty(), directories == 2);
    }
}

/// A directory fails, and its block is copied to a second directory, which then fails too. Neither copy
/// counts, so the block goes to a third directory.
#[test]
fn blocks_of_two_failed_directories_go_to_the_third() {
    let disk = Arc::new(MemoryDisk::new());
    let store = open(&disk, config(Spread::Spread, 3)).unwrap();
    let put_six = |session| {
        for block in (0..6).map(|index| id(session, index)) {
            put(&store, block, &bytes_of(block, 1000)).unwrap();
        }
    };
    put_six(1);
    for (number, dir) in ["/a", "/b"].into_iter().enumerate() {
        disk.fail_below(Path::new(dir), Some(Errno::ROFS));
        put_six(2 + number as u64);
        disk.fail_below(Path::new(dir), None);
        assert_eq!(store.usage()[number].state, DirectoryState::ReadOnly);
        assert!(store.distrust_failed());
        let lacking = store.corrupt(99);
        assert!(!lacking.is_empty());
        for block in lacking {
            store.verify(block).unwrap();
            assert!(!store.is_corrupt(block));
        }
    }
    disk.fail_below(Path::new("/a"), Some(Errno::IO));
    disk.fail_below(Path::new("/b"), Some(Errno::IO));
    let blocks = store.list(None, 99);
    assert_eq!(blocks.len(), 18);
    for block in blocks {
        assert_eq!(store.get_all(block.id).unwrap().1, bytes_of(block.id, 1000));
    }
}

#[test]
fn a_put_of_two_copies_needs_one_good_copy_and_a_verify_adds_the_others() {
    let disk = Arc::new(MemoryDisk::new());
    let store = open(&disk, config(Spread::Copies(2), 2)).unwrap();
    disk.fail_below(Path::new("/b"), Some(Errno::IO));
    let block = id(1, 1);
    let data = bytes_of(block, 1000);
    put(&store, block, &data).unwrap();
    assert_eq!(store.verify(block).unwrap().copy_count, 1);
    drop(store);
    disk.fail_below(Path::new("/b"), None);
    let store = open(&disk, config(Spread::Copies(2), 2)).unwrap();
    let verified = store.verify(block).unwrap();
    assert_eq!((verified.copy_count, verified.mended_count), (2, 1));
    disk.flip(&block_file(&disk, "/a"), 3, 3);
    assert_eq!(store.get_all(block).unwrap().1, data);
}

#[test]
fn the_index_has_a_limit() {
    let disk = Arc::new(MemoryDisk::new());
    let store = open(&disk, StoreConfig { block_count_max: 2, ..config(Spread::Spread, 1) }).unwrap();
    for index in 0..2 {
        put(&store, id(1, index), &bytes_of(id(1, index), 10)).unwrap();
    }
    std::assert_matches!(put(&store, id(1, 2), &bytes_of(id(1, 2), 10)), Err(StoreError::TooManyBlocks(2)));
    assert_eq!(put(&store, id(1, 1), &bytes_of(id(1, 1), 10)).unwrap(), Put::AlreadyStored);
    assert_eq!(store.capacity().free, 0, "writers must not choose this server for new blocks");
    assert_eq!(store.capacity().total, 0, "the trash must not take its disks for full");
    drop(store);
    // A store with more than `block_count_max` blocks still opens, so that blocks can be deleted.
    let store = open(&disk, StoreConfig { block_count_max: 1, ..config(Spread::Spread, 1) }).unwrap();
    assert_eq!(store.capacity().block_count, 2);
    std::assert_matches!(put(&store, id(1, 3), &bytes_of(id(1, 3), 10)), Err(StoreError::TooManyBlocks(1)));
    assert!(store.delete(id(1, 0)).unwrap() && store.delete(id(1, 1)).unwrap());
    put(&store, id(1, 3), &bytes_of(id(1, 3), 10)).unwrap();
    assert!(store.capacity().free == 0);
}

/// An open lock file keeps a failed disk from being unmounted and repaired. Without the lock, the directory
/// may be another server's, and its space is neither used nor free.
#[test]
fn a_failed_directory_is_let_go_and_locked_again_when_it_is_back() {
    use crate::store::Disk;
    let disk = Arc::new(MemoryDisk::new());
    disk.set_threads(false);
    disk.set_total(1 << 30);
    let store = open(&disk, config(Spread::Spread, 1)).unwrap();
    let lock = Path::new("/a/pohmelfs-data.lock");
    let total = store.capacity().total;
    put(&store, id(1, 1), &bytes_of(id(1, 1), 10)).unwrap();
    disk.fail_call(0, Errno::IO);
    put(&store, id(1, 2), &bytes_of(id(1, 2), 10)).unwrap_err();
    assert!(total > 0 && store.capacity().total == 0, "a failed directory does not count as used space");
    assert!(disk.lock(lock).is_err());

    assert!(!store.look_after(0));
    let other = disk.lock(lock).unwrap();
    store.delete(id(1, 1)).unwrap();
    assert!(store.adopt(crate::types::ClusterId(7)).is_err());
    assert_eq!(disk.files_below(Path::new("/a/blocks")).len(), 1, "nothing changes without the lock");
    store.directories[0].look_now();
    assert!(!store.look_after(0), "another process has the lock");

    drop(other);
    store.directories[0].look_now();
    assert!(store.look_after(0) && disk.lock(lock).is_err());
    assert_eq!(store.capacity().total, total);
}

/// A disk without inodes shows free space, and fails each write.
#[test]
fn a_directory_whose_writes_fail_has_no_room_until_they_succeed() {
    for (error, is_idle) in [(Errno::NOSPC, false), (Errno::MFILE, false), (Errno::DQUOT, true)] {
        let disk = plain_disk();
        let store = open(&disk, config(Spread::Spread, 1)).unwrap();
        store.look_after(0);
        disk.fail_below(Path::new("/a/blocks"), Some(error));
        if is_idle {
            store.probe(0, u64::MAX, crate::runtime::now() + std::time::Duration::from_mins(5));
        } else {
            put(&store, id(1, 1), &bytes_of(id(1, 1), 10)).unwrap_err();
        }
        store.look_after(0);
        assert!(store.outcomes("/a").refusal.is_some() && store.capacity().free == 0, "{error}");
        disk.fail_below(Path::new("/a/blocks"), None);
        store.look_after(0);
        assert!(store.outcomes("/a").refusal.is_none() && store.capacity().free > 0, "{error}");
        assert!(disk.files_below(Path::new("/a/blocks")).is_empty());
    }
}
