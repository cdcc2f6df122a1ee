//! The rules of the namespace, without any server. This is a test of `pohmelfs-base`, so it needs no other
//! crate of ours: `cargo test -p pohmelfs-base`.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod disclosure;
mod feed;
mod golden;
mod model;
mod tenancy;
mod world;
