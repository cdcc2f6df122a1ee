//! Tells the health of live bytes that are less safe than their policy says, until they are rewritten.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::wire::message::Trouble;

/// How many such blocks the rewriter of this server knows.
#[derive(Debug, Default)]
pub(crate) struct Exposed(AtomicU64);

impl Exposed {
    /// A crawl begins to count anew, so the number falls to 0 only if it `is_complete`.
    pub(super) fn note(&self, count: u64, is_complete: bool) {
        if count > 0 || is_complete {
            self.0.store(count, Ordering::Relaxed);
        }
    }

    pub(crate) fn trouble(&self) -> Option<Trouble> {
        let count = self.0.load(Ordering::Relaxed);
        (count > 0).then(|| Trouble {
            what: format!("{count} blocks of files have fewer replicas or shards than their policy asks for"),
            hint: "the rewrite adds them: `pohmelfs workers` shows whether it is paused or waits".into(),
        })
    }
}
