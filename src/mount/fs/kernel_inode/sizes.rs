//! The sizes that the kernel may have for an open file, and the order of the pieces of an append.
//!
//! An append begins at the kernel's size. A piece whose offset lies above it waits for the piece before it.
//! Holds: the offset of a piece gives only its order, never its place in the file. After a piece has failed,
//! no later piece of that call is stored.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::fuse::Errno;
use crate::runtime::{self, Instant};

/// Maximum number of sizes: more than answers about one file are on their way at a time.
const SIZES_MAX: usize = 16;
/// How long a piece waits for an earlier one that the kernel has sent, but no thread has taken up. If none
/// comes, the kernel had a size that the mount did not expect.
const PIECE_PATIENCE: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(in crate::fs) struct Sizes {
    state: Mutex<State>,
    piece_ended: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// Empty if nothing is known.
    sizes: BTreeSet<u64>,
    /// The kernel has no larger size than this. Unlike `sizes`, it falls only with proof.
    bound: u64,
    changed: Option<Instant>,
    /// The offsets of the pieces that have arrived and not ended.
    pieces: Vec<u64>,
    /// The end of a piece that has failed, and why.
    failed: Option<(u64, Errno)>,
}

impl State {
    fn add(&mut self, size: u64) {
        self.sizes.insert(size);
        self.bound = self.bound.max(size);
        if self.sizes.len() > SIZES_MAX {
            self.sizes.pop_first();
        }
        self.changed = Some(runtime::now());
    }

    /// True if no piece before `offset` is to be expected.
    fn begins_at(&self, offset: u64) -> bool {
        self.sizes.contains(&offset) || self.sizes.range(..offset).next().is_none()
    }
}

/// A piece of an append. The next piece waits until this value is dropped.
pub(in crate::fs) struct AppendPiece<'s> {
    sizes: &'s Sizes,
    range: Range<u64>,
    /// What the later pieces of the call fail with.
    error: Option<Errno>,
}

impl AppendPiece<'_> {
    /// Ends the piece with the error of its write, if any.
    pub(in crate::fs) fn end(mut self, error: Option<Errno>) {
        self.error = error;
        if error.is_none() {
            self.sizes.raise(self.range.end);
            self.sizes.add(self.range.end);
        }
    }
}

impl Sizes {
    pub(in crate::fs) fn all(&self) -> BTreeSet<u64> {
        self.state.lock().sizes.clone()
    }

    /// Notes a size that the kernel may have.
    pub(in crate::fs) fn add(&self, size: u64) {
        self.state.lock().add(size);
    }

    /// Notes the size in the answer to a request that arrived at `asked`. Larger sizes are outdated, unless
    /// they were noted meanwhile.
    pub(in crate::fs) fn tell(&self, size: u64, asked: Instant) {
        let mut state = self.state.lock();
        if state.changed.is_none_or(|changed| changed < asked) {
            state.sizes.retain(|other| *other < size);
        }
        state.add(size);
    }

    /// Notes a size that the kernel takes in any case.
    pub(in crate::fs) fn set(&self, size: u64) {
        let mut state = self.state.lock();
        state.sizes.clear();
        state.add(size);
    }

    /// Notes that the kernel raises a smaller size to `end`.
    pub(in crate::fs) fn raise(&self, end: u64) {
        let mut state = self.state.lock();
        if state.sizes.first().is_some_and(|least| *least < end) {
            state.sizes.retain(|other| *other > end);
            state.add(end);
        }
    }

    /// The largest size that the kernel may have.
    pub(in crate::fs) fn bound(&self) -> u64 {
        self.state.lock().bound
    }

    /// Notes that the kernel was seen with at most `size`, while [`Sizes::bound`] was `bound`.
    pub(in crate::fs) fn lowered(&self, bound: u64, size: u64) {
        let mut state = self.state.lock();
        if state.bound == bound {
            state.bound = size;
        }
    }

    /// True if the kernel has no other size than this.
    pub(in crate::fs) fn is_only(&self, size: u64) -> bool {
        let state = self.state.lock();
        state.bound == size && state.sizes.iter().eq([&size])
    }

    /// True if the kernel may have exactly this size.
    pub(in crate::fs) fn may_be(&self, size: u64) -> bool {
        self.state.lock().sizes.contains(&size)
    }

    /// True if this is the largest size that the kernel may have.
    pub(in crate::fs) fn is_largest(&self, size: u64) -> bool {
        self.state.lock().sizes.last() == Some(&size)
    }

    /// True if the kernel may have a smaller size than this one.
    pub(in crate::fs) fn may_be_below(&self, size: u64) -> bool {
        self.state.lock().sizes.first().copied().unwrap_or(0) < size
    }

    /// Waits until the piece of an append that the kernel places at `range` may be stored. Fails with the
    /// error of an earlier piece of the call.
    pub(in crate::fs) async fn turn(&self, range: Range<u64>) -> Result<AppendPiece<'_>, Errno> {
        let offset = range.start;
        self.state.lock().pieces.push(offset);
        // Only its deadline or a kill ends a request without a result.
        let mut piece = AppendPiece { sizes: self, range, error: Some(Errno::TIMEDOUT) };
        loop {
            let ended = self.piece_ended.notified();
            let (is_first, begins, failed) = {
                let state = self.state.lock();
                (state.pieces.iter().all(|other| *other >= offset), state.begins_at(offset), state.failed)
            };
            match failed {
                _ if !is_first => ended.await,
                _ if begins => return Ok(piece),
                Some((end, error)) if end == offset => {
                    piece.error = Some(error);
                    return Err(error);
                }
                _ => {
                    let is_alone = runtime::timeout(PIECE_PATIENCE, ended).await.is_err();
                    if is_alone && self.state.lock().pieces.iter().all(|other| *other >= offset) {
                        return Ok(piece);
                    }
                }
            }
        }
    }
}

impl Drop for AppendPiece<'_> {
    fn drop(&mut self) {
        let mut state = self.sizes.state.lock();
        if let Some(at) = state.pieces.iter().position(|offset| *offset == self.range.start) {
            state.pieces.swap_remove(at);
        }
        state.failed = self.error.map(|error| (self.range.end, error));
        drop(state);
        self.sizes.piece_ended.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pieces of 10 bytes arrive a millisecond apart. Returns the offsets that were stored, in order.
    async fn append(sizes: &Sizes, offsets: &[u64], refused: Option<u64>) -> Vec<u64> {
        let stored = Mutex::new(Vec::new());
        let one = async |delay_ms: u64, offset: u64| {
            runtime::sleep(Duration::from_millis(delay_ms)).await;
            match sizes.turn(offset..offset + 10).await {
                Ok(piece) if refused == Some(offset) => piece.end(Some(Errno::DQUOT)),
                Ok(piece) => {
                    runtime::sleep(2 * PIECE_PATIENCE).await;
                    stored.lock().push(offset);
                    piece.end(None);
                }
                Err(error) => assert_eq!(error, Errno::DQUOT),
            }
        };
        futures::future::join_all((0..).zip(offsets).map(|(delay_ms, offset)| one(delay_ms, *offset))).await;
        stored.into_inner()
    }

    #[tokio::test(start_paused = true)]
    async fn pieces_are_stored_in_the_order_of_their_offsets_up_to_the_first_failure() {
        let sizes = Sizes::default();
        sizes.set(5);
        assert_eq!(append(&sizes, &[25, 15, 35, 5], None).await, [5, 15, 25, 35]);
        assert_eq!(append(&sizes, &[75, 45, 55, 65], Some(55)).await, [45]);
        assert_eq!(append(&sizes, &[110, 100], None).await, [100, 110], "a size that was not expected");
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_outdates_only_the_sizes_from_before_its_request() {
        let sizes = Sizes::default();
        sizes.set(10);
        let asked = runtime::now();
        sizes.raise(20);
        sizes.tell(10, asked);
        assert!(sizes.may_be(20), "the kernel discards an answer that a write has overtaken");
        sizes.tell(0, asked + PIECE_PATIENCE);
        assert!(!sizes.may_be(20) && sizes.may_be_below(1));
    }
}
