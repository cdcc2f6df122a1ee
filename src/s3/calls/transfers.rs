//! Moves the bytes of objects between the cluster and clients of any speed.
//!
//! Holds: a slow client does not keep the memory that all transfers share. A reader that falls behind gives
//! back what was fetched for it, and then gets short ranges. A slow writer ends its block early while others
//! wait for memory. Either waits for its connection with less than 1 MiB of its own.

use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use crate::bucket::Look;
use crate::client::{BlockReader, BlockWriter, Client, ClientError, Draft, FileSurvey};
use crate::protocol::body::RequestBody;
use crate::protocol::error::Result;
use crate::runtime::{self, Buffer};
use crate::types::INLINE_LEN_MAX;

/// Bytes move to and from a slow client in slices of this length.
const SLICE_LEN: usize = 256 << 10;
/// A reader must take a slice in this time.
const SLICE_TIME: Duration = Duration::from_mins(2);
/// For how long fetched blocks wait for a reader. Each byte that it takes gives [`BYTE_TIME`] of it back.
const READER_PATIENCE: Duration = Duration::from_millis(500);
/// 8 MB a second.
const BYTE_TIME: Duration = Duration::from_nanos(125);
/// A reader that takes a range of this length in time gets all the rest.
const WINDOW_MAX: u64 = 16 << 20;
/// For how long a block is filled while others wait for memory.
const WRITER_PATIENCE: Duration = Duration::from_secs(1);

/// Stores a body for the key of `look`.
pub(super) async fn store(client: &Client, body: &mut RequestBody<'_>, look: &Look) -> Result<Draft> {
    let dir = look.parent().0;
    let mut draft = client.draft_from(Arriving { body: &mut *body, client }, dir).await?;
    while !body.is_over() {
        body.gather(SLICE_LEN).await?;
        draft.extend(Arriving { body: &mut *body, client }, dir).await?;
    }
    Ok(draft.finish(&look.dirs()).await?)
}

/// The bytes of a body, until it ends or is too slow.
struct Arriving<'a, 'r> {
    body: &'a mut RequestBody<'r>,
    client: &'a Client,
}

impl BlockReader for Arriving<'_, '_> {
    async fn fill(&mut self, mut room: Buffer, mut filled: usize) -> io::Result<(Buffer, usize)> {
        while filled < room.len() && !self.body.is_over() {
            let until = runtime::now() + WRITER_PATIENCE;
            filled += self.body.read(&mut room[filled..], until).await.map_err(io::Error::other)?;
            if filled > INLINE_LEN_MAX && self.client.is_short_of_memory() {
                break;
            }
        }
        Ok((room, filled))
    }
}

/// The way of an object's bytes to the connection.
pub(super) struct Outflow {
    sender: mpsc::Sender<Result<Bytes>>,
    /// A slice keeps its whole block in memory. So only a few reads may send slices, and others send copies.
    sharing: Option<OwnedSemaphorePermit>,
    round: Round,
}

/// What the reader has done with one range.
#[derive(Default)]
struct Round {
    taken: u64,
    waited: Duration,
    /// The used part of [`READER_PATIENCE`].
    lag: Duration,
    is_behind: bool,
}

impl Outflow {
    pub(super) fn new(sender: mpsc::Sender<Result<Bytes>>, sharing: Option<OwnedSemaphorePermit>) -> Self {
        Self { sender, sharing, round: Round::default() }
    }

    pub(super) async fn send(
        mut self,
        survey: &FileSurvey,
        mut range: Range<u64>,
    ) -> std::result::Result<(), ClientError> {
        let mut window = u64::MAX;
        loop {
            let end = range.end.min(range.start.saturating_add(window));
            range.start = match survey.get(range.start..end, &mut self).await {
                Err(_) if self.round.is_behind => range.start + self.round.taken,
                got => got.map(|()| end)?,
            };
            if range.is_empty() {
                return Ok(());
            }
            let round = std::mem::take(&mut self.round);
            let began = runtime::now();
            let room = runtime::timeout(SLICE_TIME, self.sender.reserve()).await;
            let room = room.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?;
            drop(room.map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?);
            window = next_window(window, round.taken, round.waited + began.elapsed());
        }
    }
}

/// How many bytes to fetch next for a reader that has needed `waited` for `taken` bytes: what it takes in
/// half the patience. A window at most doubles, because the buffers of a connection empty in bursts.
fn next_window(window: u64, taken: u64, waited: Duration) -> u64 {
    let in_time = u128::from(taken) * (READER_PATIENCE / 2).as_micros() / waited.as_micros().max(1);
    let next = u64::try_from(in_time).unwrap_or(u64::MAX).min(window.saturating_mul(2));
    if next > WINDOW_MAX { u64::MAX } else { next.max(SLICE_LEN as u64) }
}

impl BlockWriter for &mut Outflow {
    async fn take(&mut self, mut bytes: Bytes) -> io::Result<()> {
        let Outflow { sender, sharing, round } = &mut **self;
        while !bytes.is_empty() {
            let began = runtime::now();
            let room = runtime::timeout(READER_PATIENCE.saturating_sub(round.lag), sender.reserve()).await;
            let waited = began.elapsed();
            let slice = bytes.split_to(bytes.len().min(SLICE_LEN));
            round.waited += waited;
            round.is_behind = room.is_err();
            let room = room.map_err(|_| io::ErrorKind::TimedOut)?.map_err(|_| io::ErrorKind::BrokenPipe)?;
            let earned = BYTE_TIME * u32::try_from(slice.len()).unwrap_or(u32::MAX);
            round.lag = (round.lag + waited).saturating_sub(earned);
            round.taken += slice.len() as u64;
            room.send(Ok(if sharing.is_some() { slice } else { Bytes::copy_from_slice(&slice) }));
        }
        Ok(())
    }

    async fn end(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_follows_the_speed_of_its_reader() {
        let slice = SLICE_LEN as u64;
        let second = Duration::from_secs(1);
        assert_eq!(next_window(u64::MAX, 16 << 10, second), slice);
        assert_eq!(next_window(u64::MAX, 4 << 20, second), 1 << 20);
        assert_eq!(next_window(slice, slice, Duration::ZERO), 2 * slice);
        assert_eq!(next_window(WINDOW_MAX, WINDOW_MAX, Duration::ZERO), u64::MAX);
    }
}
