//! Frozen bytes of the public types: log entries, and messages on a connection.

use super::samples::*;
use super::{check, covers, of, recovery, rights};
use crate::namespace::Command;
use crate::types::*;
use crate::wire::claims::ClaimsRequest;
use crate::wire::dump::{BackupRequest, DumpReply, DumpRequest, RestoreProgress, RestoreRefusal};
use crate::wire::frame::{Flags, Header};
use crate::wire::members::{MembersOutcome, MembersRequest, Refusal};
use crate::wire::message::*;
use crate::wire::probe::{Busy, Flushes, LinkSpeed, Member, Probe, Probed};
use crate::wire::traffic::RequestKind;
use crate::wire::{Class, Greeting, Hello, Program, Role, RpcError, VersionRange};

/// Compares `values`, samples of the enum `name`, with the enum's golden `file`. Also checks that every
/// variant in the `source` file has a sample.
fn freeze<T>(name: &str, file: &str, source: &str, values: Vec<T>)
where
    T: serde::Serialize + serde::de::DeserializeOwned + std::fmt::Debug + PartialEq,
{
    let samples = of(name, values);
    covers(name, source, &samples);
    check(file, samples);
}

fn probes() -> [Probe; 5] {
    let [meta, data] = [Member::Meta(NodeId(1)), Member::Data(NodeId(2))].map(Probe::Link);
    [meta, data, Probe::Disks, Probe::Echo { bytes: "e".into(), reply_len: 3 }, Probe::Busy]
}

fn probed() -> [Probed; 3] {
    let flushes = Flushes { device: 1, median_micros: 2, max_micros: 3 };
    [
        Probed::Busy(Busy { processors: [(1, 2)].into(), threads: [(3, 4)].into(), disks: [(5, 6)].into() }),
        Probed::Disks(vec![("/a".into(), Ok(flushes)), ("/b".into(), Err("e".into()))]),
        Probed::Link(LinkSpeed { round_trip_micros: 1, send_rate: 2, receive_rate: 3 }),
    ]
}

#[test]
fn golden_commands() {
    freeze("Op", "op", "src/base/namespace/command.rs", ops());
    let bytes = codec::encode(&commands()).unwrap();
    assert_eq!(codec::decode::<Vec<Command>>(&bytes).unwrap(), commands());
    check("commands", vec![("the commands of an entry".into(), bytes)]);
}

#[test]
fn golden_updates() {
    freeze("Update", "update", "src/base/types/update.rs", updates());
    freeze("UpdateReply", "update_reply", "src/base/types/update.rs", update_replies());
}

#[test]
fn golden_queries() {
    freeze("Query", "query", "src/base/types/update.rs", queries());
    freeze("QueryReply", "query_reply", "src/base/types/update.rs", query_replies());
}

/// Small enums that are parts of other messages, all in one file.
#[test]
fn golden_words() {
    let mut all = Vec::new();
    let mut add = |name: &str, source: &str, samples: Vec<super::Sample>| {
        covers(name, source, &samples);
        all.extend(samples);
    };
    add("FileKind", "src/base/types/attr.rs", of("FileKind", kinds()));
    add("SetTime", "src/base/types/attr.rs", of("SetTime", [SetTime::Now, SetTime::At(Timestamp(-5))]));
    add("NodeState", "src/base/types/cluster.rs", of("NodeState", states()));
    let sources = extents().into_iter().map(|extent| extent.source);
    add("ExtentSource", "src/base/types/extent.rs", of("ExtentSource", sources));
    add(
        "LockKind",
        "src/base/types/lock.rs",
        of("LockKind", [LockKind::Flock, LockKind::Posix, LockKind::Ofd]),
    );
    let modes = [RenameMode::Replace, RenameMode::NoReplace, RenameMode::Exchange];
    add("RenameMode", "src/base/types/params.rs", of("RenameMode", modes));
    let modes = [XattrMode::Any, XattrMode::Create, XattrMode::Replace];
    add("XattrMode", "src/base/types/params.rs", of("XattrMode", modes));
    use FallocateMode::*;
    let modes = [Allocate, AllocateKeepSize, Punch, Zero, ZeroKeepSize, Collapse, Insert];
    add("FallocateMode", "src/base/types/params.rs", of("FallocateMode", modes));
    let readings = [Reading::Exact, Reading::Stale, Reading::Beside(vec![NodeId(2), NodeId(300)])];
    add("Reading", "src/base/wire/message.rs", of("Reading", readings));
    use BlockFate::*;
    add("BlockFate", "src/base/wire/message.rs", of("BlockFate", [Referenced, Pending, Queued, Garbage]));
    use ReplicaState::*;
    add("ReplicaState", "src/base/wire/data.rs", of("ReplicaState", [Good, Missing, Corrupt]));
    add(
        "MembersOutcome",
        "src/base/wire/members.rs",
        of("MembersOutcome", [MembersOutcome::Done, MembersOutcome::Already]),
    );
    check("words", all);
}

#[test]
fn golden_meta_messages() {
    let node = NodeId(101);
    let after = Some(block().id);
    let update = UpdateRequest {
        session: SessionId(300),
        request: RequestId(5),
        lowest_unanswered: RequestId(4),
        cred: cred(),
        update: Update::CloseSession,
    };
    let holder = Holder { client: 1 << 40, life: 300, seen: 7, told: 8, level: Level(3) };
    let requests = vec![
        MetaRequest::Update(update.clone()),
        MetaRequest::Query { cred: cred(), query: Query::StatFs, epoch: Epoch(4), reading: Reading::Exact },
        MetaRequest::KeepAlive(KeepAlive { session: SessionId(300), handles: vec![(InodeId(7), true)] }),
        MetaRequest::Register { spec: spec(), cluster: Some(ClusterId(5)) },
        MetaRequest::Heartbeat(report()),
        MetaRequest::ReclaimList { node, after, limit: 300 },
        MetaRequest::Reclaimed { node, blocks: vec![block().id] },
        MetaRequest::Fates { blocks: vec![block().id] },
        MetaRequest::Blocks { node: Some(node), after, limit: 300 },
        MetaRequest::Check,
        MetaRequest::Status,
        MetaRequest::Accepted,
        MetaRequest::Members(MembersRequest::Remove { node: NodeId(3) }),
        MetaRequest::Dump(DumpRequest::Begin),
        MetaRequest::Restore(restore_steps().remove(2)),
        MetaRequest::Grace { node, kept: Some(Kept { block_count: 300, len: 70_000 }) },
        MetaRequest::Replaced { node, address: NodeAddress(ADDRESS.into()) },
        MetaRequest::FilesFree,
        MetaRequest::Records(RecordsRequest { holder, cred: cred(), query: Query::StatFs, epoch: Epoch(4) }),
        MetaRequest::Watch { holder, wait_ms: 300, prolongs: true },
        MetaRequest::Change(ChangeRequest {
            update,
            holder,
            own: vec![InodeId(7)],
            then: vec![Query::StatFs],
        }),
        MetaRequest::Show(Topic::Activity),
        MetaRequest::Claims(ClaimsRequest::Watch(SessionId(300))),
        MetaRequest::Claims(ClaimsRequest::Recall(claims())),
        MetaRequest::Claims(ClaimsRequest::End(claims())),
        MetaRequest::Backup(BackupRequest::Written { dump: 3, is_durable: true }),
        MetaRequest::Backup(BackupRequest::Ended { dump: Timestamp(5), is_complete: true }),
    ];
    for request in &requests {
        let expected = match request {
            MetaRequest::Query { .. } | MetaRequest::Records(_) | MetaRequest::LeaseFirmly(_) => {
                Some("query")
            }
            MetaRequest::Update(_) | MetaRequest::Change(_) => Some("update"),
            _ => None,
        };
        let counted = RequestKind::of(kind::META, &codec::encode(request).unwrap());
        assert_eq!(counted.map(RequestKind::word), expected, "{request:?}");
    }
    freeze(
        "MetaRequest",
        "meta_request",
        "src/base/wire/message.rs",
        [
            requests,
            recovery::requests(),
            rights::requests(),
            super::delegations::requests(),
            super::delegations::peeks(),
            super::space::requests(),
            super::snapshots::requests(),
            super::feed::requests(),
            super::sessions::requests(),
            super::tiers::requests(spec()),
            super::snapshots::flushes_below(),
            super::background::requests(),
            vec![MetaRequest::Progress],
            probes().map(MetaRequest::Probe).to_vec(),
            vec![MetaRequest::MakeRoom],
            super::machines::requests(),
            vec![super::sessions::renewal()],
            vec![MetaRequest::Page(crate::wire::PageTopic::Stop { nodes: vec![NodeId(300)] })],
            vec![MetaRequest::Page(crate::wire::PageTopic::Lineage)],
            super::sites::requests(),
            vec![MetaRequest::Findings { node, json: "[]".into() }],
            vec![MetaRequest::ExpectRestore],
            super::limits::requests(),
            super::consumers::requests(),
            vec![MetaRequest::LeaseSnapshots(holder)],
            super::mirrors::requests(),
            vec![MetaRequest::LeaseFirmly(RecordsRequest {
                holder,
                cred: cred(),
                query: Query::GetAttr { inode: InodeId(7) },
                epoch: Epoch(4),
            })],
        ]
        .concat(),
    );
    let addresses = vec![(node, NodeAddress(ADDRESS.into()))];
    let replies = vec![
        MetaReply::Updated { result: Ok(UpdateReply::Done), epoch: Epoch(4) },
        MetaReply::Updated { result: Err(FsError::Exists), epoch: Epoch(4) },
        MetaReply::Answered {
            result: Ok(QueryReply::Found(found())),
            epoch: Epoch(4),
            addresses,
            as_of: Some(LogIndex(300)),
        },
        MetaReply::KeptAlive { ask: vec![InodeId(7)], epoch: Epoch(4) },
        MetaReply::SessionGone,
        MetaReply::Registered { cluster: ClusterId(5), map: Box::new(map()) },
        MetaReply::Refused(FsError::NodeConflict),
        MetaReply::Heartbeat { state: Some(NodeState::Up), epoch: Epoch(4), reclaimable: true },
        MetaReply::ReclaimList(vec![Unreferenced { block: block().id, group: GroupId(2) }]),
        MetaReply::Fates(vec![BlockFate::Garbage]),
        MetaReply::Blocks { blocks: vec![block()], next: after },
        MetaReply::Checked {
            violations: vec!["bad".into()],
            at: LogIndex(300),
            inode_count: 7,
            block_count: 8,
        },
        MetaReply::Status("{}".into()),
        MetaReply::Done,
        MetaReply::Accepted { node: NodeId(1), index: LogIndex(300), leader: Some(NodeId(2)) },
        MetaReply::Members(Ok(MembersOutcome::Done)),
        MetaReply::Members(Err(Refusal::SameNode)),
        MetaReply::Dump(DumpReply::Ended),
        MetaReply::Restore(Ok(RestoreProgress { floor: 1 << 50, next: 7, is_done: false })),
        MetaReply::Restore(Err(RestoreRefusal::NotRestoring)),
        MetaReply::Grace(Some(Grace { below: SessionId(1 << 50), until: Timestamp(5) })),
        MetaReply::FilesFree(Some(70_000)),
        MetaReply::Records(records_reply()),
        rights::reply(),
        MetaReply::Watched(records_reply().terms),
        MetaReply::Changed { result: Ok(UpdateReply::Done), epoch: Epoch(4), then: Some(records_reply()) },
        MetaReply::Shown { http: 200, json: "{}".into() },
        MetaReply::Claims(claims()),
        MetaReply::Claimed {
            reply: QueryReply::Found(found()),
            claims: claims(),
            epoch: Epoch(4),
            as_of: None,
        },
    ];
    freeze(
        "MetaReply",
        "meta_reply",
        "src/base/wire/message.rs",
        [
            replies,
            recovery::replies(),
            super::delegations::replies(),
            vec![MetaReply::Peeked(Some(super::delegations::WRITTEN))],
            super::space::replies(),
            super::snapshots::replies(),
            super::feed::replies(),
            vec![super::tiers::reply()],
            super::background::replies(),
            vec![MetaReply::Progress(300)],
            vec![MetaReply::MakingRoom(true)],
            super::machines::replies(),
            vec![super::sessions::renewed()],
            super::sites::replies(),
            vec![MetaReply::TrustUnderLocks(Box::default())],
            probed().map(MetaReply::Probed).to_vec(),
            super::limits::replies(),
            super::mirrors::replies(),
        ]
        .concat(),
    );
}

#[test]
fn golden_topics() {
    let files = Topic::Files { path: b"/a".into(), after: Cookie(300) };
    let topics = vec![Topic::Activity, Topic::History, files, Topic::Usage { path: b"/a".into() }];
    freeze("Topic", "topic", "src/base/wire/topic.rs", topics);
}

#[test]
fn golden_members_messages() {
    let node = NodeId(4);
    let address = NodeAddress(ADDRESS.into());
    let requests = vec![
        MembersRequest::Add { node, address: address.clone() },
        MembersRequest::Promote { node },
        MembersRequest::Remove { node },
        MembersRequest::Replace { old: NodeId(3), new: node },
        MembersRequest::TransferLeader { from: NodeId(1), to: Some(NodeId(2)) },
        MembersRequest::RaiseLevel,
    ];
    freeze("MembersRequest", "members_request", "src/base/wire/members.rs", requests);
    let text = || "why".to_owned();
    let refusals = vec![
        Refusal::Unknown { node },
        Refusal::Present { node, address: address.clone() },
        Refusal::AddressTaken { address: address.clone(), node },
        Refusal::Removed { node },
        Refusal::BadId { node },
        Refusal::Unreachable { node, address: address.clone(), reason: text() },
        Refusal::OtherNode { address, expected: node, found: NodeId(5) },
        Refusal::OtherCluster { node, theirs: ClusterId(5) },
        Refusal::NotEmpty { node },
        Refusal::Changing { what: text() },
        Refusal::NoMajority { answering: 1, voters: 3, silent: vec![NodeId(2)] },
        Refusal::Behind { node, lag: 501 },
        Refusal::Joining { node },
        Refusal::NotVoter { node },
        Refusal::TooMany,
        Refusal::LastVoter { node },
        Refusal::NotTakenOver { to: node },
        Refusal::NoSuccessor { reason: text() },
        Refusal::NameTaken { name: text(), node },
        Refusal::SameNode,
        Refusal::OlderPrograms { active: Level(1), older: vec![text()] },
        Refusal::WrongProgram { node, program: text(), active: Level(2) },
    ];
    freeze("Refusal", "refusal", "src/base/wire/members.rs", refusals);
}

fn process() -> Process {
    Process { node: NodeId(3), address: NodeAddress(ADDRESS.into()), life: 1 << 40 }
}

#[test]
fn golden_peer_messages() {
    let requests = vec![
        PeerRequest::Forward(bytes::Bytes::from_static(&[10])),
        PeerRequest::ReadIndex,
        PeerRequest::Status,
        PeerRequest::Accepted,
        PeerRequest::Introduce,
        PeerRequest::Health(process()),
    ];
    freeze("PeerRequest", "peer_request", "src/base/wire/message.rs", requests);
    let introduction = Introduction { server: meta_node(), cluster: Some(ClusterId(5)), is_empty: true };
    let mut replies = of("Introduction", [introduction]);
    let pulse = HealthReply {
        process: process(),
        clock: Timestamp(1 << 60),
        disk: Some(DiskRoom { disk: 5, free: 1 << 30, reserve: 1 << 20 }),
        calls: NodeAddress(ADDRESS.into()),
        is_double: true,
        are_full: true,
    };
    replies.extend(of("HealthReply", [pulse]));
    replies.extend(of("LogIndex", [LogIndex(300)]));
    check("peer_reply", replies);
}

#[test]
fn golden_data_messages() {
    use crate::wire::compose::{Composed, Composition, Destination, Piece, Span};
    use crate::wire::relay::{Keeper, Relay};
    let id = block().id;
    let keepers = vec![Keeper { node: NodeId(300), position: 3 }];
    let requests = vec![
        DataRequest::Put { id, checksum: Checksum(7) },
        DataRequest::Get { block: block(), offset: 1, len: 300 },
        DataRequest::Stat { id },
        DataRequest::Verify { blocks: vec![block()], deep: true },
        DataRequest::List { after: Some(id), limit: 300 },
        DataRequest::Status,
        DataRequest::Directory { path: "/a".into(), order: crate::wire::recovery::DirectoryOrder::Drain },
        DataRequest::AcceptState,
        DataRequest::PutChunk { block: block(), index: 3, from: Some(NodeId(300)) },
        DataRequest::GetChunk { block: block(), index: 3 },
        DataRequest::Assemble { block: block() },
        DataRequest::Compose(Box::new(Composition {
            id,
            len: 300,
            spans: vec![Span { block: block(), range: 1..9, pieces: vec![Piece { from: 2, len: 3, to: 4 }] }],
            inline: vec![Piece { from: 5, len: 6, to: 7 }],
            destination: Destination { group: block().group, keepers: vec![NodeId(300)], may_borrow: true },
        })),
        DataRequest::PutComposed { block: block(), may_borrow: true },
        DataRequest::Disk { path: "/a".into(), order: crate::wire::disks::DiskOrder::GiveUp },
        DataRequest::Relay(Box::new(Relay { block: block(), keepers, may_borrow: true })),
        DataRequest::Ping,
        DataRequest::Import { block: block() },
        DataRequest::RebuildShard { block: block(), shard: block() },
        DataRequest::Probe(Probe::Busy),
    ];
    for request in &requests {
        let is_write =
            RequestKind::of(kind::DATA, &codec::encode(request).unwrap()) == Some(RequestKind::Write);
        assert_eq!(
            is_write,
            matches!(request, DataRequest::Put { .. } | DataRequest::Assemble { .. } | DataRequest::Relay(_))
        );
    }
    freeze("DataRequest", "data_request", "src/base/wire/data.rs", requests);
    let replies = vec![
        DataReply::Stored,
        DataReply::Bytes,
        DataReply::Stat(Some((70_000, Checksum(7)))),
        DataReply::Verified(vec![ReplicaState::Good, ReplicaState::Corrupt]),
        DataReply::List { blocks: vec![(id, 70_000, Checksum(7))], capacity: capacity() },
        DataReply::Status("{}".into()),
        DataReply::Directory(super::recovery::directory_drain()),
        DataReply::StateAccepted(true),
        DataReply::Held,
        DataReply::Composed(Composed {
            checksum: Checksum(7),
            parallel_max: 2,
            rate_max: 300,
            is_busy: true,
        }),
        DataReply::Disk(crate::wire::disks::DiskAnswer {
            has_changed: true,
            is_known: true,
            is_readable: false,
            directories: vec!["/a".into()],
            owner: (300, 7),
        }),
        DataReply::Relayed(vec![NodeId(300)]),
        DataReply::Pong,
        DataReply::Probed(Probed::Echo("e".into())),
    ];
    freeze("DataReply", "data_reply", "src/base/wire/data.rs", replies);
}

#[test]
fn golden_errors() {
    let answers = of("FsError", FsError::ALL.iter().copied());
    assert_eq!(answers.len(), FsError::ALL.len());
    check("fs_error", answers);
    // `Other` stands for errors of other program versions, so it has no sample.
    let ours = crate::wire::error_samples().into_iter().filter(|e| !matches!(e, RpcError::Other { .. }));
    let mut samples = of("RpcError", ours);
    let other = samples.len();
    samples.push(("RpcError::Other".into(), Vec::new()));
    covers("RpcError", "src/base/wire/error.rs", &samples);
    samples.truncate(other);
    check("rpc_error", samples.into_iter().map(|(name, bytes)| (name, without_text(&bytes))).collect());
}

/// An encoded error without its message, which is for people and may be improved.
fn without_text(error: &[u8]) -> Vec<u8> {
    let (code, retry, applied, _, exact): (u16, u8, u8, String, Vec<u8>) = codec::decode(error).unwrap();
    codec::encode(&(code, retry, applied, "", exact)).unwrap()
}

#[test]
fn golden_dumps() {
    let requests = vec![
        DumpRequest::Begin,
        DumpRequest::Block { dump: 3, number: 7 },
        DumpRequest::End { dump: 3 },
        DumpRequest::BeginAsIs,
    ];
    freeze("DumpRequest", "dump_request", "src/base/wire/dump.rs", requests);
    let replies = vec![
        DumpReply::Begun { dump: 3, stamp: dump_stamp(), block_count: 9 },
        DumpReply::Block(bytes::Bytes::from_static(b"records")),
        DumpReply::Ended,
        DumpReply::Unknown,
        DumpReply::TooMany,
    ];
    freeze("DumpReply", "dump_reply", "src/base/wire/dump.rs", replies);
    let refusals = vec![
        RestoreRefusal::NotEmpty { what: "3 files".into() },
        RestoreRefusal::OtherDump { dump: dump_stamp() },
        RestoreRefusal::NotRestoring,
        RestoreRefusal::BadPart { number: 7, next: 5 },
        RestoreRefusal::Incomplete { records: 7, wanted: 300 },
        RestoreRefusal::NodeConflict,
    ];
    freeze("RestoreRefusal", "restore_refusal", "src/base/wire/dump.rs", refusals);
}

#[test]
fn golden_hello_and_frames() {
    let hello = |role| Hello {
        role,
        versions: VersionRange { first: 1, last: 2 },
        cluster: Some(ClusterId(0xabcd)),
        node: Some(NodeId(3)),
        name: "meta-3".into(),
        program: Program { version: "1.2".into(), levels: LevelRange { first: Level(1), last: Level(2) } },
    };
    let mut samples = Vec::new();
    for role in [Role::Client, Role::Meta, Role::Data, Role::Tool] {
        for class in [Class::Consensus, Class::Metadata, Class::Bulk] {
            let greeting = Greeting { hello: hello(role), class, credits: 64 };
            let bytes = greeting.encode();
            assert_eq!(Greeting::decode(&bytes), Ok(greeting));
            samples.push((format!("hello of a {role}, {class:?}"), bytes));
        }
    }
    for (name, flags) in [
        ("request", Flags::REQUEST),
        ("answer", Flags::RESPONSE),
        ("error", Flags::RESPONSE.and(Flags::ERROR)),
        ("cancel", Flags::CANCEL.and(Flags::ONE_WAY)),
        ("request that waits", Flags::WAITS),
    ] {
        let header = Header::over(2, kind::META, flags, 0x0102_0304_0506_0708, b"meta", b"payload").unwrap();
        let header = Header { deadline_ms: 1500, ..header };
        let bytes = header.encode();
        assert_eq!(Header::decode(&bytes, crate::wire::frame::widest), Ok(header));
        samples.push((format!("header of a {name}"), bytes.to_vec()));
    }
    check("hello", samples);
}

/// Status is JSON that older and newer programs read: new keys may be added, but no key may be removed or
/// moved.
#[test]
fn golden_status_keys() {
    fn keys(place: &str, value: &serde_json::Value, into: &mut Vec<String>) {
        match value {
            serde_json::Value::Object(map) => {
                map.iter().for_each(|(key, value)| keys(&format!("{place}.{key}"), value, into));
            }
            serde_json::Value::Array(list) => list.iter().for_each(|v| keys(&format!("{place}[]"), v, into)),
            _ => into.push(place.to_owned()),
        }
    }
    use crate::wire::health::{Finding, HealthCode};
    use crate::wire::status::*;
    let kept = Some(KeptStatus::default());
    let server = ServerStatus {
        failed_checks: vec![HealthCheckStatus::default()],
        workers: vec![WorkerStatus::default()],
        meta: Some(MetaStatus {
            members: vec![MemberStatus::default()],
            removed: vec![NodeId(1)],
            heard: vec![HeardStatus { kept, ..HeardStatus::default() }],
            programs: vec![ProgramStatus::default()],
            elsewhere: vec![ElsewhereStatus::default()],
            notes: vec![String::new()],
            failed_checks: vec![HealthCheckStatus::default()],
            ..MetaStatus::default()
        }),
        data: Some(DataStatus {
            directories: vec![DirectoryStatus::default()],
            kept,
            ..DataStatus::default()
        }),
        ..ServerStatus::default()
    };
    let cluster = ClusterStatus {
        reasons: vec![HealthReason::default()],
        meta: vec![MetaNodeStatus { levels: Some(LevelsStatus::default()), ..MetaNodeStatus::default() }],
        data: vec![DataNodeStatus { kept, ..DataNodeStatus::default() }],
        grace: Some(GraceStatus::default()),
        recovery: Some(RecoveryStatus { work: vec![WorkStatus::default()], ..RecoveryStatus::default() }),
        removed: vec![NodeId(1)],
        notes: vec![String::new()],
        ..ClusterStatus::default()
    };
    let site = sites::SiteStatus { name: String::new(), nodes: vec![NodeId(1)] };
    let both = sites::SitesStatus { sites: vec![site], tie_breakers: vec![NodeId(1)], ..Default::default() };
    let findings = vec![Finding::new(HealthCode::DiskFailed, "bad", "mend").on([NodeId(1)]).causing("worse")];
    let disk_latency = vec![crate::wire::measures::DiskLatency::default()];
    let server = ServerStatus { findings: findings.clone(), disk_latency, ..server };
    let mirrors = vec![crate::wire::status::mirrors::MirrorStatus::default()];
    let cluster = ClusterStatus { sites: Some(both), findings, mirrors, ..cluster };
    let path = PathStatus {
        servers: vec![ServerAddress::default()],
        extents: vec![ExtentStatus { servers: vec![ServerAddress::default()], ..ExtentStatus::default() }],
        ..PathStatus::default()
    };
    let mut now = Vec::new();
    keys("/status", &serde_json::to_value(server).unwrap(), &mut now);
    keys("/cluster", &serde_json::to_value(cluster).unwrap(), &mut now);
    keys("/lookup", &serde_json::to_value(path).unwrap(), &mut now);
    let file = super::file("status_keys");
    let frozen = std::fs::read_to_string(&file).unwrap_or_default();
    let gone: Vec<&str> = frozen.lines().filter(|key| !now.iter().any(|now| now == key)).collect();
    assert!(gone.is_empty(), "these keys are missing, but released programs read them: {gone:?}");
    if std::env::var("POHMELFS_GOLDEN").is_ok() {
        std::fs::write(&file, now.join("\n") + "\n").unwrap();
        return;
    }
    let new: Vec<&String> = now.iter().filter(|key| !frozen.lines().any(|f| f == **key)).collect();
    assert!(
        new.is_empty(),
        "{}: POHMELFS_GOLDEN=add cargo test --workspace golden adds {new:?}",
        file.display()
    );
}
