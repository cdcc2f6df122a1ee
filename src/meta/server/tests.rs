//! Neither a start nor a leader's snapshot destroys the only copy of a state, and a disk that hangs is named.

use std::fs;
use std::net::TcpListener;
use std::path::PathBuf;

use futures::future::join_all;
use tempfile::TempDir;

use super::*;
use crate::client::{Client, ClientOptions};
use crate::namespace::View;
use crate::raft::RaftState;
use crate::runtime::disk::{MemoryDisk, RealDisk};
use crate::wire::health::HealthCode;

async fn start(config: MetaConfig) -> Result<MetaServer, StoreError> {
    MetaServer::start(Arc::new(RealDisk), config, None, BTreeMap::new()).await
}

/// Three servers on this machine, which purge their logs early.
fn configs(root: &Path) -> Vec<MetaConfig> {
    let ports = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let mut common = MetaConfig { unix_socket: false, ..MetaConfig::example() };
    common.limits.snapshot_entries = 20;
    common.limits.keep_entries = 1;
    for (peer, port) in common.peers.iter_mut().zip(&ports) {
        peer.address = port.local_addr().unwrap().to_string();
    }
    let configs = common.peers.iter().map(|peer| MetaConfig {
        node: peer.node,
        name: peer.name.clone(),
        listen: peer.address.clone(),
        advertise: peer.address.clone(),
        directory: root.join(&peer.name),
        ..common.clone()
    });
    configs.collect()
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    let deadline = runtime::now() + Duration::from_mins(1);
    while !holds() {
        assert!(runtime::now() < deadline, "waited in vain until {what}");
        runtime::sleep(Duration::from_millis(20)).await;
    }
}

/// Runs `work` in a runtime of its own, whose end releases all that its servers have held.
fn phase<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap().block_on(work)
}

/// Starts the servers, makes directories until all have purged the first one from their logs, and stops them.
/// Returns the term and the index of that first directory, and those of the last entry.
fn run(configs: &[MetaConfig], name: &str) -> [(u64, LogIndex); 2] {
    phase(async {
        let started = join_all(configs.iter().cloned().map(start)).await;
        let servers: Vec<MetaServer> = started.into_iter().map(Result::unwrap).collect();
        let statuses = || servers.iter().map(|server| server.service.consensus.status());
        let addresses: Vec<_> = configs.iter().map(MetaConfig::address).collect();
        let client = Client::connect_with_key(&addresses, ClientOptions::default(), None).await.unwrap();
        let term = statuses().map(|status| status.term).min().unwrap();
        client.mkdir(format!("/{name}"), 0o755).await.unwrap();
        let made = statuses().map(|status| status.last_log).max().unwrap();
        for number in 0..50 {
            client.mkdir(format!("/{name}/{number}"), 0o755).await.unwrap();
        }
        client.close().await;
        until("the logs are purged", || statuses().all(|status| status.purged >= made)).await;
        let last = statuses().map(|status| (status.term, status.last_log)).max().unwrap();
        join_all(servers.into_iter().map(MetaServer::stop)).await;
        [(term, made), last]
    })
}

fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            all.extend(files(&path));
        } else {
            all.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    all
}

/// True if a dump from `directory` has an entry called `name`.
fn dump_has(directory: &Path, name: &str) -> bool {
    let scratch = TempDir::new().unwrap();
    let frozen = crate::salvage::salvage(directory, scratch.path()).unwrap().frozen;
    let mut found = false;
    let scanned = frozen.scan(b"", b"\xff", &mut |_, value| {
        found |= value.windows(name.len()).any(|part| part == name.as_bytes());
        std::ops::ControlFlow::Continue(())
    });
    scanned.unwrap();
    found
}

#[test]
fn another_history_is_kept_although_the_leader_has_purged_the_conflict() {
    let root = TempDir::new().unwrap();
    let all = configs(root.path());
    run(&all, "common");
    let images = [files(&all[0].directory), files(&all[1].directory)];
    let [_, third] = run(&all, "only-on-the-third");
    for (config, image) in all.iter().zip(images) {
        fs::remove_dir_all(&config.directory).unwrap();
        for (path, bytes) in image {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, bytes).unwrap();
        }
    }
    // Once the majority is ahead in both term and index, its logs show no conflict.
    for round in 0.. {
        let [purged, _] = run(&all[..2], &format!("other-{round}"));
        if purged.0 > third.0 + 1 && purged.1 > third.1 {
            break;
        }
    }
    run(&all, "together");
    assert!(!dump_has(&all[2].directory, "only-on-the-third"));
    let mut aside = fs::read_dir(all[2].directory.join("state/aside")).unwrap();
    assert!(aside.any(|folder| dump_has(&folder.unwrap().path(), "only-on-the-third")));
}

#[test]
fn a_view_that_cannot_be_rebuilt_stays_until_a_peer_has_the_state() {
    let root = TempDir::new().unwrap();
    let all = configs(root.path());
    run(&all, "precious");
    let whole = files(root.path());
    for config in &all {
        fs::remove_file(config.directory.join("state/view.json")).unwrap();
        files(&config.directory.join("state"))
            .keys()
            .filter(|path| path.ends_with("base") || path.extension().is_some_and(|suffix| suffix == "snap"))
            .for_each(|path| fs::remove_file(path).unwrap());
    }
    let before = files(root.path());
    phase(async {
        let starts = futures::future::select_all(all.iter().cloned().map(start).map(Box::pin));
        assert!(runtime::timeout(4 * PEERS_PAUSE, starts).await.is_err(), "a server does not wait");
    });
    assert!(files(root.path()) == before);

    for (path, bytes) in whole.iter().filter(|(path, _)| !path.starts_with(&all[0].directory)) {
        fs::write(path, bytes).unwrap();
    }
    run(&all, "later");
    assert!(dump_has(&all[0].directory, "precious") && dump_has(&all[0].directory, "later"));
}

#[test]
fn a_lost_table_is_fetched_from_the_leader() {
    let root = TempDir::new().unwrap();
    let all = configs(root.path());
    run(&all, "precious");
    fs::remove_file(files(&all[0].directory.join("state/tables")).pop_first().unwrap().0).unwrap();
    run(&all, "later");
    assert!(dump_has(&all[0].directory, "precious") && dump_has(&all[0].directory, "later"));
}

/// Starts a server on these files, and looks for the last directory that [`run`] has made.
fn assert_starts_whole(config: &MetaConfig, image: &BTreeMap<PathBuf, Vec<u8>>, what: &str) {
    fs::remove_dir_all(&config.directory).unwrap();
    for (path, bytes) in image {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
    phase(async {
        let server = start(config.clone()).await.expect(what);
        let client = Client::connect_with_key(&[config.address()], ClientOptions::default(), None).await;
        client.expect(what).stat("/precious/49").await.expect(what);
        server.stop().await;
    });
}

/// Applies `harm` to each file of a server without peers in turn, with and without a view that it trusts.
fn harm_each_file(harm: fn(Vec<u8>) -> Option<Vec<u8>>) {
    let root = TempDir::new().unwrap();
    let mut config = configs(root.path()).remove(0);
    config.peers.truncate(1);
    phase(async {
        let server = start(config.clone()).await.unwrap();
        let log = || fs::read_dir(config.directory.join("log")).unwrap().map(|entry| entry.unwrap().path());
        let is_safe =
            |path: PathBuf| path.with_extension("raftlog").exists() == path.with_extension("mirror").exists();
        until("the log has duplicates", || log().all(is_safe)).await;
        server.stop().await;
    });
    run(std::slice::from_ref(&config), "precious");
    let mut whole = files(root.path());
    for stop in ["in order", "by a power cut"] {
        for (path, bytes) in whole.iter().filter(|(_, bytes)| !bytes.is_empty()) {
            let mut image = whole.clone();
            image.remove(path);
            image.extend(harm(bytes.clone()).map(|bytes| (path.clone(), bytes)));
            assert_starts_whole(&config, &image, &format!("{}, stopped {stop}", path.display()));
        }
        whole.remove(&config.directory.join("state/view.json"));
    }
}

#[test]
fn a_server_without_peers_survives_the_damage_of_any_one_file() {
    harm_each_file(|mut bytes| {
        let middle = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) / 2;
        bytes[middle] ^= 1;
        Some(bytes)
    });
}

#[test]
fn a_server_without_peers_survives_the_loss_of_any_one_file() {
    harm_each_file(|_| None);
    if std::env::var_os("POHMELFS_FULL").is_some() {
        harm_each_file(|_| Some(Vec::new()));
        harm_each_file(|bytes| Some(vec![0xa5; bytes.len()]));
    }
}

#[test]
fn a_start_on_a_busy_port_changes_nothing() {
    let root = TempDir::new().unwrap();
    let mut config = configs(root.path()).remove(0);
    config.peers.truncate(1);
    for name in ["in-a-new-directory", "in-a-used-one"] {
        let busy = TcpListener::bind(&config.listen).unwrap();
        let before = files(root.path());
        let refused = phase(start(config.clone())).err().unwrap();
        assert!(refused.reason.contains("another process listens"), "{refused}");
        assert!(files(root.path()) == before, "{name}");
        drop(busy);
        run(std::slice::from_ref(&config), name);
    }
}

/// No update comes that could show the hanging disk. An operator who sees no reason stops another server.
#[test]
fn a_follower_whose_disk_hangs_is_named_in_a_quiet_cluster() {
    phase(async {
        let configs = configs(Path::new("/"));
        let disks = [(); 3].map(|()| Arc::new(MemoryDisk::new()));
        let starts = configs
            .iter()
            .zip(&disks)
            .map(|(config, disk)| MetaServer::start(disk.clone(), config.clone(), None, BTreeMap::new()));
        let servers: Vec<MetaServer> = join_all(starts).await.into_iter().map(Result::unwrap).collect();
        let follows = |server: &MetaServer| server.service.consensus.status().state == RaftState::Follower;
        until("the cluster is founded", || servers.iter().all(|server| server.service.cluster().is_some()))
            .await;
        let victim = servers.iter().position(follows).unwrap();
        let asked = servers[(victim + 1) % 3].status_source();
        for hangs in [true, false] {
            disks[victim].hang_below(&configs[victim].directory.join("log"), hangs);
            let wanted = [crate::types::NodeId(configs[victim].node)];
            let deadline = runtime::now() + Duration::from_mins(1);
            loop {
                let reasons = asked.cluster().await.unwrap().findings;
                if reasons.iter().any(|r| r.code() == HealthCode::MetaServerNotReady && r.nodes == wanted)
                    == hangs
                {
                    break;
                }
                if runtime::now() > deadline {
                    disks[victim].hang_below(&configs[victim].directory.join("log"), false);
                    panic!("hangs: {hangs}, {reasons:?}");
                }
                runtime::sleep(Duration::from_millis(200)).await;
            }
        }
        join_all(servers.into_iter().map(MetaServer::stop)).await;
    });
}
