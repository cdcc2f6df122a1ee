//! The scan that opens a log: it reads and verifies every segment, from the oldest to the newest, and returns
//! what the log holds.
//!
//! The scan changes nothing: it only notes what a crash has left, and [`tidy`] removes that once the server
//! is certain to start.
//! Of a segment with a duplicate, the scan reads the better copy (`duplicate`).
//! Holds: any damage is an error that names the file. The one exception is an unfinished write at the end of
//! the newest segment, which `tidy` cuts off. A bad record counts as an unfinished write if its end is
//! missing or still consists of preallocated zeros. It also counts as one if the machine has rebooted since
//! the write, and no later record shows that the bad bytes had been synced.
//! Zeros that reach to the end of a file are preallocated space for more records (see `writer`). The old
//! pages of a reused file count as such zeros (`old_pages`).

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use super::duplicate::{self, Best, Repair, SUFFIX_DUPLICATE};
use super::record::{self, Bad, Behind, EntryId, HardState, LogRecord, SEGMENT_HEADER_LEN};
use crate::StoreError;
use crate::raft::types::WAY_OUT;
use crate::runtime::disk::{Disk, DiskFile};

/// One file of the log.
#[derive(Debug)]
pub(super) struct Segment {
    pub(super) number: u64,
    pub(super) path: PathBuf,
    /// Set once the file exists.
    pub(super) file: OnceLock<Box<dyn DiskFile>>,
    /// The length of the segment, including queued records but not the preallocated zeros. Used for the
    /// status.
    pub(super) len: AtomicU32,
    pub(super) behind: Behind,
    /// The length of the file, including the preallocated zeros. The writer keeps it up to date.
    pub(super) room: AtomicU32,
    /// True if `file` writes to a duplicate too.
    pub(super) is_duplicated: bool,
    /// True until `probe` has found the copies whole, or has mended them.
    pub(super) is_suspect: AtomicBool,
}

impl Segment {
    pub(super) fn new(dir: &Path, number: u64, behind: Behind, is_duplicated: bool) -> Self {
        let path = path(dir, number);
        let none = || AtomicU32::new(0);
        Self {
            number,
            path,
            file: OnceLock::new(),
            len: none(),
            behind,
            room: none(),
            is_duplicated,
            is_suspect: false.into(),
        }
    }

    pub(super) fn file(&self) -> std::io::Result<&dyn DiskFile> {
        self.file
            .get()
            .map(|file| &**file)
            .ok_or_else(|| std::io::Error::other(format!("{} is not open", self.path.display())))
    }
}

/// The path of segment `number`.
pub(super) fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016x}.{SUFFIX}"))
}

const SUFFIX: &str = "raftlog";
/// Suffix of an empty file that has the number of the newest segment. Without it, a log that has lost its
/// newest segments would look like a whole, shorter log.
const SUFFIX_BEGUN: &str = "begun";
/// Suffix of a segment file while it is being created.
pub(super) const SUFFIX_NEW: &str = "new";

/// Where the record of an entry is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntrySlot {
    pub(super) term: u64,
    pub(super) segment: u64,
    pub(super) offset: u32,
    pub(super) len: u32,
    /// The crc32c of the entry's data, by which two servers compare their entries.
    pub(super) crc: u32,
}

/// The result of a scan: what the segment files hold.
#[derive(Debug, Default)]
pub(super) struct ScannedLog {
    pub(super) hard: HardState,
    /// The log index of the entry in `slots[0]`.
    pub(super) first: u64,
    pub(super) slots: VecDeque<EntrySlot>,
    /// The segments, oldest first. New records go to the last one.
    pub(super) segments: VecDeque<Arc<Segment>>,
    /// The offset at which the records of the last segment end.
    pub(super) tail_len: u32,
    /// True if an unfinished write follows the records of the last segment.
    is_torn: bool,
    /// Files that the log does not need.
    leftovers: Vec<PathBuf>,
    repairs: Vec<Repair>,
}

/// The error for a damaged file of the log.
pub(super) fn damaged(path: &Path, offset: usize, reason: &str) -> StoreError {
    StoreError::new(
        format!("raft log {}", path.display()),
        format!("damaged at byte {offset}: {reason}; {WAY_OUT}"),
    )
}

pub(super) fn io_error<'a>(what: &'a str, path: &'a Path) -> impl FnOnce(std::io::Error) -> StoreError + 'a {
    move |e| StoreError::of_disk(format!("{what} {}", path.display()), &e)
}

/// The index after `id`, or 0 for `None`. The addition cannot overflow, because `record::record` refuses
/// indexes above `INDEX_MAX`.
pub(super) fn next(id: Option<EntryId>) -> u64 {
    id.map_or(0, |id| id.index.saturating_add(1))
}

/// Reads the log in `dir` of `disk`. `boot` is the machine's current boot id. A directory without segments
/// gives an empty log.
pub(super) fn scan(disk: &dyn Disk, dir: &Path, boot: u128) -> Result<ScannedLog, StoreError> {
    let mut found = ScannedLog::default();
    let mut files = Vec::new();
    let mut begun = Vec::new();
    for item in disk.list(dir).map_err(io_error("reading", dir))? {
        let path = dir.join(&item.name);
        let Some((stem, suffix)) = item.name.to_str().and_then(|n| n.rsplit_once('.')) else { continue };
        if suffix == SUFFIX_NEW {
            found.leftovers.push(path);
        } else if suffix == SUFFIX_BEGUN {
            begun.extend(u64::from_str_radix(stem, 16));
        } else if suffix == SUFFIX || suffix == SUFFIX_DUPLICATE {
            let number = u64::from_str_radix(stem, 16)
                .map_err(|_| damaged(&path, 0, "its name is not a segment number"))?;
            files.push((number, path));
        }
    }
    files.sort_unstable();
    let mut numbers: Vec<u64> = files.iter().map(|(number, _)| *number).collect();
    numbers.dedup();
    // Purged segments are unlinked oldest first, but a power cut may undo some of these unlinks. So the
    // segments before a gap in the numbers are leftovers. If one of them was still needed,
    // `check_whole` reports the missing entries.
    let run = (1..numbers.len()).rev().find(|&i| numbers[i - 1] + 1 != numbers[i]).unwrap_or(0);
    found
        .leftovers
        .extend(files.into_iter().filter(|(number, _)| *number < numbers[run]).map(|(_, path)| path));
    for number in begun {
        if Some(&number) > numbers.last() {
            return Err(gone(dir, number));
        }
        found.leftovers.extend((Some(&number) < numbers.last()).then(|| begun_path(dir, number)));
    }

    let numbers = &numbers[run..];
    for &number in numbers {
        let is_last = Some(&number) == numbers.last();
        scan_segment(&mut found, disk, dir, number, boot, is_last)?;
    }
    check_whole(dir, &found)?;
    Ok(found)
}

/// Makes the copies of each segment equal and opens them, cuts off an unfinished write, and removes the files
/// that the log does not need.
pub(super) fn tidy(disk: &dyn Disk, dir: &Path, found: &ScannedLog) -> Result<(), StoreError> {
    for repair in &found.repairs {
        let temporary = repair.path.with_extension(SUFFIX_NEW);
        repair.run(disk, &temporary).map_err(io_error("writing", &repair.path))?;
    }
    for segment in &found.segments {
        let file =
            duplicate::open(disk, &segment.path, segment.is_duplicated, |path| disk.open_to_write(path));
        let file = file.map_err(io_error("opening", &segment.path))?;
        segment.file.get_or_init(|| file);
    }
    if let Some(tail) = found.segments.back() {
        let file = tail.file().map_err(io_error("opening", &tail.path))?;
        if found.is_torn {
            logs::warn!(
                segment = %tail.path.display(), offset = found.tail_len,
                "the last write to the raft log did not finish: what was not synced is cut off"
            );
            file.set_len(found.tail_len.into()).map_err(io_error("cutting", &tail.path))?;
        }
        // The record that purged the leftovers must be on the disk before they are removed.
        file.sync().map_err(io_error("syncing", &tail.path))?;
    }
    // An earlier process may have ended after it renamed a segment and before it synced the directory. A
    // crash could then undo the rename.
    disk.sync_dir(dir).map_err(io_error("syncing", dir))?;
    for path in &found.leftovers {
        match disk.unlink(path) {
            // A repair has used the same temporary name.
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => {}
            removed => removed.map_err(io_error("removing", path))?,
        }
    }
    let noted = found.segments.back().map_or(Ok(()), |tail| note_begun(disk, dir, tail.number));
    noted.map_err(io_error("writing to", dir))
}

/// Notes that segment `number` is the newest. The name of that segment must be durable.
pub(super) fn note_begun(disk: &dyn Disk, dir: &Path, number: u64) -> std::io::Result<()> {
    let note = begun_path(dir, number);
    match disk.rename(&begun_path(dir, number.wrapping_sub(1)), &note) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => drop(disk.create(&note)?),
        renamed => renamed?,
    }
    disk.sync_dir(dir)
}

fn begun_path(dir: &Path, number: u64) -> PathBuf {
    path(dir, number).with_extension(SUFFIX_BEGUN)
}

/// The number of the segment whose existence a file of this name proves.
pub(super) fn number_in(name: &std::ffi::OsStr) -> Option<u64> {
    let (stem, suffix) = name.to_str()?.rsplit_once('.')?;
    if [SUFFIX, SUFFIX_DUPLICATE, SUFFIX_BEGUN].contains(&suffix) {
        u64::from_str_radix(stem, 16).ok()
    } else {
        None
    }
}

/// The error for a log that lacks segment `number`.
fn gone(dir: &Path, number: u64) -> StoreError {
    StoreError::new(
        format!("raft log {}", path(dir, number).display()),
        format!(
            "entries are missing: this segment file is gone. Put it back (look in lost+found), or else {WAY_OUT}"
        ),
    )
}

fn scan_segment(
    found: &mut ScannedLog,
    disk: &dyn Disk,
    dir: &Path,
    number: u64,
    boot: u128,
    is_last: bool,
) -> Result<(), StoreError> {
    let path = path(dir, number);
    let Best { bytes, is_duplicated, repair } =
        Best::read(disk, &path, number).map_err(io_error("reading", &path))?;
    let behind = record::check_segment_header(&bytes, number).map_err(|e| damaged(&path, 0, &e))?;
    let segment = Segment::new(dir, number, behind, is_duplicated);
    match repair {
        Some(repair) => found.repairs.push(repair),
        // A log that cannot be written is refused before anything has changed.
        None => drop(disk.open_to_write(&path).map_err(io_error("opening", &path))?),
    }

    let is_first = found.segments.is_empty();
    let key = behind.key(number);
    let mut at = SEGMENT_HEADER_LEN;
    let mut end = bytes.len();
    let mut room = end;
    while at < end {
        if record::is_blank(&bytes[at..]) {
            end = at;
            break;
        }
        let offset = u32::try_from(at).map_err(|_| damaged(&path, at, "it is longer than 4 GiB"))?;
        let (record, len) = match record::record(&bytes.slice(at..), key, offset) {
            Ok(found) => found,
            Err(bad) => {
                let torn = match bad {
                    Bad::Short => true,
                    // Without a reboot, the page cache holds the bytes exactly as they were written, so an
                    // unfinished write can only leave a prefix. After a reboot, any unsynced byte may be
                    // wrong.
                    Bad::Damaged(_) => {
                        record::unfinished(&bytes[at..], key, offset)
                            || found.hard.boot != boot && !record::durable_behind(&bytes, key, at)
                    }
                };
                if !is_last || !torn || at == SEGMENT_HEADER_LEN {
                    let reason = match bad {
                        Bad::Short => "it ends within a record",
                        Bad::Damaged(reason) => reason,
                    };
                    return Err(damaged(&path, at, reason));
                }
                found.is_torn = true;
                end = at;
                room = at;
                break;
            }
        };
        let opens = at == SEGMENT_HEADER_LEN;
        take(
            found,
            record,
            EntrySlot { term: 0, segment: number, offset, len: 0, crc: 0 },
            len,
            opens,
            is_first,
        )
        .map_err(|reason| damaged(&path, at, &reason))?;
        at += len;
    }
    if end == SEGMENT_HEADER_LEN {
        return Err(damaged(&path, end, "it holds no state"));
    }
    found.tail_len = u32::try_from(end).map_err(|_| damaged(&path, end, "it is longer than 4 GiB"))?;
    segment.len.store(found.tail_len, Ordering::Relaxed);
    let room = u32::try_from(room).map_err(|_| damaged(&path, end, "it is longer than 4 GiB"))?;
    segment.room.store(room, Ordering::Relaxed);
    found.segments.push_back(Arc::new(segment));
    Ok(())
}

/// Applies one record to `found`.
fn take(
    found: &mut ScannedLog,
    record: LogRecord,
    slot: EntrySlot,
    len: usize,
    opens_segment: bool,
    opens_log: bool,
) -> Result<(), String> {
    match record {
        LogRecord::State(state) if opens_segment && opens_log => {
            // This record begins the oldest segment. So the entries up to `state.last` are purged, and their
            // files are gone.
            found.first = next(state.last);
            found.hard = state;
        }
        LogRecord::State(state) if opens_segment => {
            if (state.last, state.vote) != (found.hard.last, found.hard.vote) {
                return Err("it does not continue where the previous segment ends".into());
            }
            found.hard = state;
        }
        LogRecord::State(state) => {
            let jumped = state.last == state.purged && state.last > found.hard.last;
            if state.last > found.hard.last && !jumped {
                return Err("a state record names entries that are not there".into());
            }
            found.hard = state;
            trim(&found.hard, &mut found.first, &mut found.slots);
        }
        _ if opens_segment => return Err("it does not begin with a state".into()),
        LogRecord::OldPages(_) => {}
        LogRecord::Entry(entry) => {
            let expected = next(found.hard.last);
            if entry.id.index != expected {
                return Err(format!("found entry {}, expected entry {expected}", entry.id.index));
            }
            found.hard.last = Some(entry.id);
            let len = u32::try_from(len).map_err(|_| String::from("an entry is too long"))?;
            found.slots.push_back(EntrySlot {
                term: entry.id.term,
                len,
                crc: crc32c::crc32c(&entry.data),
                ..slot
            });
        }
    }
    Ok(())
}

/// Drops the slots after the last entry, and those of purged entries.
pub(super) fn trim(hard: &HardState, first: &mut u64, slots: &mut VecDeque<EntrySlot>) {
    let end = next(hard.last);
    while !slots.is_empty() && *first + slots.len() as u64 > end {
        slots.pop_back();
    }
    while !slots.is_empty() && *first < next(hard.purged) {
        slots.pop_front();
        *first += 1;
    }
    if slots.is_empty() {
        *first = end.max(next(hard.purged));
    }
}

/// Checks that all entries after the purged ones are there.
fn check_whole(dir: &Path, found: &ScannedLog) -> Result<(), StoreError> {
    let from = next(found.hard.purged);
    let whole = found.slots.is_empty() && found.hard.last == found.hard.purged || found.first == from;
    if whole {
        return Ok(());
    }
    Err(gone(dir, found.segments.front().map_or(FIRST_SEGMENT, |oldest| oldest.number.saturating_sub(1))))
}

/// Number of the first segment of a log.
pub(super) const FIRST_SEGMENT: u64 = 1;
