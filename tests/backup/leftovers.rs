//! What a dump has, but its cluster gave up later, blocks nothing after a restore: orphans, retained blocks,
//! and the names of data servers.

use pohmelfs_base::types::ROOT_INODE;
use pohmelfs_client::OpenOptions;
use pohmelfs_kit::content_of;

use super::retention::{assert_whole, recover, rewrite, shape, start, write};
use super::{dump, lose_all_metadata, restore, run};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of new_metadata_servers_take_over_the_data_servers_with_all_their_blocks"]
async fn deleted_blocks_that_no_restored_file_needs_are_not_missed() {
    let mut cluster = start(shape(1).with_short_sessions()).await;
    let file = cluster.root().join("dump");
    let other = cluster.root().join("other");
    write(&cluster, "/a").await;
    dump(&cluster, &other);
    rewrite(&cluster, "/a").await;
    let client = cluster.client().await;
    let orphan = client.tmpfile_open_at(ROOT_INODE, OpenOptions::writing()).await.unwrap().file;
    orphan.write_at(0, content_of("orphan", 100_000).into()).await.unwrap();
    orphan.sync().await.unwrap();
    assert_eq!(dump(&cluster, &file)["blocks"], 4);
    orphan.close().await.unwrap();
    client.close().await;
    dump(&cluster, &other);
    cluster.has_blocks(2).await;

    cluster.prepare_data();
    recover(&mut cluster, &file).await;
    run(&cluster, &["cluster", "drain", "data-1", "--timeout=60"]).unwrap();
    run(&cluster, &["check"]).unwrap();
    assert_whole(&cluster, "/a").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of new_metadata_servers_take_over_the_data_servers_with_all_their_blocks"]
async fn a_data_server_that_took_over_a_name_after_the_dump_brings_its_blocks() {
    let mut cluster = start(shape(1)).await;
    let file = cluster.root().join("dump");
    write(&cluster, "/a").await;
    dump(&cluster, &file);
    // The blocks move to data-2, and from there to node 103, which is called data-1.
    let second = cluster.prepare_data();
    let third = cluster.prepare_data();
    let config = std::fs::read_to_string(&cluster.nodes[third].config).unwrap();
    std::fs::write(&cluster.nodes[third].config, config.replace("\"data-3\"", "\"data-1\"")).unwrap();
    cluster.nodes[third].name = "data-1".into();
    for (new, old) in [(second, "101"), (third, "102")] {
        cluster.nodes[new].start();
        cluster.ready().await;
        run(&cluster, &["cluster", "drain", old, "--timeout=60"]).unwrap();
        cluster.nodes[new - 1].kill();
    }
    cluster.nodes.drain(1..third);

    recover(&mut cluster, &file).await;
    // The server registers again, with a change, while the two still share the name.
    cluster.nodes[1].kill();
    cluster.nodes[1].place.variables.push(("POHMELFS_DOMAIN".into(), "rack".into()));
    cluster.nodes[1].start();
    cluster.ready().await;
    let said = run(&cluster, &["cluster", "remove", "data-1"]).unwrap_err();
    assert!(said.contains("101 (down) or 103"), "{said}");
    run(&cluster, &["cluster", "remove", "101", "--timeout=60"]).unwrap();
    assert_whole(&cluster, "/a").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of new_metadata_servers_take_over_the_data_servers_with_all_their_blocks"]
async fn a_removal_right_after_a_restore_waits_for_the_servers_that_run() {
    let mut cluster = start(shape(1)).await;
    let file = cluster.root().join("dump");
    write(&cluster, "/a").await;
    dump(&cluster, &file);
    cluster.kill_all();
    lose_all_metadata(&mut cluster).await;
    restore(&cluster, &file);
    cluster.prepare_data();
    let mut command = cluster.program();
    command.args(["--cluster", &cluster.nodes[0].address, "cluster", "drain", "101", "--timeout=60"]);
    let mut drain = command.spawn().unwrap();
    // The servers register a moment after the order.
    tokio::time::sleep(std::time::Duration::from_millis(1500)).await;
    let new = cluster.nodes.len() - 1;
    cluster.nodes[new].start();
    cluster.ready_data(new).await;
    cluster.start_all();
    assert!(drain.wait().unwrap().success());
    assert_whole(&cluster, "/a").await;
}
