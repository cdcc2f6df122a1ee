//! The drain of a directory loses no copy, wherever it is interrupted.

use super::*;
use crate::store::{CrashKeeps, DirectoryState};

fn drain(store: &BlockStore) -> Result<(), StoreError> {
    store.set_leaving(0, true)?;
    for plan in store.plan_moves() {
        store.list(None, 100).iter().try_for_each(|block| store.move_copy(block.id, plan))?;
    }
    store.retire(0)
}

#[test]
fn a_drain_outlasts_a_power_cut_at_every_call() {
    for mode in [Spread::Spread, Spread::Copies(2)] {
        for calls in 0.. {
            let disk = plain_disk();
            let mut config = config(mode, mode.copy_count() + 1);
            let store = open(&disk, config.clone()).unwrap();
            let blocks = [0, 1].map(|index| (id(1, index), bytes_of(id(1, index), 100)));
            for (id, data) in &blocks {
                put(&store, *id, data).unwrap();
            }
            assert!(store.held_in(0).0 > 0);
            disk.stop_after(calls);
            let is_done =
                drain(&store).is_ok() && store.usage().iter().all(|u| u.state == DirectoryState::Healthy);
            drop(store);
            disk.crash(CrashKeeps::Some(calls));
            let store = open(&disk, config.clone()).unwrap();
            assert!(store.is_leaving(0) || !is_done);
            drain(&store).unwrap();
            assert!(store.is_retired(0));
            drop(store);
            config.directories.remove(0);
            let store = open(&disk, config).unwrap();
            assert!(store.usage().iter().all(|u| u.state == DirectoryState::Healthy && u.block_count == 2));
            assert!(
                blocks.iter().all(|(id, data)| store.get_all(*id).unwrap().1 == data),
                "after {calls} calls"
            );
            if is_done {
                break;
            }
        }
    }
}

/// A drain loses no block, whichever single call to the disk fails, during the drain or earlier while the
/// store opens. For example, if the new copy of the block cannot be read back, the old copy must stay. And if
/// the drained directory cannot be listed, it must not count as empty.
#[test]
fn no_failed_call_retires_a_directory_whose_block_is_nowhere_else() {
    for (is_at_start, call) in (0..30).flat_map(|call| [(true, call), (false, call)]) {
        let disk = plain_disk();
        let config = config(Spread::Spread, 2);
        let store = open(&disk, config.clone()).unwrap();
        put(&store, id(1, 1), &bytes_of(id(1, 1), 100)).unwrap();
        store.set_leaving(0, true).unwrap();
        drop(store);
        let fail = |now: bool| now.then(|| disk.fail_call(call, rustix::io::Errno::IO));
        fail(is_at_start);
        let Ok(store) = open(&disk, config) else { continue };
        fail(!is_at_start);
        let outcome = drain(&store);
        let [old, new] = ["/a/blocks", "/b/blocks"].map(|dir| disk.files_below(Path::new(dir)).len());
        assert!(new == 1 || (old == 1 && !store.is_retired(0)), "call {call}: {outcome:?}");
    }
}

#[test]
fn a_drain_waits_until_a_damaged_block_is_put_again() {
    let disk = plain_disk();
    let store = open(&disk, config(Spread::Spread, 2)).unwrap();
    let data = bytes_of(id(1, 1), 100);
    put(&store, id(1, 1), &data).unwrap();
    disk.flip(&block_file(&disk, "/a"), 20, 1);
    assert!(drain(&store).is_err() && store.is_corrupt(id(1, 1)) && !store.is_retired(0));
    put(&store, id(1, 1), &data).unwrap();
    drain(&store).unwrap();
    assert!(store.is_retired(0) && store.get_all(id(1, 1)).unwrap().1 == data);
    assert!(
        store.set_leaving(1, true).unwrap_err().to_string().contains("0 working directories would be left")
    );
}
