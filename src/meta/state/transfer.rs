//! Brings a follower to the leader's checkpoint by range-based set reconciliation: the two compare the hashes
//! of ranges of keys, and the leader sends only the ranges that differ.
//!
//! The leader halves its sections until sums agree, or one section is left. That one is compared in short
//! pieces. `raft/snapshot` carries the messages. Holds: the follower's state does not change here; the result
//! counts only if it adds up to the leader's stamp; a transfer builds on what an interrupted one has brought.

use std::ops::{ControlFlow, Range};

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use super::cache::PageCache;
use super::checkpoint::Checkpoint;
use super::compaction::Compactor;
use super::packing;
use super::record::{KEY_LEN_MAX, StateStamp, Tally};
use super::section::{self, KeySpan};
use crate::StoreError;
use crate::machine::Difference;
use crate::types::{codec, pack_record, unpack_records};

/// Bytes of records that are sent because one of them differs. Their span and sum take about 50 bytes.
const PIECE_LEN: usize = 4 << 10;
/// Bytes of records that one message compares or brings.
const MESSAGE_LEN: usize = 1 << 20;

/// A message of the leader.
#[derive(Serialize, Deserialize)]
pub(super) enum TransferStep {
    Begin(StateStamp),
    /// The answer has a byte for each span: 1 if the follower has another sum there, else 0.
    Compare(Vec<(KeySpan, Tally)>),
    /// All records of each span, packed as in a dump.
    Replace(Vec<(KeySpan, Bytes)>),
}

pub(super) fn failed(reason: impl ToString) -> StoreError {
    StoreError::new("transferring a snapshot", reason)
}

/// What the last message has compared.
enum Asked {
    NotYet,
    Nothing,
    Sections(Range<usize>),
    Pieces(Vec<(KeySpan, Bytes)>),
}

/// The leader's side.
pub(super) struct Outgoing {
    checkpoint: Checkpoint,
    cache: PageCache,
    asked: Asked,
    /// What is left of a section that differs.
    differing: Option<KeySpan>,
    /// Sections that are still to be compared, the lowest last.
    later: Vec<Range<usize>>,
}

impl Outgoing {
    pub(super) fn new(checkpoint: Checkpoint) -> Self {
        let later = std::iter::once(0..checkpoint.sections.0.len()).collect();
        Self { checkpoint, cache: PageCache::for_one_pass(), asked: Asked::NotYet, differing: None, later }
    }

    fn span(&self, range: &Range<usize>) -> KeySpan {
        let first = |index: usize| self.checkpoint.sections.0.get(index).map(|section| section.first.clone());
        (first(range.start).unwrap_or_default(), first(range.end))
    }

    fn step(&mut self, answer: &[u8]) -> Result<Option<TransferStep>, StoreError> {
        match std::mem::replace(&mut self.asked, Asked::Nothing) {
            Asked::NotYet => return Ok(Some(TransferStep::Begin(self.checkpoint.stamp.clone()))),
            Asked::Nothing => {}
            _ if !answer.contains(&1) => {}
            Asked::Sections(range) if range.len() <= 1 => self.differing = Some(self.span(&range)),
            Asked::Sections(Range { start, end }) => {
                self.later.extend([start.midpoint(end)..end, start..start.midpoint(end)]);
            }
            Asked::Pieces(pieces) => {
                let differing = pieces.into_iter().zip(answer).filter(|(_, differs)| **differs == 1);
                return Ok(Some(TransferStep::Replace(differing.map(|(piece, _)| piece).collect())));
            }
        }
        if let Some(span) = self.differing.take() {
            return self.compare_pieces(span).map(Some);
        }
        let Some(range) = self.later.pop() else { return Ok(None) };
        let sum = (self.span(&range), section::sum(&self.checkpoint.sections.0[range.clone()]));
        self.asked = Asked::Sections(range);
        Ok(Some(TransferStep::Compare(vec![sum])))
    }

    /// Cuts the beginning of a span into pieces.
    fn compare_pieces(&mut self, (mut from, to): KeySpan) -> Result<TransferStep, StoreError> {
        let sections = &self.checkpoint.sections;
        let mut sums = Vec::new();
        let mut pieces = Vec::new();
        let mut cursor = sections.cursor(&self.cache, &from, to.as_deref())?;
        let mut len = 0;
        self.differing = loop {
            let mut tally = Tally::default();
            let mut packed = BytesMut::new();
            while let Some((key, value)) = cursor.record()
                && packed.len() < PIECE_LEN
            {
                if let Some(value) = value {
                    tally.add(key, value);
                    pack_record(&mut packed, key, value);
                }
                cursor.advance()?;
            }
            let next = cursor.record().map(|(key, _)| Bytes::copy_from_slice(key));
            let span = (from, next.clone().or_else(|| to.clone()));
            len += packed.len();
            sums.push((span.clone(), tally));
            pieces.push((span, Bytes::from(packed)));
            match next {
                Some(next) if len < MESSAGE_LEN => from = next,
                next => break next.map(|next| (next, to.clone())),
            }
        };
        self.asked = Asked::Pieces(pieces);
        Ok(TransferStep::Compare(sums))
    }
}

impl Difference for Outgoing {
    fn next(&mut self, answer: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.step(answer)?.map(|step| step.encode()).transpose()
    }
}

impl TransferStep {
    pub(super) fn encode(&self) -> Result<Bytes, StoreError> {
        Ok(packing::pack(&codec::encode(self).map_err(failed)?).into())
    }

    pub(super) fn decode(message: Bytes) -> Result<Self, StoreError> {
        codec::decode(&packing::unpack(&message).map_err(failed)?).map_err(failed)
    }
}

/// The follower's side.
pub(super) struct Incoming {
    pub stamp: StateStamp,
    pub compactor: Compactor,
}

impl Incoming {
    pub(super) fn answer(&mut self, step: TransferStep) -> Result<Vec<u8>, StoreError> {
        match step {
            TransferStep::Begin(stamp) => {
                self.stamp = stamp;
                self.compactor.finish().map(|_| Vec::new())
            }
            // The spans lie above all pending changes.
            TransferStep::Compare(sums) => {
                let Compactor { sections, cache, .. } = &self.compactor;
                sums.iter()
                    .map(|(span, sum)| Ok((sections.tally_of(&**cache, span)? != *sum).into()))
                    .collect()
            }
            TransferStep::Replace(pieces) => {
                pieces.iter().try_for_each(|(span, packed)| self.replace(span, packed)).map(|()| Vec::new())
            }
        }
    }

    fn replace(&mut self, (from, to): &KeySpan, packed: &Bytes) -> Result<(), StoreError> {
        let records = unpack_records(packed)
            .filter(|records| records.iter().all(|(key, _)| (1..=KEY_LEN_MAX).contains(&key.len())))
            .ok_or_else(|| failed("a record is malformed"))?;
        let sections = self.compactor.sections.clone();
        let cache = self.compactor.cache.clone();
        let mut old = sections.cursor(&*cache, from, to.as_deref())?;
        let mut records = records.iter().map(|(key, value)| Some((&key[..], Some(&value[..])))).chain([None]);
        records.try_for_each(|new| {
            let merged = old.merge(new, &mut |(key, _)| {
                let value = new.filter(|new| new.0 == key).and_then(|new| new.1);
                self.compactor.change((key, value)).map(ControlFlow::Continue)
            });
            merged.map(drop)
        })
    }
}
