//! [`StoreShare`]: while several users write, each may have equally many bytes that are not durable yet.
//!
//! A disk stores the blocks of one client in the order of their arrival. If the disks are slower than the
//! link, a user's share of them is therefore the user's share of the blocks that wait there.
//!
//! Holds: a user who is alone never waits. A block waits only for running uploads of its own user, which need
//! nothing from it, and only while bytes move.
//! Not here: the turns on the link (`flow_control`, `link_share`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::drain::Drain;
use super::fair_semaphore::{FairPermit, FairSemaphore};
use super::link_share::{RIVAL_FOR, turn_while_moving};
use crate::consumer::Consumer;
use crate::runtime::{self, Instant};
use crate::types::BLOCK_LEN_MAX;

/// The long blocks of all users that are not durable yet.
#[derive(Debug, Default)]
pub(super) struct StoreShare(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    drain: Drain,
    users: BTreeMap<u64, User>,
}

#[derive(Debug)]
struct User {
    /// The user's blocks, running or waiting.
    blocks: Drain,
    turns: Arc<FairSemaphore>,
}

impl State {
    /// Gives each user room for what the whole client stores in half a `horizon`, and for a block. The number
    /// of users does not divide it, or those who write little would slow one who writes much.
    fn share_out(&mut self, horizon: Duration, now: Instant) {
        self.users.retain(|_, user| !user.blocks.is_idle_for(RIVAL_FOR, now));
        let has_rivals = self.users.len() > 1;
        let depth =
            if has_rivals { self.drain.depth_for(horizon / 2, BLOCK_LEN_MAX as usize) } else { usize::MAX };
        let room = (depth as u64).saturating_mul(u64::from(BLOCK_LEN_MAX));
        for user in self.users.values() {
            user.turns.set_capacity(room);
        }
    }
}

impl StoreShare {
    /// Adds a block of `len` bytes for the current consumer.
    pub(super) fn begin(&self, len: u64, horizon: Duration) -> SharedStore<'_> {
        let consumer = Consumer::current();
        let now = runtime::now();
        let mut state = self.0.lock();
        state.drain.add(1, now);
        let new = || User { blocks: Drain::default(), turns: Arc::new(FairSemaphore::new(0)) };
        let user = state.users.entry(consumer.user).or_insert_with(new);
        user.blocks.add(1, now);
        let turns = user.turns.clone();
        state.share_out(horizon, now);
        SharedStore { share: self, consumer, turns, len, horizon }
    }
}

/// One block, whose user counts as a rival of the others until it is dropped.
#[derive(Debug)]
pub(super) struct SharedStore<'a> {
    share: &'a StoreShare,
    consumer: Consumer,
    turns: Arc<FairSemaphore>,
    len: u64,
    horizon: Duration,
}

impl SharedStore<'_> {
    /// Waits until the block may be sent. It takes room of its user until the result is dropped.
    pub(super) async fn turn(&self, is_moving: impl Fn() -> bool) -> Option<FairPermit> {
        turn_while_moving(&self.turns, self.consumer, self.len, is_moving).await
    }

    /// Notes that the block is durable.
    pub(super) fn stored(&self) {
        let mut state = self.share.0.lock();
        state.drain.count_time(runtime::now());
        state.drain.moved(self.len);
    }
}

impl Drop for SharedStore<'_> {
    fn drop(&mut self) {
        let now = runtime::now();
        let mut state = self.share.0.lock();
        state.drain.remove(1, now);
        if let Some(user) = state.users.get_mut(&self.consumer.user) {
            user.blocks.remove(1, now);
        }
        state.share_out(self.horizon, now);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    async fn begin(share: &StoreShare, user: u64) -> SharedStore<'_> {
        Consumer::new(user, 0).over(async { share.begin(u64::from(BLOCK_LEN_MAX), SECOND) }).await
    }

    /// How many blocks the user may send at once, up to ten.
    async fn depth_of(share: &StoreShare, user: u64) -> usize {
        let block = begin(share, user).await;
        let turns = Vec::from_iter((0..10).map(|_| block.turn(|| true).now_or_never()));
        turns.iter().flatten().count()
    }

    #[tokio::test(start_paused = true)]
    async fn a_user_has_few_blocks_on_slow_disks_only_beside_another_user() {
        let share = StoreShare::default();
        let first = begin(&share, 1).await;
        runtime::sleep(SECOND).await;
        first.stored();
        assert_eq!(depth_of(&share, 1).await, 10);
        assert_eq!(depth_of(&share, 2).await, 2);
        assert_eq!(depth_of(&share, 1).await, 2, "the other user may only pause");
        runtime::sleep(RIVAL_FOR).await;
        assert_eq!(depth_of(&share, 1).await, 10);
    }
}
