//! Reads and writes dates in the forms of HTTP and S3.
//!
//! A date that was read is returned as its distance from the epoch. Clients send the last second of the year
//! 9999 for "never", which neither `Timestamp` nor `jiff::Timestamp` can hold.

use std::fmt::Display;

use jiff::SignedDuration;
use jiff::civil::{DateTime, date};
use jiff::fmt::rfc2822::DateTimeParser;
use jiff::fmt::temporal::Pieces;
use jiff::tz::Offset;

use crate::types::Timestamp;

const EPOCH: DateTime = date(1970, 1, 1).at(0, 0, 0, 0);
const SIGNED_FORM: &str = "%Y%m%dT%H%M%SZ";
/// The forms of HTTP, without the day of the week.
const HTTP_FORMS: [&str; 2] = ["%d %b %Y %H:%M:%S GMT", "%b %e %H:%M:%S %Y"];
const SHORT_YEAR_FORM: &str = "%d-%b-%y %H:%M:%S GMT";
/// A year of two digits lies at most so many years ahead (RFC 9110, section 5.6.7).
const YEARS_AHEAD_MAX: i16 = 50;

/// Reads a date of ISO 8601, which must have a time and an offset.
pub(crate) fn parse_iso(text: &str) -> Option<SignedDuration> {
    let pieces = Pieces::parse(text).ok()?;
    let time = pieces.date().to_datetime(pieces.time()?);
    Some(since_epoch(time, pieces.to_numeric_offset()?))
}

/// Reads the end of a retention. A date without an offset is in UTC.
pub(crate) fn parse_retention(text: &str) -> Option<SignedDuration> {
    let text = text.trim();
    let date = parse_iso(text).or_else(|| parse_iso(&format!("{text}Z")))?;
    // jiff reads a leap second as the second before it, which would shorten the retention.
    let is_leap_second = text.contains(":60");
    Some(date + SignedDuration::from_secs(is_leap_second.into()))
}

/// Reads the date of a condition, in a form of HTTP, of mail or of ISO 8601. The day of the week is not
/// checked.
pub(crate) fn parse_condition(text: &str, now: Timestamp) -> Option<SignedDuration> {
    let rest = text.trim_start_matches(char::is_alphabetic).trim_start_matches([',', ' ']);
    if let Some(time) = parse_mail(rest) {
        return Some(time.as_duration());
    }
    let in_http_form = HTTP_FORMS.iter().find_map(|form| DateTime::strptime(form, rest).ok());
    let time = in_http_form.or_else(|| parse_short_year(rest, now));
    time.map(|time| since_epoch(time, Offset::UTC)).or_else(|| parse_iso(text))
}

fn parse_short_year(text: &str, now: Timestamp) -> Option<DateTime> {
    let time = DateTime::strptime(SHORT_YEAR_FORM, text).ok()?;
    let latest = utc(now).year() + YEARS_AHEAD_MAX;
    let year = latest - (latest - time.year()).rem_euclid(100);
    time.with().year(year).build().ok()
}

/// Reads the date of a signed request. Returns it in the form that is signed, and in seconds.
pub(crate) fn parse_signed(text: &str) -> Option<(String, i64)> {
    let compact = DateTime::strptime(SIGNED_FORM, text).ok();
    let time = compact.or_else(|| parse_mail(text).map(|time| Offset::UTC.to_datetime(time)))?;
    Some((time.strftime(SIGNED_FORM).to_string(), since_epoch(time, Offset::UTC).as_secs()))
}

fn parse_mail(text: &str) -> Option<jiff::Timestamp> {
    DateTimeParser::new().parse_timestamp(text).ok()
}

fn since_epoch(time: DateTime, offset: Offset) -> SignedDuration {
    time.duration_since(EPOCH) - offset.duration_since(Offset::UTC)
}

fn utc(at: Timestamp) -> DateTime {
    EPOCH + SignedDuration::from_nanos(at.0)
}

/// A time in a document. It has whole seconds, because clients compare it with the time in a header.
pub(crate) fn xml_time(at: Timestamp) -> String {
    format!("{:.0}.000Z", utc(at))
}

/// A time in a listing of versions, which clients order by it.
pub(crate) fn xml_time_with_millis(at: Timestamp) -> String {
    format!("{:.3}Z", utc(at))
}

/// The end of a retention. It has all digits, so that a client which puts it back does not shorten the
/// retention.
pub(crate) fn exact_time(at: Timestamp) -> String {
    let digits = match at.nanos() {
        nanos if nanos.is_multiple_of(1_000_000) => 3,
        nanos if nanos.is_multiple_of(1_000) => 6,
        _ => 9,
    };
    format!("{:.digits$}Z", utc(at))
}

pub(crate) fn header_time(at: Timestamp) -> impl Display {
    utc(at).strftime("%a, %d %b %Y %H:%M:%S GMT")
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAST_SECOND: i64 = 253_402_300_799;
    const IN_2027: Timestamp = Timestamp(1_800_000_000 * Timestamp::NANOS);

    #[test]
    fn all_forms_of_a_condition_are_read() {
        for date in [
            "Sun, 06 Nov 1994 08:49:37 GMT",
            "Mon, 06 Nov 1994 09:49:37 +0100",
            "Sun, 06 Nov 94 08:49:37 GMT",
            "Sunday, 06-Nov-94 08:49:37 GMT",
            "Sun Nov  6 08:49:37 1994",
            "1994-11-06T08:49:37Z",
        ] {
            assert_eq!(
                parse_condition(date, IN_2027),
                Some(SignedDuration::from_secs(784_111_777)),
                "{date}"
            );
        }
        for text in ["yesterday", "", "1994-11-06", "1994-11-06T08:49:37", "Sun, 31 Nov 1994 08:49:37 GMT"] {
            assert_eq!(parse_condition(text, IN_2027), None, "{text}");
        }
    }

    #[test]
    fn a_year_of_two_digits_lies_at_most_fifty_years_ahead() {
        for (digits, year) in [("00", 2000), ("69", 2069), ("77", 2077), ("78", 1978)] {
            let date = parse_condition(&format!("Monday, 01-Jan-{digits} 00:00:00 GMT"), IN_2027);
            assert_eq!((EPOCH + date.unwrap()).year(), year);
        }
    }

    #[test]
    fn a_retention_without_an_offset_is_in_utc() {
        for date in [" 1994-11-06T08:49:37Z", "1994-11-06 08:49:37", "1994-11-06T09:49:37+0100"] {
            assert_eq!(parse_retention(date), Some(SignedDuration::from_secs(784_111_777)), "{date}");
        }
        assert_eq!(parse_retention("2030-06-30T23:59:60Z"), parse_retention("2030-07-01T00:00:00Z"));
        for text in ["1994-11-06", "1994-11-06T08:49:37[Asia/Tokyo]", "1994-11-06T08:49:37 CET"] {
            assert_eq!(parse_retention(text), None, "{text}");
        }
    }

    #[test]
    fn the_last_second_of_the_calendar_is_read() {
        let seconds = |date: Option<SignedDuration>| date.map(|date| date.as_secs());
        assert_eq!(seconds(parse_iso("9999-12-31T23:59:59.999Z")), Some(LAST_SECOND));
        assert_eq!(seconds(parse_iso("9999-12-31T23:59:59-01:00")), Some(LAST_SECOND + 3600));
        assert_eq!(seconds(parse_condition("Fri, 31 Dec 9999 23:59:59 GMT", IN_2027)), Some(LAST_SECOND));
    }

    #[test]
    fn a_request_is_signed_with_its_date_in_utc() {
        for date in ["19941106T084937Z", "Sun, 06 Nov 1994 09:49:37 +0100"] {
            assert_eq!(parse_signed(date), Some(("19941106T084937Z".into(), 784_111_777)), "{date}");
        }
        assert_eq!(parse_signed("19941106T084937"), None);
    }

    #[test]
    fn times_are_written_up_to_the_limits_of_a_timestamp() {
        assert_eq!(exact_time(Timestamp(i64::MIN)), "1677-09-21T00:12:43.145224192Z");
        assert_eq!(exact_time(Timestamp(i64::MAX)), "2262-04-11T23:47:16.854775807Z");
        assert_eq!(xml_time_with_millis(Timestamp(-1)), "1969-12-31T23:59:59.999Z");
        assert_eq!(xml_time(Timestamp(-1)), "1969-12-31T23:59:59.000Z");
        assert_eq!(xml_time(Timestamp(i64::MIN)), "1677-09-21T00:12:43.000Z");
        assert_eq!(header_time(Timestamp(-1)).to_string(), "Wed, 31 Dec 1969 23:59:59 GMT");
    }
}
