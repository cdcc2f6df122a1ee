//! What servers list grows with the changes, not with the stored blocks.

use futures::StreamExt;
use pohmelfs_base::wire::metric::{DATA_LISTED, META_SCANNED};

use super::*;

/// The sum of a metric over the servers `indexes`.
async fn total(cluster: &Cluster, indexes: std::ops::Range<usize>, name: &str) -> u64 {
    let mut sum = 0;
    for node in &cluster.nodes[indexes] {
        let (_, text) = pohmelfs_kit::http::get(&node.http, "/metrics").await.unwrap();
        sum += text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok()).unwrap();
    }
    sum
}

/// Starts data server `index`. Once all its jobs have made a pass, returns how many records it has listed.
async fn listed_by_start(cluster: &mut Cluster, index: usize) -> u64 {
    cluster.nodes[index].start();
    until("the first passes", async || {
        let workers = cluster.nodes[index].status().await?.workers;
        let count = workers.iter().filter(|worker| worker.line.starts_with("waits;")).count();
        if count == 3 { Ok(()) } else { Err(format!("{workers:?}")) }
    })
    .await;
    healthy(cluster).await;
    total(cluster, index..index + 1, DATA_LISTED).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reboot_or_a_bad_block_lists_only_what_differs() {
    const BLOCK_COUNT: u64 = 2000;
    let mut cluster = start(1, 3).await;
    run(&cluster, "fs mkdir /coded").unwrap();
    run(&cluster, "policy set /coded --erasure 2+1 --code-on-write").unwrap();
    let client = &cluster.client().await;
    write_file(client, "/coded/file", vec![1; 4 << 20].into()).await.unwrap();
    let write = async |number| write_file(client, &format!("/{number}"), vec![2; 5000].into()).await.unwrap();
    futures::stream::iter(1..BLOCK_COUNT).for_each_concurrent(32, write).await;
    healthy(&cluster).await;
    // The metadata server reads new blocks once.
    cluster.nodes[3].kill();
    listed_by_start(&mut cluster, 3).await;

    let counts = async |cluster: &Cluster| {
        (total(cluster, 0..1, META_SCANNED).await, total(cluster, 1..3, DATA_LISTED).await)
    };
    let before = counts(&cluster).await;
    cluster.nodes[3].kill();
    reason(&cluster, HealthCode::DataServerDown, 3).await;
    let own = listed_by_start(&mut cluster, 3).await;
    let after = counts(&cluster).await;
    println!("a reboot: {own} listed; scanned and listed by others: from {before:?} to {after:?}");
    assert!(own < 50 && after.1 - before.1 < 50 && after.0 - before.0 < BLOCK_COUNT / 4);

    let path = block_files(&cluster.nodes[3].dir)
        .into_iter()
        .max_by_key(|path| path.metadata().unwrap().len())
        .unwrap();
    assert!(path.metadata().unwrap().len() < 3 << 20, "the summaries above were to cover a shard");
    std::fs::remove_file(&path).unwrap();
    drop(run(&cluster, "check"));
    until("the shard", async || path.exists().then_some(()).ok_or("missing".into())).await;
    let listed = total(&cluster, 3..4, DATA_LISTED).await - own;
    println!("a lost shard: {listed} listed");
    assert!(listed < BLOCK_COUNT / 2);
    // The new file may have another layout than the old one, so let the servers judge its bytes.
    until("a clean check", async || run(&cluster, "check --deep")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rate_follows_the_disks_until_an_operator_names_any_limit() {
    let cluster = start(1, 3).await;
    let is_auto = || run(&cluster, "workers").unwrap().contains("for each of its disks");
    assert!(is_auto());
    for (limit, outcome) in
        [("auto", "already"), ("128MiB", "done"), ("128MiB", "already"), ("5MiB", "done"), ("auto", "done")]
    {
        assert!(run(&cluster, &format!("workers limit {limit}")).unwrap().starts_with(outcome), "{limit}");
        until("the status", async || (is_auto() == (limit == "auto")).then_some(()).ok_or(limit.into()))
            .await;
    }
}
