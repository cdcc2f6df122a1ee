//! The ends of mirrors in the status, and their alarms.
//!
//! Holds: the status of the cluster names no path, peer or trouble, because everybody may read it. An alarm
//! is a note, so that another cluster cannot lower the health of this one.

use crate::namespace;
use crate::state::State;
use crate::types::mirrors::{MirrorEnd, MirrorRole};
use crate::types::past::{PastAnswer, PastQuery};
use crate::types::{Cred, Timestamp};
use crate::wire::health::Finding;
use crate::wire::status::mirrors::MirrorStatus;
use crate::wire::status::percent_encode;

/// Stands for the text of a trouble, which may name any file.
const TROUBLE: &str = "its last round has failed, or lacks files: `pohmelfs mirror status` says why";

/// All ends of the cluster, without names.
pub(super) fn all(state: &State, now: Timestamp) -> Vec<MirrorStatus> {
    let query = PastQuery::Mirrors(None);
    let answer = state.read(|view| namespace::snapshots::answer(view, None, &Cred::root(), &query));
    // A state that cannot be read has a finding of its own.
    let Ok(Ok(PastAnswer::Mirrors(ends))) = answer else { return Vec::new() };
    ends.into_iter().map(|end| without_names(end, now)).collect()
}

/// An end for those who may see the names of files.
pub(super) fn with_names(end: MirrorEnd, now: Timestamp) -> MirrorStatus {
    let path = Some(percent_encode(end.path.as_bytes()));
    let peer = Some(end.peer.clone());
    let trouble = end.trouble.clone();
    MirrorStatus { path, peer, trouble, ..without_names(end, now) }
}

fn without_names(mut end: MirrorEnd, now: Timestamp) -> MirrorStatus {
    end.trouble = end.trouble.is_some().then(|| TROUBLE.to_owned());
    let is_settled = matches!(end.role, MirrorRole::Source | MirrorRole::Target);
    MirrorStatus {
        inode: end.dir.0,
        role: end.role.word().into(),
        lag_secs: end.lag_secs(now),
        late_secs: end.late_secs(),
        is_superseded: end.role == MirrorRole::Source && end.superseded_by.is_some(),
        has_trouble: end.trouble.is_some() || !is_settled,
        alarm: end.alarm(now),
        ..MirrorStatus::default()
    }
}

/// The note about an end that has an alarm.
pub(super) fn note(end: &MirrorStatus) -> Option<Finding> {
    let MirrorStatus { inode, role, lag_secs, .. } = end;
    let what = format!("the mirror of directory {inode} ({role}) is {lag_secs} s behind");
    Some(Finding::new(end.code()?, what, end.alarm.as_deref()?).about(inode.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::health::{HealthCode, Severity};

    #[test]
    fn each_alarm_is_a_note_with_its_code() {
        let code = |end: MirrorEnd, secs: i64| {
            let end = MirrorEnd { as_of: Timestamp::from_parts(0, 0), ..end };
            let finding = note(&without_names(end, Timestamp::from_parts(secs, 0)))?;
            assert_eq!(finding.severity, Severity::Note);
            Some(finding.code())
        };
        let sound = MirrorEnd::default;
        assert_eq!(code(sound(), 120), None);
        assert_eq!(code(sound(), 121), Some(HealthCode::MirrorLate));
        assert_eq!(code(MirrorEnd { interval_secs: 600, ..sound() }, 1000), None, "rare rounds");
        let full = MirrorEnd { trouble: Some("no space".into()), ..sound() };
        assert_eq!(code(full, 1), Some(HealthCode::MirrorTrouble));
        let handed = MirrorEnd { role: MirrorRole::Handed, ..sound() };
        assert_eq!(code(handed, 1), Some(HealthCode::MirrorTrouble));
        let former = MirrorEnd { superseded_by: Some(2), ..sound() };
        assert_eq!(code(former, 1), Some(HealthCode::MirrorSuperseded));
    }

    #[test]
    fn the_open_status_has_no_names() {
        let end = MirrorEnd {
            path: "/secret".into(),
            peer: "far:/secret".into(),
            trouble: Some("cannot read /secret/a".into()),
            ..MirrorEnd::default()
        };
        let now = Timestamp::from_parts(1, 0);
        let open = without_names(end.clone(), now);
        let told = serde_json::to_string(&(&open, note(&open))).unwrap();
        assert!(!told.contains("secret"), "{told}");
        let named = serde_json::to_string(&with_names(end, now)).unwrap();
        assert_eq!(named.matches("secret").count(), 3, "{named}");
    }
}
