//! What people see of a cluster is true, also while its servers die: the page, `pohmelfs top`, the metrics.

mod browser;
mod login;
mod metrics;
mod page;
mod top;

use std::process::Command;

use pohmelfs_client::{Client, ClientOptions, PutOptions};
use pohmelfs_kit::Cluster;

/// The first of `programs` that is installed. If there is none, prints that the test is skipped.
fn installed<'a>(programs: &[&'a str]) -> Option<&'a str> {
    let runs =
        |program: &&str| Command::new(program).arg("--version").output().is_ok_and(|o| o.status.success());
    let found = programs.iter().copied().find(runs);
    if found.is_none() {
        pohmelfs_kit::skip(format!("no {}; `scripts/helpers/setup --test` installs it", programs[0]));
    }
    found
}

/// Connects a client called `name`, and lets it write `/data/one`: one block of 1 MiB.
async fn writer(cluster: &Cluster, name: &str) -> Client {
    let client = cluster.client_with(ClientOptions { label: name.into(), ..ClientOptions::default() }).await;
    client.mkdir("/data", 0o777).await.unwrap();
    client.put(&vec![7; 1 << 20][..], "/data/one", PutOptions::default()).await.unwrap();
    client
}
