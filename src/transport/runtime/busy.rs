//! How many milliseconds processors, threads and disks have worked, as `/proc` counts them.
//!
//! `net/probe` asks. Holds: what cannot be read is absent, and so is never taken for idle.

use std::collections::BTreeMap;
use std::fs;

pub(crate) fn processors() -> BTreeMap<u64, u64> {
    fs::read_to_string("/proc/stat").unwrap_or_default().lines().filter_map(processor).collect()
}

pub(crate) fn threads() -> BTreeMap<u64, u64> {
    let tasks = fs::read_dir("/proc/self/task").into_iter().flatten();
    tasks.filter_map(|task| thread(&fs::read_to_string(task.ok()?.path().join("stat")).ok()?)).collect()
}

pub(crate) fn disks() -> BTreeMap<u64, u64> {
    fs::read_to_string("/proc/diskstats").unwrap_or_default().lines().filter_map(disk).collect()
}

/// All but `idle` and `iowait` counts, also the time that a hypervisor has stolen.
fn processor(line: &str) -> Option<(u64, u64)> {
    let (number, ticks) = line.strip_prefix("cpu")?.split_once(' ')?;
    Some((number.parse().ok()?, millis(ticks, &[0, 1, 2, 5, 6, 7])?))
}

/// The thread's name, in brackets, may hold any character.
fn thread(line: &str) -> Option<(u64, u64)> {
    Some((field(line, 0)?, millis(line.rsplit_once(')')?.1, &[11, 12])?))
}

fn disk(line: &str) -> Option<(u64, u64)> {
    Some((rustix::fs::makedev(field(line, 0)?, field(line, 1)?), field(line, 12)?))
}

fn millis(line: &str, indexes: &[usize]) -> Option<u64> {
    let ticks: Option<u64> = indexes.iter().map(|index| field::<u64>(line, *index)).sum();
    ticks?.saturating_mul(1000).checked_div(rustix::param::clock_ticks_per_second())
}

fn field<T: std::str::FromStr>(line: &str, index: usize) -> Option<T> {
    line.split_whitespace().nth(index)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_working_time_is_counted() {
        assert_eq!(processor("cpu3 1 2 4 900 900 8 16 32 900 900"), Some((3, 630)));
        assert_eq!(processor("cpu  1 2 4 900 900 8 16 32 900 900"), None);
        assert_eq!(thread("7 (a) b) S 1 1 1 0 -1 4 9 9 9 9 20 3 9 9"), Some((7, 230)));
        assert_eq!(disk("   8  1 sda1 1 2 3 4 5 6 7 8 9 77 11"), Some((0x801, 77)));
    }
}
