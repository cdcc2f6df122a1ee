//! Systematic Reed-Solomon erasure coding: turns a block into its shards, and back.
//!
//! A block is padded and cut into k data shards, from which the parity shards are computed. Any k shards
//! restore the block. The data shards hold its plain bytes, so a read from them needs no decoding.
//!
//! `client` encodes new blocks; `data/shards` decodes for readers and repairs. Holds: the same block always
//! gives the same shards, so a rebuilt shard fits the others.
//! Not here: the layout of shards (`types/shard`).

use std::collections::BTreeMap;

use bytes::Bytes;
use reed_solomon_simd::Error;

use crate::types::{BlockRef, Code};

/// The bytes of all shards of `block`, in the order of [`BlockRef::shards`].
///
/// # Errors
/// If the block is not coded.
pub fn encode(block: &BlockRef, bytes: &[u8]) -> Result<Vec<Bytes>, Error> {
    let (data_count, parity_count) = block.code().map(counts).unwrap_or_default();
    let piece_len = block.piece_len() as usize;
    let mut padded = bytes.to_vec();
    padded.resize(data_count * piece_len, 0);
    let parity = reed_solomon_simd::encode(data_count, parity_count, padded.chunks(piece_len))?;
    let pieces = padded.chunks(piece_len).chain(parity.iter().map(Vec::as_slice));
    Ok(pieces.zip(0..).map(|(piece, number)| [piece, &block.seal(number, piece)].concat().into()).collect())
}

/// Computes the data shards that `known` lacks, and adds them. `known` maps the number of a shard to a range
/// of its bytes. The range must be the same for all shards. It begins and ends at multiples of 64 bytes, and
/// excludes the seal.
///
/// # Errors
/// If too few shards are known, or if their ranges differ in length.
pub fn decode(code: Code, mut known: BTreeMap<usize, Bytes>) -> Result<BTreeMap<usize, Bytes>, Error> {
    let (data_count, parity_count) = counts(code);
    let data = known.range(..data_count).map(|(number, bytes)| (*number, bytes));
    let parity = known.range(data_count..).map(|(number, bytes)| (number - data_count, bytes));
    let restored = reed_solomon_simd::decode(data_count, parity_count, data, parity)?;
    known.extend(restored.into_iter().map(|(number, bytes)| (number, bytes.into())));
    Ok(known)
}

fn counts(code: Code) -> (usize, usize) {
    (code.data_count.into(), code.parity_count.into())
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;
    use crate::types::{BlockId, Checksum, SessionId, StorageClass, codec};

    fn coded(class: StorageClass, len: u32) -> (BlockRef, Vec<Bytes>) {
        let bytes: Vec<u8> = (0..len).map(|at| xxh3_64(&at.to_le_bytes()).to_le_bytes()[0]).collect();
        let id = BlockId { session: SessionId(7), index: 300 };
        let block =
            BlockRef { id, group: class.group_ids().start().next(), len, checksum: Checksum::of(&bytes) };
        (block, encode(&block, &bytes).unwrap())
    }

    #[test]
    fn any_four_of_six_shards_give_every_range_and_three_give_none() {
        for len in [1, 255, 256, 257, 3000] {
            let (block, shards) = coded("4+2".parse().unwrap(), len);
            for (named, bytes) in block.shards().zip(&shards) {
                assert_eq!((named.len as usize, named.checksum), (bytes.len(), Checksum::of(bytes)));
                assert_eq!((named.id.whole(), named.code()), (block.id, None));
            }
            let end = block.piece_len() as usize;
            for (set, start) in (0..64_u8).flat_map(|set| [(set, 0), (set, end - 64)]) {
                let part = |number: usize| shards[number].slice(start..end);
                let known =
                    (0..6).filter(|number| set >> number & 1 == 1).map(|number| (number, part(number)));
                let is_right = decode(block.code().unwrap(), known.collect())
                    .map(|all| (0..4).all(|number| all[&number] == part(number)));
                assert_eq!(is_right.ok(), (set.count_ones() >= 4).then_some(true), "{len} bytes, {set:06b}");
            }
        }
    }

    /// The way in which parity is computed must never change: the shards that are already stored would become
    /// useless.
    #[test]
    fn golden_shards() {
        let classes = (16..=u8::MAX).filter_map(|byte| StorageClass::try_from(byte).ok());
        let hash = |class| xxh3_64(&coded(class, 3000).1.concat()).to_le_bytes().to_vec();
        let mut lines: Vec<_> = classes.map(|class| (format!("hash of {class}"), hash(class))).collect();
        let (block, shards) = coded("4+2".parse().unwrap(), 200);
        lines.push(("references".into(), codec::encode(&Vec::from_iter(block.shards())).unwrap()));
        lines.extend(
            shards.iter().zip(0..).map(|(bytes, number)| (format!("shard {number}"), bytes.to_vec())),
        );
        crate::golden::check("shards", lines);
    }
}
