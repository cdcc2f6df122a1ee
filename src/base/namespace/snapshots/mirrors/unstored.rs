//! Finds out who may have changes in a directory that have returned, but are not stored, and which clients
//! are too old for a switch.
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
use crate::types::compat::{kind_by_label, predates_mirrors};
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
        found
            .doubtful
            .extend(doubt_about(&client).map(|why| format!("session {session} {} {why}", client.label)));
    }
    found.claims.truncate(CLAIMS_MAX);
    found.doubtful.truncate(Flush::SILENT_MAX);
    Ok(found)
}

/// Why a mount may have changes of which the cluster knows nothing, or a program may publish a target.
fn doubt_about(client: &ListedClient) -> Option<&'static str> {
    let is_old = client.client.as_ref().map(predates_mirrors);
    if client.is_evicted {
        return None;
    }
    // A lapsed session keeps its label, but not the kind that it has declared.
    if kind_by_label(&client.label) == SessionKind::Program {
        // No label tells a gateway from other programs. A program that has just begun has no version yet.
        (is_old == Some(true) && client.lapsed.is_none()).then_some(
            "is older than release 0.7, and as an S3 gateway it would publish a target: upgrade or stop it",
        )
    } else if client.lapsed.is_some() {
        Some("is cut off: wait for its return, or give it up with `pohmelfs clients evict`")
    } else if is_old != Some(false) {
        Some("is older than release 0.7: upgrade its program, and run `pohmelfs mount --replace`")
    } else {
        None
    }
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
