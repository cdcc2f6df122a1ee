//! Tells the trash which process removes a name, and whether it does so in the course of other work.
//!
//! A program that is asked to remove files lists their directory first, or has not made them. A program at
//! work removes what it has made itself, by a name that it knows: a journal, a lock file.
//! Holds: the mount remembers a bounded number of recent calls. Without them, a removal counts as asked for.
//! Not here: what a restore makes of it (`client/calls/trash/choice`).

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash, RandomState};
use std::time::Duration;

use parking_lot::Mutex;

use super::caller;
use super::convert::flag;
use crate::fuse::{Caller, Op};
use crate::runtime::{self, Instant};
use crate::types::InodeId;
use crate::types::space::{Cause, Remover};

/// A table keeps at least so many of its newest entries, and at most twice as many.
const ENTRIES_MIN: usize = 16_384;
/// For how long a thread's process is not looked up again.
const THREAD_TERM: Duration = Duration::from_secs(1);
/// For how long a call tells something about a process without naming a file: ids of processes are used
/// again.
const PROCESS_TERM: Duration = Duration::from_mins(1);
/// `O_RDWR`.
const READ_WRITE: u32 = 0o2;

/// A process, and a hash of the name of its program, which `exec` changes. The default stands for all
/// processes that the mount cannot see.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Process {
    id: u32,
    program: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Deed {
    /// A name was made in a directory. The number is its hash.
    Made(InodeId, u64),
    Listed(InodeId, u32),
    /// A process has opened a file to read and write it.
    Works(u32),
}

#[derive(Clone, Copy, Debug)]
struct Trace {
    by: Process,
    at: Instant,
    reads_and_writes: bool,
}

#[derive(Debug)]
struct Recent<K, V>([HashMap<K, V>; 2]);

impl<K, V> Default for Recent<K, V> {
    fn default() -> Self {
        Self([HashMap::new(), HashMap::new()])
    }
}

impl<K: Eq + Hash, V: Copy> Recent<K, V> {
    fn get(&self, key: &K) -> Option<V> {
        self.0.iter().find_map(|table| table.get(key)).copied()
    }

    fn put(&mut self, key: K, value: V) {
        if self.0[0].len() >= ENTRIES_MIN {
            self.0[1] = std::mem::take(&mut self.0[0]);
        }
        self.0[0].insert(key, value);
    }
}

#[derive(Debug, Default)]
pub(super) struct Removers {
    hasher: RandomState,
    threads: Mutex<Recent<u32, (Process, Instant)>>,
    traces: Mutex<Recent<Deed, Trace>>,
}

impl Removers {
    /// Notes a request for `inode`.
    pub(super) fn note(&self, caller: &Caller, inode: InodeId, op: &Op) {
        let is_for_both = |flags: &u32| flags & flag::ACCESS_MODE == READ_WRITE;
        let (name, reads_and_writes) = match op {
            Op::Create { name, flags, .. } => (Some(name), is_for_both(flags)),
            Op::Mkdir { name, .. }
            | Op::Mknod { name, .. }
            | Op::Symlink { name, .. }
            | Op::Link { name, .. } => (Some(name), false),
            Op::Open { flags, .. } if is_for_both(flags) => (None, true),
            Op::Readdir { .. } => (None, false),
            _ => return,
        };
        // A journal must not be put down to the shell that has just become the database.
        let by = self.process(caller.pid, reads_and_writes && name.is_some());
        self.remember(inode, name.map(|name| &name[..]), Trace { by, at: runtime::now(), reads_and_writes });
    }

    fn remember(&self, inode: InodeId, made: Option<&[u8]>, trace: Trace) {
        let mut traces = self.traces.lock();
        if trace.reads_and_writes {
            traces.put(Deed::Works(trace.by.id), trace);
        }
        match made {
            Some(name) => traces.put(Deed::Made(inode, self.hasher.hash_one(name)), trace),
            None if trace.reads_and_writes => {}
            None => traces.put(Deed::Listed(inode, trace.by.id), trace),
        }
    }

    /// Who removes a name, and why.
    pub(super) fn of(&self, caller: &Caller, dir: InodeId, name: &[u8]) -> Remover {
        let now = runtime::now();
        let by = self.process(caller.pid, false);
        let cause = match self.cause(by, dir, name, now) {
            Cause::Removal => Cause::Removal,
            // The shell that has made the file may have become `rm` since.
            _ => self.cause(self.process(caller.pid, true), dir, name, now),
        };
        Remover { process: by.id, cause }
    }

    fn cause(&self, by: Process, dir: InodeId, name: &[u8], now: Instant) -> Cause {
        let traces = self.traces.lock();
        let own = |deed| traces.get(&deed).filter(|trace| trace.by == by);
        let is_recent = |trace: &Trace| now < trace.at + PROCESS_TERM;
        let listed = traces.get(&Deed::Listed(dir, by.id));
        match own(Deed::Made(dir, self.hasher.hash_one(name))).filter(|made| by.id > 0 || is_recent(made)) {
            Some(made) if listed.is_some_and(|listed| listed.at >= made.at) => Cause::Removal,
            Some(made) if made.reads_and_writes => Cause::Scratch,
            Some(_) => Cause::Work,
            None if by.id == 0 || listed.is_some_and(|listed| is_recent(&listed)) => Cause::Removal,
            None => own(Deed::Works(by.id)).filter(is_recent).map_or(Cause::Removal, |_| Cause::Work),
        }
    }

    fn process(&self, thread: u32, afresh: bool) -> Process {
        let now = runtime::now();
        let known = self.threads.lock().get(&thread);
        if let Some((process, _)) = known.filter(|(_, at)| !afresh && now < *at + THREAD_TERM) {
            return process;
        }
        let seen =
            caller::process(thread).map(|(id, name)| Process { id, program: self.hasher.hash_one(name) });
        self.threads.lock().put(thread, (seen.unwrap_or_default(), now));
        seen.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_at_work_if_it_removes_what_it_has_made_without_a_look_at_the_directory() {
        let removers = Removers::default();
        let dir = InodeId(2);
        let began = runtime::now();
        let [database, shell, rm] = [(7, 1), (8, 2), (8, 3)].map(|(id, program)| Process { id, program });
        let at = |secs| began + Duration::from_secs(secs);
        let did = |secs, by, made: Option<&str>, reads_and_writes| {
            removers.remember(dir, made.map(str::as_bytes), Trace { by, at: at(secs), reads_and_writes });
        };
        let causes = |secs, by| {
            ["journal", "lock", "old"].map(|name| removers.cause(by, dir, name.as_bytes(), at(secs)))
        };
        did(0, database, Some("journal"), true);
        did(0, shell, Some("lock"), false);
        assert_eq!(causes(1, database), [Cause::Scratch, Cause::Work, Cause::Work]);
        assert_eq!(causes(99, database), [Cause::Scratch, Cause::Removal, Cause::Removal]);
        assert_eq!(causes(1, shell), [Cause::Removal, Cause::Work, Cause::Removal]);
        assert_eq!(causes(1, rm), [Cause::Removal; 3]);
        did(2, database, None, false);
        assert_eq!(causes(3, database), [Cause::Removal; 3]);
        did(4, database, Some("journal"), true);
        assert_eq!(causes(5, database)[0], Cause::Scratch);
    }

    #[test]
    fn the_threads_of_a_process_are_one_remover() {
        let removers = Removers::default();
        let own = || removers.process(rustix::thread::gettid().as_raw_pid().unsigned_abs(), false);
        assert_eq!(own(), std::thread::scope(|scope| scope.spawn(own).join().unwrap()));
        assert_eq!((own().id, removers.process(0, false)), (std::process::id(), Process::default()));
    }
}
