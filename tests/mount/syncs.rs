//! With default options, what a sync or an NFS server has acknowledged outlives the mount's program.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use pohmelfs_kit::mounts::{Mount, blocking, possible};
use pohmelfs_kit::{Cluster, Shape};

use super::write_back::{contents, stats};

/// How often two programs save files and sync.
const ROUNDS: u32 = 4;

async fn small_cluster() -> Option<Cluster> {
    if !possible() {
        return None;
    }
    let cluster = Cluster::of(Shape { meta: 1, data: 1, ..Shape::default() }).await;
    cluster.at_newest_level().await;
    Some(cluster)
}

fn save(dir: &Path) {
    fs::create_dir(dir).unwrap();
    (0..12).for_each(|n| fs::write(dir.join(n.to_string()), contents(n)).unwrap());
}

fn syncfs(dir: &Path) -> std::io::Result<()> {
    Ok(rustix::fs::syncfs(File::open(dir)?)?)
}

/// On Debian's kernels both calls once returned at once. `scripts/suites/kernels` runs this test there.
#[tokio::test(flavor = "multi_thread")]
async fn a_sync_waits_for_closed_files_and_fails_in_an_outage() {
    // The test syncs all filesystems, and not every kernel lets a mount delay that.
    if std::env::var_os("POHMELFS_OWN_MACHINE").is_none() {
        return;
    }
    let Some(mut cluster) = small_cluster().await else { return };
    let mount = Mount::start(&cluster, "m", &["-o", "timeout=3"]).await;
    let top = mount.path("top");
    save(&top);
    for round in 0..ROUNDS {
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            // An earlier sync that is still running must not stand in for a later one.
            scope.spawn(|| {
                (0..500).take_while(|_| round >= 2 && !is_done.load(SeqCst)).try_for_each(|_| syncfs(&top))
            });
            save(&top.join(format!("round-{round}")));
            if round % 2 == 0 {
                rustix::fs::sync()
            } else {
                syncfs(&top).unwrap()
            }
            let left = stats(&cluster, &mount).unsent_changes;
            is_done.store(true, SeqCst);
            assert_eq!(left, 0, "round {round}");
        });
    }
    let before = stats(&cluster, &mount);
    let dir = File::open(&top).unwrap();
    save(&top.join("last"));
    let open = File::create(top.join("last/open")).unwrap();
    std::io::Write::write_all(&mut &open, b"early").unwrap();
    cluster.nodes[0].pause();
    std::io::Write::write_all(&mut &open, b"late").unwrap();
    let synced = blocking(move || rustix::fs::syncfs(dir)).await;
    cluster.nodes[0].resume();
    assert!(synced.is_err() && before.logged_changes > 0, "{synced:?} {before:?}");
}

/// NFS clients take a rename for durable when the server replies.
#[tokio::test(flavor = "multi_thread")]
async fn a_mount_writes_through_once_an_nfs_server_changes_it() {
    let Some(cluster) = small_cluster().await else { return };
    let mount = Mount::start(&cluster, "m", &["-o", "writeback"]).await;
    let dir = mount.path("export");
    save(&dir);
    let mut server = Command::new("sh");
    server
        .args(["-c", "printf ganesha.nfsd >/proc/$$/comm; for n in 1 2 3 4; do : >\"$0/new-$n\"; done"])
        .arg(&dir);
    let before = stats(&cluster, &mount);
    assert!(before.logged_changes > 0 && before.settings["writeback"] == "yes");
    assert!(blocking(move || server.status().unwrap()).await.success());
    save(&dir.join("later"));
    let after = stats(&cluster, &mount);
    assert_eq!((after.logged_changes, after.unsent_changes), (before.logged_changes, 0));
    assert_eq!(after.settings["writeback"], "no");
}
