//! What an end learns from the record of the other one.
//!
//! Holds: a record may be old, or come twice. So each rule rests on what stays true once a record has shown
//! it.

use std::collections::BTreeSet;

use crate::types::Timestamp;
use crate::types::mirrors::{MirrorEnd, MirrorRole};

/// Changes `end` for the record of its `peer`. Returns the numbers of the rounds that it still needs.
pub(super) fn meet(end: &mut MirrorEnd, peer: &MirrorEnd, now: Timestamp) -> BTreeSet<u32> {
    match (end.role.sends(), peer.role.receives()) {
        (true, true) => return meet_target(end, peer),
        (true, false) if peer.term >= end.term => {
            end.superseded_by = end.superseded_by.max(Some(peer.term));
            follow_complete(end, peer);
        }
        (false, false) if end.role.receives() && peer.role.sends() && peer.term >= end.term => {
            meet_source(end, peer, now);
        }
        (false, true) if has_handed_over(peer, end) => {
            end.role = MirrorRole::Source;
            end.term = peer.term;
            end.trouble = None;
        }
        _ => {}
    }
    every_round(end)
}

pub(super) fn every_round(end: &MirrorEnd) -> BTreeSet<u32> {
    end.rounds.iter().map(|round| round.number).collect()
}

fn has_handed_over(peer: &MirrorEnd, target: &MirrorEnd) -> bool {
    (peer.role, target.role) == (MirrorRole::Handed, MirrorRole::Target)
        && peer.term > target.term
        && target.complete_id.is_some()
        && peer.complete_id == target.complete_id
}

/// A target with a later term was promoted and demoted again, so this end is the source of that term.
fn meet_target(end: &mut MirrorEnd, target: &MirrorEnd) -> BTreeSet<u32> {
    if target.term < end.term || Some(target.term) < end.superseded_by {
        return every_round(end);
    }
    end.term = target.term;
    end.superseded_by = None;
    follow_complete(end, target);
    // The restore of a dump has turned the numbers back. In a new term, the target admits any number.
    if end.rounds.last().is_some_and(|newest| newest.number < target.admitted) {
        end.term = end.term.saturating_add(1);
    }
    let may_arrive = end.rounds.iter().filter(|round| round.number >= target.admitted);
    let common = end.common(target).map(|(_, original)| original);
    may_arrive.chain(common).chain(end.complete()).map(|round| round.number).collect()
}

/// Notes that the other end has one of this end's rounds whole.
fn follow_complete(end: &mut MirrorEnd, peer: &MirrorEnd) {
    let known = end.complete().map_or(0, |round| round.number);
    if end.rounds.iter().any(|round| Some(round.id) == peer.complete_id && round.number >= known) {
        end.complete_id = peer.complete_id;
        end.as_of = end.as_of.max(peer.as_of);
    }
}

fn meet_source(end: &mut MirrorEnd, source: &MirrorEnd, now: Timestamp) {
    if source.term > end.term {
        end.term = source.term;
        end.admitted = 0;
    }
    end.role = MirrorRole::Target;
    end.interval_secs = source.interval_secs;
    end.trouble = source.trouble.as_deref().map(bounded);
    let complete_id = end.complete_id;
    let original = source.rounds.iter().find(|round| Some(round.id) == complete_id);
    let copy = end.rounds.iter_mut().find(|round| Some(round.id) == complete_id);
    if let Some((original, copy)) = original.zip(copy) {
        // A source whose clock runs ahead must not hide the lag for that long.
        copy.at = copy.at.max(original.at.min(now));
        end.as_of = end.as_of.max(copy.at);
    }
}

/// As much of `text` as an end stores.
pub(super) fn bounded(text: &str) -> String {
    text[..text.floor_char_boundary(MirrorEnd::TEXT_LEN_MAX)].to_owned()
}
