//! The metrics show the current state of the cluster, and the files in `monitoring/` agree with the metrics.
//! Prometheus' `promtool` checks both.

use std::fs;
use std::process::{Command, Stdio};

use pohmelfs_base::types::{KeyInfo, KeyRole};
use pohmelfs_base::wire::metric;
use pohmelfs_kit::keyed::{Keyed, key};
use pohmelfs_kit::{Cluster, http, until};
use serde_json::{Value, json};

use super::{installed, writer};

const ALERTS: &str = include_str!("../../../monitoring/alerts.yml");
const BOARD: &str = include_str!("../../../monitoring/grafana.json");

fn promtool(arguments: &[&str], input: impl Into<Stdio>) {
    let unpacked = concat!(env!("CARGO_MANIFEST_DIR"), "/target/tools/promtool");
    let Some(program) = installed(&["promtool", unpacked]) else { return };
    let status = Command::new(program).args(arguments).stdin(input).status().unwrap();
    assert!(status.success(), "promtool {arguments:?}");
}

/// Waits until the metrics of a server contain all of `lines`, and returns the metrics.
async fn scrape(address: &str, lines: &[&str]) -> String {
    until("metrics", async || {
        let (_, text) = http::get(address, "/metrics").await?;
        match lines.iter().find(|line| !text.contains(&format!("\npohmelfs_{line}\n"))) {
            Some(line) => Err(format!("{line} is not in\n{text}")),
            None => Ok(text),
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_show_the_state_of_the_cluster_and_cover_the_alerts_and_the_dashboard() {
    let mut cluster = Cluster::start(3, 1).await;
    let _writer = writer(&cluster, "writer").await;
    let leader = cluster.leader().await;
    let address = cluster.nodes[leader].http.clone();
    let healthy = [
        "cluster_health 0",
        "cluster_spare_voters 1",
        "cluster_missing_replicas 0",
        "clients 1",
        "cluster_policy_replicas 1",
    ];
    let written = [
        r#"request_seconds_bucket{kind="write",le="+Inf"} 1"#,
        r#"disk_written_bytes_total{part="background"} 0"#,
    ];
    let texts = [scrape(&address, &healthy).await, scrape(&cluster.data()[0].http, &written).await];
    for text in &texts {
        let file = cluster.root().join("metrics");
        fs::write(&file, text).unwrap();
        promtool(&["check", "metrics"], fs::File::open(file).unwrap());
    }
    let words =
        |text: &str| text.split(|c: char| c != '_' && !c.is_alphanumeric()).map(str::to_owned).collect();
    let served: Vec<String> = words(&texts.concat());
    let used: Vec<String> = words(&[ALERTS, BOARD].concat());
    let optional = [
        metric::KEY_EXPIRY,
        metric::QUOTA_FILL,
        metric::BACKUP_TIME,
        metric::BACKUP_TARGET_TIME,
        metric::MIRROR_LAG,
        metric::MIRROR_LAG_LIMIT,
        metric::MIRROR_TROUBLE,
        metric::MIRROR_SUPERSEDED,
        metric::SITES_STATE,
        metric::SITES_SERVER_UP,
        metric::SITES_SECONDS_LEFT,
    ];
    for name in used.iter().filter(|word| word.starts_with("pohmelfs_") && !optional.contains(&word.as_str()))
    {
        assert!(served.contains(name), "no server has {name}");
    }

    until("the block to be reported", async || {
        let count = cluster.cluster_status().await?.data[0].block_count;
        if count == 1 { Ok(()) } else { Err(count.to_string()) }
    })
    .await;
    cluster.nodes[3].kill();
    scrape(&address, &["cluster_health 2", "cluster_missing_replicas 1"]).await;
    cluster.meta_indexes().filter(|i| *i != leader).for_each(|i| cluster.nodes[i].kill());
    scrape(&address, &["cluster_spare_voters -1"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_tell_when_the_keys_in_use_expire() {
    let (keyed, _admin) = Keyed::start(1, 1).await;
    let expires = pohmelfs_transport::runtime::wall_clock().plus_millis(86_400_000);
    let _client = keyed.client(&KeyInfo { name: "laptop".into(), expires, ..key(KeyRole::Client) }).await;
    let line = format!(r#"key_expiry_timestamp_seconds{{key="laptop",role="client"}} {}"#, expires.secs());
    scrape(&keyed.cluster.meta()[0].http, &[&line]).await;
    for node in &keyed.cluster.nodes {
        assert!(scrape(&node.http, &[]).await.contains(r#"key_expiry_timestamp_seconds{key="server-"#));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of a_cluster_that_cannot_keep_the_write_rule_is_down"]
async fn a_cluster_without_a_majority_is_down_whichever_server_is_left() {
    let mut cluster = Cluster::start(3, 1).await;
    for leader_is_left in [false, true] {
        let left = if leader_is_left { cluster.leader().await } else { cluster.follower().await };
        scrape(&cluster.nodes[left].http, &["cluster_health 0"]).await;
        cluster.meta_indexes().filter(|i| *i != left).for_each(|i| cluster.nodes[i].kill());
        let status = cluster.command(&["status"]);
        let said = String::from_utf8_lossy(&status.stdout);
        assert!(!status.status.success() && said.contains("health down  leader none"), "{said}");
        assert!(said.contains("[no-leader]"), "{said}");
        scrape(&cluster.nodes[left].http, &["cluster_health 2", "cluster_has_leader 0", "ready 0"]).await;
        cluster.start_all();
        cluster.ready().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_cannot_keep_the_write_rule_is_down() {
    let mut cluster = Cluster::start(1, 3).await;
    for (killed, health) in [(1, "cluster_health 1"), (2, "cluster_health 2")] {
        cluster.nodes[killed].kill();
        scrape(&cluster.nodes[0].http, &[health]).await;
    }
    let findings = [
        r#"cluster_findings{code="data-server-down",severity="degraded"} 2"#,
        r#"cluster_findings{code="no-write-quorum",severity="down"} 1"#,
        r#"cluster_findings{code="no-leader",severity="down"} 0"#,
    ];
    scrape(&cluster.nodes[0].http, &findings).await;
}

#[test]
fn every_alert_fires_when_it_should_and_the_queries_of_the_board_are_valid() {
    promtool(&["check", "config", "monitoring/prometheus.yml"], Stdio::null());
    promtool(&["test", "rules", "monitoring/alerts.test.yml"], Stdio::null());
    let tests = fs::read_to_string("monitoring/alerts.test.yml").unwrap();
    for (_, alert) in ALERTS.lines().filter_map(|line| line.split_once("- alert: ")) {
        assert!(tests.contains(alert), "{alert} has no test");
    }

    let board: Value = serde_json::from_str(&BOARD.replace("$__rate_interval", "1m")).unwrap();
    let targets = board["panels"].as_array().unwrap().iter().flat_map(|p| p["targets"].as_array().unwrap());
    let rules = targets.enumerate().map(|(i, t)| json!({"record": format!("query{i}"), "expr": t["expr"]}));
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, json!({"groups": [{"name": "board", "rules": Value::from_iter(rules)}]}).to_string())
        .unwrap();
    promtool(&["check", "rules", file.path().to_str().unwrap()], Stdio::null());
}

/// `docs/reference/monitoring.md` lists every metric. With `POHMELFS_DOCS=write`, the test updates that list.
#[test]
fn the_page_about_monitoring_lists_every_metric() {
    const PAGE: &str = "docs/reference/monitoring.md";
    const HEADER: &str = "| metric | kind | meaning |\n|---|---|---|\n";
    let text = fs::read_to_string(PAGE).unwrap();
    let (before, rows) = text.split_once(HEADER).unwrap();
    let row = |m: &metric::Metric| format!("| `{}` | {:?} | {} |\n", m.name, m.kind, m.help);
    let wanted: String = metric::ALL.iter().map(row).collect();
    if std::env::var_os("POHMELFS_DOCS").is_some_and(|how| how == "write") {
        fs::write(PAGE, [before, HEADER, &wanted].concat()).unwrap();
    } else {
        assert!(rows == wanted, "{PAGE} is out of date: run this test with POHMELFS_DOCS=write");
    }
}
