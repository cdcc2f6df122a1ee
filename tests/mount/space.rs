//! Quotas and the trash, as users meet them: the stories are in `space.sh`, and run on real mounts.

use std::process::Command;

use pohmelfs::types::KeyRole;
use pohmelfs_kit::cluster::Turn;
use pohmelfs_kit::keyed::{Keyed, key, key_for};
use pohmelfs_kit::mounts::{Mount, blocking, possible};
use pohmelfs_kit::node::{Place, program_path};
use pohmelfs_kit::small_disk::SmallDisk;
use pohmelfs_kit::{Cluster, Shape};

use super::write_back::WRITE_BACK;

async fn play(cluster: &Cluster, place: Place, stories: &[&str]) {
    let mut script = Command::new("bash");
    script.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/mount/space.sh")).args(stories);
    script.current_dir(cluster.root()).envs(place.variables).env("PROGRAM", program_path());
    script.env("POHMELFS_CLUSTER", &cluster.meta()[0].address);
    assert!(blocking(move || script.status().unwrap()).await.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn quotas_stop_the_write_itself_and_the_trash_brings_a_tree_back() {
    if !possible() {
        return;
    }
    let cluster = Cluster::start(1, 1).await;
    cluster.at_newest_level().await;
    let mut mounts = Vec::new();
    for (name, flags) in
        [("a", WRITE_BACK), ("b", WRITE_BACK), ("c", WRITE_BACK), ("d", &["-o", "nowriteback"][..])]
    {
        mounts.push(Mount::start(&cluster, name, flags).await);
    }
    play(&cluster, Place::default(), &["bytes", "inodes", "owners", "trees", "bad_input", "clear_all"]).await;
    cluster.has_blocks(0).await;
    assert_eq!(cluster.check().await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bound_key_sees_only_its_own_trash_and_lifts_no_quota() {
    let (keyed, _admin) = Keyed::start(1, 1).await;
    let mut place = keyed.place(&key(KeyRole::Admin));
    place.variables.push(("BOUND".into(), keyed.place(&key_for("/ann")).variables[0].1.clone()));
    play(&keyed.cluster, place, &["bound_key"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_trash_gives_way_on_a_full_disk() {
    let turn = Turn::take().await;
    let Some(disk) = SmallDisk::mount(96) else { return };
    let places = [Place::default(), Place { parent: Some(disk.path()), ..Place::default() }];
    let shape = Shape { meta: 1, data: 1, ..Shape::default() };
    let mut cluster = Cluster::prepare_at(shape, tempfile::tempdir().unwrap(), turn, &places);
    cluster.start_all();
    cluster.ready().await;
    cluster.at_newest_level().await;
    let variables = vec![("DISK".into(), disk.path().into())];
    play(&cluster, Place { variables, ..Place::default() }, &["short_space"]).await;
}
