//! A cluster that was made by a real older program is upgraded server by server. Until the format level is
//! raised, a server can go back to the older program.
//!
//! This test does not run by default, because it needs the older program (decision 0018). Set
//! `POHMELFS_BEFORE` to the path of that program and pass `--ignored`, as `scripts/before-release` does.

use std::path::{Path, PathBuf};

use pohmelfs_kit::{Cluster, Load, Shape, content_of, until};

use super::{is_led_by, upgrade};

/// Stops a server cleanly, and starts it again with the binary `program`. `None` means the binary under test.
async fn restart_with(cluster: &mut Cluster, index: usize, program: Option<&Path>) {
    cluster.nodes[index].terminate();
    let node = &mut cluster.nodes[index];
    until(&format!("the end of {}", node.name), async || node.ended().ok_or("it runs".into())).await;
    node.program = program.map(Path::to_owned);
    node.start();
    cluster.ready().await;
}

async fn older_clients_see_what_a_holder_has_not_sent(cluster: &Cluster, before: &Path) {
    let holder = cluster.client().await;
    holder.start_write_back();
    let older = |arguments: [&str; 3]| {
        let mut command = std::process::Command::new(before);
        let output =
            command.env("POHMELFS_CLUSTER", &cluster.meta()[0].address).args(arguments).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        output.stdout
    };
    for dir in ["/read", "/removed"] {
        holder.mkdir(dir, 0o777).await.unwrap();
        holder.write(format!("{dir}/f"), "text").await.unwrap();
    }
    assert_eq!(older(["fs", "cat", "/read/f"]), b"text");
    older(["fs", "rm", "/removed/f"]);
    assert!(!holder.exists("/removed/f").await.unwrap());
    assert!(holder.write_back_use().recalled > 0);
    holder.close().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an older program: POHMELFS_BEFORE=PATH"]
async fn servers_of_an_earlier_release_are_upgraded_one_by_one() {
    let before = PathBuf::from(std::env::var_os("POHMELFS_BEFORE").expect("POHMELFS_BEFORE=PATH"));
    // Snapshots are frequent, so that the old and the new program each install snapshots that the other has
    // made.
    let mut cluster = Cluster::prepare(Shape::keyless().with_snapshots(200, 50)).await;
    for node in &mut cluster.nodes {
        node.program = Some(before.clone());
    }
    cluster.start_all();
    cluster.ready().await;
    let level_before = cluster.at_newest_level().await;
    let load = Load::creators(&cluster, "/load", 4).await;
    let blocks = Load::writers(&cluster, "/blocks", 2, 300_000).await;
    load.progress(20).await;

    for index in cluster.meta_indexes() {
        restart_with(&mut cluster, index, None).await;
        load.progress(20).await;
        // First the server that was just upgraded leads. Then server 2 leads, which runs the older program
        // until the last round of this loop.
        for leader in [index, 2] {
            is_led_by(&cluster, leader).await;
            load.progress(20).await;
            blocks.progress(1).await;
        }
        let wiped = (index + 1) % 3;
        cluster.nodes[wiped].kill();
        cluster.nodes[wiped].wipe();
        cluster.nodes[wiped].start();
        cluster.ready().await;
        load.progress(20).await;
    }
    for index in cluster.data_indexes() {
        restart_with(&mut cluster, index, None).await;
        blocks.progress(1).await;
    }

    // Going back is possible: the older program reads what the new one wrote.
    cluster.at_level(level_before).await;
    restart_with(&mut cluster, 1, Some(&before)).await;
    load.progress(20).await;
    restart_with(&mut cluster, 1, None).await;
    until("the level to be raised", async || match upgrade(&cluster).as_deref() {
        Ok("done" | "already so") => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    cluster.at_newest_level().await;

    older_clients_see_what_a_holder_has_not_sent(&cluster, &before).await;

    load.finish(&cluster).await.assert_clean("load while a program of before was replaced");
    blocks.finish(&cluster).await.assert_clean("blocks while a program of before was replaced");
    cluster.same_state().await;
    assert_eq!(cluster.check().await, Vec::<String>::new());
}

/// Server 1 runs one program, and the two others the other one. Without server 2, every vote and every commit
/// needs both programs.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an older program: POHMELFS_BEFORE=PATH"]
async fn two_releases_elect_each_other_and_install_each_others_snapshots() {
    let before = PathBuf::from(std::env::var_os("POHMELFS_BEFORE").expect("POHMELFS_BEFORE=PATH"));
    for is_older in [[true, false, true], [false, true, false]] {
        let mut cluster = Cluster::prepare(Shape::default().meta_only().with_snapshots(200, 50)).await;
        // The older program founds the cluster, so that both know its level.
        for node in &mut cluster.nodes {
            node.program = Some(before.clone());
        }
        cluster.start_all();
        cluster.at_newest_level().await;
        for index in cluster.meta_indexes().filter(|index| !is_older[*index]) {
            restart_with(&mut cluster, index, None).await;
        }
        let load = Load::creators(&cluster, "/load", 4).await;

        is_led_by(&cluster, 2).await;
        cluster.nodes[2].kill();
        load.progress(20).await;
        for leader in [0, 1, 0] {
            is_led_by(&cluster, leader).await;
            load.progress(20).await;
        }
        cluster.nodes[2].start();
        cluster.ready().await;

        for other in [0, 2] {
            until("the log to be purged", async || {
                let (_, meta) = cluster.meta_status(other).await?;
                if meta.purged > 0 { Ok(()) } else { Err(format!("applied {}, purged 0", meta.applied)) }
            })
            .await;
        }
        let installs = |cluster: &Cluster| cluster.nodes[1].log_text().matches("snapshot installed").count();
        cluster.nodes[1].kill();
        cluster.nodes[1].wipe();
        let installed = installs(&cluster);
        cluster.nodes[1].start();
        cluster.ready().await;
        load.progress(20).await;
        assert!(installs(&cluster) > installed, "older: {is_older:?}");

        load.finish(&cluster).await.assert_clean("load on two releases");
        cluster.same_state().await;
        assert_eq!(cluster.check().await, Vec::<String>::new());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an older program: POHMELFS_BEFORE=PATH"]
async fn a_dump_of_an_earlier_release_is_restored_and_gets_snapshots() {
    let before = PathBuf::from(std::env::var_os("POHMELFS_BEFORE").expect("POHMELFS_BEFORE=PATH"));
    let mut cluster =
        Cluster::prepare(Shape { meta: 1, data: 1, writes_back: false, ..Shape::keyless() }).await;
    cluster.nodes[0].program = Some(before.clone());
    cluster.start_all();
    cluster.ready().await;
    cluster.at_newest_level().await;
    let client = cluster.client().await;
    let old = content_of("old", 90_000);
    let file = cluster.root().join("dump");
    client.mkdir("/d", 0o755).await.unwrap();
    client.write("/f", old.clone()).await.unwrap();
    client.link("/f", "/d/link").await.unwrap();
    client.close().await;
    let mut dump = std::process::Command::new(before);
    dump.env("POHMELFS_CLUSTER", &cluster.meta()[0].address).arg("dump").arg(&file);
    assert!(dump.status().unwrap().success());

    cluster.nodes[0].kill();
    cluster.nodes[0].wipe();
    cluster.nodes[0].program = None;
    cluster.nodes[0].start();
    cluster.at_newest_level().await;
    let restored = cluster.command(&["restore", file.to_str().unwrap()]);
    assert!(restored.status.success(), "{restored:?}");
    cluster.ready().await;
    let client = cluster.client().await;
    until("the end of the crawl", async || {
        client.create_snapshot("/d", "s").await.map_err(|e| e.to_string())
    })
    .await;
    client.write("/f", "new").await.unwrap();
    assert!(cluster.command(&["fs", "clone", "/d@s", "/then"]).status.success());
    assert!(client.read("/then/link").await.unwrap() == old);
    assert_eq!(cluster.check().await, Vec::<String>::new());
}
