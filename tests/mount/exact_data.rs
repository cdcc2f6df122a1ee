//! Once `write(2)` has returned on one mount, every other mount reads the written bytes. This needs no fsync
//! or close, and holds even for descriptors that were opened before the write.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;

use pohmelfs_kit::mounts::{Mount, blocking, possible};
use pohmelfs_kit::{Cluster, Shape, seed};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::two_mounts::{past, steps};
use super::write_back::stats;

/// Upper limit for both the offset and the length of a write.
const SPAN: usize = 20_000;

fn open(path: impl AsRef<Path>) -> File {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path).unwrap()
}

fn contents(file: &File) -> Vec<u8> {
    let mut bytes = vec![0; 2 * SPAN];
    let len = file.read_at(&mut bytes, 0).unwrap();
    bytes.truncate(len);
    bytes
}

/// Makes random calls, each on a local file and on one of the two mounts, and compares the results.
fn random_calls(paths: &[PathBuf; 2], done: &AtomicU32) {
    let local = tempfile::tempfile().unwrap();
    let files = paths.each_ref().map(open);
    let mut rng = StdRng::seed_from_u64(seed());
    for step in 0..steps() {
        let side = rng.random_range(0..2);
        let file = &files[side];
        let at = rng.random_range(0..SPAN as u64);
        match rng.random_range(0..10) {
            0..5 => {
                let mut bytes = vec![0; rng.random_range(1..SPAN)];
                rng.fill(&mut bytes[..]);
                [file, &local].iter().for_each(|file| file.write_all_at(&bytes, at).unwrap());
            }
            5 => [file, &local].iter().for_each(|file| file.set_len(at).unwrap()),
            6 => {
                assert_eq!(
                    fs::metadata(&paths[side]).unwrap().len(),
                    local.metadata().unwrap().len(),
                    "step {step}"
                );
            }
            _ => assert!(contents(file) == contents(&local), "step {step}, on mount {side}"),
        }
        done.store(step + 1, SeqCst);
    }
    assert!(files.iter().all(|file| contents(file) == contents(&local)));
}

#[tokio::test(flavor = "multi_thread")]
async fn open_files_on_two_mounts_equal_a_local_file_while_servers_die() {
    if !possible() {
        return;
    }
    let mut cluster = Cluster::writing_through(3, 3).await;
    let a = Mount::start(&cluster, "a", &[]).await;
    let b = Mount::start(&cluster, "b", &[]).await;
    let paths = [a.path("f"), b.path("f")];
    let done = Arc::new(AtomicU32::new(0));
    let calls = tokio::task::spawn_blocking({
        let done = done.clone();
        move || random_calls(&paths, &done)
    });
    past(steps() / 3, &done, &calls).await;
    let leader = cluster.leader().await;
    cluster.nodes[leader].kill();
    past(steps() / 3 * 2, &done, &calls).await;
    let data = cluster.data_indexes().start;
    cluster.nodes[data].kill();
    calls.await.unwrap();

    let files = [open(a.path("counters")), open(b.path("counters"))];
    blocking(move || count_at_the_same_time(&files)).await;
}

/// The file holds two counters of four bytes, in the same page. Each mount keeps raising its own counter, and
/// reads the other mount's counter. Once the write of a count has returned, every read that begins later must
/// show at least that count.
fn count_at_the_same_time(files: &[File; 2]) {
    files[0].set_len(8).unwrap();
    let returned = [AtomicU32::new(0), AtomicU32::new(0)];
    let readers = AtomicU32::new(2);
    let write = |side: usize| {
        for count in (1..u32::MAX).take_while(|_| readers.load(SeqCst) > 0) {
            files[side].write_all_at(&count.to_le_bytes(), 4 * side as u64).unwrap();
            returned[side].store(count, SeqCst);
        }
    };
    let read_other = |side: usize| {
        let least = returned[1 - side].load(SeqCst);
        let mut count = [0; 4];
        files[side]
            .read_exact_at(&mut count, 4 * (1 - side) as u64)
            .map(|()| (least, u32::from_le_bytes(count)))
    };
    std::thread::scope(|scope| {
        for side in 0..2 {
            let readers = &readers;
            scope.spawn(move || write(side));
            scope.spawn(move || {
                // Collect 20 reads that began after the other mount's first write had returned. If that
                // writer starves, the test hangs here.
                let reads =
                    std::iter::repeat_with(|| read_other(side)).filter(|read| !matches!(read, Ok((0, _))));
                let reads: Result<Vec<_>, _> = reads.take(20).collect();
                readers.fetch_sub(1, SeqCst);
                let reads = reads.unwrap();
                assert!(reads.iter().all(|(least, count)| count >= least), "{reads:?}");
                assert!(reads.is_sorted_by_key(|(_, count)| count), "{reads:?}");
            });
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of open_files_on_two_mounts_equal_a_local_file_while_servers_die"]
async fn mounts_that_write_in_turns_make_many_writes_without_a_claim() {
    if !possible() {
        return;
    }
    let cluster = Cluster::writing_through(1, 0).await;
    cluster.at_newest_level().await;
    let mounts = [Mount::start(&cluster, "a", &[]).await, Mount::start(&cluster, "b", &[]).await];
    let files = mounts.each_ref().map(|mount| open(mount.path("f")));
    let mut expected = Vec::new();
    for (count, side) in (0..100_u8).zip([0, 1].into_iter().cycle()) {
        files[side].write_all_at(&[count], count.into()).unwrap();
        expected.push(count);
        assert_eq!(contents(&files[1 - side]), expected);
    }
    // If every write took a claim, each mount would count 50 recalls. But even on a slow machine, at least
    // every second write is published without a claim.
    let recalls = mounts.each_ref().map(|mount| stats(&cluster, mount).claim_recalls);
    assert!(recalls.iter().all(|count| (1..=30).contains(count)), "{recalls:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of unsent_changes_arrive_unless_they_overlap_or_their_lock_is_lost"]
async fn a_silent_writer_holds_its_files_only_until_its_session_ends() {
    if !possible() {
        return;
    }
    let cluster = Cluster::of(Shape::writing_through().with_short_sessions()).await;
    let a = Mount::start(&cluster, "a", &[]).await;
    let b = Mount::start(&cluster, "b", &[]).await;
    let theirs = open(b.path("f"));
    let ours = open(a.path("f"));
    // Mount `a` gets a claim with this write, and keeps it after the fsync.
    ours.write_all_at(b"one", 0).unwrap();
    ours.sync_all().unwrap();
    a.pause();
    let written = theirs.write_all_at(b"two", 3);
    a.resume();
    written.unwrap();
    // Mount `a` does not know yet that it has lost its claim.
    ours.write_all_at(b"three", 6).unwrap();
    assert_eq!(contents(&theirs), b"onetwothree");
    assert_eq!(contents(&ours), b"onetwothree");
    assert_eq!(cluster.check().await, Vec::<String>::new());
}
