//! Refuses each update that would change a sealed end of a mirror. `apply` asks before it runs one.
//!
//! Holds: only the admitted session changes a sealed tree, and it changes no file that has a name elsewhere.
//! Until the first one is admitted, changes that have returned already pass too. These lie under claims and
//! delegations, and no new one begins there. The error is EPERM, as for a bucket.
//! Not here: what each update may change (`versions/seal`).

use std::collections::BTreeSet;

use crate::namespace::inodes::mirror_seals::{self, with_all_above};
use crate::namespace::txn::Step;
use crate::namespace::versions::seal::{Scope, scope};
use crate::namespace::{Touched, Txn, ViewError, ops};
use crate::types::copies::SEALED_PREFIX;
use crate::types::object_versions::VersionsUpdate;
use crate::types::seals::SealUpdate;
use crate::types::{FileKind, FsError, InodeId, RemoveXattr, SessionId, SetXattr, Update};

pub(super) fn admit(txn: &mut Txn<'_>, session: SessionId, update: &Update) -> Step<()> {
    let seals = mirror_seals::all(&txn.records)?;
    if seals.0.is_empty() || is_bucket_setting(update) {
        return Ok(());
    }
    let foreign = || seals.0.iter().filter(|(_, writer)| **writer != Some(session)).map(|(dir, _)| *dir);
    match (update, scope(update)) {
        (Update::Versions(change), _) => {
            if let VersionsUpdate::Seal(SealUpdate::Step { dir, .. }) = **change {
                return admit_tree(txn, foreign().collect(), dir);
            }
        }
        (_, Scope::Tree(dir)) => return admit_tree(txn, foreign().collect(), dir),
        (_, Scope::NewName(make)) if txn.child(make.parent, &make.name)?.is_some() => return Ok(()),
        (_, Scope::Touched | Scope::NewName(_)) => {}
        (_, Scope::Nothing) => return Ok(()),
    }
    for id in changed_by(txn, update)? {
        let over = mirror_seals::over_names(txn, &seals, id)?;
        let writers = Vec::from_iter(over.iter().flatten().filter_map(|dir| seals.0.get(dir).copied()));
        // A further name changes nothing that the other names show.
        let is_own =
            writers.contains(&Some(session)) && (over.len() == 1 || matches!(update, Update::Link(_)));
        if !writers.is_empty() && !is_own {
            refuse_if(writers.iter().any(Option::is_some) || !has_returned(txn, session, update, id)?)?;
        }
    }
    Ok(())
}

/// Each side has its own policy and rules for a bucket, and no round changes them.
fn is_bucket_setting(update: &Update) -> bool {
    matches!(
        update,
        Update::SetXattr(SetXattr { name, .. }) | Update::RemoveXattr(RemoveXattr { name, .. })
            if name.starts_with(SEALED_PREFIX)
    )
}

fn admit_tree(txn: &mut Txn<'_>, sealed: Vec<InodeId>, dir: InodeId) -> Step<()> {
    let above = with_all_above(txn, vec![dir])?;
    refuse_if(sealed.iter().any(|top| above.contains(top)) || with_all_above(txn, sealed)?.contains(&dir))
}

fn refuse_if(is_sealed: bool) -> Step<()> {
    if is_sealed { Err(FsError::NotOwner.into()) } else { Ok(()) }
}

/// The name of a file belongs to its directory. So a name outside all seals may always go.
fn changed_by(txn: &mut Txn<'_>, update: &Update) -> Result<BTreeSet<InodeId>, ViewError> {
    let Touched { inodes, names, targets } = Touched::by(update);
    let mut changed = BTreeSet::from_iter(inodes);
    for (dir, name) in &names {
        changed.insert(*dir);
        if targets
            && let Some((_, entry)) = txn.child(*dir, name)?
            && entry.kind == FileKind::Dir
        {
            changed.insert(entry.inode);
        }
    }
    Ok(changed)
}

/// True if the update stores a change of the inode that a claim or a delegation has allowed.
fn has_returned(
    txn: &mut Txn<'_>,
    session: SessionId,
    update: &Update,
    id: InodeId,
) -> Result<bool, ViewError> {
    let is_claimed = txn.any_inode(id)?.is_some_and(|file| file.claims().any(|claim| claim.0 == session));
    let stores_writes = is_claimed && update.writes() && !update.begins_claim();
    Ok(stores_writes || ops::delegation::standing(txn, id)?.is_some())
}
