//! A caller that gets its answers late, because others take its processor, still sees every change.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use pohmelfs_kit::mounts::possible;
use pohmelfs_kit::{rounds, until};
use rustix::fs::{AtFlags, Mode, StatxFlags, mkdirat, renameat, statat, statx};
use rustix::thread::{CpuSet, gettid, sched_getcpu, sched_setaffinity};

use super::kernel_names::two_machines;
use super::write_back::{WRITE_BACK, stats};

/// The longest time for which a thread is kept from its processor.
const BUSY_MAX: Duration = Duration::from_secs(1);

/// Calls `is_old` again and again in a starved thread, while `change` happens. Returns the result of the
/// first call that began after the change.
fn is_old_after(change: impl FnOnce(), is_old: impl Fn() -> bool + Sync) -> bool {
    let mut processor = CpuSet::new();
    processor.set(sched_getcpu());
    let changed = AtomicBool::new(false);
    let began = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            sched_setaffinity(None, &processor).unwrap();
            while !changed.load(Ordering::SeqCst) && began.elapsed() < BUSY_MAX {
                std::hint::spin_loop();
            }
        });
        let reader = scope.spawn(|| {
            sched_setaffinity(None, &processor).unwrap();
            rustix::process::setpriority_process(Some(gettid()), 19).unwrap();
            while !changed.load(Ordering::SeqCst) && began.elapsed() < pohmelfs_kit::LONG {
                is_old();
            }
            is_old()
        });
        // The change may come at any moment of the reader's calls.
        std::thread::sleep(Duration::from_millis(rand::random_range(20..140)));
        change();
        changed.store(true, Ordering::SeqCst);
        reader.join().unwrap()
    })
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of a_change_voids_an_answer_on_its_way_but_none_that_was_taken"]
async fn a_starved_caller_sees_no_old_mode_and_no_old_name() {
    if !possible() {
        return;
    }
    let (_cluster, a, b) = two_machines(&[]).await;
    // After a change, the kernel caches nothing from that directory for a while. So each try has its own.
    let names: Vec<String> = (0..2 * rounds(20)).map(|n| format!("{n}/d")).collect();
    names.iter().for_each(|name| fs::create_dir_all(b.path(name).join("sub")).unwrap());
    let mut old_modes = 0;
    let mut old_names = 0;
    for (n, name) in names.iter().enumerate() {
        let dir = File::open(a.path(name)).unwrap();
        let there = b.path(name);
        if n % 2 == 0 {
            let chmod = || fs::set_permissions(there, Permissions::from_mode(0o711)).unwrap();
            old_modes += u32::from(is_old_after(chmod, || dir.metadata().unwrap().mode() & 0o777 != 0o711));
        } else {
            let remove = || fs::remove_dir(there.join("sub")).unwrap();
            old_names += u32::from(is_old_after(remove, || statat(&dir, "sub", AtFlags::empty()).is_ok()));
        }
    }
    assert_eq!((old_modes, old_names), (0, 0));
}

/// Makes directories in `dir` while a thread of low priority asks the mount for its attributes. Returns how
/// often the kernel had an old link count afterwards.
fn old_link_counts(dir: &File) -> usize {
    let mut processor = CpuSet::new();
    processor.set(sched_getcpu());
    let (ask, asked) = mpsc::channel();
    let (answer, answered) = mpsc::channel();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            sched_setaffinity(None, &processor).unwrap();
            rustix::process::setpriority_process(Some(gettid()), 10).unwrap();
            for () in asked {
                answer.send(()).unwrap();
                statx(dir, "", AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC, StatxFlags::NLINK).unwrap();
                answer.send(()).unwrap();
            }
        });
        let is_old = move |count: &u64| {
            ask.send(()).unwrap();
            answered.recv().unwrap();
            mkdirat(dir, count.to_string(), Mode::RWXU).unwrap();
            answered.recv().unwrap();
            dir.metadata().unwrap().nlink() != *count
        };
        (3..1_000).filter(is_old).count()
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_voids_an_answer_on_its_way_but_none_that_was_taken() {
    const RENAMES: u64 = 300;
    if !possible() {
        return;
    }
    let (cluster, a, _b) = two_machines(WRITE_BACK).await;
    fs::create_dir(a.path("0")).unwrap();
    assert_eq!(old_link_counts(&File::open(a.path("0")).unwrap()), 0);

    // Some kernels ask for a directory's attributes after each change in it, so compare two runs.
    let getattrs = || stats(&cluster, &a).ops.iter().find(|op| op.name == "getattr").unwrap().count;
    let requests_of_renames = |meanwhile: &dyn Fn()| {
        let dir = tempfile::tempdir_in(a.path("0")).unwrap();
        let before = getattrs();
        let open = File::open(&dir).unwrap();
        File::create(dir.path().join("0")).unwrap();
        meanwhile();
        (0..RENAMES).for_each(|n| renameat(&open, n.to_string(), &open, (n + 1).to_string()).unwrap());
        getattrs() - before
    };
    let alone = requests_of_renames(&|| std::thread::sleep(2 * BUSY_MAX));
    let missing = a.path("missing");
    let look = || assert!(!std::thread::scope(|scope| scope.spawn(|| missing.exists()).join().unwrap()));
    until("renames that cost no more after another thread's lookup", async || {
        let count = requests_of_renames(&look);
        if count < alone + RENAMES / 2 { Ok(()) } else { Err(format!("{count} requests, {alone} alone")) }
    })
    .await;
}
