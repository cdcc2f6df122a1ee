//! A caller that gets its answers late, because others take its processor, still sees every change.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use pohmelfs_kit::mounts::possible;
use pohmelfs_kit::rounds;
use rustix::fs::{AtFlags, statat};
use rustix::thread::{CpuSet, gettid, sched_getcpu, sched_setaffinity};

use super::kernel_names::two_machines;

/// The longest time for which a thread is kept from its processor.
const BUSY_MAX: Duration = Duration::from_secs(1);

/// Calls `is_old` again and again in a starved thread, while `change` happens. Returns the result of the
/// first call that began after the change.
fn is_old_after(change: impl FnOnce(), is_old: impl Fn() -> bool + Sync) -> bool {
    let mut processor = CpuSet::new();
    processor.set(sched_getcpu());
    let (changed, began) = (AtomicBool::new(false), Instant::now());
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
async fn a_starved_caller_sees_no_old_mode_and_no_old_name() {
    if !possible() {
        return;
    }
    let (_cluster, a, b) = two_machines(&[]).await;
    // After a change, the kernel caches nothing from that directory for a while. So each try has its own.
    let names: Vec<String> = (0..2 * rounds(20)).map(|n| format!("{n}/d")).collect();
    names.iter().for_each(|name| fs::create_dir_all(b.path(name).join("sub")).unwrap());
    let (mut old_modes, mut old_names) = (0, 0);
    for (n, name) in names.iter().enumerate() {
        let (dir, there) = (File::open(a.path(name)).unwrap(), b.path(name));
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
