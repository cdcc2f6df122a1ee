//! [`Consumer`]: for whom bytes are moved.
//!
//! The mount and the S3 gateway name the consumer of each request. Transfers take turns by it.
//! Holds: only the order of work depends on it. Work that names nobody belongs to one default consumer, so a
//! client with one user serves its transfers in the order of their arrival.

use crate::runtime;

runtime::task_local! {
    static CONSUMER: Consumer;
}

/// A user, and one of the user's files. The owner of the client chooses the numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Consumer {
    pub(crate) user: u64,
    pub(crate) file: u64,
}

impl Consumer {
    /// Users get equal shares, and the files of a user share the user's.
    #[must_use]
    pub const fn new(user: u64, file: u64) -> Self {
        Self { user, file }
    }

    /// The consumer of the running call.
    #[must_use]
    pub fn current() -> Self {
        CONSUMER.try_with(|consumer| *consumer).unwrap_or_default()
    }

    /// Runs `work` for this consumer. A task that `work` spawns does not inherit it.
    pub fn over<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CONSUMER.scope(self, work)
    }
}
