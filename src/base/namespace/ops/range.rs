//! fallocate: reserve, punch, zero, collapse, insert. As for a publish, write permission was checked when the
//! file was opened.
//!
//! Collapse and insert accept any offset and length, because extents need not be aligned. They rewrite the
//! records of all extents after the range, one write for each.

use super::xattr::drop_outdated;
use crate::namespace::Txn;
use crate::namespace::command::Caller;
use crate::namespace::contents::extents::SIZE_MAX;
use crate::namespace::edits::{self, ExtentChange};
use crate::namespace::inodes::access;
use crate::namespace::txn::Step;
use crate::namespace::txn::usable::require_file;
use crate::types::{Extent, ExtentSource, FallocateMode, FsError, RangeChange, UpdateReply};

pub(crate) fn range(txn: &mut Txn<'_>, caller: &Caller<'_>, range: &RangeChange) -> Step<UpdateReply> {
    let RangeChange { inode: id, offset, len, mode } = *range;
    let inode = txn.inode(id)?;
    if len == 0 {
        return Err(FsError::Invalid.into());
    }
    require_file(&inode)?;
    let end = offset.checked_add(len).filter(|end| *end <= SIZE_MAX).ok_or(FsError::TooBig)?;
    match mode {
        // As in Linux, a collapse must end before the end of the file (otherwise it is a truncate), and an
        // insert must begin before the end.
        FallocateMode::Collapse if end >= inode.size => return Err(FsError::Invalid.into()),
        FallocateMode::Insert if offset >= inode.size => return Err(FsError::Invalid.into()),
        _ => {}
    }
    let size = match mode {
        FallocateMode::Allocate | FallocateMode::Zero => inode.size.max(end),
        FallocateMode::Collapse => inode.size - len,
        FallocateMode::Insert => inode.size.saturating_add(len),
        FallocateMode::AllocateKeepSize | FallocateMode::Punch | FallocateMode::ZeroKeepSize => inode.size,
    };
    if size > SIZE_MAX {
        return Err(FsError::TooBig.into());
    }

    let change = match mode {
        FallocateMode::Allocate | FallocateMode::AllocateKeepSize => ExtentChange::Fill(offset..end),
        FallocateMode::Punch => ExtentChange::Cut(offset..end),
        FallocateMode::Zero | FallocateMode::ZeroKeepSize => {
            ExtentChange::Write(vec![Extent { offset, len, source: ExtentSource::Zero }])
        }
        FallocateMode::Collapse => ExtentChange::Collapse(offset..end),
        FallocateMode::Insert => ExtentChange::Insert { hole: offset..end, size: inode.size },
    };
    let used = edits::apply(txn, id, change)?;
    let superblock = txn.founded()?;
    superblock.used = used.of_all(superblock.used);
    drop_outdated(txn, id, &inode)?;
    let attr = txn.with_inode(id, |inode| {
        let reserves = matches!(mode, FallocateMode::Allocate | FallocateMode::AllocateKeepSize);
        if !reserves || size != inode.size {
            inode.mtime = caller.at;
        }
        inode.size = size;
        inode.used = used.of(inode.used);
        inode.mode = access::mode_after_write(inode, caller);
        inode.changed(caller.at);
        inode.attr(id)
    })?;
    Ok(UpdateReply::Attr(attr))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::ops::fixture::Bench;
    use crate::types::Update;

    #[test]
    fn each_mode_does_what_fallocate_says() {
        let mut bench = Bench::new();
        let inode = bench.make_file("a");
        bench.write(inode, 0, b"0123456789");
        let mut change = |offset, len, mode| {
            let reply = bench.update(Update::Range(RangeChange { inode, offset, len, mode }));
            (reply.map(|_| ()), String::from_utf8(bench.bytes(inode)).unwrap(), bench.attr(inode).used)
        };
        let told = |text: &str, used| (Ok(()), text.to_string(), used);
        assert_eq!(change(2, 3, FallocateMode::Punch), told("01\0\0\x0056789", 7));
        assert_eq!(change(3, 9, FallocateMode::AllocateKeepSize), told("01\0\0\x0056789", 11));
        assert_eq!(change(2, 10, FallocateMode::Allocate), told("01\0\0\x0056789\0\0", 12));
        assert_eq!(change(2, 3, FallocateMode::Collapse), told("0156789\0\0", 9));
        assert_eq!(change(1, 2, FallocateMode::Insert), told("0\0\x00156789\0\0", 9));
        assert_eq!(change(9, 4, FallocateMode::Zero), told("0\0\x00156789\0\0\0\0", 11));
        let refused = |e| (Err(e), "0\0\x00156789\0\0\0\0".to_string(), 11);
        assert_eq!(change(9, 4, FallocateMode::Collapse), refused(FsError::Invalid));
        assert_eq!(change(13, 4, FallocateMode::Insert), refused(FsError::Invalid));
        assert_eq!(change(1, 0, FallocateMode::Punch), refused(FsError::Invalid));
        assert_eq!(change(1, SIZE_MAX, FallocateMode::Punch), refused(FsError::TooBig));
        assert_eq!(change(1, u64::MAX, FallocateMode::Punch), refused(FsError::TooBig));
        assert_eq!(change(1, SIZE_MAX - 5, FallocateMode::Insert), refused(FsError::TooBig));
    }

    /// The counts of used bytes are exact even for the largest reserved ranges. Two things could overflow.
    /// The sum over all files may not fit into a `u64`. And a collapse or an insert removes a huge extent and
    /// adds it again, both in one command.
    #[test]
    fn the_largest_reservations_are_counted_right() {
        let mut bench = Bench::new();
        let names = ["a", "b", "c", "d"];
        let files = names.map(|name| bench.make_file(name));
        let mut change = |inode, offset, len, mode| {
            bench.update(Update::Range(RangeChange { inode, offset, len, mode })).unwrap();
            let violations = crate::namespace::check(&bench.view).unwrap();
            assert!(violations.is_empty(), "{violations:?}");
        };
        for inode in files {
            change(inode, 0, SIZE_MAX, FallocateMode::Allocate);
            change(inode, 4096, 4096, FallocateMode::Collapse);
            change(inode, 4096, 4096, FallocateMode::Insert);
            change(inode, 0, SIZE_MAX, FallocateMode::Punch);
            change(inode, 0, SIZE_MAX, FallocateMode::Zero);
        }
    }
}
