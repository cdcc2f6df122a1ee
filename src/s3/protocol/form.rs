//! Decodes the body of a POST form: some fields, and then one file.
//!
//! multer buffers all that its stream offers, and headers of any length. So it gets one piece at a time, and
//! is polled until it needs the next one.
//! Holds: a form keeps at most [`FIELDS_LEN_MAX`] bytes and one piece.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Display;

use bytes::{Bytes, BytesMut};
use futures::FutureExt;
use futures::channel::mpsc;
use multer::{Field, Multipart};

use super::error::{Code, Error, Result};

/// Most bytes of a form beside its file. S3 allows 20 KB.
pub(crate) const FIELDS_LEN_MAX: u64 = 32 << 10;
/// As in RFC 2046.
const BOUNDARY_LEN_MAX: usize = 70;
/// In a field, this stands for the name of the file.
const FILE_NAME: &str = "${filename}";

/// The fields before the file, by their names in small letters.
pub(crate) type Fields = BTreeMap<String, String>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Fields,
    File,
    /// As in S3, fields after the file are ignored. The button of a form is one.
    Rest,
    Ended,
}

pub(crate) struct Form {
    feed: mpsc::UnboundedSender<std::result::Result<Bytes, Infallible>>,
    parts: Multipart<'static>,
    /// The part that is arriving, and its name.
    part: Option<(String, Field<'static>)>,
    stage: Stage,
    /// The bytes of that part, as far as nobody has taken them.
    bytes: BytesMut,
    /// How many bytes have come beside the file.
    fields_len: u64,
    pub(crate) fields: Fields,
}

fn malformed(why: impl Display) -> Error {
    Code::MalformedPOSTRequest
        .because(format!("the body is no valid multipart/form-data: {:.200}", why.to_string()))
}

fn require_short(fields_len: u64) -> Result<()> {
    Code::MaxPostPreDataLengthExceededError
        .unless(fields_len <= FIELDS_LEN_MAX, "a form has at most 32 KiB beside the field `file`")
}

impl Form {
    pub(crate) fn new(content_type: &str) -> Result<Self> {
        let boundary = multer::parse_boundary(content_type).map_err(malformed)?;
        if !(1..=BOUNDARY_LEN_MAX).contains(&boundary.len()) {
            return Err(malformed("a boundary has 1 to 70 characters"));
        }
        let (feed, pieces) = mpsc::unbounded();
        let (bytes, fields) = Default::default();
        let parts = Multipart::new(pieces, boundary);
        Ok(Self { feed, parts, part: None, stage: Stage::Fields, bytes, fields_len: 0, fields })
    }

    /// Decodes the next piece of the body.
    pub(crate) fn push(&mut self, piece: Bytes) -> Result<()> {
        self.fields_len += piece.len() as u64;
        self.feed.unbounded_send(Ok(piece)).map_err(malformed)?;
        while self.stage != Stage::Ended {
            let Some((_, part)) = &mut self.part else {
                let Some(next) = self.parts.next_field().now_or_never() else { break };
                self.begin_part(next.map_err(malformed)?)?;
                continue;
            };
            let Some(bytes) = part.chunk().now_or_never() else { break };
            match (bytes.map_err(malformed)?, self.stage) {
                (None, _) => self.end_part()?,
                (Some(bytes), Stage::Fields) => self.bytes.extend_from_slice(&bytes),
                (Some(bytes), Stage::File) => {
                    self.fields_len -= bytes.len() as u64;
                    self.bytes.extend_from_slice(&bytes);
                }
                (Some(_), Stage::Rest | Stage::Ended) => {}
            }
        }
        require_short(self.fields_len)
    }

    fn begin_part(&mut self, part: Option<Field<'static>>) -> Result<()> {
        const ONE_FILE: &str = "a form needs exactly one field `file`";
        let Some(part) = part else {
            Code::InvalidArgument.unless(self.has_fields(), ONE_FILE)?;
            self.stage = Stage::Ended;
            return Ok(());
        };
        let name = part.name().ok_or_else(|| malformed("a field has no name"))?.to_ascii_lowercase();
        if name == "file" {
            Code::InvalidArgument.unless(!self.has_fields(), ONE_FILE)?;
            // Some browsers send the whole path.
            self.fill_in(
                part.file_name().and_then(|path| path.rsplit(['/', '\\']).next()).unwrap_or_default(),
            )?;
            self.stage = Stage::File;
        }
        self.part = Some((name, part));
        Ok(())
    }

    fn fill_in(&mut self, file_name: &str) -> Result<()> {
        let count: usize = self.fields.values().map(|value| value.matches(FILE_NAME).count()).sum();
        Code::InvalidArgument
            .unless(count == 0 || !file_name.is_empty(), "no file was chosen, or its name is not UTF-8")?;
        require_short(count.saturating_mul(file_name.len()) as u64)?;
        self.fields.values_mut().for_each(|value| *value = value.replace(FILE_NAME, file_name));
        Ok(())
    }

    fn end_part(&mut self) -> Result<()> {
        let (Some((name, _)), Stage::Fields) = (self.part.take(), self.stage) else {
            self.stage = Stage::Rest;
            return Ok(());
        };
        let wrong = |how| Code::InvalidArgument.because(format!("the field `{name:.64}` {how}"));
        let value = String::from_utf8(self.bytes.split().into()).map_err(|_| wrong("is not UTF-8"))?;
        self.fields.insert(name.clone(), value).map_or(Ok(()), |_| Err(wrong("comes twice")))
    }

    /// True once the file has begun.
    pub(crate) fn has_fields(&self) -> bool {
        self.stage != Stage::Fields
    }

    /// The bytes of the file that have come since the last call.
    pub(crate) fn take(&mut self) -> Bytes {
        if self.has_fields() { self.bytes.split().freeze() } else { Bytes::new() }
    }

    /// Checks that the body may end here.
    pub(crate) fn end(&self) -> Result<()> {
        if self.stage == Stage::Ended {
            return Ok(());
        }
        Err(malformed("it lacks its last boundary, or its lines do not end with CR LF"))
    }
}
