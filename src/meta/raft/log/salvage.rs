//! Reads the entries that remain of a log that may be damaged, for a dump from a stopped server.
//!
//! Holds: no file is changed; the entries follow each other without a gap; damage before the first wanted
//! entry costs nothing. Not here: opening a log for a server, which refuses any damage (`scan`).

use std::collections::BTreeSet;
use std::path::Path;

use bytes::Bytes;

use super::duplicate::Best;
use super::record::{self, Behind, LogRecord, SEGMENT_HEADER_LEN, StoredEntry};
use super::scan::{next, number_in, path};
use crate::runtime::disk::Disk;

/// The readable entries of a log from some index on.
pub(in super::super) struct Remains {
    from: u64,
    /// The kind and salt of the last reused segment that had a whole header.
    reused: Behind,
    pub(in super::super) entries: Vec<StoredEntry>,
    /// Why the log may have had further entries.
    pub(in super::super) doubt: Option<String>,
}

impl Remains {
    /// Reads the entries of the log in `dir` from index `from` on.
    pub(in super::super) fn read(disk: &dyn Disk, dir: &Path, from: u64) -> Self {
        let (names, doubt) = match disk.list(dir) {
            Ok(names) => (names, format!("{} lacks segments", dir.display())),
            Err(e) => (Vec::new(), format!("{}: {e}", dir.display())),
        };
        let mut remains = Self { from, reused: Behind::Room, entries: Vec::new(), doubt: Some(doubt) };
        let numbers: BTreeSet<u64> = names.iter().filter_map(|item| number_in(&item.name)).collect();
        for &number in &numbers {
            if numbers.first() != Some(&number) && !numbers.contains(&(number - 1)) {
                remains.doubt = Some(format!("{} is missing", path(dir, number - 1).display()));
            }
            let path = path(dir, number);
            match Best::read(disk, &path, number) {
                Ok(best) => remains.read_segment(&best.bytes, number, &path),
                Err(e) => remains.doubt = Some(format!("{}: {e}", path.display())),
            }
        }
        remains
    }

    fn read_segment(&mut self, bytes: &Bytes, number: u64, path: &Path) {
        let Some(last) = bytes.iter().rposition(|byte| *byte != 0).filter(|at| *at >= SEGMENT_HEADER_LEN)
        else {
            self.doubt = Some(format!("{} has no records", path.display()));
            return;
        };
        let keys = self.keys(bytes, number);
        let mut at = SEGMENT_HEADER_LEN;
        while at <= last
            && let Ok(offset) = u32::try_from(at)
        {
            // The checksum of a record covers its place, so a search byte by byte finds only true records.
            let rest = bytes.slice(at..);
            if let Some((record, len)) = keys.iter().find_map(|key| record::record(&rest, *key, offset).ok())
            {
                self.take(record);
                at += len;
            } else {
                self.doubt.get_or_insert_with(|| format!("{} is damaged at byte {at}", path.display()));
                at += 1;
            }
        }
    }

    /// The keys that the records of a segment may have. A damaged header leaves several. The segments that
    /// one process has reused have the same salt, so an earlier one may tell it.
    fn keys(&mut self, bytes: &[u8], number: u64) -> Vec<u64> {
        let Ok(behind) = record::check_segment_header(bytes, number) else {
            return [Behind::Room, Behind::if_reused(bytes), self.reused].map(|it| it.key(number)).to_vec();
        };
        if matches!(behind, Behind::OldPages { .. }) {
            self.reused = behind;
        }
        vec![behind.key(number)]
    }

    fn take(&mut self, record: LogRecord) {
        // The index at which the log continues with this record, and its term at that point.
        let (index, term) = match &record {
            LogRecord::State(hard) => (next(hard.last), hard.last.map_or(0, |last| last.term)),
            LogRecord::Entry(entry) => (entry.id.index, entry.id.term),
            LogRecord::OldPages(_) => return,
        };
        let before = usize::try_from(index.saturating_sub(self.from)).unwrap_or(usize::MAX);
        self.entries.truncate(before);
        // Unreadable records may have replaced the entries that were read. An equal term rules that out.
        let continues = self.doubt.is_none() || self.entries.last().is_none_or(|last| last.id.term == term);
        if self.entries.len() < before || !continues {
            self.doubt.get_or_insert_with(|| "the log does not reach back to the state".into());
            return;
        }
        self.doubt = None;
        if let LogRecord::Entry(entry) = record
            && index >= self.from
        {
            self.entries.push(entry);
        }
    }
}
