//! A bound key can use what it is bound to, also after a failover. It can use nothing else, whatever inode
//! numbers its requests name.

use pohmelfs::{Client, ClientError, OpenOptions};
use pohmelfs_base::types::*;
use pohmelfs_base::wire::Role;
use pohmelfs_base::wire::claims::ClaimsRequest;
use pohmelfs_base::wire::message::{KeepAlive, MetaRequest};
use pohmelfs_base::wire::rights::{Denial, RightsRequest};
use pohmelfs_kit::keyed::{Keyed, key, key_for};
use pohmelfs_kit::node::program_at;
use pohmelfs_kit::until;
use rustix::io::Errno;

use super::caller::{Caller, assert_denied, query, update};

const CONTENT: &[u8] = &[7; 20_000];

pub fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

#[track_caller]
fn fails<T>(result: Result<T, ClientError>, errno: Errno) {
    let error = result.map(drop).unwrap_err();
    assert_eq!(error.errno(), errno.raw_os_error(), "{error}");
}

async fn inode(client: &Client, path: &str) -> InodeId {
    client.lstat(path).await.unwrap().inode
}

pub async fn give(admin: &Client, path: &str, uid: u32, mode: u32) {
    let set = SetAttr { uid: Some(uid), gid: Some(uid), mode: Some(mode), ..SetAttr::default() };
    admin.setattr_at(inode(admin, path).await, set, false).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn bound_keys_stay_within_their_bounds() {
    let (mut keyed, admin) = Keyed::start(3, 1).await;
    for dir in ["/home/photos", "/home/secret"] {
        admin.mkdir_all(dir, 0o755).await.unwrap();
        admin.write(format!("{dir}/a"), CONTENT).await.unwrap();
    }
    let key = key_for("/home/photos");
    let photos = keyed.client(&key).await;
    paths(&keyed, &admin, &photos).await;
    guessed_inodes(&keyed, &admin, &photos, &key).await;
    foreign_sessions(&keyed, &admin).await;
    reading_only(&keyed).await;
    users(&keyed, &admin).await;
    commands(&keyed, &key);

    // An open file stays usable after it has lost its name, and after a change of leader.
    let open = photos.open("/home/photos/a", OpenOptions::writing()).await.unwrap();
    admin.unlink("/home/photos/a").await.unwrap();
    let leader = keyed.cluster.leader().await;
    keyed.cluster.nodes[leader].kill();
    open.write_at(20_000, CONTENT.into()).await.unwrap();
    open.flush().await.unwrap();
    assert_eq!(open.read_at(10_000, 20_000).await.unwrap(), CONTENT);
    fails(photos.getattr(inode(&admin, "/home/secret/a").await).await, Errno::ACCESS);
}

async fn paths(keyed: &Keyed, admin: &Client, photos: &Client) {
    let dir = photos.mkdir_all("/home/photos/x/y", 0o755).await.unwrap().inode;
    photos.copy("/home/photos/a", "/home/photos/x/y/b").await.unwrap();
    assert_eq!(photos.read("/home/photos/../photos/x/y/b").await.unwrap(), CONTENT);
    photos.symlink_at(dir, name("out"), &b"/home/secret/a"[..]).await.unwrap();
    for path in ["/home/secret/a", "/home/missing", "/home/photos/../secret/a", "/home/photos/x/y/out"] {
        fails(photos.read(path).await, Errno::ACCESS);
    }
    fails(photos.write("/new", "x").await, Errno::ACCESS);
    fails(photos.rmdir("/home/photos").await, Errno::ACCESS);
    // A hard link inside the key's directory gives access to a file. A subdirectory that is moved out is no
    // longer accessible.
    admin.write("/home/secret/shared", CONTENT).await.unwrap();
    admin.link_at(inode(admin, "/home/secret/shared").await, dir, name("shared")).await.unwrap();
    assert_eq!(photos.read("/home/photos/x/y/shared").await.unwrap(), CONTENT);
    admin.rename("/home/photos/x", "/home/secret/x", RenameMode::Replace).await.unwrap();
    fails(photos.lookup(dir, &name("b")).await, Errno::ACCESS);
    fails(photos.parent_of(dir).await, Errno::ACCESS);
    // A key whose path leads through a file (`/home/secret/a`) gives no access to that file.
    let lost = keyed.client(&key_for("/home/secret/a/b")).await;
    assert!(lost.read("/home/secret/a").await.unwrap_err().to_string().contains("no such directory"));
}

/// Each kind of query and update that names `inode`. The key may use the directory `dir` and the file `own`.
pub fn naming(inode: InodeId, dir: InodeId, own: InodeId, session: SessionId) -> Vec<MetaRequest> {
    let owner = LockOwner { kind: LockKind::Flock, id: 1 };
    let lock = Lock { inode, owner, pid: 1, range: LockRange::WHOLE, write: false, wait: false };
    let a = || name("a");
    let xattr = || bytes::Bytes::from("user.a");
    let queries = [
        Query::Lookup { parent: inode, name: a() },
        Query::Walk { start: inode, names: vec![a()] },
        Query::Steps { start: inode, names: vec![a()] },
        Query::Here { start: inode, names: vec![a()] },
        Query::Permissions { start: inode, name: Some(a()) },
        Query::Access { inode, access: Access::READ },
        Query::ReadLink { inode },
        Query::ReadDir { inode, after: Cookie(0), limit: 9, with_attrs: false },
        Query::List { inode, after: Cookie(0), limit: 9 },
        Query::GetXattr { inode, name: xattr() },
        Query::ListXattr { inode },
        Query::Extents { inode, offset: 0, len: 9, limit: 9 },
        Query::Cuts { inode, size: 0 },
        Query::TestLock { session, lock },
        Query::LockWaits { inode, session, request: RequestId(1) },
    ];
    let kind = FileKind::File;
    let mode = RenameMode::Exchange;
    let content = xattr();
    let make =
        MakeNode { parent: inode, name: a(), kind, mode: 0, umask: 0, rdev: 0, content, exclusive: false };
    let rename =
        |from_parent, to_parent| Rename { from_parent, from_name: a(), to_parent, to_name: a(), mode };
    let clone = |from, to| Update::Clone(CloneRange { from, from_offset: 0, to, to_offset: 0, len: 0 });
    let replace = |from, inode| {
        Update::Replace(Replace { inode, contents: NewContents::Of(from), mode: None, mtime: None })
    };
    let set = |set| Update::SetAttrs(SetAttrs { inode, set, by_handle: true });
    let read = |inode| Accessed { inode, before: Timestamp(0), at: Timestamp(1) };
    let updates = [
        Update::Make(make.clone()),
        Update::MakeClaimed { make, number: 1 },
        Update::MakeUnnamed(MakeUnnamed { parent: inode, mode: 0, umask: 0, linkable: true }),
        set(SetAttr { size: Some(0), ..SetAttr::default() }),
        set(SetAttr { mode: Some(0o777), ..SetAttr::default() }),
        Update::Link(Link { inode, parent: dir, name: name("b") }),
        Update::Link(Link { inode: own, parent: inode, name: name("b") }),
        Update::Unlink(Unlink { parent: inode, name: a(), dir: false }),
        Update::UnlinkBy(Unlink { parent: inode, name: a(), dir: false }, Default::default()),
        Update::UnlinkMany([dir, inode].map(|parent| Unlink { parent, name: a(), dir: false }).into()),
        Update::Accessed([own, inode].map(read).into()),
        Update::Rename(rename(inode, dir)),
        Update::RenameWithWhiteout(rename(dir, inode)),
        Update::SetXattr(SetXattr { inode, name: xattr(), value: xattr(), mode: XattrMode::Any }),
        Update::RemoveXattr(RemoveXattr { inode, name: xattr() }),
        Update::Publish(Publish { inode, extents: Vec::new(), grow_to: Some(9), append: false, mtime: None }),
        Update::Range(RangeChange { inode, offset: 0, len: 9, mode: FallocateMode::Punch }),
        clone(inode, own),
        clone(own, inode),
        replace(inode, own),
        replace(own, inode),
        Update::Lock(lock),
        Update::Claim { inode, number: 1 },
        Update::ClaimRanges(inode, RangeClaim::Begin { number: 1, range: 0..9, or_whole: false }),
    ];
    let recall = MetaRequest::Claims(ClaimsRequest::Recall(vec![Claim { session, number: 1, inode }]));
    queries.map(query).into_iter().chain(updates.map(|u| update(session, u))).chain([recall]).collect()
}

async fn guessed_inodes(keyed: &Keyed, admin: &Client, photos: &Client, key: &KeyInfo) {
    let caller = Caller::new(keyed, keyed.cluster.follower().await, key, Role::Client);
    let dir = inode(admin, "/home/photos").await;
    let own = inode(admin, "/home/photos/a").await;
    let (_, tokens) = caller.meta(&query(Query::Lookup { parent: dir, name: name("a") }), &[]).await.unwrap();
    caller.meta(&query(Query::GetAttr { inode: own }), &tokens).await.unwrap();
    let session = photos.session_id().unwrap();
    for path in ["/", "/home", "/home/secret", "/home/secret/a"] {
        let guessed = inode(admin, path).await;
        let altered = Token { scope: Scope::File(guessed), ..tokens[0] };
        for request in naming(guessed, dir, own, session) {
            assert_denied(caller.meta(&request, &[tokens[0], altered]).await, Denial::Forbidden);
        }
    }
    fails(photos.policy(inode(admin, "/home/secret").await).await, Errno::ACCESS);
    fails(photos.getattr(InodeId(1 << 40)).await, Errno::STALE);
    let extents = admin.extents_page(inode(admin, "/home/secret/a").await, 0, 9).await.unwrap().extents;
    let foreign = Publish { inode: own, extents, grow_to: None, append: false, mtime: None };
    assert_denied(caller.meta(&update(session, Update::Publish(foreign)), &tokens).await, Denial::Forbidden);
}

async fn foreign_sessions(keyed: &Keyed, admin: &Client) {
    let caller = Caller::new(keyed, keyed.cluster.follower().await, &key(KeyRole::Client), Role::Client);
    let session = admin.session_id().unwrap();
    for request in [
        update(session, Update::CloseSession),
        MetaRequest::KeepAlive(KeepAlive { session, handles: Vec::new() }),
        MetaRequest::Claims(ClaimsRequest::Watch(session)),
        MetaRequest::Claims(ClaimsRequest::End(vec![Claim { session, number: 1, inode: ROOT_INODE }])),
        MetaRequest::Rights(RightsRequest::Tokens(session)),
    ] {
        assert_denied(caller.meta(&request, &[]).await, Denial::Forbidden);
    }
}

async fn reading_only(keyed: &Keyed) {
    for key in [key(KeyRole::Client), key_for("/home")] {
        let reader = keyed.client(&KeyInfo { read_only: true, ..key }).await;
        assert_eq!(reader.read("/home/secret/a").await.unwrap(), CONTENT);
        fails(reader.open("/home/secret/a", OpenOptions::writing()).await, Errno::ROFS);
        fails(reader.write("/home/new", CONTENT).await, Errno::ROFS);
        fails(reader.unlink("/home/secret/a").await, Errno::ROFS);
    }
}

async fn users(keyed: &Keyed, admin: &Client) {
    admin.mkdir("/tmp", 0o1777).await.unwrap();
    give(admin, "/home/secret", 0, 0o700).await;
    for (path, uid, mode) in
        [("/tmp/roots", 0, 0o660), ("/tmp/public", 0, 0o644), ("/tmp/theirs", 2000, 0o600)]
    {
        admin.write(path, CONTENT).await.unwrap();
        give(admin, path, uid, mode).await;
    }
    let one = KeyUsers::Only { uid: 1000, gid: 1000 };
    for (users, uid) in [(one, 1000), (KeyUsers::SquashRoot, KeyUsers::NOBODY)] {
        let client = keyed.client(&KeyInfo { users, ..key(KeyRole::Client) }).await;
        let client = client.with_cred(Cred::vouched(0, 0, vec![0]));
        client.write("/tmp/made", CONTENT).await.unwrap();
        let made = client.unlink("/tmp/made").await.unwrap().unwrap();
        assert_eq!((made.uid, made.gid), (uid, uid));
        assert_eq!(client.read("/tmp/public").await.unwrap(), CONTENT);
        fails(client.read("/tmp/theirs").await, Errno::ACCESS);
        fails(client.unlink("/tmp/public").await, Errno::PERM);
        // These calls normally follow an open, which has checked the permissions. They are refused too.
        fails(client.extents_page(inode(&client, "/tmp/roots").await, 0, 9).await, Errno::ACCESS);
        let cut = SetAttr { size: Some(0), ..SetAttr::default() };
        fails(client.setattr_at(inode(&client, "/tmp/public").await, cut, true).await, Errno::ACCESS);
        // The modes of these two inodes let everybody read, but only root may enter their directory.
        for path in ["/home/secret/a", "/home/secret/x"] {
            fails(client.getattr(inode(admin, path).await).await, Errno::ACCESS);
        }
        let owner = client.with_cred(Cred { uid: 2000, gid: 2000, groups: Vec::new() });
        assert_eq!(owner.read("/tmp/theirs").await.is_ok(), users == KeyUsers::SquashRoot);
    }
}

/// Changes `dir` through a write-back client until that client holds the directory.
async fn take(holder: &Client, dir: &str) {
    let logged = holder.write_back_use().changes;
    until("a logged change", async || {
        holder.write(format!("{dir}/busy"), "x").await.unwrap();
        holder.unlink(format!("{dir}/busy")).await.unwrap();
        (holder.write_back_use().changes > logged).then_some(()).ok_or_else(String::new)
    })
    .await;
}

/// A confined client must recall what a holder has not sent yet, like every other client.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of a_bound_key_reads_what_another_client_holds"]
async fn a_confined_key_sees_the_changes_of_a_holder_at_once() {
    let (keyed, admin) = Keyed::start(1, 1).await;
    let holder = keyed.client(&key(KeyRole::Client)).await;
    assert!(holder.start_write_back());
    for (home, is_made_before) in [("/above", true), ("/missing", false)] {
        let dir = format!("{home}/photos");
        admin.mkdir_all(if is_made_before { &dir } else { home }, 0o755).await.unwrap();
        let photos = keyed.client(&key_for(&dir)).await;
        take(&holder, home).await;
        holder.mkdir_all(&dir, 0o755).await.unwrap();
        photos.stat(&dir).await.unwrap();
    }
    admin.mkdir("/photos", 0o755).await.unwrap();
    let photos = keyed.client(&key_for("/photos")).await;
    take(&holder, "/photos").await;
    for name in ["/photos/a", "/photos/b"] {
        holder.write(name, CONTENT).await.unwrap();
    }
    assert_eq!(photos.read("/photos/a").await.unwrap(), CONTENT);

    // A listing does not recall the listed files from their holder. So a reply can name an inode that is
    // still delegated, and such a reply must carry tokens too.
    let caller = Caller::new(&keyed, 0, &key_for("/photos"), Role::Client);
    let dir = inode(&admin, "/photos").await;
    let (_, tokens) = caller.meta(&query(Query::Lookup { parent: dir, name: name("b") }), &[]).await.unwrap();
    assert_eq!(tokens.len(), 1);
}

fn commands(keyed: &Keyed, key: &KeyInfo) {
    let run = |line: &str| {
        let mut command = program_at(&keyed.place(key));
        let output = command.current_dir(keyed.cluster.root()).args(line.split(' ')).output().unwrap();
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    for line in [
        "fs get -r /home/photos copy",
        "fs put -r copy /home/photos/copy",
        "fs ls -l /home/photos/copy",
        "fs du /home/photos",
        "fs rm -r /home/photos/copy",
        "fs df",
        "locate /home/photos/a",
        "policy get /home/photos",
    ] {
        let (is_done, said) = run(line);
        assert!(is_done, "{line}: {said}");
    }
    for (line, cause) in [("fs ls /", "is bound to /home/photos"), ("check", "an admin's key")] {
        let (is_done, said) = run(line);
        assert!(!is_done && said.contains(cause), "{line}: {said}");
    }
}
