//! Answers questions about snapshots. No answer recalls anybody.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::catalog::Catalog;
use super::histories::{Histories, bucket_of_entry};
use super::past::Past;
use super::records::{
    self, COMMON, ENTRY, HEAD, List, ListHead, OLD, SCHEDULE, STATE, SnapshotsState, keeps_histories,
    old_key, saved_for, settings_key, snapshot_key, split_old, wrong,
};
use super::visibility::{Requester, VisibleTree};
use super::{mirror_ends, mirrors, old_records, rebuilds, walk};
use crate::namespace::inodes::lookup::{inode_of, usable_dir};
use crate::namespace::inodes::{access, object_notes};
use crate::namespace::store::keys::{self, Range};
use crate::namespace::store::records::{DirSlot, Inode, Record, read};
use crate::namespace::store::version_records;
use crate::namespace::store::view::page;
use crate::namespace::txn::{Before, Step, Stop, for_caller};
use crate::namespace::{Touched, Txn, View, ViewError, confined_keys};
use crate::types::mirrors::MirrorEnd;
use crate::types::objects::Note;
use crate::types::past::{PastAnswer, PastQuery};
use crate::types::shelves::{HistoryAnswer, HistoryQuery};
use crate::types::snapshots::{Schedule, Snapshot, SnapshotStep, Touch, Touches, Which};
use crate::types::{
    Access, Cred, FsError, FsResult, InodeId, KeyInfo, Payload, Query, QueryReply, Timestamp, Update, Use,
};

const PAGE: usize = if cfg!(test) { 3 } else { PastQuery::PAGE };
/// The first page of a list is short: each lookup of `.snapshot` asks whether there is any snapshot.
const FIRST_PAGE: usize = if cfg!(test) { 2 } else { 4 };

/// Answers one question for the holder of `key`.
///
/// # Errors
/// When the view cannot be read.
pub fn answer(
    live: &dyn View,
    key: Option<&KeyInfo>,
    cred: &Cred,
    query: &PastQuery,
) -> Result<FsResult<PastAnswer>, ViewError> {
    answer_with(&mut Catalog::default(), live, key, cred, query)
}

/// As [`answer`], with a catalog that earlier questions for a name have filled.
///
/// # Errors
/// When the view cannot be read.
pub fn answer_with(
    catalog: &mut Catalog,
    live: &dyn View,
    key: Option<&KeyInfo>,
    cred: &Cred,
    query: &PastQuery,
) -> Result<FsResult<PastAnswer>, ViewError> {
    if cred.groups.len() > Cred::GROUPS_MAX {
        return Ok(Err(FsError::Invalid));
    }
    let key = key.filter(|key| key.is_confined());
    let cred = key.map_or_else(|| cred.clone(), |key| key.users.map(cred));
    let asker = Requester { live, key, cred: access::rights_of(live, &cred)? };
    let answer = match query {
        PastQuery::List { which, name, upto } => list(asker, catalog, *which, name.as_deref(), *upto),
        PastQuery::At { number, query, skipped } => at(asker, *number, query, *skipped),
        PastQuery::Touched { older, newer, after } => {
            touched(asker, None, *older, *newer, after.as_ref()).map(PastAnswer::Touched)
        }
        PastQuery::Paths { number, inodes } => paths(asker, None, *number, inodes),
        PastQuery::TouchedBelow { top, older, newer, after } => {
            touched(asker, Some(*top), *older, *newer, after.as_ref()).map(PastAnswer::Touched)
        }
        PastQuery::PathsBelow { top, number, inodes } => paths(asker, Some(*top), *number, inodes),
        PastQuery::Schedules { after } => schedules_of(asker, *after),
        PastQuery::Notes { number, inode } => notes_of(asker, *number, *inode),
        PastQuery::Removed { number, after } => removed(asker, *number, *after),
        PastQuery::Mirrors(containing) => mirrors_of(asker, *containing),
        PastQuery::Unstored(dir) => unstored_in(asker, *dir),
        PastQuery::History { number, top, query } => {
            history(asker, *top, *number, query).map(PastAnswer::History)
        }
    };
    for_caller(answer)
}

fn list(
    asker: Requester<'_>,
    catalog: &mut Catalog,
    which: Which,
    name: Option<&str>,
    upto: u32,
) -> Step<PastAnswer> {
    let Requester { live, cred, .. } = asker;
    let mut numbers = BTreeSet::new();
    let newest = match which {
        Which::All => vec![List { dir: COMMON, number: upto }],
        Which::Of(dir) => {
            access::require(&usable_dir(live, dir)?, cred, Access::EXEC)?;
            vec![List { dir, number: upto }]
        }
        Which::Showing(dir) => walk::lists(&mut Txn::new(live), &Before::default(), dir)?
            .into_iter()
            .map(|(list, _)| list)
            .collect(),
        Which::Number(number) => {
            numbers.insert(number);
            Vec::new()
        }
    };
    let is_first = matches!(which, Which::Showing(_)) && name.is_none() && upto == u32::MAX;
    let len = if is_first { FIRST_PAGE } else { PAGE };
    let mut latest = BTreeSet::new();
    for list in newest {
        if name == Some(MirrorEnd::LATEST) {
            latest.extend(mirror_ends::complete_number(live, list.dir)?.filter(|number| *number <= upto));
        }
        let list = List { number: list.number.min(upto), ..list };
        match name {
            Some(name) => numbers.extend(catalog.find(live, name, list, len + 1)?),
            None => numbers.extend(list.and_older(live, len + 1)?.iter().map(|(list, _)| list.number)),
        }
    }
    numbers.extend(&latest);
    let mut found = Vec::new();
    for number in numbers.iter().rev().take(len) {
        let is_latest = latest.contains(number);
        match listed(asker, which, if is_latest { None } else { name }, *number) {
            Ok(Some(snapshot)) if is_latest => {
                found.push(Snapshot { name: MirrorEnd::LATEST.into(), ..snapshot });
            }
            Ok(snapshot) => found.extend(snapshot),
            Err(Stop::Fs(_)) => {}
            Err(unreadable) => return Err(unreadable),
        }
    }
    Ok(PastAnswer::List(found, numbers.into_iter().nth_back(len)))
}

fn listed(asker: Requester<'_>, which: Which, name: Option<&str>, number: u32) -> Step<Option<Snapshot>> {
    let tree = asker.open(number)?;
    let cred = asker.cred;
    if name.is_some_and(|name| name != tree.snapshot.name) {
        return Ok(None);
    }
    let dir = match which {
        Which::All | Which::Of(_) => tree.snapshot.dir,
        Which::Showing(dir) => dir,
        Which::Number(_) => tree.top,
    };
    let Some((dir, _)) = tree.reach(dir, cred, 1)? else { return Ok(None) };
    let VisibleTree { mut snapshot, top, .. } = tree;
    if which == Which::All && !access::owns(&dir, cred) && snapshot.uid != cred.uid {
        return Ok(None);
    }
    if asker.key.is_some() {
        snapshot.silent.fill("a mount".to_owned());
    }
    Ok(Some(if top == snapshot.dir { with_kept(asker.live, snapshot)? } else { snapshot }))
}

fn with_kept(view: &dyn View, mut snapshot: Snapshot) -> Result<Snapshot, ViewError> {
    for list in List::both(&snapshot) {
        let head = read::<ListHead>(view, &list.key(HEAD))?.unwrap_or_default();
        snapshot.kept_bytes = snapshot.kept_bytes.saturating_add(head.bytes);
        snapshot.kept_records = snapshot.kept_records.saturating_add(head.entry_count);
    }
    Ok(snapshot)
}

fn at(asker: Requester<'_>, number: u32, query: &Query, skipped: u64) -> Step<PastAnswer> {
    use Query::{
        Extents, GetAttr, GetXattr, Here, ListXattr, Lookup, Parent, ReadDir, ReadLink, Steps, Walk,
    };
    let walks = matches!(query, Lookup { .. } | Walk { .. } | Steps { .. } | Here { .. } | Parent { .. });
    let pages = matches!(query, ReadDir { .. } | Query::List { .. } | Extents { .. });
    let looks = matches!(
        query,
        GetAttr { .. } | Query::Access { .. } | ReadLink { .. } | GetXattr { .. } | ListXattr { .. }
    );
    let used = if walks || pages || looks { query.uses() } else { None };
    let (id, used) = used.ok_or(FsError::Unsupported)?;
    let tree = asker.open(number)?;
    if matches!(query, GetXattr { name, .. } if name == HistoryQuery::SIGN)
        && keeps_histories(asker.live, number)?
    {
        return Ok(PastAnswer::At(QueryReply::Xattr(Bytes::new())));
    }
    let inode = contained(&tree, asker.cred, id)?;
    if inode.nlink == 0 && !walks {
        Histories { tree: &tree, cred: asker.cred }.require_way(id)?;
    }
    if !confined_keys::permits(tree.users, &inode, used)
        && !confined_keys::permits_names(tree.users, &inode, query)
    {
        return Err(FsError::Denied.into());
    }
    let needed = match (query, used) {
        (Query::Access { access, .. }, _) => Some(*access),
        (GetXattr { name, .. }, _) => name.starts_with(b"user.").then_some(Access::READ),
        (_, Use::Read) => Some(Access::READ),
        (_, Use::Walk([_, ..])) => Some(Access::EXEC),
        _ => None,
    };
    if let Some(needed) = needed
        && asker.has_lost(&tree.past, id, &inode, needed)?
    {
        return Err(FsError::Denied.into());
    }
    let query = if matches!(query, Parent { .. }) && id == tree.top { &GetAttr { inode: id } } else { query };
    let mut past = Past::new(asker.live, number, pages.then_some(skipped));
    if matches!(query, Extents { .. }) {
        past.trace_extents(id, &inode)?;
    }
    let mut reply = crate::namespace::query(&past, asker.cred, query)??;
    if let Some(paused) = past.paused.get() {
        match &mut reply {
            QueryReply::Page { entries, end } if !entries.is_empty() => *end = false,
            QueryReply::Listed { entries, end } if !entries.is_empty() => *end = false,
            QueryReply::Extents { extents, end, .. } if !extents.is_empty() => *end = false,
            _ => return Ok(PastAnswer::Skipped(paused)),
        }
    }
    Ok(PastAnswer::At(reply))
}

/// An inode of a snapshot. As in the live tree, the caller's way to a name was checked when it was walked.
fn contained(tree: &VisibleTree<'_>, cred: &Cred, id: InodeId) -> Step<Inode> {
    match tree.reach(id, &Cred::root(), 1)? {
        Some((inode, _)) => Ok(inode),
        None => Ok(Histories { tree, cred }.inode(id)?.ok_or(FsError::Stale)?),
    }
}

fn notes_of(asker: Requester<'_>, number: u32, id: InodeId) -> Step<PastAnswer> {
    let tree = asker.open(number)?;
    let mut found = Vec::new();
    let inode = contained(&tree, asker.cred, id)?;
    if access::may(&inode, asker.cred, Access::READ)
        && !asker.has_lost(&tree.past, id, &inode, Access::READ)?
    {
        for note in Note::ALL {
            let bytes = object_notes::get(&tree.past, id, &inode, note)?;
            found.extend((!bytes.is_empty()).then_some((note, bytes)));
        }
    }
    Ok(PastAnswer::Notes(found))
}

/// All of a snapshot, or all of it below `top`. EACCES if the key sees less.
fn whole(asker: Requester<'_>, top: Option<InodeId>, number: u32) -> Step<VisibleTree<'_>> {
    let tree = asker.open(number)?;
    match top {
        Some(top) => tree.below(top, asker.cred),
        None if tree.top == tree.root => Ok(tree),
        None => Err(FsError::Denied.into()),
    }
}

fn history(
    asker: Requester<'_>,
    top: Option<InodeId>,
    number: u32,
    query: &HistoryQuery,
) -> Step<HistoryAnswer> {
    let tree = whole(asker, top, number)?;
    let cred = asker.cred;
    let histories = Histories { tree: &tree, cred };
    let (newer, after) = match query {
        HistoryQuery::Buckets(from) => return histories.buckets(*from),
        HistoryQuery::Page(bucket, from) => return histories.page(*bucket, from),
        HistoryQuery::Versions(inodes) => return histories.versions(inodes),
        HistoryQuery::Touched { newer, after } => (*newer, after.as_ref()),
    };
    let trees = [tree, whole(asker, top, newer)?];
    let both = trees.each_ref().map(|tree| Histories { tree, cred });
    let entries = changed_between(asker.live, &trees, after)?;
    let mut found = BTreeSet::new();
    for entry in &entries {
        both.iter().try_for_each(|side| side.touched_by(entry, &mut found))?;
    }
    let next = cursor_behind(&entries, |bucket| Ok(both[0].own(bucket)?.or(both[1].own(bucket)?).is_some()))?;
    Ok(HistoryAnswer::Touched(found.into_iter().collect(), next))
}

/// A page of the entries of the lists between two snapshots. Reads the common lists and then those of the
/// older snapshot's directory, each from the newest to the oldest. A sweep moves entries in the same
/// direction, so none escapes between two pages.
fn changed_between(
    live: &dyn View,
    trees: &[VisibleTree<'_>; 2],
    after: Option<&Bytes>,
) -> Step<Vec<Vec<u8>>> {
    let [older, newer] = trees.each_ref().map(|tree| tree.snapshot.number);
    if older > newer || trees[0].root != trees[1].root {
        return Err(FsError::Invalid.into());
    }
    let mut entries = Vec::new();
    for dir in [COMMON, trees[0].snapshot.dir] {
        let [from, to] =
            [newer, older].map(|number| List { dir, number: number.saturating_sub(1) }.key(ENTRY));
        let range = match after {
            Some(after) if after[..] >= from[..] => Range { from, to }.behind(after),
            _ => Range { from, to },
        };
        entries.extend(page(live, &range, PAGE - entries.len())?.into_iter().map(|(entry, _)| entry));
    }
    Ok(entries)
}

/// The cursor behind a full page. Within a history it would show the key of an object, so it skips the rest
/// of each history that is not `wanted`.
fn cursor_behind(
    entries: &[Vec<u8>],
    wanted: impl Fn(InodeId) -> Result<bool, ViewError>,
) -> Result<Option<Bytes>, ViewError> {
    let Some(last) = entries.get(PAGE - 1) else { return Ok(None) };
    let (list, key) = List::split(last)?;
    Ok(Some(match bucket_of_entry(key) {
        Some(bucket) if !wanted(bucket)? => list.entry(&version_records::history(bucket, b"").to).into(),
        _ => last.clone().into(),
    }))
}

fn touched(
    asker: Requester<'_>,
    top: Option<InodeId>,
    older: u32,
    newer: u32,
    after: Option<&Bytes>,
) -> Step<Touches> {
    let trees = [whole(asker, top, older)?, whole(asker, top, newer)?];
    let entries = changed_between(asker.live, &trees, after)?;
    let mut slots = BTreeMap::<InodeId, Vec<&[u8]>>::new();
    for entry in &entries {
        let key = List::split(entry)?.1;
        let of_inode = slots.entry(saved_for(key).ok_or_else(|| wrong(entry))?).or_default();
        of_inode.extend((key[0] == keys::DENTRY).then_some(key));
    }
    let mut found = Vec::new();
    for (id, slots) in slots {
        for tree in &trees {
            let Some((inode, _)) = tree.reach(id, asker.cred, 1)? else { break };
            found.extend((tree.snapshot.number == older).then_some(Touch::Inode(id)));
            if slots.is_empty() {
                break;
            }
            // To leave the names out would make a backup incomplete without a word.
            access::require(&inode, asker.cred, Access::READ)?;
            if asker.has_lost(&tree.past, id, &inode, Access::READ)? {
                return Err(FsError::Denied.into());
            }
            for key in &slots {
                found.extend(
                    read::<DirSlot>(&tree.past, key)?
                        .and_then(|slot| slot.entry)
                        .map(|entry| Touch::Name(id, entry.name)),
                );
            }
        }
    }
    Ok((found, cursor_behind(&entries, |_| Ok(false))?))
}

fn paths(asker: Requester<'_>, top: Option<InodeId>, number: u32, inodes: &[InodeId]) -> Step<PastAnswer> {
    let tree = whole(asker, top, number)?;
    let mut all = Vec::new();
    let mut count = 0;
    for id in inodes.iter().take(PAGE) {
        let paths =
            tree.reach(*id, asker.cred, PastQuery::PATHS_MAX)?.map(|(_, paths)| paths).unwrap_or_default();
        count += paths.len();
        all.push(paths);
        if count >= PastQuery::PATHS_MAX {
            break;
        }
    }
    Ok(PastAnswer::Paths(all))
}

fn removed(asker: Requester<'_>, number: u32, after: InodeId) -> Step<PastAnswer> {
    let tree = whole(asker, None, number)?;
    let mut found = Vec::new();
    let mut last = after;
    let range = Range::prefix(&[OLD, STATE]).behind(&old_key(&settings_key(after), u32::MAX));
    let olds = page(asker.live, &range, PAGE)?;
    for (old, _) in &olds {
        let id = saved_for(&split_old(old)?.0).ok_or_else(|| wrong(old))?;
        if std::mem::replace(&mut last, id) != id
            && tree.past.get(&settings_key(id))?.is_some()
            && inode_of(asker.live, id)?.is_none_or(|dir| dir.nlink == 0)
        {
            match tree.reach(id, asker.cred, 1) {
                Ok(reached) => found.extend(reached.and_then(|(_, mut paths)| Some((id, paths.pop()?)))),
                Err(Stop::Fs(_)) => {}
                Err(unreadable) => return Err(unreadable),
            }
        }
    }
    Ok(PastAnswer::Removed(found, (olds.len() == PAGE).then_some(last)))
}

fn schedules_of(asker: Requester<'_>, after: InodeId) -> Step<PastAnswer> {
    let all = schedules_after(asker.live, after, PAGE)?;
    let mut found = Vec::new();
    let next = all.get(PAGE - 1).map(|last| last.dir);
    for schedule in all {
        found.extend(asker.has(schedule.dir, &schedule.path)?.then_some(schedule));
    }
    Ok(PastAnswer::Schedules(found, next))
}

fn mirrors_of(asker: Requester<'_>, containing: Option<InodeId>) -> Step<PastAnswer> {
    let ends = match containing {
        Some(id) => mirror_ends::at_or_above(&mut Txn::new(asker.live), id)?,
        None => mirror_ends::all(asker.live)?,
    };
    let mut found = Vec::new();
    for mut end in ends {
        mirrors::follow_path(&mut Txn::new(asker.live), &mut end)?;
        // The trouble may name any file.
        if !asker.cred.is_root() {
            end.trouble = end.trouble.map(|_| "the last round has failed: root can see why".into());
        }
        found.extend(asker.has(end.dir, &end.path)?.then_some(end));
    }
    Ok(PastAnswer::Mirrors(found))
}

fn unstored_in(asker: Requester<'_>, dir: InodeId) -> Step<PastAnswer> {
    let end =
        mirror_ends::all(asker.live)?.into_iter().find(|end| end.dir == dir).ok_or(FsError::NotFound)?;
    if !asker.cred.is_root() || !asker.has(dir, &end.path)? {
        return Err(FsError::Denied.into());
    }
    let mut unstored = mirrors::unstored(asker.live, dir)?;
    if asker.key.is_some() {
        unstored.doubtful.fill("a client is cut off: an admin's key shows which".to_owned());
    }
    Ok(PastAnswer::Unstored(unstored))
}

fn schedules_after(view: &dyn View, after: InodeId, limit: usize) -> Result<Vec<Schedule>, ViewError> {
    let range = Range::prefix(&[SCHEDULE]).behind(&keys::one(SCHEDULE, after.0));
    page(view, &range, limit)?.iter().map(|(_, schedule)| Schedule::decode(schedule)).collect()
}

/// All schedules.
///
/// # Errors
/// When the view cannot be read.
pub fn schedules(view: &dyn View) -> Result<Vec<Schedule>, ViewError> {
    schedules_after(view, InodeId(0), usize::MAX)
}

/// True if the snapshot of `dir` that is `due` waits for the end of a receive or a rollback.
///
/// # Errors
/// When the view cannot be read.
pub fn is_delayed(view: &dyn View, dir: InodeId, due: Timestamp, now: Timestamp) -> Result<bool, ViewError> {
    rebuilds::delays(&mut Txn::new(view), dir, due, now)
}

/// All snapshots, the newest first.
///
/// # Errors
/// When the view cannot be read.
pub fn all(view: &dyn View) -> Result<Vec<Snapshot>, ViewError> {
    records::of_dir(view, COMMON)?.into_iter().map(|snapshot| with_kept(view, snapshot)).collect()
}

/// The next step of the work in the background, if there is any.
///
/// # Errors
/// When the view cannot be read.
pub fn chore(view: &dyn View) -> Result<Option<SnapshotStep>, ViewError> {
    if view.get(keys::CRAWL)?.is_some() {
        return Ok(Some(SnapshotStep::Name));
    }
    Ok(old_records::has_litter(view)?.then_some(SnapshotStep::Sweep))
}

/// A snapshot that would keep what `update` changes or removes, so that the update takes room.
///
/// # Errors
/// When the view cannot be read.
pub fn in_the_way(view: &dyn View, update: &Update) -> Result<Option<Snapshot>, ViewError> {
    // The calls of a holder have returned, and access times save nothing.
    let is_exempt =
        matches!(update.describe().payload, Payload::Delegation(_) | Payload::Resend(_) | Payload::Reads(_));
    if is_exempt || SnapshotsState::of(view)?.count == 0 {
        return Ok(None);
    }
    let touched = Touched::by(update);
    let mut txn = Txn::new(view);
    for id in touched.find_targets(view)?.into_iter().chain(touched.inodes) {
        if let Some((list, _)) =
            walk::lists(&mut txn, &Before::default(), id)?.iter().find(|(_, head)| id < head.next_inode)
        {
            return read(view, &snapshot_key(list.number));
        }
    }
    Ok(None)
}
