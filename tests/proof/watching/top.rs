//! `pohmelfs top` counts what a client does. In a pipe, it prints no escape codes, and ends when its reader
//! does.

use std::io::Read;
use std::process::Stdio;

use pohmelfs_base::wire::status::Activity;
use pohmelfs_kit::{Cluster, until};

use super::writer;

#[tokio::test(flavor = "multi_thread")]
async fn top_says_who_reads_and_who_writes() {
    let mut cluster = Cluster::start(1, 1).await;
    let _writer = writer(&cluster, "writer\x1b[2J").await;
    assert!(cluster.command(&["fs", "cat", "/data/one"]).status.success());
    until("the reader that has left, and the writer", async || {
        let said = cluster.command(&["top", "-n", "1", "--json", "--sort", "client"]);
        let Activity { clients, .. } =
            serde_json::from_slice(&said.stdout).map_err(|_| format!("{said:?}"))?;
        let seen = clients.iter().map(|c| (c.connection_count > 0, c.total.read_bytes, c.total.write_bytes));
        let is_right = seen.eq([(false, 1 << 20, 0), (true, 0, 1 << 20)]) && clients[1].total.updates >= 2;
        if is_right { Ok(()) } else { Err(format!("{clients:?}")) }
    })
    .await;

    let text = String::from_utf8(cluster.command(&["top", "-n", "2", "--every", "100ms"]).stdout).unwrap();
    assert!(text.matches("writer").count() == 2 && !text.contains('\x1b'), "{text}");

    let endless = ["top", "--cluster", &cluster.meta()[0].address];
    let mut top = cluster.program().args(endless).stdout(Stdio::piped()).spawn().unwrap();
    top.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
    assert!(top.wait().unwrap().success(), "it ends with its reader");

    assert_eq!(cluster.command(&["top", "--every", "0"]).status.code(), Some(2));
    cluster.kill_all();
    let said = cluster.command(&["top"]);
    assert!(
        !said.status.success()
            && String::from_utf8_lossy(&said.stderr).contains("no metadata server answers")
    );
}
