//! The state as of a snapshot, as one more view.
//!
//! Holds: it is right for the inodes that the snapshot contains. Other inodes may show any mix of times, so
//! `visibility` checks first.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::records::{Old, eras, old_bound, old_key, saved_for, split_old};
use crate::namespace::contents::extents;
use crate::namespace::store::keys::{self, Range};
use crate::namespace::store::records::{Inode, Record};
use crate::namespace::store::view::{page, scan};
use crate::namespace::{View, ViewError};
use crate::types::{BLOCK_LEN_MAX, InodeId};

/// A scan that may pause passes over at most so many keys of other times: a few milliseconds.
const SKIPS_MAX: usize = if cfg!(test) { 2 } else { 4096 };
/// A scan reads ahead by so many keys at first, and twice as far each time up to the second number.
const AHEAD: (usize, usize) = if cfg!(test) { (1, 4) } else { (8, 512) };
/// After so many old records of one key, a scan jumps: to the era that it needs, or to the next key.
const ERAS_MAX: usize = if cfg!(test) { 2 } else { 4 };
/// Most extents of a file that are found without a scan.
const TRACED_MAX: u64 = 16;

type Values = BTreeMap<Vec<u8>, Option<Bytes>>;

pub(super) struct Past<'v> {
    live: &'v dyn View,
    number: u32,
    /// If set, a scan of dentries or extents may pause, and begins after the key that ends in this number.
    skipped: Option<u64>,
    /// Where a scan has paused.
    pub(super) paused: Cell<Option<u64>>,
    /// All extents of the file that is asked for, the last one first.
    traced: Option<Vec<(Vec<u8>, Bytes)>>,
}

impl<'v> Past<'v> {
    pub(super) fn new(live: &'v dyn View, number: u32, skipped: Option<u64>) -> Self {
        Self { live, number, skipped, paused: Cell::new(None), traced: None }
    }

    /// Finds the extents of a short file without holes from its end: each is keyed by the start of the next.
    /// A scan would pass a key for each other size that the file has in any snapshot.
    pub(super) fn trace_extents(&mut self, id: InodeId, file: &Inode) -> Result<(), ViewError> {
        if file.used != file.size || file.size > TRACED_MAX * u64::from(BLOCK_LEN_MAX) {
            return Ok(());
        }
        let mut found = Vec::new();
        let mut end = file.size;
        while end > 0 && (found.len() as u64) < TRACED_MAX {
            let key = keys::extent(id, end);
            let Some(value) = self.get(&key)? else { break };
            end = extents::from_record(&key, &value)?.offset;
            found.push((key.to_vec(), value));
        }
        self.traced = (end == 0).then_some(found);
        Ok(())
    }

    /// Up to `limit` records from the start of `range`, which shrinks by them. The page may be empty although
    /// more follows.
    pub(super) fn page(&self, range: &mut Range, limit: usize) -> Result<Vec<(Vec<u8>, Bytes)>, ViewError> {
        Ok(self.take(range, limit)?.into_iter().filter_map(|(key, value)| Some((key, value?))).collect())
    }

    /// The values of the first keys of `range`, which shrinks by them.
    fn take(&self, range: &mut Range, limit: usize) -> Result<Values, ViewError> {
        let live = page(self.live, range, limit + 1)?;
        let mut end = live.get(limit).map_or(&range.to, |(key, _)| key).clone();
        // A key that has only earlier eras counts too, so that the work stays bounded.
        let mut values = Values::new();
        let mut saved = Values::new();
        let mut next = Some(old_bound(&range.from));
        while let Some(olds) = next.take().map(|from| Range { from, to: old_bound(&end) })
            && olds.from < olds.to
        {
            let mut last = Vec::new();
            let mut era_count = 0;
            scan(self.live, &olds, |old, value| {
                let (key, era) = split_old(old)?;
                if values.len() == limit && !values.contains_key(&key) {
                    end = key;
                    return Ok(ControlFlow::Break(()));
                }
                if key >= range.from && !saved.contains_key(&key) {
                    if era >= self.number {
                        saved.insert(key.clone(), Old::decode(value)?.value);
                    }
                    values.insert(key.clone(), None);
                }
                era_count = if key == last { era_count + 1 } else { 1 };
                if era_count == ERAS_MAX {
                    next = Some(old_key(&key, if era < self.number { self.number } else { u32::MAX }));
                    return Ok(ControlFlow::Break(()));
                }
                last = key;
                Ok(ControlFlow::Continue(()))
            })?;
        }
        values.extend(
            live.into_iter().take_while(|(key, _)| *key < end).map(|(key, value)| (key, Some(value))),
        );
        values.extend(saved);
        range.from = end;
        Ok(values)
    }
}

impl View for Past<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        if saved_for(key).is_some()
            && let Some((_, old)) = page(self.live, &eras(key, self.number), 1)?.pop()
        {
            return Ok(Old::decode(&old)?.value);
        }
        self.live.get(key)
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        if saved_for(from).is_none() {
            return self.live.scan(from, to, each);
        }
        if let Some(traced) = self.traced.as_ref()
            && from[0] == keys::EXTENT
        {
            for (key, value) in traced.iter().rev().filter(|(key, _)| (from..to).contains(&&key[..])) {
                if each(key, value).is_break() {
                    break;
                }
            }
            return Ok(());
        }
        let mut range = Range { from: from.to_vec(), to: to.to_vec() };
        let skipped = if matches!(from, [keys::DENTRY | keys::EXTENT, ..]) { self.skipped } else { None };
        if let Some(skipped) = skipped {
            range.from = range.from.max([&from[..9], &skipped.saturating_add(1).to_be_bytes()].concat());
        }
        let mut limit = AHEAD.0;
        let mut skip_count = 0;
        while range.from < range.to {
            for (key, value) in self.take(&mut range, limit)? {
                skip_count += usize::from(value.is_none());
                if skipped.is_some() && skip_count == SKIPS_MAX {
                    self.paused.set(keys::second(&key));
                    return Ok(());
                }
                if value.is_some_and(|value| each(&key, &value).is_break()) {
                    return Ok(());
                }
            }
            limit = AHEAD.1.min(2 * limit);
        }
        Ok(())
    }
}
