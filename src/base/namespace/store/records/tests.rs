//! The bytes of records are frozen, and bad bytes are refused.

use super::*;
use crate::namespace::store::acl::Named;
use crate::types::{Capacity, DomainLabel, FsError, NodeAddress, NodeId, NodeState, UpdateReply};

/// An inode that belongs to the user root, has mode 0, and was never changed.
pub(in crate::namespace) fn sample_inode(kind: FileKind) -> Inode {
    Inode::new(kind, Timestamp(1_700_000_000_000_000_000))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

/// Fails unless `record` is stored as these bytes, in hexadecimal, and read back from them.
pub(in crate::namespace) fn frozen<T: Record + PartialEq + std::fmt::Debug>(record: &T, bytes: &str) {
    assert_eq!(hex(&record.encode()), bytes, "{record:?}");
    assert_eq!(T::decode(&record.encode()).unwrap(), *record);
}

/// Running clusters have these bytes on their disks. If this test fails, give the record a new version; do
/// not change the expected bytes.
#[test]
fn record_bytes_are_frozen() {
    let layout = Layout::default();
    frozen(
        &Superblock {
            cluster: ClusterId(0x0102),
            hash_seed: 3,
            hash_bits: 63,
            layout,
            epoch: Epoch(4),
            newest: Timestamp(5),
            next_inode: InodeId(6),
            next_session: SessionId(7),
            inode_count: 8,
            used: 9,
            restoring: None,
        },
        "01fb0201033f0302fc00004000040a06070809",
    );
    let inode = Inode {
        mode: 0o755,
        nlink: 3,
        ctime: Timestamp(1_700_000_000_000_000_001),
        target: Bytes::from_static(b"to"),
        home: Some(GroupId(5)),
        ..sample_inode(FileKind::Dir)
    };
    assert_eq!(hex(&inode.encode()), "0101fbed01030000000000fd0000546cfc392f2f000002010002746f01050000");
    assert_eq!(Inode::decode(&inode.encode()).unwrap(), inode);
    let acl = Extended {
        users: vec![Named { id: 300, perm: 6 }],
        group: 5,
        groups: vec![Named { id: 7, perm: 4 }],
    };
    let inode = Inode { acl: Some(Box::new(acl)), ..sample_inode(FileKind::File) };
    assert_eq!(
        hex(&inode.encode()),
        "020000010000000000fd0000546cfc392f2f00000001000000000001fb2c010605010704"
    );
    assert_eq!(Inode::decode(&inode.encode()).unwrap(), inode);
    let name = Name::new("ab").unwrap();
    let entry = Some(DentryRecord { inode: InodeId(300), kind: FileKind::Symlink, name });
    frozen(&DirSlot { chain: 1, entry }, "010101fb2c0102026162");
    let block = BlockRef {
        id: BlockId { session: SessionId(1), index: 2 },
        group: GroupId(3),
        len: 1000,
        checksum: Checksum(0xdead_beef),
    };
    let source = ExtentSource::Block { block, block_offset: 7 };
    frozen(&StoredExtent { len: 900, source }, "01fb840300010203fbe803fcefbeadde07");
    let source = ExtentSource::Inline(Bytes::from_static(b"xyz"));
    frozen(&StoredExtent { len: 3, source }, "0103010378797a");
    frozen(&StoredExtent { len: 70_000, source: ExtentSource::Zero }, "01fc7011010002");
    let block = Block { refs: 2, len: 1000, checksum: Checksum(0xdead_beef), group: GroupId(3) };
    frozen(&block, "0102fbe803fcefbeadde03");
    let orphan = Orphan { at: Timestamp(-1), sessions_below: SessionId(9), freeing: true, born: None };
    frozen(&orphan, "0101090100");
    let born = Some(Born { session: SessionId(8), linkable: true });
    frozen(&Orphan { born, ..orphan }, "01010901010801");
    let session = Session { ttl_ms: 9000, label: "me".into(), opened: Timestamp(5), oldest: RequestId(6) };
    frozen(&session, "01fb2823026d650a06");
    frozen(&StoredReply { behind: 1, reply: Ok(UpdateReply::Done) }, "01010000");
    frozen(&StoredReply { behind: 0, reply: Err(FsError::Exists) }, "01000103");
    let attr = sample_inode(FileKind::File).attr(InodeId(4));
    frozen(
        &StoredReply { behind: 0, reply: Ok(UpdateReply::Made { attr, created: true }) },
        "01000001040000010000000000fd0000546cfc392f2ffd0000546cfc392f2ffd0000546cfc392f2ffd0000546cfc392f2f0101",
    );
    let address = NodeAddress("a:1".into());
    frozen(
        &DataNode {
            node: NodeId(1),
            name: "d".into(),
            address: address.clone(),
            http: address.clone(),
            domain: DomainLabel("h".into()),
            capacity: Capacity { total: 3, free: 2, block_count: 1 },
            state: NodeState::Draining,
            since: Timestamp(4),
        },
        "0101016403613a3103613a3101680302010308",
    );
    frozen(
        &MetaNode { node: NodeId(1), name: "m".into(), address: address.clone(), http: address },
        "0101016d03613a3103613a31",
    );
    frozen(&Group { group: GroupId(1), members: vec![NodeId(2), NodeId(3)] }, "0101020203");
    frozen(&Reclaim { group: GroupId(1) }, "0101");
    assert_eq!(hex(&Healthy::encode(&[GroupId(1), GroupId(258)])), "010000000100000102");
}

/// A count that would overflow or underflow means damage: it gives an error, and neither wraps nor panics.
#[test]
fn counts_do_not_pass_their_ends() {
    let mut dir = Inode { nlink: 2, ..sample_inode(FileKind::Dir) };
    assert!(dir.count_dentries(1, 1).is_ok());
    assert_eq!((dir.size, dir.nlink), (1, 3));
    assert!(dir.count_dentries(-2, 0).is_err() && dir.count_dentries(-1, -4).is_err());
    assert_eq!((dir.size, dir.nlink), (1, 3));
    dir.size = u64::MAX;
    dir.nlink = u32::MAX;
    assert!(dir.count_dentries(1, 0).is_err() && dir.count_dentries(0, 1).is_err());
    let superblock = |next_inode| Superblock {
        cluster: ClusterId(1),
        hash_seed: 0,
        hash_bits: 63,
        layout: Layout::default(),
        epoch: Epoch(1),
        newest: Timestamp(0),
        next_inode: InodeId(next_inode),
        next_session: SessionId(1),
        inode_count: 1,
        used: 0,
        restoring: None,
    };
    let slot = |chain| DirSlot { chain, entry: None };
    assert!(DirSlot::decode(&slot(DirSlot::CHAIN_MAX).encode()).is_ok());
    assert!(DirSlot::decode(&slot(DirSlot::CHAIN_MAX + 1).encode()).is_err());
    assert!(Superblock::decode(&superblock(u64::MAX >> 1).encode()).is_ok());
    assert!(Superblock::decode(&superblock(u64::MAX).encode()).is_err());
}

#[test]
fn a_healthy_group_is_picked_by_rank() {
    let groups: Vec<GroupId> = (1..=5000).map(GroupId).collect();
    let few = Healthy::encode(&groups[..3]);
    assert_eq!(Healthy::pick(&few, 4).unwrap(), Some(GroupId(2)));
    assert_eq!(Healthy::pick(&Healthy::encode(&[]), 4).unwrap(), None);
    let many = Healthy::encode(&groups);
    assert_eq!(many.len(), 1 + 4 * Healthy::MAX);
    assert_eq!(Healthy::pick(&many, Healthy::MAX as u64 - 1).unwrap(), Some(GroupId(4996)));
    assert!(Healthy::pick(&[1, 2], 0).is_err());
    assert!(Healthy::pick(&[], 0).is_err());
}
