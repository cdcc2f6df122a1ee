//! `pohmelfs top` names the user and the program that load a mount, and tells them only to an admin.

use std::os::unix::process::CommandExt;
use std::process::Command;

use pohmelfs_base::types::KeyRole;
use pohmelfs_kit::keyed::{Keyed, key, key_for};
use pohmelfs_kit::mounts::{Mount, possible};
use pohmelfs_kit::node::program_at;
use pohmelfs_kit::until;
use serde_json::Value;

#[tokio::test(flavor = "multi_thread")]
async fn top_names_the_busiest_consumer_of_a_mount() {
    if !possible() {
        return;
    }
    let (keyed, admin) = Keyed::start(1, 1).await;
    assert!(Command::new("chmod").arg("755").arg(keyed.cluster.root()).status().unwrap().success());
    admin.mkdir("/shared", 0o1777).await.unwrap();
    let mount = Mount::start_at(&keyed.place(&key_for("/shared")), &keyed.cluster, "busy", &[]).await;
    let top = |role| {
        let said = program_at(&keyed.place(&key(role))).args(["top", "-n", "1", "--json"]).output().unwrap();
        assert!(said.status.success(), "{said:?}");
        serde_json::from_slice::<Value>(&said.stdout).unwrap()
    };

    until("top names the writer", async || {
        let mut dd = Command::new("dd");
        dd.args(["if=/dev/zero", "of=out", "bs=4k", "count=64", "status=none"]).current_dir(&mount.dir);
        assert!(dd.uid(54321).gid(54321).status().unwrap().success());
        let told = top(KeyRole::Admin);
        let is_writer = |row: &Value| row["uid"] == 54321 && row["write_bytes"].as_u64() > Some(0);
        let mut rows = told["consumers"].as_array().into_iter().flatten();
        let is_named = rows.any(|row| is_writer(row) && row["program"] == "dd");
        if is_named { Ok(()) } else { Err(told.to_string()) }
    })
    .await;

    let told = top(KeyRole::Client);
    assert!(told["clients"].is_array() && !told.to_string().contains("consumers"), "{told}");
}
