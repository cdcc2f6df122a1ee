//! Random reads and writes of every kind on two mounts, compared with the same calls on a local disk.
//!
//! Several threads work at once: each first on a file of its own, then on its own pages of a common file.
//! Each call goes to either mount. A thread follows `docs/reference/consistency.md`: it uses a mapping under
//! a lock, and calls `fstat` before an asynchronous read or `sendfile`.

use std::fs::{self, File, OpenOptions};
use std::io::{Read, Write};
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use pohmelfs_kit::mounts::{blocking, possible};
use pohmelfs_kit::seed;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::{FallocateFlags, fallocate};

use super::aio::{self, InRing};
use super::kernel_names::two_machines;
use super::mappings::{Mapping, ReadBy, open};
use super::record_lock::{Family, Want, set, set_waiting};
use super::two_mounts::steps;

const THREADS: usize = 3;
/// No file gets longer. That is enough for a call of three requests.
const LEN_MAX: usize = 6 << 20;
/// The bytes of the common file that each thread has: whole pages on every machine.
const SHARE: usize = 128 << 10;

/// A file, as one thread uses it on one mount.
struct Side {
    path: PathBuf,
    plain: File,
    direct: File,
    /// It outlives all changes of the size.
    mapping: Mapping,
}

impl Side {
    fn new(path: PathBuf) -> Self {
        let direct = OpenOptions::new().read(true).write(true).custom_flags(libc::O_DIRECT).open(&path);
        let plain = open(&path);
        Self { mapping: Mapping::new(&plain, LEN_MAX), plain, direct: direct.unwrap(), path }
    }
}

struct Worker {
    sides: [Side; 2],
    disk: File,
    /// The thread's part of a common file. `None`: the file is its own.
    share: Option<Range<usize>>,
    rng: StdRng,
}

fn read(file: &File, range: &Range<usize>) -> Vec<u8> {
    let mut bytes = vec![0; range.len()];
    let len = file.read_at(&mut bytes, range.start as u64).unwrap();
    bytes.truncate(len);
    bytes
}

fn len_of(file: &File) -> usize {
    usize::try_from(file.metadata().unwrap().len()).unwrap()
}

impl Worker {
    /// Mostly a short range. One in twenty is longer than a request, if `within` has the room.
    fn range(&mut self, within: &Range<usize>) -> Range<usize> {
        let len_max = if self.rng.random_range(0..20) == 0 { 5 << 19 } else { 20_000 };
        let start = self.rng.random_range(within.start..within.end.min(within.start + 200_000));
        start..within.end.min(start + self.rng.random_range(1..len_max))
    }

    fn step(&mut self, number: u32) {
        let side = self.rng.random_range(0..2);
        let len = len_of(&self.disk);
        let kind = self.rng.random_range(if self.share.is_some() { 0..11 } else { 0..15 });
        let is_mapped = (8..11).contains(&kind);
        let all = self.share.clone().unwrap_or(0..if is_mapped { len } else { LEN_MAX });
        if all.is_empty() {
            return;
        }
        let range = self.range(&all);
        let mut bytes = vec![0; range.len()];
        self.rng.fill(&mut bytes[..]);
        let what = format!("step {number}: {kind} at {range:?} through {side}");
        let side = &self.sides[side];
        // Before Linux 6.6, a read beside other calls is exact only under a lock.
        let lock = (is_mapped || self.share.is_some()).then_some(all.start as u64..all.end as u64);
        lock.iter().for_each(|all| set_waiting(&side.plain, Family::OpenFile, Want::Write, all).unwrap());
        if kind >= 11 {
            resize(side, &self.disk, kind, &range, &bytes);
        } else if let Some(seen) = transfer(side, &self.disk, kind, &range, &bytes) {
            let right = read(&self.disk, &range);
            let wrong = seen.iter().zip(&right).position(|(seen, right)| seen != right);
            assert_eq!((seen.len(), wrong), (right.len(), None), "{what}");
        }
        lock.iter().for_each(|all| set(&side.plain, Family::OpenFile, Want::Unlock, all).unwrap());
    }
}

/// One read or write. Returns the bytes of a read.
fn transfer(side: &Side, disk: &File, kind: u32, range: &Range<usize>, bytes: &[u8]) -> Option<Vec<u8>> {
    let at = range.start as u64;
    let variant = usize::from(bytes[0]) % 4;
    match kind {
        0 => side.plain.write_all_at(bytes, at).unwrap(),
        1 => side.direct.write_all_at(bytes, at).unwrap(),
        2 if variant < 2 => {
            let file = [&side.plain, &side.direct][variant];
            assert_eq!(InRing::WRITE.call(file, &mut bytes.to_vec(), at).unwrap(), bytes.len());
        }
        2 => assert_eq!(aio::write(&side.direct, bytes, at).unwrap(), bytes.len()),
        3 => return Some(read(&side.plain, range)),
        4 => return Some(read(&side.direct, range)),
        5 => {
            assert_eq!(len_of(&side.direct), len_of(disk));
            let mut seen = vec![0; range.len()];
            loop {
                let len = match variant {
                    0 | 1 => InRing::READ.call([&side.plain, &side.direct][variant], &mut seen, at),
                    _ => aio::read(&side.direct, &mut seen, at),
                };
                // The ring of another thread may leave in doubt whether this read goes into a mapping.
                if !len.as_ref().is_err_and(|error| error.raw_os_error() == Some(libc::EAGAIN)) {
                    return Some(seen[..len.unwrap()].to_vec());
                }
            }
        }
        6 => {
            assert_eq!(len_of(&side.plain), len_of(disk));
            let mut copy = tempfile::NamedTempFile::new().unwrap();
            let mut from = at;
            let mut seen = Vec::new();
            let left = |from: u64| range.end - usize::try_from(from).unwrap();
            while let len @ 1.. = left(from)
                && rustix::fs::sendfile(&copy, &side.plain, Some(&mut from), len).unwrap() > 0
            {}
            copy.flush().unwrap();
            copy.reopen().unwrap().read_to_end(&mut seen).unwrap();
            return Some(seen);
        }
        7 => {
            let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            [&side.plain, disk]
                .iter()
                .for_each(|file| fallocate(file, punch, at, bytes.len() as u64).unwrap());
            return None;
        }
        8 => return Some(side.mapping.bytes(range)),
        9 => side.mapping.store(range.start, bytes),
        _ => {
            let mut source = tempfile::NamedTempFile::new_in(side.path.parent().unwrap()).unwrap();
            source.write_all(bytes).unwrap();
            side.mapping.fill_from(source.as_file(), 0, range, ReadBy::SEEN[variant % 3]);
        }
    }
    disk.write_all_at(bytes, at).unwrap();
    None
}

/// One call that sets or raises the size.
fn resize(side: &Side, disk: &File, kind: u32, range: &Range<usize>, bytes: &[u8]) {
    let at = range.start as u64;
    let len = len_of(disk);
    match kind {
        11 => [&side.plain, disk].iter().for_each(|file| file.set_len(at).unwrap()),
        12 => [&side.plain, disk]
            .iter()
            .for_each(|file| fallocate(file, FallocateFlags::empty(), at, 1).unwrap()),
        13 if len + bytes.len() <= LEN_MAX => {
            let log = OpenOptions::new().append(true).custom_flags(libc::O_DIRECT).open(&side.path).unwrap();
            assert_eq!(aio::write(&log, bytes, 0).unwrap(), bytes.len());
            disk.write_all_at(bytes, len as u64).unwrap();
        }
        _ => {
            File::create(&side.path).unwrap().write_all(bytes).unwrap();
            disk.set_len(0).unwrap();
            disk.write_all_at(bytes, 0).unwrap();
        }
    }
}

/// Works on the file `name`, which all three directories have. The last one is on the local disk.
fn work([a, b, disk]: [&Path; 3], name: &str, share: Option<Range<usize>>, seed: u64) {
    let sides = [a, b].map(|dir| Side::new(dir.join(name)));
    let disk = open(&disk.join(name));
    let mut worker = Worker { sides, disk, share, rng: StdRng::seed_from_u64(seed) };
    (0..steps() / 3).for_each(|number| worker.step(number));
}

#[tokio::test(flavor = "multi_thread")]
async fn threads_read_and_write_on_two_mounts_as_on_a_local_disk() {
    run(super::write_back::WRITE_BACK).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of threads_read_and_write_on_two_mounts_as_on_a_local_disk"]
async fn notify_changes_no_read_and_no_mapping() {
    run(super::notify::NOTIFY).await;
}

async fn run(flags: &[&str]) {
    if !possible() {
        return;
    }
    let (cluster, a, b) = two_machines(flags).await;
    let dirs = [a.dir.clone(), b.dir.clone(), cluster.root().join("disk")];
    let seed = seed();
    blocking(move || {
        let dirs = dirs.each_ref().map(PathBuf::as_path);
        fs::create_dir(dirs[2]).unwrap();
        let names = ["0", "1", "2", "common"];
        for dir in [dirs[0], dirs[2]] {
            names.iter().for_each(|name| fs::write(dir.join(name), vec![1; THREADS * SHARE]).unwrap());
        }
        std::thread::scope(|scope| {
            for (thread, name) in names[..THREADS].iter().enumerate() {
                let seed = seed.wrapping_add(thread as u64);
                scope.spawn(move || {
                    work(dirs, name, None, seed);
                    work(dirs, "common", Some(thread * SHARE..(thread + 1) * SHARE), seed);
                });
            }
        });
        for name in names {
            let [a, b, disk] = dirs.map(|dir| fs::read(dir.join(name)).unwrap());
            assert!(a == disk && b == disk, "{name}");
        }
    })
    .await;
    assert_eq!(cluster.check().await, [""; 0]);
}
