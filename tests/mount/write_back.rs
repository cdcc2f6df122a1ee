//! Mounts in write-back mode. After a crash, the cluster has all changes of the mount up to some point, and
//! none after it. A mount that lives keeps its changes beyond its session.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;

use pohmelfs_kit::mounts::{Mount, blocking, possible};
use pohmelfs_kit::{Cluster, Shape, until};
use pohmelfs_mount::status::MountStatus;

use super::two_mounts::past;

pub const WRITE_BACK: &[&str] = &["-o", "writeback"];
pub const WRITE_THROUGH: &[&str] = &["-o", "nowriteback"];

pub fn stats(cluster: &Cluster, mount: &Mount) -> MountStatus {
    serde_json::from_slice(&cluster.command(&["stats", "--json", mount.dir.to_str().unwrap()]).stdout)
        .unwrap()
}

/// The contents of file number `n`. Depending on `n`, they are empty, short enough to be inline, or long
/// enough to need a block.
pub fn contents(n: u32) -> Vec<u8> {
    format!("{n:09}\n").repeat([90, 0, 700, 3000][n as usize % 4]).into_bytes()
}

fn numbered(root: &Path, n: u32) -> PathBuf {
    root.join(format!("{}/{n}", n / 20))
}

/// Makes file number `n` as tar does.
fn unpack(root: &Path, n: u32) -> io::Result<File> {
    let path = numbered(root, n);
    fs::create_dir_all(path.parent().unwrap())?;
    let mut file = File::create_new(path)?;
    file.write_all(&contents(n))?;
    file.set_permissions(fs::Permissions::from_mode(0o600)).map(|()| file)
}

/// Checks that the `made` files below `root` have no gap: whole files come first, then at most one partly
/// written file, and all later files are missing. Returns the number of whole files.
fn whole_prefix(root: &Path, made: u32) -> u32 {
    let is_whole = |n| fs::read(numbered(root, n)).is_ok_and(|bytes| bytes == contents(n));
    let whole = (0..made).find(|n| !is_whole(*n)).unwrap_or(made);
    let next = fs::read(numbered(root, whole)).unwrap_or_default();
    assert!(contents(whole).starts_with(&next), "file {whole} has wrong bytes");
    assert!((whole + 1..=made).all(|n| !numbered(root, n).exists()), "a gap at {whole} of {made}");
    whole
}

/// A killed holder loses only its last changes, and nothing that it has synced. In this test, write-back is
/// set in the configuration of the cluster, and mount `b` turns it off for itself.
#[tokio::test(flavor = "multi_thread")]
async fn a_killed_holder_loses_only_its_last_changes_and_nothing_synced() {
    if !possible() {
        return;
    }
    let cluster = Cluster::of(Shape::default().with_short_sessions()).await;
    cluster.at_newest_level().await;
    let mut a = Mount::start(&cluster, "a", &[]).await;
    let b = Mount::start(&cluster, "b", WRITE_THROUGH).await;
    let root = a.path("tree");
    let done = Arc::new([AtomicU32::new(0), AtomicU32::new(0)]);
    let unpacking = tokio::task::spawn_blocking({
        let done = done.clone();
        move || {
            for n in 0..100_000 {
                let Ok(file) = unpack(&root, n) else { return };
                if n % 100 == 99 && file.sync_all().is_ok() {
                    done[1].store(n + 1, SeqCst);
                }
                done[0].store(n + 1, SeqCst);
            }
        }
    });
    past(230, &done[0], &unpacking).await;
    let before = stats(&cluster, &a);
    a.kill_program();
    unpacking.await.unwrap();
    let made = done[0].load(SeqCst);
    let synced = done[1].load(SeqCst);
    let root = b.path("tree");
    let whole = blocking(move || whole_prefix(&root, made)).await;
    println!("{made} made, {synced} synced, {whole} whole");
    assert!(synced >= 200 && whole >= synced);
    assert!(before.logged_changes > before.batches, "{before:?}");

    // A new mount becomes the holder of the files that the killed mount made. When the new mount ends
    // normally, it writes back all its changes.
    let mut c = Mount::start(&cluster, "c", &[]).await;
    fs::remove_dir_all(c.path("tree")).unwrap();
    assert!(stats(&cluster, &c).logged_changes > 0);
    (0..30).for_each(|n| drop(unpack(&c.path("tree"), n).unwrap()));
    c.terminate().await;
    assert_eq!(whole_prefix(&b.path("tree"), 30), 30);
    fs::remove_dir_all(b.path("tree")).unwrap();
    assert_eq!(stats(&cluster, &b).logged_changes, 0);
    assert_eq!(cluster.check().await, Vec::<String>::new());
}

/// A new directory that the mount holds, with a durable file `0/0`.
async fn delegated_dir(cluster: &Cluster, mount: &Mount, name: &str) -> PathBuf {
    let mut tries = 0;
    until("a delegated directory", async || {
        tries += 1;
        let name = PathBuf::from(format!("{name}-{tries}"));
        let before = stats(cluster, mount).logged_changes;
        unpack(&mount.path(&name), 0).unwrap().sync_all().unwrap();
        if stats(cluster, mount).logged_changes > before { Ok(name) } else { Err("nothing is logged".into()) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of unsent_changes_arrive_unless_they_overlap_or_their_lock_is_lost"]
async fn a_stopped_holder_returns_no_stale_data_and_keeps_its_closed_files() {
    if !possible() {
        return;
    }
    let mut cluster = Cluster::of(Shape::default().with_short_sessions()).await;
    cluster.at_newest_level().await;
    let a = Mount::start(&cluster, "a", WRITE_BACK).await;
    let b = Mount::start(&cluster, "b", WRITE_THROUGH).await;
    let dir = delegated_dir(&cluster, &a, "stopped").await.join("0");
    let open = File::open(a.path(&dir)).unwrap();
    // The close returns without the data servers. But the batch that publishes the write must wait for them,
    // so the write is still unpublished when the holder is stopped.
    cluster.data_indexes().for_each(|index| cluster.nodes[index].pause());
    fs::write(a.path(dir.join("closed")), contents(3)).unwrap();
    a.pause();
    cluster.data_indexes().for_each(|index| cluster.nodes[index].resume());
    let written = fs::write(b.path(dir.join("0")), "newer");
    a.resume();
    written.unwrap();
    assert_eq!(fs::read(a.path(dir.join("0"))).unwrap(), b"newer");
    for mount in [&a, &b] {
        assert!(fs::read(mount.path(dir.join("closed"))).unwrap() == contents(3));
    }
    open.sync_all().unwrap();
    fs::create_dir(a.path("next")).unwrap();
    assert_eq!(stats(&cluster, &a).lost_changes, 0);

    // A holder that keeps running loses nothing, even while no data server answers.
    cluster.ready().await;
    let file = delegated_dir(&cluster, &a, "alive").await.join("0/kept");
    cluster.data_indexes().for_each(|index| cluster.nodes[index].pause());
    fs::write(a.path(&file), contents(3)).unwrap();
    assert!(fs::read(b.path(&file)).unwrap() == contents(3));
    cluster.data_indexes().for_each(|index| cluster.nodes[index].resume());
    assert_eq!(cluster.check().await, Vec::<String>::new());
}
