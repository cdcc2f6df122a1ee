//! Decodes requests of clients, entries of the log and records of the view, and uses them on a namespace.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use bytes::Bytes;

use super::frozen;
use super::wire::{again, encoded};
use crate::namespace::{self, Command, MemoryView, Op, Reply, Txn};
use crate::types::feed::FeedUpdate;
use crate::types::mirrors::MirrorStep;
use crate::types::object_versions::{
    Delete, FindKey, LockChange, LockMode, ObjectKey, ObjectLock, PutVersion, Retention, SeenPath, VersionId,
    VersionListing, VersionsQuery, VersionsUpdate,
};
use crate::types::objects::{Body, Expect, Put};
use crate::types::seals::SealUpdate;
use crate::types::snapshots::SnapshotUpdate;
use crate::types::*;
use crate::wire::message::{KeepAlive, MetaRequest, PeerRequest, Reading, UpdateRequest};

/// When the namespace was founded, in nanoseconds since 1970.
const T0: i64 = 1_700_000_000_000_000_000;
/// The session that is open in the namespace.
const SESSION: SessionId = SessionId(1);
/// The directory that [`newest_story`] seals.
const BUCKET: InodeId = InodeId(5);
/// The directories that [`newest_story`] makes ends of mirrors.
const SOURCE: InodeId = InodeId(6);
const TARGET: InodeId = InodeId(7);

fn do_all(view: &mut MemoryView, commands: &[Command]) -> Vec<Reply> {
    let mut txn = Txn::new(&*view);
    let run = |command| namespace::apply(&mut txn, command).expect("a view in memory can be read");
    let replies = commands.iter().map(run).collect();
    let changes = txn.finish();
    view.store(&changes);
    replies
}

fn command(number: u64, op: Op) -> Command {
    Command { at: Timestamp(T0 + i64::try_from(number).unwrap_or(0)), op }
}

fn update(request: u64, cred: &Cred, update: Update) -> Command {
    let lowest_unanswered = RequestId(request.saturating_sub(3));
    let request = RequestId(request);
    command(
        request.0,
        Op::Client { session: SESSION, request, lowest_unanswered, cred: cred.clone(), update },
    )
}

fn name(text: &str) -> Name {
    Name::new(text).expect("a name")
}

fn make(parent: InodeId, of: &str, kind: FileKind, content: &'static [u8]) -> Update {
    Update::Make(MakeNode {
        parent,
        name: name(of),
        kind,
        umask: 0,
        mode: 0o755,
        rdev: 0,
        content: Bytes::from_static(content),
        exclusive: true,
    })
}

fn block(index: u64, len: u32) -> ExtentSource {
    let id = BlockId { session: SESSION, index };
    ExtentSource::Block {
        block: BlockRef { id, group: GroupId(1), len, checksum: Checksum(9) },
        block_offset: 0,
    }
}

fn publish(inode: u64, offset: u64, len: u64, source: ExtentSource) -> Update {
    Update::Publish(Publish {
        inode: InodeId(inode),
        extents: vec![Extent { offset, len, source }],
        grow_to: None,
        append: false,
        mtime: None,
    })
}

/// Updates of every kind, in an order in which they succeed; only the last one is refused. New inodes are 2,
/// 3, ...
fn story() -> Vec<(Cred, Update)> {
    let root = Cred::root();
    let other = Cred { uid: 5, gid: 6, groups: vec![7] };
    let range = |offset, len, mode| Update::Range(RangeChange { inode: InodeId(2), offset, len, mode });
    let rename = |from: &str, to: &str, mode| {
        Update::Rename(Rename {
            from_parent: ROOT_INODE,
            from_name: name(from),
            to_parent: ROOT_INODE,
            to_name: name(to),
            mode,
        })
    };
    let set = SetAttr { size: Some(5000), ..SetAttr::default() };
    let of_root = [
        make(ROOT_INODE, "file", FileKind::File, b"first bytes"),
        make(ROOT_INODE, "dir", FileKind::Dir, b""),
        make(InodeId(3), "link", FileKind::Symlink, b"../file"),
        publish(2, 0, 4096, block(1, 4096)),
        publish(2, 100, 7, ExtentSource::Inline(Bytes::from_static(b"7 bytes"))),
        publish(2, 1 << 20, 4096, block(2, 4096)),
        range(0, 8192, FallocateMode::Allocate),
        range(4096, 4096, FallocateMode::Collapse),
        range(4096, 8192, FallocateMode::Insert),
        range(10, 20, FallocateMode::Punch),
        range(0, 30, FallocateMode::ZeroKeepSize),
        Update::SetAttrs(SetAttrs { inode: InodeId(2), set, by_handle: false }),
        Update::Link(Link { inode: InodeId(2), parent: InodeId(3), name: name("hard") }),
        Update::SetXattr(SetXattr {
            inode: InodeId(2),
            name: Bytes::from_static(b"user.a"),
            value: Bytes::from_static(b"value"),
            mode: XattrMode::Any,
        }),
        Update::Clone(CloneRange {
            from: InodeId(2),
            from_offset: 90,
            to: InodeId(2),
            to_offset: 3 << 20,
            len: 1000,
        }),
        Update::MakeUnnamed(MakeUnnamed { parent: InodeId(3), mode: 0o600, umask: 0o022, linkable: true }),
        rename("dir", "other", RenameMode::NoReplace),
        rename("other", "file", RenameMode::Exchange),
        Update::Unlink(Unlink { parent: ROOT_INODE, name: name("other"), dir: false }),
        Update::RemoveXattr(RemoveXattr { inode: InodeId(2), name: Bytes::from_static(b"user.a") }),
    ];
    let mut all: Vec<_> = of_root.into_iter().map(|update| (root.clone(), update)).collect();
    all.push((other, make(ROOT_INODE, "theirs", FileKind::Fifo, b"")));
    all
}

/// Updates that need the newest format level, in an order in which they succeed.
fn newest_story() -> Vec<Update> {
    let key = ObjectKey::new(BUCKET, &[name("k")], false);
    let now = Timestamp(T0);
    let extents = vec![Extent { offset: 0, len: 2, source: ExtentSource::Inline(Bytes::from_static(b"ab")) }];
    let put = |retention| {
        let expect = Expect::Any;
        let body = Body::Extents(extents.clone());
        let put =
            Put { parent: BUCKET, name: name("k"), below: vec![], expect, body, umask: 0, notes: vec![] };
        let lock = ObjectLock { retention, hold: None };
        VersionsUpdate::Put(PutVersion { key: key.clone(), put, sources: Vec::new(), lock, now })
    };
    let names = vec![Unlink { parent: BUCKET, name: name("k"), dir: false }];
    let seen = SeenPath { names, ..SeenPath::default() };
    let versions = [
        VersionsUpdate::Seal(SealUpdate::Allow(ROOT_INODE, true)),
        VersionsUpdate::Seal(SealUpdate::Step { dir: BUCKET, is_suspended: true, waits_for_mounts: false }),
        put(None),
        VersionsUpdate::Seal(SealUpdate::Step { dir: BUCKET, is_suspended: false, waits_for_mounts: false }),
        VersionsUpdate::ConfigureLock(BUCKET, None),
        VersionsUpdate::LimitCompliance(30),
        put(Some(Retention { mode: LockMode::Compliance, until: now.plus_millis(60_000) })),
        VersionsUpdate::Lock { key: key.clone(), version: None, change: LockChange::Hold(true), now },
        VersionsUpdate::Delete(Delete { key, version: None, expect: Expect::Any, bypass: None, now, seen }),
        VersionsUpdate::Seal(SealUpdate::Step {
            dir: InodeId(3),
            is_suspended: false,
            waits_for_mounts: true,
        }),
    ];
    let inline = Publish { inode: InodeId(2), extents, grow_to: None, append: false, mtime: None };
    let mut all = Vec::from_iter(story().into_iter().take(4).map(|(_, update)| update));
    all.extend(["bucket", "source", "target"].map(|dir| make(ROOT_INODE, dir, FileKind::Dir, b"")));
    // The frozen steps name the target's mirror.
    for (dir, id) in [(SOURCE, 1), (TARGET, 1 << 100)] {
        all.push(mirror_step(dir, MirrorStep::SetUp { id, peer: "p".into(), is_target: dir == TARGET }));
    }
    all.extend([Update::Feed(FeedUpdate::Audit(ROOT_INODE)), Update::PublishInline(inline)]);
    all.extend(versions.map(|update| Update::Versions(Box::new(update))));
    all
}

fn mirror_step(dir: InodeId, step: MirrorStep) -> Update {
    Update::Snapshot(Box::new(SnapshotUpdate::Mirror(dir, step)))
}

/// Each step of a mirror at an end, with an attempt to change the end after each.
fn mirror_story(dir: InodeId) -> Vec<(Cred, Update)> {
    let steps = frozen::values("mirrors", "MirrorStep").into_iter().enumerate();
    let all = steps
        .flat_map(|(at, step)| [mirror_step(dir, step), make(dir, &at.to_string(), FileKind::File, b"x")]);
    all.map(|update| (Cred::root(), update)).collect()
}

/// An update of each variant, and those that fit the newest namespace.
fn further_updates() -> Vec<(Cred, Update)> {
    let mut versions = frozen::values::<VersionsUpdate>("object_versions", "VersionsUpdate");
    versions.extend(frozen::values("seals", "SealUpdate").into_iter().map(VersionsUpdate::Seal));
    let mut all = [newest_story(), frozen::values("update", "Update")].concat();
    all.extend(versions.into_iter().map(|update| Update::Versions(Box::new(update))));
    all.into_iter().map(|update| (Cred::root(), update)).collect()
}

/// The queries about the bucket of [`newest_story`].
fn version_queries() -> Vec<Query> {
    let bucket = vec![name("bucket")];
    let names = vec![name("k")];
    let version = Some(VersionId::Null);
    let all = [
        (ROOT_INODE, VersionsQuery::Find(FindKey { bucket, names, version, ..FindKey::default() })),
        (BUCKET, VersionsQuery::List(VersionListing::all())),
        (ROOT_INODE, VersionsQuery::Buckets(None)),
        (ROOT_INODE, VersionsQuery::LockRules),
        (ROOT_INODE, VersionsQuery::Allowances),
        (ROOT_INODE, VersionsQuery::Owns(KeySerial(1), SESSION)),
    ];
    all.into_iter().map(|(dir, query)| Query::Versions(dir, Box::new(query))).collect()
}

fn founding() -> Vec<Command> {
    let spec = |id: u64| NodeSpec {
        node: NodeId(id),
        name: format!("data-{id}"),
        address: NodeAddress(format!("d{id}:1")),
        http: NodeAddress(format!("d{id}:2")),
        domain: DomainLabel(format!("host-{id}")),
        capacity: Capacity { total: 3 << 40, free: 3 << 40, block_count: 0 },
    };
    let group = Group { group: GroupId(1), members: vec![NodeId(11), NodeId(12)] };
    let open = OpenSession { ttl_ms: 9000, label: "fuzz".into() };
    let ops = [
        Op::Found { cluster: ClusterId(1), hash_seed: 42, layout: Layout::default() },
        Op::RegisterData(spec(11)),
        Op::RegisterData(spec(12)),
        Op::PutGroups(vec![group]),
        Op::Client {
            session: SessionId(0),
            request: RequestId(0),
            lowest_unanswered: RequestId(0),
            cred: Cred::root(),
            update: Update::OpenSession(open),
        },
    ];
    ops.into_iter().map(|op| command(0, op)).collect()
}

/// Three namespaces: just founded with a session, after [`story`], and after [`newest_story`].
fn worlds() -> &'static [MemoryView; 3] {
    static WORLDS: OnceLock<[MemoryView; 3]> = OnceLock::new();
    WORLDS.get_or_init(|| {
        let mut empty = MemoryView::default();
        do_all(&mut empty, &founding());
        let mut full = empty.clone();
        let commands = (1..).zip(story()).map(|(number, (cred, what))| update(number, &cred, what));
        let replies = do_all(&mut full, &commands.collect::<Vec<_>>());
        // The last update is from a user without the permission.
        let refused: Vec<_> = replies.iter().enumerate().filter(|(_, reply)| reply.is_err()).collect();
        assert_eq!(refused, [(replies.len() - 1, &Err(FsError::Denied))], "the story makes sense");
        let mut newest = empty.clone();
        let mut commands = vec![command(0, Op::RaiseLevel(Level::NEWEST))];
        commands.extend((1..).zip(newest_story()).map(|(number, what)| update(number, &Cred::root(), what)));
        let replies = do_all(&mut newest, &commands);
        let has_locks = namespace::has_locked_versions(&newest).expect("a view in memory can be read");
        assert!(has_locks && replies.iter().all(Result::is_ok), "{replies:?}");
        let ends =
            replies.iter().filter(|reply| matches!(reply, Ok(UpdateReply::Mirror(end)) if end.is_ok()));
        assert_eq!(ends.count(), 2, "{replies:?}");
        [empty, full, newest]
    })
}

fn must_be_whole(view: &MemoryView) {
    let violations = namespace::check(view).expect("a view in memory can be read");
    assert!(violations.is_empty(), "{violations:?}");
}

/// A request from a client: queries are answered, updates are applied.
pub(super) fn request(input: &[u8]) {
    if let Some(PeerRequest::Forward(inner)) = again::<PeerRequest>(input) {
        drop(again::<MetaRequest>(&inner));
    }
    match again::<MetaRequest>(input) {
        Some(MetaRequest::Query { cred, query, .. }) => {
            for world in &worlds()[1..] {
                let answer = namespace::query(world, &cred, &query).expect("a view in memory can be read");
                codec::encode(&answer).expect("an answer can be sent");
            }
        }
        Some(MetaRequest::Update(UpdateRequest { cred, update, .. })) => one_update(&cred, &update),
        Some(MetaRequest::Attributed(_, inner)) => drop(again::<MetaRequest>(&inner)),
        Some(MetaRequest::Fates { blocks }) => {
            namespace::block_refs(&worlds()[1], &blocks).expect("a view in memory can be read");
        }
        _ => {}
    }
}

fn one_update(cred: &Cred, what: &Update) {
    for world in &worlds()[1..] {
        let mut view = world.clone();
        do_all(&mut view, &[update(1000, cred, what.clone())]);
        must_be_whole(&view);
    }
}

pub(super) fn request_seeds() -> Vec<Vec<u8>> {
    let queries = [
        Query::Lookup { parent: ROOT_INODE, name: name("file") },
        Query::Walk { start: ROOT_INODE, names: vec![name("file"), name("link")] },
        Query::Steps { start: ROOT_INODE, names: vec![name("dir"), name("file")] },
        Query::Here { start: ROOT_INODE, names: vec![name("dir"), name("file")] },
        Query::ReadDir { inode: ROOT_INODE, after: Cookie(0), limit: 9, with_attrs: true },
        Query::List { inode: ROOT_INODE, after: Cookie(0), limit: 9 },
        Query::Extents { inode: InodeId(2), offset: 5, len: u64::MAX, limit: 9 },
        Query::ListXattr { inode: InodeId(2) },
        Query::ReadLink { inode: InodeId(4) },
        Query::StatFs,
        Query::Map { newer_than: Epoch(0) },
    ];
    let queries =
        queries.into_iter().chain(version_queries()).chain(frozen::values::<Query>("query", "Query"));
    let queries = queries.map(|query| MetaRequest::Query {
        cred: Cred::root(),
        query,
        epoch: Epoch(1),
        reading: Reading::Exact,
    });
    let updates = (1..).zip([story(), further_updates()].concat()).map(|(number, (cred, update))| {
        let request = RequestId(number);
        let lowest_unanswered = RequestId(1);
        MetaRequest::Update(UpdateRequest { session: SESSION, request, lowest_unanswered, cred, update })
    });
    let id = BlockId { session: SESSION, index: 1 };
    let others = [
        MetaRequest::KeepAlive(KeepAlive { session: SESSION, handles: vec![(InodeId(2), true)] }),
        MetaRequest::Fates { blocks: vec![id] },
        MetaRequest::Blocks { node: Some(NodeId(11)), after: Some(id), limit: 3 },
    ];
    let mut seeds = encoded(queries.chain(updates).chain(others));
    let inner = seeds.first().cloned().unwrap_or_default();
    seeds.extend(encoded([PeerRequest::Forward(inner.into())]));
    seeds.extend(frozen::bytes(&["meta_request", "peer_request"]));
    seeds
}

/// An entry of the raft log.
pub(super) fn commands(input: &[u8]) {
    drop(again::<Vec<Command>>(input));
}

pub(super) fn commands_seeds() -> Vec<Vec<u8>> {
    encoded(frozen::values("op", "Op").into_iter().map(|op| vec![command(0, op)]).chain([founding()]))
}

/// Any updates of clients, in any order: each gets a reply, and all invariants hold afterwards.
pub(super) fn updates(input: &[u8]) {
    let Some(updates) = again::<Vec<(Cred, Update)>>(input) else { return };
    for world in worlds() {
        let mut view = world.clone();
        let commands: Vec<Command> = (100..)
            .zip(&updates)
            .filter(|(_, (_, what))| !matches!(what, Update::CloseSession))
            .map(|(number, (cred, what))| update(number, cred, what.clone()))
            .collect();
        do_all(&mut view, &commands);
        must_be_whole(&view);
    }
}

pub(super) fn updates_seeds() -> Vec<Vec<u8>> {
    let story = story();
    let windows = story.windows(3).map(<[_]>::to_vec).collect::<Vec<_>>();
    let stories = [story, mirror_story(SOURCE), mirror_story(TARGET)];
    [encoded(stories), encoded(windows), encoded(further_updates().chunks(3))].concat()
}

/// Records of a damaged or foreign view: reading them may give errors, but must not panic.
pub(super) fn records(input: &[u8]) {
    let Ok(records) = codec::decode::<BTreeMap<Vec<u8>, Bytes>>(input) else { return };
    for (key, value) in &records {
        drop((namespace::dump_record(key, value), namespace::dumped_lineage(key, value)));
        drop((namespace::dumped_block(key, value), namespace::dumped_retention(key, value)));
    }
    for world in &worlds()[1..] {
        read_with(world.clone(), records.clone());
    }
}

fn read_with(mut view: MemoryView, records: BTreeMap<Vec<u8>, Bytes>) {
    view.records.extend(records);
    drop((namespace::sites::sites(&view), namespace::sites::waivers(&view, 100)));
    // The frozen keys have session 6 and inode 14.
    let waiver = sites::Waiver { session: SessionId(6), entered: Epoch(1) };
    drop(namespace::sites::is_returned_by(&view, waiver));
    drop((namespace::clients::fences(&view), namespace::clients::contests(&view, 100)));
    drop(namespace::yielded_claims(&view, InodeId(14)));
    drop(namespace::check(&view));
    drop(namespace::map(&view));
    drop(namespace::superblock(&view));
    drop(namespace::sessions(&view));
    drop(namespace::orphans(&view, None, 100));
    drop(namespace::blocks(&view, None, 100));
    drop(namespace::reclaim_queue(&view, None, 100));
    let root = Cred::root();
    for query in version_queries() {
        drop(namespace::query(&view, &root, &query));
    }
    for inode in [ROOT_INODE, InodeId(2), InodeId(3), InodeId(4)] {
        for query in [
            Query::GetAttr { inode },
            Query::ReadDir { inode, after: Cookie(0), limit: 100, with_attrs: true },
            Query::Extents { inode, offset: 0, len: u64::MAX, limit: 100 },
            Query::ReadLink { inode },
            Query::ListXattr { inode },
            Query::Parent { inode },
        ] {
            drop(namespace::query(&view, &root, &query));
        }
    }
}

pub(super) fn records_seeds() -> Vec<Vec<u8>> {
    let all = worlds()[1]
        .records
        .iter()
        .chain(&worlds()[2].records)
        .map(|(key, value)| BTreeMap::from([(key, value)]));
    let mut seeds = encoded(all);
    seeds.extend(encoded([&worlds()[1].records, &worlds()[2].records]));
    let values = [frozen::named("records"), frozen::named("values")].concat();
    for (table, key) in [frozen::named("keys"), frozen::named("site_keys")].concat() {
        let fitting = values.iter().filter(|(of, _)| of.starts_with(&table));
        seeds.extend(encoded(fitting.map(|(_, value)| BTreeMap::from([(&key, value)]))));
    }
    seeds
}
