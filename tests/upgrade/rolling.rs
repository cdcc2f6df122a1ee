//! A cluster with an older program is upgraded server by server, under load.

use pohmelfs_kit::{Load, Shape, until};

use pohmelfs_base::wire::health::HealthCode;

use super::{OLDER, cluster_of, fails_as, is_led_by, restart_as, says, upgrade};

#[tokio::test(flavor = "multi_thread")]
async fn servers_are_upgraded_one_by_one_and_the_level_follows_the_last() {
    let mut cluster = cluster_of(Shape::keyless().with_snapshots(200, 50), OLDER).await;
    cluster.at_level(8).await;
    let load = Load::creators(&cluster, "/load", 4).await;
    let blocks = Load::writers(&cluster, "/blocks", 2, 300_000).await;
    load.progress(10).await;
    assert_eq!(upgrade(&cluster).as_deref(), Ok("already so"), "no server knows a newer level");

    for (index, left) in [(0, "meta-2"), (1, "meta-3")] {
        restart_as(&mut cluster, index, None).await;
        load.progress(10).await;
        says(
            &upgrade(&cluster).unwrap_err(),
            &["stays at format level 8", left, "0.7.0", "install a newer program"],
        );
        // First a server with the new program leads, then a server with the old program. Each of these
        // leaders must serve all clients and servers.
        for leader in [0, 2] {
            is_led_by(&cluster, leader).await;
            load.progress(10).await;
            blocks.progress(1).await;
        }
        let status = cluster.cluster_status().await.unwrap();
        let programs: Vec<_> = status.meta.iter().map(|m| m.version.as_str()).collect();
        assert_eq!(programs[index], env!("CARGO_PKG_VERSION"));
        assert_eq!((programs[2], status.level, status.level_possible), ("0.7.0", 8, Some(8)));
        let left = cluster.finding(HealthCode::UpgradeUnfinished).await.nodes;
        assert!(status.level_note.is_some() && left.contains(&status.meta[2].node), "who is left is named");
        until("the programs of the data servers to be known", async || {
            let status = cluster.cluster_status().await?;
            let known = status.data.iter().all(|d| d.version == env!("CARGO_PKG_VERSION"));
            if known { Ok(()) } else { Err(format!("{:?}", status.data)) }
        })
        .await;
    }

    restart_as(&mut cluster, 2, None).await;
    load.progress(10).await;
    let status = cluster.cluster_status().await.unwrap();
    assert_eq!((status.level, status.level_possible), (8, Some(9)), "an operator says when");
    // Until the level is raised, a server may go back to the older program.
    restart_as(&mut cluster, 1, Some(OLDER)).await;
    load.progress(10).await;
    restart_as(&mut cluster, 1, None).await;

    // The leader may not have noticed yet that the last server is back.
    until("the level to be raised", async || match upgrade(&cluster).as_deref() {
        Ok("done" | "already so") => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    assert_eq!(upgrade(&cluster).as_deref(), Ok("already so"));
    cluster.at_level(9).await;
    load.progress(10).await;

    // A server that comes back with the older program says what to do, and leaves the files on its disk
    // unharmed.
    let late = cluster.follower().await;
    cluster.nodes[late].kill();
    let told = fails_as(&mut cluster, late, Some(OLDER)).await;
    says(&told, &["format level 9", "knows level 1 to 8", "start the program that ran here before"]);
    load.progress(10).await;
    // If that server comes back with an empty disk, it learns the format level from the other servers.
    let kept = cluster.nodes[late].dir.with_extension("kept");
    std::fs::rename(&cluster.nodes[late].dir, &kept).unwrap();
    // If the other servers are too busy to answer, the restarted server waits, and learns the format level
    // later.
    let told = fails_as(&mut cluster, late, Some(OLDER)).await;
    says(&told, &["format level 9", "knows level 1 to 8"]);
    if cluster.nodes[late].dir.exists() {
        cluster.nodes[late].wipe();
    }
    std::fs::rename(&kept, &cluster.nodes[late].dir).unwrap();
    cluster.nodes[late].pretend = None;
    cluster.nodes[late].start();
    cluster.ready().await;

    load.finish(&cluster).await.assert_clean("load while the servers were upgraded");
    blocks.finish(&cluster).await.assert_clean("blocks while the servers were upgraded");
    cluster.same_state().await;
    assert_eq!(cluster.check().await, Vec::<String>::new());
}
