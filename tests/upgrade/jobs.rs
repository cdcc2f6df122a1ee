//! Every job of the metadata servers shows in `pohmelfs workers`, with its last error. A schedule that fails
//! does not hold up the next one.
//!
//! The failure is real: after an upgrade from format level 2, the cluster refuses snapshots for some seconds.

use std::process::Command;
use std::time::Duration;

use pohmelfs_base::types::snapshots::Period;
use pohmelfs_base::wire::status::RecoveryStatus;
use pohmelfs_kit::{Cluster, Shape, until};

use super::{says, upgrade};

#[tokio::test(flavor = "multi_thread")]
async fn workers_lists_every_job_and_the_error_of_a_schedule() {
    let mut cluster = Cluster::prepare(Shape { meta: 1, data: 0, ..Shape::default() }).await;
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/stored/level-2.tar.xz");
    let stored = cluster.root().join("stored");
    std::fs::create_dir(&stored).unwrap();
    assert!(Command::new("tar").args(["-xJf", archive, "-C"]).arg(&stored).status().unwrap().success());
    std::fs::rename(stored.join("meta-1"), &cluster.nodes[0].dir).unwrap();
    cluster.start_all();
    until("the upgrade", async || upgrade(&cluster)).await;
    let client = cluster.client().await;
    let dirs = ["/one", "/two"];
    for dir in dirs {
        client.mkdir(dir, 0o755).await.unwrap();
    }
    for dir in dirs {
        client.set_snapshot_schedule(dir, &[Period::new(Duration::from_secs(3600), 1)]).await.unwrap();
    }
    let error =
        format!("no snapshot of the directory with inode {}:", client.stat("/two").await.unwrap().inode.0);
    let printed = |arguments: &[&str]| String::from_utf8(cluster.command(arguments).stdout).unwrap();
    until("the error of the second schedule", async || {
        let text = printed(&["workers"]);
        if text.contains(&format!("schedules, last error: {error}")) { Ok(()) } else { Err(text) }
    })
    .await;

    let upkeep: RecoveryStatus = serde_json::from_str(&printed(&["workers", "--json"])).unwrap();
    let own = cluster.nodes[0].status().await.unwrap().workers;
    for name in
        "leader retention revocations rewrite schedules signing snapshots sums trash upkeep".split(' ')
    {
        let lines = upkeep.work.iter().filter(|work| work.name == name);
        assert_eq!(
            Vec::from_iter(lines.map(|work| work.error_count > 0)),
            [name == "schedules"],
            "{upkeep:?}"
        );
        assert!(own.iter().any(|worker| worker.name == name), "{name} is missing in {own:?}");
    }
    says(&own.iter().find(|worker| worker.error_count >= 2).unwrap().line, &["last error: no snapshot"]);
    let log = cluster.nodes[0].log_text();
    let warnings = Vec::from_iter(log.lines().filter(|line| line.contains("no snapshot of")));
    assert_eq!(warnings.len(), 1, "{log}");
    says(warnings[0], &["WARN", "pohmelfs::meta::jobs::schedules"]);
}
