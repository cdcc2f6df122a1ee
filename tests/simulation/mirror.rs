//! Two clients make random calls, one of them with write-back. A third keeps a copy of the tree by the feed.
//!
//! The rules: each change fits the copy, so none is missing, repeated or out of order. Each modified file
//! becomes written. After each round the copy equals the tree, unless the feed has reported a gap.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use pohmelfs_base::types::objects::{Expect, Put};
use pohmelfs_base::types::{FileKind, InodeId, RenameMode, SetAttr, Timestamp};
use pohmelfs_client::{Change, ChangeKind, Client, ClientError, OpenOptions, Watch, WatchItem};
use pohmelfs_transport::runtime::{self, random_below};

use super::cluster::meta_addresses;
use super::delegation_stories::name;
use super::effects;
use super::features::Feature;
use super::workload::{connect, until_done};

const TOP: &str = "/mirror/in";
const OUTSIDE: &str = "/mirror/out";
const CALLS: usize = 20;

/// The mode; for a file also its size and time.
type Looks = (u32, Option<(u64, Timestamp)>);
/// The looks are `None` if the feed has said that they must be read anew.
type Tree = BTreeMap<PathBuf, (InodeId, Option<Looks>)>;

#[derive(Debug, Default)]
pub struct Outcome {
    pub broken: Vec<String>,
    pub changes: BTreeMap<String, u32>,
    pub gaps: u32,
    pub logged: u64,
}

pub async fn run(span: Duration) -> Outcome {
    let until = runtime::now() + span;
    let servers = meta_addresses();
    let mut outcome = Outcome::default();
    let reader = connect("mirror", &servers).await;
    for dir in [TOP, OUTSIDE] {
        until_done(|| reader.mkdir_all(dir, 0o755)).await;
    }
    let mut watch = until_done(|| reader.watch(TOP, None)).await;
    let mut copy = Tree::new();
    let holder = connect("holder", &servers).await;
    let plain = connect("plain", &servers).await;
    holder.set_cache_max(64 << 20);
    holder.start_write_back();
    for round in 0.. {
        let fence = format!("fence-{round}");
        let writing = async {
            futures::join!(Box::pin(calls(&holder, CALLS)), Box::pin(calls(&plain, CALLS / 4)));
            until_done(|| reader.mkdir_all(format!("{TOP}/{fence}"), 0o755)).await;
        };
        let ((), is_whole) = futures::join!(writing, follow(&mut watch, &mut copy, &fence, &mut outcome));
        let tree = until_done(|| list(&reader)).await;
        for (path, (_, looks)) in &mut copy {
            *looks = looks.or_else(|| tree.get(path)?.1);
        }
        if !is_whole {
            watch = until_done(|| reader.watch(TOP, None)).await;
            copy = tree;
        } else if copy != tree {
            outcome.broken.push(format!("the feed gives {copy:?}, but the tree is {tree:?}"));
        }
        if runtime::now() >= until || !outcome.broken.is_empty() {
            break;
        }
    }
    outcome.logged = holder.write_back_use().changes;
    effects::note_if(outcome.changes.len() > 1, Feature::Mirror);
    println!("MIRROR {outcome:?}");
    futures::future::join_all([reader, holder, plain].map(Client::close)).await;
    outcome
}

async fn calls(client: &Client, count: usize) {
    for _ in 0..count {
        // Many random calls fail, and the rules hold all the same.
        drop(Box::pin(call(client)).await);
        runtime::sleep(Duration::from_millis(random_below(8))).await;
    }
    // An update settles all earlier ones whose outcome is unknown.
    until_done(|| client.setxattr(OUTSIDE, "user.settled", "yes")).await;
    client.store_changes().await;
}

fn dir(depth_min: u64) -> String {
    (0..depth_min + random_below(2)).fold(TOP.to_owned(), |path, _| format!("{path}/d{}", random_below(2)))
}

fn file() -> String {
    format!("{}/f{}", if random_below(6) == 0 { OUTSIDE.to_owned() } else { dir(0) }, random_below(3))
}

async fn call(client: &Client) -> Result<(), ClientError> {
    let how = if random_below(3) == 0 { RenameMode::Exchange } else { RenameMode::Replace };
    let number = random_below(64);
    let unchanged = SetAttr::default();
    let mode = Some(0o700 + u32::try_from(number).unwrap());
    match random_below(20) {
        0..=2 => client.mkdir(dir(1), 0o755).await.map(drop),
        3..=5 => {
            let file = client.open(file(), OpenOptions::writing()).await?;
            file.write_at(number, "bytes".into()).await?;
            file.close().await
        }
        6 => client.write(file(), number.to_string()).await,
        7..=9 => client.rename(file(), file(), how).await.map(drop),
        10 | 11 => client.rename(dir(1), dir(1), how).await.map(drop),
        12 => client.rename(dir(1), format!("{OUTSIDE}/{number}"), RenameMode::Replace).await.map(drop),
        13 => client.link(file(), file()).await.map(drop),
        14 => client.unlink(file()).await.map(drop),
        15 => client.remove_tree(dir(1)).await.map(drop),
        16 => client.setattr(file(), SetAttr { size: Some(number), ..unchanged }, true).await.map(drop),
        17 => client.setattr(file(), SetAttr { mode, ..unchanged }, true).await.map(drop),
        18 => client.setattr(dir(1), SetAttr { mode, ..unchanged }, true).await.map(drop),
        _ => put(client, &dir(0), if number < 32 { &["f0"] } else { &["d1", "d0", "f0"] }).await,
    }
}

/// Stores an object as a gateway does.
pub async fn put(client: &Client, dir: &str, key: &[&str]) -> Result<(), ClientError> {
    let parent = client.stat(dir).await?.inode;
    let mut draft = client.draft_from(&b"object"[..], parent).await?;
    let body = draft.body();
    let below = key[1..].iter().map(|text| name(text)).collect();
    let put =
        Put { parent, name: name(key[0]), below, expect: Expect::Any, body, umask: 0, notes: Vec::new() };
    draft.put(put).await.map(drop)
}

async fn list(client: &Client) -> Result<Tree, ClientError> {
    let mut tree = Tree::new();
    let mut dirs = vec![PathBuf::new()];
    while let Some(dir) = dirs.pop() {
        let mut entries = client.readdir(Path::new(TOP).join(&dir), true).await?;
        while let Some((name, attr)) = entries.next_with_attr().await? {
            let path = dir.join(name.to_string());
            let is_dir = attr.kind == FileKind::Dir;
            dirs.extend((is_dir && attr.size > 0).then(|| path.clone()));
            tree.insert(path, (attr.inode, Some((attr.mode, (!is_dir).then_some((attr.size, attr.mtime))))));
        }
    }
    Ok(tree)
}

/// Follows the feed until the round is over. False if the copy cannot be kept.
async fn follow(watch: &mut Watch, copy: &mut Tree, fence: &str, outcome: &mut Outcome) -> bool {
    let mut unclosed = BTreeSet::new();
    while !copy.contains_key(Path::new(fence)) || !unclosed.is_empty() {
        let change = match watch.next().await {
            Ok(WatchItem::Change(change)) => change,
            Ok(_) => {
                outcome.gaps += 1;
                return false;
            }
            Err(error) if error.is_outage() => continue,
            Err(error) => {
                outcome.broken.push(format!("the watch has failed: {error}"));
                return false;
            }
        };
        *outcome.changes.entry(change.kind.to_string()).or_default() += 1;
        if !apply(copy, &change) {
            outcome.broken.push(format!("{change:?} does not fit the copy {copy:?}"));
            return false;
        }
        // Two renames have raced, and a directory comes back from outside. The feed names none of its
        // entries.
        if (change.kind, change.file_kind, change.moved) == (ChangeKind::Created, FileKind::Dir, true) {
            return false;
        }
        unclosed.extend((change.kind == ChangeKind::Modified).then_some(change.inode));
        unclosed.retain(|file| {
            (change.kind, change.inode) != (ChangeKind::Written, *file)
                && copy.values().any(|(inode, _)| inode == file)
        });
    }
    true
}

/// Takes a name out of the copy, with all below it. The paths of the result begin at `to`.
fn take(copy: &mut Tree, from: &Path, to: &Path) -> Tree {
    let taken = copy.extract_if(.., |path, _| path.starts_with(from));
    taken.map(|(path, node)| (to.join(path.strip_prefix(from).unwrap()), node)).collect()
}

/// False if the change does not fit.
fn apply(copy: &mut Tree, change: &Change) -> bool {
    let at = &change.at.path;
    let replaced = change.replaced.map(|(inode, _)| inode);
    let inode_at = |path: &Path| copy.get(path).map(|(inode, _)| *inode);
    let parent = at.parent().filter(|dir| *dir != Path::new(""));
    let fits = match (change.kind, &change.from) {
        _ if parent.is_some_and(|dir| inode_at(dir) != Some(change.at.parent)) => false,
        (_, Some(from)) => inode_at(&from.path) == Some(change.inode) && inode_at(at) == replaced,
        (ChangeKind::Created, _) => inode_at(at) == replaced,
        _ => inode_at(at) == Some(change.inode),
    };
    match (change.kind, &change.from) {
        (kind, Some(from)) => {
            let moved = take(copy, &from.path, at);
            let other = take(copy, at, &from.path);
            copy.extend(moved);
            if kind == ChangeKind::Exchanged {
                copy.extend(other);
            }
        }
        (ChangeKind::Removed, _) => return (take(copy, at, at).len() == 1 || change.moved) && fits,
        _ => copy.extend([(at.clone(), (change.inode, None))]),
    }
    fits
}
