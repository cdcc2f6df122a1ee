//! If all metadata servers are lost, a dump and the disks of the data servers bring back all that was dumped,
//! byte for byte.

use pohmelfs_base::types::{BlockId, ClusterId, NodeId, SessionId};
use pohmelfs_base::wire::RpcError;
use pohmelfs_base::wire::message::MetaRequest;
use pohmelfs_client::ClientError;
use pohmelfs_kit::raw::Raw;
use pohmelfs_kit::{Cluster, Load, Shape, content_of, load, until};
use serde_json::Value;

use super::{dump, lose_all_metadata, restore, run};

fn is_wrong_cluster(error: &ClientError) -> bool {
    match error {
        ClientError::Rpc { last, .. } => matches!(**last, RpcError::WrongCluster { .. }),
        ClientError::At { source, .. } => is_wrong_cluster(source),
        _ => false,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_metadata_servers_take_over_the_data_servers_with_all_their_blocks() {
    // This cluster has no grace period (`grace.rs` tests that). So blocks that the dump does not refer to are
    // deleted at once.
    let meta_timers = "reclaim_grace_ms = 0\n".into();
    let mut cluster = Cluster::of(Shape { meta_timers, ..Shape::keyless() }).await;
    let names = Load::creators(&cluster, "/names", 2).await;
    let files = Load::writers(&cluster, "/files", 2, 300_000).await;
    names.progress(20).await;
    files.progress(4).await;
    let names = names.stop().await;
    let files = files.stop().await;
    let tagger = cluster.client().await;
    let long = content_of("tag", 64 << 10);
    for at in 0..15 {
        tagger.setxattr("/files", format!("user.{at}"), long.clone()).await.unwrap();
    }
    tagger.close().await;
    let file = cluster.root().join("metadata.dump");
    let value = dump(&cluster, &file);
    assert!(value["blocks"].as_u64().unwrap() > 0 && value["data_servers"].as_array().unwrap().len() == 3);

    // This file is written after the dump, so it will be lost with the metadata. The ids of its inode and its
    // blocks must not be given out again.
    let survivor = cluster.client().await;
    load::write_file(&survivor, "/late", content_of("late", 500_000).into()).await.unwrap();
    let late = survivor.stat("/late").await.unwrap().inode;
    // One data server runs all the time; the others are restarted.
    for index in cluster.data_indexes().skip(1) {
        cluster.nodes[index].kill();
    }
    let third = cluster.nodes[2].dir.clone();
    let aside = cluster.root().join("old-meta-3");
    copy_dir(&third, &aside);
    lose_all_metadata(&mut cluster).await;
    assert!(run(&cluster, &["fs", "ls", "/"]).unwrap().is_empty());

    let restored = restore(&cluster, &file);
    assert_eq!(restored["state_hash"], value["state_hash"]);
    cluster.start_all();
    cluster.ready().await;
    cluster.same_state().await;
    names.compare(&cluster).await.assert_clean("names after the restore");
    files.compare(&cluster).await.assert_clean("files after the restore");
    let checked = run(&cluster, &["check", "--deep", "--json"]).unwrap();
    let checked: Value = serde_json::from_str(&checked).unwrap();
    assert_eq!(
        (checked["problem_count"].as_u64(), &checked["blocks"]),
        (Some(0), &value["blocks"]),
        "{checked}"
    );
    // Blocks that were written after the dump now belong to no file. A data server deletes them when it
    // starts, or within ten minutes.
    until("the blocks written after the dump to be reclaimed", async || {
        for node in &cluster.data()[1..] {
            let count = node.status().await?.data.unwrap().block_count;
            if Some(count) != checked["blocks"].as_u64() {
                return Err(format!("{} has {count} blocks", node.name));
            }
        }
        Ok(())
    })
    .await;

    // A client of the lost cluster is told that its cluster is gone. New clients work, and no id is given out
    // twice.
    let error = survivor.stat("/names").await.unwrap_err();
    assert!(is_wrong_cluster(&error), "{error}");
    let client = cluster.client().await;
    load::write_file(&client, "/new", content_of("new", 500_000).into()).await.unwrap();
    assert_eq!(load::read_all(&client, "/new").await.unwrap(), content_of("new", 500_000));
    assert!(client.getxattr("/files", "user.14").await.unwrap() == long);
    let new = client.stat("/new").await.unwrap().inode;
    assert!(new.0 > late.0 + 1_000_000, "inode {new} after {late}");
    assert!(client.stat("/late").await.is_err());
    client.close().await;

    // A metadata server of the lost cluster comes back, in place of one of the new servers. The old server is
    // refused, and does not disturb the others.
    let mine = cluster.root().join("new-meta-3");
    cluster.nodes[2].kill();
    std::fs::rename(&third, &mine).unwrap();
    std::fs::rename(&aside, &third).unwrap();
    cluster.nodes[2].start();
    let ended = until("the old server to end", async || {
        let node = &mut cluster.nodes[2];
        node.ended().ok_or_else(|| "it runs".into())
    })
    .await;
    assert!(!ended.success());
    assert!(cluster.nodes[2].log_text().contains("but of the metadata servers in `peers`"));
    std::fs::remove_dir_all(&third).unwrap();
    std::fs::rename(&mine, &third).unwrap();
    cluster.start_all();
    cluster.ready().await;
    cluster.same_state().await;

    // All servers are killed once more: restored metadata must be as durable as metadata that clients wrote.
    cluster.kill_all();
    cluster.start_all();
    cluster.ready().await;
    files.compare(&cluster).await.assert_clean("files after the restore and a power cut");

    // All metadata is lost a second time. This time the dump comes from the restored cluster.
    let value = dump(&cluster, &file);
    lose_all_metadata(&mut cluster).await;
    assert_eq!(restore(&cluster, &file)["state_hash"], value["state_hash"]);
    cluster.ready().await;
    files.compare(&cluster).await.assert_clean("files after the second restore");
    let client = cluster.client().await;
    assert_eq!(load::read_all(&client, "/new").await.unwrap(), content_of("new", 500_000));
    client.close().await;
    assert_eq!(cluster.check().await, Vec::<String>::new());
}

/// If only one metadata server is left, its state can still be dumped, without a majority.
#[tokio::test(flavor = "multi_thread")]
async fn the_state_of_the_last_metadata_server_can_be_saved() {
    let mut cluster = Cluster::of(Shape::keyless().meta_only()).await;
    let names = Load::creators(&cluster, "/names", 2).await;
    names.progress(50).await;
    let names = names.stop().await;
    cluster.same_state().await;
    for index in [0, 1] {
        cluster.nodes[index].kill();
    }
    let file = cluster.root().join("last.dump");
    let file = file.to_str().unwrap();
    let third = cluster.nodes[2].address.clone();
    let told = run(&cluster, &["dump", "--from", &third, file]).unwrap_err();
    assert!(told.contains("--as-it-is"), "{told}");
    run(&cluster, &["dump", "--from", &third, "--as-it-is", file]).unwrap();
    lose_all_metadata(&mut cluster).await;
    restore(&cluster, std::path::Path::new(file));
    names.compare(&cluster).await.assert_clean("names of the last server");
}

/// A caller from a lost cluster may connect before the servers have founded their new cluster. It must get no
/// answers about the new cluster on that connection. Otherwise an old data server could ask about its blocks,
/// hear that nothing refers to them, and delete them all.
#[tokio::test(flavor = "multi_thread")]
async fn a_caller_from_a_lost_cluster_gets_no_answers_even_if_it_connects_early() {
    let mut cluster = Cluster::prepare(Shape::keyless().meta_only()).await;
    cluster.nodes[0].start();
    let lost = ClusterId(0xdead);
    let address = cluster.nodes[0].address.clone();
    let mut survivor =
        until("the first server to listen", async || Raw::connect_from(Some(lost), &address).await).await;
    let blocks = vec![BlockId { session: SessionId(7), index: 1 }];
    let questions = [
        MetaRequest::Fates { blocks },
        MetaRequest::ReclaimList { node: NodeId(101), after: None, limit: 8 },
    ];
    for question in &questions {
        let told = survivor.ask(question).await.unwrap_err();
        assert!(told.contains("does not know yet"), "{told}");
    }
    cluster.start_all();
    cluster.ready().await;
    for question in &questions {
        let told = survivor.ask(question).await.unwrap_err();
        assert!(told.contains(&lost.to_string()), "{told}");
    }
}

fn copy_dir(from: &std::path::Path, to: &std::path::Path) {
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}
