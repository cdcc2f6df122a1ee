//! Checks the invariants of the whole namespace on a frozen state, while the server goes on.
//!
//! Holds: a server runs one check at a time. A check ends soon after its caller has gone.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use super::state::State;
use crate::namespace::{self, View, ViewError};
use crate::runtime;
use crate::types::sorter::{Scratch, ScratchError, ScratchFile};
use crate::wire::RpcError;
use crate::wire::message::MetaReply;

/// The checks of one server.
#[derive(Default)]
pub(super) struct Checks {
    turn: Arc<tokio::sync::Mutex<()>>,
    bytes: Arc<AtomicU64>,
}

impl Checks {
    /// The bytes that all checks have read and written so far.
    pub(super) fn progress(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Checks `state`. The caller has made sure that the state is complete and new enough.
    pub(super) async fn run(&self, state: State) -> Result<MetaReply, RpcError> {
        let turn = self.turn.clone().lock_owned().await;
        let caller = Arc::new(());
        let meter = Meter { bytes: self.bytes.clone(), caller: Arc::downgrade(&caller) };
        let checked = runtime::blocking("check", move || {
            let _turn = turn;
            state.frozen(|at, view| {
                let inode_count = namespace::superblock(view)?.map_or(0, |s| s.inode_count);
                let scratch = Arc::new(Metered(state.clone(), meter.clone()));
                let (violations, block_count) = namespace::check_with(&Metered(view, meter), scratch)?;
                Ok(MetaReply::Checked { violations, at, inode_count, block_count })
            })
        });
        let failed = |e: &dyn std::fmt::Display| RpcError::StoreFailed { reason: e.to_string() };
        checked.await.map_err(|e| failed(&e))?.map_err(|e: ViewError| failed(&e))
    }
}

/// Counts the progress of a check, and ends a check for which nobody waits.
#[derive(Clone)]
struct Meter {
    bytes: Arc<AtomicU64>,
    caller: std::sync::Weak<()>,
}

impl Meter {
    fn count(&self, len: usize) -> Result<(), ScratchError> {
        self.bytes.fetch_add(len as u64, Ordering::Relaxed);
        if self.caller.strong_count() > 0 { Ok(()) } else { Err(ScratchError("the caller has gone".into())) }
    }
}

struct Metered<T>(T, Meter);

impl View for Metered<&dyn View> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.1.count(key.len())?;
        self.0.get(key)
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        each: &mut dyn FnMut(&[u8], &Bytes) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        let mut len = 0;
        self.0.scan(from, to, &mut |key, value| {
            len += key.len() + value.len();
            each(key, value)
        })?;
        Ok(self.1.count(len)?)
    }
}

impl Scratch for Metered<State> {
    fn file(&self) -> Result<Box<dyn ScratchFile>, ScratchError> {
        Ok(Box::new(Metered(self.0.scratch_file()?, self.1.clone())))
    }
}

impl ScratchFile for Metered<Box<dyn ScratchFile>> {
    fn append(&mut self, bytes: &[u8]) -> Result<(), ScratchError> {
        self.1.count(bytes.len())?;
        self.0.append(bytes)
    }

    fn read_exact_at(&self, room: &mut [u8], offset: u64) -> Result<(), ScratchError> {
        self.1.count(room.len())?;
        self.0.read_exact_at(room, offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::StateConfig;

    #[test]
    fn a_check_counts_its_work_and_ends_when_its_caller_has_gone() {
        let dir = tempfile::tempdir().unwrap();
        let checks = Checks::default();
        let caller = Arc::new(());
        let meter = Meter { bytes: checks.bytes.clone(), caller: Arc::downgrade(&caller) };
        let scratch = Arc::new(Metered(State::open(StateConfig::new(dir.path())).unwrap(), meter.clone()));
        let mut file = scratch.file().unwrap();
        let mut read = [0; 3];
        file.append(b"bytes").unwrap();
        scratch.file().unwrap().append(b"other").unwrap();
        file.read_exact_at(&mut read, 2).unwrap();
        assert_eq!((&read, checks.progress(), dir.path().join("scratch.tmp").exists()), (b"tes", 13, false));

        let empty = namespace::MemoryView::default();
        let view = Metered(&empty as &dyn View, meter);
        assert!(namespace::check_with(&view, scratch.clone()).is_ok());
        drop(caller);
        assert!(namespace::check_with(&view, scratch).is_err() && file.append(b"more").is_err());
    }
}
