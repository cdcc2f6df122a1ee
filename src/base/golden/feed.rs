//! Samples of the feed of changes.

use std::sync::Arc;

use crate::types::audit::*;
use crate::types::feed::*;
use crate::types::objects::Note;
use crate::types::{Cred, FileKind, InodeId, KeySerial, Name, SessionId, Timestamp, Update, codec};
use crate::wire::message::{MetaReply, MetaRequest, kind};
use crate::wire::traffic::RequestKind;

const CURSOR: Cursor = Cursor { mark: 7, next: (300, 2) };

fn origin(via: Option<Via>) -> Arc<AuditOrigin> {
    Arc::new(AuditOrigin {
        key: Some((KeySerial(9), "k".into())),
        address: "a".into(),
        label: "l".into(),
        via,
    })
}

pub(super) fn steps() -> [AuditStep; 3] {
    let via = Via::Request { name: "n".into(), id: "i".into(), uid: 5, address: "b".into() };
    [
        AuditStep::Origin(origin(Some(via))),
        AuditStep::Order(origin(None), "o".into()),
        AuditStep::OrderEnded(origin(None), "o".into(), OrderOutcome::Done),
    ]
}

fn audited(change: Reported) -> FeedAnswer {
    use DeedKind::*;
    let kinds = [
        Order,
        TopChanged,
        TagsSet,
        BucketSet,
        VersionAdded,
        MarkerAdded,
        VersionDeleted,
        RetentionSet,
        HoldSet,
    ];
    let deed = |kind| Deed { kind, path: Some("p".into()), version: Some("v".into()), detail: "d".into() };
    let facts = kinds.map(|kind| Fact::Deed(deed(kind), CURSOR)).into_iter().chain([Fact::Change(change)]);
    let stamp = (Timestamp(4), Actor { uid: Some(5), origin: Some(origin(None)) });
    let entries = facts.map(|fact| Audited { fact, stamp: stamp.clone() }).collect();
    FeedAnswer::Audited { entries, next: CURSOR, has_more: true }
}

fn audit_page() -> FeedAnswer {
    use OrderOutcome::*;
    let outcomes = [Received, Done, Unchanged, Refused("r".into()), Unknown("u".into())];
    let values = [AttributeValue::Removed, AttributeValue::Bytes("v".into()), AttributeValue::Withheld(7)];
    let mut effects = vec![
        Effect::Mode(1),
        Effect::Owner(2),
        Effect::Group(3),
        Effect::Size(4),
        Effect::AccessTime(Timestamp(5)),
        Effect::ModificationTime(Timestamp(6)),
        Effect::Note(Note::Tags, "t".into()),
        Effect::Public(true),
        Effect::Restored,
    ];
    effects.extend(values.map(|value| Effect::Attribute(Box::new(("n".into(), value)))));
    let entry =
        |kind| Audited { fact: Fact::Deed(Deed::new(kind, "d".into()), CURSOR), stamp: Stamp::default() };
    let entries = vec![
        (entry(DeedKind::AclSet), effects),
        (entry(DeedKind::OrderEnded), outcomes.map(Effect::Outcome).to_vec()),
    ];
    FeedAnswer::AuditPage(AuditPage {
        gap: Some(CURSOR),
        entries,
        next: CURSOR,
        has_more: true,
        newest: (8, 9),
    })
}

pub(super) fn updates() -> [Update; 5] {
    [
        FeedUpdate::Mark(InodeId(3)),
        FeedUpdate::Closed(vec![InodeId(4)]),
        FeedUpdate::Pin(InodeId(3)),
        FeedUpdate::Audit(InodeId(3)),
        FeedUpdate::Logged(Box::new(LogProgress { name: "h:/l".into(), cursor: CURSOR, is_stopped: true })),
    ]
    .map(Update::Feed)
}

pub(super) fn requests() -> Vec<MetaRequest> {
    let query = FeedQuery { cred: Cred::root(), dir: InodeId(3), since: Some(CURSOR), waits: true };
    let attributed = MetaRequest::Attributed(origin(Some(Via::Lifecycle)), vec![10].into());
    assert_eq!(RequestKind::of(kind::META, &codec::encode(&attributed).unwrap()), Some(RequestKind::Update));
    vec![
        MetaRequest::Feed(query.clone()),
        MetaRequest::FeedOfUsers(query.clone()),
        attributed,
        MetaRequest::Audit(query),
        MetaRequest::NoteOrder(origin(None), "o".into()),
        MetaRequest::NoteOutcome(origin(None), "o".into(), OrderOutcome::Done),
    ]
}

pub(super) fn replies() -> Vec<MetaReply> {
    use ChangeKind::*;
    let name = |text| Name::new(text).unwrap();
    let at = ReportedName { dirs: vec![name("a")], parent: InodeId(3), name: name("b") };
    let changes = [Created, Modified, Written, Changed, Renamed, Exchanged, Removed].map(|kind| Reported {
        kind,
        file: (InodeId(4), FileKind::File),
        at: at.clone(),
        from: (kind == Renamed).then(|| at.clone()),
        replaced: Some((InodeId(5), FileKind::File)),
        lives_on: true,
        moved: false,
        session: SessionId(6),
        cursor: CURSOR,
    });
    let audited = audited(changes[0].clone());
    let page = FeedAnswer::Page { changes: changes.into(), next: CURSOR, has_more: true };
    let answers = [page, FeedAnswer::Forgotten, FeedAnswer::Unmarked, audited, audit_page()]
        .map(Ok)
        .map(MetaReply::Feed);
    answers
        .into_iter()
        .chain([MetaReply::Unclosed { files: vec![InodeId(4)], reply: vec![3].into() }])
        .collect()
}

#[test]
fn golden_text_of_a_cursor() {
    assert_eq!((CURSOR.to_string(), "7-12c-2".parse()), ("7-12c-2".to_owned(), Ok(CURSOR)));
    assert!(["", "7-12c", "7-12c-2-1", "7-x-2"].iter().all(|text| text.parse::<Cursor>().is_err()));
}
