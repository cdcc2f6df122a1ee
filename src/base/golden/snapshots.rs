//! Samples of the messages and commands for snapshots of directories.

use bytes::Bytes;

use crate::types::objects::Note;
use crate::types::past::{PastAnswer, PastQuery};
use crate::types::snapshots::*;
use crate::types::{
    Copied, Cred, Epoch, InodeId, Name, Query, QueryReply, SessionId, SwapPiece, Timestamp, Update,
};
use crate::wire::message::{MetaReply, MetaRequest};

const DIR: InodeId = InodeId(300);
const PERIOD: Period = Period { secs: 3600, keep: 24 };

pub(crate) fn snapshot() -> Snapshot {
    let NewSnapshot { dir, name, id, silent, .. } = new();
    Snapshot {
        number: 2,
        id,
        dir,
        path: "/d".into(),
        name,
        taken: Timestamp(5),
        uid: 6,
        period_secs: Some(7),
        is_held: false,
        is_backup: true,
        silent,
        kept_bytes: 8,
        kept_records: 9,
        ran_ms: 10,
        sent_since: Some(1),
    }
}

pub(crate) fn schedule() -> Schedule {
    Schedule { dir: DIR, path: "/d".into(), periods: vec![(PERIOD, Timestamp(5))] }
}

fn new() -> NewSnapshot {
    NewSnapshot {
        dir: DIR,
        name: "a".into(),
        id: 1 << 100,
        received: Some(Timestamp(5)),
        silent: vec!["m".into()],
    }
}

fn flush() -> Flush {
    let [waiting, failed] = [3, 4].map(|id| [(SessionId(id), "m".to_owned())].into());
    Flush { round: 1, wait_count: 2, waiting, failed }
}

pub(super) fn updates() -> [Update; 9] {
    use SnapshotUpdate::{
        BeginRebuild, Create, FinishRebuild, ForceRemove, Hold, Inherit, MarkSent, Remove, Schedule,
    };
    let dir = DIR;
    let number = 2;
    [
        Create(new()),
        Remove { dir, number },
        MarkSent { dir, number, since: Some(1) },
        ForceRemove(2),
        Hold(2, true),
        Schedule(dir, vec![PERIOD]),
        BeginRebuild(new()),
        FinishRebuild(new()),
        Inherit { dir, number, removed: InodeId(301) },
    ]
    .map(|update| Update::Snapshot(Box::new(update)))
}

pub(super) fn steps() -> [SnapshotStep; 5] {
    let take =
        SnapshotStep::Take { new: Box::new(new()), period_secs: 7, due: Timestamp(5), next: Timestamp(6) };
    let list = SnapshotStep::ListStaged(vec![OldPlace { file: InodeId(8), era: 2, end: 8192 }]);
    let piece = SwapPiece {
        inode: InodeId(8),
        clone_count: 0,
        offset: 2,
        len: 3,
        was: Copied::Inline(7),
        block_offset: 4,
    };
    let swap = SnapshotStep::Swap { block: super::policies::BLOCK, pieces: vec![(5, piece)] };
    [SnapshotStep::Name, SnapshotStep::Sweep, take, list, swap]
}

pub(super) fn requests() -> Vec<MetaRequest> {
    let lists = [Which::All, Which::Of(DIR), Which::Showing(DIR), Which::Number(2)];
    let queries =
        lists.into_iter().map(|which| PastQuery::List { which, name: Some("a".into()), upto: 9 }).chain([
            PastQuery::At { number: 2, query: Query::GetAttr { inode: DIR }, skipped: 3 },
            PastQuery::Touched { older: 1, newer: 2, after: Some(Bytes::from_static(b"c")) },
            PastQuery::Paths { number: 2, inodes: vec![DIR] },
            PastQuery::Schedules { after: DIR },
            PastQuery::Notes { number: 2, inode: DIR },
            PastQuery::Removed { number: 2, after: DIR },
            PastQuery::TouchedBelow { top: DIR, older: 1, newer: 2, after: None },
            PastQuery::PathsBelow { top: DIR, number: 2, inodes: vec![DIR] },
        ]);
    queries
        .map(|query| MetaRequest::Past { cred: Cred::root(), query })
        .chain([MetaRequest::Flush(flush())])
        .collect()
}

pub(super) fn flushes_below() -> Vec<MetaRequest> {
    vec![MetaRequest::FlushBelow(DIR, flush())]
}

pub(super) fn replies() -> Vec<MetaReply> {
    let name = Name::new("a").unwrap();
    let answers = [
        PastAnswer::List(vec![snapshot()], Some(1)),
        PastAnswer::At(QueryReply::Target(Bytes::from_static(b"t"))),
        PastAnswer::Skipped(3),
        PastAnswer::Touched((vec![Touch::Inode(DIR), Touch::Name(DIR, name.clone())], None)),
        PastAnswer::Paths(vec![vec![vec![name.clone()]]]),
        PastAnswer::Schedules(vec![schedule()], Some(DIR)),
        PastAnswer::Notes(vec![(Note::Tags, Bytes::from_static(b"t"))]),
        PastAnswer::Removed(vec![(DIR, vec![name])], Some(DIR)),
    ];
    answers
        .into_iter()
        .map(|answer| MetaReply::Past { result: Ok(answer), epoch: Epoch(4) })
        .chain([MetaReply::Flush(flush())])
        .collect()
}
