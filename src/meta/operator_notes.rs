//! Facts that an operator should know, but need not act on at once. Each is logged once, and shown in the
//! status while it is true.

use std::collections::BTreeMap;

use super::peer_health::seconds;
use crate::types::{Layout, Timestamp};

/// [`of_times`] makes a note only if the newest time is more than this many nanoseconds ahead of the clock.
const AHEAD_MIN: i64 = Timestamp::NANOS;

/// A daily dump counts as recent, also if it is an hour late.
const DUMP_AGE_HOURS_MAX: i64 = 25;

/// A note if the layout in a server's configuration differs from the layout of the cluster.
pub(super) fn of_layout(configured: Layout, has: Layout) -> Option<String> {
    let words =
        |layout: Layout| format!("replicas = {}, durable_min = {}", layout.replica_count, layout.durable_min);
    (words(configured) != words(has)).then(|| {
        format!(
            "the configuration says {}, but the cluster has {}. These keys count only when a cluster is \
             founded: change the cluster with `pohmelfs policy set`, or correct the configuration",
            words(configured),
            words(has)
        )
    })
}

/// A note if the cluster keeps fewer replicas than its `up` running data servers could.
pub(super) fn of_spares(has: Layout, up: usize) -> Option<String> {
    let replica_count = has.replica_count;
    let possible = up.min(3);
    let advice =
        format!("`pohmelfs policy set --replicas {possible} --write-rule {}`", possible.saturating_sub(1));
    (usize::from(replica_count) < possible).then(|| {
        let risk = if replica_count == 1 { "one lost disk loses" } else { "two lost disks lose" };
        format!(
            "{up} data servers run, but the cluster has replicas = {replica_count}, so {risk} files. {advice} changes that"
)
    })
}

/// A note if the newest time that the cluster has given out is ahead of the clock.
pub(super) fn of_times(newest: Timestamp, clock: Timestamp) -> Option<String> {
    let ahead = newest.0.saturating_sub(clock.0);
    (ahead > AHEAD_MIN).then(|| {
        format!(
            "the newest time of a file is {} ahead of the clock, because the clock of a metadata server was ahead: \
             new file times continue from that time at half speed until the clock has caught up",
            seconds(ahead)
        )
    })
}

/// A note unless the `last` complete dump is recent. Its time is 0 if there was none.
pub(super) fn of_dumps(last: Timestamp, clock: Timestamp) -> Option<String> {
    let hours = clock.0.saturating_sub(last.0) / (3600 * Timestamp::NANOS);
    let fact = match hours {
        _ if last == Timestamp::default() => "the metadata was never dumped into a file".into(),
        ..=DUMP_AGE_HOURS_MAX => return None,
        _ => format!("the last dump of the metadata into a file is {hours} hours old"),
    };
    Some(format!("{fact}: run `pohmelfs dump FILE`, or `systemctl enable --now pohmelfs-dump.timer`"))
}

/// The notes of several servers. A note that several servers have appears once, with all their names.
pub(super) fn together(said: impl IntoIterator<Item = (String, Vec<String>)>) -> Vec<String> {
    let mut who: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (name, notes) in said {
        for note in notes {
            who.entry(note).or_default().push(name.clone());
        }
    }
    who.into_iter().map(|(note, names)| format!("{}: {note}", names.join(", "))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_or_old_dump_is_noted() {
        let at = |hours: i64| Timestamp::from_parts(hours * 3600, 0);
        assert!(of_dumps(at(0), at(100)).unwrap().contains("never"));
        assert!(of_dumps(at(70), at(100)).unwrap().contains("30 hours"));
        assert_eq!([75, 100, 900].map(|last| of_dumps(at(last), at(100))), [None, None, None]);
    }

    /// A configured layout that differs from the cluster's has no effect, and a note says so.
    #[test]
    fn a_configured_layout_without_effect_is_named() {
        let layout = |replica_count, durable_min| Layout { replica_count, durable_min, block_len: 1 << 22 };
        assert_eq!(of_layout(layout(3, 2), layout(3, 2)), None);
        let note = of_layout(layout(2, 1), layout(3, 2)).unwrap();
        assert!(
            note.contains("says replicas = 2, durable_min = 1") && note.contains("has replicas = 3"),
            "{note}"
        );
        let said = together([
            ("meta-1".into(), vec![note.clone()]),
            ("meta-2".into(), vec![note]),
            ("meta-3".into(), vec![]),
        ]);
        assert!(
            matches!(&said[..], [one] if one.starts_with("meta-1, meta-2: the configuration")),
            "{said:?}"
        );
    }

    #[test]
    fn a_layout_that_leaves_servers_unused_is_named() {
        let note = |replica_count, durable_min, up| {
            of_spares(Layout { replica_count, durable_min, block_len: 1 }, up)
        };
        assert!(note(1, 1, 3).unwrap().contains("--replicas 3 --write-rule 2"));
        assert!(note(1, 1, 2).unwrap().contains("--replicas 2 --write-rule 1"));
        assert_eq!([note(1, 1, 1), note(2, 1, 2), note(3, 2, 2), note(3, 2, 9)], [const { None }; 4]);
    }

    #[test]
    fn times_ahead_of_the_clock_are_named() {
        let now = Timestamp(1 << 60);
        assert_eq!(of_times(now.plus_millis(900), now), None);
        assert!(of_times(now.plus_millis(3_599_500), now).unwrap().contains("3599.500 s ahead"));
    }
}
