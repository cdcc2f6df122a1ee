//! [`Sharded`]: a table under many locks, so that the threads of a large machine seldom meet.
//!
//! Holds: a key always leads to the same shard. Whoever holds one shard must not lock another one, except
//! through [`Sharded::lock_all`].

use parking_lot::{Mutex, MutexGuard};

/// The number of shards of each table.
pub const SHARD_COUNT: usize = 64;
/// 2^64 divided by the golden ratio. The highest bits of its multiples spread evenly, whatever the step
/// between the keys (Fibonacci hashing).
const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

/// One `T` for each shard.
#[derive(Debug)]
pub struct Sharded<T>(Vec<Shard<T>>);

/// Each shard has its own cache line.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Shard<T>(Mutex<T>);

impl<T: Default> Default for Sharded<T> {
    fn default() -> Self {
        Self(std::iter::repeat_with(Shard::default).take(SHARD_COUNT).collect())
    }
}

impl<T> Sharded<T> {
    /// The shard that holds `key`.
    #[must_use]
    pub fn of(&self, key: u64) -> &Mutex<T> {
        let [highest, ..] = key.wrapping_mul(SPREAD).to_be_bytes();
        &self.0[usize::from(highest) * SHARD_COUNT / 256].0
    }

    /// All shards, for a caller that locks one after the other.
    pub fn each(&self) -> impl Iterator<Item = &Mutex<T>> {
        self.0.iter().map(|shard| &shard.0)
    }

    /// All shards, for a caller that needs no lock.
    pub fn each_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.0.iter_mut().map(|shard| shard.0.get_mut())
    }

    /// Locks all shards, for a caller that must see the whole table at one moment.
    #[must_use]
    pub fn lock_all(&self) -> Vec<MutexGuard<'_, T>> {
        self.each().map(Mutex::lock).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_with_a_constant_step_use_all_shards() {
        for step in [1, 2, 64, 4096] {
            let counts = Sharded::<usize>::default();
            (0..6400).for_each(|index| *counts.of(index * step).lock() += 1);
            assert!(counts.lock_all().iter().all(|count| (75..125).contains(&**count)), "step {step}");
        }
    }
}
