//! What a client tells the kernel above it, and what it asks that kernel.
//!
//! A mount attaches a [`Kernel`] to its client. Other programs have none.
//! Holds: the kernel hears that a lease or a delegation is given up before the cluster hears it.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use crate::runtime;
use crate::types::{DelegationUpdate, InodeId, Logged, Name, Update};

use super::{RecordCache, State};

/// A kernel that keeps names and inodes. The client may hold locks during a call, so no method may wait or
/// call the client.
pub trait Kernel: Debug + Send + Sync {
    /// Other clients may change `inode` as soon as the answers about it have had their time to live. `None`
    /// stands for all inodes.
    fn give_up(&self, inode: Option<InodeId>);

    /// As [`Kernel::give_up`], for a lease. The leader keeps the lease on an inode that this client takes, so
    /// this comes before each change of a once leased inode by another client, as long as the leases hold.
    fn end_lease(&self, inode: Option<InodeId>);

    /// True while the kernel has answers that only a recall ends. The client then keeps its leases alive.
    fn needs_leases(&self) -> bool {
        false
    }

    /// True if a program may still use this orphan without having opened it. The cluster then asks again.
    fn holds(&self, orphan: InodeId) -> bool;

    /// False if [`Kernel::holds`] is false for all inodes from `first` to `last`.
    fn knows_any(&self, _first: InodeId, _last: InodeId) -> bool {
        true
    }

    /// The directory and the name under which the kernel last saw an inode.
    fn place(&self, _inode: InodeId) -> Option<(InodeId, Name)> {
        None
    }
}

impl RecordCache {
    pub(crate) fn attach_kernel(&self, kernel: Arc<dyn Kernel>) {
        self.state.write().kernel = Some(kernel);
    }

    /// True for the client of a mount, which uses each open file through one `File`.
    pub(crate) fn has_kernel(&self) -> bool {
        self.state.read().kernel.is_some()
    }

    /// True if the leases hold for the next `span`.
    pub(crate) fn are_leased_for(&self, span: Duration) -> bool {
        self.state.read().until.is_some_and(|until| runtime::now() + span < until)
    }

    /// See [`Kernel::needs_leases`].
    pub(super) fn kernel_needs_leases(&self) -> bool {
        let kernel = self.state.read().kernel.clone();
        kernel.is_some_and(|kernel| kernel.needs_leases())
    }

    /// Call this after a change of names that has not come through the kernel, and that no recall reports.
    pub(crate) fn changed_behind_kernel(&self) {
        self.state.read().give_up(None);
    }

    /// See [`Kernel::place`].
    pub(crate) fn kernel_place(&self, inode: InodeId) -> Option<(InodeId, Name)> {
        let kernel = self.state.read().kernel.clone();
        kernel?.place(inode)
    }

    /// See [`Kernel::knows_any`].
    pub(crate) fn kernel_knows_any(&self, first: InodeId, last: InodeId) -> bool {
        let kernel = self.state.read().kernel.clone();
        kernel.is_some_and(|kernel| kernel.knows_any(first, last))
    }

    /// See [`Kernel::holds`].
    pub(crate) fn kernel_holds(&self, orphan: InodeId) -> bool {
        let kernel = self.state.read().kernel.clone();
        kernel.is_some_and(|kernel| kernel.holds(orphan))
    }
}

impl State {
    /// See [`Kernel::end_lease`].
    pub(super) fn give_up(&self, inode: Option<InodeId>) {
        if let Some(kernel) = &self.kernel {
            kernel.end_lease(inode);
        }
    }

    /// Tells the kernel about the delegated inodes that `update` gives back.
    pub(super) fn give_up_released(&self, update: &Update) {
        let Some(DelegationUpdate::Batch { steps, .. }) = update.of_holder() else { return };
        let Some(kernel) = &self.kernel else { return };
        for step in steps {
            match step {
                Logged::Release(inode) => kernel.give_up(Some(*inode)),
                Logged::End | Logged::Abandon => kernel.give_up(None),
                Logged::Change { .. } | Logged::EndClaim(..) => {}
            }
        }
    }
}
