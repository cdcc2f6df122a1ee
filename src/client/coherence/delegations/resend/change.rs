//! A change that is to be sent again, and the redirects that earlier conflicts force on it.

use std::collections::{BTreeMap, BTreeSet};

use super::overlap::Rebased;
use crate::coherence::delegations::log::LogEntry;
use crate::coherence::delegations::packed_files;
use crate::fencing::LockSet;
use crate::namespace::Basis;
use crate::types::{
    Cred, Expected, Extent, InodeId, Logged, MakeNode, Name, Timestamp, Update, Version, codec,
};

/// A name and its directory.
pub(super) type NameInDir = (InodeId, Name);

/// No inode has this version, so a change that expects it conflicts.
const NO_VERSION: Version = Version(0);

#[derive(Debug)]
pub(super) struct LoggedChange {
    /// The position of the step in the log.
    pub(super) position: u64,
    pub(super) at: Timestamp,
    pub(super) cred: Cred,
    pub(super) update: Update,
    pub(super) basis: Basis,
    pub(super) locks: LockSet,
    /// True if the inline extents of the publish belong into a block.
    pub(super) is_packed: bool,
    /// True if the inode that the change makes may have existed already, until another client removed it.
    pub(super) is_doubtful: bool,
    /// True if the change may have taken effect, and other clients have covered its traces.
    pub(super) may_have_arrived: bool,
    /// How often it was sent again on top of changes that do not overlap it.
    pub(super) rebases: u8,
    /// How many other places were tried for the change.
    pub(super) redirects: u8,
}

impl LoggedChange {
    /// `None` if the step changes no file. Claims and releases have ended with the session.
    pub(super) fn of(position: u64, entry: &LogEntry) -> Result<Option<Self>, codec::CodecError> {
        let Logged::Change { at, cred, update } = &entry.step else { return Ok(None) };
        let Expected { made, targets, .. } = &entry.basis.expected;
        let update = match codec::decode(update)? {
            Update::Make(make) | Update::MakeClaimed { make, .. } if made.is_some() => {
                Update::Make(MakeNode { exclusive: true, ..make })
            }
            Update::Make(_) | Update::MakeClaimed { .. } | Update::Claim { .. } => return Ok(None),
            Update::Rename(_) if targets.first() == targets.last() => return Ok(None),
            empty @ Update::SetAttrs(_) if empty.subject().is_none() => return Ok(None),
            Update::Publish(mut publish) => {
                packed_files::put_back(&mut publish.extents, &entry.contents);
                Update::Publish(publish)
            }
            other => other,
        };
        Ok(Some(Self {
            position,
            at: *at,
            cred: cred.clone(),
            update,
            basis: entry.basis.clone(),
            is_packed: !entry.contents.is_empty(),
            locks: entry.locks.clone(),
            is_doubtful: false,
            may_have_arrived: false,
            rebases: 0,
            redirects: 0,
        }))
    }

    pub(super) fn extents(&self) -> &[Extent] {
        if let Update::Publish(publish) = &self.update { &publish.extents } else { &[] }
    }
}

/// How the cluster differs from what the log says. All keys are ids and names of the log.
#[derive(Debug, Default)]
pub(super) struct Redirects {
    /// New inodes that could not keep their ids.
    pub(super) ids: BTreeMap<InodeId, InodeId>,
    /// Names that were taken, and the names that stand for them.
    pub(super) places: BTreeMap<NameInDir, NameInDir>,
    /// Files whose writes go to a conflict copy.
    pub(super) copies: BTreeMap<InodeId, InodeId>,
    /// Inodes that lack a change of the log. Their versions prove nothing: another client's change may have
    /// got the number of the missing one.
    pub(super) spoiled: BTreeSet<InodeId>,
    /// Inodes that other clients have changed without an overlap so far.
    pub(super) rebased: BTreeMap<InodeId, Rebased>,
    /// New inodes of fenced changes. They have conflict names, or lie below one.
    pub(super) diverted: BTreeSet<InodeId>,
}

impl Redirects {
    pub(super) fn id(&self, inode: InodeId) -> InodeId {
        self.ids.get(&inode).copied().unwrap_or(inode)
    }

    /// The time of a change as it is sent. The ctime of a file must not go back.
    pub(super) fn time(&self, change: &LoggedChange) -> Timestamp {
        let later = change.basis.versions().filter_map(|(inode, _)| self.rebased.get(&inode));
        later.fold(change.at, |at, rebased| at.max(rebased.ctime))
    }

    /// True if a change concerns only conflict copies, so that even a fenced one can do no harm.
    pub(super) fn is_contained(&self, change: &LoggedChange) -> bool {
        let Basis { dirs, expected, .. } = &change.basis;
        let is_diverted = |id| self.diverted.contains(id);
        match &change.update {
            Update::Make(_) | Update::Link(_) | Update::Rename(_) => {
                dirs.iter().chain(&expected.subject).all(|(inode, _)| is_diverted(inode))
            }
            Update::Unlink(_) | Update::UnlinkBy(..) => {
                expected.targets.iter().flatten().all(|(inode, _)| is_diverted(inode))
            }
            _ => expected
                .subject
                .iter()
                .all(|(inode, _)| is_diverted(inode) || self.copies.contains_key(inode)),
        }
    }

    /// The update and its conditions, as they are sent.
    pub(super) fn lead(&self, change: &LoggedChange) -> (Update, Expected) {
        let mut update = change.update.clone();
        let mut expected = change.basis.expected.clone();
        for (inode, version) in expected.subject.iter_mut().chain(expected.targets.iter_mut().flatten()) {
            let rebased = self.rebased.get(inode);
            version.0 += rebased.map_or(0, |rebased| rebased.ahead);
            if self.spoiled.contains(inode) || rebased.is_some_and(|rebased| rebased.overlaps(&update)) {
                *version = NO_VERSION;
            }
            *inode = self.id(*inode);
        }
        let place = |dir: &mut InodeId, name: &mut Name| match self.places.get(&(*dir, name.clone())) {
            Some(other) => (*dir, *name) = other.clone(),
            None => *dir = self.id(*dir),
        };
        let mut subject = |inode: &mut InodeId| match self.copies.get(inode) {
            Some(copy) => (*inode, expected.subject) = (*copy, None),
            None => *inode = self.id(*inode),
        };
        match &mut update {
            Update::Make(make) => place(&mut make.parent, &mut make.name),
            Update::Unlink(unlink) | Update::UnlinkBy(unlink, _) => {
                place(&mut unlink.parent, &mut unlink.name)
            }
            Update::Link(link) => {
                link.inode = self.id(link.inode);
                place(&mut link.parent, &mut link.name);
            }
            Update::Rename(rename) => {
                place(&mut rename.from_parent, &mut rename.from_name);
                place(&mut rename.to_parent, &mut rename.to_name);
            }
            Update::Publish(publish) => subject(&mut publish.inode),
            Update::Range(range) => subject(&mut range.inode),
            Update::SetAttrs(set) => subject(&mut set.inode),
            Update::SetXattr(set) => subject(&mut set.inode),
            Update::RemoveXattr(remove) => subject(&mut remove.inode),
            other => unreachable!("{other:?} is never sent again"),
        }
        (update, expected)
    }
}
