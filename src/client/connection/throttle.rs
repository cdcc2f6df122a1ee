//! [`Throttle`]: the limit that a command has set on the bytes that its client moves in one direction.
//!
//! Holds: bytes move only when they are paid for, in the order in which they were announced. A caller that
//! waits holds no lock, so a transfer that nobody polls stops no other one.
//! Not here: timeouts. Callers wait for the throttle before their deadlines begin.

use std::io;
use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use crate::runtime::{self, Instant, Pace};
use crate::types::{BLOCK_LEN_MAX, SECTOR_LEN};

/// A piece has the bytes of a tenth of a second, and a pause saves up as many.
const PIECES_PER_SECOND: u32 = 10;

/// Lets everything pass until it gets a rate.
#[derive(Debug, Default)]
pub(crate) struct Throttle(OnceLock<Mutex<Pace>>);

impl Throttle {
    /// Allows `rate` bytes a second from now on.
    pub(crate) fn set_rate(&self, rate: u64) {
        let now = runtime::now();
        let burst = Duration::from_secs(1) / PIECES_PER_SECOND;
        let pace = self.0.get_or_init(|| Mutex::new(Pace::new(rate, burst, now)));
        pace.lock().set_rate(rate, now);
    }

    /// How many bytes should move at once: a power of two, from a sector to a block. `None` without a limit.
    pub(crate) fn piece_len(&self) -> Option<u32> {
        let rate = self.0.get()?.lock().rate();
        let len = u32::try_from(rate / u64::from(PIECES_PER_SECOND)).unwrap_or(u32::MAX);
        Some(1 << len.clamp(SECTOR_LEN, BLOCK_LEN_MAX).ilog2())
    }

    /// Announces `len` bytes, and returns the moment at which they may move. `None` if they need not wait.
    pub(crate) fn reserve(&self, len: usize) -> Option<Instant> {
        let mut pace = self.0.get()?.lock();
        let now = runtime::now();
        pace.take(len as u64, now);
        let wait = pace.wait(now);
        (!wait.is_zero()).then(|| now + wait)
    }

    /// Waits until `len` bytes may move.
    pub(crate) async fn pass(&self, len: usize) {
        if let Some(moment) = self.reserve(len) {
            runtime::sleep_until(moment).await;
        }
    }

    /// Writes `bytes` piece by piece. A buffer of `output` is flushed before each wait, so that it gathers no
    /// burst.
    pub(crate) async fn write(
        &self,
        output: &mut (dyn AsyncWrite + Send + Unpin),
        bytes: &[u8],
    ) -> io::Result<()> {
        let piece_len = self.piece_len().map_or(usize::MAX, |len| len as usize);
        for piece in bytes.chunks(piece_len) {
            if let Some(moment) = self.reserve(piece.len()) {
                output.flush().await?;
                runtime::sleep_until(moment).await;
            }
            output.write_all(piece).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, BufWriter};

    use super::*;

    fn throttle(rate: u64) -> Throttle {
        let throttle = Throttle::default();
        throttle.set_rate(rate);
        throttle
    }

    #[tokio::test(start_paused = true)]
    async fn all_callers_share_one_rate_and_the_first_one_pays_too() {
        let throttle = throttle(1000);
        let began = runtime::now();
        let pass = async |len| {
            throttle.pass(len).await;
            began.elapsed().as_secs()
        };
        assert_eq!(futures::future::join_all([pass(2500), pass(1000), pass(3000)]).await, [2, 3, 6]);
    }

    #[test]
    fn a_piece_lasts_a_tenth_of_a_second_but_has_at_least_a_sector() {
        let lens = [1, 10 << 20, u64::MAX].map(|rate| throttle(rate).piece_len());
        assert_eq!(lens, [Some(SECTOR_LEN), Some(1 << 20), Some(BLOCK_LEN_MAX)]);
        assert_eq!(Throttle::default().piece_len(), None);
        assert_eq!(Throttle::default().reserve(usize::MAX), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_write_leaves_in_pieces_even_through_a_buffer() {
        let throttle = throttle(SECTOR_LEN.into());
        let bytes = vec![7; 3 * SECTOR_LEN as usize];
        let (near, mut far) = tokio::io::duplex(bytes.len());
        let mut output = BufWriter::with_capacity(2 * bytes.len(), near);
        let began = runtime::now();
        let write = async {
            throttle.write(&mut output, &bytes).await.unwrap();
            output.flush().await.unwrap();
        };
        let read = async {
            let mut seconds = Vec::new();
            let mut piece = vec![0; SECTOR_LEN as usize];
            for _ in 0..3 {
                far.read_exact(&mut piece).await.unwrap();
                seconds.push(began.elapsed().as_secs());
            }
            seconds
        };
        assert_eq!(futures::future::join(write, read).await.1, [0, 1, 2]);
    }
}
