//! Checks that the reads of a file show what its writers wrote. The check is for files that are only appended
//! to, so each byte is written once.
//!
//! Clients note in a `FileLog` the records (`records`) that they write to a file, and the bytes that they
//! read from it. `check_appends` judges files that are only appended to; `overwrites` judges writes at
//! offsets, with the same log.
//! Holds: each line of a verdict is a broken promise, whatever the order of concurrent calls. A write without
//! an answer may be there or not.
//! Not here: truncates, removals and names, which `linearizability` judges.
//!
//! The last read must cover the whole file, after all appends: if no read covers a record, its loss goes
//! unnoticed.

use std::collections::BTreeMap;
use std::fmt;

use super::history::Moment;
use super::records::{RecordId, next_magic, recognise};

/// A record that was written to the file.
#[derive(Clone, Debug)]
pub struct Put {
    pub id: RecordId,
    pub len: usize,
    /// Where the record was written. None if it was appended.
    pub offset: Option<u64>,
    pub invoked: Moment,
    /// When the write was acknowledged. None if its outcome is unknown.
    pub returned: Option<Moment>,
}

/// The result of one read. All its bytes must show the file at the same moment, so the read must have fetched
/// its extents with a single request.
#[derive(Clone, Debug)]
pub struct Got {
    pub reader: u32,
    pub offset: u64,
    /// Number of bytes asked for. If fewer were returned, the file ended there.
    pub asked: usize,
    pub bytes: Vec<u8>,
    pub invoked: Moment,
    pub returned: Moment,
}

impl Got {
    /// The offset after the last byte of the read; 0 if the read returned no bytes.
    pub fn end(&self) -> u64 {
        if self.bytes.is_empty() { 0 } else { self.offset + self.bytes.len() as u64 }
    }

    /// True if the read reached the end of the file.
    pub fn saw_end(&self) -> bool {
        self.bytes.len() < self.asked
    }

    /// The largest size that the file can have had, judging by this read. `u64::MAX` if the read did not
    /// reach the end.
    pub fn size_max(&self) -> u64 {
        if self.saw_end() { self.offset + self.bytes.len() as u64 } else { u64::MAX }
    }
}

/// Identifies a write in a [`FileLog`].
#[derive(Clone, Copy, Debug)]
pub struct PutId(usize);

/// A read that has begun.
#[derive(Debug)]
pub struct Reading {
    reader: u32,
    offset: u64,
    asked: usize,
    invoked: Moment,
}

/// All writes to one file and all reads of it.
#[derive(Clone, Debug, Default)]
pub struct FileLog {
    puts: Vec<Put>,
    gots: Vec<Got>,
    order: u64,
}

impl FileLog {
    /// The log of an empty file.
    pub fn new() -> Self {
        Self::default()
    }

    /// Notes that a writer begins to write a record. Until `put_done`, its outcome is unknown.
    pub fn put(&mut self, id: RecordId, len: usize, offset: Option<u64>, ns: u64) -> PutId {
        let invoked = self.moment(ns);
        self.puts.push(Put { id, len, offset, invoked, returned: None });
        PutId(self.puts.len() - 1)
    }

    /// Notes that the record was acknowledged.
    pub fn put_done(&mut self, put: PutId, ns: u64) {
        let at = self.moment(ns);
        self.put_done_at(put, at);
    }

    /// Notes that the record was acknowledged at an earlier [moment](Self::moment).
    pub fn put_done_at(&mut self, put: PutId, at: Moment) {
        self.puts[put.0].returned = Some(at);
    }

    /// Notes that a reader begins to read.
    pub fn get(&mut self, reader: u32, offset: u64, asked: usize, ns: u64) -> Reading {
        let invoked = self.moment(ns);
        Reading { reader, offset, asked, invoked }
    }

    /// Notes the bytes that a read returned. A failed read need not be noted.
    pub fn get_done(&mut self, reading: Reading, ns: u64, bytes: Vec<u8>) {
        let returned = self.moment(ns);
        let Reading { reader, offset, asked, invoked } = reading;
        self.gots.push(Got { reader, offset, asked, bytes, invoked, returned });
    }

    /// All records, in the order in which their writes began.
    pub fn puts(&self) -> &[Put] {
        &self.puts
    }

    /// All reads, in the order in which they returned.
    pub fn gots(&self) -> &[Got] {
        &self.gots
    }

    /// Returns a new moment, later than every moment that the log has noted so far.
    pub fn moment(&mut self, ns: u64) -> Moment {
        self.order += 1;
        Moment { ns, order: self.order }
    }

    /// Returns a line for each read with an impossible size: the read shows a shorter file than an earlier
    /// read did, or it returns more bytes than were asked for.
    pub fn check_sizes(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (at, got) in self.gots.iter().enumerate() {
            if got.bytes.len() > got.asked {
                lines.push(format!("{got} has got {} bytes", got.bytes.len()));
            }
            let earlier = self.gots[..at].iter().filter(|earlier| earlier.returned < got.invoked);
            if let Some(longest) = earlier.max_by_key(|earlier| earlier.end())
                && longest.end() > got.size_max()
            {
                let was = longest.end();
                let is = got.size_max();
                lines.push(format!(
                    "{got} goes back: the file ends at {is}, and had {was} bytes for {longest}"
                ));
            }
        }
        lines
    }
}

impl fmt::Display for Put {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "record {} of {} bytes", self.id, self.len)?;
        if let Some(offset) = self.offset {
            write!(f, " at {offset}")?;
        }
        match self.returned {
            Some(returned) => write!(f, " ({}..{returned})", self.invoked),
            None => write!(f, " ({}.., unknown)", self.invoked),
        }
    }
}

impl fmt::Display for Got {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let from = self.offset;
        let to = self.offset + self.asked as u64;
        write!(f, "the read of {from}..{to} by {} ({}..{})", self.reader, self.invoked, self.returned)
    }
}

/// The place of a record in the file.
struct Place<'a> {
    put: &'a Put,
    start: u64,
    end: u64,
}

/// Checks that some order of the appends explains the reads. Returns a line for each violation.
pub fn check_appends(log: &FileLog) -> Vec<String> {
    let mut lines = log.check_sizes();
    let content = match joined(&log.gots) {
        Ok(content) => content,
        Err(line) => {
            lines.push(line);
            return lines;
        }
    };
    let places = places(log, &content, &mut lines);
    check_order(&places, &mut lines);
    let by_id: BTreeMap<RecordId, &Place<'_>> = places.iter().map(|place| (place.put.id, place)).collect();
    for put in log.puts.iter().filter(|put| put.returned.is_some()) {
        let place = by_id.get(&put.id);
        // The first read that should have shown the record is the most useful one to report.
        let misses = |got: &&Got| {
            put.returned < Some(got.invoked) && got.size_max() < place.map_or(u64::MAX, |place| place.end)
        };
        match (log.gots.iter().find(misses), place) {
            (Some(got), _) => lines.push(format!("{put} was acknowledged, and {got} does not show it")),
            (None, None) => {
                lines.push(format!("{put} was acknowledged, but no read reached the end after that"))
            }
            (None, Some(_)) => {}
        }
    }
    for got in &log.gots {
        let inside = |place: &&Place<'_>| place.start < got.size_max() && got.size_max() < place.end;
        if got.saw_end()
            && !got.bytes.is_empty()
            && let Some(torn) = places.iter().find(inside)
        {
            lines.push(format!("{got} ends at {}, in the middle of {}", got.size_max(), torn.put));
        }
        let early = |place: &&Place<'_>| {
            place.start < got.end() && place.end > got.offset && got.returned < place.put.invoked
        };
        if let Some(early) = places.iter().find(early) {
            lines.push(format!("{got} shows {} before it was written", early.put));
        }
    }
    lines
}

/// Joins the bytes of all reads into one content. Fails if two reads disagree on a byte, because appended
/// bytes never change.
fn joined(gots: &[Got]) -> Result<Vec<u8>, String> {
    let mut content: Vec<u8> = Vec::new();
    let mut sorted: Vec<&Got> = gots.iter().filter(|got| !got.bytes.is_empty()).collect();
    sorted.sort_by_key(|got| got.offset);
    for got in sorted {
        let start = usize::try_from(got.offset).unwrap_or(usize::MAX);
        if start > content.len() {
            return Err(format!("no client has read the bytes {}..{start}", content.len()));
        }
        let known = content.len().min(start + got.bytes.len());
        if content[start..known] != got.bytes[..known - start]
            && let Some(at) = (start..known).find(|at| content[*at] != got.bytes[at - start])
        {
            let other = gots.iter().find(|g| {
                let inside = usize::try_from(g.offset).is_ok_and(|o| o <= at && at < o + g.bytes.len());
                inside && !std::ptr::eq(*g, got)
            });
            let other = other.map(Got::to_string).unwrap_or_default();
            return Err(format!("byte {at} is not the same in {got} and in {other}"));
        }
        content.extend(&got.bytes[known - start..]);
    }
    Ok(content)
}

/// The records that the file consists of, from its start to its end.
fn places<'a>(log: &'a FileLog, content: &[u8], lines: &mut Vec<String>) -> Vec<Place<'a>> {
    let puts: BTreeMap<RecordId, &Put> = log.puts.iter().map(|put| (put.id, put)).collect();
    let mut places: Vec<Place<'_>> = Vec::new();
    let mut seen: BTreeMap<RecordId, usize> = BTreeMap::new();
    let mut at = 0;
    while at < content.len() {
        match recognise(&content[at..]) {
            Ok((id, len)) => {
                match (puts.get(&id), seen.insert(id, at)) {
                    (_, Some(first)) => {
                        lines.push(format!("record {id} is there twice, at {first} and at {at}"))
                    }
                    (Some(put), None) if put.len == len => {
                        places.push(Place { put, start: at as u64, end: (at + len) as u64 });
                    }
                    _ => lines.push(format!("no client wrote record {id} of {len} bytes, which is at {at}")),
                }
                at += len;
            }
            Err(why) => {
                let end = next_magic(content, at + 1);
                lines.push(format!("the bytes {at}..{end} are not a complete record: {why}"));
                at = end;
            }
        }
    }
    places
}

/// If record A was acknowledged before the write of record B began, A must come before B in the file. This
/// holds for records of different writers too.
fn check_order(places: &[Place<'_>], lines: &mut Vec<String>) {
    let mut latest: Option<&Put> = None;
    for Place { put, .. } in places {
        if let Some(latest) = latest
            && put.returned.is_some_and(|returned| returned < latest.invoked)
        {
            lines.push(format!("{put} comes after {latest}, which was begun after it was acknowledged"));
        }
        if latest.is_none_or(|latest| latest.invoked < put.invoked) {
            latest = Some(put);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::records::record;
    use super::*;

    const LEN: usize = 100;

    fn id(writer: u32, sequence: u32) -> RecordId {
        RecordId { writer, sequence }
    }

    fn bytes(ids: &[(u32, u32)]) -> Vec<u8> {
        ids.iter().flat_map(|(writer, sequence)| record(id(*writer, *sequence), LEN)).collect()
    }

    /// Writer 1 appends two records, then writer 2 appends two; the last append is never answered.
    fn written() -> FileLog {
        let mut log = FileLog::new();
        for (ns, (writer, sequence)) in [(1, 1), (1, 2), (2, 1), (2, 2)].into_iter().enumerate() {
            let put = log.put(id(writer, sequence), LEN, None, ns as u64);
            if (writer, sequence) != (2, 2) {
                log.put_done(put, ns as u64);
            }
        }
        log
    }

    fn read(log: &mut FileLog, bytes: Vec<u8>) {
        let reading = log.get(9, 0, 1 << 20, 50);
        log.get_done(reading, 60, bytes);
    }

    fn verdict(bytes: Vec<u8>) -> Vec<String> {
        let mut log = written();
        read(&mut log, bytes);
        check_appends(&log)
    }

    #[track_caller]
    fn says(lines: &[String], what: &str) {
        assert!(lines.iter().any(|line| line.contains(what)), "{what}: {lines:#?}");
    }

    #[test]
    fn correct_reads_are_accepted() {
        assert_eq!(verdict(bytes(&[(1, 1), (1, 2), (2, 1)])), Vec::<String>::new());
        assert_eq!(verdict(bytes(&[(1, 1), (1, 2), (2, 1), (2, 2)])), Vec::<String>::new());
        // A write without an answer may have taken effect before or after a later write.
        let mut log = FileLog::new();
        log.put(id(1, 1), LEN, None, 0);
        let put = log.put(id(2, 1), LEN, None, 1);
        log.put_done(put, 2);
        for order in [&[(1, 1), (2, 1)], &[(2, 1), (1, 1)]] {
            let mut log = log.clone();
            read(&mut log, bytes(order));
            assert_eq!(check_appends(&log), Vec::<String>::new());
        }
    }

    #[test]
    fn wrong_reads_are_found() {
        says(
            &verdict(bytes(&[(1, 1), (1, 2), (1, 2), (2, 1)])),
            "record 1:2 is there twice, at 100 and at 200",
        );
        says(
            &verdict(bytes(&[(1, 1), (2, 1)])),
            "record 1:2 of 100 bytes (0.000001ms/3..0.000001ms/4) was acknowledged",
        );
        says(&verdict(vec![]), "does not show it");
        says(&verdict(bytes(&[(1, 2), (1, 1), (2, 1)])), "record 1:1");
        says(&verdict(bytes(&[(2, 1), (1, 1), (1, 2)])), "comes after record 2:1");
        says(&verdict(bytes(&[(1, 1), (1, 2), (2, 1), (7, 1)])), "no client wrote record 7:1");
        let whole = bytes(&[(1, 1), (1, 2), (2, 1)]);
        says(&verdict(whole[..250].to_vec()), "ends at its byte 50");
        says(&verdict([whole.clone(), vec![0; 40]].concat()), "bytes 300..340 are not a complete record");
        let mut damaged = whole.clone();
        damaged[130] ^= 1;
        says(&verdict(damaged), "bytes 100..200 are not a complete record: record 1:2 of 100 bytes differs");
        // The second half of a record is overwritten by the next record.
        let torn = [&whole[..150], &whole[200..]].concat();
        says(&verdict(torn), "not a complete record");
    }

    #[test]
    fn a_read_is_reported_if_it_misses_acknowledged_bytes_or_shows_the_file_shrinking() {
        let mut log = written();
        read(&mut log, bytes(&[(1, 1), (1, 2), (2, 1)]));
        read(&mut log, bytes(&[(1, 1), (1, 2)]));
        says(&check_appends(&log), "goes back: the file ends at 200, and had 300 bytes");
        says(&check_appends(&log), "record 2:1 of 100 bytes");
        let mut log = written();
        read(&mut log, bytes(&[(1, 1), (1, 2), (2, 1), (2, 2)]));
        read(&mut log, bytes(&[(1, 1), (1, 2), (2, 1)]));
        let lines = check_appends(&log);
        assert_eq!(lines.len(), 1, "{lines:?}");
        says(&lines, "goes back");
    }

    #[test]
    fn partial_reads_are_checked_too() {
        let whole = bytes(&[(1, 1), (1, 2), (2, 1)]);
        let mut log = written();
        for (offset, asked) in [(0, 150), (120, 100), (200, 1000), (500, 10)] {
            let reading = log.get(9, offset as u64, asked, 50);
            log.get_done(reading, 51, whole.iter().skip(offset).take(asked).copied().collect());
        }
        assert_eq!(check_appends(&log), Vec::<String>::new());
        let reading = log.get(9, 120, 130, 52);
        log.get_done(reading, 53, whole[120..180].to_vec());
        says(&check_appends(&log), "ends at 180, in the middle of record 1:2");
        let reading = log.get(9, 0, 10, 54);
        log.get_done(reading, 55, vec![0; 10]);
        says(&check_appends(&log), "byte 0 is not the same");
        let mut log = written();
        let reading = log.get(9, 200, 1000, 50);
        log.get_done(reading, 51, whole[200..].to_vec());
        says(&check_appends(&log), "no client has read the bytes 0..200");
    }

    #[test]
    fn nothing_is_seen_before_it_is_written() {
        let mut log = FileLog::new();
        read(&mut log, bytes(&[(1, 1)]));
        let put = log.put(id(1, 1), LEN, None, 70);
        says(&check_appends(&log), "before it was written");
        log.put_done(put, 80);
        says(&check_appends(&log), "before it was written");
    }

    #[test]
    fn an_append_that_no_read_could_see_is_reported() {
        says(&check_appends(&written()), "no read reached the end after that");
    }
}
