//! Tells the health what the rewriter and the destager of this server have left undone.

use std::sync::atomic::{AtomicU64, Ordering};

use indicatif::HumanBytes;

use crate::wire::health::{Finding, HealthCode};

/// Fewer bytes of waiting inline writes are not worth a note.
const STAGED_MIN: u64 = 256 << 10;

#[derive(Debug, Default)]
pub(crate) struct Arrears {
    /// The blocks whose live bytes are less safe than their policy says.
    exposed_count: AtomicU64,
    /// The rewrites that would free dead bytes, but cannot run.
    dead_count: AtomicU64,
    /// The bytes of inline writes, while they cannot be destaged.
    staged_len: AtomicU64,
}

impl Arrears {
    /// A crawl begins to count anew, so a number falls to 0 only if it `is_complete`.
    pub(super) fn note(&self, exposed_count: u64, dead_count: u64, is_complete: bool) {
        for (counter, count) in [(&self.exposed_count, exposed_count), (&self.dead_count, dead_count)] {
            if count > 0 || is_complete {
                counter.store(count, Ordering::Relaxed);
            }
        }
    }

    pub(super) fn note_staged(&self, len: u64) {
        self.staged_len.store(len, Ordering::Relaxed);
    }

    pub(crate) fn findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        if let count @ 1.. = self.exposed_count.load(Ordering::Relaxed) {
            findings.push(Finding::new(
                HealthCode::BlocksBelowPolicy,
                format!("{count} blocks of files have fewer replicas or shards than their policy asks for"),
                "the rewrite adds them: `pohmelfs workers` shows whether it is paused or waits",
            ));
        }
        if let count @ 1.. = self.dead_count.load(Ordering::Relaxed) {
            findings.push(Finding::new(
                HealthCode::DeadBytesWaiting,
                format!(
                    "the compaction of {count} blocks waits, so the dead bytes of overwrites fill the disks"
                ),
                "`pohmelfs workers` shows why. If it only waits for absent servers, it goes on without them \
                 once less than 10 % of the space is free",
            ));
        }
        if let len @ STAGED_MIN.. = self.staged_len.load(Ordering::Relaxed) {
            findings.push(Finding::new(
                HealthCode::InlineWritesWaiting,
                format!("{} of inline writes cannot leave the metadata", HumanBytes(len)),
                "they need the job `rewrite`, and a write quorum of data servers with room: see `pohmelfs workers`",
            ));
        }
        findings
    }
}
