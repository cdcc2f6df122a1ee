//! Stories about clients whose key is bound to a directory (decision 0060).

use pohmelfs::client::Client;
use pohmelfs::runtime;
use pohmelfs::types::{InodeId, KeyRole, ROOT_INODE, RenameMode};
use pohmelfs_kit::judges::keys;

use super::cluster::META;
use super::owner_stories::name;
use super::stage::Stage;
use super::walk_stories::{Walk, fill, walk, write};

const HOME: &str = "/home/ann";

/// A cluster with keys, an admin's client, and the directory `path` in it.
fn with_dir(path: &'static str) -> (Stage, Client, InodeId) {
    let mut stage = Stage::with_keys(1);
    stage.set_round_trip(2);
    let admin = stage.client(0);
    let (admin, dir) = stage.run(async move {
        admin.replace_signing_key().await.unwrap();
        let dir = admin.mkdir_all(path, 0o755).await.unwrap().inode;
        (admin, dir)
    });
    (stage, admin, dir)
}

fn mount(stage: &mut Stage, path: Option<&str>) -> Client {
    stage.pass(600);
    let client = stage.client_with(0, keys::bound_to(KeyRole::Client, path));
    client.set_cache_max(64 << 20);
    assert!(client.start_write_back());
    client
}

async fn rename(client: &Client, from: &str, to: &str) {
    client.rename(from, to, RenameMode::Replace).await.unwrap();
}

/// The queries and updates that all servers have got.
fn request_count(stage: &Stage) -> u64 {
    let tallies = (0..META).flat_map(|server| stage.status(server).unwrap().traffic.unwrap().total.0);
    tallies.map(|(_, tally)| tally.count()).sum()
}

#[test]
fn a_bound_key_needs_as_few_requests_as_any_other() {
    let (mut stage, _admin, home) = with_dir(HOME);
    let walks = [Walk::List, Walk::Grep, Walk::Chmod, Walk::Rename, Walk::Remove];
    let [unbound, bound] = [None, Some(HOME)].map(|path| {
        Vec::from_iter([None].into_iter().chain(walks.map(Some)).map(|how| {
            let (client, before) = (mount(&mut stage, path), request_count(&stage));
            stage.run(async move {
                client.stat(HOME).await.unwrap();
                if let Some(how) = how {
                    walk(&client, home, how).await;
                } else {
                    for dir in 0..30 {
                        fill(&client, home, &dir.to_string(), 20).await;
                    }
                }
                client.clone().close().await;
                assert_eq!(client.write_back_use().lost, 0);
            });
            request_count(&stage) - before
        }))
    });
    println!("requests to make 600 files, and for {walks:?}: {bound:?} instead of {unbound:?}");
    assert!(
        bound.iter().zip(&unbound).all(|(bound, unbound)| (1..=unbound + unbound / 4 + 5).contains(bound))
    );
}

/// The move itself touches neither the owned nor the leased directory.
#[test]
fn a_directory_moves_out_with_all_changes_and_is_closed_at_once() {
    let (mut stage, admin, _) = with_dir(HOME);
    for (from, to, now) in [
        ("/home/ann/x", "/x", "/x/y"),
        ("/home/ann", "/home/old", "/home/old/x/y"),
        ("/home", "/old", "/old/ann/x/y"),
    ] {
        stage.pass(1000);
        let (ann, admin) = (mount(&mut stage, Some(HOME)), admin.clone());
        stage.run(async move {
            let owned = admin.mkdir_all("/home/ann/x/y", 0o755).await.unwrap().inode;
            let leased = fill(&admin, admin.stat("/home/ann/x").await.unwrap().inode, "z", 1).await;
            runtime::sleep(std::time::Duration::from_millis(600)).await;
            let session = ann.session_id();
            for number in 0..20 {
                ann.lookup(leased, &name("0")).await.unwrap();
                write(&ann, owned, &number.to_string(), b"new").await;
            }
            assert!(ann.write_back_use().unsent > 0 && ann.lease_count() > 0);
            rename(&admin, from, to).await;
            for dir in [owned, leased] {
                assert!(ann.lookup(dir, &name("0")).await.unwrap_err().is_about_key(), "{from}");
                assert!(ann.unlink_at(dir, name("0")).await.unwrap_err().is_about_key(), "{from}");
            }
            ann.sync_changes(ROOT_INODE, &ann.sync_mark()).await.unwrap();
            assert_eq!(admin.read(format!("{now}/19")).await.unwrap(), &b"new"[..]);
            assert_eq!(ann.session_id(), session);
            ann.close().await;
        });
    }
}

/// The leader cannot see that a batch moves a directory out, if the same batch has renamed it first.
#[test]
fn files_whose_directory_has_left_without_a_recall_are_saved() {
    let (mut stage, admin, leaving) = with_dir("/home/ann/x/y");
    let (ann, mover) = (mount(&mut stage, Some(HOME)), mount(&mut stage, None));
    stage.run(async move {
        let staying = admin.mkdir("/home/ann/stays", 0o755).await.unwrap().inode;
        for number in 0..20 {
            rename(&mover, "/home/ann/x", "/home/ann/w").await;
            rename(&mover, "/home/ann/w", "/home/ann/x").await;
            mover.mkdir(format!("/home/{number}"), 0o755).await.unwrap();
            for dir in [leaving, staying] {
                write(&ann, dir, &number.to_string(), b"old").await;
            }
        }
        for client in [&mover, &ann] {
            client.store_changes().await;
        }
        rename(&mover, "/home/ann/x", "/home/ann/w").await;
        rename(&mover, "/home/ann/w", "/home/gone").await;
        mover.store_changes().await;
        let mark = ann.sync_mark();
        for dir in [leaving, staying] {
            write(&ann, dir, "late", b"new").await;
        }
        ann.sync_changes(ROOT_INODE, &mark).await.unwrap_err();
        assert!(admin.stat("/home/gone/y/late").await.unwrap_err().is_not_found());
        let found = ann.stat("/home/ann/lost+found/0").await.unwrap().inode;
        let (saved, _) = ann.page_with_attrs(found, pohmelfs::types::Cookie(2), 9).await.unwrap();
        for path in ["stays/late".to_owned(), format!("lost+found/0/{}", saved[0].name)] {
            assert_eq!(admin.read(format!("{HOME}/{path}")).await.unwrap(), &b"new"[..]);
        }
    });
}
