//! Samples of the messages and records of mirrors.

use super::{check, covers, of};
use crate::types::mirrors::*;
use crate::types::past::{PastAnswer, PastQuery};
use crate::types::snapshots::SnapshotUpdate;
use crate::types::{Cred, Epoch, InodeId, Timestamp, Update, UpdateReply};
use crate::wire::message::{MetaReply, MetaRequest};

const DIR: InodeId = InodeId(300);
const SEALED: Timestamp = Timestamp(5);

pub(crate) fn end() -> MirrorEnd {
    MirrorEnd {
        dir: DIR,
        path: "/d".into(),
        id: 1 << 100,
        term: 2,
        role: MirrorRole::Leaving(SEALED),
        superseded_by: Some(3),
        peer: "p".into(),
        interval_secs: 60,
        rounds: vec![MirrorRound { number: 4, id: 1 << 90, at: Timestamp(6), is_kept: true }],
        complete_id: Some(1 << 90),
        as_of: Timestamp(7),
        admitted: 8,
        trouble: Some("t".into()),
    }
}

fn new_round() -> NewRound {
    NewRound { name: "a".into(), id: 1 << 100, silent: vec!["m".into()], is_forced: true }
}

fn steps() -> [MirrorStep; 14] {
    [
        MirrorStep::SetUp { id: 1 << 100, peer: "p".into(), is_target: true },
        MirrorStep::Withdraw,
        MirrorStep::Meet(end()),
        MirrorStep::Report { interval_secs: 60, trouble: Some("t".into()) },
        MirrorStep::Take(new_round()),
        MirrorStep::Admit(end(), 9),
        MirrorStep::Leave,
        MirrorStep::Reopen(SEALED),
        MirrorStep::HandOver { sealed: SEALED, last_id: 1 << 90 },
        MirrorStep::Retire,
        MirrorStep::Demote(new_round()),
        MirrorStep::Promote,
        MirrorStep::Open,
        MirrorStep::End,
    ]
}

fn refusals() -> [MirrorRefusal; 15] {
    [
        MirrorRefusal::Unknown,
        MirrorRefusal::NotRoot,
        MirrorRefusal::NotEmpty,
        MirrorRefusal::OtherTarget("p".into()),
        MirrorRefusal::OtherSource("p".into()),
        MirrorRefusal::Nested("/d".into()),
        MirrorRefusal::TooMany,
        MirrorRefusal::HasVersions,
        MirrorRefusal::NotSource,
        MirrorRefusal::NotTarget,
        MirrorRefusal::Superseded,
        MirrorRefusal::Overtaken,
        MirrorRefusal::NoCompleteRound,
        MirrorRefusal::Sealed,
        MirrorRefusal::NameTaken,
    ]
}

pub(super) fn updates() -> [Update; 14] {
    steps().map(|step| Update::Snapshot(Box::new(SnapshotUpdate::Mirror(DIR, step))))
}

pub(super) fn rulings() -> [UpdateReply; 2] {
    [Ok(end()), Err(MirrorRefusal::Overtaken)].map(|ruling| UpdateReply::Mirror(Box::new(ruling)))
}

pub(super) fn requests() -> Vec<MetaRequest> {
    let queries = [PastQuery::Mirrors(Some(DIR)), PastQuery::Unstored(DIR)];
    queries.map(|query| MetaRequest::Past { cred: Cred::root(), query }).into()
}

pub(super) fn replies() -> Vec<MetaReply> {
    let unstored = Unstored { claims: super::samples::claims(), doubtful: vec!["m".into()] };
    let answers = [PastAnswer::Mirrors(vec![end()]), PastAnswer::Unstored(unstored)];
    answers.map(|answer| MetaReply::Past { result: Ok(answer), epoch: Epoch(4) }).into()
}

#[test]
fn golden_mirrors() {
    use MirrorRole::{Handed, Leaving, Promoting, Source, Target};
    let roles = [Source, Leaving(SEALED), Handed, Target, Promoting];
    let all = [of("MirrorRole", roles), of("MirrorStep", steps()), of("MirrorRefusal", refusals())].concat();
    for name in ["MirrorRole", "MirrorStep", "MirrorRefusal"] {
        covers(name, "src/base/types/mirrors.rs", &all);
    }
    check("mirrors", all);
}
