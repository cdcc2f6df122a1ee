//! What a gateway stores in the notes of an inode. Each note is a version byte, and a value in the
//! encoding of `types::codec`.

use std::collections::BTreeMap;

use bytes::Bytes;
use data_encoding::{BASE64, HEXLOWER};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::protocol::checksum::{Algorithm, BodySums};
use crate::protocol::error::{Code, Result};
use crate::protocol::request::S3Request;
use crate::protocol::response::Response;
use crate::protocol::xml::Xml;
use crate::types::objects::{HEAD_LISTED, Note, Source, Trail};
use crate::types::{Attr, Timestamp, codec};

const VERSION: u8 = 1;
/// The headers that an object keeps, beside those that begin with `x-amz-meta-`.
pub(crate) const KEPT: [&str; 6] = [
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
];
/// Most bytes of these headers together. S3 allows as many in a whole request.
const HEADERS_LEN_MAX: usize = 8 << 10;

/// A part keeps no headers. One that was copied has the rights of its source under this name.
const SOURCE: &str = "source";
/// An upload keeps this header if its object will be private or public.
pub(crate) const ACL: &str = "x-amz-acl";
/// The note that says that a file has the ACL `public-read`. Only directories have CORS rules.
pub(crate) const PUBLIC: Note = Note::Cors;
/// See [`ObjectHead::upload`].
const SEEN: &str = "seen/";
/// In [`ObjectHead::upload`] of a [`ObjectHead::pinned`] that lacks [`SEEN`]. No id of an upload has a slash.
const PINNED: &str = "pinned/";
/// A stored note has its checksum under this header, if the field for it cannot name the algorithm. The
/// value is the algorithm's name, and in a [`ObjectHead`] also a colon and the sum.
const NEWER_CHECKSUM: &str = "x-pohmelfs-checksum";

/// Headers or tags.
pub(crate) type Pairs = BTreeMap<String, String>;
/// [`Note::Parts`]: the length and the checksum of each part. The checksums may be empty.
pub(crate) type Parts = Vec<(u64, Vec<u8>)>;
/// An MD5, and the number of parts (big-endian), which is 0 for an object that came in one request.
type Stamp = Option<([u8; 16], [u8; 2])>;

/// [`Note::Head`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub(crate) struct ObjectHead {
    /// It comes first, and fills the bytes that a listing has.
    pub(crate) stamp: Stamp,
    pub(crate) checksum: Option<(Algorithm, Vec<u8>)>,
    /// True if the checksum is that of the parts' checksums.
    pub(crate) is_composite: bool,
    pub(crate) headers: Pairs,
    /// The id of the upload that made the object, so that its completion can be repeated. A file that a mount
    /// wrote may have [`SEEN`] here, and the time at which a lifecycle rule first met its contents.
    pub(crate) upload: String,
}

/// [`Note::Upload`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub(crate) struct Upload {
    pub(crate) key: String,
    pub(crate) algorithm: Option<Algorithm>,
    pub(crate) is_composite: bool,
    pub(crate) headers: Pairs,
    pub(crate) tags: Pairs,
}

impl Serialize for ObjectHead {
    fn serialize<S: Serializer>(&self, to: S) -> std::result::Result<S::Ok, S::Error> {
        let mut stored = self.clone();
        if let Some((algorithm, sum)) = stored.checksum.take_if(|(one, _)| !one.is_stored_in_field()) {
            let text = format!("{}:{}", algorithm.name(), BASE64.encode(&sum));
            stored.headers.insert(NEWER_CHECKSUM.into(), text);
        }
        Self::serialize(&stored, to)
    }
}

impl<'de> Deserialize<'de> for ObjectHead {
    fn deserialize<D: Deserializer<'de>>(from: D) -> std::result::Result<Self, D::Error> {
        let mut head = Self::deserialize(from)?;
        let newer = head.headers.remove(NEWER_CHECKSUM).and_then(|text| {
            let (name, sum) = text.split_once(':')?;
            Some((Algorithm::named(name).ok()?, BASE64.decode(sum.as_bytes()).ok()?))
        });
        head.checksum = head.checksum.or(newer);
        Ok(head)
    }
}

impl Serialize for Upload {
    fn serialize<S: Serializer>(&self, to: S) -> std::result::Result<S::Ok, S::Error> {
        let mut stored = self.clone();
        if let Some(algorithm) = stored.algorithm.take_if(|one| !one.is_stored_in_field()) {
            stored.headers.insert(NEWER_CHECKSUM.into(), algorithm.name().into());
        }
        Self::serialize(&stored, to)
    }
}

impl<'de> Deserialize<'de> for Upload {
    fn deserialize<D: Deserializer<'de>>(from: D) -> std::result::Result<Self, D::Error> {
        let mut upload = Self::deserialize(from)?;
        let newer = upload.headers.remove(NEWER_CHECKSUM).and_then(|name| Algorithm::named(&name).ok());
        upload.algorithm = upload.algorithm.or(newer);
        Ok(upload)
    }
}

/// [`Note::Cors`] is a list of these.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct CorsRule {
    pub(crate) id: Option<String>,
    pub(crate) origins: Vec<String>,
    pub(crate) methods: Vec<String>,
    pub(crate) headers: Vec<String>,
    pub(crate) exposed: Vec<String>,
    pub(crate) max_age: Option<u32>,
}

/// The bytes of a note. An empty list needs none.
pub(crate) fn encode(value: &impl Serialize) -> Result<Bytes> {
    let bytes =
        codec::encode(&(VERSION, value)).map_err(|e| Code::MetadataTooLarge.because(e.to_string()))?;
    Ok(if bytes == [VERSION, 0] { Bytes::new() } else { bytes.into() })
}

/// The value in the bytes of a note, unless they are damaged.
pub(crate) fn decode<T: DeserializeOwned + Default>(bytes: &[u8]) -> Option<T> {
    match bytes {
        [] => Some(T::default()),
        [VERSION, rest @ ..] => codec::decode(rest).ok(),
        _ => None,
    }
}

pub(crate) fn raw(trail: &Trail, note: Note) -> &[u8] {
    trail.notes.iter().find(|(kind, _)| *kind == note).map_or(&[], |(_, bytes)| bytes)
}

/// A note of the inode at the end of `trail`; the default if it has none.
pub(crate) fn note<T: DeserializeOwned + Default>(trail: &Trail, note: Note) -> Result<T> {
    decode(raw(trail, note)).ok_or_else(|| {
        Code::InternalError.because(format!("the note {note:?} is damaged, or from a newer gateway"))
    })
}

pub(crate) const fn checksum_type(is_composite: bool) -> &'static str {
    if is_composite { "COMPOSITE" } else { "FULL_OBJECT" }
}

impl ObjectHead {
    pub(crate) fn new(BodySums { md5, checksum }: BodySums, headers: Pairs) -> Self {
        Self { stamp: Some((md5, [0; 2])), checksum, headers, ..Self::default() }
    }

    /// The head of a part that was copied.
    pub(crate) fn of_copied_part(sums: BodySums, source: &Source) -> Result<Self> {
        let bytes = codec::encode(source).map_err(|e| Code::InternalError.because(e.to_string()))?;
        Ok(Self::new(sums, Pairs::from([(SOURCE.to_owned(), BASE64.encode(&bytes))])))
    }

    /// The rights of the file from which a part was copied.
    pub(crate) fn source_of_part(&self) -> Result<Option<Source>> {
        let Some(text) = self.headers.get(SOURCE) else { return Ok(None) };
        let source = BASE64.decode(text.as_bytes()).ok().and_then(|bytes| codec::decode(&bytes).ok());
        source.map(Some).ok_or_else(|| Code::InternalError.because("the note of a part is damaged"))
    }

    pub(crate) fn seen_at(time: Timestamp) -> Self {
        Self { upload: format!("{SEEN}{}", time.0), ..Self::default() }
    }

    pub(crate) fn seen(&self) -> Option<Timestamp> {
        self.upload.strip_prefix(SEEN)?.parse().ok().map(Timestamp)
    }

    /// As much of a head as a listing has.
    pub(crate) fn listed(start: &[u8]) -> Self {
        let stamp = if start.first() == Some(&VERSION) { start.get(1..HEAD_LISTED) } else { None };
        Self { stamp: stamp.and_then(|stamp| codec::decode::<Stamp>(stamp).ok()?), ..Self::default() }
    }

    pub(crate) fn part_count(&self) -> u16 {
        self.stamp.map_or(0, |(_, count)| u16::from_be_bytes(count))
    }

    /// The ETag, in quotes. That of a file without an MD5 ends with `-1`, so that no client takes it for one.
    pub(crate) fn etag(&self, attr: &Attr) -> String {
        let (md5, count) = self.stamp.unwrap_or_else(|| stamp_of_inode(attr));
        match u16::from_be_bytes(count) {
            0 => format!("\"{}\"", HEXLOWER.encode(&md5)),
            count => format!("\"{}-{count}\"", HEXLOWER.encode(&md5)),
        }
    }

    /// For a file without an MD5: a head that keeps the present ETag, whatever happens to the inode.
    pub(crate) fn pinned(self, attr: &Attr) -> Self {
        let upload = if self.upload.is_empty() { PINNED.to_owned() } else { self.upload };
        Self { stamp: self.stamp.or(Some(stamp_of_inode(attr))), upload, ..self }
    }

    /// False for a file that a mount wrote, even with a [`ObjectHead::pinned`] ETag.
    pub(crate) fn has_md5(&self) -> bool {
        self.stamp.is_some() && !self.upload.contains('/')
    }

    pub(crate) fn checksum_text(&self) -> Option<(Algorithm, String)> {
        let (algorithm, sum) = self.checksum.as_ref()?;
        let count = if self.is_composite { format!("-{}", self.part_count()) } else { String::new() };
        Some((*algorithm, BASE64.encode(sum) + &count))
    }

    pub(crate) fn with_checksum(&self, response: Response) -> Response {
        let Some((algorithm, text)) = self.checksum_text() else { return response };
        response.with(algorithm.header(), text).with("x-amz-checksum-type", checksum_type(self.is_composite))
    }

    pub(crate) fn add_checksum<'x>(&self, xml: &'x mut Xml) -> &'x mut Xml {
        let Some((algorithm, text)) = self.checksum_text() else { return xml };
        xml.add(algorithm.element(), text).add("ChecksumType", checksum_type(self.is_composite))
    }
}

/// Stands in for an MD5. The time keeps ETags apart after a restore has taken the version back.
fn stamp_of_inode(attr: &Attr) -> ([u8; 16], [u8; 2]) {
    let state = attr.version.0.rotate_left(32) ^ attr.mtime.0.cast_unsigned();
    (((u128::from(attr.inode.0) << 64) | u128::from(state)).to_be_bytes(), 1u16.to_be_bytes())
}

/// The headers of a request that its object keeps.
pub(crate) fn headers_of(request: &S3Request) -> Result<Pairs> {
    let names = request.headers.keys().map(|name| name.as_str());
    let kept = names.filter(|name| KEPT.contains(name) || name.starts_with("x-amz-meta-"));
    let mut headers = Pairs::from_iter(kept.map(|name| (name.to_owned(), request.joined(name))));
    if let Some((name, all)) = headers.remove_entry("content-encoding") {
        let others = Vec::from_iter(all.split(',').filter(|one| one.trim() != "aws-chunked")).join(",");
        headers.extend((!others.is_empty()).then(|| (name, others.trim().to_owned())));
    }
    let len: usize = headers.iter().map(|(name, value)| name.len() + value.len()).sum();
    Code::MetadataTooLarge.unless(len <= HEADERS_LEN_MAX, "an object keeps at most 8 KiB of headers")?;
    Ok(headers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{FileKind, InodeId, Version};

    #[test]
    fn a_pinned_etag_outlasts_changes_of_the_inode() {
        let [atime, mtime, ctime, btime] = [Timestamp(3); 4];
        let inode = InodeId(10);
        let kind = FileKind::File;
        let version = Version(2);
        let (mode, nlink, uid, gid, rdev, size, used) = Default::default();
        let file = Attr {
            inode,
            kind,
            mode,
            nlink,
            uid,
            gid,
            rdev,
            size,
            used,
            atime,
            mtime,
            ctime,
            btime,
            version,
        };
        let later = Attr { version: Version(3), ..file };
        let etag = "\"000000000000000a0000000200000003-1\"";
        for head in [ObjectHead::default(), ObjectHead::seen_at(mtime)] {
            assert_eq!(head.etag(&file), etag);
            assert_ne!(head.etag(&later), etag);
            let pinned = head.clone().pinned(&file);
            assert_eq!(ObjectHead::listed(&encode(&pinned).unwrap()).etag(&later), etag);
            assert_eq!((pinned.has_md5(), pinned.seen()), (false, head.seen()));
        }
    }

    #[test]
    fn newer_checksums_are_stored_as_headers() {
        let head = ObjectHead { checksum: Some((Algorithm::Md5, vec![9])), ..ObjectHead::default() };
        let bytes = encode(&head).unwrap();
        assert_eq!(bytes, b"\x01\0\0\0\x01\x13x-pohmelfs-checksum\x08MD5:CQ==\0"[..]);
        let read: ObjectHead = codec::decode(&bytes[1..]).unwrap();
        assert_eq!((read.checksum, read.headers), (head.checksum, head.headers));
        let bytes = encode(&Upload { algorithm: Some(Algorithm::Md5), ..Upload::default() }).unwrap();
        assert_eq!(bytes, b"\x01\0\0\0\x01\x13x-pohmelfs-checksum\x03MD5\0"[..]);
    }

    #[test]
    fn the_bytes_of_notes_are_frozen() {
        let pairs = || Pairs::from([("a".into(), "b".into())]);
        let sums = BodySums { md5: [7; 16], checksum: Some((Algorithm::Sha256, vec![9])) };
        let head = ObjectHead { upload: "u".into(), ..ObjectHead::new(sums, pairs()) };
        let bytes = encode(&head).unwrap();
        assert_eq!(bytes, [&[1, 1][..], &[7; 16], b"\0\0\x01\x04\x01\x09\0\x01\x01a\x01b\x01u"].concat());
        assert_eq!(ObjectHead::listed(&bytes[..HEAD_LISTED]).stamp, head.stamp);
        let upload = Upload {
            key: "k".into(),
            algorithm: Some(Algorithm::Crc32c),
            tags: pairs(),
            ..Upload::default()
        };
        assert_eq!(encode(&upload).unwrap(), b"\x01\x01k\x01\x01\0\0\x01\x01a\x01b"[..]);
        let [origins, methods, headers, exposed] = ["o", "m", "h", "x"].map(|word| vec![word.to_owned()]);
        let rule = CorsRule { id: None, origins, methods, headers, exposed, max_age: Some(5) };
        assert_eq!(
            encode(&vec![rule]).unwrap(),
            b"\x01\x01\0\x01\x01o\x01\x01m\x01\x01h\x01\x01x\x01\x05"[..]
        );
        assert_eq!(encode(&Pairs::new()).unwrap(), "");
    }
}
