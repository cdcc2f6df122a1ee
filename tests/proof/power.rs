//! Every server is killed at the same moment, under load. All that was acknowledged is there when they are
//! back.

use pohmelfs_kit::{Cluster, Load, rounds};

#[tokio::test(flavor = "multi_thread")]
async fn all_six_servers_killed_at_once_lose_nothing() {
    let mut cluster = Cluster::start(3, 3).await;
    for round in 0..rounds(crate::short_or_full(1, 2)) {
        let names = Load::creators(&cluster, &format!("/names-{round}"), 12).await;
        let files = Load::writers(&cluster, &format!("/files-{round}"), 3, 300_000).await;
        names.progress(15).await;
        files.progress(3).await;
        let (_, before) = cluster.meta_status(cluster.leader().await).await.unwrap();
        cluster.kill_all();
        // Calls in flight may fail: while no server runs, a client can only end them at their deadlines.
        cluster.start_all();
        cluster.ready().await;
        // The leader must begin a new term. Its followers may have committed a command that the leader had
        // not written yet when it was killed. In the old term, the leader could give the same log index to
        // another command. Files would then get the bytes of other files.
        let (_, after) = cluster.meta_status(cluster.leader().await).await.unwrap();
        assert!(after.term > before.term, "term {} went on after all were killed", before.term);
        names.progress(5).await;
        files.progress(2).await;
        for (what, load) in [("names", names), ("files", files)] {
            let (stopped, failed) = load.stop().await.forgive_failed();
            println!("round {round}, {what}: {failed} calls failed while all servers were down");
            stopped.compare(&cluster).await.assert_clean(what);
        }
        cluster.same_state().await;
        assert_eq!(cluster.check().await, Vec::<String>::new());
    }
}
