//! The rules by which a bucket lets pages from other origins use it.

use hyper::HeaderMap;

use super::call::Call;
use crate::bucket::Bucket;
use crate::head::{self, CorsRule};
use crate::protocol::body::RequestBody;
use crate::protocol::error::{Code, Error, Result};
use crate::protocol::request::{self, S3Request};
use crate::protocol::response::Response;
use crate::protocol::xml::{Element, Xml};
use crate::types::Cred;
use crate::types::objects::Note;

/// Most bytes of the rules of one bucket, as in S3.
const LEN_MAX: usize = 64 << 10;
/// Most bytes and names in the headers that a preflight asks for. All headers that an object keeps fit.
const ASKED_LEN_MAX: usize = 16 << 10;
const ASKED_COUNT_MAX: usize = 1024;

async fn rules(bucket: &Bucket) -> Result<Vec<CorsRule>> {
    head::note(&bucket.own(&[Note::Cors]).await?.1, Note::Cors)
}

pub(super) async fn get(call: &Call<'_>) -> Result<Response> {
    let rules = rules(&call.bucket()?).await?;
    let mut xml = Xml::new("CORSConfiguration");
    Code::NoSuchCORSConfiguration.unless(!rules.is_empty(), "the bucket has no CORS rules")?;
    for rule in rules {
        xml.open("CORSRule").add_all("ID", rule.id).add_all("AllowedOrigin", rule.origins);
        xml.add_all("AllowedMethod", rule.methods).add_all("AllowedHeader", rule.headers);
        xml.add_all("ExposeHeader", rule.exposed).add_all("MaxAgeSeconds", rule.max_age).close();
    }
    Ok(Response::xml(&mut xml))
}

/// Replaces or deletes the rules.
pub(super) async fn set(call: &Call<'_>, body: &mut RequestBody<'_>) -> Result<Response> {
    let mut rules = Vec::new();
    let puts = call.request.method == "PUT";
    if puts {
        rules = call
            .document(body, "CORSConfiguration")
            .await?
            .all("CORSRule")
            .map(rule_of)
            .collect::<Result<_>>()?;
        Code::MalformedXML.unless((1..=100).contains(&rules.len()), "a bucket has 1 to 100 CORS rules")?;
    }
    let bytes = head::encode(&rules)?;
    Code::MaxMessageLengthExceeded.unless(bytes.len() <= LEN_MAX, "the CORS rules have more than 64 KiB")?;
    call.bucket()?.set_note(call.subject(&[]).await?.0.inode, Note::Cors, bytes).await?;
    Ok(Response::empty(if puts { 200 } else { 204 }))
}

fn rule_of(element: &Element) -> Result<CorsRule> {
    element.required("AllowedOrigin").and(element.required("AllowedMethod"))?;
    let [origins, methods, headers, exposed] =
        ["AllowedOrigin", "AllowedMethod", "AllowedHeader", "ExposeHeader"]
            .map(|name| Vec::from_iter(element.all(name).map(|one| one.text.clone())));
    let are_known =
        methods.iter().all(|method| ["GET", "HEAD", "PUT", "POST", "DELETE"].contains(&method.as_str()));
    Code::InvalidRequest.unless(are_known, "AllowedMethod must be GET, HEAD, PUT, POST or DELETE")?;
    let are_simple = origins.iter().chain(&headers).all(|pattern| pattern.matches('*').count() <= 1);
    Code::InvalidRequest.unless(are_simple, "an origin or a header may have only one *")?;
    exposed.iter().try_for_each(|name| request::header(name, "").map(drop))?;
    let max_age = element.get("MaxAgeSeconds").map(str::parse).transpose();
    let max_age = max_age.map_err(|_| Code::MalformedXML.because("MaxAgeSeconds is no number"))?;
    Ok(CorsRule { id: element.get("ID").map(str::to_owned), origins, methods, headers, exposed, max_age })
}

fn allows(patterns: &[String], text: &str) -> bool {
    let text = text.trim().to_ascii_lowercase();
    patterns.iter().any(|pattern| match pattern.to_ascii_lowercase().split_once('*') {
        Some((start, end)) => text.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => pattern.eq_ignore_ascii_case(&text),
    })
}

/// The [`permission`] for a call, if a browser has sent it.
pub(crate) async fn of_call(call: &Call<'_>) -> Result<HeaderMap> {
    if call.request.header("origin").is_none() || call.request.bucket.is_empty() {
        return Ok(HeaderMap::new());
    }
    permission(call.bucket()?, call.request).await
}

/// The headers with which the bucket allows a request of a browser, or its preflight. Empty if it does not.
pub(crate) async fn permission(bucket: Bucket, request: &S3Request) -> Result<HeaderMap> {
    let rules = match rules(&Bucket { client: bucket.client.with_cred(Cred::root()), ..bucket }).await {
        Err(Error { code: Code::NoSuchBucket, .. }) => Vec::new(),
        rules => rules?,
    };
    let origin = request.header("origin").unwrap_or_default();
    let method = request.header("access-control-request-method").unwrap_or(request.method.as_str());
    let headers = request.header("access-control-request-headers").filter(|list| !list.is_empty());
    Code::InvalidRequest.unless(
        headers.is_none_or(|list| list.len() <= ASKED_LEN_MAX && list.split(',').count() <= ASKED_COUNT_MAX),
        "Access-Control-Request-Headers has at most 1,024 names and 16 KiB",
    )?;
    let rule = rules.iter().find(|rule| {
        let allows_headers = |list: &str| list.split(',').all(|name| allows(&rule.headers, name));
        allows(&rule.origins, origin) && allows(&rule.methods, method) && headers.is_none_or(allows_headers)
    });
    let Some(rule) = rule else { return Ok(HeaderMap::new()) };
    let is_for_all = rule.origins.iter().any(|origin| origin == "*");
    let response = Response::default()
        .with("access-control-allow-origin", if is_for_all { "*" } else { origin })
        .with_some("access-control-allow-credentials", (!is_for_all).then_some(true))
        .with("access-control-allow-methods", rule.methods.join(", "))
        .with_some("access-control-allow-headers", headers)
        .with_some(
            "access-control-expose-headers",
            (!rule.exposed.is_empty()).then(|| rule.exposed.join(", ")),
        )
        .with_some("access-control-max-age", rule.max_age);
    Ok(response.headers)
}
