//! The last good dump stays good: neither failed dumps, rewrites nor a clock that jumps free its blocks.

use std::os::unix::fs::FileExt;
use std::path::Path;

use pohmelfs_base::wire::health::HealthCode;
use pohmelfs_client::ExtentLocation;
use pohmelfs_kit::{Cluster, Shape, content_of, load, until};

use super::{dump, lose_all_metadata, restore, run};

/// Length of each file: one block, or two after [`rewrite`].
const LEN: usize = 200_000;

pub fn shape(data: usize) -> Shape {
    Shape { meta: 1, data, meta_timers: "rewrite_ms = 1000\n".into(), ..Shape::default() }
}

pub async fn start(shape: Shape) -> Cluster {
    let cluster = Cluster::of(shape).await;
    cluster.at_newest_level().await;
    cluster
}

/// Makes the directory `dir` with one file.
pub async fn write(cluster: &Cluster, dir: &str) {
    let client = cluster.client().await;
    client.mkdir_all(dir, 0o755).await.unwrap();
    load::write_file(&client, &format!("{dir}/f"), content_of(dir, LEN).into()).await.unwrap();
    client.close().await;
}

pub async fn assert_whole(cluster: &Cluster, dir: &str) {
    let client = cluster.client().await;
    assert!(load::read_all(&client, &format!("{dir}/f")).await.unwrap() == content_of(dir, LEN));
    client.close().await;
}

/// The storage class of each block of the file in `dir`.
async fn classes(cluster: &Cluster, dir: &str) -> Vec<String> {
    let client = cluster.client().await;
    let (_, ranges) = client.locate(client.stat(format!("{dir}/f")).await.unwrap().inode).await.unwrap();
    client.close().await;
    let class = |place| {
        if let ExtentLocation::Block { block, .. } = place { Some(block.group.class()) } else { None }
    };
    ranges.into_iter().filter_map(|range| Some(class(range.place)?.to_string())).collect()
}

/// Sets a policy, and waits until the file in `dir` has the blocks `wanted`.
async fn convert(cluster: &Cluster, dir: &str, policy: &[&str], wanted: &[&str]) {
    run(cluster, &[&["policy", "set", dir], policy].concat()).unwrap();
    until("the rewrite", async || match classes(cluster, dir).await {
        found if found == wanted => Ok(()),
        found => Err(format!("{found:?}")),
    })
    .await;
}

pub async fn rewrite(cluster: &Cluster, dir: &str) {
    convert(cluster, dir, &["--block-size=128K"], &["default"; 2]).await;
}

/// The number of blocks that the namespace keeps.
pub fn block_count(cluster: &Cluster) -> u64 {
    let report: serde_json::Value =
        serde_json::from_slice(&cluster.command(&["check", "--json"]).stdout).unwrap();
    report["blocks"].as_u64().unwrap()
}

pub async fn recover(cluster: &mut Cluster, file: &Path) {
    cluster.kill_all();
    lose_all_metadata(cluster).await;
    restore(cluster, file);
    cluster.start_all();
    cluster.ready().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_two_complete_dumps_free_the_blocks_of_an_older_one() {
    let mut cluster = Cluster::of(shape(1)).await;
    let file = cluster.root().join("dump");
    write(&cluster, "/a").await;
    write(&cluster, "/b").await;
    dump(&cluster, &file);
    rewrite(&cluster, "/a").await;
    for _ in 0..2 {
        // Nobody knows what the reader of a pipe does with a dump.
        run(&cluster, &["dump", "-"]).unwrap();
        run(&cluster, &["dump", cluster.root().join("missing/dump").to_str().unwrap()]).unwrap_err();
    }
    // This rewrite takes several rounds of the leader, in which a release would happen.
    rewrite(&cluster, "/b").await;
    assert_eq!(block_count(&cluster), 6);
    assert_eq!(dump(&cluster, &file)["protected"], true);
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.ready().await;
    cluster.finding(HealthCode::BlocksRetained).await;
    dump(&cluster, &file);
    until("the release", async || if block_count(&cluster) == 4 { Ok(()) } else { Err("none".into()) }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_that_the_leader_does_not_know_says_so() {
    let cluster = start(shape(0)).await;
    let file = cluster.root().join("dump");
    let from = &cluster.nodes[0].address;
    let output = cluster.command(&["dump", "--from", from, "--as-it-is", "--json", file.to_str().unwrap()]);
    assert!(output.status.success() && String::from_utf8_lossy(&output.stderr).contains("not protected"));
    assert_eq!(serde_json::from_slice::<serde_json::Value>(&output.stdout).unwrap()["protected"], false);
    assert_eq!(cluster.command(&["dump", file.to_str().unwrap()]).stderr, b"");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of after_the_restore_of_an_old_dump_a_newer_dump_can_be_restored"]
async fn during_the_grace_only_new_blocks_are_rewritten() {
    let mut cluster = start(shape(1)).await;
    let file = cluster.root().join("dump");
    write(&cluster, "/old").await;
    dump(&cluster, &file);
    recover(&mut cluster, &file).await;
    run(&cluster, &["policy", "set", "/old", "--block-size=128K"]).unwrap();
    write(&cluster, "/new").await;
    rewrite(&cluster, "/new").await;
    assert_eq!(classes(&cluster, "/old").await.len(), 1);
    cluster.finding_where(HealthCode::JobWaiting, |job| job.subject == "rewrite").await;
    cluster.nodes[0].kill();
    cluster.reshape(|shape| shape.meta_timers += "reclaim_grace_ms = 2000\n");
    cluster.nodes[0].start();
    cluster.ready().await;
    rewrite(&cluster, "/old").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clock_that_jumps_ends_neither_a_retention_nor_a_grace() {
    let mut cluster = Cluster::prepare(shape(1)).await;
    let [file, clock] = ["dump", "clock"].map(|name| cluster.root().join(name));
    let library = pohmelfs_kit::clock::build(cluster.root()).unwrap();
    let shift = std::fs::File::create(&clock).unwrap();
    let set_ahead = |days: i64| shift.write_all_at(&(days * 86_400_000_000_000).to_ne_bytes(), 0).unwrap();
    set_ahead(0);
    cluster.nodes[0].place.variables =
        vec![("LD_PRELOAD".into(), library.into()), ("SIEGE_CLOCK".into(), clock.into())];
    cluster.start_all();
    cluster.ready().await;
    cluster.at_newest_level().await;
    write(&cluster, "/before").await;
    write(&cluster, "/after").await;
    dump(&cluster, &file);
    rewrite(&cluster, "/before").await;
    set_ahead(30);
    rewrite(&cluster, "/after").await;
    assert_eq!(block_count(&cluster), 6);

    set_ahead(0);
    recover(&mut cluster, &file).await;
    cluster.kill_all();
    set_ahead(30);
    cluster.start_all();
    cluster.ready().await;
    until("the blocks of the rewrites to be kept", async || match cluster.cluster_status().await?.grace {
        Some(grace) if grace.kept.replicas == 4 => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    assert_whole(&cluster, "/before").await;
    assert_whole(&cluster, "/after").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of only_two_complete_dumps_free_the_blocks_of_an_older_one"]
async fn a_drain_that_retained_blocks_prevent_works_by_the_wording_of_its_refusal() {
    let cluster = start(shape(4)).await;
    let file = cluster.root().join("dump");
    write(&cluster, "/a").await;
    convert(&cluster, "/a", &["--erasure=3+1", "--cold-after=0"], &["3+1"]).await;
    dump(&cluster, &file);
    convert(&cluster, "/a", &["--erasure=off"], &["default"]).await;
    // The leader judges an order by its last census.
    cluster.finding(HealthCode::BlocksRetained).await;
    let drain = async || run(&cluster, &["cluster", "drain", "data-4", "--no-wait"]);
    until("the refusal to name the dumps", async || match drain().await.unwrap_err() {
        said if said.contains("two more runs of `pohmelfs dump FILE`") => Ok(()),
        said => Err(said),
    })
    .await;
    dump(&cluster, &file);
    dump(&cluster, &file);
    until("the drain", drain).await;
}

/// Waits until `dump --verify` counts these blocks as found, lost and unknown.
async fn verify_counts(cluster: &Cluster, file: &Path, wanted: [u64; 3]) {
    until("the blocks of the dump", async || {
        let told = run(cluster, &["dump", "--verify", "--json", file.to_str().unwrap()])?;
        let value: serde_json::Value = serde_json::from_str(&told).unwrap();
        let counts = ["blocks_found", "blocks_lost", "blocks_unknown"].map(|key| value[key].as_u64());
        if counts == wanted.map(Some) { Ok(()) } else { Err(told) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_verification_says_which_dumps_have_lost_blocks() {
    let mut cluster = start(shape(3)).await;
    let [old, new, newest] = ["old", "new", "newest"].map(|name| cluster.root().join(name));
    write(&cluster, "/a").await;
    dump(&cluster, &old);
    convert(&cluster, "/a", &["--erasure=2+1", "--cold-after=0"], &["2+1"]).await;
    dump(&cluster, &new);
    verify_counts(&cluster, &old, [1, 0, 0]).await;
    write(&cluster, "/b").await;
    dump(&cluster, &newest);
    dump(&cluster, &newest);
    verify_counts(&cluster, &old, [0, 1, 0]).await;
    // No file of this dump needs the block that was retained for the old one.
    verify_counts(&cluster, &new, [1, 0, 0]).await;
    cluster.nodes[1].kill();
    verify_counts(&cluster, &old, [0, 0, 1]).await;
    verify_counts(&cluster, &new, [1, 0, 0]).await;

    // A new cluster overwrites no dump, and can still be restored after these commands.
    cluster.kill_all();
    lose_all_metadata(&mut cluster).await;
    let file = newest.to_str().unwrap();
    let dir = cluster.root().to_str().unwrap();
    assert!(run(&cluster, &["dump", "--verify", file]).unwrap().contains("not checked"));
    assert!(run(&cluster, &["dump", file]).unwrap_err().contains("Name another file"));
    assert!(run(&cluster, &["dump", "--rotate=1", dir]).unwrap_err().contains("has no files"));
    restore(&cluster, &newest);
    cluster.start_all();
    verify_counts(&cluster, &old, [0, 1, 0]).await;
}
