//! Reads and writes the lifecycle rules of a bucket.
//!
//! Holds: an element that is unknown, or comes twice, is refused. To skip a filter would delete too much.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::error::{Code, Error, Result};
use super::xml::{Element, Xml};

pub(crate) const ROOT: &str = "LifecycleConfiguration";
/// Each action, and the element with its days.
const EXPIRE: [&str; 2] = ["Expiration", "Days"];
const ABORT: [&str; 2] = ["AbortIncompleteMultipartUpload", "DaysAfterInitiation"];

/// Its encoding is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rule {
    pub(crate) id: String,
    pub(crate) is_enabled: bool,
    pub(crate) prefix: String,
    /// False if the prefix came in the older form. Tools compare what they get with what they have put.
    pub(crate) has_filter: bool,
    pub(crate) expire_days: Option<u32>,
    pub(crate) abort_days: Option<u32>,
}

pub(crate) fn parse(document: &Element) -> Result<Vec<Rule>> {
    let all = &document.children;
    let are_rules = (1..=1000).contains(&all.len()) && all.iter().all(|one| one.name == "Rule");
    Code::MalformedXML.unless(are_rules, "a lifecycle configuration has 1 to 1,000 elements Rule")?;
    let mut rules: Vec<_> = all.iter().map(rule_of).collect::<Result<_>>()?;
    let mut ids = BTreeSet::new();
    let are_unique = rules.iter().all(|rule| rule.id.is_empty() || ids.insert(rule.id.clone()));
    Code::InvalidArgument.unless(are_unique, "two rules have the same ID")?;
    let free = (1u32..).map(|number| format!("rule-{number}")).filter(|id| !ids.contains(id));
    rules.iter_mut().filter(|rule| rule.id.is_empty()).zip(free).for_each(|(rule, id)| rule.id = id);
    Ok(rules)
}

fn rule_of(rule: &Element) -> Result<Rule> {
    let [id, status, prefix, filter, expire, abort] =
        children(rule, ["ID", "Status", "Prefix", "Filter", EXPIRE[0], ABORT[0]])?;
    let (id, status) = (text_of(id)?.to_owned(), text_of(status)?);
    Code::InvalidArgument.unless(id.chars().count() <= 255, "the ID of a rule has at most 255 characters")?;
    Code::MalformedXML.unless(matches!(status, "Enabled" | "Disabled"), "a Status is Enabled or Disabled")?;
    Code::MalformedXML.unless(
        prefix.is_some() != filter.is_some(),
        "a rule needs either Filter or Prefix; an empty one means all keys",
    )?;
    let [prefix] = filter.map_or(Ok([prefix]), |filter| children(filter, ["Prefix"]))?;
    Code::InvalidRequest
        .unless(expire.or(abort).is_some(), "a rule needs Expiration or AbortIncompleteMultipartUpload")?;
    Ok(Rule {
        id,
        is_enabled: status == "Enabled",
        prefix: text_of(prefix)?.to_owned(),
        has_filter: filter.is_some(),
        expire_days: expire.map(|action| days_of(action, EXPIRE[1])).transpose()?,
        abort_days: abort.map(|action| days_of(action, ABORT[1])).transpose()?,
    })
}

/// The children with these names, if the element has nothing else.
fn children<'e, const N: usize>(element: &'e Element, names: [&str; N]) -> Result<[Option<&'e Element>; N]> {
    let malformed = |what: &str| Code::MalformedXML.because(format!("{} has {what}", element.name));
    let mut found = [None; N];
    for child in &element.children {
        let at = names.iter().position(|name| *name == child.name);
        let at = at.ok_or_else(|| Error::not_offered(format!("{:.64} in a lifecycle rule", child.name)))?;
        if found[at].replace(child).is_some() {
            return Err(malformed(&format!("{} twice", child.name)));
        }
    }
    if element.text.trim().is_empty() { Ok(found) } else { Err(malformed("text outside of its elements")) }
}

fn text_of(element: Option<&Element>) -> Result<&str> {
    let is_text = element.is_none_or(|element| element.children.is_empty());
    Code::MalformedXML.unless(is_text, "a rule has an element in the place of a text")?;
    Ok(element.map_or("", |element| &element.text))
}

fn days_of(action: &Element, name: &str) -> Result<u32> {
    let [days] = children(action, [name])?;
    let days = text_of(days)?.trim().parse().ok().filter(|days| *days > 0);
    days.ok_or_else(|| Code::InvalidArgument.because(format!("{name} must be a whole number above 0")))
}

pub(crate) fn document(rules: &[Rule]) -> Xml {
    let mut xml = Xml::new(ROOT);
    for rule in rules {
        xml.open("Rule").add("ID", &rule.id);
        if rule.has_filter {
            xml.open("Filter").add("Prefix", &rule.prefix).close();
        } else {
            xml.add("Prefix", &rule.prefix);
        }
        xml.add("Status", if rule.is_enabled { "Enabled" } else { "Disabled" });
        for ([action, name], days) in [(EXPIRE, rule.expire_days), (ABORT, rule.abort_days)] {
            if let Some(days) = days {
                xml.open(action).add(name, days).close();
            }
        }
        xml.close();
    }
    xml
}
