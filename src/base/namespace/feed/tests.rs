//! What an audit gets: actors, deeds and gaps.

use std::sync::Arc;

use super::{Backlog, Visibility};
use crate::namespace::ops::fixture::{Bench, name};
use crate::namespace::store::records::Record;
use crate::namespace::store::version_records;
use crate::namespace::{Command, Op, Txn, apply};
use crate::types::audit::{AttributeValue, AuditOrigin, AuditStep, Effect};
use crate::types::feed::{AuditPage, Audited, Cursor, Fact, FeedAnswer, FeedQuery, FeedUpdate, MARK_MS};
use crate::types::object_versions::*;
use crate::types::objects::{AccessKey, AccessKeyUpdate, Body, Expect, Note, ObjectUpdate, Put};
use crate::types::{
    Cred, FileKind, InodeId, Level, LogIndex, MakeNode, ROOT_INODE, SetAttr, SetAttrs, SetXattr, Timestamp,
    Unlink, Update, XattrMode,
};

/// A server on which the root is audited.
struct Server {
    bench: Bench,
    backlog: Backlog,
    at: LogIndex,
    cursor: Option<Cursor>,
}

fn origin(label: &str) -> Arc<AuditOrigin> {
    Arc::new(AuditOrigin { label: label.into(), ..AuditOrigin::default() })
}

impl Server {
    fn new() -> Self {
        let mut bench = Bench::new();
        bench.command(Op::RaiseLevel(Level::AUDIT)).unwrap();
        bench.update(Update::Feed(FeedUpdate::Audit(ROOT_INODE))).unwrap();
        bench.update(Update::Feed(FeedUpdate::Closed(Vec::new()))).unwrap();
        let mut server = Self { bench, backlog: Backlog::default(), at: LogIndex(0), cursor: None };
        server.read();
        server
    }

    fn op(&mut self, uid: u32, update: Update) -> Op {
        self.bench.request = self.bench.request.next();
        let Bench { session, request, .. } = self.bench;
        Op::Client {
            session,
            request,
            lowest_unanswered: request,
            cred: Cred::vouched(uid, uid, Vec::new()),
            update,
        }
    }

    /// Applies one entry, whose first command comes from `label`.
    fn commit(&mut self, label: &str, ops: Vec<Op>) {
        let mut txn = Txn::new(&self.bench.view);
        for op in [Op::Audit(AuditStep::Origin(origin(label)))].into_iter().chain(ops) {
            let _reply = apply(&mut txn, &Command { at: self.bench.now, op }).unwrap();
        }
        self.at = LogIndex(self.at.0 + 1);
        self.backlog.add(self.at, txn.take_events());
        let changes = txn.finish();
        self.bench.view.store(&changes);
    }

    fn send(&mut self, label: &str, uid: u32, update: Update) {
        let op = self.op(uid, update);
        self.commit(label, vec![op]);
    }

    fn make(&mut self, text: &str) {
        let update = Update::Make(self.bench.file(text));
        self.send("m", 0, update);
    }

    /// The effects in the last entry of an update by root.
    fn effects_of(&mut self, update: Update) -> Vec<Effect> {
        self.read();
        self.send("m", 0, update);
        self.ask().entries.pop().unwrap().1
    }

    fn ask(&self) -> AuditPage {
        let query = FeedQuery { cred: Cred::root(), dir: ROOT_INODE, since: self.cursor, waits: false };
        let visibility = Visibility::of_audit(&self.bench.view, self.at, &query).unwrap().unwrap();
        match visibility.audit_page(self.cursor, || &self.backlog).unwrap() {
            FeedAnswer::AuditPage(page) => page,
            other => panic!("{other:?}"),
        }
    }

    /// The new entries, each as "event path uid label".
    fn read(&mut self) -> Vec<String> {
        let AuditPage { gap, entries, next, .. } = self.ask();
        self.cursor = Some(next);
        let line = |Audited { fact, stamp: (_, actor) }| {
            let (event, path) = match fact {
                Fact::Change(change) => (change.kind.to_string(), change.at.name.as_bytes().to_vec()),
                Fact::Deed(deed, _) => (deed.kind.word().to_owned(), deed.path.unwrap_or_default().to_vec()),
            };
            let uid = actor.uid.map_or("-".to_owned(), |uid| uid.to_string());
            let label = actor.origin.as_ref().map_or("-", |origin| origin.label.as_str());
            format!("{event} /{} {uid} {label}", String::from_utf8_lossy(&path))
        };
        let lines = entries.into_iter().map(|(entry, _)| line(entry));
        gap.map(|_| "gap".to_owned()).into_iter().chain(lines).collect()
    }
}

#[test]
fn an_origin_covers_one_command_and_a_close_names_the_last_writer() {
    let mut server = Server::new();
    let [a, b] = ["a", "b"].map(|text| Update::Make(server.bench.file(text)));
    let a = server.op(5, a);
    let b = server.op(6, b);
    server.commit("one", vec![a.clone(), b]);
    server.commit("resend", vec![a]);
    assert_eq!(server.read(), ["created /a 5 one", "created /b 6 -"]);
    let set = SetAttr { size: Some(3), ..SetAttr::default() };
    server.send("two", 7, Update::SetAttrs(SetAttrs { inode: InodeId(2), set, by_handle: true }));
    server.send("closer", 0, Update::CloseSession);
    assert_eq!(server.read(), ["modified /a 7 two", "written /a 7 two", "written /b 6 -"]);
}

#[test]
fn deeds_are_told_if_they_succeed_and_without_secrets() {
    let mut server = Server::new();
    let file = server.bench.make_file("a");
    let name = "backup".into();
    let id = "PFS3ID".into();
    let secret = "hush".into();
    let key =
        AccessKey { name, id, secret, uid: 1, gid: 1, path: Vec::new(), bucket: None, read_only: false };
    server.send("admin", 0, Update::AccessKey(AccessKeyUpdate::Add(Box::new(key))));
    server.send("failed", 0, Update::AccessKey(AccessKeyUpdate::Revoke("other".into())));
    server.send("s3", 5, Update::Object(Box::new(ObjectUpdate::Note(file, Note::Tags, "t".into()))));
    let set = SetAttr { mode: Some(0o700), ..SetAttr::default() };
    server.send("mount", 0, Update::SetAttrs(SetAttrs { inode: ROOT_INODE, set, by_handle: false }));
    server.commit("", vec![Op::Audit(AuditStep::Order(origin("tool"), "drain".into()))]);
    let all = format!("{:?}", server.ask());
    assert!(all.contains("backup") && !all.contains("hush"), "{all}");
    assert_eq!(server.read(), ["order / 0 admin", "tags_set /a 5 s3", "changed / 0 mount", "order / - tool"]);
}

#[test]
fn an_audit_that_has_lapsed_has_a_gap_although_others_have_watched() {
    let mut server = Server::new();
    for update in [FeedUpdate::Mark(ROOT_INODE), FeedUpdate::Audit(ROOT_INODE)] {
        assert!(server.read().is_empty());
        server.bench.now = server.bench.now.plus_millis(MARK_MS * 2 / 3);
        server.send("", 0, Update::Feed(update));
    }
    assert_eq!(server.read(), ["gap"]);
}

#[test]
fn an_audit_that_returns_too_late_gets_the_events_of_its_earlier_mark() {
    let mut server = Server::new();
    server.make("read");
    server.read();
    server.make("kept");
    server.bench.now = server.bench.now.plus_millis(2 * MARK_MS);
    server.send("", 0, Update::Feed(FeedUpdate::Mark(ROOT_INODE)));
    server.make("unaudited");
    server.send("", 0, Update::Feed(FeedUpdate::Audit(ROOT_INODE)));
    server.make("new");
    assert_eq!(server.read(), ["gap", "created /kept 0 m", "created /new 0 m"]);
    assert!(server.read().is_empty());
}

#[test]
fn a_full_backlog_costs_an_audit_only_the_dropped_events() {
    let mut server = Server::new();
    let cursor = server.cursor.unwrap();
    let order = |text: String| vec![Op::Audit(AuditStep::Order(origin("tool"), text))];
    server.commit("", order("a".repeat(32 << 20)));
    server.make("kept");
    assert_eq!(server.backlog.unread(cursor).percent(), 50);
    server.commit("", order("b".repeat(32 << 20)));
    assert_eq!(server.read(), ["gap", "created /kept 0 m", "order / - tool"]);
    assert_eq!(server.backlog.unread(server.cursor.unwrap()).len, 0);
}

#[test]
fn an_entry_has_the_resulting_rights_but_no_value_of_a_users_attribute() {
    let mut server = Server::new();
    let inode = server.bench.make_file("a");
    let attrs = |set| Update::SetAttrs(SetAttrs { inode, set, by_handle: false });
    let chmod = attrs(SetAttr { mode: Some(0o4755), ..SetAttr::default() });
    assert_eq!(server.effects_of(chmod), [Effect::Mode(0o4755)]);
    let chown = attrs(SetAttr { uid: Some(9), ..SetAttr::default() });
    assert_eq!(server.effects_of(chown), [Effect::Mode(0o755), Effect::Owner(9)]);
    let list: &[u8] = b"\x02\0\0\0\x01\0\x07\0\xff\xff\xff\xff\x02\0\x04\0\x08\0\0\0\
        \x04\0\0\0\xff\xff\xff\xff\x10\0\x05\0\xff\xff\xff\xff\x20\0\x05\0\xff\xff\xff\xff";
    let text = "user::rwx,user:8:r--,group::---,mask::r-x,other::r-x";
    for (name, value, shown) in [
        ("user.a", &b"hush"[..], AttributeValue::Withheld(4)),
        ("system.posix_acl_access", list, AttributeValue::Bytes(text.into())),
    ] {
        let set = SetXattr { inode, name: name.into(), value: value.into(), mode: XattrMode::Any };
        let expected = Effect::Attribute(Box::new((name.into(), shown)));
        assert_eq!(server.effects_of(Update::SetXattr(set)), [expected]);
    }
    let publish = Update::Object(Box::new(ObjectUpdate::Note(inode, Note::Cors, "p".into())));
    assert_eq!(server.effects_of(publish), [Effect::Public(true)]);
    assert_eq!(server.read(), ["acl_set /a 0 m"]);
}

#[test]
fn changes_closes_and_orders_show_the_present_time_although_commands_are_ahead() {
    let mut server = Server::new();
    let now = Timestamp(5);
    let make = Update::Make(server.bench.file("a"));
    let ops = vec![
        Op::Clock { now, command_count: 3 },
        server.op(0, make),
        server.op(0, Update::CloseSession),
        Op::Audit(AuditStep::Order(origin("tool"), "drain".into())),
    ];
    server.commit("", ops);
    assert_eq!(Vec::from_iter(server.ask().entries.iter().map(|(entry, _)| entry.stamp.0)), [now; 3]);
}

#[test]
fn versions_and_holds_are_told_and_a_refused_deletion_is_not() {
    let mut server = Server::new();
    let bucket = server.bench.made(MakeNode { kind: FileKind::Dir, mode: 0o777, ..server.bench.file("b") });
    let versioning = Versioning { has_lock: true, ..Versioning::new(BucketState::Suspended) };
    let record = version_records::key(version_records::BUCKET, bucket).to_vec();
    server.bench.view.records.insert(record, versioning.encode());
    let key = ObjectKey { bucket, key: "k".into() };
    let now = server.bench.now;
    let version = Some(VersionId::Null);
    let expect = Expect::Any;
    let body = Body::Extents(Vec::new());
    let put = Put { parent: bucket, name: name("k"), below: vec![], expect, body, umask: 0, notes: vec![] };
    let put = PutVersion { key: key.clone(), put, sources: Vec::new(), lock: ObjectLock::default(), now };
    let names = vec![Unlink { parent: bucket, name: name("k"), dir: true }];
    let seen = SeenPath { names, ..SeenPath::default() };
    let asked = Delete { key: key.clone(), version, expect, bypass: None, now, seen };
    let delete = VersionsUpdate::Delete(asked.clone());
    let hold = |on| VersionsUpdate::Lock { key: key.clone(), version, change: LockChange::Hold(on), now };
    for update in [VersionsUpdate::Put(put.clone()), hold(true), delete.clone(), hold(false), delete] {
        server.send("s3", 5, Update::Versions(Box::new(update)));
    }
    let told = [
        "created /k",
        "written /k",
        "version_added /b/k",
        "hold_set /b/k",
        "hold_set /b/k",
        "removed /k",
        "version_deleted /b/k",
    ];
    assert_eq!(server.read(), told.map(|line| format!("{line} 5 s3")));
    for update in [VersionsUpdate::Put(put), VersionsUpdate::WriteOff(asked)] {
        server.send("cli", 0, Update::Versions(Box::new(update)));
    }
    let told = server.read();
    assert_eq!(told[told.len() - 2..], ["order / 0 cli", "version_deleted /b/k 0 cli"]);
}
