//! The replacements for random numbers, the wall clock and blocking threads in a seeded simulation.
//!
//! This module exists only with the feature `simulation`. `tests/simulation` runs a whole cluster in one
//! thread and calls these functions.
//!
//! Holds: in a simulated thread, all random numbers come from the thread's seed, and [`super::blocking`] does
//! its work in the calling thread. Time comes from tokio's paused clock; each simulated host has its own.
//!
//! Not here: the network (`net::simulated`) and the disks (`disk::MemoryDisk`).

use std::cell::{Cell, RefCell};

use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::time::Instant;

use crate::types::Timestamp;

thread_local! {
    static DICE: RefCell<Option<StdRng>> = const { RefCell::new(None) };
    static WALL_CLOCK: Cell<Option<Timestamp>> = const { Cell::new(None) };
    static BLOCKED: Cell<Option<Instant>> = const { Cell::new(None) };
    static TINY_CACHES: Cell<bool> = const { Cell::new(false) };
}

/// Makes this thread a simulated one, whose random numbers come from `seed`.
pub fn simulate(seed: u64) {
    DICE.set(Some(StdRng::seed_from_u64(seed)));
}

/// Chooses the [bounds](super::cache::bound) of the caches that this thread makes from now on.
pub fn set_tiny_caches(are_tiny: bool) {
    TINY_CACHES.set(are_tiny);
}

pub(super) fn has_tiny_caches() -> bool {
    TINY_CACHES.get()
}

/// Whether this thread is simulated.
#[must_use]
pub fn is_simulated() -> bool {
    DICE.with_borrow(Option::is_some)
}

/// Sets the wall clock of this thread. The simulation does so before it runs a host.
pub fn set_wall_clock(at: Timestamp) {
    WALL_CLOCK.set(Some(at));
}

/// Runs the tasks of a host until its paused clock has advanced by `span`. A run does this a million times,
/// and this crate is optimised where the tests are not.
pub fn run_for(runtime: &tokio::runtime::Runtime, span: std::time::Duration) {
    runtime.block_on(async { tokio::time::sleep(span).await });
}

/// Makes the running call of [`super::blocking`] return no earlier than `until`, as a modelled disk would.
pub fn block_until(until: Instant) {
    BLOCKED.set(BLOCKED.get().max(Some(until)));
}

pub(super) fn take_blocked() -> Option<Instant> {
    BLOCKED.take()
}

pub(super) fn wall_clock() -> Option<Timestamp> {
    WALL_CLOCK.get()
}

/// Draws from the generator of the simulation; `None` outside a simulation.
pub(super) fn draw<T>(draw: impl FnOnce(&mut StdRng) -> T) -> Option<T> {
    DICE.with_borrow_mut(|dice| dice.as_mut().map(draw))
}
