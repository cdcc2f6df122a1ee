//! Frames, the units that cross a socket: each is a request, a reply, an error or a cancellation.
//!
//! `net` encodes and decodes them. After its header, a frame has two parts: `meta`, the encoded message, and
//! `payload`, raw bytes that are sent with the message. All numbers are little endian:
//!
//! ```text
//!    0       4         6      8       10         12           20            24         28            32
//!    | magic | version | kind | flags | 0        | request id | deadline ms | meta len | payload len |
//!    | PHMF  | u16     | u16  | u16   | u16      | u64        | u32         | u32      | u32         |
//!    32         36            40           44
//!    | meta crc | payload crc | header crc |  meta ...  |  payload ...  |
//!    | u32      | u32         | of 0..40   |
//! ```
//!
//! Holds: a length is compared with its limit before memory is allocated for it; bytes are handed out only
//! after their checksum (crc32c) was verified, except payloads once [`Decoder::leave_payloads`] was called; a
//! payload is a slice of the buffer into which it was read, never a copy. The header is the same in every
//! protocol version, so that peers without a common version can still tell each other why they disconnect.

use bytes::{Buf, Bytes, BytesMut};

use crate::types::{Checksum, codec};

/// First bytes of every frame.
pub const MAGIC: [u8; 4] = *b"PHMF";
/// Length of a header, in bytes.
pub const HEADER_LEN: usize = 44;
/// The maximum length of a frame's `meta` part, in bytes. It equals the limit of the codec.
#[allow(clippy::cast_possible_truncation, reason = "checked below")]
pub const META_LEN_MAX: u32 = codec::ENCODED_LEN_MAX as u32;
const _: () = assert!(META_LEN_MAX as u64 == codec::ENCODED_LEN_MAX);
/// The maximum length of a payload, in bytes: the longest block, plus 64 KiB for bytes that may come before
/// the block.
pub const PAYLOAD_LEN_MAX: u32 = crate::types::BLOCK_LEN_MAX + (64 << 10);
/// Maximum number of requests with [`Flags::WAITS`] at a time on one connection. If the programs of a mount
/// wait for more locks than this, the mount polls for the remaining locks.
pub const WAITS_MAX: u32 = 4096;
/// Kind of the first frame in each direction. Kinds of messages start at 0x100.
pub const KIND_HELLO: u16 = 1;
/// Kind of an empty reply with request id 0. It says that requests of the connection wait in a queue that
/// moves.
pub const KIND_PROGRESS: u16 = 2;

/// The flags of a frame. Together with its kind they say what it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flags(pub u16);

impl Flags {
    /// A request: no flag at all.
    pub const REQUEST: Self = Self(0);
    /// Answers the request with the same id.
    pub const RESPONSE: Self = Self(1);
    /// With `RESPONSE`: the `meta` part is an encoded [`super::RpcError`]. With request id 0 the error is
    /// about the whole connection.
    pub const ERROR: Self = Self(2);
    /// The request with this id is no longer wanted. This frame is not answered.
    pub const CANCEL: Self = Self(4);
    /// A request that gets no answer.
    pub const ONE_WAY: Self = Self(8);
    /// A request that waits for something to happen (since protocol version 2). It takes no credit; such
    /// requests have a limit of their own, [`WAITS_MAX`].
    pub const WAITS: Self = Self(16);

    const KNOWN: u16 = 1 | 2 | 4 | 8 | 16;

    /// True if all flags of `other` are set.
    #[must_use]
    pub const fn has(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    /// The union of both sets of flags.
    #[must_use]
    pub const fn and(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

/// The fields of a header, except the magic and the header's own checksum, which [`Header::encode`] adds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Protocol version of the sender; in a hello, the newest that it speaks.
    pub version: u16,
    /// The kind of the message in the frame's `meta` part.
    pub kind: u16,
    /// The flags of the frame.
    pub flags: Flags,
    /// Chosen by the caller and repeated in the answer. Unique among the requests in flight on the
    /// connection.
    pub id: u64,
    /// Milliseconds from sending until the caller stops waiting.
    pub deadline_ms: u32,
    /// Length of the `meta` part, in bytes.
    pub meta_len: u32,
    /// Length of the payload, in bytes.
    pub payload_len: u32,
    /// crc32c of the `meta` part.
    pub meta_crc: u32,
    /// crc32c of the payload.
    pub payload_crc: u32,
}

/// Why bytes are not a valid frame. The connection cannot continue after such an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The bytes do not begin with [`MAGIC`]: the peer speaks another protocol.
    #[error("it does not begin with PHMF: the peer speaks another protocol")]
    Magic,
    /// The bytes begin like an HTTP response.
    #[error("it is an HTTP response")]
    Http,
    /// The header was changed on its way.
    #[error("the checksum of its header is wrong")]
    HeaderChecksum,
    /// Flags that do not exist, or that exclude each other.
    #[error("its flags {0:#x} are not valid")]
    Flags(u16),
    /// The `meta` part is longer than allowed.
    #[error("the frame's meta part has {len} bytes, but kind {kind:#x} allows at most {max}")]
    MetaTooLong {
        /// Kind of the frame.
        kind: u16,
        /// Its length.
        len: u32,
        /// The largest length allowed.
        max: u32,
    },
    /// The payload is longer than allowed.
    #[error("the frame's payload has {len} bytes, but kind {kind:#x} allows at most {max}")]
    PayloadTooLong {
        /// Kind of the frame.
        kind: u16,
        /// Its length.
        len: u32,
        /// The largest length allowed.
        max: u32,
    },
    /// The `meta` part was changed on its way.
    #[error("the checksum of the frame's meta part is wrong")]
    MetaChecksum,
    /// The payload was changed on its way.
    #[error("the checksum of its payload is wrong")]
    PayloadChecksum,
    /// A frame that is not allowed here: a second hello, a reply to a server, a request id used twice.
    #[error("the frame is not allowed here: {0}")]
    OutOfPlace(&'static str),
}

/// Gives the maximum lengths of meta and payload for a kind of frame, in bytes. The limits of the protocol
/// apply too.
pub type FrameLimit = fn(kind: u16) -> (u32, u32);

/// Allows everything that the protocol allows.
#[must_use]
pub fn widest(_kind: u16) -> (u32, u32) {
    (META_LEN_MAX, PAYLOAD_LEN_MAX)
}

/// The error for bytes that do not begin with [`MAGIC`].
fn foreign(bytes: &[u8]) -> FrameError {
    if bytes.starts_with(b"HTTP") { FrameError::Http } else { FrameError::Magic }
}

impl Header {
    /// The header for a frame with `meta` and `payload`; `None` if one of them is longer than the protocol
    /// allows.
    #[must_use]
    pub fn over(version: u16, kind: u16, flags: Flags, id: u64, meta: &[u8], payload: &[u8]) -> Option<Self> {
        Self::knowing(version, kind, flags, id, meta, payload, None)
    }

    /// Like [`Header::over`]. If the checksum of the payload is given, it is not computed again.
    #[must_use]
    pub fn knowing(
        version: u16,
        kind: u16,
        flags: Flags,
        id: u64,
        meta: &[u8],
        payload: &[u8],
        payload_crc: Option<u32>,
    ) -> Option<Self> {
        let meta_len = u32::try_from(meta.len()).ok().filter(|&len| len <= META_LEN_MAX)?;
        let payload_len = u32::try_from(payload.len()).ok().filter(|&len| len <= PAYLOAD_LEN_MAX)?;
        Some(Self {
            version,
            kind,
            flags,
            id,
            deadline_ms: 0,
            meta_len,
            payload_len,
            meta_crc: crc32c::crc32c(meta),
            payload_crc: payload_crc.unwrap_or_else(|| Checksum::of(payload).0),
        })
    }

    /// The bytes of the header.
    #[must_use]
    pub fn encode(&self) -> [u8; HEADER_LEN] {
        let mut out = [0; HEADER_LEN];
        out[0..4].copy_from_slice(&MAGIC);
        out[4..6].copy_from_slice(&self.version.to_le_bytes());
        out[6..8].copy_from_slice(&self.kind.to_le_bytes());
        out[8..10].copy_from_slice(&self.flags.0.to_le_bytes());
        out[12..20].copy_from_slice(&self.id.to_le_bytes());
        out[20..24].copy_from_slice(&self.deadline_ms.to_le_bytes());
        out[24..28].copy_from_slice(&self.meta_len.to_le_bytes());
        out[28..32].copy_from_slice(&self.payload_len.to_le_bytes());
        out[32..36].copy_from_slice(&self.meta_crc.to_le_bytes());
        out[36..40].copy_from_slice(&self.payload_crc.to_le_bytes());
        let crc = crc32c::crc32c(&out[..40]);
        out[40..44].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes a header and checks its lengths against their limits.
    ///
    /// # Errors
    /// The rule that the header breaks.
    pub fn decode(bytes: &[u8; HEADER_LEN], limit: FrameLimit) -> Result<Self, FrameError> {
        let mut rest = &bytes[..];
        if rest[..4] != MAGIC {
            return Err(foreign(rest));
        }
        if crc32c::crc32c(&rest[..40]).to_le_bytes() != rest[40..44] {
            return Err(FrameError::HeaderChecksum);
        }
        rest.advance(4);
        let version = rest.get_u16_le();
        let kind = rest.get_u16_le();
        let flags = Flags(rest.get_u16_le());
        rest.advance(2);
        let header = Self {
            version,
            kind,
            flags,
            id: rest.get_u64_le(),
            deadline_ms: rest.get_u32_le(),
            meta_len: rest.get_u32_le(),
            payload_len: rest.get_u32_le(),
            meta_crc: rest.get_u32_le(),
            payload_crc: rest.get_u32_le(),
        };
        let lonely_error = flags.has(Flags::ERROR) && !flags.has(Flags::RESPONSE);
        if flags.0 & !Flags::KNOWN != 0 || lonely_error {
            return Err(FrameError::Flags(flags.0));
        }
        let (meta_max, payload_max) = limit(kind);
        let meta_max = meta_max.min(META_LEN_MAX);
        let payload_max = payload_max.min(PAYLOAD_LEN_MAX);
        if header.meta_len > meta_max {
            return Err(FrameError::MetaTooLong { kind, len: header.meta_len, max: meta_max });
        }
        if header.payload_len > payload_max {
            return Err(FrameError::PayloadTooLong { kind, len: header.payload_len, max: payload_max });
        }
        Ok(header)
    }

    /// Bytes of meta and payload together.
    #[must_use]
    pub fn body_len(&self) -> usize {
        self.meta_len as usize + self.payload_len as usize
    }
}

/// A complete frame. The decoder has verified its checksums, with one exception: after
/// [`Decoder::leave_payloads`], the payload is not verified. `meta` and `payload` are slices of the buffer
/// into which they were read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// Its header.
    pub header: Header,
    /// Encoded message.
    pub meta: Bytes,
    /// Raw bytes sent with the message.
    pub payload: Bytes,
}

/// Takes frames from the front of a buffer as bytes arrive.
#[derive(Clone, Debug)]
pub struct Decoder {
    limit: FrameLimit,
    leaves_payloads: bool,
    header: Option<Header>,
}

impl Decoder {
    /// A decoder at the start of a frame.
    #[must_use]
    pub fn new(limit: FrameLimit) -> Self {
        Self { limit, leaves_payloads: false, header: None }
    }

    /// Changes the limits, from the next header on.
    pub fn set_limit(&mut self, limit: FrameLimit) {
        self.limit = limit;
    }

    /// From now on the checksums of payloads are not checked here: the receiver checks the payloads in
    /// another way.
    pub fn leave_payloads(&mut self) {
        self.leaves_payloads = true;
    }

    /// Takes the next frame from the front of `buffer`; `None` while it is incomplete.
    ///
    /// # Errors
    /// The rule that the bytes break. The decoder cannot be used after that. If the header was right,
    /// [`Decoder::id`] gives the id of the request.
    pub fn next(&mut self, buffer: &mut BytesMut) -> Result<Option<Frame>, FrameError> {
        let header = match self.header {
            Some(header) => header,
            None => {
                let Some(bytes) = buffer.first_chunk::<HEADER_LEN>() else {
                    // Check the magic early: another protocol, or noise, may never send a full header.
                    let seen = buffer.len().min(MAGIC.len());
                    return if buffer[..seen] == MAGIC[..seen] { Ok(None) } else { Err(foreign(buffer)) };
                };
                let header = Header::decode(bytes, self.limit)?;
                buffer.advance(HEADER_LEN);
                self.header = Some(header);
                header
            }
        };
        if buffer.len() < header.body_len() {
            return Ok(None);
        }
        let body = buffer.split_to(header.body_len()).freeze();
        self.whole(header, body).map(Some)
    }

    /// Completes the current frame with `body`, which must be its whole body. Call this if the body was read
    /// into a buffer of its own, and not into the buffer of [`Decoder::next`].
    ///
    /// # Errors
    /// Those of [`Decoder::next`], and [`FrameError::OutOfPlace`] if no body of this length is expected.
    pub fn finish(&mut self, body: Bytes) -> Result<Frame, FrameError> {
        match self.header {
            Some(header) if header.body_len() == body.len() => self.whole(header, body),
            _ => Err(FrameError::OutOfPlace("a body without its header")),
        }
    }

    fn whole(&mut self, header: Header, mut body: Bytes) -> Result<Frame, FrameError> {
        let meta = body.split_to(header.meta_len as usize);
        if crc32c::crc32c(&meta) != header.meta_crc {
            return Err(FrameError::MetaChecksum);
        }
        if !self.leaves_payloads && Checksum::of(&body).0 != header.payload_crc {
            return Err(FrameError::PayloadChecksum);
        }
        self.header = None;
        Ok(Frame { header, meta, payload: body })
    }

    /// Number of bytes that `buffer` still lacks before [`Decoder::next`] can continue.
    #[must_use]
    pub fn lacking(&self, buffer: &BytesMut) -> usize {
        self.header.map_or(HEADER_LEN, |h| h.body_len()).saturating_sub(buffer.len())
    }

    /// The header of the current frame, once it has arrived.
    #[must_use]
    pub fn header(&self) -> Option<&Header> {
        self.header.as_ref()
    }

    /// The request id of the current frame, once its header has arrived.
    #[must_use]
    pub fn id(&self) -> Option<u64> {
        self.header.map(|header| header.id)
    }

    /// True in the middle of a frame, when the peer has to send the rest.
    #[must_use]
    pub fn is_amid(&self, buffer: &BytesMut) -> bool {
        self.header.is_some() || !buffer.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sample() -> (Header, &'static [u8], &'static [u8]) {
        let meta = &b"meta"[..];
        let payload = &b"payload"[..];
        let mut header =
            Header::over(1, 0x300, Flags::REQUEST, 0x0102_0304_0506_0708, meta, payload).unwrap();
        header.deadline_ms = 1500;
        (header, meta, payload)
    }

    fn bytes_of(header: &Header, meta: &[u8], payload: &[u8]) -> BytesMut {
        let mut out = BytesMut::from(&header.encode()[..]);
        out.extend_from_slice(meta);
        out.extend_from_slice(payload);
        out
    }

    #[test]
    fn the_bytes_of_a_frame_never_change() {
        let (header, meta, payload) = sample();
        let hex: String = bytes_of(&header, meta, payload).iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(
            hex,
            concat!(
                "50484d46",
                "0100",
                "0003",
                "0000",
                "0000",
                "0807060504030201",
                "dc050000",
                "04000000",
                "07000000",
                "9510071b",
                "7069e3f4",
                "bf68cc8c",
                "6d657461",
                "7061796c6f6164",
            )
        );
    }

    #[test]
    fn a_frame_that_arrives_byte_by_byte_is_returned_only_when_complete() {
        let (header, meta, payload) = sample();
        let bytes = bytes_of(&header, meta, payload);
        let mut decoder = Decoder::new(widest);
        let mut buffer = BytesMut::new();
        for (i, &byte) in bytes.iter().enumerate() {
            assert_eq!(decoder.next(&mut buffer), Ok(None), "after {i} bytes");
            assert!(decoder.lacking(&buffer) > 0);
            buffer.extend_from_slice(&[byte]);
        }
        let frame = decoder.next(&mut buffer).unwrap().unwrap();
        assert_eq!(frame.header, header);
        assert_eq!((&frame.meta[..], &frame.payload[..]), (meta, payload));
        assert!(!decoder.is_amid(&buffer));
    }

    #[test]
    fn a_body_read_into_its_own_buffer_makes_the_same_frame() {
        let (header, meta, payload) = sample();
        let body = Bytes::from([meta, payload].concat());
        let mut decoder = Decoder::new(widest);
        let early = decoder.finish(body.clone());
        std::assert_matches!(early, Err(FrameError::OutOfPlace(_)));
        assert_eq!(decoder.next(&mut BytesMut::from(&header.encode()[..])), Ok(None));
        assert_eq!(decoder.header(), Some(&header));
        std::assert_matches!(decoder.finish(body.slice(1..)), Err(FrameError::OutOfPlace(_)));
        let frame = decoder.finish(body).unwrap();
        assert_eq!((&frame.meta[..], &frame.payload[..]), (meta, payload));
        assert!(!decoder.is_amid(&BytesMut::new()));
        let mut decoder = Decoder::new(widest);
        assert_eq!(decoder.next(&mut BytesMut::from(&header.encode()[..])), Ok(None));
        let damaged = Bytes::from([meta, b"pAyload"].concat());
        assert_eq!(decoder.finish(damaged), Err(FrameError::PayloadChecksum));
    }

    #[test]
    fn every_flipped_bit_is_noticed() {
        let (header, meta, payload) = sample();
        let good = bytes_of(&header, meta, payload);
        for bit in 0..good.len() * 8 {
            let mut bytes = good.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let error = Decoder::new(widest).next(&mut bytes).unwrap_err();
            let expected = match bit / 8 {
                0..4 => FrameError::Magic,
                4..44 => FrameError::HeaderChecksum,
                44..48 => FrameError::MetaChecksum,
                _ => FrameError::PayloadChecksum,
            };
            assert_eq!(error, expected, "bit {bit}");
        }
    }

    #[test]
    fn a_payload_that_the_receiver_checks_arrives_unchecked() {
        let (header, meta, payload) = sample();
        let mut bytes = bytes_of(&header, meta, payload);
        let end = bytes.len() - 1;
        bytes[end] ^= 1;
        let mut decoder = Decoder::new(widest);
        decoder.leave_payloads();
        let frame = decoder.next(&mut bytes.clone()).unwrap().unwrap();
        assert_eq!(frame.payload[..], bytes[end + 1 - payload.len()..]);
        // The `meta` part is verified nevertheless.
        bytes[HEADER_LEN] ^= 1;
        let mut decoder = Decoder::new(widest);
        decoder.leave_payloads();
        assert_eq!(decoder.next(&mut bytes), Err(FrameError::MetaChecksum));
    }

    #[test]
    fn too_large_lengths_are_refused_before_their_bytes_arrive() {
        let (header, ..) = sample();
        let decode = |header: Header, limit| Header::decode(&header.encode(), limit);
        let long_meta = Header { meta_len: META_LEN_MAX + 1, ..header };
        std::assert_matches!(decode(long_meta, widest), Err(FrameError::MetaTooLong { .. }));
        let long_payload = Header { payload_len: PAYLOAD_LEN_MAX + 1, ..header };
        std::assert_matches!(decode(long_payload, widest), Err(FrameError::PayloadTooLong { .. }));
        let edge = Header { meta_len: META_LEN_MAX, payload_len: PAYLOAD_LEN_MAX, ..header };
        assert!(decode(edge, widest).is_ok());
        assert!(decode(edge, |_| (u32::MAX, u32::MAX)).is_ok());
        std::assert_matches!(decode(header, |_| (3, 7)), Err(FrameError::MetaTooLong { .. }));
        std::assert_matches!(decode(header, |_| (4, 6)), Err(FrameError::PayloadTooLong { .. }));
        std::assert_matches!(
            decode(Header { flags: Flags(32), ..header }, widest),
            Err(FrameError::Flags(32))
        );
        std::assert_matches!(
            decode(Header { flags: Flags::ERROR, ..header }, widest),
            Err(FrameError::Flags(2))
        );
        assert!(Header::over(1, 1, Flags::REQUEST, 1, &[], &vec![0; PAYLOAD_LEN_MAX as usize + 1]).is_none());
    }

    proptest! {
        #[test]
        fn any_bytes_give_frames_or_an_error(bytes: Vec<u8>, magic: bool) {
            let mut buffer = BytesMut::new();
            if magic {
                buffer.extend_from_slice(&MAGIC);
            }
            buffer.extend_from_slice(&bytes);
            let mut decoder = Decoder::new(widest);
            while let Ok(Some(_)) = decoder.next(&mut buffer) {}
        }

        #[test]
        fn a_frame_is_decoded_however_its_bytes_are_split(
            meta: Vec<u8>, payload: Vec<u8>, kind: u16, id: u64, cut in 1usize..64,
        ) {
            let header = Header::over(1, kind, Flags::RESPONSE, id, &meta, &payload).unwrap();
            let bytes = bytes_of(&header, &meta, &payload);
            let mut decoder = Decoder::new(widest);
            let mut buffer = BytesMut::new();
            let mut found = Vec::new();
            for piece in bytes.chunks(cut) {
                buffer.extend_from_slice(piece);
                while let Some(frame) = decoder.next(&mut buffer).unwrap() {
                    found.push(frame);
                }
            }
            prop_assert_eq!(found, vec![Frame { header, meta: meta.into(), payload: payload.into() }]);
        }
    }
}
