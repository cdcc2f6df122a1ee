//! Frozen bytes of the keys and records of the namespace. See `crate::golden`.
//!
//! Holds: every table that `keys.rs` names has a key and a value here.

use std::collections::BTreeSet;
use std::path::Path;

use bytes::Bytes;

use super::clients::records as clients;
use super::contents::routes::BlockRoute;
use super::contents::{dump_history, dump_retention, pending, staged};
use super::dentry::HashRule;
use super::edits::records as edits;
use super::holders::{inode_lists, reserved_ids, writers};
use super::locks::claims::{LockClaim, LockClaims};
use super::locks::{LockCount, Standing, StoredLock, Waiting};
use super::ops::fixture::Bench;
use super::restore::{Lineage, Restored};
use super::servers::{machines, rate_limit, signatures, tiers};
use super::store::acl::{Extended, Named};
use super::store::records::tests::sample_inode;
use super::store::records::*;
use super::store::{acl, keys, object_locks, seal_records, site_records, version_records};
use super::{BlockUse, Op, View, block_refs};
use crate::golden::{self, Sample};
use crate::types::pending::{CrawlSchedule, Dirty};
use crate::types::*;

fn of<T: Record + PartialEq + std::fmt::Debug>(what: &str, record: &T) -> Sample {
    let bytes = record.encode();
    assert_eq!(T::decode(&bytes).unwrap(), *record);
    (if what.is_empty() { T::NAME.to_owned() } else { format!("{} ({what})", T::NAME) }, bytes.to_vec())
}

fn of_inode(what: &str, inode: &Inode) -> Sample {
    let bytes = inode.encode();
    assert_eq!(Inode::decode(&bytes).unwrap(), *inode);
    (format!("inode ({what})"), bytes.to_vec())
}

fn block() -> BlockRef {
    let id = BlockId { session: SessionId(1), index: 2 };
    BlockRef { id, group: GroupId(3), len: 1000, checksum: Checksum(0xdead_beef) }
}

fn superblock() -> Superblock {
    Superblock {
        cluster: ClusterId(0x0102),
        hash_seed: 3,
        hash_bits: 63,
        layout: Layout::default(),
        epoch: Epoch(4),
        newest: Timestamp(5),
        next_inode: InodeId(6),
        next_session: SessionId(7),
        inode_count: 8,
        used: 9,
        restoring: None,
    }
}

/// Samples of restores: one in progress, before and after the superblock of the dump arrived, and one that
/// has ended.
fn restores() -> Vec<Sample> {
    let tally = Tally { records: 70_000, hash: StateHash(0xabcd) };
    let dump = DumpStamp { cluster: ClusterId(0x0304), index: LogIndex(300), taken: Timestamp(5), tally };
    let restoring = Restoring {
        dump,
        floor: 1 << 50,
        next: 7,
        tally: Tally { records: 300, hash: StateHash(0xef) },
        last_key: Bytes::from_static(&[2, 0, 9]),
        superblock: None,
    };
    let with = |restoring| Superblock { restoring: Some(Box::new(restoring)), ..superblock() };
    let restored = Restored {
        cluster: ClusterId(0x0304),
        dump: StateHash(0xabcd),
        index: LogIndex(300),
        floor: 1 << 50,
        at: Timestamp(6),
    };
    vec![
        of("a restore has begun", &with(restoring.clone())),
        of("while it is restored", &with(Restoring { superblock: Some(superblock()), ..restoring })),
        of("", &Lineage { restored: vec![restored] }),
    ]
}

fn samples() -> Vec<Sample> {
    let dumps = dump_retention::Dumps {
        last: Timestamp(9),
        before: Timestamp(8),
        next_session: SessionId(7),
        next_indexes: [(SessionId(5), 6)].into(),
    };
    let backups = dump_history::Backups {
        ran_ms: 300,
        is_restored: true,
        expired: Timestamp(2),
        marks: vec![(Timestamp(3), 4)],
        completed: dump_history::Completed { before: Timestamp(5), last: Timestamp(6) },
        is_dumping: false,
    };
    let recovery = vec![
        of("", &golden::rights::signing()),
        of("", &golden::limits::limits()[0]),
        of("", &super::ops::rights::Revoked { at: Timestamp(300) }),
        of("parts", &BlockRoute::Parts(vec![GroupId(2), GroupId(300)])),
        of("group", &BlockRoute::Group(GroupId(1))),
        of("", &golden::recovery::orders()),
        of("", &golden::policies::policy()),
        of("", &golden::tiers::RULE),
        of("", &tiers::FastServers([crate::types::NodeId(101)].into())),
        of("", &golden::policies::BLOCK),
        of("", &super::ops::rewrite::CloneCount(300)),
        of("", &dumps),
        of("", &pending::Packing { is_chosen: true, after_ms: Some(300), unqueued: Some(2) }),
        of("", &pending::Pack(300)),
        of("", &staged::Weight(300)),
        of("", &staged::Unlisted(Some(vec![5, 7]))),
        of("", &pending::Thinned { near: InodeId(300), at: Timestamp(9) }),
        of("", &pending::Crawls { has_new_policy: true, is_thinned: false, schedule: CrawlSchedule::OWED }),
        of("", &Dirty { due: Timestamp(1), visited: Timestamp(2), fresh: 3, older: 1 << 100 }),
        of("", &dump_retention::RetainedAt(Timestamp(9))),
        of("", &backups),
    ];
    [of_files_and_servers(), recovery].concat()
}

fn of_files_and_servers() -> Vec<Sample> {
    let address = NodeAddress("a:1".into());
    let acl = Extended {
        users: vec![Named { id: 300, perm: 6 }],
        group: 5,
        groups: vec![Named { id: 7, perm: 4 }],
    };
    let entry = DentryRecord { inode: InodeId(300), kind: FileKind::Symlink, name: Name::new("ab").unwrap() };
    let orphan = Orphan { at: Timestamp(-1), sessions_below: SessionId(9), freeing: true, born: None };
    let born = Some(Born { session: SessionId(8), linkable: true });
    let attr = sample_inode(FileKind::File).attr(InodeId(4));
    let held = StoredLock {
        session: SessionId(1),
        owner: LockOwner { kind: LockKind::Posix, id: 9 },
        pid: 300,
        range: LockRange { first: 2, last: u64::MAX },
        write: true,
        standing: Standing::Held,
    };
    let waiting = Standing::Waiting(Waiting { request: RequestId(5), heeds_waiters: true });
    let node = |state| DataNode {
        node: NodeId(1),
        name: "d".into(),
        address: address.clone(),
        http: address.clone(),
        domain: DomainLabel("h".into()),
        capacity: Capacity { total: 3, free: 2, block_count: 1 },
        state,
        since: Timestamp(4),
    };
    let mut all = vec![
        of("", &superblock()),
        of_inode("untouched", &sample_inode(FileKind::File)),
        of_inode(
            "of a directory",
            &Inode { mode: 0o755, nlink: 3, size: 2, parent: InodeId(9), ..sample_inode(FileKind::Dir) },
        ),
        of_inode(
            "of a file",
            &Inode {
                uid: 1000,
                gid: 100,
                size: 1 << 40,
                used: 70_000,
                mtime: Timestamp(1_700_000_000_000_000_001),
                version: Version(300),
                home: Some(GroupId(5)),
                xattr_count: 2,
                freeing: true,
                ..sample_inode(FileKind::File)
            },
        ),
        of_inode(
            "of a symlink",
            &Inode { target: Bytes::from_static(b"to"), ..sample_inode(FileKind::Symlink) },
        ),
        of_inode("of a device", &Inode { rdev: 0x0103, ..sample_inode(FileKind::CharDev) }),
        of_inode("with a claim", &Inode { claim: Some((SessionId(300), 7)), ..sample_inode(FileKind::File) }),
        of_inode(
            "with a share",
            &Inode { range_claims: vec![sample_range_claim()], ..sample_inode(FileKind::File) },
        ),
        of_inode(
            "with a grant",
            &Inode { delegation: Some((SessionId(300), 7)), ..sample_inode(FileKind::File) },
        ),
        of("", &super::store::records::Delegation { number: 7, ids: 300..364 }),
        of_inode("with an access list", &Inode { acl: Some(Box::new(acl)), ..sample_inode(FileKind::File) }),
        of("", &DirSlot { chain: 1, entry: Some(entry) }),
        of("tombstone", &DirSlot { chain: 2, entry: None }),
        of(
            "block",
            &StoredExtent { len: 900, source: ExtentSource::Block { block: block(), block_offset: 7 } },
        ),
        of("inline", &StoredExtent { len: 3, source: ExtentSource::Inline(Bytes::from_static(b"xyz")) }),
        of("zero", &StoredExtent { len: 70_000, source: ExtentSource::Zero }),
        of("", &Block { refs: 2, len: 1000, checksum: Checksum(0xdead_beef), group: GroupId(3) }),
        of("", &orphan),
        of("born without a dentry", &Orphan { born, ..orphan }),
        of("not yet freeing", &Orphan { freeing: false, ..orphan }),
        of("", &Session { ttl_ms: 9000, label: "me".into(), opened: Timestamp(5), oldest: RequestId(6) }),
        of("done", &StoredReply { behind: 1, reply: Ok(UpdateReply::Done) }),
        of("error", &StoredReply { behind: 0, reply: Err(FsError::Exists) }),
        of("made", &StoredReply { behind: 0, reply: Ok(UpdateReply::Made { attr, created: true }) }),
        of(
            "",
            &MetaNode { node: NodeId(1), name: "m".into(), address: address.clone(), http: address.clone() },
        ),
        of("", &Group { group: GroupId(1), members: vec![NodeId(2), NodeId(3)] }),
        of("", &Reclaim { group: GroupId(1) }),
        of("", &signatures::Signature(300)),
        of("", &rate_limit::RateIsAuto(true)),
        of("", &super::inodes::backrefs::NameCount(2)),
        of("", &super::inodes::backrefs::Crawl(InodeId(3), Cookie(4))),
        of("", &writers::Writer),
        of("", &inode_lists::Bits(5)),
        of("", &inode_lists::Generation(5)),
        of("", &reserved_ids::Reserver(SessionId(6))),
        of("", &writers::CheckedWriter(3)),
        of("", &super::feed::marks::Summary { until: Timestamp(4), swept: InodeId(3) }),
        of("", &super::feed::pins::Pin),
        of("", &super::feed::marks::Mark { since: Timestamp(3), until: Timestamp(4) }),
        of("", &super::feed::closes::Closer(2)),
        of("", &audit_logs()),
        of("", &crate::types::audit::Actor { uid: Some(5), origin: Some(std::sync::Arc::default()) }),
        of("", &Label { label: "lab".into() }),
        of("held", &held),
        of("waiting", &StoredLock { standing: waiting, ..held }),
        of("retained", &StoredLock { standing: Standing::Retained, ..held }),
        of("", &LockCount { count: 251 }),
        ("healthy groups".into(), Healthy::encode(&[GroupId(1), GroupId(258)]).to_vec()),
    ];
    for state in [NodeState::Up, NodeState::Suspect, NodeState::Down, NodeState::Draining, NodeState::Removed]
    {
        all.push(of(&format!("{state:?}"), &node(state)));
    }
    all.extend(restores());
    all.extend(long_edits());
    all
}

fn long_edits() -> Vec<Sample> {
    use edits::{Count, EditLock, Task, Work};
    let request = (SessionId(300), RequestId(5));
    let task = |name, work| of(name, &Task { after: 3, last: 300, work });
    vec![
        of(
            "counting",
            &EditLock::Counting(Count { request, digest: 9, below: 7, covered: 6, is_idle: true }),
        ),
        of("rewriting", &EditLock::Rewriting { surplus: -300 }),
        of("copied", &EditLock::Copied),
        task("delete", Work::Delete),
        task("fill", Work::Fill),
        task("lower", Work::Lower(2)),
        task("raise", Work::Raise { by: 2, window: 4 }),
        task("copy", Work::Copy(InodeId(4))),
    ]
}

/// Samples of the records that have no type of their own, as the operations store them. Each is read back.
fn values() -> Vec<Sample> {
    let mut bench = Bench::new();
    bench.with_groups();
    let dir = bench.made(MakeNode { kind: FileKind::Dir, ..bench.file("dir") });
    let file = bench.make_file("file");
    let mut all = Vec::new();

    const NO_ID: u32 = u32::MAX;
    let plain = [(1, 7, NO_ID), (4, 5, NO_ID), (0x20, 1, NO_ID)];
    let named =
        [(1, 7, NO_ID), (2, 6, 300), (4, 5, NO_ID), (8, 4, 70_000), (0x10, 6, NO_ID), (0x20, 1, NO_ID)];
    for (what, inode, name, value) in [
        ("extended attribute", file, &b"user.a"[..], Bytes::from_static(b"value")),
        ("extended attribute (empty)", file, &b"user.a"[..], Bytes::new()),
        ("default access list", dir, acl::DEFAULT, acl::tests::value(&plain)),
        ("default access list (of named ones)", dir, acl::DEFAULT, acl::tests::value(&named)),
    ] {
        let name = Bytes::from_static(name);
        let set = SetXattr { inode, name: name.clone(), value: value.clone(), mode: XattrMode::Any };
        assert_eq!(bench.update(Update::SetXattr(set)), Ok(UpdateReply::Done));
        let stored = bench.view.get(&keys::xattr(inode, &name)).unwrap().unwrap();
        assert_eq!(bench.ask(&Query::GetXattr { inode, name }), Ok(QueryReply::Xattr(value)));
        all.push((what.to_owned(), stored.to_vec()));
    }

    let blocks = |indexes: [u64; 2]| indexes.map(|index| BlockId { session: bench.session, index });
    let gone = blocks([1, 1023]);
    let there = blocks([2, 1024]);
    for ids in [gone, there] {
        let extent = |(id, offset)| {
            let block = BlockRef { id, group: GroupId(1), len: 100, checksum: Checksum(4) };
            Extent { offset, len: 100, source: ExtentSource::Block { block, block_offset: 0 } }
        };
        let extents = ids.into_iter().zip([0, 100]).map(extent).collect();
        let publish = Publish { inode: file, extents, grow_to: None, append: false, mtime: None };
        assert!(bench.update(Update::Publish(publish)).is_ok());
    }
    assert!(bench.command(Op::Reclaimed(gone.to_vec())).is_ok());
    assert_eq!(block_refs(&bench.view, &gone).unwrap(), [BlockUse::Reclaimed; 2]);
    let bitmap = bench.view.get(&keys::reclaimed(gone[0])).unwrap().unwrap();
    all.push(("bitmap of reclaimed blocks".to_owned(), bitmap.to_vec()));
    all.push(of("", &super::dentry::sorted::SortProgress::DONE));
    all.push(of("", &super::dentry::sorted::SortedTarget(InodeId(300))));
    all.push(of("", &golden::objects::access_key()));
    all.extend(version_values());
    all.extend(client_samples());
    all.extend(machine_samples());

    // The cookies of names. The hash uses a different algorithm for each range of lengths, so each range has
    // a sample.
    let rule = HashRule::of(&superblock());
    for len in [1, 3, 8, 16, 17, 128, 129, 240, 241, 255] {
        let home = rule.home(&Name::new("n".repeat(len)).unwrap());
        all.push((format!("cookie of a name of {len} bytes"), home.0.to_be_bytes().to_vec()));
    }
    all
}

fn machine_samples() -> [Sample; 5] {
    [
        of("", &golden::machines::settings()),
        of("", &machines::Maintenance(Timestamp(5))),
        of("", &machines::IdReservation(golden::machines::address())),
        of("", &golden::sites::sites()),
        of("", &site_records::Waived(crate::types::Epoch(7))),
    ]
}

fn client_samples() -> [Sample; 8] {
    use super::ops::lapsed_claims::{LapsedClaim, LapsedClaims};
    use crate::types::{LockKind, LockOwner, LockRange};
    let at = Timestamp(5);
    let client = golden::sessions::client();
    let session = Session { ttl_ms: 300, label: "l".into(), opened: Timestamp(4), oldest: RequestId(2) };
    let locked = vec![InodeId(3)];
    let files = vec![InodeId(4)];
    let owner = LockOwner { kind: LockKind::Flock, id: 2 };
    let range = LockRange::WHOLE;
    let lock =
        StoredLock { session: SessionId(6), owner, pid: 7, range, write: true, standing: Standing::Held };
    [
        of("", &client),
        of("", &clients::Lapsed { session, client: Some(client), at, locked, files, is_evicted: true }),
        of("", &super::locks::lapsed::LapsedLocks(vec![lock])),
        of("", &clients::Eviction { label: "l".into(), until: at }),
        of(
            "",
            &LapsedClaims(vec![LapsedClaim {
                claim: (SessionId(6), 7),
                until: at,
                unchanged: vec![1..2, 5..300],
            }]),
        ),
        of("", &clients::Fences(vec![golden::sessions::fence()])),
        of("", &crate::types::sessions::SessionKind::Mount),
        of(
            "",
            &LockClaims(vec![LockClaim {
                session: SessionId(6),
                request: RequestId(5),
                before: golden::sessions::held(),
            }]),
        ),
    ]
}

fn version_values() -> Vec<Sample> {
    use super::store::version_records::{HistoryEntry, Successor, Tip, Versioned};
    use crate::golden::object_versions::{LOCK, VERSIONING, key};

    let number = 400;
    let inode = InodeId(3);
    let mtime = Timestamp(2);
    let older = Some(5);
    let newer = Some(Successor { number: 401, at: Timestamp(6), ran_ms: 7 });
    let lock = version_records::StoredLock { shown: LOCK, due_ms: 8 };
    let session = SessionId(6);
    let until = Timestamp(7);
    let sealing =
        Some(seal_records::Sealing { dir: inode, epoch: Epoch(4), session, until, is_walking: true });
    let way = vec![(inode, Cookie(5))];
    let obstacles = vec![("p".into(), seals::Obstacle::HardLink)];
    vec![
        of("", &VERSIONING),
        of(
            "",
            &HistoryEntry { number, inode, size: 4, mtime, is_marker: false, is_null: true, older, newer },
        ),
        of("", &Tip { newest: number, null: older }),
        of("", &Versioned { key: key(), number, lock }),
        of("", &object_locks::Clock { ran_ms: 300, at: Timestamp(7) }),
        of("", &object_locks::ComplianceLimit(30)),
        of("", &object_locks::LockCount(2)),
        of("", &object_locks::Bypass),
        of("", &object_locks::Keeper),
        of("", &seal_records::Seals { bucket_count: 2, last_number: number, sealing }),
        of("", &seal_records::SealWalk { silent: [session].into(), way, obstacles }),
        of("", &seal_records::Allowances([inode].into())),
        of("", &seal_records::MirrorSeals([(inode, Some(session)), (InodeId(300), None)].into())),
    ]
}

/// Each table, and the name of a sample of its values. The format level has a golden file of its own,
/// which the tests in `ops/level.rs` check.
const TABLES: &[(u8, &str)] = &[
    (keys::SUPERBLOCK[0], "superblock"),
    (keys::INODE, "inode (untouched)"),
    (keys::DENTRY, "dentry"),
    (keys::XATTR, "extended attribute"),
    (keys::EXTENT, "extent (block)"),
    (keys::BLOCK, "block"),
    (keys::ORPHAN, "orphan"),
    (keys::SESSION, "session"),
    (keys::DELEGATION, "grant"),
    (keys::ENDED_DELEGATION, "grant"),
    (keys::REPLY, "reply (done)"),
    (keys::DATA_NODE, "data node (Up)"),
    (keys::META_NODE, "meta node"),
    (keys::GROUP, "group"),
    (keys::RECLAIM, "reclaim"),
    (keys::RECLAIMED, "bitmap of reclaimed blocks"),
    (keys::HEALTHY[0], "healthy groups"),
    (keys::LOCK, "lock (held)"),
    (keys::LOCK_COUNT, "lock count"),
    (keys::SIGNING[0], "signing keys"),
    (keys::REVOKED, "revoked key"),
    (keys::SIGNATURE, "signature"),
    (keys::BACKREF, "place of names"),
    (keys::CRAWL[0], "crawl of names"),
    (keys::WRITER, "writer"),
    (keys::EDITS, "lock of a long edit (copied)"),
    (keys::HELD, "held inodes"),
    (keys::RESERVED_IDS, "reserver of ids"),
    (keys::LABEL[0], "label"),
    (keys::MACHINES, "shared settings"),
    (keys::SORTED, "sorted name"),
    (keys::ACCESS_KEY, "access key"),
    (keys::KEY_LIMIT, "limit of a key"),
    (keys::VERSIONS, "sealed bucket"),
    (keys::FEED, "mark"),
    (keys::CLIENTS, "lapsed session"),
    (keys::LINEAGE[0], "lineage"),
    (keys::POLICY, "policy"),
    (keys::PACKING, "packing"),
    (keys::CRAWLS, "crawls"),
    (keys::FAST_SERVERS[0], "fast servers"),
    (keys::REWRITES, "retained block"),
    (keys::ROUTE, "route (parts)"),
    (keys::ORDERS[0], "orders"),
];

fn source(file: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("namespace").join(file);
    let text = std::fs::read_to_string(path).unwrap();
    text.split("#[cfg(test)]").next().unwrap_or_default().to_owned()
}

/// The numbers of all tables, as `keys.rs` defines them.
fn tables() -> BTreeSet<u8> {
    let number = |line: &str| {
        let (name, value) =
            line.strip_prefix("pub(in crate::namespace) const ")?.strip_suffix(';')?.split_once(": ")?;
        let value =
            value.strip_prefix("u8 = ").or_else(|| value.strip_prefix("&[u8] = &[")?.strip_suffix(']'))?;
        Some(value.parse().unwrap_or_else(|_| panic!("{name} is {value}")))
    };
    source("store/keys.rs").lines().filter_map(number).collect()
}

/// The names of all records, as the sources define them.
fn names() -> Vec<String> {
    let sources =
        ["store/records.rs", "locks/mod.rs", "restore/mod.rs", "contents/routes.rs"].map(source).concat();
    let lines = sources.lines().map(str::trim).filter(|line| line.ends_with("\";"));
    lines.filter_map(|line| Some(line.split_once(" = \"")?.1.trim_end_matches("\";").to_owned())).collect()
}

#[test]
fn golden_records() {
    let all = samples();
    let names = names();
    assert!(names.len() >= 17, "the records were not read: {names:?}");
    for name in names {
        let is_it = |(sample, _): &Sample| *sample == name || sample.starts_with(&format!("{name} ("));
        assert!(all.iter().any(is_it), "record {name} has no frozen bytes: add a sample of it");
    }
    golden::check("records", all);
}

#[test]
fn golden_values() {
    let values = values();
    let samples: BTreeSet<String> =
        samples().into_iter().chain(values.iter().cloned()).map(|(name, _)| name).collect();
    let mut tables = tables();
    assert!(tables.remove(&keys::LEVEL[0]) && tables.len() >= 19, "keys.rs was not read: {tables:?}");
    for &(table, name) in TABLES {
        assert!(tables.remove(&table), "table {table:#04x} is none of keys.rs");
        assert!(samples.contains(name), "there is no sample {name}");
    }
    assert!(tables.is_empty(), "tables {tables:?} have no frozen value: add a sample of each");
    golden::check("values", values);
}

#[test]
fn golden_keys() {
    let id = BlockId { session: SessionId(7), index: 0x0102_0304 };
    let keys = [
        ("superblock", keys::SUPERBLOCK.to_vec()),
        ("inode", keys::inode(InodeId(1)).to_vec()),
        ("dentry", keys::dentry(InodeId(2), Cookie(0x7fff_ffff_ffff_ffff)).to_vec()),
        ("extended attribute", keys::xattr(InodeId(3), b"user.a")),
        ("extent", keys::extent(InodeId(4), 4096).to_vec()),
        ("block", keys::block(id).to_vec()),
        ("lock of a long edit", edits::lock_key(InodeId(4)).to_vec()),
        ("held inodes", inode_lists::key(SessionId(6), inode_lists::Right::Claim, InodeId(300)).to_vec()),
        ("reserver of ids", reserved_ids::key(300).to_vec()),
        ("orphan", keys::orphan(InodeId(5)).to_vec()),
        ("session", keys::session(SessionId(6)).to_vec()),
        ("grant", keys::delegation(SessionId(6)).to_vec()),
        ("ended grant", keys::ended_delegation(SessionId(6)).to_vec()),
        ("reply", keys::reply(SessionId(6), RequestId(9)).to_vec()),
        ("data node", keys::data_node(NodeId(10)).to_vec()),
        ("meta node", keys::meta_node(NodeId(11)).to_vec()),
        ("group", keys::group(GroupId(12)).to_vec()),
        ("reclaim", keys::reclaim(id).to_vec()),
        ("reclaimed", keys::reclaimed(id).to_vec()),
        ("healthy groups", keys::HEALTHY.to_vec()),
        ("lock", keys::lock(InodeId(14), 15).to_vec()),
        ("lock count", keys::lock_count(SessionId(16), InodeId(17)).to_vec()),
        ("level", keys::LEVEL.to_vec()),
        ("signing keys", keys::SIGNING.to_vec()),
        ("revoked key", keys::revoked(19).to_vec()),
        ("signature", keys::signature(NodeId(10)).to_vec()),
        ("label", keys::LABEL.to_vec()),
        ("shared settings", machines::SETTINGS.to_vec()),
        ("sorted name", keys::sorted(InodeId(2), b"a/")),
        ("access key", keys::access_key("n")),
        ("limit of a key", keys::key_limit(&golden::limits::limits()[0].key)),
        ("sealed bucket", version_records::key(version_records::BUCKET, InodeId(2)).to_vec()),
        ("lineage", keys::LINEAGE.to_vec()),
        ("policy", keys::policy(InodeId(20)).to_vec()),
        ("fast servers", keys::FAST_SERVERS.to_vec()),
        ("pack", pending::pack_key(&keys::block(id))),
        ("crawls", pending::CRAWLS_KEY.to_vec()),
        ("retained block", keys::retained(Timestamp(21), id)),
        ("route", keys::route(GroupId(18)).to_vec()),
        ("orders", keys::ORDERS.to_vec()),
        ("place", keys::backref(InodeId(3), InodeId(4), 5)),
        ("crawl", keys::CRAWL.to_vec()),
        ("writer", keys::writer(SessionId(6)).to_vec()),
        ("feed", vec![keys::FEED]),
        ("client", keys::clients::key(keys::clients::INFO, 6).to_vec()),
    ];
    let tags: BTreeSet<u8> = keys.iter().map(|(_, key)| key[0]).collect();
    assert_eq!(tags.len(), keys.len(), "each table has a tag of its own");
    assert_eq!(tags, tables(), "each table has a frozen key");
    let all = keys.into_iter().chain(further_keys(id));
    golden::check("keys", all.map(|(name, key)| (name.to_owned(), key)).collect());
}

/// The keys of tables that hold several kinds of records.
fn further_keys(id: BlockId) -> Vec<(&'static str, Vec<u8>)> {
    let task = edits::Task { after: 1, last: 2, work: edits::Work::Delete };
    vec![
        ("dumps", keys::DUMPS.to_vec()),
        ("tier", keys::tier(InodeId(20))),
        ("clone count", keys::clone_count(InodeId(4096 + 22))),
        ("time of a retained block", keys::retained_at(id)),
        ("kind of the rate limit", keys::RATE_IS_AUTO.to_vec()),
        ("backups", keys::BACKUPS.to_vec()),
        ("task of a long edit", edits::task_key(InodeId(4), &task)),
        ("maintenance", machines::key(machines::MAINTENANCE, NodeId(10))),
        ("reserved id", machines::key(machines::RESERVATION, NodeId(10))),
        ("lapsed session", keys::clients::key(keys::clients::LAPSED, 6).to_vec()),
        ("lapsed locks", keys::clients::key(keys::clients::LOCKS, 14).to_vec()),
        ("eviction", keys::clients::key(keys::clients::EVICTION, 6).to_vec()),
        ("contested file", keys::clients::key(keys::clients::CONTESTED, 14).to_vec()),
        ("lapsed claims", keys::clients::key(keys::clients::CLAIMS, 14).to_vec()),
        ("fences", keys::clients::key(keys::clients::FENCES, 6).to_vec()),
        ("kind of a session", keys::clients::key(keys::clients::KIND, 6).to_vec()),
        ("lock claims", keys::clients::key(keys::clients::LOCK_CLAIMS, 14).to_vec()),
        ("staged extent", staged::key(InodeId(20), 8192)),
        (
            "staged extent of a snapshot",
            staged::old_key(crate::types::snapshots::OldPlace { file: InodeId(20), era: 2, end: 8192 }),
        ),
        ("backfill of staged extents", staged::BACKFILL.to_vec()),
        ("history entry", version_records::entry_key(&golden::object_versions::key(), 400)),
        ("tip of a history", version_records::tip_key(&golden::object_versions::key())),
        ("versioned inode", version_records::key(version_records::VERSIONED, InodeId(2)).to_vec()),
        ("clock of versions", object_locks::CLOCK.to_vec()),
        ("limit of compliance", object_locks::LIMIT.to_vec()),
        ("count of retentions", object_locks::retention_key(300)),
        ("count of legal holds", object_locks::HOLDS.to_vec()),
        ("bypass of governance", object_locks::bypass_key("i")),
        ("limit of an access key", keys::key_limit(&golden::limits::limits()[1].key)),
        ("keeper of locks", object_locks::keeper_key("i")),
        ("seals", seal_records::SEALS.to_vec()),
        ("walk of a sealing", seal_records::WALK.to_vec()),
        ("allowances of versioning", seal_records::ALLOWANCES.to_vec()),
        ("seals of mirrors", seal_records::MIRROR_SEALS.to_vec()),
    ]
}

#[test]
fn golden_site_keys() {
    let keys = [("sites", site_records::SITES.to_vec()), ("waiver", site_records::waiver_key(SessionId(6)))];
    golden::check("site_keys", keys.map(|(name, key)| (name.to_owned(), key)).into());
}

fn sample_range_claim() -> super::store::records::StoredRangeClaim {
    let ranges = vec![1..2, 5..300];
    super::store::records::StoredRangeClaim { claim: (SessionId(300), 7), rank: 2, ranges, has_lapsed: true }
}

fn audit_logs() -> super::feed::audit_logs::AuditLogs {
    let cursor = "7-12c-2".parse().unwrap();
    let progress = crate::types::feed::LogProgress { name: "h:/l".into(), cursor, is_stopped: true };
    super::feed::audit_logs::AuditLogs(vec![super::feed::AuditLog { progress, reported: Timestamp(4) }])
}
