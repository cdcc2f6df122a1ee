//! Quotas and the trash, as users meet them: the stories are in `space.sh`, and run on real mounts.

use std::process::Command;

use pohmelfs_base::types::space::{Account, Limit};
use pohmelfs_base::types::{FsError, KeyRole, SetAttr};
use pohmelfs_kit::cluster::Turn;
use pohmelfs_kit::keyed::{Keyed, key, key_for};
use pohmelfs_kit::mounts::{Mount, blocking, possible};
use pohmelfs_kit::node::{Place, program_path};
use pohmelfs_kit::small_disk::SmallDisk;
use pohmelfs_kit::{Cluster, Shape};

use super::write_back::{WRITE_BACK, WRITE_THROUGH};

async fn play(cluster: &Cluster, place: Place, stories: &[&str]) {
    let mut script = Command::new("bash");
    script.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/mount/space.sh")).args(stories);
    script.current_dir(cluster.root()).env("PROGRAM", program_path());
    script.envs(cluster.variables()).envs(place.variables);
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
    for (name, flags) in [("a", WRITE_BACK), ("b", WRITE_BACK), ("c", WRITE_BACK), ("d", WRITE_THROUGH)] {
        mounts.push(Mount::start(&cluster, name, flags).await);
    }
    play(
        &cluster,
        Place::default(),
        &["bytes", "inodes", "owners", "trees", "ways_back", "payers", "meanings", "bad_input", "clear_all"],
    )
    .await;
    a_holder_logs_chown_within_the_quota(&cluster).await;
    cluster.has_blocks(0).await;
    assert_eq!(cluster.check().await, [""; 0]);
}

async fn a_holder_logs_chown_within_the_quota(cluster: &Cluster) {
    let holder = cluster.client().await;
    holder.set_quota(Account::User(2000), Limit::new(None, Some(80)), false).await.unwrap();
    assert!(holder.start_write_back());
    holder.mkdir("/gifts", 0o755).await.unwrap();
    let mut logged = 0;
    for number in 0..=80 {
        let path = format!("/gifts/{number}");
        holder.mkdir(&path, 0o755).await.unwrap();
        let before = holder.write_back_use().changes;
        let given = holder.setattr(&path, SetAttr { uid: Some(2000), ..SetAttr::default() }, false).await;
        assert_eq!(given.err().map(|error| error.fs()), (number == 80).then_some(Some(FsError::Quota)));
        logged += holder.write_back_use().changes - before;
    }
    assert!(logged > 0);
    holder.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bound_key_sees_only_its_own_trash_and_lifts_no_quota() {
    let (keyed, _admin) = Keyed::start(1, 1).await;
    let mut place = keyed.place(&key(KeyRole::Admin));
    let bound = keyed.place(&key_for("/ann")).variables.into_iter().find(|(name, _)| name == "POHMELFS_KEY");
    place.variables.push(("BOUND".into(), bound.unwrap().1));
    play(&keyed.cluster, place, &["bound_key"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_trash_gives_way_on_a_full_disk() {
    let turn = Turn::take().await;
    let (Some(meta), Some(disk)) = (SmallDisk::mount(96), SmallDisk::mount(96)) else { return };
    let places = [&meta, &disk].map(|disk| Place { parent: Some(disk.path()), ..Place::default() });
    let shape = Shape { meta: 1, data: 1, ..Shape::default() };
    let mut cluster = Cluster::prepare_at(shape, tempfile::tempdir().unwrap(), turn, &places);
    cluster.start_all();
    cluster.ready().await;
    cluster.at_newest_level().await;
    let variables = vec![("DISK".into(), disk.path().into()), ("META".into(), meta.path().into())];
    play(&cluster, Place { variables, ..Place::default() }, &["short_space", "full_metadata"]).await;
}
