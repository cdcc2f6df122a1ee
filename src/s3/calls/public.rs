//! What a request without a signature may read, and the policy of a bucket.
//!
//! Holds: such a request has the rights of a user who owns nothing, and also needs a policy or the ACL
//! `public-read`. The look that is checked is the one that is served. The target of a mirror serves none,
//! because its settings may be those of an earlier time as the source.

use serde::{Deserialize, Serialize};

use super::call::Call;
use crate::bucket::Look;
use crate::client::backup::BUCKET_POLICY;
use crate::protocol::body::RequestBody;
use crate::protocol::bucket_policy;
use crate::protocol::error::{Code, Error, Result};
use crate::protocol::response::{Response, ResponseBody};
use crate::settings::{self, Setting};
use crate::types::objects::AccessKey;
use crate::types::{Attr, Cred, Name};

/// No file can belong to this user or group: to `chown`, it means "unchanged".
const ANONYMOUS: u32 = u32::MAX;
/// Longest policy in a request, as in S3.
const POLICY_LEN_MAX: u32 = 20 << 10;

/// The JSON of a bucket's policy.
#[derive(Serialize, Deserialize)]
struct Policy(String);

impl Setting for Policy {
    const NAME: &'static str = BUCKET_POLICY;
}

/// The bucket has the ACL `public-read`.
#[derive(Serialize, Deserialize)]
pub(super) struct Listed;

impl Setting for Listed {
    const NAME: &'static str = "trusted.pohmelfs.s3.listed";
}

/// The rights of requests without a signature, whose buckets lie in `path`.
pub(crate) fn access(path: Vec<Name>) -> AccessKey {
    let (name, id, secret) = Default::default();
    AccessKey { name, id, secret, uid: ANONYMOUS, gid: ANONYMOUS, path, bucket: None, read_only: true }
}

/// The one refusal, which does not tell whether a key exists.
pub(super) fn refusal() -> Error {
    Code::AccessDenied.because("the request is not signed, and what it asks for is not public")
}

pub(super) async fn is_listed(call: &Call<'_>, bucket: &Attr) -> Result<bool> {
    Ok(settings::get::<Listed>(&call.client, bucket).await?.is_some())
}

/// Checks that the caller may know the keys of the bucket.
pub(super) async fn admit_listing(call: &Call<'_>, look: &Look) -> Result<()> {
    if !call.is_anonymous {
        return Ok(());
    }
    if is_listed(call, look.bucket()).await? { admit_side(call, look).await } else { Err(refusal()) }
}

async fn admit_side(call: &Call<'_>, look: &Look) -> Result<()> {
    // No target has versions, and the client would ask the cluster about each such bucket.
    if look.versioning.is_some() {
        return Ok(());
    }
    let root = call.client.with_cred(Cred::root());
    if root.is_in_mirror_target(look.bucket().inode).await? { Err(refusal()) } else { Ok(()) }
}

/// Checks that the caller may get an object, or learn that there is none.
pub(super) async fn admit_read(call: &Call<'_>, look: &Look) -> Result<()> {
    if !call.is_anonymous {
        return Ok(());
    }
    // Whoever replaces or deletes a public object means to withdraw it.
    if look.asked.is_some() {
        return Err(refusal());
    }
    if look.is_public() {
        return admit_side(call, look).await;
    }
    if look.existing().is_none() {
        return admit_listing(call, look).await;
    }
    let Policy(text) = settings::get(&call.client, look.bucket()).await?.ok_or_else(refusal)?;
    // A policy names its bucket, so it opens nothing after a mount has renamed that.
    let patterns = bucket_policy::patterns(&text, &call.request.bucket).map_err(|_| refusal())?;
    let is_open = patterns.iter().any(|pattern| bucket_policy::matches(pattern, &call.request.key));
    if is_open { admit_side(call, look).await } else { Err(refusal()) }
}

pub(super) async fn get_policy(call: &Call<'_>) -> Result<Response> {
    let policy = settings::get(&call.client, &call.subject(&[]).await?.0).await?;
    let Policy(text) = policy.ok_or_else(|| Code::NoSuchBucketPolicy.because("the bucket has no policy"))?;
    let payload = ResponseBody { first: text.into(), rest: None };
    Ok(Response { payload, ..Response::empty(200) }.with("content-type", "application/json"))
}

pub(super) async fn put_policy(call: &Call<'_>, body: &mut RequestBody<'_>) -> Result<Response> {
    let bucket = call.owned_bucket().await?;
    let bytes = body.all(POLICY_LEN_MAX).await?;
    let text = str::from_utf8(&bytes).map_err(|_| Code::MalformedPolicy.because("a policy must be UTF-8"))?;
    let text = text.trim_start_matches('\u{feff}');
    // Each gateway shows the policy, so each takes it back unchanged.
    if let Err(refusal) = call.require_public() {
        let is_stored = settings::get(&call.client, &bucket).await?.is_some_and(|Policy(old)| old == text);
        return if is_stored { Ok(Response::empty(204)) } else { Err(refusal) };
    }
    bucket_policy::patterns(text, &call.request.bucket)?;
    settings::set(&call.client, &bucket, &Policy(text.to_owned())).await?;
    Ok(Response::empty(204))
}

pub(super) async fn delete_policy(call: &Call<'_>) -> Result<Response> {
    settings::remove::<Policy>(&call.client, &call.owned_bucket().await?).await?;
    Ok(Response::empty(204))
}
