//! Decides what a lifecycle rule does with a version. Not here: tags, and the deletion (`expiry`).

use std::time::Duration;

use crate::protocol::lifecycle::LifecycleRule;
use crate::types::Timestamp;
use crate::types::object_versions::ObjectVersion;

/// The cluster records its running time once a minute, so an age by that time may be too low.
const RUNNING_LAG: Duration = Duration::from_mins(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Stays,
    /// It is one of the newer noncurrent versions that the rule keeps.
    Counts,
    Goes,
}

/// The fate of a version if it has the rule's tags. The rule has kept `kept_count` newer ones of its key.
pub(super) fn fate(
    rule: &LifecycleRule,
    version: &ObjectVersion,
    kept_count: usize,
    now: Timestamp,
    day: Duration,
    is_older: impl Fn(Timestamp, Option<u32>) -> bool,
) -> Fate {
    let more = &rule.more;
    let lock = version.lock;
    let is_covered =
        if version.is_marker { more.condition_count() == 0 } else { rule.covers_size(version.attr.size) };
    let is_due = match version.replaced {
        _ if !is_covered => false,
        Some(_) if !version.is_marker && kept_count < more.kept_count.unwrap_or(0) as usize => {
            return Fate::Counts;
        }
        // `is_older` knows no jumps from before the bucket's first rule. The running time has none at all.
        Some((since, ran_ms)) => {
            let ran = Duration::from_millis(ran_ms) + RUNNING_LAG;
            let has_run = more.noncurrent_days.is_some_and(|days| ran >= day.saturating_mul(days));
            has_run && is_older(since, more.noncurrent_days)
        }
        // To remove any other newest version would bring back an older one.
        None if version.is_marker && version.is_oldest => {
            more.removes_markers == Some(true) || is_older(version.attr.btime, rule.expire_days)
        }
        None => false,
    };
    // The cluster enforces the lock. This only spares it commands that would fail.
    let is_locked = lock.hold == Some(true) || lock.retention.is_some_and(|retention| retention.until > now);
    if is_due && !is_locked { Fate::Goes } else { Fate::Stays }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::lifecycle::More;
    use crate::types::object_versions::{LockMode, ObjectLock, Retention, VersionId};
    use crate::types::{Attr, FileKind, InodeId, Version};

    /// It was made on day 0.
    fn version(is_marker: bool, replaced_on: Option<i64>) -> ObjectVersion {
        let at = Timestamp(0);
        let attr = Attr {
            inode: InodeId(2),
            kind: FileKind::File,
            mode: 0o644,
            nlink: 0,
            uid: 0,
            gid: 0,
            rdev: 0,
            size: 0,
            used: 0,
            atime: at,
            mtime: at,
            ctime: at,
            btime: at,
            version: Version(1),
        };
        let replaced = replaced_on.map(|day| (Timestamp(day), u64::MAX));
        ObjectVersion {
            id: VersionId::Null,
            attr,
            is_marker,
            is_oldest: true,
            replaced,
            lock: ObjectLock::default(),
        }
    }

    fn on_day_ten(rule: &LifecycleRule, version: &ObjectVersion, kept_count: usize) -> Fate {
        fate(rule, version, kept_count, Timestamp(10), Duration::from_hours(24), |time, days| {
            days.is_some_and(|days| time.0 + i64::from(days) <= 10)
        })
    }

    #[test]
    fn a_noncurrent_version_ages_from_its_successor_and_goes_unless_kept_or_locked() {
        let more = More { noncurrent_days: Some(3), kept_count: Some(2), ..More::default() };
        let mut rule = LifecycleRule { more, ..LifecycleRule::default() };
        let old = version(false, Some(7));
        assert_eq!([1, 2].map(|kept| on_day_ten(&rule, &old, kept)), [Fate::Counts, Fate::Goes]);
        assert_eq!(on_day_ten(&rule, &version(true, Some(7)), 0), Fate::Goes);
        let jumped = ObjectVersion { replaced: Some((Timestamp(7), 3_600_000)), ..old.clone() };
        for young in [jumped, version(false, Some(8)), version(false, None), version(true, None)] {
            assert_eq!(on_day_ten(&rule, &young, 2), Fate::Stays);
        }
        for (until, hold, expected) in
            [(11, false, Fate::Stays), (9, true, Fate::Stays), (9, false, Fate::Goes)]
        {
            let retention = Some(Retention { mode: LockMode::Governance, until: Timestamp(until) });
            let locked = ObjectVersion { lock: ObjectLock { retention, hold: Some(hold) }, ..old.clone() };
            assert_eq!(on_day_ten(&rule, &locked, 2), expected);
        }
        rule.more.size_above = Some(0);
        assert_eq!([1, 2].map(|kept| on_day_ten(&rule, &old, kept)), [Fate::Stays; 2]);
    }

    #[test]
    fn a_newest_version_goes_only_if_it_is_a_lone_marker() {
        for (expire_days, removes_markers, size_below, expected) in [
            (None, Some(true), None, Fate::Goes),
            (None, Some(false), None, Fate::Stays),
            (Some(10), None, None, Fate::Goes),
            (Some(11), None, None, Fate::Stays),
            (Some(10), None, Some(5), Fate::Stays),
        ] {
            let more = More { removes_markers, size_below, ..More::default() };
            let rule = LifecycleRule { expire_days, more, ..LifecycleRule::default() };
            let lone = version(true, None);
            assert_eq!(on_day_ten(&rule, &lone, 0), expected);
            for other in
                [ObjectVersion { is_oldest: false, ..lone }, version(false, None), version(false, Some(0))]
            {
                assert_eq!(on_day_ten(&rule, &other, 0), Fate::Stays);
            }
        }
    }
}
