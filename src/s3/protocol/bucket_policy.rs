//! The one kind of bucket policy that is offered: everybody may get some keys.
//!
//! Holds: a policy is understood as a whole, or refused. To skip a condition or a denial would open too much.

use std::collections::BTreeMap;
use std::fmt::Display;

use serde::Deserialize;
use serde_json::{Value, json};

use super::error::{Code, Error, Result};

/// Unlike a `Value`, these types refuse a name that comes twice.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Document {
    version: Option<String>,
    #[serde(rename = "Id")]
    _id: Option<String>,
    statement: List<Statement>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Statement {
    effect: String,
    principal: Option<Value>,
    action: Option<List<String>>,
    resource: Option<List<String>>,
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "each statement needs one Effect, and texts as Action and Resource")]
enum List<T> {
    Many(Vec<T>),
    One(T),
}

impl<T> List<T> {
    fn all(&self) -> &[T] {
        match self {
            Self::Many(all) => all,
            Self::One(one) => std::slice::from_ref(one),
        }
    }
}

fn malformed(why: impl Display) -> Error {
    Code::MalformedPolicy.because(format!("the policy is not valid: {:.200}", why.to_string()))
}

fn not_offered(what: &str) -> Error {
    Error::not_offered(format!(
        "{what:.200} in a policy: it may only allow s3:GetObject to \"*\", on BUCKET/KEY or BUCKET/PREFIX*"
    ))
}

/// The keys that a policy of `bucket` opens. One that ends with `*` is a prefix.
pub(crate) fn patterns(text: &str, bucket: &str) -> Result<Vec<String>> {
    let document: Document = serde_json::from_str(text).map_err(malformed)?;
    if !matches!(document.version.as_deref(), None | Some("2012-10-17" | "2008-10-17")) {
        return Err(malformed("its Version must be 2012-10-17"));
    }
    let start = format!("arn:aws:s3:::{bucket}/");
    let mut patterns = Vec::new();
    for statement in document.statement.all() {
        // s3:GetObject means nothing for the bucket itself, but many policies name it too.
        for resource in
            statement.resources()?.iter().filter(|one| Some(one.as_str()) != start.strip_suffix('/'))
        {
            if resource.strip_suffix('*').unwrap_or(resource).contains(['*', '?']) || resource.contains("${")
            {
                return Err(not_offered(resource));
            }
            let pattern = resource.strip_prefix(&start);
            patterns.push(
                pattern
                    .ok_or_else(|| malformed(format!("each Resource must begin with {start}")))?
                    .to_owned(),
            );
        }
    }
    if patterns.is_empty() {
        Err(malformed(format!("it names no keys, such as {start}*")))
    } else {
        Ok(patterns)
    }
}

pub(crate) fn matches(pattern: &str, key: &str) -> bool {
    pattern.strip_suffix('*').map_or(pattern == key, |prefix| key.starts_with(prefix))
}

impl Statement {
    /// The resources, if the statement lets everybody get them.
    fn resources(&self) -> Result<&[String]> {
        match (self.effect.as_str(), self.others.keys().find(|name| *name != "Sid")) {
            (_, Some(other)) => return Err(not_offered(other)),
            ("Allow", None) => {}
            ("Deny", None) => return Err(not_offered("Deny")),
            _ => return Err(malformed("an Effect is Allow or Deny")),
        }
        let [actions, resources] = [&self.action, &self.resource].map(|list| list.as_ref().map(List::all));
        let (Some(principal), Some(actions @ [_, ..]), Some(resources)) =
            (&self.principal, actions, resources)
        else {
            return Err(malformed("each statement needs Principal, Action and Resource"));
        };
        if ![json!("*"), json!({"AWS": "*"}), json!({"AWS": ["*"]})].contains(principal) {
            return Err(not_offered(&format!("the principal {principal}")));
        }
        let other = actions.iter().find(|action| !action.eq_ignore_ascii_case("s3:GetObject"));
        other.map_or(Ok(resources), |action| Err(not_offered(action)))
    }
}
