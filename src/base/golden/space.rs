//! Samples of the messages and commands for quotas and the trash.

use crate::types::space::*;
use crate::types::{Cookie, Cred, FileKind, InodeId, Name, Publish, SessionId, Timestamp, Unlink, Update};
use crate::wire::PageTopic;
use crate::wire::message::{MetaReply, MetaRequest};

const DIR: InodeId = InodeId(300);
pub(crate) const AMOUNT: Amount = Amount { bytes: 70_000, inodes: 4 };
pub(crate) const LIMIT: Limit = Limit::new(Some(5), None);
pub(crate) const TOTALS: TrashTotals =
    TrashTotals { inodes: 1, bytes: 2, given_up: 3, gave_way: Some(Timestamp(4)), is_bypassed: true };
pub(crate) const ORIGIN: Origin =
    Origin { program: Some((SessionId(2), 77)), cause: Cause::Work, is_marker: true };
const ITEM: ItemId = ItemId { dir: DIR, number: 8 };
const PAYER: Payer = Payer { dir: Some(DIR), owner: Some((6, 7)) };

pub(super) fn updates() -> [SpaceUpdate; 8] {
    [
        SpaceUpdate::SetLimit { account: Account::Group(7), limit: LIMIT, force: true },
        SpaceUpdate::Reserve { number: 2, payer: PAYER, need: AMOUNT },
        SpaceUpdate::Release(vec![2]),
        SpaceUpdate::SetTrash { dir: DIR, keep_ms: Some(9) },
        SpaceUpdate::Restore {
            below: DIR,
            item: ITEM,
            inode: InodeId(3),
            parent: InodeId(4),
            name: Name::new("a").unwrap(),
        },
        SpaceUpdate::Empty(vec![ITEM]),
        SpaceUpdate::RestoreMarker { below: DIR, item: ITEM, dir: InodeId(4) },
        SpaceUpdate::PublishAccepted(Publish {
            inode: InodeId(3),
            extents: Vec::new(),
            grow_to: Some(5),
            append: false,
            mtime: None,
        }),
    ]
}

pub(super) fn unlinks() -> [Update; 3] {
    [Cause::Removal, Cause::Work, Cause::Scratch].map(|cause| {
        let unlink = Unlink { parent: DIR, name: Name::new("a").unwrap(), dir: false };
        Update::UnlinkBy(unlink, Remover { process: 77, cause })
    })
}

pub(super) fn steps() -> [SpaceStep; 7] {
    use SpaceStep::*;
    [
        Count,
        Expire { ran_ms: 8 },
        GiveWay(AMOUNT),
        Bypass(true),
        FirstTrash { keep_ms: 9 },
        GiveUp(vec![ITEM]),
        Recount,
    ]
}

pub(super) fn requests() -> Vec<MetaRequest> {
    let queries = [
        SpaceQuery::Payer(DIR),
        SpaceQuery::Room(DIR),
        SpaceQuery::Quota(Account::Dir(DIR)),
        SpaceQuery::Quotas { after: Some(Account::User(6)) },
        SpaceQuery::Trash { below: DIR, path: b"a".into(), after: ITEM },
        SpaceQuery::Keep(DIR),
        SpaceQuery::Removals { below: DIR, path: b"a".into(), after: ITEM },
    ];
    let past = PageTopic::Snapshot { number: 2, path: b"/a".into(), after: Cookie(3) };
    let pages = [PageTopic::Holdings, PageTopic::Trash { path: b"/a".into() }, past].map(MetaRequest::Page);
    let ask = |query| MetaRequest::Space { cred: Cred::root(), query };
    queries.into_iter().map(ask).chain(pages).chain([ask(SpaceQuery::QuotasAt(DIR))]).collect()
}

pub(super) fn replies() -> Vec<MetaReply> {
    let usage = Some(Usage { used: 1, size: 2, files: 3, dirs: 4 });
    let quota = Quota { account: Account::Dir(DIR), path: b"/a".into(), limit: LIMIT, usage };
    let removed = Timestamp(5);
    let expires = Timestamp(6);
    let item = Trashed {
        inode: DIR,
        path: b"a".into(),
        kind: FileKind::Dir,
        used: 2,
        by: 3,
        removed,
        expires,
        id: ITEM,
    };
    let answers = [
        SpaceAnswer::Payer(Some((PAYER, 0o44))),
        SpaceAnswer::Room(Room { bytes: Some((1, 2)), inodes: None }),
        SpaceAnswer::Quota(quota.clone()),
        SpaceAnswer::Quotas { quotas: vec![quota], next: None },
        SpaceAnswer::Trash { items: vec![item.clone()], next: Some(ITEM) },
        SpaceAnswer::Keep { keep_ms: 9, totals: TOTALS },
        SpaceAnswer::Removals(Removals {
            items: vec![(item.clone(), Some(ORIGIN))],
            ways: vec![item],
            hidden: vec![(3, removed)],
            next: Some(ITEM),
        }),
    ];
    answers.map(|answer| MetaReply::Space(Ok(answer))).into()
}
