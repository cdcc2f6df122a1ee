//! A machine that is lost for good is replaced by another one. An added server recovers from the loss of its
//! disk in the same way as one of the cluster's original servers.

use pohmelfs_kit::{Cluster, Load, Shape};

use super::{cluster_command, done, noticed, stranger, with_role};

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_server_is_replaced_under_load() {
    let mut cluster = Cluster::of(Shape::default().meta_only()).await;
    let load = Load::creators(&cluster, "/load", 4).await;
    load.progress(10).await;
    for (round, id) in (4_u64..6).enumerate() {
        let victim = if round == 0 { cluster.leader().await } else { cluster.follower().await };
        let old = cluster.nodes[victim].id.to_string();
        cluster.nodes[victim].kill();
        load.progress(8).await;
        let (_, address) = stranger(&mut cluster, id).await;
        let value = done(&cluster, &["replace", &old, &id.to_string(), &address]);
        assert_eq!(with_role(&value, "voter").len(), 3, "{value}");
        // The replaced server comes back and does not disturb the cluster.
        cluster.nodes[victim].start();
        let gone = cluster.dismiss(victim);
        noticed(&gone).await;
        load.progress(8).await;
        let term = gone.status().await.unwrap().meta.unwrap().term;
        let leader = cluster.leader().await;
        let (_, now) = cluster.meta_status(leader).await.unwrap();
        assert!(term <= now.term, "it campaigned: term {term}, theirs {}", now.term);
    }
    load.finish(&cluster).await.assert_clean("load while killed servers were replaced");
    cluster.same_state().await;
    assert_eq!(cluster.check().await, Vec::<String>::new());
}

/// A wiped voter rejoins, because servers learn the members from the log, not from their configurations. Here
/// the new server's configuration does not list all members, and the other configurations do not list the new
/// server.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of a_wiped_server_comes_back_by_snapshot_with_the_same_state"]
async fn added_and_original_voters_both_recover_from_a_wiped_disk() {
    let mut cluster = Cluster::of(Shape::default().meta_only()).await;
    let load = Load::creators(&cluster, "/load", 4).await;
    load.progress(8).await;
    let (_, address) = stranger(&mut cluster, 4).await;
    done(&cluster, &["replace", "3", "4", &address]);
    let third = cluster.meta().iter().position(|n| n.id == 3).unwrap();
    let mut gone = cluster.dismiss(third);
    gone.kill();
    for id in [4_u64, 1] {
        let index = cluster.meta().iter().position(|n| n.id == id).unwrap();
        cluster.nodes[index].kill();
        cluster.nodes[index].wipe();
        load.progress(8).await;
        cluster.nodes[index].start();
        cluster.ready().await;
        load.progress(8).await;
    }
    let value = cluster_command(&cluster, &["members"]).unwrap();
    assert_eq!(with_role(&value, "voter"), [1, 2, 4]);
    load.finish(&cluster).await.assert_clean("load while new and old voters were wiped");
    cluster.same_state().await;
}
