//! Bounds the memory of a check, with external sorting and sort-merge joins (decision 0071).
//!
//! An invariant often relates two tables, and neither may fit into memory. So `check` and the `verify`
//! function of each feature bring both sides into the same order, and compare them as streams.
//!
//! | the records that must agree | tool |
//! |---|---|
//! | are in the same order in both tables | [`Checker::each`] over one, and lookups in the other |
//! | are in different orders | [`Checker::sorter`], and then lookups or [`Checker::join`] |
//! | must add up | [`Checker::ledger`] |
//!
//! Holds: no collection in memory grows with the files, and lookups in a large table come in ascending order.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::{AddAssign, ControlFlow};
use std::sync::Arc;

use bytes::Bytes;

use super::store::keys::Range;
use super::store::view::{View, ViewError, scan};
use crate::types::sorter::{Scratch, ScratchError, Sorter, Storable};

/// A check lists at most this many violations.
const VIOLATIONS_MAX: usize = 1000;

/// Reports a violation unless the condition holds.
macro_rules! hold {
    ($checker:expr, $condition:expr, $($text:tt)*) => {
        if !$condition {
            $checker.report(format_args!($($text)*));
        }
    };
}
pub(super) use hold;

impl From<ScratchError> for ViewError {
    fn from(error: ScratchError) -> Self {
        Self { reason: error.to_string() }
    }
}

pub(crate) struct Checker<'v> {
    pub(super) view: &'v dyn View,
    scratch: Arc<dyn Scratch>,
    violations: RefCell<Vec<String>>,
}

impl<'v> Checker<'v> {
    pub(super) fn new(view: &'v dyn View, scratch: Arc<dyn Scratch>) -> Self {
        Self { view, scratch, violations: RefCell::default() }
    }

    pub(super) fn report(&self, violation: impl fmt::Display) {
        if !self.is_full() {
            self.violations.borrow_mut().push(violation.to_string());
        }
    }

    /// True if no further violation is listed. Then a lookup that only describes one is needless.
    pub(super) fn is_full(&self) -> bool {
        self.violations.borrow().len() >= VIOLATIONS_MAX
    }

    pub(super) fn has_violations(&self) -> bool {
        !self.violations.borrow().is_empty()
    }

    pub(super) fn into_violations(self) -> Vec<String> {
        self.violations.into_inner()
    }

    /// Visits all records of a range.
    pub(super) fn each(
        &self,
        range: &Range,
        mut visit: impl FnMut(&[u8], &Bytes) -> Result<(), ViewError>,
    ) -> Result<(), ViewError> {
        scan(self.view, range, |key, value| visit(key, value).map(ControlFlow::Continue))
    }

    pub(super) fn sorter<K: Ord + Storable, V: Storable>(&self) -> Sorter<K, V> {
        Sorter::new(&self.scratch)
    }

    /// Pairs the entries of `expected` with the records of a range that have their keys. Visits each pair,
    /// and each entry and record that is left over.
    pub(super) fn join<V: Storable>(
        &self,
        expected: Sorter<Vec<u8>, V>,
        range: &Range,
        mut visit: impl FnMut(&[u8], Option<V>, Option<&Bytes>) -> Result<(), ViewError>,
    ) -> Result<(), ViewError> {
        let mut expected = expected.finish()?;
        self.each(range, |key, stored| {
            while let Some((missing, value)) = expected.pop_if(|next| next[..] < *key)? {
                visit(&missing, Some(value), None)?;
            }
            visit(key, expected.pop_if(|next| next == key)?.map(|(_, value)| value), Some(stored))
        })?;
        while let Some((missing, value)) = expected.pop()? {
            visit(&missing, Some(value), None)?;
        }
        Ok(())
    }

    pub(super) fn ledger<K: Ord + Storable, V: Storable>(&self) -> Ledger<K, V> {
        let recent_max = self.scratch.buffer_len() / 8 / size_of::<(K, V)>();
        Ledger { recent: BTreeMap::new(), recent_max, older: self.sorter() }
    }
}

/// Adds up amounts by their keys.
pub(super) struct Ledger<K, V> {
    /// Neighbouring records often have the same keys, so most amounts never reach the sorter.
    recent: BTreeMap<K, V>,
    recent_max: usize,
    older: Sorter<K, V>,
}

impl<K: Ord + Storable, V: AddAssign + Default + PartialEq + Storable> Ledger<K, V> {
    pub(super) fn add(&mut self, key: K, amount: V) -> Result<(), ViewError> {
        *self.recent.entry(key).or_default() += amount;
        if self.recent.len() > self.recent_max { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<(), ViewError> {
        for (key, sum) in std::mem::take(&mut self.recent) {
            self.older.push(key, sum)?;
        }
        Ok(())
    }

    /// Visits the sums that are not zero, in the order of their keys.
    pub(super) fn unbalanced(
        mut self,
        mut visit: impl FnMut(K, V) -> Result<(), ViewError>,
    ) -> Result<(), ViewError> {
        self.flush()?;
        let mut amounts = self.older.finish()?;
        while let Some((key, mut sum)) = amounts.pop()? {
            while let Some((_, more)) = amounts.pop_if(|next| *next == key)? {
                sum += more;
            }
            if sum != V::default() {
                visit(key, sum)?;
            }
        }
        Ok(())
    }
}
