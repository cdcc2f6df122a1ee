//! Finds out who may have changes in a directory that have returned, but are not stored.
//!
//! Holds: the answer comes from one state. Nobody gains a claim or a delegation in a sealed tree without
//! a delegation there, so an empty answer stays true while the seal lasts.

use std::collections::BTreeMap;

use crate::namespace::clients::ListedClient;
use crate::namespace::holders::inode_lists::ListCursor;
use crate::namespace::holders::writers::writers;
use crate::namespace::inodes::backrefs;
use crate::namespace::inodes::lookup::inode_of;
use crate::namespace::inodes::mirror_seals::with_all_above;
use crate::namespace::{Txn, View, ViewError, clients, delegation_on};
use crate::types::compat::kind_by_label;
use crate::types::mirrors::Unstored;
use crate::types::sessions::SessionKind;
use crate::types::snapshots::Flush;
use crate::types::{Claim, InodeId};

/// An answer has as many claims as one recall takes.
const CLAIMS_MAX: usize = Claim::BATCH_MAX;

pub(in crate::namespace::snapshots) fn unstored(
    view: &dyn View,
    dir: InodeId,
) -> Result<Unstored, ViewError> {
    let mut found = Unstored::default();
    let mut search = Search { view, top: dir, is_inside: BTreeMap::new() };
    for (session, label) in writers(view)? {
        let Some(mut list) = ListCursor::first(view, session)? else {
            found
                .doubtful
                .push(format!("session {session} {label} is older than format level 6: mount it anew"));
            continue;
        };
        while found.claims.len() < CLAIMS_MAX
            && let held @ [_, ..] = &list.advance(view)?[..]
        {
            for id in held {
                found.claims.extend(search.claims_on(*id)?);
            }
        }
    }
    for (session, client) in clients::list(view)? {
        if is_cut_off(&client) {
            let advice = "wait for its return, or give it up with `pohmelfs clients evict`";
            found.doubtful.push(format!("session {session} {} is cut off: {advice}", client.label));
        }
    }
    found.claims.truncate(CLAIMS_MAX);
    found.doubtful.truncate(Flush::SILENT_MAX);
    Ok(found)
}

/// True for a mount that may have changes of which the cluster knows nothing.
fn is_cut_off(client: &ListedClient) -> bool {
    // A lapsed session keeps its label, but not the kind that it has declared.
    client.lapsed.is_some() && !client.is_evicted && kind_by_label(&client.label) != SessionKind::Program
}

struct Search<'v> {
    view: &'v dyn View,
    top: InodeId,
    /// For the directories of the inodes that were looked at.
    is_inside: BTreeMap<InodeId, bool>,
}

impl Search<'_> {
    /// The delegation and the claim of an inode, if it lies in the tree.
    fn claims_on(&mut self, id: InodeId) -> Result<Vec<Claim>, ViewError> {
        let Some(inode) = inode_of(self.view, id)?.filter(|inode| inode.nlink > 0) else {
            return Ok(Vec::new());
        };
        let mut is_inside = id == self.top;
        for (dir, _) in backrefs::of(self.view, id, &inode, usize::MAX)? {
            is_inside |= self.contains(dir)?;
        }
        if !is_inside {
            return Ok(Vec::new());
        }
        Ok(delegation_on(self.view, id)?.into_iter().chain(inode.shown_claim(id)).collect())
    }

    fn contains(&mut self, dir: InodeId) -> Result<bool, ViewError> {
        if let Some(known) = self.is_inside.get(&dir) {
            return Ok(*known);
        }
        let is_inside = with_all_above(&mut Txn::new(self.view), vec![dir])?.contains(&self.top);
        self.is_inside.insert(dir, is_inside);
        Ok(is_inside)
    }
}
