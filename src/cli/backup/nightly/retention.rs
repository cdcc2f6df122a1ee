//! Which nights stay.
//!
//! Holds: only periods that have a night count, and the present time plays no part. So an outage removes
//! nothing. A night expires only if it does by the clocks of both the cluster and the command. An incomplete
//! night never takes the place of a complete one.

use std::collections::BTreeSet;
use std::num::NonZeroU16;

use clap::Args;

use super::night::time_of;
use crate::cli::text;
use crate::client::backup::Origin;
use crate::types::Timestamp;

/// Either may be wrong. After a clock has run ahead, the time of the cluster stands still until it is true.
const CLOCKS: [fn(&Origin) -> Timestamp; 2] =
    [|night| night.at, |night| time_of(&night.name).unwrap_or(night.at)];

#[derive(Clone, Debug, Args)]
pub(super) struct Keep {
    /// Number of most recent backups to keep
    #[arg(long = "keep-last", value_name = "COUNT")]
    last: Option<NonZeroU16>,
    /// Number of hourly backups to keep
    #[arg(long = "keep-hourly", value_name = "COUNT", hide_short_help = true)]
    hourly: Option<NonZeroU16>,
    /// Number of daily backups to keep
    #[arg(long = "keep-daily", value_name = "COUNT")]
    daily: Option<NonZeroU16>,
    /// Number of weekly backups to keep
    #[arg(long = "keep-weekly", value_name = "COUNT")]
    weekly: Option<NonZeroU16>,
    /// Number of monthly backups to keep
    #[arg(long = "keep-monthly", value_name = "COUNT")]
    monthly: Option<NonZeroU16>,
    /// Number of yearly backups to keep
    #[arg(long = "keep-yearly", value_name = "COUNT", hide_short_help = true)]
    yearly: Option<NonZeroU16>,
}

impl Keep {
    /// Each count, with the part of a date that names its period.
    fn rules(&self) -> impl Iterator<Item = (usize, Option<&'static str>)> {
        let counts = [self.last, self.hourly, self.daily, self.weekly, self.monthly, self.yearly];
        let periods = [None, Some("%F %H %z"), Some("%F"), Some("%G %V"), Some("%Y %m"), Some("%Y")];
        counts.into_iter().zip(periods).filter_map(|(count, period)| Some((count?.get().into(), period)))
    }

    pub(super) fn is_all(&self) -> bool {
        self.rules().next().is_none()
    }

    /// The ids of the nights that no rule keeps. Every rule keeps the newest one, which is the next base.
    pub(super) fn expired(&self, oldest_first: &[&Origin]) -> BTreeSet<u128> {
        let mut expired = BTreeSet::new();
        if !self.is_all() {
            expired.extend(oldest_first.iter().map(|one| one.id));
        }
        let complete = Vec::from_iter(oldest_first.iter().copied().filter(|night| !night.is_incomplete()));
        for nights in [oldest_first, complete.as_slice()] {
            for clock in CLOCKS {
                self.spare(nights, clock, &mut expired);
            }
        }
        expired
    }

    fn spare(&self, oldest_first: &[&Origin], clock: fn(&Origin) -> Timestamp, expired: &mut BTreeSet<u128>) {
        for (count, period) in self.rules() {
            let mut seen = BTreeSet::new();
            let last_ones = oldest_first.iter().rev().filter(|night| {
                period
                    .is_none_or(|period| seen.insert(text::local(clock(night)).strftime(period).to_string()))
            });
            for night in last_ones.take(count) {
                expired.remove(&night.id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::night::name;
    use super::*;
    use crate::types::snapshots::Snapshot;

    /// The places of the nights that `--keep-daily 3` prunes. Each has a day by the cluster and by its name.
    fn pruned(days: &[(i64, i64)], incomplete: &[u128]) -> Vec<u128> {
        let time = |day: i64| Timestamp::from_parts(day * 86_400, 0);
        let nights = Vec::from_iter(days.iter().zip(0_u128..).map(|(&(at, named), place)| {
            let mut night = Origin::from(&Snapshot::default());
            night.id = place << 64;
            night.name = name(time(named), 1);
            night.at = time(at);
            if incomplete.contains(&place) { night.incomplete() } else { night }
        }));
        let daily = NonZeroU16::new(3);
        let keep = Keep { last: None, hourly: None, daily, weekly: None, monthly: None, yearly: None };
        keep.expired(&Vec::from_iter(&nights)).into_iter().map(|id| id >> 64).collect()
    }

    #[test]
    fn one_clock_that_stands_still_shortens_no_history() {
        assert_eq!(pruned(&[1, 2, 3, 3, 4].map(|day| (day, day)), &[]), [0, 2]);
        assert_eq!(pruned(&[1, 2, 3, 3, 4].map(|day| (400, day)), &[]), [0, 2]);
        assert_eq!(pruned(&[1, 2, 3, 3, 4].map(|day| (day, 400)), &[]), [0, 2]);
    }

    #[test]
    fn an_incomplete_night_displaces_no_complete_one() {
        assert_eq!(pruned(&[1, 2, 2, 2, 3, 4].map(|day| (day, day)), &[3]), [0, 1]);
        assert_eq!(pruned(&[1, 2, 3, 4, 5, 6].map(|day| (day, day)), &[2, 3, 4, 5]), [2]);
    }
}
