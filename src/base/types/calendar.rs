//! Dates of the Gregorian calendar, in UTC. Clients link this crate, so it does without a calendar library.

use super::Timestamp;

const DAY_SECS: i64 = 86_400;

/// Months and days count from 0.
struct Date {
    year: i64,
    month: usize,
    day: i64,
}

impl Date {
    fn of(at: Timestamp) -> Self {
        let mut year = 1970;
        let mut month = 0;
        let mut day = at.secs().div_euclid(DAY_SECS);
        while day < 0 {
            year -= 1;
            day += year_len(year);
        }
        while day >= year_len(year) {
            day -= year_len(year);
            year += 1;
        }
        while day >= month_lens(year)[month] {
            day -= month_lens(year)[month];
            month += 1;
        }
        Self { year, month, day }
    }
}

fn leap_days(year: i64) -> i64 {
    i64::from(year % 4 == 0 && (year % 100 != 0 || year % 400 == 0))
}

fn year_len(year: i64) -> i64 {
    365 + leap_days(year)
}

fn month_lens(year: i64) -> [i64; 12] {
    [31, 28 + leap_days(year), 31, 30, 31, 30, 31, 31, 30, 31, 30, 31]
}

/// The number of days from `from` to the same date `years` later. A missing 29 February becomes 1 March.
#[must_use]
pub fn days_in_years(from: Timestamp, years: u32) -> u64 {
    let date = Date::of(from);
    let year_of_next_february = date.year + i64::from(date.month >= 2);
    (0..i64::from(years)).map(|passed| year_len(year_of_next_february + passed).unsigned_abs()).sum()
}

/// The form of an audit's field `time`.
#[must_use]
pub fn rfc3339(at: Timestamp) -> String {
    let Date { year, month, day } = Date::of(at);
    let secs = at.secs().rem_euclid(DAY_SECS);
    let hour = secs / 3600;
    let minute = secs / 60 % 60;
    let second = secs % 60;
    let micros = at.nanos() / 1000;
    format!("{year}-{:02}-{:02}T{hour:02}:{minute:02}:{second:02}.{micros:06}Z", month + 1, day + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn years_end_on_the_same_date() {
        const LEAP_DAY_OF_2000: i64 = 951_782_400;
        for (offset, years, end) in [
            (-1, 1, "2001-02-28"),
            (0, 1, "2001-03-01"),
            (1, 1, "2001-03-01"),
            (0, 4, "2004-02-29"),
            (-364, 1, "2000-03-02"),
            (1, 100, "2100-03-01"),
        ] {
            let from = Timestamp::from_parts(LEAP_DAY_OF_2000 + offset * DAY_SECS, 0);
            let until = from.plus_millis(days_in_years(from, years) * 86_400_000);
            assert_eq!(rfc3339(until), format!("{end}T00:00:00.000000Z"));
        }
    }
}
