//! Sizes and times as people write them: `64M`, `4GiB`, `10s`.
//!
//! Both the configuration and the flags of the command line are read here, so that a notation means the same
//! in both.
//! Not here: which values a key or flag takes.

use std::time::Duration;

/// Reads a size: `4096`, `1_000_000`, `64M`, `1.5 GiB`. K, M, G, T and P are powers of 1024, with or without
/// `B` or `iB`.
#[must_use]
pub fn bytes(text: &str) -> Option<u64> {
    let (number, unit) = split(text)?;
    let shift = match unit.strip_suffix("ib").or_else(|| unit.strip_suffix('b')).unwrap_or(&unit) {
        "" => 0,
        "k" => 10,
        "m" => 20,
        "g" => 30,
        "t" => 40,
        "p" => 50,
        _ => return None,
    };
    times(&number, 1 << shift)
}

/// Reads a rate above zero, in bytes a second: a size with or without `/s`, or bits such as `100Mbit`. For
/// bits, k, M and G are powers of 1000, as on a link. `Mb` and `Mbps` are refused, because people write them
/// for bits as well as for bytes.
///
/// # Errors
/// What to write instead.
pub fn rate(text: &str) -> Result<u64, &'static str> {
    let last_letter = text.split('/').next().and_then(|amount| amount.trim_end().chars().next_back());
    let text = text.trim().to_ascii_lowercase();
    if text.ends_with("bps") {
        return Err("bps may mean bits or bytes: write 100Mbit for bits, or 10MiB for bytes per second");
    }
    let amount = text.strip_suffix("/s").or_else(|| text.strip_suffix("/sec")).unwrap_or(&text).trim_end();
    let magnitude = amount.strip_prefix('-').unwrap_or(amount);
    let rate = match magnitude.strip_suffix("bit").or_else(|| magnitude.strip_suffix("bits")) {
        Some(bits) => count(bits).map(|bits| bits / 8),
        None => bytes(magnitude),
    };
    match rate {
        None => Err("give bytes per second, such as 10M or 1.5GiB/s, or bits, such as 100Mbit"),
        Some(_) if last_letter == Some('b') => {
            Err("a small b may mean bits or bytes: write 100Mbit for bits, or 10MiB for bytes per second")
        }
        Some(rate) if rate > 0 && magnitude == amount => Ok(rate),
        Some(_) => Err("a rate must be above zero: give at least one byte per second"),
    }
}

/// Reads a time: `500ms`, `10s`, `5min`, `1h`, `7d`. A number without a unit is in `unit`.
#[must_use]
pub fn time(text: &str, unit: Duration) -> Option<Duration> {
    let (number, word) = split(text)?;
    let millis: u64 = match word.as_str() {
        "" => u64::try_from(unit.as_millis()).ok()?,
        "ms" => 1,
        "s" | "sec" | "second" | "seconds" => 1_000,
        "m" | "min" | "minute" | "minutes" => 60_000,
        "h" | "hour" | "hours" => 3_600_000,
        "d" | "day" | "days" => 24 * 3_600_000,
        "w" | "week" | "weeks" => 7 * 24 * 3_600_000,
        "y" | "year" | "years" => (365 * 24 + 6) * 3_600_000,
        _ => return None,
    };
    times(&number, millis).map(Duration::from_millis)
}

/// Reads a time that must have a unit, because nobody could guess it: `12h`, `7d`.
#[must_use]
pub fn period(text: &str) -> Option<Duration> {
    time(text, Duration::ZERO).filter(|time| !time.is_zero())
}

/// Why a time such as `1M` is ambiguous. It is read as minutes, and other programs read it as months.
#[must_use]
pub fn ambiguity(text: &str) -> Option<String> {
    period(text)?;
    let number = text.trim().strip_suffix('M')?.trim_end();
    Some(format!("{number}M may mean minutes or months: write {number}min, or a number of days such as 30d"))
}

/// Warns of an ambiguous time in a configuration, which must go on working.
pub(super) fn warn_if_ambiguous(key: &str, text: &str) {
    if let Some(why) = ambiguity(text) {
        logs::warn!(key, "{why}; it is read as minutes");
    }
}

/// Writes a time in the largest unit that keeps it exact.
#[must_use]
pub fn period_text(time: Duration) -> String {
    let millis = time.as_millis();
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1_000, "s")];
    let (unit, word) = units.into_iter().find(|(unit, _)| millis.is_multiple_of(*unit)).unwrap_or((1, "ms"));
    format!("{}{word}", millis / unit)
}

/// Reads a number of things: `20000`, `500k`, `1.5M`. Here k, M and G are powers of 1000.
#[must_use]
pub fn count(text: &str) -> Option<u64> {
    let (number, unit) = split(text)?;
    let (power, _) = (0..).zip(["", "k", "m", "g"]).find(|(_, known)| *known == unit)?;
    times(&number, 1000_u64.pow(power))
}

/// Splits `text` into a number and a lowercase unit. Only a number with a unit may have a fraction.
fn split(text: &str) -> Option<(String, String)> {
    let text = text.trim();
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '_' && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(end);
    (!unit.is_empty() || !number.contains('.'))
        .then(|| (number.replace('_', ""), unit.trim_start().to_ascii_lowercase()))
}

/// `number` times `unit`, rounded down. A fraction may have only one or two digits, because `1.024` means
/// 1024 in many countries. If `unit` is 1 (bytes or milliseconds), no fraction is allowed.
fn times(number: &str, unit: u64) -> Option<u64> {
    let (whole, hundredths) = match number.split_once('.') {
        None => (number, 0),
        Some((whole, digits)) if unit > 1 && (1..=2).contains(&digits.len()) => {
            (whole, format!("{digits:0<2}").parse::<u64>().ok()?)
        }
        Some(_) => return None,
    };
    whole.parse::<u64>().ok()?.checked_mul(unit)?.checked_add(hundredths * unit / 100)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_as_people_write_them() {
        for (text, size) in [
            ("17", 17),
            ("1.5GiB", 3 << 29),
            ("1_000_000", 1_000_000),
            ("64M", 64 << 20),
            ("64mb", 64 << 20),
            (" 4 GiB ", 4 << 30),
        ] {
            assert_eq!(bytes(text), Some(size), "{text}");
        }
        for bad in ["", "M", "_", "-1", "1.024M", "1,5G", "1.5", "1.5B", "1X", "10s", "99999999999G"] {
            assert_eq!(bytes(bad), None, "{bad}");
        }
    }

    #[test]
    fn rates_are_sizes_or_bits_per_second() {
        for text in ["10M", "10m", "10MiB/s", "10 MB/s", "10mB/S", " 10 MiB /sec ", "10485760"] {
            assert_eq!(rate(text), Ok(10 << 20), "{text}");
        }
        for text in ["100Mbit", "100 mbit/s", "100MBITS", "0.1Gbit/s", "100000kbit"] {
            assert_eq!(rate(text), Ok(12_500_000), "{text}");
        }
    }

    #[test]
    fn the_wording_of_a_refused_rate_names_the_cause() {
        for (cause, texts) in [
            ("above zero", &["0", "0M/s", "-1", "-10M", "7bit"][..]),
            ("bits or bytes", &["100Mbps", "10 MBps", "10Mb/s", "10 mb /s", "1Gb", "8Kib/sec", "800b"][..]),
            ("such as 10M", &["", "/s", "fast", "bit", "10M/h", "1,5M", "--1", "99999999999G"][..]),
        ] {
            for text in texts {
                assert!(rate(text).unwrap_err().contains(cause), "{text}");
            }
        }
    }

    #[test]
    fn only_a_capital_m_is_ambiguous() {
        let found = ["1M", " 1.5 M ", "1m", "1MIN", "1MS", "M"].map(|text| ambiguity(text).is_some());
        assert_eq!(found, [true, true, false, false, false, false]);
    }

    #[test]
    fn a_time_without_a_unit_is_in_the_default_unit() {
        let of = |text| time(text, Duration::from_secs(1)).map(|t| t.as_millis());
        assert_eq!(
            (of("10"), of("10ms"), of("10s"), of("5min")),
            (Some(10_000), Some(10), Some(10_000), Some(300_000))
        );
        assert_eq!((of("0.25s"), of("2 Minutes")), (Some(250), Some(120_000)));
        assert_eq!((of("2 h"), of("7D")), (Some(7_200_000), Some(604_800_000)));
        for bad in ["", "s", "10x", "1.5ms", "1.5", "999999999999999999d"] {
            assert_eq!(of(bad), None, "{bad}");
        }
    }
}
