//! The bytes of snapshots and of the view stay the same. See `crate::golden`.

use std::path::Path;

use super::position;
use crate::golden::check;
use crate::runtime::disk::{Disk, MemoryDisk};
use crate::state::manifest::{LEGACY_VERSION, Manifest};
use crate::state::record::{StateStamp, Tally, seal, unseal};
use crate::state::snapshot::SnapshotReader;
use crate::state::{legacy, snapshot};
use crate::types::{Level, codec};

const RECORDS: [(&[u8], &[u8]); 2] = [(b"a", b"one"), (b"bc", b"")];

fn stamp() -> StateStamp {
    let mut tally = Tally::default();
    RECORDS.iter().for_each(|(key, value)| tally.add(key, value));
    StateStamp { position: position(7), tally }
}

#[test]
fn golden_snapshot() {
    let disk = MemoryDisk::new();
    let path = Path::new("/snapshot");
    let sample = |name: &str, is_packed| {
        disk.create(path).unwrap().write_at(&snapshot::file_of(&stamp(), &RECORDS, is_packed), 0).unwrap();
        assert_eq!(snapshot::verify(&disk, path).ok(), Some((stamp(), Level::FIRST)));
        let mut reader = SnapshotReader::open(&disk, path).ok().unwrap();
        assert_eq!(reader.block().ok().flatten().map(|records| records.len()), Some(2));
        (name.to_owned(), disk.read(path).unwrap())
    };
    let samples = [("a snapshot of two records", false), ("a snapshot of two records, packed", true)];
    check("snapshot", samples.map(|(name, is_packed)| sample(name, is_packed)).to_vec());
}

#[test]
fn golden_view() {
    let bytes = codec::encode(&stamp()).unwrap();
    assert_eq!(codec::decode::<StateStamp>(&bytes).unwrap(), stamp());
    let sealed = seal(b"key", b"value");
    assert_eq!(unseal(b"key", &sealed), Some(&b"value"[..]));
    let shared = b"\0\x05\0\0\0first\x07\x06\0\0\0eighth".to_vec();
    let mut found = Vec::new();
    let mut note = |key: &[u8], value: &[u8]| {
        found.push((key[8], value.len()));
        Ok(())
    };
    legacy::records(&[2, 0, 0, 0, 0, 0, 0, 0, 16], &shared, &mut note).unwrap();
    assert_eq!(found, [(16, 5), (23, 6)]);
    check("layers", super::pages::golden_entries(&stamp()));
    let disk = MemoryDisk::new();
    let mut manifest = Manifest::new(3, "boot");
    manifest.version = LEGACY_VERSION;
    manifest.clean = true;
    manifest.bad = Some("why".into());
    manifest.write(&disk, Path::new("/")).unwrap();
    assert_eq!(Manifest::read(&disk, Path::new("/")), Some(manifest));
    let manifest = disk.read(Path::new("/view.json")).unwrap();
    check(
        "view",
        vec![
            ("stamp".into(), bytes),
            ("record of key `key`".into(), sealed),
            ("page".into(), shared),
            ("manifest".into(), manifest),
        ],
    );
}

/// A snapshot of an unknown format level is refused. An older program must not install a state that it cannot
/// read, and must keep its own state when it refuses one.
#[test]
fn a_snapshot_of_a_level_that_is_not_known_is_refused() {
    use crate::namespace::{Command, Op};
    use crate::state::{Machine, State};
    use crate::types::{ClusterId, Layout, LevelRange, Timestamp};

    let newer = tempfile::TempDir::new().unwrap();
    let older = tempfile::TempDir::new().unwrap();
    let entry = |index, op| {
        let commands = vec![Command { at: Timestamp(5), op }];
        crate::Entry { position: position(index), commands: Some(codec::encode(&commands).unwrap().into()) }
    };
    let found = Op::Found { cluster: ClusterId(1), hash_seed: 2, layout: Layout::default() };
    let state = State::open(super::config(newer.path())).unwrap();
    state.apply(&[entry(1, found.clone()), entry(2, Op::RaiseLevel(Level(2)))]).unwrap();
    let built = super::keep_one_file(&state);

    let before = crate::state::StateConfig {
        levels: LevelRange { last: Level::FIRST, ..LevelRange::OURS },
        ..super::config(older.path())
    };
    let old = State::open(before.clone()).unwrap();
    old.apply(&[entry(1, found)]).unwrap();
    let hash = old.hash();
    let told = old.apply(&[entry(2, Op::RaiseLevel(Level(2)))]).unwrap_err().to_string();
    assert!(
        told.contains("entry 2") && told.contains("format level 2") && told.contains("start the program"),
        "{told}"
    );
    let received = old.incoming_path("some-id").unwrap();
    std::fs::copy(&built.path, &received).unwrap();
    let told = old.install_snapshot(&received).unwrap_err().to_string();
    assert!(told.contains("format level 2") && told.contains("knows level 1"), "{told}");
    assert_eq!(old.hash(), hash, "it stays what it was");
    for state in [old, state] {
        state.shutdown();
        drop(state);
    }

    // A directory that a newer program has used is refused at the start too.
    let before = crate::state::StateConfig { dir: newer.path().to_owned(), ..before };
    let told = State::open(before).err().unwrap().to_string();
    assert!(told.contains("the state in") && told.contains("format level 2"), "{told}");
    let again = State::open(super::config(newer.path())).unwrap();
    assert_eq!(again.read(crate::namespace::level).unwrap().0, Level(2));
    again.shutdown();
}
