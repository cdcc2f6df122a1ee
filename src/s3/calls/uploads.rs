//! Begins, continues, lists and aborts multipart uploads.
//!
//! Not here: where they are kept (`parts`), and their `completion`.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};

use super::call::{AT_ONCE, Call};
use super::listings::{Entries, rolled_up};
use super::parts::{self, Unfinished, part_name};
use super::writes::DIRECTORY_IS_EMPTY;
use super::{tags, transfers};
use crate::head::{self, ObjectHead, Pairs, Upload, checksum_type};
use crate::protocol::body::RequestBody;
use crate::protocol::checksum::Algorithm;
use crate::protocol::dates::xml_time;
use crate::protocol::error::{Code, Result};
use crate::protocol::lock;
use crate::protocol::response::Response;
use crate::protocol::xml::Xml;
use crate::runtime;
use crate::types::Cred;
use crate::types::object_versions::{LockMode, ObjectLock, Refusal};

pub(super) async fn create(call: &Call<'_>) -> Result<Response> {
    let request = call.request;
    let algorithm = request.header("x-amz-checksum-algorithm").map(Algorithm::named).transpose()?;
    let is_composite = match (request.header("x-amz-checksum-type"), algorithm) {
        (None, None | Some(Algorithm::Crc64Nvme)) => false,
        (Some("FULL_OBJECT"), Some(algorithm)) if algorithm.crc().is_some() => false,
        (None | Some("COMPOSITE"), Some(_)) => true,
        _ => return Err(Code::InvalidRequest.because("x-amz-checksum-type does not fit the algorithm")),
    };
    let mut headers = head::headers_of(request)?;
    let tags = tags::in_header(request)?;
    headers.extend(call.acl().name().map(|acl| (head::ACL.to_owned(), acl.to_owned())));
    let lock = call.lock()?;
    let look = call.target().await?;
    call.admit_lock(&look, lock)?;
    require_within_limit(call, lock).await?;
    for name in lock::HEADERS {
        let value = request.header(name).filter(|value| !value.is_empty());
        headers.extend(value.map(|value| (name.to_owned(), value.to_owned())));
    }
    Code::InvalidArgument.unless(!look.key.is_dir, DIRECTORY_IS_EMPTY)?;
    let upload = Upload { key: request.key.clone(), algorithm, is_composite, headers, tags };
    let id = parts::begin(&call.client, look.bucket(), &upload).await?;
    let mut xml = Xml::new("InitiateMultipartUploadResult");
    Ok(Response::xml(xml.add("Bucket", &request.bucket).add("Key", &request.key).add("UploadId", id))
        .with_some("x-amz-checksum-algorithm", algorithm.map(Algorithm::name))
        .with_some("x-amz-checksum-type", algorithm.map(|_| checksum_type(is_composite))))
}

/// Spares the parts of an upload whose retention is too long by whole days. The completion checks it exactly.
async fn require_within_limit(call: &Call<'_>, lock: ObjectLock) -> Result<()> {
    let Some(retention) = lock.retention.filter(|it| it.mode == LockMode::Compliance) else { return Ok(()) };
    let days_max = call.client.lock_rules().await?.compliance_days_max;
    let days = (retention.until.secs() - runtime::wall_clock().secs()) / (24 * 60 * 60);
    if days <= i64::from(days_max) { Ok(()) } else { Err(Refusal::OverLimit(days_max).into()) }
}

pub(super) async fn put_part(call: &Call<'_>, body: &mut RequestBody<'_>) -> Result<Response> {
    let name = part_name(call.request.number("partNumber")?)?;
    let unfinished = Unfinished::of(call).await?;
    if let Some(algorithm) = unfinished.upload.algorithm {
        body.sum_with(algorithm)?;
    }
    // The blocks become those of the object, so they follow the policy of its directory.
    let look = call.look(&[], false).await?;
    look.require_writable()?;
    let draft = Box::pin(transfers::store(&unfinished.client, body, &look)).await?;
    let head = ObjectHead::new(body.sums()?, Pairs::new());
    let attr = unfinished.put_part(name, draft, &head).await?;
    Ok(head.with_checksum(Response::empty(200).with("etag", head.etag(&attr))))
}

pub(super) async fn abort(call: &Call<'_>) -> Result<Response> {
    Unfinished::of(call).await?.remove().await.map(|()| Response::empty(204))
}

pub(super) async fn list_parts(call: &Call<'_>) -> Result<Response> {
    let request = call.request;
    let unfinished = Unfinished::of(call).await?;
    let after = request.number::<u16>("part-number-marker")?.unwrap_or(0);
    let count = request.page_len("max-parts")?;
    let mut entries = Entries::new(&unfinished.client, unfinished.dir.inode, "", false);
    let mut numbers = Vec::new();
    entries.skip_to(format!("{after:05}\0").as_bytes());
    while numbers.len() <= count
        && let Some((name, _)) = entries.next(count).await?
    {
        numbers.extend(name.parse::<u16>());
    }
    let mut xml = Xml::new("ListPartsResult");
    xml.add("Bucket", &request.bucket).add("Key", &request.key).add("UploadId", &unfinished.id);
    xml.add_user("Initiator", unfinished.dir.uid)
        .add_user("Owner", unfinished.dir.uid)
        .add("StorageClass", "STANDARD");
    xml.add_all("ChecksumAlgorithm", unfinished.upload.algorithm.map(Algorithm::name));
    xml.add("PartNumberMarker", after).add("MaxParts", count).add("IsTruncated", numbers.len() > count);
    numbers.truncate(count);
    xml.add("NextPartNumberMarker", numbers.last().unwrap_or(&after));
    let looks = stream::iter(numbers.clone()).map(|number| unfinished.part(number));
    let parts: Vec<_> = looks.buffered(AT_ONCE).try_collect().await?;
    for (number, part) in numbers.into_iter().zip(parts) {
        let Some((attr, head)) = part else { continue };
        xml.open("Part").add("PartNumber", number).add("LastModified", xml_time(attr.mtime));
        head.add_checksum(xml.add("ETag", head.etag(&attr)).add("Size", attr.size)).close();
    }
    Ok(Response::xml(&mut xml))
}

/// Reads all uploads of the bucket, because they are kept by id and listed by key.
pub(super) async fn list(call: &Call<'_>) -> Result<Response> {
    let request = call.request;
    let bucket = call.subject(&[]).await?.0.inode;
    let [prefix, delimiter, after_key, after_id] =
        ["prefix", "delimiter", "key-marker", "upload-id-marker"].map(|name| request.text(name));
    // A common prefix has an empty id.
    let count = request.page_len("max-uploads")?;
    let mut page = BTreeMap::new();
    let mut goes_on = false;
    let root = call.client.with_cred(Cred::root());
    let mut all = parts::home(&root, bucket).await?.map(|home| Entries::new(&root, home, "", false));
    while let Some(all) = &mut all
        && let Some((id, _)) = all.next(usize::MAX).await?
    {
        let Some(found) = Unfinished::find(&call.client, bucket, &id).await? else { continue };
        let (key, id) = match rolled_up(&found.upload.key, prefix, delimiter) {
            Some(common) => (common, String::new()),
            None => (found.upload.key.as_str(), found.id.to_string()),
        };
        if key.starts_with(prefix)
            && (key > after_key || (key == after_key && !after_id.is_empty() && *id > *after_id))
            && found.is_open_to(call).await?
        {
            page.insert((key.to_owned(), id), found.dir);
            goes_on |= page.len() > count && page.pop_last().is_some();
        }
    }
    let mut xml = Xml::new("ListMultipartUploadsResult");
    xml.add("Bucket", &request.bucket).add("Prefix", request.shown(prefix)).add("MaxUploads", count);
    xml.add("KeyMarker", request.shown(after_key))
        .add("UploadIdMarker", after_id)
        .add("IsTruncated", goes_on);
    xml.add_all("Delimiter", request.param("delimiter").map(|text| request.shown(text)));
    xml.add_all("EncodingType", request.param("encoding-type"));
    if let Some((key, id)) = page.keys().next_back() {
        xml.add("NextKeyMarker", request.shown(key)).add("NextUploadIdMarker", id);
    }
    for ((key, id), dir) in page.iter().filter(|((_, id), _)| !id.is_empty()) {
        xml.open("Upload")
            .add("Key", request.shown(key))
            .add("UploadId", id)
            .add("Initiated", xml_time(dir.btime));
        xml.add_user("Initiator", dir.uid).add_user("Owner", dir.uid).add("StorageClass", "STANDARD").close();
    }
    for (common, _) in page.keys().filter(|(_, id)| id.is_empty()) {
        xml.open("CommonPrefixes").add("Prefix", request.shown(common)).close();
    }
    Ok(Response::xml(&mut xml))
}
