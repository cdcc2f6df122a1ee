//! A removed server never becomes a member again under its id. Every server that has applied the removal
//! remembers it.

use std::collections::BTreeMap;

use pohmelfs_base::types::NodeId;
use pohmelfs_base::wire::status::MetaStatus;

/// Ids of removed servers.
#[derive(Default)]
pub struct Removed {
    /// For each reporting server and removed id: the applied index in the first status that listed the
    /// removal. The removal itself may be in a slightly later entry, which the server was applying at that
    /// moment.
    heard: BTreeMap<(String, NodeId), u64>,
    /// For each removed id: the lowest index by which the removal was certainly applied, and the server that
    /// reported this index.
    known: BTreeMap<NodeId, (u64, String)>,
    /// For each server whose latest status listed an id both as removed and as a member: that id.
    again: BTreeMap<String, NodeId>,
}

impl Removed {
    pub fn look(&mut self, server: &str, status: &MetaStatus) -> Option<String> {
        for node in &status.removed {
            let heard = *self.heard.entry((server.to_owned(), *node)).or_insert(status.applied);
            let first = self.known.get(node).map_or(u64::MAX, |(at, _)| *at);
            if (heard + 1..first).contains(&status.applied) {
                self.known.insert(*node, (status.applied, server.to_owned()));
            }
        }
        // A status takes the members from raft's last report, and the removals from the applied state, which
        // may be slightly newer. So one status may list a server both as removed and as a member. That is an
        // error only if it happens in two statuses in a row.
        let again =
            status.members.iter().map(|member| member.node).find(|node| status.removed.contains(node));
        let before = match again {
            Some(node) => self.again.insert(server.to_owned(), node),
            None => self.again.remove(server),
        };
        if let Some(node) = again
            && before == again
        {
            return Some(format!("{server} has {node} as a member, which was removed before"));
        }
        let forgotten =
            self.known.iter().find(|(node, (at, _))| status.applied > *at && !status.removed.contains(node));
        forgotten.map(|(node, (at, first))| {
            format!(
                "{server} has applied index {} and does not know that {node} was removed, as {first} did at {at}",
                status.applied
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use pohmelfs_base::wire::status::MemberStatus;

    use super::*;

    fn status(applied: u64, members: &[u64], removed: &[u64]) -> MetaStatus {
        let member = |node: &u64| MemberStatus { node: NodeId(*node), ..MemberStatus::default() };
        MetaStatus {
            applied,
            members: members.iter().map(member).collect(),
            removed: removed.iter().copied().map(NodeId).collect(),
            ..MetaStatus::default()
        }
    }

    #[test]
    fn the_judge_reports_a_removed_server_that_rejoins_and_a_forgotten_removal() {
        let mut seen = Removed::default();
        for (server, good) in [
            ("a", status(7, &[1, 2, 3], &[])),
            ("a", status(9, &[1, 2, 4], &[3])),
            ("b", status(8, &[1, 2, 3, 4], &[])),
            ("b", status(8, &[1, 2, 4], &[3])),
            // "c" does not know of the removal at index 10, and that is no error. The removal may be in entry
            // 11, which "a" and "b" were still applying when they reported it.
            ("c", status(10, &[1, 2, 3, 4], &[])),
            ("a", status(11, &[1, 2, 4], &[3])),
            ("c", status(0, &[], &[])),
        ] {
            assert_eq!(seen.look(server, &good), None, "{good:?}");
        }
        assert!(seen.look("b", &status(12, &[1, 2, 4], &[])).unwrap().contains("does not know"));
        assert_eq!(
            seen.look("a", &status(12, &[1, 2, 3, 4], &[3])),
            None,
            "what is applied may be ahead of the members"
        );
        assert_eq!(seen.look("a", &status(12, &[1, 2, 4], &[3])), None);
        assert_eq!(seen.look("a", &status(13, &[1, 2, 3, 4], &[3])), None);
        assert!(seen.look("a", &status(13, &[1, 2, 3, 4], &[3])).unwrap().contains("removed before"));
    }
}
