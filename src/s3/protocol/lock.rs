//! Reads and writes the headers and documents of object lock.
//!
//! Holds: a lock that is understood only in part is refused, and a date is never rounded down.
//! Not here: whether a lock may change, which the cluster decides.

use std::collections::BTreeMap;

use super::dates::{exact_time, parse_retention};
use super::error::{Code, Result};
use super::request::S3Request;
use super::response::Response;
use super::xml::{Element, Xml, text_of};
use crate::runtime;
use crate::types::Timestamp;
use crate::types::object_versions::{DefaultRetention, LockMode, LockRules, ObjectLock, Period, Retention};

pub(crate) const CONFIGURATION: &str = "ObjectLockConfiguration";
pub(crate) const RETENTION: &str = "Retention";
pub(crate) const HOLD: &str = "LegalHold";
pub(crate) const HEADERS: [&str; 3] =
    ["x-amz-object-lock-mode", "x-amz-object-lock-retain-until-date", "x-amz-object-lock-legal-hold"];
/// The longest default, as in S3.
const YEARS_MAX: u32 = 100;

/// The lock for which the headers of a new version ask.
pub(crate) fn in_headers<'h>(header: impl Fn(&str) -> Option<&'h str>) -> Result<ObjectLock> {
    let lock = lock_of(HEADERS.map(|name| header(name).unwrap_or_default()))?;
    require_future(lock.retention).map(|()| lock)
}

/// Takes the lock out of the headers that an upload has kept. Its date may have passed meanwhile.
pub(crate) fn take_from(headers: &mut BTreeMap<String, String>) -> Result<ObjectLock> {
    let texts = HEADERS.map(|name| headers.remove(name).unwrap_or_default());
    lock_of(texts.each_ref().map(String::as_str))
}

fn lock_of([mode, date, hold]: [&str; 3]) -> Result<ObjectLock> {
    let hold = (!hold.is_empty()).then(|| hold_named(hold, Code::InvalidArgument)).transpose()?;
    Ok(ObjectLock { retention: retention_of(mode, date, Code::InvalidArgument)?, hold })
}

pub(crate) fn with_headers(response: Response, lock: &ObjectLock) -> Response {
    let [mode, date, hold] = HEADERS;
    response
        .with_some(mode, lock.retention.map(|retention| mode_name(retention.mode)))
        .with_some(date, lock.retention.map(|retention| exact_time(retention.until)))
        .with_some(hold, lock.hold.map(hold_name))
}

/// True if a request asks to bypass governance.
pub(crate) fn bypasses(request: &S3Request) -> Result<bool> {
    const NAME: &str = "x-amz-bypass-governance-retention";
    let text = request.header(NAME).filter(|text| !text.is_empty()).unwrap_or("false").to_ascii_lowercase();
    text.parse().map_err(|_| Code::InvalidArgument.because(format!("{NAME} must be true or false")))
}

/// An empty document asks for no retention.
pub(crate) fn retention_in(document: &Element) -> Result<Option<Retention>> {
    let [mode, date] = document.only(["Mode", "RetainUntilDate"])?;
    retention_of(text_of(mode)?.trim(), text_of(date)?.trim(), Code::MalformedXML)
}

pub(crate) fn retention_document(retention: Retention) -> Xml {
    let mut xml = Xml::new(RETENTION);
    xml.add("Mode", mode_name(retention.mode)).add("RetainUntilDate", exact_time(retention.until));
    xml
}

pub(crate) fn require_future(retention: Option<Retention>) -> Result<()> {
    let is_future = retention.is_none_or(|retention| retention.until > runtime::wall_clock());
    Code::InvalidArgument.unless(is_future, "the date of a retention must be in the future")
}

/// True if a retention that a client has computed by its own clock protects less than the default would.
pub(crate) fn undercuts(retention: Retention, default: DefaultRetention, now: Timestamp) -> bool {
    retention.mode < default.mode || extended(retention, default, now) != retention
}

/// Moves the date of a retention to that of the default, if it lies further before that than clocks differ.
pub(crate) fn extended(retention: Retention, default: DefaultRetention, now: Timestamp) -> Retention {
    let by_default = now.plus_millis(default.period.days_from(now) * 86_400_000);
    if retention.until.plus_millis(LockRules::SKEW_MS_MAX) >= by_default {
        return retention;
    }
    // Clients put back the date that they have read, without its fraction.
    Retention { until: Timestamp::from_parts(by_default.secs() + 1, 0), ..retention }
}

/// Describes what protects a version, if anything does.
pub(crate) fn in_words(lock: ObjectLock, now: Timestamp) -> Option<String> {
    let is_held = lock.hold == Some(true);
    let Some(Retention { mode, until }) = lock.retention else {
        return is_held.then(|| "a legal hold".to_owned());
    };
    let more = match (is_held, until <= now) {
        (true, _) => ", and a legal hold",
        (false, true) => ", which ends only when the cluster has also run for its whole period",
        (false, false) => "",
    };
    Some(format!("a retention in {} mode until {}{more}", mode_name(mode), exact_time(until)))
}

pub(crate) fn hold_in(document: &Element) -> Result<bool> {
    let [status] = document.only(["Status"])?;
    hold_named(text_of(status)?.trim(), Code::MalformedXML)
}

pub(crate) fn hold_document(is_on: bool) -> Xml {
    let mut xml = Xml::new(HOLD);
    xml.add("Status", hold_name(is_on));
    xml
}

/// The default in the configuration of a bucket.
pub(crate) fn default_in(document: &Element) -> Result<Option<DefaultRetention>> {
    let [state, rule] = document.only(["ObjectLockEnabled", "Rule"])?;
    Code::MalformedXML.unless(text_of(state)?.trim() == "Enabled", "ObjectLockEnabled must be Enabled")?;
    let Some(rule) = rule else { return Ok(None) };
    let [default] = rule.only(["DefaultRetention"])?;
    let default = default.ok_or_else(|| Code::MalformedXML.because("the Rule lacks DefaultRetention"))?;
    let [mode, days, years] = default.only(["Mode", "Days", "Years"])?;
    let mode = mode_named(text_of(mode)?.trim(), Code::MalformedXML)?;
    let count = text_of(days.xor(years))?.trim().parse::<i64>();
    let count =
        count.map_err(|_| Code::MalformedXML.because("give a whole number of either Days or Years"))?;
    let count_max = if days.is_some() { 365 * YEARS_MAX } else { YEARS_MAX };
    let count = u32::try_from(count).ok().filter(|count| (1..=count_max).contains(count));
    let count =
        count.ok_or_else(|| Code::InvalidRetentionPeriod.because("give a period of 1 day to 100 years"))?;
    let period = if days.is_some() { Period::Days(count) } else { Period::Years(count) };
    Ok(Some(DefaultRetention { mode, period }))
}

pub(crate) fn configuration(default: Option<DefaultRetention>) -> Xml {
    let mut xml = Xml::new(CONFIGURATION);
    xml.add("ObjectLockEnabled", "Enabled");
    if let Some(DefaultRetention { mode, period }) = default {
        let (unit, count) = match period {
            Period::Days(count) => ("Days", count),
            Period::Years(count) => ("Years", count),
        };
        xml.open("Rule").open("DefaultRetention").add("Mode", mode_name(mode)).add(unit, count);
    }
    xml
}

fn retention_of(mode: &str, date: &str, if_wrong: Code) -> Result<Option<Retention>> {
    if mode.is_empty() && date.is_empty() {
        return Ok(None);
    }
    let mode = mode_named(mode, if_wrong)?;
    let until = parse_retention(date)
        .ok_or_else(|| if_wrong.because("a retention needs a date such as 2030-01-31T12:00:00Z"))?;
    let until = until.as_nanos().try_into().map(Timestamp).map_err(|_| {
        Code::InvalidArgument.because(format!("a retention cannot end at {date}: give a year up to 2261"))
    })?;
    Ok(Some(Retention { mode, until }))
}

const fn mode_name(mode: LockMode) -> &'static str {
    match mode {
        LockMode::Governance => "GOVERNANCE",
        LockMode::Compliance => "COMPLIANCE",
    }
}

/// As in S3, small letters are refused.
fn mode_named(name: &str, if_wrong: Code) -> Result<LockMode> {
    let mode = [LockMode::Governance, LockMode::Compliance].into_iter().find(|mode| mode_name(*mode) == name);
    mode.ok_or_else(|| if_wrong.because("a retention needs the mode GOVERNANCE or COMPLIANCE"))
}

const fn hold_name(is_on: bool) -> &'static str {
    if is_on { "ON" } else { "OFF" }
}

fn hold_named(name: &str, if_wrong: Code) -> Result<bool> {
    let is_on = [true, false].into_iter().find(|is_on| hold_name(*is_on) == name);
    is_on.ok_or_else(|| if_wrong.because("a legal hold is ON or OFF"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DATE: &str = "2140-01-01T00:00:00.000Z";

    fn asked(texts: [&str; 3]) -> Result<ObjectLock> {
        in_headers(|name| HEADERS.iter().position(|known| *known == name).map(|at| texts[at]))
    }

    #[test]
    fn headers_come_back_with_their_exact_date() {
        let exact = "2140-01-01T00:00:00.000001Z";
        for (sent, shown) in [
            ("2140-01-01T01:00:00+01:00", DATE),
            ("2139-12-31T21:00:00-0300", DATE),
            ("2140-01-01T02:00:00.0+02", DATE),
            ("2140-01-01T00:00:00", DATE),
            (exact, exact),
        ] {
            let response = with_headers(Response::empty(200), &asked(["COMPLIANCE", sent, "OFF"]).unwrap());
            assert_eq!(
                HEADERS.map(|name| response.headers[name].to_str().unwrap()),
                ["COMPLIANCE", shown, "OFF"]
            );
        }
        assert_eq!(asked([""; 3]).unwrap(), ObjectLock::default());
    }

    #[test]
    fn bad_headers_are_refused_but_an_upload_may_outlast_its_date() {
        let past = ["GOVERNANCE", "1999-01-01T00:00:00Z", "ON"];
        let far = ["GOVERNANCE", "9999-01-01T00:00:00Z", ""];
        for texts in
            [past, far, ["GOVERNANCE", "", ""], ["", DATE, ""], ["governance", DATE, ""], ["", "", "1"]]
        {
            assert_eq!(asked(texts).unwrap_err().code, Code::InvalidArgument, "{texts:?}");
        }
        let mut kept = BTreeMap::from_iter(HEADERS.map(String::from).into_iter().zip(past.map(String::from)));
        assert_eq!(take_from(&mut kept).unwrap().hold, Some(true));
        assert!(kept.is_empty());
    }

    #[test]
    fn a_retention_is_extended_to_the_default_unless_clocks_explain_the_difference() {
        const DAY: i64 = 86_400;
        let default = DefaultRetention { mode: LockMode::Governance, period: Period::Days(2) };
        let until = |secs| Retention { mode: LockMode::Compliance, until: Timestamp::from_parts(secs, 0) };
        let now = Timestamp::from_parts(10 * DAY, 5);
        for (stated, expected) in [
            (9 * DAY, 12 * DAY + 1),
            (11 * DAY, 12 * DAY + 1),
            (12 * DAY - 60, 12 * DAY - 60),
            (13 * DAY, 13 * DAY),
        ] {
            assert_eq!(extended(until(stated), default, now), until(expected));
            assert_eq!(undercuts(until(stated), default, now), stated != expected);
        }
    }

    #[test]
    fn bad_defaults_get_the_codes_of_s3() {
        let default = Some(DefaultRetention { mode: LockMode::Governance, period: Period::Years(77) });
        let good = configuration(default).finish();
        let read = |text: &str| default_in(&Element::parse(text.as_bytes(), CONFIGURATION).unwrap());
        assert_eq!(read(&good).unwrap(), default);
        for (old, new, code) in [
            ("77", "0", Code::InvalidRetentionPeriod),
            ("77", "-1", Code::InvalidRetentionPeriod),
            ("77", "101", Code::InvalidRetentionPeriod),
            ("77", "1.5", Code::MalformedXML),
            ("<Years>", "<Days>1</Days><Years>", Code::MalformedXML),
            ("GOVERNANCE", "governance", Code::MalformedXML),
            (">Enabled", ">Disabled", Code::MalformedXML),
        ] {
            assert_eq!(read(&good.replace(old, new)).unwrap_err().code, code, "{new}");
        }
    }
}
