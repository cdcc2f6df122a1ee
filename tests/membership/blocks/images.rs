//! Servers start from older copies of their directories, and no block is lost.

use super::*;

const LEN: usize = 20_000;
const ACCEPT: &str = "cluster accept-older-state";

fn image(cluster: &Cluster, index: usize) -> PathBuf {
    cluster.nodes[index].dir.with_extension("image")
}

/// Kills all servers, copies the directory of one, and starts them again.
async fn take_image(cluster: &mut Cluster, index: usize) {
    cluster.kill_all();
    let mut copy = std::process::Command::new("cp");
    assert!(
        copy.arg("-a").arg(&cluster.nodes[index].dir).arg(image(cluster, index)).status().unwrap().success()
    );
    cluster.start_all();
    cluster.ready().await;
}

/// Exchanges the directory of a stopped server with its image, and starts the server.
fn start_swapped(cluster: &mut Cluster, index: usize) {
    use rustix::fs::{CWD, RenameFlags, renameat_with};
    renameat_with(CWD, &cluster.nodes[index].dir, CWD, image(cluster, index), RenameFlags::EXCHANGE).unwrap();
    cluster.nodes[index].start();
}

/// A cluster with files, and an image of its metadata that has only `/old`.
async fn with_image() -> (Cluster, Files) {
    let mut cluster = Cluster::of(shape(1, 1).with_short_sessions()).await;
    cluster.at_newest_level().await;
    let client = cluster.client().await;
    write_file(&client, "/old", content_of("/old", LEN).into()).await.unwrap();
    client.close().await;
    take_image(&mut cluster, 0).await;
    let before = std::fs::read(high_water(&cluster)).ok();
    let files = Files(5, LEN).write(&cluster).await;
    until("the data server to note the newer state", async || {
        let is_noted = before.is_none() || std::fs::read(high_water(&cluster)).ok() != before;
        is_noted.then_some(()).ok_or_else(String::new)
    })
    .await;
    (cluster, files)
}

fn high_water(cluster: &Cluster) -> PathBuf {
    cluster.nodes[1].dir.join("pohmelfs-data.witness")
}

async fn alarm(cluster: &Cluster) {
    until("the alarm", async || {
        assert!(block_files(&cluster.nodes[1].dir).len() >= 2, "blocks were deleted");
        cluster.nodes[1].status().await?.failed_checks.first().map(drop).ok_or_else(String::new)
    })
    .await;
    cluster.finding(HealthCode::MetadataWentBack).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn older_metadata_deletes_nothing_even_after_it_has_overtaken_the_newer() {
    let (mut cluster, files) = with_image().await;
    cluster.kill_all();
    start_swapped(&mut cluster, 0);
    let client = cluster.client().await;
    client.unlink("/old").await.unwrap();
    for number in 0..100 {
        write_file(&client, &format!("/small-{number}"), vec![1].into()).await.unwrap();
    }
    client.close().await;
    cluster.start_all();
    alarm(&cluster).await;
    cluster.nodes[1].kill();
    cluster.start_all();
    alarm(&cluster).await;

    cluster.nodes[0].kill();
    start_swapped(&mut cluster, 0);
    healthy(&cluster).await;
    files.compare(&cluster.client().await).await;
    assert_eq!(whole(&cluster, 1).await, 6);
    assert!(run(&cluster, ACCEPT).unwrap().starts_with("already so"));
}

/// The operator accepts the older state, writes files under the block ids of the newer one, and regrets it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of older_metadata_deletes_nothing_even_after_it_has_overtaken_the_newer"]
async fn accepted_older_metadata_takes_new_files_and_the_newer_files_can_come_back() {
    let (mut cluster, files) = with_image().await;
    cluster.nodes[0].kill();
    start_swapped(&mut cluster, 0);
    // This session has the id of the one that wrote the files.
    let client = cluster.client().await;
    write_file(&client, "/small", vec![1].into()).await.unwrap();
    alarm(&cluster).await;
    assert!(until("consent", async || run(&cluster, ACCEPT)).await.starts_with("done"));
    healthy(&cluster).await;
    write_file(&client, "/other", content_of("/other", LEN).into()).await.unwrap();
    assert!(read_all(&client, "/other").await.unwrap() == content_of("/other", LEN));
    client.close().await;
    cluster.nodes[1].kill();
    cluster.start_all();
    stored(&cluster, 2).await;

    cluster.nodes[0].kill();
    start_swapped(&mut cluster, 0);
    alarm(&cluster).await;
    until("consent", async || run(&cluster, ACCEPT)).await;
    assert_eq!(whole(&cluster, 1).await, 6);
    files.compare(&cluster.client().await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of older_metadata_deletes_nothing_even_after_it_has_overtaken_the_newer"]
async fn an_older_data_server_catches_up_without_an_alarm() {
    let mut cluster = Cluster::of(shape(1, 2)).await;
    take_image(&mut cluster, 1).await;
    Files(5, LEN).write(&cluster).await;
    cluster.nodes[1].kill();
    start_swapped(&mut cluster, 1);
    stored(&cluster, 10).await;
    healthy(&cluster).await;
}
