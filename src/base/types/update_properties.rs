//! The one table that describes each [`Update`]: all that servers and clients know about it before it runs.
//!
//! Format levels, keys, leases, claims, delegations and the size of log entries follow from this table.
//! Holds: no `match` here has a wildcard arm and no column has a default, so a new update does not compile
//! without its row.
//! Not here: what an update does (`namespace/ops`).

#![deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use super::feed::FeedUpdate;
use super::mirrors::MirrorStep;
use super::object_versions::{Amendment, Delete, LockChange, VersionsUpdate};
use super::objects::{AccessKey, Body, KEY_LEN_MAX, ObjectUpdate, Put};
use super::seals::SealUpdate;
use super::sessions::SessionUpdate;
use super::snapshots::SnapshotUpdate;
use super::space::SpaceUpdate;
use super::{
    Accessed, DelegationUpdate, Extent, ExtentSource, FallocateMode, InodeId, Level, LockKind, MakeNode,
    Name, Need, NewContents, ROOT_INODE, RangeClaim, Rename, Resend, Resent, SetAttr, Unlink, Update, Use,
};

/// One row of the table.
#[derive(Clone, Copy, Debug)]
pub struct Description<'u> {
    level: Level,
    space: Space,
    pub(crate) need: Need,
    /// How a client gets the update to the cluster.
    pub delivery: Delivery,
    pub(crate) reach: Reach<'u>,
    /// The part of the update that has no fixed length.
    pub payload: Payload<'u>,
}

/// Whether an update is refused when the disks of the metadata servers are nearly full.
#[derive(Clone, Copy, Debug)]
enum Space {
    Grows,
    Stays,
}

/// How a client gets an update to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// The client sends it until it is answered, or the caller gives up.
    Sent,
    /// Like `Sent`, but a holder may do it by itself. `client/coherence/delegations/resend` must know each
    /// such update. The leader checks only the level of the batch, so the holder must check a higher level
    /// itself.
    Logged,
    /// The client sends it even after the caller has given up, because it releases locks. Otherwise a lock
    /// could stay in place, and block other lock owners.
    Insisted,
}

/// The inodes and names that an update names outside of its [`Payload`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reach<'u> {
    /// The inode that may change.
    subject: Option<(InodeId, Use<'u>)>,
    /// An inode that does not change, but on which the result depends.
    pub(crate) read: Option<(InodeId, Use<'u>)>,
    /// An inode that gets a lock. Neither leases nor delegations cover locks.
    locked: Option<InodeId>,
    /// The names that may change, each with its directory.
    pub(crate) names: [Option<(InodeId, &'u Name)>; 2],
    /// True if the inodes that the names lead to may change, too.
    pub(crate) targets: bool,
    /// True if the update needs an id for a new inode.
    pub(crate) makes: bool,
}

/// The part of an update or a command that has no fixed length.
#[derive(Clone, Copy, Debug)]
pub enum Payload<'u> {
    /// So many bytes, which name no inode. Labels and the names of attributes count too: one that is too long
    /// is refused only when the command is applied.
    Plain(usize),
    /// Extents of the subject. Only the length of a request bounds their number.
    Extents(&'u [Extent]),
    /// The path, the extents and the notes of a new object.
    Object(&'u Put),
    /// Names to remove.
    Unlinks(&'u [Unlink]),
    /// Access times to set.
    Reads(&'u [Accessed]),
    /// Inodes that a holder takes, or steps of its log.
    Delegation(&'u DelegationUpdate),
    /// Other updates.
    Resend(&'u Resend),
    /// Sessions and requests.
    Sessions(&'u SessionUpdate),
    /// The key of a version, and the names that may go or come with its deletion.
    Deletion(&'u Delete),
}

impl Update {
    /// The row of this update. It costs no allocation, and no pass over the payload.
    #[must_use]
    pub const fn describe(&self) -> Description<'_> {
        use Delivery::{Insisted, Logged, Sent};
        use Need::{Admin, Read, WholeWrite, Write};
        use Payload::{Extents, Plain, Reads, Unlinks};
        use Space::{Grows, Stays};

        let (level, space, need, delivery, reach, payload) = match self {
            Self::Make(make) => (8, Grows, Write, Logged, makes(make), Plain(make.content.len())),
            Self::SetAttrs(set) => match set.set {
                // This changes nothing. A client sends it to learn the outcome of an earlier update.
                SetAttr { mode: None, uid: None, gid: None, size: None, atime: None, mtime: None } => {
                    (8, Stays, Read, Logged, reads(set.inode, Use::Walk(&[])), Plain(0))
                }
                SetAttr { size: Some(_), .. } => (8, Stays, Write, Logged, writes(set.inode), Plain(0)),
                SetAttr { size: None, .. } => (8, Stays, Write, Logged, changes(set.inode), Plain(0)),
            },
            Self::Link(link) => {
                let reach = Reach { names: [Some((link.parent, &link.name)), None], ..changes(link.inode) };
                (8, Grows, Write, Logged, reach, Plain(0))
            }
            Self::Unlink(unlink) => (8, Stays, Write, Logged, removes(unlink), Plain(0)),
            Self::UnlinkBy(unlink, _) => (8, Stays, Write, Logged, removes(unlink), Plain(0)),
            Self::Rename(rename) => (8, Stays, Write, Logged, moves(rename), Plain(0)),
            Self::SetXattr(set) => {
                (8, Grows, Write, Logged, changes(set.inode), Plain(set.name.len() + set.value.len()))
            }
            Self::RemoveXattr(old) => (8, Stays, Write, Logged, changes(old.inode), Plain(old.name.len())),
            Self::Publish(publish) => {
                let space = if publish.extents.is_empty() { Stays } else { Grows };
                (8, space, Write, Logged, writes(publish.inode), Extents(publish.extents.as_slice()))
            }
            Self::PublishInline(new) => {
                (8, Grows, Write, Sent, writes(new.inode), Extents(new.extents.as_slice()))
            }
            Self::Range(range) => {
                let frees = matches!(range.mode, FallocateMode::Punch | FallocateMode::Collapse);
                (8, if frees { Stays } else { Grows }, Write, Logged, writes(range.inode), Plain(0))
            }
            Self::OpenSession(open) => (8, Stays, Read, Sent, NOTHING, Plain(open.label.len())),
            // A session may always give up its own locks.
            Self::CloseSession | Self::Unlock(_) | Self::CancelLock(_) => {
                (8, Stays, Read, Insisted, NOTHING, Plain(0))
            }
            Self::Lock(lock) => {
                // Linux allows shared locks and all `flock` locks on a file that is open only for reading.
                let writes = lock.write && !matches!(lock.owner.kind, LockKind::Flock);
                let reach = Reach { locked: Some(lock.inode), ..NOTHING };
                (8, Stays, if writes { Write } else { Read }, Sent, reach, Plain(0))
            }
            Self::MakeUnnamed(make) => {
                let reach = Reach { makes: true, ..reads(make.parent, Use::Checked) };
                (8, Grows, Write, Sent, reach, Plain(0))
            }
            Self::Clone(clone) => (8, Grows, Write, Sent, copies(clone.from, clone.to), Plain(0)),
            Self::SetLabel(set) => (8, Stays, Admin, Sent, NOTHING, Plain(set.label.len())),
            Self::RenameWithWhiteout(rename) => {
                (8, Grows, Write, Sent, Reach { makes: true, ..moves(rename) }, Plain(0))
            }
            Self::Claim { inode, .. } => (8, Stays, Write, Logged, writes(*inode), Plain(0)),
            Self::MakeClaimed { make, .. } => {
                (8, Grows, Write, Logged, makes(make), Plain(make.content.len()))
            }
            Self::ClaimRanges(inode, step) => return of_claim(*inode, step),
            Self::MakeDelegated { batch, make, .. } => {
                (8, Stays, WholeWrite, Sent, makes(make), Payload::Delegation(batch))
            }
            Self::CloneDelegated { batch, clone } => {
                (8, Stays, WholeWrite, Sent, reads(clone.from, Use::Read), Payload::Delegation(batch))
            }
            Self::Delegation(update) => match update {
                DelegationUpdate::Take { .. } => {
                    (8, Grows, WholeWrite, Sent, NOTHING, Payload::Delegation(update))
                }
                DelegationUpdate::Batch { .. } => {
                    (8, Stays, WholeWrite, Sent, NOTHING, Payload::Delegation(update))
                }
            },
            Self::UnlinkMany(unlinks) => (8, Stays, Write, Sent, NOTHING, Unlinks(unlinks.as_slice())),
            Self::Accessed(reads) => (8, Stays, Write, Sent, NOTHING, Reads(reads.as_slice())),
            Self::Space(update) => return of_space(update),
            Self::Snapshot(update) => return of_snapshot(update),
            Self::Resend(resend) => (8, Stays, WholeWrite, Sent, NOTHING, Payload::Resend(resend)),
            Self::Replace(replace) => match &replace.contents {
                NewContents::Extents { extents, size } => {
                    let space = if *size == 0 { Stays } else { Grows };
                    (8, space, Write, Sent, writes(replace.inode), Extents(extents.as_slice()))
                }
                NewContents::Of(from) => (8, Grows, Write, Sent, copies(*from, replace.inode), Plain(0)),
            },
            Self::Object(update) => return of_object(update),
            Self::Versions(update) => return of_versions(update),
            Self::AccessKey(_) => (8, Stays, Admin, Sent, NOTHING, Plain(AccessKey::LEN_MAX)),
            Self::Session(update) => return of_session(update),
            Self::Feed(FeedUpdate::Mark(dir)) => (8, Stays, Read, Sent, reads(*dir, Use::Read), Plain(0)),
            Self::Feed(FeedUpdate::Pin(dir)) => (8, Stays, Read, Sent, reads(*dir, Use::Read), Plain(0)),
            Self::Feed(FeedUpdate::Audit(dir)) => (8, Stays, Admin, Sent, reads(*dir, Use::Read), Plain(0)),
            Self::Feed(FeedUpdate::Logged(log)) => (8, Stays, Admin, Sent, NOTHING, Plain(log.name.len())),
            Self::Feed(FeedUpdate::Closed(files)) => {
                (8, Stays, Read, Sent, NOTHING, Plain(size_of_val(files.as_slice())))
            }
        };
        Description { level: Level(level), space, need, delivery, reach, payload }
    }

    /// The format level from which a leader proposes this update. A cluster takes none below
    /// [`Level::SERVED`], so no row has a lower one. New variants belong to the newest level.
    #[must_use]
    pub const fn level(&self) -> Level {
        self.describe().level
    }

    /// Whether the update may make the namespace larger. Such updates are refused when the disks of the
    /// metadata servers are nearly full; all others are still accepted.
    #[must_use]
    pub const fn grows(&self) -> bool {
        matches!(self.describe().space, Space::Grows)
    }

    /// True if a holder may do the update by itself, and send it in a batch.
    #[must_use]
    pub const fn can_be_logged(&self) -> bool {
        matches!(self.describe().delivery, Delivery::Logged)
    }

    /// The inode that the update changes, if the update gives its id and not only a name.
    #[must_use]
    pub fn subject(&self) -> Option<InodeId> {
        self.describe().reach.subject.map(|(inode, _)| inode)
    }

    /// True if the update may change the contents of its subject, or claims them.
    #[must_use]
    pub const fn writes(&self) -> bool {
        matches!(self.describe().reach.subject, Some((_, Use::Write)))
    }

    /// The file whose contents the update changes or claims.
    pub(crate) fn written_file(&self) -> Option<InodeId> {
        let only_asks =
            matches!(self, Self::ClaimRanges(_, RangeClaim::Check { .. } | RangeClaim::CheckRanges { .. }));
        if self.writes() && !only_asks { self.subject() } else { None }
    }

    /// True if the update begins a claim on a file that exists.
    #[must_use]
    pub const fn begins_claim(&self) -> bool {
        matches!(self, Self::Claim { .. } | Self::ClaimRanges(_, RangeClaim::Begin { .. }))
    }

    /// True if the update may end a claim or a part of one, for which other requests wait.
    #[must_use]
    pub fn releases_claim(&self) -> bool {
        matches!(self, Self::ClaimRanges(_, RangeClaim::Change { .. } | RangeClaim::Yield { .. }))
            || matches!(self.describe().payload, Payload::Sessions(SessionUpdate::ReturnLocks { .. }))
    }

    /// The take or the batch in the update.
    #[must_use]
    pub const fn of_holder(&self) -> Option<&DelegationUpdate> {
        if let Payload::Delegation(update) = self.describe().payload { Some(update) } else { None }
    }

    /// The inodes that the update names.
    #[must_use]
    pub fn uses(&self) -> Vec<(InodeId, Use<'_>)> {
        if let Self::Space(update) = self {
            return update.uses();
        }
        let Description { reach, payload, .. } = self.describe();
        let mut checked = Vec::from_iter(reach.names.iter().flatten().map(|(dir, _)| *dir));
        match payload {
            Payload::Unlinks(unlinks) => {
                checked.extend(unlinks.chunk_by(|a, b| a.parent == b.parent).map(|run| run[0].parent));
            }
            Payload::Deletion(delete) => checked.extend(delete.seen.names.iter().map(|name| name.parent)),
            Payload::Reads(reads) => checked.extend(reads.iter().map(|read| read.inode)),
            // The steps of a batch need no tokens: `namespace/tenancy` judges them by the delegation.
            Payload::Delegation(update) => checked.extend(update.taken()),
            Payload::Resend(resend) => {
                for update in resend.updates() {
                    checked.extend(update.uses().into_iter().map(|(inode, _)| inode));
                }
            }
            Payload::Plain(_) | Payload::Extents(_) | Payload::Object(_) | Payload::Sessions(_) => {}
        }
        let single = [reach.read, reach.subject, reach.locked.map(|inode| (inode, Use::Lock))];
        single.into_iter().flatten().chain(checked.into_iter().map(|inode| (inode, Use::Checked))).collect()
    }
}

const fn of_claim(inode: InodeId, step: &RangeClaim) -> Description<'_> {
    let payload = Payload::Plain(match step {
        RangeClaim::Change { ranges, .. } | RangeClaim::CheckRanges { ranges, .. } => {
            size_of_val(ranges.as_slice())
        }
        RangeClaim::Begin { .. } | RangeClaim::Check { .. } | RangeClaim::Yield { .. } => 0,
    });
    Description {
        level: Level::SERVED,
        space: Space::Stays,
        need: Need::Write,
        delivery: Delivery::Sent,
        reach: writes(inode),
        payload,
    }
}

const fn of_session(update: &SessionUpdate) -> Description<'_> {
    let (need, reach) = match update {
        // The root makes the answer pass the guard, which adds the tokens for the replies in it.
        SessionUpdate::Resume(_) => (Need::Read, reads(ROOT_INODE, Use::Walk(&[]))),
        SessionUpdate::Forget(_)
        | SessionUpdate::Fences(_)
        | SessionUpdate::DeclareKind(_)
        | SessionUpdate::RetainLocks { .. }
        | SessionUpdate::ReturnLocks { .. } => (Need::Read, NOTHING),
        // A claim is no stronger than the locks that the key was allowed to take.
        SessionUpdate::ClaimLocks(file) => (Need::Read, Reach { locked: Some(*file), ..NOTHING }),
        SessionUpdate::Evict { .. } => (Need::Admin, NOTHING),
    };
    let payload = Payload::Sessions(update);
    Description { level: Level::SERVED, space: Space::Stays, need, delivery: Delivery::Sent, reach, payload }
}

const fn of_space(update: &SpaceUpdate) -> Description<'_> {
    let (space, need, reach, len) = match update {
        SpaceUpdate::SetLimit { account: super::space::Account::Dir(dir), .. }
        | SpaceUpdate::SetTrash { dir, .. } => (Space::Stays, Need::Admin, reads(*dir, Use::Checked), 0),
        SpaceUpdate::SetLimit { .. } => (Space::Stays, Need::Admin, NOTHING, 0),
        SpaceUpdate::Empty(items) => (Space::Stays, Need::Admin, NOTHING, size_of_val(items.as_slice())),
        SpaceUpdate::Reserve { .. } => (Space::Stays, Need::Write, NOTHING, 0),
        SpaceUpdate::Release(numbers) => {
            (Space::Stays, Need::Write, NOTHING, size_of_val(numbers.as_slice()))
        }
        SpaceUpdate::Restore { inode, parent, name, .. } => {
            (Space::Grows, Need::Write, Reach { names: [Some((*parent, name)), None], ..changes(*inode) }, 0)
        }
        SpaceUpdate::RestoreMarker { dir, .. } => (Space::Grows, Need::Write, changes(*dir), 0),
        SpaceUpdate::PublishAccepted(publish) => (Space::Grows, Need::Write, writes(publish.inode), 0),
    };
    let payload = if let SpaceUpdate::PublishAccepted(publish) = update {
        Payload::Extents(publish.extents.as_slice())
    } else {
        Payload::Plain(len)
    };
    Description { level: Level::SERVED, space, need, delivery: Delivery::Sent, reach, payload }
}

const fn of_object(update: &ObjectUpdate) -> Description<'_> {
    let (space, reach, payload) = match update {
        ObjectUpdate::Put(put) | ObjectUpdate::Copy(put, _) => {
            (Space::Grows, puts(put), Payload::Object(put))
        }
        ObjectUpdate::Remove { names, .. } => (Space::Stays, NOTHING, Payload::Unlinks(names.as_slice())),
        ObjectUpdate::Note(inode, _, bytes) => (Space::Grows, changes(*inode), Payload::Plain(bytes.len())),
        // Neither leases nor delegations cover sorted names.
        ObjectUpdate::Sort(_) => (Space::Grows, NOTHING, Payload::Plain(0)),
        ObjectUpdate::Clear(name, _) => (Space::Stays, removes(name), Payload::Plain(0)),
    };
    Description {
        level: Level::SERVED,
        space,
        need: Need::WholeWrite,
        delivery: Delivery::Sent,
        reach,
        payload,
    }
}

/// `WholeWrite` here also needs an admin's key (`meta/rights/locks`). `Admin` would make a change an order.
const fn of_versions(update: &VersionsUpdate) -> Description<'_> {
    use Need::WholeWrite;
    use Payload::Plain;
    use Space::{Grows, Stays};

    let (space, need, reach, payload) = match update {
        VersionsUpdate::Put(new) => (Grows, WholeWrite, puts(&new.put), Payload::Object(&new.put)),
        VersionsUpdate::Delete(delete) | VersionsUpdate::WriteOff(delete) => {
            let heir = if let Some(heir) = delete.seen.heir { changes(heir) } else { NOTHING };
            let space = if delete.version.is_some() { Stays } else { Grows };
            let need = if matches!(update, VersionsUpdate::WriteOff(_)) { Need::Server } else { WholeWrite };
            (space, need, Reach { makes: true, ..heir }, Payload::Deletion(delete))
        }
        VersionsUpdate::Seal(update) => match update {
            SealUpdate::Allow(dir, _) => (Stays, Need::Admin, reads(*dir, Use::Checked), Plain(0)),
            SealUpdate::Step { dir, .. } => (Stays, WholeWrite, reads(*dir, Use::Checked), Plain(0)),
            SealUpdate::Heard { open: None, .. } => (Stays, Need::Read, NOTHING, Plain(0)),
            SealUpdate::Heard { open: Some(file), .. } => {
                (Stays, Need::Write, reads(*file, Use::Write), Plain(0))
            }
            SealUpdate::Abort(_) => (Stays, WholeWrite, NOTHING, Plain(0)),
            SealUpdate::End { dir, from, .. } => {
                (Stays, Need::Admin, reads(*dir, Use::Checked), Plain(from.len()))
            }
        },
        VersionsUpdate::Amend(amendment) => {
            let (space, reach, len) = match amendment {
                Amendment::Note(inode, _, bytes) => (Grows, changes(*inode), bytes.len()),
                Amendment::Clear(name, _) => (Stays, removes(name), 0),
                Amendment::Mode(inode, _) | Amendment::Owner { inode, .. } => (Stays, changes(*inode), 0),
                Amendment::SetXattr(set) => (Grows, changes(set.inode), set.name.len() + set.value.len()),
                Amendment::RemoveXattr(old) => (Stays, changes(old.inode), old.name.len()),
            };
            (space, WholeWrite, reach, Plain(len))
        }
        VersionsUpdate::Lock { key, change, .. } => {
            let id_len =
                if let LockChange::Retention { bypass: Some(id), .. } = change { id.len() } else { 0 };
            (Stays, WholeWrite, reads(key.bucket, Use::Checked), Plain(key.key.len() + id_len))
        }
        VersionsUpdate::LimitCompliance(_) => (Stays, Need::Admin, NOTHING, Plain(0)),
        VersionsUpdate::AllowBypass(id) => (Stays, Need::Admin, NOTHING, Plain(id.len())),
        VersionsUpdate::ConfigureLock(dir, _) | VersionsUpdate::StrengthenLock(dir, _) => {
            (Stays, WholeWrite, reads(*dir, Use::Checked), Plain(0))
        }
        VersionsUpdate::Import(import) => {
            (Stays, WholeWrite, Reach { makes: true, ..removes(&import.name) }, Plain(0))
        }
    };
    let level = if matches!(update, VersionsUpdate::Import(_)) { Level::SHELVES } else { Level::SERVED };
    Description { level, space, need, delivery: Delivery::Sent, reach, payload }
}

const NOTHING: Reach<'static> =
    Reach { subject: None, read: None, locked: None, names: [None; 2], targets: false, makes: false };

const fn of_snapshot(update: &SnapshotUpdate) -> Description<'_> {
    use SnapshotUpdate::{
        BeginRebuild, Create, FinishRebuild, ForceRemove, Hold, Inherit, MarkSent, Mirror, Remove, Schedule,
    };
    let (space, need, reach) = match update {
        Create(new) => (Space::Grows, Need::Write, reads(new.dir, Use::Checked)),
        Remove { dir, .. } | MarkSent { dir, .. } => (Space::Stays, Need::Write, reads(*dir, Use::Checked)),
        Schedule(dir, _) => (Space::Stays, Need::Admin, reads(*dir, Use::Checked)),
        ForceRemove(_) | Hold(..) => (Space::Stays, Need::Admin, NOTHING),
        BeginRebuild(new) | FinishRebuild(new) => (Space::Grows, Need::Write, reads(new.dir, Use::Checked)),
        Mirror(dir, step) => {
            let space = if matches!(step, MirrorStep::Take(_)) { Space::Grows } else { Space::Stays };
            let need = if step.needs_admin() { Need::Admin } else { Need::Write };
            (space, need, reads(*dir, Use::Checked))
        }
        Inherit { dir, .. } => (Space::Stays, Need::Write, reads(*dir, Use::Checked)),
    };
    let payload = Payload::Plain(update.weight());
    Description { level: Level::SERVED, space, need, delivery: Delivery::Sent, reach, payload }
}

/// The update changes an inode, and the namespace checks the permission.
const fn changes(inode: InodeId) -> Reach<'static> {
    Reach { subject: Some((inode, Use::Checked)), ..NOTHING }
}

/// The update changes a file that the client has opened for writing.
const fn writes(file: InodeId) -> Reach<'static> {
    Reach { subject: Some((file, Use::Write)), ..NOTHING }
}

const fn reads(inode: InodeId, used: Use<'_>) -> Reach<'_> {
    Reach { read: Some((inode, used)), ..NOTHING }
}

const fn copies(from: InodeId, to: InodeId) -> Reach<'static> {
    Reach { read: Some((from, Use::Read)), ..writes(to) }
}

const fn makes(make: &MakeNode) -> Reach<'_> {
    Reach { names: [Some((make.parent, &make.name)), None], makes: true, ..NOTHING }
}

const fn puts(put: &Put) -> Reach<'_> {
    let file = if let Body::Unnamed(file) = put.body { changes(file) } else { NOTHING };
    Reach { names: [Some((put.parent, &put.name)), None], targets: true, makes: true, ..file }
}

const fn removes(unlink: &Unlink) -> Reach<'_> {
    Reach { names: [Some((unlink.parent, &unlink.name)), None], targets: true, ..NOTHING }
}

const fn moves(rename: &Rename) -> Reach<'_> {
    let names = [Some((rename.from_parent, &rename.from_name)), Some((rename.to_parent, &rename.to_name))];
    Reach { names, targets: true, ..NOTHING }
}

impl<'u> Payload<'u> {
    /// About how many bytes the payload takes in the log.
    pub(crate) fn weight(self) -> usize {
        let of_extent = |extent: &Extent| match &extent.source {
            ExtentSource::Inline(bytes) => 16 + bytes.len(),
            ExtentSource::Block { .. } | ExtentSource::Zero => 48,
        };
        match self {
            Self::Plain(len) => len,
            Self::Extents(extents) => extents.iter().map(of_extent).sum(),
            Self::Object(put) => {
                let names = put.below.iter().map(|name| 1 + name.as_bytes().len());
                let notes = put.notes.iter().map(|(_, bytes)| 2 + bytes.len());
                names.chain(notes).chain(self.extents().iter().map(of_extent)).sum()
            }
            Self::Unlinks(unlinks) => unlinks.iter().map(|unlink| 16 + unlink.name.as_bytes().len()).sum(),
            Self::Deletion(Delete { key, bypass, seen, .. }) => {
                let below: usize = seen.below.iter().map(|name| 1 + name.as_bytes().len()).sum();
                let path = Self::Unlinks(&seen.names).weight() + below;
                path + key.key.len() + bypass.as_ref().map_or(0, String::len)
            }
            Self::Reads(reads) => size_of_val(reads),
            Self::Delegation(update) => update.weight(),
            Self::Resend(resend) => resend.changes.iter().map(Resent::weight).sum(),
            Self::Sessions(SessionUpdate::Resume(resume)) => {
                512 + size_of_val(resume.unanswered.as_slice()) + size_of_val(resume.open.as_slice())
            }
            Self::Sessions(SessionUpdate::Fences(fences)) => 256 * fences.len(),
            Self::Sessions(
                SessionUpdate::Forget(_)
                | SessionUpdate::Evict { .. }
                | SessionUpdate::ClaimLocks(_)
                | SessionUpdate::RetainLocks { .. }
                | SessionUpdate::DeclareKind(_),
            ) => 128,
            Self::Sessions(SessionUpdate::ReturnLocks { held, .. }) => 64 * held.as_ref().map_or(0, Vec::len),
        }
    }

    /// The bound that the payload exceeds, in words. The leader refuses such an update, and so does `apply`.
    #[must_use]
    pub fn excess(self) -> Option<String> {
        let over = |len: usize, max: usize, items| (len > max).then(|| format!("more than {max} {items}"));
        match self {
            Self::Plain(_) | Self::Extents(_) | Self::Object(_) => None,
            Self::Unlinks(unlinks) => over(unlinks.len(), Update::UNLINKS_MAX, "names"),
            Self::Deletion(Delete { seen, .. }) => {
                over(seen.names.len() + seen.below.len(), KEY_LEN_MAX / 2, "names")
            }
            Self::Reads(reads) => over(reads.len(), Update::ACCESSED_MAX, "inodes"),
            Self::Delegation(update) => {
                (!update.is_bounded()).then(|| "a request of a holder names too many inodes or steps".into())
            }
            Self::Resend(resend) => over(resend.changes.len(), Resend::CHANGES_MAX, "changes"),
            Self::Sessions(update) => {
                (!update.is_bounded()).then(|| "too many sessions or requests, or too long a name".into())
            }
        }
    }

    /// The extents whose blocks a confined key must have stored itself.
    #[must_use]
    pub const fn extents(self) -> &'u [Extent] {
        match self {
            Self::Extents(extents) => extents,
            Self::Object(Put { body: Body::Extents(extents), .. }) => extents.as_slice(),
            Self::Object(_) => &[],
            Self::Plain(_)
            | Self::Unlinks(_)
            | Self::Deletion(_)
            | Self::Reads(_)
            | Self::Delegation(_)
            | Self::Resend(_)
            | Self::Sessions(_) => &[],
        }
    }
}
