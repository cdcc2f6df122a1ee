//! A copy that follows its source through incremental streams stays equal to it, whatever changes and
//! whichever leader dies. So do clones, rollbacks, and the unpacked streams.

use std::collections::{BTreeMap, HashMap};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use pohmelfs_base::types::snapshots::Snapshot;
use pohmelfs_base::types::{Attr, FallocateMode, FileKind, RangeChange, RenameMode, SetAttr};
use pohmelfs_client::backup::{IfChanged, Progress, Unpacker};
use pohmelfs_client::{Client, ClientError, ExtentLocation, OpenOptions};
use pohmelfs_kit::cluster::Turn;
use pohmelfs_kit::{Cluster, Shape, content_of, node};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use xxhash_rust::xxh3::xxh3_64;

pub(super) type Listing = BTreeMap<PathBuf, String>;

async fn entries(client: &Client, top: &str) -> BTreeMap<PathBuf, Attr> {
    let mut all = BTreeMap::new();
    let mut left = vec![(PathBuf::from(top), client.stat(top).await.unwrap())];
    while let Some((path, attr)) = left.pop() {
        if attr.kind == FileKind::Dir {
            let found = client.readdir_at(attr.inode, true).all().await.unwrap().into_iter();
            left.extend(found.map(|entry| (path.join(entry.name.to_string()), entry.found.unwrap().attr)));
        }
        all.insert(path, attr);
    }
    all
}

/// Everything that a copy keeps. What comes before the `;` can be compared with a local directory.
pub(super) async fn listing(client: &Client, top: &str) -> Listing {
    let mut all = Listing::new();
    let mut first_names = HashMap::new();
    for (path, Attr { inode, kind, mode, uid, gid, mtime, .. }) in entries(client, top).await {
        let mut bytes = Vec::new();
        let mut holes = Vec::new();
        let mut xattrs = Vec::new();
        if kind == FileKind::File {
            bytes = client.read(&path).await.unwrap();
            let located = client.locate(inode).await.unwrap().1.into_iter();
            holes.extend(
                located.filter(|part| part.place == ExtentLocation::Hole).map(|part| (part.offset, part.len)),
            );
        } else if kind == FileKind::Symlink {
            bytes = client.readlink_at(inode).await.unwrap().to_vec();
        }
        for name in client.listxattr_at(inode).await.unwrap() {
            xattrs.push((name.clone(), client.getxattr_at(inode, name).await.unwrap()));
        }
        let path = path.strip_prefix(top).unwrap().to_owned();
        let first = first_names.entry(inode).or_insert(path.clone());
        let mode = mode | kind.mode_type();
        let hash = xxh3_64(&bytes);
        all.insert(path, format!("{mode:o} {mtime} {hash:x} {first:?}; {uid}:{gid} {holes:?} {xattrs:?}"));
    }
    all
}

pub(super) fn assert_unpacked(top: &Path, wanted: &Listing) {
    let mut first_names = HashMap::new();
    let mut count = 1;
    for (path, line) in wanted {
        let full = top.join(path);
        let mut bytes = Vec::new();
        let found = full.symlink_metadata().unwrap();
        if found.is_file() {
            bytes = std::fs::read(full).unwrap();
        } else if found.is_symlink() {
            bytes = full.read_link().unwrap().into_os_string().into_encoded_bytes();
        } else if found.is_dir() {
            count += full.read_dir().unwrap().count();
        }
        let first = first_names.entry(found.ino()).or_insert(path);
        let hash = xxh3_64(&bytes);
        let local =
            format!("{:o} {}.{:09} {hash:x} {first:?};", found.mode(), found.mtime(), found.mtime_nsec());
        assert!(line.starts_with(&local), "{path:?}: {local} instead of {line}");
    }
    assert_eq!(count, wanted.len());
}

pub(super) async fn assert_equal(client: &Client, top: &str, wanted: &Listing, what: &str) {
    let found = listing(client, top).await;
    for path in wanted.keys().chain(found.keys()) {
        assert_eq!(found.get(path), wanted.get(path), "{what}: {path:?}");
    }
}

/// One random change below `/w`. Only `/w/src` is sent, so names also cross its border.
async fn change(client: &Client, all: &BTreeMap<PathBuf, Attr>, rng: &mut StdRng) -> Result<(), ClientError> {
    let mut pick = |kind: Option<FileKind>| {
        let some: Vec<_> = all.iter().filter(|(_, attr)| kind.is_none_or(|kind| attr.kind == kind)).collect();
        some.get(rng.random_range(0..some.len().max(1)))
            .map_or("/none".into(), |(path, _)| PathBuf::clone(path))
    };
    let [dir, moved, file] = [FileKind::Dir, FileKind::Dir, FileKind::File].map(|kind| pick(Some(kind)));
    let any = pick(None);
    let other = pick(None);
    let is_free = |path: &Path| !Path::new("/w/src").starts_with(path);
    let new = dir.join(["a", "b", "c", "d", "e"][rng.random_range(0..5)]);
    let small = rng.random_range(0..3u32);
    let offset = rng.random_range(0..30_000);
    let len = rng.random_range(1..12_000usize);
    let bytes = content_of(&format!("{offset}"), len);
    match rng.random_range(0..24) {
        0..=2 => client.mkdir(new, 0o755).await.map(drop),
        3..=5 => client.write(new, bytes).await,
        6 => client.symlink(format!("/none/{offset}"), new).await.map(drop),
        7 | 8 => client.link(file, new).await.map(drop),
        9..=11 if is_free(&moved) => client.rename(moved, new, RenameMode::Replace).await.map(drop),
        12 | 13 if is_free(&any) => client.rename(any, new, RenameMode::Replace).await.map(drop),
        14 if is_free(&any) && is_free(&other) => {
            client.rename(any, other, RenameMode::Exchange).await.map(drop)
        }
        15 if is_free(&any) => client.remove_tree(any).await.map(drop),
        16 => {
            client.setattr(file, SetAttr { size: Some(offset), ..SetAttr::default() }, false).await.map(drop)
        }
        17 => {
            let inode = client.stat(file).await?.inode;
            let mode = [FallocateMode::Punch, FallocateMode::Zero][len % 2];
            client.change_range(RangeChange { inode, offset, len: len as u64, mode }).await.map(drop)
        }
        18 => {
            let set = SetAttr { mode: Some(0o550 + small), uid: Some(small), ..SetAttr::default() };
            client.setattr(any, set, true).await.map(drop)
        }
        19 => client.setxattr(any, format!("user.{}", small % 2), offset.to_string()).await,
        20 => client.removexattr(any, "user.0").await,
        21 if small == 0 => client.mknod(new, FileKind::Fifo, 0o644, 0).await.map(drop),
        _ => {
            let file = client.open(file, OpenOptions { create: false, ..OpenOptions::writing() }).await?;
            file.write_at(offset, bytes.into()).await?;
            file.close().await
        }
    }
}

pub(super) async fn changes(client: &Client, batch_count: usize, rng: &mut StdRng) {
    for _ in 0..batch_count {
        let all = entries(client, "/w").await;
        for _ in 0..6 {
            if let Err(error) = Box::pin(change(client, &all, rng)).await {
                assert!(error.fs().is_some(), "{error}");
            }
        }
    }
}

/// A source, and a target with the timers of `shape`.
pub(super) async fn two_clusters(shape: Shape) -> [Cluster; 2] {
    let source = Cluster::start(3, 1).await;
    let shape = Shape { meta: 3, data: 1, ..shape };
    let places = vec![node::Place::default(); 4];
    let mut target = Cluster::prepare_at(shape, tempfile::tempdir().unwrap(), Turn::UNLIMITED, &places);
    target.start_all();
    target.ready().await;
    tokio::join!(source.at_newest_level(), target.at_newest_level());
    [source, target]
}

async fn stream(near: &Client, far: &Client, snapshot: &Snapshot, since: Option<&Snapshot>) -> Vec<u8> {
    let mut stream = Vec::new();
    let resume = far.receive_position("/copy").await.unwrap();
    let sending = near.send_snapshot(snapshot, since, resume).await.unwrap();
    sending.write(&mut stream, &Progress::default()).await.unwrap();
    stream
}

/// Kills the leader up to 200 ms from now, and starts it again.
pub(super) async fn kill_leader(cluster: &mut Cluster, rng: &mut StdRng) {
    let leader = cluster.leader().await;
    tokio::time::sleep(std::time::Duration::from_millis(rng.random_range(0..200))).await;
    cluster.nodes[leader].kill();
    cluster.nodes[leader].start();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_stays_equal_through_random_changes_and_killed_leaders() {
    let mut rng = StdRng::seed_from_u64(pohmelfs_kit::seed());
    let [mut source, mut target] = two_clusters(Shape::default()).await;
    let near = source.client().await;
    let far = target.client().await;
    let progress = Progress::default();
    near.mkdir_all("/w/src/a/b", 0o755).await.unwrap();
    let unpacked = source.root().join("unpacked");
    let mut unpacker = Unpacker::new(&unpacked, &progress).unwrap();
    let mut history = Vec::<(Snapshot, Listing)>::new();
    for round in 0..pohmelfs_kit::rounds(crate::short_or_full(2, 3)) {
        changes(&near, 6, &mut rng).await;
        near.create_snapshot("/w/src", &format!("unsent-{round}")).await.unwrap();
        changes(&near, 4, &mut rng).await;
        let name = format!("round-{round}");
        let wanted = listing(&near, "/w/src").await;
        let snapshot = near.create_snapshot("/w/src", &name).await.unwrap();
        let sending = Box::pin(stream(&near, &far, &snapshot, history.last().map(|(base, _)| base)));
        let (bytes, ()) = tokio::join!(sending, kill_leader(&mut source, &mut rng));
        println!("{name}: {} names, a stream of {} bytes", wanted.len(), bytes.len());
        let mut input = &bytes[..];
        let receiving = far.receive_snapshot(&mut input, "/copy", IfChanged::Refuse, &progress);
        let (received, ()) = tokio::join!(receiving, kill_leader(&mut target, &mut rng));
        assert_eq!(received.map(|copy| (copy.id, copy.taken)).unwrap(), (snapshot.id, snapshot.taken));
        assert_equal(&far, "/copy", &wanted, &name).await;
        unpacker = unpacker.unpack(&mut &bytes[..]).await.unwrap();
        history.push((snapshot, wanted));
        if round % 3 == 1 {
            let (old, wanted) = &history[rng.random_range(round.saturating_sub(3)..round)];
            near.roll_back(old, &progress).await.unwrap();
            assert_equal(&near, "/w/src", wanted, &format!("rollback to {}", old.name)).await;
        }
    }
    unpacker.finish().await.unwrap();
    assert_unpacked(&unpacked, &history.last().unwrap().1);
    let (old, wanted) = &history[history.len() / 2];
    far.clone_snapshot(&far.snapshot("/copy", &old.name).await.unwrap(), "/clone", &progress).await.unwrap();
    assert_equal(&far, "/clone", wanted, "clone").await;
    assert_eq!(far.snapshots("/copy").await.unwrap().len(), history.len());
    assert_eq!([source.check().await, target.check().await].concat(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn what_others_change_during_a_receive_stays_out_of_its_snapshot() {
    let cluster = Cluster::start(1, 1).await;
    cluster.at_newest_level().await;
    let client = cluster.client().await;
    let other = cluster.client().await;
    let progress = Progress::default();
    let receive = async |mut input: &[u8]| {
        client.receive_snapshot(&mut input, "/copy", IfChanged::Refuse, &progress).await
    };
    client.mkdir("/src", 0o755).await.unwrap();
    client.write("/src/old", "right").await.unwrap();
    let one = client.create_snapshot("/src", "one").await.unwrap();
    receive(&stream(&client, &client, &one, None).await).await.unwrap();
    // The receiver needs two commits for each level, one after the other.
    client.mkdir_all(format!("/src{}", "/d".repeat(50)), 0o755).await.unwrap();
    let two = client.create_snapshot("/src", "two").await.unwrap();
    let bytes = stream(&client, &client, &two, Some(&one)).await;
    for (name, removes) in [("old", false), ("new", false), ("old", true)] {
        let mut receiving = Box::pin(receive(&bytes));
        let path = format!("/copy/{name}");
        while other.stat("/copy/d").await.is_err() {
            assert!(futures::poll!(&mut receiving).is_pending());
            tokio::task::yield_now().await;
        }
        if removes {
            other.unlink(&path).await.unwrap();
        } else {
            other.write(&path, "wrong").await.unwrap();
        }
        let error = receiving.await.unwrap_err().to_string();
        assert!(error.contains(&format!("somebody has changed {name:?}")), "{error}");
        assert!(client.snapshot("/copy", "two").await.unwrap_err().is_not_found());
        assert!(client.snapshots("/copy").await.unwrap().iter().any(|kept| error.contains(&kept.name)));
    }
    receive(&bytes).await.unwrap();
    assert_equal(&client, "/copy", &listing(&client, "/src").await, "undisturbed").await;
}
