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

use bytes::Bytes;

use super::super::unstored::{DEPTH_MAX, path_from};
use super::Resender;
use super::change::Place;
use crate::ClientError;
use crate::namespace::Touched;
use crate::types::{
    Attr, Cookie, Cred, FileKind, FsError, InodeId, MakeNode, NAME_LEN_MAX, Name, Query, QueryReply,
    ROOT_INODE, RenameMode, SetAttr, SetAttrs, Update, UpdateReply,
};

const LOST_AND_FOUND: &str = "lost+found";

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
                self.lookup(&places[0]).await?.is_none()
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
        let path = self.path(&place).await?;
        let advice = if logged.is_some() {
            "compare the two files"
        } else {
            "the saved file has only the bytes that were not stored yet, and zeros before and between them: \
             do not put it in the place of the other"
        };
        let cause = if is_fenced {
            "a change was made under a lock that is lost, or before an eviction"
        } else {
            "a change conflicts with one that another client made during an outage"
        };
        if can_be_saved && let Some(other) = self.redirect(&place, logged).await? {
            self.report(place.0);
            logs::error!(path, saved_as = other, "{cause}: {advice}");
        } else if matches!(update, Update::Make(_) | Update::Publish(_)) {
            logs::error!(path, "a file could not be stored after an outage: write it again");
            self.report(place.0);
            self.spare_old_files();
            self.leave_out();
        } else {
            logs::error!(
                path,
                change = verb(&update),
                "{cause}, and is left out: repeat it if it is still wanted"
            );
            self.report(place.0);
            self.leave_out();
        }
        Ok(())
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

    /// Makes the next syncs of the first change's inodes, and of their directory, fail.
    fn report(&self, dir: InodeId) {
        let (state, basis) = (&mut *self.delegations.state.write(), &self.changes[0].basis);
        state.counts.lost += 1;
        let id = |inode| self.redirects.id(inode);
        state
            .losses
            .add(basis.inodes().map(id).chain([dir]), basis.expected.subject.map(|(inode, _)| id(inode)));
    }

    /// Leads the first change to a name beside `place`, or else in `/lost+found`, and returns that path.
    /// `logged` is the name that the change gives; a change without one writes, and gets a new file.
    async fn redirect(
        &mut self,
        place: &Place,
        logged: Option<Place>,
    ) -> Result<Option<String>, ClientError> {
        loop {
            let change = &self.changes[0];
            let dir = match change.redirects {
                0 => self.attr(Query::GetAttr { inode: place.0 }).await?.filter(|dir| dir.nlink > 0),
                1 => self.lost_and_found(&change.cred).await?,
                _ => return Ok(None),
            };
            let mut found = None;
            if let Some(dir) = dir {
                let part = if logged.is_some() { "" } else { ".partial" };
                let suffix = format!(".conflict-{}-{}{part}", self.session.id().0, change.position);
                let other = (dir.inode, conflict_name(&place.1, &suffix)?);
                let path = self.path(&other).await?;
                // No kernel has checked that the writer may create files here, so the cluster must.
                let writer = Cred { groups: Vec::new(), ..change.cred.clone() };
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
            (change.redirects, change.is_doubtful) = (change.redirects + 1, false);
            if found.is_some() {
                return Ok(found);
            }
        }
    }

    /// The user's directory in `/lost+found`, which only that user can enter. `None` if others have taken the
    /// names.
    async fn lost_and_found(&self, user: &Cred) -> Result<Option<Attr>, ClientError> {
        let root = Cred::root();
        let mut home = ROOT_INODE;
        for name in self.connection.tokens.path().unwrap_or("/").split('/').filter(|name| !name.is_empty()) {
            let Some(dir) = self.lookup(&(home, Name::new(name)?)).await? else { return Ok(None) };
            home = dir.inode;
        }
        let top = (home, Name::new(LOST_AND_FOUND)?);
        self.make(&root, top.clone(), FileKind::Dir, 0o755).await?;
        let Some(top) = self.lookup(&top).await?.filter(|top| top.uid == 0) else { return Ok(None) };
        let own = (top.inode, Name::new(user.uid.to_string())?);
        self.make(&root, own.clone(), FileKind::Dir, 0o700).await?;
        let own = self
            .lookup(&own)
            .await?
            .filter(|own| own.kind == FileKind::Dir && [0, user.uid].contains(&own.uid));
        if let Some(own) = own.as_ref().filter(|own| own.uid != user.uid) {
            let set = SetAttr { uid: Some(user.uid), gid: Some(user.gid), ..SetAttr::default() };
            self.update(&root, Update::SetAttrs(SetAttrs { inode: own.inode, set, by_handle: false }))
                .await?;
        }
        Ok(own)
    }

    /// A full quota at the first place leads on to `/lost+found`. There the change waits for room.
    async fn make_copy(&self, writer: &Cred, place: Place) -> Result<Option<Attr>, ClientError> {
        match self.make(writer, place, FileKind::File, 0o600).await {
            Err(ClientError::Fs(FsError::Quota)) if self.changes[0].redirects == 0 => Ok(None),
            other => other,
        }
    }

    async fn make(
        &self,
        cred: &Cred,
        (parent, name): Place,
        kind: FileKind,
        mode: u32,
    ) -> Result<Option<Attr>, ClientError> {
        let make =
            MakeNode { parent, name, kind, mode, umask: 0, rdev: 0, content: Bytes::new(), exclusive: true };
        Ok(match self.update(cred, Update::Make(make)).await? {
            Some(UpdateReply::Made { attr, .. }) => Some(attr),
            _ => None,
        })
    }

    /// The name of the inode that the first change names by its id, or else a name made from that id.
    async fn place_of_subject(&self) -> Result<Place, ClientError> {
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

    async fn path(&self, place: &Place) -> Result<String, ClientError> {
        let (mut dir, mut below) = (place.0, format!("/{}", place.1));
        for _ in 0..DEPTH_MAX {
            let parent = self.attr(Query::Parent { inode: dir }).await?.map(|parent| parent.inode);
            let Some(parent) = parent.filter(|parent| *parent != dir) else { break };
            let Some(name) = self.name_in(parent, dir).await? else { break };
            (dir, below) = (parent, format!("/{name}{below}"));
        }
        Ok(path_from(dir, &below))
    }
}

/// The suffix comes last, so that patterns such as `*.conf` do not match the copy.
pub(crate) fn conflict_name(name: &Name, suffix: &str) -> Result<Name, ClientError> {
    let name = name.as_bytes();
    let len = name.len().min(NAME_LEN_MAX - suffix.len());
    let len = str::from_utf8(name).map_or(len, |text| text.floor_char_boundary(len));
    Ok(Name::new([&name[..len], suffix.as_bytes()].concat())?)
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
