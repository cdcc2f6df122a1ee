//! The jobs of the metadata servers wait for the end of a migration. Then each shows in `pohmelfs workers`.

use std::process::Command;

use pohmelfs_base::wire::health::HealthCode;
use pohmelfs_base::wire::status::RecoveryStatus;
use pohmelfs_kit::{Cluster, Shape, until};

use super::upgrade;

const JOBS: [&str; 8] =
    ["retention", "rewrite", "schedules", "signing", "snapshots", "sums", "trash", "upkeep"];

#[tokio::test(flavor = "multi_thread")]
async fn the_jobs_begin_after_the_migration_and_workers_lists_them() {
    let mut cluster = Cluster::prepare(Shape { meta: 1, data: 0, ..Shape::default() }).await;
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/stored/level-2.tar.xz");
    let stored = cluster.root().join("stored");
    std::fs::create_dir(&stored).unwrap();
    assert!(Command::new("tar").args(["-xJf", archive, "-C"]).arg(&stored).status().unwrap().success());
    std::fs::rename(stored.join("meta-1"), &cluster.nodes[0].dir).unwrap();
    cluster.start_all();
    cluster.finding(HealthCode::UpgradeNeeded).await;
    let running = until("the leader's ticks", async || {
        let workers = cluster.nodes[0].status().await?.workers;
        let names = Vec::from_iter(workers.into_iter().map(|worker| worker.name));
        if names.iter().any(|name| name == "leader") { Ok(names) } else { Err(format!("{names:?}")) }
    })
    .await;
    assert!(!running.iter().any(|name| JOBS.contains(&name.as_str())), "{running:?}");

    until("the upgrade", async || upgrade(&cluster)).await;
    until("every job", async || {
        let printed = cluster.command(&["workers", "--json"]).stdout;
        let listed: RecoveryStatus = serde_json::from_slice(&printed).map_err(|e| e.to_string())?;
        let own = cluster.nodes[0].status().await?.workers;
        let is_shown = |name: &&str| {
            listed.work.iter().any(|work| work.name == *name) && own.iter().any(|worker| worker.name == *name)
        };
        let missing = JOBS.into_iter().chain(["leader", "revocations"]).find(|name| !is_shown(name));
        missing.map_or(Ok(()), |name| Err(format!("{name} is missing")))
    })
    .await;
}
