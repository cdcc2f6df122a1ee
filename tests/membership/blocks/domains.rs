//! A code that does not survive the loss of a failure domain gets a warning, and the cluster is not healthy
//! while files depend on that domain.

use pohmelfs::wire::status::Health;
use pohmelfs_kit::{Cluster, Shape, until};

use super::{Files, join, run};

const EXPOSED: &str = "do not survive the loss of the failure domain data-2";

async fn health_becomes(cluster: &Cluster, health: Health, words: &str) {
    until("the health", async || {
        let status = cluster.cluster_status().await?;
        let reasons = format!("{:?}", status.reasons);
        if status.health == health && reasons.contains(words) { Ok(()) } else { Err(reasons) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of replicas_that_share_a_failure_domain_are_reported_and_then_separated"]
async fn a_code_that_depends_on_one_domain_is_reported_until_its_shards_are_spread() {
    let shape = Shape { meta: 1, data: 3, meta_timers: "rewrite_ms = 1000\n".into(), ..Shape::default() };
    let mut cluster = Cluster::prepare(shape).await;
    cluster.nodes[1].place.variables.push(("POHMELFS_DOMAIN".into(), "data-2".into()));
    cluster.start_all();
    cluster.ready().await;
    cluster.at_newest_level().await;
    for line in ["policy set --erasure 2+1 --json", "policy set --cold-after 0", "policy get"] {
        let said = run(&cluster, line).unwrap();
        assert!(said.contains(EXPOSED), "{line}: {said}");
    }
    // No file has the code yet.
    health_becomes(&cluster, Health::Ok, "").await;
    Files(1, 200_000).write(&cluster).await;
    health_becomes(&cluster, Health::Degraded, EXPOSED).await;
    join(&mut cluster).await;
    health_becomes(&cluster, Health::Ok, "").await;
    assert!(!run(&cluster, "policy get").unwrap().contains("warning"));
}
