//! Stories about programs that walk a tree which another client made (decisions 0046 and 0028). They count
//! requests, which a simulation does exactly, and check that working ahead hides no change.

use std::time::Duration;

use pohmelfs_base::types::{
    Attr, Cookie, FileKind, FilesOrder, InodeId, Name, Policy, ROOT_INODE, Rename, RenameMode, SetAttr,
};
use pohmelfs_base::wire::background::BackgroundRequest;
use pohmelfs_base::wire::message::{MetaReply, MetaRequest};
use pohmelfs_base::wire::recovery::{Order, Ordered};
use pohmelfs_client::{Client, ExtentLocation, OpenOptions, Reader};
use pohmelfs_transport::runtime;

use super::delegation_stories::{mkdir, name};
use super::stage::{SHORT, Stage};

/// The tree has 6 directories, each with 8 directories of 20 files.
const ENTRY_COUNT: u64 = 6 + 6 * 8 * 21;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Walk {
    List,
    Grep,
    Chmod,
    Rename,
    Remove,
}

pub async fn write(client: &Client, dir: InodeId, text: &str, contents: &'static [u8]) {
    let file = client.open_at(dir, &name(text), OpenOptions::writing()).await.unwrap().file;
    file.write_at(0, contents.into()).await.unwrap();
    file.close().await.unwrap();
}

async fn read(client: &Client, file: InodeId) -> Vec<u8> {
    Reader::new(client.share(file).await.unwrap()).read(0, 4096).await.unwrap().concat()
}

pub async fn chmod(client: &Client, inode: InodeId, mode: u32) {
    client.setattr_at(inode, SetAttr { mode: Some(mode), ..SetAttr::default() }, false).await.unwrap();
}

pub async fn find(client: &Client, dir: InodeId, name: Name) -> Attr {
    client.child_with_ttl(dir, name).await.unwrap().0
}

pub async fn fill(maker: &Client, parent: InodeId, text: &str, count: u32) -> InodeId {
    let dir = mkdir(maker, parent, text).await.unwrap();
    for n in 0..count {
        write(maker, dir, &format!("{n}"), b"old").await;
    }
    dir
}

/// A new client that caches and writes back.
pub fn mount(stage: &mut Stage) -> Client {
    // The leases of the previous client end, and so does the pause after their recall.
    stage.pass(600);
    let client = stage.client(0);
    client.set_cache_max(64 << 20);
    client.start_write_back();
    client
}

/// A cluster with the tree, and with a directory of 300 files.
pub fn planted(seed: u64) -> (Stage, InodeId, InodeId) {
    let mut stage = Stage::new(seed, [SHORT; 3]);
    stage.set_round_trip(2);
    let maker = mount(&mut stage);
    let (tree, flat) = stage.run(async move {
        let dirs = (fill(&maker, ROOT_INODE, "tree", 0).await, fill(&maker, ROOT_INODE, "flat", 300).await);
        for upper in 0..6 {
            let dir = fill(&maker, dirs.0, &format!("{upper}"), 0).await;
            for lower in 0..8 {
                fill(&maker, dir, &format!("{lower}"), 20).await;
            }
        }
        maker.close().await;
        dirs
    });
    (stage, tree, flat)
}

/// Makes the calls that a mount makes for such a program. Only `ls` sorts the names.
pub async fn walk(client: &Client, dir: InodeId, how: Walk) {
    let (mut entries, _) = client.page_with_attrs(dir, Cookie(2), 1000).await.unwrap();
    if how == Walk::List {
        entries.sort_by_key(|entry| entry.name.to_string());
    }
    for entry in entries {
        let attr = find(client, dir, entry.name.clone()).await;
        let is_dir = attr.kind == FileKind::Dir;
        if how == Walk::Chmod {
            chmod(client, attr.inode, 0o750).await;
        }
        if is_dir {
            Box::pin(walk(client, attr.inode, how)).await;
        }
        match how {
            Walk::Grep if !is_dir => assert_eq!(read(client, attr.inode).await, b"old"),
            Walk::Rename => {
                assert_eq!(attr.mode, 0o750);
                let to_name = name(&format!("{}~", entry.name));
                let mode = RenameMode::Replace;
                client
                    .rename_at(Rename {
                        from_parent: dir,
                        from_name: entry.name,
                        to_parent: dir,
                        to_name,
                        mode,
                    })
                    .await
                    .unwrap();
            }
            Walk::Remove if is_dir => client.rmdir_at(dir, entry.name).await.unwrap(),
            Walk::Remove => assert!(
                entry.name.to_string().ends_with('~') && client.unlink_at(dir, entry.name).await.is_ok()
            ),
            _ => {}
        }
    }
}

/// The order of the names in a directory, and so the number of requests, depends on the seed.
#[test]
fn a_listing_brings_the_next_directories() {
    let counts = [1, 2, 3, 4, 5].map(|seed| {
        let (mut stage, tree, _) = planted(seed);
        let client = mount(&mut stage);
        stage.run(async move {
            find(&client, ROOT_INODE, name("tree")).await;
            walk(&client, tree, Walk::List).await;
            client.record_use().asked
        })
    });
    println!("requests for records: {counts:?}");
    assert!(counts.iter().sum::<u64>() < 5 * (1 + 6 + 6 * 8) / 2, "one for two directories: {counts:?}");
}

#[test]
fn a_walk_of_any_kind_needs_few_requests() {
    let (mut stage, tree, _) = planted(1);
    let applied = |stage: &Stage| stage.status(0).unwrap().meta.unwrap().applied;
    let counts = [Walk::List, Walk::Grep, Walk::Chmod, Walk::Rename, Walk::Remove].map(|how| {
        let client = mount(&mut stage);
        let before = applied(&stage);
        let asked = stage.run(async move {
            find(&client, ROOT_INODE, name("tree")).await;
            walk(&client, tree, how).await;
            client.clone().close().await;
            assert_eq!(client.write_back_use().lost, 0);
            client.record_use().asked
        });
        (how, asked, applied(&stage) - before)
    });
    println!("requests for records, and log entries, for {ENTRY_COUNT} entries: {counts:?}");
    assert!(counts.iter().all(|(_, asked, entries)| (1..ENTRY_COUNT / 12).contains(&(asked + entries))));
}

/// A new map ends the delegation. The files that were taken ahead must not cost a take each afterwards.
#[test]
fn a_removal_needs_few_requests_after_a_new_cluster_map() {
    let mut stage = Stage::new(5, [SHORT; 3]);
    stage.set_round_trip(2);
    let maker = mount(&mut stage);
    let (dir, other) = stage.run(async move {
        let dirs = (fill(&maker, ROOT_INODE, "flat", 300).await, fill(&maker, ROOT_INODE, "other", 0).await);
        maker.close().await;
        dirs
    });
    let applied = |stage: &Stage| stage.status(0).unwrap().meta.unwrap().applied;
    let client = mount(&mut stage);
    let before = applied(&stage);
    stage.run(async move {
        for n in 0..300 {
            if n == 100 {
                assert!(client.write_back_use().delegated > 150, "{:?}", client.write_back_use());
                change_map(&client, other).await;
            }
            let entry = name(&format!("{n}"));
            find(&client, dir, entry.clone()).await;
            client.unlink_at(dir, entry).await.unwrap();
        }
        client.close().await;
    });
    let count = applied(&stage) - before;
    assert!(count < 50, "{count} log entries");
}

/// The packer leaves alone the files that a removal has taken ahead, and packs the remaining one later.
#[test]
fn a_removal_needs_few_requests_while_its_files_are_due_for_packing() {
    const COUNT: u64 = 400;
    let mut stage = Stage::new(6, [SHORT; 3]);
    stage.start_data_servers();
    stage.set_round_trip(2);
    let maker = mount(&mut stage);
    let (dir, kept) = stage.run(async move {
        let dir = fill(&maker, ROOT_INODE, "flat", 0).await;
        for n in 0..=COUNT {
            write(&maker, dir, &format!("{n}"), &[7; 200]).await;
        }
        let kept = find(&maker, dir, name(&format!("{COUNT}"))).await.inode;
        maker.close().await;
        (dir, kept)
    });
    let client = mount(&mut stage);
    let admin = stage.client(0);
    stage.run(async move {
        for n in 0..COUNT {
            if n == 100 {
                let order = MetaRequest::Background(BackgroundRequest::SetPacking(Some(0)));
                let reply = admin.request(&order, Duration::from_secs(5)).await.unwrap();
                std::assert_matches!(reply, MetaReply::Ordered(Ordered::Done));
            }
            let entry = name(&format!("{n}"));
            find(&client, dir, entry.clone()).await;
            client.unlink_at(dir, entry).await.unwrap();
            // The packer comes within two seconds.
            runtime::sleep(Duration::from_millis(10)).await;
        }
        let usage = client.write_back_use();
        let sent_singly = COUNT.saturating_sub(usage.changes);
        assert!(usage.recalled == 0 && sent_singly < 30, "{usage:?}");
        client.close().await;
        while !matches!(admin.locate(kept).await.unwrap().1[0].place, ExtentLocation::Block { .. }) {
            runtime::sleep(Duration::from_millis(500)).await;
        }
    });
}

/// Gives `dir` a policy, and waits until the new map has ended the client's delegation.
async fn change_map(client: &Client, dir: InodeId) {
    let new = Policy { block_len: Some(Policy::BLOCK_LEN_MIN), ..Policy::default() };
    let order = MetaRequest::Order(Order::Files(FilesOrder::Policy { dir, old: Policy::default(), new }));
    let reply = client.request(&order, Duration::from_secs(5)).await.unwrap();
    std::assert_matches!(reply, MetaReply::Ordered(Ordered::Done));
    client.refresh_map().await.unwrap();
    while client.write_back_use().delegated > 0 {
        runtime::sleep(Duration::from_millis(10)).await;
    }
}

/// A holder takes files in bulk even for `rm *`, which goes by the names and not by the order of the listing.
/// The unlinks pass over the subdirectories, which must not cost a take each afterwards.
#[test]
fn directories_are_removed_by_name_as_cheaply_as_the_files_before_them() {
    const COUNT: u32 = 1000;
    let mut stage = Stage::new(4, [SHORT; 3]);
    stage.set_round_trip(2);
    let maker = mount(&mut stage);
    let dir = stage.run(async move {
        let dir = fill(&maker, ROOT_INODE, "mixed", COUNT).await;
        for n in 0..COUNT {
            mkdir(&maker, dir, &format!("d{n}")).await.unwrap();
        }
        maker.close().await;
        dir
    });
    let client = mount(&mut stage);
    let applied = |stage: &Stage| stage.status(0).unwrap().meta.unwrap().applied;
    let [unlinks, rmdirs] = ["", "d"].map(|prefix| {
        let client = client.clone();
        let before = applied(&stage);
        stage.run(async move {
            for entry in (0..COUNT).map(|n| name(&format!("{prefix}{n}"))) {
                match find(&client, dir, entry.clone()).await.kind {
                    FileKind::Dir => client.rmdir_at(dir, entry).await.unwrap(),
                    _ => drop(client.unlink_at(dir, entry).await.unwrap()),
                }
            }
            client.store_changes().await;
        });
        applied(&stage) - before
    });
    println!("log entries: {unlinks} for unlink, {rmdirs} for rmdir");
    assert!(rmdirs <= unlinks && unlinks < u64::from(COUNT / 10));
}

#[test]
fn one_file_of_many_pays_for_one_and_working_ahead_hides_no_change() {
    let (mut stage, _, flat) = planted(2);
    let walker = mount(&mut stage);
    let other = stage.client(0);
    stage.run(async move {
        let file = |client, n: u32| find(client, flat, name(&format!("{n}")));
        let first = file(&walker, 0).await.inode;
        read(&walker, first).await;
        assert!(walker.lease_count() <= 2, "only the file and its directory");
        chmod(&walker, first, 0o600).await;
        assert_eq!((walker.record_use().asked, walker.write_back_use().delegated), (2, 0));

        for n in 1..100 {
            read(&walker, file(&walker, n).await.inode).await;
        }
        assert!(walker.lease_count() > 300 && walker.record_use().asked < 40, "{:?}", walker.record_use());
        write(&other, flat, "200", b"new").await;
        let changed = file(&walker, 200).await.inode;
        assert_eq!(read(&walker, changed).await, b"new");

        // The other client has a lease on a file that is taken ahead, and then changes another such file.
        runtime::sleep(Duration::from_secs(1)).await;
        file(&other, 99).await;
        for n in 1..100 {
            chmod(&walker, file(&walker, n).await.inode, 0o600).await;
        }
        assert!(walker.is_delegated(changed), "{:?}", walker.write_back_use());
        assert_eq!(file(&other, 99).await.mode, 0o600);
        chmod(&other, changed, 0o444).await;
        assert_eq!(file(&walker, 200).await.mode, 0o444);
    });
}

#[test]
fn a_log_that_others_follow_and_append_to_stays_in_write_back() {
    let mut stage = Stage::new(3, [SHORT; 3]);
    stage.set_round_trip(2);
    let job = mount(&mut stage);
    let other = stage.client(0);
    stage.run(async move {
        let log = job.open("/log", OpenOptions::writing()).await.unwrap();
        let followed = other.open("/log", OpenOptions::writing()).await.unwrap();
        // There are more looks than a delegation survives if they count against it.
        for look in 0..20 {
            for _ in 0..99 {
                log.append("j".into()).await.unwrap();
                runtime::sleep(Duration::from_millis(3)).await;
            }
            assert_eq!(followed.attr().await.unwrap().size, look * 100 + 99);
            assert_eq!(followed.append("o".into()).await.unwrap(), look * 100 + 99);
        }
        let usage = job.write_back_use();
        assert!(usage.changes > 1800 && (usage.recalled, usage.lost) == (20, 0), "{usage:?}");
        assert_eq!(other.read_to_string("/log").await.unwrap(), ("j".repeat(99) + "o").repeat(20));
    });
}
