//! Fuzz targets for the files of a data server. See `src/fuzz`.

use super::format::{Head, block_name, parse_name, reseal};
use super::identity::{self, Member, Record};
use crate::types::{BlockId, ClusterId, NodeId, SessionId, codec};

/// Decodes `input` as the name of a block's file, and as the header of such a file. Then gives `input` a
/// valid checksum with `reseal`, and decodes the result as a header too.
pub fn block(input: &[u8]) {
    if let Ok(name) = std::str::from_utf8(input)
        && let Some(block) = parse_name(name)
    {
        assert_eq!(block_name(&block), name, "one block has one name");
    }
    let (sealed, claimed) = reseal(input);
    drop(Head::decode(input, &claimed));
    if let Ok(head) = Head::decode(&sealed, &claimed) {
        let again = Head::decode(&head.encode(), &claimed);
        assert_eq!(again.ok(), Some(head), "what was decoded can be encoded");
    }
}

/// Decodes `input` as an identity file. Then, for each version of the file format, puts a valid header and
/// checksum around `input`, and decodes the result too.
pub fn identity(input: &[u8]) {
    drop(identity::decode(input));
    for version in 1..=2 {
        let Some(sealed) = identity::seal(version, input) else { return };
        if let Ok(record) = identity::decode(&sealed) {
            let sealed = record.encode().expect("what was decoded can be encoded");
            assert_eq!(identity::decode(&sealed), Ok(record));
        }
    }
}

/// Valid inputs of [`block`].
pub fn block_seeds() -> Vec<Vec<u8>> {
    let head = |len| Head::of(BlockId { session: SessionId(42), index: 7 }, &vec![7; len]);
    let inputs = |head: Head| [head.encode().to_vec(), block_name(&head.block).into_bytes()];
    [1, 70_000, 4 << 20].into_iter().filter_map(head).flat_map(inputs).collect()
}

/// Valid inputs of [`identity`].
pub fn identity_seeds() -> Vec<Vec<u8>> {
    let member = Member { directory: 5, path: "/srv/blocks".into() };
    let record = Record {
        cluster: Some(ClusterId(9)),
        node: NodeId(3),
        directory: 5,
        members: vec![member],
        formerly: Vec::new(),
    };
    let moved = record.moved(ClusterId(10));
    let bodies = [codec::encode(&record), codec::encode(&(&moved, &moved.formerly))];
    let files = [record.encode(), moved.encode()];
    bodies.into_iter().flatten().chain(files.into_iter().flatten()).collect()
}
