//! Files follow the policies of their directories: new ones at once, all others in the background.

use std::collections::BTreeSet;

use pohmelfs_base::types::{BlockRef, KeyRole, Level};
use pohmelfs_base::wire::health::HealthCode;
use pohmelfs_base::wire::status::states::WorkState;
use pohmelfs_client::{Client, ExtentLocation, OpenOptions, PutOptions};
use pohmelfs_kit::keyed::{Keyed, key, key_for};
use pohmelfs_kit::load::{read_all, write_file};
use pohmelfs_kit::node::program_at;
use pohmelfs_kit::{Cluster, Shape, content_of, until};
use serde_json::{Value, json};

use super::{refused, rot, run, steady_load, work};

const LEN: usize = 256 << 10;

pub(super) fn shape(meta: usize, data: usize) -> Shape {
    Shape { meta, data, meta_timers: "rewrite_ms = 300\n".into(), ..Shape::default() }
}

async fn start(meta: usize, data: usize) -> (Cluster, Client) {
    let cluster = Cluster::of(shape(meta, data)).await;
    cluster.at_level(Level::NEWEST.0).await;
    let client = cluster.client().await;
    (cluster, client)
}

pub(super) async fn write(client: &Client, path: &str) {
    write_file(client, path, content_of("", LEN).into()).await.unwrap();
}

async fn blocks(client: &Client, path: &str) -> Vec<BlockRef> {
    let (_, ranges) = client.locate(client.stat(path).await.unwrap().inode).await.unwrap();
    let block = |place| if let ExtentLocation::Block { block, .. } = place { Some(block) } else { None };
    ranges.into_iter().filter_map(|range| block(range.place)).collect()
}

/// Waits until the file has `count` blocks, all of `class`. Meanwhile, every read must return the right
/// bytes.
pub(super) async fn becomes(client: &Client, path: &str, class: &str, count: usize) {
    until(&format!("{path} to be {count} blocks of {class}"), async || {
        let found: Vec<_> = blocks(client, path).await.iter().map(|block| block.group.class()).collect();
        assert!(read_all(client, path).await.unwrap() == content_of("", LEN), "{path} differs");
        if found == vec![class.parse().unwrap(); count] { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
}

pub(super) fn told(cluster: &Cluster, line: &str) -> Value {
    serde_json::from_str(&run(cluster, &format!("{line} --json")).unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of new_files_follow_a_policy_at_once_and_moved_ones_later"]
async fn the_replicas_of_a_directory_change_under_load_and_across_a_change_of_leader() {
    let (mut cluster, client) = start(3, 3).await;
    let load = steady_load(&cluster).await;
    client.mkdir_all("/a/b", 0o755).await.unwrap();
    for path in ["/a/b/old", "/outside"] {
        write(&client, path).await;
    }
    let attr = client.stat("/a/b/old").await.unwrap();
    let outside = blocks(&client, "/outside").await;
    for (order, class, count) in [("set @ --replicas 2", "2", 2), ("unset @", "default", 3)] {
        run(&cluster, "workers pause rewrite").unwrap();
        for dir in ["/load", "/a"] {
            run(&cluster, &format!("policy {}", order.replace('@', dir))).unwrap();
        }
        work(&cluster, "rewrite", |work| work.state == WorkState::Paused && work.bytes_left >= LEN as u64)
            .await;
        if count == 2 {
            let leader = cluster.leader().await;
            cluster.nodes[leader].kill();
            cluster.nodes[leader].start();
            cluster.ready().await;
        }
        run(&cluster, "workers resume rewrite").unwrap();
        becomes(&client, "/a/b/old", class, 1).await;
        load.progress(3).await;
        until("the load to follow", async || match told(&cluster, "fs du --stored /load") {
            sum if sum["replicas"] == json!([count]) => Ok(()),
            sum => Err(sum.to_string()),
        })
        .await;
        assert_eq!(told(&cluster, "fs du --stored /a")["stored"], count * LEN);
        assert_eq!(told(&cluster, "fs df /a/b")["replicas"], count);
    }
    assert_eq!((client.stat("/a/b/old").await.unwrap(), blocks(&client, "/outside").await), (attr, outside));
    load.finish(&cluster).await.assert_clean("load while its policy changed");
    cluster.same_state().await;
    assert_eq!(cluster.check().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn health_tells_until_live_bytes_under_a_snapshot_have_their_replicas() {
    let (cluster, client) = start(1, 2).await;
    for line in ["fs mkdir /a", "policy set /a --replicas 1", "workers pause rewrite"] {
        run(&cluster, line).unwrap();
    }
    write(&cluster.client().await, "/a/old").await;
    client.create_snapshot("/a", "s").await.unwrap();
    client.copy("/a/old", "/a/live").await.unwrap();
    client.unlink("/a/old").await.unwrap();
    for (line, tells) in [("policy set /a --replicas 2", true), ("workers resume rewrite", false)] {
        run(&cluster, line).unwrap();
        until("the health", async || {
            let (Ok(said) | Err(said)) = run(&cluster, "status --json");
            if said.contains(HealthCode::BlocksBelowPolicy.word()) == tells { Ok(()) } else { Err(said) }
        })
        .await;
    }
    assert_eq!(told(&cluster, "fs du --stored /a")["replicas"], json!([2]));
}

#[tokio::test(flavor = "multi_thread")]
async fn new_files_follow_a_policy_at_once_and_moved_ones_later() {
    let (mut cluster, client) = start(1, 3).await;
    run(&cluster, "fs mkdir -p /a/b /tree").unwrap();
    for path in ["/file", "/tree/f"] {
        write(&client, path).await;
    }
    for (line, words) in [
        ("set /a --replicas 4", "4 replicas need 4 data servers"),
        ("set /a --erasure 4+2", "need 6 data servers"),
        ("set /a --replicas 2 --write-rule 3", "choose 1 to 2"),
        ("set /a --block-size 100k", "power of two"),
        ("set /a --erasure 3", "such as 4+2"),
        ("set /a --cold-after 1d", "needs an erasure code"),
        ("set /a --erasure 2+1 --cold-after 30", "with its unit"),
        ("set /a --code-on-write", "needs an erasure code"),
        ("set /a --erasure 2+1 --code-on-write --cold-after 1d", "cannot be used with"),
        ("set /file --replicas 2", "not a directory"),
        ("set / --replicas 4 --block-size 1M", "4 replicas need 4 data servers"),
        ("unset / --replicas", "cannot inherit"),
    ] {
        refused(&cluster, &format!("policy {line}"), words);
    }
    assert_eq!(told(&cluster, "policy get /a")["block_size"], 4 << 20);
    run(&cluster, "workers pause rewrite").unwrap();
    run(&cluster, "policy set /a --replicas 2").unwrap();
    run(&cluster, "policy set /a/b --block-size 64kib").unwrap();
    let from = json!({
        "replicas": "inherited", "write_rule": "cluster", "block_size": "own", "erasure": "cluster", "tier": "cluster"
    });
    assert_eq!(told(&cluster, "policy get /a/b")["from"], from);
    write(&client, "/a/b/written").await;
    client.put(&content_of("", LEN)[..], "/a/b/put", PutOptions::default()).await.unwrap();
    becomes(&client, "/a/b/written", "2", 4).await;
    becomes(&client, "/a/b/put", "2", 4).await;
    // In the write-back mode, the first blocks are stored before the servers know the file.
    let holder = cluster.client().await;
    assert!(holder.start_write_back());
    holder.mkdir_all("/a/b/c/d", 0o755).await.unwrap();
    write(&holder, "/a/b/c/d/delegated").await;
    becomes(&client, "/a/b/c/d/delegated", "2", 4).await;
    holder.close().await;
    run(&cluster, "workers resume rewrite").unwrap();
    run(&cluster, "fs mv /file /a/b/file").unwrap();
    becomes(&client, "/a/b/file", "2", 4).await;
    run(&cluster, "fs mv /tree /a/tree").unwrap();
    becomes(&client, "/a/tree/f", "2", 1).await;

    // While a data server is down, a client can still write. But a rewrite waits until it can store all
    // replicas.
    let away = cluster.data_indexes().start;
    cluster.nodes[away].kill();
    write(&client, "/a/b/meanwhile").await;
    run(&cluster, "policy unset /a --replicas").unwrap();
    work(&cluster, "rewrite", |work| work.waits_for.contains("a group of 3 data servers")).await;
    cluster.nodes[away].start();
    becomes(&client, "/a/tree/f", "default", 1).await;
    work(&cluster, "rewrite", |work| work.state == WorkState::Idle && work.blocks_left == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cold_files_are_coded_and_decoded_and_their_clones_stay_clones() {
    let (mut cluster, client) = start(1, 6).await;
    client.mkdir_all("/cold", 0o755).await.unwrap();
    run(&cluster, "policy set /cold --erasure 4+2 --cold-after 2s").unwrap();
    let paths = ["/cold/single", "/cold/source", "/cold/clone"];
    write(&client, paths[0]).await;
    write(&client, paths[1]).await;
    let source = client.open(paths[1], OpenOptions::reading()).await.unwrap();
    client.open(paths[2], OpenOptions::writing()).await.unwrap().clone_range(0, &source, 0, 0).await.unwrap();
    for path in paths {
        becomes(&client, path, "4+2", 1).await;
    }
    // The clone shares the block of its source, so there are two blocks. Each has six shards, and each shard
    // ends with a seal of four bytes.
    let stored = 2 * 6 * (LEN / 4 + 4);
    let sum = told(&cluster, "fs du --stored /cold");
    assert_eq!((&sum["stored"], &sum["erasure"]), (&json!(stored), &json!(["4+2"])));
    assert_eq!(told(&cluster, "fs df --stored")["stored"], stored);
    cluster.data_indexes().take(2).for_each(|index| cluster.nodes[index].kill());
    becomes(&client, paths[0], "4+2", 1).await;
    cluster.data_indexes().take(2).for_each(|index| cluster.nodes[index].start());
    run(&cluster, "policy set /cold --erasure OFF").unwrap();
    let mut ids = BTreeSet::new();
    for path in paths {
        becomes(&client, path, "default", 1).await;
        ids.insert(blocks(&client, path).await[0].id);
    }
    assert_eq!((ids.len(), cluster.check().await), (2, Vec::new()));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of cold_files_are_coded_and_decoded_and_their_clones_stay_clones"]
async fn files_are_coded_on_write_or_else_later_and_a_dump_keeps_the_setting() {
    let (mut cluster, client) = start(1, 3).await;
    for line in ["fs mkdir -p /a/b", "workers pause rewrite", "policy set /a --erasure 2+1 --cold-after 0"] {
        run(&cluster, line).unwrap();
    }
    write(&client, "/a/b/before").await;
    run(&cluster, "policy set /a --code-on-write").unwrap();
    write(&client, "/a/b/coded").await;
    client.write("/a/b/short", vec![7; 10_000]).await.unwrap();
    cluster.nodes[1].kill();
    write(&client, "/a/b/meanwhile").await;
    for name in ["before", "coded", "short", "meanwhile"] {
        let block = blocks(&client, &format!("/a/b/{name}")).await[0];
        assert_eq!(block.code().is_some(), name == "coded", "{name}");
    }
    cluster.nodes[1].start();
    run(&cluster, "workers resume rewrite").unwrap();
    becomes(&client, "/a/b/meanwhile", "2+1", 1).await;

    let dump = cluster.root().join("dump").display().to_string();
    run(&cluster, &format!("dump {dump}")).unwrap();
    client.close().await;
    super::destroy(&mut cluster, 0);
    cluster.nodes[0].start();
    until("the restore", async || run(&cluster, &format!("restore {dump}"))).await;
    cluster.ready().await;
    assert!(run(&cluster, "policy get /a/b").unwrap().contains("2+1 on write"));
    run(&cluster, "policy set /a/b --cold-after 1d").unwrap();
    let settings =
        ["/a", "/a/b"].map(|dir| told(&cluster, &format!("policy get {dir}"))["code_on_write"].clone());
    assert_eq!(settings, [true, false]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of only_two_complete_dumps_free_the_blocks_of_an_older_one"]
async fn a_dump_restores_files_that_were_rewritten_after_it() {
    let (mut cluster, client) = start(1, 1).await;
    let dump = cluster.root().join("dump").display().to_string();
    write(&client, "/dumped").await;
    run(&cluster, &format!("dump {dump}")).unwrap();
    write(&client, "/later").await;
    run(&cluster, "policy set --block-size 128K").unwrap();
    becomes(&client, "/dumped", "default", 2).await;
    becomes(&client, "/later", "default", 2).await;
    super::stored(&cluster, 5).await;
    client.close().await;
    super::destroy(&mut cluster, 0);
    cluster.nodes[0].start();
    until("the restore", async || run(&cluster, &format!("restore {dump}"))).await;
    cluster.ready().await;
    becomes(&cluster.client().await, "/dumped", "default", 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn with_keys_only_an_admin_sets_a_policy_and_every_client_follows_it() {
    let (keyed, admin) = Keyed::start(1, 2).await;
    admin.mkdir_all("/a", 0o777).await.unwrap();
    let bound = keyed.client(&key_for("/a")).await;
    write(&bound, "/a/old").await;
    for role in [KeyRole::Client, KeyRole::Admin] {
        let mut program = program_at(&keyed.place(&key(role)));
        let output = program.args(["policy", "set", "/a", "--replicas", "1"]).output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        let is_denied = said.contains("admin's key") && !said.contains("outcome is unknown");
        assert_eq!(
            (output.status.success(), is_denied),
            (role == KeyRole::Admin, role != KeyRole::Admin),
            "{output:?}"
        );
    }
    becomes(&bound, "/a/old", "1", 1).await;
    write(&bound, "/a/new").await;
    assert_eq!(blocks(&bound, "/a/new").await[0].group.class().width(), Some(1));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of packs_follow_policies_and_removals_and_show_in_no_stream_or_diff"]
async fn a_pack_is_compacted_while_the_holder_of_its_files_keeps_writing() {
    const SMALL: usize = 10_000;
    let (cluster, holder) = start(1, 1).await;
    assert!(holder.start_write_back());
    holder.mkdir_all("/a/b", 0o755).await.unwrap();
    let dir = holder.stat("/a/b").await.unwrap().inode;
    let paths = (0..30).map(|number| format!("/a/b/{number}"));
    for path in paths.clone() {
        let file = holder.open(&path, OpenOptions::writing()).await.unwrap();
        file.write_at(0, content_of(&path, SMALL).into()).await.unwrap();
        file.close().await.unwrap();
    }
    holder.sync_changes(dir, &holder.sync_mark()).await.unwrap();
    assert!(super::block_files(&cluster.data()[0].dir).len() < 30, "some files share a block");
    for path in paths.clone().filter(|path| !path.ends_with('0')) {
        holder.unlink(path).await.unwrap();
    }
    until("the dead bytes to be freed", async || {
        // This change keeps the delegation.
        holder.create("/a/b/busy").await.unwrap();
        for path in paths.clone().step_by(10) {
            assert!(read_all(&holder, &path).await.unwrap() == content_of(&path, SMALL), "{path} differs");
        }
        let df = told(&cluster, "fs df --stored");
        if df["stored"] == 3 * SMALL { Ok(()) } else { Err(df.to_string()) }
    })
    .await;
}

/// A follower rewrites, so the error has to reach the leader.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of new_files_follow_a_policy_at_once_and_moved_ones_later"]
async fn a_file_that_cannot_be_rewritten_shows_as_an_error_while_the_others_follow_their_policy() {
    let (mut cluster, client) = start(3, 3).await;
    client.mkdir("/a", 0o755).await.unwrap();
    write(&client, "/a/damaged").await;
    super::stored(&cluster, 3).await;
    // A running server could answer from its memory.
    cluster.nodes[3..].iter_mut().for_each(|node| node.kill());
    for node in &mut cluster.nodes[3..] {
        rot(&node.dir);
        node.start();
    }
    cluster.ready().await;
    write(&client, "/a/whole").await;
    run(&cluster, "policy set /a --replicas 2").unwrap();
    becomes(&client, "/a/whole", "2", 1).await;
    let damaged = blocks(&client, "/a/damaged").await[0].id.to_string();
    work(&cluster, "rewrite", |work| work.state == WorkState::Waiting && work.last_error.contains(&damaged))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_blocks_of_a_snapshot_leave_a_code_that_no_policy_names_and_a_dump_retains_the_old_ones() {
    let (cluster, client) = start(1, 4).await;
    for line in ["fs mkdir -p /a/b", "policy set /a --erasure 2+1 --code-on-write"] {
        run(&cluster, line).unwrap();
    }
    write(&client, "/a/b/removed").await;
    becomes(&client, "/a/b/removed", "2+1", 1).await;
    client.copy("/a/b/removed", "/a/b/clone").await.unwrap();
    client.create_snapshot("/a", "s").await.unwrap();
    let dump = format!("dump {}", cluster.root().join("dump").display());
    for line in ["fs rm -r /a/b", &dump, "policy set /a --erasure 2+2 --code-on-write"] {
        run(&cluster, line).unwrap();
    }
    cluster.finding(HealthCode::BlocksRetained).await;
    super::stored(&cluster, 3 + 4).await;
    for _ in 0..2 {
        run(&cluster, &dump).unwrap();
    }
    super::stored(&cluster, 4).await;
    assert!(cluster.command(&["fs", "cat", "/a/b/clone@s"]).stdout == content_of("", LEN));
    assert_eq!(cluster.check().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_tells_of_dead_bytes_and_inline_writes_that_wait() {
    let (mut cluster, client) = start(1, 3).await;
    write(&client, "/table").await;
    cluster.nodes[3].kill();
    let file = client.open("/table", OpenOptions::writing()).await.unwrap();
    file.write_at(0, vec![7; LEN / 2].into()).await.unwrap();
    file.flush().await.unwrap();
    cluster.finding(HealthCode::DeadBytesWaiting).await;
    run(&cluster, "workers pause rewrite").unwrap();
    for _ in 0..64 {
        file.append(vec![7; 4096].into()).await.unwrap();
    }
    cluster.finding(HealthCode::InlineWritesWaiting).await;
}
