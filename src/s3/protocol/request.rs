//! The line and the headers of a request: its bucket, key and parameters.

use std::collections::BTreeMap;
use std::str::FromStr;

use hyper::header::{HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Uri};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use super::error::{Code, Result};

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const RESERVED_IN_PATHS: &AsciiSet = &RESERVED.remove(b'/');
const TWICE: &str = "a name comes twice";

pub(crate) struct S3Request {
    pub(crate) method: Method,
    pub(crate) uri: Uri,
    pub(crate) headers: HeaderMap,
    pub(crate) query: BTreeMap<String, String>,
    /// Empty if the request is about no bucket.
    pub(crate) bucket: String,
    /// Empty if the request is about no object.
    pub(crate) key: String,
}

impl S3Request {
    /// The host `BUCKET.DOMAIN` names the bucket; with any other host, the path does.
    pub(crate) fn new(Parts { method, uri, headers, .. }: Parts, domain: &str) -> Result<Self> {
        let path = decode(uri.path().strip_prefix('/').unwrap_or_default())?;
        let host = headers.get("host").and_then(|host| host.to_str().ok()?.split(':').next());
        let host = host.unwrap_or_default().to_ascii_lowercase();
        let (bucket, key) = match host.strip_suffix(domain).and_then(|rest| rest.strip_suffix('.')) {
            Some(bucket) => (bucket, path.as_str()),
            None => path.split_once('/').unwrap_or((&path, "")),
        };
        let (query, are_unique) = last_values(uri.query().unwrap_or_default())?;
        let are_text = headers.values().all(|value| str::from_utf8(value.as_bytes()).is_ok());
        Code::InvalidArgument.unless(are_text, "the values of headers must be UTF-8")?;
        let request = Self { method, uri, headers, query, bucket: bucket.to_owned(), key: key.to_owned() };
        // Links to public files gather parameters. A signature would not cover the values that are dropped.
        Code::InvalidArgument
            .unless(are_unique || (request.method.is_safe() && !request.is_signed()), TWICE)?;
        Ok(request)
    }

    /// Some SDKs move the `x-amz-` headers of a presigned URL into its query. This moves them back.
    pub(crate) fn restore_headers(&mut self) -> Result<()> {
        // Such an SDK also adds the checksum of no bytes, because it does not know the body.
        let is_meant = |name: &str, value: &str| {
            let name = name.to_ascii_lowercase();
            name.starts_with("x-amz-") && (name.as_str(), value) != ("x-amz-checksum-crc32", "AAAAAA==")
        };
        for (name, value) in self.query.iter().filter(|(name, value)| is_meant(name, value)) {
            let (name, value) = header(name, value)?;
            self.headers.insert(name, value);
        }
        Ok(())
    }

    /// True if the headers or the query have a signature of any kind.
    pub(crate) fn is_signed(&self) -> bool {
        self.header("authorization")
            .or(self.param("X-Amz-Algorithm"))
            .or(self.param("AWSAccessKeyId"))
            .is_some()
    }

    /// True for an upload by a form, whose signature is in its body.
    pub(crate) fn is_form(&self) -> bool {
        let is_to_bucket = !self.bucket.is_empty() && self.key.is_empty() && self.query.is_empty();
        self.method == "POST" && is_to_bucket && !self.is_signed()
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        str::from_utf8(self.headers.get(name)?.as_bytes()).ok()
    }

    /// The values of all headers with this name, with commas between them.
    pub(crate) fn joined(&self, name: &str) -> String {
        Vec::from_iter(
            self.headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes())),
        )
        .join(",")
    }

    pub(crate) fn param(&self, name: &str) -> Option<&str> {
        self.query.get(name).map(String::as_str)
    }

    /// A parameter; empty if it is missing.
    pub(crate) fn text(&self, name: &str) -> &str {
        self.param(name).unwrap_or_default()
    }

    /// The number in a parameter, or in an `x-amz-` header.
    pub(crate) fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        let text = if name.starts_with("x-amz-") { self.header(name) } else { self.param(name) };
        let number = text.filter(|text| !text.is_empty()).map(str::parse).transpose();
        number.map_err(|_| Code::InvalidArgument.because(format!("{name} is no number, or out of range")))
    }

    /// The length of a page, which is at most 1,000.
    pub(crate) fn page_len(&self, name: &str) -> Result<usize> {
        Ok(self.number(name)?.unwrap_or(usize::MAX).min(1000))
    }

    /// A key as a listing shows it.
    pub(crate) fn shown(&self, key: &str) -> String {
        if self.text("encoding-type") == "url" { encode_path(key) } else { key.to_owned() }
    }
}

pub(crate) fn header(name: &str, value: &str) -> Result<(HeaderName, HeaderValue)> {
    let both = HeaderName::from_str(name).ok().zip(HeaderValue::from_bytes(value.as_bytes()).ok());
    both.ok_or_else(|| {
        Code::InvalidArgument.because(format!("{name:?} has a character that no header may have"))
    })
}

/// Reads `a=1&b=2`.
pub(crate) fn pairs(text: &str) -> Result<BTreeMap<String, String>> {
    let (all, are_unique) = last_values(text)?;
    Code::InvalidArgument.unless(are_unique, TWICE)?;
    Ok(all)
}

/// The last value of each name, and whether no name comes twice.
fn last_values(text: &str) -> Result<(BTreeMap<String, String>, bool)> {
    let mut all = BTreeMap::new();
    let mut are_unique = true;
    for pair in text.replace('+', " ").split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        are_unique &= all.insert(decode(name)?, decode(value)?).is_none();
        Code::InvalidArgument.unless(all.len() <= 256, "there are too many names")?;
    }
    Ok((all, are_unique))
}

pub(crate) fn decode(text: &str) -> Result<String> {
    let decoded = percent_decode_str(text).decode_utf8();
    Ok(decoded.map_err(|_| Code::InvalidURI.because("keys and parameters must be UTF-8"))?.into_owned())
}

pub(crate) fn encode(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).collect()
}

pub(crate) fn encode_path(text: &str) -> String {
    utf8_percent_encode(text, RESERVED_IN_PATHS).collect()
}
