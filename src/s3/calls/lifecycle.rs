//! Gets, puts and deletes the lifecycle rules of a bucket. Not here: what they remove (`expiry`).

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::call::Call;
use crate::object_age::Ages;
use crate::protocol::body::Body;
use crate::protocol::error::{Code, Result};
use crate::protocol::lifecycle::{self, Rule};
use crate::protocol::response::Response;
use crate::runtime;
use crate::settings::{self, Setting};

#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Lifecycle {
    /// The rules remove only what this user and group may remove.
    pub(super) uid: u32,
    pub(super) gid: u32,
    /// The length of their days. So a gateway with the short days of a test hastens no other rules.
    pub(super) day: Duration,
    pub(super) rules: Vec<Rule>,
}

impl Setting for Lifecycle {
    const NAME: &'static str = "trusted.pohmelfs.s3.lifecycle";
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
