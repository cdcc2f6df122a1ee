//! Fast servers keep the files of the directories that ask for them, and no others.

use pohmelfs_base::wire::health::HealthCode;
use pohmelfs_kit::small_disk::SmallDisk;
use pohmelfs_kit::{Cluster, Shape, until};

use super::policies::{becomes, told, write};
use super::{Files, block_files, destroy, refused, repaired, run, whole};

const FAST: &str = "3 replicas, fast";

/// Three machines, each with a standard and a fast server. The fast ones, 4 to 6, are not started.
async fn machines(disks: &[SmallDisk]) -> Cluster {
    let meta_timers = "rewrite_ms = 300\ndown_ms = 4000\nrepair_ms = 4000\n".into();
    let mut cluster = Cluster::prepare(Shape { meta: 1, data: 3, meta_timers, ..Shape::default() }).await;
    for machine in 0..3 {
        let index = cluster.prepare_data();
        let node = &mut cluster.nodes[index];
        node.place.variables.push(("POHMELFS_TIER".into(), "Fast".into()));
        node.place.variables.push(("POHMELFS_DOMAIN".into(), format!("data-{}", machine + 1).into()));
        node.dir = disks.get(machine).map_or(node.dir.clone(), SmallDisk::path);
    }
    cluster.write_configs();
    cluster.nodes[..4].iter_mut().for_each(|node| node.start());
    cluster.ready().await;
    cluster.at_newest_level().await;
    cluster
}

async fn start(cluster: &mut Cluster, indexes: &[usize]) {
    for &index in indexes {
        cluster.nodes[index].start();
        cluster.ready_data(index).await;
    }
}

/// Waits until the fast tier spills over for this cause, or no longer does.
async fn spills(cluster: &Cluster, cause: &str, wanted: bool) {
    until(cause, async || {
        let report = cluster.cluster_status().await?;
        let spills =
            report.finding(HealthCode::FastTierSpills).is_some_and(|finding| finding.subject == cause);
        if spills == wanted { Ok(()) } else { Err(format!("{:?}", report.findings)) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn files_follow_their_tier_and_outlive_its_servers() {
    let mut cluster = machines(&[]).await;
    let client = cluster.client().await;
    client.mkdir_all("/hot/below", 0o755).await.unwrap();
    start(&mut cluster, &[4, 5]).await;
    refused(&cluster, "policy set /hot --tier fast --block-size 1M", "in 3 failure domains");
    refused(&cluster, "policy set /hot --tier ssd", "`fast` or `standard`");
    start(&mut cluster, &[6]).await;
    refused(&cluster, "policy set /hot --tier fast --erasure 4+2", "of the standard tier");
    refused(&cluster, "cluster drain data-1", "of the standard tier");
    assert_eq!(told(&cluster, "policy get /hot"), told(&cluster, "policy get /"));
    write(&client, "/hot/below/old").await;
    Files(10, 20_000).write(&cluster).await;
    assert!(cluster.nodes[4..].iter().all(|node| block_files(&node.dir).is_empty()));

    for line in ["workers pause rewrite", "policy set /hot --tier fast"] {
        run(&cluster, line).unwrap();
    }
    write(&cluster.client().await, "/hot/new").await;
    assert_eq!(told(&cluster, "locate /hot/new")["extents"][0]["tier"], "fast");
    assert_eq!(told(&cluster, "status")["tiers"][1]["server_count"], 3);
    for (line, class) in [
        ("workers resume rewrite", FAST),
        ("policy set /hot/below --cold-after 0", "default"),
        ("policy unset /hot/below --tier", FAST),
    ] {
        run(&cluster, line).unwrap();
        becomes(&client, "/hot/below/old", class, 1).await;
    }

    destroy(&mut cluster, 6);
    repaired(&cluster, 6).await;
    whole(&cluster, 3).await;
    let located = run(&cluster, "locate /hot/new").unwrap();
    assert!(located.contains("data-3="), "the standard server of the same machine: {located}");
    spills(&cluster, "groups", true).await;

    for line in ["snapshot create / s", "fs rm -r /hot", "snapshot rollback /@s"] {
        run(&cluster, line).unwrap();
    }
    assert_eq!(told(&cluster, "policy get /hot")["tier"], "fast");
    assert_eq!(cluster.check().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_fast_tier_spills_over_and_takes_the_files_back_when_it_has_room() {
    let Some(disks) = [24, 40, 40].map(SmallDisk::mount).into_iter().collect::<Option<Vec<_>>>() else {
        return;
    };
    let mut cluster = machines(&disks).await;
    start(&mut cluster, &[4, 5, 6]).await;
    run(&cluster, "policy set --tier fast").unwrap();
    let files = Files(28, 1 << 20).write(&cluster).await;
    let client = cluster.client().await;
    spills(&cluster, "space", true).await;
    write(&cluster.client().await, "/late").await;
    becomes(&client, "/late", "default", 1).await;
    whole(&cluster, 3).await;
    for number in 0..files.0 {
        client.unlink(format!("/{number}")).await.unwrap();
    }
    becomes(&client, "/late", FAST, 1).await;
    spills(&cluster, "space", false).await;
}
