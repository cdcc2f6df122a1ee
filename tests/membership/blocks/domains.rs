//! A code that does not survive the loss of a failure domain is refused. If it is forced, it gets a warning,
//! and a note in the status until there are enough domains.

use pohmelfs_base::wire::status::Health;
use pohmelfs_kit::{Cluster, Shape, until};

use super::{Files, has_chosen_risk, join, run};

const EXPOSED: &str = "do not survive the loss of the failure domain data-2";

async fn is_noted(cluster: &Cluster, wanted: bool) {
    until("the note", async || {
        let report = cluster.cluster_status().await?;
        let fits = report.health == Health::Ok && has_chosen_risk(&report, "files") == wanted;
        if fits { Ok(()) } else { Err(format!("{:?}", report.findings)) }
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
    assert!(run(&cluster, "policy set --erasure 2+1").unwrap_err().contains("--force"));
    for line in ["policy set --erasure 2+1 --force --json", "policy set --cold-after 0", "policy get"] {
        let said = run(&cluster, line).unwrap();
        assert!(said.contains(EXPOSED), "{line}: {said}");
    }
    Files(1, 200_000).write(&cluster).await;
    is_noted(&cluster, true).await;
    join(&mut cluster).await;
    is_noted(&cluster, false).await;
    assert!(!run(&cluster, "policy get").unwrap().contains("warning"));
}
