//! An audit log says how orders end, shows in the status when it fails, and resumes at the oldest event.

use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Child, ExitStatus};

use pohmelfs_base::wire::health::HealthCode;
use pohmelfs_kit::mounts::{Mount, possible};
use pohmelfs_kit::{Cluster, until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

struct Writer {
    process: Child,
    log: PathBuf,
}

impl Writer {
    async fn start(cluster: &Cluster) -> Self {
        let log = cluster.root().join("audit");
        let process = cluster.program().args(["watch", "/", "--audit-log"]).arg(&log).spawn().unwrap();
        let writer = Self { process, log };
        let bookmark = cluster.root().join("audit.cursor");
        until("the bookmark", async || bookmark.metadata().map_err(|e| e.to_string())).await;
        writer
    }

    /// The lines of the log, once it has one about `path`.
    async fn lines_up_to(&self, path: &str) -> Vec<Value> {
        until("the line", async || {
            let text = std::fs::read_to_string(&self.log).unwrap();
            let lines: Vec<Value> = text.lines().map_while(|line| serde_json::from_str(line).ok()).collect();
            if lines.iter().any(|line| line["path"] == path) { Ok(lines) } else { Err(text) }
        })
        .await
    }

    fn terminate(mut self) -> ExitStatus {
        kill_process(Pid::from_child(&self.process), Signal::TERM).unwrap();
        self.process.wait().unwrap()
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

fn run(cluster: &Cluster, command: &str) -> String {
    let output = cluster.command(&Vec::from_iter(command.split(' ')));
    assert!(output.status.success(), "{command}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn fields<'a>(lines: &'a [Value], event: &str, field: &str) -> Vec<&'a str> {
    lines.iter().filter(|line| line["event"] == event).map(|line| line[field].as_str().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_has_outcomes_and_the_status_knows_when_its_writer_stops_or_fails() {
    let cluster = Cluster::start(1, 1).await;
    cluster.at_newest_level().await;
    let writer = Writer::start(&cluster).await;
    run(&cluster, "fs mkdir /a");
    run(&cluster, "policy set /a --replicas=1");
    assert!(!cluster.command(&["policy", "set", "/a", "--replicas=3"]).status.success());
    run(&cluster, "fs mkdir /b");
    let lines = writer.lines_up_to("/b").await;
    assert_eq!(fields(&lines, "order_ended", "outcome"), ["done", "refused"], "{lines:?}");
    assert!(fields(&lines, "order", "detail").iter().all(|order| !order.contains("one_site")), "{lines:?}");

    assert!(run(&cluster, "clients --json").contains("pohmelfs audit"));
    assert_eq!(writer.terminate().signal(), Some(Signal::TERM.as_raw()));
    assert!(!run(&cluster, "clients --json").contains("pohmelfs audit"));
    cluster.finding(HealthCode::AuditLogStopped).await;

    let full = cluster.root().join("audit.cursor.new");
    std::os::unix::fs::symlink("/dev/full", &full).unwrap();
    run(&cluster, "fs mkdir /c");
    assert_eq!(Writer::start(&cluster).await.process.wait().unwrap().code(), Some(1));
    cluster.finding(HealthCode::AuditLogBehind).await;
    std::fs::remove_file(full).unwrap();
    let writer = Writer::start(&cluster).await;
    let lines = writer.lines_up_to("/c").await;
    assert_eq!(fields(&lines, "created", "path"), ["/a", "/b", "/c"]);
    assert!(fields(&lines, "gap", "path").is_empty());
    until("the end of the warning", async || {
        let findings = cluster.cluster_status().await?.findings;
        let codes = [HealthCode::AuditLogBehind, HealthCode::AuditLogStopped];
        if findings.iter().any(|finding| codes.contains(&finding.code())) {
            Err(format!("{findings:?}"))
        } else {
            Ok(())
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_through_a_mount_is_marked_and_names_the_host() {
    if !possible() {
        return;
    }
    let cluster = Cluster::start(1, 1).await;
    cluster.at_newest_level().await;
    run(&cluster, "trash set / --keep=1d");
    let writer = Writer::start(&cluster).await;
    run(&cluster, "fs mkdir /a");
    run(&cluster, "fs rm -r /a");
    let mount = Mount::start(&cluster, "m", &[]).await;
    let mut keyless = cluster.program();
    keyless.env_remove("POHMELFS_KEY").env("POHMELFS_CLUSTER", "");
    let output = keyless.args(["trash", "restore"]).arg(mount.path("a")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    run(&cluster, "fs mkdir /end");

    let lines = writer.lines_up_to("/end").await;
    let is_creation = |line: &&Value| line["event"] == "created" && line["path"] == "/a";
    let [made, restored] = Vec::from_iter(lines.iter().filter(is_creation))[..] else { panic!("{lines:?}") };
    assert_eq!([made["restored"].as_bool(), restored["restored"].as_bool()], [None, Some(true)]);
    assert!(restored["client"].as_str().unwrap().starts_with("control request of user 0"), "{restored}");
    assert_eq!(restored["host"].as_str().unwrap(), made["host"].as_str().unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_resumes_at_the_server_that_has_run_for_longest() {
    let mut cluster = Cluster::start(3, 1).await;
    cluster.at_newest_level().await;
    Writer::start(&cluster).await.terminate();
    run(&cluster, "fs mkdir /lost");
    for index in cluster.meta_indexes() {
        cluster.same_state().await;
        cluster.nodes[index].terminate();
        until("the end of the server", async || cluster.nodes[index].ended().ok_or(String::new())).await;
        cluster.nodes[index].start();
        cluster.ready().await;
        run(&cluster, &format!("fs mkdir /{index}"));
    }
    let lines = Writer::start(&cluster).await.lines_up_to("/2").await;
    assert_eq!(fields(&lines, "gap", "path"), ["/"]);
    assert_eq!(fields(&lines, "created", "path"), ["/0", "/1", "/2"]);
}
