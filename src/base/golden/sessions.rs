//! Samples of lapsed sessions and evictions.

use crate::types::sessions::*;
use crate::types::{
    Epoch, HeldLock, InodeId, Lock, LockKind, LockOwner, LockRange, RequestId, SessionId, Unlock, Update,
    UpdateReply,
};
use crate::wire::PageTopic;
use crate::wire::message::{KeepAlive, MetaReply, MetaRequest};
use crate::wire::renewal::{OrphanSurvey, Renewal, Renewed};

pub(crate) fn client() -> ClientInfo {
    ClientInfo { host: "h".into(), pid: 300, version: "v".into(), key_name: "k".into(), keeps_files: true }
}

pub(crate) fn fence() -> FencedLock {
    let kind = LockKind::Flock;
    let range = LockRange { first: 1, last: 9 };
    FencedLock { inode: InodeId(3), kind, exclusive: true, range, processes: vec![4, 5], uid: Some(7) }
}

pub(crate) fn held() -> Vec<HeldLock> {
    let owner = LockOwner { kind: LockKind::Posix, id: 2 };
    let range = LockRange { first: 1, last: 9 };
    vec![HeldLock { session: SessionId(6), owner, pid: 4, range, write: true }]
}

pub(super) fn updates() -> [Update; 10] {
    let HeldLock { owner, range, .. } = held()[0];
    let session = SessionId(300);
    [
        SessionUpdate::Resume(Resume {
            client: client(),
            earlier: vec![session],
            unanswered: vec![RequestId(5)],
            open: vec![InodeId(3)],
        }),
        SessionUpdate::Forget(vec![session]),
        SessionUpdate::Evict { session, barred_ms: 7 },
        SessionUpdate::Fences(vec![fence()]),
        SessionUpdate::ClaimLocks(InodeId(3)),
        SessionUpdate::ReturnLocks { file: InodeId(3), held: Some(held()) },
        SessionUpdate::DeclareKind(SessionKind::Program),
        SessionUpdate::DeclareKind(SessionKind::Mount),
        SessionUpdate::DeclareKind(SessionKind::MountWithoutFlush),
        SessionUpdate::RetainLocks { unlock: Unlock { inode: InodeId(3), owner, range }, keeper: 5 },
    ]
    .map(|update| Update::Session(Box::new(update)))
}

pub(super) fn reply() -> UpdateReply {
    let replies = vec![(RequestId(5), vec![0, 0].into())];
    UpdateReply::Resumed(Some(Resumed { lost: vec![InodeId(3)], replies, is_evicted: true }))
}

pub(super) fn steps() -> [SessionStep; 3] {
    let session = SessionId(300);
    let owner = LockOwner { kind: LockKind::Posix, id: 2 };
    let lock = Lock { inode: InodeId(3), owner, pid: 4, range: LockRange::WHOLE, write: true, wait: false };
    [
        SessionStep::Lapse { session, files: vec![InodeId(3)] },
        SessionStep::Tested(lock),
        SessionStep::Forget(vec![session]),
    ]
}

fn survey() -> OrphanSurvey {
    OrphanSurvey { leader: 9, round: 2, ranges: vec![(InodeId(3), InodeId(300))] }
}

pub(super) fn renewal() -> MetaRequest {
    let keep_alive = KeepAlive { session: SessionId(300), handles: vec![(InodeId(7), true)] };
    MetaRequest::Renew(Renewal { keep_alive, answer: Some(survey()), opened: Some(InodeId(8)) })
}

pub(super) fn renewed() -> MetaReply {
    let ask = vec![InodeId(7)];
    let survey = Some(survey());
    MetaReply::Renewed(Renewed { ask, survey, is_too_late: true, epoch: Epoch(4) })
}

pub(super) fn requests() -> Vec<MetaRequest> {
    [PageTopic::Clients, PageTopic::Locks { path: b"/a".into() }].map(MetaRequest::Page).into()
}
