//! A revocation survives the restore of an older dump, while a data server or the directory of the keys does.

use std::os::unix::fs::{MetadataExt, PermissionsExt};

use pohmelfs_base::types::KeyRole;
use pohmelfs_kit::keyed::{Keyed, key};
use pohmelfs_kit::until;

use super::{dump, lose_all_metadata, run};

#[tokio::test(flavor = "multi_thread")]
async fn keys_that_were_revoked_after_the_dump_stay_revoked() {
    let (Keyed { mut cluster }, admin) = Keyed::start(1, 1).await;
    let [file, keys] = ["old.dump", "keys"].map(|name| cluster.root().join(name).display().to_string());
    run(&cluster, &["keys", "init", "--dir", &keys]).unwrap();
    for name in ["good", "in-directory", "on-data-server"] {
        run(&cluster, &["keys", "s3", "add", name]).unwrap();
    }
    dump(&cluster, file.as_ref());

    let laptop = key(KeyRole::Client).serial;
    run(&cluster, &["keys", "s3", "revoke", "on-data-server"]).unwrap();
    admin.revoke_key(laptop).await.unwrap();
    admin.close().await;
    let stored = cluster.nodes[1].dir.join("pohmelfs-data.refused");
    until("the data server to store both", async || {
        // One serial takes up to 9 bytes, and the rest of the file 7.
        let len = stored.metadata().map_err(|error| error.to_string())?.len();
        if len > 7 + 9 { Ok(()) } else { Err(format!("{len} bytes")) }
    })
    .await;
    cluster.nodes[1].kill();
    run(&cluster, &["keys", "s3", "revoke", "in-directory", "--dir", &keys]).unwrap();

    lose_all_metadata(&mut cluster).await;
    run(&cluster, &["restore", &file, "--keys", &keys]).unwrap();
    let admin = cluster.client().await;
    let names = async || Vec::from_iter(admin.access_keys().await.unwrap().into_iter().map(|key| key.name));
    assert_eq!(names().await, ["good", "on-data-server"]);
    // The directories have these secrets. An operator may have made one with the usual umask.
    std::fs::set_permissions(&cluster.nodes[1].dir, PermissionsExt::from_mode(0o755)).unwrap();
    cluster.nodes[1].start();
    until("the data server to give its revocations back", async || {
        let names = names().await;
        let revoked = admin.revoked_keys().await.unwrap();
        if names == ["good"] && revoked.contains(&laptop) {
            Ok(())
        } else {
            Err(format!("{names:?} {revoked:?}"))
        }
    })
    .await;
    admin.close().await;
    for path in [&cluster.nodes[0].dir, &cluster.nodes[1].dir, &stored] {
        assert_eq!(path.metadata().unwrap().mode() & 0o77, 0, "{}", path.display());
    }
}
