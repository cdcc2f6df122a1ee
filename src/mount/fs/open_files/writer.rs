//! Hands the bytes of a write to the client: as an append, as written-back pages, unbuffered or buffered.
//!
//! Not here: what the kernel's pages need before and after a write (`kernel/serve`).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::size_limit::SizeLimits;
use super::{Handles, OpenFile, OpenInodes};
use crate::client::Consumer;
use crate::fs::Common;
use crate::fs::convert::{errno, flag};
use crate::fuse::{Answer, Caller, Errno};

/// Writes through the open files of a mount.
#[derive(Debug)]
pub(in crate::fs) struct Writer {
    timeout: Duration,
    inodes: Arc<OpenInodes>,
    files: Arc<Handles<OpenFile>>,
    size_limits: Arc<SizeLimits>,
}

impl Writer {
    pub(in crate::fs) fn new(common: &Common, size_limits: &Arc<SizeLimits>) -> Self {
        Self {
            timeout: common.options.timeout,
            inodes: common.inodes.clone(),
            files: common.files.clone(),
            size_limits: size_limits.clone(),
        }
    }

    pub(in crate::fs) async fn write(
        &self,
        caller: Caller,
        handle: u64,
        offset: u64,
        data: Bytes,
        flags: u32,
        from_cache: bool,
    ) -> Result<Answer, Errno> {
        let open = self.files.get(handle).ok_or(Errno::BADF)?;
        let file = open.to_change()?;
        let len = u32::try_from(data.len()).map_err(|_| Errno::INVAL)?;
        // The kernel does not know which process changed a mapped page.
        let cred = if from_cache { open.cred.clone() } else { open.cred_of(&caller) };
        self.inodes.wrote(open.file.inode());
        open.has_written.store(true, std::sync::atomic::Ordering::Relaxed);
        if flags & flag::APPEND != 0 && !from_cache {
            if file.append_as(&cred, data).await.map_err(|e| errno(&e))? < offset {
                Box::pin(self.size_limits.correct_size(caller.pid, file.inode())).await;
            }
            if flags & (flag::DATA_SYNC | flag::DIRECT) != 0 {
                open.file.flush_and_report(&open.told).await.map_err(|e| errno(&e))?;
            }
            return Ok(Answer::Written(len));
        }
        // Use the flags of this write request, not those of the open: a remount can set `-o sync` while the
        // file is open.
        if from_cache {
            // The kernel writes pages back as root.
            let opener = Consumer::new(cred.uid.into(), open.file.inode().0);
            opener
                .over(open.kernel.guard_pages(file).write_pages(&cred, offset, data, self.timeout / 2))
                .await
                .map_err(|e| errno(&e))?;
        } else if flags & flag::UNBUFFERED != 0 {
            file.write_at_as(&cred, offset, data).await.map_err(|e| errno(&e))?;
            open.file.flush_and_report(&open.told).await.map_err(|e| errno(&e))?;
        } else {
            file.write_coherently(&cred, offset, data).await.map_err(|e| errno(&e))?;
        }
        Ok(Answer::Written(len))
    }
}
