//! Gives the verdicts on mapped pages: they rely on a lock if one of its holders may have changed them.
//!
//! A holder that has a writable shared mapping of the file counts. So does one that may have had such a
//! mapping, unless it has an alibi: from Linux 6.16 on, the end of a mapping waits for the write-back of its
//! pages. So a process without a mapping that does not wait has no bytes in a page that is still unanswered.
//! Holds: each verdict rests on looks that began after its case was opened. (Decision 0098.)

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use super::Tracer;
use crate::fs::fence::family::ProcessId;
use crate::fs::fence::proc::{Memory, Wanted};
use crate::runtime;
use crate::types::InodeId;

/// How often the busy threads of a process are looked at before it has no alibi, and the pause in between.
const ALIBI_LOOKS: usize = 10;
const ALIBI_PAUSE: Duration = Duration::from_millis(20);
/// A thread that gains this many ticks of user time has left the kernel. One tick may be a rounding.
const ALIBI_TICKS: u64 = 2;

impl Tracer {
    /// Says whether this kernel ends a mapping only after its pages are written back.
    pub(in crate::fs) fn set_unmap_waits(&self, waits: bool) {
        self.unmap_waits.store(waits, SeqCst);
    }

    /// Gives the verdicts for which write-backs and drops of pages must wait. Usually there are none.
    pub(in crate::fs) async fn judge_awaited_pages(&self) {
        if self.evidence.lock().has_awaited_cases() {
            Box::pin(self.judge_pages()).await;
        }
    }

    /// Decides all open cases. Callers that arrive during one search share the next one.
    pub(super) async fn judge_pages(&self) {
        let arrived = runtime::now();
        let mut judged_until = self.pages_judged_until.lock().await;
        let began = runtime::now();
        if judged_until.is_some_and(|until| arrived < until) || self.evidence.lock().open_cases().is_empty() {
            return;
        }
        self.survey(None).await;
        let cases = self.evidence.lock().open_cases();
        let mut found = BTreeMap::new();
        for case in cases {
            if case.opened > began {
                continue;
            }
            let mut relies = false;
            for holder in &case.holders {
                relies = match found.entry((*holder, case.file, case.is_awaited)) {
                    Entry::Occupied(known) => *known.get(),
                    Entry::Vacant(new) => {
                        *new.insert(self.may_have_stored(*holder, case.file, case.is_awaited).await)
                    }
                };
                if relies {
                    break;
                }
            }
            case.decide(relies);
        }
        *judged_until = Some(began);
    }

    async fn may_have_stored(&self, id: ProcessId, file: InodeId, is_awaited: bool) -> bool {
        let allows_alibi = is_awaited && self.unmap_waits.load(SeqCst);
        let is_possible_mapper = |is_fork| self.evidence.lock().is_possible_mapper(file, id, is_fork);
        let pid = self.evidence.lock().family.pid(id);
        let Some(pid) = pid else { return !allows_alibi && is_possible_mapper(false) };
        let wanted = Arc::new(Wanted { minor: self.kernel.minor(), inodes: vec![self.kernel.number(file)] });
        let Some(Memory { may_store, is_fork }) = self.looks.memory(pid, wanted.clone()).await else {
            return is_possible_mapper(true);
        };
        if may_store {
            return true;
        }
        // In this order: a descriptor that is closed meanwhile makes its process a possible mapper.
        let may_have_mapped = self.has_descriptor_to_map(pid, wanted).await || is_possible_mapper(is_fork);
        may_have_mapped && !(allows_alibi && self.has_alibi(pid).await)
    }

    async fn has_descriptor_to_map(&self, pid: u32, wanted: Arc<Wanted>) -> bool {
        let sight = self.looks.sight(pid, wanted, false).await;
        sight.descriptors().iter().any(|descriptor| descriptor.access == (true, true))
    }

    /// True if each thread of a process is seen not to wait for the end of a mapping.
    async fn has_alibi(&self, pid: u32) -> bool {
        let Some(mut busy) = self.looks.busy_threads(pid).await else { return false };
        for _ in 0..ALIBI_LOOKS {
            if busy.is_empty() {
                break;
            }
            runtime::sleep(ALIBI_PAUSE).await;
            let Some(now) = self.looks.busy_threads(pid).await else { return false };
            busy.retain(|thread, before| now.get(thread).is_some_and(|ticks| *ticks < *before + ALIBI_TICKS));
        }
        busy.is_empty()
    }
}
