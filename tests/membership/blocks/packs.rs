//! Cold small files move into packs, and no user notices. A new rewriter goes on without a crawl.

use std::collections::BTreeSet;
use std::ops::Range;

use futures::future::try_join_all;
use pohmelfs_base::types::BlockId;
use pohmelfs_client::backup::{Position, Progress};
use pohmelfs_client::{Client, ClientOptions, ExtentLocation, OpenOptions, Reader};
use pohmelfs_kit::keyed::{Keyed, key_for};
use pohmelfs_kit::{Cluster, content_of, until};

use super::policies::{shape, told};
use super::{refused, run};

const LEN: usize = 700;

fn paths(indexes: Range<u32>) -> Vec<String> {
    indexes.map(|index| format!("/a/{index}")).collect()
}

async fn write(client: &Client, paths: &[String]) {
    client.mkdir_all("/a", 0o755).await.unwrap();
    try_join_all(paths.iter().map(|path| client.write(path, content_of(path, LEN)))).await.unwrap();
}

/// Waits until the files are in packs of `class` that need no compaction.
async fn packed(client: &Client, paths: &[String], class: &str) {
    until(&format!("packs of {class}"), async || {
        let mut packs = BTreeSet::<(BlockId, usize)>::new();
        for path in paths {
            assert!(client.read(path).await.unwrap() == content_of(path, LEN), "{path} differs");
            match &client.locate(client.stat(path).await.unwrap().inode).await.unwrap().1[0].place {
                ExtentLocation::Block { block, .. } if block.group.class() == class.parse().unwrap() => {
                    packs.insert((block.id, block.len as usize))
                }
                other => return Err(format!("{path}: {other:?}")),
            };
        }
        let len: usize = packs.iter().map(|(_, len)| len).sum();
        if len * 3 <= paths.len() * LEN * 4 { Ok(()) } else { Err(format!("{packs:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn packs_follow_policies_and_removals_and_show_in_no_stream_or_diff() {
    let cluster = Cluster::of(shape(1, 2)).await;
    cluster.at_newest_level().await;
    let client = cluster.client().await;
    let all = paths(0..20);
    refused(&cluster, "policy set --pack-after 5", "with its unit");
    write(&client, &all).await;
    refused(&cluster, "policy set /a --pack-after 1s", "for the whole cluster");
    run(&cluster, "policy set /a --replicas 1").unwrap();
    let snapshot = client.create_snapshot("/a", "s").await.unwrap();
    client.write(&all[0], "other").await.unwrap();
    client.remove_snapshot(&client.roll_back(&snapshot, &Progress::default()).await.unwrap()).await.unwrap();
    let stream = async || {
        let sending = client.send_snapshot(&snapshot, None, Position::default()).await;
        let mut bytes = Vec::new();
        sending.unwrap().write(&mut bytes, &Progress::default()).await.unwrap();
        (bytes, client.stat(&all[1]).await.unwrap().version)
    };
    let before = stream().await;
    run(&cluster, "policy set --pack-after 0").unwrap();
    packed(&client, &all, "default").await;
    assert!(stream().await == before);
    assert_eq!(client.diff_snapshots(&snapshot, None).await.unwrap(), []);
    run(&cluster, "policy set /a --replicas 2").unwrap();
    packed(&client, &all, "2").await;
    try_join_all(all[3..].iter().map(|path| client.unlink(path))).await.unwrap();
    client.remove_snapshot(&snapshot).await.unwrap();
    packed(&client, &all[..3], "2").await;
    until("the end of packing", async || match told(&cluster, "policy get") {
        policy if policy["pack_pending"] == false && policy["pack_after_ms"] == 0 => Ok(()),
        policy => Err(policy.to_string()),
    })
    .await;
    assert_eq!(cluster.check().await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of packs_follow_policies_and_removals_and_show_in_no_stream_or_diff"]
async fn packs_keep_the_replicas_that_outlast_the_metadata() {
    let cluster = Cluster::of(shape(3, 3)).await;
    cluster.at_newest_level().await;
    let client = cluster.client().await;
    let all = paths(0..1);
    write(&client, &all).await;
    run(&cluster, "policy set --pack-after 0").unwrap();
    packed(&client, &all, "default").await;
    run(&cluster, "policy set --replicas 2 --write-rule 1 --pack-after off").unwrap();
    refused(&cluster, "policy set --replicas 1", "keep 2 replicas");
    client.unlink(&all[0]).await.unwrap();
    let lower = || run(&cluster, "policy set --replicas 1").map(drop).map_err(|said| format!("{said:?}"));
    until("the end of the pack", async || lower()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of packed_files_are_cached_and_their_records_outlive_their_tokens"]
async fn a_bound_key_caches_packed_files() {
    let (mut keyed, admin) = Keyed::start(1, 1).await;
    let all = paths(0..12);
    write(&admin, &all).await;
    run(&keyed.cluster, "policy set --pack-after 0").unwrap();
    packed(&admin, &all, "default").await;
    let options = ClientOptions { cache_max: 16 << 20, ..ClientOptions::default() };
    let key = keyed.key(&key_for("/a"));
    let bound = Client::connect_with_key(&keyed.cluster.addresses(), options, Some(key)).await.unwrap();
    let read = async || {
        for path in &all {
            let reader = Reader::new(bound.open(path, OpenOptions::reading()).await.unwrap());
            assert!(reader.read(0, 4096).await.unwrap().concat() == content_of(path, LEN));
        }
    };
    read().await;
    keyed.cluster.nodes[1].kill();
    read().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of packs_follow_policies_and_removals_and_show_in_no_stream_or_diff"]
async fn a_new_rewriter_finds_the_pending_work_without_a_crawl() {
    let mut cluster = Cluster::prepare(shape(1, 1)).await;
    let own = std::fs::read_to_string(&cluster.nodes[0].config).unwrap();
    let own = ["limits", "timers", "peers"]
        .iter()
        .fold(own, |text, table| text.replace(&format!("[{table}]"), &format!("[meta.{table}]")));
    std::fs::write(&cluster.nodes[0].config, format!("[founding]\npack_after = \"100ms\"\n[meta]\n{own}"))
        .unwrap();
    cluster.start_all();
    cluster.ready().await;
    cluster.at_newest_level().await;
    let client = cluster.client().await;
    let all = paths(0..4);
    run(&cluster, "policy set --block-size 1MiB").unwrap();
    let crawl_count = |cluster: &Cluster| cluster.nodes[0].log_text().matches("a crawl of all files").count();
    // The rewriter stores the end of a crawl before it packs.
    for end in [1, 2] {
        write(&client, &all[end - 1..end]).await;
        packed(&client, &all[..end], "default").await;
    }
    run(&cluster, "workers pause rewrite").unwrap();
    write(&client, &all[2..]).await;
    client.write("/cut", vec![7; 100_000]).await.unwrap();
    let file = client.open("/cut", OpenOptions::writing()).await.unwrap();
    file.truncate(9000).await.unwrap();
    cluster.nodes[0].kill();
    let before = crawl_count(&cluster);
    cluster.nodes[0].start();
    cluster.ready().await;
    run(&cluster, "workers resume rewrite").unwrap();
    packed(&client, &all, "default").await;
    until("compaction", async || match &client.locate(file.inode()).await.unwrap().1[0].place {
        ExtentLocation::Block { block, .. } if block.len == 9000 => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    assert!(before > 0 && crawl_count(&cluster) == before);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of packs_follow_policies_and_removals_and_show_in_no_stream_or_diff"]
async fn a_block_that_neighbours_share_is_compacted_without_a_crawl() {
    const PART: u64 = 8192;
    let cluster = Cluster::of(shape(1, 1)).await;
    cluster.at_newest_level().await;
    let client = cluster.client().await;
    let all = paths(0..5);
    let whole = content_of("whole", 4 * 8192);
    run(&cluster, "policy set --pack-after 100ms --block-size 1MiB").unwrap();
    write(&client, &all[4..]).await;
    packed(&client, &all[4..], "default").await;
    let crawl_count = || cluster.nodes[0].log_text().matches("a crawl of all files").count();
    let before = crawl_count();
    client.write("/whole", whole.clone()).await.unwrap();
    let source = client.open("/whole", OpenOptions { read: true, ..OpenOptions::writing() }).await.unwrap();
    for (index, path) in (0..4).zip(&all) {
        client.write(path, "").await.unwrap();
        let file = client.open(path, OpenOptions::writing()).await.unwrap();
        file.clone_range(0, &source, index * PART, PART).await.unwrap();
        file.close().await.unwrap();
    }
    source.truncate(0).await.unwrap();
    let first = client.stat(&all[0]).await.unwrap().inode;
    for (removed, len) in [(2..4, 2 * PART), (1..2, PART)] {
        try_join_all(all[removed].iter().map(|path| client.remove_tree(path))).await.unwrap();
        until("compaction", async || match &client.locate(first).await.unwrap().1[0].place {
            ExtentLocation::Block { block, .. } if u64::from(block.len) == len => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
    }
    assert!(client.read(&all[0]).await.unwrap()[..] == whole[..8192]);
    assert!(before > 0 && crawl_count() == before, "{before} crawls, then {}", crawl_count());
}
