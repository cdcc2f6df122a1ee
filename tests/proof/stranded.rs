//! One damaged or missing file of the only metadata server strands nothing: a refused start changes no file,
//! a damaged snapshot is replaced, and the directory gives a dump.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use pohmelfs_kit::{Cluster, Shape, until};

/// Makes `/NAME-0` and so on, with a log entry for each.
pub async fn mkdirs(cluster: &Cluster, name: &str, count: usize) {
    let client = cluster.client().await;
    for number in 0..count {
        client.mkdir(format!("/{name}-{number}"), 0o755).await.unwrap();
    }
    client.close().await;
}

/// Starts a server that must end with an error, and returns what it has said.
pub async fn refusal(cluster: &mut Cluster, server: usize) -> String {
    let node = &mut cluster.nodes[server];
    let before = node.log_text().len();
    node.start();
    let status = until("the server to end", async || node.ended().ok_or("it runs".into())).await;
    assert_eq!(status.code(), Some(1));
    node.log_text().split_off(before)
}

/// Dumps the directory of a stopped server, which must stay as it is. Returns the warnings.
pub fn dump(cluster: &Cluster, server: usize) -> String {
    let dir = &cluster.nodes[server].dir;
    let file = cluster.root().join("dump");
    let before = contents(dir);
    let output = cluster.command(&["dump", "--directory", dir.to_str().unwrap(), file.to_str().unwrap()]);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(contents(dir), before);
    assert_eq!(with_suffix(cluster.root(), "tmp").first(), None);
    String::from_utf8(output.stderr).unwrap()
}

/// Restores the last dump into emptied servers, and lists the root.
pub async fn restored(cluster: &mut Cluster) -> String {
    cluster.nodes.iter().for_each(|node| node.wipe());
    cluster.start_all();
    cluster.ready().await;
    cluster.at_newest_level().await;
    let output = cluster.command(&["restore", cluster.root().join("dump").to_str().unwrap()]);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(cluster.command(&["fs", "ls", "/"]).stdout).unwrap()
}

/// All names below `dir`, with a checksum for each file.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Option<u32>> {
    let mut all = BTreeMap::from([(dir.to_owned(), None)]);
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            all.extend(contents(&path));
        } else {
            all.insert(path.clone(), Some(crc32c::crc32c(&fs::read(path).unwrap())));
        }
    }
    all
}

fn with_suffix(dir: &Path, suffix: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut paths: Vec<_> = paths.filter(|path| path.extension().is_some_and(|s| s == suffix)).collect();
    paths.sort();
    paths
}

fn damage(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let at = 200.min(bytes.len() - 1);
    bytes[at] ^= 1;
    fs::write(path, bytes).unwrap();
}

/// Makes the next start distrust the view, as a power cut does.
fn distrust_view(dir: &Path) {
    fs::remove_file(dir.join("state/view.json")).unwrap();
}

/// A running server with `/dir-0` to `/dir-29`, whose log has reached its second segment, and its directory.
async fn alone(shape: Shape) -> (Cluster, PathBuf) {
    let cluster = Cluster::of(Shape { meta: 1, data: 0, ..shape }).await;
    let dir = cluster.nodes[0].dir.clone();
    // The segment of the founding gets its duplicate last, in the background.
    let duplicate = dir.join("log/0000000000000001.mirror");
    until("a duplicate of the log", async || duplicate.metadata().map_err(|e| e.to_string())).await;
    mkdirs(&cluster, "dir", 30).await;
    (cluster, dir)
}

/// As [`alone`], stopped, with a log that needs the newest snapshot.
async fn with_purged_log() -> (Cluster, PathBuf) {
    let (mut cluster, dir) = alone(Shape::default().with_snapshots(100, 1)).await;
    for count in 1..=2 {
        mkdirs(&cluster, &format!("more{count}"), 105).await;
        let are_there = || cluster.nodes[0].log_text().matches("snapshot built").count() >= count;
        until("a snapshot", async || are_there().then_some(()).ok_or("none".into())).await;
    }
    mkdirs(&cluster, "last", 5).await;
    cluster.stop_all().await;
    // From now on, no snapshot is due by the number of entries.
    cluster.reshape(|shape| shape.meta_limits = Shape::default().meta_limits);
    (cluster, dir)
}

async fn starts_whole(cluster: &mut Cluster) {
    cluster.start_all();
    cluster.ready().await;
    cluster.client().await.stat("/dir-29").await.unwrap();
}

/// Takes `part` away, sees a start refused that changes nothing, and puts `part` back.
async fn is_refused_without(cluster: &mut Cluster, part: &Path, says: &str) {
    let dir = cluster.nodes[0].dir.clone();
    let aside = cluster.root().join("aside");
    fs::rename(part, &aside).unwrap();
    let before = contents(&dir);
    let said = refusal(cluster, 0).await;
    assert_eq!(contents(&dir), before, "without {}", part.display());
    assert!(said.contains(says), "{said}");
    fs::rename(aside, part).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_without_any_part_of_the_log_is_refused_and_changes_nothing() {
    let (mut cluster, dir) = alone(Shape::default()).await;
    cluster.kill_all();
    is_refused_without(&mut cluster, &dir.join("log"), "not closed in order").await;
    distrust_view(&dir);
    for segment in with_suffix(&dir.join("log"), "raftlog") {
        fs::remove_file(segment.with_extension("mirror")).unwrap();
        is_refused_without(&mut cluster, &segment, segment.to_str().unwrap()).await;
    }
    starts_whole(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_view_that_cannot_be_rebuilt_stays_and_a_damaged_checkpoint_gives_a_dump() {
    let (mut cluster, dir) = with_purged_log().await;
    distrust_view(&dir);
    let newest = with_suffix(&dir.join("state/snapshots"), "snap").pop().unwrap();
    for part in ["state/tables", "state"] {
        is_refused_without(&mut cluster, &dir.join(part), "cannot be rebuilt").await;
    }
    damage(&newest);
    let base = contents(&dir).into_keys().find(|path| path.ends_with("base")).unwrap();
    is_refused_without(&mut cluster, &base, newest.to_str().unwrap()).await;
    assert!(!dump(&cluster, 0).contains("may be missing"));
    assert!(restored(&mut cluster).await.contains("last-4"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_snapshot_is_replaced_before_the_view_is_lost() {
    let (mut cluster, dir) = with_purged_log().await;
    damage(&with_suffix(&dir.join("state/snapshots"), "snap").pop().unwrap());
    starts_whole(&mut cluster).await;
    cluster.kill_all();
    distrust_view(&dir);
    starts_whole(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_table_is_mended_from_its_mirror() {
    let (mut cluster, dir) = with_purged_log().await;
    let table = with_suffix(&dir.join("state/tables"), "table").remove(0);
    damage(&table);
    let damaged = fs::read(&table).ok();
    assert!(!dump(&cluster, 0).contains("may be missing"));
    starts_whole(&mut cluster).await;
    let is_mended = || fs::read(&table).ok() != damaged;
    until("a whole table", async || is_mended().then_some(()).ok_or("none".into())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_from_a_directory_has_the_entries_behind_a_damaged_one() {
    let (mut cluster, dir) = alone(Shape::default()).await;
    let running = cluster.command(&["dump", "--directory", dir.to_str().unwrap(), "-"]);
    assert!(String::from_utf8_lossy(&running.stderr).contains("a metadata server runs"), "{running:?}");
    cluster.stop_all().await;
    cluster.start_all();
    let client = cluster.client().await;
    client.mkdir("/only-in-the-log", 0o755).await.unwrap();
    cluster.kill_all();
    drop(client);
    for suffix in ["raftlog", "mirror"] {
        with_suffix(&dir.join("log"), suffix).iter().for_each(|segment| damage(segment));
    }
    assert!(refusal(&mut cluster, 0).await.contains("dump --directory"));
    assert!(!dump(&cluster, 0).contains("may be missing"));
    assert!(restored(&mut cluster).await.contains("only-in-the-log"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_server_needs_no_log_after_it_has_stopped_in_order() {
    let (mut cluster, dir) = alone(Shape::default()).await;
    cluster.stop_all().await;
    fs::remove_dir_all(dir.join("log")).unwrap();
    assert!(dump(&cluster, 0).contains("may be missing"));
    starts_whole(&mut cluster).await;
    mkdirs(&cluster, "later", 1).await;
    cluster.kill_all();
    distrust_view(&dir);
    starts_whole(&mut cluster).await;
    cluster.client().await.stat("/later-0").await.unwrap();
}
