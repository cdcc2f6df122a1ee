//! Decides what becomes of a change that the cluster cannot take as it is, and reports it.
//!
//! ```text
//! a new name is taken          the inode gets the name NAME.conflict-SESSION-N
//! a written file has changed   the written bytes go to a new file NAME.conflict-SESSION-N.partial
//! the directory is gone        the same, in lost+found/UID of the root, or of the key's directory
//! anything else                the change is left out
//! ```
//!
//! A fenced change always conflicts. Others do only if they overlap the other client's work (`overlap`).
//! Holds: the work of the other client stays as it is.

use super::Resender;
use super::change::NameInDir;
use crate::ClientError;
use crate::coherence::delegations::unstored::{DEPTH_MAX, path_from};
use crate::losses::Loss;
use crate::losses::conflict_copies::{
    PARTIAL_ADVICE, RootCalls, conflict_name, copier, lost_and_found, make,
};
use crate::namespace::Touched;
use crate::types::{
    Access, Attr, Cookie, Cred, FileKind, FsError, InodeId, Name, Query, QueryReply, RenameMode, Update,
    UpdateReply,
};

impl Resender<'_> {
    /// Gives the first change another place for the next round, or takes it out of the log.
    pub(super) async fn resolve_conflict(&mut self) -> Result<(), ClientError> {
        let is_fenced = self.is_fenced(&self.changes[0]);
        if !is_fenced && self.rebase().await? {
            return Ok(());
        }
        let change = &self.changes[0];
        let (update, expected) = self.redirects.lead(change);
        let places = Touched::by(&update).names;
        let is_source_gone = match &update {
            Update::Unlink(_) | Update::UnlinkBy(..) | Update::Rename(_) => {
                self.lookup(&places[0]).await?.is_none() && !self.is_closed(places[0].0).await?
            }
            _ => false,
        };
        let can_be_saved = match &update {
            Update::Unlink(_) | Update::UnlinkBy(..) if is_source_gone => {
                self.leave_out();
                return Ok(());
            }
            Update::Make(_) | Update::Publish(_) => true,
            _ if is_fenced => false,
            Update::Link(_) => self.is_as_expected(&expected, &[]).await?,
            Update::Rename(rename) if rename.mode != RenameMode::Exchange && !is_source_gone => {
                self.is_as_expected(&expected, &places[..1]).await?
            }
            _ => false,
        };
        let logged = Touched::by(&change.update).names.pop();
        let place = match &logged {
            Some((dir, name)) => (self.redirects.id(*dir), name.clone()),
            None => self.place_of_subject().await?,
        };
        let (path, dirs) = self.path(&place).await?;
        let advice = if logged.is_some() { "compare the two files" } else { PARTIAL_ADVICE };
        let cause = if is_fenced {
            "a change was made under a lock that is lost, or before an eviction"
        } else {
            "a change conflicts with one that another client made during an outage"
        };
        if can_be_saved && let Some(other) = self.redirect(&place, logged).await? {
            self.report(&dirs);
            logs::error!(path, saved_as = other, "{cause}: {advice}");
        } else if matches!(update, Update::Make(_) | Update::Publish(_)) {
            logs::error!(path, "a file could not be stored after an outage: write it again");
            self.report(&dirs);
            self.spare_old_files();
            self.leave_out();
        } else {
            logs::error!(
                path,
                change = verb(&update),
                "{cause}, and is left out: repeat it if it is still wanted"
            );
            self.report(&dirs);
            self.leave_out();
        }
        Ok(())
    }

    /// True if the first change's user may no longer search a directory: its names only seem to be gone.
    async fn is_closed(&self, inode: InodeId) -> Result<bool, ClientError> {
        Ok(self.connection.tokens.maps_users()
            && self.attr(Query::Access { inode, access: Access::EXEC }).await?.is_none()
            && self.attr(Query::GetAttr { inode }).await?.is_some())
    }

    /// Call this when contents are lost. The rest of the log then leaves all older files alone, because one
    /// of them may be the original of the lost file.
    fn spare_old_files(&mut self) {
        let inodes = self.changes.iter().flat_map(|change| change.basis.inodes());
        self.redirects.spoiled.extend(inodes.filter(|inode| !self.made.contains(inode)));
    }

    fn leave_out(&mut self) {
        self.redirects.spoiled.extend(self.changes[0].basis.inodes());
        self.finish(1);
    }

    /// Records the loss of the first change, which lies below `dirs`.
    fn report(&self, dirs: &[InodeId]) {
        self.delegations.state.write().counts.lost += 1;
        let losses = &mut *self.delegations.losses.write();
        let change = &self.changes[0];
        change.basis.inodes().for_each(|inode| losses.add(self.redirects.id(inode), Loss::default()));
        if let Some((inode, _)) = change.basis.expected.subject {
            let leaves_gap = matches!(&change.update, Update::Publish(publish) if !publish.append);
            losses.add(self.redirects.id(inode), Loss { leaves_gap, bars_rename: true, ..Loss::default() });
        }
        losses.add_below(dirs, 1);
    }

    /// Leads the first change to a name beside `place`, or else in `/lost+found`, and returns that path.
    /// `logged` is the name that the change gives; a change without one writes, and gets a new file.
    async fn redirect(
        &mut self,
        place: &NameInDir,
        logged: Option<NameInDir>,
    ) -> Result<Option<String>, ClientError> {
        loop {
            let change = &self.changes[0];
            let dir = match change.redirects {
                0 => self.attr(Query::GetAttr { inode: place.0 }).await?.filter(|dir| dir.nlink > 0),
                1 => lost_and_found(self, &self.connection.tokens, &change.cred).await?,
                _ => return Ok(None),
            };
            let mut found = None;
            if let Some(dir) = dir {
                let part = if logged.is_some() { "" } else { ".partial" };
                let suffix = format!(".conflict-{}-{}{part}", self.session.id().0, change.position);
                let other = (dir.inode, conflict_name(&place.1, &suffix)?);
                let (path, _) = self.path(&other).await?;
                let writer = copier(&change.cred);
                if let Some(logged) = &logged {
                    self.redirects.places.insert(logged.clone(), other);
                    let replaced = change.basis.expected.targets.last().copied().flatten();
                    self.redirects.spoiled.extend(replaced.map(|(inode, _)| inode));
                    found = Some(path);
                } else if let Some(file) = change.update.subject()
                    && let Some(copy) = self.make_copy(&writer, other).await?
                {
                    self.redirects.copies.insert(file, copy.inode);
                    self.redirects.spoiled.insert(file);
                    found = Some(path);
                }
            }
            let change = &mut self.changes[0];
            change.redirects += 1;
            change.is_doubtful = false;
            if found.is_some() {
                return Ok(found);
            }
        }
    }

    /// A full quota at the first place leads on to `/lost+found`. There the change waits for room.
    async fn make_copy(&self, writer: &Cred, (dir, name): NameInDir) -> Result<Option<Attr>, ClientError> {
        match self.update(writer, make(dir, name, FileKind::File, 0o600)).await {
            Ok(Some(UpdateReply::Made { attr, .. })) => Ok(Some(attr)),
            Err(ClientError::Fs(FsError::Quota)) if self.changes[0].redirects == 0 => Ok(None),
            other => other.map(|_| None),
        }
    }

    /// The name of the inode that the first change names by its id, or else a name made from that id.
    async fn place_of_subject(&self) -> Result<NameInDir, ClientError> {
        let change = &self.changes[0];
        let inode = change.update.subject().expect("a change without a name has a subject");
        if let Some((dir, name)) = self.names.get(&inode) {
            return Ok((self.redirects.id(*dir), name.clone()));
        }
        let name = self.name_in(change.basis.home, inode).await?;
        Ok((change.basis.home, name.map_or_else(|| Name::new(format!("inode-{inode}")), Ok)?))
    }

    async fn name_in(&self, dir: InodeId, inode: InodeId) -> Result<Option<Name>, ClientError> {
        let mut after = Cookie(0);
        loop {
            let page = Query::ReadDir { inode: dir, after, limit: Query::READDIR_MAX, with_attrs: false };
            let Some(QueryReply::Page { entries, end }) = self.ask(page).await? else { return Ok(None) };
            match (entries.iter().find(|entry| entry.inode == inode), entries.last()) {
                (None, Some(last)) if !end => after = last.cookie,
                (found, _) => return Ok(found.map(|entry| entry.name.clone())),
            }
        }
    }

    /// The path of a place, and the directories on that path.
    async fn path(&self, place: &NameInDir) -> Result<(String, Vec<InodeId>), ClientError> {
        let mut dirs = vec![place.0];
        let mut dir = place.0;
        let mut below = format!("/{}", place.1);
        for _ in 0..DEPTH_MAX {
            let parent = self.attr(Query::Parent { inode: dir }).await?.map(|parent| parent.inode);
            let Some(parent) = parent.filter(|parent| *parent != dir) else { break };
            dirs.push(parent);
            let Some(name) = self.name_in(parent, dir).await? else { break };
            dir = parent;
            below = format!("/{name}{below}");
        }
        Ok((path_from(dir, &below), dirs))
    }
}

impl RootCalls for Resender<'_> {
    async fn find(&self, dir: InodeId, name: Name) -> Result<Option<Attr>, ClientError> {
        self.lookup(&(dir, name)).await
    }

    async fn attempt(&self, update: Update) -> Result<(), ClientError> {
        self.update(&self.own_cred(), update).await.map(drop)
    }
}

const fn verb(update: &Update) -> &'static str {
    match update {
        Update::Unlink(_) | Update::UnlinkBy(..) => "remove",
        Update::Rename(_) => "rename",
        Update::Link(_) => "link",
        Update::Range(_) => "fallocate",
        Update::SetAttrs(set) if set.set.size.is_some() => "truncate",
        _ => "set attributes",
    }
}
