//! CopyObject and UploadPartCopy.
//!
//! Holds: a copy shares the blocks of its source. The source is read only for a sum that it does not have.

use std::io;
use std::ops::Range;

use bytes::Bytes;

use super::call::Call;
use super::parts::{Unfinished, part_name};
use super::tags;
use super::writes::DIRECTORY_IS_EMPTY;
use crate::bucket::{Key, Look, size_of};
use crate::client::BlockWriter;
use crate::head::{self, Head, Pairs, Parts};
use crate::protocol::body::LEN_MAX;
use crate::protocol::checksum::{Algorithm, Summing, Sums};
use crate::protocol::conditions::{self, Conditions};
use crate::protocol::error::{Code, Error, Result};
use crate::protocol::request::{Request, decode};
use crate::protocol::response::{Response, xml_time};
use crate::protocol::xml::Xml;
use crate::types::Attr;
use crate::types::objects::Note;

pub(super) const SOURCE: &str = "x-amz-copy-source";

/// Looks at the source, and checks the conditions on it.
async fn source(call: &Call<'_>) -> Result<Look> {
    let text = call.request.header(SOURCE).unwrap_or_default().trim_end_matches("?versionId=null");
    if text.contains("?versionId=") {
        return Err(Error::not_offered("versions"));
    }
    let path = decode(text)?;
    let both = path.strip_prefix('/').unwrap_or(&path).split_once('/');
    let (bucket, key) = both.ok_or_else(|| Code::InvalidArgument.because("the source must be BUCKET/KEY"))?;
    let look = call.bucket_called(bucket)?.look(Key::new(key)?, &[Note::Tags, Note::Parts], false).await?;
    let (attr, head) = look.object()?;
    Conditions::of(call.request, "x-amz-copy-source-").require(&head.etag(attr), attr.mtime)?;
    Ok(look)
}

fn replaces(request: &Request, directive: &str) -> Result<bool> {
    let word = request.header(directive).unwrap_or("COPY");
    Code::InvalidArgument.unless(matches!(word, "COPY" | "REPLACE"), "a directive is COPY or REPLACE")?;
    Ok(word == "REPLACE")
}

pub(super) async fn object(call: &Call<'_>) -> Result<Response> {
    let (request, source, look) = (call.request, source(call).await?, call.target().await?);
    let (attr, mut head) = source.object()?;
    let (mut parts, whole) = (head::note::<Parts>(&source.trail, Note::Parts)?, 0..size_of(attr));
    Code::InvalidArgument.unless(whole.is_empty() || !look.key.is_dir, DIRECTORY_IS_EMPTY)?;
    let algorithm = request.header("x-amz-checksum-algorithm").map(Algorithm::named).transpose()?;
    if replaces(request, "x-amz-metadata-directive")? {
        head.headers = head::headers_of(request)?;
    } else if algorithm.is_none() && look.key.names == source.key.names && look.parent() == source.parent() {
        return Err(Code::InvalidRequest.because("a copy of an object onto itself must replace its metadata"));
    }
    let tags = if replaces(request, "x-amz-tagging-directive")? {
        tags::in_header(request)?
    } else {
        head::note(&source.trail, Note::Tags)?
    };
    if algorithm.is_some() && algorithm != head.checksum.as_ref().map(|(own, _)| *own) {
        (head, parts) =
            (Head::new(sums(call, attr, whole.clone(), algorithm).await?, head.headers), Parts::new());
    }
    let draft = if whole.is_empty() {
        call.client.draft()
    } else {
        Box::pin(call.client.draft_of(vec![(attr.clone(), whole)], look.parent().0)).await?
    };
    head.upload.clear();
    let notes = vec![
        (Note::Tags, head::encode(&tags)?),
        (Note::Head, head::encode(&head)?),
        (Note::Parts, head::encode(&parts)?),
    ];
    let made = call.bucket()?.put(look, &call.conditions(), draft, notes).await?;
    Ok(result("CopyObjectResult", &made, &head))
}

pub(super) async fn part(call: &Call<'_>) -> Result<Response> {
    let (name, unfinished) = (part_name(call.request.number("partNumber")?)?, Unfinished::of(call).await?);
    let source = source(call).await?;
    let (attr, _) = source.object()?;
    let range = match call.request.header("x-amz-copy-source-range").map(conditions::ends) {
        None => 0..size_of(attr),
        Some(Some((Some(first), Some(last)))) if first <= last => first..last.saturating_add(1),
        Some(_) => return Err(Code::InvalidArgument.because("the range must be bytes=FIRST-LAST")),
    };
    Code::InvalidRange.unless(range.end <= size_of(attr), "the range goes beyond the end of the source")?;
    let head = Head::new(sums(call, attr, range.clone(), unfinished.upload.algorithm).await?, Pairs::new());
    let draft = Box::pin(call.client.draft_of(vec![(attr.clone(), range)], unfinished.dir.inode)).await?;
    Ok(result("CopyPartResult", &unfinished.put_part(name, draft, &head).await?, &head))
}

fn result(root: &'static str, made: &Attr, head: &Head) -> Response {
    Response::xml(
        head.add_checksum(
            Xml::new(root).add("ETag", head.etag(made)).add("LastModified", xml_time(made.mtime)),
        ),
    )
}

async fn sums(call: &Call<'_>, attr: &Attr, range: Range<u64>, algorithm: Option<Algorithm>) -> Result<Sums> {
    Code::EntityTooLarge
        .unless(range.end - range.start <= LEN_MAX, "copy at most 5 GiB with such a request")?;
    let mut summing = Summing::new(algorithm);
    if !range.is_empty() {
        Box::pin(call.client.get_object(attr, None, range, &mut summing)).await?;
    }
    Ok(summing.finish())
}

impl BlockWriter for &mut Summing {
    async fn take(&mut self, bytes: Bytes) -> io::Result<()> {
        self.update(&bytes);
        // A long hole would otherwise keep the thread.
        crate::runtime::yield_now().await;
        Ok(())
    }

    async fn end(&mut self) -> io::Result<()> {
        Ok(())
    }
}
