//! Clusters with two sites and a tie-breaker.
//!
//! Files in reading order: `machines` (who stands where), `ledger` (the writers, and what they were told),
//! `world` (faults, orders and judges), `stories`, and `run` (what a seed draws). `half_failed` uses
//! the same machines, also without sites.

pub mod half_failed;
mod ledger;
mod machines;
pub mod run;
mod slow_links;
mod stories;
mod world;

pub use ledger::Kind;
