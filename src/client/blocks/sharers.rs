//! [`Sharers`]: the long sequential reads of a client. They share the memory for read-ahead by user, and then
//! by run.
//!
//! Holds: only the start of a long run takes a lock. The numbers of users and runs are reference counts.
//! Not here: the hard limit of that memory (`budget`).

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::types::BLOCK_LEN_MAX;

/// What a run with a long window holds beyond it: the block that it reads, and the rest of the last one.
const SLACK: u64 = 2 * BLOCK_LEN_MAX as u64;

/// The users and runs that want much of the memory.
#[derive(Debug, Default)]
pub(crate) struct Sharers {
    users: Mutex<BTreeMap<u64, Weak<User>>>,
    /// Each user has a clone of the first, and each run of the second.
    user_count: Arc<()>,
    run_count: Arc<()>,
}

/// Each run of the user has a reference.
#[derive(Debug)]
struct User {
    _counted: Arc<()>,
}

/// One run among the [`Sharers`], until this value is dropped.
#[derive(Debug)]
pub(crate) struct Sharer {
    user: Arc<User>,
    _counted: Arc<()>,
}

impl Sharers {
    pub(crate) fn join(&self, user: u64) -> Sharer {
        let mut users = self.users.lock();
        let known = users.get(&user).and_then(Weak::upgrade);
        let user = known.unwrap_or_else(|| {
            let new = Arc::new(User { _counted: self.user_count.clone() });
            users.retain(|_, other| other.strong_count() > 0);
            users.insert(user, Arc::downgrade(&new));
            new
        });
        Sharer { user, _counted: self.run_count.clone() }
    }

    /// The part of `budget` for the window of one run. A short run is no `sharer` yet.
    pub(crate) fn share_of(&self, sharer: Option<&Sharer>, budget: u64) -> u64 {
        let user_count = clone_count(&self.user_count);
        match sharer {
            Some(sharer) if user_count > 1 => {
                let share = budget / user_count / Arc::strong_count(&sharer.user) as u64;
                // Otherwise the slack of many runs would take the memory of the other users.
                share.saturating_sub(SLACK).max(share / 2)
            }
            _ => budget / clone_count(&self.run_count).max(1),
        }
    }
}

fn clone_count(counter: &Arc<()>) -> u64 {
    Arc::strong_count(counter) as u64 - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_share_the_memory_before_their_runs_do() {
        let sharers = Sharers::default();
        let mibs = |sharer| sharers.share_of(Some(sharer), 64 << 20) >> 20;
        let crowd = [1; 8].map(|user| sharers.join(user));
        assert_eq!(mibs(&crowd[0]), 8);
        let single = sharers.join(2);
        assert_eq!(sharers.share_of(Some(&single), 64 << 20), 24 << 20);
        assert_eq!(mibs(&crowd[0]), 2);
        drop(single);
        assert_eq!(mibs(&crowd[0]), 8);
    }
}
