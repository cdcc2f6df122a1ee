//! Gets, puts and deletes the lifecycle rules of a bucket. Not here: what they remove (`expiry`).

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::call::Call;
use crate::object_age::Ages;
use crate::protocol::body::RequestBody;
use crate::protocol::error::{Code, Result};
use crate::protocol::lifecycle::{self, LifecycleRule};
use crate::protocol::response::Response;
use crate::runtime;
use crate::settings::{self, Setting};
use crate::stored_rules::StoredRules;

#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lifecycle {
    /// The rules remove only what this user and group may remove.
    pub(super) uid: u32,
    pub(super) gid: u32,
    /// The length of their days. So a gateway with the short days of a test hastens no other rules.
    pub(super) day: Duration,
    #[serde(with = "StoredRules")]
    pub(super) rules: Vec<LifecycleRule>,
}

impl Setting for Lifecycle {
    const NAME: &'static str = "trusted.pohmelfs.s3.lifecycle";
}

pub(super) async fn get(call: &Call<'_>) -> Result<Response> {
    let stored = settings::get::<Lifecycle>(&call.client, &call.subject(&[]).await?.0).await?;
    let none = || Code::NoSuchLifecycleConfiguration.because("the bucket has no lifecycle rules");
    Ok(Response::xml(&mut lifecycle::document(&stored.ok_or_else(none)?.rules)))
}

pub(super) async fn put(call: &Call<'_>, body: &mut RequestBody<'_>) -> Result<Response> {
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
    use crate::protocol::lifecycle::More;
    use crate::types::codec;

    #[test]
    fn an_old_gateway_reads_only_rules_that_it_knows_wholly() {
        type Old = (u32, u32, Duration, Vec<LifecycleRule>);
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
            let rules = vec![LifecycleRule {
                is_enabled: true,
                expire_days: Some(7),
                more,
                ..LifecycleRule::default()
            }];
            let lifecycle = Lifecycle { uid: 1, gid: 2, day: Duration::from_secs(3), rules };
            assert_eq!(codec::encode(&lifecycle).unwrap(), frozen);
            assert_eq!(codec::decode::<Lifecycle>(frozen).unwrap().rules, lifecycle.rules);
            assert_eq!(codec::decode::<Old>(frozen).is_ok(), frozen == old);
            assert!((0..frozen.len()).all(|len| codec::decode::<Lifecycle>(&frozen[..len]).is_err()));
        }
    }
}
