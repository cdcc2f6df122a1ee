//! PutObject, DeleteObject and DeleteObjects.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt, stream};

use super::acls::Withheld;
use super::call::{AT_ONCE, Call};
use super::{tags, transfers};
use crate::bucket::{Bucket, Described, Made, ValidKey};
use crate::deletions::Deleted;
use crate::head::{self, ObjectHead, Pairs};
use crate::protocol::body::RequestBody;
use crate::protocol::conditions::Conditions;
use crate::protocol::error::{Code, Error, Result};
use crate::protocol::response::Response;
use crate::protocol::version_id;
use crate::protocol::xml::{Element, Xml};
use crate::runtime;
use crate::types::object_versions::VersionId;
use crate::types::objects::Note;

/// If a body has taken longer, the put looks at its path again: a mount may have moved a directory.
const LOOK_AGE_MAX: Duration = Duration::from_millis(100);
pub(super) const DIRECTORY_IS_EMPTY: &str = "a key that ends with a slash is a directory, and holds no bytes";

pub(super) async fn put(call: &Call<'_>, body: &mut RequestBody<'_>) -> Result<Response> {
    let tags = tags::in_header(call.request)?;
    let has_length =
        call.request.header("content-length").or(call.request.header("transfer-encoding")).is_some();
    Code::MissingContentLength.unless(has_length, "the request lacks Content-Length")?;
    let (made, head) = store(call, body, &tags).await?;
    Ok(head.with_checksum(made.with_version(Response::empty(200)).with("etag", head.etag(&made.attr))))
}

/// Makes a body the object of the request.
pub(super) async fn store(
    call: &Call<'_>,
    body: &mut RequestBody<'_>,
    tags: &Pairs,
) -> Result<(Made, ObjectHead)> {
    let headers = head::headers_of(call.request)?;
    let lock = call.lock()?;
    let mut look = call.target().await?;
    let looked = runtime::now();
    call.admit_lock(&look, lock)?;
    let draft = if look.key.is_dir {
        Code::InvalidArgument.unless(body.announced_len.unwrap_or(0) == 0, DIRECTORY_IS_EMPTY)?;
        body.all(0).await.map(|_| call.client.draft())?
    } else {
        Box::pin(transfers::store(&call.client, body, &look)).await?
    };
    if looked.elapsed() > LOOK_AGE_MAX {
        look = call.target().await?;
    }
    let head = ObjectHead::new(body.sums()?, headers);
    let notes = vec![(Note::Tags, head::encode(tags)?), (Note::Head, head::encode(&head)?)];
    let described = Described { notes, sources: Vec::new(), acl: call.acl(), lock, upload: None };
    let withheld = Box::pin(Withheld::of(call, &look, &described, None)).await?;
    let made = call.bucket()?.put(look, &call.conditions(), draft, described).await?;
    Ok((withheld.pass_to(call, made).await?, head))
}

pub(super) async fn delete(call: &Call<'_>) -> Result<Response> {
    let bucket = call.bucket()?;
    let key = ValidKey::new(&call.request.key)?;
    let bypass = call.bypass()?;
    let deleted = bucket.remove(&key, call.version()?, bypass.as_deref(), &call.conditions()).await?;
    Ok(Response::empty(204)
        .with_some(version_id::HEADER, deleted.version)
        .with_some(version_id::MARKER_HEADER, deleted.is_marker.then_some(true)))
}

pub(super) async fn delete_many(call: &Call<'_>, body: &mut RequestBody<'_>) -> Result<Response> {
    let bucket = call.bucket()?;
    let document = call.document(body, "Delete").await?;
    let objects = Vec::from_iter(document.all("Object"));
    Code::MalformedXML
        .unless((1..=1000).contains(&objects.len()), "one request deletes 1 to 1,000 objects")?;
    bucket.look(ValidKey::default(), &[], false).await?;
    let bypass = call.bypass()?;
    let mut results = BTreeMap::new();
    for round in rounds(&objects) {
        let removals =
            stream::iter(round.clone()).map(|at| delete_listed(&bucket, objects[at], bypass.as_deref()));
        let ended: Vec<_> = removals.buffered(AT_ONCE).collect().await;
        results.extend(round.into_iter().zip(ended));
    }
    let mut xml = Xml::new("DeleteResult");
    let is_quiet = document.get("Quiet") == Some("true");
    for (object, result) in objects.iter().zip(results.into_values()) {
        match result {
            Ok(_) if is_quiet => continue,
            Ok(Deleted { version: Some(id), is_marker: true }) => {
                xml.open("Deleted").add("DeleteMarker", true).add("DeleteMarkerVersionId", id)
            }
            Ok(_) => xml.open("Deleted"),
            Err(error) => {
                xml.open("Error").add("Code", format!("{:?}", error.code)).add("Message", error.message)
            }
        };
        xml.add_all("Key", object.get("Key")).add_all("VersionId", object.get("VersionId")).close();
    }
    Ok(Response::xml(&mut xml))
}

fn version_of(object: &Element) -> Result<Option<VersionId>> {
    object.get("VersionId").filter(|id| !id.is_empty()).map(version_id::parse).transpose()
}

/// The indexes of the objects in two rounds. The second has the newest listed version of each key. If that
/// went first, the others would become current one by one, and could collide with other keys.
fn rounds(objects: &[&Element]) -> [Vec<usize>; 2] {
    let mut newest = BTreeMap::new();
    for (at, object) in objects.iter().enumerate() {
        if let Ok(Some(VersionId::Number(number))) = version_of(object) {
            let best = newest.entry(object.get("Key")).or_insert((number, at));
            *best = (number, at).max(*best);
        }
    }
    let last = Vec::from_iter(newest.into_values().map(|(_, at)| at));
    [(0..objects.len()).filter(|at| !last.contains(at)).collect(), last]
}

async fn delete_listed(bucket: &Bucket, object: &Element, bypass: Option<&str>) -> Result<Deleted> {
    if !object.children.iter().all(|field| matches!(&*field.name, "Key" | "ETag" | "VersionId")) {
        return Err(Error::not_offered("conditions other than the ETag"));
    }
    let conditions = Conditions { matches: object.get("ETag").map(str::to_owned), ..Conditions::default() };
    bucket.remove(&ValidKey::new(object.required("Key")?)?, version_of(object)?, bypass, &conditions).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_version_of_each_key_is_deleted_last() {
        let [two, three, four] = [2, 3, 4].map(|number| VersionId::Number(number).to_string());
        let listed =
            [("a", four.as_str()), ("a", two.as_str()), ("a", "null"), ("b", three.as_str()), ("c", "")];
        let objects = listed.map(|(key, id)| {
            let xml = format!("<Object><Key>{key}</Key><VersionId>{id}</VersionId></Object>");
            Element::parse(xml.as_bytes(), "Object").unwrap()
        });
        assert_eq!(rounds(&objects.each_ref()), [vec![1, 2, 4], vec![0, 3]]);
    }
}
