//! Facts that an operator should know, but need not act on at once. Each is logged once, and shown in the
//! status while it is true.

use std::collections::BTreeMap;

use super::peer_health::seconds;
use crate::types::{Layout, Timestamp};
use crate::wire::health::{Finding, HealthCode, Severity};
use crate::wire::status::ServerStatus;

/// [`of_times`] makes a note only if the newest time is more than this many nanoseconds ahead of the clock.
const AHEAD_MIN: i64 = Timestamp::NANOS;

/// A daily dump counts as recent, also if it is an hour late.
const DUMP_AGE_HOURS_MAX: i64 = 25;

/// A note if the layout in a server's configuration differs from the layout of the cluster.
pub(super) fn of_layout(configured: Layout, has: Layout) -> Option<Finding> {
    let words =
        |layout: Layout| format!("replicas = {}, durable_min = {}", layout.replica_count, layout.durable_min);
    ((configured.replica_count, configured.durable_min) != (has.replica_count, has.durable_min)).then(|| {
        Finding::new(
            HealthCode::ConfigDiffers,
            format!("the configuration says {}, but the cluster has {}", words(configured), words(has)),
            "change the cluster with `pohmelfs policy set`, or correct these keys, which count only when a \
             cluster is founded",
        )
        .about(words(has))
    })
}

/// A note if the cluster keeps fewer replicas than its `up` running data servers could.
pub(super) fn of_spares(has: Layout, up: usize) -> Option<Finding> {
    let replica_count = has.replica_count;
    let possible = up.min(3);
    let advice =
        format!("`pohmelfs policy set --replicas {possible} --write-rule {}`", possible.saturating_sub(1));
    (usize::from(replica_count) < possible).then(|| {
        let risk = if replica_count == 1 { "one lost disk loses" } else { "two lost disks lose" };
        let what =
            format!("{up} data servers run, but the cluster has replicas = {replica_count}, so {risk} files");
        Finding::new(HealthCode::FewReplicas, what, format!("{advice} changes that"))
    })
}

/// A note if the newest time that the cluster has given out is ahead of the clock.
pub(super) fn of_times(newest: Timestamp, clock: Timestamp) -> Option<Finding> {
    let ahead = newest.0.saturating_sub(clock.0);
    (ahead > AHEAD_MIN).then(|| {
        Finding::new(
            HealthCode::FileTimesAhead,
            format!(
                "the newest time of a file is {} ahead of the clock, because the clock of a metadata \
                 server was ahead",
                seconds(ahead)
            ),
            "wait while new file times continue from that time at half speed, until the clock has caught up",
        )
    })
}

/// A note unless the `last` complete dump is recent. Its time is 0 if there was none.
pub(super) fn of_dumps(last: Timestamp, clock: Timestamp) -> Option<Finding> {
    let hours = clock.0.saturating_sub(last.0) / (3600 * Timestamp::NANOS);
    let fact = match hours {
        _ if last == Timestamp::default() => "the metadata was never dumped into a file".into(),
        ..=DUMP_AGE_HOURS_MAX => return None,
        _ => format!("the last dump of the metadata into a file is {hours} hours old"),
    };
    let hint = "run `pohmelfs dump FILE`, or `systemctl enable --now pohmelfs-dump.timer`";
    Some(Finding::new(HealthCode::DumpOverdue, fact, hint))
}

/// The notes of several servers. A note that several servers have appears once, with all their names.
pub(super) fn together<'r>(reports: impl IntoIterator<Item = &'r ServerStatus>) -> Vec<Finding> {
    let mut who: BTreeMap<&Finding, Vec<&ServerStatus>> = BTreeMap::new();
    for report in reports {
        for note in report.findings.iter().filter(|finding| finding.severity == Severity::Note) {
            who.entry(note).or_default().push(report);
        }
    }
    let named = |(note, servers): (&Finding, Vec<&ServerStatus>)| {
        let names = Vec::from_iter(servers.iter().map(|server| server.name.as_str()));
        let mut note = note.clone();
        note.what = format!("{}: {}", names.join(", "), note.what);
        if note.nodes.is_empty() { note.on(servers.iter().map(|server| server.node)) } else { note }
    };
    who.into_iter().map(named).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::NodeId;

    #[test]
    fn only_a_missing_or_old_dump_is_noted() {
        let at = |hours: i64| Timestamp::from_parts(hours * 3600, 0);
        assert_eq!(
            [0, 70].map(|last| of_dumps(at(last), at(100)).unwrap().code()),
            [HealthCode::DumpOverdue; 2]
        );
        assert_eq!([75, 100, 900].map(|last| of_dumps(at(last), at(100))), [None, None, None]);
    }

    /// A configured layout that differs from the cluster's has no effect, and a note says so.
    #[test]
    fn a_configured_layout_without_effect_is_named() {
        let layout = |replica_count, durable_min| Layout { replica_count, durable_min, block_len: 1 << 22 };
        assert_eq!(of_layout(layout(3, 2), layout(3, 2)), None);
        let note = of_layout(layout(2, 1), layout(3, 2)).unwrap();
        let reports = [(1, vec![note.clone()]), (2, vec![note]), (3, vec![])].map(|(node, notes)| {
            ServerStatus { node: NodeId(node), ..ServerStatus::default() }.with_findings(notes)
        });
        let said = Vec::from_iter(together(&reports).into_iter().map(|note| (note.code(), note.nodes)));
        assert_eq!(said, [(HealthCode::ConfigDiffers, vec![NodeId(1), NodeId(2)])]);
    }

    #[test]
    fn a_layout_that_leaves_servers_unused_is_named() {
        let note = |replica_count, durable_min, up| {
            of_spares(Layout { replica_count, durable_min, block_len: 1 }, up)
        };
        assert_eq!([2, 3].map(|up| note(1, 1, up).unwrap().code()), [HealthCode::FewReplicas; 2]);
        assert_eq!([note(1, 1, 1), note(2, 1, 2), note(3, 2, 2), note(3, 2, 9)], [const { None }; 4]);
    }

    #[test]
    fn times_ahead_of_the_clock_are_named() {
        let now = Timestamp(1 << 60);
        assert_eq!(of_times(now.plus_millis(900), now), None);
        assert_eq!(of_times(now.plus_millis(1100), now).unwrap().code(), HealthCode::FileTimesAhead);
    }

    #[test]
    fn the_wording_of_a_note_has_its_figures() {
        let at = |hours: i64| Timestamp::from_parts(hours * 3600, 0);
        let single = Layout { replica_count: 1, durable_min: 1, block_len: 1 };
        for (note, words) in [
            (of_dumps(at(0), at(100)), "never dumped"),
            (of_dumps(at(70), at(100)), "30 hours"),
            (of_layout(single, Layout { replica_count: 3, ..single }), "says replicas = 1, durable_min = 1"),
            (of_spares(single, 3), "--replicas 3 --write-rule 2"),
            (of_spares(single, 2), "--replicas 2 --write-rule 1"),
            (of_times(at(1).plus_millis(3_599_500), at(1)), "3599.500 s ahead"),
        ] {
            let note = note.unwrap().to_string();
            assert!(note.contains(words), "{note}");
        }
    }
}
