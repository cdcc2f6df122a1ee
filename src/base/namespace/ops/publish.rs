//! Commit written extents and size.
//!
//! A publish is done through a handle. As in POSIX, permission was checked when the file was opened.

use std::collections::BTreeMap;

use super::xattr::drop_outdated;
use crate::namespace::Txn;
use crate::namespace::command::Caller;
use crate::namespace::contents::extents::{self, SIZE_MAX};
use crate::namespace::contents::routes::Routes;
use crate::namespace::edits::{self, ExtentChange};
use crate::namespace::inodes::access;
use crate::namespace::txn::Step;
use crate::namespace::txn::usable::require_file;
use crate::types::{BlockId, BlockRef, Extent, ExtentSource, FsError, Level, Publish, UpdateReply};

pub(crate) fn publish(txn: &mut Txn<'_>, caller: &Caller<'_>, publish: &Publish) -> Step<UpdateReply> {
    publish_with(txn, caller, publish, ExtentChange::Write)
}

/// Checks extents that begin at `base`. Returns them, and their blocks as they are stored.
pub(crate) fn admitted(
    txn: &Txn<'_>,
    caller: &Caller<'_>,
    asked: &[Extent],
    base: u64,
) -> Step<(Vec<Extent>, BTreeMap<BlockId, BlockRef>)> {
    let mut pieces: Vec<Extent> = Vec::with_capacity(asked.len());
    let mut blocks: BTreeMap<BlockId, BlockRef> = BTreeMap::new();
    for extent in asked {
        let piece = extents::checked(extent, base)?;
        if let ExtentSource::Block { block, .. } = piece.source {
            // All references to one block within a publish must describe the block in the same way.
            if *blocks.entry(block.id).or_insert(block) != block {
                return Err(FsError::BadExtent.into());
            }
        }
        pieces.push(piece);
    }
    let mut routes = Routes::new(&txn.records);
    for block in blocks.values_mut() {
        let group = block.group;
        block.group = routes.tag_to_store(block)?;
        extents::admit(&txn.records, caller.session, block, group)?;
    }
    Ok((pieces, blocks))
}

/// A publish in which `change` says what becomes of the checked extents.
pub(super) fn publish_with(
    txn: &mut Txn<'_>,
    caller: &Caller<'_>,
    publish: &Publish,
    change: fn(Vec<Extent>) -> ExtentChange,
) -> Step<UpdateReply> {
    let id = publish.inode;
    let inode = txn.inode(id)?;
    require_file(&inode)?;
    let base = if publish.append { inode.size } else { 0 };
    let (mut pieces, blocks) = admitted(txn, caller, &publish.extents, base)?;
    let size = pieces.iter().map(Extent::end).chain(publish.grow_to).fold(inode.size, u64::max);
    if size > SIZE_MAX {
        return Err(FsError::TooBig.into());
    }

    let wrote = !pieces.is_empty();
    let changes = wrote || size != inode.size;
    let first_block = |at_start: bool| {
        pieces.iter().find_map(|piece| match piece.source {
            ExtentSource::Block { block, .. } if !at_start || piece.offset == 0 => Some(block.group),
            _ => None,
        })
    };
    let home = first_block(true).or(inode.home).or_else(|| first_block(false));
    for piece in &mut pieces {
        if let ExtentSource::Block { block, .. } = &mut piece.source {
            *block = blocks[&block.id];
        }
    }
    let used = edits::apply(txn, id, change(pieces))?;
    let superblock = txn.founded()?;
    superblock.used = used.of_all(superblock.used);
    if changes {
        drop_outdated(txn, id, &inode)?;
    }
    let written = match publish.written_at() {
        Some(at) if super::level::is_reached(txn, Level::SAFEGUARDS)? => {
            Some(inode.attr(id).times_after_write(at.min(caller.at)))
        }
        _ => None,
    };
    let attr = txn.with_inode(id, |inode| {
        inode.used = used.of(inode.used);
        if changes {
            inode.size = size;
            inode.home = home;
            inode.mode = access::mode_after_write(inode, caller);
            inode.modified(caller.at);
        }
        if let Some(times) = written {
            (inode.mtime, inode.ctime) = times;
        } else if let Some(mtime) = publish.mtime {
            inode.mtime = mtime;
            inode.changed(caller.at);
        }
        inode.attr(id)
    })?;
    Ok(UpdateReply::Attr(attr))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::ops::fixture::Bench;
    use crate::namespace::{BlockUse, Op, block_refs, check, reclaim_queue};
    use crate::types::{Checksum, GroupId, InodeId, SessionId, Update};

    fn of(inode: InodeId, extents: Vec<Extent>) -> Update {
        Update::Publish(Publish { inode, extents, grow_to: None, append: false, mtime: None })
    }

    fn block(session: SessionId, index: u64) -> BlockRef {
        BlockRef { id: BlockId { session, index }, group: GroupId(1), len: 100, checksum: Checksum(4) }
    }

    fn whole(block: BlockRef, offset: u64) -> Extent {
        let len = u64::from(block.len);
        Extent { offset, len, source: ExtentSource::Block { block, block_offset: 0 } }
    }

    #[test]
    fn an_overwritten_block_cannot_come_back() {
        let mut bench = Bench::new();
        bench.with_groups();
        let inode = bench.make_file("a");
        let old = block(bench.session, 1);
        let new = block(bench.session, 2);
        assert!(bench.update(of(inode, vec![whole(old, 0)])).is_ok());
        assert!(bench.update(of(inode, vec![whole(new, 0)])).is_ok());
        assert_eq!(bench.update(of(inode, vec![whole(old, 0)])), Err(FsError::BadExtent), "it is queued");
        assert_eq!(reclaim_queue(&bench.view, None, 9).unwrap().len(), 1);
        assert!(bench.command(Op::Reclaimed(vec![old.id, old.id, new.id])).is_ok());
        assert!(reclaim_queue(&bench.view, None, 9).unwrap().is_empty());
        assert_eq!(bench.update(of(inode, vec![whole(old, 0)])), Err(FsError::BadExtent), "it is gone");
        let uses = block_refs(&bench.view, &[old.id, new.id, block(bench.session, 3).id]).unwrap();
        assert_eq!(
            uses,
            [BlockUse::Reclaimed, BlockUse::Referenced(new), BlockUse::Unknown { session_alive: true }]
        );
        assert_eq!(check(&bench.view).unwrap(), Vec::<String>::new());
    }

    #[test]
    fn only_known_blocks_and_new_ones_of_the_session_are_taken() {
        let mut bench = Bench::new();
        bench.with_groups();
        let inode = bench.make_file("a");
        let mine = block(bench.session, 1);
        let before = bench.view.clone();
        let stranger = block(SessionId(77), 1);
        let elsewhere = BlockRef { group: GroupId(99), ..block(bench.session, 2) };
        for bad in [stranger, elsewhere] {
            let reply = bench.update(of(inode, vec![whole(mine, 0), whole(bad, 100)]));
            assert_eq!(reply, Err(FsError::BadExtent));
        }
        assert_eq!(bench.without_replies(), Bench::strip(&before));
        assert!(bench.update(of(inode, vec![whole(mine, 0)])).is_ok());
        let lies = BlockRef { checksum: Checksum(5), ..mine };
        assert_eq!(bench.update(of(inode, vec![whole(lies, 0)])), Err(FsError::BadExtent));
        let twice = vec![
            whole(block(bench.session, 3), 0),
            whole(BlockRef { len: 99, ..block(bench.session, 3) }, 0),
        ];
        assert_eq!(bench.update(of(inode, twice)), Err(FsError::BadExtent));
    }

    #[test]
    fn each_append_begins_at_the_end_of_the_file() {
        let mut bench = Bench::new();
        let inode = bench.make_file("a");
        let text = |text: &'static str| Extent {
            offset: 0,
            len: text.len() as u64,
            source: ExtentSource::Inline(bytes::Bytes::from_static(text.as_bytes())),
        };
        for t in ["one ", "two ", "three"] {
            let extents = vec![text(t)];
            let append = Publish { inode, extents, grow_to: None, append: true, mtime: None };
            assert!(bench.update(Update::Publish(append)).is_ok());
        }
        assert_eq!(bench.bytes(inode), b"one two three");
        assert_eq!(bench.view.records.keys().filter(|k| k[0] == 5).count(), 1, "they are merged");
    }

    #[test]
    fn a_publish_grows_a_file_and_never_shrinks_it() {
        let mut bench = Bench::new();
        let inode = bench.make_file("a");
        let grow = |to| {
            Update::Publish(Publish { inode, extents: vec![], grow_to: Some(to), append: false, mtime: None })
        };
        assert!(bench.update(grow(10)).is_ok());
        let version = bench.attr(inode).version;
        assert!(bench.update(grow(5)).is_ok());
        assert_eq!((bench.attr(inode).size, bench.attr(inode).version), (10, version));
        assert_eq!(bench.update(grow(SIZE_MAX + 1)), Err(FsError::TooBig));
    }
}
