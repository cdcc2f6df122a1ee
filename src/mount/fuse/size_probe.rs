//! Reads the size that the kernel has for one of the mount's own files, and makes the kernel ask for it.
//!
//! No notification lowers that size, and the kernel does not say whether it has taken an answer. So a thread
//! calls `statx` in a [`PrivateMount`], which needs root and Linux 5.15.

use std::os::fd::OwnedFd;

use rustix::fs::{AtFlags, StatxFlags, statx};

use super::device::Device;
use super::error::Errno;
use super::private::PrivateMount;
use crate::runtime;

/// How often a refresh asks, if the kernel discards the answers because the file keeps changing.
const ATTEMPTS_MAX: usize = 16;

#[derive(Clone, Debug)]
pub(crate) struct SizeProbe(Device);

impl SizeProbe {
    pub(super) const fn new(device: Device) -> Self {
        Self(device)
    }

    /// The size that the kernel has for a node. Sends no request if the kernel has the node.
    pub(crate) async fn size(&self, node: u64) -> Result<u64, Errno> {
        self.with(node, (), |file| size(file, AtFlags::STATX_DONT_SYNC)).await
    }

    /// Makes the kernel take the attributes of a node, and returns its size then. The kernel waits for the
    /// file's pages that are being read. `guard` is dropped when the last request has its answer.
    pub(crate) async fn refresh(&self, node: u64, guard: impl Send + 'static) -> Result<u64, Errno> {
        let refresh = |file: &OwnedFd| {
            for _ in 0..ATTEMPTS_MAX {
                let answered = size(file, AtFlags::STATX_FORCE_SYNC)?;
                if size(file, AtFlags::STATX_DONT_SYNC)? == answered {
                    break;
                }
            }
            size(file, AtFlags::STATX_DONT_SYNC)
        };
        self.with(node, guard, refresh).await
    }

    async fn with(
        &self,
        node: u64,
        guard: impl Send + 'static,
        work: fn(&OwnedFd) -> Result<u64, Errno>,
    ) -> Result<u64, Errno> {
        let device = self.0.clone();
        runtime::blocking("mount-size-probe", move || {
            let _guard = guard;
            PrivateMount::with(&device, |mount| work(&mount.enter()?.open(node)?))
        })
        .await
    }
}

fn size(file: &OwnedFd, flags: AtFlags) -> Result<u64, Errno> {
    Ok(statx(file, "", AtFlags::EMPTY_PATH | flags, StatxFlags::SIZE)?.stx_size)
}
