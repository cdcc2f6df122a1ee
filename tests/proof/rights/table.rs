//! Every kind of request with every kind of key: the servers allow and refuse what
//! `docs/internals/protocol.md` says.
//!
//! The requests are the frozen samples in `tests/golden/bytes`, so a new kind is tried as soon as it exists.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use bytes::Bytes;
use pohmelfs_base::types::snapshots::SnapshotUpdate;
use pohmelfs_base::types::space::SpaceUpdate;
use pohmelfs_base::types::*;
use pohmelfs_base::wire::members::MembersRequest;
use pohmelfs_base::wire::message::{DataRequest, MetaRequest, PeerRequest, kind};
use pohmelfs_base::wire::rights::Denial;
use pohmelfs_base::wire::{PageTopic, Role};
use pohmelfs_kit::keyed::{Keyed, key, key_for};
use serde::de::DeserializeOwned;

use super::caller::{Caller, query, update};

fn read(path: &str) -> String {
    std::fs::read_to_string(format!("{}/{path}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

fn samples<T: DeserializeOwned>(file: &str) -> Vec<T> {
    let text = read(&format!("tests/golden/bytes/{file}.txt")).replace("\n    ", "\t");
    let decode = |(_, digits): (&str, &str)| {
        let digits = digits.replace('\t', "");
        let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
        codec::decode(&(0..digits.len()).step_by(2).map(byte).collect::<Vec<u8>>()).unwrap()
    };
    text.lines().filter_map(|line| line.split_once('\t')).map(decode).collect()
}

fn word(text: &str) -> String {
    text.chars().take_while(|c| c.is_alphanumeric()).collect()
}

fn variant(value: &impl Debug) -> String {
    word(&format!("{value:?}"))
}

/// A family and a kind, as the document names them.
type Kind = (String, String);

#[derive(Default)]
struct Attempts(BTreeMap<Kind, (u16, Vec<u8>)>);

impl Attempts {
    fn add(&mut self, family: &str, name: String, frame: u16, request: &impl serde::Serialize) {
        self.0.insert((family.into(), name), (frame, codec::encode(request).unwrap()));
    }

    /// One request of each kind, made from the samples. Each address in a sample is replaced by `own`, so
    /// that the servers call nobody outside the test's cluster.
    fn all(session: SessionId, own: &NodeAddress) -> Self {
        let mut all = Self::default();
        all.add_namespace(session);
        for mut request in samples::<MetaRequest>("meta_request") {
            let mut name = variant(&request);
            match &mut request {
                MetaRequest::Update(_) | MetaRequest::Query { .. } => continue,
                MetaRequest::Claims(inner) => name = format!("{name}::{}", variant(inner)),
                MetaRequest::Background(inner) => name = format!("{name}::{}", variant(inner)),
                MetaRequest::Sites(inner) => name = format!("{name}::{}", variant(inner)),
                MetaRequest::Rights(inner) => name = format!("{name}::{}", variant(inner)),
                MetaRequest::Limits(inner) => name = format!("{name}::{}", variant(inner)),
                MetaRequest::Register { spec, .. } | MetaRequest::RegisterFast { spec, .. } => {
                    (spec.address, spec.http) = (own.clone(), own.clone())
                }
                MetaRequest::Records(_) => {
                    all.add("metadata", "Records (leased)".into(), kind::LEASED, &request)
                }
                MetaRequest::Page(PageTopic::Consumers) => name += " (of consumers)",
                MetaRequest::Replaced { address, .. } => *address = own.clone(),
                MetaRequest::Space { query, .. } if query.uses().is_none() => {
                    name += " (of users, or all quotas)"
                }
                MetaRequest::Members(change) => *change = MembersRequest::RaiseLevel,
                MetaRequest::Change(change) => {
                    change.update.update = Update::Claim { inode: ROOT_INODE, number: 1 }
                }
                _ => {}
            }
            all.add("metadata", name, kind::META, &request);
        }
        for mut request in samples::<PeerRequest>("peer_request") {
            if let PeerRequest::Health(process) = &mut request {
                process.address = own.clone();
            }
            all.add("peer", variant(&request), kind::PEER, &request);
        }
        all.add("peer", "Division".into(), kind::DIVISION, &());
        for request in samples::<DataRequest>("data_request") {
            all.add("data", variant(&request), kind::DATA, &request);
        }
        for line in read("src/meta/raft/messages.rs").lines() {
            if let Some((name, rest)) = line.split_once(": u16 = RAFT_FIRST") {
                let number: u16 = rest.trim_matches([' ', '+', ';']).parse().unwrap_or(0);
                all.add("consensus", name.rsplit(' ').next().unwrap().into(), kind::RAFT_FIRST + number, &());
            }
        }
        all
    }

    fn add_namespace(&mut self, session: SessionId) {
        for mut sample in samples::<Update>("update") {
            let mut add = |name, sample| self.add("update", name, kind::META, &update(session, sample));
            match &mut sample {
                Update::SetAttrs(set) => {
                    add(
                        "SetAttrs (empty)".into(),
                        Update::SetAttrs(SetAttrs { set: SetAttr::default(), ..set.clone() }),
                    );
                    set.set.mode = Some(0o755);
                }
                Update::Space(
                    SpaceUpdate::SetLimit { .. } | SpaceUpdate::SetTrash { .. } | SpaceUpdate::Empty(_),
                ) => {
                    add("Space (to set or empty)".into(), sample);
                    continue;
                }
                Update::Snapshot(inner)
                    if ["ForceRemove", "Hold", "Schedule"].contains(&&*variant(inner)) =>
                {
                    add("Snapshot (to force, hold or schedule)".into(), sample);
                    continue;
                }
                Update::Snapshot(inner) if is_for_admins_of_mirrors(inner) => {
                    add("Snapshot (to promote, demote or end a mirror)".into(), sample);
                    continue;
                }
                Update::Feed(inner) if ["Audit", "Logged"].contains(&&*variant(inner)) => {
                    add("Feed (to audit)".into(), sample);
                    continue;
                }
                Update::Session(inner) if variant(inner) == "Evict" => {
                    add("Session (to evict)".into(), sample);
                    continue;
                }
                Update::Lock(lock) => {
                    add("Lock (shared, or flock)".into(), Update::Lock(Lock { write: false, ..*lock }));
                    lock.write = true;
                    lock.owner.kind = LockKind::Posix;
                }
                _ => {}
            }
            add(variant(&sample), sample);
        }
        for mut sample in samples::<Query>("query") {
            if let Query::Access { inode, access } = &mut sample {
                let to_write = query(Query::Access { inode: *inode, access: Access::WRITE });
                self.add("query", "Access (to write)".into(), kind::META, &to_write);
                *access = Access::READ;
            }
            self.add("query", variant(&sample), kind::META, &query(sample));
        }
    }
}

fn is_for_admins_of_mirrors(update: &SnapshotUpdate) -> bool {
    let SnapshotUpdate::Mirror(_, step) = update else { return false };
    ["Retire", "Demote", "Promote", "Open", "End"].contains(&&*variant(step))
}

/// For each kind, whether the key of each column may send it.
fn documented() -> BTreeMap<Kind, Vec<bool>> {
    let document = read("docs/internals/protocol.md");
    let head = "| family | requests | confined | read-only | client | admin | server |";
    let rows =
        document.lines().skip_while(|line| *line != head).skip(2).take_while(|line| line.starts_with('|'));
    let mut table = BTreeMap::new();
    for row in rows {
        let cells: Vec<&str> = row.trim_matches('|').split('|').map(str::trim).collect();
        for name in cells[1].split('`').skip(1).step_by(2) {
            let allowed = cells[2..].iter().map(|cell| *cell != "no").collect();
            assert_eq!(table.insert((cells[0].into(), name.into()), allowed), None, "{name} has two rows");
        }
    }
    table
}

#[test]
fn every_kind_of_request_is_documented_and_tried() {
    let tried: BTreeSet<Kind> = Attempts::all(SessionId(1), &NodeAddress::default()).0.into_keys().collect();
    let documented = documented().into_keys().collect();
    let differing: Vec<_> = tried.symmetric_difference(&documented).collect();
    assert!(
        differing.is_empty(),
        "docs/internals/protocol.md lacks these, or has them in excess: {differing:?}"
    );
    for (family, file, name, prefix) in [
        ("metadata", "wire/message", "MetaRequest", ""),
        ("metadata", "wire/claims", "ClaimsRequest", "Claims::"),
        ("metadata", "wire/background", "BackgroundRequest", "Background::"),
        ("metadata", "wire/rights", "RightsRequest", "Rights::"),
        ("metadata", "wire/sites", "SitesRequest", "Sites::"),
        ("metadata", "wire/limits", "LimitsRequest", "Limits::"),
        ("peer", "wire/message", "PeerRequest", ""),
        ("data", "wire/data", "DataRequest", ""),
        ("update", "types/update", "Update", ""),
        ("query", "types/update", "Query", ""),
    ] {
        let source = read(&format!("src/base/{file}.rs"));
        let body =
            source.split_once(&format!("\npub enum {name} {{")).unwrap().1.split_once("\n}").unwrap().0;
        let variants = body.lines().filter_map(|line| line.strip_prefix("    "));
        // A variant that only holds its position cannot be sent.
        let variants = variants.filter(|line| !line.ends_with("(Unused),")).map(word);
        for variant in variants.filter(|v| {
            !["", "Update", "Query", "Background", "Claims", "Rights", "Sites", "Limits"]
                .contains(&v.as_str())
        }) {
            assert!(
                tried.contains(&(family.into(), format!("{prefix}{variant}"))),
                "{name}::{variant} is not tried"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_allow_and_refuse_what_the_document_says() {
    let (keyed, admin) = Keyed::start(3, 1).await;
    admin.mkdir("/photos", 0o755).await.unwrap();
    let read_only = KeyInfo { read_only: true, ..key(KeyRole::Client) };
    let keys =
        [key_for("/photos"), read_only, key(KeyRole::Client), key(KeyRole::Admin), key(KeyRole::Server)];
    let documented = documented();
    let mut count = 0;
    // The session does not exist, so even an update that the key may send changes nothing.
    let attempts = Attempts::all(SessionId(1000), &keyed.cluster.data()[0].node_address()).0;
    for (column, key) in keys.iter().enumerate() {
        // Try a follower too: it checks the key itself, and then forwards the request to the leader.
        for meta in [keyed.cluster.leader().await, keyed.cluster.follower().await] {
            let callers = [(meta, Role::Client), (meta, Role::Meta), (3, Role::Client)];
            let [client, peer, data] = callers.map(|(server, role)| Caller::new(&keyed, server, key, role));
            for (name, (frame, request)) in &attempts {
                let caller = match *frame {
                    kind::META | kind::LEASED => &client,
                    kind::DATA => &data,
                    _ if key.role == KeyRole::Server => &peer,
                    // Other keys alternate between the client role and the server role in the hello.
                    _ => [&client, &peer][count % 2],
                };
                let error = caller.send(*frame, request.clone(), Bytes::new()).await.err();
                // The samples name arbitrary inodes and blocks, so a refusal because of the inode or block
                // does not count here. `bounds` and `tokens` test such refusals.
                let is_refused = error.as_ref().is_some_and(|e| {
                    e.is_about_key()
                        && e.denial() != Some(Denial::NoToken)
                        && !e.to_string().contains("not reached")
                });
                assert_eq!(!is_refused, documented[name][column], "{name:?} with {key:?}: {error:?}");
                count += 1;
            }
        }
    }
    println!("{count} attempts of {} kinds", attempts.len());
}
