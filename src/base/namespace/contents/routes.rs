//! A forwarding table from the group that was stored with a block to the group that holds the block today.
//! With this indirection, a group can be split without rewriting any extent.
//!
//! Extents, block records and the reclaim queue store a *tag*. A tag without a route is the id of a group.
//!
//! ```text
//! group 1 is split in three:   1 -> Parts[2, 3, 4]    a hash of the block id selects the part
//!                              2 -> Group(1)          the new tag of group 1; 3 and 4 are new groups
//! ```
//!
//! `ops/publish` turns groups into tags; `query` and `inspect` turn tags into groups. Holds: code outside
//! this folder never sees a tag; a split affects only the blocks that were published before the split.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::namespace::store::keys;
use crate::namespace::store::records::{Block, Record, read, records};
use crate::namespace::store::view::corrupt;
use crate::namespace::{View, ViewError};
use crate::types::{BlockId, BlockRef, Extent, ExtentSource, GroupId};

/// Where the blocks with one tag are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::namespace) enum BlockRoute {
    /// The blocks are divided between these tags, which are all higher than the divided tag. The first of
    /// them leads to the group that was split.
    Parts(Vec<GroupId>),
    /// The blocks are in this group.
    Group(GroupId),
}

records! { BlockRoute = "route"; }

/// Follows routes from tags to groups. It caches the routes, so each is read from the view only once.
pub(in crate::namespace) struct Routes<'v> {
    view: &'v dyn View,
    known: BTreeMap<GroupId, Option<BlockRoute>>,
}

impl<'v> Routes<'v> {
    pub(in crate::namespace) fn new(view: &'v dyn View) -> Self {
        Self { view, known: BTreeMap::new() }
    }

    /// The group of the block `id`, which was stored with `tag`.
    pub(in crate::namespace) fn group(&mut self, id: BlockId, tag: GroupId) -> Result<GroupId, ViewError> {
        let hash = |tag: GroupId| xxh3_64_with_seed(&keys::block(id), tag.0.into());
        Ok(self.follow(tag, hash)?.1)
    }

    /// Replaces the tags in stored extents by groups.
    pub(in crate::namespace) fn resolve(&mut self, extents: &mut [Extent]) -> Result<(), ViewError> {
        for extent in extents {
            if let ExtentSource::Block { block, .. } = &mut extent.source {
                block.group = self.group(block.id, block.group)?;
            }
        }
        Ok(())
    }

    /// The tag for new blocks of `group`.
    pub(in crate::namespace) fn newest_tag(&mut self, group: GroupId) -> Result<GroupId, ViewError> {
        Ok(self.follow(group, |_| 0)?.0)
    }

    /// The tag to store with a block that a client publishes. A block that is published again keeps its tag.
    /// If its group was split meanwhile, the client may name either the old group or the new one.
    pub(in crate::namespace) fn tag_to_store(&mut self, block: &BlockRef) -> Result<GroupId, ViewError> {
        match read::<Block>(self.view, &keys::block(block.id))? {
            Some(known) if self.route(known.group)?.is_some() => Ok(known.group),
            _ => self.newest_tag(block.group),
        }
    }

    /// Follows the routes from `tag` to a group. Returns the last tag on the way, and the group. At each
    /// split, `draw` selects the part.
    fn follow(
        &mut self,
        mut tag: GroupId,
        draw: impl Fn(GroupId) -> u64,
    ) -> Result<(GroupId, GroupId), ViewError> {
        loop {
            let parts = match self.route(tag)? {
                None => return Ok((tag, tag)),
                Some(BlockRoute::Group(group)) => return Ok((tag, *group)),
                Some(BlockRoute::Parts(parts)) => parts,
            };
            let index = draw(tag).checked_rem(parts.len() as u64).and_then(|i| usize::try_from(i).ok());
            let next = index.map(|index| parts[index]).filter(|next| *next > tag);
            tag = next.ok_or_else(|| corrupt(format!("the route of tag {tag} leads to no higher tag")))?;
        }
    }

    fn route(&mut self, tag: GroupId) -> Result<&Option<BlockRoute>, ViewError> {
        Ok(match self.known.entry(tag) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(free) => free.insert(read(self.view, &keys::route(tag))?),
        })
    }
}
