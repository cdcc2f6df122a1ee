//! Access times, which mounts report in batches after the reads.
//!
//! Holds: an access time only moves forward here, and never into the future. Nothing else of the inode
//! changes, not even its version.
//! Not here: which reads are reported (`mount/fs/access_times`).

use crate::namespace::Txn;
use crate::namespace::command::Caller;
use crate::namespace::txn::Step;
use crate::types::{Accessed, Timestamp, UpdateReply};

/// Sets the access times of `reads`. Skips inodes that are gone or delegated, or whose access time was set
/// since the read.
pub(crate) fn note(txn: &mut Txn<'_>, caller: &Caller<'_>, reads: &[Accessed]) -> Step<UpdateReply> {
    // Allow one nanosecond more than the command's time: the inode's last change may have exactly that time,
    // and the access time must be later than that change.
    let latest = Timestamp(caller.at.0.saturating_add(1));
    for Accessed { inode, before, at } in reads {
        let at = latest.min(*at);
        let is_due = at > *before && txn.any_inode(*inode)?.is_some_and(|inode| inode.atime == *before);
        if is_due && super::delegation::standing(txn, *inode)?.is_none() {
            txn.with_inode(*inode, |inode| inode.atime = at)?;
        }
    }
    Ok(UpdateReply::Done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::ops::fixture::Bench;
    use crate::types::{Attr, DelegationUpdate, FsError, InodeId, Update};

    #[test]
    fn a_read_moves_the_access_time_forward_and_changes_nothing_else() {
        let mut bench = Bench::new();
        let inode = bench.make_file("a");
        let made = bench.attr(inode);
        let after = |millis| made.atime.plus_millis(millis);
        bench.now = after(100);
        let mut read = |before, at| {
            let reads = [InodeId(999), inode].map(|inode| Accessed { inode, before, at });
            assert_eq!(bench.update(Update::Accessed(reads.into())), Ok(UpdateReply::Done));
            bench.attr(inode)
        };
        assert_eq!(read(made.atime, after(5)), Attr { atime: after(5), ..made.clone() });
        assert_eq!(read(made.atime, after(9)).atime, after(5), "the time was set since this read");
        assert_eq!(read(after(5), after(2)).atime, after(5), "never back");
        assert!(read(after(5), after(3_600_000)).atime < after(60_000), "the reader's clock is ahead");
        let read = Accessed { inode, before: made.atime, at: after(5) };
        let too_many = Update::Accessed(vec![read; Update::ACCESSED_MAX + 1]);
        assert_eq!(bench.update(too_many), Err(FsError::Invalid));
    }

    /// A report of access times skips a delegated inode. If the report waited for the holder instead, a
    /// silent holder would hold up the reader's other updates.
    #[test]
    fn a_delegated_inode_is_skipped_and_the_others_get_their_time() {
        let mut bench = Bench::new();
        let inodes = ["delegated", "free"].map(|name| bench.make_file(name));
        let take = DelegationUpdate::Take { grant: 1, inodes: vec![inodes[0]], id_count: 0 };
        bench.update(Update::Delegation(take)).unwrap();
        let reads = inodes.map(|inode| {
            let before = bench.attr(inode).atime;
            Accessed { inode, before, at: Timestamp(before.0 + 1) }
        });
        assert_eq!(bench.update(Update::Accessed(reads.into())), Ok(UpdateReply::Done));
        assert_eq!(inodes.map(|inode| bench.attr(inode).atime), [reads[0].before, reads[1].at]);
    }
}
