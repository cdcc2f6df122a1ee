//! Checks that an update changes only what it has declared ([`Touched`]). Leases are recalled by the
//! declaration, so any other change would leave stale records on other clients.
//!
//! `apply` runs each client update through [`checked`]. The check runs in all tests and in the simulation,
//! and not in the program that ships.
//! Holds: the check changes no record, and reads none that `apply` does not read anyway.
//! Not here: records that belong to no inode, and the leader's own commands.

use bytes::Bytes;

use crate::namespace::store::keys;
use crate::namespace::store::records::{DentryRecord, DirSlot, Inode, Record};
use crate::namespace::txn::{Before, Step};
use crate::namespace::{Touched, Txn, View, ViewError};
use crate::types::{DelegationUpdate, InodeId, Logged, SessionId, Update, UpdateReply};

/// Calls `run`, which carries out `update`. In a build for tests, panics after an undeclared change.
pub(in crate::namespace) fn checked(
    txn: &mut Txn<'_>,
    session: SessionId,
    update: &Update,
    run: impl FnOnce(&mut Txn<'_>) -> Step<UpdateReply>,
) -> Step<UpdateReply> {
    if !cfg!(any(debug_assertions, feature = "testing")) {
        return run(txn);
    }
    let mut touched = Touched::by(update);
    if touched.targets {
        for (dir, name) in touched.names.iter() {
            touched.inodes.extend(txn.child(*dir, name)?.map(|(_, entry)| entry.inode));
        }
    }
    let (reply, before) = txn.noting_writes(run);
    if let Some(what) = (Audit { session, update, touched, before }).undeclared(txn)? {
        panic!("an update changes {what} without declaring it: {update:?}");
    }
    reply
}

struct Audit<'u> {
    session: SessionId,
    update: &'u Update,
    /// Its `inodes` include the targets of the names.
    touched: Touched,
    before: Before,
}

impl Audit<'_> {
    fn undeclared(&self, txn: &mut Txn<'_>) -> Result<Option<String>, ViewError> {
        let Touched { inodes, names, .. } = &self.touched;
        for (id, old) in &self.before.inodes {
            let Some(old) = old else { continue };
            let now = txn.any_inode(*id)?;
            let is_allowed = now == Some(old)
                || self.holds(old)
                || inodes.contains(id)
                || names.iter().any(|(dir, _)| dir == id)
                || (self.ends_claim(*id) && now.map(Inode::unclaimed) == Some(old.unclaimed()));
            if !is_allowed {
                return Ok(Some(format!("inode {id}")));
            }
        }
        for (key, old) in &self.before.records {
            let Some(id) = keys::subject(key) else { continue };
            let now = txn.records.get(key)?;
            let is_declared = if key[0] == keys::DENTRY {
                let [old, now] = [entry(old.as_ref())?, entry(now.as_ref())?];
                // A name that collides changes the chain in the slot of another name.
                (old == now && names.iter().any(|(dir, _)| *dir == id))
                    || (old != now && old.into_iter().chain(now).all(|e| names.contains(&(id, e.name))))
            } else {
                inodes.contains(&id)
            };
            if !is_declared && *old != now && !self.is_new_or_delegated(txn, id)? {
                return Ok(Some(format!("a record of inode {id} in table {}", key[0])));
            }
        }
        Ok(None)
    }

    /// Nobody has a lease on such an inode.
    fn is_new_or_delegated(&self, txn: &mut Txn<'_>, id: InodeId) -> Result<bool, ViewError> {
        Ok(match self.before.inodes.get(&id) {
            Some(old) => old.as_ref().is_none_or(|old| self.holds(old)),
            None => txn.any_inode(id)?.is_some_and(|inode| self.holds(inode)),
        })
    }

    fn holds(&self, inode: &Inode) -> bool {
        let Some(DelegationUpdate::Batch { grant: delegation, .. }) = self.update.of_holder() else {
            return false;
        };
        inode.delegation == Some((self.session, *delegation))
    }

    /// The end of a claim needs no recall: a client that still sees the claim asks the cluster.
    fn ends_claim(&self, id: InodeId) -> bool {
        let Some(DelegationUpdate::Batch { steps, .. }) = self.update.of_holder() else { return false };
        steps.iter().any(|step| matches!(step, Logged::EndClaim(inode, _) if *inode == id))
    }
}

fn entry(slot: Option<&Bytes>) -> Result<Option<DentryRecord>, ViewError> {
    slot.map_or(Ok(None), |slot| Ok(DirSlot::decode(slot)?.entry))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::ops::fixture::{Bench, name};
    use crate::types::{ROOT_INODE, Unlink};

    const A: InodeId = InodeId(2);
    const B: InodeId = InodeId(3);

    /// The panic after `change` has run in place of `update`. There are two files; delegation 1 covers "a".
    fn complaint(update: &Update, change: fn(&mut Txn<'_>) -> Result<(), ViewError>) -> Option<String> {
        let mut bench = Bench::new();
        assert_eq!([bench.make_file("a"), bench.make_file("b")], [A, B]);
        bench.write(B, 0, b"some");
        bench
            .update(Update::Delegation(DelegationUpdate::Take { grant: 1, inodes: vec![A], id_count: 0 }))
            .unwrap();
        let run = |txn: &mut Txn<'_>| Ok(change(txn).map(|()| UpdateReply::Done)?);
        let check = || checked(&mut Txn::new(&bench.view), bench.session, update, run).unwrap();
        std::panic::catch_unwind(check).err().map(|panic| *panic.downcast().unwrap())
    }

    #[test]
    #[cfg_attr(not(debug_assertions), ignore = "the check is a debug assertion")]
    fn an_undeclared_change_is_caught() {
        let unlink = Update::Unlink(Unlink { parent: ROOT_INODE, name: name("a"), dir: false });
        let batch = Update::Delegation(DelegationUpdate::Batch {
            grant: 1,
            block: None,
            steps: vec![Logged::EndClaim(B, 1)],
        });
        for update in [&unlink, &batch] {
            assert_eq!(complaint(update, |txn| txn.with_inode(A, |a| a.uid = 7)), None);
            let is_caught = |what, change| complaint(update, change).is_some_and(|text| text.contains(what));
            assert!(is_caught("changes inode 3", |txn| txn.with_inode(B, |b| b.uid = 7)));
            assert!(is_caught("changes inode 3", |txn| txn.remove_inode(B)));
            assert!(is_caught("inode 3 in table 5", |txn| txn.records.delete(&keys::extent(B, 4))));
            assert!(is_caught("inode 3 in table 4", |txn| {
                txn.records.put_bytes_fresh(&keys::xattr(B, b"user.a"), Bytes::new());
                Ok(())
            }));
            assert!(is_caught("inode 1 in table 3", |txn| {
                let (cookie, _) = txn.child(ROOT_INODE, &name("b"))?.unwrap();
                txn.records.delete(&keys::dentry(ROOT_INODE, cookie))
            }));
        }
    }
}
