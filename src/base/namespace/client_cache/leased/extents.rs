//! The extents in a client's cache: how its own writes change them, and how many to fetch at a miss.
//!
//! A client enters its writes without joining them to their neighbours, as a server may do. So the cached
//! records may cut a file at other offsets than the stored ones, and describe the same bytes.
//!
//! Holds: the cached extents of a file do not overlap. The key with the offset `n + 1` stands for the byte
//! `n`: if that key lies in a known range and no extent has the byte, the byte lies in a hole.

use std::ops::Range;

use super::{Partial, weight};
use crate::namespace::contents::extents::{from_record, part};
use crate::namespace::contents::routes::Routes;
use crate::namespace::store::keys;
use crate::namespace::store::records::{Record, StoredExtent};
use crate::namespace::{Key, ViewError};
use crate::types::{Extent, ExtentSource, InodeId, LogIndex, Query, RecordRange, Records};

/// The memory for one page of extents. A page has few of them if they carry inline bytes.
const PAGE_WEIGHT: u64 = 48 << 10;
/// The length of a page follows from this many cached extents.
const SAMPLES_MAX: usize = 32;
/// A page has at most this many extents for each sample, so a file that is read once costs little.
const GROWTH: u64 = 16;

fn key(inode: InodeId, end: u64) -> Key {
    Key::from(keys::extent(inode, end))
}

/// The keys that stand for `bytes`.
fn keys_of(inode: InodeId, bytes: &Range<u64>) -> (Key, Key) {
    (key(inode, bytes.start.saturating_add(1)), key(inode, bytes.end.saturating_add(1)))
}

/// The part of a range of extents that has `bytes`, with one more extent on each side.
fn around(range: &RecordRange, bytes: &Range<u64>) -> RecordRange {
    let all = &range.records;
    let ended_by = |offset: u64| all.partition_point(|(key, _)| keys::second(key) <= Some(offset));
    let first = ended_by(bytes.start).saturating_sub(1);
    let after = all.len().min(ended_by(bytes.end) + 2);
    let first_record = if first > 0 { all.get(first) } else { None };
    RecordRange {
        from: first_record.map_or(&range.from, |(key, _)| key).clone(),
        to: all.get(after).map_or(&range.to, |(key, _)| key).clone(),
        records: all.iter().take(after).skip(first).cloned().collect(),
    }
}

impl Partial {
    /// Like [`Partial::for_one_answer`], without the extents of a page that `query` does not need.
    #[must_use]
    pub fn for_query(records: &Records, query: &Query, other: &Self) -> Self {
        let ranges = records.ranges.iter().map(|range| match query {
            Query::Extents { offset, len, .. } if range.from.first() == Some(&keys::EXTENT) => {
                around(range, &(*offset..offset.saturating_add(*len)))
            }
            _ => range.clone(),
        });
        Self::for_one_answer(Records { single: records.single.clone(), ranges: ranges.collect() }, other)
    }

    /// True if the record of the inode itself is here.
    #[must_use]
    pub fn has_attrs(&self, inode: InodeId) -> bool {
        self.records.contains_key(&Key::from(keys::inode(inode)))
    }

    /// True if the extents of any of these bytes are known.
    #[must_use]
    pub fn knows_extents(&self, inode: InodeId, bytes: &Range<u64>) -> bool {
        let (from, to) = keys_of(inode, bytes);
        let whole = self.whole.get(&inode).map_or(&[][..], Vec::as_slice);
        whole.get(whole.partition_point(|(_, end)| *end <= from)).is_some_and(|(start, _)| *start < to)
    }

    /// Forgets the attributes and extended attributes of an inode that were read before `index`.
    pub fn forget_attrs_before(&mut self, inode: InodeId, index: LogIndex) {
        let xattrs = keys::xattrs(inode);
        let cached = self.records.range(Key::from(&xattrs.from[..])..Key::from(&xattrs.to[..]));
        // A write may remove an extended attribute, but adds none.
        let old = cached.filter(|(_, known)| known.value.is_some() && known.as_of < index);
        for old in Vec::from_iter(old.map(|(key, _)| key.clone())) {
            self.forget_record(&old);
        }
        if self.records.get(&keys::inode(inode)[..]).is_some_and(|known| known.as_of < index) {
            self.forget_attrs(inode);
        }
    }

    /// Enters an extent that this client has published. Its block must be new, and the cached routes must be
    /// those of the publish. The extent is left out if nothing is known of its range, which nobody reads.
    pub fn write_extent(&mut self, inode: InodeId, extent: &Extent, as_of: LogIndex) {
        let bytes = extent.offset..extent.end();
        match self.knows_extents(inode, &bytes).then(|| self.tagged(extent.clone())) {
            Some(Ok(tagged)) => {
                self.cut_extents(inode, &bytes);
                self.put_extent(inode, tagged, as_of);
                let (from, to) = keys_of(inode, &bytes);
                self.know(inode, from, to);
            }
            // Without the route of its group, the extent has to come from a server.
            Some(Err(_)) | None => self.forget_extents(inode, &bytes),
        }
    }

    fn tagged(&self, mut extent: Extent) -> Result<Extent, ViewError> {
        if let ExtentSource::Block { block, .. } = &mut extent.source {
            block.group = Routes::new(&self.reader()).newest_tag(block.group)?;
        }
        Ok(extent)
    }

    /// Forgets where these bytes of a file are.
    pub fn forget_extents(&mut self, inode: InodeId, bytes: &Range<u64>) {
        self.cut_extents(inode, bytes);
        let (from, to) = keys_of(inode, bytes);
        let Some(whole) = self.whole.get_mut(&inode) else { return };
        let first = whole.partition_point(|(_, end)| *end <= from);
        let after = whole.partition_point(|(start, _)| *start < to);
        if first < after {
            let rests = [(whole[first].0.clone(), from), (to, whole[after - 1].1.clone())];
            whole.splice(first..after, rests.into_iter().filter(|(start, end)| start < end));
        }
    }

    /// Makes room for the extents in `range`, if it has any. Returns the first key that they make known.
    pub(super) fn clear_for(&mut self, inode: InodeId, range: &RecordRange) -> Option<Key> {
        let (first, value) = range.records.first().filter(|(key, _)| key.first() == Some(&keys::EXTENT))?;
        // An unreadable record fails each query that meets it.
        let bytes = from_record(first, value).ok()?.offset..keys::second(&range.records.last()?.0)?;
        self.cut_extents(inode, &bytes);
        Some(keys_of(inode, &bytes).0)
    }

    /// Removes `bytes` from the cached extents.
    fn cut_extents(&mut self, inode: InodeId, bytes: &Range<u64>) {
        let mut overlapping = Vec::new();
        for (key, known) in self.records.range(keys_of(inode, bytes).0..=key(inode, u64::MAX)) {
            match known.value.as_ref().map(|value| from_record(key, value)) {
                Some(Ok(extent)) if extent.offset >= bytes.end => break,
                Some(Ok(extent)) => overlapping.push(extent),
                // An unreadable record stays, and fails each query that meets it.
                Some(Err(_)) | None => {}
            }
        }
        for extent in overlapping {
            let Some((old, known)) = self.records.remove_entry(&key(inode, extent.end())) else { continue };
            self.len -= weight(&old, known.value.as_ref());
            for rest in [extent.offset..bytes.start, bytes.end..extent.end()] {
                if !rest.is_empty() {
                    self.put_extent(inode, part(&extent, rest.start, rest.end), known.as_of);
                }
            }
        }
    }

    fn put_extent(&mut self, inode: InodeId, extent: Extent, as_of: LogIndex) {
        let end = key(inode, extent.end());
        self.put(end, Some(StoredExtent { len: extent.len, source: extent.source }.encode()), as_of);
    }

    /// Widens a query for extents to the unknown part of an aligned page. `None` if no extent of the file is
    /// cached, or if all of them would take more than `room` bytes, and so evict each other.
    #[must_use]
    pub fn page_around(&self, query: &Query, room: usize) -> Option<Query> {
        let &Query::Extents { inode, offset, len, limit } = query else { return None };
        let used = self.placed(None, inode)?.0.used;
        let whole = self.whole.get(&inode)?;
        let end = offset.saturating_add(len);
        let (from, to) = keys_of(inode, &(offset..end));
        let before = self.records.range(key(inode, 0)..from.clone()).rev().take(SAMPLES_MAX / 2);
        let near = before.chain(self.records.range(from.clone()..=key(inode, u64::MAX)));
        let mut lens = Vec::new();
        let mut all_weight = 0;
        for (key, known) in near.take(SAMPLES_MAX) {
            lens.push(from_record(key, known.value.as_ref()?).ok()?.len);
            all_weight += weight(key, known.value.as_ref()) as u64;
        }
        // The median, because one long extent says nothing about the short ones around it.
        lens.sort_unstable();
        let each_len = *lens.get(lens.len().checked_sub(1)? / 2)?;
        let sample_count = lens.len() as u64;
        let each_weight = all_weight / sample_count;
        let mean_len = lens.iter().sum::<u64>() / sample_count;
        if (used / mean_len).saturating_mul(each_weight) > room as u64 {
            return None;
        }
        let count = (PAGE_WEIGHT / each_weight).clamp(1, GROWTH * sample_count);
        let span = 1_u64 << count.saturating_mul(each_len).ilog2();

        let offset_of = |key: &Key| {
            if key.starts_with(&[keys::EXTENT]) { key.get(..17).and_then(keys::second) } else { None }
        };
        let known_before = whole[..whole.partition_point(|(start, _)| *start <= from)].last();
        let known_after = whole.get(whole.partition_point(|(start, _)| *start < to));
        // The page overlaps its known neighbours by one byte, so that their ranges are joined.
        let low = known_before.and_then(|(_, end)| offset_of(end)).map_or(0, |at| at.saturating_sub(1));
        let high = known_after.and_then(|(start, _)| offset_of(start)).unwrap_or(u64::MAX);
        let first = (offset - offset % span).max(low).min(offset);
        let last = end.checked_next_multiple_of(span)?.min(high).max(end);
        let limit = limit.saturating_add(u32::try_from(count).ok()?);
        Some(Query::Extents { inode, offset: first, len: last - first, limit })
    }
}
