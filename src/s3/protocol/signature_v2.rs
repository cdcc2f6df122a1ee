//! Signature version 2 in a presigned URL, which boto3 makes by default.
//!
//! It covers the method, the path, the expiry, two headers, the `x-amz-` headers and only some parameters.
//! Holds: a URL with any other parameter is refused, and so is one that names no object. A link to the
//! listing of a prefix would otherwise list the whole bucket.

use std::collections::BTreeMap;

use data_encoding::BASE64;
use ring::hmac;

use super::error::{Code, Error, Result};
use super::request::{S3Request, decode, encode, encode_path, header};

const KEY_ID: &str = "AWSAccessKeyId";
/// The signed headers that have a line of their own. Signers repeat them in the query.
const OF_BODY: [&str; 2] = ["content-md5", "content-type"];
/// The signed parameters that have no value.
const FLAGS: [&str; 3] = ["acl", "tagging", "uploads"];
/// The signed parameters that have one.
const VALUED: [&str; 9] = [
    "partNumber",
    "response-cache-control",
    "response-content-disposition",
    "response-content-encoding",
    "response-content-language",
    "response-content-type",
    "response-expires",
    "uploadId",
    "versionId",
];

/// The access key of a request that has this signature, and no other.
pub(crate) fn key_id(request: &S3Request) -> Option<&str> {
    let other = request.header("authorization").or(request.param("X-Amz-Algorithm"));
    if other.is_none() { request.param(KEY_ID) } else { None }
}

/// Verifies the signature, and takes its parameters out of the request. `now` is in seconds since 1970.
pub(crate) fn verify(request: &mut S3Request, secret: &str, now: i64) -> Result<()> {
    let [_, expires, stated, ..] = [KEY_ID, "Expires", "Signature", OF_BODY[0], OF_BODY[1]]
        .map(|name| request.query.remove(name).unwrap_or_default());
    Code::AccessDenied.unless(expires.parse().is_ok_and(|end: i64| now <= end), "Request has expired")?;
    if request.bucket.is_empty() || request.key.is_empty() {
        return Err(not_covered("requests to a bucket"));
    }
    let [md5, kind] = OF_BODY.map(|name| request.joined(name));
    let start = format!("{}\n{md5}\n{kind}\n{expires}\n{}", request.method, headers(request)?);
    let end = parameters(request)?;
    let bucket = encode(&request.bucket);
    let sent = request.uri.path();
    // The host is not signed, so a bucket that it names belongs to the signed path.
    let is_by_host = decode(sent)?.strip_prefix('/') == Some(request.key.as_str());
    let as_sent = if is_by_host { format!("/{bucket}{sent}") } else { sent.to_owned() };
    let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.as_bytes());
    let tag = BASE64.decode(stated.as_bytes()).unwrap_or_default();
    // A browser or a proxy may have escaped the path differently than the signer.
    let is_right = [as_sent, format!("/{bucket}/{}", encode_path(&request.key))]
        .iter()
        .any(|path| hmac::verify(&key, format!("{start}{path}{end}").as_bytes(), &tag).is_ok());
    Code::SignatureDoesNotMatch
        .unless(is_right, "the signature is wrong: check the secret, and send only the signed Content-Type")
}

/// The lines of the `x-amz-` headers. As in [`S3Request::restore_headers`], a parameter replaces a header.
fn headers(request: &S3Request) -> Result<String> {
    let mut all = BTreeMap::new();
    for name in request.headers.iter().map(|(name, _)| name.as_str()).filter(|name| is_header(name)) {
        if all.insert(name, request.header(name).unwrap_or_default()).is_some() {
            return Err(not_covered("a header that comes twice"));
        }
    }
    for (name, value) in request.query.iter().filter(|(name, _)| is_header(name)) {
        // A line break would let one parameter stand for two headers.
        header(name, value)?;
        all.insert(name, value);
    }
    // Without its unsigned parameter, this request would read the object.
    if all.contains_key("x-amz-object-attributes") {
        return Err(not_covered("GetObjectAttributes"));
    }
    Ok(all.into_iter().flat_map(|(name, value)| [name, ":", value, "\n"]).collect())
}

/// The end of the signed text.
fn parameters(request: &S3Request) -> Result<String> {
    let mut text = String::new();
    for (name, value) in request.query.iter().filter(|(name, _)| !is_header(name)) {
        // Values are signed without escapes, so one could swallow the next parameter.
        let mut inner = value.split('&').skip(1).filter_map(|pair| pair.split('=').next());
        let is_plain = !inner.any(|name| FLAGS.contains(&name) || VALUED.contains(&name));
        text.extend([if text.is_empty() { "?" } else { "&" }, name.as_str()]);
        if VALUED.contains(&name.as_str()) && is_plain {
            text.extend(["=", value.as_str()]);
        } else if !(FLAGS.contains(&name.as_str()) && value.is_empty()) {
            return Err(not_covered(&format!("the parameter {name:.64}")));
        }
    }
    Ok(text)
}

fn is_header(name: &str) -> bool {
    name.starts_with("x-amz-")
}

fn not_covered(what: &str) -> Error {
    Code::InvalidRequest.because(format!(
        "signature version 2 does not cover {what}: use AWS4-HMAC-SHA256 (in boto3: \
         signature_version=\"s3v4\")"
    ))
}
