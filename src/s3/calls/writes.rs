//! PutObject, DeleteObject and DeleteObjects.

use std::time::Duration;

use futures::{StreamExt, stream};

use super::acls::Withheld;
use super::call::{AT_ONCE, Call};
use super::{tags, transfers};
use crate::bucket::{Bucket, Described, Key};
use crate::head::{self, Head, Pairs};
use crate::protocol::body::Body;
use crate::protocol::conditions::Conditions;
use crate::protocol::error::{Code, Error, Result};
use crate::protocol::response::Response;
use crate::protocol::xml::{Element, Xml};
use crate::runtime;
use crate::types::Attr;
use crate::types::objects::Note;

/// If a body has taken longer, the put looks at its path again: a mount may have moved a directory.
const LOOK_AGE_MAX: Duration = Duration::from_millis(100);
pub(super) const DIRECTORY_IS_EMPTY: &str = "a key that ends with a slash is a directory, and holds no bytes";

pub(super) async fn put(call: &Call<'_>, body: &mut Body<'_>) -> Result<Response> {
    let tags = tags::in_header(call.request)?;
    let has_length =
        call.request.header("content-length").or(call.request.header("transfer-encoding")).is_some();
    Code::MissingContentLength.unless(has_length, "the request lacks Content-Length")?;
    let (attr, head) = store(call, body, &tags).await?;
    Ok(head.with_checksum(Response::empty(200).with("etag", head.etag(&attr))))
}

/// Makes a body the object of the request.
pub(super) async fn store(call: &Call<'_>, body: &mut Body<'_>, tags: &Pairs) -> Result<(Attr, Head)> {
    let headers = head::headers_of(call.request)?;
    let (mut look, looked) = (call.target().await?, runtime::now());
    let draft = if look.key.is_dir {
        Code::InvalidArgument.unless(body.announced_len.unwrap_or(0) == 0, DIRECTORY_IS_EMPTY)?;
        body.all(0).await.map(|_| call.client.draft())?
    } else {
        Box::pin(transfers::store(&call.client, body, &look)).await?
    };
    if looked.elapsed() > LOOK_AGE_MAX {
        look = call.target().await?;
    }
    let head = Head::new(body.sums()?, headers);
    let notes = vec![(Note::Tags, head::encode(tags)?), (Note::Head, head::encode(&head)?)];
    let described = Described { notes, sources: Vec::new(), acl: call.acl() };
    let withheld = Box::pin(Withheld::of(call, &look, &described, None)).await?;
    let made = call.bucket()?.put(look, &call.conditions(), draft, described).await?;
    Ok((withheld.pass_to(call, made).await?, head))
}

pub(super) async fn delete(call: &Call<'_>) -> Result<Response> {
    call.bucket()?.remove(Key::new(&call.request.key)?, &call.conditions()).await?;
    Ok(Response::empty(204))
}

pub(super) async fn delete_many(call: &Call<'_>, body: &mut Body<'_>) -> Result<Response> {
    let (bucket, document) = (call.bucket()?, call.document(body, "Delete").await?);
    let objects = Vec::from_iter(document.all("Object"));
    Code::MalformedXML
        .unless((1..=1000).contains(&objects.len()), "one request deletes 1 to 1,000 objects")?;
    bucket.look(Key::default(), &[], false).await?;
    let removals = stream::iter(0..objects.len()).map(|at| delete_listed(&bucket, objects[at]));
    let results: Vec<_> = removals.buffered(AT_ONCE).collect().await;
    let (mut xml, is_quiet) = (Xml::new("DeleteResult"), document.get("Quiet") == Some("true"));
    for (object, result) in objects.iter().zip(results) {
        match result {
            Ok(()) if is_quiet => continue,
            Ok(()) => xml.open("Deleted"),
            Err(error) => {
                xml.open("Error").add("Code", format!("{:?}", error.code)).add("Message", error.message)
            }
        };
        xml.add_all("Key", object.get("Key")).add_all("VersionId", object.get("VersionId")).close();
    }
    Ok(Response::xml(&mut xml))
}

async fn delete_listed(bucket: &Bucket, object: &Element) -> Result<()> {
    let is_known = |field: &Element| {
        matches!((&*field.name, &*field.text), ("Key" | "ETag", _) | ("VersionId", "null" | ""))
    };
    if !object.children.iter().all(is_known) {
        return Err(Error::not_offered("versions, or conditions other than the ETag"));
    }
    let conditions = Conditions { matches: object.get("ETag").map(str::to_owned), ..Conditions::default() };
    bucket.remove(Key::new(object.required("Key")?)?, &conditions).await
}
