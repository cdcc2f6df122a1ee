//! Fuzz targets for the files of a data server. See `src/fuzz`.

use super::format::{BlockHead, Layout, block_name, parse_name, reseal};
use super::identity::{self, IdentityRecord, Member};
use super::journal_format::{PAGE, decode, first_page, record};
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
    drop(BlockHead::decode(input, &claimed));
    if let Ok(head) = BlockHead::decode(&sealed, &claimed) {
        let again = BlockHead::decode(&head.encode(), &claimed);
        assert_eq!(again.ok(), Some(head), "what was decoded can be encoded");
    }
}

/// Decodes `input` as an identity file. Then, for each version of the file format, puts a valid header and
/// checksum around `input`, and decodes the result too.
pub fn identity(input: &[u8]) {
    drop(identity::decode(input));
    for version in 1..=3 {
        let Some(sealed) = identity::seal(version, input) else { return };
        if let Ok(record) = identity::decode(&sealed) {
            let sealed = record.encode().expect("what was decoded can be encoded");
            assert_eq!(identity::decode(&sealed), Ok(record));
        }
    }
}

/// Valid inputs of [`block`].
pub fn block_seeds() -> Vec<Vec<u8>> {
    let head = |len| BlockHead::of(BlockId { session: SessionId(42), index: 7 }, &vec![7; len]);
    let inputs = |mut head: BlockHead| {
        let packed = head.encode().to_vec();
        head.layout = Layout::newest(head.block.len);
        [packed, head.encode().to_vec(), block_name(&head.block).into_bytes()]
    };
    [1, 70_000, 4 << 20].into_iter().filter_map(head).flat_map(inputs).collect()
}

/// Valid inputs of [`identity`].
pub fn identity_seeds() -> Vec<Vec<u8>> {
    let member = Member { directory: 5, path: "/srv/blocks".into() };
    let record = IdentityRecord {
        cluster: Some(ClusterId(9)),
        node: NodeId(3),
        directory: 5,
        members: vec![member],
        formerly: Vec::new(),
        has_journal: false,
    };
    let moved = record.moved(ClusterId(10));
    let bodies = [codec::encode(&record), codec::encode(&(&moved, &moved.formerly))];
    let files = [record.encode(), moved.encode()];
    bodies.into_iter().flatten().chain(files.into_iter().flatten()).collect()
}

/// The salt of the fuzzed journals.
const SALT: u64 = 77;

/// Decodes `input` as a journal. Then as the pages before a whole record, which they must not hide.
pub fn journal(input: &[u8]) {
    drop(decode(&input.to_vec().into()));
    let mut bytes = [&first_page(SALT), input].concat();
    drop(decode(&bytes.clone().into()));
    let at = bytes.len().next_multiple_of(PAGE);
    bytes.resize(at, 0);
    bytes.extend(journal_record(5));
    let (_, records) = decode(&bytes.into()).expect("the first page is whole");
    assert_eq!(records.last().map(|last| (last.at, &*last.data)), Some((at, &[7; 5][..])));
}

fn journal_record(len: usize) -> Vec<u8> {
    let data = vec![7; len];
    let head =
        BlockHead::of(BlockId { session: SessionId(42), index: 7 }, &data).expect("a length of a block");
    record(SALT, &head, &data)
}

/// Valid inputs of [`journal`].
pub fn journal_seeds() -> Vec<Vec<u8>> {
    vec![journal_record(5)[..48].into(), journal_record(5000), [first_page(SALT), journal_record(1)].concat()]
}
