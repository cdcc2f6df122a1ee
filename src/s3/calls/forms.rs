//! PostObject: the upload by a form, which is a put whose key and headers are fields.
//!
//! Holds: the headers of the request are not signed, so none of them reaches the object.

use std::ops::RangeInclusive;

use super::call::Call;
use super::{tags, writes};
use crate::head::{KEPT, Pairs};
use crate::protocol::body::RequestBody;
use crate::protocol::error::{Code, Result};
use crate::protocol::form::Fields;
use crate::protocol::form_policy::FormPolicy;
use crate::protocol::request::{self, S3Request, encode, encode_path};
use crate::protocol::response::Response;
use crate::protocol::xml::{Element, Xml};
use crate::runtime;

/// Checks the fields against their policy, and makes them the key and the headers of the request. Returns the
/// lengths that the file may have.
pub(crate) fn adopt(request: &mut S3Request, fields: &Fields) -> Result<RangeInclusive<u64>> {
    let policy = FormPolicy::parse(fields.get("policy").map_or("", String::as_str))?;
    request.key = fields.get("key").cloned().unwrap_or_default();
    Code::InvalidArgument.unless(!request.key.is_empty(), "the form needs a field `key` before its file")?;
    policy.admit(&request.bucket, fields, runtime::wall_clock().secs())?;
    let sent = std::mem::take(&mut request.headers);
    for name in ["host", "x-forwarded-proto"] {
        if let Some(value) = sent.get(name) {
            request.headers.insert(name, value.clone());
        }
    }
    for (name, value) in fields.iter().filter(|(_, value)| !value.trim().is_empty()) {
        let name = if name == "acl" { "x-amz-acl" } else { name };
        if name.starts_with("x-amz-") || name == "content-md5" || KEPT.contains(&name) {
            let (name, value) = request::header(name, value)?;
            request.headers.insert(name, value);
        }
    }
    Ok(policy.lengths)
}

pub(super) async fn post(call: &Call<'_>, body: &mut RequestBody<'_>, fields: &Fields) -> Result<Response> {
    let request = call.request;
    let field = |name: &str| fields.get(name).map(String::as_str).filter(|value| !value.is_empty());
    let tags: Pairs = match field("tagging") {
        Some(xml) => tags::in_document(request, &Element::parse(xml.as_bytes(), "Tagging")?)?,
        None => tags::in_header(request)?,
    };
    let redirect = field("success_action_redirect").or(field("redirect"));
    request::header("success_action_redirect", redirect.unwrap_or_default())?;
    let (made, head) = Box::pin(writes::store(call, body, &tags)).await?;
    let etag = head.etag(&made.attr);
    let mut location = format!("{}/{}", call.url().trim_end_matches('/'), encode_path(&request.key));
    let response = match (redirect, field("success_action_status")) {
        (Some(url), _) => {
            let (url, fragment) = url.split_at(url.find('#').unwrap_or(url.len()));
            let [bucket, key, etag] = [&request.bucket, &request.key, &etag].map(|text| encode(text));
            let joint = if url.contains('?') { '&' } else { '?' };
            location = format!("{url}{joint}bucket={bucket}&key={key}&etag={etag}{fragment}");
            Response::empty(303)
        }
        (None, Some("201")) => {
            let mut xml = Xml::new("PostResponse");
            xml.add("Location", &location).add("Bucket", &request.bucket).add("Key", &request.key);
            Response { status: 201, ..Response::xml(xml.add("ETag", &etag)) }
        }
        (None, Some("200")) => Response::empty(200),
        (None, _) => Response::empty(204),
    };
    Ok(head.with_checksum(made.with_version(response).with("etag", etag).with("location", location)))
}
