//! How much memory this process may use, for defaults that follow the machine.

use std::path::Path;

/// The machine's memory in bytes, or the lowest limit of the control groups above this process. `root` has
/// `proc` and `sys`.
pub(super) fn available(root: &Path) -> Option<u64> {
    let read = |path: &Path| std::fs::read_to_string(root.join(path)).unwrap_or_default();
    let (info, groups) = (read("proc/meminfo".as_ref()), read("proc/self/cgroup".as_ref()));
    let kib = info.lines().find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix("kB"));
    let mut limits = Vec::from_iter(kib.and_then(|kib| kib.trim().parse::<u64>().ok()?.checked_mul(1024)));
    for (controllers, group) in groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(":/")) {
        let (mount, file) = match controllers {
            "" => ("sys/fs/cgroup", "memory.max"),
            "memory" => ("sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            _ => continue,
        };
        let texts = Path::new(group).ancestors().map(|group| read(&Path::new(mount).join(group).join(file)));
        limits.extend(texts.filter_map(|text| text.trim().parse::<u64>().ok()));
    }
    limits.into_iter().min()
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
            available(root.path())
        };
        assert_eq!(with("proc/self/cgroup", "4:memory:/outside\n0::/slice/service\n"), None);
        assert_eq!(with("proc/meminfo", "MemTotal:       8 kB\nMemFree: 1 kB\n"), Some(8192));
        assert_eq!(with("sys/fs/cgroup/slice/service/memory.max", "max\n"), Some(8192));
        assert_eq!(with("sys/fs/cgroup/slice/memory.max", "5000\n"), Some(5000));
        assert_eq!(with("sys/fs/cgroup/memory/memory.limit_in_bytes", "4000\n"), Some(4000));
    }
}
