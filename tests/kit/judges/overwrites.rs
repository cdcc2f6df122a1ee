//! Checks that reads of a file show what its writers wrote. Here the writers put records at offsets of their
//! choice, so the records may overwrite each other.
//!
//! Uses the `FileLog` of `contents`. Each read tells something about the order of the writes: if a read shows
//! write A in a range that write B also covers, and B is known to be applied, then B came before A. If these
//! constraints form a cycle, no order of the writes explains the reads.
//! Holds: each line of a verdict reports a real error, which no order of the concurrent calls can excuse. A
//! write is one publish: all of it becomes visible at the same moment.
//! Not here: a proof that an order exists if nothing is found. Between reads that overlap each other, some
//! errors may go unnoticed.

use std::collections::{BTreeMap, BTreeSet};

use super::contents::{FileLog, Got, Put};
use super::records::record;

/// Minimum number of bytes that identify a write. A shorter piece may match a write by chance.
const TELLING_LEN: usize = 8;

/// Maximum number of lines of a verdict: more would say nothing new.
const LINES_MAX: usize = 20;

/// Each key is a pair of writes, of which the first must come before the second. The value is the proof: the
/// index of a read, and the start and end of a range in it. The value is `None` if the proof is that the
/// first write was acknowledged before the second began.
type Befores = BTreeMap<(usize, usize), Option<(usize, u64, u64)>>;

/// Checks that some order of the writes explains all reads, and returns one line for each error. A read may
/// show zeros in a range as long as no write to that range is acknowledged.
pub fn check_overwrites(log: &FileLog) -> Vec<String> {
    let mut lines = log.check_sizes();
    let puts = log.puts();
    let records: Vec<Vec<u8>> = puts.iter().map(|put| record(put.id, put.len)).collect();
    let mut befores = Befores::new();
    for (a, first) in puts.iter().enumerate() {
        for (b, second) in puts.iter().enumerate() {
            if first.returned.is_some_and(|returned| returned < second.invoked) {
                befores.insert((a, b), None);
            }
        }
    }
    // For each read, the writes that it has shown. Once a read has returned, these writes count as applied
    // for every read that begins later.
    let mut shown: Vec<BTreeSet<usize>> = Vec::new();
    for (at, got) in log.gots().iter().enumerate() {
        let mut there: BTreeSet<usize> =
            (0..puts.len()).filter(|p| puts[*p].returned.is_some_and(|r| r < got.invoked)).collect();
        for (earlier, shown) in log.gots()[..at].iter().zip(&shown) {
            if earlier.returned < got.invoked {
                there.extend(shown);
            }
        }
        check_end(got, puts, &there, &mut lines);
        let seen = seen(got, puts, &records, &mut lines);
        there.extend(seen.iter().filter_map(|stretch| stretch.put));
        for Stretch { start, end, put } in &seen {
            for other in there.iter().filter(|p| Some(**p) != *put && covers(&puts[**p], *start, *end)) {
                match put {
                    Some(put) => {
                        befores.entry((*other, *put)).or_insert(Some((at, *start, *end)));
                    }
                    None => {
                        lines.push(format!("{got} shows a hole in {start}..{end}, where {} is", puts[*other]))
                    }
                }
            }
        }
        shown.push(seen.into_iter().filter_map(|stretch| stretch.put).collect());
    }
    if let Some(ring) = ring(puts.len(), &befores) {
        let step = |pair: &[usize]| {
            let why = match befores[&(pair[0], pair[1])] {
                None => "it was acknowledged before the other began".into(),
                Some((at, start, end)) => format!("{} shows the other in {start}..{end}", log.gots()[at]),
            };
            format!("\n  {} before {}: {why}", puts[pair[0]], puts[pair[1]])
        };
        let steps: String = ring.windows(2).map(step).collect();
        lines.push(format!("no order of the writes gives what was read:{steps}"));
    }
    lines.truncate(LINES_MAX);
    lines
}

/// A part of a read whose bytes come from one write, `put`. `put` is none if no write has touched the part.
struct Stretch {
    start: u64,
    end: u64,
    put: Option<usize>,
}

fn place(put: &Put) -> (u64, u64) {
    let Some(start) = put.offset else { panic!("{} is appended: that is another check", put) };
    (start, start + put.len as u64)
}

fn covers(put: &Put, start: u64, end: u64) -> bool {
    let (from, to) = place(put);
    from <= start && end <= to
}

/// Checks the length of the file, as the read `got` shows it. The file must be long enough for every write
/// that is known to be applied (`there`). It must be no longer than the writes can have made it, counting
/// those that began before the read returned.
fn check_end(got: &Got, puts: &[Put], there: &BTreeSet<usize>, lines: &mut Vec<String>) {
    if let Some(last) = there.iter().map(|p| &puts[*p]).find(|put| place(put).1 > got.size_max()) {
        lines.push(format!("{got} ends at {}, although {last} was there", got.size_max()));
    }
    let begun = puts.iter().filter(|put| put.invoked < got.returned);
    let size_max = begun.map(|put| place(put).1).max().unwrap_or(0);
    if got.end() > size_max {
        lines.push(format!("{got} has bytes up to {}, but no client wrote after {size_max}", got.end()));
    }
}

/// Splits the bytes of a read wherever a write starts or ends, and finds the write that each part comes from.
fn seen(got: &Got, puts: &[Put], records: &[Vec<u8>], lines: &mut Vec<String>) -> Vec<Stretch> {
    let from = got.offset;
    let to = got.end();
    let begun: Vec<usize> = (0..puts.len()).filter(|p| puts[*p].invoked < got.returned).collect();
    let mut borders: BTreeSet<u64> = [from, to].into();
    for put in &begun {
        let (start, end) = place(&puts[*put]);
        borders.extend([start, end].into_iter().filter(|border| from < *border && *border < to));
    }
    let borders: Vec<u64> = borders.into_iter().collect();
    let mut seen = Vec::new();
    for pair in borders.windows(2) {
        let start = pair[0];
        let end = pair[1];
        let part = |bytes: &[u8], base: u64| -> Vec<u8> {
            let index = |at: u64| usize::try_from(at - base).unwrap_or(usize::MAX);
            bytes[index(start)..index(end)].to_vec()
        };
        let bytes = part(&got.bytes, from);
        let mut from_whom: Vec<Option<usize>> = begun
            .iter()
            .filter(|put| covers(&puts[**put], start, end))
            .filter(|put| part(&records[**put], place(&puts[**put]).0) == bytes)
            .map(|put| Some(*put))
            .collect();
        if bytes.iter().all(|byte| *byte == 0) {
            from_whom.push(None);
        }
        match from_whom.as_slice() {
            [] => lines.push(format!("{got} shows bytes in {start}..{end} that no single write put there")),
            [put] if bytes.len() >= TELLING_LEN => seen.push(Stretch { start, end, put: *put }),
            _ => {}
        }
    }
    seen
}

/// Finds a ring (a cycle) of writes, each of which must come before the next one.
fn ring(count: usize, befores: &Befores) -> Option<Vec<usize>> {
    let mut after: Vec<Vec<usize>> = vec![Vec::new(); count];
    befores.keys().for_each(|(a, b)| after[*a].push(*b));
    // The shortest ring is the easiest to read.
    let ring_of = |first: usize| {
        let mut from: BTreeMap<usize, usize> = BTreeMap::new();
        let mut next = std::collections::VecDeque::from([first]);
        while let Some(at) = next.pop_front() {
            for to in &after[at] {
                if *to == first {
                    let mut ring = vec![first, at];
                    while let Some(before) = from.get(&ring[ring.len() - 1])
                        && ring[ring.len() - 1] != first
                    {
                        ring.push(*before);
                    }
                    ring.reverse();
                    return Some(ring);
                }
                if !from.contains_key(to) {
                    from.insert(*to, at);
                    next.push_back(*to);
                }
            }
        }
        None
    };
    // A write without a predecessor cannot be in a ring. Such writes are removed one by one; for most files,
    // that removes all writes.
    let mut waits: Vec<usize> = vec![0; count];
    befores.keys().for_each(|(_, b)| waits[*b] += 1);
    let mut free: Vec<usize> = (0..count).filter(|put| waits[*put] == 0).collect();
    let mut left = count;
    while let Some(put) = free.pop() {
        left -= 1;
        for later in &after[put] {
            waits[*later] -= 1;
            if waits[*later] == 0 {
                free.push(*later);
            }
        }
    }
    if left == 0 {
        return None;
    }
    (0..count).filter(|put| waits[*put] > 0).filter_map(ring_of).min_by_key(Vec::len)
}

#[cfg(test)]
mod tests {
    use super::super::records::RecordId;
    use super::*;

    const LEN: usize = 100;

    /// Begins the only write of `writer`, at this offset. Call the returned function to acknowledge the
    /// write.
    fn put(log: &mut FileLog, writer: u32, offset: u64) -> impl FnOnce(&mut FileLog) + use<> {
        let id = log.put(RecordId { writer, sequence: 1 }, LEN, Some(offset), 0);
        move |log| log.put_done(id, 0)
    }

    fn of(writer: u32) -> Vec<u8> {
        record(RecordId { writer, sequence: 1 }, LEN)
    }

    fn read(log: &mut FileLog, bytes: Vec<u8>) {
        let reading = log.get(9, 0, 10_000, 0);
        log.get_done(reading, 0, bytes);
    }

    #[track_caller]
    fn says(log: &FileLog, what: &str) {
        let lines = check_overwrites(log);
        assert!(lines.iter().any(|line| line.contains(what)), "{what}: {lines:#?}");
    }

    #[track_caller]
    fn good(log: &FileLog) {
        assert_eq!(check_overwrites(log), Vec::<String>::new());
    }

    /// Two concurrent writes that overlap: 1 at offset 0, 2 at offset 50.
    fn two() -> FileLog {
        let mut log = FileLog::new();
        let one = put(&mut log, 1, 0);
        let two = put(&mut log, 2, 50);
        one(&mut log);
        two(&mut log);
        log
    }

    #[test]
    fn either_order_of_concurrent_writes_is_right() {
        for bytes in [[&of(1)[..50], &of(2)].concat(), [&of(1)[..], &of(2)[50..]].concat()] {
            let mut log = two();
            read(&mut log, bytes.clone());
            read(&mut log, bytes);
            good(&log);
        }
    }

    #[test]
    fn writes_that_change_their_order_are_found() {
        let mut log = two();
        read(&mut log, [&of(1)[..50], &of(2)].concat());
        read(&mut log, [&of(1)[..], &of(2)[50..]].concat());
        says(&log, "no order of the writes gives what was read:\n  record 1:1");
    }

    #[test]
    fn the_judge_reports_a_stale_read() {
        let mut log = FileLog::new();
        put(&mut log, 1, 0)(&mut log);
        put(&mut log, 2, 0)(&mut log);
        let mut stale = log.clone();
        read(&mut log, of(2));
        good(&log);
        read(&mut stale, of(1));
        says(&stale, "it was acknowledged before the other began");
        // The second write was never acknowledged: it need not be visible, but once a read has shown it, it
        // must stay.
        let mut log = FileLog::new();
        put(&mut log, 1, 0)(&mut log);
        let _unknown = put(&mut log, 2, 0);
        read(&mut log, of(1));
        read(&mut log, of(2));
        good(&log);
        read(&mut log, of(1));
        says(&log, "no order");
    }

    #[test]
    fn the_judge_reports_a_partly_visible_write() {
        // Write 2 overlaps writes 1 and 3. A read may show all of write 2 or none of it, but not just its
        // first half.
        let mut log = FileLog::new();
        put(&mut log, 1, 0)(&mut log);
        put(&mut log, 3, 100)(&mut log);
        let _under_way = put(&mut log, 2, 50);
        let mut whole = log.clone();
        read(&mut whole, [&of(1)[..50], &of(2), &of(3)[50..]].concat());
        good(&whole);
        let mut none = log.clone();
        read(&mut none, [of(1), of(3)].concat());
        good(&none);
        read(&mut log, [&of(1)[..50], &of(2)[..50], &of(3)].concat());
        says(&log, "no order of the writes");
        // The read is torn at an offset that is not the border of a write.
        let mut torn = whole;
        read(&mut torn, [&of(1)[..50], &of(2)[..30], &of(1)[80..], &of(2)[50..], &of(3)[50..]].concat());
        says(&torn, "shows bytes in 50..100 that no single write put there");
    }

    #[test]
    fn only_ranges_without_a_write_are_zeros() {
        let mut log = FileLog::new();
        put(&mut log, 1, 100)(&mut log);
        let mut bad = log.clone();
        read(&mut log, [vec![0; 100], of(1)].concat());
        good(&log);
        read(&mut bad, vec![0; 200]);
        says(&bad, "shows a hole in 100..200");
        let mut bad = log.clone();
        read(&mut bad, [vec![7; 100], of(1)].concat());
        says(&bad, "that no single write put there");
        read(&mut log, vec![0; 100]);
        says(&log, "ends at 100, although record 1:1");
        says(&log, "goes back");
    }

    #[test]
    fn the_judge_reports_a_read_of_bytes_that_are_not_written_yet() {
        let mut log = FileLog::new();
        read(&mut log, of(1));
        put(&mut log, 1, 0)(&mut log);
        says(&log, "no client wrote after 0");
    }
}
