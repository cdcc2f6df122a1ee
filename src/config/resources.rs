//! How much memory and how many threads this process may use, for limits that follow the machine.
//!
//! Holds: the lowest limit of the machine and of all control groups above this process counts.

use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// With this much memory, tables have their full size.
const ROOMY: u64 = 2 << 30;

/// How many quarters of the memory this process may count as its own.
static QUARTERS: AtomicU64 = AtomicU64::new(4);

/// The memory of this process in bytes, as of the first call. A machine that hides it counts as `ROOMY`.
#[must_use]
pub fn memory() -> u64 {
    static MEMORY: OnceLock<u64> = OnceLock::new();
    *MEMORY.get_or_init(|| memory_below("/".as_ref()).unwrap_or(ROOMY)) / 4 * QUARTERS.load(Relaxed)
}

/// Makes this process one of the two data servers of a machine. That of the fast disks counts a quarter of
/// the memory as its own, and the other one the rest: memory goes by blocks, and fast disks are smaller.
pub fn share_with_data_server(is_fast: bool) {
    QUARTERS.store(if is_fast { 1 } else { 3 }, Relaxed);
}

/// `most` bytes, but no more than the memory divided by `part`.
#[must_use]
pub fn share(most: usize, part: u64) -> usize {
    usize::try_from(memory() / part).map_or(most, |share| share.min(most))
}

/// The size of a table that has `full` entries or bytes on a roomy machine. It shrinks with the memory.
#[must_use]
pub fn fit(full: usize) -> usize {
    scale(full).min(full).max(1)
}

/// As [`fit`], for a cache: it also grows with the memory.
#[must_use]
pub fn scale(roomy: usize) -> usize {
    usize::try_from(roomy as u128 * u128::from(memory()) / u128::from(ROOMY)).unwrap_or(usize::MAX).max(1)
}

/// How many more threads the control groups allow. `None` if they set no limit.
#[must_use]
pub fn threads_left() -> Option<u64> {
    threads_below("/".as_ref())
}

/// `root` has `proc` and `sys`.
fn memory_below(root: &Path) -> Option<u64> {
    let info = std::fs::read_to_string(root.join("proc/meminfo")).unwrap_or_default();
    let kib = info.lines().find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix("kB"));
    let machine = kib.and_then(|kib| kib.trim().parse::<u64>().ok()?.checked_mul(1024));
    let of_groups = of_groups(root, "memory", |group| {
        ["memory.max", "memory.high", "memory.limit_in_bytes"].iter().filter_map(|f| number(group, f)).min()
    });
    machine.into_iter().chain(of_groups).min()
}

fn threads_below(root: &Path) -> Option<u64> {
    of_groups(root, "pids", |group| {
        Some(number(group, "pids.max")?.saturating_sub(number(group, "pids.current")?))
    })
}

fn number(group: &Path, file: &str) -> Option<u64> {
    std::fs::read_to_string(group.join(file)).ok()?.trim().parse().ok()
}

/// The lowest `limit` of the groups of `controller` above this process, in both versions of cgroups.
fn of_groups(root: &Path, controller: &str, limit: impl Fn(&Path) -> Option<u64>) -> Option<u64> {
    let text = std::fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
    let own = text.lines().filter_map(|line| line.split_once(':')?.1.split_once(":/"));
    own.filter(|(name, _)| name.is_empty() || *name == controller)
        .flat_map(|(name, group)| Path::new(group).ancestors().map(move |group| Path::new(name).join(group)))
        .filter_map(|group| limit(&root.join("sys/fs/cgroup").join(group)))
        .min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_counts() {
        let root = tempfile::tempdir().unwrap();
        let with = |path: &str, text: &str| {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
            memory_below(root.path())
        };
        assert_eq!(with("proc/self/cgroup", "4:memory:/outside\n0::/slice/service\n"), None);
        assert_eq!(with("proc/meminfo", "MemTotal:       8 kB\nMemFree: 1 kB\n"), Some(8192));
        assert_eq!(with("sys/fs/cgroup/slice/service/memory.max", "max\n"), Some(8192));
        assert_eq!(with("sys/fs/cgroup/slice/memory.max", "5000\n"), Some(5000));
        assert_eq!(with("sys/fs/cgroup/memory/memory.limit_in_bytes", "4000\n"), Some(4000));
        assert_eq!(with("sys/fs/cgroup/slice/service/memory.high", "3000\n"), Some(3000));

        assert_eq!(threads_below(root.path()), None);
        for (file, text) in [("max", "32"), ("current", "5")] {
            with(&format!("sys/fs/cgroup/slice/pids.{file}"), text);
        }
        assert_eq!(threads_below(root.path()), Some(27));
    }
}
