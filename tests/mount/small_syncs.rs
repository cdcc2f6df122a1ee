//! A small synced write costs one commit and no block, so the only flushes are those of the raft log.
//! `tests/simulation/disk_stories.rs` counts these.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use pohmelfs_client::ExtentLocation;
use pohmelfs_kit::mounts::{Mount, possible};
use pohmelfs_kit::{Cluster, Shape};

use super::mappings::Mapping;
use super::write_back::{WRITE_BACK, WRITE_THROUGH};

const LEN: usize = 16 << 10;
/// After so many syncs, a file has its claim and has left its delegation.
const WARM_UP: u8 = 16;
const COUNTED: u8 = 32;

/// Opens a file, and returns what writes and syncs its last bytes.
fn writer(path: &Path, kind: &'static str) -> impl Fn(u8) + use<> {
    let flags = match kind {
        "append" => libc::O_APPEND,
        "direct" => libc::O_DIRECT,
        "dsync" => libc::O_DSYNC,
        _ => 0,
    };
    let file =
        OpenOptions::new().create_new(true).read(true).write(true).custom_flags(flags).open(path).unwrap();
    file.set_len(LEN as u64).unwrap();
    let mapping = (kind == "mapped").then(|| Mapping::new(&file, LEN));
    move |byte| {
        match &mapping {
            Some(mapping) => mapping.store(0, &[byte; LEN]),
            None => file.write_all_at(&[byte; LEN], 0).unwrap(),
        }
        if flags & (libc::O_DIRECT | libc::O_DSYNC) == 0 {
            file.sync_data().unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_small_synced_write_costs_one_commit_and_no_block() {
    if !possible() {
        return;
    }
    let cluster = Cluster::of(Shape::default()).await;
    cluster.at_newest_level().await;
    let client = cluster.client().await;
    let leader = cluster.leader().await;
    let commits = async || cluster.meta_status(leader).await.unwrap().1.committed;
    let ends_inline = async |path: &str| {
        let inode = client.stat(format!("/{path}")).await.unwrap().inode;
        client.locate(inode).await.unwrap().1.last().unwrap().place == ExtentLocation::Inline
    };
    for (dir, options) in [("back", WRITE_BACK), ("through", WRITE_THROUGH)] {
        let mount = Mount::start(&cluster, dir, options).await;
        fs::create_dir(mount.path(dir)).unwrap();
        let journal = format!("{dir}/journal");
        for is_kept in [false, false, true] {
            let mut file = File::create_new(mount.path(&journal)).unwrap();
            file.write_all(&[7; LEN]).and_then(|()| file.sync_all()).unwrap();
            if !is_kept {
                fs::remove_file(mount.path(&journal)).unwrap();
            }
        }
        assert!(ends_inline(&journal).await, "{journal}");
        for kind in ["overwrite", "append", "direct", "dsync", "mapped"] {
            let path = format!("{dir}/{kind}");
            let write = writer(&mount.path(&path), kind);
            (0..WARM_UP).for_each(&write);
            let before = commits().await;
            (0..COUNTED).for_each(&write);
            // Reports of data servers and the ends of earlier claims are commits too.
            let count = commits().await - before;
            assert!(count.abs_diff(COUNTED.into()) < u64::from(COUNTED / 2), "{count} commits for {path}");
            // The cluster may just have moved the bytes into a block, but does not do so twice in a row.
            if !ends_inline(&path).await {
                write(0);
                assert!(ends_inline(&path).await, "{path}");
            }
        }
    }
}
