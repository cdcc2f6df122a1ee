//! One cluster holds blocks of several storage classes: coded, with two replicas, and with the default number
//! of replicas. Blocks of these classes are read, repaired, moved and deleted.

use std::process::Command;

use pohmelfs_client::{Client, ExtentLocation, OpenOptions};
use pohmelfs_kit::node::program;

use super::*;

/// Length of each file: two blocks. The second block does not divide evenly into the pieces of the code.
const LEN: usize = (4 << 20) + 700_001;
/// Each directory has one file. The first file is coded, the second has two replicas, and the third has the
/// default of three.
const DIRS: [&str; 3] = ["coded", "two", "plain"];
const STORED: u64 = 2 * (6 + 2 + 3);

async fn write_classes(cluster: &Cluster) {
    let client = cluster.client().await;
    for (dir, policy) in
        DIRS.into_iter().zip(["--erasure 4+2 --cold-after 0", "--replicas 2", "--erasure off"])
    {
        client.mkdir_all(format!("/{dir}"), 0o755).await.unwrap();
        run(cluster, &format!("policy set /{dir} {policy}")).unwrap();
        client.write(format!("/{dir}/f"), content_of(dir, LEN)).await.unwrap();
    }
    client.close().await;
}

/// Waits until the check is clean, and the disks hold `count` replicas and shards and no others.
async fn settled(cluster: &Cluster, count: u64) {
    until("a clean check", async || {
        let report: Value = serde_json::from_str(&run(cluster, "check --deep --json")?).unwrap();
        if report["replicas"]["good"] == count { Ok(()) } else { Err(report.to_string()) }
    })
    .await;
    stored(cluster, count).await;
}

/// The servers with the shards of the first coded block.
async fn keepers(cluster: &Cluster) -> Vec<usize> {
    let client = cluster.client().await;
    let (_, located) = client.locate(client.stat("/coded/f").await.unwrap().inode).await.unwrap();
    let ExtentLocation::Block { replicas, .. } = &located[0].place else { panic!("{located:?}") };
    replicas.iter().map(|r| cluster.nodes.iter().position(|node| node.name == r.name).unwrap()).collect()
}

/// Runs `pohmelfs fs`. If `POHMELFS_BEFORE` is set, uses the older program that it names.
fn fs(cluster: &Cluster, words: &[&str]) -> Vec<u8> {
    let mut command = std::env::var_os("POHMELFS_BEFORE").map_or_else(program, Command::new);
    let output = command.envs(cluster.variables()).arg("fs").args(words).output().unwrap();
    assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

async fn compare(cluster: &Cluster, client: &Client, dir: &str) {
    let path = format!("/{dir}/f");
    let content = content_of(dir, LEN);
    let file = client.open(&path, OpenOptions::reading()).await.unwrap();
    for offset in [LEN - 1000, (4 << 20) + 175_000, (1 << 20) - 500, 77] {
        assert!(
            file.read_at(offset as u64, 1000).await.unwrap() == content[offset..offset + 1000],
            "{offset}"
        );
    }
    assert!(read_all(client, &path).await.unwrap() == content, "{path} differs");
    assert!(fs(cluster, &["cat", &path]) == content, "{path} differs for the command");
}

async fn read_bytes(cluster: &Cluster) -> u64 {
    let statuses = futures::future::join_all(cluster.data().iter().map(|node| node.status())).await;
    statuses.into_iter().map(|status| status.unwrap().data.unwrap().counters.read_bytes).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn coded_blocks_survive_damaged_shards_a_drain_and_the_loss_of_two_servers() {
    let mut shape = shape(1, 6);
    shape.meta_timers += "rewrite_ms = 300\n";
    let mut cluster = Cluster::of(shape).await;
    cluster.at_level(Level::NEWEST.0).await;
    write_classes(&cluster).await;
    settled(&cluster, STORED).await;
    assert!(run(&cluster, "locate /coded/f").unwrap().contains("(4+2)"));
    refused(&cluster, "cluster drain data-1", "the 6 shards of 4+2 need 6 data servers");
    let with_old_map = cluster.client().await;
    let file = with_old_map.open("/coded/f", OpenOptions::reading()).await.unwrap();
    let before = read_bytes(&cluster).await;
    file.read_at(3_000_000, 100).await.unwrap();
    assert!(read_bytes(&cluster).await - before < 1 << 20, "a small read took a whole shard");
    file.close().await.unwrap();

    // A damaged data shard is noticed when a client reads it. A damaged parity shard is noticed by
    // `check --deep`.
    let keepers = keepers(&cluster).await;
    rot(&cluster.nodes[keepers[0]].dir);
    for dir in DIRS {
        compare(&cluster, &cluster.client().await, dir).await;
    }
    settled(&cluster, STORED).await;
    rot(&cluster.nodes[keepers[5]].dir);
    refused(&cluster, "check --deep", "is corrupt; 5 good shards are left, 4 are needed");
    settled(&cluster, STORED).await;

    join(&mut cluster).await;
    run(&cluster, &format!("cluster drain {} --timeout 90", cluster.nodes[keepers[2]].name)).unwrap();
    destroy(&mut cluster, keepers[2]);
    for dir in DIRS {
        compare(&cluster, &with_old_map, dir).await;
    }
    settled(&cluster, STORED).await;
    fs(&cluster, &["rm", "/two/f"]);

    keepers[..2].iter().for_each(|index| destroy(&mut cluster, *index));
    compare(&cluster, &cluster.client().await, "coded").await;
    work(&cluster, "repair", |work| work.waits_for.contains("another data server")).await;
    cluster.nodes[keepers[3]].kill();
    refused(&cluster, "check", "file /coded/f: some bytes cannot be read");
    cluster.nodes[keepers[3]].start();
    for _ in 0..2 {
        join(&mut cluster).await;
    }
    repaired(&cluster, keepers[0]).await;
    settled(&cluster, STORED - 4).await;
    compare(&cluster, &cluster.client().await, "coded").await;

    // New files outside the three directories must get the default class, even from a writer of an older
    // release. Then the coded file is removed: its class has no blocks left, and must not hold up a drain.
    let local = cluster.root().join("local");
    std::fs::write(&local, [7; 50_000]).unwrap();
    for number in 0..8 {
        fs(&cluster, &["put", local.to_str().unwrap(), &format!("/{number}")]);
        assert!(run(&cluster, &format!("locate --json /{number}")).unwrap().contains("\"default\""));
    }
    fs(&cluster, &["rm", "/coded/f"]);
    settled(&cluster, 3 * (2 + 8)).await;
    let drain = format!("cluster drain {} --timeout 90", cluster.nodes[keepers[4]].name);
    until("the drain", async || run(&cluster, &drain)).await;
}
