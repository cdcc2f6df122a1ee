//! Keeps the files of purged segments, so that new segments overwrite them and need no zeros (decision 0110).
//!
//! The writer retires a segment once its purge is on disk, and `log_compaction` says how many bytes may wait.
//! Holds: a file is overwritten only when no reader has it open and it has durably lost its old name; a start
//! removes all spares, because of their suffix. Not here: telling old bytes from new ones (`old_pages`).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::record::{Behind, PAGE_LEN};
use super::scan::{SUFFIX_NEW, Segment};
use super::{Log, Shared, duplicate, old_pages};
use crate::runtime;
use crate::runtime::disk::{Disk, DiskFile};

/// The spares of a log.
pub(super) struct Spares {
    /// The kind and salt of the segments that reuse a file.
    behind: Behind,
    /// No spare is added once they have this many bytes together.
    len_max: u64,
    ready: Vec<Spare>,
}

impl Spares {
    pub(super) fn new() -> Self {
        let [salt @ .., _, _, _, _] = runtime::random_u64().to_le_bytes();
        Self { behind: Behind::OldPages { salt: u32::from_le_bytes(salt) }, len_max: 0, ready: Vec::new() }
    }

    /// Takes a spare that has as many copies as the new segment.
    pub(super) fn take(&mut self, is_duplicated: bool) -> Option<Spare> {
        self.ready.pop_if(|spare| spare.is_duplicated == is_duplicated)
    }

    fn total_len(&self) -> u64 {
        self.ready.iter().map(|spare| u64::from(spare.len)).sum()
    }
}

/// The file of a purged segment, with its duplicate if it had one.
pub(super) struct Spare {
    /// The path that the segment had.
    path: PathBuf,
    is_duplicated: bool,
    len: u32,
    pub(super) behind: Behind,
    /// The checksums of the pages, which are the same in both copies.
    pub(super) sums: Vec<u32>,
}

/// The path of a spare, the open file, and its length.
type Opened = (PathBuf, Box<dyn DiskFile>, u32);

impl Spare {
    /// Opens the copy that will get the name `path`. `None` if it is gone: somebody has removed it, or an
    /// attempt on a full disk has used it up. A new file serves as well then.
    pub(super) fn open(&self, disk: &dyn Disk, path: &Path) -> io::Result<Option<Opened>> {
        let spare = spare_path(&self.path.with_extension(path.extension().unwrap_or_default()));
        match disk.open_to_write(&spare) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            opened => Ok(Some((spare, opened?, self.len))),
        }
    }
}

impl Log {
    /// Lets spares wait up to about `len_max` bytes. Removes those beyond that, and those that have another
    /// number of copies than new segments.
    pub(in super::super) async fn limit_spares(&self, len_max: u64) {
        let surplus: Vec<Spare> = {
            let mut state = self.shared().state.lock();
            let is_duplicated = state.is_duplicated;
            let mut kept_len = 0;
            let is_surplus = |spare: &mut Spare| {
                let is_kept = spare.is_duplicated == is_duplicated && kept_len < len_max;
                if is_kept {
                    kept_len += u64::from(spare.len);
                }
                !is_kept
            };
            state.spares.len_max = len_max;
            state.spares.ready.extract_if(.., is_surplus).collect()
        };
        if surplus.is_empty() {
            return;
        }
        let disk = self.shared().disk.clone();
        let remove_all = move || surplus.iter().for_each(|spare| remove_spare(&*disk, &spare.path));
        runtime::blocking("remove spare raft log files", remove_all).await;
    }
}

/// Keeps the files of a purged segment as a spare, or removes them. Does blocking I/O.
pub(super) fn retire(shared: &Shared, segment: Arc<Segment>) {
    let disk = &*shared.disk;
    let path = segment.path.clone();
    // Whoever else has the segment may still read its entries.
    if let Some(segment) = Arc::into_inner(segment)
        && let Some(behind) = wanted(shared, &segment)
    {
        match set_aside(shared, &segment, behind) {
            Ok(Some(spare)) => shared.state.lock().spares.ready.push(spare),
            Ok(None) => {}
            Err(e) => {
                logs::warn!(segment = %path.display(), error = %e, "cannot reuse a purged raft log file");
                remove_spare(disk, &path);
            }
        }
    }
    remove(disk, &duplicate::copies(&path));
}

/// The kind of segment that would reuse the files of `segment`, if the log has use for them.
fn wanted(shared: &Shared, segment: &Segment) -> Option<Behind> {
    let state = shared.state.lock();
    let has_room = state.spares.total_len() < state.spares.len_max;
    let is_wanted = has_room && !state.closing && segment.is_duplicated == state.is_duplicated;
    is_wanted.then_some(state.spares.behind)
}

/// Reads the files of `segment`, and gives them the names of spares. `None` if they cannot be reused.
fn set_aside(shared: &Shared, segment: &Segment, behind: Behind) -> io::Result<Option<Spare>> {
    let disk = &shared.disk;
    let Segment { path, is_duplicated, .. } = segment;
    let copies = duplicate::copies(path);
    let copies = &copies[..=usize::from(*is_duplicated)];
    let sums_of = |copy: &PathBuf| old_pages::sums_of(&*disk.open(copy)?);
    let Some(sums) = sums_of(path)? else { return Ok(None) };
    let Ok(len) = u32::try_from(sums.len() * PAGE_LEN) else { return Ok(None) };
    if *is_duplicated && sums_of(&copies[1])?.as_ref() != Some(&sums) {
        return Ok(None);
    }
    for copy in copies {
        disk.rename(copy, &spare_path(copy))?;
    }
    // If a power cut brought the old name back, the overwritten file would be a damaged segment.
    disk.sync_dir(&shared.dir)?;
    Ok(Some(Spare { path: path.clone(), is_duplicated: *is_duplicated, len, behind, sums }))
}

fn spare_path(copy: &Path) -> PathBuf {
    let mut path = copy.as_os_str().to_owned();
    path.push(format!(".{SUFFIX_NEW}"));
    path.into()
}

/// Removes the spare of the segment that was at `path`.
fn remove_spare(disk: &dyn Disk, path: &Path) {
    remove(disk, &duplicate::copies(path).map(|copy| spare_path(&copy)));
}

fn remove(disk: &dyn Disk, paths: &[PathBuf]) {
    for path in paths {
        match disk.unlink(path) {
            Ok(()) => logs::debug!(segment = %path.display(), "purged raft log file removed"),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            // The file holds nothing that is needed. The next open of the log removes the file, or reads it
            // and drops its purged entries.
            Err(e) => {
                logs::warn!(segment = %path.display(), error = %e, "cannot remove a purged raft log file");
            }
        }
    }
}
