//! Blocks get back the replicas that they have lost.

use std::time::Instant;

use pohmelfs_kit::rounds;

use super::*;

/// No byte is lost when data servers are destroyed one after another, with a repair after each. With
/// `POHMELFS_ROUNDS=5`, all five original data servers are destroyed.
#[tokio::test(flavor = "multi_thread")]
async fn blocks_survive_when_servers_are_lost_one_after_another_under_load() {
    let mut cluster = start(3, 5).await;
    let round_count = rounds(2).min(5);
    let files = Files(4 * round_count * round_count, 1 << 20).write(&cluster).await;
    let load = steady_load(&cluster).await;
    let names = Load::creators(&cluster, "/names", 1).await;
    names.set_rest(Duration::from_millis(50));
    for victim in cluster.data_indexes().take(round_count) {
        let len: u64 =
            block_files(&cluster.nodes[victim].dir).iter().flat_map(|f| f.metadata()).map(|m| m.len()).sum();
        load.begin_round();
        destroy(&mut cluster, victim);
        let began = Instant::now();
        let reader = cluster.client().await;
        files.compare(&reader).await;
        let reads = async {
            loop {
                tokio::time::sleep(Duration::from_millis(500)).await;
                files.compare(&reader).await;
            }
        };
        tokio::select! { () = repaired(&cluster, victim) => {} () = reads => {} }
        let name = cluster.nodes[victim].name.clone();
        println!(
            "{name}: {} MiB, healthy after {:.1?}, longest write {:.2?}",
            len >> 20,
            began.elapsed(),
            load.longest()
        );
        run(&cluster, &format!("cluster remove {name} --timeout 90")).unwrap();
        join(&mut cluster).await;
    }
    load.finish(&cluster).await.assert_clean("load while servers were lost");
    names.finish(&cluster).await.assert_clean("small files while servers were lost");
    whole(&cluster, 3).await;
    cluster.same_state().await;
}

/// Neither a leaver nor a newcomer counts the blocks that it lacks, until a fetch fails.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of a_dead_server_with_the_only_replica_is_not_removed_and_the_check_names_the_file"]
async fn health_names_blocks_that_are_lost_while_their_group_moves() {
    let mut cluster = start(1, 1).await;
    run(&cluster, "workers pause scrub").unwrap();
    Files(2, 150_000).write(&cluster).await;
    join(&mut cluster).await;
    pause(&cluster, "catch_up").await;
    run(&cluster, "cluster drain data-1 --no-wait").unwrap();
    work(&cluster, "drain", |work| work.blocks_left > 0).await;
    block_files(&cluster.nodes[1].dir).iter().for_each(|path| std::fs::remove_file(path).unwrap());
    run(&cluster, "workers resume catch_up").unwrap();
    reason(&cluster, HealthCode::FetchFailing, cluster.meta().len() + 1).await;
}

/// The scrub finds and repairs damaged replicas by itself. After the damage, the test neither reads the files
/// nor runs `check`, so nothing else can find it.
#[tokio::test(flavor = "multi_thread")]
async fn the_scrub_finds_and_mends_every_kind_of_damage() {
    let mut cluster =
        Cluster::of(Shape { data_keys: "[timers]\nscrub_ms = 1000".into(), ..shape(1, 3) }).await;
    // Shorter blocks would be mended from the journal.
    Files(4, 150_000).write(&cluster).await;
    whole(&cluster, 3).await;
    let paths = block_files(&cluster.nodes[1].dir);
    let read = || Vec::from_iter(paths.iter().map(|path| std::fs::read(path).unwrap_or_default()));
    let good = read();
    cluster.nodes[1].kill();
    let mut bad = good.clone();
    bad[0][20] ^= 1;
    bad[1][8192..16384].rotate_left(4096);
    bad[2].truncate(49_000);
    bad[3].clear();
    paths.iter().zip(bad).for_each(|(path, bytes)| std::fs::write(path, bytes).unwrap());
    cluster.nodes[1].start();
    until("the old bytes", async || if read() == good { Ok(()) } else { Err("other bytes".into()) }).await;
}

/// A server that returns must keep its replicas until the replicas on other servers are good. Here, all those
/// other replicas are silently damaged while the server is away.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_returns_late_deletes_its_replicas_only_when_the_others_are_good() {
    let mut cluster = start(1, 3).await;
    let files = Files(4, 50_000).write(&cluster).await;
    whole(&cluster, 3).await;
    join(&mut cluster).await;
    let late = cluster.data_indexes().start;
    cluster.nodes[late].kill();
    repaired(&cluster, late).await;
    cluster.data()[1..].iter().for_each(|node| rot(&node.dir));
    cluster.nodes[late].start();
    stored(&cluster, 12).await;
    assert_eq!(block_files(&cluster.nodes[late].dir).len(), 0);
    run(&cluster, "check --deep").unwrap();
    files.compare(&cluster.client().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_server_with_the_only_replica_is_not_removed_and_the_check_names_the_file() {
    let mut cluster = start(1, 1).await;
    let files = Files(1, 50_000).write(&cluster).await;
    join(&mut cluster).await;
    let only = cluster.data_indexes().start;
    cluster.nodes[only].kill();
    run(&cluster, "cluster remove data-1 --no-wait").unwrap();
    work(&cluster, "repair", |work| work.waits_for.contains("cannot fetch some blocks")).await;
    assert_eq!(cluster.cluster_status().await.unwrap().health, Health::Down);
    refused(&cluster, "check", "file /0: some bytes cannot be read");
    cluster.nodes[only].start();
    run(&cluster, "cluster remove data-1 --timeout 90").unwrap();
    destroy(&mut cluster, only);
    files.compare(&cluster.client().await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of blocks_survive_when_servers_are_lost_one_after_another_under_load"]
async fn the_number_of_replicas_changes_under_load() {
    let cluster = start(1, 3).await;
    let files = Files(8, 50_000).write(&cluster).await;
    refused(&cluster, "policy set --replicas 4", "4 replicas need 4 data servers");
    refused(&cluster, "policy set --replicas 2 --write-rule 3", "choose 1 to 2");
    run(&cluster, "policy set --replicas 1").unwrap();
    cluster.finding(HealthCode::ConfigDiffers).await;
    assert!(run(&cluster, "policy get").unwrap().contains("\nwrite rule  1 "));
    stored(&cluster, whole(&cluster, 1).await).await;
    let load = steady_load(&cluster).await;
    for count in [3, 2, 3] {
        run(&cluster, &format!("policy set / --replicas {count}")).unwrap();
        assert!(run(&cluster, "policy get").unwrap().contains("\nwrite rule  2 "));
        load.progress(3).await;
        whole(&cluster, count).await;
    }
    load.finish(&cluster).await.assert_clean("load while the policy changed");
    files.compare(&cluster.client().await).await;
}
