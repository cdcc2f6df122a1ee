//! GetObject, HeadObject and GetObjectAttributes.
//!
//! Holds: headers and bytes show one state of the file. If that state is out of reach before the first byte,
//! the request looks again; after the first byte, the connection breaks.

use std::ops::Range;

use bytes::Bytes;
use data_encoding::BASE64;
use tokio::sync::mpsc;

use super::call::Call;
use super::public;
use super::transfers::Outflow;
use crate::bucket::{LOOKS_MAX, Look, ValidKey, is_outdated, size_of};
use crate::client::FileSurvey;
use crate::head::{self, KEPT, ObjectHead, Pairs, Parts};
use crate::protocol::dates::header_time;
use crate::protocol::error::{Code, Error, Result};
use crate::protocol::request::{self, S3Request};
use crate::protocol::response::{Response, ResponseBody};
use crate::protocol::xml::Xml;
use crate::protocol::{conditions, lock};
use crate::runtime;
use crate::types::objects::Note;
use crate::types::{Attr, Extent, ExtentSource, FsError};

/// What `GetObjectAttributes` can tell.
const ATTRIBUTES: [&str; 5] = ["ETag", "Checksum", "ObjectParts", "StorageClass", "ObjectSize"];

pub(super) async fn get(call: &Call<'_>) -> Result<Response> {
    let request = call.request;
    let with_bytes = call.request.method == "GET";
    let first = if call.is_anonymous { head::PUBLIC } else { Note::Tags };
    let notes: &[Note] = if request.param("partNumber").is_some() { &[first, Note::Parts] } else { &[first] };
    for attempt in 0..LOOKS_MAX {
        let look = call.look(notes, with_bytes).await?;
        public::admit_read(call, &look).await?;
        let (attr, head) = look.object()?;
        // A file that a mount appends to changes after every look. It has no head that could get out of date,
        // so the answer may show a later state.
        let survey = if attempt > 0 && size_of(attr) > 0 && head::raw(&look.trail, Note::Head).is_empty() {
            match call.client.survey_object(attr.inode).await {
                Err(error) if is_outdated(&error) => continue,
                survey => Some(survey?),
            }
        } else {
            None
        };
        let attr = survey.as_ref().map_or(attr, FileSurvey::attr);
        let etag = head.etag(attr);
        let response = look
            .with_version(Response::empty(200))
            .with("etag", &etag)
            .with("last-modified", header_time(attr.mtime));
        if !call.conditions().is_modified(&etag, attr.mtime)? {
            return Ok(Response { status: 304, ..response }
                .with_some("cache-control", head.headers.get("cache-control")));
        }
        let (mut response, range) = choose(request, &look, (attr, &head), response)?;
        let tag_count = head::note::<Pairs>(&look.trail, Note::Tags)?.len();
        response = with_type(response, &head, &look.key)
            .with("content-length", range.end - range.start)
            .with("accept-ranges", "bytes")
            .with_some("x-amz-tagging-count", Some(tag_count).filter(|count| *count > 0));
        response = head.headers.iter().fold(response, |response, (name, value)| response.with(name, value));
        if let Some(version) = look.version.as_ref()
            && !call.is_anonymous
        {
            response = lock::with_headers(response, &version.lock);
        }
        for (name, value) in &request.query {
            if let Some(name) = name.strip_prefix("response-").filter(|name| KEPT.contains(name)) {
                let (name, value) = request::header(name, value)?;
                response.headers.insert(name, value);
            }
        }
        if !with_bytes || range.is_empty() {
            return Ok(response);
        }
        if let Some(first) = inline(&look, &range)
            && survey.is_none()
        {
            return Ok(Response { payload: ResponseBody { first, rest: None }, ..response });
        }
        match begin(call, attr.clone(), look.trail.extents, survey, range).await {
            Err(Error { code: Code::SlowDown, .. }) => {}
            payload => return Ok(Response { payload: payload?, ..response }),
        }
    }
    Err(FsError::Busy.into())
}

/// Sets the content type of an object that has none. A file that a mount wrote gets it from its name. An
/// upload does not, or its sender could pass a page by a form that allows no type.
fn with_type(response: Response, head: &ObjectHead, key: &ValidKey) -> Response {
    let is_untyped = !head.has_md5() && !key.is_dir && !head.headers.contains_key("content-type");
    let name = if is_untyped { key.names.last() } else { None };
    let guess = name.and_then(|name| mime_guess::from_path(name.to_string()).first_raw());
    response
        .with("content-type", guess.unwrap_or("application/octet-stream"))
        .with_some("x-content-type-options", is_untyped.then_some("nosniff"))
}

/// The bytes that the request asks for, and the headers that go with this choice.
fn choose(
    request: &S3Request,
    look: &Look,
    (attr, head): (&Attr, &ObjectHead),
    mut response: Response,
) -> Result<(Response, Range<u64>)> {
    let size = size_of(attr);
    let mut range = conditions::range(request, size, &head.etag(attr), attr.mtime)?;
    let with_checksum = range.is_none()
        && request.header("x-amz-checksum-mode").is_some_and(|mode| mode.eq_ignore_ascii_case("enabled"));
    if with_checksum {
        response = head.with_checksum(response);
    }
    if let Some(number) = request.number::<usize>("partNumber")? {
        let parts: Parts = head::note(&look.trail, Note::Parts)?;
        Code::InvalidRequest.unless(range.is_none(), "give a range or a part, not both")?;
        Code::InvalidPart
            .unless((1..=parts.len().max(1)).contains(&number), "the object has no such part")?;
        let end_of =
            |count: usize| parts[..count].iter().fold(0, |at, (len, _)| len.saturating_add(at)).min(size);
        range = Some(if parts.is_empty() { 0..size } else { end_of(number - 1)..end_of(number) });
        response = response.with_some("x-amz-mp-parts-count", Some(parts.len()).filter(|count| *count > 0));
        if let (true, Some((algorithm, _)), Some((_, sum))) =
            (with_checksum, &head.checksum, parts.get(number - 1))
            && !sum.is_empty()
        {
            response = response.with(algorithm.header(), BASE64.encode(sum));
        }
    }
    if let Some(Range { start, end }) = range.clone().filter(|range| !range.is_empty()) {
        response = Response { status: 206, ..response }
            .with("content-range", format!("bytes {start}-{}/{size}", end - 1));
    }
    Ok((response, range.unwrap_or(0..size)))
}

/// The bytes of a small object, which come with the look.
fn inline(look: &Look, range: &Range<u64>) -> Option<Bytes> {
    let [Extent { offset: 0, source: ExtentSource::Inline(bytes), .. }] = look.trail.extents.as_deref()?
    else {
        return None;
    };
    Some(bytes.slice_ref(bytes.get(usize::try_from(range.start).ok()?..usize::try_from(range.end).ok()?)?))
}

/// Starts to read, and waits for the first bytes.
async fn begin(
    call: &Call<'_>,
    attr: Attr,
    extents: Option<Vec<Extent>>,
    survey: Option<FileSurvey>,
    range: Range<u64>,
) -> Result<ResponseBody> {
    let (sender, mut rest) = mpsc::channel(2);
    let outflow = Outflow::new(sender.clone(), call.sharing.clone().try_acquire_owned().ok());
    let client = call.client.clone();
    let reading = async move {
        let read = async {
            let survey = match survey {
                Some(survey) => survey,
                None => client.survey_range(&attr, extents.as_deref(), range.clone()).await?,
            };
            outflow.send(&survey, range).await
        };
        if let Err(error) = read.await
            && !sender.is_closed()
        {
            logs::info!(inode = %attr.inode, %error, "the read of an object has ended early");
            let error = if is_outdated(&error) { FsError::Stale.into() } else { error.into() };
            // If the reader has gone meanwhile, nobody needs the error.
            let _ = sender.send(Err(error)).await;
        }
    };
    // The task ends when the answer is sent or dropped.
    runtime::spawn("s3-read", call.consumer().over(Box::pin(reading))).detach();
    let first = rest.recv().await.ok_or_else(|| Code::InternalError.because("the read gave no bytes"))??;
    Ok(ResponseBody { first, rest: Some(rest) })
}

pub(super) async fn attributes(call: &Call<'_>) -> Result<Response> {
    let request = call.request;
    let look = call.look(&[Note::Parts], false).await?;
    let (attr, head) = look.object()?;
    let wanted = request.joined("x-amz-object-attributes");
    let etag = head.etag(attr);
    let parts = head::note::<Parts>(&look.trail, Note::Parts)?;
    let are_known = wanted.split(',').all(|name| name.is_empty() || ATTRIBUTES.contains(&name.trim()));
    Code::InvalidArgument.unless(are_known, "x-amz-object-attributes names an unknown attribute")?;
    call.conditions().require(&etag, attr.mtime)?;
    let mut xml = Xml::new("GetObjectAttributesResponse");
    xml.add_all("ETag", wanted.contains("ETag").then(|| etag.trim_matches('"')));
    xml.add_all("ObjectSize", wanted.contains("ObjectSize").then(|| size_of(attr)));
    xml.add_all("StorageClass", wanted.contains("StorageClass").then_some("STANDARD"));
    if wanted.contains("Checksum") && head.checksum.is_some() {
        head.add_checksum(xml.open("Checksum")).close();
    }
    if wanted.contains("ObjectParts") && !parts.is_empty() {
        let after = usize::from(request.number::<u16>("x-amz-part-number-marker")?.unwrap_or(0));
        let count = request.page_len("x-amz-max-parts")?;
        let last = parts.len().min(after + count);
        xml.open("ObjectParts")
            .add("PartsCount", parts.len())
            .add("PartNumberMarker", after)
            .add("MaxParts", count);
        xml.add("NextPartNumberMarker", last).add("IsTruncated", last < parts.len());
        for (number, (len, sum)) in (1..=last).zip(&parts).skip(after) {
            xml.open("Part").add("PartNumber", number).add("Size", len);
            if let Some((algorithm, _)) = &head.checksum
                && !sum.is_empty()
            {
                xml.add(algorithm.element(), BASE64.encode(sum));
            }
            xml.close();
        }
    }
    Ok(look.with_version(Response::xml(&mut xml)).with("last-modified", header_time(attr.mtime)))
}
