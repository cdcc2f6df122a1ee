//! Streams as bytes: their format is frozen, and no bad one passes. `streams.sh` runs the commands.

use std::process::Command;

use pohmelfs_base::types::KeyRole;
use pohmelfs_client::backup::{Progress, samples, verify};
use pohmelfs_kit::keyed::{Keyed, key, key_for};
use pohmelfs_kit::{mounts, node};

#[tokio::test]
async fn the_format_is_frozen_and_every_cut_and_flipped_bit_is_noticed() {
    let whole = samples::seeds().remove(0);
    let check =
        async |mut bytes: &[u8]| verify(&mut bytes, &Progress::default()).await.map_err(|e| e.to_string());
    assert_eq!(check(&whole).await.unwrap().snapshot.name, "sample");
    for at in 0..whole.len() {
        assert!(check(&whole[..at]).await.unwrap_err().contains(&format!("cut after {at} bytes")));
        let mut damaged = whole.clone();
        damaged[at] ^= 1 << (at % 8);
        let cause = ["no stream", "no stream", "version"].get(at / 4).copied().unwrap_or("damaged");
        assert!(check(&damaged).await.unwrap_err().contains(cause), "byte {at}");
    }
    assert!(check(&whole.repeat(2)).await.unwrap_err().contains("more bytes"));
    let frozen = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/backup/version-1.hex");
    let hex: String = whole.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, std::fs::read_to_string(frozen).unwrap().replace('\n', ""));
}

#[tokio::test(flavor = "multi_thread")]
async fn users_get_their_files_back_with_the_commands() {
    if !mounts::possible() {
        return;
    }
    let (keyed, _admin) = Keyed::start(1, 1).await;
    keyed.cluster.at_newest_level().await;
    let root = keyed.cluster.root();
    for (number, stream) in samples::escapes(root.join("outside").to_str().unwrap()).into_iter().enumerate() {
        std::fs::write(root.join(format!("escape-{number}")), stream).unwrap();
    }
    let bound = keyed.place(&key_for("/src")).variables.into_iter().find(|(name, _)| name == "POHMELFS_KEY");
    let mut script = Command::new("bash");
    script.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/backup/streams.sh")).arg(node::program_path());
    script.arg(bound.unwrap().1).envs(keyed.place(&key(KeyRole::Admin)).variables).current_dir(root);
    assert!(mounts::blocking(move || script.status().unwrap()).await.success());
}
