//! A drained server can be wiped without loss, whatever happened during the drain. This holds even if others
//! still use an old cluster map.

use std::io::Write;
use std::process::{Command, Stdio};

use pohmelfs_base::wire::status::states::WorkState;
use pohmelfs_kit::node::program;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_under_load_can_be_cancelled_and_survives_restarts_of_the_leader_and_of_data_servers() {
    let mut cluster = start(3, 3).await;
    let files = Files(40, 500_000).write(&cluster).await;
    let load = steady_load(&cluster).await;
    refused(&cluster, "cluster drain data-1", "but there are 2 (of 3)");
    refused(&cluster, "cluster drain meta-1", "is not a data server");
    refused(&cluster, "cluster drain data-9", "no server is called");
    refused(&cluster, "workers limit 5", "at least 1.00 MiB");
    let old = cluster.data_indexes().start;
    let new = join(&mut cluster).await;
    run(&cluster, "workers limit 1MiB/s").unwrap();
    run(&cluster, "cluster drain data-1 --no-wait").unwrap();
    work(&cluster, "drain", |work| work.rate > 0 && work.seconds_left.is_some()).await;
    run(&cluster, "cluster drain data-1 --cancel").unwrap();
    cluster.ready_data(old).await;

    run(&cluster, "workers pause drain").unwrap();
    run(&cluster, "cluster replace data-1 data-4 --no-wait").unwrap();
    work(&cluster, "drain", |work| work.state == WorkState::Paused && work.blocks_left > 0).await;
    run(&cluster, "workers resume drain").unwrap();
    work(&cluster, "drain", |work| work.rate > 0).await;
    for index in [cluster.leader().await, new, old] {
        cluster.nodes[index].kill();
        cluster.nodes[index].start();
    }
    run(&cluster, "workers limit 128MiB").unwrap();
    let said = run(&cluster, "cluster replace 101 104 --timeout 90").unwrap();
    assert!(said.contains("data-1 is removed"), "{said}");
    assert_eq!(block_files(&cluster.nodes[old].dir).len(), 0);
    destroy(&mut cluster, old);
    refused(&cluster, "cluster drain data-1 --cancel", "removed already");
    load.finish(&cluster).await.assert_clean("load during a drain");
    files.compare(&cluster.client().await).await;
    whole(&cluster, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_workers_neither_copy_nor_delete_and_a_drain_says_which_worker_it_waits_for() {
    let mut cluster = start(1, 1).await;
    let files = Files(6, 50_000).write(&cluster).await;
    for name in ["catch_up", "hand_over", "reclaim"] {
        pause(&cluster, name).await;
    }
    run(&cluster, "fs rm /5").unwrap();
    let old = cluster.data_indexes().start;
    cluster.nodes[old].kill();
    cluster.nodes[old].start();
    let new = join(&mut cluster).await;
    pause(&cluster, "catch_up").await;
    run(&cluster, "cluster drain data-1 --no-wait").unwrap();
    for (name, counts) in [("catch_up", [6, 0]), ("hand_over", [6, 5]), ("reclaim", [1, 5])] {
        work(&cluster, "drain", |work| work.waits_for.contains(name)).await;
        stored(&cluster, counts.iter().sum::<usize>() as u64).await;
        refused(&cluster, "cluster drain data-1 --timeout 2", "has not ended yet");
        assert_eq!([old, new].map(|index| block_files(&cluster.nodes[index].dir).len()), counts, "{name}");
        run(&cluster, &format!("workers resume {name}")).unwrap();
    }
    run(&cluster, "cluster drain data-1 --timeout 90").unwrap();
    destroy(&mut cluster, old);
    Files(5, files.1).compare(&cluster.client().await).await;
}

/// A drain also saves unpublished blocks. A writer uploads blocks to the only data server, which is drained
/// and wiped before the writer publishes them. If `POHMELFS_BEFORE` is set, that older program writes the
/// file and reads it back.
#[tokio::test(flavor = "multi_thread")]
async fn blocks_that_are_published_after_their_server_has_gone_can_be_read() {
    let mut cluster = start(1, 1).await;
    let files = Files(1, 50_000).write(&cluster).await;
    let with_old_map = cluster.client().await;
    let variables = cluster.variables();
    let fs = |words: &[&str]| {
        let mut command = std::env::var_os("POHMELFS_BEFORE").map_or_else(program, Command::new);
        command.envs(variables.clone()).arg("fs").args(words);
        command
    };
    let content = content_of("late", 9 << 20);
    let mut writer = fs(&["put", "-", "/late"]).stdin(Stdio::piped()).spawn().unwrap();
    writer.stdin.as_ref().unwrap().write_all(&content).unwrap();
    stored(&cluster, 3).await;
    // Two servers join. The group moves to the successor, data-2. The unpublished blocks have no group yet,
    // so they may go to data-3 instead.
    join(&mut cluster).await;
    join(&mut cluster).await;
    run(&cluster, "cluster replace data-1 data-2 --timeout 90").unwrap();
    let first = cluster.data_indexes().start;
    destroy(&mut cluster, first);
    assert_eq!(whole(&cluster, 1).await, 1, "nothing more is published yet");
    assert!(writer.wait().unwrap().success());
    assert!(fs(&["cat", "/late"]).output().unwrap().stdout == content);
    files.compare(&with_old_map).await;
    assert_eq!(whole(&cluster, 1).await, 4);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of new_metadata_servers_take_over_the_data_servers_with_all_their_blocks"]
async fn files_restored_from_a_dump_are_readable_although_their_server_was_drained_since() {
    let mut cluster = start(1, 1).await;
    let files = Files(3, 50_000).write(&cluster).await;
    let dump = cluster.root().join("dump").display().to_string();
    run(&cluster, &format!("dump {dump}")).unwrap();
    join(&mut cluster).await;
    run(&cluster, "cluster drain data-1 --timeout 90").unwrap();
    let first = cluster.data_indexes().start;
    destroy(&mut cluster, first);
    destroy(&mut cluster, 0);
    cluster.nodes[0].start();
    cluster.at_level(Level::NEWEST.0).await;
    run(&cluster, &format!("restore {dump}")).unwrap();
    // Health stays degraded, because the restored map has data-1 again, and only data-2 can take writes.
    let client = cluster.client().await;
    until("the groups to leave data-1", async || {
        let members = client.refresh_map().await.map_err(|e| e.to_string())?.grouped();
        let has_left = members.iter().all(|node| node.0 != cluster.nodes[first].id);
        if has_left { Ok(()) } else { Err(format!("{members:?}")) }
    })
    .await;
    files.compare(&client).await;
}
