//! Does steps in a directory of the cluster, many at a time, with ordinary updates.
//!
//! Holds: paths are resolved name by name from the top, and no symlink is followed. No byte of a block is
//! copied. When a call returns, none of its updates is still being sent, unless the cluster does not answer.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;

use super::flat::Flat;
use super::frozen::FrozenTree;
use super::originals::stand_in;
use super::path_map::PathMap;
use super::privacy::{CLOSED_BY_ACL, PUBLIC, Privacy};
use super::progress::Progress;
use super::room::{TargetRoom, is_refusal};
use super::spool::{Spool, publish};
use super::step::{
    Action, CopiedAttributes, TreeStep, advice_for, private_mode, relative, temporary_dir, waves,
};
use super::stream::bad;
use crate::connection::metadata::closes::OpenForWriting;
use crate::connection::unexpected;
use crate::types::copies::{ACCESS_LIST, MARK_PREFIX, SEALED_PREFIX, seal};
use crate::types::objects::{Note, ObjectUpdate};
use crate::types::space::{Cause, Remover};
use crate::types::{
    Access, Attr, CloneRange, Cred, Extent, FallocateMode, FileKind, FsError, InodeId, MakeNode, Name,
    NamedInode, RangeChange, Rename, RenameMode, SetAttr, SetTime, Unlink, Update, UpdateReply,
    XATTR_NAME_LEN_MAX, XATTR_TOTAL_LEN_MAX, XATTR_VALUE_LEN_MAX, XattrMode,
};
use crate::{Client, ClientError, ParentAndName};

/// Updates that are sent together share a commit.
const UPDATES_IN_FLIGHT: usize = 256;
/// Maximum number of resolved paths that are kept: some tens of MB.
const KNOWN_MAX: usize = 50_000;
/// A mark of `public-read` that holds nowhere. With the next change of its object, it travels back and
/// replaces the real one.
const VOID_MARK: &[u8] = &[0];

/// Where the bytes of a write are.
#[derive(Default)]
pub(super) enum WriteSource<'a> {
    #[default]
    None,
    /// In these extents of a file of a snapshot.
    Snapshot(&'a FrozenTree, InodeId, Vec<Extent>),
    /// In a stream, from this offset on.
    Stream(&'a Spool, u64),
}

/// What a target does with its steps.
enum Pass {
    /// Notes the files with several names, each with the number of these, and changes nothing.
    Survey(Mutex<BTreeMap<InodeId, u32>>),
    Preparation,
    Change,
}

/// A directory that is being changed.
pub(super) struct TargetTree<'a> {
    client: &'a Client,
    /// The user for whom the cluster takes the client.
    caller: Cred,
    top: InodeId,
    progress: &'a Progress,
    pass: Pass,
    /// The directory follows the source of a mirror, and may take over from it.
    is_mirror: bool,
    records_originals: bool,
    /// Most steps set attributes that an inode has already.
    expects_repeats: bool,
    /// No owner, mode or extended attribute was left out.
    is_exact: AtomicBool,
    privacy: Option<&'a Privacy>,
    flat: Option<Mutex<Flat>>,
    known: Mutex<PathMap<Option<NamedInode>>>,
    /// The files that steps have begun to fill. They count as closed when they have their attributes.
    writing: Mutex<BTreeMap<InodeId, OpenForWriting>>,
    /// The inodes that steps have made, or had in their paths. `None` unless the target collects inodes.
    reached: Option<Mutex<BTreeSet<InodeId>>>,
}

impl<'a> TargetTree<'a> {
    pub(super) fn new(client: &'a Client, top: InodeId, progress: &'a Progress) -> Self {
        let mut caller = client.as_key_user().cred().clone();
        if client.core.connection.tokens.is_confined() {
            caller.confine();
        }
        Self {
            client,
            caller,
            top,
            progress,
            pass: Pass::Change,
            is_mirror: false,
            records_originals: false,
            expects_repeats: false,
            is_exact: AtomicBool::new(true),
            privacy: None,
            flat: None,
            known: Mutex::default(),
            writing: Mutex::default(),
            reached: None,
        }
    }

    /// Makes the target do only what takes room or rights away. It gets the steps for the inodes that stay,
    /// at their old paths, before any step is done. Afterwards the use of each quota only falls and then only
    /// rises, so a result that fits is reached. And no old mode lets anybody read the new contents.
    pub(super) fn preparing(self) -> Self {
        Self { pass: Pass::Preparation, ..self }
    }

    /// Makes the target only look at the inodes of the same steps, for [`TargetTree::into_linked`].
    pub(super) fn surveying(self) -> Self {
        Self { pass: Pass::Survey(Mutex::default()), ..self }
    }

    /// The files with several names that the steps would change, each with the number of its names.
    pub(super) fn into_linked(self) -> BTreeMap<InodeId, u32> {
        if let Pass::Survey(linked) = self.pass { linked.into_inner() } else { BTreeMap::new() }
    }

    /// The target of a mirror leaves no note out, and gives each inode the mode of the source. An object that
    /// it changes loses `public-read`, which the owner cannot see on the other side.
    pub(super) fn of_mirror(self, is_mirror: bool) -> Self {
        Self { is_mirror, ..self }
    }

    /// Tells the target the ids of the two snapshots. Under a quota of inodes, whatever moves then waits at
    /// the top: both states may leave no inode for a temporary directory.
    pub(super) async fn between(self, old: u128, new: u128) -> Result<Self, ClientError> {
        let is_limited = TargetRoom::of_caller(self.client, self.top).await?.inodes < u64::MAX;
        Ok(Self { flat: is_limited.then_some(Mutex::new(Flat::new(temporary_dir(old, new)?))), ..self })
    }

    /// Makes the target of a backup, in which a caller that is not root records what it may not set.
    pub(super) fn for_backup(self, expects_repeats: bool) -> Self {
        Self { records_originals: !self.caller.is_root(), expects_repeats, ..self }
    }

    /// Keeps private what is private now.
    pub(super) fn heeding(self, privacy: Option<&'a Privacy>) -> Self {
        Self { privacy, ..self }
    }

    pub(super) fn is_exact(&self) -> bool {
        self.is_exact.load(Ordering::Relaxed)
    }

    fn leave_out(&self) {
        self.is_exact.store(false, Ordering::Relaxed);
        self.progress.leave_out();
    }

    /// Makes the target collect the inodes for [`TargetTree::into_reached`].
    pub(super) fn collecting(self) -> Self {
        Self { reached: Some(Mutex::default()), ..self }
    }

    pub(super) fn into_reached(self) -> Option<BTreeSet<InodeId>> {
        self.reached.map(Mutex::into_inner)
    }

    fn remember(&self, path: &[Name], seen: NamedInode) {
        if let Some(reached) = &self.reached {
            reached.lock().insert(seen.attr.inode);
        }
        *self.known.lock().entry(path) = Some(seen);
    }

    fn fills(&self, file: InodeId) -> InodeId {
        let mut writing = self.writing.lock();
        if writing.len() < KNOWN_MAX {
            writing.entry(file).or_insert_with(|| self.client.core.connection.closes.writing(file));
        }
        file
    }

    async fn make(&self, make: MakeNode) -> Result<Attr, ClientError> {
        let _creating = self.client.core.connection.closes.creating();
        let kind = make.kind;
        let (attr, _) =
            self.client.make(make).await.map_err(|error| match (error.fs(), advice_for(kind)) {
                (Some(FsError::NotOwner), Some(advice)) => {
                    ClientError::Partial { left: advice.into(), source: Box::new(error) }
                }
                _ => error,
            })?;
        self.fills(attr.inode);
        Ok(attr)
    }

    pub(super) async fn run(&self, mut steps: Vec<(TreeStep, WriteSource<'_>)>) -> Result<(), ClientError> {
        if self.known.lock().node_count() > KNOWN_MAX {
            *self.known.lock() = PathMap::default();
        }
        if let Some(flat) = &self.flat {
            steps = flat.lock().rewrite(steps)?;
        }
        for wave in waves(steps) {
            let mut waiting = wave.iter();
            let mut running = FuturesUnordered::new();
            let mut outcome = Ok(());
            loop {
                while outcome.is_ok()
                    && running.len() < UPDATES_IN_FLIGHT
                    && let Some((step, source)) = waiting.next()
                {
                    running.push(self.counted_step(step, source));
                }
                let Some(result) = running.next().await else { break };
                outcome = outcome.and(result);
            }
            outcome?;
        }
        Ok(())
    }

    async fn counted_step(&self, step: &TreeStep, source: &WriteSource<'_>) -> Result<(), ClientError> {
        self.progress.go_on()?;
        let named = |error: ClientError| error.at(relative(&step.path));
        match &self.pass {
            // The steps of each inode end with its attributes.
            Pass::Survey(linked) if matches!(step.action, Action::Set(_)) => {
                let Attr { inode, kind, nlink, .. } = self.find(&step.path).await.map_err(named)?.attr;
                linked.lock().extend((kind != FileKind::Dir && nlink > 1).then_some((inode, nlink)));
            }
            Pass::Survey(_) => {}
            Pass::Preparation => Box::pin(self.prepare(step)).await.map_err(named)?,
            Pass::Change => {
                self.step(step, source).await.map_err(named)?;
                self.progress.count_inode(step);
            }
        }
        Ok(())
    }

    async fn prepare(&self, step: &TreeStep) -> Result<(), ClientError> {
        let set = match &step.action {
            Action::Punch(_) | Action::Resize(_) => return self.step(step, &WriteSource::None).await,
            Action::Set(set) => set,
            _ => return Ok(()),
        };
        self.drop_shrinking_xattrs(&step.path, set).await?;
        let attr = self.find(&step.path).await?.attr;
        // Root holds an inode that changes hands, so that it counts for neither of its owners.
        let moves = self.caller.is_root() && !step.path.is_empty();
        let between = |old: u32, new: u32| if moves && old != new { 0 } else { old };
        let uid = between(attr.uid, set.uid);
        let gid = between(attr.gid, set.gid);
        let original = set.original(attr.kind);
        let allowed = original.mode_with_list(uid, gid).unwrap_or(original.mode_of_copy(uid, gid, gid));
        let mode = attr.mode & (allowed | 0o1700 | if attr.kind == FileKind::Dir { 0o6000 } else { 0 });
        if (uid, gid, mode) != (attr.uid, attr.gid, attr.mode)
            && (self.caller.is_root() || self.caller.uid == uid)
        {
            let uid = Some(uid).filter(|uid| *uid != attr.uid);
            let gid = Some(gid).filter(|gid| *gid != attr.gid);
            let mode = (attr.kind != FileKind::Symlink).then_some(mode);
            self.client
                .setattr_at(attr.inode, SetAttr { mode, uid, gid, ..SetAttr::default() }, false)
                .await?;
        }
        Ok(())
    }

    /// Long attributes count in quotas. Access lists and labels stay, because they keep users out.
    async fn drop_shrinking_xattrs(&self, path: &[Name], set: &CopiedAttributes) -> Result<(), ClientError> {
        let NamedInode { attr: Attr { inode, .. }, bare: false, .. } = self.find(path).await? else {
            return Ok(());
        };
        for name in self.client.listxattr_at(inode).await? {
            let shrinks = match set.xattrs.iter().find(|(new, _)| *new == name) {
                _ if name.starts_with(SEALED_PREFIX) || name.starts_with(MARK_PREFIX) => false,
                _ if !name.starts_with(b"user.") && !name.starts_with(b"trusted.") => false,
                Some((_, new)) => match self.client.getxattr_at(inode, name.clone()).await {
                    Err(error) if error.fs() == Some(FsError::Denied) => true,
                    old => old?.len() > new.len(),
                },
                None => true,
            };
            if shrinks {
                self.unlocked(path).await?;
                self.if_permitted(self.client.removexattr_at(inode, name).await)?;
            }
        }
        Ok(())
    }

    /// Leaves an inode to its owner until its last step. It may leave a directory that has kept others out,
    /// and gets the contents for its new place only later.
    async fn close(&self, attr: &Attr) -> Result<(), ClientError> {
        if attr.kind != FileKind::Symlink && attr.mode & 0o77 != 0 {
            let set = SetAttr { mode: Some(attr.mode & !0o77), ..SetAttr::default() };
            self.client.setattr_at(attr.inode, set, false).await?;
        }
        Ok(())
    }

    async fn step(&self, step: &TreeStep, source: &WriteSource<'_>) -> Result<(), ClientError> {
        let client = self.client;
        let TreeStep { path, action } = step;
        match action {
            Action::Make { kind, rdev, content } => {
                let (dir, name) = self.spot(path).await?;
                let parent = dir.attr.inode;
                let kind = *kind;
                let rdev = *rdev;
                let content = content.clone();
                let mode = private_mode(kind);
                let make = MakeNode { parent, name, kind, mode, umask: 0, rdev, content, exclusive: true };
                let mut attr = self.make(make).await?;
                // The quota of a setgid directory's group must not count what another group will get.
                if self.caller.is_root() && attr.gid != self.caller.gid {
                    let set = SetAttr { gid: Some(self.caller.gid), ..SetAttr::default() };
                    attr = client.setattr_at(attr.inode, set, false).await?;
                }
                // Only a directory with extended attributes can pass on an access list.
                self.remember(path, NamedInode { attr, ..dir });
            }
            Action::MoveFrom(from) => {
                let (from_dir, from_name) = self.spot(from).await?;
                let (to_dir, to_name) = self.spot(path).await?;
                let from_parent = from_dir.attr.inode;
                let to_parent = to_dir.attr.inode;
                let moved = self.unlocked(from).await?;
                if step.sets_aside() {
                    self.close(&moved.attr).await?;
                }
                let mode = RenameMode::NoReplace;
                client.rename_at(Rename { from_parent, from_name, to_parent, to_name, mode }).await?;
                self.known.lock().remove(from);
            }
            Action::LinkFrom(from) => {
                let (dir, name) = self.spot(path).await?;
                client.link_at(self.find(from).await?.attr.inode, dir.attr.inode, name).await?;
            }
            Action::Remove => {
                let (dir, name) = self.spot(path).await?;
                match self.find(path).await?.attr {
                    Attr { kind: FileKind::Dir, inode, .. } if step.is_temporary() => {
                        Box::pin(remove_temporary(client, dir.attr.inode, name, inode)).await?;
                    }
                    Attr { kind: FileKind::Dir, .. } => remove(client, dir.attr.inode, name).await?,
                    _ => discard(client, Unlink { parent: dir.attr.inode, name, dir: false }).await?,
                }
                self.known.lock().remove(path);
            }
            Action::Write(ranges) => self.write(self.file(path).await?, ranges, source).await?,
            Action::Punch(range) | Action::Reserve(range) => {
                let is_hole = matches!(action, Action::Punch(_));
                let mode = if is_hole { FallocateMode::Punch } else { FallocateMode::ZeroKeepSize };
                let inode = self.file(path).await?;
                let offset = range.start;
                let len = range.end - range.start;
                client.change_range(RangeChange { inode, offset, len, mode }).await?;
            }
            Action::Resize(size) => {
                let set = SetAttr { size: Some(*size), ..SetAttr::default() };
                client.setattr_at(self.file(path).await?, set, true).await?;
            }
            Action::Note(..) if !may_store_notes(client) => {
                if self.is_mirror {
                    return Err(notes_need_another_key());
                }
                self.progress.leave_out();
            }
            Action::Note(note, bytes) => Box::pin(self.note(path, *note, bytes)).await?,
            Action::Set(set) => {
                Box::pin(self.set_at(path, set)).await?;
                *self.known.lock().entry(path) = None;
            }
        }
        Ok(())
    }

    async fn note(&self, path: &[Name], note: Note, bytes: &Bytes) -> Result<(), ClientError> {
        let NamedInode { attr, bare, .. } = self.unlocked(path).await?;
        let mut bytes = bytes.clone();
        let is_mark = note == PUBLIC && attr.kind == FileKind::File && !bytes.is_empty();
        if is_mark && self.is_mirror {
            bytes = Bytes::from_static(VOID_MARK);
        } else if is_mark {
            let mut is_private = !bare && self.is_private(&attr).await?;
            if let Some(privacy) = self.privacy {
                is_private |= !privacy.may_publish(path, &bytes).await?;
            }
            if is_private {
                bytes.clear();
                self.progress.count_private(relative(path));
            } else {
                self.progress.count_public(relative(path));
            }
        } else if let Some(privacy) = self.privacy
            && (note, attr.kind) == (Note::Cors, FileKind::Dir)
            && privacy.stays(path, &attr).await?
        {
            // A bucket keeps its CORS rules, like its other settings.
            return Ok(());
        }
        self.client.change_object(ObjectUpdate::Note(attr.inode, note, bytes)).await
    }

    /// True if the ACL `private` is in effect, as far as the key can tell. The inode then stays closed: its
    /// old mode would publish it again.
    async fn is_private(&self, attr: &Attr) -> Result<bool, ClientError> {
        if self.is_mirror || attr.mode & 0o77 != 0 {
            return Ok(false);
        }
        let root = self.client.with_cred(Cred::root());
        match Box::pin(root.getxattr_at(attr.inode, CLOSED_BY_ACL)).await {
            Err(error) if error.fs().is_some() || error.is_about_key() => Ok(false),
            value => Ok(value?.starts_with(&seal(attr))),
        }
    }

    async fn write(
        &self,
        to: InodeId,
        ranges: &[Range<u64>],
        source: &WriteSource<'_>,
    ) -> Result<(), ClientError> {
        match *source {
            WriteSource::None => Err(FsError::Invalid.into()),
            WriteSource::Snapshot(tree, file, ref extents) => match publish(self.client, to, extents).await {
                // A rewrite has replaced a block since the plan was made, or the block's token has expired.
                Err(error) if error.fs() == Some(FsError::BadExtent) || error.is_about_key() => {
                    for range in ranges {
                        publish(self.client, to, &tree.extents(file, range.clone(), range.end).await?.0)
                            .await?;
                    }
                    Ok(())
                }
                published => published,
            },
            WriteSource::Stream(spool, mut at) => {
                for ranges in ranges.chunks(UPDATES_IN_FLIGHT / 16) {
                    let mut writes = Vec::new();
                    for range in ranges {
                        let from = at..at + (range.end - range.start);
                        at = from.end;
                        writes.push(self.write_from(spool, from, to, range.start));
                    }
                    join_all(writes).await.into_iter().collect::<Result<(), _>>()?;
                }
                Ok(())
            }
        }
    }

    async fn write_from(
        &self,
        spool: &Spool,
        from: Range<u64>,
        to: InodeId,
        to_offset: u64,
    ) -> Result<(), ClientError> {
        let from_offset = from.start;
        let len = from.end.min(spool.filed_len).saturating_sub(from.start);
        if let Some(file) = spool.file.as_ref()
            && len > 0
        {
            self.clone_range(CloneRange { from: file.inode(), from_offset, to, to_offset, len }).await?;
        }
        let mut held = spool.held_in(&from);
        held.iter_mut().for_each(|extent| extent.offset = extent.offset - from_offset + to_offset);
        publish(self.client, to, &held).await
    }

    async fn clone_range(&self, mut range: CloneRange) -> Result<(), ClientError> {
        loop {
            match self.client.core.update(&self.client.cred, Update::Clone(range)).await? {
                UpdateReply::Cloned { rest: 0, .. } => return Ok(()),
                UpdateReply::Cloned { len, rest, .. } if len > 0 => {
                    let from_offset = range.from_offset + len;
                    let to_offset = range.to_offset + len;
                    range = CloneRange { from_offset, to_offset, len: rest, ..range };
                }
                other => return Err(unexpected(&other)),
            }
        }
    }

    async fn set_at(&self, path: &[Name], set: &CopiedAttributes) -> Result<(), ClientError> {
        if self.expects_repeats && set.xattrs.is_empty() && !self.records_originals {
            *self.known.lock().entry(path) = None;
            let NamedInode { attr, bare, .. } = self.find(path).await?;
            // An update would cost each snapshot an old record.
            if bare && (attr.mode, attr.uid, attr.gid, attr.mtime) == (set.mode, set.uid, set.gid, set.mtime)
            {
                self.writing.lock().remove(&attr.inode);
                return Ok(());
            }
        }
        let mut seen = self.unlocked(path).await?;
        if let Some(privacy) = self.privacy
            && let Some(closure) = privacy.closure(path, &seen.attr).await?
        {
            self.close(&seen.attr).await?;
            let root = self.client.with_cred(Cred::root());
            root.setxattr_at(seen.attr.inode, CLOSED_BY_ACL, closure, XattrMode::Any).await?;
            seen.attr.mode &= !0o77;
            seen.bare = false;
        }
        if let Some(privacy) = self.privacy
            && seen.attr.kind == FileKind::File
            && set.mode & 0o4 != 0
            && Box::pin(privacy.must_close(path, &seen)).await?
            && !self.is_private(&seen.attr).await?
        {
            self.progress.count_private(relative(path));
            return self.set(&seen, &set.closed_to_others()).await;
        }
        if !self.records_originals {
            return self.set(&seen, set).await;
        }
        let (set, is_whole) = stand_in(set, &seen.attr, &self.caller)?;
        if !is_whole {
            self.leave_out();
        }
        self.set(&seen, &set).await
    }

    /// The owner comes first, because a new owner costs the file its capabilities and its setuid bit.
    async fn set(
        &self,
        NamedInode { attr, bare, .. }: &NamedInode,
        set: &CopiedAttributes,
    ) -> Result<(), ClientError> {
        let client = self.client;
        let inode = attr.inode;
        let original = set.original(attr.kind);
        let _closed_on_return = self.writing.lock().remove(&inode);
        let is_private = !bare && self.is_private(attr).await?;
        let (uid, gid) = self.give(attr, set).await?;
        let with_list = original.mode_with_list(uid, gid);
        let is_wanted = |name: &[u8]| name != ACCESS_LIST || with_list.is_some();
        // The settings of a bucket stay as they are: an old one might open files or expire them.
        let seal = seal(attr);
        let mut in_effect = Vec::new();
        if !bare {
            for old in client.listxattr_at(inode).await? {
                if old.starts_with(MARK_PREFIX)
                    || (old.starts_with(SEALED_PREFIX)
                        && client.getxattr_at(inode, old.clone()).await?.starts_with(&seal))
                {
                    in_effect.push(old);
                } else if !is_wanted(&old) || set.xattrs.iter().all(|(name, _)| *name != old) {
                    self.if_permitted(client.removexattr_at(inode, old).await)?;
                }
            }
        }
        let mut mode = original.mode_of_copy(uid, gid, gid);
        for (name, value) in in_storing_order(client, inode, set).await? {
            let is_old_setting = name.starts_with(MARK_PREFIX)
                || (name.starts_with(SEALED_PREFIX) && value.starts_with(&seal));
            if in_effect.contains(name) || is_old_setting || (is_private && name == ACCESS_LIST) {
                continue;
            }
            if !is_wanted(name) {
                self.leave_out();
                continue;
            }
            let stored = client.setxattr_at(inode, name.clone(), value.clone(), XattrMode::Any).await;
            if self.if_permitted(stored)? && name == ACCESS_LIST {
                mode = with_list.unwrap_or(mode);
            }
        }
        if is_private {
            mode &= !0o77;
        }
        let atime = Some(SetTime::At(set.atime));
        let mtime = Some(SetTime::At(set.mtime));
        let finish = |mode| {
            let mode = (attr.kind != FileKind::Symlink).then_some(mode);
            client.setattr_at(inode, SetAttr { mode, atime, mtime, ..SetAttr::default() }, false)
        };
        // A confined key gives no program setuid or setgid.
        if self.caller.is_confined() && attr.kind != FileKind::Dir && mode & 0o6000 != 0 {
            if self.if_permitted(finish(mode).await)? {
                return Ok(());
            }
            mode &= !0o6000;
        }
        finish(mode).await.map(drop)
    }

    /// Sets owner and group, or at least the group, as far as the caller may. Returns those that result.
    async fn give(&self, attr: &Attr, set: &CopiedAttributes) -> Result<(u32, u32), ClientError> {
        let group = SetAttr { gid: Some(set.gid), ..SetAttr::default() };
        let both = SetAttr { uid: Some(set.uid), ..group };
        if (attr.uid, attr.gid) == (set.uid, set.gid)
            || self.if_permitted(self.client.setattr_at(attr.inode, both, false).await)?
        {
            return Ok((set.uid, set.gid));
        }
        if attr.gid == set.gid || !self.caller.in_group(set.gid) {
            return Ok((attr.uid, attr.gid));
        }
        self.client.setattr_at(attr.inode, group, false).await.map(|now| (now.uid, now.gid))
    }

    fn if_permitted<T>(&self, result: Result<T, ClientError>) -> Result<bool, ClientError> {
        match result {
            Err(error) if error.fs() == Some(FsError::NotOwner) => {
                self.leave_out();
                Ok(false)
            }
            other => other.map(|_| true),
        }
    }

    /// A file that the caller may write. The updates that write check no permission themselves.
    async fn file(&self, path: &[Name]) -> Result<InodeId, ClientError> {
        let attr = self.unlocked(path).await?.attr;
        if !self.caller.is_root() && attr.uid != self.caller.uid {
            self.client.access(attr.inode, Access::WRITE).await?;
        }
        Ok(self.fills(attr.inode))
    }

    /// The directory of the last name of a path, and that name.
    async fn spot(&self, path: &[Name]) -> Result<(NamedInode, Name), ClientError> {
        let (name, way) = path.split_last().ok_or(FsError::Invalid)?;
        let dir = self.unlocked(way).await?;
        require_dir(&dir)?;
        Ok((dir, name.clone()))
    }

    /// Finds an inode, and lets its owner change it. A later step sets the mode again.
    async fn unlocked(&self, path: &[Name]) -> Result<NamedInode, ClientError> {
        let mut seen = self.find(path).await?;
        let mode = seen.attr.mode | 0o200;
        if mode != seen.attr.mode && !self.caller.is_root() && seen.attr.uid == self.caller.uid {
            let set = SetAttr { mode: Some(mode), ..SetAttr::default() };
            seen.attr = self.client.setattr_at(seen.attr.inode, set, false).await?;
            self.remember(path, seen.clone());
        }
        Ok(seen)
    }

    async fn find(&self, path: &[Name]) -> Result<NamedInode, ClientError> {
        loop {
            let nearest = self.known.lock().nearest(path).map(|(seen, len)| (seen.clone(), len));
            let (mut found, len) = match nearest {
                Some((seen, len)) if len == path.len() => return Ok(seen),
                Some((dir, len)) => {
                    require_dir(&dir)?;
                    (self.client.steps_at(dir.attr.inode, vec![path[len].clone()], None).await?.0, len + 1)
                }
                None => (self.client.here_at(self.top, Vec::new()).await?.0, 0),
            };
            let seen = found.pop().ok_or(FsError::NotFound)?;
            self.remember(&path[..len], seen);
        }
    }
}

/// Only a key for all files may change objects.
pub(super) fn may_store_notes(client: &Client) -> bool {
    client.key().is_none_or(|key| !key.info().is_confined())
}

pub(super) fn notes_need_another_key() -> ClientError {
    let text = "the target's key is confined to a directory or to users, so it cannot store the headers and tags \
                of S3 objects: give the mirror a client's key for all files";
    io::Error::new(io::ErrorKind::InvalidInput, text).into()
}

fn require_dir(seen: &NamedInode) -> Result<(), ClientError> {
    match seen.attr.kind {
        FileKind::Dir => Ok(()),
        _ => Err(bad("the path leads through a file or a symlink").into()),
    }
}

/// Removes a name so that a plain `trash restore` leaves it out: it does not belong beside the files that
/// stay, as the journal of a later state of a database does not.
async fn discard(client: &Client, unlink: Unlink) -> Result<(), ClientError> {
    let remover = Remover { process: 0, cause: Cause::Scratch };
    match client.unlink_by(unlink.clone(), remover).await {
        Err(error) if is_refusal(&error) => remove(client, unlink.parent, unlink.name).await,
        removed => removed,
    }
}

/// Discards the directory `dir` with its files.
pub(super) async fn remove_temporary(
    client: &Client,
    parent: InodeId,
    name: Name,
    dir: InodeId,
) -> Result<(), ClientError> {
    let entries = client.readdir_at(dir, false).all().await?;
    for entries in entries.chunks(UPDATES_IN_FLIGHT) {
        let mut removals = Vec::new();
        for entry in entries {
            removals.push(discard(client, Unlink { parent: dir, name: entry.name.clone(), dir: false }));
        }
        join_all(removals).await.into_iter().collect::<Result<(), _>>()?;
    }
    discard(client, Unlink { parent, name, dir: true }).await
}

/// Removes a name with everything below it, also the caller's own read-only directories.
pub(super) async fn remove(client: &Client, parent: InodeId, name: Name) -> Result<(), ClientError> {
    let shown = relative(std::slice::from_ref(&name));
    let spot = ParentAndName { parent, name, must_be_dir: false };
    match Box::pin(client.remove_tree_at(spot.clone(), &shown, || {})).await {
        Err(error) if error.fs() == Some(FsError::Denied) => {}
        removed => return removed.map(drop),
    }
    let mut left = vec![client.lookup(parent, &spot.name).await?.attr];
    while let Some(attr) = left.pop() {
        if attr.kind == FileKind::Dir {
            let set = SetAttr { mode: Some(attr.mode | 0o700), ..SetAttr::default() };
            client.setattr_at(attr.inode, set, false).await?;
            let mut entries = client.readdir_at(attr.inode, true);
            while let Some((_, attr)) = entries.next_with_attr().await? {
                left.extend((attr.kind == FileKind::Dir).then_some(attr));
            }
        }
    }
    Box::pin(client.remove_tree_at(spot, &shown, || {})).await.map(drop)
}

/// The extended attributes of `set`, in an order in which `inode` never exceeds its total on the way. Values
/// that shrink come first.
async fn in_storing_order<'s>(
    client: &Client,
    inode: InodeId,
    set: &'s CopiedAttributes,
) -> Result<Vec<&'s (Bytes, Bytes)>, ClientError> {
    let may_exceed = set.xattrs.len() * (XATTR_NAME_LEN_MAX + XATTR_VALUE_LEN_MAX) > XATTR_TOTAL_LEN_MAX;
    let mut ordered = Vec::new();
    for xattr @ (name, value) in &set.xattrs {
        // An ACL stays last, because it may forbid the owner to set the others.
        let shrinks = may_exceed
            && name != ACCESS_LIST
            && match Box::pin(client.getxattr_at(inode, name.clone())).await {
                Err(error) if matches!(error.fs(), Some(FsError::NoXattr | FsError::Denied)) => false,
                old => old?.len() > value.len(),
            };
        ordered.insert(if shrinks { 0 } else { ordered.len() }, xattr);
    }
    Ok(ordered)
}
