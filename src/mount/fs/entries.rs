//! Makes the attributes and entries that the kernel gets, and chooses their time to live.
//!
//! The cluster's attributes lack what only this mount knows so far: its unpublished writes, and the access
//! times that it has not reported. This module adds both.

use std::sync::Arc;
use std::time::Duration;

use super::access_times::AccessTimes;
use super::convert::{advised_io_len, errno};
use super::kernel::{KernelCache, OwnerCache, PageCache, SearchRights};
use super::open_files::OpenInodes;
use super::{Common, TTL};
use crate::client::Client;
use crate::fuse::{Answer, Attr as KernelAttr, Entry, Errno};
use crate::types::{Attr, FileKind, InodeId};

/// Length of a memory page. A write through a mapping fills at least one page.
const PAGE_LEN: u64 = 4096;

/// Turns the cluster's attributes into answers for the kernel.
#[derive(Debug)]
pub(super) struct Entries {
    client: Client,
    kernel: Arc<KernelCache>,
    inodes: Arc<OpenInodes>,
    page_cache: Arc<PageCache>,
    owner_cache: Arc<OwnerCache>,
    search_rights: Arc<SearchRights>,
    access_times: Arc<AccessTimes>,
}

impl Entries {
    pub(super) fn new(
        common: &Common,
        page_cache: &Arc<PageCache>,
        owner_cache: &Arc<OwnerCache>,
        search_rights: &Arc<SearchRights>,
        access_times: &Arc<AccessTimes>,
    ) -> Self {
        Self {
            client: common.client.clone(),
            kernel: common.kernel.clone(),
            inodes: common.inodes.clone(),
            page_cache: page_cache.clone(),
            owner_cache: owner_cache.clone(),
            search_rights: search_rights.clone(),
            access_times: access_times.clone(),
        }
    }

    /// Attributes for the kernel.
    pub(super) fn attr_out(&self, attr: &Attr) -> KernelAttr {
        self.owner_cache.tell_owner(attr);
        // Programs that copy sparse files treat a file with `st_blocks` of 0 as one large hole. Bytes written
        // through a mapping may not have reached the mount yet. So if a file may have such bytes, report at
        // least one page as used.
        let is_empty = attr.kind == FileKind::File && attr.used == 0 && attr.size > 0;
        let used = if is_empty && self.inodes.may_be_dirty(attr.inode) { PAGE_LEN } else { attr.used };
        KernelAttr {
            inode: self.kernel.number(attr.inode),
            kind: attr.kind,
            mode: attr.mode,
            nlink: attr.nlink,
            uid: attr.uid,
            gid: attr.gid,
            rdev: attr.rdev,
            size: attr.size,
            blocks: used.div_ceil(512),
            block_size: advised_io_len(attr.kind, attr.size),
            atime: self.access_times.of(attr),
            mtime: attr.mtime,
            ctime: attr.ctime,
            btime: attr.btime,
        }
    }

    /// An entry for the kernel.
    pub(super) fn entry(&self, attr: &Attr) -> Entry {
        Entry {
            inode: self.kernel.number(attr.inode),
            generation: 0,
            attr: self.attr_out(attr),
            entry_ttl: TTL,
            attr_ttl: TTL,
        }
    }

    /// An entry that the kernel may cache, given that no other client changes it for `ttl`.
    pub(super) fn cached_entry(&self, attr: &Attr, ttl: Duration) -> Entry {
        Entry {
            entry_ttl: self.search_rights.name_ttl(ttl),
            attr_ttl: self.ttl_of(attr, ttl),
            ..self.entry(attr)
        }
    }

    /// How long the kernel may cache the attributes of an inode, given that no other client changes the inode
    /// for `ttl`. Zero if the file is open on this mount, because each write changes its attributes. Also
    /// zero for a setuid or setgid file: a write may clear these bits, and the kernel would not notice.
    pub(super) fn ttl_of(&self, attr: &Attr, ttl: Duration) -> Duration {
        const SET_IDS: u32 = 0o6000;
        let sets_ids = attr.kind == FileKind::File && attr.mode & SET_IDS != 0;
        let may_change = self.inodes.get(attr.inode).is_some() && !self.page_cache.shows(attr);
        if sets_ids || may_change { TTL } else { ttl }
    }

    /// `attr` with this mount's unpublished writes to the inode.
    pub(super) async fn with_own_writes(&self, attr: Attr) -> Result<Attr, Errno> {
        let Some(file) = self.inodes.written(attr.inode) else { return Ok(attr) };
        // Ask again: the writes may have been published after `attr` was read.
        file.attr_or_peek().await.map_err(|e| errno(&e))
    }

    /// Answers the lookup of an inode without a name. An inode without links is stale.
    pub(super) async fn by_handle(&self, inode: InodeId) -> Result<Answer, Errno> {
        let attr = self.client.getattr(inode).await.map_err(|e| errno(&e))?;
        if attr.nlink == 0 {
            return Err(Errno::STALE);
        }
        Ok(Answer::Entry(self.entry(&self.with_own_writes(attr).await?)))
    }
}
