//! Substitutes for updates that a lower format level lacks, and the encoding of lifecycle rules that gateways
//! of older releases can share with this one.
//!
//! Not here: calls that have no substitute. Each tells that in its own S3 error.

use std::fmt;

use serde::de::{self, SeqAccess, Visitor};
use serde::{Deserializer, Serialize, Serializer};

use crate::amendments;
use crate::client::{Client, ClientError};
use crate::net::Capabilities;
use crate::protocol::error::Error;
use crate::protocol::lifecycle::{LifecycleRule, More};
use crate::types::object_versions::Amendment;
use crate::types::objects::Clearing;
use crate::types::{FsError, Unlink};

/// Removes the empty directory of a bucket. Below format level 5, a plain `rmdir` does that.
pub(crate) async fn clear_bucket(
    client: &Client,
    name: Unlink,
    clearing: Clearing,
) -> Result<(), ClientError> {
    match amendments::send(client, Amendment::Clear(name.clone(), clearing)).await {
        Err(error) if Capabilities::is_lacking(&error) => client.rmdir_at(name.parent, name.name).await,
        removed => removed,
    }
}

/// Why a put takes rights from other files. Below format level 5, no put can do that.
#[derive(Clone, Copy)]
pub(crate) struct TakenRights {
    /// The put replaces an object for which a quota has room only once.
    pub(crate) only_replaces: bool,
    pub(crate) is_private: bool,
    /// The put is a copy into a bucket without versions.
    pub(crate) is_ordinary_copy: bool,
}

impl TakenRights {
    /// True if the put should be sent again without its sources. Fails if it lacks the format level, and
    /// cannot do without them.
    pub(crate) fn are_dropped_after(self, error: &ClientError) -> Result<bool, Error> {
        if !Capabilities::is_lacking(error) {
            Ok(false)
        } else if self.only_replaces {
            Err(FsError::Quota.into())
        } else if self.is_private {
            Err(Error::not_offered("private objects below format level 5"))
        } else {
            Ok(self.is_ordinary_copy)
        }
    }
}

/// The encoding of rules. If any has [`More`], the list that a gateway of release 0.5 reads is empty, and a
/// second list follows. Such a gateway then reports a damaged setting and applies no rule, where skipping a
/// filter would delete too much. Both forms share one attribute, so any gateway replaces all rules at once.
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
