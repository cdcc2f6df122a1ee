//! Operations on names: lookup, create, link, rename and remove.

use bytes::Bytes;

use super::convert::errno;
use super::kernel::check_link_source;
use super::{MountFs, caller, name};
use crate::client::Client;
use crate::fuse::{Answer, Caller, Errno};
use crate::types::{Attr, Cred, FileKind, InodeId, Link, MakeNode, Rename, RenameMode, Unlink, Update};

const RENAME_NOREPLACE: u32 = 1;
const RENAME_EXCHANGE: u32 = 2;
const RENAME_WHITEOUT: u32 = 4;

/// The kind in the `S_IFMT` bits of a mode; without these bits, a file.
fn kind_of(mode: u32) -> Result<FileKind, Errno> {
    const S_IFMT: u32 = 0o170_000;
    let kinds = [FileKind::File, FileKind::Fifo, FileKind::Socket, FileKind::CharDev, FileKind::BlockDev];
    match mode & S_IFMT {
        0 => Ok(FileKind::File),
        bits => kinds.into_iter().find(|k| k.mode_type() == bits).ok_or(Errno::INVAL),
    }
}

impl MountFs {
    /// The client for making a file or directory that `caller` will own.
    pub(super) fn client_of_maker(&self, caller: &Caller) -> Client {
        self.shared.client.with_cred(caller::maker(caller))
    }

    pub(super) async fn lookup(&self, parent: InodeId, of: Bytes) -> Result<Answer, Errno> {
        let attr = match &of[..] {
            // The kernel asks this for a file handle, if no program here has the inode.
            b"." => return self.shared.entries.by_handle(parent).await,
            b".." if parent == self.shared.options.root => self.shared.client.getattr(parent).await,
            b".." => self.client().parent_of(parent).await.map(|found| found.attr),
            _ => {
                let name = name(&of)?;
                if let Some(dir) = self.client().cached_shared_dir(parent, &name) {
                    // The entry has no time to live, so a `stat` asks for the times by itself.
                    return Ok(Answer::Entry(self.shared.entries.entry(&dir)));
                }
                let found = self.client().child_with_ttl(parent, name).await;
                let (attr, ttl) = found.map_err(|e| errno(&e))?;
                return Ok(Answer::Entry(
                    self.shared.entries.cached_entry(&self.shared.entries.with_own_writes(attr).await?, ttl),
                ));
            }
        };
        let attr = attr.map_err(|e| errno(&e))?;
        Ok(Answer::Entry(self.shared.entries.entry(&self.shared.entries.with_own_writes(attr).await?)))
    }

    pub(super) async fn make(&self, caller: &Caller, make: MakeNode) -> Result<(Attr, bool), Errno> {
        self.client_of_maker(caller).make(make).await.map_err(|e| errno(&e))
    }

    pub(super) async fn mkdir(
        &self,
        caller: Caller,
        parent: InodeId,
        of: Bytes,
        mode: u32,
        umask: u32,
    ) -> Result<Answer, Errno> {
        let make = node(parent, &of, FileKind::Dir, mode, umask)?;
        let (attr, _) = self.make(&caller, make).await?;
        Ok(Answer::Entry(self.shared.entries.entry(&attr)))
    }

    pub(super) async fn mknod(
        &self,
        caller: Caller,
        parent: InodeId,
        of: Bytes,
        mode: u32,
        umask: u32,
        rdev: u64,
    ) -> Result<Answer, Errno> {
        let make = MakeNode { rdev, ..node(parent, &of, kind_of(mode)?, mode, umask)? };
        let (attr, _) = self.make(&caller, make).await?;
        Ok(Answer::Entry(self.shared.entries.entry(&attr)))
    }

    pub(super) async fn symlink(
        &self,
        caller: Caller,
        parent: InodeId,
        of: Bytes,
        target: Bytes,
    ) -> Result<Answer, Errno> {
        let make = MakeNode { content: target, ..node(parent, &of, FileKind::Symlink, 0o777, 0)? };
        let (attr, _) = self.make(&caller, make).await?;
        Ok(Answer::Entry(self.shared.entries.entry(&attr)))
    }

    pub(super) async fn readlink(&self, inode: InodeId) -> Result<Answer, Errno> {
        let target = self.shared.client.readlink_at(inode).await.map_err(|e| errno(&e))?;
        self.shared.access_times.note_read_of(inode, FileKind::Symlink).await;
        Ok(Answer::data(target))
    }

    pub(super) async fn link(
        &self,
        caller: Caller,
        inode: InodeId,
        parent: InodeId,
        of: Bytes,
    ) -> Result<Answer, Errno> {
        let name = name(&of)?;
        check_link_source(&self.shared.client, self.acting.as_ref(), inode).await?;
        self.client().store_before(|| Update::Link(Link { inode, parent, name: name.clone() })).await;
        let linked = self.client_of_author(&caller).link_at(inode, parent, name).await;
        let attr = linked.map_err(|e| errno(&e))?;
        Ok(Answer::Entry(self.shared.entries.entry(&self.shared.entries.with_own_writes(attr).await?)))
    }

    /// The client for a change in the name of `caller`, so that the trash and an audit know who it was.
    fn client_of_author(&self, caller: &Caller) -> Client {
        if self.acting.is_none() && caller.uid != 0 {
            self.client().with_cred(Cred::vouched(caller.uid, caller.gid, Vec::new()))
        } else {
            self.client().clone()
        }
    }

    /// `unlink`, or `rmdir` if `dir` is true.
    pub(super) async fn remove(
        &self,
        caller: Caller,
        parent: InodeId,
        of: Bytes,
        dir: bool,
    ) -> Result<Answer, Errno> {
        let name = name(&of)?;
        let remover = self.shared.removers.of(&caller, parent, name.as_bytes());
        let removed = self.client_of_author(&caller).unlink_by(Unlink { parent, name, dir }, remover).await;
        removed.map(|()| Answer::Done).map_err(|e| errno(&e))
    }

    pub(super) async fn rename(
        &self,
        caller: Caller,
        from_parent: InodeId,
        of: Bytes,
        to_parent: InodeId,
        to: Bytes,
        flags: u32,
    ) -> Result<Answer, Errno> {
        let whiteout = flags & RENAME_WHITEOUT != 0;
        let mode = match flags & !RENAME_WHITEOUT {
            0 => RenameMode::Replace,
            RENAME_NOREPLACE => RenameMode::NoReplace,
            RENAME_EXCHANGE if !whiteout => RenameMode::Exchange,
            _ => return Err(Errno::INVAL),
        };
        let rename = Rename { from_parent, from_name: name(&of)?, to_parent, to_name: name(&to)?, mode };
        self.client().store_before(|| Update::Rename(rename.clone())).await;
        let renamed = if whiteout {
            // The caller will own the new whiteout.
            self.client_of_maker(&caller).rename_with_whiteout_at(rename).await
        } else {
            self.client_of_author(&caller).rename_at(rename).await
        };
        renamed.map(|_| Answer::Done).map_err(|e| errno(&e))
    }
}

/// The request for a new empty node.
pub(super) fn node(
    parent: InodeId,
    of: &[u8],
    kind: FileKind,
    mode: u32,
    umask: u32,
) -> Result<MakeNode, Errno> {
    Ok(MakeNode {
        parent,
        name: name(of)?,
        kind,
        mode: mode & crate::types::MODE_BITS,
        umask,
        rdev: 0,
        content: Bytes::new(),
        exclusive: true,
    })
}
