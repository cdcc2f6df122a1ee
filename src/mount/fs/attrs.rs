//! Operations on attributes: stat, chmod, chown, utimens, truncate, access, extended attributes.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use super::convert::{ACCESS_LIST, DEFAULT_LIST, errno};
use super::kernel_inode::Owner;
use super::open_files::OpenFile;
use super::{MountFs, TTL, caller};
use crate::client::{ClientError, File, SHORTEN_MIN};
use crate::fuse::{Answer, Caller, Errno, SetAttr as KernelSet, XattrMode as KernelMode};
use crate::types::{
    Access, Attr, Cred, FileKind, FsError, InodeId, MODE_BITS, SetAttr, SetAttrs, SetTime, Timestamp, Update,
    XattrMode,
};

/// The capabilities of a program (`setcap(8)`).
const CAPABILITY: &[u8] = b"security.capability";

/// The setuid and setgid bits.
const SET_IDS: u32 = 0o6000;

/// The new modification time, if the change sets nothing else.
fn only_mtime(set: &SetAttr) -> Option<Timestamp> {
    match set.mtime {
        Some(SetTime::At(at)) if *set == (SetAttr { mtime: set.mtime, ..SetAttr::default() }) => Some(at),
        _ => None,
    }
}

/// Credentials for a change that only the owner of an inode may make.
///
/// The kernel has checked the caller against the owner in its cache, so the change is sent in the name of
/// that owner. If the inode has another owner by now, the cluster refuses the change. The mount then sends it
/// once more with the caller's own rights, as far as the mount can see them.
struct ForOwner<'c> {
    caller: &'c Caller,
    cred: Cred,
    is_owner: bool,
}

impl ForOwner<'_> {
    /// True if the cluster refused the change because the inode has another owner now. This call then
    /// switches to the caller's own rights, and the change should be sent once more.
    fn is_overtaken(&mut self, error: &ClientError) -> bool {
        let is_overtaken = self.is_owner && error.fs() == Some(FsError::NotOwner);
        if is_overtaken {
            self.cred = caller::cred(self.caller);
            self.is_owner = false;
        }
        is_overtaken
    }
}

impl MountFs {
    fn attr_answer(&self, attr: &Attr) -> Answer {
        Answer::Attr { attr: self.shared.entries.attr_out(attr), ttl: TTL }
    }

    /// Answers the kernel's request for attributes. The kernel names an open file before it reads that file
    /// from its cache, or seeks to the end.
    pub(super) async fn stat(
        &self,
        thread: u32,
        inode: InodeId,
        handle: Option<u64>,
    ) -> Result<Answer, Errno> {
        if let Some(open) = handle.and_then(|h| self.shared.files.get(h)).filter(|open| open.is_cached) {
            return self.gate(thread, &open).await;
        }
        if self.shared.client.shares_dir(inode)
            && let Some(attr) = Box::pin(self.attr_for_check(thread, inode)).await
        {
            return Ok(self.attr_answer(&attr));
        }
        let (attr, ttl) = self.current_attr(inode).await?;
        if attr.kind == FileKind::File {
            if handle.is_some() && self.shared.page_cache.can_probe().await {
                self.shared.mappings.before_seek(&attr).await?;
            } else {
                self.shared.mappings.before_stat(&attr).await?;
            }
        }
        Ok(self.stat_answer(thread, &attr, ttl).await)
    }

    /// Answers the request that a cached read sends once the attributes have expired. The read uses the
    /// kernel's pages and size, so these must be right before the answer.
    async fn gate(&self, thread: u32, open: &OpenFile) -> Result<Answer, Errno> {
        let inode = open.file.inode();
        open.kernel.page_read();
        let leased = if self.shared.client.has_lease(Some(inode)) {
            Some(self.current_attr(inode).await?).filter(|(_, ttl)| !ttl.is_zero())
        } else {
            None
        };
        let (attr, ttl) = match leased {
            Some(leased) => leased,
            // A read waits for the slow upload of another mount anyway.
            None => (open.file.attr().await.map_err(|e| errno(&e))?, TTL),
        };
        self.shared.mappings.settle(&open.file, &open.kernel, Some(&attr)).await?;
        Ok(self.stat_answer(thread, &attr, ttl).await)
    }

    async fn stat_answer(&self, thread: u32, attr: &Attr, ttl: Duration) -> Answer {
        // A program may have opened the file meanwhile, so `ttl_of` checks again whether the file is open.
        let answer = Answer::Attr {
            ttl: self.shared.entries.ttl_of(attr, ttl),
            attr: self.shared.entries.attr_out(attr),
        };
        if attr.kind == FileKind::File && self.shared.inodes.written(attr.inode).is_some() {
            self.shared.inodes.kernel(attr.inode).unwrap_or_default().stat_answered(thread, attr.size).await;
        }
        answer
    }

    /// Attributes with perhaps old times, if the kernel asks only to check the permissions of `thread`.
    async fn attr_for_check(&self, thread: u32, dir: InodeId) -> Option<Attr> {
        caller::SystemCall::of(thread).await.filter(|call| call.shows_no_attrs())?;
        self.shared.client.permissions_of(dir).await
    }

    /// The attributes with this mount's unpublished writes, and how long no other client changes them.
    pub(super) async fn current_attr(&self, inode: InodeId) -> Result<(Attr, Duration), Errno> {
        if let Some(file) = self.shared.inodes.get(inode)
            && !self.shared.page_cache.is_only_read(inode)
        {
            return Ok((file.attr_or_peek().await.map_err(|e| errno(&e))?, TTL));
        }
        self.shared.client.attr_with_ttl(inode).await.map_err(|e| errno(&e))
    }

    /// Credentials for a change that only the owner of `inode` may make. `gid` is the new group, if the
    /// change sets one: the owner then counts as a member of that group.
    fn for_owner<'c>(&self, caller: &'c Caller, inode: InodeId, gid: Option<u32>) -> ForOwner<'c> {
        let owner = if self.acting.is_none() { self.shared.owner_cache.told_owner(inode) } else { None };
        let is_owner = owner.is_some();
        let cred = owner.map(|owner| Cred { groups: gid.into_iter().collect(), ..owner });
        ForOwner { caller, cred: cred.unwrap_or_else(|| caller::cred(caller)), is_owner }
    }

    /// Credentials for a change of an extended attribute. Only the owner may change access lists; for all
    /// other attributes the kernel has checked the caller.
    fn for_xattr<'c>(&self, caller: &'c Caller, inode: InodeId, name: &[u8]) -> ForOwner<'c> {
        if (name == ACCESS_LIST || name == DEFAULT_LIST) && caller.uid != 0 {
            return self.for_owner(caller, inode, None);
        }
        self.for_checked(caller)
    }

    /// Credentials for a change that the kernel has allowed whoever the owner is. They name the caller, for
    /// an audit.
    fn for_checked<'c>(&self, caller: &'c Caller) -> ForOwner<'c> {
        let vouches = self.acting.is_none() && caller.uid != 0;
        let cred = if vouches {
            Cred::vouched(caller.uid, caller.gid, Vec::new())
        } else {
            self.client().cred().clone()
        };
        ForOwner { caller, cred, is_owner: false }
    }

    /// True if the change gives the inode to another user, and may be sent as root. Two conditions must hold:
    /// - `to` differs from the owner that the kernel knows;
    /// - the kernel's permission check is still valid: the caller is root, or the inode still has the owner
    ///   and group that the kernel knows.
    async fn gives_away(
        &self,
        caller: &Caller,
        inode: InodeId,
        to: Option<u32>,
    ) -> Result<bool, ClientError> {
        let Some(owner) =
            self.shared.owner_cache.told_owner(inode).filter(|owner| to.is_some_and(|to| to != owner.uid))
        else {
            return Ok(false);
        };
        if caller.uid == 0 {
            return Ok(true);
        }
        let now = self.shared.client.getattr(inode).await?;
        Ok((now.uid, now.gid) == (owner.uid, owner.gid))
    }

    pub(super) async fn setattr(
        &self,
        caller: Caller,
        inode: InodeId,
        set: KernelSet,
    ) -> Result<Answer, Errno> {
        let kernel = self.shared.inodes.kernel(inode);
        let _whole = match self.shared.inodes.get(inode) {
            // The caller's next attempt finds the pages written back.
            Some(file) if set.size.is_some() => {
                Some(file.claim_all_pages().await.map_err(|e| errno(&e))?.ok_or(Errno::INTR)?)
            }
            _ => None,
        };
        let opener = set.handle.and_then(|handle| self.shared.files.get(handle));
        let unchanged = match &kernel {
            Some(kernel) => {
                kernel.setattr_begun(caller.pid, &set, opener.as_ref().map(|open| &open.file)).await?
            }
            None => None,
        };
        drop(opener);
        let attr = match unchanged {
            Some(attr) => attr,
            None => self.change_attrs(caller, inode, set).await?,
        };
        if let Some(kernel) = kernel {
            kernel.setattr_ended(&attr);
        }
        Ok(self.attr_answer(&attr))
    }

    /// Answers a change without any field. The kernel sends one if setuid and setgid must go: for
    /// `chown(-1, -1)`, and before a write or an `fallocate` without the capability to keep them. It has not
    /// checked the caller.
    async fn drop_set_ids(&self, caller: &Caller, inode: InodeId) -> Result<Attr, Errno> {
        let file = self.shared.inodes.get(inode);
        let attr = match &file {
            Some(file) => file.attr().await,
            None => self.shared.client.getattr(inode).await,
        };
        let attr = attr.map_err(|e| errno(&e))?;
        if attr.kind == FileKind::Dir
            || attr.mode & SET_IDS == 0
            || self.shared.size_limits.is_correcting_size(caller.pid)
        {
            return Ok(attr);
        }
        let cred = match caller.uid {
            0 if self.acting.is_none() => Owner::of(&attr).cred(),
            uid if uid == 0 || uid == attr.uid => caller::cred(caller),
            // A change of the contents clears the bits itself.
            _ if self.shared.files.find(|open| open.writable && open.file.inode() == inode).is_some() => {
                return Ok(attr);
            }
            // The mount cannot tell for whose files the capability counts.
            _ if caller::may_own_all(caller.pid) => return Ok(attr),
            _ => return Err(Errno::PERM),
        };
        let set = SetAttr { uid: Some(attr.uid), ..SetAttr::default() };
        let changed = match &file {
            Some(file) => file.set_attr_as(&cred, set, false).await,
            None => self.shared.client.with_cred(cred).setattr_at(inode, set, false).await,
        };
        changed.map_err(|e| errno(&e))
    }

    async fn change_attrs(&self, caller: Caller, inode: InodeId, set: KernelSet) -> Result<Attr, Errno> {
        let handle = set.handle.and_then(|h| self.shared.files.get(h));
        let kills = set.kill_suid_sgid;
        let file = match &handle {
            // Setting the size changes the contents, like a write.
            Some(open) if set.size.is_some() => Some(open.to_change()?),
            _ => self.shared.inodes.get(inode),
        };
        let set = SetAttr {
            mode: set.mode.map(|mode| mode & MODE_BITS),
            uid: set.uid,
            gid: set.gid,
            size: set.size,
            atime: set.atime,
            mtime: set.mtime,
        };
        if set == SetAttr::default() {
            return self.drop_set_ids(&caller, inode).await;
        }
        if set.atime.is_some() {
            self.shared.access_times.forget(inode).await;
        }
        // Bytes that were written through a mapping would set the time again when they arrive. During a
        // truncate, the kernel writes no page back.
        if set.mtime.is_some() && set.size.is_none() && self.shared.inodes.may_be_dirty(inode) {
            self.shared.notifier.drop_pages(self.shared.kernel.number(inode)).await?;
        }
        // Publish earlier writes first. Otherwise a later flush would undo the change.
        if let (Some(file), Some(mtime)) = (&file, only_mtime(&set))
            && let Some(attr) =
                file.flush_stamped(&caller::bare_cred(&caller), mtime).await.map_err(|e| errno(&e))?
        {
            return Ok(attr);
        }
        let change = async |cred: Cred, by_handle| {
            let set = set.clone();
            match &file {
                // Planning the steps of a truncate would cost each open with `O_TRUNC` a query.
                Some(file) if set.size == Some(0) && file.attr().await?.used < SHORTEN_MIN => {
                    file.change_as(&cred, Update::SetAttrs(SetAttrs { inode, set, by_handle })).await
                }
                Some(file) => file.set_attr_as(&cred, set, by_handle).await,
                None => self.shared.client.with_cred(cred).setattr_at(inode, set, by_handle).await,
            }
        };
        let changed = if set.size.is_some() {
            // The mode of the file need not be checked again if the kernel's check is trusted (`acting` is
            // `None`), or if the caller has opened the file for writing.
            let by_handle = self.acting.is_none() || handle.is_some();
            change(caller::cred(&caller::without_privileges(caller, kills)), by_handle).await
        } else {
            let mut by = self.for_owner(&caller, inode, set.gid);
            let touch =
                SetAttr { atime: Some(SetTime::Now), mtime: Some(SetTime::Now), ..SetAttr::default() };
            let gives_away = self.gives_away(&caller, inode, set.uid).await.map_err(|e| errno(&e))?;
            if gives_away && self.acting.is_some() {
                by.cred = Cred::root();
            } else if gives_away || (by.cred.uid != caller.uid && (caller.uid == 0 || set == touch)) {
                by = self.for_checked(&caller);
            }
            loop {
                match change(by.cred.clone(), false).await {
                    Err(e) if by.is_overtaken(&e) => {}
                    other => break other,
                }
            }
        };
        changed.map_err(|e| errno(&e))
    }

    pub(super) async fn access(&self, caller: Caller, inode: InodeId, mask: u32) -> Result<Answer, Errno> {
        let access = Access(u8::try_from(mask & 7).unwrap_or(7));
        let may = self.shared.client.with_cred(caller::cred(&caller)).access(inode, access).await;
        may.map(|_| Answer::Done).map_err(|e| errno(&e))
    }

    /// The open file of an inode, if it has unpublished writes. Publishing these writes removes the file's
    /// capabilities (`security.capability`); until then the cluster still has that attribute.
    fn unpublished(&self, inode: InodeId) -> Option<File> {
        self.shared.inodes.get(inode).filter(|file| !file.overlay().is_empty())
    }

    pub(super) async fn getxattr(&self, thread: u32, inode: InodeId, name: Bytes) -> Result<Answer, Errno> {
        if name == CAPABILITY
            && let Some(kernel) = self.shared.inodes.kernel(inode)
        {
            kernel.capabilities_asked(thread);
        }
        let client = self.client();
        // Publishing writes removes the file's capabilities. So if the file has capabilities and unpublished
        // writes, publish the writes and ask again. Check for such writes before the first query, so that
        // none is missed. If they are published meanwhile, the second query is needless but harmless.
        let unpublished = if name == CAPABILITY { self.unpublished(inode) } else { None };
        let mut value = client.getxattr_at(inode, name.clone()).await;
        if let (Some(file), Ok(_)) = (unpublished, &value) {
            file.flush().await.map_err(|e| errno(&e))?;
            value = client.getxattr_at(inode, name).await;
        }
        value.map(Answer::Xattr).map_err(|e| errno(&e))
    }

    pub(super) async fn listxattr(&self, caller: Caller, inode: InodeId) -> Result<Answer, Errno> {
        // Few files have attributes, and the rights of a lister cost a look into `/proc`.
        if caller.uid == 0 && self.shared.client.listxattr_at(inode).await.map_err(|e| errno(&e))?.is_empty()
        {
            return Ok(Answer::Xattr(Bytes::new()));
        }
        let client = self.shared.client.with_cred(caller::lister(&caller));
        let unpublished = self.unpublished(inode);
        let mut names = client.listxattr_at(inode).await.map_err(|e| errno(&e))?;
        if let Some(file) = unpublished
            && names.iter().any(|name| name == CAPABILITY)
        {
            file.flush().await.map_err(|e| errno(&e))?;
            names = client.listxattr_at(inode).await.map_err(|e| errno(&e))?;
        }
        let mut list = BytesMut::with_capacity(names.iter().map(|n| n.len() + 1).sum());
        for name in names {
            list.extend_from_slice(&name);
            list.put_u8(0);
        }
        Ok(Answer::Xattr(list.freeze()))
    }

    /// Sets an extended attribute. `kills` matters only for access lists. It is true if the file must lose
    /// its setgid bit, because the caller is not in the file's group. It is `None` if the kernel does not
    /// tell (before Linux 5.13).
    pub(super) async fn setxattr(
        &self,
        caller: Caller,
        inode: InodeId,
        name: Bytes,
        value: Bytes,
        mode: KernelMode,
        kills: Option<bool>,
    ) -> Result<Answer, Errno> {
        let mode = match mode {
            KernelMode::Any => XattrMode::Any,
            KernelMode::Create => XattrMode::Create,
            KernelMode::Replace => XattrMode::Replace,
        };
        // Publish earlier writes first. Publishing removes the file's capabilities, so it must not happen
        // after the new capabilities are set. Whether it removes setgid depends on the mode, which an access
        // list changes.
        if let Some(file) = self.unpublished(inode)
            && (name == CAPABILITY || name == ACCESS_LIST)
        {
            match file.flush().await {
                Err(error) if error.is_lack_of_room() && name == ACCESS_LIST => {}
                flushed => flushed.map_err(|e| errno(&e))?,
            }
        }
        // The cluster lets root keep setgid.
        let may_kill = name == ACCESS_LIST && kills != Some(false);
        let mut by = if may_kill {
            self.for_owner(&caller, inode, None)
        } else {
            self.for_xattr(&caller, inode, &name)
        };
        let set = loop {
            let mut cred = by.cred.clone();
            if may_kill && kills.unwrap_or_else(|| !caller::cred(&caller).in_group(cred.gid)) {
                cred.gid = caller::NOBODY;
                cred.groups = Vec::new();
            }
            let client = self.shared.client.with_cred(cred);
            match client.setxattr_at(inode, name.clone(), value.clone(), mode).await {
                Err(e) if by.is_overtaken(&e) => {}
                other => break other,
            }
        };
        set.map(|()| Answer::Done).map_err(|e| errno(&e))
    }

    pub(super) async fn removexattr(
        &self,
        caller: Caller,
        inode: InodeId,
        name: Bytes,
    ) -> Result<Answer, Errno> {
        let mut by = self.for_xattr(&caller, inode, &name);
        let removed = loop {
            match self.shared.client.with_cred(by.cred.clone()).removexattr_at(inode, name.clone()).await {
                Err(e) if by.is_overtaken(&e) => {}
                other => break other,
            }
        };
        removed.map(|()| Answer::Done).map_err(|e| errno(&e))
    }
}
