//! Keeps most files of a huge restore in temporary files.
//!
//! Files that one program has removed from one directory within a moment come back together or not at all. So
//! only the newest of them takes part in the choice; the others are its *companions*.
//! Holds: where a name was removed twice, the order of single items matters, and no file is a companion.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::choice::Filter;
use super::{NewestFirst, Removed};
use crate::runtime::scratch;
use crate::types::sorter::{ScratchError, Sorted};
use crate::types::space::{ItemId, Trashed};
use crate::types::{FileKind, InodeId};

/// So many items stay in memory in any case: about 10 MiB.
const KEPT_MIN: usize = if cfg!(test) { 1 } else { 16_384 };
/// The length of that moment. A pause between two removals may seem so much longer than it was.
const MOMENT_NANOS: u64 = 100_000_000;

/// Files by the item that they accompany.
pub(super) type Companions = Sorted<ItemId, Trashed>;

/// Divides what `filter` keeps into items, the oldest first, and their companions.
pub(super) fn split(
    all: NewestFirst,
    mut filter: Filter,
) -> Result<(Vec<Removed>, Companions), ScratchError> {
    let mut all = all.finish()?;
    let mut wanted = scratch::sorter();
    let mut paths = scratch::sorter();
    while let Some((order, (item, origin))) = all.pop()? {
        let one = Removed { item, origin };
        if filter.keeps(&one) {
            paths.push(one.item.path.clone(), ())?;
            wanted.push(order, (one.item, origin))?;
        }
    }
    drop(all);
    let mut wanted = wanted.finish()?;
    let repeating = dirs_with_repeats(paths.finish()?)?;
    let mut kept = Vec::<Removed>::new();
    let mut companions = scratch::sorter();
    // For each directory, the index of its last file in `kept`.
    let mut last_files = BTreeMap::<InodeId, usize>::new();
    while let Some((_, (item, origin))) = wanted.pop()? {
        let one = Removed { item, origin };
        let is_alike = |other: &&Removed| {
            let facts = |of: &Removed| (of.origin, of.item.by, filter.is_asked_for(of));
            facts(other) == facts(&one) && other.item.removed.0.abs_diff(one.item.removed.0) <= MOMENT_NANOS
        };
        if one.item.path().parent().is_some_and(|dir| repeating.contains(dir)) {
            last_files.clear();
        } else if one.item.kind != FileKind::Dir && !one.is_marker() && kept.len() >= KEPT_MIN {
            if let Some(other) = last_files.get(&one.item.id.dir).map(|at| &kept[*at]).filter(is_alike) {
                companions.push(other.item.id, one.item)?;
                continue;
            }
            last_files.insert(one.item.id.dir, kept.len());
        }
        kept.push(one);
    }
    kept.reverse();
    Ok((kept, companions.finish()?))
}

fn dirs_with_repeats(mut paths: Sorted<Vec<u8>, ()>) -> Result<BTreeSet<PathBuf>, ScratchError> {
    let mut dirs = BTreeSet::new();
    while let Some((path, ())) = paths.pop()? {
        if paths.peek() == Some(&path) {
            dirs.extend(Path::new(OsStr::from_bytes(&path)).parent().map(Path::to_owned));
        }
    }
    Ok(dirs)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::calls::trash::RestoreOptions;
    use crate::testing::Fake;

    #[tokio::test]
    async fn companions_take_no_memory_and_share_the_fate_of_their_item() {
        let fake = Fake::start(1, 0).await;
        let client = fake.client().await;
        let top = Path::new("/t");
        client.set_trash("/", Some(Duration::from_secs(999))).await.unwrap();
        for dir in ["/t/old", "/t/new"] {
            client.mkdir_all(dir, 0o755).await.unwrap();
            for n in 0..20 {
                client.write(format!("{dir}/{n}"), format!("{n}")).await.unwrap();
            }
            client.remove_tree(top).await.unwrap();
        }
        let options = RestoreOptions { to: Some("/back".into()), ..RestoreOptions::default() };
        assert_eq!(client.trash_at(top, Some(Filter::new(&options))).await.unwrap().0.items.len(), 6);
        let done = client.restore_from_large_trash(top, &options).await.unwrap();
        assert_eq!((done.restored, done.left_out, done.refused.len()), (22, 22, 0));
        for n in 0..20 {
            assert_eq!(client.read(format!("/back/new/{n}")).await.unwrap(), format!("{n}").as_bytes());
        }
    }
}
