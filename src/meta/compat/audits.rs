//! The answers to an audit of release 0.6, which knows no effects, and resumes at the present after a gap.

use crate::net::PeerInfo;
use crate::types::Level;
use crate::types::audit::DeedKind;
use crate::types::feed::{AuditPage, Audited, Fact, FeedAnswer};

pub(crate) fn as_known_to(caller: &PeerInfo, answer: FeedAnswer) -> FeedAnswer {
    match answer {
        _ if caller.program.levels.last >= Level::AUDIT_OUTCOMES => answer,
        FeedAnswer::AuditPage(AuditPage { gap: Some(_), .. }) => FeedAnswer::Forgotten,
        FeedAnswer::AuditPage(AuditPage { entries, next, has_more, .. }) => {
            let entries = entries.into_iter().filter_map(|(entry, _)| with_known_kind(entry)).collect();
            FeedAnswer::Audited { entries, next, has_more }
        }
        other => other,
    }
}

fn with_known_kind(mut entry: Audited) -> Option<Audited> {
    match &mut entry.fact {
        Fact::Deed(deed, _) if deed.kind == DeedKind::OrderEnded => return None,
        Fact::Deed(deed, _) if deed.kind == DeedKind::AclSet => {
            deed.kind = DeedKind::BucketSet;
            deed.detail = "the ACL of an object".into();
        }
        _ => {}
    }
    Some(entry)
}
