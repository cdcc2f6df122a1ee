//! Measures the two FUSE transports, `/dev/fuse` and io_uring, with a filesystem that lives in memory.
//!
//! ```sh
//! sudo -E cargo bench --bench fuse              # 2 s a figure, about two minutes
//! sudo -E cargo bench --bench fuse -- 0.5       # shorter
//! ```
//!
//! The kernel caches nothing, because names and attributes expire at once and files use direct I/O. So each
//! system call causes at least one FUSE request. Creating a file causes four: lookup, create, flush, release.
//! The row "stat, waiting handler" measures `stat` with a handler that yields once, like a handler that asks
//! a server. The row shows what it costs when another thread has to finish the request.
//! The callers, the kernel and the handlers share the processors, so the figures only compare transports on
//! one machine.

#![allow(clippy::unwrap_used, reason = "a measurement that fails is no measurement")]

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use comfy_table::Table;
use pohmelfs_kit::memory_fs::Memory;
use pohmelfs_mount::fuse::{
    Answer, Errno, Filesystem, Interrupt, Mount, Notifier, Options, Request, Transport,
};

const WORKERS: [usize; 3] = [1, 4, 16];
/// An array as long as the largest number of workers. `WORKERS_MAX.map` makes one value for each worker.
const WORKERS_MAX: [(); 16] = [(); 16];
/// Size of the file that is read and written.
const FILE_LEN: usize = 64 << 20;

/// A filesystem whose handlers yield to the scheduler once.
struct Waiting(Memory);

impl Filesystem for Waiting {
    async fn call(&self, request: Request, interrupt: Interrupt) -> Result<Answer, Errno> {
        pohmelfs_transport::runtime::yield_now().await;
        self.0.call(request, interrupt).await
    }

    fn forget(&self, inode: u64, count: u64) {
        self.0.forget(inode, count);
    }
}

fn main() {
    if !Path::new("/dev/fuse").exists() || !rustix::process::geteuid().is_root() {
        eprintln!("needs /dev/fuse and root");
        return;
    }
    let words = std::env::args().skip(1).filter(|word| !word.starts_with('-'));
    let seconds = words.filter_map(|word| word.parse().ok()).next().unwrap_or(2.0);
    let time = Duration::from_secs_f64(seconds);
    let mut table = Table::new();
    table.set_header(["calls a second", "transport", "1 worker", "4 workers", "16 workers"]);
    for transport in [Transport::Dev, Transport::Uring] {
        let row = |table: &mut Table, what: &str, figures: Vec<String>| {
            let mut cells = vec![what.to_owned(), transport.name().to_owned()];
            cells.extend(figures);
            table.add_row(cells);
        };
        let plain = Memory { direct_io: true, ..Memory::default() };
        if let Err(e) = with_mount(transport, plain, |dir| {
            row(&mut table, "create", rates(time, |w, i| create(dir, w, i)));
            row(&mut table, "stat", rates(time, |w, i| stat(dir, w, i)));
            // Each worker renames one file back and forth, and its counter (even or odd) gives the direction.
            // The counters are never reset: a measurement finds each file where the previous one left it.
            let renames = WORKERS_MAX.map(|_| AtomicU64::new(0));
            let rename = |w: usize| rename(dir, w, renames[w].fetch_add(1, Ordering::Relaxed));
            row(&mut table, "rename", rates(time, |w, _| rename(w)));
            let file = large(dir);
            row(&mut table, "read 4 KiB", rates(time, |w, i| read(&file, 4 << 10, w, i)));
            row(&mut table, "write 4 KiB", rates(time, |w, i| write(&file, 4 << 10, w, i)));
            row(&mut table, "read 1 MiB", rates(time, |w, i| read(&file, 1 << 20, w, i)));
            row(&mut table, "write 1 MiB", rates(time, |w, i| write(&file, 1 << 20, w, i)));
        }) {
            eprintln!("{}: {e}", transport.name());
            continue;
        }
        let waiting = Waiting(Memory { direct_io: true, ..Memory::default() });
        let measured = with_mount(transport, waiting, |dir| {
            rates(time / 10, |w, i| create(dir, w, i));
            row(&mut table, "stat, waiting handler", rates(time, |w, i| stat(dir, w, i)));
        });
        measured.unwrap();
    }
    println!("{table}");
}

fn with_mount<F: Filesystem>(
    transport: Transport,
    filesystem: F,
    measure: impl FnOnce(&Path),
) -> Result<(), pohmelfs_mount::fuse::MountError> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let options = Options { transport, ..Options::default() };
    let mount = Mount::start(Arc::new(filesystem), Notifier::default(), dir.path(), options);
    let mount = runtime.block_on(mount)?;
    for worker in 0..WORKERS_MAX.len() {
        fs::create_dir(dir.path().join(worker.to_string())).unwrap();
    }
    measure(dir.path());
    runtime.block_on(mount.unmount())
}

/// Measures calls per second for each number of workers. `call` gets the index of its worker, and the number
/// of calls that this worker has already made in this measurement.
fn rates(time: Duration, call: impl Fn(usize, u64) + Sync) -> Vec<String> {
    let rate = |workers: usize| {
        let stop = AtomicBool::new(false);
        let total = AtomicU64::new(0);
        let began = Instant::now();
        std::thread::scope(|scope| {
            for worker in 0..workers {
                let call = &call;
                let stop = &stop;
                let total = &total;
                scope.spawn(move || {
                    let mut calls = 0;
                    while !stop.load(Ordering::Relaxed) {
                        call(worker, calls);
                        calls += 1;
                    }
                    total.fetch_add(calls, Ordering::Relaxed);
                });
            }
            std::thread::sleep(time);
            stop.store(true, Ordering::Relaxed);
        });
        let millis = began.elapsed().as_millis().max(1);
        u128::from(total.into_inner()) * 1000 / millis
    };
    WORKERS.map(|workers| rate(workers).to_string()).to_vec()
}

fn create(dir: &Path, worker: usize, call: u64) {
    // The first two calls of a worker make its files `0` and `1`, which the later benchmarks use. Every other
    // call must make a new file, so it takes an unused number from `NEXT`.
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let number = if call < 2 { call } else { 2 + NEXT.fetch_add(1, Ordering::Relaxed) };
    let path = dir.join(format!("{worker}/{number}"));
    let created =
        OpenOptions::new().write(true).create_new(number >= 2).create(true).truncate(false).open(path);
    created.unwrap();
}

fn stat(dir: &Path, worker: usize, call: u64) {
    fs::metadata(dir.join(format!("{worker}/{}", call % 2))).unwrap();
}

fn rename(dir: &Path, worker: usize, call: u64) {
    let from = dir.join(format!("{worker}/1"));
    let to = dir.join(format!("{worker}/renamed"));
    let renamed = if call.is_multiple_of(2) { fs::rename(from, to) } else { fs::rename(to, from) };
    renamed.unwrap();
}

fn large(dir: &Path) -> File {
    let path = dir.join("large");
    fs::write(&path, vec![1; FILE_LEN]).unwrap();
    let direct = i32::try_from(rustix::fs::OFlags::DIRECT.bits()).unwrap();
    OpenOptions::new().read(true).write(true).custom_flags(direct).open(path).unwrap()
}

fn place(len: usize, worker: usize, call: u64) -> u64 {
    // Each worker starts at a different offset in the file, and advances by `len` with each call.
    let places = (FILE_LEN / len) as u64;
    (worker as u64 * places / 16 + call) % places * len as u64
}

fn read(file: &File, len: usize, worker: usize, call: u64) {
    with_buffer(|buffer| file.read_exact_at(&mut buffer[..len], place(len, worker, call)).unwrap());
}

fn write(file: &File, len: usize, worker: usize, call: u64) {
    with_buffer(|buffer| file.write_all_at(&buffer[..len], place(len, worker, call)).unwrap());
}

/// Runs `f` with this thread's buffer of 1 MiB. The buffer is aligned to 4 KiB, for direct I/O.
fn with_buffer(f: impl FnOnce(&mut [u8])) {
    thread_local! {
        static BUFFER: std::cell::RefCell<Vec<u8>> = std::cell::RefCell::new(vec![0; (1 << 20) + 4096]);
    }
    BUFFER.with_borrow_mut(|buffer| {
        let from = buffer.as_ptr().align_offset(4096);
        f(&mut buffer[from..from + (1 << 20)]);
    });
}
