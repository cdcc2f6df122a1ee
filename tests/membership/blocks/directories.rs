//! A data server gets a new directory and gives up its old one.

use pohmelfs_kit::small_disk::SmallDisk;

use super::*;

async fn restart_with(cluster: &mut Cluster, dirs: &[&Path]) {
    let node = &mut cluster.nodes[1];
    if node.is_started() {
        node.kill();
    }
    let config = std::fs::read_to_string(&node.config).unwrap();
    let old = config.lines().find(|line| line.starts_with("directories")).unwrap();
    std::fs::write(&node.config, config.replace(old, &format!("directories = {dirs:?}"))).unwrap();
    cluster.start_all();
    cluster.ready().await;
}

/// No block is lost when blocks move between directories. Each block has only one replica here, so no repair
/// can hide a loss.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of disks_are_added_replaced_and_removed_by_the_wording_of_the_advice"]
async fn a_new_directory_takes_its_share_and_then_replaces_the_old_one() {
    let (Some(old_disk), Some(new_disk)) = (SmallDisk::mount(100), SmallDisk::mount(100)) else { return };
    let old = old_disk.path();
    let new = new_disk.path();
    let mut cluster = Cluster::prepare(shape(1, 1)).await;
    restart_with(&mut cluster, &[&old]).await;
    cluster.at_level(Level::NEWEST.0).await;
    let files = Files(30, 1 << 20).write(&cluster).await;
    let drain = format!("cluster drain data-1 --dir {}/", old.display());
    refused(&cluster, &drain, "0 working directories would be left");
    refused(&cluster, "cluster drain data-1 --dir /nowhere", "is not among");
    refused(&cluster, "cluster remove meta-1 --dir /nowhere", "is not a data server");

    restart_with(&mut cluster, &[&old, &new]).await;
    until("even directories", async || {
        let counts = [&old, &new].map(|dir| block_files(dir).len());
        if counts[0].abs_diff(counts[1]) <= 8 { Ok(()) } else { Err(format!("{counts:?}")) }
    })
    .await;

    run(&cluster, "workers limit 1MiB").unwrap();
    std::fs::write(new.join("other"), vec![0; 75 << 20]).unwrap();
    let said = until("the server to know of it", async || {
        run(&cluster, &format!("{drain} --cancel")).unwrap();
        run(&cluster, &format!("{drain} --no-wait")).err().ok_or("the drain is accepted".into())
    })
    .await;
    assert!(said.contains("take 30.00 MiB, but its other directories have room for only"), "{said}");
    std::fs::remove_file(new.join("other")).unwrap();
    until("room", async || run(&cluster, &format!("{drain} --no-wait"))).await;
    assert!(run(&cluster, &format!("{drain} --cancel")).unwrap().starts_with("done"));
    assert!(run(&cluster, &format!("{drain} --no-wait")).unwrap().starts_with("done"));
    restart_with(&mut cluster, &[&old, &new]).await;

    let load = steady_load(&cluster).await;
    run(&cluster, "workers limit 16MiB").unwrap();
    files.compare(&cluster.client().await).await;
    let said = run(&cluster, &format!("{drain} --timeout 90")).unwrap();
    assert!(said.starts_with("already so: the directory is empty"), "{said}");
    load.finish(&cluster).await.assert_clean("load while a directory was drained");
    assert_eq!(block_files(&old).len(), 0);
    restart_with(&mut cluster, &[&new]).await;
    assert!(cluster.nodes[1].status().await.unwrap().failed_checks.is_empty(), "the old directory is missed");
    whole(&cluster, 1).await;
}

/// `cluster replace` moves all blocks of a directory to the named successor. All three directories are on one
/// disk, so free space cannot be the reason why the successor gets the blocks.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of disks_are_added_replaced_and_removed_by_the_wording_of_the_advice"]
async fn a_replaced_directory_gives_its_blocks_to_its_successor_after_a_pause_and_a_restart() {
    let mut cluster = Cluster::prepare(shape(1, 1)).await;
    let [old, other, new] = ["old", "other", "new"].map(|name| cluster.root().join(name));
    [&old, &other, &new].iter().for_each(|dir| std::fs::create_dir(dir).unwrap());
    restart_with(&mut cluster, &[&old]).await;
    cluster.at_level(Level::NEWEST.0).await;
    let files = Files(20, 50_000).write(&cluster).await;
    restart_with(&mut cluster, &[&old, &other, &new]).await;
    let replace = |new: &Path| format!("cluster replace data-1 {} --dir {}", new.display(), old.display());
    refused(&cluster, &replace(&old), "name another directory");
    refused(&cluster, &replace(Path::new("/nowhere")), "is not among");

    pause(&cluster, "shift").await;
    refused(&cluster, &format!("{} --timeout 2", replace(&new)), "has not ended yet");
    assert_eq!(block_files(&old).len(), 20);
    restart_with(&mut cluster, &[&old, &other, &new]).await;
    run(&cluster, "workers resume shift").unwrap();
    run(&cluster, &format!("cluster drain data-1 --dir {} --timeout 90", old.display())).unwrap();
    assert_eq!([&old, &other, &new].map(|dir| block_files(dir).len()), [0, 0, 20]);
    files.compare(&cluster.client().await).await;
}
