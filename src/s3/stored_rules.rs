//! The stored encoding of lifecycle rules.

use std::fmt;

use serde::de::{self, SeqAccess, Visitor};
use serde::{Deserializer, Serialize, Serializer};

use crate::protocol::lifecycle::{LifecycleRule, More};

/// Rules without [`More`] are one list. If any rule has it, that list is empty, and a second list follows,
/// which pairs each rule with its `More`.
pub(crate) struct StoredRules;

impl StoredRules {
    pub(crate) fn serialize<S: Serializer>(rules: &[LifecycleRule], to: S) -> Result<S::Ok, S::Error> {
        if rules.iter().all(|rule| rule.more == More::default()) {
            return rules.serialize(to);
        }
        (Vec::<LifecycleRule>::new(), Vec::from_iter(rules.iter().map(|rule| (rule, &rule.more))))
            .serialize(to)
    }

    pub(crate) fn deserialize<'d, D: Deserializer<'d>>(from: D) -> Result<Vec<LifecycleRule>, D::Error> {
        from.deserialize_tuple(2, Self)
    }
}

impl<'d> Visitor<'d> for StoredRules {
    type Value = Vec<LifecycleRule>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("lifecycle rules")
    }

    fn visit_seq<A: SeqAccess<'d>>(self, mut lists: A) -> Result<Vec<LifecycleRule>, A::Error> {
        if let Some(rules) = lists.next_element::<Vec<LifecycleRule>>()?.filter(|rules| !rules.is_empty()) {
            return Ok(rules);
        }
        let Some(pairs) = lists.next_element::<Vec<(LifecycleRule, More)>>()? else {
            return Err(de::Error::invalid_length(1, &self));
        };
        Ok(pairs.into_iter().map(|(rule, more)| LifecycleRule { more, ..rule }).collect())
    }
}
