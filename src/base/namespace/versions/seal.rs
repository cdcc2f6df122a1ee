//! Refuses each update that would pass the history of a bucket by. `apply` asks before it runs one.
//!
//! Holds: no `match` here has a wildcard arm, so a new update does not compile until it is decided here. The
//! error is EPERM, which all clients know, and it spares no user or key.
//! Not here: what a seal covers (`inodes/seals`), and how it begins (`sealing`).

#![deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use crate::namespace::inodes::seals::{SealTree, is_uploads};
use crate::namespace::store::seal_records::Seals;
use crate::namespace::txn::Step;
use crate::namespace::{Touched, Txn, ViewError, ops};
use crate::types::objects::ObjectUpdate;
use crate::types::snapshots::SnapshotUpdate;
use crate::types::space::SpaceUpdate;
use crate::types::{FileKind, FsError, InodeId, MakeNode, Update};

/// What of an update must lie outside all seals.
pub(in crate::namespace) enum Scope<'u> {
    Nothing,
    /// Its write set.
    Touched,
    /// The same, unless the name exists. The update then changes nothing, and `mkdir -p` needs its EEXIST.
    NewName(&'u MakeNode),
    /// A directory, and all below it.
    Tree(InodeId),
}

pub(in crate::namespace) fn admit(txn: &mut Txn<'_>, update: &Update) -> Step<()> {
    let seals = SealTree(txn).seals()?;
    let is_refused = !seals.is_empty()
        && match scope(update) {
            Scope::Nothing => false,
            Scope::Touched => touches_seal(txn, &seals, update)?,
            Scope::NewName(make) => {
                touches_seal(txn, &seals, update)? && txn.child(make.parent, &make.name)?.is_none()
            }
            Scope::Tree(dir) => SealTree(txn).is_sealed(dir)? || SealTree(txn).has_below(&seals, dir)?,
        };
    if is_refused { Err(FsError::NotOwner.into()) } else { Ok(()) }
}

pub(in crate::namespace) fn scope(update: &Update) -> Scope<'_> {
    match update {
        Update::Make(make) | Update::MakeClaimed { make, .. } => Scope::NewName(make),
        Update::SetAttrs(_)
        | Update::Link(_)
        | Update::Unlink(_)
        | Update::UnlinkBy(..)
        | Update::UnlinkMany(_)
        | Update::Rename(_)
        | Update::RenameWithWhiteout(_)
        | Update::SetXattr(_)
        | Update::RemoveXattr(_)
        | Update::Publish(_)
        | Update::PublishInline(_)
        | Update::Range(_)
        | Update::Clone(_)
        | Update::Replace(_)
        | Update::Claim { .. }
        | Update::ClaimRanges(..) => Scope::Touched,
        Update::Object(update) => of_object(update),
        Update::Space(update) => of_space(update),
        Update::Snapshot(update) => of_snapshot(update),
        // It keeps the history.
        Update::Versions(_) => Scope::Nothing,
        // Each of their steps comes here by itself, and a take leaves sealed inodes out.
        Update::Delegation(_)
        | Update::MakeDelegated { .. }
        | Update::CloneDelegated { .. }
        | Update::Resend(_) => Scope::Nothing,
        // The draft of an object enters the bucket only when it gets its name.
        Update::MakeUnnamed(_) => Scope::Nothing,
        // Readers send these, or they concern no inode.
        Update::Accessed(_)
        | Update::Lock(_)
        | Update::Unlock(_)
        | Update::CancelLock(_)
        | Update::Feed(_)
        | Update::OpenSession(_)
        | Update::CloseSession
        | Update::Session(_)
        | Update::SetLabel(_)
        | Update::AccessKey(_) => Scope::Nothing,
    }
}

const fn of_object(update: &ObjectUpdate) -> Scope<'static> {
    use ObjectUpdate::{Clear, Copy, Note, Put, Remove, Sort};
    match update {
        Put(_) | Copy(..) | Remove { .. } | Note(..) | Clear(..) => Scope::Touched,
        Sort(_) => Scope::Nothing,
    }
}

const fn of_space(update: &SpaceUpdate) -> Scope<'static> {
    use SpaceUpdate::{Empty, PublishAccepted, Release, Reserve, Restore, RestoreMarker, SetLimit, SetTrash};
    match update {
        Restore { .. } | RestoreMarker { .. } | PublishAccepted(_) => Scope::Touched,
        SetLimit { .. } | Reserve { .. } | Release(_) | SetTrash { .. } | Empty(_) => Scope::Nothing,
    }
}

const fn of_snapshot(update: &SnapshotUpdate) -> Scope<'static> {
    use SnapshotUpdate::{
        BeginRebuild, Create, FinishRebuild, ForceRemove, Hold, Inherit, MarkSent, Mirror, Remove, Schedule,
    };
    match update {
        // Its steps would fail halfway.
        BeginRebuild(new) => Scope::Tree(new.dir),
        Create(_) | Remove { .. } | MarkSent { .. } | ForceRemove(_) | Hold(..) | Schedule(..) => {
            Scope::Nothing
        }
        FinishRebuild(_) | Inherit { .. } | Mirror(..) => Scope::Nothing,
    }
}

fn touches_seal(txn: &mut Txn<'_>, seals: &Seals, update: &Update) -> Result<bool, ViewError> {
    let Touched { mut inodes, names, targets } = Touched::by(update);
    for (dir, name) in &names {
        if !(is_uploads(name) && SealTree(txn).is_bucket(seals, *dir)?) {
            inodes.push(*dir);
        }
        if targets
            && let Some((_, entry)) = txn.child(*dir, name)?
            && entry.kind == FileKind::Dir
            && SealTree(txn).is_bucket(seals, entry.inode)?
        {
            inodes.push(entry.inode);
        }
    }
    inodes.dedup();
    // A sealing may still fail, so it refuses only what could spoil the part that its walk has passed.
    let adds_claim = update.begins_claim() && seals.sealing.is_some_and(|sealing| sealing.is_walking);
    let spoils_walk = adds_claim || !(names.is_empty() || matches!(update, Update::Object(_)));
    for id in inodes {
        let Some(bucket) = SealTree(txn).bucket_of(seals, id)? else { continue };
        // The change of a delegated inode has returned already, and the walk waits for it.
        if !seals.is_sealing(bucket) || (spoils_walk && ops::delegation::standing(txn, id)?.is_none()) {
            return Ok(true);
        }
    }
    Ok(false)
}
