//! Conditions and ranges of requests (RFC 9110, sections 13 and 14).

use std::num::IntErrorKind;
use std::ops::Range;

use super::dates;
use super::error::{Code, Error, Result};
use super::request::S3Request;
use crate::types::Timestamp;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Conditions {
    pub(crate) matches: Option<String>,
    pub(crate) matches_none: Option<String>,
    pub(crate) modified_since: Option<i64>,
    pub(crate) unmodified_since: Option<i64>,
}

impl Conditions {
    /// The conditions in the headers whose names begin with `prefix`.
    pub(crate) fn of(request: &S3Request, prefix: &str) -> Self {
        let text = |name: &str| {
            let name = [prefix, name].concat();
            request.header(&name).map(|_| request.joined(&name))
        };
        Self {
            matches: text("if-match"),
            matches_none: text("if-none-match"),
            modified_since: text("if-modified-since").as_deref().and_then(seconds),
            unmodified_since: text("if-unmodified-since").as_deref().and_then(seconds),
        }
    }

    pub(crate) fn are_none(&self) -> bool {
        *self == Self::default()
    }

    /// For a read: false if the caller has this object already.
    pub(crate) fn is_modified(&self, etag: &str, mtime: Timestamp) -> Result<bool> {
        require(match &self.matches {
            Some(list) => names(list, etag),
            None => self.unmodified_since.is_none_or(|since| mtime.secs() <= since),
        })?;
        Ok(match &self.matches_none {
            Some(list) => !names(&list.replace("W/", ""), etag),
            None => self.modified_since.is_none_or(|since| mtime.secs() > since),
        })
    }

    /// For a change, and for the source of a copy.
    pub(crate) fn require(&self, etag: &str, mtime: Timestamp) -> Result<()> {
        require(self.is_modified(etag, mtime)?)
    }
}

fn require(holds: bool) -> Result<()> {
    Code::PreconditionFailed.unless(holds, "the object does not meet a condition of the request")
}

fn names(list: &str, etag: &str) -> bool {
    list.split(',').map(str::trim).any(|one| one == "*" || one.trim_matches('"') == etag.trim_matches('"'))
}

fn seconds(date: &str) -> Option<i64> {
    dates::parse_condition(date, crate::runtime::wall_clock()).map(|date| date.as_secs())
}

/// The bytes that a read asks for. As in S3, it gets the whole object if `Range` is not one valid range.
pub(crate) fn range(
    request: &S3Request,
    size: u64,
    etag: &str,
    mtime: Timestamp,
) -> Result<Option<Range<u64>>> {
    let is_same =
        request.header("if-range").is_none_or(|was| was == etag || seconds(was) == Some(mtime.secs()));
    let asked = if is_same { request.header("range") } else { None };
    let range = match asked.and_then(ends) {
        Some((Some(first), Some(last))) if first <= last => first..size.min(last.saturating_add(1)),
        Some((Some(first), None)) => first..size,
        // The last bytes of an empty object are all of it.
        Some((None, Some(1..))) if size == 0 => return Ok(None),
        Some((None, Some(len))) => size.saturating_sub(len)..size,
        _ => return Ok(None),
    };
    if range.is_empty() {
        let error = Code::InvalidRange.because("the range lies beyond the end of the object");
        return Err(Error { missed: Some(Box::new((request.joined("range"), size))), ..error });
    }
    Ok(Some(range))
}

/// The numbers in `bytes=FIRST-LAST`.
pub(crate) fn ends(text: &str) -> Option<(Option<u64>, Option<u64>)> {
    let (first, last) = text.strip_prefix("bytes=")?.split_once('-')?;
    let number = |text: &str| match text.parse::<u64>() {
        Ok(number) => Some(Some(number)),
        Err(error) if *error.kind() == IntErrorKind::PosOverflow => Some(Some(u64::MAX)),
        Err(_) => text.is_empty().then_some(None),
    };
    number(first).zip(number(last))
}
