//! Walks a directory tree to find out how much space each user takes in it, and which files lack replicas.
//!
//! Holds: the state is locked for one page at a time, so updates go on, and the figures are not those of one
//! moment; time and memory of a walk are bounded, and a walk that ends early says so.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::de::DeserializeOwned;

use crate::config::resources;
use crate::namespace::ViewError;
use crate::types::object_versions::{VersionListing, VersionPage, VersionedBuckets, VersionsQuery};
use crate::types::objects::Answer;
use crate::types::{
    Attr, ClusterMap, Cookie, ExtentSource, FileKind, FsResult, GroupId, InodeId, Listed, Query, QueryReply,
};
use crate::wire::status::{LackingFile, Share, Usage, percent_encode};

/// Entries or extents that are read under one lock.
const PAGE_LEN: u16 = 128;
/// Approximate limit of the memory, in bytes, that a walk uses for paths, names and ids.
const MEMORY_MAX: usize = 64 << 20;
/// Bytes that one item in a table takes, without its text.
const ITEM_LEN: usize = 96;
/// Lines of each list in the answer.
const LISTED_MAX: usize = 10;

/// A function that answers a query with the rights of root. It returns `None` once the walk has used up its
/// time.
pub(super) type Ask<'a> = &'a mut dyn FnMut(&Query) -> Option<Result<FsResult<QueryReply>, ViewError>>;

/// The unread part of a directory.
struct Pending {
    inode: InodeId,
    after: Cookie,
    path: String,
    /// The index of the entry of the top directory through which the walk reached this directory. `None` for
    /// the top directory itself.
    entry: Option<usize>,
}

struct Walk<'a> {
    ask: Ask<'a>,
    /// Maps each group with silent members to a lower bound: every block of the group still has at least this
    /// many replicas.
    short_groups: BTreeMap<GroupId, u64>,
    /// Directories take turns page by page, so that a walk that ends early has seen a part of each.
    pending: VecDeque<Pending>,
    /// Files with several names that were counted.
    linked: BTreeSet<InodeId>,
    owners: BTreeMap<u32, Share>,
    memory: usize,
    usage: Usage,
}

/// The usage below the directory `inode`, whose percent-encoded path is `path`.
pub(super) fn sum_below(
    ask: Ask<'_>,
    map: &ClusterMap,
    inode: InodeId,
    path: &str,
) -> Result<Usage, ViewError> {
    let top = Pending { inode, after: Cookie(0), path: path.trim_end_matches('/').to_owned(), entry: None };
    let mut walk = Walk {
        ask,
        short_groups: short_groups(map),
        pending: [top].into(),
        linked: BTreeSet::new(),
        owners: BTreeMap::new(),
        memory: 0,
        usage: Usage { total: share(path.to_owned()), complete: true, ..Usage::default() },
    };
    while walk.usage.complete
        && let Some(directory) = walk.pending.pop_front()
    {
        walk.page(directory)?;
    }
    let mut cursor = Some(None);
    while let Some(after) = cursor
        && let Some(page) = walk.versions::<VersionedBuckets>(inode, VersionsQuery::Buckets(after))?
    {
        page.buckets.iter().try_for_each(|bucket| walk.history(bucket.dir, &percent_encode(&bucket.path)))?;
        cursor = page.next.map(Some);
    }
    let mut usage = Usage { owners: walk.owners.into_values().collect(), ..walk.usage };
    for shares in [&mut usage.entries, &mut usage.owners] {
        shares.sort_by_key(|share| Reverse((share.used, share.inode_count)));
        shares.truncate(LISTED_MAX);
    }
    Ok(usage)
}

fn share(name: String) -> Share {
    Share { name, ..Share::default() }
}

fn short_groups(map: &ClusterMap) -> BTreeMap<GroupId, u64> {
    let short = map.groups.values().filter_map(|group| {
        let silent = group.members.len() - map.members(group.group).filter(|s| s.state.answers()).count();
        // Subtract the silent members from the number of stayers, not of members: during a move a group has
        // more members than replicas, and the new members may have no block yet. For a coded group, the K
        // shards that a read needs count as one replica, and each further shard as one more.
        let replica_count =
            (map.stayers(group).len() + 1).saturating_sub(silent + group.group.class().needed());
        (silent > 0).then_some((group.group, replica_count as u64))
    });
    short.collect()
}

impl Walk<'_> {
    /// None if the walk is over, or if the inode was removed meanwhile.
    fn query(&mut self, query: &Query) -> Result<Option<QueryReply>, ViewError> {
        let answer = if self.memory < resources::fit(MEMORY_MAX) { (self.ask)(query) } else { None };
        self.usage.complete &= answer.is_some();
        Ok(answer.transpose()?.and_then(Result::ok))
    }

    fn page(&mut self, directory: Pending) -> Result<(), ViewError> {
        let query = Query::List { inode: directory.inode, after: directory.after, limit: PAGE_LEN.into() };
        let Some(QueryReply::Listed { entries, end }) = self.query(&query)? else { return Ok(()) };
        entries.iter().try_for_each(|listed| self.visit(&directory, listed))?;
        if let Some(last) = entries.last()
            && !end
        {
            self.pending.push_back(Pending { after: last.cookie, ..directory });
        }
        Ok(())
    }

    fn visit(&mut self, directory: &Pending, listed: &Listed) -> Result<(), ViewError> {
        let attr = &listed.seen.attr;
        if attr.kind != FileKind::Dir && attr.nlink > 1 {
            if !self.linked.insert(attr.inode) {
                return Ok(());
            }
            self.memory += ITEM_LEN;
        }
        let name = || percent_encode(listed.name.as_bytes());
        let path = || format!("{}/{}", directory.path, name());
        let entry = directory.entry.unwrap_or_else(|| {
            self.memory += ITEM_LEN + listed.name.as_bytes().len();
            self.usage.entries.push(share(name()));
            self.usage.entries.len() - 1
        });
        if attr.kind == FileKind::Dir {
            let below = Pending { inode: attr.inode, after: Cookie(0), path: path(), entry: Some(entry) };
            self.memory += ITEM_LEN + below.path.len();
            self.pending.push_back(below);
        }
        self.count(attr, Some(entry), path)
    }

    fn versions<T: DeserializeOwned>(
        &mut self,
        dir: InodeId,
        query: VersionsQuery,
    ) -> Result<Option<T>, ViewError> {
        let Some(reply) = self.query(&Query::Versions(dir, Box::new(query)))? else { return Ok(None) };
        reply.objects::<Answer<T>>().map(|(answer, _)| Some(answer)).map_err(|reason| ViewError { reason })
    }

    /// Counts the noncurrent versions and markers of the bucket that lies at `below` from the top.
    fn history(&mut self, bucket: InodeId, below: &str) -> Result<(), ViewError> {
        let first = below.split('/').next();
        let entry = self.usage.entries.iter().position(|entry| Some(entry.name.as_str()) == first);
        let dir = format!("{}/{below}", self.usage.total.name.trim_end_matches('/'));
        let mut next = Some(VersionListing::all());
        while let Some(listing) = next.take()
            && let query = VersionsQuery::List(VersionListing { limit: PAGE_LEN, ..listing })
            && let Some(page) = self.versions::<VersionPage>(bucket, query)?
        {
            for (key, version) in page.nameless() {
                let dir = dir.trim_end_matches('/');
                let path = || format!("{dir}/{} (version {})", percent_encode(key), version.id);
                self.count(&version.attr, entry, path)?;
            }
            next = VersionListing::behind(&page);
        }
        Ok(())
    }

    fn count(
        &mut self,
        attr: &Attr,
        entry: Option<usize>,
        path: impl Fn() -> String,
    ) -> Result<(), ViewError> {
        let owner = self.owners.entry(attr.uid).or_insert_with(|| {
            self.memory += ITEM_LEN;
            share(attr.uid.to_string())
        });
        let entry = entry.and_then(|index| self.usage.entries.get_mut(index));
        for share in [&mut self.usage.total, owner].into_iter().chain(entry) {
            share.used = share.used.saturating_add(attr.used);
            share.inode_count += 1;
        }
        if let Some(replica_count) = self.fewest_replicas(attr)? {
            self.usage.lacking_count += 1;
            self.usage.lacking.push(LackingFile { replica_count, path: path() });
            self.usage.lacking.sort();
            self.usage.lacking.truncate(LISTED_MAX);
        }
        Ok(())
    }

    /// The lowest number of replicas that any block of the file has left. Only blocks whose group has a
    /// silent member are considered. Returns `None` if the file has no such block.
    fn fewest_replicas(&mut self, attr: &Attr) -> Result<Option<u64>, ViewError> {
        let may_lack = attr.kind == FileKind::File && attr.used > 0 && !self.short_groups.is_empty();
        let mut next = may_lack.then_some(0);
        let mut fewest = None;
        while let Some(offset) = next {
            let query = Query::Extents { inode: attr.inode, offset, len: u64::MAX, limit: PAGE_LEN.into() };
            let Some(QueryReply::Extents { extents, end, .. }) = self.query(&query)? else { break };
            let counts = extents.iter().filter_map(|extent| match &extent.source {
                ExtentSource::Block { block, .. } => self.short_groups.get(&block.group).copied(),
                ExtentSource::Inline(_) | ExtentSource::Zero => None,
            });
            fewest = counts.chain(fewest).min();
            next = if end { None } else { extents.last().map(|last| last.offset + last.len) };
        }
        Ok(fewest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{FsError, ROOT_INODE};

    #[test]
    fn a_walk_is_incomplete_when_its_time_is_over_but_not_when_a_directory_is_gone() {
        let map = ClusterMap::default();
        assert!(!sum_below(&mut |_| None, &map, ROOT_INODE, "/").unwrap().complete);
        assert!(sum_below(&mut |_| Some(Ok(Err(FsError::Stale))), &map, ROOT_INODE, "/").unwrap().complete);
    }
}
