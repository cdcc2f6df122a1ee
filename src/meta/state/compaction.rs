//! Size-tiered compaction of SSTables: makes the sections of a new checkpoint from those of an older one and
//! the changes since.
//!
//! The changes of a section are merged with its newest, short tables into one new table. A section with too
//! many outdated records, or too many bytes, is rewritten as a whole, which drops its tombstones and may
//! split it. Short neighbours are joined. The other tables are shared with the older checkpoint.
//!
//! Holds: the older sections stay readable; memory is bounded, however many changes come; a changed section
//! gets one new table, and old records are written again only within a budget.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

use super::cache::PageCache;
use super::page::{PAGE_LEN, PageRecord, PageWriter, RecordPage};
use super::section::{self, Section, SectionCursor, Sections};
use super::table::{SsTable, TableWriter, weight};
use super::tables::{Lifetime, Tables};
use crate::StoreError;

/// A section is rewritten when its outdated records exceed the others divided by this number.
const GARBAGE_SHARE: u64 = 4;
/// A section with this many tables merges some, whatever the budget says. A lookup asks each one.
const TABLES_MAX: usize = 8;
/// The least [`budget`], in full sections. That keeps up with the changes in the log between two checkpoints.
const BUDGET_SECTIONS: u64 = 32;

/// Bytes of old records that one checkpoint may write again. Evenly spread changes make all sections due at
/// once, and their old tables stay until the checkpoint is durable: the disk would need the state twice.
pub(super) fn budget(tables: &Tables, sections: &Sections) -> u64 {
    (BUDGET_SECTIONS * tables.section_len_max()).max(sections.weight() / 16)
}

/// True if `section` should be written anew, once it has got a table of weight `added`.
pub(super) fn is_due(tables: &Tables, section: &Section, added: u64) -> bool {
    let stored = added + section.tables.iter().map(|table| table.name.weight).sum::<u64>();
    stored > section.weight + section.weight / GARBAGE_SHARE
        || (section.weight > tables.section_len_max() && (added > 0 || section.tables.len() > 1))
}

pub(super) struct Compactor {
    tables: Arc<Tables>,
    lifetime: Lifetime,
    pub cache: Arc<PageCache>,
    /// The new sections so far, which lack the changes in `pending`.
    pub sections: Sections,
    pending: PageWriter,
    pending_weight: u64,
    last_key: Vec<u8>,
    budget: u64,
    /// The tables that nobody else has seen.
    own: BTreeSet<u64>,
}

impl Compactor {
    pub(super) fn new(
        tables: &Arc<Tables>,
        sections: Sections,
        lifetime: Lifetime,
    ) -> Result<Self, StoreError> {
        tables.make_dir()?;
        Ok(Self {
            tables: tables.clone(),
            lifetime,
            cache: Arc::new(PageCache::for_one_pass()),
            budget: if lifetime == Lifetime::Durable { budget(tables, &sections) } else { 0 },
            sections,
            pending: PageWriter::default(),
            pending_weight: 0,
            last_key: Vec::new(),
            own: BTreeSet::new(),
        })
    }

    /// Sets or deletes a record. Ascending keys are cheapest. After an error, earlier changes may be lost.
    pub(super) fn change(&mut self, record: PageRecord<'_>) -> Result<(), StoreError> {
        if self.pending_weight >= self.tables.section_len_max() || *record.0 <= self.last_key[..] {
            self.flush()?;
        }
        record.0.clone_into(&mut self.last_key);
        self.pending_weight += weight(record);
        self.pending.add(record);
        Ok(())
    }

    /// Returns the sections with all changes. The rest of the budget goes to sections that are due or short.
    pub(super) fn finish(&mut self) -> Result<Sections, StoreError> {
        self.flush()?;
        let old = self.sections.clone();
        let mut new = Vec::new();
        let mut rest = &old.0[..];
        while let Some(first) = rest.first() {
            let mut count = 1;
            let mut sum = first.weight;
            while let Some(next) = rest.get(count)
                && sum + next.weight < self.tables.section_len_max() / 4
            {
                count += 1;
                sum += next.weight;
            }
            if (count > 1 || is_due(&self.tables, first, 0)) && self.affords(sum, 0) {
                self.rewrite(&rest[..count], &[], &mut new)?;
            } else {
                new.extend_from_slice(&rest[..count]);
            }
            rest = &rest[count..];
        }
        self.replace(new)?;
        self.own.clear();
        Ok(self.sections.clone())
    }

    fn flush(&mut self) -> Result<(), StoreError> {
        let pages = std::mem::take(&mut self.pending).finish();
        self.pending_weight = 0;
        let changes: Vec<PageRecord<'_>> = pages.iter().flat_map(RecordPage::records).collect();
        let old = self.sections.clone();
        let mut new = Vec::new();
        let mut rest = &changes[..];
        for index in 0..old.0.len().max(1) {
            let section = old.0.get(index).cloned().unwrap_or_else(|| Section::empty(Bytes::new()));
            let count = rest.partition_point(|(key, _)| old.end_of(index).is_none_or(|end| **key < end[..]));
            self.update(section, &rest[..count], &mut new)?;
            rest = &rest[count..];
        }
        self.replace(new)
    }

    fn replace(&mut self, mut new: Vec<Section>) -> Result<(), StoreError> {
        if let Some(first) = new.first_mut() {
            first.first = Bytes::new();
        }
        let old = std::mem::replace(&mut self.sections, Sections(new.into()));
        let used: BTreeSet<u64> = self.sections.ids().collect();
        let mut unused = old.ids().filter(|id| !used.contains(id) && self.own.remove(id));
        unused.try_for_each(|id| self.tables.remove(id))
    }

    /// Adds to `out` what `changes` make of `section`.
    fn update(
        &mut self,
        mut section: Section,
        changes: &[PageRecord<'_>],
        out: &mut Vec<Section>,
    ) -> Result<(), StoreError> {
        let changes = self.count(&mut section, changes)?;
        let added = changes.iter().copied().map(weight).sum();
        if section.tally.records == 0 {
            return Ok(());
        }
        if added > 0 {
            let kept = self.kept_count(&section, added);
            if kept == 0 {
                return self.rewrite(&[section], &changes, out);
            }
            let newest = section.tables.split_off(kept);
            let mut writer = TableWriter::default();
            join(&self.cache, &[section.with(newest)], &changes, &mut |record| {
                writer.add(record);
                Ok(())
            })?;
            section.tables.push(self.write(writer)?);
        }
        out.push(section);
        Ok(())
    }

    /// Enters `changes` into the sums of `section`, and returns those that make a difference.
    fn count<'r>(
        &self,
        section: &mut Section,
        changes: &[PageRecord<'r>],
    ) -> Result<Vec<PageRecord<'r>>, StoreError> {
        let mut effective = Vec::new();
        for &(key, new) in changes {
            let old = section.get(&*self.cache, key)?;
            if old.as_deref() == new {
                continue;
            }
            if let Some(old) = old {
                section.tally.subtract(key, &old);
                section.weight -= weight((key, Some(&old)));
            }
            if let Some(new) = new {
                section.tally.add(key, new);
                section.weight += weight((key, Some(new)));
            }
            effective.push((key, new));
        }
        Ok(effective)
    }

    /// How many tables stay as they are; the others become one with the changes. A table stays if it is more
    /// than twice as long as all that follows, so a section has few tables, and a record is seldom rewritten.
    fn kept_count(&mut self, section: &Section, added: u64) -> usize {
        if is_due(&self.tables, section, added) && self.affords(section.weight, added) {
            return 0;
        }
        let mut kept = section.tables.len();
        let mut sum = added;
        while let Some(last) = section.tables[..kept].last().map(|table| table.name.weight)
            && (kept >= TABLES_MAX || last <= (2 * sum).max(PAGE_LEN as u64 / 2))
        {
            kept -= 1;
            sum += last;
        }
        let count = section.tables.len();
        if self.affords(sum, added) || count >= TABLES_MAX { kept } else { count }
    }

    /// True if `len` bytes may be written for `added` bytes of changes.
    fn affords(&mut self, len: u64, added: u64) -> bool {
        let cost = len.saturating_sub(2 * added);
        let affords = cost == 0 || self.budget > 0;
        self.budget = self.budget.saturating_sub(cost);
        affords
    }

    /// Writes the records of `old`, whose sums include `changes`, as sections of one table each.
    fn rewrite(
        &mut self,
        old: &[Section],
        changes: &[PageRecord<'_>],
        out: &mut Vec<Section>,
    ) -> Result<(), StoreError> {
        let total: u64 = old.iter().map(|section| section.weight).sum();
        let each = total.div_ceil((2 * total / self.tables.section_len_max()).max(1));
        let mut section = Section::<()>::empty(old[0].first.clone());
        let mut writer = TableWriter::default();
        let cache = self.cache.clone();
        let begin = out.len();
        join(&cache, old, changes, &mut |record| {
            let (key, Some(value)) = record else { return Ok(()) };
            if writer.weight >= each {
                out.push(section.with(vec![self.write(std::mem::take(&mut writer))?]));
                section = Section::empty(Bytes::copy_from_slice(key));
            }
            writer.add(record);
            section.tally.add(key, value);
            section.weight = writer.weight;
            Ok(())
        })?;
        out.push(section.with(vec![self.write(writer)?]));
        if section::sum(&out[begin..]) != section::sum(old) {
            return Err(StoreError::new("merging tables", "their records do not add up"));
        }
        Ok(())
    }

    fn write(&mut self, writer: TableWriter) -> Result<Arc<SsTable>, StoreError> {
        let table = self.tables.write(writer, self.lifetime)?;
        self.own.extend((self.lifetime == Lifetime::Durable).then_some(table.name.id));
        Ok(table)
    }
}

/// Calls `each` for the records of `old` with `changes`, deleted keys included.
fn join(
    cache: &PageCache,
    old: &[Section],
    changes: &[PageRecord<'_>],
    each: &mut dyn FnMut(PageRecord<'_>) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let mut cursor = SectionCursor::seek(old, cache, b"", None)?;
    let mut changes = changes.iter().copied().map(Some).chain([None]);
    changes.try_for_each(|new| cursor.merge(new, &mut |one| each(one).map(ControlFlow::Continue)).map(drop))
}
