//! Blocks spread over servers and failure domains.

use std::time::Instant;

use pohmelfs_base::wire::status::states::WorkState;
use pohmelfs_client::Client;
use pohmelfs_kit::rounds;
use pohmelfs_kit::small_disk::SmallDisk;

use super::*;

/// Three running data servers, and the index of a fourth one, each on a disk of `mib` MiB.
async fn on_small_disks(mib: usize) -> Option<(Vec<SmallDisk>, Cluster, usize)> {
    let disks = (0..4).map(|_| SmallDisk::mount(mib)).collect::<Option<Vec<_>>>()?;
    let mut cluster = Cluster::prepare(shape(1, 3)).await;
    let new = cluster.prepare_data();
    for (index, disk) in cluster.data_indexes().zip(&disks) {
        cluster.nodes[index].dir = disk.path();
    }
    cluster.write_configs();
    cluster.nodes[..new].iter_mut().for_each(|node| node.start());
    cluster.ready().await;
    Some((disks, cluster, new))
}

/// Writes files of 1 MiB until the cluster is full.
async fn fill_up(client: &Client) -> Files {
    for count in 0.. {
        let name = format!("/{count}");
        if let Err(error) = client.write(&name, content_of(&name, 1 << 20)).await {
            assert_eq!(error.fs(), Some(pohmelfs_base::types::FsError::NoSpace));
            return Files(count, 1 << 20);
        }
    }
    unreachable!("the disks are small")
}

/// Writes without a pause until `end` completes, and prints the rate. It always overwrites the same small
/// file, so that the disks hardly fill.
async fn write_until(client: &Client, what: &str, end: impl Future<Output = ()>) {
    let began = Instant::now();
    let mut count = 0;
    let mut longest = Duration::ZERO;
    let writes = async {
        loop {
            let call = Instant::now();
            client.write("/again", vec![7; 6000]).await.unwrap();
            count += 1;
            longest = longest.max(call.elapsed());
        }
    };
    tokio::select! { () = end => {} () = writes => {} }
    let time = began.elapsed();
    let rate = f64::from(count) / time.as_secs_f64();
    println!("{what}: {rate:.0} writes/s for {time:.1?}, the longest {longest:.2?}");
}

/// Writes go on during a rebalance. The test prints their rates. `POHMELFS_ROUNDS`
/// multiplies the size of the disks.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "measures: run it with --no-capture"]
async fn writers_go_on_during_a_rebalance() {
    let mib = 100 * rounds(1);
    let a_while = || tokio::time::sleep(Duration::from_secs(4));
    for percent in [80, 100] {
        let Some((_disks, mut cluster, new)) = on_small_disks(mib).await else { return };
        let client = cluster.client().await;
        let files = if percent < 100 {
            let files = Files(mib * percent / 100, 1 << 20).write(&cluster).await;
            write_until(&client, "before", a_while()).await;
            files
        } else {
            fill_up(&client).await
        };
        let began = Instant::now();
        cluster.nodes[new].start();
        until("room", async || client.write("/first", vec![7; 1 << 20]).await.map_err(|e| e.to_string()))
            .await;
        println!("{percent} % of {mib} MiB: a write succeeds {:.1?} after the start", began.elapsed());
        work(&cluster, "rebalance", |work| work.state == WorkState::Running).await;
        write_until(&client, "during", work(&cluster, "rebalance", |work| work.state == WorkState::Idle))
            .await;
        let took = began.elapsed();
        work(&cluster, "hand_over", |work| work.state == WorkState::Idle).await;
        write_until(&client, "after", a_while()).await;
        let mut stored = Vec::new();
        let mut moved = 0;
        for node in cluster.data() {
            let lens = block_files(&node.dir).into_iter().flat_map(|path| path.metadata());
            stored.push(lens.filter(|file| file.len() > 1 << 20).count());
            moved += node.status().await.unwrap().data.unwrap().counters.mended;
        }
        println!(
            "{stored:?} MiB after {took:.1?}; {moved} blocks moved, {} for equal shares",
            files.0 * 3 / 4
        );
        files.compare(&client).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_cluster_takes_writes_again_when_a_server_joins() {
    let Some((_disks, mut cluster, new)) = on_small_disks(40 * rounds(1)).await else { return };
    let client = cluster.client().await;
    let Files(count, _) = fill_up(&client).await;
    let write = async |name: String| client.write(&name, content_of(&name, 1 << 20)).await;
    let began = Instant::now();
    cluster.nodes[new].start();
    until("room", async || write(format!("/{count}")).await.map_err(|error| error.to_string())).await;
    println!(
        "full with {count} MiB; a write succeeds {:.1?} after the new server was started",
        began.elapsed()
    );
    Files(count + 1, 1 << 20).compare(&client).await;
}

/// A new server gets an equal share of the blocks. The cluster begins with only one group, so the rebalance
/// must split that group. `POHMELFS_ROUNDS` multiplies the size of the disks.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of a_full_cluster_takes_writes_again_when_a_server_joins"]
async fn a_new_server_takes_its_share_of_a_cluster_that_is_nearly_full() {
    let mib = 100 * rounds(1);
    let Some((disks, mut cluster, new)) = on_small_disks(mib).await else { return };
    let files = Files(mib * 8 / 10, 1 << 20).write(&cluster).await;
    let replica_count = whole(&cluster, 3).await;
    let with_old_map = cluster.client().await;
    let began = Instant::now();
    cluster.nodes[new].start();
    let counts = until("even fullness", async || {
        let counts: Vec<usize> = cluster.data().iter().map(|node| block_files(&node.dir).len()).collect();
        let gap = counts.iter().max().unwrap() - counts.iter().min().unwrap();
        // Servers report their space in units of 4 MiB, so small disks need a wider tolerance.
        let is_even = gap <= (mib / 20).max(12) && counts.iter().sum::<usize>() as u64 == replica_count;
        if is_even { Ok(counts) } else { Err(format!("{counts:?}")) }
    })
    .await;
    work(&cluster, "rebalance", |work| work.state == WorkState::Idle).await;
    let mut written = 0;
    for node in cluster.data() {
        written += node.status().await.unwrap().data.unwrap().counters.writes;
    }
    let moved = written - replica_count;
    let least = replica_count / 4;
    println!(
        "{counts:?} of {mib} MiB after {:.1?}; {moved} MiB moved, {least} for equal shares",
        began.elapsed()
    );
    assert!(moved * 10 <= least * 12);
    files.compare(&with_old_map).await;
    whole(&cluster, 3).await;

    // Another program takes a part of one disk.
    run(&cluster, "workers pause rebalance").unwrap();
    std::fs::write(disks[1].path().join("other"), vec![0; (mib / 4) << 20]).unwrap();
    run(&cluster, "workers pause drain").unwrap();
    let said = until("the leader to know of it", async || {
        run(&cluster, "cluster drain data-1 --cancel").unwrap();
        run(&cluster, "cluster drain data-1 --no-wait").err().ok_or("the drain is accepted".into())
    })
    .await;
    assert!(said.contains("3 data servers have room for only"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_that_share_a_failure_domain_are_reported_and_then_separated() {
    let mut cluster = start(1, 3).await;
    Files(3, 50_000).write(&cluster).await;
    let moved = cluster.data_indexes().start;
    cluster.nodes[moved].kill();
    cluster.nodes[moved].place.variables.push(("POHMELFS_DOMAIN".into(), "data-2".into()));
    cluster.nodes[moved].start();
    let noted = async |cluster: &Cluster, wanted| {
        let report = cluster.cluster_status().await?;
        if has_chosen_risk(&report, "writes") == wanted {
            Ok(())
        } else {
            Err(format!("{:?}", report.findings))
        }
    };
    until("a note", async || noted(&cluster, true).await).await;
    let new = join(&mut cluster).await;
    until("no note", async || noted(&cluster, false).await).await;
    // The note ends as soon as writes could go on, which may be before the rebalance has begun.
    let has_blocks = || !block_files(&cluster.nodes[new].dir).is_empty();
    until("the move", async || has_blocks().then_some(()).ok_or("no block has arrived".into())).await;
    work(&cluster, "rebalance", |work| work.state == WorkState::Idle).await;
    stored(&cluster, whole(&cluster, 3).await).await;
    assert_eq!(block_files(&cluster.nodes[new].dir).len(), 3);
}
