//! A claim that also covers a kernel's pages of a file, which programs may change through mappings.
//!
//! Such a store sends no request. So the pages exist only under the claim, and a recall takes them away.
//! Holds: a claim that covers pages ends only after they are gone, or with its session. One that covers the
//! last page covers all behind it. (Decision 0118.)
//! Not here: claims on some pages (`page_ranges`); storing the pages that the kernel writes back
//! (`mapped_pages`).

use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;

use super::claimed_ranges::ClaimedRanges;
use super::{File, Inner};
use crate::ClientError;
use crate::connection::metadata::session::Session;
use crate::runtime::{self, Instant};
use crate::types::{Attr, RangeClaim, Version};

/// For so long after a recall, pages are claimed by ranges: the other machine may be using other pages.
const CONTENDED: Duration = Duration::from_secs(2);

/// A kernel's pages of one file.
pub trait Pages: Send + Sync {
    /// Returns when the kernel has written all pages back and dropped them. It gets no new ones while the
    /// result exists.
    fn revoke(self: Arc<Self>) -> BoxFuture<'static, Box<dyn Send>>;

    /// Returns when the stores so far have arrived as writes. False if that fails.
    fn write_back(self: Arc<Self>) -> BoxFuture<'static, bool>;

    /// False if the pages may lack another client's change. `file` has the version `now`, under `claim`.
    fn are_current(&self, file: &File, claim: u64, now: Version) -> bool;
}

/// What a file knows of its pages.
#[derive(Default)]
pub(super) struct PageState {
    pages: Option<Weak<dyn Pages>>,
    claim: Option<PageClaim>,
    /// When a claim of the pages was recalled, unless the machines have wanted the same bytes since.
    pub(super) recalled: Option<Instant>,
    /// How many callers need the next claim to be on the whole file.
    pub(super) whole_count: usize,
}

/// A claim for pages that are about to be filled.
#[derive(Debug)]
pub struct PageGrant {
    /// The number of the claim.
    pub number: u64,
    /// The claimed range that has these pages.
    pub range: Range<u64>,
    /// The attributes under the claim.
    pub attr: Attr,
}

struct PageClaim {
    number: u64,
    session: Arc<Session>,
    is_ending: bool,
}

#[macros::internal]
impl File {
    /// Tells the file whose pages its claims cover.
    pub fn attach_pages(&self, pages: Weak<dyn Pages>) {
        self.0.pages.lock().pages = Some(pages);
    }

    /// Claims at least `range` for its pages. `None` if other clients may be using them. If the pages are
    /// needed, the caller then lets their revocation pass, and asks again.
    ///
    /// # Errors
    /// Those of [`File::write_coherently`].
    #[macros::boxed]
    pub async fn claim_pages(
        &self,
        mut range: Range<u64>,
        is_needed: bool,
    ) -> Result<Option<PageGrant>, ClientError> {
        while let Some((number, claimed)) = self.claim_range(&range, is_needed).await? {
            let attr = self.attr_beside_claims().await?;
            if range.end <= attr.size || claimed.end == RangeClaim::WHOLE.end {
                return Ok(Some(PageGrant { number, range: claimed, attr }));
            }
            range.end = RangeClaim::WHOLE.end;
        }
        Ok(None)
    }

    /// The number of the claim that covers the pages, unless its session is known to have ended.
    #[must_use]
    pub fn page_claim(&self) -> Option<u64> {
        let pages = self.0.pages.lock();
        pages.claim.as_ref().filter(|claim| !claim.session.is_gone()).map(|claim| claim.number)
    }

    /// As [`File::page_claim`], if the claim certainly keeps all other clients out now.
    #[must_use]
    pub fn sure_page_claim(&self) -> Option<u64> {
        let pages = self.0.pages.lock();
        let claim = pages.claim.as_ref()?;
        (!claim.session.is_gone() && claim.session.surely_lives()).then_some(claim.number)
    }

    /// Drops the pages, and ends their claim.
    #[macros::boxed]
    pub async fn end_page_claim(&self) {
        if let Some(number) = self.page_claim() {
            self.end_claim(number).await;
        }
    }

    /// Takes over the [`File::page_claim`] of the client whose session this one continues.
    #[macros::boxed]
    pub async fn inherit_page_claim(&self, number: u64) {
        let mut state = self.0.state.lock().await;
        let mut claim = self.core().claims.continued(number);
        claim.belongs_to(Arc::<Inner>::downgrade(&self.0));
        claim.grant(self.session(), self.inode());
        *self.0.claimed_ranges.lock() = ClaimedRanges::new(number, RangeClaim::WHOLE);
        state.claim = Some(claim);
        self.cover_pages(number);
    }
}

impl File {
    /// Returns the number of the claim, and its range that has `range`.
    async fn claim_range(
        &self,
        range: &Range<u64>,
        is_needed: bool,
    ) -> Result<Option<(u64, Range<u64>)>, ClientError> {
        let mut state = self.0.state.lock().await;
        let number = loop {
            if let Some(number) = self.claim_of_pages(&state) {
                let is_ending = self.0.pages.lock().claim.as_ref().is_some_and(|claim| claim.is_ending);
                if !is_ending && self.stretch(&state, range).await? {
                    break number;
                }
                if is_needed && !is_ending {
                    self.begin_to_end(number);
                }
                return Ok(None);
            }
            let by_ranges = *range != RangeClaim::WHOLE && self.0.pages.lock().is_contended();
            if by_ranges && !is_needed {
                return Ok(None);
            }
            let wanted = if by_ranges { range } else { &RangeClaim::WHOLE };
            self.end_range_claim_outside(&mut state, wanted).await;
            self.claim(&mut state, if by_ranges { range } else { &(0..0) }).await?;
            let Some(number) = state.claim.as_ref().map(|claim| claim.number) else { continue };
            // In this order: a recall narrows no claim that covers pages.
            self.cover_pages(number);
            if self.reserve(&state, wanted) {
                break number;
            }
            self.0.pages.lock().claim = None;
        };
        Ok(self.0.claimed_ranges.lock().around(range).map(|claimed| (number, claimed)))
    }

    /// Ends a claim in the background, because it lacks a page that the caller keeps locked. Machines that
    /// need the same page take turns with the whole file: one instruction may need two pages.
    fn begin_to_end(&self, number: u64) {
        let mut pages = self.0.pages.lock();
        pages.recalled = None;
        pages.claim.iter_mut().for_each(|claim| claim.is_ending = true);
        drop(pages);
        let file = Self(self.0.clone(), None, None);
        let _home = self.core().connection.home.enter();
        runtime::spawn("client-end-page-claim", async move { file.end_claim(number).await }).detach();
    }

    fn cover_pages(&self, number: u64) {
        let session = self.session();
        self.0.pages.lock().claim = Some(PageClaim { number, session, is_ending: false });
    }

    fn pages(&self) -> Option<Arc<dyn Pages>> {
        self.0.pages.lock().pages.as_ref()?.upgrade()
    }

    /// Takes the pages from the kernel, so that their claim may end. See [`Pages::revoke`].
    pub(super) async fn revoke_pages(&self, number: u64) -> Option<Box<dyn Send>> {
        let revoked = match self.pages() {
            Some(pages) => Some(pages.revoke().await),
            None => None,
        };
        self.0.pages.lock().forget_claim(number);
        revoked
    }

    /// Fetches what programs have stored through mappings. False if that fails.
    pub(super) async fn write_pages_back(&self) -> bool {
        match self.page_claim().and_then(|_| self.pages()) {
            Some(pages) => pages.write_back().await,
            None => true,
        }
    }

    /// See [`Pages::are_current`].
    pub(super) fn are_pages_current(&self, claim: u64, now: Version) -> bool {
        self.pages().is_none_or(|pages| pages.are_current(self, claim, now))
    }
}

impl PageState {
    /// True if a new claim should leave the rest of the file to other machines.
    pub(super) fn is_contended(&self) -> bool {
        self.whole_count == 0 && self.recalled.is_some_and(|at| at.elapsed() < CONTENDED)
    }

    /// Notes the recall of a claim, which may be that of the pages.
    pub(super) fn note_recall(&mut self, number: u64) {
        if self.claim.as_ref().is_some_and(|claim| claim.number == number && !claim.is_ending) {
            self.recalled = Some(runtime::now());
        }
    }

    pub(super) fn forget_claim(&mut self, number: u64) {
        self.claim.take_if(|claim| claim.number == number);
    }

    /// True if the claim with this number covers pages.
    pub(super) fn has_claim(&self, number: u64) -> bool {
        self.claim.as_ref().is_some_and(|claim| claim.number == number)
    }
}
