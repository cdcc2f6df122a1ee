//! A kernel's pages of one mapped file, and the part of a mount that fills them (decision 0118).
//!
//! As in Linux, a store sends no request, pages are written back whole, and a truncation holds that up.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use pohmelfs_base::types::{Cred, SetAttr, Version};
use pohmelfs_client::{File, Pages, Reader};
use pohmelfs_transport::runtime;

use super::workload::until_done;

pub const PAGE: u64 = 4096;
const PATIENCE: Duration = Duration::from_secs(5);

pub struct Kernel {
    pub file: File,
    state: Mutex<State>,
    /// Held by a revocation and by a truncation.
    gate: Arc<tokio::sync::Mutex<()>>,
    /// The pages whose write-back has failed.
    pub refused: AtomicU64,
}

#[derive(Default)]
struct State {
    /// By index: the bytes, and whether they are dirty.
    pages: BTreeMap<u64, (Vec<u8>, bool)>,
    /// The claim of the pages, and the version at their first fill.
    cover: Option<(u64, Version)>,
    revocation_count: u64,
}

const fn range_of(index: u64) -> Range<u64> {
    index * PAGE..(index + 1) * PAGE
}

impl Kernel {
    pub fn of(file: File) -> Arc<Self> {
        let (state, gate, refused) = Default::default();
        let kernel = Arc::new(Self { file, state, gate, refused });
        kernel.file.attach_pages(Arc::<Self>::downgrade(&kernel));
        kernel
    }

    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Sets a byte of a page. Returns the page as it was before.
    pub async fn store(self: &Arc<Self>, index: u64, at: usize, byte: u8) -> Vec<u8> {
        loop {
            if let Some((bytes, is_dirty)) = self.state().pages.get_mut(&index) {
                let before = bytes.clone();
                bytes[at] = byte;
                *is_dirty = true;
                return before;
            }
            if !self.fill(index).await {
                runtime::sleep(Duration::from_millis(20)).await;
            }
        }
    }

    async fn fill(self: &Arc<Self>, index: u64) -> bool {
        let cover = self.state().cover;
        if cover.is_some_and(|(claim, _)| self.file.page_claim() != Some(claim)) {
            self.clone().revoke().await;
        }
        drop(self.gate.lock().await);
        let revocation_count = self.state().revocation_count;
        let Ok(Some(grant)) = self.file.claim_pages(range_of(index), true).await else { return false };
        let Ok(parts) = Reader::new(self.file.clone()).read_pages(index * PAGE, PAGE).await else {
            return false;
        };
        let mut state = self.state();
        let is_covered = state.revocation_count == revocation_count
            && self.file.page_claim() == Some(grant.number)
            && state.cover.get_or_insert((grant.number, grant.attr.version)).0 == grant.number;
        if is_covered {
            state.pages.insert(index, (parts.concat(), false));
        }
        is_covered
    }

    /// Writes a byte by a call, before which the kernel drops the page.
    pub async fn write(&self, index: u64, at: usize, byte: u8) {
        let gate = self.gate.lock().await;
        let page = self.state().pages.remove_entry(&index);
        self.write_back_all(page).await;
        drop(gate);
        let cred = Cred::root();
        until_done(|| self.file.write_coherently(&cred, index * PAGE + at as u64, vec![byte].into())).await;
    }

    /// Tries to set the size.
    pub async fn truncate(&self, size: u64) -> bool {
        let _gate = self.gate.lock().await;
        let Ok(Some(_whole)) = self.file.claim_all_pages().await else { return false };
        self.file.set_attr(SetAttr { size: Some(size), ..SetAttr::default() }).await.is_ok()
    }

    async fn write_back_all(&self, pages: impl IntoIterator<Item = (u64, (Vec<u8>, bool))>) {
        for (index, (bytes, is_dirty)) in pages {
            if is_dirty
                && self.file.write_pages(&Cred::root(), index * PAGE, bytes.into(), PATIENCE).await.is_err()
            {
                self.refused.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

impl Pages for Kernel {
    fn revoke(self: Arc<Self>) -> BoxFuture<'static, Box<dyn Send>> {
        Box::pin(async move {
            let gate = self.gate.clone().lock_owned().await;
            self.state().revocation_count += 1;
            let pages = std::mem::take(&mut self.state().pages);
            self.write_back_all(pages).await;
            self.state().cover = None;
            Box::new(gate) as Box<dyn Send>
        })
    }

    fn write_back(self: Arc<Self>) -> BoxFuture<'static, bool> {
        Box::pin(async move {
            self.revoke().await;
            true
        })
    }

    fn are_current(&self, file: &File, claim: u64, now: Version) -> bool {
        self.state().cover.is_none_or(|(own, since)| own == claim || file.has_changed_alone(since, now))
    }
}
