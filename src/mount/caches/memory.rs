//! Lets the limit of the memory cache follow what the machine and the mount's cgroups can spare.

use std::path::Path;
use std::time::Duration;

use crate::client::Client;
use crate::runtime::{self, StopSignal};

const PERIOD: Duration = Duration::from_secs(1);
/// The cache keeps this much under any pressure: without it, each small read would fetch a sector.
const LIMIT_MIN: u64 = 16 << 20;
/// Names and attributes may take the limit divided by this number, in addition.
const RECORDS_PART: u64 = 8;

/// The memory of the machine or of a cgroup, in bytes.
#[derive(Clone, Copy, Debug)]
struct Room {
    total: u64,
    available: u64,
}

impl Room {
    /// The limit for a cache that has `used` bytes: at most a quarter of the memory, and a fifth stays
    /// available. The cache grows into half of the spare memory at a time, because other mounts do so too.
    fn limit(self, used: u64) -> u64 {
        let reserve = self.total / 5;
        let spare = self.available.saturating_sub(reserve);
        let lacking = reserve.saturating_sub(self.available);
        (used + spare / 2).saturating_sub(lacking).min(self.total / 4).max(LIMIT_MIN)
    }
}

/// Sets the limit until the stop signal. Without `/proc`, it stays as it is.
pub(super) async fn follow(client: Client, stop: StopSignal) {
    loop {
        let (used, ..) = client.cache_use();
        let rooms = rooms(&|path| std::fs::read_to_string(path).ok());
        // Small changes are left out: each change rounds down how many evicted keys the cache remembers.
        if let Some(limit) = rooms.into_iter().map(|room| room.limit(used)).min()
            && limit.abs_diff(client.cache_max()) > limit / 16
        {
            client.set_cache_max(limit);
            client.set_record_memory(limit / RECORDS_PART);
        }
        if runtime::timeout(PERIOD, stop.stopped()).await.is_ok() {
            return;
        }
    }
}

/// The number after `name` at the start of a line.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
}

/// The machine, and each cgroup around this process that has a limit.
fn rooms(read: &dyn Fn(&Path) -> Option<String>) -> Vec<Room> {
    let machine = read("/proc/meminfo".as_ref()).and_then(|text| {
        Some(Room {
            total: field(&text, "MemTotal:")? << 10,
            available: field(&text, "MemAvailable:")? << 10,
        })
    });
    let mut rooms = Vec::from_iter(machine);
    for line in read("/proc/self/cgroup".as_ref()).unwrap_or_default().lines() {
        let (root, own, limits, usage, prefix) =
            match line.split_once(':').and_then(|(_, rest)| rest.split_once(":/")) {
                Some(("", own)) => ("/sys/fs/cgroup", own, &["max", "high"][..], "current", ""),
                Some(("memory", own)) => {
                    ("/sys/fs/cgroup/memory", own, &["limit_in_bytes"][..], "usage_in_bytes", "total_")
                }
                _ => continue,
            };
        rooms.extend(Path::new(own).ancestors().filter_map(|group| {
            let text = |name: &str| read(&Path::new(root).join(group).join(format!("memory.{name}")));
            let total = limits.iter().filter_map(|name| field(&text(name)?, "")).min()?;
            // The kernel drops cached files before it runs out of memory.
            let stat = text("stat")?;
            let files = field(&stat, &format!("{prefix}active_file"))?
                + field(&stat, &format!("{prefix}inactive_file"))?;
            Some(Room {
                total,
                available: total.saturating_sub(field(&text(usage)?, "")?.saturating_sub(files)),
            })
        }));
    }
    rooms
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_follows_the_tightest_cgroup_and_gives_way() {
        let limit = |current: u64, used: u64| {
            let read = |path: &Path| {
                Some(match path.to_str()? {
                    "/proc/meminfo" => "MemTotal: 16000000 kB\nMemAvailable: 15000000 kB\n".into(),
                    "/proc/self/cgroup" => "0::/a/b\n".into(),
                    "/sys/fs/cgroup/a/b/memory.max" => "max\n".into(),
                    "/sys/fs/cgroup/a/memory.max" => (1000 << 20).to_string(),
                    "/sys/fs/cgroup/a/memory.current" => (current << 20).to_string(),
                    "/sys/fs/cgroup/a/memory.stat" => format!("inactive_file {}\nactive_file 0\n", 50 << 20),
                    _ => return None,
                })
            };
            rooms(&read).iter().map(|room| room.limit(used << 20) >> 20).min().unwrap()
        };
        assert_eq!([limit(100, 0), limit(750, 0), limit(950, 250), limit(1000, 100)], [250, 50, 150, 16]);
    }
}
