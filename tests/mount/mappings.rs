//! Mapped files and sparse copies on real mounts.
//!
//! After a lock, an fsync or an open, a mapping shows what another mount has published. Bytes written through
//! a mapping under a lock reach the next holder of the lock. Programs that copy sparse files see the data of
//! files that are being written.

use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSliceMut};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::ptr::NonNull;

use pohmelfs_kit::mounts::{blocking, possible};
use pohmelfs_kit::{Share, rounds};
use rustix::fs::{SeekFrom, seek};

use super::aio::InRing;
use super::locks::waiting;
use super::record_lock::{Family, Want, set, set_waiting};

/// The smallest size of a memory page on any machine, in bytes.
pub const PAGE: usize = 4096;

/// The call with which a program reads into a mapping.
#[derive(Clone, Copy, Debug)]
pub enum ReadBy {
    Pread,
    Preadv,
    Ring,
    Worker,
}

impl ReadBy {
    /// Those whose buffers the mount can find.
    pub const SEEN: [Self; 3] = [Self::Pread, Self::Preadv, Self::Ring];
}

/// A shared mapping of a file, to read and write.
pub struct Mapping {
    at: NonNull<u8>,
    len: usize,
}

// SAFETY: no thread owns this memory; its bytes are read and written as single machine words.
#[allow(unsafe_code, reason = "as the calls that map")]
unsafe impl Send for Mapping {}

#[allow(unsafe_code, reason = "no safe call maps a file, and others change what is in it")]
impl Mapping {
    pub fn new(file: &File, len: usize) -> Self {
        let prot = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: a new mapping at an address of the kernel's choice.
        let at =
            unsafe { libc::mmap(std::ptr::null_mut(), len, prot, libc::MAP_SHARED, file.as_raw_fd(), 0) };
        assert_ne!(at, libc::MAP_FAILED, "{}", std::io::Error::last_os_error());
        Self { at: NonNull::new(at.cast()).unwrap(), len }
    }

    /// True if the kernel has the first page.
    pub fn is_in_memory(&self) -> bool {
        let mut state = 0;
        // SAFETY: the call writes one byte for one page of the mapping.
        assert_eq!(unsafe { libc::mincore(self.at.as_ptr().cast(), 1, &raw mut state) }, 0);
        state & 1 != 0
    }

    fn start_of(&self, range: &Range<usize>) -> *mut u8 {
        assert!(range.start <= range.end && range.end <= self.len);
        self.at.as_ptr().wrapping_add(range.start)
    }

    pub fn bytes(&self, range: &Range<usize>) -> Vec<u8> {
        // SAFETY: the range lies within the mapping, and nobody changes it meanwhile.
        unsafe { std::slice::from_raw_parts(self.start_of(range), range.len()).to_vec() }
    }

    pub fn store(&self, at: usize, bytes: &[u8]) {
        // SAFETY: the range lies within the mapping, and nobody else uses it meanwhile.
        unsafe { self.start_of(&(at..at + bytes.len())).copy_from(bytes.as_ptr(), bytes.len()) }
    }

    /// Reads from `source` at `offset` straight into a range of the mapping.
    pub fn read_from(
        &self,
        source: &File,
        offset: u64,
        range: &Range<usize>,
        by: ReadBy,
    ) -> io::Result<usize> {
        // SAFETY: the range lies within the mapping, and nobody else uses it meanwhile.
        let buffer = unsafe { std::slice::from_raw_parts_mut(self.start_of(range), range.len()) };
        match by {
            ReadBy::Pread => source.read_at(buffer, offset),
            ReadBy::Preadv => {
                let mut buffers: Vec<_> =
                    buffer.chunks_mut(range.len() / 3 + 1).map(IoSliceMut::new).collect();
                Ok(rustix::io::preadv(source, &mut buffers, offset)?)
            }
            ReadBy::Ring => InRing::READ.call(source, buffer, offset),
            ReadBy::Worker => InRing::READ_BY_WORKER.call(source, buffer, offset),
        }
    }

    /// As [`Self::read_from`], for a program that falls back to `pread` if the mount refuses its ring.
    pub fn fill_from(&self, source: &File, offset: u64, range: &Range<usize>, by: ReadBy) {
        match (self.read_from(source, offset, range, by), by) {
            (Ok(len), _) if len == range.len() => {}
            (_, ReadBy::Ring) => self.fill_from(source, offset, range, ReadBy::Pread),
            (read, _) => panic!("{by:?} of {range:?}: {read:?}"),
        }
    }

    fn word(&self, at: usize) -> *mut u64 {
        assert!(at.is_multiple_of(8) && at + 8 <= self.len);
        self.at.as_ptr().wrapping_add(at).cast()
    }

    pub fn get(&self, at: usize) -> u64 {
        // SAFETY: an aligned word within the mapping.
        unsafe { self.word(at).read_volatile() }
    }

    pub fn set(&self, at: usize, value: u64) {
        // SAFETY: an aligned word within the mapping.
        unsafe { self.word(at).write_volatile(value) }
    }
}

#[allow(unsafe_code, reason = "as above")]
impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: no address in the mapping is used any more.
        assert_eq!(unsafe { libc::munmap(self.at.as_ptr().cast(), self.len) }, 0);
    }
}

pub fn rings_use_workers() -> bool {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    release.split('.').take(2).map(|number| number.parse::<u32>().unwrap()).lt([6, 12])
}

/// One way to bring a mapping up to date: a call on its file.
type Way = Box<dyn Fn(&File)>;

pub fn open(path: &Path) -> File {
    OpenOptions::new().read(true).write(true).open(path).unwrap()
}

fn publish(file: &File, value: u64) {
    file.write_all_at(&value.to_ne_bytes(), 0).unwrap();
    file.sync_data().unwrap();
}

/// After a lock, an fsync or an open, a mapping shows the same bytes that a read would return. A database
/// relies on this: it locks its file, and then expects its mapping to show the last commit made on another
/// mount.
#[tokio::test(flavor = "multi_thread")]
async fn a_mapping_is_up_to_date_after_lock_fsync_or_open() {
    if !possible() {
        return;
    }
    let share = Share::new().await;
    let a = share.mount("a", &[]).await;
    let b = share.mount("b", &[]).await;
    fs::write(a.path("f"), [0; 2 * PAGE]).unwrap();
    let writer = open(&a.path("f"));
    let reader = open(&b.path("f"));
    let path = b.path("f");
    let (writer, reader, mapping) = blocking(move || {
        let mapping = Mapping::new(&reader, 2 * PAGE);
        let record = |family, want| move |file: &File| set(file, family, want, &(0..10)).unwrap();
        let ways: [(&str, Way); 7] = [
            ("flock", Box::new(|file| file.lock().unwrap())),
            ("flock, shared", Box::new(|file| file.lock_shared().unwrap())),
            ("flock, if it is free", Box::new(|file| file.try_lock().unwrap())),
            ("fcntl, to read", Box::new(record(Family::Process, Want::Read))),
            ("fcntl by open file", Box::new(record(Family::OpenFile, Want::Write))),
            ("fsync", Box::new(|file| file.sync_all().unwrap())),
            ("open", Box::new(move |_| drop(File::open(&path).unwrap()))),
        ];
        for (value, (name, way)) in (1..).zip(ways) {
            assert_eq!(mapping.get(0), value - 1, "before {name}");
            // This write stays in the kernel's page cache for now. It must not be lost when `way` makes the
            // kernel drop the cached pages.
            mapping.set(PAGE, value);
            publish(&writer, value);
            way(&reader);
            assert_eq!((mapping.get(0), mapping.get(PAGE)), (value, value), "after {name}");
            reader.unlock().unwrap();
            for family in [Family::Process, Family::OpenFile] {
                set(&reader, family, Want::Unlock, &(0..10)).unwrap();
            }
        }
        (writer, reader, mapping)
    })
    .await;
    // The same for a lock for which the caller has to wait.
    writer.lock().unwrap();
    let waits = std::thread::spawn(move || {
        reader.lock().unwrap();
        mapping.get(0)
    });
    waiting(&b, 1).await;
    publish(&writer, 99);
    writer.unlock().unwrap();
    assert_eq!(blocking(move || waits.join().unwrap()).await, 99);
}

/// Adds one to a word of a mapped file `times` times, each time under a lock, without any sync.
fn count(path: &Path, is_flock: bool, times: u64) {
    let file = open(path);
    let mapping = Mapping::new(&file, PAGE);
    for _ in 0..times {
        if is_flock {
            file.lock().unwrap();
        } else {
            set_waiting(&file, Family::OpenFile, Want::Write, &(0..8)).unwrap();
        }
        mapping.set(0, mapping.get(0) + 1);
        if is_flock {
            file.unlock().unwrap();
        } else {
            set(&file, Family::OpenFile, Want::Unlock, &(0..8)).unwrap();
        }
    }
}

/// What is written through a mapping under a lock is not lost: the next holder, on any mount, sees it.
#[tokio::test(flavor = "multi_thread")]
async fn writes_through_a_mapping_under_a_lock_are_not_lost() {
    const TIMES: u64 = 25;
    if !possible() {
        return;
    }
    let share = Share::new().await;
    let a = share.mount("a", &[]).await;
    let b = share.mount("b", &[]).await;
    // One file for each kind of lock, because `flock` and record locks do not see each other.
    let files = [("flock", true), ("record", false)];
    let mut counting = Vec::new();
    for (name, is_flock) in files {
        fs::write(a.path(name), [0; PAGE]).unwrap();
        for mount in [&a, &a, &b] {
            let path = mount.path(name);
            counting.push(std::thread::spawn(move || count(&path, is_flock, TIMES)));
        }
    }
    blocking(move || counting.into_iter().for_each(|thread| thread.join().unwrap())).await;
    for (name, _) in files {
        let bytes = fs::read(b.path(name)).unwrap();
        assert_eq!(u64::from_ne_bytes(bytes[..8].try_into().unwrap()), 3 * TIMES, "{name}");
    }
}

/// Bytes that are being written are not reported as a hole, so `tar --sparse` does not archive zeros in their
/// place.
#[tokio::test(flavor = "multi_thread")]
async fn bytes_being_written_are_not_a_hole() {
    use std::os::unix::fs::MetadataExt;
    if !possible() {
        return;
    }
    let share = Share::new().await;
    let mount = share.mount("m", &[]).await;
    let dir = mount.dir.clone();
    blocking(move || {
        let written = File::create(dir.join("written")).unwrap();
        written.write_all_at(&[7; 100_000], 0).unwrap();
        let mapped =
            OpenOptions::new().read(true).write(true).create_new(true).open(dir.join("mapped")).unwrap();
        mapped.set_len(1 << 20).unwrap();
        let mapping = Mapping::new(&mapped, 1 << 20);
        assert_eq!(mapped.metadata().unwrap().blocks(), 0, "one hole");
        mapping.set(5 * PAGE, u64::MAX);
        for (file, name, least) in [(&written, "written", 100_000_u64.div_ceil(512)), (&mapped, "mapped", 1)]
        {
            let path = dir.join(name);
            for told in [file.metadata().unwrap(), fs::metadata(&path).unwrap()] {
                assert!(told.blocks() >= least, "{name}: {} blocks", told.blocks());
            }
        }
        assert_eq!(seek(&mapped, SeekFrom::Data(0)), Ok(5 * PAGE as u64));
        assert_eq!(seek(&written, SeekFrom::Hole(0)), Ok(100_000), "the end of the file");
        // Holes start and end at multiples of 4 KiB. Otherwise GNU tar and bsdtar would misread each other's
        // archives.
        written.write_all_at(&[8], 1 << 20).unwrap();
        assert_eq!(seek(&written, SeekFrom::Hole(0)), Ok(100_000_u64.next_multiple_of(4096)));
        written.set_len(100_000).unwrap();
        let tar = std::process::Command::new("sh")
            .arg("-c")
            .arg("tar --sparse -cf - written | tar -xOf -")
            .current_dir(&dir)
            .output()
            .unwrap();
        if tar.status.success() {
            assert!(tar.stdout == [7; 100_000], "{} bytes", tar.stdout.len());
        } else {
            pohmelfs_kit::skip("no GNU tar here");
        }
    })
    .await;
}

/// No change is lost when threads of one machine change the same page at the same time. Each thread writes
/// its own word: half of the threads through a mapping, the others with write(2). Afterwards the mapping and
/// the file must contain all words.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of writes_through_a_mapping_under_a_lock_are_not_lost"]
async fn nothing_is_lost_when_a_mapping_and_write_calls_change_a_page_at_the_same_time() {
    const THREADS: usize = 4;
    if !possible() {
        return;
    }
    let share = Share::new().await;
    let mount = share.mount("m", &[]).await;
    let path = mount.path("f");
    let len = rounds(1) * 400 * PAGE;
    blocking(move || {
        File::create(&path).unwrap().set_len(len as u64).unwrap();
        let file = open(&path);
        let together = std::sync::Barrier::new(THREADS);
        let words = |thread: usize| (thread * 8..len).step_by(PAGE);
        let mappings: Vec<Mapping> = std::thread::scope(|scope| {
            let start = |thread| {
                let together = &together;
                let mapping = Mapping::new(&file, len);
                let file = &file;
                scope.spawn(move || {
                    for at in words(thread) {
                        together.wait();
                        if thread % 2 == 0 {
                            mapping.set(at, u64::MAX);
                        } else {
                            file.write_all_at(&[0xff; 8], at as u64).unwrap();
                        }
                    }
                    mapping
                })
            };
            let threads: Vec<_> = (0..THREADS).map(start).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        let all = || (0..THREADS).flat_map(words);
        assert_eq!(all().filter(|at| mappings[0].get(*at) != u64::MAX).count(), 0, "lost in the mapping");
        drop((mappings, file));
        let bytes = fs::read(&path).unwrap();
        assert_eq!(all().filter(|at| bytes[*at..][..8] != [0xff; 8]).count(), 0, "lost in the file");
    })
    .await;
}
