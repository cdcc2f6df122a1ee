//! The kernel's pages are used, and hide no change of another machine: neither from reads nor from mappings.

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::UNIX_EPOCH;

use pohmelfs_kit::mounts::{Mount, possible};
use pohmelfs_kit::{Cluster, until};

use super::kernel_names::two_machines;
use super::mappings::{Mapping, PAGE, open};
use super::write_back::stats;

#[tokio::test(flavor = "multi_thread")]
async fn the_kernel_keeps_pages_and_shows_each_change_of_another_machine() {
    if !possible() {
        return;
    }
    let (cluster, a, b) = two_machines(&[]).await;
    warm_reads_send_no_request(&cluster, &a, &b).await;
    open_descriptors_follow_each_change(&a, &b);
    calls_that_pass_no_gate_reach_the_new_end(&a, &b).await;
    an_old_page_brings_the_new_size(&a, &b);
    a_reader_gets_its_turn_beside_a_busy_writer(&a, &b);
    stores_are_seen_without_a_sync_and_undo_no_write(&a, &b);
    a_counter_in_a_mapping_is_exact(&a, &b);
    machines_that_use_different_pages_take_no_turns(&cluster, &a, &b);
    a_snapshot_has_the_stores(&cluster, &a);
}

/// Writes a file that counts as at rest.
fn write_old(path: &Path, bytes: &[u8]) {
    fs::write(path, bytes).unwrap();
    File::open(path).unwrap().set_modified(UNIX_EPOCH).unwrap();
}

fn read_all(file: &File) -> Vec<u8> {
    let mut bytes = vec![0; 16 * PAGE];
    let len = file.read_at(&mut bytes, 0).unwrap();
    bytes.truncate(len);
    bytes
}

/// What `sendfile` gives from `offset` on, up to a page.
fn sent(file: &File, mut offset: u64) -> Vec<u8> {
    let (mut drain, pipe) = std::io::pipe().unwrap();
    rustix::fs::sendfile(&pipe, file, Some(&mut offset), PAGE).unwrap();
    drop(pipe);
    let mut bytes = Vec::new();
    drain.read_to_end(&mut bytes).unwrap();
    bytes
}

/// The kernel may evict pages, so one pass without requests is enough.
async fn warm_reads_send_no_request(cluster: &Cluster, a: &Mount, b: &Mount) {
    write_old(&b.path("warm"), &[7; 10 * PAGE + 5]);
    let read_count = || stats(cluster, a).ops.iter().find(|op| op.name == "read").map_or(0, |op| op.count);
    until("a read from the kernel's pages", async || {
        let before = read_count();
        assert!(fs::read(a.path("warm")).unwrap() == [7; 10 * PAGE + 5]);
        let count = read_count() - before;
        if count == 0 { Ok(()) } else { Err(format!("{count} reads")) }
    })
    .await;
}

/// Each change keeps the time, so the kernel itself notices no overwrite.
fn open_descriptors_follow_each_change(a: &Mount, b: &Mount) {
    write_old(&b.path("read"), &[1; 3 * PAGE]);
    let mut reader = File::open(a.path("read")).unwrap();
    let writer = File::options().write(true).open(b.path("read")).unwrap();
    assert!(read_all(&reader) == [1; 3 * PAGE]);
    for (value, len) in (2..).zip([3 * PAGE, 100, 5 * PAGE + 1, 5 * PAGE + 9, PAGE, PAGE, 0, 7]) {
        writer.set_len(len as u64).unwrap();
        writer.write_all_at(&vec![value; len], 0).unwrap();
        writer.set_modified(UNIX_EPOCH).unwrap();
        assert_eq!(reader.seek(SeekFrom::End(0)).unwrap(), len as u64);
        assert!(read_all(&reader) == vec![value; len], "{len} times {value}");
    }
}

async fn calls_that_pass_no_gate_reach_the_new_end(a: &Mount, b: &Mount) {
    write_old(&b.path("sent"), &[1; PAGE]);
    let reader = File::open(a.path("sent")).unwrap();
    let writer = File::options().write(true).open(b.path("sent")).unwrap();
    for (value, offset) in [(1, 0), (2, 0), (3, PAGE as u64)] {
        writer.write_all_at(&[value; PAGE], offset).unwrap();
        until("the new bytes", async || {
            let bytes = sent(&reader, offset);
            if bytes == [value; PAGE] {
                Ok(())
            } else {
                Err(format!("{} bytes: {:?}", bytes.len(), bytes.first()))
            }
        })
        .await;
    }
}

/// As in LMDB, the first page tells how far the file reaches.
fn an_old_page_brings_the_new_size(a: &Mount, b: &Mount) {
    fs::write(a.path("grown"), [0; PAGE]).unwrap();
    let mapping = Mapping::new(&open(&a.path("grown")), 16 * PAGE);
    let writer = open(&b.path("grown"));
    for page in 1..16 {
        let end = (page * PAGE) as u64;
        writer.write_all_at(&end.to_ne_bytes(), end).unwrap();
        writer.write_all_at(&end.to_ne_bytes(), 0).unwrap();
        assert_eq!([0, page * PAGE].map(|at| mapping.get(at)), [end; 2]);
    }
}

/// The writer takes each lease away at once, and stops only when the reader has seen enough.
fn a_reader_gets_its_turn_beside_a_busy_writer(a: &Mount, b: &Mount) {
    const WRITES_MAX: u64 = 50_000;
    write_old(&b.path("busy"), &[0; PAGE]);
    let reader = File::open(a.path("busy")).unwrap();
    let writer = File::options().write(true).open(b.path("busy")).unwrap();
    let written = AtomicU64::new(0);
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for count in (1..=WRITES_MAX).take_while(|_| !is_done.load(Ordering::SeqCst)) {
                writer.write_all_at(&count.to_ne_bytes(), 0).unwrap();
                written.store(count, Ordering::SeqCst);
            }
        });
        let mut seen = 0;
        for _ in 0..10 {
            while written.load(Ordering::SeqCst) <= seen && seen < WRITES_MAX {
                std::thread::yield_now();
            }
            let returned = written.load(Ordering::SeqCst);
            seen = u64::from_ne_bytes(sent(&reader, 0)[..8].try_into().unwrap());
            assert!(seen >= returned, "{seen} after {returned}");
        }
        is_done.store(true, Ordering::SeqCst);
        assert!(seen < WRITES_MAX, "the reader has waited for the writer's end");
    });
}

fn stores_are_seen_without_a_sync_and_undo_no_write(a: &Mount, b: &Mount) {
    fs::write(a.path("table"), [0; PAGE]).unwrap();
    let mapping = Mapping::new(&open(&a.path("table")), PAGE);
    let other = open(&b.path("table"));
    for record in 1..=10_u64 {
        let at = 16 * usize::try_from(record).unwrap();
        mapping.set(at, record);
        assert_eq!(read_all(&other)[at..at + 8], record.to_ne_bytes());
        mapping.set(0, record);
        other.write_all_at(&record.to_ne_bytes(), at as u64 + 8).unwrap();
        assert_eq!([0, at, at + 8].map(|at| mapping.get(at)), [record; 3]);
    }
}

/// Two machines add to one word without a lock, and a third thread keeps using the page.
fn a_counter_in_a_mapping_is_exact(a: &Mount, b: &Mount) {
    const TURNS: u64 = 20;
    fs::write(a.path("counter"), [0; PAGE]).unwrap();
    let is_done = AtomicBool::new(false);
    let map = |mount: &Mount| Mapping::new(&open(&mount.path("counter")), PAGE);
    let spun = std::thread::scope(|scope| {
        let spinner = scope.spawn(|| {
            let mapping = map(a);
            let mut count = 0;
            while !is_done.load(Ordering::Relaxed) {
                count += 1;
                mapping.set(8, mapping.get(8) + 1);
                std::thread::yield_now();
            }
            count
        });
        let players = [(0, a), (1, b)].map(|(first, mount)| {
            scope.spawn(move || {
                let mapping = map(mount);
                for turn in (first..TURNS).step_by(2) {
                    while mapping.get(0) != turn {
                        std::thread::yield_now();
                    }
                    mapping.set(0, turn + 1);
                }
            })
        });
        players.into_iter().for_each(|player| player.join().unwrap());
        is_done.store(true, Ordering::Relaxed);
        spinner.join().unwrap()
    });
    let mapping = map(b);
    assert_eq!([mapping.get(0), mapping.get(8)], [TURNS, spun]);
}

/// Each machine counts in its own half of a file, also while both change that file in other ways.
fn machines_that_use_different_pages_take_no_turns(cluster: &Cluster, a: &Mount, b: &Mount) {
    const HALF: usize = 24 * PAGE;
    const TRIES_MAX: usize = 200;
    fs::write(a.path("array"), vec![0; 2 * HALF]).unwrap();
    let files = [a, b].map(|mount| open(&mount.path("array")));
    let mappings = files.each_ref().map(|file| Mapping::new(file, 2 * HALF));
    let words = |half: usize| (half * HALF..(half + 1) * HALF).step_by(PAGE);
    let mut rounds = 0;
    let mut count = || {
        rounds += 1;
        for (half, mapping) in mappings.iter().enumerate() {
            words(half).for_each(|at| mapping.set(at, mapping.get(at) + 1));
        }
    };
    let mut count_until_no_recall = || {
        let recalled = || [a, b].map(|mount| stats(cluster, mount).claim_recalls);
        let is_calm = (0..TRIES_MAX).any(|_| {
            let before = recalled();
            (0..3).for_each(|_| count());
            before == recalled()
        });
        assert!(is_calm, "the machines take turns");
    };
    count_until_no_recall();
    files[0].write_all_at(b"other half", HALF as u64 + 8).unwrap();
    count_until_no_recall();
    files[1].set_len(3 * HALF as u64).unwrap();
    count_until_no_recall();
    std::thread::scope(|scope| {
        for file in &files {
            scope.spawn(|| file.set_len(2 * HALF as u64).unwrap());
        }
    });
    count_until_no_recall();
    let bytes = fs::read(a.path("array")).unwrap();
    assert_eq!((bytes.len(), &bytes[HALF + 8..HALF + 18]), (2 * HALF, &b"other half"[..]));
    for at in words(0).chain(words(1)) {
        assert_eq!(bytes[at..at + 8], u64::to_ne_bytes(rounds), "at {at}");
    }
}

fn a_snapshot_has_the_stores(cluster: &Cluster, a: &Mount) {
    fs::create_dir(a.path("kept")).unwrap();
    fs::write(a.path("kept/f"), [0; PAGE]).unwrap();
    let mapping = Mapping::new(&open(&a.path("kept/f")), PAGE);
    mapping.store(0, b"stored");
    let taken = cluster.command(&["snapshot", "create", "--strict", "/kept@s"]);
    assert!(taken.status.success(), "{taken:?}");
    assert!(fs::read(a.path("kept/.snapshot/s/f")).unwrap().starts_with(b"stored"));
}
