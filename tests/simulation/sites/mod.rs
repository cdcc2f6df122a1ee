//! Clusters with two sites and a tie-breaker.
//!
//! Files in reading order: `machines` (who stands where), `ledger` (the writers, and what they were told),
//! `world` (faults, orders and judges), `stories`, and `run` (what a seed draws).

mod ledger;
mod machines;
pub mod run;
mod stories;
mod world;
