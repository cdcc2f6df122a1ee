//! Records the read set of a query, so that a client can answer the query by itself.
//!
//! `meta` runs [`crate::namespace::query`] over a [`Recorder`] and sends what was read; a client keeps the
//! records in a [`crate::namespace::Partial`]. Holds: the noted records are enough to answer the same query
//! again.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;

use crate::namespace::{Key, View, ViewError};
use crate::types::{RecordRange, Records};

/// A view that records every read.
pub struct Recorder<'v> {
    view: &'v dyn View,
    single: RefCell<BTreeMap<Key, Option<Bytes>>>,
    ranges: RefCell<Vec<RecordRange>>,
}

impl<'v> Recorder<'v> {
    /// Reads through to `view`.
    pub fn new(view: &'v dyn View) -> Self {
        Self { view, single: RefCell::default(), ranges: RefCell::default() }
    }

    /// The records that were read.
    pub fn finish(self) -> Records {
        let single = self.single.into_inner().into_iter();
        Records {
            single: single.map(|(key, value)| (Bytes::copy_from_slice(&key), value)).collect(),
            ranges: self.ranges.into_inner(),
        }
    }
}

impl View for Recorder<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        if let Some(value) = self.single.borrow().get(key) {
            return Ok(value.clone());
        }
        let value = self.view.get(key)?;
        self.single.borrow_mut().insert(Key::from(key), value.clone());
        Ok(value)
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        if from >= to {
            return Ok(());
        }
        let mut records = Vec::new();
        let mut is_broken = false;
        self.view.scan(from, to, &mut |key, value| {
            records.push((Bytes::copy_from_slice(key), value.clone()));
            let flow = each(key, value);
            is_broken = flow.is_break();
            flow
        })?;
        let to = match records.last() {
            // The scan stopped at this record, so the keys after it are unknown.
            Some((last, _)) if is_broken => [&last[..], &[0]].concat().into(),
            _ => Bytes::copy_from_slice(to),
        };
        self.ranges.borrow_mut().push(RecordRange { from: Bytes::copy_from_slice(from), to, records });
        Ok(())
    }
}
