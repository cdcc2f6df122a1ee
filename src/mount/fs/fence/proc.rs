//! Reads the births, children, descriptors and mappings of processes from `/proc`.
//!
//! A process that closes files during an exec holds a lock, which `stat`, `maps` and `kcmp(2)` need. It may
//! be waiting for this mount.
//! Holds: nothing here sends a request to a FUSE mount. All that may wait for a process goes through
//! [`Looks`], and takes a bounded time.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::str::FromStr;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use serde::{Deserialize, Serialize};

use crate::fs::caller::{self, LOOK_MAX, SystemCall, proc_file};
use crate::fuse::{Errno, boot_ticks, compare_open_files};

/// More process ids than a machine gives out in one tick, and fewer than lie between two wraps.
const PIDS_PER_TICK_MAX: u32 = 8192;

/// Fields of `stat`, as proc(5) numbers them.
const STAT_STATE: usize = 3;
const STAT_FLAGS: usize = 9;
const STAT_USER_TICKS: usize = 14;
const STAT_BIRTH: usize = 22;

/// A time that can be compared with the start of a process. A tick is 10 ms, so within one the ids decide.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(in crate::fs) struct Moment {
    pub(in crate::fs) ticks: u64,
    last_pid: Option<u32>,
}

impl Moment {
    pub(in crate::fs) fn now() -> Self {
        Self { last_pid: last_pid(), ticks: boot_ticks() }
    }

    /// True if each process that existed at this moment has started by the `other` one.
    pub(in crate::fs) fn is_surely_by(self, other: Self) -> bool {
        self < other || (self == other && self.last_pid.is_some())
    }

    /// Whether the process `pid`, which started at the tick `born`, is younger. `None` if that is unknown.
    pub(in crate::fs) fn precedes(self, pid: u32, born: u64) -> Option<bool> {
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
pub(in crate::fs) fn processes() -> Vec<u32> {
    numbers_in("/proc").unwrap_or_default()
}

/// The children of a process. `/proc` lists them by thread, and a database has hundreds of threads.
#[derive(Clone, Debug, Default)]
pub(super) struct Children {
    /// Some may have ended.
    pub(super) pids: BTreeSet<u32>,
    thread_count: usize,
    /// The newest process id before the last update.
    last_pid: Option<u32>,
}

impl Children {
    /// Reads the threads of `parent`, or the processes that have started since the last update if those are
    /// fewer. This never waits for a process.
    pub(super) fn update(&mut self, parent: u32) {
        let before = std::mem::replace(&mut self.last_pid, last_pid());
        if let Some((before, now)) = before.zip(self.last_pid)
            && now.checked_sub(before).is_some_and(|count| (count as usize) < self.thread_count)
        {
            let is_child = |pid: &u32| caller::process_and_parent(*pid) == Some((*pid, parent));
            self.pids.extend((before + 1..=now).filter(is_child));
            return;
        }
        let threads = threads(parent).unwrap_or_default();
        self.thread_count = threads.len();
        self.pids.clear();
        for thread in threads {
            let text =
                std::fs::read_to_string(format!("/proc/{parent}/task/{thread}/children")).unwrap_or_default();
            self.pids.extend(text.split_ascii_whitespace().filter_map(|child| child.parse::<u32>().ok()));
        }
    }
}

/// The files that a look searches for.
#[derive(Debug)]
pub(in crate::fs) struct Wanted {
    /// The minor device number of the mount.
    pub(in crate::fs) minor: u32,
    /// Sorted inode numbers.
    pub(in crate::fs) inodes: Vec<u64>,
}

#[derive(Clone, Copy, Debug)]
pub(in crate::fs) struct Descriptor {
    thread: u32,
    fd: u32,
    pub(in crate::fs) inode: u64,
    /// Whether it is open for reading, and for writing.
    pub(in crate::fs) access: (bool, bool),
}

/// What a process has of the wanted files.
#[derive(Debug)]
pub(in crate::fs) enum Sight {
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

impl Sight {
    pub(in crate::fs) fn descriptors(&self) -> &[Descriptor] {
        if let Self::Has { descriptors, .. } = self { descriptors } else { &[] }
    }
}

/// What the memory of a process has to do with the wanted files.
#[derive(Debug, Default)]
pub(in crate::fs) struct Memory {
    /// It has a shared mapping of one, which is writable or may have been.
    pub(in crate::fs) may_store: bool,
    /// It has run no program since its fork, so it has begun with the mappings of its parent.
    pub(in crate::fs) is_fork: bool,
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
    let inode = shown.unwrap_or(found.stx_ino);
    let mode = flags & (libc::O_WRONLY | libc::O_RDWR);
    let is_ours = (found.stx_dev_major, found.stx_dev_minor) == (0, wanted.minor) && is_wanted(inode);
    let access = (mode != libc::O_WRONLY, mode != libc::O_RDONLY);
    Ok(is_ours.then_some(Descriptor { thread, fd, inode, access }))
}

/// The permissions and the inode in a line of `maps`, if it shows a file of the mount.
fn mapping(line: &str, minor: u32) -> Option<(&str, u64)> {
    let mut words = line.split_ascii_whitespace();
    let permissions = words.nth(1)?;
    let device = u32::from_str_radix(words.nth(1)?.strip_prefix("00:")?, 16).ok()?;
    let inode = words.next()?.parse().ok()?;
    (device == minor).then_some((permissions, inode))
}

fn mapped_inodes(thread: u32, minor: u32) -> Vec<u64> {
    let maps = proc_file(thread, "maps").unwrap_or_default();
    maps.lines().filter_map(|line| mapping(line, minor)).map(|(_, inode)| inode).collect()
}

/// The text of a file in `/proc/THREAD`; empty if the thread has ended.
fn thread_file(thread: u32, name: &str) -> io::Result<String> {
    match std::fs::read(format!("/proc/{thread}/task/{thread}/{name}")) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) if is_gone(&error) => Ok(String::new()),
        Err(error) => Err(error),
    }
}

fn threads(pid: u32) -> io::Result<Vec<u32>> {
    match numbers_in(&format!("/proc/{pid}/task")) {
        Err(error) if is_gone(&error) => Ok(Vec::new()),
        listed => listed,
    }
}

/// The permissions in a line of `maps`, if it shows a shared mapping of a wanted file.
fn shared_mapping<'l>(line: &'l str, wanted: &Wanted) -> Option<&'l str> {
    let (permissions, inode) = mapping(line, wanted.minor)?;
    (permissions.ends_with('s') && wanted.inodes.contains(&inode)).then_some(permissions)
}

/// True if `smaps` shows a shared mapping of a wanted file that `mprotect(2)` can make writable.
fn may_become_writable(smaps: &str, wanted: &Wanted) -> bool {
    let mut lines = smaps.lines();
    while lines.any(|line| shared_mapping(line, wanted).is_some()) {
        let flags = lines.find_map(|line| line.strip_prefix("VmFlags:"));
        if flags.is_none_or(|flags| flags.split_ascii_whitespace().any(|flag| flag == "mw")) {
            return true;
        }
    }
    false
}

fn memory(pid: u32, wanted: &Wanted) -> io::Result<Memory> {
    /// `PF_FORKNOEXEC`.
    const FORK_WITHOUT_EXEC: u64 = 0x40;
    let flags = stat_field::<u64>(&thread_file(pid, "stat")?, STAT_FLAGS);
    let is_fork = flags.is_some_and(|flags| flags & FORK_WITHOUT_EXEC != 0);
    for thread in threads(pid)? {
        let maps = thread_file(thread, "maps")?;
        // The first thread may have ended before the others.
        if maps.is_empty() {
            continue;
        }
        let shared = maps.lines().filter_map(|line| shared_mapping(line, wanted));
        let may_store = match shared.map(|permissions| permissions.contains('w')).max() {
            Some(true) => true,
            // `smaps` is costly, because it counts all pages.
            Some(false) => may_become_writable(&thread_file(thread, "smaps")?, wanted),
            None => false,
        };
        return Ok(Memory { may_store, is_fork });
    }
    Ok(Memory { may_store: false, is_fork })
}

/// The threads that may be ending a mapping, with their ticks of user time. Such a thread runs or sleeps
/// uninterruptibly. An exit ends the mappings before it closes the files.
fn busy_threads(pid: u32) -> io::Result<BTreeMap<u32, u64>> {
    let mut busy = BTreeMap::new();
    for thread in threads(pid)? {
        let stat = thread_file(thread, "stat")?;
        if matches!(stat_field(&stat, STAT_STATE), Some('R' | 'D'))
            && has_table(thread)
            && !is_syncing(thread)
        {
            busy.insert(thread, stat_field(&stat, STAT_USER_TICKS).ok_or(io::ErrorKind::InvalidData)?);
        }
    }
    Ok(busy)
}

/// True if a thread is seen in a call that may wait for a write-back too, but ends no mapping.
fn is_syncing(thread: u32) -> bool {
    let call = proc_file(thread, "syscall").and_then(|line| SystemCall::parse(&line));
    let syncs = [libc::SYS_msync, libc::SYS_fsync, libc::SYS_fdatasync, libc::SYS_close];
    call.is_some_and(|call| syncs.contains(&call.number))
}

/// False once an exiting thread has given up its table of descriptors.
fn has_table(thread: u32) -> bool {
    proc_file(thread, "status").is_some_and(|status| !status.contains("\nFDSize:\t0\n"))
}

fn sight(pid: u32, wanted: &Wanted, with_mappings: bool) -> io::Result<Sight> {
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
    Memory(u32),
    BusyThreads(u32),
    Order(u32, u32),
}

/// Asks in threads that serve no requests. Remembers the questions that hang, so that each takes one thread.
#[derive(Debug, Default)]
pub(in crate::fs) struct Looks(Mutex<HashMap<Question, Weak<()>>>);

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
    pub(in crate::fs) async fn birth(&self, pid: u32) -> Option<u64> {
        self.ask(Question::Birth(pid), move || birth(pid)).await
    }

    pub(in crate::fs) async fn sight(&self, pid: u32, wanted: Arc<Wanted>, with_mappings: bool) -> Sight {
        let read = move || match sight(pid, &wanted, with_mappings) {
            Err(error) if is_gone(&error) => Some(Sight::Ended),
            other => other.ok(),
        };
        self.ask(Question::Sight(pid), read).await.unwrap_or(Sight::Hidden)
    }

    /// `None` if the mount may not inspect the process, or has waited too long.
    pub(in crate::fs) async fn memory(&self, pid: u32, wanted: Arc<Wanted>) -> Option<Memory> {
        self.ask(Question::Memory(pid), move || memory(pid, &wanted).ok()).await
    }

    pub(in crate::fs) async fn busy_threads(&self, pid: u32) -> Option<BTreeMap<u32, u64>> {
        self.ask(Question::BusyThreads(pid), move || busy_threads(pid).ok()).await
    }

    /// Orders descriptors by their open files.
    pub(in crate::fs) async fn order(&self, a: Descriptor, b: Descriptor) -> Option<Ordering> {
        let compare = move || compare_open_files((a.thread, a.fd), (b.thread, b.fd));
        self.ask(Question::Order(a.thread, b.thread), compare).await
    }
}

/// The second field is the name of the program, which may be any text.
fn stat_field<T: FromStr>(stat: &str, number: usize) -> Option<T> {
    stat.rsplit_once(')')?.1.split_ascii_whitespace().nth(number - STAT_STATE)?.parse().ok()
}

pub(in crate::fs) fn birth(pid: u32) -> Option<u64> {
    stat_field(&proc_file(pid, "stat")?, STAT_BIRTH)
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

    /// The test gives the process more threads than it has, so that other programs cannot outnumber them.
    #[test]
    fn new_children_are_found_without_a_look_at_each_thread() {
        const MANY: usize = 1 << 22;
        let own = std::process::id();
        let mut children = Children::default();
        children.update(own);
        let before = children.last_pid;
        children.thread_count = MANY;
        let mut child = std::process::Command::new("sleep").arg("600").spawn().unwrap();
        children.update(own);
        child.kill().and_then(|()| child.wait()).unwrap();
        assert!(children.pids.contains(&child.id()));
        let knows_new_ids = before < children.last_pid;
        assert_eq!(children.thread_count == MANY, knows_new_ids, "a look at the threads counts them");
    }
}
