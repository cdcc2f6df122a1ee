//! The names that programs here may know: those that they have listed, made or heard of.
//!
//! After a gap, nothing else tells which names have gone. `rescan` compares these with the cluster's.
//! Holds: the names are bounded. A directory whose names were dropped says so, while the kernel has it.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Inotify;
use super::echo::Echo;
use crate::fs::kernel::number_of;
use crate::runtime::{self, Instant};
use crate::types::FileKind;

/// Memory for names: about 500,000. Beyond that half of them go, first those farthest from a named directory.
const KNOWN_LEN_MAX: usize = 64 << 20;
/// The memory of a name besides its bytes, about.
const NAME_OVERHEAD: usize = 112;
/// No feed reaches deeper.
const DEPTH_MAX: usize = 256;

/// A name and the `st_ino` of its inode. Programs may know several inodes under one name.
pub(super) type KnownLink = (Arc<[u8]>, u64);

#[derive(Clone, Debug, Default)]
pub(super) struct KnownListing {
    /// Each with its kind, and since when programs may know it. `None` if an echo tells all of them.
    pub(super) links: HashMap<KnownLink, (FileKind, Option<Instant>)>,
    /// True if a program has read the directory.
    pub(super) is_read: bool,
    /// True if the names were dropped for lack of room.
    pub(super) is_lost: bool,
}

#[derive(Debug, Default)]
pub(super) struct KnownNames {
    /// The known names in each directory, by its `st_ino`.
    pub(super) dirs: HashMap<u64, KnownListing>,
    /// The directories of `-o notify`, by the index of their feed.
    pub(super) tops: HashMap<usize, u64>,
    len: usize,
}

fn weight(link: &KnownLink) -> usize {
    NAME_OVERHEAD + link.0.len()
}

impl KnownNames {
    fn add(&mut self, dir: u64, link: KnownLink, kind: FileKind) {
        if let Some(listing) = self.dirs.get_mut(&dir).filter(|listing| !listing.is_lost) {
            listing.links.entry(link).or_insert_with_key(|link| {
                self.len += weight(link);
                (kind, Some(runtime::now()))
            });
        }
    }

    pub(super) fn remove(&mut self, dir: u64, link: &KnownLink) {
        if self.dirs.get_mut(&dir).and_then(|listing| listing.links.remove(link)).is_some() {
            self.len -= weight(link);
        }
    }

    fn remove_dir(&mut self, dir: u64) {
        self.len -=
            self.dirs.remove(&dir).map_or(0, |listing| listing.links.keys().map(weight).sum::<usize>());
    }

    fn shrink(&mut self, len_max: usize, parent_of: impl Fn(u64) -> Option<u64>) {
        let tops: HashSet<u64> = self.tops.values().copied().collect();
        let depth = |dir| {
            let mut way = std::iter::successors(Some(dir), |dir| parent_of(*dir)).take(DEPTH_MAX);
            way.position(|dir| tops.contains(&dir)).unwrap_or(DEPTH_MAX)
        };
        let filled = self.dirs.iter().filter(|(_, listing)| !listing.links.is_empty());
        let mut ranks = Vec::from_iter(filled.map(|(dir, listing)| (depth(*dir), listing.links.len(), *dir)));
        ranks.sort_unstable();
        while self.len > len_max
            && let Some((.., dir)) = ranks.pop()
        {
            self.remove_dir(dir);
            self.dirs.insert(dir, KnownListing { is_read: true, is_lost: true, ..KnownListing::default() });
        }
    }

    /// `top`, and the directories that are known below it.
    pub(super) fn below(&self, top: u64) -> Vec<u64> {
        let mut found = HashSet::new();
        let mut left = vec![top];
        while let Some(dir) = left.pop() {
            if let Some(listing) = self.dirs.get(&dir)
                && found.insert(dir)
            {
                left.extend(listing.links.keys().map(|link| link.1));
            }
        }
        found.into_iter().collect()
    }
}

/// [`KnownNames`] on their way to the next program.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct HandedNames(Vec<HandedListing>);

#[derive(Debug, Serialize, Deserialize)]
struct HandedListing {
    dir: u64,
    links: Vec<(KnownLink, FileKind)>,
    is_read: bool,
    is_lost: bool,
}

impl Inotify {
    /// Notes that a program reads a directory.
    pub(in crate::fs) fn note_listing(&self, dir: u64) {
        if self.state.is_on() {
            self.state.known.lock().dirs.entry(dir).or_default().is_read = true;
        }
    }

    /// Notes that a program learns of a name.
    pub(in crate::fs) fn note_known(&self, dir: u64, name: &[u8], (number, kind): (u64, FileKind)) {
        let state = &self.state;
        let kernel = &self.kernel;
        if !state.is_on() {
            return;
        }
        let mut known = state.known.lock();
        if !known.dirs.contains_key(&dir) && kernel.has(self.kernel.inode(dir)) {
            known.dirs.insert(dir, KnownListing::default());
        }
        known.add(dir, (name.into(), number), kind);
        if known.len > KNOWN_LEN_MAX {
            known.shrink(KNOWN_LEN_MAX / 2, |dir| kernel.parent(dir));
        }
    }

    /// Forgets the names in a directory that the kernel has dropped, because nobody watches it.
    pub(in crate::fs) fn forget_known_names(&self, node: u64) {
        if self.state.is_on() && !self.kernel.has(self.kernel.inode(node)) {
            self.state.known.lock().remove_dir(number_of(node));
        }
    }

    /// Notes an echo that enters the queue, so that a rescan need not wait for it.
    pub(super) fn note_queued(&self, echo: &Echo) {
        for (place, since) in echo.names().into_iter().zip([Some(runtime::now()), None]) {
            let Some((dir, name)) = place else { continue };
            self.note_known(*dir, name, (echo.number, echo.kind));
            let mut known = self.state.known.lock();
            let link = (name.clone(), echo.number);
            if let Some(noted) = known.dirs.get_mut(dir).and_then(|listing| listing.links.get_mut(&link)) {
                noted.1 = since;
            }
        }
    }

    /// Notes the step of an echo that watchers have heard. Only now a name ends: a handover drops the queue.
    pub(super) fn note_raised(&self, echo: &Echo) {
        let [from, to] = echo.names();
        let ended = [from.zip(Some(echo.number)), to.zip(echo.loser.map(|loser| loser.0))];
        for ((dir, name), number) in ended.into_iter().flatten() {
            self.state.known.lock().remove(*dir, &(name.clone(), number));
        }
        if let Some((dir, name)) = to {
            self.note_known(*dir, name, (echo.number, echo.kind));
        }
    }

    pub(crate) fn handed_names(&self) -> HandedNames {
        let handed = |(dir, listing): (&u64, &KnownListing)| HandedListing {
            dir: *dir,
            links: listing.links.iter().map(|(link, (kind, _))| (link.clone(), *kind)).collect(),
            is_read: listing.is_read,
            is_lost: listing.is_lost,
        };
        HandedNames(self.state.known.lock().dirs.iter().map(handed).collect())
    }

    pub(crate) fn inherit_names(&self, handed: HandedNames) {
        let mut known = self.state.known.lock();
        for HandedListing { dir, links, is_read, is_lost } in handed.0 {
            known.dirs.insert(dir, KnownListing { is_read, is_lost, ..KnownListing::default() });
            links.into_iter().for_each(|(link, kind)| known.add(dir, link, kind));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_outside_the_named_directories_go_first_and_then_the_deepest() {
        let top = 2;
        let inner = 3;
        let outside = 4;
        let mut known = KnownNames { tops: [(0, top)].into(), ..KnownNames::default() };
        for dir in [top, inner, outside] {
            known.dirs.insert(dir, KnownListing::default());
            known.add(dir, (b"f"[..].into(), 9), FileKind::File);
        }
        for lost in [[false, false, true], [false, true, true]] {
            known.shrink(known.len - 1, |dir| (dir == inner).then_some(top));
            assert_eq!([top, inner, outside].map(|dir| known.dirs[&dir].is_lost), lost);
        }
    }
}
