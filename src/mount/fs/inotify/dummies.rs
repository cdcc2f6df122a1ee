//! Dummies: inodes that stand in for real ones during an echo, and that only the echo sees.
//!
//! Holds: the name of a dummy has no time to live. So any other caller asks for that name again, and the
//! kernel then drops the dummy.

use std::time::Duration;

use crate::fuse::{Answer, Attr, Entry};
use crate::runtime;
use crate::types::{FileKind, Timestamp};

/// The dummy of everything but a directory. No inode id gets this far, and snapshots begin above the dummies.
const FILE: u64 = 0xff << 55;
/// The attributes of a dummy never change.
const ATTR_TTL: Duration = Duration::from_mins(1);

/// The node of a dummy. A directory can have only one name, so each gets a new node.
pub(super) fn new(kind: FileKind) -> u64 {
    if kind == FileKind::Dir { FILE + 1 + runtime::random_below(1 << 54) } else { FILE }
}

pub(super) const fn is_dummy(node: u64) -> bool {
    node >> 55 == FILE >> 55
}

fn attr(node: u64) -> Attr {
    let time = Timestamp::default();
    Attr {
        inode: node,
        kind: if node == FILE { FileKind::File } else { FileKind::Dir },
        mode: 0o700,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        size: 0,
        blocks: 0,
        block_size: 0,
        atime: time,
        mtime: time,
        ctime: time,
        btime: time,
    }
}

pub(super) fn attributes(node: u64) -> Answer {
    Answer::Attr { attr: attr(node), ttl: ATTR_TTL }
}

pub(super) fn entry(node: u64) -> Answer {
    let entry_ttl = Duration::ZERO;
    let attr_ttl = ATTR_TTL;
    Answer::Entry(Entry { inode: node, generation: 0, attr: attr(node), entry_ttl, attr_ttl })
}
