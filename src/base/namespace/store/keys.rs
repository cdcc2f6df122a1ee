//! The ordered byte keys of all tables.
//!
//! ```text
//! 01                                superblock
//! 02 inode:8                        inode
//! 03 parent:8 cookie:8              dentry, in the order of its directory
//! 04 inode:8 name                   extended attribute
//! 05 inode:8 end:8                  extent, under the offset after its last byte
//! 06 session:8 index:8              block to which extents refer
//! 07 inode:8                        orphan
//! 08 session:8                      session
//! 09 session:8 request:8            remembered reply
//! 0a node:8                         data server
//! 0b node:8                         metadata server
//! 0c group:4                        group
//! 0d session:8 index:8              block that waits for reclaim
//! 0e session:8 index/1024:8         bitmap of reclaimed blocks, kept while their session lives
//! 0f                                groups that may take blocks
//! 10 inode:8 number:8               lock, or request that waits for one, in order of arrival
//! 11 session:8 inode:8              number of a session's locks and waiting requests on a file
//! 11 session:8 0:8                  number of files on which a session holds a lock or waits for one
//! 12                                format level, once it is above the first
//! 13                                label of the cluster, once it has one
//! 14                                clusters whose state was restored into this one
//! 15 tag:4                          route from a tag to groups, once a group was split
//! 16                                orders of operators for recovery, once there are any
//! 16 01                             whether the rate follows the disks, once an operator has chosen
//! 17                                signing keys of tokens, in a cluster with keys
//! 18 serial:8                       revoked key
//! 19 session:8                      delegation of a session that holds inodes
//! 1b inode:8                        policy of a directory
//! 1b inode:8 01                     its tier
//! 1c 00                             when the last dumps began
//! 1c 01 inode%4096:2                number of clones from or into the files that share this key
//! 1c 02 time:8 session:8 index:8    block that was rewritten, and is retained for a dump
//! 1c 03 session:8 index:8           the time in that block's key under 1c 02
//! 1c 04                             completed dumps, and the running time
//! 1d inode:8 dir:8 hint:2           place of names of a file that has several
//! 1e                                how far the crawl of names has come, while it runs
//! 1f session:8                      session that has claimed or taken an inode
//! 23 to 2b                          snapshots: see `snapshots/records.rs`
//! 22 session:8                      delegation that has ended with its session
//! 20 node:8                         signature of a data server
//! 30 to 37                          sums, quotas and the trash (`space/records`)
//! 38 dir:8 name                     name in a large directory, in the order of S3
//! 39 name                           access key of S3
//! 3a 00 serial:8, 3a 01 id          limit of a key, or of an access key
//! 3c                                marks and unclosed files (`feed`)
//! 3d                                clients, lapsed sessions and their locks, evictions (`clients`)
//! 46                                shared settings, maintenance, reserved ids (`machines`); `site_records`
//! 47                                data servers of the fast tier
//! 4a                                long edits (`edits/records`)
//! 4b                                inodes that a session has claimed or taken (`holders/inode_lists`)
//! 4e, 4f                            packs, and the rewriter's pending work (`pending`, `staged`)
//! 55 end:8                          session that has reserved inode ids (`reserved_ids`)
//! 58                                versions and locks of objects (`version_records`)
//! ```
//!
//! Numbers are big-endian, so that keys sort in the order of their numbers. Tags from 0x80 on are free for
//! the code that stores the view. Holds: a key is never longer than 19 + 1,024 bytes.
//!
//! Extents are keyed by their end because a view scans only forward: the first key above an offset belongs to
//! the first extent that reaches beyond this offset, however long the extent is.

use crate::types::limits::LimitedKey;
use crate::types::{BlockId, Cookie, GroupId, InodeId, NodeId, RequestId, SessionId, Timestamp};

pub(in crate::namespace) const SUPERBLOCK: &[u8] = &[1];
pub(in crate::namespace) const HEALTHY: &[u8] = &[15];
/// The key of the format level. It must never change: a program that is too old to read the other records
/// still reads this one.
pub(in crate::namespace) const LEVEL: &[u8] = &[18];
pub(in crate::namespace) const LABEL: &[u8] = &[19];
pub(in crate::namespace) const LINEAGE: &[u8] = &[20];
pub(in crate::namespace) const ORDERS: &[u8] = &[22];
pub(in crate::namespace) const RATE_IS_AUTO: &[u8; 2] = &[ORDERS[0], 1];
pub(in crate::namespace) const SIGNING: &[u8] = &[23];

pub(in crate::namespace) const INODE: u8 = 2;
pub(in crate::namespace) const DENTRY: u8 = 3;
pub(in crate::namespace) const XATTR: u8 = 4;
pub(in crate::namespace) const EXTENT: u8 = 5;
pub(in crate::namespace) const BLOCK: u8 = 6;
pub(in crate::namespace) const ORPHAN: u8 = 7;
pub(in crate::namespace) const SESSION: u8 = 8;
pub(in crate::namespace) const REPLY: u8 = 9;
pub(in crate::namespace) const DATA_NODE: u8 = 10;
pub(in crate::namespace) const META_NODE: u8 = 11;
pub(in crate::namespace) const GROUP: u8 = 12;
pub(in crate::namespace) const RECLAIM: u8 = 13;
pub(in crate::namespace) const RECLAIMED: u8 = 14;
pub(in crate::namespace) const LOCK: u8 = 16;
pub(in crate::namespace) const LOCK_COUNT: u8 = 17;
pub(in crate::namespace) const ROUTE: u8 = 21;
pub(in crate::namespace) const REVOKED: u8 = 24;
pub(in crate::namespace) const DELEGATION: u8 = 25;
pub(in crate::namespace) const SIGNATURE: u8 = 32;
pub(in crate::namespace) const ENDED_DELEGATION: u8 = 34;

/// The length of the keys in the table `tag`, if these keys end in a number that counts up, such as an inode
/// id. None for the other tables. In such a table, records that are written together are adjacent.
#[must_use]
pub fn counting_key_len(tag: u8) -> Option<usize> {
    match tag {
        INODE => Some(9),
        BLOCK | REPLY | RECLAIM => Some(17),
        _ => None,
    }
}

/// Blocks that share one bitmap record of 128 bytes.
pub(in crate::namespace) const BITMAP_BITS: u64 = 1024;

pub(in crate::namespace) fn one(tag: u8, a: u64) -> [u8; 9] {
    let mut key = [tag; 9];
    key[1..].copy_from_slice(&a.to_be_bytes());
    key
}

fn two(tag: u8, a: u64, b: u64) -> [u8; 17] {
    let mut key = [tag; 17];
    key[1..9].copy_from_slice(&a.to_be_bytes());
    key[9..].copy_from_slice(&b.to_be_bytes());
    key
}

pub(in crate::namespace) fn inode(id: InodeId) -> [u8; 9] {
    one(INODE, id.0)
}

pub(in crate::namespace) fn dentry(parent: InodeId, cookie: Cookie) -> [u8; 17] {
    two(DENTRY, parent.0, cookie.0)
}

pub(in crate::namespace) fn xattr(inode: InodeId, name: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(9 + name.len());
    key.extend_from_slice(&one(XATTR, inode.0));
    key.extend_from_slice(name);
    key
}

/// The key of an extent. `end` is the offset after the extent's last byte.
pub(in crate::namespace) fn extent(inode: InodeId, end: u64) -> [u8; 17] {
    two(EXTENT, inode.0, end)
}

pub(in crate::namespace) fn block(id: BlockId) -> [u8; 17] {
    two(BLOCK, id.session.0, id.index)
}

pub(in crate::namespace) fn signature(node: NodeId) -> [u8; 9] {
    one(SIGNATURE, node.0)
}

pub(in crate::namespace) fn orphan(id: InodeId) -> [u8; 9] {
    one(ORPHAN, id.0)
}

pub(in crate::namespace) fn session(id: SessionId) -> [u8; 9] {
    one(SESSION, id.0)
}

pub(in crate::namespace) fn delegation(session: SessionId) -> [u8; 9] {
    one(DELEGATION, session.0)
}

pub(in crate::namespace) fn ended_delegation(session: SessionId) -> [u8; 9] {
    one(ENDED_DELEGATION, session.0)
}

pub(in crate::namespace) fn reply(session: SessionId, request: RequestId) -> [u8; 17] {
    two(REPLY, session.0, request.0)
}

pub(in crate::namespace) fn revoked(serial: u64) -> [u8; 9] {
    one(REVOKED, serial)
}

pub(in crate::namespace) fn data_node(id: NodeId) -> [u8; 9] {
    one(DATA_NODE, id.0)
}

pub(in crate::namespace) fn meta_node(id: NodeId) -> [u8; 9] {
    one(META_NODE, id.0)
}

pub(in crate::namespace) fn group(id: GroupId) -> [u8; 5] {
    let mut key = [GROUP; 5];
    key[1..].copy_from_slice(&id.0.to_be_bytes());
    key
}

pub(in crate::namespace) fn route(tag: GroupId) -> [u8; 5] {
    let mut key = group(tag);
    key[0] = ROUTE;
    key
}

pub(in crate::namespace) fn reclaim(id: BlockId) -> [u8; 17] {
    two(RECLAIM, id.session.0, id.index)
}

pub(in crate::namespace) fn reclaimed(id: BlockId) -> [u8; 17] {
    two(RECLAIMED, id.session.0, id.index / BITMAP_BITS)
}

pub(in crate::namespace) fn lock(inode: InodeId, number: u64) -> [u8; 17] {
    two(LOCK, inode.0, number)
}

pub(in crate::namespace) fn lock_count(session: SessionId, inode: InodeId) -> [u8; 17] {
    two(LOCK_COUNT, session.0, inode.0)
}

pub(in crate::namespace) const POLICY: u8 = 27;
pub(in crate::namespace) const REWRITES: u8 = 28;
pub(in crate::namespace) const PACKING: u8 = 78;
pub(in crate::namespace) const CRAWLS: u8 = 79;
pub(in crate::namespace) const DUMPS: &[u8; 2] = &[REWRITES, 0];
pub(in crate::namespace) const CLONE_COUNTS: &[u8; 2] = &[REWRITES, 1];
pub(in crate::namespace) const RETAINED: &[u8; 2] = &[REWRITES, 2];
pub(in crate::namespace) const RETAINED_AT: &[u8; 2] = &[REWRITES, 3];
pub(in crate::namespace) const BACKUPS: &[u8; 2] = &[REWRITES, 4];

pub(in crate::namespace) fn policy(dir: InodeId) -> [u8; 9] {
    one(POLICY, dir.0)
}

pub(in crate::namespace) fn tier(dir: InodeId) -> Vec<u8> {
    [&policy(dir)[..], &[1]].concat()
}

pub(in crate::namespace) const FAST_SERVERS: &[u8] = &[71];

pub(in crate::namespace) fn all_policies() -> Range {
    Range::prefix(&[POLICY])
}

pub(in crate::namespace) fn clone_count(file: InodeId) -> Vec<u8> {
    [&CLONE_COUNTS[..], &(file.0 % 4096).to_be_bytes()[6..]].concat()
}

pub(in crate::namespace) fn retained(at: Timestamp, id: BlockId) -> Vec<u8> {
    [&retained_before(at).to, &block(id)[1..]].concat()
}

pub(in crate::namespace) fn retained_at(id: BlockId) -> Vec<u8> {
    [&RETAINED_AT[..], &block(id)[1..]].concat()
}

pub(in crate::namespace) fn retained_before(at: Timestamp) -> Range {
    Range::prefix(RETAINED).until(&[&RETAINED[..], &at.0.max(0).to_be_bytes()].concat())
}

pub(in crate::namespace) const BACKREF: u8 = 29;
pub(in crate::namespace) const CRAWL: &[u8] = &[30];
pub(in crate::namespace) const WRITER: u8 = 31;
pub(in crate::namespace) const EDITS: u8 = 74;
pub(in crate::namespace) const HELD: u8 = 75;
pub(in crate::namespace) const RESERVED_IDS: u8 = 85;
pub(in crate::namespace) const VERSIONS: u8 = 88;

pub(in crate::namespace) fn backref(file: InodeId, dir: InodeId, hint: u16) -> Vec<u8> {
    [&two(BACKREF, file.0, dir.0)[..], &hint.to_be_bytes()].concat()
}

pub(in crate::namespace) fn backrefs(file: InodeId) -> Range {
    Range::prefix(&one(BACKREF, file.0))
}

pub(in crate::namespace) fn backrefs_in(file: InodeId, dir: InodeId) -> Range {
    Range::prefix(&two(BACKREF, file.0, dir.0))
}

pub(in crate::namespace) fn writer(session: SessionId) -> [u8; 9] {
    one(WRITER, session.0)
}

/// A half-open range of keys.
#[derive(Debug)]
pub(in crate::namespace) struct Range {
    pub(in crate::namespace) from: Vec<u8>,
    pub(in crate::namespace) to: Vec<u8>,
}

impl Range {
    /// The range of all keys that begin with `prefix`. The prefix must not consist of 0xff bytes alone; no
    /// key does.
    pub(in crate::namespace) fn prefix(prefix: &[u8]) -> Self {
        let mut to = prefix.to_vec();
        while let Some(last) = to.last_mut() {
            if *last < u8::MAX {
                *last += 1;
                break;
            }
            to.pop();
        }
        Self { from: prefix.to_vec(), to }
    }

    /// The same range, but only after the key `after`.
    pub(in crate::namespace) fn behind(mut self, after: &[u8]) -> Self {
        self.from = after.to_vec();
        self.from.push(0);
        self
    }

    /// The same range, but only before the key `to`.
    pub(in crate::namespace) fn until(mut self, to: &[u8]) -> Self {
        self.to = to.to_vec();
        self
    }

    /// The same range, from the key `from` on.
    pub(in crate::namespace) fn starting(mut self, from: &[u8]) -> Self {
        self.from = from.to_vec();
        self
    }
}

pub(in crate::namespace) fn all_inodes() -> Range {
    Range::prefix(&[INODE])
}

pub(in crate::namespace) fn all_dentries() -> Range {
    Range::prefix(&[DENTRY])
}

pub(in crate::namespace) fn dentries(parent: InodeId) -> Range {
    Range::prefix(&one(DENTRY, parent.0))
}

pub(in crate::namespace) fn all_xattrs() -> Range {
    Range::prefix(&[XATTR])
}

pub(in crate::namespace) fn xattrs(inode: InodeId) -> Range {
    Range::prefix(&one(XATTR, inode.0))
}

pub(in crate::namespace) fn all_extents() -> Range {
    Range::prefix(&[EXTENT])
}

pub(in crate::namespace) fn extents(inode: InodeId) -> Range {
    Range::prefix(&one(EXTENT, inode.0))
}

pub(in crate::namespace) fn all_blocks() -> Range {
    Range::prefix(&[BLOCK])
}

pub(in crate::namespace) fn all_orphans() -> Range {
    Range::prefix(&[ORPHAN])
}

pub(in crate::namespace) fn all_sessions() -> Range {
    Range::prefix(&[SESSION])
}

pub(in crate::namespace) fn all_revoked() -> Range {
    Range::prefix(&[REVOKED])
}

pub(in crate::namespace) fn all_delegations() -> Range {
    Range::prefix(&[DELEGATION])
}

pub(in crate::namespace) fn all_ended_delegations() -> Range {
    Range::prefix(&[ENDED_DELEGATION])
}

pub(in crate::namespace) fn all_replies() -> Range {
    Range::prefix(&[REPLY])
}

pub(in crate::namespace) fn replies(session: SessionId) -> Range {
    Range::prefix(&one(REPLY, session.0))
}

pub(in crate::namespace) fn all_data_nodes() -> Range {
    Range::prefix(&[DATA_NODE])
}

pub(in crate::namespace) fn all_meta_nodes() -> Range {
    Range::prefix(&[META_NODE])
}

pub(in crate::namespace) fn all_groups() -> Range {
    Range::prefix(&[GROUP])
}

pub(in crate::namespace) fn all_reclaims() -> Range {
    Range::prefix(&[RECLAIM])
}

pub(in crate::namespace) fn all_reclaimed() -> Range {
    Range::prefix(&[RECLAIMED])
}

pub(in crate::namespace) fn reclaimed_of(session: SessionId) -> Range {
    Range::prefix(&one(RECLAIMED, session.0))
}

/// The ranges of keys that hold all records of an inode except its locks.
pub(in crate::namespace) fn of_inode(id: InodeId) -> [Range; 4] {
    [INODE, DENTRY, XATTR, EXTENT].map(|tag| Range::prefix(&one(tag, id.0)))
}

pub(in crate::namespace) const SORTED: u8 = 56;
pub(in crate::namespace) const ACCESS_KEY: u8 = 57;
pub(in crate::namespace) const KEY_LIMIT: u8 = 58;
pub(in crate::namespace) const FEED: u8 = 60;
pub(in crate::namespace) const CLIENTS: u8 = 61;
pub(in crate::namespace) const MACHINES: u8 = 70;

/// The kinds of keys in the table of clients; see `clients/records.rs`.
pub(in crate::namespace) mod clients {
    pub(in crate::namespace) const INFO: u8 = 0;
    pub(in crate::namespace) const LAPSED: u8 = 1;
    pub(in crate::namespace) const LOCKS: u8 = 2;
    pub(in crate::namespace) const EVICTION: u8 = 3;
    pub(in crate::namespace) const CONTESTED: u8 = 4;
    pub(in crate::namespace) const CLAIMS: u8 = 5;
    pub(in crate::namespace) const FENCES: u8 = 6;
    pub(in crate::namespace) const LOCK_CLAIMS: u8 = 7;
    pub(in crate::namespace) const KIND: u8 = 8;

    pub(in crate::namespace) fn key(kind: u8, number: u64) -> [u8; 10] {
        let mut key = [super::CLIENTS; 10];
        key[1..].copy_from_slice(&super::one(kind, number));
        key
    }
}

pub(in crate::namespace) fn sorted(dir: InodeId, name: &[u8]) -> Vec<u8> {
    [&one(SORTED, dir.0), name].concat()
}

pub(in crate::namespace) fn sorted_names(dir: InodeId) -> Range {
    Range::prefix(&one(SORTED, dir.0))
}

pub(in crate::namespace) fn all_sorted() -> Range {
    Range::prefix(&[SORTED])
}

pub(in crate::namespace) fn access_key(name: &str) -> Vec<u8> {
    [&[ACCESS_KEY], name.as_bytes()].concat()
}

pub(in crate::namespace) fn all_access_keys() -> Range {
    Range::prefix(&[ACCESS_KEY])
}

pub(in crate::namespace) fn key_limit(key: &LimitedKey) -> Vec<u8> {
    match key {
        LimitedKey::Key(serial) => [&[KEY_LIMIT, 0][..], &serial.0.to_be_bytes()[..]].concat(),
        LimitedKey::AccessKey(id) => [&[KEY_LIMIT, 1][..], id.as_bytes()].concat(),
    }
}

pub(in crate::namespace) fn all_key_limits() -> Range {
    Range::prefix(&[KEY_LIMIT])
}

pub(in crate::namespace) fn all_locks() -> Range {
    Range::prefix(&[LOCK])
}

pub(in crate::namespace) fn locks(inode: InodeId) -> Range {
    Range::prefix(&one(LOCK, inode.0))
}

pub(in crate::namespace) fn all_lock_counts() -> Range {
    Range::prefix(&[LOCK_COUNT])
}

pub(in crate::namespace) fn lock_counts(session: SessionId) -> Range {
    Range::prefix(&one(LOCK_COUNT, session.0))
}

fn number(bytes: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(bytes.try_into().ok()?))
}

/// The first number of a key, which follows the tag.
pub(in crate::namespace) fn first(key: &[u8]) -> Option<u64> {
    number(key.get(1..9)?)
}

/// The inode that a record belongs to; none for records of the cluster.
pub(in crate::namespace) fn subject(key: &[u8]) -> Option<InodeId> {
    let is_of_inode = matches!(key.first(), Some(&(INODE | DENTRY | XATTR | EXTENT)));
    if is_of_inode { first(key).map(InodeId) } else { None }
}

/// The second number of a key that has two numbers.
pub(in crate::namespace) fn second(key: &[u8]) -> Option<u64> {
    number(key.get(9..)?)
}

/// The name at the end of a key of an extended attribute.
pub(in crate::namespace) fn xattr_name(key: &[u8]) -> &[u8] {
    key.get(9..).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|b| format!("{b:02x}")).collect()
    }

    /// Running clusters have these bytes on their disks. A change of the keys needs a migration; do not just
    /// change the expected bytes.
    #[test]
    fn key_bytes_are_frozen() {
        let block_id = BlockId { session: SessionId(7), index: 0x0102_0304 };
        let keys: Vec<String> = [
            SUPERBLOCK.to_vec(),
            inode(InodeId(1)).to_vec(),
            dentry(InodeId(2), Cookie(0x7fff_ffff_ffff_ffff)).to_vec(),
            xattr(InodeId(3), b"user.a"),
            extent(InodeId(4), 4096).to_vec(),
            block(block_id).to_vec(),
            orphan(InodeId(5)).to_vec(),
            session(SessionId(6)).to_vec(),
            reply(SessionId(6), RequestId(9)).to_vec(),
            data_node(NodeId(10)).to_vec(),
            meta_node(NodeId(11)).to_vec(),
            group(GroupId(12)).to_vec(),
            reclaim(block_id).to_vec(),
            reclaimed(block_id).to_vec(),
            HEALTHY.to_vec(),
            lock(InodeId(14), 15).to_vec(),
            lock_count(SessionId(16), InodeId(17)).to_vec(),
            LEVEL.to_vec(),
            LABEL.to_vec(),
            LINEAGE.to_vec(),
        ]
        .iter()
        .map(|k| hex(k))
        .collect();
        assert_eq!(
            keys,
            [
                "01",
                "020000000000000001",
                "0300000000000000027fffffffffffffff",
                "040000000000000003757365722e61",
                "0500000000000000040000000000001000",
                "0600000000000000070000000001020304",
                "070000000000000005",
                "080000000000000006",
                "0900000000000000060000000000000009",
                "0a000000000000000a",
                "0b000000000000000b",
                "0c0000000c",
                "0d00000000000000070000000001020304",
                "0e00000000000000070000000000004080",
                "0f",
                "10000000000000000e000000000000000f",
                "1100000000000000100000000000000011",
                "12",
                "13",
                "14",
            ]
        );
    }

    #[test]
    fn a_prefix_range_ends_after_its_last_key() {
        let range = dentries(InodeId(0xff));
        assert!(range.to.as_slice() > dentry(InodeId(0xff), Cookie(u64::MAX)).as_slice());
        assert!(range.to.as_slice() <= dentry(InodeId(0x100), Cookie(0)).as_slice());
    }
}
