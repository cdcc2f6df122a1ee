//! Gives a file new contents and a new size in one command.
//!
//! As for a publish, the permission to write was checked when the file was opened. The time of the command
//! grows with the number of old and new extents (decision 0041).

use super::super::command::Caller;
use super::super::extents::{self, Edit};
use super::super::txn::Step;
use super::super::usable::require_file;
use super::super::{Txn, access};
use super::xattr::drop_capability;
use crate::types::{Extent, FsError, MODE_BITS, NewContents, Publish, Replace, UpdateReply};

pub(crate) fn replace(txn: &mut Txn<'_>, caller: &Caller<'_>, replace: &Replace) -> Step<UpdateReply> {
    let id = replace.inode;
    let old = txn.inode(id)?;
    require_file(&old)?;
    if replace.mode.is_some() {
        access::require_owner(&old, caller.rights)?;
    }
    let (size, home, used) = match &replace.contents {
        NewContents::Extents { extents, size } => {
            let holes = holes_around(extents, *size).ok_or(FsError::BadExtent)?;
            let (extents, grow_to) = (extents.clone(), Some(*size));
            let publish = Publish { inode: id, extents, grow_to, append: false, mtime: None };
            super::publish::publish(txn, caller, &publish)?;
            let home = txn.named(id)?.home;
            let mut edit = Edit::new(&txn.records, id);
            holes.into_iter().try_for_each(|(start, end)| edit.cut(start, end))?;
            (*size, home, edit.write_counts()?)
        }
        NewContents::Of(from) => {
            let source = txn.inode(*from)?;
            require_file(&source)?;
            super::rewrite::note_clone(txn, [*from, id])?;
            let (taken, _) = extents::touching(&txn.records, *from, 0, source.size, usize::MAX)?;
            let mut edit = Edit::new(&txn.records, id);
            // From front to back: a scan then never has to step over many deleted records.
            let mut done = 0;
            for extent in taken {
                let part = extents::part(&extent, 0, source.size);
                edit.cut(done, part.offset)?;
                done = part.end();
                edit.insert(part)?;
            }
            edit.cut(done, u64::MAX)?;
            (source.size, source.home, edit.write_counts()?)
        }
    };
    let superblock = txn.founded()?;
    superblock.used = used.of_all(superblock.used);
    drop_capability(txn, id, &old)?;
    let attr = txn.with_inode(id, |inode| {
        inode.size = size;
        inode.used = used.of(inode.used);
        inode.home = home.filter(|_| inode.used > 0);
        inode.mode = match replace.mode {
            Some(mode) => access::mode_after_chmod(mode & MODE_BITS, inode.gid, caller.rights),
            None => access::mode_after_write(inode, caller.rights),
        };
        inode.modified(caller.at);
        inode.mtime = replace.mtime.unwrap_or(caller.at);
        inode.attr(id)
    })?;
    Ok(UpdateReply::Attr(attr))
}

/// The ranges before, between and behind `extents`. `None` unless the extents are in order and within `size`.
fn holes_around(extents: &[Extent], size: u64) -> Option<Vec<(u64, u64)>> {
    let (mut holes, mut end) = (Vec::new(), 0);
    for extent in extents {
        holes.push((end, extent.offset));
        end = extent.offset.checked_add(extent.len).filter(|next| end <= extent.offset && *next <= size)?;
    }
    holes.push((end, u64::MAX));
    Some(holes)
}

#[cfg(test)]
mod tests {
    use super::super::fixture::Bench;
    use super::*;
    use crate::namespace::check;
    use crate::types::{ExtentSource, InodeId, ROOT_INODE, Update};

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
        let (a, b) = (bench.make_file("a"), bench.make_file("b"));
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
