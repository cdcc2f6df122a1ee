//! Users get their old files back, and nobody else's: the stories are in `self_service.sh`.

use std::process::Command;

use pohmelfs_base::types::{KeyInfo, KeyRole, KeyUsers};
use pohmelfs_kit::keyed::{Keyed, key, key_for};
use pohmelfs_kit::mounts::{Mount, blocking, possible};
use pohmelfs_kit::node::program_path;

use super::write_back::WRITE_BACK;

async fn play(stories: &[&str]) {
    if !possible() {
        return;
    }
    let (keyed, admin) = Keyed::start(1, 1).await;
    keyed.cluster.at_newest_level().await;
    admin.mkdir_all("/home/ann", 0o755).await.unwrap();
    let of_ann = KeyInfo { users: KeyUsers::Only { uid: 1001, gid: 1001 }, ..key_for("/home/ann") };
    let whole = keyed.place(&key(KeyRole::Admin));
    let bound = keyed.place(&of_ann);
    let _m = Mount::start_at(&whole, &keyed.cluster, "m", WRITE_BACK).await;
    let _b = Mount::start_at(&bound, &keyed.cluster, "b", &[]).await;
    let squashed = keyed.place(&KeyInfo { users: KeyUsers::SquashRoot, ..key_for("/home") });
    let _s = Mount::start_at(&squashed, &keyed.cluster, "s", &[]).await;
    let bound = bound.variables.into_iter().find(|(name, _)| name == "POHMELFS_KEY").unwrap().1;
    // The script's own mounts end with its namespace.
    let mut script = Command::new("unshare");
    script.args(["--mount", "bash", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/mount/self_service.sh")]);
    script.args(stories).current_dir(keyed.cluster.root()).env("PROGRAM", program_path());
    script.envs(keyed.cluster.variables()).envs(whole.variables).env("BOUND", bound);
    assert!(blocking(move || script.status().unwrap()).await.success());
    assert_eq!(keyed.cluster.check().await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_part_of_a_snapshot_is_read_cloned_and_rolled_back_alone() {
    play(&["reading", "private_past", "cloning", "rolling_back", "bound_key"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mount_does_for_users_without_a_key_only_what_they_may() {
    play(&["control_requests", "strangers", "narrow_mounts", "bad_requests"]).await;
}
