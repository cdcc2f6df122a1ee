//! `pohmelfs bench`, and the probes that servers answer for it.

use pohmelfs_base::types::{KeyRole, NodeId};
use pohmelfs_base::wire::probe::{Member, Probe, Probed};
use pohmelfs_kit::Cluster;
use pohmelfs_transport::net::probe::Target;

#[tokio::test(flavor = "multi_thread")]
async fn a_bench_reports_what_its_key_may_measure_and_leaves_nothing() {
    let cluster = Cluster::start(1, 1).await;
    for (role, counts) in [(KeyRole::Admin, [2, 1, 10, 0]), (KeyRole::Client, [0, 0, 10, 2])] {
        let args = ["bench", "--seconds", "50ms", "--size", "1M", "--json"];
        let out = cluster.program().envs(cluster.variables_for(role)).args(args).output().unwrap();
        assert!(out.status.success(), "{out:?}");
        let report: serde_json::Value = serde_json::from_slice(&out.stdout).unwrap();
        let list = |name: &str| report[name].as_array().unwrap().clone();
        assert_eq!(["disks", "links", "rows", "notes"].map(|name| list(name).len()), counts, "{report}");
        assert!(list("notes").iter().all(|note| note.to_string().contains("admin's key")), "{report}");
    }
    assert!(cluster.command(&["fs", "ls", "/"]).stdout.is_empty());
    let left = std::process::Command::new("find").arg(cluster.root()).args(["-name", "flushes-*"]).output();
    assert!(left.unwrap().stdout.is_empty());
    assert_eq!(cluster.command(&["bench", "--json", "meta"]).status.code(), Some(2));
    let out = cluster.command(&["bench", "--dir", "/none"]);
    assert!(!out.status.success() && out.stdout.is_empty(), "{out:?}");

    // A quota limits the large file as the free space does.
    assert!(cluster.command(&["quota", "set", "/", "--bytes", "100M"]).status.success());
    let args = ["bench", "--seconds", "50ms", "--size", "11M"];
    let out = cluster.program().envs(cluster.variables_for(KeyRole::Client)).args(args).output().unwrap();
    assert!(out.status.success(), "{out:?}");
    assert!(String::from_utf8_lossy(&out.stdout).contains("Not measured: the large file"), "{out:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_probe_only_members() {
    let cluster = Cluster::keyless(1, 1).await;
    let map = cluster.client().await.map();
    let meta = Member::Meta(*map.meta.keys().next().unwrap());
    let data = Member::Data(*map.data.keys().next().unwrap());
    for (from, to) in [(meta, data), (data, meta)] {
        let from = Target::new(&map, from, None).unwrap();
        let link = from.ask(Probe::Link(to)).await.unwrap();
        std::assert_matches!(link, Probed::Link(speed) if speed.send_rate > 0 && speed.receive_rate > 0);
        let error = from.ask(Probe::Link(Member::Data(NodeId(9999)))).await.unwrap_err();
        assert!(error.to_string().contains("no member"), "{error}");
        let error =
            from.ask(Probe::Echo { bytes: Default::default(), reply_len: u32::MAX }).await.unwrap_err();
        assert!(error.to_string().contains("an echo has at most"), "{error}");
    }
}
