//! Finds out before the first step that the result cannot fit a quota. Taking steps back makes new inodes,
//! and is impossible in a quota that was overfull.
//!
//! Holds: it computes the least that each account will use, so it refuses no result that fits. It leaves out
//! the quotas that the caller may not see, and those of subdirectories that a rename or a link may relieve.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use super::frozen::FrozenTree;
use super::origins::OldPaths;
use super::room::is_refusal;
use super::step::{Action, CopiedAttributes, Names, TreeStep};
use super::walk::{TreeVisit, Walk};
use crate::types::snapshots::Snapshot;
use crate::types::space::{Account, SpaceAnswer, SpaceQuery};
use crate::types::{FileKind, FsError, InodeId, Name, NamedInode, ROOT_INODE};
use crate::{Client, ClientError};

/// The bytes of extended attributes that no quota counts.
const XATTRS_FREE: i128 = 4096;

/// Bytes and inodes.
type Sums = [i128; 2];

#[derive(Clone, Copy, Default)]
struct Change {
    net: Sums,
    /// An overfull quota refuses only what grows.
    grows: [bool; 2],
}

pub(super) struct Forecast<'a> {
    client: &'a Client,
    old: FrozenTree,
    origins: OldPaths,
    /// The old inodes that were looked up, by directory and name. The top has neither.
    known: HashMap<Option<(InodeId, Name)>, NamedInode>,
    /// The steps of the present inode have written so many bytes, and added at least so many.
    written: i128,
    added: i128,
    changes: BTreeMap<Account, Change>,
    /// The directories that something leaves by a rename.
    left: BTreeSet<Account>,
    has_links: bool,
}

impl<'a> Forecast<'a> {
    /// `old` is equal to the live directory. `None` if the cluster has no quota.
    pub(super) async fn begin(client: &'a Client, old: &Snapshot) -> Result<Option<Self>, ClientError> {
        if matches!(client.ask_space(SpaceQuery::Payer(old.dir)).await?, SpaceAnswer::Payer(None)) {
            return Ok(None);
        }
        let old = FrozenTree::open(client, old).await?;
        let (origins, known, changes, left) = Default::default();
        Ok(Some(Self { client, old, origins, known, written: 0, added: 0, changes, left, has_links: false }))
    }

    /// Notes the next step. False if the caller cannot see what it changes, which ends the forecast.
    pub(super) async fn follow(&mut self, step: TreeStep) -> Result<bool, ClientError> {
        let counted = Box::pin(self.count(&step)).await;
        self.origins.follow(step);
        match counted {
            Err(error) if is_refusal(&error) => Ok(false),
            counted => counted.map(|()| true),
        }
    }

    /// Notes that an old file stays, and that its owners get a clone of it.
    pub(super) async fn follow_clone(&mut self, file: InodeId) -> Result<(), ClientError> {
        let seen = self.old.seen(file).await?;
        let more = [self.charge(&seen).await?, 1];
        self.add(&[Account::User(seen.attr.uid), Account::Group(seen.attr.gid)], more);
        Ok(())
    }

    /// Fails with [`FsError::Quota`] if the steps would.
    pub(super) async fn judge(mut self) -> Result<(), ClientError> {
        let mut dir = self.old.top();
        let whole = self.changes.remove(&Account::Dir(dir)).unwrap_or_default();
        for (account, change) in std::mem::take(&mut self.changes) {
            let is_unsure =
                self.left.contains(&account) || (self.has_links && matches!(account, Account::Dir(_)));
            if !is_unsure {
                self.require_room(account, change).await?;
            }
        }
        loop {
            self.require_room(Account::Dir(dir), whole).await?;
            dir = match self.client.parent_of(dir).await {
                Ok(parent) if dir != ROOT_INODE && parent.attr.inode != dir => parent.attr.inode,
                Err(error) if !is_refusal(&error) => return Err(error),
                _ => return Ok(()),
            };
        }
    }

    async fn require_room(&self, account: Account, change: Change) -> Result<(), ClientError> {
        if change.grows == [false; 2] {
            return Ok(());
        }
        let quota = match self.client.quota(account).await {
            Err(error) if is_refusal(&error) => return Ok(()),
            quota => quota?,
        };
        let usage = quota.usage.unwrap_or_default();
        let exceeds = |at: usize, max: Option<u64>, used: u64| {
            change.grows[at] && max.is_some_and(|max| i128::from(used) + change.net[at] > i128::from(max))
        };
        if exceeds(0, quota.limit.bytes, usage.used) || exceeds(1, quota.limit.inodes, usage.inodes()) {
            let error = ClientError::from(FsError::Quota);
            return Err(if quota.path.is_empty() { error } else { error.at(OsStr::from_bytes(&quota.path)) });
        }
        Ok(())
    }

    async fn count(&mut self, step: &TreeStep) -> Result<(), ClientError> {
        let path = &step.path;
        let ranges = match &step.action {
            Action::Write(ranges) => &ranges[..],
            Action::Reserve(range) => std::slice::from_ref(range),
            _ => &[],
        };
        for range in ranges {
            let size = self.before(path).await?.map_or(0, |old| old.attr.size.max(old.attr.used));
            self.written += i128::from(range.end - range.start);
            self.added += i128::from(range.end.saturating_sub(range.start.max(size)));
        }
        match &step.action {
            Action::Make { kind: FileKind::File, content, .. } => self.written += content.len() as i128,
            Action::Write(_) if step.is_gap() => (self.written, self.added) = (0, 0),
            Action::Punch(range) => self.added -= i128::from(range.end - range.start),
            Action::Resize(size) => {
                // Reserved ranges may lie behind the end.
                let end = self.before(path).await?.map_or(0, |old| old.attr.size.max(old.attr.used));
                self.added -= i128::from(end.saturating_sub(*size));
            }
            Action::MoveFrom(from) if !step.sets_aside() => {
                let from = self.origins.of(from).unwrap_or_default();
                let kept = self.above(path).await?;
                let kept = BTreeSet::from_iter(kept);
                let mut dir = self.old.top();
                for name in &from {
                    self.left.extend(Some(Account::Dir(dir)).filter(|dir| !kept.contains(dir)));
                    dir = self.look_up(Some((dir, name.clone()))).await?.attr.inode;
                }
            }
            Action::Remove => self.count_removal(path).await?,
            Action::Set(set) => self.count_inode(path, set).await?,
            _ => {}
        }
        Ok(())
    }

    async fn count_removal(&mut self, path: &Names) -> Result<(), ClientError> {
        let Some(top) = self.before(path).await? else { return Ok(()) };
        let above = self.above(path).await?;
        let old = self.old.clone();
        let mut walk = Walk::new(&old, path.clone(), top);
        while let Some(visit) = walk.next().await? {
            let TreeVisit::Entry(path, seen) = visit else { continue };
            let lost = [-self.charge(&seen).await?, -1];
            self.add(&above, lost);
            self.add(&[Account::User(seen.attr.uid), Account::Group(seen.attr.gid)], lost);
            if seen.attr.kind == FileKind::Dir {
                walk.enter(path, seen).await?;
            }
        }
        Ok(())
    }

    async fn count_inode(&mut self, path: &Names, set: &CopiedAttributes) -> Result<(), ClientError> {
        let written = std::mem::take(&mut self.written);
        let added = std::mem::take(&mut self.added);
        let above = self.above(path).await?;
        let caller = self.client.cred().uid;
        let owners = match caller {
            0 => vec![Account::User(set.uid), Account::Group(set.gid)],
            _ => vec![Account::User(caller)],
        };
        let Some(old) = self.before(path).await? else {
            self.add(&[above, owners].concat(), [written, 1]);
            return Ok(());
        };
        let was = self.charge(&old).await?;
        let is = written.max(i128::from(old.attr.used) + added);
        self.has_links |= old.attr.kind != FileKind::Dir && old.attr.nlink > 1;
        self.add(&above, [is - was, 0]);
        for owner in [Account::User(old.attr.uid), Account::Group(old.attr.gid)] {
            self.add(&[owner], if owners.contains(&owner) { [is - was, 0] } else { [-was, -1] });
        }
        Ok(())
    }

    fn add(&mut self, accounts: &[Account], more: Sums) {
        for account in accounts {
            let change = self.changes.entry(*account).or_default();
            for (at, more) in more.into_iter().enumerate() {
                change.net[at] += more;
                change.grows[at] |= more > 0;
            }
        }
    }

    /// The most bytes that quotas count for an old inode.
    async fn charge(&self, seen: &NamedInode) -> Result<i128, ClientError> {
        let xattrs = self.old.attributes(seen).await?.xattrs;
        let len: usize = xattrs.iter().map(|(name, value)| name.len() + value.len()).sum();
        Ok(i128::from(seen.attr.used) + (len as i128 - XATTRS_FREE).max(0))
    }

    /// The old directories above a path, after the steps so far.
    async fn above(&mut self, path: &[Name]) -> Result<Vec<Account>, ClientError> {
        let mut dirs = Vec::new();
        let mut dir = Some(self.old.top());
        for (len, noted) in self.origins.along(path).into_iter().enumerate().take(path.len()) {
            dir = match (noted, dir.zip(path[..len].last().cloned())) {
                (Some(Some(origin)), _) => Some(self.find(&origin).await?.attr.inode),
                (Some(None), _) => None,
                (None, None) => dir,
                (None, place) => Some(self.look_up(place).await?.attr.inode),
            };
            dirs.extend(dir.map(Account::Dir));
        }
        Ok(dirs)
    }

    /// The old inode that has a path after the steps so far.
    async fn before(&mut self, path: &[Name]) -> Result<Option<NamedInode>, ClientError> {
        let Some(old) = self.origins.of(path) else { return Ok(None) };
        self.find(&old).await.map(Some)
    }

    async fn find(&mut self, path: &[Name]) -> Result<NamedInode, ClientError> {
        let mut seen = self.look_up(None).await?;
        for name in path {
            seen = self.look_up(Some((seen.attr.inode, name.clone()))).await?;
        }
        Ok(seen)
    }

    async fn look_up(&mut self, place: Option<(InodeId, Name)>) -> Result<NamedInode, ClientError> {
        if let Some(seen) = self.known.get(&place) {
            return Ok(seen.clone());
        }
        let seen = match &place {
            Some((dir, name)) => self.old.child(*dir, name).await?.ok_or(FsError::NotFound)?,
            None => self.old.seen(self.old.top()).await?,
        };
        self.known.insert(place, seen.clone());
        Ok(seen)
    }
}
