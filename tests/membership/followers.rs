//! Followers give leases, and a follower rewrites files.

use pohmelfs_base::types::{Name, ROOT_INODE, SetAttr};
use pohmelfs_kit::fragments::{append, layout};
use pohmelfs_kit::{Cluster, Shape, until};

/// Without the records of groups, a client has to ask twice for each file.
async fn new_files_bring_their_groups(cluster: &Cluster) {
    let writer = cluster.client().await;
    let names = ["a", "b"].map(|name| Name::new(name).unwrap());
    for name in &names {
        writer.create_at(ROOT_INODE, name.clone(), 0o644, true).await.unwrap();
    }
    writer.close().await;
    until("an answer from the records of one question", async || {
        let reader = cluster.client().await;
        for index in [0, 1, 1] {
            reader.lookup(ROOT_INODE, &names[index]).await.unwrap();
        }
        let used = reader.record_use();
        reader.close().await;
        if used.answered > 0 { Ok(()) } else { Err(format!("{} questions", used.asked)) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_gives_leases_and_rewrites_and_the_other_one_takes_over() {
    let shape = Shape { meta: 3, data: 3, meta_timers: "rewrite_ms = 300\n".into(), ..Shape::default() };
    let mut cluster = Cluster::of(shape).await;
    cluster.at_newest_level().await;
    let reader = cluster.client().await;
    let writer = cluster.client().await;
    let refusal = reader.read_from(Some("nobody")).unwrap_err().to_string();
    assert!(refusal.contains("meta-1, meta-2, meta-3"), "{refusal}");
    new_files_bring_their_groups(&cluster).await;
    for _ in 0..2 {
        let follower = until("a follower that rewrites", async || {
            let rewrites = |index: &usize| {
                let node = &cluster.nodes[*index];
                let log = cluster.nodes[*index].log_text();
                node.is_started() && log.rfind("now rewrites") > log.rfind("no longer rewrites")
            };
            match (&Vec::from_iter(cluster.meta_indexes().filter(rewrites))[..], cluster.leader().await) {
                ([one], leader) if *one != leader => Ok(*one),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
        let bytes = append(&writer, 2_000).await;
        // If the rewriter comes between two appends, a short tail may stay inline.
        until("a compacted file", async || match layout(&writer, "/log").await {
            (_, _, inline) if inline < 0.5 => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
        assert!(cluster.command(&["fs", "cat", "/log"]).stdout == bytes);
        assert!(cluster.command(&["fs", "rm", "/log"]).status.success());

        reader.read_from(Some(&cluster.nodes[follower].address)).unwrap();
        until("an answer of the follower", async || {
            let dir = writer.mkdir(format!("/{}", rand::random::<u64>()), 0o755).await.unwrap().inode;
            reader.getattr(ROOT_INODE).await.unwrap();
            reader.getattr(dir).await.unwrap();
            writer.setattr_at(dir, SetAttr { mode: Some(0o700), ..SetAttr::default() }, false).await.unwrap();
            assert_eq!(reader.getattr(dir).await.unwrap().mode, 0o700);
            let workers = cluster.nodes[follower].status().await?.workers;
            let has_answered = workers.iter().any(|w| w.name == "loans" && !w.line.starts_with("0 "));
            if has_answered { Ok(()) } else { Err(format!("{workers:?}")) }
        })
        .await;
        cluster.nodes[follower].kill();
    }
}
