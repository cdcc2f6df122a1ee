//! The policy of a POST form: until when it may be sent, and with which fields.
//!
//! Holds: the signer has allowed each field that has an effect, and the bucket.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::RangeInclusive;

use data_encoding::BASE64;
use serde::Deserialize;
use serde_json::Value;

use super::dates;
use super::error::{Code, Error, Result};
use super::form::Fields;

/// The fields that need no condition, and how the names of further ones begin.
const FREE: [&str; 4] = ["awsaccesskeyid", "policy", "signature", "x-amz-signature"];
const FREE_STARTS: [&str; 2] = ["x-ignore-", "x-amz-checksum-"];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Document {
    expiration: String,
    conditions: Vec<Value>,
}

enum Condition {
    Equals(String),
    StartsWith(String),
}

pub(crate) struct FormPolicy {
    /// In seconds since 1970.
    expiration: i64,
    /// By the name of their field.
    conditions: BTreeMap<String, Vec<Condition>>,
    /// The lengths that the file may have.
    pub(crate) lengths: RangeInclusive<u64>,
}

fn invalid(why: impl Display) -> Error {
    Code::InvalidPolicyDocument.because(format!("the form's policy is not valid: {:.200}", why.to_string()))
}

/// Signers write numbers with and without quotes.
fn text_of(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned).or_else(|| value.as_number().map(ToString::to_string))
}

impl FormPolicy {
    /// Reads the field `policy`.
    pub(crate) fn parse(base64: &str) -> Result<Self> {
        let base64 = String::from_iter(base64.split_ascii_whitespace());
        let json = BASE64.decode(base64.as_bytes()).map_err(|_| invalid("it is not Base64"))?;
        let document: Document = serde_json::from_slice(&json).map_err(invalid)?;
        let time = dates::parse_iso(&document.expiration);
        let time = if document.expiration.contains(' ') { None } else { time };
        let time = time.ok_or_else(|| invalid("the expiration must look like 2030-01-31T12:00:00Z"))?;
        let mut policy =
            Self { expiration: time.as_secs(), conditions: BTreeMap::new(), lengths: 0..=u64::MAX };
        for condition in &document.conditions {
            policy.add(condition).ok_or_else(|| invalid(format!("{condition} is no condition")))?;
        }
        Ok(policy)
    }

    fn add(&mut self, condition: &Value) -> Option<()> {
        let mut add =
            |name: &str, one| self.conditions.entry(name.to_ascii_lowercase()).or_default().push(one);
        if let Some(pairs) = condition.as_object().filter(|pairs| !pairs.is_empty()) {
            for (name, value) in pairs {
                add(name, Condition::Equals(text_of(value)?));
            }
            return Some(());
        }
        let [kind, first, second] = condition.as_array()?.as_slice() else { return None };
        let first = text_of(first)?;
        let second = text_of(second)?;
        match kind.as_str()?.to_ascii_lowercase().as_str() {
            "eq" => add(first.strip_prefix('$')?, Condition::Equals(second)),
            "starts-with" => add(first.strip_prefix('$')?, Condition::StartsWith(second)),
            "content-length-range" => {
                let min: u64 = first.parse().ok()?;
                let max: u64 = second.parse().ok()?;
                self.lengths = min.max(*self.lengths.start())..=max.min(*self.lengths.end());
            }
            _ => return None,
        }
        (!self.lengths.is_empty()).then_some(())
    }

    /// Checks a form that was sent to `bucket`. A missing field counts as an empty one.
    pub(crate) fn admit(&self, bucket: &str, fields: &Fields, now: i64) -> Result<()> {
        Code::AccessDenied.unless(now <= self.expiration, "the form's policy has expired")?;
        let refused = |why: String| Err(Code::AccessDenied.because(format!("the form's policy {why:.300}")));
        let is_free =
            |name: &str| FREE.contains(&name) || FREE_STARTS.iter().any(|start| name.starts_with(start));
        let mut names = fields.keys().map(String::as_str).chain(["bucket"]);
        if let Some(name) = names.find(|name| !is_free(name) && !self.conditions.contains_key(*name)) {
            return refused(format!("has no condition for `{name}`"));
        }
        for (name, conditions) in &self.conditions {
            let value = if name == "bucket" { bucket } else { fields.get(name).map_or("", String::as_str) };
            // Of `image/png, text/html`, a browser takes the last.
            let items =
                if name == "content-type" { Vec::from_iter(value.split(',').skip(1)) } else { Vec::new() };
            let begins = |start: &str| {
                value.starts_with(start) && items.iter().all(|item| item.trim().starts_with(start))
            };
            for condition in conditions {
                match condition {
                    Condition::Equals(text) if value != text => {
                        return refused(format!("needs `{name}` to be {text:?}"));
                    }
                    Condition::StartsWith(start) if !start.is_empty() && !begins(start) => {
                        return refused(format!("needs `{name}` to begin with {start:?}"));
                    }
                    Condition::Equals(_) | Condition::StartsWith(_) => {}
                }
            }
        }
        Ok(())
    }
}
