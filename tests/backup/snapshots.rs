//! A snapshot keeps its bytes through erasure coding, an overwrite, and the restore of a dump. The trash,
//! the quotas and packs survive that restore too, and nightly backups go on.

use pohmelfs_kit::{Cluster, Shape, content_of, until};
use serde_json::Value;

use super::{dump, lose_all_metadata, restore, run};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of new_metadata_servers_take_over_the_data_servers_with_all_their_blocks"]
async fn a_snapshot_shares_coded_blocks_and_survives_a_restore() {
    let mut cluster =
        Cluster::of(Shape { meta: 1, meta_timers: "rewrite_ms = 300".into(), ..Shape::default() }).await;
    cluster.at_newest_level().await;
    let client = cluster.client().await;
    let old = content_of("old", 2 << 20);
    client.mkdir("/d", 0o755).await.unwrap();
    client.write("/d/f", old.clone()).await.unwrap();
    client.create_snapshot("/d", "s").await.unwrap();
    let place = || run(&cluster, &["locate", "--json", "/d/f"]).unwrap();
    let before = place();
    run(&cluster, &["policy", "set", "/d", "--erasure", "2+1", "--cold-after", "0"]).unwrap();
    until("a coded block", async || if place() == before { Err(before.clone()) } else { Ok(()) }).await;
    let report: Value =
        serde_json::from_str(&until("a clean check", async || run(&cluster, &["check", "--json"])).await)
            .unwrap();
    assert!(report["blocks"] == 1 && report["snapshots"]["kept_records"] == 0, "{report}");
    client.write("/d/f", content_of("new", 9_000)).await.unwrap();
    run(&cluster, &["trash", "set", "/", "--keep", "1d"]).unwrap();
    run(&cluster, &["quota", "set", "/", "--inodes", "99"]).unwrap();
    client.write("/removed", content_of("removed", 9_000)).await.unwrap();
    client.unlink("/removed").await.unwrap();
    client.write("/small", content_of("small", 900)).await.unwrap();
    run(&cluster, &["policy", "set", "--pack-after", "0"]).unwrap();
    until("a pack", async || match run(&cluster, &["locate", "/small"])? {
        place if place.contains("inline") => Err(place),
        _ => Ok(()),
    })
    .await;
    let quotas = client.quotas().await.unwrap();
    client.close().await;

    let file = cluster.root().join("dump");
    dump(&cluster, &file);
    lose_all_metadata(&mut cluster).await;
    restore(&cluster, &file);
    cluster.ready().await;
    let client = cluster.client().await;
    assert_eq!(client.quotas().await.unwrap(), quotas);
    assert!(client.read("/small").await.unwrap() == content_of("small", 900));
    assert!(run(&cluster, &["policy", "get", "--json"]).unwrap().contains(r#""pack_after_ms":0"#));
    run(&cluster, &["trash", "restore", "/removed"]).unwrap();
    assert!(client.read("/removed").await.unwrap() == content_of("removed", 9_000));
    run(&cluster, &["fs", "clone", "/d@s", "/then"]).unwrap();
    assert!(client.read("/then/f").await.unwrap() == old);
    assert_eq!(cluster.check().await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_after_a_restore_prune_only_what_the_dump_knew() {
    let mut cluster = Cluster::of(Shape { meta: 1, ..Shape::default() }).await;
    cluster.at_newest_level().await;
    let backup = |cluster: &Cluster, disk: &str, keep: &str| {
        let to = format!("--to={}", cluster.root().join(disk).display());
        let told = run(cluster, &["backup", "/d", &to, "--full-every=1", "--keep-last", keep, "--json"]);
        serde_json::from_str::<Value>(&told.unwrap()).unwrap()
    };
    let name = |told: Value| told["snapshot"].as_str().unwrap().to_owned();
    run(&cluster, &["fs", "mkdir", "/d"]).unwrap();
    let [older, dumped, other] = ["disk", "disk", "other"].map(|disk| name(backup(&cluster, disk, "9")));
    let file = cluster.root().join("dump");
    dump(&cluster, &file);
    backup(&cluster, "disk", "9");
    lose_all_metadata(&mut cluster).await;
    restore(&cluster, &file);
    cluster.ready().await;

    let first = name(backup(&cluster, "disk", "9"));
    let left = run(&cluster, &["snapshot", "ls", "/d", "--json"]).unwrap();
    assert_eq!(
        [&dumped, &other, &first].map(|name| left.contains(name.as_str())),
        [false, true, true],
        "{left}"
    );
    assert_eq!(backup(&cluster, "disk", "1")["pruned"], serde_json::json!([older, dumped, first]));
}
