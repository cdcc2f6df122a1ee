//! Reads the body of a request.
//!
//! Holds: a body ends without an error only if its length, its signatures and all its checksums are right.
//! A sender that is too slow gets an error, and so cannot keep memory.

use std::future::poll_fn;
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use data_encoding::{BASE64, HEXLOWER_PERMISSIVE};
use hyper::body::{Body as _, Incoming};
use ring::digest::{Context, SHA256};

use super::checksum::{Algorithm, BodySums, Summing};
use super::chunks::Chunks;
use super::error::{Code, Error, Result};
use super::form::{FIELDS_LEN_MAX, Form};
use super::hashing;
use super::request::S3Request;
use super::signature::{Chain, UNSIGNED, content_hash};
use crate::consumers::RequestMeter;
use crate::net::{Allowance, Bill, Lane};
use crate::runtime::{self, Instant};
use crate::types::limits::Cost;

/// Longest object in one request, and longest part, as in S3.
pub(crate) const LEN_MAX: u64 = 5 << 30;
const ALGORITHM: &str = "x-amz-sdk-checksum-algorithm";
/// Longest wait for bytes, as in S3. Each byte that comes gives [`BYTE_TIME`] of it back.
const PATIENCE: Duration = Duration::from_secs(20);
/// 4,000 bytes a second.
const BYTE_TIME: Duration = Duration::from_micros(250);
/// For how long the body of a refused request is read and dropped.
const DRAIN_MAX: Duration = Duration::from_secs(2);

/// The bytes of a body as they arrive.
pub(crate) struct Inflow {
    incoming: Incoming,
    patience: Duration,
    /// When the wait for the next bytes began. A caller may give it up, and go on later.
    waiting_since: Option<Instant>,
    /// True while the sender waits for `100 Continue`.
    is_withheld: bool,
    /// Bytes so far.
    pub(crate) len: u64,
    /// That of the sender's access key, once it is known.
    pub(crate) allowance: Option<Allowance>,
    /// Counts the bytes for the sender, once it is known.
    pub(crate) meter: Option<RequestMeter>,
    /// The next bytes, or the end, come when the last ones are paid for.
    bill: Bill,
}

impl Inflow {
    pub(crate) fn new(incoming: Incoming, is_withheld: bool) -> Self {
        let bill = Bill::default();
        Self {
            incoming,
            patience: PATIENCE,
            waiting_since: None,
            is_withheld,
            len: 0,
            allowance: None,
            meter: None,
            bill,
        }
    }

    /// Takes the allowance. The rest of the body is only dropped, which need not wait for it.
    pub(crate) fn take_allowance(&mut self) -> Option<Allowance> {
        self.bill = Bill::default();
        self.allowance.take()
    }

    async fn next(&mut self) -> Result<Option<Bytes>> {
        // This wait is not the sender's fault, so it costs no patience.
        (&mut self.bill).await;
        // hyper says `100 Continue` only for a body that has bytes.
        self.is_withheld &= self.incoming.is_end_stream();
        let began = *self.waiting_since.get_or_insert_with(runtime::now);
        let deadline = began + self.patience;
        let frame =
            runtime::timeout_at(deadline, poll_fn(|cx| Pin::new(&mut self.incoming).poll_frame(cx))).await;
        self.waiting_since = None;
        let frame =
            frame.map_err(|_| Code::RequestTimeout.because("the body has stopped, or comes too slowly"))?;
        let Some(frame) = frame else { return Ok(None) };
        let frame = frame.map_err(|_| Code::IncompleteBody.because("the body is shorter than announced"))?;
        let bytes = frame.into_data().unwrap_or_default();
        self.len += bytes.len() as u64;
        if let Some(meter) = &self.meter {
            meter.received(bytes.len());
        }
        if let Some(allowance) = &self.allowance {
            self.bill = allowance.bill(Cost::of_bytes(bytes.len()), Lane::Now);
        }
        let earned = BYTE_TIME * u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        self.patience = (self.patience.saturating_sub(began.elapsed()) + earned).min(PATIENCE);
        Ok(Some(bytes))
    }

    /// Reads a form up to the start of its file.
    pub(crate) async fn form(&mut self, request: &S3Request) -> Result<Box<Form>> {
        let mut form = Box::new(Form::new(request.header("content-type").unwrap_or_default())?);
        while !form.has_fields() {
            match self.next().await? {
                Some(piece) => form.push(piece)?,
                None => form.end()?,
            }
        }
        Ok(form)
    }

    /// Drops the rest, because many clients read no answer before they have sent all. Returns whether the
    /// connection can take another request.
    pub(crate) async fn drain(&mut self) -> bool {
        // Some versions of botocore misread the next answer if they have waited in vain, even without a body.
        if self.is_withheld {
            return false;
        }
        let all = async {
            while !self.incoming.is_end_stream() && self.next().await?.is_some() {}
            Ok::<_, Error>(())
        };
        matches!(runtime::timeout(DRAIN_MAX, all).await, Ok(Ok(())))
    }
}

/// The decoded and verified bytes of a body.
pub(crate) struct RequestBody<'r> {
    inflow: &'r mut Inflow,
    undecoded: Bytes,
    unread: Bytes,
    chunks: Option<Chunks>,
    /// The form whose file is the body, and the lengths that its policy allows.
    form: Option<(Box<Form>, RangeInclusive<u64>)>,
    len: u64,
    pub(crate) announced_len: Option<u64>,
    sha256: Option<(Vec<u8>, Context)>,
    md5: Option<Vec<u8>>,
    /// The checksum that the sender states. Without a value, it comes in the trailer.
    stated: Option<(Algorithm, Option<String>)>,
    summing: Summing,
    /// The bytes that were hashed since the last turn.
    hashed_len: usize,
    /// Set once the whole body is verified.
    sums: Option<BodySums>,
}

impl<'r> RequestBody<'r> {
    pub(crate) fn new(request: &S3Request, inflow: &'r mut Inflow, chain: Chain) -> Result<Self> {
        let mut chunks = None;
        let mut sha256 = None;
        match content_hash(request) {
            UNSIGNED => {}
            "STREAMING-UNSIGNED-PAYLOAD-TRAILER" => chunks = Some(Chunks::new(None)),
            "STREAMING-AWS4-HMAC-SHA256-PAYLOAD" | "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER" => {
                chunks = Some(Chunks::new(Some(chain)))
            }
            hex => {
                let hash = HEXLOWER_PERMISSIVE.decode(hex.as_bytes()).unwrap_or_default();
                Code::InvalidArgument.unless(hash.len() == 32, "x-amz-content-sha256 is not valid")?;
                sha256 = Some((hash, Context::new(&SHA256)));
            }
        }
        let decoded_len = request.number("x-amz-decoded-content-length")?;
        let content_len = if chunks.is_none() { inflow.incoming.size_hint().exact() } else { None };
        let announced_len = decoded_len.or(content_len);
        require_short(announced_len.unwrap_or(0))?;
        Ok(Self { chunks, announced_len, sha256, ..Self::plain(request, inflow)? })
    }

    /// The file of a form whose fields have become the headers of `request`.
    pub(crate) fn of_form(
        request: &S3Request,
        inflow: &'r mut Inflow,
        mut form: Box<Form>,
        lengths: RangeInclusive<u64>,
    ) -> Result<Self> {
        let len_min =
            inflow.len.saturating_add(inflow.incoming.size_hint().lower()).saturating_sub(FIELDS_LEN_MAX);
        require_allowed(len_min, &lengths).and(require_short(len_min))?;
        let unread = form.take();
        let mut body = Self { form: Some((form, lengths)), ..Self::plain(request, inflow)? };
        body.count(&unread)?;
        Ok(Self { unread, ..body })
    }

    /// A body of any length, with the checksums that the request states.
    fn plain(request: &S3Request, inflow: &'r mut Inflow) -> Result<Self> {
        let md5 =
            request.header("content-md5").map(|text| BASE64.decode(text.as_bytes()).unwrap_or_default());
        Code::InvalidDigest
            .unless(md5.as_ref().is_none_or(|md5| md5.len() == 16), "Content-MD5 is not valid")?;
        let trailer = request.header("x-amz-trailer").map(Algorithm::named).transpose()?;
        let in_header = |one: Algorithm| Some((one, Some(request.header(one.header())?.to_owned())));
        let mut all = Algorithm::ALL.into_iter().filter_map(in_header).chain(trailer.map(|one| (one, None)));
        let stated = all.next();
        Code::InvalidRequest.unless(all.next().is_none(), "a request may have only one checksum")?;
        let algorithm = stated.as_ref().map(|(algorithm, _)| *algorithm);
        let announced = request.header(ALGORITHM).map(Algorithm::named).transpose()?;
        // Whoever presigns a URL names the algorithm, but does not know the body.
        let is_presigned = request.query.keys().any(|name| name.eq_ignore_ascii_case(ALGORITHM));
        Code::InvalidRequest.unless(
            announced.is_none() || announced == algorithm || is_presigned,
            "x-amz-sdk-checksum-algorithm needs a checksum of that kind, in a header or in the trailer",
        )?;
        let summing = Summing::new(algorithm);
        let (undecoded, unread) = Default::default();
        Ok(Self {
            inflow,
            undecoded,
            unread,
            chunks: None,
            form: None,
            len: 0,
            announced_len: None,
            sha256: None,
            md5,
            stated,
            summing,
            hashed_len: 0,
            sums: None,
        })
    }

    /// Computes this checksum even if the sender states none. Call it before the first read.
    pub(crate) fn sum_with(&mut self, algorithm: Algorithm) -> Result<()> {
        self.summing = Summing::new(Some(algorithm));
        let agrees = self.stated.as_ref().is_none_or(|(stated, _)| *stated == algorithm);
        Code::InvalidRequest
            .unless(agrees, "a part must have the kind of checksum that its upload began with")
    }

    /// Takes a stated checksum that is not about this body.
    pub(crate) fn take_stated(&mut self) -> Option<(Algorithm, String)> {
        let (algorithm, value) = self.stated.take_if(|(_, value)| value.is_some())?;
        Some((algorithm, value?))
    }

    /// Call this before [`RequestBody::next`], outside its timeout: a dropped wait would lose its place.
    async fn await_turn(&mut self) {
        if self.hashed_len >= hashing::SLICE_LEN {
            hashing::take_turn().await;
            self.hashed_len = 0;
        }
    }

    /// The next bytes; none at the end.
    async fn next(&mut self) -> Result<Bytes> {
        while self.sums.is_none() {
            if self.undecoded.is_empty() {
                match self.inflow.next().await? {
                    Some(bytes) => self.undecoded = bytes,
                    None => self.sums = Some(self.verify()?),
                }
                continue;
            }
            let bytes = match (&mut self.chunks, &mut self.form) {
                (Some(chunks), _) => chunks.take(&mut self.undecoded)?,
                (_, Some((form, _))) => {
                    form.push(std::mem::take(&mut self.undecoded)).map(|()| form.take())?
                }
                (None, None) => std::mem::take(&mut self.undecoded),
            };
            self.count(&bytes)?;
            if !bytes.is_empty() {
                return Ok(bytes);
            }
        }
        Ok(Bytes::new())
    }

    /// Adds decoded bytes to the length and the sums.
    fn count(&mut self, bytes: &[u8]) -> Result<()> {
        self.len += bytes.len() as u64;
        require_short(self.len)?;
        self.form.iter().try_for_each(|(_, lengths)| require_allowed(self.len, lengths))?;
        Code::IncompleteBody.unless(
            self.announced_len.is_none_or(|len| self.len <= len),
            "the body is longer than announced",
        )?;
        self.hashed_len += bytes.len();
        self.summing.update(bytes);
        self.sha256.iter_mut().for_each(|(_, hash)| hash.update(bytes));
        Ok(())
    }

    fn verify(&mut self) -> Result<BodySums> {
        if let Some((form, lengths)) = &self.form {
            form.end()?;
            let why = format!("the form's policy needs a file of at least {} bytes", lengths.start());
            Code::EntityTooSmall.unless(lengths.contains(&self.len), &why)?;
        }
        let awaited = self.stated.as_ref().filter(|(_, value)| value.is_none()).map(|(one, _)| one.header());
        let trailer = self.chunks.take().map_or(Ok(None), |chunks| chunks.end(awaited))?;
        Code::IncompleteBody.unless(
            self.announced_len.is_none_or(|len| self.len == len),
            "the body is shorter than announced",
        )?;
        let is_signed = self.sha256.take().is_none_or(|(stated, hash)| hash.finish().as_ref() == stated);
        Code::XAmzContentSHA256Mismatch.unless(is_signed, "the body is not the one that was signed")?;
        let sums = std::mem::take(&mut self.summing).finish();
        Code::BadDigest.unless(
            self.md5.as_ref().is_none_or(|md5| *md5 == sums.md5),
            "Content-MD5 does not match the body",
        )?;
        let computed = sums.checksum.as_ref().map(|(_, sum)| BASE64.encode(sum));
        let matches = self.stated.take().is_none_or(|(_, value)| value.or(trailer) == computed);
        Code::BadDigest.unless(matches, "the checksum does not match the body").map(|()| sums)
    }

    /// The whole body, which may have `len_max` bytes.
    pub(crate) async fn all(&mut self, len_max: u32) -> Result<Vec<u8>> {
        let mut all = Vec::new();
        while self.sums.is_none() {
            let fits = self.announced_len.unwrap_or(self.len) <= u64::from(len_max);
            Code::MaxMessageLengthExceeded.unless(fits, "the body is too long for this request")?;
            self.await_turn().await;
            all.extend_from_slice(&self.next().await?);
        }
        Ok(all)
    }

    /// True once all bytes are verified and read.
    pub(crate) const fn is_over(&self) -> bool {
        self.sums.is_some() && self.unread.is_empty()
    }

    /// Reads until `room` is full, the body is over, or the time is. Returns the number of bytes.
    pub(crate) async fn read(&mut self, room: &mut [u8], until: Instant) -> Result<usize> {
        let mut filled = 0;
        while filled < room.len() && !self.is_over() {
            if self.unread.is_empty() {
                self.await_turn().await;
                let Ok(bytes) = runtime::timeout_at(until, self.next()).await else { break };
                self.unread = bytes?;
            }
            let len = self.unread.len().min(room.len() - filled);
            room[filled..filled + len].copy_from_slice(&self.unread.split_to(len));
            filled += len;
        }
        Ok(filled)
    }

    /// Waits until `len` bytes can be read at once, or all the rest.
    pub(crate) async fn gather(&mut self, len: usize) -> Result<()> {
        let mut all = BytesMut::from(&self.unread[..]);
        while all.len() < len && self.sums.is_none() {
            all.extend_from_slice(&self.next().await?);
        }
        self.unread = all.freeze();
        Ok(())
    }

    pub(crate) fn sums(&self) -> Result<BodySums> {
        self.sums.clone().ok_or_else(|| Code::InternalError.because("the body was not read to its end"))
    }
}

fn require_allowed(len: u64, lengths: &RangeInclusive<u64>) -> Result<()> {
    if len <= *lengths.end() {
        return Ok(());
    }
    Err(Code::EntityTooLarge
        .because(format!("the form's policy allows a file of at most {} bytes", lengths.end())))
}

fn require_short(len: u64) -> Result<()> {
    Code::EntityTooLarge.unless(len <= LEN_MAX, "one request stores at most 5 GiB: use a multipart upload")
}
