//! A mount fetches contents once, and keeps them in memory, on a local disk, or in the kernel.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::UNIX_EPOCH;

use pohmelfs::OpenOptions;
use pohmelfs_kit::mounts::{Mount, possible};
use pohmelfs_kit::{Cluster, until};

use super::write_back::{WRITE_BACK, contents, stats};

const SMALL_COUNT: u32 = 400;

async fn reads(cluster: &Cluster) -> u64 {
    cluster.data()[0].status().await.unwrap().data.unwrap().counters.reads
}

fn small(mount: &Mount, n: u32) -> PathBuf {
    mount.path(format!("tree/{}/{n}", n / 50))
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn contents_are_fetched_once_and_no_cache_shows_wrong_bytes() {
    if !possible() {
        return;
    }
    let mut cluster = Cluster::writing_through(1, 1).await;
    cluster.at_newest_level().await;
    let mut maker = Mount::start(&cluster, "maker", WRITE_BACK).await;
    for n in 0..SMALL_COUNT {
        fs::create_dir_all(small(&maker, n).parent().unwrap()).unwrap();
        fs::write(small(&maker, n), contents(4 * n + 2)).unwrap();
    }
    let large = b"0123456789a".repeat(900_000);
    fs::write(maker.path("tree/large"), &large).unwrap();
    fs::write(maker.path("huge"), large.repeat(5)).unwrap();
    maker.terminate().await;
    let requests_to_compare = async |mount: &Mount| {
        let before = reads(&cluster).await;
        assert!((0..SMALL_COUNT).all(|n| fs::read(small(mount, n)).unwrap() == contents(4 * n + 2)));
        assert!(fs::read(mount.path("tree/large")).unwrap() == large);
        reads(&cluster).await - before
    };

    let plain = Mount::start(&cluster, "plain", &[]).await;
    let cold = requests_to_compare(&plain).await;
    println!("{cold} requests for {SMALL_COUNT} small files");
    assert!(cold < u64::from(SMALL_COUNT) / 2);
    assert_eq!(requests_to_compare(&plain).await, 0);

    let cache = cluster.root().join("cache");
    let flags = ["-o", &format!("cache={},cache_size=32M,memory=32M", cache.display())];
    let mut first = Mount::start(&cluster, "first", &flags).await;
    let warmed = cluster.command(&["warm", first.path("tree").to_str().unwrap()]);
    assert!(warmed.status.success() && warmed.stdout.starts_with(b"read 401 files"), "{warmed:?}");
    first.kill();
    let mut second = Mount::start(&cluster, "second", &flags).await;
    // The read-ahead may join two files across a sector that neither needs.
    assert!(requests_to_compare(&second).await <= cold / 4);
    second.kill();

    let files = || entries(&entries(&cache)[0]);
    for (n, path) in files().iter().enumerate() {
        let file = File::options().write(true).open(path).unwrap();
        if n % 3 == 0 { file.set_len(5000) } else { file.write_all_at(b"rot", 5000) }.unwrap();
    }
    let third = Mount::start(&cluster, "third", &flags).await;
    assert!(requests_to_compare(&third).await >= files().len() as u64);
    assert!(fs::read(third.path("huge")).unwrap() == large.repeat(5));
    assert!(files().iter().map(|path| fs::metadata(path).unwrap().blocks() * 512).sum::<u64>() <= 32 << 20);
    assert!(stats(&cluster, &third).cache_bytes <= 8 << 20);

    pages_are_exact_at_each_open(&cluster, &plain, &third);
    programs_start_from_pages_until_they_change(&cluster, &third, &plain).await;
    a_stat_does_not_wait_for_an_upload(&mut cluster, &plain).await;

    // A stopped mount stands for a disk that hangs.
    let hung =
        Mount::start(&cluster, "hung", &["-o", &format!("cache={}", third.path("cache").display())]).await;
    third.pause();
    let read = fs::read(hung.path("tree/large"));
    third.resume();
    assert!(read.unwrap() == large);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of contents_are_fetched_once_and_no_cache_shows_wrong_bytes"]
async fn the_end_of_a_long_scan_is_kept_only_if_it_is_repeated_or_warmed() {
    const LEN: u64 = 40 << 20;
    if !possible() {
        return;
    }
    let cluster = Cluster::writing_through(1, 1).await;
    let scanner = Mount::start(&cluster, "scanner", &["-o", "memory=1G,direct_io"]).await;
    let bytes = vec![7; usize::try_from(LEN).unwrap()];
    let file = File::create(scanner.path("long")).unwrap();
    file.write_all_at(&bytes, pohmelfs_client::Reader::SCAN_AFTER).unwrap();
    file.set_modified(UNIX_EPOCH).unwrap();
    file.sync_all().unwrap();
    drop(file);
    let kept_after_scan = || {
        assert!(fs::read(scanner.path("long")).unwrap().ends_with(&bytes));
        stats(&cluster, &scanner).cache_bytes
    };
    assert!(kept_after_scan() < LEN / 4);
    assert!(kept_after_scan() >= LEN);

    let warmed = Mount::start(&cluster, "warmed", &["-o", "memory=1G"]).await;
    assert!(cluster.command(&["warm", warmed.path("long").to_str().unwrap()]).status.success());
    assert!(stats(&cluster, &warmed).cache_bytes >= LEN);

    let paged = Mount::start(&cluster, "paged", &["-o", "memory=1G"]).await;
    let mut tail = vec![0; bytes.len()];
    File::open(paged.path("long"))
        .unwrap()
        .read_exact_at(&mut tail, pohmelfs_client::Reader::SCAN_AFTER)
        .unwrap();
    assert!(tail == bytes && stats(&cluster, &paged).cache_bytes < LEN / 4, "the kernel has these pages");
}

/// Neither size nor mtime tells the kernel of these changes.
fn pages_are_exact_at_each_open(cluster: &Cluster, cached: &Mount, other: &Mount) {
    let read_count = || stats(cluster, cached).ops.iter().find(|op| op.name == "read").unwrap().count;
    for (round, writer) in (0..).zip([other, other, cached, other]) {
        let file =
            File::options().create(true).truncate(false).write(true).open(writer.path("pages")).unwrap();
        file.write_all_at(&[round; 9000], 0).unwrap();
        file.set_modified(UNIX_EPOCH).unwrap();
        drop(file);
        let before = read_count();
        assert!((0..50).all(|_| fs::read(cached.path("pages")).unwrap() == [round; 9000]));
        assert!(read_count() - before < 25);
    }
}

/// Both programs get the same size and mtime. The kernel may evict pages, so one start without reads is
/// enough.
async fn programs_start_from_pages_until_they_change(cluster: &Cluster, runner: &Mount, other: &Mount) {
    let read_count = || stats(cluster, runner).ops.iter().find(|op| op.name == "read").unwrap().count;
    for (program, code) in [("/bin/true", 0), ("/bin/false", 1)] {
        fs::copy(program, other.path("program")).unwrap();
        let file = File::options().write(true).open(other.path("program")).unwrap();
        file.set_len(16 << 20).unwrap();
        file.set_modified(UNIX_EPOCH).unwrap();
        drop(file);
        until("a start without reads", async || {
            let before = read_count();
            assert_eq!(
                Command::new(runner.path("program")).arg0(program).status().unwrap().code(),
                Some(code)
            );
            let count = read_count() - before;
            if count == 0 { Ok(()) } else { Err(format!("{count} reads")) }
        })
        .await;
    }
}

async fn a_stat_does_not_wait_for_an_upload(cluster: &mut Cluster, mount: &Mount) {
    let writer = cluster.client().await;
    let file = writer.open("/video", OpenOptions::writing()).await.unwrap();
    let _player = File::open(mount.path("video")).unwrap();
    cluster.nodes[1].pause();
    file.write_coherently(writer.cred(), 0, vec![7; 100_000].into()).await.unwrap();
    let seen = fs::metadata(mount.path("video"));
    cluster.nodes[1].resume();
    until("the upload", async || file.flush().await.map_err(|e| e.to_string())).await;
    let seen = seen.unwrap();
    let stored = fs::metadata(mount.path("video")).unwrap();
    assert_eq!((seen.len(), seen.modified().unwrap()), (100_000, stored.modified().unwrap()));
}
