//! Where a test keeps its states: in a real directory, or on an in-memory disk that uses no threads.

use super::*;
use crate::runtime::disk::{Disk, MemoryDisk, RealDisk};

/// A directory for one state.
pub(super) struct TestFolder {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) dir: PathBuf,
    _temporary: Option<TempDir>,
}

impl TestFolder {
    fn on_the_system() -> Self {
        let temporary = TempDir::new().unwrap();
        Self { disk: Arc::new(RealDisk), dir: temporary.path().to_owned(), _temporary: Some(temporary) }
    }

    pub(super) fn on(disk: Arc<MemoryDisk>) -> Self {
        disk.set_threads(false);
        Self { disk, dir: "/state".into(), _temporary: None }
    }

    pub(super) fn config(&self) -> StateConfig {
        // A disk in memory supplies its own boot id.
        let boot_id = self.disk.is_the_systems().then(|| "boot-1".into());
        StateConfig { disk: self.disk.clone(), boot_id, ..config(&self.dir) }
    }

    pub(super) fn open(&self) -> State {
        State::open(self.config()).unwrap()
    }

    pub(super) fn copy(&self, from: &Path, other: &Self, to: &Path) {
        let file = other.disk.create(to).unwrap();
        file.write_at(&self.disk.read(from).unwrap(), 0).unwrap();
    }

    pub(super) fn names(&self, below: &str) -> Vec<String> {
        let entries = self.disk.list(&self.dir.join(below)).unwrap().into_iter();
        entries.map(|entry| entry.name.into_string().unwrap()).collect()
    }
}

/// Runs `test` inside a tokio runtime. A state on a disk without threads needs that runtime to spawn its
/// writer task. The task never gets to run here: a caller that would wait for the writer writes the batch
/// itself.
pub(super) fn without_threads(test: impl FnOnce()) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let _inside = runtime.enter();
    test();
}

/// Runs `test` twice: once with states in sled, and once with states in a journal. `test` gets a function
/// that makes a new [`TestFolder`] of the right kind.
pub(super) fn on_both(test: impl Fn(&dyn Fn() -> TestFolder)) {
    test(&TestFolder::on_the_system);
    without_threads(|| test(&|| TestFolder::on(Arc::new(MemoryDisk::new()))));
}

/// A frozen copy that does not fit on the disk is refused, and the error says how much space is needed and
/// how much is free. A dump that filled the disk would take the room that the log needs.
#[test]
fn a_copy_that_has_no_room_is_refused_with_the_numbers() {
    without_threads(|| {
        let disk = Arc::new(MemoryDisk::new());
        let place = TestFolder::on(disk.clone());
        let mut model = Model::new();
        let mut rng = Rng(7);
        let state = place.open();
        for _ in 0..20 {
            model.grow(&mut rng, 200, 20_000);
        }
        model.replay(&state);
        let built = state.build_snapshot().unwrap();
        let total = disk.space(&place.dir).unwrap();
        disk.set_total(total.total - total.free + built.len);
        let room = state.room().unwrap();
        assert!(room.is_short() && room.free == built.len && room.needed > 2 * built.len, "{room:?}");
        let refused = state.freeze().err().expect("it takes what the log needs").to_string();
        assert!(refused.contains("are free: free some"), "{refused}");
        disk.set_total(total.total);
        state.freeze().unwrap();
    });
}

/// With a smaller reserve, fast writers fill the disk until no snapshot fits. Removals then free no space.
#[test]
fn the_reserve_grows_with_the_records_before_a_snapshot_has_them() {
    without_threads(|| {
        let place = TestFolder::on(Arc::new(MemoryDisk::new()));
        let mut model = Model::new();
        let mut rng = Rng(7);
        let state = place.open();
        for _ in 0..20 {
            model.grow(&mut rng, 200, 20_000);
        }
        model.replay(&state);
        let foreseen = || state.room().unwrap().reserve - state.core().room_for(0).unwrap().reserve;
        let before = foreseen();
        let built = state.build_snapshot().unwrap();
        assert!(before > 2 * built.len, "{before} bytes for a snapshot of {}", built.len);
        assert_eq!(foreseen(), 0);
    });
}

/// A restart that forgot the growth let other files take the room that removing the records needs.
#[test]
fn the_reserve_outlasts_a_restart_and_falls_when_the_records_are_gone() {
    without_threads(|| {
        let place = TestFolder::on(Arc::new(MemoryDisk::new()));
        let mut model = Model::new();
        let mut rng = Rng(7);
        let mut state = place.open();
        let foreseen =
            |state: &State| state.room().unwrap().reserve - state.core().room_for(0).unwrap().reserve;
        let empty = state.room().unwrap().needed;
        for _ in 0..3 {
            (0..20).for_each(|_| model.grow(&mut rng, 200, 200_000));
            model.replay(&state);
            let before = foreseen(&state);
            state.shutdown();
            drop(state);
            state = place.open();
            let after = foreseen(&state);
            assert!(before / 2 < after && after < before * 2, "{before} bytes before, {after} after");
            state.build_snapshot().unwrap();
        }
        let full = state.room().unwrap().needed;
        model.change(model.records.keys().map(|key| (key.clone(), None)).collect());
        model.replay(&state);
        drop(state.freeze().unwrap());
        let emptied = state.room().unwrap().needed;
        assert!(emptied - empty < (full - empty) / 10, "{empty}, {full}, {emptied}");
    });
}

#[test]
fn a_snapshot_is_quarantined_only_if_it_stays_unreadable() {
    use rustix::io::Errno;

    let disk = Arc::new(MemoryDisk::new());
    let snapshots = Snapshots::open(disk.clone(), "/snapshots".into()).unwrap();
    let stamp = record::StateStamp::default();
    let building = snapshots.building_path("1");
    disk.create(&building).unwrap().write_at(&snapshot::file_of(&stamp, &[], true), 0).unwrap();
    let file = snapshots.adopt(&building, &stamp).unwrap();
    disk.fail_call(0, Errno::IO);
    assert!(snapshots.is_whole(&file.path).is_err() && !snapshots.has_lost());
    disk.fail_below(&file.path, Some(Errno::MFILE));
    assert!(snapshots.is_whole(&file.path).is_err() && !snapshots.has_lost());
    disk.fail_below(&file.path, None);
    // The first reading has met a bad sector, and so does the second.
    disk.fail_call(0, Errno::IO);
    snapshots.quarantine(&file.path, snapshot::SnapshotFault::Io(Errno::IO.into())).unwrap();
    assert!(snapshots.has_lost() && snapshots.newest().unwrap().is_none());
}
