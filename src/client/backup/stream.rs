//! The bytes of a backup stream.
//!
//! ```text
//! stream: | "POHMSEND" | version 4 | frame: header | frame: step | ... | frame: end |
//! frame:  | record len 4 | data len 4 | xxh3 of both 8 | record | data | xxh3 of record and data 8 |
//! ```
//!
//! Numbers are little-endian. The seed of a frame's last checksum is a digest of the snapshots' ids and of
//! all earlier steps.
//! Holds: a reader returns only valid steps, each at the place and in the stream for which it was written.
//! Not here: what steps mean (`step`).

use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fmt, io};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, BufReader};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::step::{Action, TreeStep};
use crate::types::snapshots::Snapshot;
use crate::types::{Name, NameError, Timestamp, codec};

const MAGIC: &[u8; 8] = b"POHMSEND";
const VERSION: u32 = 1;
/// Most bytes of a file in one frame: one block.
pub(super) const DATA_LEN_MAX: u64 = 4 << 20;
/// A stream with more gaps cannot be resumed. So many fit an attribute that no quota counts.
const GAPS_MAX: usize = 400;

/// A snapshot, as a stream names it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Origin {
    /// The random id, which copies of the snapshot keep.
    pub id: u128,
    /// The name on the sender.
    pub name: String,
    /// When the sender took the snapshot.
    pub at: Timestamp,
}

impl From<&Snapshot> for Origin {
    fn from(snapshot: &Snapshot) -> Self {
        Self { id: snapshot.id, name: snapshot.name.clone(), at: snapshot.taken }
    }
}

impl Origin {
    /// True for a copy that lacks files, because `pohmelfs backup` could not read them.
    #[must_use]
    pub const fn is_incomplete(&self) -> bool {
        self.id == Snapshot::incomplete_id(self.id)
    }

    /// Such a copy has an id of its own, so that no stream takes it for the whole snapshot.
    #[must_use]
    #[macros::internal]
    pub fn incomplete(&self) -> Self {
        let name = if self.is_incomplete() { self.name.clone() } else { format!("{}-incomplete", self.name) };
        Self { id: Snapshot::incomplete_id(self.id), name, at: self.at }
    }

    /// A copy with the histories of buckets has files that the snapshot's own tree lacks, and so another id.
    pub(super) fn with_shelves(&self) -> Self {
        Self { id: self.id ^ (1 << 127), ..self.clone() }
    }

    /// Whether this copy of `snapshot` has the histories of buckets. `None` if it is no copy of it.
    #[must_use]
    #[macros::internal]
    pub fn has_shelves_of(&self, snapshot: &Snapshot) -> Option<bool> {
        let plain = Self::from(snapshot);
        let is_from = |whole: &Self| [whole.id, whole.incomplete().id].contains(&self.id);
        if is_from(&plain.with_shelves()) { Some(true) } else { is_from(&plain).then_some(false) }
    }

    /// The file at the top of an incomplete copy that names what it lacks. The snapshot itself has no file of
    /// this name, because nobody knew its id before.
    #[macros::internal]
    pub fn list_name(&self) -> Result<Name, NameError> {
        Name::new(format!(".pohmelfs-missing-{:016x}", self.id >> 64))
    }
}

/// What a stream contains.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Header {
    /// The snapshot that the stream makes.
    pub snapshot: Origin,
    /// The snapshot that the receiver must have. `None` for a full stream.
    pub base: Option<Origin>,
    pub(super) start: Position,
}

impl Header {
    pub(super) fn new(snapshot: Origin, base: Option<Origin>) -> Self {
        let ids = [snapshot.id, base.as_ref().map_or(0, |base| base.id)].map(u128::to_le_bytes);
        let stream = xxh3_64(ids.as_flattened());
        Self { snapshot, base, start: Position { stream, step_count: 0, digest: stream } }
    }

    /// True if the stream lacks its first steps, which the receiver has already.
    #[must_use]
    pub const fn is_resumed(&self) -> bool {
        self.start.step_count > 0
    }

    /// Notes the next step. The list of missing files makes the snapshot an incomplete one.
    pub(super) fn follow(&mut self, step: &TreeStep) {
        if let ([name], Action::Make { .. }) = (&step.path[..], &step.action)
            && self.snapshot.list_name().is_ok_and(|list| list == *name)
        {
            self.snapshot = self.snapshot.incomplete();
        }
    }

    /// The first bytes of the stream.
    pub(super) fn encode(&self) -> io::Result<Vec<u8>> {
        Ok([&MAGIC[..], &VERSION.to_le_bytes(), &frame(0, &encode(self)?, &[])?].concat())
    }
}

/// How far a stream has arrived. As text, it is the token with which a sender resumes. The default belongs
/// to no stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    pub(super) stream: u64,
    pub(super) step_count: u64,
    digest: u64,
}

/// What a sender needs to plan the arrived part of a stream again. The digest proves that the gaps are right.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Resumption {
    pub(super) position: Position,
    /// The numbers of the steps at which the sender gave up on a file, in ascending order.
    pub(super) gaps: Vec<u64>,
}

impl Position {
    /// Moves behind a step. Access times do not count, because snapshots do not freeze them.
    pub(super) fn pass(&mut self, step: &TreeStep) -> io::Result<()> {
        let mut action = step.action.clone();
        if let Action::Set(set) = &mut action {
            set.atime = Timestamp(0);
        }
        self.digest = xxh3_64_with_seed(&encode(&(&step.path, action))?, self.digest);
        self.step_count = self.step_count.wrapping_add(1);
        Ok(())
    }

    /// The frame of the next step, or of the end. Moves behind the step.
    pub(super) fn encode(&mut self, step: Option<&TreeStep>, data: &[Bytes]) -> io::Result<Vec<u8>> {
        let frame = frame(self.digest, &encode(&step)?, data)?;
        step.map_or(Ok(()), |step| self.pass(step))?;
        Ok(frame)
    }

    /// A frame with valid checksums around any record.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn seal(self, record: &[u8]) -> io::Result<Vec<u8>> {
        frame(self.digest, record, &[])
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:x}-{:x}", self.stream, self.step_count, self.digest)
    }
}

impl FromStr for Position {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.trim().split('-').map(|part| u64::from_str_radix(part, 16)).collect::<Vec<_>>()[..] {
            [Ok(stream), Ok(step_count), Ok(digest)] => Ok(Self { stream, step_count, digest }),
            _ => Err("give the token that `pohmelfs receive --token PATH` prints"),
        }
    }
}

pub(super) fn encode(value: &impl Serialize) -> io::Result<Vec<u8>> {
    codec::encode(value).map_err(io::Error::other)
}

fn frame(seed: u64, record: &[u8], data: &[Bytes]) -> io::Result<Vec<u8>> {
    let data_len: usize = data.iter().map(Bytes::len).sum();
    let mut frame = Vec::with_capacity(24 + record.len() + data_len);
    for len in [record.len(), data_len] {
        frame.extend(u32::try_from(len).map_err(io::Error::other)?.to_le_bytes());
    }
    frame.extend(xxh3_64(&frame).to_le_bytes());
    frame.extend_from_slice(record);
    data.iter().for_each(|piece| frame.extend_from_slice(piece));
    frame.extend(xxh3_64_with_seed(&frame[16..], seed).to_le_bytes());
    Ok(frame)
}

/// The error for a stream that cannot be used.
pub(super) fn bad(text: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text.into())
}

/// The source of a stream.
pub type Input<'a> = &'a mut (dyn AsyncRead + Send + Unpin);

/// Reads and checks a stream.
pub(super) struct Reader<'a> {
    input: BufReader<Input<'a>>,
    /// The place behind the last step that was returned.
    pub(super) position: Position,
    /// The number of bytes up to that place.
    pub(super) offset: u64,
    consumed: u64,
    /// Set whenever bytes arrive.
    pub(super) has_heard: Arc<AtomicBool>,
    /// See [`Resumption`].
    pub(super) gaps: Vec<u64>,
}

impl<'a> Reader<'a> {
    pub(super) async fn open(input: Input<'a>) -> io::Result<(Header, Self)> {
        let input = BufReader::with_capacity(256 << 10, input);
        let mut reader = Self {
            input,
            position: Position::default(),
            offset: 0,
            consumed: 0,
            has_heard: Arc::default(),
            gaps: Vec::new(),
        };
        if reader.array::<8>().await? != *MAGIC {
            return Err(bad(
                "this is no stream of `pohmelfs send`: if it is compressed, decompress it first",
            ));
        }
        let version = u32::from_le_bytes(reader.array().await?);
        if version != VERSION {
            return Err(bad(format!(
                "the stream has version {version}, and this program reads version {VERSION}: use a later program"
            )));
        }
        let (record, _) = reader.frame().await?;
        let header: Header = codec::decode(&record).map_err(|e| reader.invalid(e))?;
        if header.base.iter().chain([&header.snapshot]).any(|origin| origin.name.contains(char::is_control)) {
            return Err(reader.invalid("the name of a snapshot has control characters"));
        }
        reader.position = header.start;
        reader.offset = reader.consumed;
        Ok((header, reader))
    }

    /// The next step with its bytes; `None` at the end of a whole stream.
    pub(super) async fn next(&mut self) -> io::Result<Option<(TreeStep, Bytes)>> {
        let (record, data) = self.frame().await?;
        let Some(step) = codec::decode::<Option<TreeStep>>(&record).map_err(|e| self.invalid(e))? else {
            return match self.input.read(&mut [0]).await? {
                0 => Ok(None),
                _ => Err(bad("more bytes follow the end of the stream: give one stream at a time")),
            };
        };
        if !step.is_valid() || step.data_len() != data.len() as u64 {
            return Err(self.invalid("a step is out of bounds"));
        }
        if step.is_gap() && self.gaps.len() < GAPS_MAX {
            self.gaps.push(self.position.step_count);
        }
        self.position.pass(&step)?;
        self.offset = self.consumed;
        Ok(Some((step, data)))
    }

    /// Where the record and the data of the last step end in the stream.
    pub(super) const fn body_end(&self) -> u64 {
        self.offset - 8
    }

    async fn frame(&mut self) -> io::Result<(Bytes, Bytes)> {
        let lens: [[u8; 4]; 2] = [self.array().await?, self.array().await?];
        self.check(xxh3_64(lens.as_flattened())).await?;
        let [record_len, data_len] = lens.map(u32::from_le_bytes);
        if u64::from(record_len) > codec::ENCODED_LEN_MAX || u64::from(data_len) > DATA_LEN_MAX {
            return Err(self.invalid("a frame is too long"));
        }
        let mut body = vec![0; (record_len + data_len) as usize];
        self.fill(&mut body).await?;
        self.check(xxh3_64_with_seed(&body, self.position.digest)).await?;
        let mut data = Bytes::from(body);
        Ok((data.split_to(record_len as usize), data))
    }

    async fn check(&mut self, checksum: u64) -> io::Result<()> {
        if self.array::<8>().await? == checksum.to_le_bytes() {
            return Ok(());
        }
        let from = self.offset;
        let to = self.consumed;
        Err(bad(format!("the stream is damaged between bytes {from} and {to}: copy or send it again")))
    }

    async fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.fill(&mut bytes).await?;
        Ok(bytes)
    }

    async fn fill(&mut self, mut bytes: &mut [u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let len = self.input.read(bytes).await?;
            if len == 0 {
                return Err(bad(format!("the stream is cut after {} bytes: send it again", self.consumed)));
            }
            self.has_heard.store(true, Ordering::Relaxed);
            self.consumed += len as u64;
            bytes = &mut bytes[len..];
        }
        Ok(())
    }

    fn invalid(&self, why: impl fmt::Display) -> io::Error {
        bad(format!("the stream is invalid after byte {}, and no sender has made it: {why}", self.offset))
    }
}
