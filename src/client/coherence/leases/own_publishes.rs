//! Keeps the cached records of a file in use while this client publishes writes to it, and afterwards: the
//! cache is updated by the write, and not invalidated.
//!
//! This applies to *buffered* publishes: the readers of a `File` find the writes in its buffer until the
//! reply, so the records from before the publish are as good as those from after it. A mount has no other
//! readers. Any other client needs a claim, under which its other calls lag behind the writes anyway.
//!
//! Holds: a reply that a publish has overtaken brings none of the overwritten records back. No answer mixes
//! records from before and after a publish.
//! Not here: all other updates (`own_updates`).

use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::{Asked, RecordCache, State};
use crate::namespace::{Cacheable, Partial};
use crate::runtime;
use crate::types::{Epoch, Extent, ExtentSource, InodeId, LogIndex, Payload, Query, Update};
use crate::wire::message::RecordsReply;

/// The ended publishes that are remembered. A reply that more of them have overtaken is not cached.
const ENDED_MAX: usize = 64;

runtime::task_local! {
    static IS_BUFFERED: bool;
}

/// Tells the cache whether the publish that `sending` sends is buffered. Such a publish is no append, has
/// only new blocks, and overlaps no other publish in flight.
pub(crate) fn buffered<F: Future>(is_buffered: bool, sending: F) -> impl Future<Output = F::Output> {
    IS_BUFFERED.scope(is_buffered, sending)
}

/// What a buffered publish writes.
#[derive(Debug)]
pub(super) struct PublishedWrite {
    pub(super) inode: InodeId,
    extents: Vec<Extent>,
    /// True if the file was cached when the publish began. Otherwise a change by somebody else may have been
    /// past its recalls already, and may follow the publish unnoticed.
    was_cached: bool,
}

impl PublishedWrite {
    /// `None` unless `update` is a buffered publish.
    pub(super) fn by(update: &Update, part: &Partial) -> Option<Arc<Self>> {
        let Payload::Extents(extents) = update.describe().payload else { return None };
        let inode = update.subject()?;
        if !IS_BUFFERED.try_with(|is| *is).unwrap_or(false) {
            return None;
        }
        let mut extents = extents.to_vec();
        for extent in &mut extents {
            // A slice would keep its whole buffer alive.
            if let ExtentSource::Inline(bytes) = &mut extent.source {
                *bytes = Bytes::copy_from_slice(bytes);
            }
        }
        Some(Arc::new(Self { inode, extents, was_cached: part.has_attrs(inode) }))
    }

    fn overlaps(&self, bytes: &Range<u64>) -> bool {
        self.extents.iter().any(|extent| extent.offset < bytes.end && bytes.start < extent.end())
    }
}

#[derive(Debug)]
struct InFlight {
    written: Arc<PublishedWrite>,
    /// True once records of the file have arrived, which may or may not show this publish.
    is_mixed: bool,
}

#[derive(Debug)]
struct Ended {
    written: Arc<PublishedWrite>,
    /// The event at which the reply came, and a state that has the publish.
    clock: u64,
    as_of: LogIndex,
    /// The epoch in which the extents are the newest of their ranges. `None` if that is not certain.
    newest_in: Option<Epoch>,
}

impl Ended {
    fn apply_extents(&self, part: &mut Partial, epoch: Epoch) {
        for extent in &self.written.extents {
            if self.newest_in == Some(epoch) {
                part.write_extent(self.written.inode, extent, self.as_of);
            } else {
                part.forget_extents(self.written.inode, &(extent.offset..extent.end()));
            }
        }
    }
}

/// The buffered publishes that are in flight, and the last ones that have ended.
#[derive(Debug, Default)]
pub(super) struct OwnPublishes {
    in_flight: HashMap<InodeId, Vec<InFlight>>,
    ended: VecDeque<Ended>,
}

impl OwnPublishes {
    pub(super) fn begin(&mut self, written: &Arc<PublishedWrite>) {
        let publish = InFlight { written: written.clone(), is_mixed: false };
        self.in_flight.entry(written.inode).or_default().push(publish);
    }

    pub(super) fn end(&mut self, written: &Arc<PublishedWrite>) {
        if let Some(all) = self.in_flight.get_mut(&written.inode) {
            all.retain(|publish| !Arc::ptr_eq(&publish.written, written));
            if all.is_empty() {
                self.in_flight.remove(&written.inode);
            }
        }
    }

    /// True if the cached answer might show a part of a publish, such as its size without its extents.
    pub(super) fn are_in_the_way(&self, query: &Query) -> bool {
        let Query::Extents { inode, offset, len, .. } = query else { return false };
        let bytes = *offset..offset.saturating_add(*len);
        let mut all = self.in_flight.get(inode).into_iter().flatten();
        all.any(|publish| publish.is_mixed && publish.written.overlaps(&bytes))
    }

    /// True if a publish of `inode` is in flight, or has ended after the event `clock`.
    pub(super) fn touch_since(&self, inode: InodeId, clock: u64) -> bool {
        let mut later = self.ended.iter().rev().take_while(|ended| ended.clock > clock);
        self.in_flight.contains_key(&inode) || later.any(|ended| ended.written.inode == inode)
    }

    fn mix(&mut self, inode: InodeId) {
        self.in_flight.get_mut(&inode).into_iter().flatten().for_each(|publish| publish.is_mixed = true);
    }
}

impl State {
    /// Enters a publish that has taken effect. Call this before the records of its reply are cached.
    pub(super) fn published(&mut self, written: &Arc<PublishedWrite>, asked: &Asked, brought: &RecordsReply) {
        self.follow_map(brought.epoch);
        let is_newest = written.was_cached && !self.has_changed(written.inode, asked);
        self.clock += 1;
        let clock = self.clock;
        let as_of = brought.as_of;
        let newest_in = is_newest.then_some(asked.epoch);
        let ended = Ended { written: written.clone(), clock, as_of, newest_in };
        self.part.forget_attrs_before(written.inode, as_of);
        ended.apply_extents(&mut self.part, self.epoch);
        self.publishes.ended.push_back(ended);
        if self.publishes.ended.len() > ENDED_MAX
            && let Some(oldest) = self.publishes.ended.pop_front()
        {
            self.note_at(oldest.written.inode, false, oldest.clock);
        }
    }

    /// Caches the records of a reply, and enters the publishes again that have overtaken it.
    pub(super) fn learn_beside_publishes(
        &mut self,
        asked: &Asked,
        brought: RecordsReply,
        cacheable: &HashMap<InodeId, Cacheable>,
    ) {
        let has_ranges = !brought.records.ranges.is_empty();
        let of = |inode: InodeId| cacheable.get(&inode).copied().unwrap_or(Cacheable::Nothing);
        self.part.learn(brought.records, brought.as_of, of);
        cacheable.keys().for_each(|inode| self.publishes.mix(*inode));
        let first = self.publishes.ended.partition_point(|ended| ended.clock <= asked.clock);
        for ended in self.publishes.ended.range(first..) {
            if of(ended.written.inode) != Cacheable::Nothing {
                self.part.forget_attrs_before(ended.written.inode, ended.as_of);
                if has_ranges {
                    ended.apply_extents(&mut self.part, self.epoch);
                }
            }
        }
    }
}

impl RecordCache {
    /// Call this if a block of a file cannot be read. A publish whose reply is late may have freed it, so the
    /// cluster answers for the ranges of the publishes in flight from now on.
    pub(crate) fn doubt_overwritten(&self, inode: InodeId) {
        self.state.write().publishes.mix(inode);
    }
}

#[cfg(test)]
mod tests;
