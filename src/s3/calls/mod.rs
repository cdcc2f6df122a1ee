//! The operations of S3, and which of them a request means.
//!
//! Holds: a parameter or a header that asks for something which is not offered gets 501. It is never
//! ignored: `DELETE /bucket?website` would otherwise delete the bucket. Only `HINTS` in a read are.

mod acls;
pub(crate) mod audit_text;
mod buckets;
pub(crate) mod call;
mod completion;
mod copies;
pub(crate) mod cors;
pub(crate) mod encryption;
pub(crate) mod expiry;
pub(crate) mod forms;
pub(crate) mod lifecycle;
mod listings;
mod locks;
mod old_versions;
pub(crate) mod parts;
pub(crate) mod public;
mod reads;
mod tags;
mod transfers;
mod uploads;
mod version_listings;
pub(crate) mod versioning;
mod writes;

use futures::FutureExt;
use futures::future::BoxFuture;

use self::call::Call;
use crate::bucket::{Acl, ValidKey};
use crate::protocol::body::RequestBody;
use crate::protocol::checksum::Algorithm;
use crate::protocol::error::{Code, Error, Result};
use crate::protocol::form::Fields;
use crate::protocol::lock;
use crate::protocol::request::S3Request;
use crate::protocol::response::Response;

/// The parameters that only refine a read. All others choose the operation.
const OF_READS: [&str; 17] = [
    "bucket-region",
    "continuation-token",
    "delimiter",
    "encoding-type",
    "fetch-owner",
    "key-marker",
    "list-type",
    "marker",
    "max-buckets",
    "max-keys",
    "max-parts",
    "max-uploads",
    "part-number-marker",
    "prefix",
    "start-after",
    "upload-id-marker",
    "version-id-marker",
];
/// With these, clients such as `mc` ask any server for more fields. They accept an answer without them.
const HINTS: [&str; 2] = ["metadata", "withUpdatedAt"];
/// The parameters with which a GET asks for something else than the bytes of an object.
const OF_OBJECTS: [&str; 7] =
    ["acl", "attributes", "legal-hold", "retention", "tagging", "torrent", "uploadId"];
/// How the names of refused headers go on after `x-amz-`.
const REFUSED: [&str; 11] = [
    "copy-source-server-side-encryption",
    "expected-bucket-owner",
    "grant-",
    "if-match-",
    "mfa",
    "object-lock-",
    "rename-",
    "server-side-encryption-",
    "source-expected-bucket-owner",
    "website-",
    "write-offset-",
];
/// The values that S3 defines for a header, or for a parameter. Each may also be empty.
const CHOICES: [(&str, &[&str]); 7] = [
    ("x-amz-checksum-mode", &["ENABLED", "enabled", "Enabled"]),
    ("x-amz-checksum-type", &["COMPOSITE", "FULL_OBJECT"]),
    ("x-amz-object-ownership", &["BucketOwnerEnforced", "BucketOwnerPreferred", "ObjectWriter"]),
    ("x-amz-optional-object-attributes", &["RestoreStatus"]),
    ("encoding-type", &["url"]),
    ("fetch-owner", &["true", "false", "True", "False"]),
    ("list-type", &["1", "2"]),
];

pub(crate) fn route<'c>(
    call: &'c Call<'_>,
    body: &'c mut RequestBody<'_>,
) -> Result<BoxFuture<'c, Result<Response>>> {
    let request = call.request;
    let method = call.request.method.as_str();
    admit(call)?;
    let chosen = chosen(request);
    let of_bucket = request.key.is_empty();
    let copies = request.header(copies::SOURCE).is_some();
    Ok(match (of_bucket, method, chosen.as_slice()) {
        (true, "GET", []) if request.bucket.is_empty() => buckets::list(call).boxed(),
        (true, "PUT", []) => buckets::create(call, body).boxed(),
        (true, "DELETE", []) => buckets::delete(call).boxed(),
        (true, "HEAD", []) | (true, "GET", ["location"]) => buckets::location(call).boxed(),
        (true, "GET", ["versioning"]) => versioning::get(call).boxed(),
        (true, "PUT", ["versioning"]) => versioning::put(call, body).boxed(),
        (true, "GET", []) => listings::list(call).boxed(),
        (true, "GET", ["versions"]) => version_listings::list(call).boxed(),
        (true, "GET", ["object-lock"]) => locks::get_configuration(call).boxed(),
        (true, "PUT", ["object-lock"]) => locks::put_configuration(call, body).boxed(),
        (false, "GET", ["retention" | "legal-hold"]) => locks::get(call).boxed(),
        (false, "PUT", ["retention" | "legal-hold"]) => locks::put(call, body).boxed(),
        (true, "GET", ["uploads"]) => uploads::list(call).boxed(),
        (true, "POST", ["delete"]) => writes::delete_many(call, body).boxed(),
        (true, "GET", ["cors"]) => cors::get(call).boxed(),
        (true, "PUT" | "DELETE", ["cors"]) => cors::set(call, body).boxed(),
        (true, "GET", ["policy"]) => public::get_policy(call).boxed(),
        (true, "PUT", ["policy"]) => public::put_policy(call, body).boxed(),
        (true, "DELETE", ["policy"]) => public::delete_policy(call).boxed(),
        (true, "GET", ["lifecycle"]) => lifecycle::get(call).boxed(),
        (true, "PUT", ["lifecycle"]) => lifecycle::put(call, body).boxed(),
        (true, "DELETE", ["lifecycle"]) => lifecycle::delete(call).boxed(),
        (true, "GET" | "PUT" | "DELETE", ["encryption"]) => encryption::of_bucket(call, body).boxed(),
        (_, "GET", ["tagging"]) => tags::get(call).boxed(),
        (_, "PUT" | "DELETE", ["tagging"]) => tags::set(call, body).boxed(),
        (_, "GET", ["acl"]) => acls::get(call).boxed(),
        (_, "PUT", ["acl"]) if request.header("x-amz-acl").is_some() => acls::set(call).boxed(),
        (_, "PUT", ["acl"]) => acls::put(call, body).boxed(),
        (false, "GET" | "HEAD", [] | ["partNumber"]) => reads::get(call).boxed(),
        (false, "GET", ["attributes"]) => reads::attributes(call).boxed(),
        (false, "PUT", []) if copies => copies::object(call).boxed(),
        (false, "PUT", []) => writes::put(call, body).boxed(),
        (false, "DELETE", []) => writes::delete(call).boxed(),
        (false, "POST", ["uploads"]) => uploads::create(call).boxed(),
        (false, "PUT", ["partNumber", "uploadId"]) if copies => copies::part(call).boxed(),
        (false, "PUT", ["partNumber", "uploadId"]) => uploads::put_part(call, body).boxed(),
        (false, "GET", ["uploadId"]) => uploads::list_parts(call).boxed(),
        (false, "DELETE", ["uploadId"]) => uploads::abort(call).boxed(),
        (false, "POST", ["uploadId"]) => completion::complete(call, body).boxed(),
        _ => return Err(Error::not_offered(format!("{method} with the parameters {chosen:?} here"))),
    })
}

/// Runs a form whose fields have become the headers of the request.
pub(crate) async fn run_form(
    call: &Call<'_>,
    body: &mut RequestBody<'_>,
    fields: &Fields,
) -> Result<Response> {
    admit(call)?;
    forms::post(call, body, fields).await
}

/// Runs a request without a signature. Pages add parameters such as `?v=2` to an object, which mean nothing.
pub(crate) async fn run_anonymous(call: &Call<'_>) -> Result<Response> {
    let request = call.request;
    let chosen = chosen(call.request);
    // A link could otherwise turn any public file into a page.
    let overrides = request.query.keys().any(|name| name.starts_with("response-"));
    Code::InvalidRequest.unless(!overrides, "only a signed request may choose the headers of its answer")?;
    require_offered(request).and(require_valid(request)).and(encryption::admit(call))?;
    let wants_bytes = request.param("versionId").is_none_or(|id| id == "null")
        && !chosen.iter().any(|name| OF_OBJECTS.contains(name));
    let answer = match (request.key.is_empty(), request.method.as_str()) {
        (true, "GET") if chosen.is_empty() => listings::list(call).boxed().await,
        (true, "HEAD") if chosen.is_empty() => buckets::location(call).boxed().await,
        (false, "GET" | "HEAD") if wants_bytes => reads::get(call).boxed().await,
        _ => call.bucket()?.look(ValidKey::default(), &[], false).await.and(Err(public::refusal())),
    };
    answer.map_err(|error| if error.code == Code::AccessDenied { public::refusal() } else { error })
}

fn only_reads(request: &S3Request) -> bool {
    matches!(request.method.as_str(), "GET" | "HEAD")
}

/// The parameters that choose the operation.
fn chosen(request: &S3Request) -> Vec<&str> {
    let is_plain = |name: &str| {
        name.to_ascii_lowercase().starts_with("x-")
            || (name == "versionId" && !request.key.is_empty())
            || (only_reads(request) && HINTS.contains(&name))
            || (only_reads(request) && (OF_READS.contains(&name) || name.starts_with("response-")))
    };
    request.query.keys().map(String::as_str).filter(|name| !is_plain(name)).collect()
}

fn admit(call: &Call<'_>) -> Result<()> {
    Code::AccessDenied
        .unless(only_reads(call.request) || !call.access.read_only, "this access key may only read")?;
    call.version()?;
    if call.acl() == Acl::Public {
        call.require_public()?;
    }
    require_offered(call.request).and(require_valid(call.request)).and(encryption::admit(call))
}

fn require_valid(request: &S3Request) -> Result<()> {
    for (name, choices) in CHOICES {
        let value = if name.starts_with("x-amz-") { request.header(name) } else { request.param(name) };
        if value.is_some_and(|value| !value.is_empty() && !choices.contains(&value)) {
            return Err(
                Code::InvalidArgument.because(format!("{name} must be one of {}", choices.join(", ")))
            );
        }
    }
    let replaces_a_range = request.method == "PUT"
        && request.param("partNumber").is_none()
        && request.header("content-range").or(request.header("x-amz-copy-source-range")).is_some();
    Code::InvalidRequest.unless(!replaces_a_range, "a PUT stores a whole object: use a multipart upload")
}

fn require_offered(request: &S3Request) -> Result<()> {
    for (name, value) in &request.headers {
        let value = value.to_str().unwrap_or_default();
        let is_offered = match name.as_str().strip_prefix("x-amz-") {
            None | Some("checksum-mode" | "checksum-type" | "checksum-algorithm") => true,
            Some("acl") => matches!(value, "" | "private" | "public-read" | Acl::FOR_BUCKET_OWNER),
            Some("server-side-encryption-bucket-key-enabled") => value.eq_ignore_ascii_case("false"),
            Some("bucket-namespace") => value == "global",
            Some("storage-class") => matches!(value, "" | "STANDARD"),
            Some(rest) if rest.starts_with("checksum-") => Algorithm::named(name.as_str()).is_ok(),
            Some(_) if lock::HEADERS.contains(&name.as_str()) => !request.key.is_empty(),
            Some(rest) => !REFUSED.iter().any(|start| rest.starts_with(start)),
        };
        if !is_offered {
            return Err(Error::not_offered(format!("what the header {name} asks for")));
        }
    }
    Ok(())
}
