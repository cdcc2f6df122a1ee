//! ListObjects in both versions.
//!
//! Holds: keys come in the order of their bytes. With the delimiter `/`, no subdirectory is read.

use bytes::Bytes;
use data_encoding::BASE64URL_NOPAD;

use super::call::Call;
use super::public;
use crate::bucket::{ValidKey, is_object, size_of};
use crate::client::Client;
use crate::head::{self, ObjectHead};
use crate::protocol::dates::xml_time;
use crate::protocol::error::{Code, Result};
use crate::protocol::request::S3Request;
use crate::protocol::response::Response;
use crate::protocol::xml::Xml;
use crate::types::objects::{KEY_LEN_MAX, ListedKey, Listing, Note, PAGE_MAX};
use crate::types::{Attr, FileKind, FsError, InodeId};

/// Entries that are fetched beyond the wanted ones, because some may be no objects.
const SPARE: usize = 16;

/// The entries below a directory whose keys are UTF-8, in order.
pub(super) struct Entries<'c> {
    client: &'c Client,
    dir: InodeId,
    listing: Listing,
    page: std::vec::IntoIter<ListedKey>,
    /// How many entries of the last page were not skipped. If few, the next page is short.
    used: usize,
    end: bool,
    with_empty_prefixes: bool,
}

impl<'c> Entries<'c> {
    pub(super) fn new(client: &'c Client, dir: InodeId, prefix: &str, deep: bool) -> Self {
        let listing = Listing { prefix: prefix.to_owned().into(), from: Bytes::new(), deep, limit: 0 };
        Self {
            client,
            dir,
            listing,
            page: Vec::new().into_iter(),
            used: PAGE_MAX.into(),
            end: false,
            with_empty_prefixes: false,
        }
    }

    /// Includes empty prefixes. To another access key, such a directory may be a bucket.
    pub(super) fn with_empty_prefixes(self) -> Self {
        Self { with_empty_prefixes: true, ..self }
    }

    pub(super) fn skip_to(&mut self, key: &[u8]) {
        self.listing.from = Bytes::copy_from_slice(key.max(&self.listing.from));
    }

    /// The caller wants about `wanted` more entries.
    pub(super) async fn next(&mut self, wanted: usize) -> Result<Option<(String, ListedKey)>> {
        loop {
            while let Some(entry) = self.page.find(|entry| entry.key >= self.listing.from) {
                self.listing.from = [&entry.key[..], &[0]].concat().into();
                self.used += 1;
                let prefix = if self.with_empty_prefixes { entry.as_empty_prefix() } else { None };
                let key = prefix.unwrap_or(&entry.key[..]);
                if let Ok(key) = String::from_utf8(key.to_vec()) {
                    return Ok(Some((key, entry)));
                }
            }
            if self.end {
                return Ok(None);
            }
            self.listing.limit = u16::try_from(wanted.min(4 * self.used) + SPARE).unwrap_or(PAGE_MAX);
            let page = match self.client.list_objects(self.dir, self.listing.clone()).await {
                // The directory has gone with its last key.
                Err(error) if matches!(error.fs(), Some(FsError::NotFound | FsError::Stale)) => {
                    return Ok(None);
                }
                page => page?,
            };
            self.page = page.keys.into_iter();
            self.end = page.end;
            self.used = 0;
        }
    }
}

/// The common prefix that stands for a key which begins with `prefix`.
pub(super) fn rolled_up<'k>(key: &'k str, prefix: &str, delimiter: &str) -> Option<&'k str> {
    let at = key.strip_prefix(prefix)?.find(delimiter)?;
    if delimiter.is_empty() {
        return None;
    }
    key.get(..prefix.len() + at + delimiter.len())
}

/// A key with its entry, or a common prefix without one.
pub(super) type Item = (String, Option<ListedKey>);

/// Up to `count` objects and common prefixes after `marker`.
pub(super) async fn gather(call: &Call<'_>, marker: &str, count: usize) -> Result<Vec<Item>> {
    let prefix = call.request.text("prefix");
    let delimiter = call.request.text("delimiter");
    let (above, start) = prefix.split_at(prefix.rfind('/').map_or(0, |at| at + 1));
    let key = if above.is_empty() { Some(ValidKey::default()) } else { ValidKey::new(above).ok() };
    let look = call.bucket()?.look(key.clone().unwrap_or_default(), &[], false).await?;
    public::admit_listing(call, &look).await?;
    let dir = look.end().filter(|end| key.is_some() && end.kind == FileKind::Dir);
    let mut items = Vec::new();
    let Some(dir) = dir else { return Ok(items) };
    if marker >= above && !marker.starts_with(above) {
        return Ok(items);
    }
    let head = Bytes::copy_from_slice(head::raw(&look.trail, Note::Head));
    if start.is_empty() && marker < above && look.existing().is_some() {
        items.push((above.to_owned(), Some(ListedKey { key: Bytes::new(), attr: dir.clone(), head })));
    }
    let mut entries = Entries::new(&call.client, dir.inode, start, delimiter != "/");
    entries.skip_to(marker.strip_prefix(above).unwrap_or_default().as_bytes());
    while items.len() < count
        && let Some((rest, entry)) = entries.next(count - items.len()).await?
    {
        let is_shown = is_object(&entry.attr, &entry.head);
        let (rest, entry) = match rolled_up(&rest, start, delimiter) {
            Some(common) if is_shown || rest.ends_with('/') => {
                // No byte of UTF-8 is 0xff.
                entries.skip_to(&[common.as_bytes(), &[0xff]].concat());
                (common, None)
            }
            None if is_shown => (rest.as_str(), Some(entry)),
            _ => continue,
        };
        let key = [above, rest].concat();
        if key.as_str() > marker && key.len() <= KEY_LEN_MAX {
            items.push((key, entry));
        }
    }
    Ok(items)
}

pub(super) async fn list(call: &Call<'_>) -> Result<Response> {
    let request = call.request;
    let is_second = request.text("list-type") == "2";
    let marker = match request.text("continuation-token") {
        _ if !is_second => Some(request.text("marker").to_owned()),
        "" => Some(request.text("start-after").to_owned()),
        token => {
            BASE64URL_NOPAD.decode(token.as_bytes()).ok().and_then(|bytes| String::from_utf8(bytes).ok())
        }
    };
    let marker =
        marker.ok_or_else(|| Code::InvalidArgument.because("the continuation token is not valid"))?;
    let count = request.page_len("max-keys")?;
    let mut items = gather(call, &marker, count + 1).await?;
    let goes_on = items.len() > count;
    items.truncate(count);
    let next = if goes_on { items.last().map(|(key, _)| key.as_str()) } else { None };

    let shown = |key: &str| request.shown(key);
    let mut xml = begin("ListBucketResult", request, count, next.is_some());
    if is_second {
        xml.add("KeyCount", items.len()).add_all("StartAfter", request.param("start-after").map(shown));
        xml.add_all("ContinuationToken", request.param("continuation-token"));
        xml.add_all("NextContinuationToken", next.map(|key| BASE64URL_NOPAD.encode(key.as_bytes())));
    } else {
        xml.add("Marker", shown(&marker)).add_all("NextMarker", next.map(shown));
    }
    let with_owner = !is_second || request.text("fetch-owner").eq_ignore_ascii_case("true");
    for (key, entry) in &items {
        let Some(ListedKey { attr, head, .. }) = entry else { continue };
        xml.open("Contents").add("Key", shown(key)).add("LastModified", xml_time(attr.mtime));
        describe(&mut xml, attr, head, with_owner);
        xml.close();
    }
    for (prefix, _) in items.iter().filter(|(_, entry)| entry.is_none()) {
        xml.open("CommonPrefixes").add("Prefix", shown(prefix)).close();
    }
    Ok(Response::xml(&mut xml))
}

/// What the answers of all listings begin with.
pub(super) fn begin(root: &'static str, request: &S3Request, count: usize, goes_on: bool) -> Xml {
    let mut xml = Xml::new(root);
    let shown = |key: &str| request.shown(key);
    xml.add("Name", &request.bucket).add("Prefix", shown(request.text("prefix"))).add("MaxKeys", count);
    xml.add_all("Delimiter", request.param("delimiter").filter(|text| !text.is_empty()).map(shown));
    xml.add_all("EncodingType", request.param("encoding-type")).add("IsTruncated", goes_on);
    xml
}

pub(super) fn describe(xml: &mut Xml, attr: &Attr, head: &[u8], with_owner: bool) {
    xml.add("ETag", ObjectHead::listed(head).etag(attr)).add("Size", size_of(attr));
    if with_owner {
        xml.add_user("Owner", attr.uid);
    }
    xml.add("StorageClass", "STANDARD");
}
