//! A file has room for a limited number of lock waiters, and more threads than that want its lock. Other
//! calls go on, and in the end every thread has had the lock.

use std::fs::{self, File, OpenOptions};
use std::io::Result;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use pohmelfs_kit::mounts::{blocking, possible};
use pohmelfs_kit::wait::until_within;
use pohmelfs_kit::{LONG, Share};

use super::locks::{flock_process, in_flight, waiting};
use super::record_lock::{Family, Want, is_free, set, set_waiting};

/// Number of one-byte locks that the test holds only to use up room: locks and waiters count against the same
/// limit. Filling that room with waiters would take minutes, because each waiter is compared with all others.
const TAKEN: usize = 800;
/// Threads that want the lock, each through its own open file: half of them with `flock`, half with a record
/// lock on a range of bytes.
const CROWD: usize = 300;
/// Number of waiters that still fit. A file may have 1,024 locks and waiters in all
/// (docs/internals/limits.md). One place is reserved for splitting a lock. The test holds the two locks that
/// the threads wait for, and `TAKEN` others.
const ROOM: usize = 1024 - 3 - TAKEN;
/// How long the test waits for each stage. On a busy machine, hundreds of requests can take minutes.
const PATIENCE: Duration = Duration::from_secs(4 * LONG.as_secs());
/// The bytes that are locked.
const BYTES: std::ops::Range<u64> = 3..300;

fn open(path: &Path) -> File {
    OpenOptions::new().read(true).write(true).open(path).unwrap()
}

/// The state that all threads share.
#[derive(Default)]
struct Crowd {
    /// Threads whose first attempt failed with ENOLCK.
    refused: AtomicUsize,
    /// True if refused threads may try again.
    again: AtomicBool,
    /// Threads that hold the lock now: by `flock`, and by a record lock.
    holding: [AtomicUsize; 2],
    served: AtomicUsize,
}

impl Crowd {
    /// One thread: tries until it has had the lock.
    fn member(&self, number: usize, file: &File) {
        let means = number / 2 % 2;
        let lock = || -> Result<()> {
            match means {
                0 => file.lock(),
                _ => set_waiting(file, Family::OpenFile, Want::Write, &BYTES),
            }
        };
        let mut told = false;
        while let Err(error) = lock() {
            assert_eq!(error.raw_os_error(), Some(libc::ENOLCK), "{number}: {error}");
            if !told {
                told = true;
                self.refused.fetch_add(1, SeqCst);
            }
            // Refused threads pause, so that they do not ask for room all the time.
            while !self.again.load(SeqCst) {
                std::thread::sleep(Duration::from_millis(20));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        assert_eq!(self.holding[means].fetch_add(1, SeqCst), 0, "two threads have the lock");
        self.served.fetch_add(1, SeqCst);
        self.holding[means].fetch_sub(1, SeqCst);
        match means {
            0 => file.unlock().unwrap(),
            _ => set(file, Family::OpenFile, Want::Unlock, &BYTES).unwrap(),
        }
    }
}

/// Writes, renames and other locks on one mount are visible on the other.
fn others_go_on(dirs: &[std::path::PathBuf; 2]) {
    for round in 0..10 {
        let one = &dirs[round % 2];
        let other = &dirs[1 - round % 2];
        let name = format!("f{round}");
        let bytes = vec![u8::try_from(round).unwrap(); 3000];
        fs::write(one.join(&name), &bytes).unwrap();
        assert!(fs::read(other.join(&name)).unwrap() == bytes);
        let mine = open(&other.join(&name));
        mine.lock().unwrap();
        set(&mine, Family::OpenFile, Want::Write, &BYTES).unwrap();
        let theirs = open(&one.join(&name));
        assert!(theirs.try_lock().is_err(), "locked by the other mount");
        assert!(!is_free(&theirs, Family::OpenFile, Want::Read, &BYTES).unwrap());
        drop(mine);
        fs::rename(other.join(&name), other.join("same")).unwrap();
        assert!(fs::read_dir(one).unwrap().any(|e| e.unwrap().file_name() == "same"));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of waiters_do_not_delay_other_calls"]
async fn every_thread_gets_the_lock_although_the_file_has_no_room_for_so_many_waiters() {
    if !possible() {
        return;
    }
    let share = Share::new().await;
    let a = share.mount("a", &[]).await;
    let b = share.mount("b", &[]).await;
    fs::write(a.path("lock"), b"").unwrap();
    let held = open(&a.path("lock"));
    held.lock().unwrap();
    set(&held, Family::OpenFile, Want::Write, &BYTES).unwrap();
    let crowded = open(&a.path("lock"));
    let crowded = blocking(move || {
        // One byte stays free between any two locks, because adjacent locks would merge into one.
        for byte in (10_000..).step_by(2).take(TAKEN) {
            set(&crowded, Family::OpenFile, Want::Write, &(byte..byte + 1)).unwrap();
        }
        crowded
    })
    .await;
    let mut process = flock_process(&b.path("lock"));
    waiting(&b, 1).await;

    let crowd = Arc::new(Crowd::default());
    let paths = [a.path("lock"), b.path("lock")];
    // All files are opened before the first thread asks for the lock: with hundreds of requests on a busy
    // machine, an open may be late.
    let files: Vec<File> = (0..CROWD).map(|number| open(&paths[number % 2])).collect();
    let members: Vec<_> = (0..CROWD)
        .zip(files)
        .map(|(number, file)| {
            let crowd = crowd.clone();
            let thread = std::thread::Builder::new().stack_size(256 << 10);
            thread.spawn(move || crowd.member(number, &file)).unwrap()
        })
        .collect();
    until_within(PATIENCE, "all to wait or to be refused", async || {
        let waiting = in_flight(&a) + in_flight(&b);
        let refused = crowd.refused.load(SeqCst);
        if (waiting, refused) == (ROOM, CROWD + 1 - ROOM) {
            Ok(())
        } else {
            Err(format!("{waiting} wait, {refused} are refused"))
        }
    })
    .await;
    let full = open(&paths[1]);
    let told = set(&full, Family::OpenFile, Want::Write, &(1000..1001)).unwrap_err();
    assert_eq!(told.raw_os_error(), Some(libc::ENOLCK), "other bytes have no room either: {told}");
    let dirs = [a.dir.clone(), b.dir.clone()];
    blocking(move || others_go_on(&dirs)).await;

    // One waiter is killed: it ends at once, and its place becomes free.
    process.kill().unwrap();
    until_within(PATIENCE, "the waiter to be gone", async || {
        process.try_wait().unwrap().map(drop).ok_or_else(|| "it still waits".to_owned())
    })
    .await;
    until_within(PATIENCE, "its place to be free", async || match in_flight(&a) + in_flight(&b) {
        now if now == ROOM - 1 => Ok(()),
        now => Err(format!("{now} wait")),
    })
    .await;
    set(&full, Family::OpenFile, Want::Write, &(1000..1001)).unwrap();
    assert_eq!(crowd.served.load(SeqCst), 0, "no thread gets past the holder");

    crowd.again.store(true, SeqCst);
    let began = std::time::Instant::now();
    drop((held, full, crowded));
    blocking(move || members.into_iter().for_each(|member| member.join().unwrap())).await;
    println!("{CROWD} had the lock within {:?}", began.elapsed());
    assert_eq!(crowd.served.load(SeqCst), CROWD);
    let last = open(&paths[0]);
    until_within(PATIENCE, "the lock", async || last.try_lock().map_err(|e| e.to_string())).await;
    set(&last, Family::OpenFile, Want::Write, &BYTES).unwrap();
    drop(last);
    assert_eq!(share.check().await, Vec::<String>::new());
}
