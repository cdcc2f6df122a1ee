//! CopyObject and UploadPartCopy.
//!
//! Holds: a copy shares the blocks of its source. The source is read only for a sum that it does not have.

use std::io;
use std::ops::Range;

use bytes::Bytes;

use super::acls::Withheld;
use super::call::Call;
use super::parts::{Unfinished, part_name};
use super::tags;
use super::writes::DIRECTORY_IS_EMPTY;
use crate::bucket::{Described, Look, ValidKey, rights_of, size_of};
use crate::client::{BlockWriter, ClientError};
use crate::head::{self, ObjectHead, Parts};
use crate::protocol::body::LEN_MAX;
use crate::protocol::checksum::{Algorithm, BodySums, Summing};
use crate::protocol::conditions::{self, Conditions};
use crate::protocol::dates::xml_time;
use crate::protocol::error::{Code, Error, Result};
use crate::protocol::hashing;
use crate::protocol::request::{S3Request, decode};
use crate::protocol::response::Response;
use crate::protocol::version_id;
use crate::protocol::xml::Xml;
use crate::types::object_versions::VersionId;
use crate::types::objects::Note;
use crate::types::{Attr, FsError};

pub(super) const SOURCE: &str = "x-amz-copy-source";

/// Looks at the source, and checks the conditions on it.
async fn source(call: &Call<'_>) -> Result<Look> {
    let text = call.request.header(SOURCE).unwrap_or_default();
    let (text, version) = match text.rsplit_once("?versionId=") {
        Some((path, id)) => (path, Some(version_id::parse(id)?)),
        None => (text, None),
    };
    // In this header a plus is a space. But some clients leave a real plus as it is.
    let look = match find(call, &text.replace('+', " "), version).await {
        Ok(look) if look.existing().is_none() && text.contains('+') => find(call, text, version).await?,
        Err(Error { code: Code::NoSuchBucket, .. }) => find(call, text, version).await?,
        look => look?,
    };
    Code::InvalidRequest.unless(version.and(look.marker()).is_none(), "a delete marker cannot be copied")?;
    let (attr, head) = look.object()?;
    Conditions::of(call.request, "x-amz-copy-source-").require(&head.etag(attr), attr.mtime)?;
    Ok(look)
}

async fn find(call: &Call<'_>, encoded: &str, version: Option<VersionId>) -> Result<Look> {
    let path = decode(encoded)?;
    let both = path.strip_prefix('/').unwrap_or(&path).split_once('/');
    let (bucket, key) = both.ok_or_else(|| Code::InvalidArgument.because("the source must be BUCKET/KEY"))?;
    // The only bucket of an access key may have a plus in its name.
    let own = call.request.bucket.as_str();
    let is_own = call.access.bucket.is_some() && own.replace('+', " ") == bucket;
    let bucket = call.bucket_called(if is_own { own } else { bucket })?;
    bucket.look_at(ValidKey::new(key)?, version, &[Note::Tags, Note::Parts], false).await
}

fn replaces(request: &S3Request, directive: &str) -> Result<bool> {
    let word = request.header(directive).unwrap_or("COPY");
    Code::InvalidArgument.unless(matches!(word, "COPY" | "REPLACE"), "a directive is COPY or REPLACE")?;
    Ok(word == "REPLACE")
}

pub(super) async fn object(call: &Call<'_>) -> Result<Response> {
    let request = call.request;
    let source = source(call).await?;
    let look = call.target().await?;
    let (attr, mut head) = source.object()?;
    let mut parts = head::note::<Parts>(&source.trail, Note::Parts)?;
    let whole = 0..size_of(attr);
    Code::InvalidArgument.unless(whole.is_empty() || !look.key.is_dir, DIRECTORY_IS_EMPTY)?;
    let algorithm = request.header("x-amz-checksum-algorithm").map(Algorithm::named).transpose()?;
    let lock = call.lock()?;
    call.admit_lock(&look, lock)?;
    // A version is restored by a copy onto its own key.
    let has_effect = source.asked.is_some()
        || algorithm.is_some()
        || request.header("x-amz-server-side-encryption").is_some();
    if replaces(request, "x-amz-metadata-directive")? {
        head.headers = head::headers_of(request)?;
    } else if !has_effect && look.key.names == source.key.names && look.parent() == source.parent() {
        return Err(Code::InvalidRequest.because("a copy of an object onto itself must replace its metadata"));
    }
    let tags = if replaces(request, "x-amz-tagging-directive")? {
        tags::in_header(request)?
    } else {
        head::note(&source.trail, Note::Tags)?
    };
    if algorithm.is_some() && algorithm != head.checksum.as_ref().map(|(own, _)| *own) {
        head = ObjectHead::new(sums(call, attr, whole.clone(), algorithm).await?, head.headers);
        parts = Parts::new();
    }
    let has_md5 = head.has_md5();
    head.upload.clear();
    if !has_md5 {
        head = if look.versioning.is_some() { head.pinned(attr) } else { ObjectHead { stamp: None, ..head } };
    }
    let notes = vec![
        (Note::Tags, head::encode(&tags)?),
        (Note::Head, head::encode(&head)?),
        (Note::Parts, head::encode(&parts)?),
    ];
    let described = Described {
        notes,
        sources: vec![rights_of(&call.client, attr).await?],
        acl: call.acl(),
        lock,
        upload: None,
    };
    let withheld = Box::pin(Withheld::of(call, &look, &described, Some(attr))).await?;
    let bucket = call.bucket()?;
    let conditions = call.conditions();
    let ranges = vec![(attr.clone(), whole.clone())];
    let draft = if whole.is_empty() {
        Ok(call.client.draft())
    } else {
        call.client.draft_of(ranges.clone(), &look.dirs()).await
    };
    let made = match draft {
        Err(ClientError::Fs(FsError::Quota)) => {
            bucket.put_in_place(look, &conditions, ranges, described).await?
        }
        draft => bucket.put(look, &conditions, draft?, described).await?,
    };
    let made = withheld.pass_to(call, made).await?;
    Ok(made.with_version(result("CopyObjectResult", &source, &made.attr, &head)))
}

pub(super) async fn part(call: &Call<'_>) -> Result<Response> {
    let name = part_name(call.request.number("partNumber")?)?;
    let unfinished = Unfinished::of(call).await?;
    call.look(&[], false).await?.require_writable()?;
    let source = source(call).await?;
    let (attr, _) = source.object()?;
    let range = match call.request.header("x-amz-copy-source-range").map(conditions::ends) {
        None => 0..size_of(attr),
        Some(Some((Some(first), Some(last)))) if first <= last => first..last.saturating_add(1),
        Some(_) => return Err(Code::InvalidArgument.because("the range must be bytes=FIRST-LAST")),
    };
    Code::InvalidRange.unless(range.end <= size_of(attr), "the range goes beyond the end of the source")?;
    let sums = sums(call, attr, range.clone(), unfinished.upload.algorithm).await?;
    let head = ObjectHead::of_copied_part(sums, &rights_of(&call.client, attr).await?)?;
    let ranges = vec![(attr.clone(), range)];
    let dirs = [unfinished.dir.inode];
    let draft = unfinished.client.draft_of(ranges, &dirs).await?;
    Ok(result("CopyPartResult", &source, &unfinished.put_part(name, draft, &head).await?, &head))
}

fn result(root: &'static str, source: &Look, made: &Attr, head: &ObjectHead) -> Response {
    Response::xml(
        head.add_checksum(
            Xml::new(root).add("ETag", head.etag(made)).add("LastModified", xml_time(made.mtime)),
        ),
    )
    .with_some("x-amz-copy-source-version-id", source.version_id())
}

async fn sums(
    call: &Call<'_>,
    attr: &Attr,
    range: Range<u64>,
    algorithm: Option<Algorithm>,
) -> Result<BodySums> {
    Code::EntityTooLarge
        .unless(range.end - range.start <= LEN_MAX, "copy at most 5 GiB with such a request")?;
    let mut summing = Summing::new(algorithm);
    if !range.is_empty() {
        let survey = call.client.survey_range(attr, None, range.clone()).await?;
        Box::pin(survey.get(range, &mut summing)).await?;
    }
    Ok(summing.finish())
}

impl BlockWriter for &mut Summing {
    async fn take(&mut self, bytes: Bytes) -> io::Result<()> {
        for slice in bytes.chunks(hashing::SLICE_LEN) {
            hashing::take_turn().await;
            self.update(slice);
        }
        Ok(())
    }

    async fn end(&mut self) -> io::Result<()> {
        Ok(())
    }
}
