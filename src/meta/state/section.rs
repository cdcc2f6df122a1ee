//! *Sections*: the range partitions of a checkpoint, each with a few SSTables that may overlap. A section is
//! compacted by itself, so the cost of one compaction does not grow with the state.
//!
//! Holds: if several tables of a section have a key, the newest one counts; the first section begins with the
//! empty key. Not here: changing them (`compaction`).

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::filter::KeyHash;
use super::page::PageRecord;
use super::record::Tally;
use super::table::{Pages, SsTable, TableCursor};
use crate::StoreError;

/// Takes a record, and says whether it wants the next one.
pub(super) type Each<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>;

/// The keys from the first one on, and below the second one if there is one.
pub(super) type KeySpan = (Bytes, Option<Bytes>);

/// The records from `first` up to the next section.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Section<T = Arc<SsTable>> {
    pub first: Bytes,
    /// The sum and the weight of the records, without outdated and deleted ones.
    pub tally: Tally,
    pub weight: u64,
    /// The tables, oldest first.
    pub tables: Vec<T>,
}

impl<T> Section<T> {
    pub(super) fn empty(first: Bytes) -> Self {
        Self { first, tally: Tally::default(), weight: 0, tables: Vec::new() }
    }

    pub(super) fn with<U>(&self, tables: Vec<U>) -> Section<U> {
        Section { first: self.first.clone(), tally: self.tally, weight: self.weight, tables }
    }
}

impl Section {
    pub(super) fn get(&self, pages: &dyn Pages, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let probe = KeyHash::of(key);
        for table in self.tables.iter().rev() {
            if let Some(value) = table.get(pages, key, probe)? {
                return Ok(value);
            }
        }
        Ok(None)
    }
}

/// All sections, in the order of their keys. Clones are cheap.
#[derive(Clone, Default)]
pub(super) struct Sections(pub Arc<[Section]>);

impl Sections {
    fn index_of(&self, key: &[u8]) -> usize {
        self.0.partition_point(|section| section.first[..] <= *key).saturating_sub(1)
    }

    /// The key at which section `index` ends.
    pub(super) fn end_of(&self, index: usize) -> Option<&Bytes> {
        self.0.get(index + 1).map(|next| &next.first)
    }

    pub(super) fn tables(&self) -> impl Iterator<Item = &Arc<SsTable>> {
        self.0.iter().flat_map(|section| &section.tables)
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = u64> {
        self.tables().map(|table| table.name.id)
    }

    pub(super) fn weight(&self) -> u64 {
        self.0.iter().map(|section| section.weight).sum()
    }

    pub(super) fn disk_bytes(&self) -> u64 {
        self.tables().map(|table| table.name.file.len as u64).sum()
    }

    pub(super) fn get(&self, pages: &dyn Pages, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.0.get(self.index_of(key)).map_or(Ok(None), |section| section.get(pages, key))
    }

    /// A cursor over `from <= key < to`.
    pub(super) fn cursor<'a>(
        &'a self,
        pages: &'a dyn Pages,
        from: &[u8],
        to: Option<&'a [u8]>,
    ) -> Result<SectionCursor<'a>, StoreError> {
        SectionCursor::seek(&self.0[self.index_of(from)..], pages, from, to)
    }

    /// Calls `each` for the records with `from <= key < to`.
    pub(super) fn scan(
        &self,
        pages: &dyn Pages,
        (from, to): (&[u8], Option<&[u8]>),
        each: Each<'_>,
    ) -> Result<(), StoreError> {
        let mut cursor = self.cursor(pages, from, to)?;
        while let Some((key, value)) = cursor.record()
            && value.is_none_or(|value| each(key, value).is_continue())
        {
            cursor.advance()?;
        }
        Ok(())
    }

    /// The sum of the records in a span. Reads only the sections that its two ends cut.
    pub(super) fn tally_of(&self, pages: &dyn Pages, (from, to): &KeySpan) -> Result<Tally, StoreError> {
        let mut tally = Tally::default();
        let touched = self.0.iter().enumerate().skip(self.index_of(from));
        for (index, section) in touched.take_while(|(_, s)| to.as_ref().is_none_or(|to| s.first < *to)) {
            let end = self.end_of(index).into_iter().chain(to).min();
            if section.first >= *from && end == self.end_of(index) {
                tally.join(section.tally);
                continue;
            }
            self.scan(pages, (&from.max(&section.first)[..], end.map(|end| &end[..])), &mut |key, value| {
                tally.add(key, value);
                ControlFlow::Continue(())
            })?;
        }
        Ok(tally)
    }
}

/// The sum of the records of `sections`.
pub(super) fn sum<T>(sections: &[Section<T>]) -> Tally {
    let mut tally = Tally::default();
    sections.iter().for_each(|section| tally.join(section.tally));
    tally
}

/// Reads consecutive sections as one sequence of records. Deleted keys are passed on.
pub(super) struct SectionCursor<'a> {
    pages: &'a dyn Pages,
    later: &'a [Section],
    to: Option<&'a [u8]>,
    /// One cursor for each table of the current section, newest first.
    cursors: Vec<TableCursor<'a>>,
    /// The cursor that has the current record.
    lowest: Option<usize>,
}

impl<'a> SectionCursor<'a> {
    pub(super) fn seek(
        sections: &'a [Section],
        pages: &'a dyn Pages,
        from: &[u8],
        to: Option<&'a [u8]>,
    ) -> Result<Self, StoreError> {
        let mut cursor = Self { pages, later: sections, to, cursors: Vec::new(), lowest: None };
        cursor.settle(from).map(|()| cursor)
    }

    pub(super) fn record(&self) -> Option<PageRecord<'_>> {
        self.cursors[self.lowest?].record()
    }

    pub(super) fn advance(&mut self) -> Result<(), StoreError> {
        let Some([current, older @ ..]) = self.lowest.map(|at| &mut self.cursors[at..]) else {
            return Ok(());
        };
        for cursor in older {
            if cursor.record().map(|(key, _)| key) == current.record().map(|(key, _)| key) {
                cursor.advance(self.pages)?;
            }
        }
        current.advance(self.pages)?;
        self.settle(b"")
    }

    /// Passes on the records below `newer`, and then `newer` in place of a record with its key. Without
    /// `newer`, passes on all that are left.
    pub(super) fn merge(
        &mut self,
        newer: Option<PageRecord<'_>>,
        each: &mut dyn FnMut(PageRecord<'_>) -> Result<ControlFlow<()>, StoreError>,
    ) -> Result<ControlFlow<()>, StoreError> {
        while let Some(old) = self.record().filter(|old| newer.is_none_or(|newer| old.0 <= newer.0)) {
            if newer.is_none_or(|newer| old.0 != newer.0) && each(old)?.is_break() {
                return Ok(ControlFlow::Break(()));
            }
            self.advance()?;
        }
        newer.map_or(Ok(ControlFlow::Continue(())), each)
    }

    /// Finds the lowest key, in a later section if necessary.
    fn settle(&mut self, from: &[u8]) -> Result<(), StoreError> {
        let pages = self.pages;
        let to = self.to;
        let is_wanted = |key: &[u8]| to.is_none_or(|to| key < to);
        loop {
            let keys = self.cursors.iter().enumerate().filter_map(|(at, one)| Some((one.record()?.0, at)));
            self.lowest = keys.min().filter(|(key, _)| is_wanted(key)).map(|(_, at)| at);
            match self.later.split_first() {
                Some((next, later)) if self.lowest.is_none() && is_wanted(&next.first) => {
                    let cursors = next.tables.iter().rev().map(|table| TableCursor::seek(table, pages, from));
                    self.cursors = cursors.collect::<Result<_, _>>()?;
                    self.later = later;
                }
                _ => return Ok(()),
            }
        }
    }
}
