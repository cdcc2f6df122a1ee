//! A lock whose holders may wait for the disk, and which tasks take nevertheless.
//!
//! A waiting writer keeps new readers out. So behind one slow query, a reader waits as long as a writer does.
//! Holds: a long wait hands the other tasks of its thread, such as heartbeats, to another thread.

use std::time::Duration;

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::runtime;

/// Most waits are far shorter, and not worth a change of threads.
const PATIENCE: Duration = Duration::from_millis(2);

#[derive(Default)]
pub(super) struct HandoverLock<T>(RwLock<T>);

impl<T> HandoverLock<T> {
    pub(super) fn new(value: T) -> Self {
        Self(RwLock::new(value))
    }

    pub(super) fn read(&self) -> RwLockReadGuard<'_, T> {
        self.0.try_read_for(PATIENCE).unwrap_or_else(|| runtime::block_in_place(|| self.0.read()))
    }

    pub(super) fn write(&self) -> RwLockWriteGuard<'_, T> {
        self.0.try_write_for(PATIENCE).unwrap_or_else(|| runtime::block_in_place(|| self.0.write()))
    }
}
