//! A log with duplicates loses no acknowledged entry with any one file.

use rustix::io::Errno;

use super::*;
use crate::runtime::disk::CrashKeeps;

const DIR: &str = "/log";

fn reopen(disk: &Arc<MemoryDisk>, keeps: CrashKeeps) -> Log {
    disk.crash(keeps);
    Log::open(disk.clone(), Path::new(DIR), SMALL).unwrap()
}

/// A log of 20 entries, of which the first half is older than the duplicates.
async fn duplicated() -> (Arc<MemoryDisk>, Log) {
    let disk = Arc::new(MemoryDisk::new());
    disk.set_threads(false);
    let log = reopen(&disk, CrashKeeps::Nothing);
    append(&log, entries(0..10)).await;
    log.set_duplicated(true);
    append(&log, entries(10..20)).await;
    log.look(false).await.unwrap();
    (disk, log)
}

fn files(disk: &MemoryDisk, suffix: &str) -> Vec<PathBuf> {
    let mut files = disk.files_below(Path::new(DIR));
    files.retain(|path| path.extension().is_some_and(|found| found == suffix));
    files
}

#[tokio::test]
async fn a_start_or_a_verification_mends_one_copy_before_the_other_is_lost() {
    let harms: [fn(&MemoryDisk, &Path); 5] = [
        |disk, path| disk.flip(path, 3, 1),
        |disk, path| disk.flip(path, 60, 1),
        |disk, path| disk.rot(path, 60),
        |disk, path| disk.cut(path, 40),
        |disk, path| disk.unlink(path).and_then(|()| disk.sync_parent(path)).unwrap(),
    ];
    for (harm, restarts) in harms.into_iter().flat_map(|harm| [(harm, false), (harm, true)]) {
        let (disk, mut log) = duplicated().await;
        for suffix in ["raftlog", "mirror", "raftlog"] {
            files(&disk, suffix).iter().for_each(|path| harm(&disk, path));
            assert_eq!(all(&log).await, entries(0..20));
            if restarts {
                log = reopen(&disk, CrashKeeps::Nothing);
                log.set_duplicated(true);
                log.update_durably(|_| {}).await.unwrap();
            } else {
                log.verify_soon();
            }
            log.look(false).await.unwrap();
        }
        files(&disk, "mirror").iter().for_each(|path| harm(&disk, path));
        assert_eq!(all(&reopen(&disk, CrashKeeps::Nothing)).await, entries(0..20));
    }
}

#[tokio::test]
async fn after_a_crash_at_any_call_either_copy_has_all_later_entries() {
    for call in 0..60 {
        for (keeps, suffix) in [
            (CrashKeeps::All, "raftlog"),
            (CrashKeeps::Some(call), "raftlog"),
            (CrashKeeps::Some(call), "mirror"),
        ] {
            let (disk, log) = duplicated().await;
            let mut acknowledged = 20;
            disk.stop_after(call);
            while log.append(entries(acknowledged..acknowledged + 3), Box::new(|_| ())).is_ok()
                && log.update_durably(|_| {}).await.is_ok()
            {
                acknowledged += 3;
            }
            let log = reopen(&disk, keeps);
            let end = next(log.hard().last);
            assert!(end >= acknowledged, "call {call}");
            log.set_duplicated(true);
            append(&log, entries(end..end + 1)).await;
            log.look(false).await.unwrap();
            files(&disk, suffix).iter().for_each(|path| disk.cut(path, 0));
            assert_eq!(all(&reopen(&disk, keeps)).await, entries(0..end + 1), "call {call}");
        }
    }
}

#[tokio::test]
async fn duplicates_go_with_their_segments() {
    let (disk, log) = duplicated().await;
    log.set_duplicated(false);
    log.purge(EntryId { term: 1, index: 19 }).unwrap();
    append(&log, entries(20..21)).await;
    assert_eq!(files(&disk, "mirror").first(), None);
}

#[tokio::test]
async fn a_failed_write_of_either_copy_is_repeated_on_a_full_disk_and_else_reported() {
    for (call, error) in
        [(0, Errno::NOSPC), (2, Errno::NOSPC), (0, Errno::IO), (2, Errno::IO), (3, Errno::IO)]
    {
        let (disk, log) = duplicated().await;
        let (tx, rx) = tokio::sync::oneshot::channel();
        disk.fail_call(call, error);
        log.append(entries(20..21), Box::new(|result| tx.send(result).unwrap())).unwrap();
        let is_acknowledged = rx.await.unwrap().is_ok();
        disk.crash(CrashKeeps::Nothing);
        if is_acknowledged {
            files(&disk, "raftlog").iter().for_each(|path| disk.cut(path, 0));
        }
        let kept = all(&reopen(&disk, CrashKeeps::Nothing)).await;
        assert!(kept.starts_with(&entries(0..20 + u64::from(is_acknowledged))), "{error} at call {call}");
        assert!(call > 0 || is_acknowledged == (error == Errno::NOSPC));
    }
}

#[test]
fn each_copy_is_synced_while_the_other_hangs_and_the_caller_waits_for_both() {
    let disk = MemoryDisk::new();
    let path = Path::new("/1.raftlog");
    let file = duplicate::open(&disk, path, true, |path| disk.create(path)).unwrap();
    for copy in duplicate::copies(path) {
        let before = disk.syncs();
        disk.hang_below(&copy, true);
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| file.write_through(b"entry", 0));
            let is_other_synced = (0..60_000).any(|_| {
                std::thread::sleep(std::time::Duration::from_millis(1));
                disk.syncs() > before
            });
            let has_returned = writer.is_finished();
            disk.hang_below(&copy, false);
            assert!(is_other_synced && !has_returned);
            writer.join().unwrap().unwrap();
        });
        assert_eq!(disk.syncs(), before + 2);
        disk.fail_below(&copy, Some(Errno::IO));
        assert!(file.sync().is_err());
        disk.fail_below(&copy, None);
    }
}
