//! Reads the births, children and descriptors of processes from `/proc`.
//!
//! A process that closes files during an exec holds a lock, which `stat`, `maps` and `kcmp(2)` need. It may
//! be waiting for this mount.
//! Holds: nothing here sends a request to a FUSE mount. All that may wait for a process goes through
//! [`Looks`], and takes a bounded time.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use serde::{Deserialize, Serialize};

use crate::fs::caller::{self, LOOK_MAX, proc_file};
use crate::fuse::{Errno, boot_ticks, compare_open_files};

/// More process ids than a machine gives out in one tick, and fewer than lie between two wraps.
const PIDS_PER_TICK_MAX: u32 = 8192;

/// A time that can be compared with the start of a process. A tick is 10 ms, so within one the ids decide.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Moment {
    pub(super) ticks: u64,
    last_pid: Option<u32>,
}

impl Moment {
    pub(super) fn now() -> Self {
        Self { last_pid: last_pid(), ticks: boot_ticks() }
    }

    /// True if each process that existed at this moment has started by the `other` one.
    pub(super) fn is_surely_by(self, other: Self) -> bool {
        self < other || (self == other && self.last_pid.is_some())
    }

    /// Whether the process `pid`, which started at the tick `born`, is younger. `None` if that is unknown.
    pub(super) fn precedes(self, pid: u32, born: u64) -> Option<bool> {
        if born != self.ticks {
            return Some(born > self.ticks);
        }
        self.last_pid.filter(|last| last.abs_diff(pid) < PIDS_PER_TICK_MAX).map(|last| pid > last)
    }
}

/// The newest process id. Most grants of a lock need it, so its file stays open.
fn last_pid() -> Option<u32> {
    static FILE: OnceLock<File> = OnceLock::new();
    let file = FILE.get().or_else(|| {
        let opened = File::open("/proc/sys/kernel/ns_last_pid").ok()?;
        Some(FILE.get_or_init(|| opened))
    })?;
    let mut text = [0; 16];
    let len = file.read_at(&mut text, 0).ok()?;
    std::str::from_utf8(&text[..len]).ok()?.trim().parse().ok()
}

fn numbers_in(dir: &str) -> io::Result<Vec<u32>> {
    let mut numbers = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        numbers.extend(entry?.file_name().to_str().and_then(|name| name.parse::<u32>().ok()));
    }
    Ok(numbers)
}

/// All processes that the mount can see.
pub(super) fn processes() -> Vec<u32> {
    numbers_in("/proc").unwrap_or_default()
}

/// The children of all threads of a process. This never waits for the process.
pub(super) fn children(pid: u32) -> Vec<u32> {
    let mut all = Vec::new();
    for thread in numbers_in(&format!("/proc/{pid}/task")).unwrap_or_default() {
        let text = std::fs::read_to_string(format!("/proc/{pid}/task/{thread}/children")).unwrap_or_default();
        all.extend(text.split_ascii_whitespace().filter_map(|child| child.parse::<u32>().ok()));
    }
    all
}

/// The files that a look searches for.
#[derive(Debug)]
pub(super) struct Wanted {
    /// The minor device number of the mount.
    pub(super) minor: u32,
    /// Sorted inode numbers.
    pub(super) inodes: Vec<u64>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Descriptor {
    thread: u32,
    fd: u32,
    pub(super) inode: u64,
    /// Whether it is open for reading, and for writing.
    pub(super) access: (bool, bool),
}

/// What a process has of the wanted files.
#[derive(Debug)]
pub(super) enum Sight {
    Has {
        descriptors: Vec<Descriptor>,
        mapped: Vec<u64>,
    },
    /// It is exiting. `/proc` shows none of its descriptors, although some may still be open.
    Exiting,
    Ended,
    /// The mount may not inspect it, or has waited too long.
    Hidden,
}

fn is_gone(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NOENT | Errno::SRCH))
}

fn descriptor(thread: u32, fd: u32, wanted: &Wanted) -> io::Result<Option<Descriptor>> {
    let info = std::fs::read(format!("/proc/{thread}/fdinfo/{fd}"))?;
    let info = String::from_utf8_lossy(&info);
    let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    let flags = field("flags:").and_then(|text| i32::from_str_radix(text, 8).ok()).unwrap_or_default();
    // Linux shows this number from 5.14 on. It spares other filesystems the call below.
    let shown = field("ino:").and_then(|text| text.parse::<u64>().ok());
    let is_wanted = |inode: u64| wanted.inodes.binary_search(&inode).is_ok();
    if flags & libc::O_PATH != 0 || !shown.is_none_or(is_wanted) {
        return Ok(None);
    }
    // With an empty mask, FUSE tells the device also to those who may not use the mount.
    let path = format!("/proc/{thread}/fd/{fd}");
    let found = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
    let (inode, mode) = (shown.unwrap_or(found.stx_ino), flags & (libc::O_WRONLY | libc::O_RDWR));
    let is_ours = (found.stx_dev_major, found.stx_dev_minor) == (0, wanted.minor) && is_wanted(inode);
    let access = (mode != libc::O_WRONLY, mode != libc::O_RDONLY);
    Ok(is_ours.then_some(Descriptor { thread, fd, inode, access }))
}

fn mapped_inodes(thread: u32, minor: u32) -> Vec<u64> {
    let (device, maps) = (format!("00:{minor:02x}"), proc_file(thread, "maps").unwrap_or_default());
    let inode = |line: &str| -> Option<u64> {
        let mut words = line.split_ascii_whitespace().skip(3);
        words.next().filter(|word| **word == *device).and(words.next())?.parse().ok()
    };
    maps.lines().filter_map(inode).collect()
}

fn sight(pid: u32, wanted: &Wanted, with_mappings: bool) -> io::Result<Sight> {
    let has_table =
        |thread: u32| proc_file(thread, "status").is_some_and(|status| !status.contains("\nFDSize:\t0\n"));
    // The first thread may have ended before the others.
    for thread in numbers_in(&format!("/proc/{pid}/task"))? {
        let fds = if wanted.inodes.is_empty() {
            Ok(Vec::new())
        } else {
            numbers_in(&format!("/proc/{thread}/fdinfo"))
        };
        let descriptors = fds.and_then(|fds| {
            let all = fds.into_iter().filter_map(|fd| descriptor(thread, fd, wanted).transpose());
            all.filter(|one| !one.as_ref().is_err_and(is_gone)).collect::<io::Result<Vec<_>>>()
        });
        if has_table(thread) {
            let mapped = if with_mappings { mapped_inodes(thread, wanted.minor) } else { Vec::new() };
            return Ok(Sight::Has { descriptors: descriptors?, mapped });
        }
    }
    Ok(if caller::process_and_parent(pid).is_some() { Sight::Exiting } else { Sight::Ended })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Question {
    Birth(u32),
    Sight(u32),
    Order(u32, u32),
}

/// Asks in threads that serve no requests. Remembers the questions that hang, so that each takes one thread.
#[derive(Debug, Default)]
pub(super) struct Looks(Mutex<HashMap<Question, Weak<()>>>);

impl Looks {
    async fn ask<T: Send + 'static>(
        &self,
        question: Question,
        read: impl FnOnce() -> Option<T> + Send + 'static,
    ) -> Option<T> {
        {
            let mut hanging = self.0.lock();
            hanging.retain(|_, running| running.strong_count() > 0);
            if hanging.contains_key(&question) {
                return None;
            }
        }
        let running = Arc::new(());
        let watched = Arc::downgrade(&running);
        let reading = move || {
            let _running = running;
            read()
        };
        let answer = caller::look(LOOK_MAX, reading).await;
        if watched.strong_count() > 0 {
            self.0.lock().insert(question, watched);
        }
        answer
    }

    /// The tick at which a process started.
    pub(super) async fn birth(&self, pid: u32) -> Option<u64> {
        self.ask(Question::Birth(pid), move || birth(pid)).await
    }

    pub(super) async fn sight(&self, pid: u32, wanted: Arc<Wanted>, with_mappings: bool) -> Sight {
        let read = move || match sight(pid, &wanted, with_mappings) {
            Err(error) if is_gone(&error) => Some(Sight::Ended),
            other => other.ok(),
        };
        self.ask(Question::Sight(pid), read).await.unwrap_or(Sight::Hidden)
    }

    /// Orders descriptors by their open files.
    pub(super) async fn order(&self, a: Descriptor, b: Descriptor) -> Option<Ordering> {
        let compare = move || compare_open_files((a.thread, a.fd), (b.thread, b.fd));
        self.ask(Question::Order(a.thread, b.thread), compare).await
    }
}

/// Field 22 of `stat`. The second field is the name of the program, which may be any text.
pub(super) fn birth(pid: u32) -> Option<u64> {
    proc_file(pid, "stat")?.rsplit_once(')')?.1.split_ascii_whitespace().nth(19)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn within_a_tick_the_ids_tell_which_process_is_younger() {
        let moment = Moment { ticks: 5, last_pid: Some(32_000) };
        let births = [(32_001, 4), (32_000, 5), (32_001, 5), (301, 5), (301, 6)];
        let found = births.map(|(pid, born)| moment.precedes(pid, born));
        assert_eq!(found, [Some(false), Some(false), Some(true), None, Some(true)]);
    }
}
