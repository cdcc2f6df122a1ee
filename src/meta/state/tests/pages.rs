//! The view in its store: random changes, what they cost, lost and outdated entries, and views of earlier
//! releases.

use super::*;
use crate::runtime::disk::{CrashKeeps, MemoryDisk};
use crate::state::batch::Batch;
use crate::state::engine::{Engine, Partition, ROOT};
use crate::state::page::{PageRecord, PageWriter};
use crate::state::record::{StateStamp, seal};
use crate::state::sorted_run::{Caching, PAGES};
use crate::state::store::{DatabaseError, RecordVisitor, Store};

/// A store in memory that remembers all writes.
#[derive(Clone, Default)]
struct Recording(Arc<Mutex<Recorded>>);

#[derive(Default)]
struct Recorded {
    entries: Records,
    writes: Vec<(Bytes, Option<Bytes>)>,
    /// The disk is full after so many writes.
    room: Option<usize>,
}

impl Store for Recording {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, DatabaseError> {
        Ok(self.0.lock().entries.get(key).cloned())
    }

    fn each(&self, prefix: &[u8], visit: RecordVisitor<'_>) -> Result<(), DatabaseError> {
        self.0
            .lock()
            .entries
            .iter()
            .filter(|(k, _)| k.starts_with(prefix))
            .try_for_each(|(k, v)| visit(k, v))
            .map_err(DatabaseError::Rejected)
    }

    fn put(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), DatabaseError> {
        let mut all = self.0.lock();
        let key = Bytes::copy_from_slice(key);
        let value = value.map(Bytes::copy_from_slice);
        all.entries.remove(&key);
        all.entries.extend(value.clone().map(|value| (key.clone(), value)));
        all.writes.push((key, value));
        Ok(())
    }

    fn has_room(&self) -> bool {
        let all = self.0.lock();
        all.room.is_none_or(|room| all.writes.len() < room)
    }

    fn disk_bytes(&self) -> u64 {
        0
    }

    fn close(self: Box<Self>) -> Result<(), DatabaseError> {
        Ok(())
    }
}

impl Recording {
    fn open(&self) -> Result<Engine, StoreError> {
        Engine::open(Box::new(self.clone()), Path::new("view"), 64 << 10, None).map(|(engine, _)| engine)
    }

    fn copy(&self) -> Self {
        Self(Arc::new(Mutex::new(Recorded { entries: self.0.lock().entries.clone(), ..Recorded::default() })))
    }

    fn assert_has_only(&self, engine: &Engine) {
        let partitions = engine.partitions.read();
        let of_runs: usize = partitions
            .iter()
            .flat_map(|partition| partition.runs.iter())
            .map(|run| 1 + run.pages.len())
            .sum();
        assert_eq!(self.0.lock().entries.len(), 1 + of_runs, "nothing is left over");
    }
}

fn stamp_of(model: &Model, index: usize) -> StateStamp {
    StateStamp { position: position(index as u64), tally: model.tallies[index] }
}

/// Writes the change sets that `engine` lacks, each as a batch.
fn catch_up(engine: &Engine, model: &Model) -> Result<(), StoreError> {
    let done = usize::try_from(engine.pin_version()?.0.position.index.0).unwrap();
    (1..).zip(&model.log).skip(done).try_for_each(|(index, changes)| {
        let mut batch = Batch::begin(engine, &|| false);
        batch.change(&changes.iter().map(|c| (&c.key[..], c.new.as_deref())).collect::<Vec<_>>())?;
        batch.end(&stamp_of(model, index))
    })
}

fn scanned(engine: &Engine, from: &[u8], to: &[u8]) -> Result<Vec<(Bytes, Bytes)>, ViewError> {
    let mut found = Vec::new();
    engine.scan(from, to, &mut |key, value| {
        found.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        ControlFlow::Continue(())
    })?;
    Ok(found)
}

fn tally_of(engine: &Engine, partitions: &[Partition]) -> Tally {
    let mut tally = Tally::default();
    for partition in partitions {
        let mut add = |(key, value): PageRecord<'_>| {
            if let Some(value) = value {
                tally.add(key, value);
            }
            ControlFlow::Continue(())
        };
        let read = merge::merge(&engine.runs, &partition.runs, &Key::default(), Caching::Pass, &mut add);
        assert!(read.unwrap().is_continue());
    }
    tally
}

/// A store with several partitions, of several runs.
fn filled() -> (Recording, Model) {
    let store = Recording::default();
    let mut model = Model::new();
    let mut rng = Rng(1);
    for count in [1500, 200, 300, 200, 30, 5] {
        model.grow(&mut rng, count, 2000);
    }
    catch_up(&store.open().unwrap(), &model).unwrap();
    (store, model)
}

#[test]
fn a_view_follows_random_changes_while_a_pinned_version_stays_as_it_was() {
    let mut deepest = 0;
    for seed in 0..2 {
        let store = Recording::default();
        let mut model = Model::new();
        let mut rng = Rng(seed);
        let mut engine = store.open().unwrap();
        let mut pinned = engine.pin_version().unwrap();
        for step in 0..150 {
            let some = model.records.keys().skip(rng.below(model.records.len() + 1)).cloned();
            match rng.below(14) {
                0 => model.change(some.take(1500).map(|key| (key, None)).collect()),
                1 => {
                    let long = |key: Bytes| Bytes::from([&key[..key.len().min(30)], &[7; 4000]].concat());
                    model.change(some.take(2).map(|key| (long(key), Some(vec![1; 70_000].into()))).collect());
                }
                size => model.grow(&mut rng, 1 << (size - 2), 6000),
            }
            catch_up(&engine, &model).unwrap();
            engine.verify().unwrap_or_else(|e| panic!("seed {seed}, step {step}: {e}"));
            let earlier = &model.log[rng.below(model.log.len())];
            for Change { key, .. } in earlier {
                assert_eq!(engine.get(key).unwrap().as_ref(), model.records.get(&key[..]), "{seed}, {step}");
            }
            if !earlier.is_empty() {
                let [from, to] = [(); 2].map(|()| &earlier[rng.below(earlier.len())].key[..]);
                let expected = model.records.iter().filter(|(key, _)| (from..to).contains(&&key[..]));
                assert!(scanned(&engine, from, to).unwrap().iter().map(|(k, v)| (k, v)).eq(expected));
            }
            assert!(engine.runs.cache_bytes() <= 64 << 10);
            deepest = engine
                .partitions
                .read()
                .iter()
                .fold(deepest, |most, partition| partition.runs.len().max(most));
            if step % 20 == 0 {
                assert_eq!(tally_of(&engine, &pinned.1), pinned.0.tally);
                engine = store.open().unwrap();
                pinned = engine.pin_version().unwrap();
            }
        }
        drop(pinned);
        model.change(model.records.keys().map(|key| (key.clone(), None)).collect());
        catch_up(&engine, &model).unwrap();
        assert_eq!(store.0.lock().entries.len(), 1, "an empty state is only a root");
    }
    assert!((3..=6).contains(&deepest), "{deepest} runs in a partition");
}

#[test]
fn a_crash_or_a_full_disk_after_any_write_leaves_a_whole_state_and_no_garbage() {
    let (whole, mut model) = filled();
    let so_far = Recording::default();
    model.change(BTreeMap::new());
    for (count, (key, value)) in whole.0.lock().writes.iter().enumerate() {
        so_far.put(key, value.as_deref()).unwrap();
        let full = Recording::default();
        full.0.lock().room = Some(count);
        let engine = full.open().unwrap();
        assert!(catch_up(&engine, &model).unwrap_err().is_full && engine.pin_version().is_err());
        for store in [so_far.copy(), full.copy()] {
            let engine = store.open().unwrap();
            engine.verify().unwrap();
            catch_up(&engine, &model).unwrap();
            store.open().unwrap().verify().unwrap();
            store.assert_has_only(&engine);
        }
    }
}

#[test]
fn a_lost_outdated_or_altered_entry_is_never_served() {
    let (whole, model) = filled();
    let (entries, writes) = {
        let all = whole.0.lock();
        (all.entries.clone(), all.writes.clone())
    };
    for (key, value) in &entries {
        // An earlier entry of the same kind, which is whole in itself.
        let earlier = writes.iter().filter(|(k, _)| k[0] == key[0]).filter_map(|(_, v)| v.as_deref());
        let outdated = earlier.filter(|earlier| **earlier != value[..]).nth(1).unwrap();
        let mut altered = value.to_vec();
        altered[value.len() / 2] ^= 1;
        for wrong in [None, Some(outdated), Some(&altered[..])] {
            let store = whole.copy();
            store.put(key, wrong).unwrap();
            let opened = store.open();
            assert_eq!(opened.is_ok(), key[0] == PAGES, "{key:?}: the start reads all but the pages");
            let Ok(engine) = opened else { continue };
            for Change { key, .. } in model.log.iter().flatten() {
                assert!(!engine.get(key).is_ok_and(|found| found.as_ref() != model.records.get(&key[..])));
            }
            assert!(scanned(&engine, b"", b"\xff").is_err() && engine.verify().is_err());
            assert!((0..entries.len()).any(|_| engine.read_ahead().is_err()));
        }
    }
}

#[test]
fn scattered_changes_do_not_rewrite_their_neighbours() {
    let store = Recording::default();
    let mut model = Model::new();
    let mut rng = Rng(2);
    let engine = store.open().unwrap();
    let [all, changed] = [20_000, 400].map(|count| {
        model.grow(&mut rng, count, 1 << 20);
        catch_up(&engine, &model).unwrap();
        store.0.lock().writes.drain(..).filter_map(|(_, value)| value).map(|value| value.len()).sum::<usize>()
    });
    assert!(changed < all / 10, "a fiftieth more records wrote {changed} bytes, after {all}");
}

/// Removes the pages whose keys are highest.
fn lose_pages(store: &dyn Store, count: usize) {
    page_keys(store).iter().rev().take(count).for_each(|key| store.put(key, None).unwrap());
}

fn page_keys(store: &dyn Store) -> Vec<Vec<u8>> {
    let mut keys = Vec::new();
    let mut note = |key: &[u8], _: &[u8]| {
        keys.push(key.to_vec());
        Ok(())
    };
    store.each(&[PAGES], &mut note).unwrap();
    keys
}

#[test]
fn a_lost_page_is_found_by_the_start_of_a_small_state_and_soon_after_that_of_a_large_one() {
    for (count, is_large) in [(500, false), (10_000, true)] {
        let dir = TempDir::new().unwrap();
        let mut model = Model::new();
        model.grow(&mut Rng(3), count, 1 << 20);
        let state = open(dir.path());
        model.replay(&state);
        state.shutdown();
        drop(state);
        let store = recover::open_store(&config(dir.path()), 0).unwrap();
        lose_pages(&*store, 1);
        store.close().unwrap();
        // The search in the background may find the damage before the start has ended.
        let tells_loss = |error: &StoreError| assert!(error.reason.contains("it is missing"), "{error}");
        if is_large && let Ok(state) = State::open(config(dir.path())).inspect_err(tells_loss) {
            assert_eq!(state.status().rebuilt, None);
            let damage = runtime::Local::new().unwrap().run(state.until_damaged());
            assert!(damage.reason.contains("it is missing"), "{damage}");
            assert!(state.read(|view| collect(view, b"", b"\xff")).is_err());
            let refused = state.apply_changes(position(2), Vec::new()).unwrap_err();
            assert!(refused.reason.contains("restart"), "{refused}");
        }
        let state = open(dir.path());
        assert!(state.status().rebuilt.unwrap().contains("it is missing"));
        model.replay(&state);
        model.assert_equals(&state);
    }
}

/// No writer runs here, so nothing reads ahead: the reader is the first to meet the page.
#[test]
fn damage_in_a_page_that_was_not_verified_yet_is_never_served() {
    places::without_threads(|| {
        let place = TestFolder::on(Arc::new(MemoryDisk::new()));
        let mut model = Model::new();
        model.grow(&mut Rng(3), 6000, 1 << 20);
        let state = place.open();
        model.replay(&state);
        state.shutdown();
        drop(state);
        // The last page becomes an outdated one, which is whole in itself.
        let store = recover::open_store(&place.config(), 0).unwrap();
        let mut page = PageWriter::default();
        let key = model.records.keys().next_back().unwrap();
        page.add((key, Some(b"outdated")));
        store.put(page_keys(&*store).last().unwrap(), Some(&page.finish()[0].pack())).unwrap();
        store.close().unwrap();

        let state = place.open();
        assert_eq!((state.status().rebuilt, state.status().failure), (None, None));
        assert!(state.read(|view| view.get(key)).is_err());
        assert!(state.read(|view| collect(view, key, b"\xff")).is_err());
        assert!(state.build_snapshot().is_err() && state.freeze().is_err());
        drop(state);
        let state = place.open();
        assert!(state.status().rebuilt.unwrap().contains("wrong checksum"));
        model.replay(&state);
        model.assert_equals(&state);
    });
}

/// Stores `model` as an earlier release did at an orderly end, but for the last `lost` entries.
fn write_legacy(config: &StateConfig, model: &Model, lost: usize) {
    let mut entries = BTreeMap::from([(Vec::new(), codec::encode(&stamp_of(model, 1)).unwrap())]);
    for (key, value) in &model.records {
        let mut key = key.to_vec();
        let mut head = Vec::new();
        if let [2 | 9, .., last] = &mut key[..] {
            head = [&[*last & 15][..], &u32::try_from(value.len()).unwrap().to_le_bytes()].concat();
            *last &= !15;
        }
        entries.entry(key).or_default().extend([&head[..], value].concat());
    }
    let store = recover::open_store(config, 0).unwrap();
    entries.iter().rev().skip(lost).for_each(|(k, v)| store.put(k, Some(&seal(k, v))).unwrap());
    store.close().unwrap();
    let old = Manifest { version: manifest::LEGACY_VERSION, clean: true, ..Manifest::new(0, "earlier") };
    old.write(&*config.disk, &config.dir).unwrap();
}

/// A supervisor may kill a long start again and again.
#[test]
fn an_interrupted_conversion_keeps_the_old_view_usable_and_leaves_one_copy_at_most() {
    places::without_threads(|| {
        let mut model = Model::new();
        model.grow(&mut Rng(5), 100, 3000);
        for (stop, is_power_cut) in (0..).flat_map(|stop| [(stop, false), (stop, true)]) {
            let disk = Arc::new(MemoryDisk::new());
            let place = TestFolder::on(disk.clone());
            write_legacy(&place.config(), &model, 0);
            let is_converted = || Manifest::read(&*disk, &place.dir).unwrap().view > 0;
            for round in (0..3).take_while(|_| !is_converted()) {
                disk.stop_after(stop);
                if State::open_with(place.config(), Needed::Everything).is_ok() && round == 0 {
                    assert!(stop > 10, "{stop} calls");
                    return;
                }
                disk.crash(if is_power_cut { CrashKeeps::Some(stop) } else { CrashKeeps::All });
                assert!(recover::views(&*disk, &place.dir).unwrap().len() <= 2, "after {stop} calls");
            }
            // From the new manifest on, a power cut costs the view, as it does while the server runs.
            if !(is_power_cut && is_converted()) {
                model.assert_equals(&place.open());
            }
        }
    });
}

/// Neither a snapshot nor a log is needed for that.
#[test]
fn a_view_of_an_earlier_release_is_converted_if_it_adds_up() {
    let mut model = Model::new();
    model.grow(&mut Rng(5), 2000, 3000);
    for lost in [0, 1] {
        let dir = TempDir::new().unwrap();
        let copy = TempDir::new().unwrap();
        write_legacy(&config(dir.path()), &model, lost);
        let mut notes = Vec::new();
        let copied = State::open_copy(config(copy.path()), dir.path(), &mut notes).unwrap();
        let opened = State::open_with(config(dir.path()), Needed::Everything).ok();
        assert_eq!((notes.len(), opened.is_some()), (lost, lost == 0), "{notes:?}");
        assert_eq!(recover::view_dir(dir.path(), 0).exists(), lost > 0);
        assert_eq!(recover::views(&RealDisk, dir.path()).unwrap().len(), 1);
        if let Some(state) = opened {
            model.assert_equals(&copied);
            model.assert_equals(&state);
            drop(state);
            model.assert_equals(&open(dir.path()));
        }
    }
}

/// The entries of a view with one record.
pub(super) fn golden_entries(stamp: &StateStamp) -> Vec<(String, Vec<u8>)> {
    let store = Recording::default();
    let engine = store.open().unwrap();
    let mut batch = Batch::begin(&engine, &|| false);
    batch.append(b"a", b"one").unwrap();
    batch.end(stamp).unwrap();
    let entries = store.0.lock().entries.clone();
    assert!(entries.contains_key(ROOT));
    let named = ["root", "head of a layer", "page of a layer"].into_iter().zip(entries);
    named.map(|(name, (key, value))| (format!("key and {name}"), [key, value].concat())).collect()
}
