//! The hidden file of one bolt, and what the transport answers for it.
//!
//! ```text
//! page 0   dirty           the bell: its write-back says that the kernel's flusher has come
//! page 2   dirty           the flusher sends the bell only when it finds a gap behind it
//! page 4   dirty, locked   the flusher waits here, and `sync` waits for the flusher
//! ```
//!
//! A write keeps its page locked until the answer if the page is not up to date, and a failed write leaves
//! even a dirty page so. So a thread writes twice: the first write fails, and the second is held.
//! Holds: the file has no name and no contents, and each bolt has a new one.

use std::time::Duration;

use rustix::param::page_size;

use crate::fuse::answer::{Answer, Attr, Entry, OpenFlags, Opened};
use crate::fuse::error::Errno;
use crate::fuse::op::{Op, Request};
use crate::types::{FileKind, Timestamp};

/// The first node of these files. No inode id gets this far, and the other made-up nodes have higher bits.
const FIRST_NODE: u64 = 1 << 55;
pub(in crate::fuse) const DIRTY_PAGES: [usize; 3] = [0, 2, LOCKED_PAGE];
const LOCKED_PAGE: usize = 4;
/// The attributes never change.
const TTL: Duration = Duration::from_hours(24);

/// The node of the file with this number.
pub(in crate::fuse) const fn node(number: u32) -> u64 {
    FIRST_NODE + number as u64
}

pub(in crate::fuse) const fn is_bolt(node: u64) -> bool {
    node >> u32::BITS == FIRST_NODE >> u32::BITS
}

pub(in crate::fuse) fn len() -> usize {
    (LOCKED_PAGE + 1) * page_size()
}

/// The offset of the write that fails. The one that is held has the next offset.
pub(in crate::fuse) fn locked_offset() -> u64 {
    (LOCKED_PAGE * page_size()) as u64
}

/// A write whose answer the keeper chooses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::fuse) enum BoltWrite {
    /// It holds the lock until its answer.
    Lock,
    /// The write-back of a page before the locked one.
    Bell,
    /// The write-back of the page for the lock. The lock waits for its answer, and then stops no flusher.
    LockPage,
}

pub(in crate::fuse) enum Reaction {
    Answer(Result<Answer, Errno>),
    /// With the number of its bytes.
    Write(BoltWrite, u32),
}

/// What to do with a request for such a file.
pub(in crate::fuse) fn react(request: &Request) -> Reaction {
    let inode = request.inode;
    Reaction::Answer(match &request.op {
        Op::Write { offset, data, from_cache, .. } => {
            let write = match (from_cache, offset.checked_sub(locked_offset())) {
                (true, None) => BoltWrite::Bell,
                (true, Some(_)) => BoltWrite::LockPage,
                (false, Some(1)) => BoltWrite::Lock,
                (false, _) => return Reaction::Answer(Err(Errno::CANCELED)),
            };
            return Reaction::Write(write, u32::try_from(data.len()).unwrap_or(0));
        }
        Op::Lookup { name } if name == "." => Ok(Answer::Entry(Entry {
            inode,
            generation: 0,
            attr: attr(inode),
            entry_ttl: TTL,
            attr_ttl: TTL,
        })),
        Op::Getattr { .. } => Ok(Answer::Attr { attr: attr(inode), ttl: TTL }),
        Op::Open { .. } => {
            // The next program of the mount may get the release, so no other file may have this handle.
            let flags = OpenFlags { keep_cache: true, ..OpenFlags::default() };
            Ok(Answer::Open(Opened { handle: inode, flags }))
        }
        Op::Read { len, .. } => Ok(Answer::data(vec![0; *len as usize].into())),
        Op::GetXattr { .. } => Err(Errno::NODATA),
        Op::Flush { .. } | Op::Release { .. } => Ok(Answer::Done),
        _ => Err(Errno::STALE),
    })
}

fn attr(inode: u64) -> Attr {
    let never = Timestamp(0);
    Attr {
        inode,
        kind: FileKind::File,
        mode: 0o600,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        size: len() as u64,
        blocks: 0,
        block_size: 0,
        atime: never,
        mtime: never,
        ctime: never,
        btime: never,
    }
}
