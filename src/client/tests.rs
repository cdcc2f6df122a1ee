//! Tests of the client with servers that die, are silent, return wrong data, lose replies or answer late.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt};

use super::testing::{Fake, Fault};
use super::*;
use crate::runtime;
use crate::types::{FileKind, FsError, Name, NodeId, RenameMode};
use crate::wire::Applied;
use rand::{RngExt, SeedableRng};

mod access_times;
mod by_inode;
mod coherence;
mod firm_leases;
pub(crate) mod get;
mod majority_reads;
mod sessions;
mod snapshot_cache;
mod std_like;

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

#[expect(clippy::cast_possible_truncation, reason = "any bytes will do that differ from place to place")]
fn pattern(len: usize, seed: u8) -> Bytes {
    (0..len).map(|i| (i / 7) as u8 ^ seed ^ (i % 251) as u8).collect::<Vec<_>>().into()
}

async fn contents(client: &Client, path: &str) -> Bytes {
    let mut out = Vec::new();
    client.get(path, &mut out).await.unwrap();
    out.into()
}

/// Updates go to the leader once it is known, and to other servers when the leader refuses or does not
/// answer.
#[tokio::test]
async fn updates_go_to_the_leader_or_to_others_when_it_fails() {
    let fake = Fake::start(3, 0).await;
    let client = fake.client().await;
    for leader in &fake.meta {
        let node = NodeId(fake.meta.iter().position(|m| m.address == leader.address).unwrap() as u64 + 1);
        fake.elect(node).await;
        let told = async {
            loop {
                // This read reveals the leader, whichever server answers: each witness names the leader.
                client.stat("/").await.unwrap();
                let server =
                    client.core.connection.servers.pick(client.core.connection.servers.start_of_update(), 0);
                if *server.address() == leader.address {
                    return;
                }
            }
        };
        runtime::timeout(Duration::from_secs(30), told).await.expect("the leader becomes known");
        client.mkdir(format!("/{node}"), 0o755).await.unwrap();
        leader.set(Fault::Refuses);
        client.mkdir(format!("/{node}/without"), 0o755).await.unwrap();
        leader.set(Fault::None);
    }
}

#[tokio::test]
async fn a_client_that_only_updates_follows_the_leader() {
    let fake = Fake::start(3, 0).await;
    let client = fake.client().await;
    let servers = &client.core.connection.servers;
    let name = crate::types::Name::new("f").unwrap();
    for (leader, node) in fake.meta.iter().zip(1..) {
        fake.elect(NodeId(node)).await;
        let followed = async {
            while *servers.pick(servers.start_of_update(), 0).address() != leader.address {
                client.create_at(crate::types::ROOT_INODE, name.clone(), 0o600, false).await.unwrap();
                runtime::sleep(Duration::from_millis(20)).await;
            }
        };
        runtime::timeout(Duration::from_secs(30), followed).await.expect("the leader becomes known");
    }
}

/// Calls from another runtime use connections of their own. These connections end with that runtime, without
/// harm to other calls.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_may_come_from_any_runtime() {
    let fake = Fake::start(3, 0).await;
    let client = fake.client().await;
    for round in 0..3 {
        let client = client.clone();
        let elsewhere = move || {
            runtime::Local::new().unwrap().run(async {
                client.mkdir(&format!("/{round}"), 0o755).await.unwrap();
                for seen in 0..=round {
                    client.stat(&format!("/{seen}")).await.unwrap();
                }
            });
        };
        tokio::task::spawn_blocking(elsewhere).await.unwrap();
    }
    // At most two runtimes have connections to each server: the test's runtime and the last round's runtime.
    assert!(client.core.connection.servers.list().iter().all(|server| server.line_count() <= 2));
    client.stat("/2").await.unwrap();
}

/// Connections to data servers live in the client's runtime, whichever runtime stores the first block.
/// Otherwise blocks could no longer be stored after that runtime has ended.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocks_are_stored_after_the_runtime_of_the_first_one_ended() {
    let fake = Fake::start(1, 3).await;
    let client = fake.client().await;
    let data = pattern(10_000, 1);
    let file = client.open("/f", OpenOptions::writing()).await.unwrap();
    file.write_at(0, data.clone()).await.unwrap();
    let brief = {
        let file = file.clone();
        move || runtime::Local::new().unwrap().run(file.flush()).unwrap()
    };
    tokio::task::spawn_blocking(brief).await.unwrap();
    file.write_at(10_000, data.clone()).await.unwrap();
    file.flush().await.unwrap();
    assert_eq!(contents(&client, "/f").await, [data.clone(), data].concat());
}

/// A new client learns the node ids of all servers, also of those that no call has gone to: a majority read
/// needs the ids.
#[tokio::test]
async fn a_new_client_gets_to_know_all_servers() {
    let fake = Fake::start(5, 0).await;
    let client = fake.client().await;
    let known = async {
        while (0..5).any(|start| client.core.connection.servers.majority(start).is_none()) {
            runtime::sleep(Duration::from_millis(1)).await;
        }
    };
    runtime::timeout(Duration::from_secs(30), known).await.expect("all five are known");
}

#[tokio::test]
async fn paths_are_resolved_as_the_kernel_does() {
    let fake = Fake::start(3, 3).await;
    let client = fake.client().await;
    client.mkdir_all("/a/b/c", 0o755).await.unwrap();
    client.put(&b"hello"[..], "/a/b/file", PutOptions::default()).await.unwrap();
    client.symlink("b/file", "/a/short").await.unwrap();
    client.symlink("/a/b", "/a/dirlink").await.unwrap();
    client.symlink("loop", "/a/loop").await.unwrap();
    assert_eq!(client.stat("/a/short").await.unwrap().size, 5);
    assert_eq!(client.lstat("/a/short").await.unwrap().kind, FileKind::Symlink);
    assert_eq!(client.stat("/a/dirlink/../short").await.unwrap().size, 5);
    assert_eq!(client.stat("a/./dirlink//c/..//file").await.unwrap().size, 5);
    assert_eq!(client.lstat("/a/dirlink/").await.unwrap().kind, FileKind::Dir);
    assert_eq!(client.stat("/").await.unwrap().inode, crate::types::ROOT_INODE);
    let errno = |e: ClientError| e.errno();
    assert_eq!(client.stat("/a/loop").await.map_err(errno), Err(40));
    assert_eq!(client.stat("/a/b/file/").await.map_err(errno), Err(20));
    assert_eq!(client.stat("/a/b/file/x").await.map_err(errno), Err(20));
    assert_eq!(client.stat("/a/none/x").await.map_err(errno), Err(2));
    let text = client.stat("/a/none").await.unwrap_err().to_string();
    assert!(text.starts_with("/a/none: no such file"), "{text}");
    client.rename("/a/b/file", "/a/moved", RenameMode::Replace).await.unwrap();
    client.link("/a/moved", "/a/twin").await.unwrap();
    assert_eq!(client.stat("/a/twin").await.unwrap().nlink, 2);
    client.setxattr("/a/twin", "user.k", "v").await.unwrap();
    assert_eq!(client.getxattr("/a/moved", "user.k").await.unwrap(), "v");
    let mut names: Vec<_> = client
        .readdir("/a", true)
        .await
        .unwrap()
        .all()
        .await
        .unwrap()
        .iter()
        .map(|e| e.name.to_string())
        .collect();
    names.sort();
    assert_eq!(names, ["b", "dirlink", "loop", "moved", "short", "twin"]);
    let removed = client.remove_tree("/a").await.unwrap();
    assert_eq!((removed.file_count, removed.dir_count), (5, 3));
    assert_eq!(fake.violations(), Vec::<String>::new());
    client.close().await;
}

#[tokio::test]
async fn a_small_file_takes_one_command_and_no_data_server() {
    let fake = Fake::start(1, 0).await;
    let client = fake.client().await;
    let before = fake.world.update_count.load(Ordering::Relaxed);
    let small = pattern(4096, 3);
    client.put(&small[..], "/small", PutOptions::default()).await.unwrap();
    assert_eq!(fake.world.update_count.load(Ordering::Relaxed) - before, 1);
    assert_eq!(contents(&client, "/small").await, small);
    client.put(&small[..10], "/small", PutOptions::default()).await.unwrap();
    assert_eq!(contents(&client, "/small").await, small.slice(..10));
    client.put(&b""[..], "/small", PutOptions::default()).await.unwrap();
    assert_eq!(client.stat("/small").await.unwrap().size, 0);
}

#[tokio::test]
async fn a_large_file_is_read_as_it_was_written_and_all_members_have_its_blocks() {
    let fake = Fake::start(3, 4).await;
    let client = fake.client().await;
    for (len, seed) in [(1_000_000, 1), (4097, 2), (64 << 10, 3), (200_001, 4)] {
        let data = pattern(len, seed);
        let attr = client.put(&data[..], "/big", PutOptions::default()).await.unwrap();
        assert_eq!(attr.size, len as u64);
        assert_eq!(contents(&client, "/big").await, data);
    }
    let (_, located) = client.locate(client.stat("/big").await.unwrap().inode).await.unwrap();
    for part in located {
        let ExtentLocation::Block { block, replicas, .. } = part.place else { panic!("{part:?}") };
        assert_eq!(replicas.len(), 3);
        assert!(replicas.iter().all(|r| fake.data[&r.node].blocks.lock().contains_key(&block.id)));
    }
    assert_eq!(fake.violations(), Vec::<String>::new());
}

#[tokio::test]
async fn calls_go_on_when_a_metadata_server_dies_or_falls_silent() {
    let fake = Fake::start(3, 0).await;
    let client = fake.client().await;
    client.mkdir("/d", 0o755).await.unwrap();
    fake.meta[0].die().await;
    for i in 0..6 {
        client.mkdir(format!("/d/{i}"), 0o755).await.unwrap();
    }
    fake.meta[1].set(Fault::Silent);
    for i in 6..12 {
        client.mkdir(format!("/d/{i}"), 0o755).await.unwrap();
        client.stat(format!("/d/{i}")).await.unwrap();
    }
    assert_eq!(client.stat("/d").await.unwrap().nlink, 14);
    // By now the client has marked the silent server as suspect, and avoids it.
    let servers = client.core.connection.servers.list();
    assert!(servers.iter().any(|s| s.address() == &fake.meta[1].address && s.is_suspect()));
}

/// Imitates an election, during which no server can complete an update. One server is alive and makes the
/// update wait; another is silent, like a dead leader. The client must keep waiting at the live server, and
/// suspect only the silent one.
#[tokio::test]
async fn an_update_waits_at_a_live_server_and_silent_ones_are_found() {
    let fake = Fake::start(3, 0).await;
    let client = fake.connect(ClientOptions::default()).await;
    client.mkdir("/known", 0o755).await.unwrap();
    let asked = client.core.connection.servers.pick(client.core.connection.servers.start_of_update(), 0);
    let at = fake.meta.iter().position(|m| m.address == *asked.address()).unwrap();
    let silent = &fake.meta[(at + 1) % 3];
    // The probes begin and end later by the lags that the client has measured.
    let lags: Duration = client.core.connection.servers.list().iter().map(|server| server.lag()).sum();
    fake.meta[at].set(Fault::Waits(700 + u64::try_from(lags.as_millis()).unwrap()));
    silent.set(Fault::Silent);
    let before = fake.world.repeat_count.load(Ordering::Relaxed);
    let began = runtime::now();
    client.mkdir_at(crate::types::ROOT_INODE, name("d"), 0o755).await.unwrap();
    if began.elapsed() >= Duration::from_millis(900) {
        // The machine stalled, so the answer came together with the timeout. Such a run proves nothing.
        return;
    }
    assert_eq!(fake.world.repeat_count.load(Ordering::Relaxed), before, "it was sent once");
    assert!(!asked.is_suspect(), "a server that lets the caller wait is not suspected");
    let servers = client.core.connection.servers.list();
    assert!(
        servers.iter().any(|s| *s.address() == silent.address && s.is_suspect()),
        "the silent server is suspected"
    );
}

/// A call soon abandons a silent server, however far off its deadline is.
#[tokio::test]
async fn a_call_with_a_long_deadline_leaves_a_silent_server_soon() {
    let fake = Fake::start(3, 0).await;
    let client = fake.client().await;
    for silent in &fake.meta {
        silent.set(Fault::Silent);
        for _ in 0..3 {
            let check = client.request(&MetaRequest::Check, Duration::from_hours(1));
            runtime::timeout(Duration::from_mins(1), check).await.expect("another one is asked").unwrap();
        }
        silent.set(Fault::None);
    }
}

#[tokio::test]
async fn a_call_without_an_answer_ends_at_its_deadline() {
    let fake = Fake::start(2, 0).await;
    let client = fake.client_within(Duration::from_secs(1)).await;
    fake.meta.iter().for_each(|m| m.set(Fault::Refuses));
    let error = client.mkdir("/d", 0o755).await.unwrap_err();
    assert_eq!(error.errno(), 110);
    assert!(error.to_string().contains("nothing was changed"), "{error}");
    fake.meta.iter().for_each(|m| m.set(Fault::Forgetful));
    let error = client.mkdir_at(crate::types::ROOT_INODE, name("e"), 0o755).await.unwrap_err();
    assert!(error.to_string().contains("may have taken effect"), "{error}");
    fake.meta.iter().for_each(|m| m.set(Fault::None));
    assert_eq!(client.stat("/e").await.unwrap().kind, FileKind::Dir);
}

/// With random refusals, lost replies, late replies, duplicates and dropped calls, every acknowledged append
/// is in the file exactly once, and every other append at most once. Set `SEED` to repeat a run.
#[tokio::test]
async fn an_update_takes_effect_exactly_once() {
    let seed = std::env::var("SEED").ok().and_then(|s| s.parse().ok()).unwrap_or_else(runtime::random_u64);
    println!("SEED={seed}");
    let fake = Fake::start(3, 0).await;
    let client = fake.client().await;
    let file = client.open("/log", OpenOptions::writing()).await.unwrap();
    let inode = file.inode();
    let mut rng = rand::rngs::StdRng::seed_from_u64(seed);
    let mut dice = rand::rngs::StdRng::seed_from_u64(seed ^ 1);
    *fake.world.dice.lock() = Some(Box::new(move || match dice.random_range(0..10) {
        0..2 => Fault::Refuses,
        2..5 => Fault::Forgetful,
        5..7 => Fault::Late(dice.random_range(0..20)),
        _ => Fault::None,
    }));
    let mut running = FuturesUnordered::new();
    let mut acknowledged = Vec::new();
    let mut dropped = 0;
    for token in 0..400u32 {
        let client = client.clone();
        let patience = if rng.random_range(0..5) == 0 { rng.random_range(0..5) } else { 10_000 };
        running.push(async move {
            let token = Bytes::from(format!("{token:04}\n"));
            let extent = crate::types::Extent {
                offset: 0,
                len: 5,
                source: crate::types::ExtentSource::Inline(token.clone()),
            };
            let publish = crate::types::Publish {
                inode,
                extents: vec![extent],
                grow_to: None,
                append: true,
                mtime: None,
            };
            let update = crate::types::Update::Publish(publish);
            let call = client.core.update(client.cred(), update);
            (token, runtime::timeout(Duration::from_millis(patience), call).await)
        });
        if running.len() >= 16 {
            let (token, outcome) = running.next().await.unwrap();
            match outcome {
                Ok(result) => {
                    result.unwrap();
                    acknowledged.push(token);
                }
                Err(_) => dropped += 1,
            }
        }
    }
    while let Some((token, outcome)) = running.next().await {
        match outcome {
            Ok(result) => {
                result.unwrap();
                acknowledged.push(token);
            }
            Err(_) => dropped += 1,
        }
    }
    *fake.world.dice.lock() = None;
    // Dropped calls are settled in the background: wait until all are.
    let session = client.core.connection.live_session().unwrap();
    while session.unanswered() > 0 {
        runtime::sleep(Duration::from_millis(5)).await;
    }
    let text = String::from_utf8(contents(&client, "/log").await.to_vec()).unwrap();
    let count = |token: &str| text.lines().filter(|line| *line == token).count();
    for token in &acknowledged {
        let token = std::str::from_utf8(token).unwrap().trim_end();
        assert_eq!(count(token), 1, "token {token}, SEED={seed}");
    }
    for token in 0..400 {
        assert!(count(&format!("{token:04}")) <= 1, "token {token:04}, SEED={seed}");
    }
    assert_eq!(acknowledged.len() + dropped, 400);
    assert_eq!(fake.violations(), Vec::<String>::new());
}

#[tokio::test]
async fn a_block_goes_elsewhere_when_a_member_refuses_and_never_below_the_write_rule() {
    let fake = Fake::start(1, 4).await;
    let client = fake.client().await;
    let data = pattern(300_000, 9);
    fake.data[&NodeId(101)].set(Fault::Refuses);
    client.put(&data[..], "/a", PutOptions::default()).await.unwrap();
    fake.data[&NodeId(102)].set(Fault::Silent);
    client.put(&data[..], "/b", PutOptions::default()).await.unwrap();
    assert_eq!(contents(&client, "/a").await, data);
    assert_eq!(contents(&client, "/b").await, data);
    let check = |located: Vec<Located>| {
        for part in located {
            let ExtentLocation::Block { block, replicas, .. } = part.place else { panic!("{part:?}") };
            let held = replicas.iter().filter(|r| fake.data[&r.node].blocks.lock().contains_key(&block.id));
            assert!(held.count() >= 2, "{block:?}");
        }
    };
    check(client.locate(client.stat("/a").await.unwrap().inode).await.unwrap().1);
    check(client.locate(client.stat("/b").await.unwrap().inode).await.unwrap().1);
}

/// The client normally avoids a data server that failed a moment ago. Here that server works again, and
/// another member of the group is silent. So the client stores the block on the avoided server after all.
#[tokio::test]
async fn an_avoided_member_replaces_a_silent_one() {
    let fake = Fake::start(1, 3).await;
    let client = fake.client().await;
    let data = pattern(50_000, 3);
    fake.data[&NodeId(101)].set(Fault::Refuses);
    client.put(&data[..], "/a", PutOptions::default()).await.unwrap();
    fake.data[&NodeId(101)].set(Fault::None);
    fake.data[&NodeId(102)].set(Fault::Silent);
    client.put(&data[..], "/b", PutOptions::default()).await.unwrap();
    let held = |node| fake.data[&NodeId(node)].blocks.lock().len();
    assert_eq!((held(101), held(103)), (1, 2), "no attempt was given up");
}

#[tokio::test]
async fn a_put_that_cannot_be_durable_changes_nothing() {
    let fake = Fake::start(1, 3).await;
    let client = fake.client_within(Duration::from_secs(1)).await;
    let data = pattern(100_000, 1);
    client.put(&data[..], "/kept", PutOptions::default()).await.unwrap();
    fake.data[&NodeId(101)].set(Fault::Refuses);
    fake.data[&NodeId(102)].set(Fault::Refuses);
    for path in ["/kept", "/new"] {
        let error = client.put(&pattern(90_000, 2)[..], path, PutOptions::default()).await.unwrap_err();
        assert!(error.to_string().contains("the file was not changed"), "{error}");
        assert_eq!(error.errno(), 5);
    }
    assert!(client.stat("/new").await.unwrap_err().is_not_found());
    fake.data.values().for_each(|d| d.set(Fault::None));
    assert_eq!(contents(&client, "/kept").await, data);
}

#[tokio::test]
async fn a_read_finds_the_one_good_replica() {
    let fake = Fake::start(1, 3).await;
    let client = fake.client().await;
    let data = pattern(500_000, 5);
    client.put(&data[..], "/f", PutOptions::default()).await.unwrap();
    for faults in
        [[Fault::Corrupts, Fault::Loses], [Fault::Silent, Fault::Corrupts], [Fault::Late(50), Fault::Silent]]
    {
        fake.data[&NodeId(101)].set(faults[0]);
        fake.data[&NodeId(103)].set(faults[1]);
        assert_eq!(contents(&client, "/f").await, data, "{faults:?}");
    }
    fake.data[&NodeId(101)].die().await;
    assert_eq!(contents(&client, "/f").await, data);
}

#[tokio::test]
async fn a_block_lost_everywhere_is_named_with_its_servers() {
    let fake = Fake::start(1, 3).await;
    let client = fake.client().await;
    client.put(&pattern(50_000, 5)[..], "/f", PutOptions::default()).await.unwrap();
    fake.data.values().for_each(|d| d.set(Fault::Loses));
    let error = client.get("/f", &mut Vec::new()).await.unwrap_err();
    let text = error.to_string();
    assert_eq!(error.errno(), 5);
    assert!(text.contains("block 1:1") && text.contains("node 102 at 127.0.0.1:"), "{text}");
}

/// A read has fetched the extents of a file. Then the file is overwritten, and the old block is deleted. The
/// read still succeeds.
#[tokio::test]
async fn a_read_succeeds_if_its_block_was_replaced_meanwhile() {
    let fake = Fake::start(1, 3).await;
    let client = fake.client().await;
    client.put(&pattern(50_000, 5)[..], "/f", PutOptions::default()).await.unwrap();
    let inode = client.stat("/f").await.unwrap().inode;
    let plan = client.core.plan_page(client.cred(), inode, 0, u64::MAX).await.unwrap();
    let new = pattern(50_000, 6);
    client.put(&new[..], "/f", PutOptions::default()).await.unwrap();
    let file::extents::PieceSource::Block(old, _) = &plan.pieces[0].source else {
        panic!("{:?}", plan.pieces)
    };
    fake.data.values().for_each(|d| drop(d.blocks.lock().remove(&old.id)));
    let piece = plan.pieces[0].clone();
    let read = async |piece| {
        client.core.read_piece(client.cred(), inode, piece, client.core.deadline()).await.unwrap()
    };
    assert_eq!(read(piece.clone()).await, new);
    // When the file has become shorter, the read ends there and is not filled up with zeros.
    client.put(&b"short"[..], "/f", PutOptions::default()).await.unwrap();
    assert_eq!(read(piece).await, "short");
}

/// If a block is replaced while it is read, the read returns the file as of one moment, not half of the new
/// write.
#[tokio::test]
async fn a_read_shows_one_moment_even_if_a_block_is_replaced_meanwhile() {
    let fake = Fake::start(1, 3).await;
    let client = fake.client().await;
    client.put(&pattern(50_000, 5)[..], "/f", PutOptions::default()).await.unwrap();
    let file = client.open("/f", OpenOptions::writing()).await.unwrap();
    file.truncate(100_000).await.unwrap();
    let inode = file.inode();
    let mut before = pattern(50_000, 5).to_vec();
    before.resize(100_000, 0);
    let mut after = pattern(70_000, 6).to_vec();
    after.resize(100_000, 0);

    for through_reader in [false, true] {
        let plan = client.core.plan_page(client.cred(), inode, 0, u64::MAX).await.unwrap();
        let file::extents::PieceSource::Block(old, _) = plan.pieces[0].source else {
            panic!("{:?}", plan.pieces)
        };
        fake.data.values().for_each(|d| d.set(Fault::Late(300)));
        let reading = client.open("/f", OpenOptions::reading()).await.unwrap();
        let read = tokio::spawn(async move {
            if through_reader {
                let parts = Reader::new(reading).read(0, 100_000).await.unwrap();
                parts.concat()
            } else {
                reading.read_at(0, 100_000).await.unwrap().to_vec()
            }
        });
        // Most likely the read waits for the block by now. Even if it does not, it must show the file as of
        // one moment.
        runtime::sleep(Duration::from_millis(100)).await;
        fake.data.values().for_each(|d| d.set(Fault::None));
        file.write_at(0, Bytes::from(after[..70_000].to_vec())).await.unwrap();
        file.flush().await.unwrap();
        fake.data.values().for_each(|d| drop(d.blocks.lock().remove(&old.id)));
        let read = read.await.unwrap();
        assert!(read == before || read == after, "through a reader: {through_reader}");

        // Restore the contents for the next round, which reads the file in another way.
        file.truncate(0).await.unwrap();
        file.write_at(0, Bytes::from(before[..50_000].to_vec())).await.unwrap();
        file.truncate(100_000).await.unwrap();
        file.flush().await.unwrap();
    }
}

/// A file behaves like an array in memory under random writes, flushes, truncates and reads through one
/// handle.
#[tokio::test]
async fn a_file_sees_its_own_writes_like_an_array() {
    let seed = std::env::var("SEED").ok().and_then(|s| s.parse().ok()).unwrap_or_else(runtime::random_u64);
    println!("SEED={seed}");
    let mut rng = rand::rngs::StdRng::seed_from_u64(seed);
    let fake = Fake::start(1, 3).await;
    let client = fake.client().await;
    let file = client.open("/f", OpenOptions::writing()).await.unwrap();
    let mut model: Vec<u8> = Vec::new();
    for step in 0..150u8 {
        match rng.random_range(0..12) {
            0 => file.flush().await.unwrap(),
            1 => {
                let size = rng.random_range(0..300_000);
                file.truncate(size as u64).await.unwrap();
                model.resize(size, 0);
            }
            2 => {
                let data = pattern(rng.random_range(0..100_000), step);
                assert_eq!(file.append(data.clone()).await.unwrap(), model.len() as u64);
                model.extend_from_slice(&data);
            }
            3..8 => {
                let offset = rng.random_range(0..300_000);
                let len = if rng.random() { rng.random_range(1..200) } else { rng.random_range(1..150_000) };
                let data = pattern(len, step);
                file.write_at(offset as u64, data.clone()).await.unwrap();
                model.resize(model.len().max(offset + len), 0);
                model[offset..offset + len].copy_from_slice(&data);
            }
            _ => {
                let offset = rng.random_range(0..400_000usize);
                let len = rng.random_range(0..200_000);
                let end = (offset + len).min(model.len());
                let expected = if offset < end { &model[offset..end] } else { &[] };
                let read = file.read_at(offset as u64, len).await.unwrap();
                assert!(read == expected, "step {step}, {offset}+{len}, SEED={seed}");
            }
        }
        assert_eq!(file.attr().await.unwrap().size, model.len() as u64, "step {step}, SEED={seed}");
    }
    file.close().await.unwrap();
    assert!(contents(&client, "/f").await == model, "SEED={seed}");
    assert_eq!(fake.violations(), Vec::<String>::new());
}

#[tokio::test]
async fn a_failed_flush_keeps_the_bytes_for_the_next() {
    let fake = Fake::start(1, 3).await;
    let client = fake.client_within(Duration::from_secs(2)).await;
    let file = client.open("/f", OpenOptions::writing()).await.unwrap();
    let data = pattern(100_000, 7);
    fake.data.values().for_each(|d| d.set(Fault::Refuses));
    file.write_at(0, data.clone()).await.unwrap();
    std::assert_matches!(file.flush().await, Err(ClientError::NotDurable { .. }));
    assert_eq!(client.stat("/f").await.unwrap().size, 0);
    assert_eq!(file.read_at(0, 200_000).await.unwrap(), data);
    fake.data.values().for_each(|d| d.set(Fault::None));
    file.flush().await.unwrap();
    assert_eq!(contents(&client, "/f").await, data);
}

/// A writer that ignores errors is stopped while nothing can be stored: otherwise its failed blocks would
/// fill the memory.
#[tokio::test]
async fn a_writer_that_ignores_errors_is_stopped() {
    let fake = Fake::start(1, 3).await;
    let options = ClientOptions {
        call_timeout: Duration::from_secs(1),
        blocks_in_flight: 2,
        ..ClientOptions::default()
    };
    let client = fake.connect(options).await;
    let file = client.open("/f", OpenOptions::writing()).await.unwrap();
    let block_len = usize::try_from(file.block_len()).unwrap();
    let data = pattern(6 * block_len, 7);
    fake.data.values().for_each(|d| d.set(Fault::Refuses));
    let mut taken = 0;
    for at in (0..data.len()).step_by(block_len) {
        taken += usize::from(file.write_at(at as u64, data.slice(at..at + block_len)).await.is_ok());
    }
    assert_eq!(taken, 2);
    let kept = data.slice(..taken * block_len);
    assert_eq!(file.read_at(0, data.len()).await.unwrap(), kept, "what was refused is not there");
    assert_eq!(file.attr().await.unwrap().size, kept.len() as u64);
    fake.data.values().for_each(|d| d.set(Fault::None));
    while file.flush().await.is_err() {}
    assert_eq!(contents(&client, "/f").await, kept);
}

/// A publish with a late reply does not overwrite later writes.
#[tokio::test]
async fn a_late_publish_does_not_overwrite_a_newer_one() {
    let fake = Fake::start(2, 0).await;
    let client = fake.client_within(Duration::from_secs(2)).await;
    let file = client.open("/f", OpenOptions::writing()).await.unwrap();
    file.write_at(0, Bytes::from_static(b"old old")).await.unwrap();
    fake.meta.iter().for_each(|m| m.set(Fault::Silent));
    std::assert_matches!(file.flush().await, Err(ClientError::Unsettled { .. }));
    file.write_at(0, Bytes::from_static(b"new")).await.unwrap();
    assert_eq!(file.attr().await.map_err(|e| e.errno()), Err(110));
    fake.meta.iter().for_each(|m| m.set(Fault::None));
    while file.flush().await.is_err() {}
    // Wait until no update of this file is in flight, not even a repeated one.
    let session = client.core.connection.live_session().unwrap();
    while session.unanswered() > 0 {
        runtime::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(contents(&client, "/f").await, "new old");
}

#[tokio::test]
async fn put_and_get_refuse_a_taken_name_a_directory_or_a_forbidden_file() {
    let fake = Fake::start(1, 0).await;
    let client = fake.client().await;
    client.mkdir("/d", 0o755).await.unwrap();
    client.put(&b"x"[..], "/f", PutOptions::default()).await.unwrap();
    let exclusive = PutOptions { exclusive: true, ..PutOptions::default() };
    assert_eq!(client.put(&b"y"[..], "/f", exclusive).await.unwrap_err().fs(), Some(FsError::Exists));
    assert_eq!(
        client.put(&b"y"[..], "/d", PutOptions::default()).await.unwrap_err().fs(),
        Some(FsError::IsDir)
    );
    assert_eq!(client.get("/d", &mut Vec::new()).await.unwrap_err().fs(), Some(FsError::IsDir));
    let other = client.with_cred(crate::types::Cred { uid: 5, gid: 5, groups: Vec::new() });
    assert_eq!(
        other.put(&b"y"[..], "/f", PutOptions::default()).await.unwrap_err().fs(),
        Some(FsError::Denied)
    );
    assert_eq!(contents(&client, "/f").await, "x");
}

#[tokio::test]
async fn a_refusal_reaches_the_caller_with_its_reason() {
    let fake = Fake::start(1, 0).await;
    let client = fake.client().await;
    fake.meta[0].set(Fault::Rejects("more than 1024 groups"));
    let error = client.files_free().await.unwrap_err();
    assert!(error.is_refusal() && error.to_string().contains("more than 1024 groups"), "{error}");
}
