//! Mounts that write back: a crash leaves a prefix, and a loss is reported.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;

use pohmelfs::mount::status::MountStatus;

use crate::common::{Cluster, Shape, until};
use crate::mounts::{Mount, blocking, possible};
use crate::two_mounts::past;

pub const WRITE_BACK: &[&str] = &["-o", "writeback"];

pub fn stats(cluster: &Cluster, mount: &Mount) -> MountStatus {
    serde_json::from_slice(&cluster.command(&["stats", "--json", mount.dir.to_str().unwrap()]).stdout)
        .unwrap()
}

/// The contents of file number `n`: none, inline, or for a block.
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

/// Checks that the files below `root` are a prefix of the first `made`. Returns how many are whole.
fn whole_prefix(root: &Path, made: u32) -> u32 {
    let is_whole = |n| fs::read(numbered(root, n)).is_ok_and(|bytes| bytes == contents(n));
    let whole = (0..made).find(|n| !is_whole(*n)).unwrap_or(made);
    let next = fs::read(numbered(root, whole)).unwrap_or_default();
    assert!(contents(whole).starts_with(&next), "file {whole} has wrong bytes");
    assert!((whole + 1..=made).all(|n| !numbered(root, n).exists()), "a gap at {whole} of {made}");
    whole
}

/// The mode comes from the cluster here, and one mount overrides it.
#[tokio::test(flavor = "multi_thread")]
async fn a_killed_owner_leaves_a_prefix_with_all_that_was_synced() {
    if !possible() {
        return;
    }
    let shape = Shape { meta_keys: "write_back = true\n".into(), ..Shape::default() };
    let cluster = Cluster::of(shape.with_short_sessions()).await;
    cluster.at_level(3).await;
    let mut a = Mount::start(&cluster, "a", &[]).await;
    let b = Mount::start(&cluster, "b", &["-o", "nowriteback"]).await;
    let (root, done) = (a.path("tree"), Arc::new([AtomicU32::new(0), AtomicU32::new(0)]));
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
    let (made, synced, root) = (done[0].load(SeqCst), done[1].load(SeqCst), b.path("tree"));
    let whole = blocking(move || whole_prefix(&root, made)).await;
    println!("{made} made, {synced} synced, {whole} whole");
    assert!(synced >= 200 && whole >= synced);
    assert!(before.logged_changes > before.batches, "{before:?}");

    // A mount takes over what another one made, and writes everything back when it ends.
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

/// A new directory that the mount owns, with a durable file `0/0`.
async fn owned_dir(cluster: &Cluster, mount: &Mount, name: &str) -> PathBuf {
    let mut tries = 0;
    until("an owned directory", async || {
        tries += 1;
        let (name, before) = (PathBuf::from(format!("{name}-{tries}")), stats(cluster, mount).logged_changes);
        unpack(&mount.path(&name), 0).unwrap().sync_all().unwrap();
        if stats(cluster, mount).logged_changes > before { Ok(name) } else { Err("nothing is logged".into()) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_owner_serves_nothing_old_and_reports_its_loss() {
    if !possible() {
        return;
    }
    let mut cluster = Cluster::of(Shape::default().with_short_sessions()).await;
    cluster.at_level(3).await;
    let (a, b) = (Mount::start(&cluster, "a", WRITE_BACK).await, Mount::start(&cluster, "b", &[]).await);
    let dir = owned_dir(&cluster, &a, "stopped").await.join("0");
    let open = File::open(a.path(&dir)).unwrap();
    // The close does not wait for data servers, but its batch does.
    cluster.data_indexes().for_each(|index| cluster.nodes[index].pause());
    fs::write(a.path(dir.join("lost")), contents(3)).unwrap();
    a.pause();
    cluster.data_indexes().for_each(|index| cluster.nodes[index].resume());
    let written = fs::write(b.path(dir.join("0")), "newer");
    a.resume();
    written.unwrap();
    assert_eq!(fs::read(a.path(dir.join("0"))).unwrap(), b"newer");
    assert_eq!(fs::read(a.path(dir.join("lost"))).unwrap_or_default(), b"");
    assert_eq!(open.sync_all().unwrap_err().raw_os_error(), Some(libc::EIO));
    assert_eq!(fs::create_dir(a.path("next")).unwrap_err().raw_os_error(), Some(libc::EIO));
    open.sync_all().unwrap();
    assert!(stats(&cluster, &a).lost_changes > 0);

    // Without data servers, an owner that lives loses nothing.
    cluster.ready().await;
    let file = owned_dir(&cluster, &a, "alive").await.join("0/kept");
    cluster.data_indexes().for_each(|index| cluster.nodes[index].pause());
    fs::write(a.path(&file), contents(3)).unwrap();
    assert!(fs::read(b.path(&file)).unwrap() == contents(3));
    cluster.data_indexes().for_each(|index| cluster.nodes[index].resume());
    assert_eq!(cluster.check().await, Vec::<String>::new());
}
