//! A view that reads ahead: lookups in ascending order cost no more than a scan of their table.
//!
//! Holds: it shows the records of the view below it, and keeps at most [`WINDOWS_MAX`] windows of them.

use std::cell::RefCell;
use std::ops::ControlFlow;
use std::rc::Rc;

use bytes::Bytes;

use super::key::Key;
use super::view::{View, ViewError};

/// More than the number of tables that a reader follows side by side.
const WINDOWS_MAX: usize = 12;
/// A window ends when its keys and values have this many bytes.
const WINDOW_LEN: usize = if cfg!(test) { 400 } else { 32 << 10 };

pub(in crate::namespace) struct ReadAhead<'v> {
    view: &'v dyn View,
    /// The most recently used comes first.
    windows: RefCell<Vec<Rc<RecordWindow>>>,
}

/// All records with `from <= key < to`.
struct RecordWindow {
    from: Key,
    to: Key,
    records: Vec<(Key, Bytes)>,
}

impl<'v> ReadAhead<'v> {
    pub(in crate::namespace) fn new(view: &'v dyn View) -> Self {
        Self { view, windows: RefCell::default() }
    }

    fn window(&self, key: &Key) -> Result<Rc<RecordWindow>, ViewError> {
        let mut windows = self.windows.borrow_mut();
        if let Some(at) = windows.iter().position(|window| (&window.from..&window.to).contains(&key)) {
            windows[..=at].rotate_right(1);
        } else {
            windows.truncate(WINDOWS_MAX - 1);
            windows.insert(0, Rc::new(self.read(key)?));
        }
        Ok(windows[0].clone())
    }

    /// A window ends with its table at the latest.
    fn read(&self, from: &Key) -> Result<RecordWindow, ViewError> {
        let next_table = from.first().map_or(Some(0), |tag| tag.checked_add(1));
        let end = next_table.map_or_else(|| vec![u8::MAX; from.len() + 1], |tag| vec![tag]);
        let mut to = Key::from(&end[..]);
        let mut records = Vec::new();
        let mut len = 0;
        self.view.scan(from, &end, &mut |key, value| {
            if len >= WINDOW_LEN {
                to = key.into();
                return ControlFlow::Break(());
            }
            len += key.len() + value.len();
            records.push((key.into(), value.clone()));
            ControlFlow::Continue(())
        })?;
        Ok(RecordWindow { from: from.clone(), to, records })
    }
}

impl View for ReadAhead<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let key = Key::from(key);
        let window = self.window(&key)?;
        let found = window.records.binary_search_by(|(other, _)| other.cmp(&key));
        Ok(found.ok().map(|at| window.records[at].1.clone()))
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        let mut from = Key::from(from);
        let to = Key::from(to);
        while from < to {
            let window = self.window(&from)?;
            let start = window.records.partition_point(|(key, _)| *key < from);
            for (key, value) in &window.records[start..] {
                if *key >= to || each(key, value).is_break() {
                    return Ok(());
                }
            }
            from = window.to.clone();
        }
        Ok(())
    }
}
