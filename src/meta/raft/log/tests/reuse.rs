//! A segment in the file of a purged one writes no zeros, yields no old bytes, and hides no damage.

use super::*;
use crate::raft::log::record::{PAGE_LEN, RecordPosition};

const DIR: &str = "/log";
/// The number of the segment that [`reusing`] begins.
const REUSED: u64 = 3;
/// The bytes of an entry's record before its data.
const BEFORE_DATA: usize = HEADER_LEN + 16;

fn with_data(index: u64, data: Vec<u8>) -> Vec<StoredEntry> {
    vec![StoredEntry { data: data.into(), ..entry(1, index, "") }]
}

fn end_of(log: &Log) -> usize {
    usize::try_from(last_len(log)).unwrap()
}

fn roll(log: &Log) {
    log.shared().state.lock().roll(Path::new(DIR));
}

pub(super) fn has_reused_file(disk: &MemoryDisk, dir: &str) -> bool {
    let files = disk.files_below(Path::new(dir));
    files.iter().any(|path| disk.read(path).unwrap().get(8) == Some(&3))
}

fn spare_count(disk: &MemoryDisk) -> usize {
    let files = disk.files_below(Path::new(DIR));
    files.iter().filter(|path| path.extension().is_some_and(|suffix| suffix == "new")).count()
}

async fn fresh(segment_len: u32) -> (Arc<MemoryDisk>, Log) {
    let disk = Arc::new(MemoryDisk::new());
    disk.set_threads(false);
    let log = Log::open(disk.clone(), Path::new(DIR), LogOptions { segment_len, ..SMALL }).unwrap();
    log.limit_spares(u64::MAX).await;
    (disk, log)
}

/// Appends entry `index` in a new segment, and purges the entries before it.
async fn purge_before(log: &Log, index: u64) {
    roll(log);
    append(log, entries(index..index + 1)).await;
    log.purge(EntryId { term: 1, index: index - 1 }).unwrap();
    log.update_durably(|_| {}).await.unwrap();
}

/// A log with entry 1, which begins a segment in a file that had the bytes `old` from its second page on.
async fn reusing(old: &[u8]) -> (Arc<MemoryDisk>, Log) {
    let (disk, log) = fresh(32 << 10).await;
    let filler = vec![1; PAGE_LEN - end_of(&log) - BEFORE_DATA];
    append(&log, with_data(0, [&filler[..], old].concat())).await;
    purge_before(&log, 1).await;
    roll(&log);
    log.update_durably(|_| {}).await.unwrap();
    assert_eq!(disk.read(&scan::path(Path::new(DIR), REUSED)).unwrap()[PAGE_LEN..][..old.len()], *old);
    (disk, log)
}

/// The last entry that a start would find, or `None` if it would report damage.
fn last_found(disk: &MemoryDisk, has_rebooted: bool) -> Option<u64> {
    let found = scan::scan(disk, Path::new(DIR), boot_of(disk) + u128::from(has_rebooted));
    found.ok().map(|found| found.hard.last.unwrap().index)
}

#[tokio::test]
async fn a_steady_load_writes_each_byte_once_if_reuse_is_allowed() {
    const PAGES: usize = 4;
    const COUNT: usize = 150;
    for (is_allowed, percent) in [(true, 100..=127), (false, 200..=240)] {
        let (disk, log) = fresh(512 << 10).await;
        if !is_allowed {
            log.limit_spares(0).await;
        }
        let mut before = 0;
        for _ in 0..2 {
            before = disk.pages_written();
            for _ in 0..COUNT {
                let index = next(log.hard().last);
                append(&log, with_data(index, vec![7; PAGES * PAGE_LEN])).await;
                log.purge(EntryId { term: 1, index: index.saturating_sub(40) }).unwrap();
            }
        }
        let written = 100 * (disk.pages_written() - before) / (COUNT * PAGES);
        assert!(percent.contains(&written), "{written} % of the payload");
        assert_eq!(has_reused_file(&disk, DIR), is_allowed);
    }
}

/// The forger knows everything but the salt, and the last true record ends where the forged one begins.
#[tokio::test]
async fn old_data_that_looks_like_the_next_record_is_no_entry() {
    let offset = u32::try_from(PAGE_LEN).unwrap();
    let place = RecordPosition { number: REUSED, behind: Behind::Room, offset };
    let mut forged = Vec::new();
    record::put_entry(&mut forged, &entry(1, 3, "forged"), place, u32::MAX);
    let (disk, log) = reusing(&forged).await;
    append(&log, with_data(2, vec![2; PAGE_LEN - end_of(&log) - BEFORE_DATA])).await;
    assert_eq!(end_of(&log), PAGE_LEN);
    assert_eq!([false, true].map(|has_rebooted| last_found(&disk, has_rebooted)), [Some(2); 2]);
    let remains = Remains::read(&*disk, Path::new(DIR), 1);
    assert_eq!((remains.entries, remains.doubt), (all(&log).await, None));
}

#[tokio::test]
async fn an_entry_that_repeats_the_old_pages_is_kept() {
    let (disk, log) = reusing(&[7; 5 * PAGE_LEN]).await;
    append(&log, with_data(2, vec![7; 3 * PAGE_LEN - end_of(&log) - BEFORE_DATA])).await;
    assert_eq!(last_found(&disk, false), Some(2));
}

/// A kill has kept the write of entry 2 from its second page. There it ends in zeros, or in the old bytes.
#[tokio::test]
async fn a_write_that_stops_before_an_old_page_leaves_a_log_that_opens_again_and_again() {
    for (byte, last) in [(0, 1), (7, 2)] {
        let (disk, log) = reusing(&[7; 5 * PAGE_LEN]).await;
        append(&log, with_data(2, vec![byte; PAGE_LEN])).await;
        log.close();
        let file = disk.open_to_write(&scan::path(Path::new(DIR), REUSED)).unwrap();
        file.write_at(&[7; PAGE_LEN], PAGE_LEN as u64).unwrap();
        for _ in 0..2 {
            let log = Log::open(disk.clone(), Path::new(DIR), SMALL).unwrap();
            assert_eq!(all(&log).await.last().map(|entry| entry.id.index), Some(last));
            log.close();
        }
    }
}

#[tokio::test]
async fn damage_in_a_reused_segment_is_told_from_a_torn_write() {
    let (disk, log) = reusing(&[7; 5 * PAGE_LEN]).await;
    let path = scan::path(Path::new(DIR), REUSED);
    append(&log, entries(2..3)).await;
    let last_begins = end_of(&log);
    let before = disk.read(&path).unwrap();
    append(&log, with_data(3, vec![3; 2 * PAGE_LEN])).await;
    let last_ends = end_of(&log);
    for at in (0..last_begins).step_by(7).chain((last_begins..before.len()).step_by(401)) {
        disk.flip(&path, at, 0x10);
        assert_eq!(last_found(&disk, false), None, "byte {at}");
        let after_reboot = (at >= last_begins).then_some(if at < last_ends { 2 } else { 3 });
        assert_eq!(last_found(&disk, true), after_reboot, "byte {at} after a reboot");
        disk.flip(&path, at, 0x10);
    }
    let file = disk.open_to_write(&path).unwrap();
    file.write_at(&[0x55; PAGE_LEN], 2 * PAGE_LEN as u64).unwrap();
    assert_eq!(last_found(&disk, false), None, "the last page is neither old nor new");
    for stop in [2 * PAGE_LEN, PAGE_LEN] {
        file.write_at(&before[stop..], stop as u64).unwrap();
        assert_eq!(last_found(&disk, false), Some(2), "a kill has stopped the write at {stop}");
    }
}

#[tokio::test]
async fn a_file_waits_only_if_nobody_reads_it_and_the_limit_allows_it() {
    let (disk, log) = fresh(32 << 10).await;
    append(&log, entries(0..1)).await;
    let being_read = log.shared().state.lock().tail().clone();
    purge_before(&log, 1).await;
    assert_eq!(spare_count(&disk), 0);
    drop(being_read);
    purge_before(&log, 2).await;
    assert_eq!(spare_count(&disk), 1);
    log.limit_spares(0).await;
    purge_before(&log, 3).await;
    assert_eq!((spare_count(&disk), has_reused_file(&disk, DIR)), (0, false));
}
