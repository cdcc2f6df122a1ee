//! Corrects the size that the kernel has for an open file.
//!
//! A notification can only raise that size. To lower it, the mount makes the kernel ask for the attributes.
//! Holds: the size is right before a fill is answered, although that fill keeps its pages locked.
//! Not here: which sizes the kernel may have (`kernel_inode/sizes`).

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;

use super::KernelCache;
use crate::client::File;
use crate::fs::Common;
use crate::fs::kernel_inode::KernelInode;
use crate::fs::open_files::OpenFile;
use crate::fuse::Notifier;
use crate::runtime;
use crate::types::Attr;

/// Pause between two looks at a size that the kernel is about to change.
const LOOK_PERIOD: Duration = Duration::from_millis(1);
/// A fill waits for at most so many looks at a rising size. A mount without a probe sees nothing in them.
const RAISE_LOOKS_MAX: usize = 20;

#[derive(Debug)]
pub(in crate::fs) struct CachedSizes {
    notifier: Notifier,
    kernel: Arc<KernelCache>,
}

impl CachedSizes {
    pub(super) fn new(common: &Common) -> Self {
        Self { notifier: common.notifier.clone(), kernel: common.kernel.clone() }
    }

    /// Makes the kernel take attributes that are no older than `attr`.
    pub(super) async fn correct_attrs(&self, kernel: &KernelInode, attr: &Attr) {
        let bound = kernel.sizes.bound();
        let size = self.refresh_attrs(self.kernel.number(attr.inode), kernel).await;
        kernel.sizes.lowered(bound, size.unwrap_or(attr.size));
    }

    /// Settles a file whose pages have just been claimed for a fill. The kernel writes no byte back that lies
    /// behind its size.
    pub(super) async fn begin_claim(&self, file: &File, kernel: &KernelInode, attr: &Attr) {
        file.saw(attr);
        let is_outdated = kernel.fills.cover().is_none() && !kernel.shows(file, Some(attr.version));
        if is_outdated {
            self.notifier.barrier(self.kernel.number(attr.inode));
        }
        if is_outdated || file.has_partial_page_claim() {
            self.raise_size(kernel, attr).await;
        }
        if is_outdated {
            let mut since = kernel.since.lock();
            *since = since.max(Some(attr.version));
        }
    }

    /// Call this before a fill under the lease. A program that learns of new bytes from the first page may
    /// use them at once, and would get SIGBUS behind the kernel's size.
    pub(super) async fn begin_lease(&self, file: &File, kernel: &KernelInode) {
        if kernel.fills.cover().is_none()
            && let Ok(attr) = file.attr().await
            && !kernel.shows(file, Some(attr.version))
            && kernel.fills.cover().is_none()
        {
            self.raise_size(kernel, &attr).await;
        }
    }

    /// Raises the kernel's size of a file that other machines extend beside its claimed pages.
    pub(super) async fn follow_growth(&self, file: &File, kernel: &KernelInode) {
        if file.has_partial_page_claim()
            && let Ok(attr) = file.attr_beside_claims().await
            && kernel.is_claimed(file)
        {
            self.raise_size(kernel, &attr).await;
        }
    }

    /// Returns when the kernel has at least the size of `attr`. It must have no page with an older end. The
    /// notification raises the size, and may then wait for the caller's page, so a probe can end the wait.
    async fn raise_size(&self, kernel: &KernelInode, attr: &Attr) {
        if !kernel.sizes.may_be_below(attr.size) {
            return;
        }
        kernel.sizes.add(attr.size);
        let node = self.kernel.number(attr.inode);
        let mut raising = pin!(self.notifier.lengthen(node, attr.size));
        for _ in 0..RAISE_LOOKS_MAX {
            let is_raised =
                match (runtime::timeout(LOOK_PERIOD, &mut raising).await, self.notifier.size_probe()) {
                    (Ok(Err(_)), _) => return,
                    (Ok(Ok(())), _) => true,
                    (Err(_), Some(probe)) => probe.size(node).await.is_ok_and(|size| size >= attr.size),
                    (Err(_), None) => false,
                };
            if is_raised {
                return kernel.sizes.raise(attr.size);
            }
        }
    }

    /// Makes the kernel take the current attributes. Returns its size then, if the mount can do that.
    fn refresh_attrs(&self, node: u64, kernel: &KernelInode) -> impl Future<Output = Option<u64>> + use<> {
        let probe = self.notifier.size_probe();
        let probed = kernel.fills.probed();
        async move { probe?.refresh(node, probed).await.ok() }
    }

    /// True if the kernel may get pages in which the file ends at `end`. With a larger size, it would show
    /// zeros behind that end: it lowers its size only if it has learnt nothing since it sent the read.
    /// Otherwise the mount begins to correct the size, and the caller must read again.
    pub(in crate::fs) async fn may_end_at(&self, open: &OpenFile, end: u64) -> bool {
        let kernel = &open.kernel;
        let bound = kernel.sizes.bound();
        if bound <= end {
            return true;
        }
        let node = self.kernel.number(open.file.inode());
        let Some(probe) = self.notifier.size_probe() else { return true };
        let size = probe.size(node).await.unwrap_or(end);
        if size <= end {
            kernel.sizes.lowered(bound, end);
            return true;
        }
        if !kernel.fills.is_probed() {
            // The kernel stores the size, and then waits for the pages of this read.
            let refreshing = self.refresh_attrs(node, kernel);
            runtime::spawn("mount-refresh-size", refreshing.map(drop)).detach();
        }
        runtime::sleep(LOOK_PERIOD).await;
        false
    }
}
