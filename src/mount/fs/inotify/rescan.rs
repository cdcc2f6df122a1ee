//! Makes the echoes that lead watchers from the names that they know to the true ones, after a gap.
//!
//! Holds: all departures come before all arrivals, so that a watcher ends with the watch of a moved
//! directory. A call that fails can be repeated. Clocks only choose between ATTRIB and a stronger event.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use super::Inotify;
use super::echo::{Echo, EchoName, EchoStep, Touch};
use super::known::KnownLink;
use crate::client::ClientError;
use crate::fs::convert::errno;
use crate::fuse::Errno;
use crate::runtime::{self, Instant};
use crate::types::{Attr, Cookie, FileKind, Query};

/// How far a change time may lie before its commit, by write-back and by the difference of the clocks.
const CLOCK_SLACK: Duration = Duration::from_mins(2);

enum Task {
    /// Compare a directory if it lies below the top.
    Departures(u64),
    Arrivals(u64, Cookie),
    /// Announce the top itself.
    Top,
    Nudges,
}

pub(super) struct Rescan {
    top: u64,
    /// No change from before this moment is missing.
    complete_at: Option<Instant>,
    /// The stack of remaining tasks.
    tasks: Vec<Task>,
    /// Whether each directory lies below the top.
    is_inside: HashMap<u64, bool>,
    departed: HashSet<EchoName>,
}

impl Rescan {
    /// Plans the rescan of all directories that the kernel has below `top`, which `is_new` at its path or
    /// not.
    pub(super) fn after_gap(inotify: &Inotify, top: u64, is_new: bool, complete_at: Option<Instant>) -> Self {
        let kernel = &inotify.kernel;
        let mut dirs = BTreeSet::from_iter(kernel.numbers().into_iter().filter(|node| kernel.is_dir(*node)));
        dirs.extend(inotify.state.known.lock().dirs.keys());
        let mut last = vec![Task::Nudges];
        last.extend((is_new && inotify.kernel.inode(top) != inotify.kernel.root()).then_some(Task::Top));
        Self::new(top, complete_at, &Vec::from_iter(dirs), last)
    }

    /// Plans the rescan of a directory whose changes the key could not see until now.
    pub(super) fn of_opened(inotify: &Inotify, top: u64) -> Self {
        Self::new(top, None, &inotify.state.known.lock().below(top), Vec::new())
    }

    fn new(top: u64, complete_at: Option<Instant>, dirs: &[u64], mut tasks: Vec<Task>) -> Self {
        tasks.extend(dirs.iter().rev().map(|dir| Task::Arrivals(*dir, Cookie(0))));
        tasks.extend(dirs.iter().map(|dir| Task::Departures(*dir)));
        Self { top, complete_at, tasks, is_inside: [(top, true)].into(), departed: HashSet::new() }
    }

    /// The next echoes, or `None` at the end.
    pub(super) async fn next(&mut self, inotify: &Inotify) -> Result<Option<Vec<Echo>>, ClientError> {
        let Some(task) = self.tasks.pop() else { return Ok(None) };
        let echoes = match task {
            Task::Departures(dir) => self.departures(inotify, dir).await,
            Task::Arrivals(dir, after) => self.arrivals(inotify, dir, after).await,
            Task::Top => inotify.place_of_dir(inotify.kernel.inode(self.top)).await.map(|place| {
                Vec::from_iter(place.map(|at| Echo::of((self.top, FileKind::Dir), EchoStep::Find(at))))
            }),
            Task::Nudges => Ok(inotify.kernel.numbers().into_iter().map(Echo::nudge).collect()),
        };
        match echoes {
            Err(error) if is_out_of_sight(&error) => Ok(Some(Vec::new())),
            echoes => echoes.map(Some).inspect_err(|_| self.tasks.push(task)),
        }
    }

    async fn lies_inside(&mut self, inotify: &Inotify, mut dir: u64) -> Result<bool, ClientError> {
        let mut way = HashSet::new();
        while !self.is_inside.contains_key(&dir)
            && inotify.kernel.inode(dir) != inotify.kernel.root()
            && way.insert(dir)
        {
            let parent = inotify
                .reader_of(inotify.kernel.inode(dir))
                .await?
                .parent_of(inotify.kernel.inode(dir))
                .await?;
            dir = inotify.kernel.number(parent.attr.inode);
        }
        let is_inside = self.is_inside.get(&dir) == Some(&true);
        self.is_inside.extend(way.into_iter().map(|dir| (dir, is_inside)));
        Ok(is_inside)
    }

    async fn departures(&mut self, inotify: &Inotify, dir: u64) -> Result<Vec<Echo>, ClientError> {
        if !self.lies_inside(inotify, dir).await? {
            return Ok(Vec::new());
        }
        let known = &inotify.state.known;
        let listing = known.lock().dirs.get(&dir).cloned().unwrap_or_default();
        if listing.is_lost {
            // A watcher of the parent forgets all that was inside, and lists it again.
            let place =
                if dir == self.top { None } else { inotify.place_of_dir(inotify.kernel.inode(dir)).await? };
            known.lock().dirs.entry(dir).and_modify(|listing| listing.is_lost = false);
            self.departed.extend(place.clone());
            return Ok(Vec::from_iter(place.map(|at| Echo::departure((dir, FileKind::Dir), at, true))));
        }
        let reader = inotify.reader_of(inotify.kernel.inode(dir)).await?;
        let mut gone = listing.links;
        let mut without_file: HashSet<_> = gone.keys().map(|link| link.0.clone()).collect();
        let mut next = Some(Cookie(0));
        while let Some(after) = next
            && !gone.is_empty()
        {
            let (entries, is_end) =
                reader.readdir_page(inotify.kernel.inode(dir), after, Query::READDIR_MAX, false).await?;
            next = if is_end { None } else { entries.last().map(|last| last.cookie) };
            for entry in entries {
                gone.remove(&(entry.name.as_bytes().into(), inotify.kernel.number(entry.inode)));
                if entry.kind != FileKind::Dir {
                    without_file.remove(entry.name.as_bytes());
                }
            }
        }
        let mut echoes = Vec::new();
        for ((name, number), (kind, _)) in gone {
            self.departed.insert((dir, name.clone()));
            if kind != FileKind::Dir && !without_file.contains(&name) {
                // The arrival of the new file says it all.
                known.lock().remove(dir, &(name, number));
                continue;
            }
            let lives_on = kind == FileKind::Dir
                && match reader.getattr(inotify.kernel.inode(number)).await {
                    Err(error) if is_out_of_sight(&error) => false,
                    attr => attr?.nlink > 0,
                };
            echoes.push(Echo::departure((number, kind), (dir, name), lives_on));
        }
        Ok(echoes)
    }

    async fn arrivals(
        &mut self,
        inotify: &Inotify,
        dir: u64,
        after: Cookie,
    ) -> Result<Vec<Echo>, ClientError> {
        if self.is_inside.get(&dir) != Some(&true) {
            return Ok(Vec::new());
        }
        let reader = inotify.reader_of(inotify.kernel.inode(dir)).await?;
        let (entries, is_end) =
            reader.page_with_attrs(inotify.kernel.inode(dir), after, Query::READDIR_MAX).await?;
        if !is_end {
            self.tasks.extend(entries.last().map(|last| Task::Arrivals(dir, last.cookie)));
        }
        let mut echoes = Vec::new();
        for entry in entries {
            let attr = &entry.seen.attr;
            let file = (inotify.kernel.number(attr.inode), attr.kind);
            let at: EchoName = (dir, entry.name.as_bytes().into());
            let is_recent = self.is_recent(attr);
            let is_new = self.departed.contains(&at)
                || self.is_new(inotify, dir, &(at.1.clone(), file.0)).unwrap_or(is_recent);
            echoes.extend(is_new.then(|| Echo::of(file, EchoStep::Find(at.clone()))));
            let is_written = attr.kind == FileKind::File && (is_new || is_recent);
            echoes.push(Echo::of(
                file,
                EchoStep::Touch(at, if is_written { Touch::Write } else { Touch::Attrib }),
            ));
        }
        Ok(echoes)
    }

    /// Whether a watcher may have missed a name. `None` if no program has listed its directory.
    fn is_new(&self, inotify: &Inotify, dir: u64, link: &KnownLink) -> Option<bool> {
        let known = inotify.state.known.lock();
        let listing = known.dirs.get(&dir)?;
        match listing.links.get(link) {
            // The program that has listed a name during the gap need not be the watcher.
            Some((_, since)) => Some(*since > self.complete_at),
            None => listing.is_read.then_some(true),
        }
    }

    fn is_recent(&self, attr: &Attr) -> bool {
        let age_secs = runtime::wall_clock().secs() - attr.ctime.secs();
        self.complete_at.is_none_or(|at| age_secs <= (at.elapsed() + CLOCK_SLACK).as_secs().cast_signed())
    }
}

/// True if a directory is gone, or closed to the key. The feed reports its return.
pub(super) fn is_out_of_sight(error: &ClientError) -> bool {
    matches!(errno(error), Errno::NOENT | Errno::STALE | Errno::NOTDIR | Errno::ACCESS | Errno::PERM)
}
