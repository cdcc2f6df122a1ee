//! Secondary indexes over the sessions that hold claims and delegations.
//!
//! An inode's own record says who holds it. These tables answer the reverse questions without a full scan:
//! which sessions may hold anything (`writers`), which inodes a session holds (`inode_lists`), and which
//! session has reserved an inode id (`reserved_ids`).

pub(super) mod inode_lists;
pub(super) mod reserved_ids;
pub(super) mod writers;
