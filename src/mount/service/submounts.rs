//! The mounts inside the directories of a filesystem, which must come back with it after a crash.
//!
//! The kernel detaches a submount as soon as a lookup of its directory fails. So the supervisor notes
//! them while the program lives, and passes them to `crash_recovery`.
//! Holds: no copy of a mount keeps a disk busy that its user has unmounted. Such a mount is copied only after
//! the crash, if it is still there.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::mount::{OpenTreeFlags, open_tree};
use serde::{Deserialize, Serialize};

use crate::fuse::mountinfo::{self, Changes, Line};
use crate::ipc::IpcStream;
use crate::runtime::{self, Instant};

/// A mount that has left the table is kept for this long, because it may be the first sign of a crash.
const GRACE: Duration = Duration::from_secs(1);
/// Shortest time between two looks at the table, which may have thousands of lines.
const LOOK_GAP: Duration = Duration::from_millis(50);

/// What one mount of the filesystem shows, and how.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Shown {
    /// The kernel's number of its root.
    pub(super) inode: u64,
    /// The last known path of its root in the filesystem.
    pub(super) root: OsString,
    pub(super) flags: Vec<String>,
}

impl Shown {
    pub(super) fn of(line: &Line) -> Option<Self> {
        Some(Self { inode: line.open()?.1, root: line.root().into(), flags: line.flags.clone() })
    }
}

/// A submount. Programs of other versions read this.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct NotedSubmount {
    /// The number of the outermost mount of the filesystem around it.
    pub(super) outer: u64,
    /// Its path below the directory of `outer`.
    pub(super) below: OsString,
    /// If it is a mount of the same filesystem.
    pub(super) own: Option<Shown>,
    /// A copy of any other mount.
    #[serde(skip)]
    pub(super) tree: Option<Arc<OwnedFd>>,
}

#[derive(Debug)]
struct TrackedSubmount {
    noted: NotedSubmount,
    line: Line,
    gone: Option<Instant>,
}

/// The mounts inside the filesystem with one device number.
#[derive(Clone, Debug)]
pub struct Submounts {
    device: String,
    /// Only threads that may block take this lock.
    kept: Arc<Mutex<Vec<TrackedSubmount>>>,
}

/// For each line of `table`, the outermost mount of `device` that holds it in a subdirectory.
pub(super) fn outer_mounts<'t>(table: &'t [Line], device: &str) -> Vec<Option<&'t Line>> {
    let by_id: BTreeMap<u64, &Line> = table.iter().map(|line| (line.entry.id, line)).collect();
    let outer = |line: &'t Line| {
        let parent = |line: &&'t Line| {
            if line.parent == line.entry.id { None } else { by_id.get(&line.parent).copied() }
        };
        let above = std::iter::successors(Some(line), parent).take(table.len());
        above.filter(|above| above.entry.device == device && above.entry.dir != line.entry.dir).last()
    };
    table.iter().map(outer).collect()
}

fn copy_of(line: &Line) -> Option<Arc<OwnedFd>> {
    let flags =
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
    open_tree(line.open()?.0, "", flags).ok().map(Arc::new)
}

impl Submounts {
    pub(super) fn new(device: String) -> Self {
        Self { device, kept: Arc::default() }
    }

    /// Follows the table of mounts. Dropping the future loses nothing.
    #[macros::boxed]
    pub async fn follow(&self) -> Infallible {
        let Err(error): io::Result<Infallible> = async {
            let changes = Changes::watch()?;
            loop {
                let some_are_gone = self.look(false).await;
                runtime::sleep(LOOK_GAP).await;
                if some_are_gone {
                    runtime::timeout(GRACE, changes.next()).await.unwrap_or(Ok(()))?;
                } else {
                    changes.next().await?;
                }
            }
        }
        .await;
        logs::warn!(%error, "cannot watch the table of mounts: a crash may drop the mounts inside this one");
        std::future::pending().await
    }

    /// Reads the table. True if some noted mounts have left it.
    #[macros::boxed]
    pub async fn look(&self, is_dead: bool) -> bool {
        let this = self.clone();
        runtime::blocking("submounts", move || this.note(&mountinfo::lines(), is_dead)).await
    }

    fn note(&self, table: &[Line], is_dead: bool) -> bool {
        let outers = outer_mounts(table, &self.device);
        let mut all = self.kept.lock();
        let outside = table.iter().zip(&outers).filter(|(_, outer)| outer.is_none());
        let outside: BTreeSet<&str> = outside.map(|(line, _)| line.entry.device.as_str()).collect();
        let may_copy = |Line { entry, .. }: &Line| {
            is_dead || outside.contains(entry.device.as_str()) || matches!(&*entry.fs_type, "tmpfs" | "ramfs")
        };
        let mut before = std::mem::take(&mut *all);
        let now = runtime::now();
        for (line, outer) in table.iter().zip(outers) {
            let Some(outer) = outer else { continue };
            let Ok(below) = line.entry.dir.strip_prefix(&outer.entry.dir) else { continue };
            let is_same = |kept: &TrackedSubmount| {
                let was = &kept.line.entry;
                let is = &line.entry;
                (was.id, &was.device, &was.root, &kept.line.flags)
                    == (is.id, &is.device, &is.root, &line.flags)
            };
            let old = before.iter().position(is_same).map(|at| before.remove(at).noted);
            let (mut own, mut tree) = old.map_or((None, None), |old| (old.own, old.tree));
            if line.entry.device == self.device {
                own = own.or_else(|| Shown::of(line));
            } else if may_copy(line) {
                tree = tree.or_else(|| copy_of(line));
            }
            let noted = NotedSubmount { outer: outer.entry.id, below: below.into(), own, tree };
            all.push(TrackedSubmount { noted, line: line.clone(), gone: None });
        }
        for mut kept in before {
            let is_replaced =
                all.iter().any(|new| new.gone.is_none() && new.line.entry.dir == kept.line.entry.dir);
            let has_outer = table
                .iter()
                .any(|line| line.entry.id == kept.noted.outer && line.entry.device == self.device);
            let is_recent = now.saturating_duration_since(*kept.gone.get_or_insert(now)) < GRACE;
            if has_outer && !is_replaced && (is_dead || is_recent) {
                all.push(kept);
            }
        }
        all.iter_mut().filter(|kept| !may_copy(&kept.line)).for_each(|kept| kept.noted.tree = None);
        all.iter().any(|kept| kept.gone.is_some())
    }

    /// After [`Submounts::look`].
    pub(super) async fn noted(&self) -> Vec<NotedSubmount> {
        let kept = self.kept.clone();
        runtime::blocking("submounts", move || kept.lock().iter().map(|kept| kept.noted.clone()).collect())
            .await
    }

    /// Passes the mounts to the program that mounts anew.
    #[macros::boxed]
    pub async fn send(&self, link: &IpcStream) -> io::Result<()> {
        let all = self.noted().await;
        link.send(&Vec::from_iter(all.iter().map(|noted| (noted, noted.tree.is_some())))).await?;
        link.send_descriptors(all.into_iter().filter_map(|noted| noted.tree).collect()).await
    }
}

/// The counterpart of [`Submounts::send`].
pub(super) async fn receive(link: &IpcStream) -> io::Result<Vec<NotedSubmount>> {
    let all: Vec<(NotedSubmount, bool)> = link.receive().await?;
    let mut trees = link.receive_descriptors().await?.into_iter().map(Arc::new);
    let with_tree = |(noted, has_tree): (NotedSubmount, bool)| NotedSubmount {
        tree: if has_tree { trees.next() } else { None },
        ..noted
    };
    Ok(all.into_iter().map(with_tree).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(id: u64, parent: u64, device: &str, dir: &str) -> Line {
        let text = format!("{id} {parent} {device} / /nowhere{dir} rw - ext4 x rw");
        Line { entry: mountinfo::parse(text.as_bytes()).remove(0), parent, flags: Vec::new() }
    }

    #[tokio::test]
    async fn a_mount_that_the_crash_detaches_stays_noted() {
        let table = [
            line(1, 1, "8:1", ""),
            line(2, 1, "8:2", "/m/hidden"),
            line(3, 1, "0:50", "/m"),
            line(4, 3, "8:3", "/m/a"),
            line(5, 4, "0:50", "/m/a/b"),
        ];
        let submounts = Submounts::new("0:50".into());
        let noted = async || Vec::from_iter(submounts.noted().await.into_iter().map(|n| (n.outer, n.below)));
        let both = vec![(3, OsString::from("a")), (3, "a/b".into())];
        assert!(!submounts.note(&table, false));
        assert_eq!(noted().await, both);
        assert!(submounts.note(&table[..3], false) && submounts.note(&table[..3], true));
        assert_eq!(noted().await, both);

        submounts.kept.lock()[1].gone = Some(runtime::now() - GRACE);
        submounts.note(&table[..3], false);
        assert_eq!(noted().await, both[..1], "its user has unmounted the other one");
        submounts.note(&table[..2], true);
        assert!(noted().await.is_empty());
    }
}
