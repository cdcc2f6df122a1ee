//! Answers queries about the namespace.
//!
//! `meta/service` calls this module with a view that is recent enough.
//!
//! A lookup needs search permission on the directory; extended attributes have their own rules. Reads through
//! a handle (attributes, extents, pages of a directory) are not checked. As in POSIX, permission is checked
//! once, when the handle is opened: the client sends [`Query::Access`] for that.
//!
//! Holds: the size of an answer is bounded, whatever the query says.

pub(super) mod holder_search;
pub(super) mod inspect;
mod mount_queries;
mod object_queries;
mod version_queries;

use std::collections::BTreeMap;
use std::ops::ControlFlow;

pub(super) use self::mount_queries::seen;
use super::contents::extents;
use super::contents::routes::Routes;
use super::dentry::HashRule;
use super::inodes::access;
use super::inodes::lookup::{dentries, hash_rule, named, step, superblock, usable, usable_dir};
use super::locks::{self, LockTable};
use super::ops::xattr;
use super::store::keys;
use super::store::records::{Healthy, Inode, read};
use super::store::view::scan;
use super::txn::usable::require_file;
use super::txn::{Step, for_caller};
use super::{View, ViewError};
use crate::types::sites::Sites;
use crate::types::{
    Access, Cookie, Cred, DataNode, DomainLabel, ExtentSource, FileKind, Found, FsError, FsTotals, Group,
    GroupId, INLINE_LEN_MAX, InodeId, Name, NodeId, NodeState, Query, QueryReply, Storage, fitting,
};

/// Answers one query with the rights of `cred`.
///
/// # Errors
/// When the view cannot be read.
pub fn query(view: &dyn View, cred: &Cred, query: &Query) -> Result<Result<QueryReply, FsError>, ViewError> {
    for_caller(answer(view, cred, query))
}

fn answer(view: &dyn View, cred: &Cred, query: &Query) -> Step<QueryReply> {
    if cred.groups.len() > Cred::GROUPS_MAX {
        return Err(FsError::Invalid.into());
    }
    let cred = access::rights_of(view, cred)?;
    match query {
        Query::Lookup { parent, name } => {
            let (id, inode) = lookup(view, hash_rule(view)?, cred, *parent, name)?;
            found(view, id, &inode).map(QueryReply::Found)
        }
        Query::Walk { start, names } => walk(view, cred, *start, names),
        Query::GetAttr { inode } => found(view, *inode, &usable(view, *inode)?).map(QueryReply::Found),
        Query::Access { inode: id, access } => {
            let inode = usable(view, *id)?;
            access::require(&inode, cred, *access)?;
            found(view, *id, &inode).map(QueryReply::Found)
        }
        Query::ReadLink { inode } => {
            let inode = usable(view, *inode)?;
            if inode.kind == FileKind::Symlink {
                Ok(QueryReply::Target(inode.target))
            } else {
                Err(FsError::Invalid.into())
            }
        }
        Query::ReadDir { inode, after, limit, with_attrs } => {
            read_dir(view, *inode, *after, (*limit).clamp(1, Query::READDIR_MAX), *with_attrs)
        }
        Query::GetXattr { inode: id, name } => {
            let inode = usable(view, *id)?;
            xattr::get(view, *id, &inode, cred, name).map(QueryReply::Xattr)
        }
        Query::ListXattr { inode: id } => {
            let inode = usable(view, *id)?;
            Ok(QueryReply::Xattrs(xattr::list(view, *id, &inode, cred)?))
        }
        Query::Extents { inode: id, offset, len, limit } => {
            let inode = usable(view, *id)?;
            require_file(&inode)?;
            let limit = (*limit).clamp(1, Query::EXTENTS_MAX) as usize;
            let end = offset.saturating_add(*len);
            let (mut extents, more) = extents::touching(view, *id, *offset, end, limit)?;
            Routes::new(view).resolve(&mut extents)?;
            Ok(QueryReply::Extents { attr: inode.attr(*id), extents, end: !more })
        }
        Query::Ahead { pages, files } => Ok(ahead(view, cred, pages, files)?),
        Query::Object(dir, query) => self::object_queries::answer(view, cred, *dir, query),
        Query::Versions(dir, query) => self::object_queries::about_versions(view, cred, *dir, query),
        Query::Seal { inode, or_below } => self::object_queries::about_seal(view, *inode, *or_below),
        // Only a server answers this, with `access_keys`.
        Query::AccessKeys => Err(FsError::Unsupported.into()),
        Query::StatFs => totals(view).map(QueryReply::Totals),
        Query::Map { newer_than } => {
            let newer = superblock(view)?.epoch > *newer_than;
            Ok(QueryReply::Map(if newer { Some(Box::new(inspect::map(view)?)) } else { None }))
        }
        Query::Parent { inode } => {
            let dir = usable_dir(view, *inode)?;
            access::require(&dir, cred, Access::EXEC)?;
            found(view, dir.parent, &named(view, dir.parent)?).map(QueryReply::Found)
        }
        Query::TestLock { session, lock } => {
            usable(view, lock.inode)?;
            let wanted = locks::wanted(*session, lock)?;
            let table = LockTable::load(view, lock.inode)?;
            Ok(QueryReply::Conflict(
                table.conflict(&wanted).or_else(|| table.lapsed_conflicts(&wanted).pop()),
            ))
        }
        Query::LockWaits { inode, session, request } => {
            if view.get(&keys::session(*session))?.is_none() {
                return Err(FsError::SessionExpired.into());
            }
            let place = locks::waiting_at(view, *inode, *session, *request)?;
            Ok(QueryReply::Waits(place.is_some()))
        }
        Query::Cuts { inode: id, size } => {
            let inode = usable(view, *id)?;
            require_file(&inode)?;
            Ok(cuts(view, *id, *size, inode.size)?)
        }
        Query::Steps { start, names } => {
            mount_queries::steps(view, cred, *start, names).map(QueryReply::Steps)
        }
        Query::Here { start, names } => mount_queries::here(view, cred, *start, names).map(QueryReply::Steps),
        Query::Permissions { start, name } => mount_queries::one(view, cred, *start, name.as_slice()),
        Query::List { inode, after, limit } => {
            mount_queries::list(view, *inode, *after, (*limit).clamp(1, Query::READDIR_MAX))
        }
    }
}

/// See [`Query::Ahead`].
fn ahead(
    view: &dyn View,
    cred: &Cred,
    pages: &[(InodeId, Cookie, u32)],
    files: &[InodeId],
) -> Result<QueryReply, ViewError> {
    let mut left = Query::AHEAD_MAX;
    for &(inode, after, limit) in pages {
        let limit = limit.min(left);
        if limit == 0 {
            break;
        }
        left -= limit;
        let _ = query(view, cred, &Query::ReadDir { inode, after, limit, with_attrs: true })?;
    }
    // Inline extents carry their bytes. There is room for one of full length in each file.
    let mut room = u64::from(Query::AHEAD_MAX) * INLINE_LEN_MAX as u64;
    for inode in files.iter().take(Query::AHEAD_MAX as usize) {
        if let Ok(QueryReply::Extents { extents, .. }) = query(view, cred, &Query::first_extents(*inode))? {
            let inline = extents.iter().filter(|extent| matches!(extent.source, ExtentSource::Inline(_)));
            let Some(rest) = room.checked_sub(inline.map(|extent| extent.len).sum()) else { break };
            room = rest;
        }
    }
    Ok(QueryReply::Steps(Vec::new()))
}

/// Lets a client truncate a large file to `size` in several steps. Returns the sizes for these steps: the end
/// of every [`Query::CUT_EXTENTS`]th extent after `size`. The client begins with the largest size. Even that
/// one is below `file_len`, so the first step also frees all ranges that are reserved beyond the end of the
/// file.
fn cuts(view: &dyn View, id: InodeId, size: u64, file_len: u64) -> Result<QueryReply, ViewError> {
    let mut sizes = Vec::new();
    let mut count = 0;
    scan(view, &keys::extents(id).behind(&keys::extent(id, size)), |key, _| {
        count += 1;
        if count % Query::CUT_EXTENTS == 0 {
            match keys::second(key).filter(|end| *end < file_len) {
                Some(end) => sizes.push(end),
                None => return Ok(ControlFlow::Break(())),
            }
        }
        Ok(if sizes.len() < Query::CUTS_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(QueryReply::Cuts { end: sizes.len() < Query::CUTS_MAX, sizes })
}

fn lookup(
    view: &dyn View,
    rule: HashRule,
    cred: &Cred,
    parent: InodeId,
    name: &Name,
) -> Step<(InodeId, Inode)> {
    let (_, id, inode) = step(view, rule, cred, parent, name)?;
    Ok((id, inode))
}

fn walk(view: &dyn View, cred: &Cred, start: InodeId, names: &[Name]) -> Step<QueryReply> {
    if names.len() > Query::WALK_MAX {
        return Err(FsError::NameTooLong.into());
    }
    let rule = hash_rule(view)?;
    let mut id = start;
    let mut inode = usable(view, start)?;
    let mut parent = start;
    let mut rest = names;
    while let Some((name, behind)) = rest.split_first() {
        if inode.kind == FileKind::Symlink {
            break;
        }
        parent = id;
        (id, inode) = lookup(view, rule, cred, id, name)?;
        rest = behind;
    }
    let rest = u32::try_from(rest.len()).expect("at most 256 names");
    Ok(QueryReply::Walked { found: found(view, id, &inode)?, rest, parent })
}

/// The attributes of an inode. For a file, the result also names the data servers of one group. That group is
/// `inode.home`, the group of the file's first block. If `home` is not set, [`proposed_group`] chooses one.
fn found(view: &dyn View, id: InodeId, inode: &Inode) -> Step<Found> {
    let mut servers = Vec::new();
    if inode.kind == FileKind::File {
        let group = match inode.home {
            Some(home) => Some(home),
            None => proposed_group(view, id)?,
        };
        if let Some(group) = group {
            servers = members(view, group)?;
        }
    }
    Ok(Found { attr: inode.attr(id), servers })
}

/// The group proposed for a file without blocks: one whose members are all Up. A file gets the same proposal
/// as long as the list of such groups stays the same.
fn proposed_group(view: &dyn View, id: InodeId) -> Result<Option<GroupId>, ViewError> {
    let Some(record) = view.get(keys::HEALTHY)? else { return Ok(None) };
    Healthy::pick(&record, xxhash_rust::xxh3::xxh3_64(&id.0.to_le_bytes()))
}

fn members(view: &dyn View, group: GroupId) -> Result<Vec<NodeId>, ViewError> {
    Ok(read::<Group>(view, &keys::group(group))?.map_or_else(Vec::new, |g| g.members))
}

fn read_dir(view: &dyn View, id: InodeId, after: Cookie, limit: u32, with_attrs: bool) -> Step<QueryReply> {
    usable_dir(view, id)?;
    let (mut entries, end) = dentries(view, id, after, limit)?;
    if with_attrs {
        for entry in &mut entries {
            entry.found = Some(found(view, entry.inode, &named(view, entry.inode)?)?);
        }
    }
    Ok(QueryReply::Page { entries, end })
}

fn totals(view: &dyn View) -> Step<FsTotals> {
    let superblock = superblock(view)?;
    let nodes = super::servers::tiers::standard_nodes(view)?;
    let sites = super::sites::sites(view)?;
    let (total, free) = room_for_files(nodes, superblock.layout, sites.as_ref());
    Ok(FsTotals {
        total,
        free,
        used: u64::try_from(superblock.used).unwrap_or(u64::MAX),
        inode_count: superblock.inode_count,
    })
}

/// The bytes of files that fit on the data servers `nodes` in all, and now. A server without a working
/// directory counts as one that is down.
#[must_use]
pub fn room_for_files(
    mut nodes: Vec<DataNode>,
    layout: crate::types::Layout,
    sites: Option<&Sites>,
) -> (u64, u64) {
    nodes.retain(|node| node.state == NodeState::Up && node.capacity.total > 0);
    if let Some(sites) = sites {
        let fit = |of: fn(&DataNode) -> u64| room_in_sites(&nodes, of, layout.replica_count.into(), sites);
        return (fit(|n| n.capacity.total), fit(|n| n.capacity.free));
    }
    // If fewer data servers are up than the layout has replicas, new blocks get fewer replicas, but at least
    // as many as the write rule asks.
    let least = usize::from(layout.durable_min.max(1));
    let most = usize::from(layout.replica_count.max(1));
    let replicas = nodes.len().max(least).min(most);
    // A write quorum above 1 needs room in two domains.
    let needs_two = least > 1 && nodes.iter().any(|node| node.domain != nodes[0].domain);
    let fit = |of: fn(&DataNode) -> u64| {
        room(&nodes, of, replicas).min(if needs_two { room(&nodes, of, 2) } else { u64::MAX })
    };
    (fit(|n| n.capacity.total), fit(|n| n.capacity.free))
}

/// As [`room`], if each site that runs keeps half of the replicas. So the smaller site sets the limit.
fn room_in_sites(nodes: &[DataNode], of: fn(&DataNode) -> u64, replicas: usize, sites: &Sites) -> u64 {
    let rooms = Vec::from_iter(sites.required().iter().filter_map(|site| {
        let there = Vec::from_iter(nodes.iter().filter(|n| sites.site_of(n.node) == Some(*site)).cloned());
        (!there.is_empty()).then(|| room(&there, of, (replicas / 2).clamp(1, there.len())))
    }));
    // An odd replica may lie in either site.
    let of_all = (rooms.len() == 2 && replicas % 2 == 1).then(|| room(nodes, of, replicas.min(nodes.len())));
    rooms.into_iter().chain(of_all).min().unwrap_or(0)
}

/// How many bytes of files fit on the data servers `nodes`, if each byte is stored on `replicas` of them. The
/// function `of` gives the room of one server. As in a group, the replicas are in different failure domains
/// if there are enough domains.
fn room(nodes: &[DataNode], of: impl Fn(&DataNode) -> u64, replicas: usize) -> u64 {
    let mut domains: BTreeMap<&DomainLabel, u64> = BTreeMap::new();
    for node in nodes {
        let room = domains.entry(&node.domain).or_default();
        *room = room.saturating_add(of(node));
    }
    let rooms: Vec<u64> = if domains.len() >= replicas {
        domains.into_values().collect()
    } else {
        nodes.iter().map(of).collect()
    };
    let places: Vec<Storage> = rooms.into_iter().map(|room| Storage { room, each_max: 1 }).collect();
    fitting(&places, replicas as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::ops::fixture::{Bench, name};
    use crate::namespace::{MemoryView, Op};
    use crate::types::sites::{ServerPlace, Site, SitePlan, SiteState};
    use crate::types::{Capacity, Epoch, MakeNode, NodeAddress, ROOT_INODE, Timestamp};

    #[test]
    fn before_the_cluster_is_founded_nothing_is_found() {
        let view = MemoryView::default();
        let root = Query::GetAttr { inode: ROOT_INODE };
        assert_eq!(query(&view, &Cred::root(), &root).unwrap(), Err(FsError::Stale));
        assert_eq!(query(&view, &Cred::root(), &Query::StatFs).unwrap(), Err(FsError::Stale));
    }

    #[test]
    fn a_lookup_names_servers() {
        let mut bench = Bench::new();
        bench.make_file("a");
        assert_eq!(bench.lookup("a").unwrap().servers, []);
        bench.with_groups();
        assert_eq!(bench.lookup("a").unwrap().servers, [NodeId(11), NodeId(12), NodeId(13)]);
        let group =
            |g: u32, m: &[u64]| Group { group: GroupId(g), members: m.iter().map(|m| NodeId(*m)).collect() };
        let groups = vec![group(2, &[11, 12]), group(3, &[12, 13])];
        assert!(bench.command(Op::PutGroups(groups)).is_ok());
        assert!(bench.command(Op::SetNodeState { node: NodeId(11), state: NodeState::Suspect }).is_ok());
        assert_eq!(bench.lookup("a").unwrap().servers, [NodeId(12), NodeId(13)], "the only whole group");
    }

    #[test]
    fn a_walk_stops_at_symlinks() {
        let mut bench = Bench::new();
        let dir = bench.made(MakeNode { kind: FileKind::Dir, ..bench.file("d") });
        let link = MakeNode { kind: FileKind::Symlink, parent: dir, content: "x".into(), ..bench.file("l") };
        let link = bench.made(link);
        let walk = |names: &[&str]| {
            let names = names.iter().map(|n| name(n)).collect();
            match bench.ask(&Query::Walk { start: ROOT_INODE, names }) {
                Ok(QueryReply::Walked { found, rest, parent }) => Ok((found.attr.inode, rest, parent)),
                Ok(other) => panic!("{other:?}"),
                Err(e) => Err(e),
            }
        };
        assert_eq!(walk(&[]), Ok((ROOT_INODE, 0, ROOT_INODE)));
        assert_eq!(walk(&["d", "l"]), Ok((link, 0, dir)));
        assert_eq!(walk(&["d", "l", "x", "y"]), Ok((link, 2, dir)));
        assert_eq!(walk(&["d", "none", "x"]), Err(FsError::NotFound));
        assert_eq!(walk(&["a"; 257]), Err(FsError::NameTooLong));
    }

    #[test]
    fn the_map_is_sent_when_it_is_newer() {
        let mut bench = Bench::new();
        bench.with_groups();
        let map = |newer_than| match bench.ask(&Query::Map { newer_than }) {
            Ok(QueryReply::Map(map)) => map.map(|m| m.epoch),
            other => panic!("{other:?}"),
        };
        assert_eq!(map(Epoch(0)), Some(Epoch(5)));
        assert_eq!(map(Epoch(5)), None);
        let Ok(QueryReply::Totals(totals)) = bench.ask(&Query::StatFs) else { panic!("no totals") };
        assert_eq!((totals.total, totals.free, totals.inode_count), (1000, 900, 1));
    }

    /// The replicas of a block must lie in different failure domains, and the figure for free space respects
    /// that. Here the small third domain limits the figure, however much room the other two have.
    #[test]
    fn free_space_counts_only_what_fits_in_different_domains() {
        let node = |id: u64, domain: &str, free| DataNode {
            node: NodeId(id),
            name: format!("data-{id}"),
            address: NodeAddress::default(),
            http: NodeAddress::default(),
            domain: DomainLabel(domain.into()),
            capacity: Capacity { total: 1000, free, block_count: 0 },
            state: NodeState::Up,
            since: Timestamp(0),
        };
        let free = |nodes: &[DataNode], replicas| room(nodes, |n| n.capacity.free, replicas);
        let mut nodes = vec![node(1, "a", 100), node(2, "a", 100), node(3, "b", 100), node(4, "b", 100)];
        assert_eq!(free(&nodes, 3), 133, "with too few domains, servers are kept apart");
        nodes.push(node(5, "c", 10));
        assert_eq!(free(&nodes, 3), 10);
        assert_eq!(free(&nodes, 2), 205);
        assert_eq!(free(&[node(1, "a", 10), node(2, "b", 1000), node(3, "c", 10)], 3), 10);

        let failed = DataNode { capacity: Capacity::default(), ..node(3, "c", 0) };
        let layout = crate::types::Layout { replica_count: 3, durable_min: 2, block_len: 1 << 22 };
        let nodes = vec![node(1, "a", 900), node(2, "b", 900), failed];
        assert_eq!(
            room_for_files(nodes, layout, None),
            (1000, 900),
            "a failed disk does not fill the cluster"
        );
        let nodes = vec![node(1, "a", 900), node(2, "a", 900), node(3, "a", 900), node(4, "b", 10)];
        assert_eq!(
            room_for_files(nodes, layout, None).1,
            10,
            "each block needs a replica in the small domain"
        );

        let place = |id| (NodeId(id), ServerPlace::In(if id < 104 { Site::First } else { Site::Second }));
        let places = (101..=105).map(place).collect();
        let mut sites = Sites::new(SitePlan { names: Default::default(), places, preferred: None });
        let nodes = [(101, "a", 600), (102, "a", 600), (103, "a", 600), (104, "b", 100), (105, "b", 50)];
        let nodes = nodes.map(|(id, site, free)| node(id, site, free));
        let layout = crate::types::Layout { replica_count: 4, ..layout };
        assert_eq!(
            room_for_files(nodes.to_vec(), layout, Some(&sites)).1,
            50,
            "the smaller site sets the limit"
        );
        sites.state = SiteState::Only(Site::First);
        assert_eq!(room_for_files(nodes.to_vec(), layout, Some(&sites)).1, 900);
    }

    #[test]
    fn pages_of_a_directory_join() {
        let mut bench = Bench::new();
        for i in 0..25 {
            bench.make_file(&format!("f{i}"));
        }
        let mut seen = std::collections::BTreeSet::new();
        let mut after = Cookie(0);
        loop {
            let ask = Query::ReadDir { inode: ROOT_INODE, after, limit: 10, with_attrs: true };
            let Ok(QueryReply::Page { entries, end }) = bench.ask(&ask) else { panic!("no page") };
            for e in &entries {
                assert_eq!(e.found.as_ref().unwrap().attr.inode, e.inode);
                assert!(seen.insert(e.name.clone()));
                after = e.cookie;
            }
            if end {
                break;
            }
        }
        assert_eq!(seen.len(), 25);
    }
}
