//! Finds out which changes of an unanswered request have taken effect.
//!
//! This is needed only if the cluster has not kept the replies of the session. The evidence is then the
//! unused ids of the kept delegation, and the versions and times of the inodes.
//! Holds: a change without evidence cannot take effect twice. It expects a version that is gone; or, if it
//! makes an inode, it counts as a conflict.

use std::collections::BTreeMap;

use super::change::LoggedChange;
use super::{InDoubt, Resender};
use crate::ClientError;
use crate::types::{Attr, InodeId, Query};

/// Whether the change has taken effect; `None` if other clients have covered its traces.
fn has_arrived(
    change: &LoggedChange,
    unused: Option<InodeId>,
    now: &BTreeMap<InodeId, Option<Attr>>,
) -> Option<bool> {
    let attr = |inode| now.get(&inode).and_then(Option::as_ref);
    match (change.basis.expected.made, unused) {
        (Some(made), Some(unused)) => return Some(made < unused),
        (Some(made), None) if attr(made).is_some_and(|attr| attr.btime == change.at) => return Some(true),
        _ => {}
    }
    change.basis.versions().find_map(|(inode, before)| {
        let attr = attr(inode)?;
        if attr.version > before && attr.ctime == change.basis.ctime {
            return Some(true);
        }
        // The last change of the inode is another one, and there is no room for this change before it.
        (attr.version.0 <= before.0 + 1).then_some(false)
    })
}

impl Resender<'_> {
    /// Takes the changes that have arrived out of the log.
    pub(super) async fn settle(&mut self, InDoubt { count, is_whole }: InDoubt) -> Result<(), ClientError> {
        let mut now: BTreeMap<_, _> = self
            .changes
            .range(..count)
            .flat_map(|change| change.basis.inodes())
            .map(|id| (id, None))
            .collect();
        for (inode, attr) in &mut now {
            *attr = self.attr(Query::GetAttr { inode: self.redirects.id(*inode) }).await?;
        }
        let unused = if self.is_kept { self.send(Vec::new()).await?.map(|(_, unused)| unused) } else { None };
        let signs: Vec<_> =
            self.changes.range(..count).map(|change| has_arrived(change, unused, &now)).collect();
        let arrived = signs.iter().rposition(|sign| *sign == Some(true));
        let arrived = arrived.map_or(0, |last| if is_whole { count } else { last + 1 });
        let missing = signs.iter().position(|sign| *sign == Some(false));
        let missing = missing.map_or(count, |first| if is_whole { 0 } else { first });
        for change in self.changes.range_mut(arrived..missing.max(arrived)) {
            let is_in_old_dir = change.basis.dirs.iter().any(|(dir, _)| !self.made.contains(dir));
            change.may_have_arrived = true;
            change.is_doubtful = change.basis.expected.made.is_some() && is_in_old_dir;
        }
        self.finish(arrived);
        self.in_doubt = None;
        Ok(())
    }
}
