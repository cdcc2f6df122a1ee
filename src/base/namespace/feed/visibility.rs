//! Filters the events by the permissions of one reader, so that the feed reveals no more than listings would.
//!
//! The reader must be allowed to list the watched directory now. It hears of a name only if all of this was
//! true at the time of the event:
//!
//! - The watched directory had its present mark, and lay within the path of the reader's key.
//! - The reader could reach that directory, and list each directory from there down to the name.
//!
//! An audit has an admin's key, so it also hears of what happened under an earlier mark.

use std::ops::Deref;

use super::backlog::{Backlog, Stretch};
use super::marks::{self, LIST};
use crate::namespace::inodes::{access, lookup};
use crate::namespace::txn::events::{Ancestor, Ancestry, Event, Site};
use crate::namespace::txn::{Step, for_caller};
use crate::namespace::{Verdict, View, ViewError, confined_keys, judge};
use crate::types::audit::{Deed, DeedKind, Effect};
use crate::types::feed::{
    AuditPage, Audited, ChangeKind, Cursor, Fact, FeedAnswer, FeedQuery, Position, Reported, ReportedName,
};
use crate::types::objects::UPLOADS;
use crate::types::{Access, Cred, FsError, FsResult, InodeId, KeyInfo, KeyUsers, LogIndex, ROOT_INODE, Use};

/// An answer ends after about so many bytes: a second on the slowest link.
const PAGE_LEN: usize = 128 << 10;
/// The bytes of a change besides its names, about.
const CHANGE_LEN: usize = 40;

/// A reader, as judged in the state at one log index.
pub struct Visibility {
    dir: InodeId,
    rights: Cred,
    users: KeyUsers,
    /// True if the rights of any of `users` will do.
    is_for_all_users: bool,
    key_path: Option<String>,
    at: LogIndex,
    /// `None` if the directory has no mark, or the reader's cursor belongs to another one. For an audit,
    /// it is the cursor of the present.
    since: Option<Cursor>,
    is_removed: bool,
    is_audit: bool,
}

fn names_in(change: &Reported) -> impl Iterator<Item = &[u8]> {
    let names = change.from.iter().chain([&change.at]).flat_map(|at| at.dirs.iter().chain([&at.name]));
    names.map(|name| name.as_bytes())
}

fn len_of(change: &Reported) -> usize {
    CHANGE_LEN + names_in(change).map(|name| 1 + name.len()).sum::<usize>()
}

/// Takes one answer out of `stretch`, and lets the stretch end after it. `show` gives an item with its bytes.
fn page<T>(
    stretch: &mut Stretch,
    since: Cursor,
    show: impl Fn(&Event, Cursor) -> Option<(T, usize)>,
) -> Vec<T> {
    let mut items = Vec::new();
    let mut len = 0;
    for ((index, number), event, _) in std::mem::take(&mut stretch.events) {
        if len >= PAGE_LEN {
            stretch.end = (index, number);
            stretch.has_more = true;
            break;
        }
        if let Some((item, item_len)) = show(&event, Cursor { next: (index, number + 1), ..since }) {
            items.push(item);
            len += item_len;
        }
    }
    items
}

impl Visibility {
    /// Judges a question in `view`, the state at the index `at`.
    ///
    /// # Errors
    /// When the view cannot be read.
    pub fn of(
        view: &dyn View,
        at: LogIndex,
        key: Option<&KeyInfo>,
        query: &FeedQuery,
    ) -> Result<FsResult<Self>, ViewError> {
        for_caller(Self::judge(view, at, key.filter(|key| key.is_confined()), query))
    }

    /// Like [`Visibility::of`], for [`Visibility::audit_page`]. The cursors of an audit also belong to the
    /// mark of the audits, because events from outside that mark lack actors and deeds.
    ///
    /// # Errors
    /// When the view cannot be read.
    pub fn of_audit(view: &dyn View, at: LogIndex, query: &FeedQuery) -> Result<FsResult<Self>, ViewError> {
        for_caller(Self::judge_audit(view, at, query))
    }

    fn judge_audit(view: &dyn View, at: LogIndex, query: &FeedQuery) -> Step<Self> {
        let audit = marks::audit(view, lookup::superblock(view)?.newest)?;
        let judged = Self::judge(view, at, None, &FeedQuery { since: None, ..query.clone() })?;
        let present = judged.since.zip(audit).map(|(present, audit)| Cursor {
            mark: present.mark.wrapping_add(audit.since.0.cast_unsigned()),
            ..present
        });
        Ok(Self { since: present, is_audit: true, ..judged })
    }

    fn judge(view: &dyn View, at: LogIndex, key: Option<&KeyInfo>, query: &FeedQuery) -> Step<Self> {
        let FeedQuery { ref cred, dir, since, .. } = *query;
        if cred.groups.len() > Cred::GROUPS_MAX {
            return Err(FsError::Invalid.into());
        }
        let is_gone = match key.map(|key| judge(view, key, &[(dir, Use::Read)], &[].into())).transpose()? {
            None | Some(Verdict::Allowed) => false,
            // The last events are still due. Each of them shows whether the key reached it.
            Some(Verdict::Gone | Verdict::NoDirectory) if since.is_some() => true,
            Some(Verdict::Gone | Verdict::NoDirectory) => return Err(FsError::NotFound.into()),
            Some(Verdict::Outside | Verdict::NoPermission) => return Err(FsError::Denied.into()),
        };
        let cred = key.map_or_else(|| cred.clone(), |key| key.users.map(cred));
        let rights = access::rights_of(view, &cred)?.clone();
        let inode = if is_gone { None } else { lookup::inode_of(view, dir)? };
        inode.iter().try_for_each(|inode| access::require(inode, &rights, LIST))?;
        let since = marks::of(view, dir, lookup::superblock(view)?.newest)?.and_then(|mark| {
            let now = Cursor { mark: mark.since.0.cast_unsigned(), next: (at.0 + 1, 0) };
            Some(since.unwrap_or(now)).filter(|since| since.mark == now.mark && since.next <= now.next)
        });
        let key_path = key.and_then(|key| key.path.clone());
        let users = key.map_or(KeyUsers::Any, |key| key.users);
        Ok(Self {
            dir,
            rights,
            users,
            is_for_all_users: false,
            key_path,
            at,
            since,
            is_removed: inode.is_none_or(|inode| inode.nlink == 0),
            is_audit: false,
        })
    }

    /// The reader also hears what the other users of its key may list. It could ask as each of them.
    #[must_use]
    pub fn for_all_users(self) -> Self {
        Self { is_for_all_users: true, ..self }
    }

    /// Answers from the events that `read` takes out of the backlog.
    ///
    /// # Errors
    /// `NotFound` once the reader has all changes of a directory that was removed.
    pub fn answer(&self, read: impl FnOnce(Position, LogIndex) -> Option<Stretch>) -> FsResult<FeedAnswer> {
        let Some(since) = self.since else { return Ok(FeedAnswer::Unmarked) };
        let Some(mut stretch) = read(since.next, self.at) else { return Ok(FeedAnswer::Forgotten) };
        let changes = page(&mut stretch, since, |event, cursor| {
            let change = self.show(event, cursor)?;
            let len = len_of(&change);
            Some((change, len))
        });
        if changes.is_empty() {
            self.require_more(&stretch)?;
        }
        Ok(FeedAnswer::Page {
            changes,
            next: Cursor { next: stretch.end, ..since },
            has_more: stretch.has_more,
        })
    }

    /// Answers an audit with all that the backlog has after `since`, even if some events are missing.
    ///
    /// # Errors
    /// Those of [`Visibility::answer`].
    pub fn audit_page<B: Deref<Target = Backlog>>(
        &self,
        since: Option<Cursor>,
        borrow: impl FnOnce() -> B,
    ) -> FsResult<FeedAnswer> {
        let Some(present) = self.since else { return Ok(FeedAnswer::Unmarked) };
        let since = since.unwrap_or(present);
        let backlog = borrow();
        // A position in the future comes from before the restore of a dump.
        let next = if since.next > present.next { backlog.first() } else { since.next.max(backlog.first()) };
        let start = Cursor { next, ..present };
        let Some(mut stretch) = backlog.read(next, self.at) else { return Ok(FeedAnswer::Forgotten) };
        let newest = backlog.newest();
        // `apply` waits while the backlog is borrowed.
        drop(backlog);
        let entries = page(&mut stretch, start, |event, cursor| {
            let (entry, len) = self.audited(event, cursor)?;
            Some(((entry, event.effects.to_vec()), len))
        });
        let gap = (start != since).then_some(start);
        if entries.is_empty() && gap.is_none() {
            self.require_more(&stretch)?;
        }
        Ok(FeedAnswer::AuditPage(AuditPage {
            gap,
            entries,
            next: Cursor { next: stretch.end, ..start },
            has_more: stretch.has_more,
            newest,
        }))
    }

    /// Fails if the directory was removed, and no change can follow `stretch`.
    const fn require_more(&self, stretch: &Stretch) -> FsResult<()> {
        if self.is_removed && stretch.end.0 > self.at.0 { Err(FsError::NotFound) } else { Ok(()) }
    }

    /// An event as an audit gets it, with about its bytes.
    fn audited(&self, event: &Event, cursor: Cursor) -> Option<(Audited, usize)> {
        let stamp = event.stamp.as_deref()?.clone();
        let origin = stamp.1.origin.as_deref();
        let (len, fact) = if let Some((way, deed)) = event.deed.as_deref() {
            let deed = self.deed(way.as_ref(), deed)?;
            (CHANGE_LEN + deed.weight(), Fact::Deed(deed, cursor))
        } else {
            let change = self.show(event, cursor)?;
            // Only a gateway's parts are left out. Others could hide their changes in such a directory.
            let is_part = names_in(&change).any(|name| name == UPLOADS.as_bytes());
            if is_part && origin.is_some_and(|origin| origin.via.is_some()) {
                return None;
            }
            (len_of(&change), Fact::Change(change))
        };
        let len = len
            + origin.map_or(0, |origin| origin.weight())
            + event.effects.iter().map(Effect::weight).sum::<usize>();
        Some((Audited { fact, stamp }, len))
    }

    /// A deed with its path from the watched directory. Each audit gets all orders.
    fn deed(&self, way: Option<&Ancestry>, deed: &Deed) -> Option<Deed> {
        let below = way.and_then(|way| Some(&way[way.iter().position(|dir| dir.id == self.dir)? + 1..]));
        let path = below.and_then(|below| {
            let dirs = below.iter().map(|dir| Some(dir.name.as_ref()?.as_bytes()));
            let names: Vec<&[u8]> = dirs.chain(deed.path.as_deref().map(Some)).collect::<Option<_>>()?;
            Some(names.join(&b'/'))
        });
        let is_shown = match deed.kind {
            DeedKind::Order | DeedKind::OrderEnded => true,
            DeedKind::TopChanged => below.is_some_and(<[Ancestor]>::is_empty),
            _ => path.is_some(),
        };
        is_shown.then(|| Deed { path: path.map(Into::into), ..deed.clone() })
    }

    fn may(&self, dir: &Ancestor, wanted: Access) -> bool {
        let (_, uid, gid) = dir.rights;
        let acl = dir.acl.as_deref();
        let passes = |cred: &Cred| cred.is_root() || access::permits(dir.rights, acl, cred, wanted);
        passes(&self.rights)
            || (self.is_for_all_users && confined_keys::any_user_of(self.users, (uid, gid), acl, passes))
    }

    /// True if a way begins with the path of the key, and the reader could search the rest.
    fn reaches(&self, way: &[Ancestor]) -> bool {
        let may_search = |dir: &Ancestor| self.may(dir, Access::EXEC);
        let mut dirs = way.iter();
        let Some(path) = &self.key_path else { return dirs.all(may_search) };
        dirs.next().is_some_and(|first| first.id == ROOT_INODE)
            && path.split('/').filter(|step| !step.is_empty()).all(|step| {
                dirs.next()
                    .and_then(|dir| dir.name.as_ref())
                    .is_some_and(|name| name.as_bytes() == step.as_bytes())
            })
            && dirs.all(may_search)
    }

    fn name(&self, site: Option<&Site>) -> Option<ReportedName> {
        let (way, name) = site?;
        let depth = way.iter().position(|dir| dir.id == self.dir)?;
        let mark = way[depth].mark?.0.cast_unsigned();
        let had_mark = self.is_audit || mark == self.since?.mark;
        let way = (had_mark && self.reaches(&way[..=depth])).then_some(&way[depth..])?;
        way.iter().all(|dir| self.may(dir, LIST)).then_some(())?;
        let dirs = way[1..].iter().map(|dir| dir.name.clone()).collect::<Option<_>>()?;
        Some(ReportedName { dirs, parent: way.last()?.id, name: name.clone() })
    }

    /// For a reader that sees only one end of a rename, a name comes or goes. A directory also comes into
    /// sight when it is opened to the reader.
    fn show(&self, event: &Event, cursor: Cursor) -> Option<Reported> {
        use ChangeKind::{Created, Exchanged, Removed, Renamed};
        let Event { kind, session, file, replaced, lives_on, .. } = *event;
        let moved = event
            .permissions
            .as_deref()
            .is_some_and(|[old, new]| !self.may(old, LIST) && self.may(new, LIST));
        let whole = |at, from| Reported { kind, file, at, from, replaced, lives_on, moved, session, cursor };
        let half = |kind, at| Reported { kind, moved: true, ..whole(at, None) };
        Some(match (kind, self.name(event.at.as_ref()), self.name(event.from.as_ref())) {
            (Renamed | Exchanged, Some(at), None) => half(Created, at),
            (Renamed, None, Some(from)) => Reported { replaced: None, lives_on: true, ..half(Removed, from) },
            (Exchanged, None, Some(from)) => {
                Reported { file: replaced?, replaced: Some(file), ..half(Created, from) }
            }
            (_, at, from) => whole(at?, from),
        })
    }
}
