//! Proof of the guarantees, with real processes that are killed, stopped, wiped, damaged and sent bad input
//! under load.
//!
//! `docs/reference/consistency.md` says what is promised; each file here tries to break one promise.
//! `POHMELFS_ROUNDS=20` repeats the events as often as `scripts/suites/faults` does. Holds: no test asserts
//! how long something takes; durations are only printed.

mod audit;
mod bad_input;
mod commands;
mod copies;
mod damage;
mod delegations;
mod exactly_once;
mod failover;
mod feed;
mod fresh_reads;
mod histories;
mod locks;
mod majority;
mod moved;
mod orphans;
mod outages;
mod power;
mod rights;
mod rolling_keys;
mod stranded;
mod unmounted;
mod watching;
mod wipe;
