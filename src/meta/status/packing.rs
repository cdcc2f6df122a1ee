//! The note about packing: advises the policy where it would pay, and says when it lacks replicas.

use indicatif::HumanBytes;
use parking_lot::Mutex;

use crate::namespace::rewrite::{InlineSample, replicas_for_packs};
use crate::namespace::{self, pending};
use crate::reads::reader::StateReader;
use crate::types::INLINE_LEN_MAX;
use crate::wire::RpcError;
use crate::wire::health::{Finding, HealthCode};

/// Packing pays if it saves this much in all, and about half of the records of an inode.
const SAVED_MIN: u64 = 16 << 20;
const SAVED_PER_INODE_MIN: u64 = 150;

/// The number of inodes at the last sample, and the bytes that packing would save for each.
#[derive(Default)]
pub(super) struct Advisor(Mutex<(u64, u64)>);

impl Advisor {
    pub(super) fn note(&self, reader: &StateReader) -> Result<Option<Finding>, RpcError> {
        let packing = reader.read(|view, _| pending::packing(view))?;
        let map = reader.map()?;
        let needed = replicas_for_packs(&map);
        if usize::from(map.layout.replica_count) < needed {
            return Ok(packing.after_ms.map(|_| {
                Finding::new(
                    HealthCode::PackingStopped,
                    "no more small files are packed, because blocks survive fewer lost servers than the \
                     metadata",
                    format!("run `pohmelfs policy set` with `--replicas {needed}` or `--pack-after off`"),
                )
            }));
        }
        let Some(all) = reader.read(|view, _| namespace::superblock(view))? else { return Ok(None) };
        let count = all.inode_count;
        if packing.is_chosen || count < SAVED_MIN / INLINE_LEN_MAX as u64 {
            return Ok(None);
        }
        let (sampled_at, mut each) = *self.0.lock();
        if count.abs_diff(sampled_at) > sampled_at / 8 {
            let mut sample = InlineSample::new(all.next_inode);
            while reader.read(|view, _| sample.step(view))? {}
            each = sample.len_per_inode();
            *self.0.lock() = (count, each);
        }
        let saved = each.saturating_mul(count);
        Ok((each >= SAVED_PER_INODE_MIN && saved >= SAVED_MIN).then(|| {
            Finding::new(
                HealthCode::PackingAdvised,
                format!(
                    "the contents of small files take about {} on each metadata server",
                    HumanBytes(saved)
                ),
                "`pohmelfs policy set --pack-after 10min` moves them into blocks, and out of later dumps; \
                 `--pack-after off` ends this note",
            )
        }))
    }
}
