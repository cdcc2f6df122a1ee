//! Reads and writes the lifecycle rules of a bucket.
//!
//! Holds: an element that is unknown, or comes twice, is refused. To skip a filter would delete too much.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::error::{Code, Error, Result};
use super::xml::{Element, Xml, text_of};

pub(crate) const ROOT: &str = "LifecycleConfiguration";
const EXPIRE: &str = "Expiration";
const MARKERS: &str = "ExpiredObjectDeleteMarker";
const ABORT: &str = "AbortIncompleteMultipartUpload";
const ABORT_DAYS: &str = "DaysAfterInitiation";
const NONCURRENT: &str = "NoncurrentVersionExpiration";
const NONCURRENT_DAYS: &str = "NoncurrentDays";
const KEPT: &str = "NewerNoncurrentVersions";
const ABOVE: &str = "ObjectSizeGreaterThan";
const BELOW: &str = "ObjectSizeLessThan";

/// Its encoding is stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LifecycleRule {
    pub(crate) id: String,
    pub(crate) is_enabled: bool,
    pub(crate) prefix: String,
    /// False if the prefix came in the older form. Tools compare what they get with what they have put.
    pub(crate) has_filter: bool,
    pub(crate) expire_days: Option<u32>,
    pub(crate) abort_days: Option<u32>,
    /// `calls/lifecycle` stores it beside the rest.
    #[serde(skip)]
    pub(crate) more: More,
}

/// The parts of a rule that are stored in a second list (`stored_rules`). Its encoding is stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct More {
    pub(crate) tags: Vec<(String, String)>,
    pub(crate) size_above: Option<u64>,
    pub(crate) size_below: Option<u64>,
    /// Whether a delete marker goes as soon as it is the only version of its key.
    pub(crate) removes_markers: Option<bool>,
    pub(crate) noncurrent_days: Option<u32>,
    /// So many noncurrent versions of a key stay at any age.
    pub(crate) kept_count: Option<u32>,
}

impl More {
    /// How many conditions the filter has beside its prefix.
    pub(crate) fn condition_count(&self) -> usize {
        self.tags.len() + usize::from(self.size_above.is_some()) + usize::from(self.size_below.is_some())
    }
}

pub(crate) fn parse(document: &Element) -> Result<Vec<LifecycleRule>> {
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

fn rule_of(rule: &Element) -> Result<LifecycleRule> {
    let [id, status, prefix, filter, expire, abort, noncurrent] =
        rule.only(["ID", "Status", "Prefix", "Filter", EXPIRE, ABORT, NONCURRENT])?;
    let id = text_of(id)?.to_owned();
    let status = text_of(status)?;
    Code::InvalidArgument.unless(id.chars().count() <= 255, "the ID of a rule has at most 255 characters")?;
    Code::MalformedXML.unless(matches!(status, "Enabled" | "Disabled"), "a Status is Enabled or Disabled")?;
    Code::MalformedXML.unless(
        prefix.is_some() != filter.is_some(),
        "a rule needs either Filter or Prefix; an empty one means all keys",
    )?;
    Code::InvalidRequest.unless(
        expire.or(abort).or(noncurrent).is_some(),
        "a rule needs Expiration, NoncurrentVersionExpiration or AbortIncompleteMultipartUpload",
    )?;
    let is_enabled = status == "Enabled";
    let prefix = text_of(prefix)?.to_owned();
    let mut rule =
        LifecycleRule { id, is_enabled, prefix, has_filter: filter.is_some(), ..LifecycleRule::default() };
    if let Some(filter) = filter {
        rule.narrow(filter)?;
    }
    if let Some(expire) = expire {
        let [days, markers] = expire.only(["Days", MARKERS])?;
        let wish =
            markers.map(|markers| markers.text.trim().to_ascii_lowercase().parse::<bool>()).transpose();
        let wish = wish.map_err(|_| Code::MalformedXML.because(format!("{MARKERS} is true or false")))?;
        Code::MalformedXML.unless(
            days.is_none() || wish != Some(true),
            "an Expiration has either Days or ExpiredObjectDeleteMarker: Days removes such markers too",
        )?;
        rule.more.removes_markers = wish;
        rule.expire_days = (days.is_some() || wish.is_none()).then(|| count_of(days, "Days")).transpose()?;
    }
    if let Some(abort) = abort {
        rule.abort_days = Some(count_of(abort.only([ABORT_DAYS])?[0], ABORT_DAYS)?);
    }
    if let Some(noncurrent) = noncurrent {
        let [days, kept] = noncurrent.only([NONCURRENT_DAYS, KEPT])?;
        rule.more.noncurrent_days = Some(count_of(days, NONCURRENT_DAYS)?);
        rule.more.kept_count = kept.map(|_| count_of(kept, KEPT)).transpose()?;
    }
    rule.check()?;
    Ok(rule)
}

impl LifecycleRule {
    /// Adds the conditions of a `Filter` or an `And`. Like Ceph, it takes several without an `And`.
    fn narrow(&mut self, filter: &Element) -> Result<()> {
        let mut seen = BTreeSet::new();
        for child in filter.elements()? {
            let name = child.name.as_str();
            Code::MalformedXML.unless(seen.insert(name) || name == "Tag", "a filter may repeat only Tag")?;
            match name {
                "And" => self.narrow(child)?,
                "Prefix" => {
                    let mut both = [self.prefix.as_str(), text_of(Some(child))?];
                    both.sort_unstable();
                    Code::MalformedXML.unless(both[1].starts_with(both[0]), "a filter has one Prefix")?;
                    self.prefix = both[1].to_owned();
                }
                "Tag" => {
                    let [key, value] = child.only(["Key", "Value"])?;
                    let key = text_of(key)?;
                    let value = text_of(value)?;
                    let is_new = self.more.tags.iter().all(|(other, _)| other != key);
                    Code::InvalidRequest
                        .unless(is_new && !key.is_empty(), "each Tag of a filter needs a Key of its own")?;
                    self.more.tags.push((key.to_owned(), value.to_owned()));
                }
                ABOVE | BELOW => {
                    let wrong =
                        || Code::InvalidArgument.because(format!("{name} must be one number of bytes"));
                    let bound =
                        if name == ABOVE { &mut self.more.size_above } else { &mut self.more.size_below };
                    let size = text_of(Some(child))?.trim().parse::<u64>().ok();
                    let size = if bound.is_none() { size } else { None };
                    *bound = Some(size.ok_or_else(wrong)?);
                }
                _ => return Err(Error::not_offered(format!("{name:.64} in a filter"))),
            }
        }
        Ok(())
    }

    fn check(&self) -> Result<()> {
        let more = &self.more;
        Code::InvalidArgument
            .unless(more.kept_count <= Some(100), "NewerNoncurrentVersions is at most 100")?;
        Code::InvalidRequest
            .unless(self.has_filter || more.kept_count.is_none(), "NewerNoncurrentVersions needs a Filter")?;
        Code::InvalidRequest.unless(
            more.size_below.is_none_or(|below| below > more.size_above.unwrap_or(0)),
            "ObjectSizeLessThan must be above 0, and above ObjectSizeGreaterThan",
        )?;
        Code::InvalidRequest.unless(
            more.condition_count() == 0 || (self.abort_days.is_none() && more.removes_markers != Some(true)),
            "AbortIncompleteMultipartUpload and ExpiredObjectDeleteMarker need a rule without tags and sizes",
        )
    }

    pub(crate) fn covers_size(&self, size: u64) -> bool {
        self.more.size_above.is_none_or(|above| size > above)
            && self.more.size_below.is_none_or(|below| size < below)
    }

    pub(crate) fn covers_tags(&self, tags: &BTreeMap<String, String>) -> bool {
        self.more.tags.iter().all(|(key, value)| tags.get(key) == Some(value))
    }

    fn add_filter(&self, xml: &mut Xml) {
        let count = self.more.condition_count();
        let has_prefix = count == 0 || !self.prefix.is_empty();
        let around = [("Filter", self.has_filter), ("And", count + usize::from(has_prefix) > 1)];
        let around = around.into_iter().filter_map(|(name, is_needed)| is_needed.then_some(name));
        for name in around.clone() {
            xml.open(name);
        }
        xml.add_all("Prefix", has_prefix.then_some(&self.prefix));
        for (key, value) in &self.more.tags {
            xml.open("Tag").add("Key", key).add("Value", value).close();
        }
        xml.add_all(ABOVE, self.more.size_above).add_all(BELOW, self.more.size_below);
        for _ in around {
            xml.close();
        }
    }
}

fn count_of(element: Option<&Element>, name: &str) -> Result<u32> {
    let count = text_of(element)?.trim().parse().ok().filter(|count| *count > 0);
    count.ok_or_else(|| Code::InvalidArgument.because(format!("{name} must be a whole number above 0")))
}

pub(crate) fn document(rules: &[LifecycleRule]) -> Xml {
    let mut xml = Xml::new(ROOT);
    for rule in rules {
        rule.add_filter(xml.open("Rule").add("ID", &rule.id));
        xml.add("Status", if rule.is_enabled { "Enabled" } else { "Disabled" });
        if rule.expire_days.is_some() || rule.more.removes_markers.is_some() {
            xml.open(EXPIRE)
                .add_all("Days", rule.expire_days)
                .add_all(MARKERS, rule.more.removes_markers)
                .close();
        }
        if let Some(days) = rule.more.noncurrent_days {
            xml.open(NONCURRENT).add(NONCURRENT_DAYS, days).add_all(KEPT, rule.more.kept_count).close();
        }
        if let Some(days) = rule.abort_days {
            xml.open(ABORT).add(ABORT_DAYS, days).close();
        }
        xml.close();
    }
    xml
}

#[cfg(test)]
mod tests {
    use super::*;

    const TAG: &str = "<Tag><Key>k</Key><Value>v</Value></Tag>";
    const DAY: &str = "<Expiration><Days>1</Days></Expiration>";

    fn tag(name: &str, inner: &str) -> String {
        format!("<{name}>{inner}</{name}>")
    }

    fn inner(filter: &str, actions: &str) -> String {
        format!("<Rule><ID>r</ID><Filter>{filter}</Filter><Status>Enabled</Status>{actions}</Rule>")
    }

    fn read(filter: &str, actions: &str) -> Result<Vec<LifecycleRule>> {
        parse(&Element::parse(tag(ROOT, &inner(filter, actions)).as_bytes(), ROOT)?)
    }

    fn keeping(count: &str) -> String {
        tag(NONCURRENT, &[tag(NONCURRENT_DAYS, "2"), tag(KEPT, count)].concat())
    }

    #[test]
    fn rules_come_back_as_they_were_put() {
        for (filter, actions) in [
            (TAG.to_owned(), DAY.to_owned()),
            (tag("And", &[tag("Prefix", "p"), TAG.to_owned(), tag(BELOW, "9")].concat()), keeping("100")),
            (tag("Prefix", ""), tag(EXPIRE, &tag(MARKERS, "true"))),
            (tag(ABOVE, "0"), tag(EXPIRE, &tag(MARKERS, "false"))),
        ] {
            let written = document(&read(&filter, &actions).unwrap()).finish();
            assert!(written.contains(&inner(&filter, &actions)), "{written}");
        }
    }

    #[test]
    fn all_conditions_of_a_filter_must_hold() {
        let and = [tag("Prefix", "a"), TAG.replace('k', "l"), tag(ABOVE, "1"), tag(BELOW, "3")].concat();
        let rule = read(&format!("<Prefix>a/</Prefix>{TAG}<And>{and}</And>"), DAY).unwrap().remove(0);
        assert_eq!(rule.prefix, "a/");
        assert_eq!([1, 2, 3].map(|size| rule.covers_size(size)), [false, true, false]);
        let covers = |text| rule.covers_tags(&crate::protocol::request::pairs(text).unwrap());
        assert_eq!(["k=v&l=v&m=x", "k=v", "k=v&l=V", ""].map(covers), [true, false, false, false]);
    }

    #[test]
    fn bad_rules_get_the_codes_of_s3() {
        let code = |filter: &str, actions: &str| read(filter, actions).unwrap_err().code;
        let markers = tag(MARKERS, "true");
        assert_eq!(code(TAG, &tag(EXPIRE, &markers)), Code::InvalidRequest);
        assert_eq!(code(TAG, &tag(ABORT, &tag(ABORT_DAYS, "1"))), Code::InvalidRequest);
        assert_eq!(code(&TAG.repeat(2), DAY), Code::InvalidRequest);
        assert_eq!(code(&tag(BELOW, "0"), DAY), Code::InvalidRequest);
        assert_eq!(code("", &tag(EXPIRE, &format!("<Days>1</Days>{markers}"))), Code::MalformedXML);
        assert_eq!(code("<Prefix>a</Prefix><And><Prefix>b</Prefix></And>", DAY), Code::MalformedXML);
        assert_eq!(code("<And>a</And>", DAY), Code::MalformedXML);
        assert_eq!(code("<And><Suffix>a</Suffix></And>", DAY), Code::NotImplemented);
        for action in [keeping("0"), keeping("101"), tag(NONCURRENT, &tag(KEPT, "1")), tag(EXPIRE, "")] {
            assert_eq!(code("", &action), Code::InvalidArgument, "{action}");
        }
    }
}
