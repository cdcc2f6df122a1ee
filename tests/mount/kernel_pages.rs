//! Pages and sizes of files in the kernel: mappings, `sendfile`, the split of appends, and reads through the
//! page cache.

use std::fs::{self, File, OpenOptions};
use std::io::{IoSlice, Read, Write};
use std::os::unix::fs::FileExt;

use pohmelfs_kit::mounts::possible;

use super::kernel_names::two_machines;
use super::mappings::{Mapping, PAGE, open};

#[tokio::test(flavor = "multi_thread")]
async fn an_open_keeps_mapped_pages_unless_the_file_has_changed() {
    if !possible() {
        return;
    }
    let (_cluster, a, b) = two_machines(&[]).await;
    fs::write(a.path("f"), [0; PAGE]).unwrap();
    let mapping = Mapping::new(&open(&a.path("f")), PAGE);
    for value in 0..3_u64 {
        assert_eq!(mapping.get(0), value);
        drop(File::open(a.path("f")).unwrap());
        assert!(mapping.is_in_memory());
        // Size and modification time stay, so the kernel itself notices nothing.
        let other = open(&b.path("f"));
        let time = other.metadata().unwrap().modified().unwrap();
        other.write_all_at(&(value + 1).to_ne_bytes(), 0).unwrap();
        other.set_modified(time).unwrap();
        drop(File::open(a.path("f")).unwrap());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sendfile_reaches_the_size_that_fstat_gave() {
    if !possible() {
        return;
    }
    let (_cluster, a, _b) = two_machines(&[]).await;
    let mut out = File::create(a.path("f")).unwrap();
    let source = File::open(a.path("f")).unwrap();
    let writer = std::thread::spawn(move || (0..1500).for_each(|_| out.write_all(&[7; 1000]).unwrap()));
    let (mut drain, pipe) = std::io::pipe().unwrap();
    while !writer.is_finished() {
        let Some(mut last) = source.metadata().unwrap().len().checked_sub(1) else { continue };
        assert_eq!(rustix::fs::sendfile(&pipe, &source, Some(&mut last), 1), Ok(1), "at {last}");
        let mut byte = [0];
        drain.read_exact(&mut byte).unwrap();
        assert_eq!(byte, [7], "before {last}");
    }
    writer.join().unwrap();
}

/// The bounds are those of `docs/reference/consistency.md`, with each piece at the worst place in memory.
#[tokio::test(flavor = "multi_thread")]
async fn an_append_of_256_memory_pages_is_whole() {
    if !possible() || rustix::param::page_size() != PAGE {
        return;
    }
    let (_cluster, a, b) = two_machines(&[]).await;
    for (piece_count, piece_len, rounds) in [(128, 4, 40), (1, 1020 << 10, 3)] {
        fs::write(a.path("f"), "").unwrap();
        std::thread::scope(|scope| {
            for (letter, mount) in [(b'a', &a), (b'b', &b)] {
                let mut file = OpenOptions::new().read(true).append(true).open(mount.path("f")).unwrap();
                scope.spawn(move || {
                    let memory = vec![letter; piece_len + 2 * PAGE];
                    let piece = &memory[memory.as_ptr().align_offset(PAGE) + PAGE - 1..][..piece_len];
                    let pieces = vec![IoSlice::new(piece); piece_count];
                    for _ in 0..rounds {
                        assert_eq!(file.write_vectored(&pieces).unwrap(), piece_count * piece_len);
                    }
                });
            }
        });
        let bytes = fs::read(a.path("f")).unwrap();
        let whole = |record: &&[u8]| **record == *vec![record[0]; piece_count * piece_len];
        assert_eq!(bytes.chunks(piece_count * piece_len).filter(whole).count(), 2 * rounds);
    }
}

/// `nodirect_io` is the default before Linux 6.6.
#[tokio::test(flavor = "multi_thread")]
async fn files_in_the_page_cache_follow_other_machines_and_mappings() {
    if !possible() {
        return;
    }
    let (_cluster, a, b) = two_machines(&["-o", "nodirect_io"]).await;
    fs::write(a.path("f"), "").unwrap();
    let here = open(&a.path("f"));
    let there = open(&b.path("f"));
    let read = |file: &File| {
        let mut bytes = vec![0; 4 * PAGE];
        let len = file.read_at(&mut bytes, 0).unwrap();
        bytes[..len].to_vec()
    };
    for (value, len) in (1..).zip([10, 5000, 5000, 9000, 3, 700, PAGE]) {
        for (writer, reader, value) in [(&here, &there, value), (&there, &here, value + 100)] {
            writer.set_len(len as u64 / 2).unwrap();
            writer.write_all_at(&vec![value; len], 0).unwrap();
            assert!(read(reader) == vec![value; len], "{len} times {value}");
        }
    }
    let mapping = Mapping::new(&here, PAGE);
    let other = Mapping::new(&there, PAGE);
    mapping.set(0, 0);
    here.write_all_at(&5_u64.to_ne_bytes(), 8).unwrap();
    let direct = OpenOptions::new().write(true).open(a.path("f")).unwrap();
    direct.write_all_at(&6_u64.to_ne_bytes(), 16).unwrap();
    here.sync_all().unwrap();
    for (count, (file, mapping)) in (0..6).zip([(&here, &mapping), (&there, &other)].iter().cycle()) {
        file.lock().unwrap();
        assert_eq!([0, 8, 16].map(|at| mapping.get(at)), [count, 5, 6]);
        mapping.set(0, count + 1);
        file.unlock().unwrap();
    }
}
