//! A start lists only the folders that have changed, and still finds exactly the blocks that have files.

use std::time::Duration;

use rustix::io::Errno;

use super::*;
use crate::runtime;
use crate::store::format::{block_name, parse_name};
use crate::store::{CrashKeeps, Disk, RealDisk};

const INDEX: &str = "/a/pohmelfs-data.index";

fn add(store: &BlockStore, session: u64, index: u64) -> Result<crate::store::Put, StoreError> {
    put(store, id(session, index), &bytes_of(id(session, index), 10))
}

/// A store with `count` blocks in each of five folders, and a saved index file.
fn filled(count: u64) -> (Arc<MemoryDisk>, BlockStore) {
    let disk = plain_disk();
    let store = open(&disk, config(Spread::Spread, 1)).unwrap();
    for number in 0..5 * count {
        add(&store, 1 + number % 5, number / 5).unwrap();
    }
    store.look_after(0);
    (disk, store)
}

fn file(store: &BlockStore, block: BlockId) -> PathBuf {
    store.directories[0].files.block_path(&store.stat(block).unwrap())
}

/// Starts again, and checks the store against the files. Also returns how many names of blocks were listed.
fn restart(disk: &Arc<MemoryDisk>, store: BlockStore, keeps: CrashKeeps) -> (BlockStore, u64) {
    drop(store);
    disk.crash(keeps);
    let before = disk.listed();
    let store = open(disk, config(Spread::Spread, 1)).unwrap();
    let listed = disk.listed() - before;
    let files = disk.files_below(Path::new("/a/blocks"));
    let mut blocks =
        Vec::from_iter(files.iter().map(|f| parse_name(f.file_name().unwrap().to_str().unwrap()).unwrap()));
    blocks.sort_by_key(|block| block.id);
    assert_eq!(store.list(None, usize::MAX), blocks, "{keeps:?}");
    // A start lists the top of the directory twice.
    (store, listed.saturating_sub(2 * disk.list(Path::new("/a")).unwrap().len() as u64))
}

/// Lets `count` hours pass for the listings. True if blocks have appeared or vanished.
fn tend(store: &BlockStore, count: u64) -> bool {
    (1..=count).filter(|hour| store.tend_index(0, runtime::now() + Duration::from_secs(hour * 3600))).count()
        > 0
}

#[test]
fn the_reads_of_a_start_after_a_power_cut_do_not_grow_with_the_blocks() {
    let [few, many] = [10, 100].map(|count| {
        let (disk, store) = filled(count);
        add(&store, 9, 0).unwrap();
        let before = disk.calls();
        (restart(&disk, store, CrashKeeps::Nothing).1, disk.calls() - before)
    });
    assert_eq!((few, many.0), (many, 1));
}

#[test]
fn a_crash_or_an_error_at_any_call_leaves_an_index_file_that_agrees_with_the_files() {
    let story = |store: &BlockStore| {
        let block = store.stat(id(2, 0)).unwrap();
        drop((store.delete(id(1, 0)), store.quarantine(block.id), add(store, 1, 7)));
        store.save_indexes();
        store.bring_back(block);
        store.directories[0].files.listings.compact(10);
        drop((store.delete(id(3, 0)), add(store, 1, 0)));
        store.save_indexes();
    };
    let (disk, store) = filled(2);
    let before = disk.calls();
    story(&store);
    for call in 0..=disk.calls() - before {
        for (error, keeps) in
            [(None, CrashKeeps::Some(call)), (None, CrashKeeps::All), (Some(Errno::NOSPC), CrashKeeps::All)]
        {
            let (disk, store) = filled(2);
            error.map_or_else(|| disk.stop_after(call), |error| disk.fail_call(call, error));
            story(&store);
            let (store, _) = restart(&disk, store, keeps);
            add(&store, 3, 9).unwrap();
            store.save_indexes();
            restart(&disk, store, CrashKeeps::Some(call));
        }
    }
}

#[test]
fn an_old_damaged_or_missing_index_file_only_costs_listings_and_only_once() {
    for harm in ["old", "flipped", "cut", "removed"] {
        let (disk, store) = filled(4);
        let index = Path::new(INDEX);
        let old = disk.read(Path::new(INDEX)).unwrap();
        assert!(store.delete(id(1, 0)).unwrap() && add(&store, 2, 9).is_ok());
        store.save_indexes();
        match harm {
            "old" => disk.create(index).unwrap().write_at(&old, 0).unwrap(),
            "flipped" => disk.flip(index, 3000, 1),
            "cut" => disk.cut(index, 3000),
            _ => disk.unlink(index).unwrap(),
        }
        let (store, listed) = restart(&disk, store, CrashKeeps::All);
        assert_eq!((store.block_count(), listed), (20, if harm == "old" { 8 } else { 20 }), "{harm}");
        store.look_after(0);
        assert_eq!(restart(&disk, store, CrashKeeps::Nothing).1, 0, "{harm}");
    }
}

/// The store's own later change of the folder must not hide that of the other program.
#[test]
fn files_that_another_program_removes_or_adds_are_noticed() {
    for runs_on in [false, true] {
        let (disk, store) = filled(4);
        let moved = file(&store, id(1, 1));
        let away = Path::new("/away");
        disk.rename(&moved, away).unwrap();
        let (store, _) = restart(&disk, store, CrashKeeps::All);
        disk.rename(away, &moved).unwrap();
        disk.unlink(&file(&store, id(1, 0))).unwrap();
        add(&store, 1, 9).unwrap();
        if runs_on {
            assert!(tend(&store, 1) && store.is_corrupt(id(1, 0)) && store.get_all(id(1, 1)).is_ok());
        }
        store.save_indexes();
        assert_eq!(restart(&disk, store, CrashKeeps::All).1, if runs_on { 0 } else { 4 });
    }
}

#[test]
fn a_name_that_fsck_removes_is_noticed_by_the_audit_which_then_rests() {
    let (disk, store) = filled(4);
    let (store, _) = restart(&disk, store, CrashKeeps::Nothing);
    disk.lose_name(&file(&store, id(1, 0)));
    assert!(tend(&store, 257) && store.is_corrupt(id(1, 0)));
    let calls = disk.calls();
    assert!(!tend(&store, 300) && disk.calls() == calls);
    assert_eq!(restart(&disk, store, CrashKeeps::Nothing).1, 0);
}

#[test]
fn a_running_store_makes_a_removed_index_file_again_and_keeps_it_short() {
    let (disk, store) = filled(4);
    disk.unlink(Path::new(INDEX)).unwrap();
    add(&store, 1, 9).unwrap();
    assert!(!tend(&store, 257));
    let path = file(&store, id(1, 9));
    let listings = &store.directories[0].files.listings;
    for _ in 0..6000 {
        listings.change(crate::store::format::fanout(id(1, 9)), [Some(&path); 2], || Ok(())).unwrap();
    }
    store.look_after(0);
    assert!(disk.file_len(Path::new(INDEX)).unwrap() < 16 << 10);
    assert_eq!(restart(&disk, store, CrashKeeps::Nothing).1, 0);
}

/// Another program changes the folders, and ignores the index file.
#[test]
fn the_stamps_of_a_real_disk_show_a_change_right_after_a_stop() {
    let dir = tempfile::tempdir().unwrap();
    let config = StoreConfig { directories: vec![dir.path().into()], ..config(Spread::Spread, 1) };
    let store = BlockStore::open_real(config.clone(), WHO).unwrap();
    add(&store, 1, 0).unwrap();
    let path = file(&store, id(1, 0));
    let mut other = store.stat(id(1, 0)).unwrap();
    other.id = id(1, 1);
    store.save_indexes();
    std::fs::rename(&path, path.with_file_name(block_name(&other))).unwrap();
    drop(store);
    assert_eq!(dir.path().join("pohmelfs-data.index").exists(), RealDisk.has_stamps(dir.path()));
    assert_eq!(BlockStore::open_real(config, WHO).unwrap().list(None, 9), [other]);
}
