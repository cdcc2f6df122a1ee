//! A term has at most one leader (election safety, Ongaro's thesis, 3.4).

use std::collections::BTreeMap;

use pohmelfs_base::wire::status::MetaStatus;
use pohmelfs_base::wire::status::states::RaftState;

/// The leader that was seen in each term.
#[derive(Default)]
pub struct Leaders(BTreeMap<u64, String>);

impl Leaders {
    pub fn look(&mut self, server: &str, status: &MetaStatus) -> Option<String> {
        if status.raft_state != RaftState::Leader {
            return None;
        }
        let known = self.0.entry(status.term).or_insert_with(|| server.to_owned());
        (known != server).then(|| format!("term {} has two leaders: {known} and {server}", status.term))
    }
}
