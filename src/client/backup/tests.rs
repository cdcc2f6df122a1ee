//! Receives, rollbacks and clones in the test cluster, where a test can act between any two updates.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;

use super::{Header, IfChanged, Origin, Position, Progress, gap};
use crate::namespace::{self, Op};
use crate::testing::{Fake, Fault, World};
use crate::types::snapshots::{Period, Snapshot};
use crate::types::space::{Account, Limit};
use crate::types::*;
use crate::{Client, ClientError};

const ANN: Cred = Cred { uid: 7, gid: 7, groups: Vec::new() };

pub(super) async fn cluster() -> (Fake, Client) {
    let fake = Fake::start(1, 1).await;
    let client = fake.client().await;
    client.mkdir("/home", 0o755).await.unwrap();
    (fake, client)
}

async fn write(client: &Client, path: &str, len: usize) {
    client.mkdir_all(path.rsplit_once('/').unwrap().0, 0o755).boxed().await.unwrap();
    client.write(path, Vec::from_iter(path.bytes().cycle().take(len))).boxed().await.unwrap();
}

pub(super) async fn set(client: &Client, path: &str, mode: u32, uid: u32, gid: u32) {
    let set = SetAttr { mode: Some(mode), uid: Some(uid), gid: Some(gid), ..SetAttr::default() };
    client.setattr(path, set, false).await.unwrap();
}

async fn limit(client: &Client, account: Account, bytes: u64) {
    client.set_quota(account, Limit::new(Some(bytes), None), true).await.unwrap();
}

async fn dir(client: &Client, path: &str) -> Account {
    Account::Dir(client.stat(path).await.unwrap().inode)
}

/// Takes a snapshot of `/home`, and returns it with its stream.
pub(super) async fn night(client: &Client, name: &str, since: Option<&Snapshot>) -> (Snapshot, Vec<u8>) {
    let snapshot = client.create_snapshot("/home", name).await.unwrap();
    let mut stream = Vec::new();
    let sending = client.send_snapshot(&snapshot, since, Position::default()).boxed().await.unwrap();
    sending.write(&mut stream, &Progress::default()).boxed().await.unwrap();
    (snapshot, stream)
}

pub(super) async fn receive(
    client: &Client,
    target: &str,
    mut stream: &[u8],
) -> Result<Snapshot, ClientError> {
    client.receive_snapshot(&mut stream, target, IfChanged::Refuse, &Progress::default()).boxed().await
}

async fn assert_same(client: &Client, path: &str, target: &str) {
    let [original, copy] = ["/home", target].map(|top| client.read(format!("{top}/{path}")).boxed());
    assert!(original.await.unwrap() == copy.await.unwrap(), "{target}/{path} differs");
}

fn find(world: &World, path: &str) -> Option<InodeId> {
    let view = world.view();
    path.split('/').skip(1).try_fold(ROOT_INODE, |parent, name| {
        let query = Query::Lookup { parent, name: Name::new(name).unwrap() };
        Some(namespace::query(&view, &Cred::root(), &query).unwrap().ok()?.attrs()[0].inode)
    })
}

/// Calls `act` once, before the first update that finds `path`.
fn once_there(fake: &Fake, path: &'static str, act: impl FnOnce(&Arc<World>, InodeId) + Send + 'static) {
    let world = Arc::downgrade(&fake.world);
    let mut act = Some(act);
    *fake.world.dice.lock() = Some(Box::new(move || {
        let world = world.upgrade().unwrap();
        if let Some(inode) = find(&world, path)
            && let Some(act) = act.take()
        {
            act(&world, inode);
        }
        Fault::None
    }));
}

fn end_sessions(world: &Arc<World>) {
    let all = namespace::sessions(&world.view()).unwrap().into_iter().map(|one| one.session);
    world.apply(Op::ExpireSessions(all.collect())).unwrap();
}

#[tokio::test]
async fn a_receive_ends_with_its_lock_and_only_a_fitting_stream_takes_it_back() {
    let (fake, client) = cluster().await;
    let (mon, full) = night(&client, "mon", None).await;
    write(&client, "/home/new/file", 9).await;
    let (tue, step) = night(&client, "tue", Some(&mon)).await;
    let (_, later) = night(&client, "wed", Some(&tue)).await;
    receive(&client, "/far", &full).await.unwrap();
    once_there(&fake, "/far/new", |world, _| end_sessions(world));
    assert!(receive(&client, "/far", &step).await.unwrap_err().to_string().contains("has expired"));
    assert_eq!(find(&fake.world, "/far/new/file"), None);
    let client = fake.client().await;
    assert!(client.is_being_received(find(&fake.world, "/far/new").unwrap()).await.unwrap());
    write(&client, "/far/work", 9).await;
    let own = client.create_snapshot("/far", "own").await.unwrap();
    client.mark_snapshot_sent(&own, None).await.unwrap();
    for refused in [&later[..], &step[..step.len() - 1]] {
        receive(&client, "/far", refused).await.unwrap_err();
        assert!(find(&fake.world, "/far/work").is_some());
    }
    receive(&client, "/far", &step).await.unwrap();
    assert_same(&client, "new/file", "/far").await;
    assert_eq!((find(&fake.world, "/far/work"), fake.violations()), (None, Vec::new()));
}

#[tokio::test]
async fn a_snapshot_with_the_bytes_of_another_writer_does_not_get_its_name() {
    let (fake, client) = cluster().await;
    write(&client, "/home/new/file", 9).await;
    let (_, full) = night(&client, "mon", None).await;
    let session = fake.client().await;
    let id = session.session_id().unwrap();
    let request = RequestId(1);
    once_there(&fake, "/far/new/file", move |world, inode| {
        let set = SetAttr { size: Some(3), ..SetAttr::default() };
        let cred = Cred::root();
        let update = Update::SetAttrs(SetAttrs { inode, set, by_handle: false });
        world.apply(Op::Client { session: id, request, lowest_unanswered: request, cred, update }).unwrap();
    });
    assert!(receive(&client, "/far", &full).await.unwrap_err().to_string().contains("somebody has changed"));
    client.snapshot("/far", "mon").await.unwrap_err();
    receive(&client, "/far", &full).await.unwrap();
    assert_same(&client, "new/file", "/far").await;
}

#[tokio::test]
async fn every_name_of_a_user_arrives_and_an_expired_upload_is_no_change() {
    let (_fake, root) = cluster().await;
    root.mkdir("/far", 0o755).await.unwrap();
    for top in ["/home", "/far"] {
        set(&root, top, 0o755, ANN.uid, ANN.gid).await;
    }
    // Ann cannot write next to her target, so the streams wait inside it.
    let ann = root.with_cred(ANN);
    write(&ann, "/home/.pohmelfs-receive/steps", 9).await;
    write(&ann, "/home/bucket/.s3-uploads/id/1", 9).await;
    let (mon, full) = night(&ann, "mon", None).await;
    receive(&ann, "/far", &full).await.unwrap();
    write(&ann, "/home/bucket/.s3-uploads/id/2", 9).await;
    root.remove_tree("/far/bucket/.s3-uploads").await.unwrap();
    receive(&ann, "/far", &night(&ann, "tue", Some(&mon)).await.1).await.unwrap();
    for path in [".pohmelfs-receive/steps", "bucket/.s3-uploads/id/1", "bucket/.s3-uploads/id/2"] {
        assert_same(&root, path, "/far").await;
    }
    assert_eq!(root.snapshots("/far").await.unwrap().len(), 2);
}

#[tokio::test]
async fn a_result_that_fits_the_quotas_is_reached() {
    const LEN: usize = 100_000;
    let (fake, client) = cluster().await;
    let bytes = LEN as u64 * 3 / 2;
    let progress = Progress::default();
    write(&client, "/home/ann/a/log", LEN).await;
    write(&client, "/home/given", LEN).await;
    set(&client, "/home/given", 0o644, ANN.uid, ANN.gid).await;
    let (mon, full) = night(&client, "mon", None).await;
    let log = client.stat("/home/ann/a/log").await.unwrap().inode;
    client.setattr_at(log, SetAttr { size: Some(1), ..SetAttr::default() }, false).await.unwrap();
    client.rename("/home/ann/a", "/home/ann/b", RenameMode::Replace).await.unwrap();
    write(&client, "/home/ann/mail", LEN).await;
    set(&client, "/home/given", 0o644, 8, 8).await;
    set(&client, "/home/ann/mail", 0o644, ANN.uid, ANN.gid).await;
    let (tue, step) = night(&client, "tue", Some(&mon)).await;
    limit(&client, dir(&client, "/home/ann").await, bytes).await;
    limit(&client, Account::User(ANN.uid), bytes).await;
    for snapshot in [&mon, &tue] {
        client.roll_back(snapshot, &progress).await.unwrap();
    }
    // A quota above the target does not count the stream.
    client.set_quota(Account::User(ANN.uid), Limit::default(), true).await.unwrap();
    client.mkdir("/site", 0o755).await.unwrap();
    limit(&client, dir(&client, "/site").await, bytes + LEN as u64).await;
    for stream in [&full, &step] {
        receive(&client, "/site/far", stream).await.unwrap();
    }
    assert_same(&client, "ann/mail", "/site/far").await;
    // A result that does not fit leaves nothing in a temporary directory.
    client.unlink("/home/ann/mail").await.unwrap();
    limit(&client, dir(&client, "/home/ann").await, LEN as u64 / 2).await;
    let before = client.create_snapshot("/home", "before").await.unwrap();
    assert_eq!(client.roll_back(&mon, &progress).await.unwrap_err().fs(), Some(FsError::Quota));
    assert_eq!(client.diff_snapshots(&before, None).await.unwrap(), []);
    assert_eq!(fake.violations(), [""; 0]);
}

#[tokio::test]
async fn a_users_quota_does_not_count_a_stream_beside_its_files() {
    // The stream finds no inode, too few of them, no byte, and room for a part.
    for (bytes, inodes) in [(0, 0), (0, 2), (0, 3), (70_000, 9)] {
        let (fake, root) = cluster().await;
        let ann = root.with_cred(ANN);
        let limit = Limit::new(Some(200_000 + bytes), Some(3 + inodes));
        write(&root, "/home/one", 170_000).await;
        write(&root, "/home/two", 30_000).await;
        root.mkdir("/tmp", 0o777).await.unwrap();
        root.set_quota(Account::User(ANN.uid), limit, true).await.unwrap();
        let (mon, full) = night(&root, "mon", None).await;
        receive(&ann, "/tmp/far", &full).await.unwrap();
        root.rename("/home/two", "/home/one", RenameMode::Replace).await.unwrap();
        write(&root, "/home/three", 170_000).await;
        let (tue, step) = night(&root, "tue", Some(&mon)).await;
        receive(&ann, "/tmp/far", &step).await.unwrap();
        write(&root, "/home/four", 70_001).await;
        let refused = receive(&ann, "/tmp/far", &night(&root, "wed", Some(&tue)).await.1).await;
        assert_eq!(refused.unwrap_err().fs(), Some(FsError::Quota));
        assert_same(&root, "one", "/tmp/far").await;
        assert_same(&root, "three", "/tmp/far").await;
        let usage = root.quota(Account::User(ANN.uid)).await.unwrap().usage.unwrap();
        assert_eq!((usage.used, usage.inodes(), fake.violations()), (200_000, 3, Vec::new()));
    }
}

#[tokio::test]
async fn a_result_that_cannot_fit_leaves_the_inodes_of_an_overfull_quota_alone() {
    let (_fake, root) = cluster().await;
    write(&root, "/home/q/old", 7000).await;
    let (mon, full) = night(&root, "mon", None).await;
    receive(&root, "/far", &full).await.unwrap();
    root.unlink("/home/q/old").await.unwrap();
    write(&root, "/home/q/new", 9000).await;
    let (_, step) = night(&root, "tue", Some(&mon)).await;
    for (top, path) in [("/home/q", "/home/q/new"), ("/far", "/far/q/old")] {
        limit(&root, dir(&root, top).await, 5000).await;
        let before = root.stat(path).await.unwrap();
        let refused = match top {
            "/far" => receive(&root, top, &step).await,
            _ => root.roll_back(&mon, &Progress::default()).await,
        };
        assert_eq!(refused.unwrap_err().fs(), Some(FsError::Quota));
        assert_eq!(root.stat(path).await.unwrap(), before);
    }
}

#[tokio::test]
async fn a_full_inode_keeps_its_long_attributes_in_streams_clones_and_rollbacks() {
    let (fake, root) = cluster().await;
    write(&root, "/home/f", 9).await;
    let store = async |at: u8, len| {
        root.setxattr("/home/f", format!("security.{at:x}"), vec![at; len]).await.unwrap();
    };
    let assert_long = async |path: &str, long: std::ops::Range<u8>| {
        for at in 0..16 {
            let len = if long.contains(&at) { XATTR_VALUE_LEN_MAX } else { 1 };
            assert!(
                root.getxattr(path, format!("security.{at:x}")).await.unwrap() == vec![at; len],
                "{path}"
            );
        }
    };
    for at in 0..16 {
        store(at, if at == 0 { 1 } else { XATTR_VALUE_LEN_MAX }).await;
    }
    let (mon, full) = night(&root, "mon", None).await;
    // The first name fits only after the last one has shrunk.
    store(15, 1).await;
    store(0, XATTR_VALUE_LEN_MAX).await;
    let (_, step) = night(&root, "tue", Some(&mon)).await;
    receive(&root, "/far", &full).await.unwrap();
    receive(&root, "/far", &step).await.unwrap();
    assert_long("/far/f", 0..15).await;
    root.clone_snapshot(&mon, "/clone", &Progress::default()).await.unwrap();
    assert_long("/clone/f", 1..16).await;
    root.roll_back(&mon, &Progress::default()).await.unwrap();
    assert_long("/home/f", 1..16).await;
    assert_eq!(fake.violations(), Vec::<String>::new());
}

#[tokio::test]
async fn a_full_group_does_not_count_the_files_of_others_in_its_directory() {
    let (_fake, root) = cluster().await;
    write(&root, "/home/guest", 9000).await;
    set(&root, "/home", 0o2775, 0, 50).await;
    let (mon, _) = night(&root, "mon", None).await;
    root.unlink("/home/guest").await.unwrap();
    limit(&root, Account::Group(50), 1).await;
    root.roll_back(&mon, &Progress::default()).await.unwrap();
}

#[tokio::test]
async fn what_a_receive_or_a_rollback_removes_is_not_the_last_removal() {
    let (_fake, root) = cluster().await;
    root.set_trash("/", Some(Duration::from_secs(999))).await.unwrap();
    write(&root, "/home/text", 9).await;
    root.unlink("/home/text").await.unwrap();
    write(&root, "/home/db", 9).await;
    let (mon, full) = night(&root, "mon", None).await;
    receive(&root, "/far", &full).await.unwrap();
    write(&root, "/home/db-wal", 9).await;
    root.link("/home/db", "/home/link").await.unwrap();
    root.roll_back(&mon, &Progress::default()).await.unwrap();
    assert_eq!(root.restore_trash("/", &crate::RestoreOptions::default()).await.unwrap().restored, 1);
}

#[tokio::test]
async fn a_rollback_closes_a_file_before_it_leaves_a_private_directory() {
    let (fake, client) = cluster().await;
    write(&client, "/home/draft", 9).await;
    let (mon, _) = night(&client, "mon", None).await;
    client.mkdir("/home/private", 0o700).await.unwrap();
    client.rename("/home/draft", "/home/private/draft", RenameMode::Replace).await.unwrap();
    client.write("/home/private/draft", "secret").await.unwrap();
    once_there(&fake, "/home/draft", |world, _| end_sessions(world));
    client.roll_back(&mon, &Progress::default()).await.unwrap_err();
    assert_eq!(client.stat("/home/draft").await.unwrap().mode, 0o600);
}

#[tokio::test]
async fn a_directory_that_comes_back_or_is_replaced_keeps_its_settings() {
    let (fake, client) = cluster().await;
    write(&client, "/home/srv/db/rows", 9).await;
    limit(&client, dir(&client, "/home/srv/db").await, 99).await;
    client.set_snapshot_schedule("/home/srv/db", &[Period::new(Duration::from_mins(1), 2)]).await.unwrap();
    let (mon, full) = night(&client, "mon", None).await;
    receive(&client, "/far", &full).await.unwrap();
    limit(&client, dir(&client, "/far/srv/db").await, 77).await;
    client.remove_tree("/home/srv").await.unwrap();
    client.roll_back(&mon, &Progress::default()).await.unwrap();
    receive(&client, "/far", &night(&client, "tue", Some(&mon)).await.1).await.unwrap();
    for (path, bytes) in [("/home/srv/db", 99), ("/far/srv/db", 77)] {
        assert_eq!(client.quota(dir(&client, path).await).await.unwrap().limit.bytes, Some(bytes));
    }
    let db = find(&fake.world, "/home/srv/db").unwrap();
    assert!(client.snapshot_schedules().await.unwrap().iter().any(|schedule| schedule.dir == db));
    assert_eq!(fake.violations(), [""; 0]);
}

#[tokio::test]
async fn a_clone_keeps_the_group_or_its_rights_are_taken_away() {
    let (_fake, root) = cluster().await;
    root.mkdir("/tmp", 0o777).await.unwrap();
    let cases = [
        ("team", 0o640, 50, (0o640, 50)),
        ("other", 0o664, 51, (0o644, 7)),
        ("barred", 0o604, 51, (0o600, 7)),
    ];
    for (name, mode, gid, _) in cases {
        write(&root, &format!("/home/{name}"), 9).await;
        set(&root, &format!("/home/{name}"), mode, 8, gid).await;
    }
    let snapshot = night(&root, "mon", None).await.0;
    let member = Cred { groups: vec![50], ..ANN };
    root.with_cred(member).clone_snapshot(&snapshot, "/tmp/clone", &Progress::default()).await.unwrap();
    for (name, _, _, wanted) in cases {
        let attr = root.stat(format!("/tmp/clone/{name}")).await.unwrap();
        assert_eq!((attr.mode, attr.gid), wanted, "{name}");
    }
}

#[tokio::test]
async fn a_rollback_closes_a_directory_before_its_secrets_come_back() {
    let (fake, client) = cluster().await;
    write(&client, "/home/private/secret", 9).await;
    set(&client, "/home/private", 0o700, 0, 0).await;
    let (mon, _) = night(&client, "mon", None).await;
    client.unlink("/home/private/secret").await.unwrap();
    set(&client, "/home/private", 0o755, 0, 0).await;
    once_there(&fake, "/home/private/secret", |world, _| end_sessions(world));
    client.roll_back(&mon, &Progress::default()).await.unwrap_err();
    assert_eq!(client.stat("/home/private").await.unwrap().mode, 0o700);
}

#[test]
fn a_gap_is_found_in_any_order() {
    let origin = |day: u8| Origin { id: day.into(), name: day.to_string(), at: Timestamp(day.into()) };
    // Each stream is its base, or 0, and its snapshot.
    type Streams = &'static [(u8, u8)];
    let cases: [(Streams, Option<u8>); 8] = [
        (&[(0, 1), (1, 2), (2, 3)], None),
        (&[(0, 1), (1, 2), (3, 4), (4, 5)], Some(4)),
        (&[(1, 2), (2, 3)], None),
        (&[(1, 2), (3, 4)], Some(4)),
        (&[(1, 2), (1, 3)], None),
        (&[(2, 1)], None),
        (&[(1, 2), (0, 3), (3, 4)], None),
        (&[(0, 1), (3, 2), (2, 3)], Some(2)),
    ];
    for (streams, lacking) in cases {
        let header = |&(base, day): &(u8, u8)| Header::new(origin(day), (base > 0).then(|| origin(base)));
        let mut headers = Vec::from_iter(streams.iter().map(header));
        for _ in 0..headers.len() {
            headers.rotate_left(1);
            assert_eq!(
                gap(&headers).map(|at| headers[at].snapshot.id),
                lacking.map(u128::from),
                "{streams:?}"
            );
        }
    }
}
