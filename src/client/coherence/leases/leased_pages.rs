//! Lets a recall reach a kernel's pages before the client confirms it.
//!
//! Holds: no recall is confirmed while pages of its file are being dropped. The leader waits for that no
//! longer than the lease lasts. (Decision 0118.)

use std::fmt::Debug;
use std::sync::Weak;
use std::time::Duration;

use super::{RecordCache, State};
use crate::types::InodeId;

/// While a recall waits for a drop, the client looks at it this often.
pub(super) const LOOK_PERIOD: Duration = Duration::from_millis(1);

/// A drop of pages. It is over when the value is gone.
pub type PageDropping = Weak<()>;

/// The pages that a kernel keeps under leases. The client holds locks during a call, so no method may wait
/// or call the client.
pub trait LeasedPages: Debug + Send + Sync {
    /// Another client is about to change `inode`. Begins to drop its pages, if it has any.
    fn recall(&self, inode: InodeId) -> Option<PageDropping>;

    /// All leases are void, so any file may change without a recall.
    fn end_leases(&self);
}

/// The recalls that wait for drops.
#[derive(Debug, Default)]
pub(super) struct PageRecalls {
    pages: Option<Weak<dyn LeasedPages>>,
    /// By rising number of the recall.
    waiting: Vec<(u64, PageDropping)>,
}

impl PageRecalls {
    pub(super) fn recall(&mut self, number: u64, inode: InodeId) {
        self.waiting.retain(|(_, dropping)| dropping.strong_count() > 0);
        let dropping = self.pages.as_ref().and_then(Weak::upgrade).and_then(|pages| pages.recall(inode));
        self.waiting.extend(dropping.map(|dropping| (number, dropping)));
    }

    pub(super) fn end_leases(&self) {
        if let Some(pages) = self.pages.as_ref().and_then(Weak::upgrade) {
            pages.end_leases();
        }
    }

    /// Forgets the recalls, whose numbers begin anew.
    pub(super) fn clear(&mut self) {
        self.waiting.clear();
    }

    /// The number of the first recall that cannot be confirmed yet.
    pub(super) fn first_waiting(&self) -> Option<u64> {
        self.waiting.iter().find(|(_, dropping)| dropping.strong_count() > 0).map(|(number, _)| *number)
    }
}

impl RecordCache {
    pub(crate) fn attach_pages(&self, pages: Weak<dyn LeasedPages>) {
        let State { page_recalls, .. } = &mut *self.state.write();
        page_recalls.pages = Some(pages);
    }
}
