//! Mounts that write back: others see every change at once, a crash leaves a prefix, and a loss is reported.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, SystemTime};

use pohmelfs::mount::status::MountStatus;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::{XattrFlags, lgetxattr, lsetxattr};

use crate::common::{Cluster, Shape, seed, until};
use crate::mounts::{Mount, blocking, possible};
use crate::two_mounts::{past, steps};

const WRITE_BACK: &[&str] = &["-o", "writeback"];

fn stats(cluster: &Cluster, mount: &Mount) -> MountStatus {
    serde_json::from_slice(&cluster.command(&["stats", "--json", mount.dir.to_str().unwrap()]).stdout)
        .unwrap()
}

/// The contents of file number `n`: none, inline, or for a block.
fn contents(n: u32) -> Vec<u8> {
    format!("{n:09}\n").repeat([90, 0, 700, 3000][n as usize % 4]).into_bytes()
}

/// Renames, with the remedy of `docs/consistency.md` for a directory that another mount has moved.
fn rename(from: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from, to) {
        Err(error) if error.kind() == io::ErrorKind::StaleNetworkFileHandle => {
            // Only the lookups matter: a name may be missing.
            drop([from, to].map(fs::symlink_metadata));
            fs::rename(from, to)
        }
        other => other,
    }
}

/// One call below `root`, the same for the same seed. Written files stay open in `open`.
fn call(root: &Path, seed: u64, open: &mut Vec<File>) -> io::Result<()> {
    let mut dice = StdRng::seed_from_u64(seed);
    let [path, other] =
        [(); 2].map(|()| root.join(["a", "b", "c", "d", "e", "d/a", "d/b", "e/a"][dice.random_range(0..8)]));
    let (bytes, at) = (contents(dice.random()), dice.random_range(0..9000));
    match dice.random_range(0..18) {
        0..4 => fs::write(path, bytes),
        4 => OpenOptions::new().append(true).open(path)?.write_all(&bytes),
        5 | 6 => {
            let file = OpenOptions::new().write(true).open(path)?;
            file.write_all_at(&bytes, at).map(|()| open.push(file))
        }
        7 => OpenOptions::new().write(true).open(path)?.set_len(at),
        8 => fs::create_dir(root.join(if dice.random() { "d" } else { "e" })),
        9 => fs::remove_dir(path),
        10 => fs::remove_file(path),
        11 | 12 => rename(&path, &other),
        13 => fs::hard_link(path, other),
        14 => std::os::unix::fs::symlink("no/where", path),
        15 => {
            std::os::unix::fs::chown(&path, Some(dice.random_range(0..9)), None)?;
            fs::set_permissions(path, fs::Permissions::from_mode(dice.random_range(0..0o777)))
        }
        16 => Ok(lsetxattr(path, "user.mark", &at.to_le_bytes(), XattrFlags::empty())?),
        _ => {
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(at);
            File::open(&path)?.set_modified(time)?;
            assert_eq!(fs::metadata(path)?.modified()?, time);
            Ok(())
        }
    }
}

/// One line for each name below `dir`. `of_cluster`: with what differs on a local disk.
fn describe(dir: &Path, of_cluster: bool) -> Vec<String> {
    let mut paths: Vec<PathBuf> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    let line = |path: &PathBuf| {
        let (m, mut mark) = (fs::symlink_metadata(path).unwrap(), [0; 8]);
        let has_mark = lgetxattr(path, "user.mark", &mut mark).is_ok();
        let file = m
            .is_file()
            .then(|| (m.len(), m.nlink(), pohmelfs::types::Checksum::of(&fs::read(path).unwrap())));
        let below = m.is_dir().then(|| describe(path, of_cluster).join(", "));
        let own = of_cluster.then(|| (m.ino(), m.modified().unwrap(), m.ctime(), m.ctime_nsec(), m.blocks()));
        format!("{:?}", (path.file_name(), m.mode(), m.uid(), has_mark, mark, file, below, own))
    };
    paths.iter().map(line).collect()
}

/// Each round has a new directory, because mounts do not take what they have just shared.
fn random_calls(mounts: &[PathBuf; 2], done: &AtomicU32) {
    let (local, mut dice) = (tempfile::tempdir().unwrap(), StdRng::seed_from_u64(seed()));
    for round in 0..steps() / 20 {
        let roots = [&mounts[0], &mounts[1], local.path()].map(|root| root.join(round.to_string()));
        let (mut side, mut open) = (dice.random_range(0..2), Vec::new());
        for root in [&roots[side], &roots[2]] {
            fs::create_dir_all(root.join("d")).unwrap();
            ["a", "b", "d/a"].iter().for_each(|name| fs::write(root.join(name), contents(round)).unwrap());
        }
        for step in 0..40 {
            let seed = dice.random();
            let [here, there] =
                [side, 2].map(|at| call(&roots[at], seed, &mut open).map_err(|e| e.raw_os_error()));
            assert_eq!(here, there, "round {round}, step {step}");
            if dice.random_range(0..30) == 0 {
                side = 1 - side;
            }
            if dice.random_range(0..4) == 0 {
                assert_eq!(
                    describe(&roots[side], false),
                    describe(&roots[2], false),
                    "round {round}, step {step}"
                );
            }
        }
        drop(open);
        assert_eq!(describe(&roots[side], true), describe(&roots[1 - side], true), "round {round}");
        assert_eq!(describe(&roots[1 - side], false), describe(&roots[2], false), "round {round}");
        done.store(round * 20, SeqCst);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_mounts_that_write_back_equal_a_local_directory_while_servers_die() {
    if !possible() {
        return;
    }
    let mut cluster = Cluster::start(3, 3).await;
    cluster.at_level(3).await;
    let (a, b) =
        (Mount::start(&cluster, "a", WRITE_BACK).await, Mount::start(&cluster, "b", WRITE_BACK).await);
    let (dirs, done) = ([a.dir.clone(), b.dir.clone()], Arc::new(AtomicU32::new(0)));
    let calls = tokio::task::spawn_blocking({
        let done = done.clone();
        move || random_calls(&dirs, &done)
    });
    past(steps() / 3, &done, &calls).await;
    let leader = cluster.leader().await;
    cluster.nodes[leader].kill();
    past(steps() / 3 * 2, &done, &calls).await;
    let data = cluster.data_indexes().start;
    cluster.nodes[data].kill();
    calls.await.unwrap();
    for s in [&a, &b].map(|mount| stats(&cluster, mount)) {
        println!("{} changes in {} batches, {} recalls", s.logged_changes, s.batches, s.owned_recalls);
        assert!(s.logged_changes > 0 && s.owned_recalls > 0 && s.lost_changes == 0, "{s:?}");
    }
    assert_eq!(cluster.check().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_that_another_mount_has_moved_can_be_moved_on_after_a_stat() {
    if !possible() {
        return;
    }
    let cluster = Cluster::start(1, 0).await;
    let (a, b) = (Mount::start(&cluster, "a", WRITE_BACK).await, Mount::start(&cluster, "b", &[]).await);
    ["x/d", "y", "z"].iter().for_each(|dir| fs::create_dir_all(a.path(dir)).unwrap());
    fs::rename(b.path("x/d"), b.path("y/d")).unwrap();
    rename(&a.path("y/d"), &a.path("z/d")).unwrap();
    assert_eq!(["x/d", "y/d", "z/d"].map(|dir| b.path(dir).is_dir()), [false, false, true]);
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
