//! A point-in-time copy of the whole state. A reader may take as long as it needs, while the state goes on
//! changing.
//!
//! [`super::State::frozen`] makes one for `check`, and [`super::State::freeze`] for a dump. It shares the
//! tables of the newest checkpoint, and has the later changes in unlinked tables, which disappear with it.
//! Holds: the records are those of one stamp; nothing is locked while they are read.
//!
//! Memory: a small cache, and for a dump the first key of each block.

use std::ops::ControlFlow;
use std::sync::OnceLock;

use bytes::{Bytes, BytesMut};

use super::cache::PageCache;
use super::checkpoint::Checkpoint;
use super::packing::BLOCK_LEN;
use super::record::StateStamp;
use super::section::Sections;
use super::table::weight;
use crate::StoreError;
use crate::namespace::{View, ViewError};
use crate::types::{LogIndex, Tally, pack_record};

/// A state that does not change.
pub struct Frozen {
    pub(super) stamp: StateStamp,
    sections: Sections,
    cache: PageCache,
    /// For each section, the number of its first block, and the first keys of its blocks once they are known.
    blocks: Vec<(usize, OnceLock<Vec<Bytes>>)>,
    block_count: usize,
}

/// How many blocks records of this weight reach into.
fn blocks_for(weight: u64) -> usize {
    usize::try_from(weight).unwrap_or(usize::MAX).div_ceil(BLOCK_LEN)
}

impl Frozen {
    pub(super) fn of(Checkpoint { stamp, sections, .. }: Checkpoint) -> Self {
        let mut blocks = Vec::new();
        let mut block_count = 0;
        for section in sections.0.iter() {
            blocks.push((block_count, OnceLock::new()));
            block_count += blocks_for(section.weight);
        }
        Self { stamp, sections, cache: PageCache::for_one_pass(), blocks, block_count }
    }

    /// The log index of this state.
    #[must_use]
    pub fn index(&self) -> LogIndex {
        self.stamp.position.index
    }

    /// The number of records, and the state hash.
    #[must_use]
    pub fn tally(&self) -> Tally {
        self.stamp.tally
    }

    /// The number of blocks.
    #[must_use]
    pub fn block_count(&self) -> usize {
        self.block_count
    }

    /// The records of block `number`, verified, one after the other and not compressed. None if the copy has
    /// no such block.
    ///
    /// # Errors
    /// A file cannot be read, or has changed since it was made.
    pub fn packed(&self, number: usize) -> Result<Option<Bytes>, StoreError> {
        let after = self.blocks.partition_point(|(first, _)| *first <= number);
        let Some(index) = after.checked_sub(1) else { return Ok(None) };
        let mut keys = self.first_keys(index)?.iter().skip(number - self.blocks[index].0);
        let Some(from) = keys.next() else { return Ok(None) };
        let to = keys.next().or(self.sections.end_of(index));
        let mut packed = BytesMut::new();
        self.sections.scan(&self.cache, (from, to.map(|to| &to[..])), &mut |key, value| {
            pack_record(&mut packed, key, value);
            ControlFlow::Continue(())
        })?;
        Ok(Some(packed.into()))
    }

    /// The first keys of the blocks of section `index`. A record belongs to the block in which it ends.
    fn first_keys(&self, index: usize) -> Result<&[Bytes], StoreError> {
        let known = &self.blocks[index].1;
        if let Some(keys) = known.get() {
            return Ok(keys);
        }
        let span = (&self.sections.0[index].first[..], self.sections.end_of(index).map(|end| &end[..]));
        let mut keys = Vec::new();
        let mut sum = 0;
        self.sections.scan(&self.cache, span, &mut |key, value| {
            sum += weight((key, Some(value)));
            keys.resize_with(blocks_for(sum), || Bytes::copy_from_slice(key));
            ControlFlow::Continue(())
        })?;
        Ok(known.get_or_init(|| keys))
    }
}

impl View for Frozen {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.sections.get(&self.cache, key).map_err(|e| ViewError { reason: e.to_string() })
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        self.sections
            .scan(&self.cache, (from, Some(to)), &mut |key, value| each(key, &Bytes::copy_from_slice(value)))
            .map_err(|e| ViewError { reason: e.to_string() })
    }
}
