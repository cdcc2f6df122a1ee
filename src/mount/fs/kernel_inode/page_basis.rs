//! Tells whether the kernel's pages of a file may have lost bytes. `lost_pages` then drops them.

use parking_lot::Mutex;

use crate::client::File;
use crate::client::fencing::LockSet;
use crate::fuse::Errno;

/// What the pages of one file rely on.
#[derive(Debug, Default)]
pub(in crate::fs) struct PageBasis {
    /// [`File::last_loss`] from before the oldest page was filled.
    loss: Mutex<Option<u64>>,
    /// Locks under which pages may have been changed, and which the fence may have forgotten. Also how often
    /// some were added.
    locks: Mutex<(LockSet, u64)>,
}

impl PageBasis {
    /// Notes that the kernel has pages. Returns the last loss that all of them reflect.
    pub(in crate::fs) fn in_use(&self, file: &File) -> u64 {
        *self.loss.lock().get_or_insert_with(|| file.last_loss())
    }

    pub(in crate::fs) fn tie_to(&self, locks: LockSet) {
        let (all, count) = &mut *self.locks.lock();
        all.add(locks);
        *count += 1;
    }

    pub(in crate::fs) fn locks(&self) -> LockSet {
        self.locks.lock().0.clone()
    }

    pub(in crate::fs) fn is_lost(&self, file: &File) -> bool {
        self.locks().has_lost() || self.loss.lock().is_some_and(|known| known < file.last_loss())
    }

    /// Awaits a drop of all pages. It does not cover the losses and locks that are noted meanwhile.
    pub(in crate::fs) async fn renew(
        &self,
        file: &File,
        dropping: impl Future<Output = Result<(), Errno>>,
    ) -> Result<(), Errno> {
        let loss = file.last_loss();
        let count_before = self.locks.lock().1;
        dropping.await?;
        *self.loss.lock() = Some(loss);
        let (locks, count) = &mut *self.locks.lock();
        if *count == count_before {
            *locks = LockSet::default();
        }
        Ok(())
    }
}
