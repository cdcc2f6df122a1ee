//! CompleteMultipartUpload: clones the parts into one file, and gives that file its name.
//!
//! Holds: no byte is read or copied. A completion that fails leaves the upload as it was, unless a quota
//! had no room for parts and object together. One that has succeeded may be repeated while its object exists.

use std::collections::BTreeSet;
use std::ops::Range;

use futures::{StreamExt, TryStreamExt, stream};

use super::acls::Withheld;
use super::call::{AT_ONCE, Call};
use super::parts::Unfinished;
use crate::bucket::{Acl, Bucket, Described, Look, Made};
use crate::client::{ClientError, Draft};
use crate::head::{self, ObjectHead, Parts, checksum_type};
use crate::protocol::body::RequestBody;
use crate::protocol::checksum::{Algorithm, Summing};
use crate::protocol::error::{Code, Error, Result};
use crate::protocol::lock;
use crate::protocol::response::Response;
use crate::protocol::xml::{Element, Xml};
use crate::types::objects::{Note, Source};
use crate::types::space::Account;
use crate::types::{Attr, Cred, FsError};

/// Most bytes of its parts' checksums that fit into the notes of an object: 10,000 of SHA-256.
const PART_SUMS_LEN_MAX: usize = 320_000;
/// Least length of each part but the last, as in S3.
const PART_LEN_MIN: u64 = 5 << 20;

pub(super) async fn complete(call: &Call<'_>, body: &mut RequestBody<'_>) -> Result<Response> {
    let request = call.request;
    let stated = body.take_stated();
    let document = call.document(body, "CompleteMultipartUpload").await?;
    let (made, head) = match Box::pin(join(call, &document, stated)).await {
        Ok(made) => made,
        // An earlier attempt may have succeeded, even on another gateway and at this moment.
        Err(error) => call.look(&[], false).await?.made_by(request.text("uploadId")).ok_or(error)?,
    };
    let mut xml = Xml::new("CompleteMultipartUploadResult");
    xml.add("Location", call.url()).add("Bucket", &request.bucket).add("Key", &request.key);
    Ok(made.with_version(Response::xml(head.add_checksum(xml.add("ETag", head.etag(&made.attr))))))
}

async fn join(
    call: &Call<'_>,
    document: &Element,
    stated: Option<(Algorithm, String)>,
) -> Result<(Made, ObjectHead)> {
    let unfinished = Unfinished::of(call).await?;
    let found = listed_parts(&unfinished, document).await?;
    let kind = call.request.header("x-amz-checksum-type").filter(|kind| !kind.is_empty());
    let (mut head, parts) = describe(&unfinished, &found, stated, kind)?;
    let acl = Acl::named(head.headers.remove(head::ACL).as_deref());
    let lock = lock::take_from(&mut head.headers)?;
    let size: u64 = parts.iter().map(|(len, _)| len).sum();
    let has_size = call.request.number::<u64>("x-amz-mp-object-size")?.is_none_or(|stated| stated == size);
    Code::InvalidRequest.unless(has_size, "x-amz-mp-object-size is not the length of the parts")?;

    let look = call.target().await?;
    // A gateway that has died behind its put has left the parts. A second put would add a version.
    if let Some(done) =
        look.made_by(&head.upload).filter(|(_, old)| look.versioning.is_some() && old.stamp == head.stamp)
    {
        return Box::pin(unfinished.remove()).await.map(|()| done);
    }
    let lock = call.lock_at_completion(&look, lock)?;
    let notes = vec![
        (Note::Tags, head::encode(&unfinished.upload.tags)?),
        (Note::Head, head::encode(&head)?),
        (Note::Parts, head::encode(&parts)?),
    ];
    let described =
        Described { notes, sources: sources_of(&found)?, acl, lock, upload: Some(head.upload.clone()) };
    let withheld = Box::pin(Withheld::of(call, &look, &described, None)).await?;
    let ranges = Vec::from_iter(found.into_iter().map(|(attr, _)| (attr.clone(), 0..attr.size)));
    let bucket = Bucket { client: unfinished.client.clone(), ..call.bucket()? };
    let conditions = call.conditions();
    let draft = bucket.client.draft_of(ranges.clone(), &look.dirs()).await;
    let made = if matches!(draft, Err(ClientError::Fs(FsError::Quota))) {
        match Box::pin(bucket.put_in_place(look.clone(), &conditions, ranges.clone(), described.clone()))
            .await
        {
            Err(Error { code: Code::QuotaExceeded, .. }) => {
                let draft = Box::pin(in_place_of(&unfinished, &look, ranges)).await?;
                bucket.put(look, &conditions, draft, described).await?
            }
            made => made?,
        }
    } else {
        bucket.put(look, &conditions, draft?, described).await?
    };
    let made = withheld.pass_to(call, made).await?;
    if let Err(error) = Box::pin(unfinished.remove()).await {
        logs::warn!(upload = %unfinished.id, %error, "the parts of a completed upload stay until it expires");
    }
    Ok((made, head))
}

/// The rights of the files from which parts were copied.
fn sources_of(parts: &[(Attr, ObjectHead)]) -> Result<Vec<Source>> {
    let mut sources = BTreeSet::new();
    for (_, head) in parts {
        sources.extend(head.source_of_part()?);
    }
    Ok(Vec::from_iter(sources))
}

/// Joins parts for which a quota has room only once. It removes them first: a removed file does not count,
/// and keeps its contents while it is held. If the completion fails after that, the upload is gone.
async fn in_place_of(unfinished: &Unfinished, look: &Look, ranges: Vec<(Attr, Range<u64>)>) -> Result<Draft> {
    let used: u64 = ranges.iter().map(|(part, _)| part.used).sum();
    for (depth, dir) in look.trail.steps[..=look.parent().1].iter().enumerate() {
        let quota = unfinished.client.with_cred(Cred::root()).quota(Account::Dir(dir.inode)).await?;
        // The removal makes no room in a quota below the bucket.
        let growth = if depth == 0 { 0 } else { used };
        if quota.limit.bytes.zip(quota.usage).is_some_and(|(max, now)| now.used.saturating_add(growth) > max)
        {
            return Err(FsError::Quota.into());
        }
    }
    let inodes = Vec::from_iter(ranges.iter().map(|(part, _)| part.inode));
    let _held = unfinished.client.hold_objects(inodes).await?;
    Box::pin(unfinished.remove()).await?;
    Ok(unfinished.client.draft_of(ranges, &look.dirs()).await?)
}

/// The parts that the document lists, if they are as it says.
async fn listed_parts(unfinished: &Unfinished, document: &Element) -> Result<Vec<(Attr, ObjectHead)>> {
    document.required("Part")?;
    let numbers: Option<Vec<u16>> =
        document.all("Part").map(|part| part.get("PartNumber")?.trim().parse().ok()).collect();
    let numbers = numbers.ok_or_else(|| Code::MalformedXML.because("a part lacks a valid PartNumber"))?;
    Code::InvalidPartOrder
        .unless(numbers.is_sorted_by(|a, b| a < b), "the numbers of the parts must ascend")?;
    let looks = stream::iter(numbers.clone()).map(|number| unfinished.part(number));
    let found: Vec<_> = looks.buffered(AT_ONCE).try_collect().await?;
    let mut parts = Vec::new();
    for ((number, listed), found) in numbers.into_iter().zip(document.all("Part")).zip(found) {
        let etag = listed.required("ETag")?.trim().trim_matches('"');
        let is_it = |(attr, head): &(Attr, ObjectHead)| {
            let own = head.checksum_text();
            let agrees = |said: &Element| {
                let is_sum = said.name.starts_with("Checksum") && said.name != "ChecksumType";
                let is_own =
                    |(one, sum): &(Algorithm, String)| said.name == one.element() && said.text == *sum;
                !is_sum || said.text.is_empty() || own.as_ref().is_some_and(is_own)
            };
            head.etag(attr).trim_matches('"') == etag && listed.children.iter().all(agrees)
        };
        let wrong = || {
            Code::InvalidPart.because(format!("part {number} is missing, or has another ETag or checksum"))
        };
        parts.push(found.filter(is_it).ok_or_else(wrong)?);
    }
    let are_long = parts.iter().rev().skip(1).all(|(attr, _)| attr.size >= PART_LEN_MIN);
    Code::EntityTooSmall.unless(are_long, "each part but the last needs at least 5 MiB").map(|()| parts)
}

/// The notes of the whole object, if it has the stated checksum and `kind` of checksum.
fn describe(
    Unfinished { upload, id, .. }: &Unfinished,
    found: &[(Attr, ObjectHead)],
    stated: Option<(Algorithm, String)>,
    kind: Option<&str>,
) -> Result<(ObjectHead, Parts)> {
    let algorithm = upload.algorithm.or(stated.as_ref().map(|(algorithm, _)| *algorithm));
    let mut md5s = Summing::new(None);
    let mut sums = Summing::new(algorithm);
    let mut parts = Parts::new();
    for (attr, head) in found {
        let sum = head.checksum.clone().filter(|(own, _)| Some(*own) == algorithm).map(|(_, sum)| sum);
        Code::InvalidRequest
            .unless(sum.is_some() == algorithm.is_some(), "the parts lack this kind of checksum")?;
        md5s.update(&head.stamp.unwrap_or_default().0);
        sums.update(sum.as_deref().unwrap_or_default());
        parts.push((attr.size, sum.unwrap_or_default()));
    }
    let is_composite = upload.is_composite || (upload.algorithm.is_none() && kind == Some("COMPOSITE"));
    let whole = if is_composite { None } else { algorithm.and_then(|one| Some((one, one.combine(&parts)?))) };
    let head = ObjectHead {
        stamp: Some((md5s.finish().md5, u16::try_from(parts.len()).unwrap_or(u16::MAX).to_be_bytes())),
        is_composite: whole.is_none(),
        checksum: whole.or(sums.finish().checksum),
        headers: upload.headers.clone(),
        upload: id.to_string(),
    };
    let has_kind = kind.is_none_or(|kind| kind == checksum_type(head.is_composite && algorithm.is_some()));
    Code::InvalidRequest.unless(has_kind, "x-amz-checksum-type is not the one that the upload began with")?;
    if let Some(((algorithm, stated), (own, text))) = stated.zip(head.checksum_text()) {
        let matches = algorithm == own && (text == stated || text.split('-').next() == Some(&stated));
        Code::BadDigest.unless(matches, "the checksum does not match the parts")?;
    }
    if parts.iter().map(|(_, sum)| sum.len()).sum::<usize>() > PART_SUMS_LEN_MAX {
        for (_, sum) in &mut parts {
            sum.clear();
        }
    }
    Ok((head, parts))
}
