//! Gives a file new contents and a new size in one command.
//!
//! As for a publish, the permission to write was checked when the file was opened.

use super::xattr::drop_outdated;
use crate::namespace::Txn;
use crate::namespace::command::Caller;
use crate::namespace::contents::extents::Used;
use crate::namespace::edits::{self, ExtentChange};
use crate::namespace::inodes::{access, privileges};
use crate::namespace::txn::Step;
use crate::namespace::txn::usable::require_file;
use crate::types::{Extent, FsError, MODE_BITS, NewContents, Publish, Replace, UpdateReply};

pub(crate) fn replace(txn: &mut Txn<'_>, caller: &Caller<'_>, replace: &Replace) -> Step<UpdateReply> {
    let id = replace.inode;
    let old = txn.inode(id)?;
    require_file(&old)?;
    if let Some(mode) = replace.mode {
        access::require_owner(&old, caller.rights)?;
        privileges::admit_change(caller, &old, mode)?;
    }
    let (size, home, used) = match &replace.contents {
        NewContents::Extents { extents, size } => {
            if !are_in_order(extents, *size) {
                return Err(FsError::BadExtent.into());
            }
            let extents = extents.clone();
            let grow_to = Some(*size);
            let publish = Publish { inode: id, extents, grow_to, append: false, mtime: None };
            super::publish::publish_with(txn, caller, &publish, ExtentChange::Replace)?;
            (*size, txn.named(id)?.home, Used::default())
        }
        NewContents::Of(from) => {
            let source = txn.inode(*from)?;
            require_file(&source)?;
            let used = edits::apply(txn, id, ExtentChange::Copy { from: *from, size: source.size })?;
            super::rewrite::note_clone(txn, [*from, id])?;
            (source.size, source.home, used)
        }
    };
    let superblock = txn.founded()?;
    superblock.used = used.of_all(superblock.used);
    drop_outdated(txn, id, &old)?;
    let attr = txn.with_inode(id, |inode| {
        inode.size = size;
        inode.used = used.of(inode.used);
        inode.home = if inode.used > 0 { home } else { None };
        inode.mode = match replace.mode {
            Some(mode) => access::mode_after_chmod(mode & MODE_BITS, inode.gid, caller.rights),
            None => access::mode_after_write(inode, caller),
        };
        inode.modified(caller.at);
        inode.mtime = replace.mtime.unwrap_or(caller.at);
        inode.attr(id)
    })?;
    Ok(UpdateReply::Attr(attr))
}

/// True if each extent ends before the next one begins, and the last one within `size`.
fn are_in_order(extents: &[Extent], size: u64) -> bool {
    let limits = extents.iter().skip(1).map(|next| next.offset).chain([size]);
    extents.iter().zip(limits).all(|(e, limit)| e.offset.checked_add(e.len).is_some_and(|end| end <= limit))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::contents::extents;
    use crate::namespace::ops::fixture::Bench;
    use crate::namespace::{Command, Op, Recorder, apply, check};
    use crate::types::{Cred, ExtentSource, InodeId, ROOT_INODE, Update, codec};

    fn with(inode: InodeId, contents: NewContents) -> Update {
        Update::Replace(Replace { inode, contents, mode: None, mtime: None })
    }

    fn pairs_at(offsets: &[u64], size: u64) -> NewContents {
        let pair = |&offset| Extent { offset, len: 2, source: ExtentSource::Inline("ab".into()) };
        NewContents::Extents { extents: offsets.iter().map(pair).collect(), size }
    }

    #[test]
    fn nothing_of_the_old_contents_stays() {
        let mut bench = Bench::new();
        let a = bench.make_file("a");
        let b = bench.make_file("b");
        bench.write(a, 0, b"0123456789");
        bench.write(b, 0, b"0123456789");
        for (inode, contents) in [(a, pairs_at(&[1, 4], 7)), (b, NewContents::Of(a)), (b, NewContents::Of(b))]
        {
            bench.update(with(inode, contents)).unwrap();
            assert_eq!(bench.bytes(inode), b"\0ab\0ab\0");
            assert_eq!(bench.attr(inode).used, 4);
            assert_eq!(check(&bench.view).unwrap(), Vec::<String>::new());
        }
    }

    #[test]
    fn neighbours_are_joined_and_empty_contents_use_nothing() {
        let mut bench = Bench::new();
        let inode = bench.make_file("a");
        for (offsets, count, used) in [(&[0, 2, 4, 7][..], 2, 8), (&[], 0, 0)] {
            bench.update(with(inode, pairs_at(offsets, 9))).unwrap();
            let (extents, _) = extents::touching(&bench.view, inode, 0, u64::MAX, usize::MAX).unwrap();
            assert_eq!((extents.len(), bench.attr(inode).used), (count, used));
            assert_eq!(check(&bench.view).unwrap(), Vec::<String>::new());
        }
    }

    /// A scan steps over deleted records. So with a scan for each new extent, the time would be quadratic for
    /// a file that was emptied just before.
    #[test]
    fn work_and_weight_are_linear_in_the_extents() {
        let many = pairs_at(&Vec::from_iter((0..300).map(|index| 3 * index)), 900);
        let mut bench = Bench::new();
        let a = bench.make_file("a");
        let b = bench.make_file("b");
        bench.update(with(a, many.clone())).unwrap();
        bench.update(with(b, many.clone())).unwrap();
        for new in [many, NewContents::Of(b)] {
            let recorder = Recorder::new(&bench.view);
            let mut txn = Txn::new(&recorder);
            let mut request = bench.request;
            for update in [with(a, pairs_at(&[], 0)), with(a, new)] {
                request = request.next();
                let session = bench.session;
                let cred = Cred::root();
                let op = Op::Client { session, request, lowest_unanswered: request, cred, update };
                assert!(op.weight() >= codec::encode(&op).unwrap().len());
                apply(&mut txn, &Command { at: bench.now, op }).unwrap().unwrap();
            }
            let scans = recorder.finish().ranges;
            let read: usize = scans.iter().map(|scan| scan.records.len()).sum();
            assert!(scans.len() <= 4 && read <= 900, "{} scans of {read} records", scans.len());
        }
    }

    #[test]
    fn impossible_contents_change_nothing() {
        let mut bench = Bench::new();
        let inode = bench.make_file("a");
        bench.write(inode, 0, b"kept");
        let before = bench.without_replies();
        for (contents, error) in [
            (pairs_at(&[4, 1], 9), FsError::BadExtent),
            (pairs_at(&[0], 1), FsError::BadExtent),
            (pairs_at(&[u64::MAX], 9), FsError::BadExtent),
            (pairs_at(&[], u64::MAX), FsError::TooBig),
            (NewContents::Of(ROOT_INODE), FsError::IsDir),
        ] {
            assert_eq!(bench.update(with(inode, contents)), Err(error));
        }
        assert_eq!(bench.without_replies(), before);
    }
}
