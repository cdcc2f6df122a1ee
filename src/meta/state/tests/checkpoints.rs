//! Checkpoints: what they hold, what they cost, crashes, damage, and their way to a follower.

use std::cell::Cell;

use super::places::without_threads;
use super::*;
use crate::runtime::disk::{CrashKeeps, MemoryDisk};
use crate::state::page::RecordPage;
use crate::state::section::Sections;
use crate::state::table::{DUPLICATE, Pages, Pointer, SUFFIX, SsTable};
use crate::state::transfer::TransferStep;

fn in_memory() -> (Arc<MemoryDisk>, TestFolder) {
    let disk = Arc::new(MemoryDisk::new());
    (disk.clone(), TestFolder::on(disk))
}

fn grown(count: usize) -> (Model, Rng) {
    let mut model = Model::new();
    let mut rng = Rng(1);
    model.grow(&mut rng, count, 1 << 20);
    (model, rng)
}

fn checkpoint(state: &State, model: &Model) -> Sections {
    model.replay(state);
    state.core().build_checkpoint().unwrap();
    state.core().base().unwrap().sections
}

/// Gives `count` of the records another value.
fn overwrite(model: &mut Model, rng: &mut Rng, count: usize) {
    let keys = Vec::from_iter(model.records.keys().cloned());
    let value = |rng: &mut Rng| Some(Bytes::from(rng.next().to_le_bytes().repeat(12)));
    model.change((0..count).map(|_| (keys[rng.below(keys.len())].clone(), value(rng))).collect());
}

/// Sends up to `count_max` messages, and installs the snapshot if that was all. Returns their bytes.
pub(super) fn send(leader: &State, follower: &State, count_max: usize) -> Result<usize, StoreError> {
    let snapshot = leader.current_snapshot()?.unwrap();
    let mut difference = leader.difference(&snapshot.id, &snapshot.path)?.unwrap();
    let mut answer = Vec::new();
    let mut len = 0;
    for _ in 0..count_max {
        let Some(message) = difference.next(&answer)? else {
            let path = follower.received(&snapshot.id)?.unwrap();
            follower.quarantine()?;
            return follower.install_snapshot(&path).map(|_| len);
        };
        len += message.len();
        answer = follower.receive(&snapshot.id, message)?;
    }
    Ok(len)
}

pub(super) fn assert_is_tidy(place: &TestFolder, state: &State) {
    let ids =
        std::collections::BTreeSet::from_iter(place.names("tables").iter().map(|name| name[..16].to_owned()));
    assert_eq!(ids.len(), state.core().base().unwrap().sections.ids().count());
    assert_eq!(recover::views(&*place.disk, &place.dir).unwrap().len(), 1);
    assert_eq!(state.status().snapshots.len(), 1);
}

#[test]
fn a_state_and_its_follower_have_the_records_of_the_log_whatever_happens() {
    without_threads(|| {
        let (disk, place) = in_memory();
        let (_, other) = in_memory();
        let mut model = Model::new();
        let mut rng = Rng(2);
        let mut state = place.open();
        let follower = other.open();
        let mut frozen = (state.freeze().unwrap(), Records::new());
        for _ in 0..200 {
            let some = model.records.keys().skip(rng.below(model.records.len() + 1)).cloned();
            match rng.below(14) {
                0 | 1 => model.change(some.take(1 << rng.below(10)).map(|key| (key, None)).collect()),
                2 => {
                    let long = |key: Bytes| Bytes::from([&key[..key.len().min(30)], &[7; 4000]].concat());
                    model.change(some.take(2).map(|key| (long(key), Some(vec![1; 20_000].into()))).collect());
                }
                3 if rng.below(4) == 0 => {
                    model.change(model.records.keys().map(|key| (key.clone(), None)).collect())
                }
                size => model.grow(&mut rng, 1 << (size - 3), 1500),
            }
            model.replay(&state);
            match rng.below(10) {
                0 => {
                    drop(state);
                    disk.crash([CrashKeeps::All, CrashKeeps::Some(rng.next())][rng.below(2)]);
                    state = place.open();
                    model.replay(&state);
                    frozen = (state.freeze().unwrap(), model.records.clone());
                }
                1..=3 => {
                    checkpoint(&state, &model);
                    assert_is_tidy(&place, &state);
                    send(&state, &follower, rng.below(5)).unwrap();
                }
                4 => {
                    checkpoint(&state, &model);
                    send(&state, &follower, usize::MAX).unwrap();
                    model.assert_equals(&follower);
                    assert_is_tidy(&other, &follower);
                    assert!(collect(&frozen.0, b"", b"\xff").unwrap() == frozen.1);
                }
                _ => assert!(writer::wait_until_written(state.core()).is_ok()),
            }
            assert!(records(&state) == model.records);
            let earlier = &model.log[rng.below(model.log.len())];
            for [from, to] in earlier.chunks(40).map(|some| [0, some.len() - 1].map(|at| &some[at].key[..])) {
                assert_eq!(state.read(|view| view.get(from)).unwrap().as_ref(), model.records.get(from));
                let expected = model.records.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to)));
                assert!(state.read(|view| collect(view, from, to)).unwrap().iter().eq(expected));
            }
        }
    });
}

#[test]
fn changes_that_are_applied_during_a_checkpoint_stay() {
    let dir = TempDir::new().unwrap();
    let (mut model, mut rng) = grown(8000);
    let state = State::open(StateConfig { overlay_bytes_max: 16 << 10, ..config(dir.path()) }).unwrap();
    model.replay(&state);
    std::thread::scope(|scope| {
        let builder = scope.spawn(|| (0..5).for_each(|_| drop(state.core().build_checkpoint().unwrap())));
        while !builder.is_finished() && model.index() < 3000 {
            model.grow(&mut rng, 30, 300);
            let changes = model.log.last().unwrap();
            let applied = state.core().apply(position(model.index()), |view, memo| {
                changes.iter().for_each(|change| assert_eq!(view.get(&change.key).unwrap(), change.old));
                Ok(((), changes.clone(), memo))
            });
            applied.unwrap();
        }
    });
    state.shutdown();
    drop(state);
    model.assert_equals(&open(dir.path()));
}

/// Builds checkpoints, and receives that of `leader`. Sets `kept` to the index
/// up to which the log may be purged.
fn story(place: &TestFolder, model: &Model, leader: &State, kept: &mut u64) -> Result<(), StoreError> {
    let apply =
        |state: &State, at: usize| state.apply_changes(position(at as u64 + 1), model.log[at].clone());
    let state = State::open(place.config())?;
    apply(&state, 0)?;
    *kept = state.build_snapshot()?.position.index.0;
    apply(&state, 1)?;
    *kept = state.core().build_checkpoint()?.position.index.0;
    apply(&state, 2)?;
    state.shutdown();
    drop(state);
    let state = State::open(place.config())?;
    state.set_duplicated(true);
    *kept = state.build_snapshot()?.position.index.0;
    state.set_duplicated(false);
    apply(&state, 3)?;
    state.freeze()?;
    send(leader, &state, usize::MAX).map(|_| *kept = model.index())
}

#[test]
fn a_crash_or_an_error_at_any_call_of_the_disk_loses_no_checkpoint() {
    without_threads(|| {
        let mut model = Model::new();
        let mut rng = Rng(3);
        let leader = in_memory().1.open();
        for count in [40, 3, 12, 3, 3] {
            let mut change = |_| (format!("k{}", rng.below(40)).into(), Some(vec![7; 900 + count].into()));
            model.change((0..count).map(&mut change).chain([(format!("k{count}").into(), None)]).collect());
        }
        assert!(checkpoint(&leader, &model).0.len() > 1);
        let (whole, place) = in_memory();
        story(&place, &model, &leader, &mut 0).unwrap();
        for call in 0..=whole.calls() {
            for (way, keeps) in
                [CrashKeeps::Nothing, CrashKeeps::All, CrashKeeps::Some(call), CrashKeeps::Nothing]
                    .into_iter()
                    .enumerate()
            {
                let (disk, place) = in_memory();
                let mut kept = 0;
                if way == 3 && call < whole.calls() {
                    disk.fail_call(call, rustix::io::Errno::IO)
                } else {
                    disk.stop_after(call)
                }
                let what = format!("way {way}, call {call}: {:?}", story(&place, &model, &leader, &mut kept));
                disk.crash(keeps);
                // What the first start has removed must not be missed after a power cut.
                drop(State::open(place.config()).expect(&what));
                disk.crash(CrashKeeps::Some(call));
                let state = State::open_with(place.config(), Needed::UpTo(LogIndex(kept))).ok().expect(&what);
                assert!(state.hash().0.0 >= kept, "{what}");
                checkpoint(&state, &model);
                assert!(records(&state) == model.records, "{what}");
                assert_is_tidy(&place, &state);
            }
        }
    });
}

#[test]
fn ten_times_the_records_do_not_double_what_is_written_sent_or_read_at_a_start() {
    without_threads(|| {
        let [small, large] = [2000, 20_000].map(|count| {
            let (disk, place) = in_memory();
            let (mut model, mut rng) = grown(count);
            let state = place.open();
            let follower = in_memory().1.open();
            let mut written = 0;
            let mut newest = checkpoint(&state, &model).ids().max();
            for _ in 0..8 {
                overwrite(&mut model, &mut rng, 200);
                let sections = checkpoint(&state, &model);
                let new = sections.tables().filter(|table| Some(table.name.id) > newest);
                written += new.map(|table| table.name.file.len).sum::<usize>();
                newest = sections.ids().max();
            }
            // The follower has cut its sections elsewhere.
            checkpoint(&follower, &model);
            overwrite(&mut model, &mut rng, 4);
            checkpoint(&state, &model);
            let sent = send(&state, &follower, usize::MAX).unwrap();
            drop(state);
            disk.crash(CrashKeeps::Nothing);
            let before = disk.calls();
            let state = place.open();
            assert_eq!(state.hash(), follower.hash());
            let opened = state.core().base().unwrap().sections.ids().count();
            [written, sent, usize::try_from(disk.calls() - before).unwrap() - opened]
        });
        assert!(small.iter().zip(large).all(|(small, large)| large < 2 * small), "{small:?}, {large:?}");
    });
}

#[test]
fn the_space_of_overwritten_records_comes_back_in_steps() {
    without_threads(|| {
        let (_, place) = in_memory();
        let (mut model, _) = grown(20_000);
        let state = place.open();
        checkpoint(&state, &model);
        model.change(model.records.keys().step_by(4).map(|key| (key.clone(), Some(Bytes::new()))).collect());
        let is_compact = |sections: Sections| {
            sections.tables().map(|table| table.name.weight).sum::<u64>() <= sections.weight() / 4 * 5
        };
        let due = |sections: &Sections| {
            sections.0.iter().any(|one| compaction::is_due(&state.core().tables, one, 0))
        };
        assert!(due(&checkpoint(&state, &model)), "one checkpoint does not write everything again");
        (0..3).for_each(|_| state.tend().unwrap());
        let sections = state.core().base().unwrap().sections;
        assert!(!due(&sections) && is_compact(sections));
        assert_is_tidy(&place, &state);
        assert!(state.core().engine().unwrap().runs.store.disk_bytes() < 1000);
    });
}

/// Counts the pages that lookups ask for, whether a cache has them or not.
struct CountedPages(Cell<usize>);

impl Pages for CountedPages {
    fn page(&self, table: &Arc<SsTable>, pointer: Pointer) -> Result<RecordPage, StoreError> {
        self.0.set(self.0.get() + 1);
        table.read_page(pointer)
    }
}

#[test]
fn absent_keys_seldom_need_a_page_as_far_as_the_cache_has_room_for_filters() {
    without_threads(|| {
        let key = |number: u32| Bytes::copy_from_slice(&number.to_be_bytes());
        for (cache_bytes, expected) in [(1 << 20, 0..100), (0, 2000..4000)] {
            let (_, place) = in_memory();
            let mut model = Model::new();
            let state = State::open(StateConfig { cache_bytes, ..place.config() }).unwrap();
            model.change((0..400).map(|number| (key(number), Some(vec![1; 20].into()))).collect());
            checkpoint(&state, &model);
            model.change((0..45).map(|number| (key(number), None)).collect());
            let sections = checkpoint(&state, &model);
            let pages = CountedPages(Cell::new(0));
            assert_eq!(sections.tables().count(), 2, "the tombstones have a table of their own");
            assert!((1000..2000).all(|number| sections.get(&pages, &key(number)).unwrap().is_none()));
            assert!(expected.contains(&pages.0.get()), "{} pages", pages.0.get());
            for key in (0..400).map(key) {
                assert_eq!(sections.get(&pages, &key).unwrap().as_ref(), model.records.get(&key));
            }
            drop(sections);
            model.change(model.records.keys().map(|key| (key.clone(), None)).collect());
            checkpoint(&state, &model);
            assert_eq!(state.core().tables.filters.used_bytes(), 0);
        }
    });
}

#[test]
fn a_key_of_one_or_two_bytes_is_read_once_and_follows_its_changes() {
    without_threads(|| {
        let (disk, place) = in_memory();
        let mut model = Model::new();
        let open = || State::open(StateConfig { cache_bytes: 0, ..place.config() }).unwrap();
        let keys = [vec![99_u8], vec![99, 0], vec![99, 255], vec![100, 0]].map(Bytes::from);
        model.change(keys[..3].iter().map(|key| (key.clone(), Some(key.clone()))).collect());
        checkpoint(&open(), &model);
        let state = open();
        let reads = |model: &Model| {
            let before = disk.calls();
            for key in &keys {
                assert_eq!(state.read(|view| view.get(key)).unwrap().as_ref(), model.records.get(key));
            }
            disk.calls() - before
        };
        assert!(reads(&model) > 0);
        assert_eq!(reads(&model), 0);
        model.change([(keys[1].clone(), None), (keys[3].clone(), Some(Bytes::new()))].into());
        checkpoint(&state, &model);
        assert_eq!(reads(&model), 0);
    });
}

#[test]
fn a_scan_does_not_pass_the_same_deleted_keys_again() {
    without_threads(|| {
        let (disk, place) = in_memory();
        let (mut model, _) = grown(5000);
        let state = State::open(StateConfig { cache_bytes: 0, ..place.config() }).unwrap();
        checkpoint(&state, &model);
        model.change(model.records.keys().rev().skip(1).map(|key| (key.clone(), None)).collect());
        model.replay(&state);
        assert!(writer::wait_until_written(state.core()).is_ok());
        let [first, second] = [(); 2].map(|()| {
            let before = disk.calls();
            assert!(records(&state) == model.records);
            disk.calls() - before
        });
        assert!(second * 10 < first, "{first} reads, then {second}");
    });
}

#[test]
fn draining_a_queue_from_its_front_takes_linear_reads() {
    without_threads(|| {
        let [short, long] = [1500, 6000].map(|count| {
            let (disk, place) = in_memory();
            let (mut model, _) = grown(count);
            let state = State::open(StateConfig { cache_bytes: 0, ..place.config() }).unwrap();
            let mut reads = 0;
            checkpoint(&state, &model);
            while !model.records.is_empty() {
                let before = disk.calls();
                let mut front = Vec::new();
                let mut take = |key: &[u8], _: &Bytes| {
                    front.push(Bytes::copy_from_slice(key));
                    if front.len() < 50 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
                };
                state.read(|view| view.scan(b"", b"\xff", &mut take)).unwrap();
                reads += disk.calls() - before;
                assert!(front.iter().eq(model.records.keys().take(50)));
                model.change(front.into_iter().map(|key| (key, None)).collect());
                model.replay(&state);
                assert!(writer::wait_until_written(state.core()).is_ok());
            }
            reads
        });
        assert!(long < 8 * short, "{short} reads, and {long} for four times the records");
    });
}

#[test]
fn a_damaged_table_is_never_served_and_only_its_section_is_fetched() {
    without_threads(|| {
        let (model, _) = grown(3000);
        let leader = in_memory().1.open();
        checkpoint(&leader, &model);
        for finder in 0..4 {
            let (disk, place) = in_memory();
            let state = place.open();
            let all = send(&leader, &state, usize::MAX).unwrap();
            let table = state.core().base().unwrap().sections.0[1].tables[0].clone();
            disk.flip(&table.path(), (table.name.file.len - 1) * finder / 3, 1);
            assert!(match finder {
                0 => state.read(|view| collect(view, b"", b"\xff")).is_err(),
                1 => collect(&state.freeze().unwrap(), b"", b"\xff").is_err() && state.tend().is_err(),
                2 => send(&state, &in_memory().1.open(), usize::MAX).is_err() && state.tend().is_err(),
                _ => state.is_whole(&state.current_snapshot().unwrap().unwrap().path).is_err(),
            });
            assert!(state.status().failure.is_some());
            drop(state);
            let refused = State::open_with(place.config(), Needed::UpTo(LogIndex(1)));
            assert!(matches!(refused, Err(OpenError::Lacks(e)) if e.reason.contains(".table")));
            let state = place.open();
            state.tend().unwrap();
            let sent = send(&leader, &state, usize::MAX).unwrap();
            assert!(sent < all / 4, "{sent} bytes of {all}");
            model.assert_equals(&state);
            assert_is_tidy(&place, &state);
        }
    });
}

#[test]
fn a_server_with_duplicates_mends_its_tables_itself() {
    without_threads(|| {
        let (disk, place) = in_memory();
        let (model, _) = grown(500);
        let mut state = place.open();
        let sections = checkpoint(&state, &model);
        state.set_duplicated(true);
        state.tend().unwrap();
        for (suffix, is_removed) in
            [(SUFFIX, false), (DUPLICATE, false), (SUFFIX, true), (DUPLICATE, true), (SUFFIX, false)]
        {
            drop(state);
            for path in sections.tables().map(|table| table.path().with_extension(suffix)) {
                if is_removed { disk.unlink(&path).unwrap() } else { disk.flip(&path, 9, 1) }
            }
            state = place.open();
            state.set_duplicated(true);
            model.assert_equals(&state);
            state.core().verify_tables().unwrap();
        }
        state.set_duplicated(false);
        state.core().verify_tables().unwrap();
        assert_eq!(place.names("tables").len(), sections.ids().count());
    });
}

#[test]
fn a_verification_finds_damage_that_the_page_cache_hides() {
    without_threads(|| {
        for (has_tables, suffix) in
            [(true, SUFFIX), (true, DUPLICATE), (true, "snap"), (true, "base"), (false, "snap")]
        {
            let (disk, place) = in_memory();
            let (model, _) = grown(100);
            let state = place.open();
            state.set_duplicated(suffix == DUPLICATE);
            model.replay(&state);
            let built = if has_tables { state.build_snapshot() } else { Ok(keep_one_file(&state)) };
            let mut files = disk.files_below(&place.dir).into_iter();
            let path = files.find(|path| path.to_string_lossy().ends_with(suffix)).unwrap();
            let whole = disk.read(&path).unwrap();
            disk.rot(&path, whole.len() / 2);
            assert!(disk.read(&path).unwrap() == whole && disk.read_uncached(&path).unwrap() != whole);
            // A table is mended, and any other file gives way to a new snapshot.
            let is_table = [SUFFIX, DUPLICATE].contains(&suffix);
            assert_eq!(state.is_whole(&built.unwrap().path).unwrap(), is_table, "{suffix}");
            assert!(!is_table || disk.read_uncached(&path).unwrap() == whole, "{suffix}");
        }
    });
}

#[test]
fn duplicates_wait_until_the_disk_has_room_for_them() {
    without_threads(|| {
        let (disk, place) = in_memory();
        let (model, _) = grown(3000);
        let state = place.open();
        let sections = checkpoint(&state, &model);
        let ample = state.room().unwrap();
        for (total, copies) in [(ample.total - ample.free + sections.disk_bytes() / 2, 1), (ample.total, 2)] {
            disk.set_total(total);
            state.set_duplicated(true);
            state.tend().unwrap();
            assert_eq!(place.names("tables").len(), copies * sections.ids().count());
        }
    });
}

#[test]
fn a_view_does_not_open_without_its_checkpoint() {
    without_threads(|| {
        let (disk, place) = in_memory();
        let (model, _) = grown(100);
        checkpoint(&place.open(), &model);
        disk.unlink(&recover::view_dir(&place.dir, 1).join("base")).unwrap();
        let state = place.open();
        assert!(state.status().rebuilt.is_some());
        model.assert_equals(&state);
    });
}

#[test]
fn a_transfer_that_is_incomplete_is_refused_and_the_next_one_builds_on_it() {
    without_threads(|| {
        let (mut model, mut rng) = grown(3000);
        let [leader, fresh, follower] = [(); 3].map(|()| in_memory().1.open());
        checkpoint(&leader, &model);
        let all = send(&leader, &fresh, usize::MAX).unwrap();
        let some = send(&leader, &follower, 60).unwrap();
        assert!(follower.received(&leader.current_snapshot().unwrap().unwrap().id).is_err());
        assert!(follower.receive("other", TransferStep::Compare(Vec::new()).encode().unwrap()).is_err());
        assert!(follower.receive("other", "noise".into()).is_err());
        overwrite(&mut model, &mut rng, 1);
        checkpoint(&leader, &model);
        let rest = send(&leader, &follower, usize::MAX).unwrap();
        assert!(rest < all - some / 2, "{some} and {rest} bytes of {all}");
        model.assert_equals(&follower);
    });
}

#[test]
fn every_level_has_checkpoints_and_prefetched_commands_read_nothing() {
    use crate::namespace::Op;
    use crate::types::{ClusterId, Cred, Layout, Level, RequestId, SessionId, Timestamp, Update};

    without_threads(|| {
        let (disk, place) = in_memory();
        let state = place.open();
        let commands =
            |ops: Vec<Op>| Vec::from_iter(ops.into_iter().map(|op| Command { at: Timestamp(5), op }));
        let apply = |index, commands: &Vec<Command>| {
            let commands = Some(codec::encode(commands).unwrap().into());
            state.apply(&[Entry { position: position(index), commands }]).unwrap();
        };
        apply(
            1,
            &commands(vec![Op::Found { cluster: ClusterId(1), hash_seed: 2, layout: Layout::default() }]),
        );
        for level in 2..=6 {
            apply(level.into(), &commands(vec![Op::RaiseLevel(Level(level))]));
            let built = state.build_snapshot().unwrap();
            assert!(
                state.difference(&built.id, &built.path).unwrap().is_some(),
                "a checkpoint at level {level}"
            );
        }
        let close = |session| Op::Client {
            session: SessionId(session),
            request: RequestId(1),
            lowest_unanswered: RequestId(1),
            cred: Cred::root(),
            update: Update::CloseSession,
        };
        let next = commands(vec![close(1), close(2)]);
        let hash = state.hash();
        let trial = || prefetch::run(&read_path::ApplyView { core: state.core() }, next.iter().collect());
        trial();
        state.core().tables.cache.keep_only(&[].into());
        assert!(trial() > 0 && state.hash() == hash);
        let before = disk.calls();
        apply(7, &next);
        assert_eq!(disk.calls(), before);
    });
}

#[test]
fn golden_checkpoint() {
    without_threads(|| {
        let (disk, place) = in_memory();
        let mut model = Model::new();
        model.change([("a".into(), Some("one".into())), ("bc".into(), Some("".into()))].into());
        let state = place.open();
        let table = checkpoint(&state, &model).0[0].tables[0].path();
        let snapshot = state.current_snapshot().unwrap().unwrap();
        let mut samples = vec![
            ("checkpoint".to_owned(), disk.read(&snapshot.path).unwrap()),
            ("table".to_owned(), disk.read(&table).unwrap()),
        ];
        let mut difference = state.difference(&snapshot.id, &snapshot.path).unwrap().unwrap();
        for name in ["Begin", "Compare, sections", "Compare, pieces", "Replace"] {
            samples.push((name.into(), difference.next(&[1]).unwrap().unwrap().to_vec()));
        }
        crate::golden::check("checkpoint", samples);
    });
}

#[tokio::test]
async fn a_read_that_misses_all_caches_gets_the_records_and_reports_no_damage() {
    let dir = TempDir::new().unwrap();
    let (model, _) = grown(100);
    let state = State::open(config(dir.path())).unwrap();
    let sections = checkpoint(&state, &model);
    let all = Vec::from_iter(&model.records);
    for records in [&all[all.len() - 1..], &all[..]] {
        state.core().tables.cache.keep_only(&Default::default());
        for file in sections.tables().map(|table| std::fs::File::open(table.path()).unwrap()) {
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
        }
        let has_all = state.read_async(|_, view| {
            records.iter().all(|(key, value)| view.get(key).is_ok_and(|found| found.as_ref() == Some(*value)))
        });
        assert!(has_all.await && state.status().failure.is_none());
    }
}

/// An emptied file stands for a disk that has not answered yet: a read in place would report damage.
#[tokio::test]
async fn a_scan_that_misses_a_top_or_a_page_begins_again() {
    let dir = TempDir::new().unwrap();
    let (model, _) = grown(100);
    let state = State::open(config(dir.path())).unwrap();
    state.set_duplicated(false);
    let path = checkpoint(&state, &model).0[0].tables[0].path();
    let bytes = fs::read(&path).unwrap();
    for missed in ["the top", "a page"] {
        state.core().tables.cache.keep_only(&[].into());
        fs::write(&path, b"").unwrap();
        let has_missed = AtomicBool::new(false);
        let found = state.read_async(|_, view| {
            let mut found = BTreeMap::new();
            let scanned = view.scan(b"", &[u8::MAX; 64], &mut |key, value| {
                found.insert(Bytes::copy_from_slice(key), value.clone());
                ControlFlow::Continue(())
            });
            has_missed.fetch_or(scanned.is_err(), Ordering::Relaxed);
            fs::write(&path, &bytes).unwrap();
            found
        });
        assert!(found.await.eq(&model.records), "{missed}");
        assert!(has_missed.load(Ordering::Relaxed) && state.status().failure.is_none(), "{missed}");
    }
}
