//! Decides which dumps a new one may displace, under one name or in the directory of `--rotate`.
//!
//! Holds: rotation removes a dump only if its header shows an earlier state of the same filesystem. Names and
//! clocks prove nothing: a metadata server that has lost its disk may found a new cluster by itself.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::contents::DumpContents;
use super::file::{DumpFault, DumpReader};
use crate::cli::backup::sync_dir;
use crate::cli::{Failure, text};
use crate::meta::calendar;
use crate::runtime;
use crate::types::{ClusterId, DumpStamp, LogIndex, Timestamp};

const NAME_START: &str = "hourly-";
const NAME_END: &str = "Z.dump";
const SECOND_NS: i64 = 1_000_000_000;

/// The path for a new dump. Waits for the next second, so that no earlier run has had the same name.
pub(super) async fn next_in(dir: &Path) -> Result<PathBuf, Failure> {
    if !dir.is_dir() {
        return Err(Failure::usage(format!("--rotate needs a directory, but {} is none", dir.display())));
    }
    let now = runtime::wall_clock().0;
    let rest = SECOND_NS - now.rem_euclid(SECOND_NS);
    runtime::sleep(Duration::from_nanos(rest.unsigned_abs())).await;
    let time = calendar::utc(Timestamp(now + rest)).strftime("%Y-%m-%dT%H%M%S");
    Ok(dir.join(format!("{NAME_START}{time}{NAME_END}")))
}

/// The clusters that have held the filesystem of `new`, the oldest first. Each comes with the last log index
/// that went into `new`.
fn history(new: &DumpContents) -> impl Iterator<Item = (ClusterId, LogIndex)> {
    let own = (new.header.stamp.cluster, new.header.stamp.index);
    new.lineage.iter().map(|restored| (restored.cluster, restored.index)).chain([own])
}

/// The place of `old` in the history of `new`; `None` if it is no earlier state of that filesystem.
fn place(old: &DumpStamp, new: &DumpContents) -> Option<(usize, LogIndex)> {
    Some((history(new).position(|(cluster, last)| cluster == old.cluster && old.index <= last)?, old.index))
}

fn stamp_of(file: &Path) -> Result<DumpStamp, DumpFault> {
    Ok(DumpReader::new(File::open(file)?)?.header.stamp)
}

fn failed(path: &Path, error: &io::Error) -> Failure {
    Failure::new(format!("{}: {error}", path.display()))
}

/// The rotated dumps in the directory of `file`.
fn beside(file: &Path) -> Result<Vec<PathBuf>, Failure> {
    let dir = file.with_file_name("");
    let entries = fs::read_dir(&dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let is_dump = |entry: &fs::DirEntry| {
        entry
            .file_name()
            .to_str()
            .is_some_and(|name| name.starts_with(NAME_START) && name.ends_with(NAME_END))
    };
    let paths = entries.map_err(|e| failed(&dir, &e))?.into_iter().filter(is_dump).map(|entry| entry.path());
    Ok(paths.filter(|path| path.is_file()).collect())
}

/// Moves `file` aside if it is the dump of another cluster, unless `new` descends from it. Fails instead if
/// `new` has no files, or if the other name holds anything but an earlier dump of that cluster.
pub(super) fn make_way(file: &Path, new: &DumpContents) -> Result<(), Failure> {
    let is_foreign = |old: &DumpStamp| old.cluster != new.header.stamp.cluster && place(old, new).is_none();
    let Some(old) = stamp_of(file).ok().filter(is_foreign) else { return Ok(()) };
    let aside = file.with_added_extension(format!("cluster-{}", old.cluster));
    let is_free = !aside.exists()
        || stamp_of(&aside).is_ok_and(|kept| kept.cluster == old.cluster && kept.index <= old.index);
    let what = format!("a dump of the cluster {}, whose state this cluster does not have", old.cluster);
    if new.inode_count <= 1 || !is_free {
        return Err(Failure::new(format!(
            "{} is {what}; nothing was written. Name another file, or remove that one if you will never restore it",
            file.display()
        )));
    }
    fs::rename(file, &aside).map_err(|e| failed(&aside, &e))?;
    text::complain(&format!("warning: {} was {what}; it is kept as {}", file.display(), aside.display()));
    Ok(())
}

/// Where a rotated dump goes: to `file`, or into a subdirectory if the dumps beside `file` are of another
/// filesystem. Among them, it would pass for their newest.
pub(super) fn destination(file: &Path, new: &DumpContents) -> Result<PathBuf, Failure> {
    if new.inode_count <= 1 {
        return Err(Failure::new(
            "the cluster has no files, so no dump was written or removed. If it has lost its metadata, restore \
             the newest dump: see `pohmelfs restore --help`",
        ));
    }
    let stamps = Vec::from_iter(beside(file)?.iter().filter_map(|old| stamp_of(old).ok()));
    if stamps.is_empty() || history(new).any(|(cluster, _)| stamps.iter().any(|old| old.cluster == cluster)) {
        return Ok(file.into());
    }
    let top = file.with_file_name("");
    let own = file.with_file_name(format!("cluster-{}", new.header.stamp.cluster));
    let made = DirBuilder::new().recursive(true).mode(0o700).create(&own);
    made.and_then(|()| sync_dir(&top)).map_err(|e| failed(&own, &e))?;
    text::complain(&format!(
        "warning: {} has the dumps of another cluster, so this one goes into {}. Restore the newest of them if \
         this cluster has lost its metadata; otherwise move them away",
        top.display(),
        own.display()
    ));
    Ok(own.join(file.file_name().unwrap_or_default()))
}

/// Keeps `count` dumps in the history of `new`, which is durable in `file`.
pub(super) fn prune(file: &Path, new: &DumpContents, count: usize) -> Result<(), Failure> {
    let mut earlier = Vec::new();
    for old in beside(file)?.into_iter().filter(|old| old != file) {
        let stays =
            |why: &str| text::complain(&format!("{} stays until you remove it: {why}", old.display()));
        match stamp_of(&old).map(|stamp| place(&stamp, new)) {
            Ok(None) => stays("it has a state that this cluster does not have"),
            Ok(place) => earlier.push((place, old)),
            // An empty file holds nothing, and goes first.
            Err(_) if old.metadata().is_ok_and(|found| found.len() == 0) => earlier.push((None, old)),
            Err(fault) => stays(&fault.to_string()),
        }
    }
    earlier.sort();
    for (_, old) in earlier.iter().rev().skip(count.saturating_sub(1)) {
        fs::remove_file(old).map_err(|e| {
            Failure::new(format!("the dump is complete, but {} cannot be removed: {e}", old.display()))
        })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::file::{DumpHeader, DumpWriter};
    use super::*;
    use crate::namespace::Restored;
    use crate::types::{StateHash, Timestamp};

    fn state(cluster: u128, index: u64) -> DumpContents {
        let stamp = DumpStamp { cluster: ClusterId(cluster), index: LogIndex(index), ..DumpStamp::default() };
        DumpContents { inode_count: 2, ..DumpContents::new(DumpHeader { stamp, program: String::new() }) }
    }

    /// Rotates two dumps, and returns the hours of those that are in `dir` then.
    fn rotate(dir: &Path, hour: u8, new: &DumpContents) -> Vec<u8> {
        let name = |hour| dir.join(format!("hourly-{hour}Z.dump"));
        let file = destination(&name(hour), new).unwrap();
        DumpWriter::new(File::create(&file).unwrap(), &new.header).unwrap();
        prune(&file, new, 2).unwrap();
        (0..10).filter(|hour| name(*hour).exists()).collect()
    }

    #[test]
    fn a_dump_displaces_only_earlier_states_of_its_filesystem() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        fs::write(dir.join("hourly-0Z.dump"), "unreadable").unwrap();
        rotate(dir, 9, &state(1, 10));
        rotate(dir, 1, &state(1, 20));
        assert_eq!(rotate(dir, 2, &state(1, 30)), [0, 1, 2], "a wrong clock plays no part");
        let newest = dir.join("hourly-2Z.dump");
        assert!(destination(&newest, &DumpContents { inode_count: 1, ..state(2, 99) }).is_err());
        for hour in 3..6 {
            assert_eq!(rotate(dir, hour, &state(2, 99)), [0, 1, 2], "another cluster");
        }
        assert_eq!(dir.join(format!("cluster-{}", ClusterId(2))).read_dir().unwrap().count(), 2);
        assert_eq!(rotate(dir, 6, &state(1, 15)), [0, 1, 2, 6], "the metadata went back");
        let cluster = ClusterId(1);
        let index = LogIndex(20);
        let from = Restored { cluster, dump: StateHash::default(), index, floor: 0, at: Timestamp(0) };
        let restored = DumpContents { lineage: vec![from], ..state(3, 5) };
        assert_eq!(rotate(dir, 7, &restored), [0, 1, 2, 7]);
        assert_eq!(rotate(dir, 8, &restored), [0, 2, 7, 8], "a newer dump than the restored one stays");
        let aside = dir.join(format!("hourly-2Z.dump.cluster-{cluster}"));
        make_way(&newest, &state(1, 40)).unwrap();
        assert!(
            make_way(&newest, &DumpContents { inode_count: 1, ..state(2, 99) }).is_err() && newest.exists()
        );
        make_way(&newest, &restored).unwrap();
        fs::copy(dir.join("hourly-7Z.dump"), &newest).unwrap();
        make_way(&newest, &state(2, 99)).unwrap();
        DumpWriter::new(File::create(&newest).unwrap(), &state(1, 29).header).unwrap();
        assert!(make_way(&newest, &state(2, 99)).is_err(), "a later dump is aside already");
        assert!(stamp_of(&aside).is_ok_and(|kept| kept.index == LogIndex(30)));
    }

    #[tokio::test]
    async fn two_runs_in_a_row_get_names_in_their_order() {
        let dir = Path::new(".");
        assert!(next_in(dir).await.unwrap() < next_in(dir).await.unwrap());
    }
}
