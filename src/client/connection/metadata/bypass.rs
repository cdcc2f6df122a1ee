//! [`Bypass`]: a further connection to a metadata server, on which urgent requests pass long ones.
//!
//! Small files and synced writes travel inside updates, and no request can pass the bytes in a socket's
//! buffer. Holds: only a client that has queued many such bytes opens the connection, and no request waits
//! for its handshake. So a server may refuse it.
//! Not here: which requests are urgent (`retry`).

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::FutureExt;

use crate::net::Channel;
use crate::types::ClusterId;

/// Urgent requests pass once long ones have this many bytes: a twentieth of a second at 20 Mbit/s.
const QUEUED_LEN_MIN: usize = 128 << 10;

/// The long requests to one server, and the way past them.
#[derive(Debug, Default)]
pub(super) struct Bypass {
    /// The bytes of the long requests that have no answer yet.
    queued_len: AtomicUsize,
    channel: OnceLock<Channel>,
}

/// A long request, which counts until this value is dropped.
pub(super) struct Counted<'a>(&'a AtomicUsize, usize);

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl Bypass {
    /// Shorter requests are not counted, so that they share no cache line.
    pub(super) const LONG_LEN_MIN: usize = 1 << 10;

    /// Counts a long request. If there are many, begins to connect the channel that `open` makes.
    pub(super) fn count(&self, len: usize, open: impl FnOnce() -> Channel) -> Counted<'_> {
        let queued_len = self.queued_len.fetch_add(len, Ordering::Relaxed) + len;
        if queued_len >= QUEUED_LEN_MIN {
            let channel = self.channel.get_or_init(open);
            if !channel.is_connected() {
                channel.settle().now_or_never();
            }
        }
        Counted(&self.queued_len, len)
    }

    /// The further connection, if it is of use now.
    pub(super) fn channel(&self) -> Option<Channel> {
        let channel = self.channel.get()?;
        let is_needed = self.queued_len.load(Ordering::Relaxed) >= QUEUED_LEN_MIN;
        (is_needed && channel.is_connected()).then(|| channel.clone())
    }

    pub(super) fn set_cluster(&self, cluster: ClusterId) {
        if let Some(channel) = self.channel.get() {
            channel.set_cluster(cluster);
        }
    }
}
