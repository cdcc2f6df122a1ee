//! `pohmelfs mirror` between two clusters, with a mount of each. `mirrors.sh` runs the commands.

use std::process::Command;

use pohmelfs_kit::cluster::Turn;
use pohmelfs_kit::{Cluster, Shape, mounts, node};

async fn run_script(transport: &str) {
    if !mounts::possible() {
        return;
    }
    let near = Cluster::keyless(1, 1).await;
    // The two clusters share one turn.
    let shape = Shape { meta: 1, data: 1, ..Shape::keyless() };
    let places = vec![node::Place::default(); 2];
    let mut far = Cluster::prepare_at(shape, tempfile::tempdir().unwrap(), Turn::UNLIMITED, &places);
    far.start_all();
    far.ready().await;
    let mut script = Command::new("bash");
    script.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/backup/mirrors.sh")).arg(node::program_path());
    script.arg(transport).envs(near.variables()).current_dir(near.root());
    for cluster in [&near, &far] {
        cluster.at_newest_level().await;
        script.arg(&cluster.meta()[0].address).arg(&cluster.meta()[0].http);
    }
    script.arg(near.data()[0].process_id().to_string());
    assert!(mounts::blocking(move || script.status().unwrap()).await.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_follows_switches_and_takes_over_behind_ssh() {
    run_script("ssh").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_follows_switches_and_takes_over_with_a_direct_connection() {
    run_script("direct").await;
}
