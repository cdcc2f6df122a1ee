//! Makes the events of an update, by comparing the names and inodes of its write set before and after it
//! runs.
//!
//! An update changes nothing outside that set, which `touched/audit` checks in all tests. An update that
//! fails or is rolled back leaves no difference, and so has no events.

use std::collections::BTreeSet;

use super::{ancestors, closes, deeds, effects, marks};
use crate::namespace::command::Caller;
use crate::namespace::store::records::Inode;
use crate::namespace::txn::events::{Ancestor, Event, Site};
use crate::namespace::txn::{Step, Stop};
use crate::namespace::{Touched, Txn, ViewError};
use crate::types::audit::{Actor, Deed, DeedKind};
use crate::types::feed::ChangeKind::{
    self, Changed, Created, Exchanged, Modified, Removed, Renamed, Written,
};
use crate::types::{FileKind, InodeId, Name, Payload, RenameMode, SessionId, Update, UpdateReply};

type Target = Option<(InodeId, FileKind)>;

/// A name as it was before the update.
struct Earlier {
    dir: InodeId,
    name: Name,
    site: Option<Site>,
    target: Target,
}

struct Observer<'a, 'v> {
    txn: &'a mut Txn<'v>,
    session: SessionId,
    update: &'a Update,
}

/// Calls `run`, which carries out `update`, and records the events of the update.
pub(crate) fn observed(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    update: &Update,
    run: &mut dyn FnMut(&mut Txn<'_>) -> Step<UpdateReply>,
) -> Step<UpdateReply> {
    let now = txn.founded()?.newest;
    if marks::last_until(&txn.records)? <= Some(now) {
        return run(txn);
    }
    if marks::audit(&txn.records, now)?.is_some() {
        // A mount sends the user that cannot exist for a root that lacks a capability.
        let uid = if caller.cred.uid == u32::MAX { 0 } else { caller.cred.uid };
        let actor = Actor { uid: Some(uid), origin: txn.events.origin.clone() };
        txn.events.stamp = Some((txn.present.now(), actor));
    }
    let mut observer = Observer { txn, session: caller.session, update };
    let mut names = Vec::new();
    let mut seen = BTreeSet::new();
    for (dir, name) in Touched::by(update).names.into_iter().filter(|name| seen.insert(name.clone())) {
        names.push(observer.look(dir, name)?);
    }
    let subject = if names.is_empty() { update.subject() } else { None };
    let subject = match subject {
        Some(id) => observer.txn.any_inode(id)?.map(|inode| (id, inode.clone())),
        None => None,
    };
    let reply = run(observer.txn);
    if matches!(reply, Err(Stop::View(_))) {
        return reply;
    }
    observer.follow_names(names)?;
    if let Some((id, before)) = subject
        && let Some(after) =
            observer.txn.any_inode(id)?.filter(|inode| inode.version != before.version).cloned()
    {
        observer.follow_subject(id, &before, &after)?;
    }
    if let (Ok(reply), true) = (&reply, txn.events.stamp.is_some()) {
        deeds::follow(txn, update, reply)?;
    }
    reply
}

/// Returns the permissions of a directory, or `None` for any other inode.
fn permissions_of(id: InodeId, inode: &Inode) -> Option<Ancestor> {
    let rights = (inode.mode, inode.uid, inode.gid);
    inode.is_dir().then(|| Ancestor { id, mark: None, name: None, rights, acl: inode.acl.clone() })
}

impl Observer<'_, '_> {
    fn target(&mut self, dir: InodeId, name: &Name) -> Result<Target, ViewError> {
        Ok(self.txn.child(dir, name)?.map(|(_, entry)| (entry.inode, entry.kind)))
    }

    fn look(&mut self, dir: InodeId, name: Name) -> Result<Earlier, ViewError> {
        let site = ancestors::to(self.txn, dir)?.map(|way| (way, name.clone()));
        Ok(Earlier { dir, site, target: self.target(dir, &name)?, name })
    }

    fn tell(
        &mut self,
        kind: ChangeKind,
        file: (InodeId, FileKind),
        [at, from]: [Option<Site>; 2],
        replaced: Target,
    ) -> Result<(), ViewError> {
        if at.is_some() || from.is_some() {
            let lives_on = match replaced.or((kind == Removed).then_some(file)) {
                Some((loser, _)) => self.txn.any_inode(loser)?.is_some_and(|inode| inode.nlink > 0),
                None => false,
            };
            let event = self.txn.events.event(kind, self.session, file);
            let effects = match kind {
                _ if event.stamp.is_none() => Vec::new(),
                Created => effects::of_new_name(self.update, &self.txn.named(file.0)?),
                _ => Vec::from_iter(effects::of_restore(self.update)),
            };
            self.txn.events.made.push(Event {
                at,
                from,
                replaced,
                lives_on,
                effects: effects.into(),
                ..event
            });
        }
        Ok(())
    }

    fn follow_names(&mut self, mut names: Vec<Earlier>) -> Result<(), ViewError> {
        if names.iter().any(|name| matches!(name.target, Some((_, FileKind::Dir)))) {
            self.txn.events.ways.clear();
        }
        if let Update::Rename(rename) | Update::RenameWithWhiteout(rename) = self.update
            && let [from, to] = &mut names[..]
            && let Some(file) = from.target
            && self.target(to.dir, &to.name)? != to.target
        {
            let kind = if rename.mode == RenameMode::Exchange { Exchanged } else { Renamed };
            self.tell(kind, file, [to.site.clone(), from.site.clone()], to.target)?;
            // Only a whiteout is left to tell.
            from.target = if kind == Exchanged { to.target } else { None };
            to.target = Some(file);
        }
        for name in names {
            let mut made = self.follow_name(name)?;
            // A put, or a version that comes back, also makes names in its new directories.
            let rest = match self.update.describe().payload {
                Payload::Object(put) => &put.below,
                Payload::Deletion(delete) => &delete.seen.below,
                _ => continue,
            };
            for name in rest {
                let Some(dir) = made else { break };
                let below = Earlier { target: None, ..self.look(dir, name.clone())? };
                made = self.follow_name(below)?;
            }
        }
        Ok(())
    }

    /// Returns the inode that a watched name has got.
    fn follow_name(
        &mut self,
        Earlier { dir, name, site, target }: Earlier,
    ) -> Result<Option<InodeId>, ViewError> {
        if site.is_none() {
            return Ok(None);
        }
        let file = match (target, self.target(dir, &name)?) {
            (Some(old), None) => return self.tell(Removed, old, [site, None], None).map(|()| None),
            (old, Some(new)) if old != Some(new) => new,
            _ => return Ok(None),
        };
        self.tell(Created, file, [site.clone(), None], target)?;
        let inode = self.txn.named(file.0)?;
        if inode.kind == FileKind::File && inode.nlink == 1 {
            if inode.size == 0 && matches!(self.update, Update::Make(_) | Update::MakeClaimed { .. }) {
                closes::expect(self.txn, self.session, file.0)?;
            } else {
                self.tell(Written, file, [site, None], None)?;
            }
        }
        Ok(Some(file.0))
    }

    fn follow_subject(&mut self, id: InodeId, before: &Inode, after: &Inode) -> Result<(), ViewError> {
        let is_audited = self.txn.events.stamp.is_some();
        let effects = if is_audited { effects::of_change(self.update, before, after) } else { Vec::new() };
        if after.is_dir() {
            self.txn.events.ways.clear();
            let now = self.txn.founded()?.newest;
            if is_audited && marks::of(&self.txn.records, id, now)?.is_some() {
                deeds::tell_of(self.txn, id, Deed::new(DeedKind::TopChanged, String::new()), &effects)?;
            }
        }
        let mut events = ancestors::events_of(self.txn, self.session, id, Changed)?;
        events.iter_mut().for_each(|event| event.effects = effects.as_slice().into());
        let before = permissions_of(id, before);
        let after = permissions_of(id, after);
        if let Some(event) = events.first_mut()
            && before != after
        {
            event.permissions = before.zip(after).map(|both| Box::new(both.into()));
        }
        if self.update.writes() && !events.is_empty() {
            // Even a client that reports no closes will probably write after a truncate.
            let goes_on = !matches!(self.update, Update::Replace(_))
                && (closes::expect(self.txn, self.session, id)?
                    || matches!(self.update, Update::SetAttrs(_)));
            events.iter_mut().for_each(|event| event.kind = if goes_on { Modified } else { Written });
        }
        self.txn.events.made.extend(events);
        Ok(())
    }
}
