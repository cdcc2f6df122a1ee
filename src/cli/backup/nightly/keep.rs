//! Which nights stay.
//!
//! Holds: only periods that have a night count, and the present time plays no part. So an outage removes
//! nothing, and a night with a wrong date takes the place of one other.

use std::collections::BTreeSet;
use std::num::NonZeroU16;

use clap::Args;

use crate::cli::text;
use crate::client::backup::Origin;

#[derive(Clone, Debug, Args)]
pub(super) struct Keep {
    /// Keep the newest backups
    #[arg(long = "keep-last", value_name = "COUNT")]
    last: Option<NonZeroU16>,
    /// Keep the last backup of so many hours
    #[arg(long = "keep-hourly", value_name = "COUNT", hide_short_help = true)]
    hourly: Option<NonZeroU16>,
    /// Keep the last backup of so many days
    #[arg(long = "keep-daily", value_name = "COUNT")]
    daily: Option<NonZeroU16>,
    /// Keep the last backup of so many weeks
    #[arg(long = "keep-weekly", value_name = "COUNT")]
    weekly: Option<NonZeroU16>,
    /// Keep the last backup of so many months
    #[arg(long = "keep-monthly", value_name = "COUNT")]
    monthly: Option<NonZeroU16>,
    /// Keep the last backup of so many years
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
        let mut expired =
            BTreeSet::from_iter(oldest_first.iter().filter(|_| !self.is_all()).map(|one| one.id));
        for (count, period) in self.rules() {
            let mut seen = BTreeSet::new();
            let last_ones = oldest_first.iter().rev().filter(|night| {
                period.is_none_or(|period| seen.insert(text::local(night.at).format(period).to_string()))
            });
            for night in last_ones.take(count) {
                expired.remove(&night.id);
            }
        }
        if let Some(complete) = oldest_first.iter().rfind(|night| !night.is_incomplete()) {
            expired.remove(&complete.id);
        }
        expired
    }
}
