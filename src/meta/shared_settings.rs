//! The settings that hold for the whole cluster, whoever leads.
//!
//! They are keys of the configuration files, and a record of the state. A server whose file differs from the
//! record keeps telling the leader (`service/machines`). Holds: the record begins with the values of the
//! first leader; a value changes only when the files of most voters have the same new one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::runtime::Instant;
use crate::types::NodeId;
use crate::types::machines::{Setting, Settings};
use crate::wire::health::{Finding, HealthCode};

/// Time between two comparisons of a server's file with the record.
pub(crate) const COMPARE_GAP: Duration = Duration::from_millis(500);
/// A vote that is not repeated ends after this time: its server may have another file by then.
const VOTE_TTL: Duration = Duration::from_secs(3);

/// The files that differ from the record, as the leader has heard of them.
#[derive(Default)]
pub(crate) struct Votes(BTreeMap<NodeId, (Settings, Instant)>);

impl Votes {
    /// Notes the file of `node`, and returns the settings that follow the `current` ones.
    pub(crate) fn cast(
        &mut self,
        (node, file): (NodeId, Settings),
        current: Settings,
        voters: &BTreeSet<NodeId>,
        now: Instant,
    ) -> Settings {
        self.0.insert(node, (file, now));
        self.0.retain(|node, (_, at)| voters.contains(node) && now < *at + VOTE_TTL);
        Settings::from_fn(|setting| {
            let count = self.0.values().filter(|(other, _)| other[setting] == file[setting]).count();
            if 2 * count > voters.len() { file[setting] } else { current[setting] }
        })
    }
}

/// A note for the status if the `file` on `host` differs from the settings of the `cluster`.
pub(crate) fn note(host: &str, file: Settings, cluster: Settings) -> Option<Finding> {
    let differing = || Setting::ALL.into_iter().filter(|setting| file[*setting] != cluster[*setting]);
    let lines =
        |of: Settings| Vec::from_iter(differing().map(|setting| setting.line(of[setting]))).join(", ");
    (file != cluster).then(|| {
        Finding::new(
            HealthCode::ConfigDiffers,
            format!(
                "the configuration on {host} says {}, but the cluster has {}",
                lines(file),
                lines(cluster)
            ),
            "correct this file, or write the new value into the files of most voters, and restart these \
             servers",
        )
        .about(lines(cluster))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_changes_when_most_voters_have_the_same_new_one() {
        let with = |ms| Settings::from_fn(|setting| if setting == Setting::RepairMs { ms } else { 1 });
        let mut votes = Votes::default();
        let began = crate::runtime::now();
        let voters = [1, 2, 3].map(NodeId).into();
        let mut cast = |node, ms, secs| {
            votes.cast((NodeId(node), with(ms)), with(5), &voters, began + Duration::from_secs(secs))
        };
        assert_eq!([cast(1, 7, 0), cast(1, 7, 0), cast(4, 7, 0), cast(2, 8, 0)], [with(5); 4]);
        assert_eq!(cast(3, 7, 9), with(5), "the first vote has ended");
        assert_eq!(cast(1, 7, 9), with(7));
        assert_eq!(note("h", with(8), with(7)).unwrap().subject, "timers.repair_ms = 7");
        assert_eq!(note("h", with(7), with(7)), None);
    }
}
