//! The input of `apply` and of queries, and the output of `apply`: bytes under ordered keys.
//!
//! Implemented by `meta/state` over memory and sled, and by a `BTreeMap` in tests. Holds: a view does not
//! change while one query or one run of commands reads it. Keys are made in `keys.rs`, most records in
//! `records.rs`.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::keys;
use crate::namespace::Key;

/// The stored state could not be read. During `apply` this stops the server: it is better to lose a voter
/// than to let its state differ from the others unnoticed.
#[derive(Debug, thiserror::Error)]
#[error("the view cannot be read: {reason}")]
pub struct ViewError {
    /// What failed, with the key and the file if they are known.
    pub reason: String,
}

/// Reads of the replicated state.
pub trait View {
    /// The value under `key`.
    ///
    /// # Errors
    /// When the underlying disk or database fails or is corrupt.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError>;

    /// Calls `each(key, value)` for the records with `from <= key < to` in key order, until `each` returns
    /// `Break`.
    ///
    /// # Errors
    /// When the underlying disk or database fails or is corrupt.
    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError>;
}

/// One record that a run of commands changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// Its key.
    pub key: Key,
    /// The value before the run, which is needed to subtract the old record from the state hash.
    pub old: Option<Bytes>,
    /// The value after the run; none if the record was deleted.
    pub new: Option<Bytes>,
}

/// The changes of a run of commands, in key order: one [`Change`] for each key whose value differs.
pub type ChangeSet = Vec<Change>;

/// The error for a stored state that contradicts itself, which is as bad as a disk that cannot be read.
pub(in crate::namespace) fn corrupt(reason: String) -> ViewError {
    ViewError { reason }
}

/// The first `limit` records of a range.
pub(in crate::namespace) fn page(
    view: &dyn View,
    range: &keys::Range,
    limit: usize,
) -> Result<Vec<(Vec<u8>, Bytes)>, ViewError> {
    let mut found = Vec::new();
    if limit > 0 && range.from < range.to {
        view.scan(&range.from, &range.to, &mut |key, value| {
            found.push((key.to_vec(), value.clone()));
            if found.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
    }
    Ok(found)
}

/// Calls `each` for the records of a range until it returns `Break` or an error.
pub(in crate::namespace) fn scan(
    view: &dyn View,
    range: &keys::Range,
    mut each: impl FnMut(&[u8], &Bytes) -> Result<ControlFlow<()>, ViewError>,
) -> Result<(), ViewError> {
    let mut failed = None;
    view.scan(&range.from, &range.to, &mut |key, value| match each(key, value) {
        Ok(flow) => flow,
        Err(e) => {
            failed = Some(e);
            ControlFlow::Break(())
        }
    })?;
    failed.map_or(Ok(()), Err)
}
