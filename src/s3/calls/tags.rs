//! Tags of objects and buckets, with the limits of S3.

use super::call::Call;
use crate::head::{self, Pairs};
use crate::protocol::body::RequestBody;
use crate::protocol::error::{Code, Result};
use crate::protocol::request::{self, S3Request};
use crate::protocol::response::Response;
use crate::protocol::xml::{Element, Xml};
use crate::types::objects::Note;

pub(super) fn in_header(request: &S3Request) -> Result<Pairs> {
    checked(request, request::pairs(request.header("x-amz-tagging").unwrap_or_default())?)
}

pub(super) fn in_document(request: &S3Request, document: &Element) -> Result<Pairs> {
    document.required("TagSet")?;
    let mut tags = Pairs::new();
    for tag in document.all("TagSet").flat_map(|set| set.all("Tag")) {
        let old = tags.insert(tag.required("Key")?.to_owned(), tag.required("Value")?.to_owned());
        Code::InvalidTag.unless(old.is_none(), "two tags have the same key")?;
    }
    checked(request, tags)
}

fn checked(request: &S3Request, tags: Pairs) -> Result<Pairs> {
    let count_max = if request.key.is_empty() { 50 } else { 10 };
    Code::InvalidTag.unless(tags.len() <= count_max, "an object has at most 10 tags, and a bucket 50")?;
    let fit = tags
        .iter()
        .all(|(key, value)| (1..=128).contains(&key.chars().count()) && value.chars().count() <= 256);
    Code::InvalidTag.unless(fit, "the key of a tag has 1 to 128 characters, and its value at most 256")?;
    Ok(tags)
}

pub(super) async fn get(call: &Call<'_>) -> Result<Response> {
    let (_, look) = call.subject_look(&[Note::Tags]).await?;
    let tags: Pairs = head::note(&look.trail, Note::Tags)?;
    Code::NoSuchTagSet.unless(!tags.is_empty() || !call.request.key.is_empty(), "the bucket has no tags")?;
    let mut xml = Xml::new("Tagging");
    xml.open("TagSet");
    for (key, value) in tags {
        xml.open("Tag").add("Key", key).add("Value", value).close();
    }
    Ok(look.with_version(Response::xml(&mut xml)))
}

/// Replaces or deletes the tags.
pub(super) async fn set(call: &Call<'_>, body: &mut RequestBody<'_>) -> Result<Response> {
    let puts = call.request.method == "PUT";
    let tags =
        if puts { in_document(call.request, &call.document(body, "Tagging").await?)? } else { Pairs::new() };
    let (attr, look) = call.subject_look(&[]).await?;
    call.bucket()?.set_note(attr.inode, Note::Tags, head::encode(&tags)?).await?;
    Ok(look.with_version(Response::empty(if puts && !call.request.key.is_empty() { 200 } else { 204 })))
}
