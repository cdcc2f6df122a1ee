//! `pohmelfs watch` prints what other commands change, and continues after a cursor when the leader has died.

use pohmelfs_base::types::RenameMode;
use pohmelfs_kit::Cluster;
use serde_json::Value;

/// The first `count` lines. The command must end by itself when its reader has gone.
fn watched(cluster: &Cluster, flags: &str, count: usize) -> Vec<String> {
    let mut shell = std::process::Command::new("bash");
    shell.args(["-o", "pipefail", "-c", &format!("timeout 60 \"$0\" watch /in {flags} | head -{count}")]);
    let output = shell.arg(pohmelfs_kit::node::program_path()).envs(cluster.variables()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_prints_changes_and_continues_after_a_cursor() {
    let mut cluster = Cluster::start(3, 3).await;
    cluster.at_newest_level().await;
    let client = cluster.client().await;
    client.mkdir("/in", 0o755).await.unwrap();
    let start = client.watch("/in", None).await.unwrap().cursor();
    let local = cluster.root().join("local");
    std::fs::write(&local, vec![1; 100_000]).unwrap();
    assert!(cluster.command(&["fs", "put", local.to_str().unwrap(), "/in/a"]).status.success());
    client.rename("/in/a", "/in/b\nc", RenameMode::Replace).await.unwrap();
    let lines = ["created   /in/a", "written   /in/a", "renamed   /in/a -> /in/b\\nc"];
    assert_eq!(watched(&cluster, &format!("--since {start}"), 3), lines);

    let first = |cluster: &Cluster, cursor: &str| -> Value {
        serde_json::from_str(&watched(cluster, &format!("--json --since {cursor}"), 1)[0]).unwrap()
    };
    let created = first(&cluster, &start.to_string());
    let leader = cluster.leader().await;
    cluster.nodes[leader].kill();
    let written = first(&cluster, created["cursor"].as_str().unwrap());
    let renamed = first(&cluster, written["cursor"].as_str().unwrap());
    assert_eq!(
        [&written["event"], &renamed["from"]["path"], &renamed["path"]],
        ["written", "/in/a", "/in/b\nc"]
    );
    assert_eq!(first(&cluster, "1-2-3")["event"], "gap");
    for (words, code) in [(["/in", "--since=now"], 2), (["/in/b\nc", "--json"], 1), (["/none", "--json"], 1)]
    {
        assert_eq!(cluster.command(&["watch", words[0], words[1]]).status.code(), Some(code), "{words:?}");
    }
}
