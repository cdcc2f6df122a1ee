//! Gets, puts and deletes the lifecycle rules of a bucket. Not here: what they remove (`expiry`).

use std::fmt;
use std::time::Duration;

use serde::de::{self, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::call::Call;
use crate::object_age::Ages;
use crate::protocol::body::Body;
use crate::protocol::error::{Code, Result};
use crate::protocol::lifecycle::{self, More, Rule};
use crate::protocol::response::Response;
use crate::runtime;
use crate::settings::{self, Setting};

#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lifecycle {
    /// The rules remove only what this user and group may remove.
    pub(super) uid: u32,
    pub(super) gid: u32,
    /// The length of their days. So a gateway with the short days of a test hastens no other rules.
    pub(super) day: Duration,
    #[serde(with = "Stored")]
    pub(super) rules: Vec<Rule>,
}

impl Setting for Lifecycle {
    const NAME: &'static str = "trusted.pohmelfs.s3.lifecycle";
}

/// The encoding of rules. If any has [`More`], the list that a gateway of release 0.5 reads is empty, and a
/// second list follows. Such a gateway then reports a damaged setting and applies no rule, where skipping a
/// filter would delete too much. Both forms share one attribute, so any gateway replaces all rules at once.
struct Stored;

impl Stored {
    fn serialize<S: Serializer>(rules: &[Rule], to: S) -> std::result::Result<S::Ok, S::Error> {
        if rules.iter().all(|rule| rule.more == More::default()) {
            return rules.serialize(to);
        }
        (Vec::<Rule>::new(), Vec::from_iter(rules.iter().map(|rule| (rule, &rule.more)))).serialize(to)
    }

    fn deserialize<'d, D: Deserializer<'d>>(from: D) -> std::result::Result<Vec<Rule>, D::Error> {
        from.deserialize_tuple(2, Self)
    }
}

impl<'d> Visitor<'d> for Stored {
    type Value = Vec<Rule>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("lifecycle rules")
    }

    fn visit_seq<A: SeqAccess<'d>>(self, mut lists: A) -> std::result::Result<Vec<Rule>, A::Error> {
        if let Some(rules) = lists.next_element::<Vec<Rule>>()?.filter(|rules| !rules.is_empty()) {
            return Ok(rules);
        }
        let Some(pairs) = lists.next_element::<Vec<(Rule, More)>>()? else {
            return Err(de::Error::invalid_length(1, &self));
        };
        Ok(pairs.into_iter().map(|(rule, more)| Rule { more, ..rule }).collect())
    }
}

pub(super) async fn get(call: &Call<'_>) -> Result<Response> {
    let stored = settings::get::<Lifecycle>(&call.client, &call.subject(&[]).await?.0).await?;
    let none = || Code::NoSuchLifecycleConfiguration.because("the bucket has no lifecycle rules");
    Ok(Response::xml(&mut lifecycle::document(&stored.ok_or_else(none)?.rules)))
}

pub(super) async fn put(call: &Call<'_>, body: &mut Body<'_>) -> Result<Response> {
    let bucket = call.owned_bucket().await?;
    let rules = lifecycle::parse(&call.document(body, lifecycle::ROOT).await?)?;
    let new =
        Lifecycle { uid: call.access.uid, gid: call.access.gid, day: call.options.lifecycle_day, rules };
    // Rules that are too long must change nothing.
    settings::encode(&bucket, &new)?;
    if settings::get::<Ages>(&call.client, &bucket).await?.is_none() {
        // The signature has shown that the sender's clock agrees with this one.
        settings::set(&call.client, &bucket, &Ages::new(runtime::wall_clock())).await?;
    }
    settings::set(&call.client, &bucket, &new).await?;
    Ok(Response::empty(200))
}

pub(super) async fn delete(call: &Call<'_>) -> Result<Response> {
    let bucket = call.owned_bucket().await?;
    settings::remove::<Lifecycle>(&call.client, &bucket).await?;
    settings::remove::<Ages>(&call.client, &bucket).await?;
    Ok(Response::empty(204))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::codec;

    #[test]
    fn an_old_gateway_reads_only_rules_that_it_knows_wholly() {
        type Old = (u32, u32, Duration, Vec<Rule>);
        let more = More {
            tags: vec![("k".into(), "v".into())],
            size_above: Some(4),
            size_below: Some(6),
            removes_markers: Some(false),
            noncurrent_days: Some(8),
            kept_count: Some(9),
        };
        let old: &[u8] = b"\x01\x02\x03\0\x01\0\x01\0\0\x01\x07\0";
        let new: &[u8] =
            b"\x01\x02\x03\0\0\x01\0\x01\0\0\x01\x07\0\x01\x01k\x01v\x01\x04\x01\x06\x01\0\x01\x08\x01\x09";
        for (more, frozen) in [(More::default(), old), (more, new)] {
            let rules = vec![Rule { is_enabled: true, expire_days: Some(7), more, ..Rule::default() }];
            let lifecycle = Lifecycle { uid: 1, gid: 2, day: Duration::from_secs(3), rules };
            assert_eq!(codec::encode(&lifecycle).unwrap(), frozen);
            assert_eq!(codec::decode::<Lifecycle>(frozen).unwrap().rules, lifecycle.rules);
            assert_eq!(codec::decode::<Old>(frozen).is_ok(), frozen == old);
            assert!((0..frozen.len()).all(|len| codec::decode::<Lifecycle>(&frozen[..len]).is_err()));
        }
    }
}
