//! Stories about clients whose key is bound to a directory or to users (decisions 0060 and 0079).

use std::time::Duration;

use pohmelfs_base::types::space::{Account, Limit, SpaceUpdate};
use pohmelfs_base::types::*;
use pohmelfs_base::wire::message::{KeepAlive, MetaReply, MetaRequest, UpdateRequest};
use pohmelfs_client::Client;
use pohmelfs_kit::judges::keys;
use pohmelfs_transport::runtime;

use super::cluster::META;
use super::delegation_stories::name;
use super::host::Host;
use super::stage::{STEP_MAX, Stage};
use super::walk_stories::{Walk, chmod, fill, walk, write};

const HOME: &str = "/home/ann";
const ANN: u32 = 1000;
const ONLY_ANN: KeyUsers = KeyUsers::Only { uid: ANN, gid: ANN };

/// A cluster with keys, an admin's client, and the directory `path` in it.
pub fn with_dir(path: &'static str) -> (Stage, Client, InodeId) {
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
    mount_for(stage, path, KeyUsers::Any)
}

/// With a key that is bound to users, the caller is [`ANN`].
fn mount_for(stage: &mut Stage, path: Option<&str>, users: KeyUsers) -> Client {
    stage.pass(600);
    let client = stage.client_with(0, keys::for_users(KeyRole::Client, path, users));
    client.set_cache_max(64 << 20);
    assert!(client.start_write_back());
    if users == KeyUsers::SquashRoot { client.with_cred(Cred::vouched(ANN, ANN, Vec::new())) } else { client }
}

fn give_to_ann(stage: &mut Stage, admin: &Client, dirs: &'static [&str]) {
    let admin = admin.clone();
    stage.run(async move {
        for dir in dirs {
            let set = SetAttr { uid: Some(ANN), ..SetAttr::default() };
            let dir = admin.mkdir_all(dir, 0o700).await.unwrap().inode;
            admin.setattr_at(dir, set, false).await.unwrap();
        }
    });
}

async fn rename(client: &Client, from: &str, to: &str) {
    client.rename(from, to, RenameMode::Replace).await.unwrap();
}

/// The queries and updates that all servers have got.
pub fn request_count(stage: &Stage) -> u64 {
    let tallies = (0..META).flat_map(|server| stage.status(server).unwrap().traffic.unwrap().total.0);
    tallies.map(|(_, tally)| tally.count()).sum()
}

#[test]
fn a_bound_key_needs_as_few_requests_as_any_other() {
    let (mut stage, admin, home) = with_dir(HOME);
    give_to_ann(&mut stage, &admin, &[HOME]);
    let keys = [
        (None, KeyUsers::Any),
        (Some(HOME), KeyUsers::Any),
        (None, KeyUsers::SquashRoot),
        (Some(HOME), ONLY_ANN),
    ];
    let walks = [Walk::List, Walk::Grep, Walk::Chmod, Walk::Rename, Walk::Remove];
    let [unbound, bound @ ..] = keys.map(|(path, users)| {
        Vec::from_iter([None].into_iter().chain(walks.map(Some)).map(|how| {
            let client = mount_for(&mut stage, path, users);
            let before = request_count(&stage);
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
        bound
            .iter()
            .flat_map(|bound| bound.iter().zip(&unbound))
            .all(|(bound, unbound)| (1..=unbound + 5).contains(bound))
    );
}

/// The move itself touches neither the delegated nor the leased directory.
#[test]
fn a_directory_moves_out_with_all_changes_and_is_closed_at_once() {
    let (mut stage, admin, _) = with_dir(HOME);
    for (from, to, now) in [
        ("/home/ann/x", "/x", "/x/y"),
        ("/home/ann", "/home/old", "/home/old/x/y"),
        ("/home", "/old", "/old/ann/x/y"),
    ] {
        stage.pass(1000);
        let ann = mount(&mut stage, Some(HOME));
        let admin = admin.clone();
        stage.run(async move {
            let delegated = admin.mkdir_all("/home/ann/x/y", 0o755).await.unwrap().inode;
            let leased = fill(&admin, admin.stat("/home/ann/x").await.unwrap().inode, "z", 1).await;
            runtime::sleep(Duration::from_millis(600)).await;
            let session = ann.session_id();
            for number in 0..20 {
                ann.lookup(leased, &name("0")).await.unwrap();
                write(&ann, delegated, &number.to_string(), b"new").await;
            }
            assert!(ann.write_back_use().unsent > 0 && ann.lease_count() > 0);
            rename(&admin, from, to).await;
            for dir in [delegated, leased] {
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

/// A tenant on a host of its own, which stands still with unsent files `19` in `dirs`. The host runs again
/// once it is among those of the stage.
fn stopped_tenant(stage: &mut Stage, dirs: Vec<InodeId>) -> (Client, Host) {
    stopped_tenant_for(stage, dirs, KeyUsers::Any)
}

fn stopped_tenant_for(stage: &mut Stage, dirs: Vec<InodeId>, users: KeyUsers) -> (Client, Host) {
    let mut host = Host::new(&stage.network, "ann", Box::new(|_disk| Box::pin(std::future::pending())));
    host.start();
    stage.hosts.insert(META, host);
    let ann = mount_for(stage, Some(HOME), users);
    let ann = stage.run(async move {
        ann.lock(lock_of_home(&ann).await).await.unwrap();
        for number in 0..20 {
            if number == 15 {
                ann.store_changes().await;
            }
            for dir in &dirs {
                write(&ann, *dir, &number.to_string(), b"new").await;
            }
        }
        ann
    });
    assert!(ann.write_back_use().unsent > 0);
    (ann, stage.hosts.remove(META))
}

/// The lock that a stopped tenant holds.
async fn lock_of_home(client: &Client) -> Lock {
    let inode = client.stat(HOME).await.unwrap().inode;
    let owner = LockOwner { kind: LockKind::Flock, id: 1 };
    Lock { inode, owner, pid: 1, range: LockRange::WHOLE, write: true, wait: true }
}

/// Sends an update past the client's own rules.
async fn send(client: &Client, session: SessionId, number: u64, update: Update) -> UpdateReply {
    let request = RequestId(2000 + number);
    let lowest_unanswered = RequestId(0);
    let update = UpdateRequest { session, request, lowest_unanswered, cred: Cred::root(), update };
    match client.request(&MetaRequest::Update(update), STEP_MAX).await.unwrap() {
        MetaReply::Updated { result, .. } => result.unwrap(),
        other => panic!("{other:?}"),
    }
}

/// Moves `x` out by a batch that renames it first.
async fn move_by_batch(admin: &Client) {
    let ann = admin.stat(HOME).await.unwrap().inode;
    let home = admin.stat("/home").await.unwrap().inode;
    let inodes = vec![ann, home, admin.stat("/home/ann/x").await.unwrap().inode];
    let step = |from, to_parent, to| {
        let from_name = name(from);
        let to_name = name(to);
        let mode = RenameMode::Replace;
        let rename = Update::Rename(Rename { from_parent: ann, from_name, to_parent, to_name, mode });
        Logged::Change {
            at: runtime::wall_clock(),
            cred: Cred::root(),
            update: codec::encode(&rename).unwrap().into(),
        }
    };
    let session = admin.session_id().unwrap();
    let steps = vec![step("x", ann, "w"), step("w", home, "gone"), Logged::End];
    send(admin, session, 1, Update::Delegation(DelegationUpdate::Take { grant: 1, inodes, id_count: 0 }))
        .await;
    send(admin, session, 2, Update::Delegation(DelegationUpdate::Batch { grant: 1, block: None, steps }))
        .await;
}

#[test]
fn a_move_within_a_batch_recalls_the_tenant() {
    let (mut stage, admin, dir) = with_dir("/home/ann/x/y");
    let (_ann, host) = stopped_tenant(&mut stage, vec![dir]);
    stage.hosts.push(host);
    stage.run(async move {
        move_by_batch(&admin).await;
        assert_eq!(admin.read("/home/gone/y/19").await.unwrap(), &b"new"[..]);
    });
}

#[test]
fn files_whose_directory_has_left_a_stopped_tenant_are_saved() {
    let (mut stage, admin, leaving) = with_dir("/home/ann/x/y");
    let maker = admin.clone();
    let mover = admin.clone();
    let staying = stage.run(async move { maker.mkdir("/home/ann/stays", 0o755).await.unwrap().inode });
    let (ann, host) = stopped_tenant(&mut stage, vec![leaving, staying]);
    let mark = ann.sync_mark();
    stage.run(async move { move_by_batch(&mover).await });
    stage.hosts.push(host);
    stage.pass(3000);
    stage.run(async move {
        ann.sync_changes(ROOT_INODE, &mark).await.unwrap_err();
        assert!(admin.stat("/home/gone/y/19").await.unwrap_err().is_not_found());
        let found = admin.stat("/home/ann/lost+found/0").await.unwrap().inode;
        let (saved, _) = admin.page_with_attrs(found, Cookie(2), 9).await.unwrap();
        assert_eq!(saved.len(), 5);
        for path in ["stays/19".to_owned(), format!("lost+found/0/{}", saved[0].name)] {
            assert_eq!(admin.read(format!("{HOME}/{path}")).await.unwrap(), &b"new"[..]);
        }
    });
}

#[test]
fn a_new_leader_waits_for_a_tenant_that_it_has_not_heard() {
    let (mut stage, admin, dir) = with_dir("/home/ann/x/y");
    let (_ann, host) = stopped_tenant(&mut stage, vec![dir]);
    for server in &mut stage.hosts[..META] {
        server.kill();
        server.start();
    }
    let runtime = stage.run(async { tokio::runtime::Handle::current() });
    let moving = runtime.spawn(async move {
        rename(&admin, "/home/ann/x", "/x").await;
        admin.read("/x/y/19").await
    });
    stage.pass(4000);
    stage.hosts.push(host);
    assert_eq!(stage.run(moving).unwrap().unwrap(), &b"new"[..]);
}

#[test]
fn a_log_that_a_quota_stops_waits_for_room_and_loses_nothing() {
    let (mut stage, admin, dir) = with_dir("/home/ann/x");
    let (ann, host) = stopped_tenant(&mut stage, vec![dir]);
    let admin = stage.run(async move {
        // This uses up the overdraft, and leaves room for 17 of the 20 files.
        let home = admin.stat("/home").await.unwrap().inode;
        let len = 16 << 30;
        let inode = admin.create_at(home, name("large"), 0o644, true).await.unwrap().0.inode;
        admin
            .set_quota_at_once(Account::Dir(home), Limit::new(Some(len + 17 * 3), None), false)
            .await
            .unwrap();
        let extents = vec![Extent { offset: 0, len, source: ExtentSource::Zero }];
        let publish = Publish { inode, extents, grow_to: None, append: false, mtime: None };
        send(&admin, admin.session_id().unwrap(), 1, Update::Space(SpaceUpdate::PublishAccepted(publish)))
            .await;
        send(&admin, admin.session_id().unwrap(), 2, Update::Lock(lock_of_home(&admin).await)).await;
        admin
    });
    stage.hosts.push(host);
    stage.pass(3000);
    stage.run(async move {
        let held = admin.test_lock(lock_of_home(&admin).await).await.unwrap();
        assert_eq!(held.map(|held| held.session), ann.session_id(), "her next session has her lock");
        assert_eq!(admin.stat("/home/ann/x/16").await.unwrap().size, 3);
        assert!(admin.stat("/home/ann/x/18").await.unwrap_err().is_not_found());
        admin.unlink_at(admin.stat("/home").await.unwrap().inode, name("large")).await.unwrap();
        ann.store_changes().await;
        assert_eq!((ann.write_back_use().lost, admin.getattr(dir).await.unwrap().size), (0, 20));
        for number in 0..20 {
            assert_eq!(admin.read(format!("{HOME}/x/{number}")).await.unwrap(), &b"new"[..]);
        }
    });
}

#[test]
fn a_tenant_that_ignores_recalls_loses_its_session() {
    let (mut stage, admin, dir) = with_dir("/home/ann/x");
    let ann = mount(&mut stage, Some(HOME));
    stage.run(async move {
        let open = Update::OpenSession(OpenSession { ttl_ms: 2000, label: String::new() });
        let UpdateReply::Session { session, .. } = send(&ann, SessionId(0), 0, open).await else {
            panic!("no session")
        };
        let take =
            DelegationUpdate::Take { grant: DelegationUpdate::CHECKED_MIN, inodes: vec![dir], id_count: 0 };
        send(&ann, session, 1, Update::Delegation(take)).await;
        let living = async {
            let request = MetaRequest::KeepAlive(KeepAlive { session, handles: Vec::new() });
            while !matches!(ann.request(&request, STEP_MAX).await, Ok(MetaReply::SessionGone)) {
                runtime::sleep(Duration::from_millis(500)).await;
            }
        };
        tokio::join!(rename(&admin, "/home", "/old"), living);
    });
}

/// Neither change touches the delegated directory.
#[test]
fn a_directory_is_closed_to_users_with_all_their_changes() {
    for (users, moves) in [(KeyUsers::SquashRoot, false), (ONLY_ANN, true)] {
        let (mut stage, admin, dir) = with_dir("/home/ann/x/y");
        give_to_ann(&mut stage, &admin, &["/home/ann/x/y"]);
        let (ann, host) = stopped_tenant_for(&mut stage, vec![dir], users);
        stage.hosts.push(host);
        stage.run(async move {
            let session = ann.session_id();
            if moves {
                admin.mkdir("/home/ann/closed", 0o700).await.unwrap();
                rename(&admin, "/home/ann/x", "/home/ann/closed/x").await;
            } else {
                chmod(&admin, admin.stat("/home/ann/x").await.unwrap().inode, 0o700).await;
            }
            assert!(ann.unlink_at(dir, name("0")).await.unwrap_err().is_about_key());
            assert_eq!(admin.lookup(dir, &name("19")).await.unwrap().attr.uid, ANN);
            assert_eq!((ann.session_id(), ann.lost_count()), (session, 0));
        });
    }
}

/// The client cannot ask as root where these changes belong.
#[test]
fn changes_in_private_directories_outlive_the_session_of_a_squashing_key() {
    let (mut stage, admin, _) = with_dir(HOME);
    give_to_ann(&mut stage, &admin, &[HOME, "/home/ann/stays", "/home/ann/leaves"]);
    let finder = admin.clone();
    let other = admin.clone();
    let dirs = stage.run(async move {
        vec![
            finder.stat("/home/ann/stays").await.unwrap().inode,
            finder.stat("/home/ann/leaves").await.unwrap().inode,
        ]
    });
    let (ann, host) = stopped_tenant_for(&mut stage, dirs, KeyUsers::SquashRoot);
    stage.pass(12_000);
    stage.run(async move {
        other.write("/home/ann/stays/17", "other").await.unwrap();
        rename(&other, "/home/ann/leaves", "/left").await;
    });
    stage.hosts.push(host);
    stage.run(async move {
        ann.store_changes().await;
        for (dir, count) in [("stays", 20), ("lost+found.1000", 5)] {
            let dir = admin.stat(format!("{HOME}/{dir}")).await.unwrap().inode;
            let (files, _) = admin.page_with_attrs(dir, Cookie(2), 99).await.unwrap();
            assert_eq!(
                files.iter().filter(|file| (file.seen.attr.uid, file.seen.attr.size) == (ANN, 3)).count(),
                count
            );
        }
    });
}

#[test]
fn a_key_for_users_reads_the_files_of_others_again_from_its_cache() {
    let (mut stage, admin, home) = with_dir(HOME);
    let dir = stage.run(async move { fill(&admin, home, "roots", 40).await });
    let ann = mount_for(&mut stage, None, ONLY_ANN);
    let [cold, warm] = [(); 2].map(|()| {
        let ann = ann.clone();
        let before = request_count(&stage);
        stage.run(async move { walk(&ann, dir, Walk::Grep).await });
        request_count(&stage) - before
    });
    assert!(cold < 20 && warm == 0, "{cold} requests, then {warm}");
}

/// Asks for a directory of a snapshot until the cache answers.
async fn warm_snapshot(client: &Client, number: u32, dir: InodeId) {
    let view = client.cached_view_of(number);
    let before = client.record_use().answered;
    while client.record_use().answered == before {
        runtime::sleep(Duration::from_millis(50)).await;
        view.seen(dir).await.unwrap();
    }
}

#[test]
fn a_bound_key_loses_cached_snapshots_with_their_directories() {
    let (mut stage, admin, home) = with_dir(HOME);
    let ann = mount(&mut stage, Some(HOME));
    stage.run(async move {
        let dir = fill(&admin, home, "x", 1).await;
        let of_dir = admin.create_snapshot("/home/ann/x", "s").await.unwrap().number;
        let of_root = admin.create_snapshot("/", "s").await.unwrap().number;
        warm_snapshot(&ann, of_dir, dir).await;
        rename(&admin, "/home/ann/x", "/x").await;
        let moved = ann.cached_view_of(of_dir).seen(dir).await.unwrap_err();
        assert_eq!(moved.fs(), Some(FsError::Stale));

        warm_snapshot(&ann, of_root, dir).await;
        admin.rmdir(HOME).await.unwrap();
        runtime::sleep(Duration::from_millis(1100)).await;
        let removed = ann.cached_view_of(of_root).seen(dir).await.unwrap_err();
        assert_eq!(removed.fs(), Some(FsError::Denied));
    });
}
