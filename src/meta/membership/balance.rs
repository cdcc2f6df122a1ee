//! Which changes of the voters a cluster with two sites allows.
//!
//! Holds: each voter has a place, at most one is the tie-breaker, and no change of running servers gives a
//! site the majority. A silent or wiped voter may always leave, because it protects nothing and its
//! successor may need its address.

use super::rules::View;
use crate::raft::Change;
use crate::types::NodeId;
use crate::types::sites::{ServerPlace, Site, Sites};

/// The error says why `change` is refused, and what to do instead.
pub(super) fn check(view: &View, sites: &Sites, change: &Change) -> Result<(), String> {
    let (goes, comes) = match *change {
        Change::Promote(node) => (None, Some(node)),
        Change::Replace { old, new } => (Some(old), Some(new)),
        Change::Remove(node)
            if view.members.get(&node).is_some_and(|m| m.is_voter && m.answers && m.remembers) =>
        {
            (Some(node), None)
        }
        _ => return Ok(()),
    };
    if let Some(node) = comes.filter(|node| sites.place(*node).is_none()) {
        return Err(format!(
            "metadata server {node} has no site: run `pohmelfs cluster sites place {node}` with `--site NAME` \
             or `--tie-breaker`, and repeat this command"
        ));
    }
    let before: Vec<NodeId> = view.voters().map(|(node, _)| node).collect();
    let after: Vec<NodeId> = before.iter().copied().filter(|node| Some(*node) != goes).chain(comes).collect();
    let count = |voters: &[NodeId], place| voters.iter().filter(|n| sites.place(**n) == Some(place)).count();
    let tie_breakers = count(&after, ServerPlace::TieBreaker);
    if tie_breakers != 1 && tie_breakers != count(&before, ServerPlace::TieBreaker) {
        return Err(format!(
            "the cluster would have {tie_breakers} tie-breakers, and needs one: replace the old one with \
             `pohmelfs init --join HOST --replace OLD`, or stop it before you remove it"
        ));
    }
    for site in Site::BOTH {
        let place = ServerPlace::In(site);
        let name = sites.name(site);
        let excess = |voters: &[NodeId]| (2 * count(voters, place)).saturating_sub(voters.len());
        if count(&after, place) == 0 && count(&before, place) > 0 {
            return Err(format!(
                "site {name} would have no voter: add another one there first, or run `pohmelfs cluster sites off`"
            ));
        }
        if excess(&after) > excess(&before) {
            return Err(format!(
                "site {name} would have {} of the {} voters, so the cluster would stop without it: change the \
                 voters of the two sites in turn",
                count(&after, place),
                after.len()
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::rules::MemberView;
    use super::*;
    use crate::types::DomainLabel;
    use crate::types::sites::SitePlan;

    const WIPED: u64 = 29;

    /// The tens of an id give its place: the first site, the second one, the tie-breaker, or none.
    fn refusal(voters: &[u64], silent: &[u64], change: &Change) -> String {
        let all = [ServerPlace::In(Site::First), ServerPlace::In(Site::Second), ServerPlace::TieBreaker];
        let places = (10..40_u8).map(|id| (NodeId(id.into()), all[usize::from(id / 10 - 1)])).collect();
        let names = ["a", "b"].map(|name| DomainLabel(name.into()));
        let seen = |id: &u64| {
            (
                NodeId(*id),
                MemberView {
                    is_voter: true,
                    answers: !silent.contains(id),
                    remembers: *id != WIPED,
                    ..MemberView::default()
                },
            )
        };
        let view = View { members: voters.iter().map(seen).collect(), ..View::default() };
        check(&view, &Sites::new(SitePlan { names, places, preferred: None }), change)
            .err()
            .unwrap_or_default()
    }

    #[test]
    fn voters_change_only_so_that_no_site_gets_the_majority() {
        let promote = |id| Change::Promote(NodeId(id));
        let remove = |id| Change::Remove(NodeId(id));
        let replace = |old, new| Change::Replace { old: NodeId(old), new: NodeId(new) };
        let five = [10, 11, 20, 21, 30];
        let four = [10, 11, 20, 30];
        for change in [promote(12), remove(21), replace(20, 22), replace(30, 31)] {
            assert_eq!(refusal(&five, &[], &change), "", "{change:?}");
        }
        assert!(refusal(&five, &[], &promote(40)).contains("has no site"));
        assert!(refusal(&five, &[], &promote(31)).contains("2 tie-breakers"));
        assert!(refusal(&five, &[], &remove(30)).contains("0 tie-breakers"));
        assert!(refusal(&five, &[20], &replace(20, 12)).contains("3 of the 5"));
        assert!(refusal(&four, &[], &promote(12)).contains("3 of the 5"));
        assert!(refusal(&[10, 20, 30], &[], &remove(20)).contains("no voter"));
        assert_eq!(refusal(&[10, 11, WIPED, 30], &[], &remove(WIPED)), "");
        assert_eq!(refusal(&four, &[20], &remove(20)), "", "the site has burnt");
        assert_eq!(refusal(&[10, 11, 30], &[], &promote(22)), "", "and is rebuilt");
        assert_eq!(refusal(&[10, 11, 20, 21], &[], &promote(31)), "");
    }
}
