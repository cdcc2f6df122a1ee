//! Chooses the items that a restore brings back.
//!
//! Holds: in doubt an item is left out. The user hears of it and can still get it, whereas a stale journal
//! that comes back undoes a commit.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::{Removed, RestoreOptions};
use crate::types::space::Cause;
use crate::types::{FileKind, InodeId, SessionId, Timestamp};

/// Removals that follow each other within this time count as one, such as those of `find -exec rm`.
pub(super) const GAP_MS: u64 = 60_000;
/// If one process removes a whole tree, what others have removed in it counts as part of that only within
/// this time.
const TREE_GAP_MS: u64 = 5_000;

/// A process of a client.
type Program = (SessionId, u32);

impl Removed {
    fn cause(&self) -> Cause {
        self.origin.map(|origin| origin.cause).unwrap_or_default()
    }

    fn program(&self) -> Option<Program> {
        self.origin?.program
    }

    fn is_dir(&self) -> bool {
        self.item.kind == FileKind::Dir
    }
}

/// `items` are those at `path` or below it. They come, and are returned, in the order of their removal.
pub(super) fn chosen<'i>(items: &'i [Removed], path: &Path, options: &RestoreOptions) -> Vec<&'i Removed> {
    if let Some(inode) = options.inode {
        return items.iter().filter(|one| one.item.inode == inode).collect();
    }
    if let Some(since) = options.since {
        return items.iter().filter(|one| one.item.removed >= since).collect();
    }
    // Whoever names a file wants it, however it went.
    if let Some(named) =
        items.last().filter(|last| last.origin.is_some() && !last.is_dir() && last.item.path() == path)
    {
        return vec![named];
    }
    let mut last = without_older_generations(last_removal(items, Cause::Removal));
    if last.is_empty() {
        return last_removal(items, Cause::Work);
    }
    // A program that removes files of its own and then their directory has removed that tree.
    if last.iter().all(|one| one.is_dir()) {
        let dirs = BTreeSet::from_iter(last.iter().map(|dir| (dir.item.inode, dir.program())));
        let emptied =
            |one: &&Removed| one.cause() == Cause::Work && dirs.contains(&(one.item.id.dir, one.program()));
        last.extend(items.iter().filter(emptied));
        last.sort_by_key(|one| one.item.id.number);
    }
    last
}

/// The items with this cause, back to the last pause.
fn last_removal(items: &[Removed], cause: Cause) -> Vec<&Removed> {
    let candidates = || items.iter().filter(|one| one.cause() == cause);
    let of_files = BTreeSet::from_iter(candidates().filter(|one| !one.is_dir()).filter_map(Removed::program));
    let trees =
        items.iter().filter(|one| one.is_dir() && one.program().is_some_and(|by| of_files.contains(&by)));
    let trees = BTreeMap::from_iter(trees.map(|tree| (tree.item.path(), tree)));
    let is_before_tree = |one: &Removed| {
        let mut above = one.item.path().ancestors().skip(1).filter_map(|dir| trees.get(dir));
        one.origin.is_some()
            && above.any(|tree| tree.item.id.number > one.item.id.number && tree.program() != one.program())
    };
    let mut last: Vec<&Removed> = Vec::new();
    for one in candidates().rev() {
        let is_paused =
            |ms| last.last().is_some_and(|next| next.item.removed > one.item.removed.plus_millis(ms));
        if is_paused(GAP_MS) {
            break;
        }
        if !(is_paused(TREE_GAP_MS) && is_before_tree(one)) {
            last.push(one);
        }
    }
    last.reverse();
    last
}

/// A path that was removed twice was made again in between. What went with its older inode does not belong
/// beside the newer one: all below a directory, and the neighbours of a file up to the clearest break.
fn without_older_generations(mut items: Vec<&Removed>) -> Vec<&Removed> {
    let mut by_dir = BTreeMap::<&Path, Vec<&Removed>>::new();
    for &one in items.iter().filter(|one| one.origin.is_some() && !one.is_marker()) {
        by_dir.entry(one.item.path().parent().unwrap_or(Path::new(""))).or_default().push(one);
    }
    // The last item of the older generations at and below a path.
    let mut ends = BTreeMap::<&Path, u64>::new();
    for (dir, neighbours) in by_dir {
        let mut newer = BTreeMap::new();
        for (at, &one) in neighbours.iter().enumerate().rev() {
            let Some(next) = newer.insert(one.item.path(), at) else { continue };
            if one.is_dir() {
                ends.entry(one.item.path()).or_insert(one.item.id.number);
                continue;
            }
            let clearest = neighbours[at..=next].array_windows().max_by_key(|[one, other]| {
                (one.program() != other.program(), other.item.removed.0.abs_diff(one.item.removed.0))
            });
            let end = ends.entry(dir).or_default();
            *end = clearest.map_or(0, |pair| pair[0].item.id.number).max(*end);
            break;
        }
    }
    items.retain(|one| one.item.path().ancestors().all(|path| ends.get(path) < Some(&one.item.id.number)));
    items
}

/// Drops the files that make no difference to [`chosen`], so that a restore need not keep them in memory. It
/// sees all items twice: first in any order, and then the newest first.
#[derive(Default)]
pub(super) struct Filter {
    options: RestoreOptions,
    has_removals: bool,
    dirs: BTreeSet<(InodeId, Option<Program>)>,
    /// The programs that have removed a directory, until one of their files is kept.
    dir_removers: BTreeSet<Program>,
    /// The earliest time of the last removal so far.
    earliest: Option<Timestamp>,
    is_past_pause: bool,
    has_example: bool,
}

impl Filter {
    pub(super) fn new(options: &RestoreOptions) -> Self {
        Self { options: options.clone(), ..Self::default() }
    }

    pub(super) fn note(&mut self, one: &Removed) {
        self.has_removals |= one.cause() == Cause::Removal;
        if one.is_dir() {
            self.dirs.insert((one.item.inode, one.program()));
            self.dir_removers.extend(one.program());
        }
    }

    /// Whether the options select the item. `None` if they ask for the last removal.
    pub(super) fn is_asked_for(&self, one: &Removed) -> Option<bool> {
        let by_time = self.options.since.map(|since| one.item.removed >= since);
        self.options.inode.map(|inode| one.item.inode == inode).or(by_time)
    }

    pub(super) fn keeps(&mut self, one: &Removed) -> bool {
        let matters = self.is_asked_for(one).unwrap_or_else(|| self.matters_to_last_removal(one));
        // The newest of the others may be the named file, or the example of what is left out.
        matters || one.is_dir() || !std::mem::replace(&mut self.has_example, true)
    }

    fn matters_to_last_removal(&mut self, one: &Removed) -> bool {
        let cause = if self.has_removals { Cause::Removal } else { Cause::Work };
        if one.cause() != cause {
            return one.cause() == Cause::Work && self.dirs.contains(&(one.item.id.dir, one.program()));
        }
        // The first item before the pause stays, because it shows the pause.
        let is_recent = !self.is_past_pause;
        let at = one.item.removed;
        self.is_past_pause |= self.earliest > Some(at.plus_millis(GAP_MS));
        self.earliest = Some(self.earliest.map_or(at, |earliest| earliest.min(at)));
        let shows_tree = !one.is_dir() && one.program().is_some_and(|by| self.dir_removers.remove(&by));
        is_recent || shows_tree
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::codec;
    use crate::types::space::{ItemId, Origin, Trashed};

    /// Each removal is its second, its process, a letter for its cause, and its path. The process 0 stands
    /// for S3, and `-` for an item that was stored without its remover.
    fn items(history: &str) -> Vec<Removed> {
        let inode = |path: &Path| InodeId(path.as_os_str().len() as u64);
        let removed = |(number, line): (u64, &str)| {
            let [second, process, cause, path] = Vec::from_iter(line.split(' '))[..] else {
                panic!("{line}")
            };
            let kind = if path.ends_with('/') { FileKind::Dir } else { FileKind::File };
            let path = path.trim_end_matches('/');
            let at = Timestamp(0).plus_millis(1000 * second.parse::<u64>().unwrap());
            let id = ItemId { dir: inode(Path::new(path).parent().unwrap()), number };
            let fields = (inode(Path::new(path)), path.as_bytes().to_vec(), kind, 0_u64, 0_u32, at, at, id);
            let item: Trashed = codec::decode(&codec::encode(&fields).unwrap()).unwrap();
            let cause =
                [("w", Cause::Work), ("s", Cause::Scratch)].into_iter().find(|(letter, _)| *letter == cause);
            let origin = process.parse().ok().map(|process| Origin {
                program: (process > 0).then_some((SessionId(1), process)),
                cause: cause.map(|(_, cause)| cause).unwrap_or_default(),
                is_marker: false,
            });
            Removed { item, origin }
        };
        Vec::from_iter((1..).zip(history.split(", ")).map(removed))
    }

    fn filtered(history: &str, options: &RestoreOptions) -> Vec<Removed> {
        let all = items(history);
        let mut filter = Filter::new(options);
        all.iter().for_each(|one| filter.note(one));
        let mut kept = Vec::from_iter(all.into_iter().rev().filter(|one| filter.keeps(one)));
        kept.reverse();
        kept
    }

    #[test]
    fn the_filter_drops_earlier_removals_and_changes_no_choice() {
        let plain = RestoreOptions::default();
        let long = "1 7 r /d/old, 99 7 w /d/lock, ".repeat(500) + "99 8 r /d/new";
        assert_eq!(filtered(&long, &plain).len(), 3);
        let since = RestoreOptions { since: Some(Timestamp(0).plus_millis(550_000)), ..plain.clone() };
        let inode = RestoreOptions { inode: Some(InodeId(4)), ..plain.clone() };
        let mut state = 1_u32;
        let mut draw = |below: usize| {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            (state >> 16) as usize % below
        };
        for story in 0..2000 {
            let mut second = 500;
            let lines = (0..=story % 14).map(|_| {
                second = second + [0, 30, 31, 40, 70, 100][draw(6)] - 30;
                let process = ["7", "8", "9", "0", "-"][draw(5)];
                let cause = ["r", "w", "w", "s"][draw(4)];
                let path = ["/d", "/d/", "/d/a", "/d/b", "/d/t/", "/d/t/f", "/d/t/g"][draw(7)];
                format!("{second} {process} {cause} {path}")
            });
            let history = Vec::from_iter(lines).join(", ");
            for options in [&plain, &since, &inode] {
                let [all, few] = [items(&history), filtered(&history, options)].map(|items| {
                    Vec::from_iter(chosen(&items, Path::new("/d"), options).iter().map(|one| one.item.id))
                });
                assert_eq!(all, few, "{history}");
            }
        }
    }

    fn restored(path: &str, history: &str) -> String {
        let items = filtered(history, &RestoreOptions::default());
        let chosen = chosen(&items, Path::new(path), &RestoreOptions::default());
        Vec::from_iter(chosen.iter().map(|one| one.item.path().display().to_string())).join(" ")
    }

    #[test]
    fn a_plain_restore_undoes_the_last_removal_and_no_work() {
        for (history, expected) in [
            // A commit, and `rm -rf` at once; by the same process too.
            ("1 7 s /d/journal, 1 8 r /d/db, 1 8 r /d/", "/d/db /d"),
            ("1 7 s /d/journal, 1 7 r /d/db, 1 7 r /d/", "/d/db /d"),
            // A database that was never removed.
            ("1 8 r /d/notes, 2 7 s /d/journal, 99 7 w /d/lock", "/d/notes"),
            ("1 7 s /d/journal", ""),
            // Many processes, and requests of S3.
            ("1 7 r /d/old, 70 8 r /d/a, 90 9 r /d/b, 120 10 r /d/", "/d/a /d/b /d"),
            ("1 0 r /d/a, 30 0 r /d/b, 30 0 r /d/", "/d/a /d/b /d"),
            // What another process has removed some time before an `rm -rf`.
            ("1 7 r /d/stale, 11 8 r /d/a, 12 9 r /d/b, 12 9 r /d/", "/d/a /d/b /d"),
            // Two generations of a directory, and of its files.
            ("1 7 r /d/wal, 1 7 r /d/, 2 8 r /d/db, 2 8 r /d/", "/d/db /d"),
            ("1 7 r /d/db, 1 7 r /d/wal, 2 8 r /d/a, 9 8 r /d/db", "/d/a /d/db"),
            ("1 0 r /d/db, 1 0 r /d/wal, 9 0 r /d/a, 9 0 r /d/db", "/d/a /d/db"),
            ("1 7 r /d/a, 2 8 r /d/t/f, 3 9 r /d/t/f", "/d/a /d/t/f"),
            // A script removes its own results.
            ("1 7 w /d/a, 1 7 w /d/b", "/d/a /d/b"),
            ("1 6 w /d/lock, 1 7 w /d/a, 1 7 r /d/", "/d/a /d"),
            ("1 - r /d/old, 70 - r /d/journal, 90 - r /d/db, 90 - r /d/", "/d/journal /d/db /d"),
        ] {
            assert_eq!(restored("/d", history), expected, "{history}");
        }
        assert_eq!(restored("/d/journal", "1 7 s /d/journal"), "/d/journal");
    }
}
